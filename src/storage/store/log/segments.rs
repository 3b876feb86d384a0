//! The logs of all groups in one sequence of preallocated, recycled files (docs/internals/adr/0025-log-segments.md). A
//! batch takes one write and one `fdatasync`, which changes no metadata of the file system.
//!
//! | file | subject |
//! |---|---|
//! | `record`, `file`, `manifest` | the bytes of a batch; one segment; the list of segments |
//! | `index` | where the live values are |
//! | `recovery` | reads the log at a start, and distinguishes a torn write from damage |
//! | `maintenance` | prepares and reclaims segments, on a thread of its own |

mod file;
mod index;
mod maintenance;
mod manifest;
mod record;
mod recovery;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use self::file::{EXTENSION, PAGE_SECTORS, Segment, sync_directory};
use self::index::{GroupIndex, Index, Location};
use self::maintenance::UnusedSegments;
use self::manifest::Manifest;
use self::record::{BLANK, PAYLOAD_BYTES, SECTOR_BYTES};
pub use self::recovery::fuzz_log_segment;
use super::batch::{Change, LogBatch, Slot};
use super::lock;
use crate::base::ids::GroupId;
use crate::base::{limits, platform};
use crate::storage::store::StoreError;
use crate::storage::store::snapshot_dirs::disk_error;

/// The largest payload of a record. Offsets in a segment have 32 bits.
const MAX_RECORD_BYTES: usize = 1 << 31;

#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSettings {
    /// The size of the first segment. Each further one has twice the size, up to `full_bytes`.
    pub(super) first_bytes: u64,
    pub(super) full_bytes: u64,
    /// The size that the log reaches if all groups are equally busy.
    pub(super) expected_bytes: u64,
    /// With less free disk space, no spare segments are kept, and the log stays as small as its live values allow.
    pub(super) min_free_bytes: u64,
    /// Without a thread, `write` does the maintenance.
    pub(super) has_thread: bool,
}

impl SegmentSettings {
    pub(super) fn for_groups(groups: usize) -> Self {
        if platform::simulated_machine().is_some() {
            // Small, because a simulation has many nodes and writes little.
            let (first_bytes, full_bytes) = (32 * 1024, 1024 * 1024);
            return Self { first_bytes, full_bytes, expected_bytes: 0, min_free_bytes: 0, has_thread: false };
        }
        Self {
            first_bytes: limits::FIRST_LOG_SEGMENT_BYTES,
            full_bytes: limits::LOG_SEGMENT_BYTES,
            expected_bytes: groups as u64 * (limits::SNAPSHOT_LOG_BYTES + limits::RETAINED_LOG_BYTES),
            min_free_bytes: limits::SPARE_LOG_FREE_DISK_BYTES,
            has_thread: true,
        }
    }

    /// The size of all segments above which the oldest is reclaimed, however much of it is live.
    fn max_bytes(&self, live_bytes: u64, is_disk_low: bool) -> u64 {
        let allowed = live_bytes * limits::LOG_SPACE_PERCENT / 100;
        allowed.max(if is_disk_low { 0 } else { self.expected_bytes }) + limits::EXTRA_LOG_SEGMENTS * self.full_bytes
    }
}

/// An open log. Dropping it ends its thread.
pub(super) struct SegmentLog {
    shared: Arc<SharedLog>,
    /// The thread that does the maintenance, and the channel that wakes it.
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

/// What writers, readers and the maintenance share. Locks are taken in the order of the fields.
struct SharedLog {
    directory: PathBuf,
    settings: SegmentSettings,
    is_closing: AtomicBool,
    /// Held during the maintenance and during a scrub.
    maintenance: Mutex<()>,
    /// Held from the write of a record until the index has it.
    writer: Mutex<Writer>,
    /// Held while the manifest is replaced.
    unused: Mutex<UnusedSegments>,
    /// Never held during I/O.
    contents: Mutex<Contents>,
}

struct Writer {
    segment: Arc<Segment>,
    /// The sector at which the next record begins.
    position: usize,
    buffer: Vec<u8>,
    /// The error after which nothing is written any more.
    failure: Option<StoreError>,
}

/// What is synced.
struct Contents {
    index: Index,
    segments: BTreeMap<NonZeroU64, ListedSegment>,
    /// The segment with the last record. Earlier ones do not change.
    active: NonZeroU64,
    /// The numbers of the records in the segments.
    records: Range<u64>,
}

struct ListedSegment {
    file: Arc<Segment>,
    /// The number after that of its last record. If it has none, a number that no later segment is below.
    records_end: u64,
}

impl SegmentLog {
    /// Creates an empty log, and its directory if that is missing.
    pub(super) fn create(directory: &Path, settings: SegmentSettings) -> Result<Self, StoreError> {
        fs::create_dir_all(directory).map_err(|error| disk_error(directory, &error))?;
        let first = Segment::create(directory, NonZeroU64::MIN, settings.first_bytes as usize / SECTOR_BYTES)?;
        Manifest { records: 1..1, segments: vec![(first.number, first.sectors)] }.write(directory)?;
        Self::open(directory, settings)
    }

    /// Deletes the files of a log, if there are any. Other files stay: an operator may have a directory of this name.
    pub(super) fn delete(directory: &Path) -> Result<(), StoreError> {
        if !directory.is_dir() {
            return Ok(());
        }
        for entry in fs::read_dir(directory).map_err(|error| disk_error(directory, &error))? {
            let path = entry.map_err(|error| disk_error(directory, &error))?.path();
            if path.extension() == Some(EXTENSION.as_ref()) || path.ends_with(manifest::FILE) {
                fs::remove_file(&path).map_err(|error| disk_error(&path, &error))?;
            }
        }
        Ok(())
    }

    /// Opens a log that no other process uses.
    pub(super) fn open(directory: &Path, settings: SegmentSettings) -> Result<Self, StoreError> {
        let (contents, writer) = recovery::recover(directory)?;
        // The directory, and the file `identity` that selects it, have to be durable before any record is.
        sync_directory(&directory.join(".."))?;
        let shared = Arc::new(SharedLog {
            directory: directory.to_owned(),
            settings,
            is_closing: AtomicBool::new(false),
            maintenance: Mutex::default(),
            writer: Mutex::new(writer),
            unused: Mutex::default(),
            contents: Mutex::new(contents),
        });
        if !settings.has_thread {
            return Ok(Self { shared, thread: None });
        }
        let ((wake, woken), log) = (sync_channel(1), Arc::clone(&shared));
        let maintain = move || woken.iter().take_while(|()| !log.is_closing()).for_each(|()| log.maintain());
        let thread = thread::Builder::new().name("holdfast-segments".to_owned()).spawn(maintain);
        let log = Self { shared, thread: Some((wake, thread.map_err(|error| disk_error(directory, &error))?)) };
        log.request_maintenance();
        Ok(log)
    }

    /// Writes a batch and syncs it.
    pub(super) fn write(&self, batch: &LogBatch) -> Result<(), StoreError> {
        let mut writer = lock(&self.shared.writer);
        let before = writer.segment.number;
        self.shared.append(&mut writer, batch)?;
        let has_moved_on = writer.segment.number != before;
        drop(writer);
        if has_moved_on || batch.changes.iter().any(|(_, change)| matches!(change, Change::DeleteThrough(_))) {
            self.request_maintenance();
        }
        Ok(())
    }

    pub(super) fn get(&self, group: GroupId, slot: Slot) -> Result<Option<Vec<u8>>, StoreError> {
        let mut found = self.read(group, |index| Vec::from_iter(index.get(slot).map(|location| (slot, location))))?;
        Ok(found.pop().map(|(_, value)| value))
    }

    pub(super) fn entries(&self, group: GroupId, range: Range<u64>) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        self.read(group, |index| index.entries(range.start).take_while(|(index, _)| *index < range.end).collect())
    }

    pub(super) fn last_entry(&self, group: GroupId) -> Result<Option<Vec<u8>>, StoreError> {
        let mut found = self.read(group, |index| Vec::from_iter(index.entries(0).next_back()))?;
        Ok(found.pop().map(|(_, entry)| entry))
    }

    pub(super) fn bytes(&self, group: GroupId) -> u64 {
        lock(&self.shared.contents).index.group(group).bytes()
    }

    /// The number after that of the last synced record.
    pub(super) fn end(&self) -> u64 {
        lock(&self.shared.contents).records.end
    }

    /// Writes the manifest, so that the loss of any record so far is detected.
    pub(super) fn record_end(&self) -> Result<(), StoreError> {
        let _unused = lock(&self.shared.unused);
        let manifest = lock(&self.shared.contents).manifest();
        manifest.write(&self.shared.directory)
    }

    /// Moves the live values to files that never had others, and deletes all earlier ones.
    pub(super) fn scrub(&self) -> Result<(), StoreError> {
        self.shared.scrub()
    }

    /// Reads the values that `select` finds. All of them were live at the same time.
    fn read<K>(
        &self,
        group: GroupId,
        select: impl FnOnce(&GroupIndex) -> Vec<(K, Location)>,
    ) -> Result<Vec<(K, Vec<u8>)>, StoreError> {
        let contents = lock(&self.shared.contents);
        let pin = |(key, at): (K, Location)| (key, Arc::clone(&contents.segment(at.segment).file), at.extent);
        let pinned: Vec<_> = select(contents.index.group(group)).into_iter().map(pin).collect();
        let first_record = contents.records.start;
        drop(contents);
        pinned.into_iter().map(|(key, file, extent)| Ok((key, file.read_value(extent, first_record)?))).collect()
    }

    fn request_maintenance(&self) {
        if let Some((wake, _)) = &self.thread {
            // If the channel is full, the thread runs once more anyway.
            let _ = wake.try_send(());
        } else {
            self.shared.maintain();
        }
    }
}

impl Drop for SegmentLog {
    fn drop(&mut self) {
        let Some((wake, thread)) = self.thread.take() else { return };
        self.shared.is_closing.store(true, Ordering::Relaxed);
        drop(wake);
        if thread.join().is_err() {
            tracing::error!("the thread that maintains the log panicked");
        }
    }
}

impl SharedLog {
    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Writes a batch as the next record, syncs it, and adds it to the index.
    fn append(&self, writer: &mut Writer, batch: &LogBatch) -> Result<(), StoreError> {
        if let Some(failure) = &writer.failure {
            return Err(failure.clone());
        }
        let sectors = match record::payload_bytes(batch) {
            0 => return Ok(()),
            bytes @ 1..=MAX_RECORD_BYTES => bytes.div_ceil(PAYLOAD_BYTES),
            bytes => return Err(StoreError::Disk(format!("a write of {bytes} bytes is too large for the log"))),
        };
        while writer.position + sectors > writer.segment.sectors {
            writer.segment = self.segment_after(&writer.segment, sectors)?;
            writer.position = 0;
        }
        let Writer { segment, position, buffer, failure } = writer;
        let number = lock(&self.contents).records.end;
        let changes = record::encode(batch, number, *position, buffer);
        // To write a part of a page that is not cached, the operating system would read it from the disk first.
        let page_end = (*position + sectors).next_multiple_of(PAGE_SECTORS);
        buffer.resize((page_end - *position) * SECTOR_BYTES, BLANK);
        segment.write(*position, buffer).inspect_err(|error| *failure = Some(error.clone()))?;
        *position += sectors;
        buffer.clear();
        buffer.shrink_to(2 * limits::MAX_SYNC_BYTES);

        let mut contents = lock(&self.contents);
        contents.index.apply(segment.number, changes);
        (contents.active, contents.records.end) = (segment.number, number + 1);
        contents.segments.entry(segment.number).and_modify(|listed| listed.records_end = number + 1);
        Ok(())
    }
}

impl Contents {
    fn segment(&self, number: NonZeroU64) -> &ListedSegment {
        self.segments.get(&number).expect("a segment is listed while it is active or has live values")
    }

    fn file_bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.file.bytes()).sum()
    }

    fn manifest(&self) -> Manifest {
        let segments = self.segments.iter().map(|(number, segment)| (*number, segment.file.sectors)).collect();
        Manifest { records: self.records.clone(), segments }
    }
}
