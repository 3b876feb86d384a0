//! The Raft logs of all groups, in files of their own (`segments`).

mod archive;
mod batch;
mod commit_marks;
mod conversion;
#[cfg(test)]
mod model;
mod segments;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rocksdb::WriteBatch;

pub(crate) use self::archive::LogArchive;
pub(crate) use self::batch::LogBatch;
use self::batch::Slot;
pub(crate) use self::commit_marks::CommitMarks;
pub use self::segments::fuzz_log_segment;
use self::segments::{SegmentLog, SegmentSettings};
use super::options::SharedOptions;
use super::snapshot_dirs::archive_dir;
use super::{Database, DiskBacklog, StoreError};
use crate::base::ids::GroupId;
use crate::storage::codec::{self, pb};

/// The directory of the segments inside the data directory.
const DIRECTORY: &str = "log";

/// The logs of all groups. Clones share them.
#[derive(Clone)]
pub struct LogStore(Arc<SharedStore>);

/// How far the log is synced: the number after that of its last record. It never goes back, also not over a crash.
/// Clones share it, and do not keep the log open.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogEnd(Arc<AtomicU64>);

impl LogEnd {
    /// The present value.
    #[must_use]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    pub(crate) fn raise(&self, end: u64) {
        self.0.fetch_max(end, Ordering::AcqRel);
    }
}

struct SharedStore {
    data_dir: PathBuf,
    end: LogEnd,
    commit_marks: CommitMarks,
    backlog: DiskBacklog,
    segments: SegmentLog,
    /// Dropped last, because the lock of the database also protects the segments from other processes.
    db: Arc<Database>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LogStore {
    /// Opens the log of a data directory, which is converted if it is not in segments.
    pub(super) fn open(
        path: &Path,
        identity: &pb::Identity,
        db: Arc<Database>,
        options: &SharedOptions,
        groups: &[GroupId],
    ) -> Result<Self, StoreError> {
        let segments = match identity.log_segments {
            true => SegmentLog::open(&path.join(DIRECTORY), SegmentSettings::for_groups(groups.len()))?,
            false => conversion::convert(path, &db, groups)?,
        };
        conversion::clear_family(&db, options)?;
        let end = LogEnd::default();
        end.raise(segments.end());
        let (commit_marks, backlog) = (CommitMarks::open(path), DiskBacklog::default());
        Ok(Self(Arc::new(SharedStore { data_dir: path.to_owned(), end, commit_marks, backlog, segments, db })))
    }

    /// How far the log is synced.
    #[must_use]
    pub(crate) fn end(&self) -> LogEnd {
        self.0.end.clone()
    }

    /// How far the log of each group is known to be committed.
    #[must_use]
    pub(crate) fn commit_marks(&self) -> &CommitMarks {
        &self.0.commit_marks
    }

    /// What waits in the node's memory for its disk.
    pub(crate) fn backlog(&self) -> &DiskBacklog {
        &self.0.backlog
    }

    /// Opens the archive that precedes a group's entries. It must not be open already.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn open_archive(&self, group: GroupId) -> Result<LogArchive, StoreError> {
        LogArchive::open(archive_dir(&self.0.data_dir, group), self.first_index(group)?)
    }

    /// The index after that of a group's last purged entry.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn first_index(&self, group: GroupId) -> Result<u64, StoreError> {
        Ok(self.purged_id(group)?.map_or(0, |id| id.index.saturating_add(1)))
    }

    /// Writes a batch in its order, and syncs it.
    ///
    /// # Errors
    /// If the disk fails. The content of the disk is then unknown, and the caller must not write any more.
    pub(crate) fn write(&self, batch: LogBatch) -> Result<(), StoreError> {
        self.0.segments.write(&batch)?;
        self.0.end.raise(self.0.segments.end());
        Ok(())
    }

    /// Writes and syncs rows of the database, then a batch. A crash can leave the rows without the batch.
    pub(super) fn write_after(&self, rows: WriteBatch, batch: LogBatch) -> Result<(), StoreError> {
        self.0.db.write(rows)?;
        self.0.db.flush_wal(true)?;
        self.write(batch)
    }

    /// A group's vote.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn vote(&self, group: GroupId) -> Result<Option<Vec<u8>>, StoreError> {
        self.0.segments.get(group, Slot::Vote)
    }

    /// The id of a group's last purged entry.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn purged(&self, group: GroupId) -> Result<Option<Vec<u8>>, StoreError> {
        self.0.segments.get(group, Slot::Purged)
    }

    /// Like [`Self::purged`], decoded.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn purged_id(&self, group: GroupId) -> Result<Option<pb::LogId>, StoreError> {
        Ok(self.purged(group)?.map(|bytes| codec::decode_message("the last purged entry's id", bytes)).transpose()?)
    }

    /// The existing entries of a group from `start` up to `end`, exclusive, each with its index.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn entries(&self, group: GroupId, start: u64, end: u64) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        self.0.segments.entries(group, start..end)
    }

    /// Approximate size of a group's entries on disk, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self, group: GroupId) -> u64 {
        self.0.segments.bytes(group)
    }

    /// A group's last entry.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn last_entry(&self, group: GroupId) -> Result<Option<Vec<u8>>, StoreError> {
        self.0.segments.last_entry(group)
    }

    /// Moves the live values to new segments, and deletes all others.
    pub(super) fn scrub(&self) -> Result<(), StoreError> {
        self.0.segments.scrub()
    }

    /// Records where the log ends.
    pub(super) fn close(&self) {
        if let Err(error) = self.0.segments.record_end() {
            tracing::warn!(%error, "the end of the log was not recorded: the next start checks less");
        }
    }

    /// Writes the segments for a copy of the data directory. Each group's log is purged there up to the given entry,
    /// which the copied state must include.
    pub(super) fn copy_segments(&self, to: &Path, flushed: &[(GroupId, Option<pb::LogId>)]) -> Result<(), StoreError> {
        let settings = SegmentSettings { has_thread: false, ..SegmentSettings::for_groups(flushed.len()) };
        let copy = SegmentLog::create(&to.join(DIRECTORY), settings)?;
        for &(group, flushed) in flushed {
            let mut batch = LogBatch::default();
            let purged = flushed.into_iter().chain(self.purged_id(group)?).max_by_key(|id| id.index);
            if let Some(id) = purged {
                batch.purge(group, id.index, codec::encode_message(&id));
            }
            for (index, entry) in self.entries(group, purged.map_or(0, |id| id.index.saturating_add(1)), u64::MAX)? {
                batch.put_entry(group, index, entry);
            }
            // Read last, so that no entry has a later term.
            if let Some(vote) = self.vote(group)? {
                batch.put_vote(group, vote);
            }
            copy.write(&batch)?;
        }
        copy.record_end()
    }
}
