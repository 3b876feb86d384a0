//! Payloads, which are envelopes, the data of checkpoints, the requests of stories and kept deliveries, in their protected form: encrypted or erased. Also the
//! operation that replaces stored ones.

use bytes::Bytes;
use prost::Message as _;

use crate::base::ids::{Digest, RecordKey};
use crate::storage::codec::record::{digest_from, digest_to, record_key_from};
use crate::storage::codec::{CodecError, keys, pb, required};

const WHAT: &str = "a protected payload";
/// The format byte of a protected payload.
const PROTECTED: u8 = 6;

/// A payload of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    /// The envelope whose plain form has this digest.
    Envelope(Digest),
    /// The data of the checkpoint.
    Checkpoint,
    /// The request of the story.
    Request,
    /// The kept delivery.
    Delivery,
}

/// Replaces payloads of a key. No decision depends on them, so this is no change of the key, and is in no stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRewrite {
    /// The key.
    pub key: RecordKey,
    /// At most one for each slot.
    pub replacements: Vec<Replacement>,
}

/// The new form of one payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The payload.
    pub slot: Slot,
    /// SHA-256 of the stored bytes. If they are others by now, they stay.
    pub replaces: Digest,
    /// The new bytes.
    pub protected: Bytes,
}

impl KeyRewrite {
    /// Approximate size in a log entry, in bytes.
    #[must_use]
    pub(crate) fn weight(&self) -> usize {
        self.replacements.iter().map(|one| one.protected.len() + 128).sum()
    }
}

/// Whether a stored envelope is protected.
#[must_use]
pub(crate) fn is_protected(envelope: &[u8]) -> bool {
    envelope.first() == Some(&PROTECTED)
}

/// Whether a stored envelope is erased.
#[must_use]
pub(crate) fn is_erased(envelope: &Bytes) -> bool {
    decode(envelope).is_ok_and(|protected| protected.data_key_id == 0)
}

/// Encodes a protected payload.
#[must_use]
pub fn encode(protected: &pb::Protected) -> Bytes {
    let mut bytes = Vec::with_capacity(protected.encoded_len().saturating_add(1));
    bytes.push(PROTECTED);
    protected.encode_raw(&mut bytes);
    bytes.into()
}

/// Decodes a protected payload.
///
/// # Errors
/// If the bytes are damaged or of another format.
pub fn decode(bytes: &Bytes) -> Result<pb::Protected, CodecError> {
    let message = required(is_protected(bytes).then(|| bytes.slice(1..)), WHAT, "format")?;
    pb::Protected::decode(message).map_err(|source| CodecError::Message { what: WHAT, source })
}

/// A stored envelope as it is sent to the global group. A protected one belongs to one key, and does not show its
/// digest, so its [`shipping_label`] follows it.
#[must_use]
pub fn to_shipped(key: &RecordKey, digest: &Digest, stored: Bytes) -> Bytes {
    if is_protected(&stored) { [&stored[..], &shipping_label(key, digest).0].concat().into() } else { stored }
}

/// The label of a protected envelope that was sent, or the digest of a plain one, with the bytes to store.
#[must_use]
pub(crate) fn from_shipped(shipped: &Bytes) -> (Digest, Bytes) {
    match shipped.split_last_chunk().filter(|_| is_protected(shipped)) {
        Some((stored, label)) => (Digest(*label), shipped.slice_ref(stored)),
        None => (Digest::of(shipped), shipped.clone()),
    }
}

/// SHA-256 of the key of an envelope's row.
#[must_use]
pub(crate) fn shipping_label(key: &RecordKey, digest: &Digest) -> Digest {
    Digest::of(&keys::envelope(key, digest))
}

pub(crate) fn rewrites_to(rewrites: &[KeyRewrite]) -> pb::Rewrites {
    let replacement_to = |one: &Replacement| pb::Replacement {
        envelope_digest: match &one.slot {
            Slot::Envelope(digest) => digest_to(digest),
            Slot::Checkpoint | Slot::Request | Slot::Delivery => Bytes::new(),
        },
        request: one.slot == Slot::Request,
        delivery: one.slot == Slot::Delivery,
        replaces: digest_to(&one.replaces),
        protected: one.protected.clone(),
    };
    let rewrite_to = |KeyRewrite { key, replacements }: &KeyRewrite| pb::KeyRewrite {
        tenant: key.tenant.to_string(),
        key: key.key.to_string(),
        replacements: replacements.iter().map(replacement_to).collect(),
    };
    pb::Rewrites { keys: rewrites.iter().map(rewrite_to).collect() }
}

pub(crate) fn rewrites_from(rewrites: pb::Rewrites) -> Result<Vec<KeyRewrite>, CodecError> {
    let replacement_from = |one: pb::Replacement| {
        let slot = match one.envelope_digest.is_empty() {
            true if one.request => Slot::Request,
            true if one.delivery => Slot::Delivery,
            true => Slot::Checkpoint,
            false => Slot::Envelope(digest_from(&one.envelope_digest, WHAT)?),
        };
        Ok(Replacement { slot, replaces: digest_from(&one.replaces, WHAT)?, protected: one.protected })
    };
    let rewrite_from = |one: pb::KeyRewrite| {
        let replacements = one.replacements.into_iter().map(replacement_from).collect::<Result<_, CodecError>>()?;
        Ok(KeyRewrite { key: record_key_from(&one.tenant, &one.key, WHAT)?, replacements })
    };
    rewrites.keys.into_iter().map(rewrite_from).collect()
}
