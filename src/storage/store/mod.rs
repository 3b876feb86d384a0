//! The only module that uses RocksDB. A node has one database, with one column family for the state of each group,
//! and one `log` for all groups. Snapshots of a group are exported by `export` and installed by `snapshot_install`.
//! `live_copy` copies the whole directory for a backup, and `scrub` removes outdated bytes from it.
//! `record_writes`, `record_reads` and `due_records` know in which rows a record and its envelopes are.
//! `record_scan` and `expiry_hints` let work on many records read the disk in its order.
//!
//! Writes to `LogStore` are synced before they return. Writes to `GroupStore` bypass the write-ahead log: after a
//! crash, a group has the state that was last flushed, and later entries are applied again from the log. The state is
//! therefore flushed before every purge of the log. `write_back` keeps it from reaching the disk before its entries.
//!
//! The meaning of the bytes is left to `codec`. Nothing is retried: a disk error is returned, and the caller stops.

mod backlog;
mod bulk_load;
mod checked_file;
mod clean_shutdown;
mod column_families;
mod config_handover;
mod config_rows;
mod due_records;
mod expiry_hints;
mod export;
#[cfg(test)]
mod fixture;
mod global_rows;
mod group;
mod identity;
mod key_queue;
mod key_ranges;
mod last_backup;
mod live_copy;
mod log;
mod options;
mod read_ahead;
mod read_times;
mod readings;
mod recent_rows;
mod record_reads;
mod record_scan;
mod record_writes;
mod rows;
mod runs;
mod scrub;
mod snapshot_dirs;
mod snapshot_install;
mod synced_log_end;
mod traffic_rows;
mod vote_rows;
mod wal_check;
mod write_back;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rocksdb::{DBWithThreadMode, ErrorKind, MultiThreaded};

use crate::base::ids::{GroupId, PartitionCount};
use crate::base::limits;
use crate::storage::codec::{CodecError, keys, pb};

pub(crate) use backlog::DiskBacklog;
pub(crate) use config_handover::StoredRow;
pub(crate) use due_records::DueRecord;
pub(crate) use export::{Export, PinnedState};
pub(crate) use global_rows::GlobalRows;
pub(crate) use group::GroupSizes;
pub use group::{GroupBatch, GroupStore};
pub use identity::{begin_restore, read_identity, set_version};
pub(crate) use identity::{end_creation, has_store, may_create_cluster, permit_creation, require_no_foreign_files};
pub(crate) use identity::{finish_restore, set_founders, set_regions};
pub(crate) use key_queue::KeyQueue;
pub(crate) use live_copy::LiveCopy;
pub use log::fuzz_log_segment;
pub(crate) use log::{LogArchive, LogBatch, LogEnd, LogStore};
pub(crate) use options::StoreResources;
pub(crate) use record_scan::RecordScan;
pub(crate) use scrub::ScrubPoint;
pub(crate) use snapshot_dirs::SnapshotFile;
pub(crate) use snapshot_install::{FilePosition, IncomingSnapshot, ReceiveError, ReceivedFiles};
pub(crate) use synced_log_end::SyncedLogEnd;

use column_families::CurrentFamily;
use snapshot_dirs::{SnapshotDirs, disk_error};

/// Where RocksDB's repair puts the files that it has replaced.
const REPAIR_LEFTOVERS: &str = "db/lost";

/// RocksDB with column families that can be created and dropped at runtime.
type Database = DBWithThreadMode<MultiThreaded>;

/// Memory limits of a store.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    /// Bytes of memory for blocks, indexes and filters.
    pub block_cache_bytes: usize,
    /// Bytes of writes kept in memory before they are flushed, over all column families.
    pub write_buffer_bytes: usize,
}

/// Errors of the store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// Another process has the data directory open.
    #[error("the data directory {path} is in use by another process: stop it, or use another directory ({detail})")]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// Which lock it holds.
        detail: String,
    },
    /// Stored bytes are damaged.
    #[error(
        "stored data is damaged: {0}: keep the directory for inspection, and replace or restore this node as in docs/operations/corruption.md"
    )]
    Damaged(String),
    /// The data is in a state that the rules exclude: the invariant that does not hold.
    #[error("the invariant \"{0}\" is broken: see docs/operations/stopped-partition.md")]
    Broken(&'static str),
    /// The data directory was created with other settings.
    #[error(
        "the data directory {path} was created with {what} = {found}, but this node is started with {what} = {asked}: use the original setting, or another directory if this is a new node"
    )]
    Identity {
        /// The data directory.
        path: PathBuf,
        /// The name of the setting.
        what: &'static str,
        /// Its value in the data directory.
        found: String,
        /// Its value at this start.
        asked: String,
    },
    /// The disk failed.
    #[error("the disk failed: {0}: check free space and the disk's health, then restart")]
    Disk(String),
}

impl From<rocksdb::Error> for StoreError {
    fn from(error: rocksdb::Error) -> Self {
        let text = error.to_string();
        if error.kind() == ErrorKind::Corruption { Self::Damaged(text) } else { Self::Disk(text) }
    }
}

impl From<CodecError> for StoreError {
    fn from(error: CodecError) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// One node's database.
pub struct Store {
    inner: Arc<Inner>,
    groups: BTreeMap<GroupId, Arc<CurrentFamily>>,
    scrubs: scrub::Scrubs,
}

/// What all column families share.
struct Inner {
    log: LogStore,
    db: Arc<Database>,
    options: options::SharedOptions,
    path: PathBuf,
    snapshots: SnapshotDirs,
    /// Whether the previous shutdown left nothing to recover.
    was_clean: bool,
    /// Bytes at which a group seals its table of recent rows.
    recent_bytes: usize,
    spare_table: recent_rows::SpareTable,
    /// Bytes that may wait for the disk before the groups do.
    max_backlog_bytes: usize,
    readings: readings::Readings,
    hints: expiry_hints::ExpiryHints,
    reads: read_times::ReadTimes,
    partitions: PartitionCount,
    group_count: usize,
    _lock: File,
}

impl Store {
    /// Opens a data directory, or creates one with the identity `expected`. Returns the identity of the directory. A
    /// directory from before the last release is converted, and no older program opens it afterwards.
    ///
    /// # Errors
    /// When the directory is in use, damaged or of another cluster, or the disk fails.
    pub fn open(
        path: &Path,
        settings: &StoreSettings,
        partitions: PartitionCount,
        expected: pb::Identity,
    ) -> Result<(Self, pb::Identity), StoreError> {
        Self::open_with(path, settings, StoreResources::default(), partitions, expected)
    }

    /// Like [`Store::open`], with the threads and files of a node.
    ///
    /// # Errors
    /// As there.
    pub(crate) fn open_with(
        path: &Path,
        settings: &StoreSettings,
        resources: StoreResources,
        partitions: PartitionCount,
        expected: pb::Identity,
    ) -> Result<(Self, pb::Identity), StoreError> {
        tracing::info!(
            block_cache_bytes = settings.block_cache_bytes,
            write_buffer_bytes = settings.write_buffer_bytes,
            background_threads = resources.threads,
            open_tables = resources.open_tables,
            "the store opens"
        );
        let spans_regions = !expected.regions.is_empty();
        let claim = identity::read_or_create(path, expected)?;
        let _lock = lock_directory(path)?;
        let is_new = !claim.is_complete();
        let directory = path.join(identity::DATABASE);
        clean_shutdown::verify(path, &directory)?;
        let manifest = wal_check::current_manifest(&directory)?;
        let global = partitions.all().map(GroupId::global).filter(|_| spans_regions);
        let groups: Vec<GroupId> = partitions.all().map(GroupId::regional).chain(global).collect();
        let options = options::SharedOptions::new(settings, resources, groups.len());
        let db = Arc::new(column_families::open(&directory, &options, &groups)?);
        // Safe here: this process has the database open, so no other one can write the record again.
        clean_shutdown::delete(path)?;
        let was_clean = manifest.is_some() && db.get(keys::CLEAN_SHUTDOWN)? == manifest;
        let identity = identity::check_database(path, &db, claim)?;
        let log = LogStore::open(path, &identity, Arc::clone(&db), &options, &groups)?;
        let generations = column_families::resolve_generations(&db, &log, &directory, &options, &groups, is_new)?;
        snapshot_install::complete_purges(&db, &log, &groups)?;
        let snapshots = SnapshotDirs::open(path, &groups)?;
        let share = settings.write_buffer_bytes / limits::RECENT_ROWS_DIVISOR / groups.len().max(1);
        let recent_bytes = share.min(limits::MAX_RECENT_ROWS_BYTES);
        let group_count = groups.len();
        let groups = generations
            .into_iter()
            .map(|(id, generation)| (id, Arc::new(CurrentFamily::new(id, generation))))
            .collect();
        let inner = Inner {
            log,
            db,
            options,
            path: path.to_owned(),
            snapshots,
            was_clean,
            recent_bytes,
            spare_table: recent_rows::SpareTable::default(),
            max_backlog_bytes: resources.max_backlog_bytes(settings),
            readings: readings::Readings::default(),
            hints: expiry_hints::ExpiryHints::default(),
            reads: read_times::ReadTimes::default(),
            partitions,
            group_count,
            _lock,
        };
        let store = Self { inner: Arc::new(inner), groups, scrubs: scrub::Scrubs::default() };
        store.read_free_bytes();
        store.read_contents();
        Ok((store, identity))
    }

    /// The logs of all groups.
    #[must_use]
    pub fn log(&self) -> LogStore {
        self.inner.log.clone()
    }

    /// The state of one group.
    #[must_use]
    pub fn group(&self, id: GroupId) -> GroupStore {
        let current = self.groups.get(&id).cloned();
        GroupStore::new(Arc::clone(&self.inner), current.unwrap_or_else(|| Arc::new(CurrentFamily::new(id, 0))))
    }

    /// Free bytes on the data disk, for an unprivileged process.
    ///
    /// # Errors
    /// When the file system does not report it.
    pub(crate) fn free_bytes(&self) -> Result<u64, StoreError> {
        self.inner.free_bytes()
    }

    /// Flushes everything and closes the store, so that the next start has nothing to recover. `is_recovered`: this
    /// start had nothing to recover either, or has finished its recovery.
    ///
    /// # Errors
    /// When the disk fails. No acknowledged data is lost by that.
    pub fn close(&self, is_recovered: bool) -> Result<(), StoreError> {
        for group in self.groups.keys() {
            self.group(*group).flush()?;
        }
        if is_recovered && self.groups.values().all(|group| !group.recent().has_changes()) {
            let manifest = wal_check::current_manifest(&self.inner.path.join(identity::DATABASE))?;
            self.inner.db.put(keys::CLEAN_SHUTDOWN, manifest.unwrap_or_default())?;
        }
        self.inner.log.close();
        self.inner.db.flush_wal(true)?;
        // A scrub ends now, and must not change a file after its length is recorded.
        self.scrubs.close(|| self.inner.db.cancel_all_background_work(true));
        // Without this record the next start can check less, but no data is lost.
        if let Err(error) = clean_shutdown::write(&self.inner.path, &self.inner.path.join(identity::DATABASE)) {
            tracing::warn!(%error, "the file lengths were not recorded: the next start checks less");
        }
        Ok(())
    }
}

impl Inner {
    fn free_bytes(&self) -> Result<u64, StoreError> {
        free_bytes(&self.path)
    }
}

/// Locks the directory itself. RocksDB locks a file in it, which protects nothing once it is deleted.
fn lock_directory(path: &Path) -> Result<File, StoreError> {
    let directory = File::open(path).map_err(|error| disk_error(path, &error))?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(StoreError::InUse { path: path.to_owned(), detail: "it is locked".to_owned() })
        }
        // Some network file systems cannot lock a directory.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(directory),
    }
}

/// Refuses a data directory on which RocksDB's repair has run, which drops what it cannot read.
///
/// # Errors
/// If it has, and no restore has followed.
pub(crate) fn check_unrepaired(path: &Path) -> Result<(), StoreError> {
    let leftovers = path.join(REPAIR_LEFTOVERS);
    match leftovers.exists() {
        true => Err(StoreError::Damaged(format!("{} shows that RocksDB's repair has run", leftovers.display()))),
        false => Ok(()),
    }
}

/// Moves what a repair has left to the folder `lost-<name>`, for a restore: that flags the keys which may be missing.
///
/// # Errors
/// If the disk fails.
pub(crate) fn accept_repair(path: &Path, name: &str) -> Result<(), StoreError> {
    match fs::rename(path.join(REPAIR_LEFTOVERS), path.join(format!("lost-{name}"))) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        moved => moved.map_err(|error| disk_error(path, &error)),
    }
}

/// Free bytes on the disk of a path, for an unprivileged process.
fn free_bytes(path: &Path) -> Result<u64, StoreError> {
    let stat = rustix::fs::statvfs(path).map_err(|error| StoreError::Disk(format!("{}: {error}", path.display())))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Converts an error of opening the database. RocksDB's C interface has one kind for all I/O errors, so the cause is
/// parsed from the text. It is at the start, before the path, which may contain any words.
fn open_error(path: &Path, error: &rocksdb::Error) -> StoreError {
    let text = error.to_string();
    let cause = text.strip_prefix("IO error: ").unwrap_or_default();
    let is_locked = ["While lock file: ", "lock hold by current process"].iter().any(|lock| cause.starts_with(lock));
    match error.kind() {
        ErrorKind::IOError if is_locked => StoreError::InUse { path: path.to_owned(), detail: text },
        ErrorKind::IOError if !cause.starts_with("No such file or directory: ") => {
            StoreError::Disk(format!("{} does not open: {text}", path.display()))
        }
        ErrorKind::Unknown
        | ErrorKind::NotFound
        | ErrorKind::Corruption
        | ErrorKind::NotSupported
        | ErrorKind::InvalidArgument
        | ErrorKind::IOError
        | ErrorKind::MergeInProgress
        | ErrorKind::Incomplete
        | ErrorKind::ShutdownInProgress
        | ErrorKind::TimedOut
        | ErrorKind::Aborted
        | ErrorKind::Busy
        | ErrorKind::Expired
        | ErrorKind::TryAgain
        | ErrorKind::CompactionTooLarge
        | ErrorKind::ColumnFamilyDropped => StoreError::Damaged(format!("{} does not open: {text}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: &Path) -> Result<Database, rocksdb::Error> {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        Database::open(&options, path)
    }

    #[test]
    fn the_cause_of_an_open_error_is_not_parsed_from_the_path() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["locks", "LOCK", "No such file or directory"] {
            let path = dir.path().join(name);
            let missing = Database::open_for_read_only(&rocksdb::Options::default(), &path, false).err().unwrap();
            assert!(matches!(open_error(&path, &missing), StoreError::Damaged(_)), "{missing}");
            let _open = open(&path).unwrap();
            let again = open(&path).err().unwrap();
            assert!(matches!(open_error(&path, &again), StoreError::InUse { .. }), "{again}");
        }
    }

    #[test]
    fn a_directory_stays_locked_without_its_lock_file() {
        let dir = tempfile::tempdir().unwrap();
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 1 << 22 };
        let open = |name| {
            Store::open(&dir.path().join(name), &settings, PartitionCount::new(1).unwrap(), pb::Identity::default())
        };
        let _first = open("data").unwrap();
        fs::remove_file(dir.path().join("data/db/LOCK")).unwrap();
        // RocksDB also remembers the paths that this process has locked.
        std::os::unix::fs::symlink("data", dir.path().join("alias")).unwrap();
        assert!(matches!(open("alias"), Err(StoreError::InUse { .. })));
    }

    #[test]
    fn rocksdb_gets_the_threads_and_files_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 1 << 22 };
        let resources = StoreResources::new(6, 1_400);
        let partitions = PartitionCount::new(1).unwrap();
        drop(Store::open_with(dir.path(), &settings, resources, partitions, pb::Identity::default()).unwrap());
        let log = fs::read_to_string(dir.path().join("db/LOG")).unwrap();
        assert!(log.contains("max_background_jobs: 6\n") && log.contains("max_open_files: 700\n"), "{log}");
        assert!(log.contains(&format!("delayed_write_rate : {}\n", 6 * limits::DELAYED_WRITE_BYTES_PER_S)), "{log}");
    }

    #[test]
    fn a_repair_is_noticed_until_it_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join(identity::DATABASE);
        open(&database).unwrap().put("key", "value").unwrap();
        assert_eq!(check_unrepaired(dir.path()), Ok(()));
        Database::repair(&rocksdb::Options::default(), &database).unwrap();
        assert!(matches!(check_unrepaired(dir.path()), Err(StoreError::Damaged(_))));
        accept_repair(dir.path(), "d1").unwrap();
        assert_eq!(check_unrepaired(dir.path()), Ok(()));
    }

    #[test]
    fn a_lock_file_that_cannot_be_opened_is_not_held_by_another_process() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("No such file or directory");
        fs::create_dir_all(path.join("LOCK")).unwrap();
        let refused = open(&path).err().unwrap();
        assert!(matches!(open_error(&path, &refused), StoreError::Disk(_)), "{refused}");
    }
}
