//! Reads and writes the rows of a group: in its table of recent rows first, and in RocksDB behind it.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use rocksdb::{ErrorKind, ReadOptions, WriteBatch, WriteOptions};

use super::{GroupBatch, GroupStore, StoreError};
use crate::base::platform;

impl GroupStore {
    /// Makes a batch visible at once. It is durable after the next flush; until then it can be applied again from the
    /// log. Blocks while RocksDB stalls writes.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, batch: GroupBatch) -> Result<(), StoreError> {
        self.write_recent(batch)?;
        if self.is_full() { self.write_back() } else { Ok(()) }
    }

    /// Like [`Self::write`], but leaves the rows in memory while RocksDB stalls writes. The caller has to
    /// [`wait_for_room`](Self::wait_for_room) before its next batch.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write_without_stall(&self, batch: GroupBatch) -> Result<(), StoreError> {
        self.write_recent(batch)?;
        if self.is_full()
            && let Ok(_turn) = self.current.write_back.try_lock()
        {
            self.write_back_with(false)?;
        }
        Ok(())
    }

    /// Waits for the end of a write stall, if the recent rows are at their limit.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn wait_for_room(&self) -> Result<(), StoreError> {
        if !self.is_full() {
            return Ok(());
        }
        let store = self.clone();
        platform::run_blocking(move || store.write_back()).await.map_err(|ended| StoreError::Disk(ended.to_string()))?
    }

    fn is_full(&self) -> bool {
        self.current.recent().size() >= self.inner.recent_bytes
    }

    fn write_recent(&self, mut batch: GroupBatch) -> Result<(), StoreError> {
        let _writer = self.current.writer.lock().unwrap_or_else(PoisonError::into_inner);
        self.place_records(&mut batch)?;
        let mut recent = self.current.recent_mut();
        batch.apply_to(&mut recent);
        if batch.needs_scrub {
            self.current.outdating_writes.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Moves the recent rows to RocksDB. Readers find each of them in one of the two at every moment.
    pub(super) fn write_back(&self) -> Result<(), StoreError> {
        let _turn = self.current.write_back.lock().unwrap_or_else(PoisonError::into_inner);
        self.write_back_with(true)
    }

    fn write_back_with(&self, may_stall: bool) -> Result<(), StoreError> {
        let writer = self.current.writer.lock().unwrap_or_else(PoisonError::into_inner);
        self.current.recent_mut().begin_write_back();
        let (family, recent) = (self.family()?, self.current.recent());
        // Sorted, because RocksDB is faster if a row goes next to the one before it in memory.
        let mut changes: Vec<_> = recent.changes().collect();
        changes.sort_unstable_by_key(|(key, _)| *key);
        let mut writes = WriteBatch::with_capacity_bytes(recent.size());
        for (key, value) in changes {
            match value {
                Some(value) => writes.put_cf(&family, key, value),
                None => writes.delete_cf(&family, key),
            }
        }
        // RocksDB may stall the write. Readers and writers go on meanwhile.
        drop((recent, writer));
        if !writes.is_empty() {
            let mut options = WriteOptions::default();
            options.set_no_slowdown(!may_stall);
            options.disable_wal(true);
            match self.inner.db.write_opt(writes, &options) {
                Err(error) if error.kind() == ErrorKind::Incomplete && !may_stall => return Ok(()),
                written => written?,
            }
        }
        self.current.recent_mut().end_write_back(self.inner.recent_bytes);
        Ok(())
    }

    /// Returns the value of a row.
    pub(super) fn row(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.read_row(key, Bytes::copy_from_slice)
    }

    /// Calls `read` on the value of a row, without a copy. It must not use the store.
    pub(super) fn read_row<T>(&self, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> Result<Option<T>, StoreError> {
        let miss = match self.current.recent().get(key) {
            Ok(value) => return Ok(value.map(read)),
            Err(miss) => miss,
        };
        let stored = self.inner.db.get_pinned_cf(&self.family()?, key)?;
        if stored.is_none()
            && let Some(mut recent) = self.current.try_recent_mut()
            && recent.size() < self.inner.recent_bytes
        {
            recent.set_absent(key, miss);
        }
        Ok(stored.as_deref().map(read))
    }

    /// Reads the first `limit` rows of a range, as they are at one moment: those of RocksDB, merged with the recent ones.
    pub(super) fn rows<T>(
        &self,
        (start, end): (Vec<u8>, Vec<u8>),
        limit: usize,
        mut read: impl FnMut(&[u8], Bytes) -> Result<T, StoreError>,
    ) -> Result<Vec<T>, StoreError> {
        let recent = self.current.recent();
        let mut changes = recent.first_changes(start.as_slice()..end.as_slice(), limit).into_iter().peekable();
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        // A long scan would evict the blocks that calls on keys need.
        options.fill_cache(false);
        // Created under the lock, the iterator sees RocksDB before or after the write-back of exactly these changes.
        let family = self.family()?;
        let mut stored = self.inner.db.raw_iterator_cf_opt(&family, options);
        drop(recent);
        stored.seek(&start);
        let mut rows = Vec::new();
        while rows.len() < limit {
            // After an error the iterator is at its end, and the rows that it lacks would count as absent.
            stored.status()?;
            match (changes.next_if(|(key, _)| stored.key().is_none_or(|next| **key <= *next)), stored.item()) {
                (Some((key, value)), _) => {
                    if stored.key() == Some(&*key) {
                        stored.next();
                    }
                    rows.extend(value.map(|value| read(&key, value)).transpose()?);
                }
                (None, Some((key, value))) => {
                    rows.push(read(key, Bytes::copy_from_slice(value))?);
                    stored.next();
                }
                (None, None) => break,
            }
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{Rng as _, SeedableRng as _};

    use rocksdb::IteratorMode;

    use super::*;
    use crate::base::ids::{GroupId, PartitionCount};
    use crate::storage::codec::pb;
    use crate::storage::store::{Store, StoreSettings};

    #[tokio::test]
    async fn a_write_stall_blocks_no_thread_of_the_runtime() {
        let dir = tempfile::tempdir().unwrap();
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 4 << 20 };
        let (store, _) =
            Store::open(dir.path(), &settings, PartitionCount::new(1).unwrap(), pb::Identity::default()).unwrap();
        let group = store.group(GroupId(0));
        let batch = |key: u8| {
            let mut batch = GroupBatch::default();
            batch.put([key], vec![key; group.inner.recent_bytes]);
            batch
        };
        let stop_at = |tables| {
            let option = [("level0_stop_writes_trigger", tables)];
            group.inner.db.set_options_cf(&group.family().unwrap(), &option).unwrap();
        };
        group.write(batch(1)).unwrap();
        group.flush().unwrap();
        stop_at("1");
        group.write_without_stall(batch(2)).unwrap();
        assert!(group.is_full(), "RocksDB has refused the rows");
        let mut waiting = std::pin::pin!(group.wait_for_room());
        assert!(futures_util::FutureExt::now_or_never(&mut waiting).is_none());
        while group.current.write_back.try_lock().is_ok() {
            tokio::task::yield_now().await;
        }
        group.write_without_stall(batch(3)).unwrap();
        stop_at("36");
        waiting.await.unwrap();
        group.wait_for_room().await.unwrap();
        assert!(!group.is_full() && (1..=3).all(|key| group.has_row(&[key]).unwrap()));
    }

    #[test]
    fn rows_behave_like_a_sorted_map_and_rocksdb_has_whole_batches() {
        let dir = tempfile::tempdir().unwrap();
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 4 << 20 };
        let identity = pb::Identity { cluster_id: "c".to_owned(), partitions: 1, ..pb::Identity::default() };
        let (store, _) = Store::open(dir.path(), &settings, PartitionCount::new(1).unwrap(), identity).unwrap();
        let (group, mut random) = (store.group(GroupId(0)), rand::rngs::StdRng::seed_from_u64(29));
        let (mut model, mut written_back) = (BTreeMap::new(), BTreeMap::new());
        for round in 0..1_000_u32 {
            let mut batch = GroupBatch::default();
            for _ in 0..random.random_range(0..5) {
                let (key, value) =
                    (random.random_range(0..40_u8), round.to_be_bytes().repeat(random.random_range(0..4_000)));
                if random.random() {
                    batch.put([key], &value);
                    model.insert(key, Bytes::from(value));
                } else {
                    batch.delete([key]);
                    model.remove(&key);
                }
            }
            group.write(batch).unwrap();
            assert!(group.current.recent().size() < group.inner.recent_bytes);
            let key = random.random_range(0..40_u8);
            assert!(group.row(&[key]).unwrap().as_ref() == model.get(&key), "round {round}");
            let (end, limit) = (key + random.random_range(0..20), random.random_range(0..12));
            let found = group.rows((vec![key], vec![end]), limit, |_, value| Ok(value)).unwrap();
            assert!(found.iter().eq(model.range(key..end).map(|(_, value)| value).take(limit)), "round {round}");
            let stored = group.inner.db.iterator_cf(&group.family().unwrap(), IteratorMode::Start).map(Result::unwrap);
            let stored: BTreeMap<u8, Bytes> = stored.map(|(key, value)| (key[0], value.into())).collect();
            assert!(stored == written_back || stored == model, "round {round}");
            written_back = stored;
        }
        group.flush().unwrap();
        assert_eq!(group.current.recent().size(), 0);
    }
}
