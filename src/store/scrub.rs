//! Writes the files of a data directory anew, so that none has the bytes of a row or log entry that was replaced or
//! removed. RocksDB and the log keep such bytes for an unlimited time otherwise. All functions block.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::PoisonError;

use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::options::BLOB_GC_AGE_CUTOFF;
use super::{GroupStore, Store, StoreError};
use crate::codec::{self, keys, pb};

/// A moment before which a scrub leaves nothing outdated.
#[derive(Clone, Debug)]
pub struct ScrubPoint {
    /// RocksDB's sequence number.
    sequence: u64,
    /// The folders of the snapshots and backups that were in transfer.
    transfers: Vec<PathBuf>,
}

/// Why files are not scrubbed.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    /// Earlier data is still read.
    #[error("a snapshot or backup from before is still in transfer")]
    InTransfer,
    /// RocksDB reports no reason.
    #[error("the compaction of {0} did not finish")]
    Unfinished(String),
    /// The disk fails or is too full.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Store {
    /// The present moment.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn scrub_point(&self) -> Result<ScrubPoint, StoreError> {
        self.groups.keys().try_for_each(|group| self.group(*group).write_back())?;
        Ok(ScrubPoint {
            sequence: self.inner.db.latest_sequence_number(),
            transfers: self.inner.snapshots.transfers()?,
        })
    }

    /// Compacts every group, moves the log to new segments, and stores `record`. Takes about as long as copying the data.
    ///
    /// # Errors
    /// If outdated bytes from before `point` may be left. A later call tries again.
    pub fn scrub(&self, point: &ScrubPoint, record: Option<pb::Scrub>) -> Result<(), ScrubError> {
        let _running = self.scrubbing.lock().unwrap_or_else(PoisonError::into_inner);
        let oldest = self.inner.db.property_int_value("rocksdb.oldest-snapshot-sequence").map_err(StoreError::from)?;
        let is_pinned = oldest.is_some_and(|oldest| (1..point.sequence).contains(&oldest));
        if is_pinned || point.transfers.iter().any(|folder| folder.exists()) {
            return Err(ScrubError::InTransfer);
        }
        let groups: Vec<_> = self.groups.keys().map(|group| self.group(*group)).collect();
        // Before any work, so that retries on a full disk cost nothing.
        for group in &groups {
            let sizes = group.sizes()?;
            self.inner.require_free_space(sizes.table_bytes.saturating_add(sizes.blob_bytes))?;
        }
        self.inner.log.scrub()?;
        match groups.iter().map(GroupStore::compact_all).find_map(Result::transpose) {
            Some(table) => Err(ScrubError::Unfinished(table?)),
            None => Ok(record.iter().try_for_each(|record| self.set_last_scrub(record))?),
        }
    }

    /// The last scrub that was finished.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn last_scrub(&self) -> Result<Option<pb::Scrub>, StoreError> {
        Ok(self.inner.db.get(keys::SCRUB)?.map(|bytes| codec::decode_message("a scrub", bytes)).transpose()?)
    }

    /// Records a scrub. The flush also ends RocksDB's write-ahead log, which has the entries of cluster version 10.
    fn set_last_scrub(&self, scrub: &pb::Scrub) -> Result<(), StoreError> {
        self.inner.db.put(keys::SCRUB, codec::encode_message(scrub))?;
        self.inner.db.flush_wal(true)?;
        Ok(self.inner.db.flush()?)
    }
}

impl GroupStore {
    /// Replaces every table and blob file. Returns a table that was not replaced, if there is one.
    fn compact_all(&self) -> Result<Option<String>, StoreError> {
        self.flush()?;
        let (db, family, before) = (&self.inner.db, self.family()?, self.tables()?);
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        if self.sizes()?.blob_bytes == 0 {
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            db.compact_range_cf_opt(&family, None::<&[u8]>, None::<&[u8]>, &options);
        } else {
            // A blob file is deleted only when all of its live values have been moved, also those of new tables.
            let set_cutoff =
                |share: f64| db.set_options_cf(&family, &[("blob_garbage_collection_age_cutoff", &share.to_string())]);
            options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
            set_cutoff(1.0)?;
            db.compact_range_cf_opt(&family, None::<&[u8]>, None::<&[u8]>, &options);
            set_cutoff(BLOB_GC_AGE_CUTOFF)?;
        }
        Ok(self.tables()?.intersection(&before).next().cloned())
    }

    fn tables(&self) -> Result<BTreeSet<String>, StoreError> {
        let (family, files) = (keys::family(self.id(), self.current.generation()), self.inner.db.live_files()?);
        Ok(files.into_iter().filter(|file| file.column_family_name == family).map(|file| file.name).collect())
    }
}
