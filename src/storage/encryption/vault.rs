//! Converts payloads between the form that callers see and the one that is stored, under one state of the cluster's keys
//! and erasures.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::cipher::derive;
use super::data_keys::DataKeys;
use super::{RootKeys, VaultError};
use crate::base::ids::{Digest, RecordKey};
use crate::base::time::LogTime;
use crate::rules::cluster_config::protection::{KeySelection, Protection, Stage};
use crate::rules::policy::response_filter::WITHHELD;
use crate::rules::reservation::delivery::KeptDelivery;
use crate::rules::reservation::record::Checkpoint;
use crate::rules::reservation::story::{RequestDetails, Story};
use crate::storage::codec::payload::{self, Replacement, Slot};
use crate::storage::codec::record::{decode_envelope, encode_envelope};
use crate::storage::codec::token::ClusterKey;
use crate::storage::codec::{self, keys, pb};

/// The headers of a response that is gone. Clients refuse the retry on the first one, and released ones know no better
/// reason.
const ERASED_HEADERS: [(&str, &str); 2] = [("holdfast-replay-unavailable", "size-exceeded"), (WITHHELD, "erased")];

/// The unwrapped keys and the running erasures of a cluster.
#[derive(Default)]
pub struct Vault {
    protection: Arc<Protection>,
    /// `None` while encryption is off.
    keys: Option<Result<Arc<DataKeys>, VaultError>>,
    /// The erasures whose payloads may still be stored, each with the time up to which it reaches.
    erasures: BTreeMap<KeySelection, LogTime>,
}

/// A payload as it is stored.
#[derive(Clone, Debug)]
pub struct StoredPayload {
    slot: Slot,
    bytes: Bytes,
    is_protected: bool,
}

impl StoredPayload {
    /// The value of an envelope's row.
    #[must_use]
    pub fn envelope(digest: Digest, bytes: Bytes) -> Self {
        Self { slot: Slot::Envelope(digest), is_protected: payload::is_protected(&bytes), bytes }
    }

    /// The data of a checkpoint in a record.
    #[must_use]
    pub fn checkpoint(stored: &Checkpoint) -> Self {
        Self { slot: Slot::Checkpoint, bytes: Bytes::copy_from_slice(&stored.data), is_protected: stored.is_protected }
    }

    /// The request of a story.
    pub(crate) fn request(stored: &RequestDetails) -> Self {
        Self { slot: Slot::Request, bytes: Bytes::copy_from_slice(&stored.data), is_protected: stored.is_protected }
    }

    /// The delivery in a record.
    pub(crate) fn delivery(stored: &KeptDelivery) -> Self {
        let bytes = Bytes::from_owner(Arc::clone(&stored.data));
        Self { slot: Slot::Delivery, bytes, is_protected: stored.is_protected }
    }
}

impl Vault {
    /// The vault for a later state. It unwraps keys only if they have changed.
    #[must_use]
    pub fn following(&self, protection: Arc<Protection>, roots: &RootKeys) -> Self {
        let keys = match protection.keyring == self.protection.keyring {
            true => self.keys.clone(),
            false => protection.keyring.as_ref().map(|keyring| DataKeys::open(keyring, roots).map(Arc::new)),
        };
        let running = protection.cleanups.values().filter(|cleanup| cleanup.stage < Stage::Scrubbing);
        let mut erasures = BTreeMap::new();
        for (keys, at) in running.filter_map(|cleanup| Some((cleanup.erases.clone()?, cleanup.requested_at))) {
            erasures.entry(keys).and_modify(|until| *until = at.max(*until)).or_insert(at);
        }
        Self { protection, keys, erasures }
    }

    /// The state that it was made for.
    #[must_use]
    pub const fn protection(&self) -> &Arc<Protection> {
        &self.protection
    }

    /// Checks that this node has the root key of the cluster, if there is one.
    ///
    /// # Errors
    /// [`VaultError::Locked`] if it has not. It can store no response then.
    pub(crate) fn require_root_key(&self) -> Result<(), VaultError> {
        if let Some(Err(locked @ VaultError::Locked(_))) = &self.keys { Err(locked.clone()) } else { Ok(()) }
    }

    /// The keys that sign tokens, from the stored ones. Those that need a root key which this node lacks are omitted.
    #[must_use]
    pub fn signing_keys(&self, stored: &[ClusterKey]) -> Vec<ClusterKey> {
        let first = self.protection.keyring.as_ref().map(|keyring| keyring.root.first_cluster_key);
        let usable = |key: &ClusterKey| match first.is_some_and(|first| key.id >= first) {
            true => Some(ClusterKey { secret: derive(&self.keys().ok()??.signing_secret, &key.secret), ..*key }),
            false => Some(key.clone()),
        };
        stored.iter().filter_map(usable).collect()
    }

    /// The bytes to store of an envelope, and its digest. That is of the plain form, so a completion stays the same under
    /// any key.
    ///
    /// # Errors
    /// If encryption is on, and the keys cannot be unwrapped.
    pub fn store_envelope(&self, key: &RecordKey, envelope: &pb::Envelope) -> Result<(Bytes, Digest), VaultError> {
        let (plain, digest) = encode_envelope(envelope);
        Ok((self.encrypt(key, Slot::Envelope(digest), envelope.status, &plain)?.unwrap_or(plain), digest))
    }

    /// A checkpoint as it is stored.
    ///
    /// # Errors
    /// If encryption is on, and the keys cannot be unwrapped.
    pub(crate) fn store_checkpoint(&self, key: &RecordKey, plain: &Checkpoint) -> Result<Checkpoint, VaultError> {
        let encrypted = self.encrypt(key, Slot::Checkpoint, 0, &plain.data)?;
        Ok(encrypted.map_or_else(|| plain.clone(), |data| plain.with_protected(&data)))
    }

    /// The request of a story as it is stored.
    pub(crate) fn store_request(&self, key: &RecordKey, plain: RequestDetails) -> Result<RequestDetails, VaultError> {
        let encrypted = if plain.data.is_empty() { None } else { self.encrypt(key, Slot::Request, 0, &plain.data)? };
        Ok(encrypted.map_or(plain, |data| RequestDetails { data: data.as_ref().into(), is_protected: true }))
    }

    /// The plain form of a story's request. Empty if it is erased.
    pub(crate) fn read_request(&self, key: &RecordKey, story: &Story) -> Result<RequestDetails, VaultError> {
        let (_, plain) = self.read(key, &StoredPayload::request(&story.request))?;
        let plain = plain.filter(|_| !self.is_erased(key, story.began_at)).unwrap_or_default();
        Ok(RequestDetails { data: plain.as_ref().into(), is_protected: false })
    }

    /// A delivery as it is proposed at the log time `now`.
    pub(crate) fn store_delivery(
        &self,
        key: &RecordKey,
        plain: &pb::Delivery,
        now: LogTime,
    ) -> Result<KeptDelivery, VaultError> {
        let encoded = codec::delivery::encode(plain);
        let encrypted = self.encrypt(key, Slot::Delivery, 0, &encoded)?;
        Ok(KeptDelivery {
            data: encrypted.as_deref().unwrap_or(&encoded).into(),
            is_protected: encrypted.is_some(),
            stored_at: now,
            since: now,
            body: Digest::of(&plain.body),
            is_acknowledged: false,
        })
    }

    /// The plain form of a kept delivery. Empty if it is erased.
    pub(crate) fn read_delivery(&self, key: &RecordKey, stored: &KeptDelivery) -> Result<pb::Delivery, VaultError> {
        let (_, plain) = self.read(key, &StoredPayload::delivery(stored))?;
        let plain = plain.filter(|_| !self.is_erased(key, stored.stored_at)).unwrap_or_default();
        Ok(codec::delivery::decode(plain)?)
    }

    /// The response of a stored envelope. One that is erased, or whose key is destroyed, has only its status and headers
    /// that say so.
    ///
    /// # Errors
    /// If the bytes are damaged, or this node cannot decrypt them now.
    pub fn read_envelope(
        &self,
        key: &RecordKey,
        (digest, stored): (Digest, Bytes),
        completed_at: LogTime,
    ) -> Result<pb::Envelope, VaultError> {
        let is_erased = self.is_erased(key, completed_at);
        if !is_erased && !payload::is_protected(&stored) {
            return Ok(decode_envelope(stored, &digest)?);
        }
        let header = |(name, value): (&str, &'static str)| pb::Header { name: name.to_owned(), value: value.into() };
        Ok(match self.read(key, &StoredPayload::envelope(digest, stored))? {
            (_, Some(plain)) if !is_erased => decode_envelope(plain, &digest)?,
            (status, _) => pb::Envelope { status, headers: ERASED_HEADERS.map(header).into(), body: Bytes::new() },
        })
    }

    /// Decrypts a stored checkpoint. Returns `false` if its data is gone; it is empty then.
    ///
    /// # Errors
    /// If the bytes are damaged, or this node cannot decrypt them now.
    pub(crate) fn read_checkpoint(&self, key: &RecordKey, checkpoint: &mut Checkpoint) -> Result<bool, VaultError> {
        let (_, plain) = self.read(key, &StoredPayload::checkpoint(checkpoint))?;
        let plain = plain.filter(|_| !self.is_erased(key, checkpoint.stored_at));
        (checkpoint.data, checkpoint.is_protected) = (plain.as_deref().unwrap_or_default().into(), false);
        Ok(plain.is_some())
    }

    /// The new form of a payload from the time `since`: erased if an erasure covers it, else encrypted with a key that is
    /// not retired. `None` if it has that form.
    ///
    /// # Errors
    /// If the bytes are damaged, or this node cannot decrypt them now.
    pub fn replacement(
        &self,
        key: &RecordKey,
        stored: &StoredPayload,
        since: LogTime,
    ) -> Result<Option<Replacement>, VaultError> {
        let (is_erased, keyring) = (self.is_erased(key, since), self.protection.keyring.as_ref());
        let is_current = |id| keyring.and_then(|all| all.keys.get(&id)).is_some_and(|key| key.retired_by.is_none());
        let stays = match stored.is_protected.then(|| payload::decode(&stored.bytes)).transpose()? {
            Some(protected) => protected.data_key_id == 0 || !is_erased && is_current(protected.data_key_id),
            None => !is_erased && keyring.is_none(),
        };
        if stays {
            return Ok(None);
        }
        let protected = match self.read(key, stored)? {
            (status, Some(plain)) if !is_erased => self.encrypt(key, stored.slot, status, &plain)?,
            (status, _) => Some(payload::encode(&pb::Protected { status, ..pb::Protected::default() })),
        };
        Ok(protected.map(|protected| Replacement { slot: stored.slot, replaces: Digest::of(&stored.bytes), protected }))
    }

    /// Whether a running erasure covers what was stored for a key at the time `since`.
    #[must_use]
    pub(crate) fn is_erased(&self, key: &RecordKey, since: LogTime) -> bool {
        let covers = |keys| self.erasures.get(&keys).is_some_and(|until| since <= *until);
        !self.erasures.is_empty() && KeySelection::including(key).any(covers)
    }

    fn keys(&self) -> Result<Option<&DataKeys>, VaultError> {
        self.keys.as_ref().map(|keys| keys.as_deref().map_err(Clone::clone)).transpose()
    }

    /// `None` while encryption is off.
    fn encrypt(&self, key: &RecordKey, slot: Slot, status: u32, plain: &[u8]) -> Result<Option<Bytes>, VaultError> {
        let Some(keys) = self.keys()? else { return Ok(None) };
        let (data_key_id, cipher) = keys.current(&key.tenant)?;
        let ciphertext = cipher.encrypt(&context(key, slot), plain);
        Ok(Some(payload::encode(&pb::Protected { status, data_key_id, ciphertext })))
    }

    /// The status of a payload, and its plain form unless that is gone for good.
    fn read(&self, key: &RecordKey, stored: &StoredPayload) -> Result<(u32, Option<Bytes>), VaultError> {
        let StoredPayload { slot, bytes, is_protected } = stored.clone();
        let pb::Protected { status, data_key_id, ciphertext } = match (is_protected, slot) {
            (true, _) => payload::decode(&bytes)?,
            (false, Slot::Envelope(digest)) => {
                return Ok((decode_envelope(bytes.clone(), &digest)?.status, Some(bytes)));
            }
            (false, Slot::Checkpoint | Slot::Request | Slot::Delivery) => return Ok((0, Some(bytes))),
        };
        // The keys are in another group, which this node may apply later: unknown is not destroyed.
        if data_key_id > self.protection.keyring.as_ref().map_or(0, |keyring| keyring.last_key_id) {
            return Err(VaultError::NewerKey(data_key_id));
        }
        let cipher = self.keys()?.and_then(|keys| keys.ciphers.get(&data_key_id));
        Ok((status, cipher.map(|cipher| cipher.decrypt(&context(key, slot), &ciphertext)).transpose()?))
    }
}

/// What a ciphertext is bound to: the key of its regional row, which has tenant, key and digest.
fn context(key: &RecordKey, slot: Slot) -> Vec<u8> {
    match slot {
        Slot::Envelope(digest) => keys::envelope(key, &digest),
        Slot::Checkpoint => keys::record(key),
        Slot::Request => keys::in_progress(key),
        Slot::Delivery => keys::kept(key),
    }
}
