//! Reads the envelopes and checkpoints of a partition through the vault, and finds those that have to be replaced.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::clock::Monotonic;
use crate::base::ids::{Digest, RecordKey};
use crate::base::time::LogTime;
use crate::consensus::raft::Group;
use crate::region::calls::Envelope;
use crate::region::failure::{Cause, Failure, LONGEST_RETRY, from_propose_error};
use crate::region::partition::Partition;
use crate::rules::cluster_config::protection::KeySelection;
use crate::rules::multi_region::MergedRecord;
use crate::rules::reservation::Record;
use crate::rules::reservation::record::{Checkpoint, EventKind};
use crate::storage::codec::batch::LogOperation;
use crate::storage::codec::payload::{self, KeyRewrite, Replacement, Slot};
use crate::storage::codec::pb;
use crate::storage::encryption::{StoredPayload, Vault, VaultError};

impl Partition {
    /// Calls `then` with the current vault. Damaged bytes stop the partition, like any others.
    pub(crate) fn with_vault<T>(&self, then: impl FnOnce(&Vault) -> Result<T, VaultError>) -> Result<T, Failure> {
        let vault: Arc<Vault> = self.vaults.of(&self.homes.cluster_config());
        then(&vault).or_else(|error| match error {
            VaultError::Damaged(error) => self.read(Err(error.into())),
            VaultError::NewerKey(id) => Err(Cause::NotApplied(format!("data key {id}")).definite()),
            VaultError::Locked(_) => Err(Cause::other(error.to_string(), LONGEST_RETRY).definite()),
        })
    }

    /// A response of a key, from the regional group or else from the global one. `None` if neither has it.
    pub(crate) fn response(
        &self,
        key: &RecordKey,
        digest: Digest,
        completed_at: LogTime,
    ) -> Result<Option<Envelope>, Failure> {
        // The vault first: one from after the read might lack the key of bytes that were replaced meanwhile.
        let read = self.with_vault(|vault| {
            let mut groups =
                [&self.group].into_iter().chain(self.global_view.as_ref().map(|view| view.replica.group()));
            Ok(match groups.find_map(|group| group.store().stored_envelope(key, &digest).transpose()) {
                Some(Ok(stored)) => Ok(Some(vault.read_envelope(key, (digest, stored), completed_at)?)),
                Some(Err(error)) => Err(error),
                None => Ok(None),
            })
        });
        Ok(self.read(read?)?.map(Envelope::from_stored))
    }

    /// Decrypts a checkpoint, if there is one. Returns `false` if its data is gone.
    pub(crate) fn decrypt_checkpoint(&self, key: &RecordKey, stored: &mut Option<Checkpoint>) -> Result<bool, Failure> {
        stored.as_mut().map_or(Ok(true), |stored| self.with_vault(|vault| vault.read_checkpoint(key, stored)))
    }

    /// Prepares the reads of keys that a scan has returned, in both groups. Blocks on the disk.
    pub(crate) fn locate(&self, keys: &[RecordKey]) {
        self.group.store().locate(keys);
        if let Some(view) = &self.global_view {
            view.replica.group().store().locate(keys);
        }
    }

    /// The payloads of a key that have to be erased or encrypted in one of the partition's groups. Blocks on the disk.
    pub(crate) fn rewrite_of(&self, group: &Group, key: &RecordKey) -> Result<KeyRewrite, Failure> {
        let own = self.read(self.group.record(key))?;
        let merged = self.read(self.global_view.as_ref().map(|view| view.replica.record(key)).transpose())?.flatten();
        let completed_at = first_completion(own.as_ref(), merged.as_ref());
        let (digests, checkpoint, story, delivery): (BTreeSet<Digest>, _, _, _) =
            match (group.id().is_global(), own, merged) {
                (true, _, Some(merged)) => (
                    merged.envelopes().collect(),
                    merged.checkpoint_update.and_then(|update| update.checkpoint),
                    merged.story,
                    merged.delivery,
                ),
                (false, Some(own), _) => (own.envelopes().collect(), own.checkpoint, own.story, own.delivery),
                (true, _, None) | (false, None, _) => Default::default(),
            };
        let mut rewrite = KeyRewrite { key: key.clone(), replacements: Vec::new() };
        if let Some(checkpoint) = checkpoint {
            let stored = StoredPayload::checkpoint(&checkpoint);
            rewrite
                .replacements
                .extend(self.with_vault(|vault| vault.replacement(key, &stored, checkpoint.stored_at))?);
        }
        if let Some(story) = story.filter(|story| !story.request.data.is_empty()) {
            let stored = StoredPayload::request(&story.request);
            rewrite.replacements.extend(self.with_vault(|vault| vault.replacement(key, &stored, story.began_at))?);
        }
        if let Some(delivery) = delivery {
            let stored = StoredPayload::delivery(&delivery);
            rewrite.replacements.extend(self.with_vault(|vault| vault.replacement(key, &stored, delivery.stored_at))?);
        }
        for digest in digests {
            let Some(bytes) = self.read(group.store().stored_envelope(key, &digest))? else { continue };
            let stored = StoredPayload::envelope(digest, bytes);
            rewrite.replacements.extend(self.with_vault(|vault| vault.replacement(key, &stored, completed_at))?);
            // The rest follows when the key is read again.
            if rewrite.weight() >= crate::base::limits::MAX_BATCH_BYTES {
                break;
            }
        }
        Ok(rewrite)
    }

    /// The same for those envelopes of a key in the global group that its merged record does not name, because it was
    /// full and has displaced them. They are erased in any case once that record has expired.
    pub(crate) fn rewrite_of_displaced(&self, key: &RecordKey, digests: &[Digest]) -> Result<KeyRewrite, Failure> {
        let mut rewrite = KeyRewrite { key: key.clone(), replacements: Vec::new() };
        let Some(view) = &self.global_view else { return Ok(rewrite) };
        let merged = self.read(view.replica.record(key))?;
        let named: BTreeSet<_> = merged.iter().flat_map(MergedRecord::envelopes).collect();
        // A record that has displaced nothing is of a later use of the key.
        let displacing = merged.filter(|merged| !merged.not_kept.is_empty());
        for digest in digests.iter().filter(|digest| !named.contains(*digest)) {
            let Some(bytes) = self.read(view.replica.group().store().stored_envelope(key, digest))? else { continue };
            if let Some(merged) = &displacing {
                let stored = StoredPayload::envelope(*digest, bytes);
                let since = first_completion(None, Some(merged));
                rewrite.replacements.extend(self.with_vault(|vault| vault.replacement(key, &stored, since))?);
            } else if !payload::is_erased(&bytes) {
                let protected = payload::encode(&pb::Protected::default());
                rewrite.replacements.push(Replacement {
                    slot: Slot::Envelope(*digest),
                    replaces: Digest::of(&bytes),
                    protected,
                });
            }
            if rewrite.weight() >= crate::base::limits::MAX_BATCH_BYTES {
                break;
            }
        }
        Ok(rewrite)
    }

    /// Erases the displaced envelopes of a key whose merged record has expired: a sweep removes only the named ones.
    pub(crate) async fn erase_displaced(&self, key: &RecordKey, until: Monotonic) -> Result<(), Failure> {
        let Some(view) = &self.global_view else { return Ok(()) };
        if self.read(view.replica.record(key))?.is_some() {
            return Ok(());
        }
        let only = KeySelection { tenant: key.tenant.clone(), selector: key.key.as_str().into() };
        if let Some((_, digests)) =
            self.read(view.replica.group().store().envelope_digests(Some(&only), None, 1))?.pop()
        {
            let rewrite = LogOperation::Rewrite(vec![self.rewrite_of_displaced(key, &digests)?]);
            view.global.propose(self.id(), Some(rewrite), until).await.map_err(from_propose_error)?;
        }
        Ok(())
    }
}

/// The earliest known completion of a key, by which an erasure covers all of its responses. 0 if none is known.
fn first_completion(own: Option<&Record>, merged: Option<&MergedRecord>) -> LogTime {
    // The time of a retracted completion is not kept.
    if own.is_some_and(|own| !own.retracted.is_empty()) || merged.is_some_and(|merged| !merged.retracted.is_empty()) {
        return LogTime::default();
    }
    let late = own.into_iter().flat_map(|own| &own.history).filter(|event| event.kind == EventKind::Late);
    let answer = own.and_then(|own| own.answer).map(|answer| answer.completed_at);
    let merged = merged.into_iter().flat_map(MergedRecord::completions).map(|(_, one)| one.completed_at);
    late.map(|event| event.at).chain(answer).chain(merged).min().unwrap_or_default()
}
