//! Replaces stored envelopes and checkpoints by their encrypted or erased form.

use crate::base::ids::Digest;
use crate::consensus::state_machine::StateMachine;
use crate::rules::multi_region::RowWrite;
use crate::rules::multi_region::storage::RowReader as _;
use crate::rules::reservation::record::Checkpoint;
use crate::storage::codec::payload::{KeyRewrite, Replacement, Slot};
use crate::storage::store::StoreError;

impl StateMachine {
    /// Replaces the payloads of a key that are still as the proposer has read them. It reads stored rows, so its
    /// operation has a write of its own.
    pub(super) fn apply_rewrite(&mut self, KeyRewrite { key, replacements }: &KeyRewrite) -> Result<(), StoreError> {
        let (mut removed_bytes, mut added_bytes) = (0, 0);
        for Replacement { slot, replaces, protected } in replacements {
            if let Slot::Envelope(digest) = slot
                && let Some(old) = self.store.stored_envelope(key, digest)?.filter(|old| Digest::of(old) == *replaces)
            {
                self.unwritten.batch.put_envelope(key, digest, protected);
                removed_bytes += old.len() as u64;
                added_bytes += protected.len() as u64;
            }
        }
        let replaced = |old: &Checkpoint| {
            let new = replacements.iter().find(|one| one.slot == Slot::Checkpoint)?;
            (Digest::of(&old.data) == new.replaces).then(|| old.with_protected(&new.protected))
        };
        if self.store.id().is_global() {
            let rows = self.store.global();
            if let Some(mut merged) = rows.record(key)?
                && let Some(update) = &mut merged.checkpoint_update
                && let Some(new) = update.checkpoint.as_ref().and_then(replaced)
            {
                update.checkpoint = Some(new);
                self.unwritten.batch.put_global(&rows, &RowWrite::Record(key.clone(), Some(Box::new(merged))))?;
            }
        } else if let Some(before) = self.store.sized_record(key)? {
            let mut next = before.0.clone();
            next.checkpoint = next.checkpoint.map(|old| replaced(&old).unwrap_or(old));
            next.envelope_bytes = next.envelope_bytes.saturating_sub(removed_bytes).saturating_add(added_bytes);
            let size = self.unwritten.batch.put_record(key, Some(&before.0), &next);
            self.unwritten.usage.replace(&key.tenant, Some(&before), &(next, size));
            self.record_cache.remove(key);
        }
        Ok(())
    }
}
