//! Replaces stored envelopes, checkpoints, requests and deliveries by their encrypted or erased form.

use crate::base::ids::Digest;
use crate::consensus::state_machine::StateMachine;
use crate::rules::multi_region::RowWrite;
use crate::rules::multi_region::storage::RowReader as _;
use crate::rules::reservation::delivery::KeptDelivery;
use crate::rules::reservation::record::Checkpoint;
use crate::rules::reservation::story::{RequestDetails, Story};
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
                self.unwritten.batch.put_envelope(key, digest, protected.clone());
                removed_bytes += old.len() as u64;
                added_bytes += protected.len() as u64;
            }
        }
        let replacement = |slot, old: &[u8]| {
            replacements
                .iter()
                .find(|one| one.slot == slot && one.replaces == Digest::of(old))
                .map(|one| &one.protected)
        };
        let replace =
            |checkpoint: Option<&mut Checkpoint>, story: Option<&mut Story>, kept: Option<&mut KeptDelivery>| {
                if let Some(kept) = kept
                    && let Some(new) = replacement(Slot::Delivery, &kept.data)
                {
                    (kept.data, kept.is_protected) = (new.as_ref().into(), true);
                }
                if let Some(old) = checkpoint
                    && let Some(new) = replacement(Slot::Checkpoint, &old.data)
                {
                    *old = old.with_protected(new);
                }
                if let Some(story) = story
                    && let Some(new) = replacement(Slot::Request, &story.request.data)
                {
                    story.request = RequestDetails { data: new.as_ref().into(), is_protected: true };
                }
            };
        if self.store.id().is_global() {
            let rows = self.store.global();
            let Some(before) = rows.record(key)? else { return Ok(()) };
            let mut merged = before.clone();
            let checkpoint = merged.checkpoint_update.as_mut().and_then(|update| update.checkpoint.as_mut());
            replace(checkpoint, merged.story.as_deref_mut(), merged.delivery.as_deref_mut());
            if merged != before {
                self.unwritten.batch.put_global(&rows, &RowWrite::Record(key.clone(), Some(Box::new(merged))))?;
            }
        } else if let Some(before) = self.store.sized_record(key)? {
            let mut next = before.0.clone();
            replace(next.checkpoint.as_mut(), next.story.as_deref_mut(), next.delivery.as_deref_mut());
            next.envelope_bytes = next.envelope_bytes.saturating_sub(removed_bytes).saturating_add(added_bytes);
            let size = self.unwritten.batch.put_record(key, Some(&before.0), &next);
            self.unwritten.usage.replace(&key.tenant, Some(&before), &(next, size));
            self.record_cache.remove(key);
        }
        Ok(())
    }
}
