//! Installs a snapshot of another node: receives its files, verifies them, ingests them into a new column family, and
//! makes that the current one.
//!
//! One synced write is the commit point: it sets the pointer to the next generation, which names the snapshot. The log
//! is purged up to there next. If the process ends before the commit, a restart discards the install; if after it, a
//! restart completes it. The files are synced before they are linked into the database, and the MANIFEST is synced
//! before the commit, so a power loss has the same two outcomes.

#[cfg(test)]
mod soak;
#[cfg(test)]
mod tests;

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::path::PathBuf;

use rocksdb::{IngestExternalFileOptions, WriteBatch};
use tokio::sync::OwnedSemaphorePermit;

use super::column_families::{family, read_pointer};
use super::snapshot_dirs::{self, SnapshotFile, disk_error};
use super::{Database, GroupStore, LogBatch, LogStore, StoreError};
use crate::base::clock;
use crate::base::ids::GroupId;
use crate::base::limits;
use crate::storage::codec::{self, keys, pb};

/// A position in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FilePosition {
    /// The number of the file.
    pub file: usize,
    /// The offset in the file, in bytes.
    pub offset: u64,
}

/// Why a part of a snapshot was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReceiveError {
    /// The snapshot as a whole is invalid.
    #[error("the snapshot is invalid: {0}")]
    Invalid(&'static str),
    /// The part is not the next one.
    #[error("the next part of the snapshot is at {expected:?}, but {found:?} was sent")]
    OutOfOrder {
        /// The next position, if any.
        expected: Option<FilePosition>,
        /// The position that was sent.
        found: FilePosition,
    },
    /// A file differs from the exported one. It is deleted, so that it is sent again.
    #[error("file {file} of the snapshot was received as {found:?} instead of {expected:?}: it must be sent again")]
    Damaged {
        /// The number of the file.
        file: usize,
        /// Its length and checksum in the export.
        expected: SnapshotFile,
        /// The received length and checksum.
        found: SnapshotFile,
    },
    /// The disk failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A snapshot that is being received.
pub(crate) struct IncomingSnapshot {
    directory: PathBuf,
    files: Vec<SnapshotFile>,
    /// The number of the next file, and its received part.
    number: usize,
    received: SnapshotFile,
    open: Option<File>,
}

/// A complete snapshot, synced to disk.
#[derive(Debug)]
pub(crate) struct ReceivedFiles {
    directory: PathBuf,
    files: Vec<PathBuf>,
}

const EMPTY_FILE: SnapshotFile = SnapshotFile { bytes: 0, crc32c: 0 };

impl GroupStore {
    /// Takes a permit to receive a snapshot on this node. It is held until the snapshot is installed.
    #[must_use]
    pub fn try_install_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.inner.try_install_permit()
    }

    /// Begins to receive a snapshot, or continues an earlier transfer of it, whose files are verified first. Parts of
    /// other snapshots are deleted.
    ///
    /// # Errors
    /// If the snapshot is invalid, or the disk fails or is full.
    pub(crate) fn receive(&self, id: &str, files: Vec<SnapshotFile>) -> Result<IncomingSnapshot, ReceiveError> {
        if !snapshot_dirs::is_safe_name(id) {
            return Err(ReceiveError::Invalid("its id is invalid"));
        }
        if !(1..=limits::MAX_SNAPSHOT_FILES).contains(&files.len()) || files.iter().any(|file| file.bytes == 0) {
            return Err(ReceiveError::Invalid("it has no files, empty files, or too many files"));
        }
        let directory = self.inner.snapshots.incoming_dir(self.id(), id);
        self.inner.snapshots.delete_incoming(self.id(), Some(&directory))?;
        fs::create_dir_all(&directory).map_err(|error| disk_error(&directory, &error))?;
        let mut incoming = IncomingSnapshot { directory, files, number: 0, received: EMPTY_FILE, open: None };
        incoming.verify_files()?;
        let missing =
            incoming.files.iter().skip(incoming.number).fold(0_u64, |sum, file| sum.saturating_add(file.bytes));
        self.inner.require_free_space(missing.saturating_sub(incoming.received.bytes))?;
        Ok(incoming)
    }

    /// Deletes snapshots that were received but never installed. For a group that continues without them.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn delete_received(&self) -> Result<(), StoreError> {
        self.inner.snapshots.delete_incoming(self.id(), None)
    }

    /// Replaces the group's state with a received snapshot whose last entry is `last`, and purges the log up to it. The
    /// caller must not write to the group meanwhile; readers see the state before or after.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged. The state is then unchanged, unless the commit was written: a
    /// restart completes such an install.
    pub(crate) fn install(&self, received: ReceivedFiles, last: pb::LogId) -> Result<(), StoreError> {
        let mut install = Install::new(self.clone(), received, last);
        STEPS.iter().try_for_each(|(_, step)| step(&mut install))
    }
}

impl IncomingSnapshot {
    /// The next position. `None` if everything is received.
    #[must_use]
    pub(crate) fn position(&self) -> Option<FilePosition> {
        (self.number < self.files.len()).then_some(FilePosition { file: self.number, offset: self.received.bytes })
    }

    /// Verifies the received files up to the first incomplete one. Deletes one that does not match the snapshot.
    fn verify_files(&mut self) -> Result<(), StoreError> {
        while let Some(expected) = self.files.get(self.number).copied() {
            let path = snapshot_dirs::file_path(&self.directory, self.number);
            if !path.exists() {
                break;
            }
            let found = snapshot_dirs::checksum_file(&path, expected.bytes.saturating_add(1))?;
            if found.bytes < expected.bytes {
                self.received = found;
                break;
            }
            if found != expected {
                fs::remove_file(&path).map_err(|error| disk_error(&path, &error))?;
                break;
            }
            // An earlier process may have written it and ended before it synced it.
            File::open(&path).and_then(|file| file.sync_all()).map_err(|error| disk_error(&path, &error))?;
            self.number = self.number.saturating_add(1);
        }
        Ok(())
    }

    /// Appends the next bytes.
    ///
    /// # Errors
    /// If they are not the next ones, complete a file that is damaged, or the disk fails.
    pub(crate) fn append(&mut self, at: FilePosition, data: &[u8]) -> Result<(), ReceiveError> {
        let expected = self.position();
        let (true, Some(whole)) = (expected == Some(at), self.files.get(self.number).copied()) else {
            return Err(ReceiveError::OutOfOrder { expected, found: at });
        };
        let length = u64::try_from(data.len()).unwrap_or(u64::MAX);
        let bytes = self.received.bytes.saturating_add(length);
        if length == 0 || bytes > whole.bytes {
            return Err(ReceiveError::Invalid("a part of it is empty or exceeds its file"));
        }
        let path = snapshot_dirs::file_path(&self.directory, self.number);
        let mut file = match self.open.take() {
            Some(file) => file,
            None => {
                OpenOptions::new().create(true).append(true).open(&path).map_err(|error| disk_error(&path, &error))?
            }
        };
        file.write_all(data).map_err(|error| disk_error(&path, &error))?;
        if bytes / limits::SNAPSHOT_STEP_BYTES > self.received.bytes / limits::SNAPSHOT_STEP_BYTES {
            snapshot_dirs::end_step(&path, clock::monotonic())?;
        }
        self.received = SnapshotFile { bytes, crc32c: crc32c::crc32c_append(self.received.crc32c, data) };
        if bytes < whole.bytes {
            self.open = Some(file);
            return Ok(());
        }
        let found = std::mem::replace(&mut self.received, EMPTY_FILE);
        if found != whole {
            fs::remove_file(&path).map_err(|error| disk_error(&path, &error))?;
            return Err(ReceiveError::Damaged { file: self.number, expected: whole, found });
        }
        file.sync_all().map_err(|error| disk_error(&path, &error))?;
        self.number = self.number.saturating_add(1);
        Ok(())
    }

    /// Returns the snapshot, once it is complete.
    ///
    /// # Errors
    /// If something is missing, or the disk fails.
    pub(crate) fn finish(self) -> Result<ReceivedFiles, ReceiveError> {
        if self.position().is_some() {
            return Err(ReceiveError::Invalid("it is incomplete"));
        }
        let sync = File::open(&self.directory).and_then(|directory| directory.sync_all());
        sync.map_err(|error| disk_error(&self.directory, &error))?;
        let files = (0..self.files.len()).map(|number| snapshot_dirs::file_path(&self.directory, number)).collect();
        Ok(ReceivedFiles { directory: self.directory, files })
    }
}

impl ReceivedFiles {
    /// Deletes the files, because the snapshot is installed or not needed.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn delete(&self) -> Result<(), StoreError> {
        snapshot_dirs::remove_dir(&self.directory)
    }
}

/// Purges the logs of groups whose process ended between the commit of an install and its purge.
pub(super) fn complete_purges(db: &Database, log: &LogStore, groups: &[GroupId]) -> Result<(), StoreError> {
    for group in groups.iter().copied() {
        if let Some(last) = read_pointer(db, group)?.and_then(|pointer| pointer.snapshot)
            && log.purged_id(group)?.is_none_or(|purged| purged.index < last.index)
        {
            log.write(purge_through(group, last))?;
        }
    }
    Ok(())
}

fn purge_through(group: GroupId, last: pb::LogId) -> LogBatch {
    let mut batch = LogBatch::default();
    batch.purge(group, last.index, codec::encode_message(&last));
    batch
}

/// An install in progress.
struct Install {
    group: GroupStore,
    received: ReceivedFiles,
    last: pb::LogId,
    generation: u64,
    next_family: String,
    previous_family: String,
}

/// A step of an install.
type Step = fn(&mut Install) -> Result<(), StoreError>;

/// The steps of an install, in order. The process may end after any of them, or during one.
const STEPS: [(&str, Step); 7] = [
    ("create the next family", Install::create),
    ("ingest", Install::ingest),
    ("verify the state", Install::verify_state),
    ("commit", Install::commit),
    ("switch", Install::switch),
    ("drop the previous family", Install::drop_previous),
    ("delete the files", Install::delete_files),
];

impl Install {
    fn new(group: GroupStore, received: ReceivedFiles, last: pb::LogId) -> Self {
        let (id, before) = (group.id(), group.current.generation());
        let generation = before.saturating_add(1);
        let (next, before) = (keys::family(id, generation), keys::family(id, before));
        Self { group, received, last, generation, next_family: next, previous_family: before }
    }

    fn create(&mut self) -> Result<(), StoreError> {
        let inner = &self.group.inner;
        if inner.db.cf_handle(&self.next_family).is_some() {
            // Left by a failed attempt of this process.
            inner.db.drop_cf(&self.next_family)?;
        }
        Ok(inner.db.create_cf(&self.next_family, &inner.options.state())?)
    }

    fn ingest(&mut self) -> Result<(), StoreError> {
        let db = &self.group.inner.db;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        Ok(db.ingest_external_file_cf_opts(&family(db, &self.next_family)?, &options, self.received.files.clone())?)
    }

    /// Checks the position in the state. The checksums only prove that the files are those that were sent.
    fn verify_state(&mut self) -> Result<(), StoreError> {
        let db = &self.group.inner.db;
        let bytes = db.get_cf(&family(db, &self.next_family)?, keys::STATE)?;
        let state: Option<pb::GroupState> =
            bytes.map(|bytes| codec::decode_message("a snapshot's state", bytes)).transpose()?;
        let found = state.and_then(|state| state.applied);
        match found == Some(self.last) {
            true => Ok(()),
            false => Err(StoreError::Damaged(format!("a snapshot up to {:?} has the state at {found:?}", self.last))),
        }
    }

    fn pointer_row(&self) -> WriteBatch {
        let mut rows = WriteBatch::default();
        let pointer = pb::Generation { number: self.generation, snapshot: Some(self.last) };
        rows.put(keys::generation(self.group.id()), codec::encode_message(&pointer));
        rows
    }

    fn commit(&mut self) -> Result<(), StoreError> {
        self.group.inner.log.write_after(self.pointer_row(), purge_through(self.group.id(), self.last))
    }

    fn switch(&mut self) -> Result<(), StoreError> {
        self.group.current.switch(self.generation);
        Ok(())
    }

    fn drop_previous(&mut self) -> Result<(), StoreError> {
        Ok(self.group.inner.db.drop_cf(&self.previous_family)?)
    }

    fn delete_files(&mut self) -> Result<(), StoreError> {
        self.received.delete()
    }
}
