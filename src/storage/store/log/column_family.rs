//! The logs of all groups in one column family of RocksDB: the format of clusters with version 10.

use std::ops::Range;
use std::sync::Arc;

use rocksdb::{Direction, IteratorMode, ReadOptions, WriteBatch};

use super::batch::{Change, LogBatch, Slot};
use crate::base::ids::GroupId;
use crate::storage::codec::keys;
use crate::storage::store::column_families::family;
use crate::storage::store::options::SharedOptions;
use crate::storage::store::{Database, StoreError};

pub(super) struct FamilyLog {
    pub(super) db: Arc<Database>,
}

fn key(group: GroupId, slot: Slot) -> Vec<u8> {
    match slot {
        Slot::Vote => keys::vote(group).to_vec(),
        Slot::Purged => keys::purged(group).to_vec(),
        Slot::Entry(index) => keys::entry(group, index).to_vec(),
    }
}

fn entry_index(key: &[u8]) -> Result<u64, StoreError> {
    keys::entry_index(key).ok_or_else(|| StoreError::Damaged(format!("the log has a key of {} bytes", key.len())))
}

impl FamilyLog {
    /// Writes a batch atomically with `rows` of other families, and syncs it.
    pub(super) fn write(&self, mut rows: WriteBatch, batch: &LogBatch) -> Result<(), StoreError> {
        let log = family(&self.db, keys::LOG_FAMILY)?;
        for (group, change) in &batch.changes {
            let entry = |index| key(*group, Slot::Entry(index));
            match change {
                Change::Put(slot, value) => rows.put_cf(&log, key(*group, *slot), value),
                Change::DeleteFrom(from) => {
                    rows.delete_range_cf(&log, entry(*from), keys::entries_end(*group).to_vec())
                }
                Change::DeleteThrough(last) => rows.delete_range_cf(&log, entry(0), entry(last.saturating_add(1))),
            }
        }
        // In two steps: a synced write would block all other writes of the database until it is on disk, also those of
        // the groups' state, which do not use this log.
        self.db.write(rows)?;
        Ok(self.db.flush_wal(true)?)
    }

    pub(super) fn get(&self, group: GroupId, slot: Slot) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.db.get_cf(&family(&self.db, keys::LOG_FAMILY)?, key(group, slot))?)
    }

    /// The entries in a range, up to the one with which they have `max_bytes`.
    pub(super) fn entries(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(keys::entry(group, range.end).to_vec());
        let first = keys::entry(group, range.start);
        let log = family(&self.db, keys::LOG_FAMILY)?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for item in self.db.iterator_cf_opt(&log, options, IteratorMode::From(&first, Direction::Forward)) {
            let (key, value) = item?;
            bytes += value.len();
            entries.push((entry_index(&key)?, value.into_vec()));
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }

    pub(super) fn bytes(&self, group: GroupId) -> u64 {
        let (start, end) = (keys::entry(group, 0), keys::entries_end(group));
        let Ok(log) = family(&self.db, keys::LOG_FAMILY) else { return 0 };
        self.db.get_approximate_sizes_cf(&log, &[rocksdb::Range::new(&start, &end)]).into_iter().sum()
    }

    pub(super) fn last_entry(&self, group: GroupId) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(keys::entry(group, 0).to_vec());
        let last = keys::entry(group, u64::MAX);
        let log = family(&self.db, keys::LOG_FAMILY)?;
        let mut backwards = self.db.iterator_cf_opt(&log, options, IteratorMode::From(&last, Direction::Reverse));
        backwards.next().transpose()?.map(|(key, value)| Ok((entry_index(&key)?, value.into_vec()))).transpose()
    }

    pub(super) fn flush(&self) -> Result<(), StoreError> {
        Ok(self.db.flush_cf(&family(&self.db, keys::LOG_FAMILY)?)?)
    }

    /// Deletes everything, and frees its disk space.
    pub(super) fn clear(&self, options: &SharedOptions) -> Result<(), StoreError> {
        if self.db.iterator_cf(&family(&self.db, keys::LOG_FAMILY)?, IteratorMode::Start).next().is_none() {
            return Ok(());
        }
        self.db.drop_cf(keys::LOG_FAMILY)?;
        self.db.create_cf(keys::LOG_FAMILY, &options.log())?;
        // RocksDB keeps its write-ahead logs, with the entries, while the default family has unflushed rows in them.
        Ok(self.db.flush()?)
    }
}
