//! The Raft logs of all groups. They are in a column family (`column_family`) until the cluster has version 11, and in
//! files of their own (`segments`) after the `migration`. The file `identity` says which format is in use.

mod archive;
mod batch;
mod column_family;
mod commit_marks;
mod migration;
#[cfg(test)]
mod model;
mod segments;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rocksdb::WriteBatch;

pub(crate) use self::archive::LogArchive;
pub(crate) use self::batch::LogBatch;
use self::batch::Slot;
use self::column_family::FamilyLog;
pub(crate) use self::commit_marks::CommitMarks;
use self::migration::Mirror;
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
pub struct LogStore(Arc<Formats>);

/// How far the log is synced: the number after that of its last record, or 0 while the log is not in segments. It never
/// goes back, also not over a crash. Clones share it, and do not keep the log open.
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

struct Formats {
    data_dir: PathBuf,
    end: LogEnd,
    commit_marks: CommitMarks,
    backlog: DiskBacklog,
    /// Set once the segments are the log.
    segments: OnceLock<Arc<SegmentLog>>,
    /// Locked for every write to the column family.
    mirror: Mutex<Mirror>,
    /// Held while waiting for `mirror`, so that a migration and a writer take turns.
    turnstile: Mutex<()>,
    /// Held by a migration, and by work during which the format must not change.
    format: Mutex<()>,
    /// Dropped last, because the lock of the database also protects the segments from other processes.
    family: FamilyLog,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LogStore {
    /// Opens the log of a data directory, and deletes what an interrupted migration has left of the other format.
    pub(super) fn open(
        path: &Path,
        identity: &pb::Identity,
        db: Arc<Database>,
        options: &SharedOptions,
        groups: usize,
    ) -> Result<Self, StoreError> {
        let (directory, family) = (path.join(DIRECTORY), FamilyLog { db });
        let end = LogEnd::default();
        let segments = if identity.log_segments {
            let segments = SegmentLog::open(&directory, SegmentSettings::for_groups(groups))?;
            family.clear(options)?;
            end.raise(segments.end());
            OnceLock::from(Arc::new(segments))
        } else {
            SegmentLog::delete(&directory)?;
            OnceLock::new()
        };
        let (mirror, turnstile, format) = Default::default();
        let commit_marks = CommitMarks::open(path);
        Ok(Self(Arc::new(Formats {
            data_dir: path.to_owned(),
            end,
            commit_marks,
            backlog: DiskBacklog::default(),
            segments,
            mirror,
            turnstile,
            format,
            family,
        })))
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

    /// Whether the log is in segment files.
    #[must_use]
    pub(crate) fn has_segments(&self) -> bool {
        self.0.segments.get().is_some()
    }

    /// Writes a batch in its order, and syncs it.
    ///
    /// # Errors
    /// If the disk fails. The content of the disk is then unknown, and the caller must not write any more.
    pub(crate) fn write(&self, batch: LogBatch) -> Result<(), StoreError> {
        match self.0.segments.get() {
            Some(segments) => self.write_segments(segments, &batch),
            None => self.write_after(WriteBatch::default(), &batch),
        }
    }

    /// Writes and syncs rows of the database, then a batch. With segments, a crash can leave the rows without the batch.
    pub(super) fn write_after(&self, rows: WriteBatch, batch: &LogBatch) -> Result<(), StoreError> {
        let mut mirror = self.lock_mirror();
        let Some(segments) = self.0.segments.get() else {
            let written = self.0.family.write(rows, batch);
            return mirror.follow(batch, written);
        };
        drop(mirror);
        self.0.family.db.write(rows)?;
        self.0.family.db.flush_wal(true)?;
        self.write_segments(segments, batch)
    }

    fn write_segments(&self, segments: &SegmentLog, batch: &LogBatch) -> Result<(), StoreError> {
        segments.write(batch)?;
        self.0.end.raise(segments.end());
        Ok(())
    }

    /// A group's vote.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn vote(&self, group: GroupId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|log| log.get(group, Slot::Vote), |log| log.get(group, Slot::Vote))
    }

    /// The id of a group's last purged entry.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn purged(&self, group: GroupId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|log| log.get(group, Slot::Purged), |log| log.get(group, Slot::Purged))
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
        self.read(|log| log.entries(group, start..end, usize::MAX), |log| log.entries(group, start..end))
    }

    /// Approximate size of a group's entries on disk, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self, group: GroupId) -> u64 {
        self.read(|log| log.bytes(group), |log| log.bytes(group))
    }

    /// A group's last entry.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn last_entry(&self, group: GroupId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|log| Ok(log.last_entry(group)?.map(|(_, entry)| entry)), |log| log.last_entry(group))
    }

    /// Flushes the memtables of the column family to tables.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        self.0.family.flush()
    }

    /// Moves the live values to new segments, and deletes all others.
    pub(super) fn scrub(&self) -> Result<(), StoreError> {
        self.0.segments.get().map_or(Ok(()), |segments| segments.scrub())
    }

    /// Cancels a migration, and records where the log ends.
    pub(super) fn close(&self) -> Result<(), StoreError> {
        self.lock_mirror().cancel();
        let _format = self.hold_format();
        self.flush()?;
        if let Some(Err(error)) = self.0.segments.get().map(|segments| segments.record_end()) {
            tracing::warn!(%error, "the end of the log was not recorded: the next start checks less");
        }
        Ok(())
    }

    /// Waits for a running migration. None begins while the result exists.
    pub(super) fn hold_format(&self) -> MutexGuard<'_, ()> {
        lock(&self.0.format)
    }

    /// Writes the segments for a copy of the data directory. Each group's log is purged there up to the given entry,
    /// which the copied state must include. Does nothing while the log is a part of the database.
    pub(super) fn copy_segments(&self, to: &Path, flushed: &[(GroupId, Option<pb::LogId>)]) -> Result<(), StoreError> {
        if !self.has_segments() {
            return Ok(());
        }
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

    fn lock_mirror(&self) -> MutexGuard<'_, Mirror> {
        let _waiting = lock(&self.0.turnstile);
        lock(&self.0.mirror)
    }

    /// Reads from the format that is in use.
    fn read<T>(&self, family: impl FnOnce(&FamilyLog) -> T, segments: impl FnOnce(&SegmentLog) -> T) -> T {
        if let Some(log) = self.0.segments.get() {
            return segments(log);
        }
        let found = family(&self.0.family);
        // A migration may have ended meanwhile, and cleared the column family.
        self.0.segments.get().map_or(found, |log| segments(log))
    }
}
