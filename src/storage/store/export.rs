//! Exports a group's state at one point in time to files that another node can install.
//!
//! `GroupStore::pin` takes a RocksDB snapshot. It borrows the database, so a thread of its own holds it. Nothing is
//! copied and nothing is blocked: entries are applied meanwhile. `PinnedState::export` then reads everything under that
//! snapshot, in the order of keys, into tables of bounded size. Large values are read from their blob files, so that
//! the tables are self-contained.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use rocksdb::{ReadOptions, SstFileWriter};
use tokio::sync::OwnedSemaphorePermit;

use super::snapshot_dirs::{self, SnapshotFile};
use super::{GroupStore, StoreError};
use crate::base::clock;
use crate::base::limits;
use crate::storage::codec::{self, keys, pb};

/// Readahead of an export, in bytes.
const READ_AHEAD_BYTES: usize = 2 * 1024 * 1024;
/// An export checks after this many rows, and after each pause, whether it was cancelled.
const ROWS_PER_CANCEL_CHECK: u32 = 1_024;
/// From this size on a file ends with its kind of rows, as the tables of a compaction do.
const MIN_CUT_FILE_BYTES: u64 = 1024 * 1024;

/// A pinned point in time, held until this is dropped or exported.
pub struct PinnedState {
    state: pb::GroupState,
    store: GroupStore,
    holder: SnapshotThread,
}

/// The thread that holds the RocksDB snapshot. It ends after an export, or when the channel to it is closed.
struct SnapshotThread {
    requests: Option<SyncSender<ExportRequest>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for SnapshotThread {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("a thread that held a snapshot panicked");
        }
    }
}

struct ExportRequest {
    directory: PathBuf,
    done: SyncSender<Result<Vec<SnapshotFile>, StoreError>>,
    cancelled: Arc<AtomicBool>,
}

/// The files of an export. They are deleted when this is dropped.
pub(crate) struct Export {
    directory: PathBuf,
    files: Vec<SnapshotFile>,
}

fn thread_ended() -> StoreError {
    StoreError::Disk("the thread that holds a snapshot has ended".to_owned())
}

impl GroupStore {
    /// Pins the current state. `None` before the first entry is applied. Fast, whatever the size of the group.
    ///
    /// # Errors
    /// If the disk fails, stored data is damaged, or the system cannot start a thread.
    pub fn pin(&self) -> Result<Option<PinnedState>, StoreError> {
        self.write_back()?;
        let (sender, pinned) = sync_channel(1);
        let (orders, queue) = sync_channel(1);
        let group = self.clone();
        let thread = std::thread::Builder::new()
            .name("holdfast-pin".to_owned())
            .spawn(move || run_snapshot_thread(&group, &sender, &queue))
            .map_err(|error| StoreError::Disk(format!("cannot start a thread for a snapshot: {error}")))?;
        let holder = SnapshotThread { requests: Some(orders), thread: Some(thread) };
        let state = pinned.recv().map_err(|_| thread_ended())??;
        Ok(state.map(|state| PinnedState { state, store: self.clone(), holder }))
    }

    /// Waits for a permit to write an export, since each one reads a whole group. `None` if the node is stopping.
    pub(crate) async fn wait_export_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.inner.wait_export_permit().await
    }
}

impl PinnedState {
    /// The group's state at the pinned time.
    #[must_use]
    pub(crate) fn state(&self) -> &pb::GroupState {
        &self.state
    }

    /// Writes the files. Takes seconds for each gigabyte; returns early once `abandoned` is true.
    ///
    /// # Errors
    /// If the disk fails or is full, or stored data is damaged.
    pub(crate) fn export(self, abandoned: Arc<AtomicBool>) -> Result<Export, StoreError> {
        // Exports wait on the disk for their receiver. Together they must leave room for logs and compactions.
        if !self.store.inner.snapshots.transfers()?.is_empty() {
            let sizes = self.store.sizes()?;
            self.store
                .inner
                .require_free_space(sizes.table_bytes.saturating_add(sizes.blob_bytes).saturating_mul(2))?;
        }
        let directory = self.store.inner.snapshots.create_export_dir(self.store.id())?;
        // From here on, dropping `export` deletes the directory.
        let mut export = Export { directory: directory.clone(), files: Vec::new() };
        let (done, written) = sync_channel(1);
        let orders = self.holder.requests.as_ref().ok_or_else(thread_ended)?;
        orders.send(ExportRequest { directory, done, cancelled: abandoned }).map_err(|_| thread_ended())?;
        export.files = written.recv().map_err(|_| thread_ended())??;
        Ok(export)
    }
}

impl Export {
    /// The files, in order.
    #[must_use]
    pub(crate) fn files(&self) -> &[SnapshotFile] {
        &self.files
    }

    /// The path of the n-th file.
    #[must_use]
    pub(crate) fn path(&self, number: usize) -> PathBuf {
        snapshot_dirs::file_path(&self.directory, number)
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        if let Err(error) = snapshot_dirs::remove_dir(&self.directory) {
            tracing::warn!(%error, "an export was not deleted: the next start deletes it");
        }
    }
}

/// Holds a snapshot until it receives an order to export it, or until the channel is closed.
fn run_snapshot_thread(
    group: &GroupStore,
    sink: &SyncSender<Result<Option<pb::GroupState>, StoreError>>,
    orders: &Receiver<ExportRequest>,
) {
    let db = &group.inner.db;
    let handle = match group.current.family(db) {
        Ok(handle) => handle,
        // If the channel is closed, the caller was cancelled.
        Err(error) => return sink.send(Err(error)).unwrap_or_default(),
    };
    let snapshot = db.snapshot();
    let state = snapshot.get_cf(&handle, keys::STATE).map_err(StoreError::from).and_then(|bytes| {
        let state = bytes.map(|bytes| codec::decode_message("a group's state", bytes)).transpose();
        Ok(state?)
    });
    if sink.send(state).is_err() {
        return;
    }
    let Ok(ExportRequest { directory, done, cancelled: abandoned }) = orders.recv() else { return };
    let mut options = ReadOptions::default();
    options.set_snapshot(&snapshot);
    options.fill_cache(false);
    options.set_readahead_size(READ_AHEAD_BYTES);
    let mut entries = db.raw_iterator_cf_opt(&handle, options);
    entries.seek_to_first();
    let mut files = Vec::new();
    let written = loop {
        match write(group, &directory, files.len(), &mut entries, &abandoned) {
            Ok(Some(file)) => files.push(file),
            Ok(None) => break Ok(files),
            Err(error) => break Err(error),
        }
    };
    let _ = done.send(written);
}

type Entries<'a> = rocksdb::DBRawIteratorWithThreadMode<'a, super::Database>;

/// Writes the next file, up to its size limit. `None` if all rows are written.
fn write(
    group: &GroupStore,
    directory: &Path,
    number: usize,
    entries: &mut Entries<'_>,
    abandoned: &AtomicBool,
) -> Result<Option<SnapshotFile>, StoreError> {
    if !entries.valid() {
        entries.status()?;
        return Ok(None);
    }
    if number >= limits::MAX_SNAPSHOT_FILES {
        let most = limits::SNAPSHOT_FILE_BYTES.saturating_mul(limits::MAX_SNAPSHOT_FILES as u64);
        return Err(StoreError::Disk(format!("the group exceeds the maximum size of a snapshot, {most} bytes")));
    }
    group.inner.require_free_space(limits::SNAPSHOT_FILE_BYTES)?;
    let path = snapshot_dirs::file_path(directory, number);
    let options = group.inner.options.state();
    let mut writer = SstFileWriter::create(&options);
    writer.open(&path)?;
    let mut written = 0_u32;
    let mut step_bytes = 0;
    let mut step_began = clock::monotonic();
    while let (Some(key), Some(value)) = (entries.key(), entries.value()) {
        writer.put(key, value)?;
        step_bytes += (key.len() + value.len()) as u64;
        if step_bytes >= limits::SNAPSHOT_STEP_BYTES {
            snapshot_dirs::end_step(&path, step_began)?;
            step_bytes = 0;
            step_began = clock::monotonic();
        }
        let kind = key.first().copied();
        entries.next();
        let ends_kind = entries.key().and_then(<[u8]>::first) != kind.as_ref();
        written = written.wrapping_add(1);
        if writer.file_size() >= if ends_kind { MIN_CUT_FILE_BYTES } else { limits::SNAPSHOT_FILE_BYTES } {
            break;
        }
        if (step_bytes == 0 || written.is_multiple_of(ROWS_PER_CANCEL_CHECK)) && abandoned.load(Ordering::Relaxed) {
            return Err(StoreError::Disk("the export was cancelled".to_owned()));
        }
    }
    entries.status()?;
    writer.finish()?;
    snapshot_dirs::checksum_file(&path, u64::MAX).map(Some)
}
