//! Reads and writes the rows of a group: in its tables of recent rows first, and in RocksDB behind it.

use std::sync::atomic::Ordering;
use std::sync::{LazyLock, PoisonError};

use bytes::Bytes;
use rocksdb::{ReadOptions, ReadTier};

use super::{GroupBatch, GroupStore, StoreError};

/// How far a read may go for a row.
#[derive(Clone, Copy)]
pub(super) enum Tier {
    /// The read fails if it needs a block that is not cached. So it reports a row as absent only if that is certain.
    Cache,
    Disk,
}

impl Tier {
    fn options(self) -> &'static ReadOptions {
        static DISK: LazyLock<ReadOptions> = LazyLock::new(ReadOptions::default);
        static CACHE: LazyLock<ReadOptions> = LazyLock::new(|| {
            let mut options = ReadOptions::default();
            options.set_read_tier(ReadTier::BlockCache);
            options
        });
        match self {
            Self::Cache => &CACHE,
            Self::Disk => &DISK,
        }
    }
}

impl GroupStore {
    /// Makes a batch visible at once. It is durable after the next flush; until then it can be applied again from the
    /// log. Blocks while RocksDB stalls writes.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, batch: GroupBatch) -> Result<(), StoreError> {
        self.write_without_stall(batch)?;
        if self.current.recent().sealed_count() > 0 { self.write_back() } else { Ok(()) }
    }

    /// Like [`Self::write`], but leaves the rows in memory. The caller has to [`wait_for_room`](Self::wait_for_room)
    /// before its next batch.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn write_without_stall(&self, mut batch: GroupBatch) -> Result<(), StoreError> {
        let _writer = self.current.writer.lock().unwrap_or_else(PoisonError::into_inner);
        self.place_records(&mut batch)?;
        let mut recent = self.current.recent_mut();
        batch.apply_to(&mut recent);
        if batch.needs_scrub {
            self.current.outdating_writes.fetch_add(1, Ordering::SeqCst);
        }
        let is_full = recent.open_size() >= self.inner.recent_bytes;
        drop(recent);
        if is_full {
            self.seal_open_table();
        }
        Ok(())
    }

    /// Returns the value of a row.
    pub(super) fn row(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.read_row(key, Bytes::copy_from_slice)
    }

    /// Calls `read` on the value of a row, without a copy. It must not use the store.
    pub(super) fn read_row<T>(&self, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> Result<Option<T>, StoreError> {
        self.read_row_from(Tier::Disk, key, read)
    }

    /// The same, no further than a tier.
    pub(super) fn read_row_from<T>(
        &self,
        tier: Tier,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StoreError> {
        let miss = match self.current.recent().get(key) {
            Ok(value) => return Ok(value.map(read)),
            Err(miss) => miss,
        };
        let stored = self.inner.db.get_pinned_cf_opt(&self.family()?, key, tier.options())?;
        if stored.is_none()
            && let Some(mut recent) = self.current.try_recent_mut()
            && recent.open_size() < self.inner.recent_bytes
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
        // Created under the lock, the iterator sees RocksDB with none but these changes missing.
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

    use rand::{RngExt as _, SeedableRng as _};

    use rocksdb::IteratorMode;

    use super::*;
    use crate::base::ids::{GroupId, PartitionCount};
    use crate::storage::codec::pb;
    use crate::storage::store::{Store, StoreSettings};

    #[test]
    fn rows_behave_like_a_sorted_map_and_rocksdb_has_whole_batches() {
        let dir = tempfile::tempdir().unwrap();
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 4 << 20 };
        let identity = pb::Identity { cluster_id: "c".to_owned(), partitions: 1, ..pb::Identity::default() };
        let (store, _) = Store::open(dir.path(), &settings, PartitionCount::new(1).unwrap(), identity).unwrap();
        let (group, mut random) = (store.group(GroupId(0)), rand::rngs::StdRng::seed_from_u64(29));
        let (mut model, mut written_back) = (BTreeMap::new(), BTreeMap::new());
        let mut pending = None;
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
            // For half of the time the log stands still, and sealed tables pile up.
            match round % 200 {
                50 => group.expect_sync((*pending.insert(round)).into()),
                150 => group.synced_log_end().advance(u64::from(pending.take().unwrap()) + 1),
                _ => {}
            }
            group.write(batch).unwrap();
            assert!(pending.is_some() || group.current.recent().size() < group.inner.recent_bytes);
            let key = random.random_range(0..40_u8);
            assert!(group.row(&[key]).unwrap().as_ref() == model.get(&key), "round {round}");
            let (end, limit) = (key + random.random_range(0..20), random.random_range(0..12));
            let found = group.rows((vec![key], vec![end]), limit, |_, value| Ok(value)).unwrap();
            assert!(found.iter().eq(model.range(key..end).map(|(_, value)| value).take(limit)), "round {round}");
            let stored = group.inner.db.iterator_cf(&group.family().unwrap(), IteratorMode::Start).map(Result::unwrap);
            let stored: BTreeMap<u8, Bytes> = stored.map(|(key, value)| (key[0], value.into())).collect();
            assert!(stored == written_back || pending.is_none() && stored == model, "round {round}");
            written_back = stored;
        }
        group.flush().unwrap();
        assert_eq!(group.current.recent().size(), 0);
    }
}
