//! The directories of snapshots in transfer: `snapshots/out` has exports and the copy for a backup, which are deleted at
//! the next start, and `snapshots/in` has received parts, from which a later process continues.
//!
//! The archives of the log are in `snapshots/out` too, and stay at a start.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Inner, StoreError};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::GroupId;
use crate::base::limits;

const OUT: &str = "snapshots/out";
/// Bytes that are read at a time for a checksum.
const READ_BYTES: usize = 256 * 1024;

/// One file of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotFile {
    /// Its length.
    pub bytes: u64,
    /// The CRC-32C of its bytes.
    pub crc32c: u32,
}

/// The directories, and the limits on concurrent transfers.
pub(super) struct SnapshotDirs {
    out: PathBuf,
    incoming_dir: PathBuf,
    archives: Vec<PathBuf>,
    exports: AtomicU64,
    exporting: Arc<Semaphore>,
    installing: Arc<Semaphore>,
    copying: Arc<Semaphore>,
}

pub(super) fn disk_error(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Disk(format!("{}: {error}", path.display()))
}

/// The directory of a group's archive.
pub(super) fn archive_dir(data: &Path, group: GroupId) -> PathBuf {
    data.join(OUT).join(format!("log-{group}"))
}

/// The paths in a directory, except some.
fn list(directory: &Path, except: &[PathBuf]) -> Result<Vec<PathBuf>, StoreError> {
    let entries = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = entries.map_err(|error| disk_error(directory, &error))?;
    paths.retain(|path| !except.contains(path));
    Ok(paths)
}

impl SnapshotDirs {
    /// Creates the directories, and deletes the exports of an earlier process, which cannot be continued.
    pub(super) fn open(data: &Path, groups: &[GroupId]) -> Result<Self, StoreError> {
        let (out, incoming) = (data.join(OUT), data.join("snapshots/in"));
        for directory in [&out, &incoming] {
            fs::create_dir_all(directory).map_err(|error| disk_error(directory, &error))?;
        }
        let archives: Vec<PathBuf> = groups.iter().map(|group| archive_dir(data, *group)).collect();
        for path in list(&out, &archives)? {
            fs::remove_file(&path).or_else(|_| remove_dir(&path))?;
        }
        Ok(Self {
            out,
            archives,
            incoming_dir: incoming,
            exports: AtomicU64::new(0),
            exporting: Arc::new(Semaphore::new(limits::MAX_EXPORTS)),
            installing: Arc::new(Semaphore::new(limits::MAX_INSTALLS)),
            copying: Arc::new(Semaphore::new(limits::MAX_BACKUPS)),
        })
    }

    /// The directories of all snapshots and backups that are sent or received now.
    pub(super) fn transfers(&self) -> Result<Vec<PathBuf>, StoreError> {
        Ok([list(&self.out, &self.archives)?, list(&self.incoming_dir, &[])?].concat())
    }

    /// Creates the directory of a new export.
    pub(super) fn create_export_dir(&self, group: GroupId) -> Result<PathBuf, StoreError> {
        let number = self.exports.fetch_add(1, Ordering::Relaxed);
        let directory = self.out.join(format!("{group}-{number}"));
        fs::create_dir(&directory).map_err(|error| disk_error(&directory, &error))?;
        Ok(directory)
    }

    /// The path for a copy of the data directory, with a permit to have one. `None` if it is in use.
    pub(super) fn try_copy_dir(&self) -> Option<(PathBuf, OwnedSemaphorePermit)> {
        let permit = Arc::clone(&self.copying).try_acquire_owned().ok()?;
        Some((self.out.join("backup"), permit))
    }

    /// Waits until the path for a copy is not in use.
    pub(super) async fn wait_for_free_copy_dir(&self) {
        drop(self.copying.acquire().await);
    }

    /// The directory in which a snapshot is received. `id` must have passed `is_safe_name`.
    pub(super) fn incoming_dir(&self, group: GroupId, id: &str) -> PathBuf {
        self.incoming_dir.join(format!("{group}-{id}"))
    }

    /// Deletes everything that was received for a group, except `keep`.
    pub(super) fn delete_incoming(&self, group: GroupId, keep: Option<&Path>) -> Result<(), StoreError> {
        let prefix = format!("{group}-");
        for entry in fs::read_dir(&self.incoming_dir).map_err(|error| disk_error(&self.incoming_dir, &error))? {
            let entry = entry.map_err(|error| disk_error(&self.incoming_dir, &error))?;
            let is_its = entry.file_name().to_str().is_some_and(|name| name.starts_with(&prefix));
            if is_its && keep != Some(entry.path().as_path()) {
                remove_dir(&entry.path())?;
            }
        }
        Ok(())
    }
}

impl Inner {
    /// Waits for a permit to write an export.
    pub(super) async fn wait_export_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.snapshots.exporting).acquire_owned().await.ok()
    }

    /// Takes a permit to receive a snapshot, if one is free.
    pub(super) fn try_install_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.snapshots.installing).try_acquire_owned().ok()
    }

    /// Returns an error if that many bytes would fill the disk.
    pub(super) fn require_free_space(&self, bytes: u64) -> Result<(), StoreError> {
        let (free, needed) = (self.free_bytes()?, bytes.saturating_add(limits::SNAPSHOT_FREE_DISK_BYTES));
        match free >= needed {
            true => Ok(()),
            false => Err(StoreError::Disk(format!(
                "{} has {free} bytes free, and a copy of a partition needs {needed}",
                self.path.display()
            ))),
        }
    }
}

/// Whether an id that another node chose is safe as part of a path.
#[must_use]
pub(super) fn is_safe_name(id: &str) -> bool {
    (1..=limits::MAX_SNAPSHOT_ID_BYTES).contains(&id.len())
        && id.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// Deletes a directory with its files, if it exists.
pub(super) fn remove_dir(directory: &Path) -> Result<(), StoreError> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(disk_error(directory, &error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The path of the n-th file of a snapshot.
pub(super) fn file_path(directory: &Path, number: usize) -> PathBuf {
    directory.join(format!("{number:06}.sst"))
}

/// Ends a step of writing a snapshot: syncs the file, and pauses for as long as the step has taken. Calls keep half of
/// the time, and a sync of the log never waits behind a whole file.
#[expect(clippy::disallowed_methods, reason = "snapshots are written on threads for blocking work")]
pub(super) fn end_step(path: &Path, began: Monotonic) -> Result<(), StoreError> {
    File::open(path).and_then(|file| file.sync_data()).map_err(|error| disk_error(path, &error))?;
    std::thread::sleep(clock::monotonic().since(began).min(Duration::from_millis(limits::MAX_SNAPSHOT_PAUSE_MS)));
    Ok(())
}

/// Reads up to `most` bytes of a file. Returns their number and their CRC-32C.
pub(super) fn checksum_file(path: &Path, most: u64) -> Result<SnapshotFile, StoreError> {
    let mut file = File::open(path).map_err(|error| disk_error(path, &error))?.take(most);
    let mut buffer = vec![0; READ_BYTES];
    let mut found = SnapshotFile { bytes: 0, crc32c: 0 };
    loop {
        let read = file.read(&mut buffer).map_err(|error| disk_error(path, &error))?;
        let part = buffer.get(..read).unwrap_or_default();
        if part.is_empty() {
            return Ok(found);
        }
        found.crc32c = crc32c::crc32c_append(found.crc32c, part);
        found.bytes = found.bytes.saturating_add(u64::try_from(read).unwrap_or_default());
    }
}
