//! Moves sealed tables of recent rows to RocksDB. It is the only way in which applied entries get there.
//!
//! A majority may commit an entry that this node has not synced yet, and the node applies it at once. RocksDB may flush what
//! it has at any moment, so it gets those rows only after the sync. Otherwise a power cut could leave a state that is ahead of
//! its log, which looks like a log that has lost entries, and the node would refuse to start.

use std::sync::{Arc, PoisonError};

use rocksdb::{WriteBatch, WriteOptions};

use super::{GroupStore, Store, StoreError, SyncedLogEnd};
use crate::base::platform;

impl Store {
    /// Runs blocking work on the store once everything that the running groups have written so far may go to RocksDB. A copy
    /// or a flush in it has all of that.
    ///
    /// # Errors
    /// If the log of any group has failed: RocksDB then has an earlier state of it. Or that of the work.
    pub(super) async fn when_synced<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        for group in self.groups.keys() {
            self.group(*group).seal().await?;
        }
        let store = Arc::clone(self);
        on_disk(move || work(&store)).await
    }
}

impl GroupStore {
    /// How far the group's log is synced.
    pub(crate) fn synced_log_end(&self) -> &SyncedLogEnd {
        &self.current.synced_log_end
    }

    /// Announces that the next batch includes the entry at `index`, which is not synced on this node yet. Its rows, and all
    /// later ones, stay out of RocksDB until it is.
    pub(crate) fn expect_sync(&self, index: u64) {
        self.current.recent_mut().needed_log_end = index.saturating_add(1);
    }

    /// Makes everything durable that a running group has written so far.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) async fn persist(&self) -> Result<(), StoreError> {
        self.seal().await?;
        let store = self.clone();
        on_disk(move || store.flush()).await
    }

    /// Waits until everything that is written so far may go to RocksDB.
    async fn seal(&self) -> Result<(), StoreError> {
        let needed_log_end = self.seal_open_table();
        self.synced_log_end().reach(needed_log_end).await
    }

    /// Writes sealed tables back as soon as they may be, until the disk fails. [`Self::has_room`] reports that.
    pub(crate) async fn write_back_continually(self) {
        loop {
            self.current.sealed_notify.notified().await;
            while self.current.recent().sealed_count() > 0 {
                if let Err(error) = self.wait_and_write_oldest().await {
                    return self.synced_log_end().fail(error);
                }
            }
        }
    }

    /// Whether [`Self::wait_for_room`] would return at once.
    ///
    /// # Errors
    /// If the disk has failed.
    pub(crate) fn has_room(&self) -> Result<bool, StoreError> {
        let synced_end = self.synced_log_end().get()?;
        let recent = self.current.recent();
        Ok(!self.is_backlog_full() || (recent.needed_log_end <= synced_end && recent.sealed_count() == 0))
    }

    /// Waits for the disk, if more waits for it in the node's memory than may.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) async fn wait_for_room(&self) -> Result<(), StoreError> {
        // If the backlog is that of other groups, this one adds at most a table to it.
        let needed_log_end = if self.is_backlog_full() { self.current.recent().needed_log_end } else { 0 };
        self.synced_log_end().reach(needed_log_end).await?;
        while self.is_backlog_full() && self.current.recent().sealed_count() > 0 {
            self.wait_and_write_oldest().await?;
        }
        Ok(())
    }

    /// Moves the recent rows to RocksDB, as far as the log is synced. Blocks while RocksDB stalls writes.
    pub(super) fn write_back(&self) -> Result<(), StoreError> {
        self.seal_open_table();
        // Counted first, since a busy group seals further ones meanwhile.
        let tables = self.current.recent().sealed_count();
        (0..tables).try_for_each(|_| self.write_oldest())
    }

    /// Returns the end of the log that the rows so far need.
    pub(super) fn seal_open_table(&self) -> u64 {
        let mut recent = self.current.recent_mut();
        recent.seal(&self.inner.spare_table, self.inner.log.backlog());
        self.current.sealed_notify.notify_one();
        recent.needed_log_end
    }

    fn is_backlog_full(&self) -> bool {
        self.inner.log.backlog().bytes() > self.inner.max_backlog_bytes
    }

    async fn wait_and_write_oldest(&self) -> Result<(), StoreError> {
        let needed_log_end = self.current.recent().oldest_sealed().map_or(0, |table| table.needed_log_end);
        self.synced_log_end().reach(needed_log_end).await?;
        let store = self.clone();
        on_disk(move || store.write_oldest()).await
    }

    /// Writes the oldest sealed table, if its entries are synced. Readers find each row here or there at every moment.
    fn write_oldest(&self) -> Result<(), StoreError> {
        let _turn = self.current.write_back.lock().unwrap_or_else(PoisonError::into_inner);
        let synced_end = self.synced_log_end().get()?;
        let oldest = self.current.recent().oldest_sealed().cloned();
        let Some(table) = oldest.filter(|table| table.needed_log_end <= synced_end) else { return Ok(()) };
        // Sorted, because RocksDB is faster if a row goes next to the one before it in memory.
        let mut changes: Vec<_> = table.changes().collect();
        changes.sort_unstable_by_key(|(key, _)| *key);
        let (family, mut writes) = (self.family()?, WriteBatch::with_capacity_bytes(table.size()));
        for (key, value) in changes {
            match value {
                Some(value) => writes.put_cf(&family, key, value),
                None => writes.delete_cf(&family, key),
            }
        }
        self.write_to_memtable(writes)?;
        self.current.recent_mut().remove_oldest_sealed();
        self.inner.spare_table.keep(table, self.inner.recent_bytes);
        Ok(())
    }

    /// Writes without RocksDB's write-ahead log.
    pub(super) fn write_to_memtable(&self, writes: WriteBatch) -> Result<(), StoreError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        if writes.is_empty() { Ok(()) } else { Ok(self.inner.db.write_opt(writes, &options)?) }
    }
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    platform::run_blocking(work).await.map_err(|ended| StoreError::Disk(ended.to_string()))?
}

#[cfg(test)]
mod tests;
