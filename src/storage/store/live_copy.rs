//! Copies the data directory of a running node, for a backup. RocksDB calls this a checkpoint: tables are hard links, so
//! the copy takes no space at first. Tables that the node replaces are kept while the copy exists.
//!
//! The copy has everything that the node had applied and synced, and at least the log entries that it had written. Tables are
//! copied first and the log a moment later. The log must not be purged in between: it could lack entries that the older
//! tables need. Segments are overwritten and cannot be linked, so the copy gets new ones, with only the entries after
//! the flushed state.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rocksdb::WriteBatch;
use rocksdb::checkpoint::Checkpoint;
use tokio::sync::OwnedSemaphorePermit;

use super::snapshot_dirs::{disk_error, remove_dir};
use super::{Store, StoreError, identity};
use crate::base::limits;

/// A copy of a data directory. A node starts from it only after a restore. Dropping it deletes the files, which blocks.
pub(crate) struct LiveCopy {
    directory: PathBuf,
    _permit: OwnedSemaphorePermit,
}

impl LiveCopy {
    /// The path of the copy.
    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        &self.directory
    }
}

impl Drop for LiveCopy {
    fn drop(&mut self) {
        if let Err(error) = remove_dir(&self.directory) {
            tracing::warn!(%error, "the copy for a backup was not deleted: the next start deletes it");
        }
    }
}

impl Store {
    /// Copies the data directory of a running node, with everything that it has applied. `None` as for [`Self::copy_live`].
    ///
    /// # Errors
    /// If the disk fails, is nearly full, or has failed for any group before.
    pub(crate) async fn copy_applied(self: &Arc<Self>) -> Result<Option<LiveCopy>, StoreError> {
        self.when_synced(Self::copy_live).await
    }

    /// Copies the data directory, into itself. `None` if another copy exists, or the log is purged all the time: both
    /// pass. Blocks while the memtables are flushed.
    ///
    /// # Errors
    /// If the disk fails, or is nearly full.
    pub(crate) fn copy_live(&self) -> Result<Option<LiveCopy>, StoreError> {
        let Some((directory, permit)) = self.inner.snapshots.try_copy_dir() else { return Ok(None) };
        let copy = LiveCopy { directory, _permit: permit };
        self.inner.require_free_space(0)?;
        // RocksDB flushes too. What is flushed before makes the time short in which there must be no purge.
        let mut flushed = Vec::new();
        for group in self.groups.keys() {
            self.group(*group).write_back()?;
            flushed.push((*group, self.group(*group).stored_state()?.and_then(|state| state.applied)));
            self.group(*group).flush()?;
        }
        for _ in 0..limits::MAX_COPY_ATTEMPTS {
            remove_dir(&copy.directory)?;
            fs::create_dir(&copy.directory).map_err(|error| disk_error(&copy.directory, &error))?;
            let before = self.purged_entries()?;
            Checkpoint::new(&self.inner.db)?.create_checkpoint(copy.directory.join(identity::DATABASE))?;
            self.inner.log.copy_segments(&copy.directory, &flushed)?;
            if self.purged_entries()? == before {
                identity::copy_for_restore(&self.inner.path, &copy.directory)?;
                return Ok(Some(copy));
            }
        }
        Ok(None)
    }

    /// Waits until no copy exists, or is being made or deleted.
    pub(crate) async fn wait_for_no_copy(&self) {
        self.inner.snapshots.wait_for_free_copy_dir().await;
    }

    /// The last purged entry of every group.
    fn purged_entries(&self) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        // Returns after all writes that RocksDB has begun: until then one can be in its log, and not be read yet.
        self.inner.db.write(WriteBatch::default())?;
        self.groups.keys().map(|group| self.log().purged(*group)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::base::ids::{GroupId, PartitionCount};
    use crate::storage::codec::{self, pb};
    use crate::storage::store::{GroupBatch, LogBatch, StoreSettings};

    const GROUP: GroupId = GroupId(0);

    fn open(path: &Path) -> Store {
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 1 << 23 };
        let identity = pb::Identity { cluster_id: "c".to_owned(), disk: "d".to_owned(), ..pb::Identity::default() };
        let identity = super::super::read_identity(path).unwrap().unwrap_or(identity);
        Store::open(path, &settings, PartitionCount::new(1).unwrap(), identity).unwrap().0
    }

    /// Appends and applies an entry. Every few entries, purges the log up to the flushed state.
    fn append(store: &Store, index: u64) {
        let id = pb::LogId { term: 1, node_id: 1, index };
        let mut batch = LogBatch::default();
        batch.put_entry(GROUP, index, vec![7; 100]);
        store.log().write(batch).unwrap();
        let mut batch = GroupBatch::default();
        let state = pb::GroupState { applied: Some(id), ..pb::GroupState::default() };
        batch.put_state(|bytes| bytes.extend(codec::encode_message(&state)));
        store.group(GROUP).write(batch).unwrap();
        if index.is_multiple_of(256) {
            store.group(GROUP).flush().unwrap();
            let mut batch = LogBatch::default();
            batch.purge(GROUP, index, codec::encode_message(&id));
            store.log().write(batch).unwrap();
        }
    }

    #[test]
    fn a_copy_under_load_has_state_and_log_without_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir.path().join("node"));
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (1..).take_while(|_| !is_over.load(Ordering::Relaxed)).for_each(|index| append(&store, index))
            });
            let mut copies = 0;
            for round in 0..20 {
                let Some(copy) = store.copy_live().unwrap() else { continue };
                assert!(store.copy_live().unwrap().is_none(), "one at a time");
                let moved = dir.path().join(round.to_string());
                fs::rename(copy.path(), &moved).unwrap();
                drop(copy);
                copies += 1;
                let copied = open(&moved);
                let applied =
                    copied.group(GROUP).state().unwrap().and_then(|state| state.applied).map_or(0, |id| id.index);
                let entries = copied.log().entries(GROUP, 0, u64::MAX).unwrap();
                let indexes: Vec<u64> = entries.iter().map(|(index, _)| *index).collect();
                assert!(indexes.first().is_none_or(|first| *first <= applied + 1), "{applied}, {indexes:?}");
                let purged = copied.log().purged_id(GROUP).unwrap().map_or(0, |id| id.index);
                assert!(purged <= applied && applied <= *indexes.last().unwrap_or(&purged), "{purged}, {applied}");
                assert!(indexes.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{indexes:?}");
            }
            is_over.store(true, Ordering::Relaxed);
            assert!(copies > 0, "the log was purged all the time");
        });
    }

    #[test]
    fn a_copy_is_deleted_when_it_is_dropped_and_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let copy = store.copy_live().unwrap().unwrap();
        let path = copy.path().to_owned();
        assert!(path.starts_with(dir.path()) && path.join("identity").exists());
        drop(copy);
        assert!(!path.exists());
        // A process that died deletes nothing.
        std::mem::forget(store.copy_live().unwrap());
        assert!(path.exists());
        drop(store);
        let _again = open(dir.path());
        assert!(!path.exists());
    }
}
