//! One segment: a file of fixed size that is written completely before its first use, and only overwritten afterwards.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::record::{BLANK, Extent, PAYLOAD_BYTES, SECTOR_BYTES, Sector};
use crate::storage::store::StoreError;
use crate::storage::store::snapshot_dirs::disk_error;

pub(super) const EXTENSION: &str = "seg";
/// Sectors in a page of the operating system's cache. The size of a segment is a multiple of it.
pub(super) const PAGE_SECTORS: usize = 8;
/// Bytes with which a new file is filled at a time. Linux caches a larger write in larger units, which makes every later
/// sync of a small record more expensive.
const FILL_BYTES: usize = 16 * 1024;
/// Bytes after which a new file is synced, so that a sync of the log never waits behind much more.
const FILL_SYNC_BYTES: usize = 512 * 1024;

pub(super) struct Segment {
    pub(super) number: NonZeroU64,
    pub(super) sectors: usize,
    pub(super) path: PathBuf,
    file: File,
}

fn path_of(directory: &Path, number: NonZeroU64) -> PathBuf {
    directory.join(format!("{number:010}.{EXTENSION}"))
}

/// Makes the names in a directory durable.
pub(super) fn sync_directory(directory: &Path) -> Result<(), StoreError> {
    File::open(directory).and_then(|file| file.sync_all()).map_err(|error| disk_error(directory, &error))
}

/// Converts an error of opening a file that has to exist.
pub(super) fn open_error(path: &Path, error: &io::Error) -> StoreError {
    match error.kind() == io::ErrorKind::NotFound {
        true => StoreError::Damaged(format!("{} is missing", path.display())),
        false => disk_error(path, error),
    }
}

impl Segment {
    /// Creates a file of blank sectors. `fallocate` would not do: the first write to each block would change metadata.
    pub(super) fn create(directory: &Path, number: NonZeroU64, sectors: usize) -> Result<Self, StoreError> {
        let (path, bytes) = (path_of(directory, number), sectors * SECTOR_BYTES);
        let fill = || {
            let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
            let mut blank = vec![BLANK; FILL_BYTES];
            for offset in (0..bytes).step_by(FILL_BYTES) {
                if offset > 0 && offset.is_multiple_of(FILL_SYNC_BYTES) {
                    file.sync_data()?;
                }
                blank.truncate(bytes - offset);
                file.write_all_at(&blank, offset as u64)?;
            }
            file.sync_all().map(|()| file)
        };
        let file = fill().map_err(|error| {
            // If this fails too, the next attempt replaces the file.
            let _ = fs::remove_file(&path);
            disk_error(&path, &error)
        })?;
        Ok(Self { number, sectors, path, file })
    }

    /// Opens a segment that the manifest lists.
    pub(super) fn open(directory: &Path, number: NonZeroU64, sectors: usize) -> Result<Self, StoreError> {
        let path = path_of(directory, number);
        let file = File::options().read(true).write(true).open(&path).map_err(|error| open_error(&path, &error))?;
        let found = file.metadata().map_err(|error| disk_error(&path, &error))?.len();
        let segment = Self { number, sectors, path, file };
        if found != segment.bytes() {
            let (path, bytes) = (segment.path.display(), segment.bytes());
            return Err(StoreError::Damaged(format!("{path} has {found} bytes, but was created with {bytes}")));
        }
        Ok(segment)
    }

    /// Renames the file for another use. Its records stay: their numbers are lower than any of the log.
    pub(super) fn recycle(self, directory: &Path, number: NonZeroU64) -> Result<Self, StoreError> {
        let path = path_of(directory, number);
        fs::rename(&self.path, &path).map_err(|error| disk_error(&self.path, &error))?;
        Ok(Self { number, path, ..self })
    }

    /// Deletes the file. It stays readable while it is open.
    pub(super) fn delete(&self) -> Result<(), StoreError> {
        fs::remove_file(&self.path).map_err(|error| disk_error(&self.path, &error))
    }

    pub(super) fn bytes(&self) -> u64 {
        (self.sectors * SECTOR_BYTES) as u64
    }

    /// Overwrites sectors from a position on, and syncs them.
    pub(super) fn write(&self, position: usize, sectors: &[u8]) -> Result<(), StoreError> {
        let written = self.file.write_all_at(sectors, (position * SECTOR_BYTES) as u64);
        written.and_then(|()| self.file.sync_data()).map_err(|error| disk_error(&self.path, &error))
    }

    /// Reads `count` sectors from a position on, without verifying them.
    pub(super) fn read_sectors(&self, position: usize, count: usize) -> Result<Vec<u8>, StoreError> {
        let mut sectors = vec![0; count * SECTOR_BYTES];
        let read = self.file.read_exact_at(&mut sectors, (position * SECTOR_BYTES) as u64);
        read.map(|()| sectors).map_err(|error| disk_error(&self.path, &error))
    }

    /// Reads and verifies a value. Records before `first_record` are from an earlier use of the file.
    pub(super) fn read_value(&self, extent: Extent, first_record: u64) -> Result<Vec<u8>, StoreError> {
        let (offset, bytes) = (extent.offset as usize, extent.bytes as usize);
        let (first, mut skip) = (offset / PAYLOAD_BYTES, offset % PAYLOAD_BYTES);
        let sectors = self.read_sectors(first, (skip + bytes).div_ceil(PAYLOAD_BYTES))?;
        let mut value = Vec::with_capacity(sectors.len());
        for (position, sector) in (first..).zip(sectors.as_chunks().0) {
            match Sector::parse(position, sector) {
                Sector::Part { record, payload, .. } if record >= first_record => {
                    value.extend_from_slice(payload.split_at(std::mem::take(&mut skip)).1);
                }
                Sector::Part { .. } | Sector::Blank => return Err(self.damaged(position, "a synced record is missing")),
                Sector::Damaged => return Err(self.damaged(position, "checksum mismatch")),
            }
        }
        value.truncate(bytes);
        Ok(value)
    }

    pub(super) fn damaged(&self, position: usize, what: &str) -> StoreError {
        StoreError::Damaged(format!("{} at byte {}: {what}", self.path.display(), position * SECTOR_BYTES))
    }
}
