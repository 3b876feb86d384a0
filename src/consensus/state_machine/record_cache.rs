//! Cache of records for the next command of a key.

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::hashing::KeyedHasher;
use crate::base::ids::RecordKey;
use crate::base::limits;
use crate::rules::cluster_config::usage::RecordSize;
use crate::rules::reservation::Record;
use crate::storage::store::{GroupStore, StoreError};

/// A record and its size.
pub(super) type SizedRecord = (Record, RecordSize);

/// Cache of records for the next command of a key: those that an unwritten batch changes, and those of running grants,
/// since the next command of such a key usually follows soon.
#[derive(Default)]
pub(super) struct RecordCache {
    records: HashMap<RecordKey, CachedRecord, KeyedHasher>,
    /// Keys to remove from the cache once the batch is written.
    to_evict: Vec<RecordKey>,
    /// The number of the current batch.
    batch: u64,
}

struct CachedRecord {
    record: Arc<SizedRecord>,
    /// The last batch that changed it.
    batch: u64,
}

impl RecordCache {
    /// Returns a key's record from the cache, or else from the store.
    pub(super) fn read(&self, key: &RecordKey, store: &GroupStore) -> Result<Option<Arc<SizedRecord>>, StoreError> {
        match self.records.get(key) {
            Some(known) => Ok(Some(Arc::clone(&known.record))),
            None => Ok(store.sized_record(key)?.map(Arc::new)),
        }
    }

    /// Adds a record of the unwritten batch.
    pub(super) fn put(&mut self, key: &RecordKey, record: SizedRecord) {
        let is_running = record.0.active_grant().is_some();
        if record.1.0 > limits::MAX_RUNNING_RECORD_BYTES || !is_running {
            self.to_evict.push(key.clone());
        }
        self.records.insert(key.clone(), CachedRecord { record: Arc::new(record), batch: self.batch });
    }

    /// Forgets a record that the unwritten batch removes or rewrites. That batch has no other command.
    pub(super) fn remove(&mut self, key: &RecordKey) {
        self.records.remove(key);
    }

    /// Called when the batch is written. Removes records without a running grant, and old ones if there are too many.
    pub(super) fn evict_after_write(&mut self) {
        for key in self.to_evict.drain(..) {
            self.records.remove(&key);
        }
        if self.records.len() > limits::MAX_RUNNING_RECORDS {
            // Long-running grants must not displace recent ones, whose next command is due soon.
            let mut room = limits::MAX_RUNNING_RECORDS;
            self.records.retain(|_, known| {
                let stays = known.batch == self.batch && room > 0;
                room = room.saturating_sub(stays.into());
                stays
            });
        }
        self.records.shrink_to(limits::MAX_RUNNING_RECORDS);
        self.batch = self.batch.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, Epoch, FencingToken, Fingerprint, IdempotencyKey, TenantId};
    use crate::rules::reservation::record::{Attempt, GrantTerms, OnLapse, Phase};

    fn key(name: &str) -> RecordKey {
        RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse(name).unwrap() }
    }

    fn in_progress() -> Record {
        let terms = GrantTerms { policy_revision: 0, lease_ms: 1_000, on_lapse: OnLapse::Hold, retention_ms: 1_000 };
        let attempt = Attempt {
            token: FencingToken { epoch: Epoch::FIRST, sequence: 1 },
            number: 1,
            fingerprint: Fingerprint { version: 0, selection: 0, digest: [1].into(), owner: None },
            nonce: None,
            flagged: false,
            phase: Phase::InProgress { lease_ms: 1_000, lease_revision: 0 },
        };
        Record::with_attempts(EndpointName::parse("charges").unwrap(), terms, vec![attempt])
    }

    #[test]
    fn long_running_grants_do_not_displace_those_of_the_last_batch() {
        let mut cache = RecordCache::default();
        let put = |cache: &mut RecordCache, name: &str, keys: usize| {
            for number in 0..keys {
                cache.put(&key(&format!("{name}-{number}")), (in_progress(), RecordSize(100)));
            }
            cache.evict_after_write();
        };
        put(&mut cache, "long", limits::MAX_RUNNING_RECORDS);
        assert!(cache.records.contains_key(&key("long-0")));
        put(&mut cache, "new", 1);
        assert!(cache.records.contains_key(&key("new-0")));
        assert!(!cache.records.contains_key(&key("long-0")));
        put(&mut cache, "many", limits::MAX_RUNNING_RECORDS.saturating_mul(2));
        assert_eq!(cache.records.len(), limits::MAX_RUNNING_RECORDS);
    }
}
