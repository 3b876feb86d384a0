//! The old entries of one group that a member still lacks, outside the segments. Every start reads all segments, and their
//! index is in memory. An archive costs neither, however large it is: each file has its own index, and its name says
//! which entries it has.
//!
//! | part of the file `FIRST-END.v1` | content, big endian |
//! |---|---|
//! | for each entry, 12 bytes | its offset (4), its length (4), its CRC-32C continued from the low half of its index (4) |
//! | the rest | the entries |
//!
//! The state includes all these entries, so the loss of an archive only costs a snapshot. Callers change an archive one
//! at a time. Functions that return a `Result` block.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Mutex;

use bytes::{Buf as _, BufMut as _};

use super::lock;
use crate::base::limits;
use crate::storage::store::StoreError;
use crate::storage::store::snapshot_dirs::{disk_error, remove_dir};

const SUFFIX: &str = ".v1";
const ROW_BYTES: usize = 12;

/// The archive of one group.
pub(crate) struct LogArchive {
    directory: PathBuf,
    /// In ascending order. Never locked during I/O.
    files: Mutex<VecDeque<ArchiveFile>>,
}

#[derive(Clone)]
struct ArchiveFile {
    indexes: Range<u64>,
    bytes: u64,
}

impl LogArchive {
    /// Opens an archive whose log continues with the entry `end`. Deletes all files that do not lead there without a gap.
    pub(in crate::storage::store) fn open(directory: PathBuf, mut end: u64) -> Result<Self, StoreError> {
        let mut files = VecDeque::new();
        let mut list = || -> io::Result<()> {
            let mut found = fs::read_dir(&directory)?.collect::<io::Result<Vec<_>>>()?;
            found.sort_by_cached_key(fs::DirEntry::file_name);
            for entry in found.iter().rev() {
                match entry.file_name().to_str().and_then(parse_name).filter(|indexes| indexes.end == end) {
                    Some(indexes) => {
                        end = indexes.start;
                        files.push_front(ArchiveFile { indexes, bytes: entry.metadata()?.len() });
                    }
                    None => fs::remove_file(entry.path())?,
                }
            }
            Ok(())
        };
        if directory.exists() {
            list().map_err(|error| disk_error(&directory, &error))?;
        }
        Ok(Self { directory, files: Mutex::new(files) })
    }

    /// The indexes of its entries. `None` if it is empty.
    #[must_use]
    pub(crate) fn indexes(&self) -> Option<Range<u64>> {
        let files = lock(&self.files);
        Some(files.front()?.indexes.start..files.back()?.indexes.end)
    }

    /// The size of its files.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.files).iter().map(|file| file.bytes).sum()
    }

    /// The last entry that has to be deleted so that at most `keep` bytes remain.
    #[must_use]
    pub(crate) fn last_beyond(&self, keep: u64) -> Option<u64> {
        let mut bytes = 0;
        lock(&self.files).iter().rev().find_map(|file| {
            bytes += file.bytes;
            (bytes > keep).then(|| file.indexes.end - 1)
        })
    }

    /// The entries that share a file with this one, and so can only be deleted together with it.
    #[must_use]
    pub(crate) fn neighbours(&self, index: u64) -> Option<Range<u64>> {
        self.file_of(index).map(|file| file.indexes)
    }

    /// Adds consecutive entries as one file, and syncs its content. If a power cut takes its name, the next start finds
    /// a gap.
    ///
    /// # Errors
    /// If the disk fails or is full.
    pub(crate) fn append(&self, first: u64, entries: &[Vec<u8>]) -> Result<(), StoreError> {
        let (mut content, mut offset) = (Vec::new(), entries.len() * ROW_BYTES);
        for (index, entry) in (first..).zip(entries) {
            content.put_u32(offset as u32);
            content.put_u32(entry.len() as u32);
            content.put_u32(checksum(index, entry));
            offset += entry.len();
        }
        entries.iter().for_each(|entry| content.extend_from_slice(entry));
        let added = ArchiveFile { indexes: first..first + entries.len() as u64, bytes: content.len() as u64 };
        let path = self.path_of(&added);
        let write = || {
            fs::create_dir_all(&self.directory)?;
            let mut file = File::create(&path)?;
            let mut steps = content.chunks(limits::SNAPSHOT_STEP_BYTES as usize);
            steps.try_for_each(|step| file.write_all(step).and_then(|()| file.sync_data()))
        };
        write().map_err(|error| {
            // If this fails too, the next start deletes the file.
            let _ = fs::remove_file(&path);
            disk_error(&path, &error)
        })?;
        lock(&self.files).push_back(added);
        Ok(())
    }

    /// The first entries of a range, as far as they are in one file, each with its index. Empty if the archive lacks the
    /// first one.
    ///
    /// # Errors
    /// If the disk fails or the file is damaged. It is then deleted, so that the next start does without it.
    pub(crate) fn entries(&self, range: Range<u64>) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        let Some(listed) = self.file_of(range.start) else { return Ok(Vec::new()) };
        let path = self.path_of(&listed);
        let file = File::open(&path).map_err(|error| disk_error(&path, &error))?;
        let read = |index| Ok((index, listed.read(&file, index)?));
        (range.start..range.end.min(listed.indexes.end)).map(read).collect::<io::Result<_>>().map_err(|error| {
            let _ = fs::remove_file(&path);
            StoreError::Damaged(format!("{}: {error}: restart the node, which does not need this file", path.display()))
        })
    }

    /// Deletes the files that have no entry after `index`.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn delete_through(&self, index: u64) -> Result<(), StoreError> {
        let oldest = || lock(&self.files).front().filter(|file| file.indexes.end - 1 <= index).cloned();
        while let Some(file) = oldest() {
            let path = self.path_of(&file);
            if path.exists() {
                fs::remove_file(&path).map_err(|error| disk_error(&path, &error))?;
            }
            lock(&self.files).pop_front();
        }
        if self.indexes().is_none() { remove_dir(&self.directory) } else { Ok(()) }
    }

    fn file_of(&self, index: u64) -> Option<ArchiveFile> {
        let files = lock(&self.files);
        let next = files.get(files.partition_point(|file| file.indexes.end <= index));
        next.filter(|file| file.indexes.contains(&index)).cloned()
    }

    fn path_of(&self, file: &ArchiveFile) -> PathBuf {
        self.directory.join(name_of(&file.indexes))
    }
}

impl ArchiveFile {
    fn read(&self, file: &File, index: u64) -> io::Result<Vec<u8>> {
        let mut row = [0; ROW_BYTES];
        file.read_exact_at(&mut row, (index - self.indexes.start).saturating_mul(ROW_BYTES as u64))?;
        let mut row = row.as_slice();
        let (offset, bytes, expected) = (u64::from(row.get_u32()), u64::from(row.get_u32()), row.get_u32());
        let mut entry = vec![0; bytes.min(self.bytes) as usize];
        file.read_exact_at(&mut entry, offset)?;
        if checksum(index, &entry) == expected { Ok(entry) } else { Err(io::Error::other("checksum mismatch")) }
    }
}

fn checksum(index: u64, entry: &[u8]) -> u32 {
    crc32c::crc32c_append(index as u32, entry)
}

fn name_of(indexes: &Range<u64>) -> String {
    format!("{:020}-{:020}{SUFFIX}", indexes.start, indexes.end)
}

fn parse_name(name: &str) -> Option<Range<u64>> {
    let (first, end) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let indexes: Range<u64> = first.parse().ok()?..end.parse().ok()?;
    (!indexes.is_empty() && name_of(&indexes) == name).then_some(indexes)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn entry(index: u64) -> Vec<u8> {
        vec![index as u8; 8]
    }

    /// An archive with a file of three entries, 60 bytes, from each of these indexes on.
    fn archive(firsts: &[u64]) -> (LogArchive, TempDir) {
        let directory = TempDir::new().unwrap();
        let archive = LogArchive::open(directory.path().join("log"), 0).unwrap();
        for &first in firsts {
            archive.append(first, &[first, first + 1, first + 2].map(entry)).unwrap();
        }
        (archive, directory)
    }

    #[test]
    fn a_start_keeps_only_the_files_that_lead_to_the_log() {
        for (end, kept, files) in [(16, Some(7..16), 3), (13, Some(7..13), 2), (14, None, 0), (99, None, 0)] {
            let (written, _directory) = archive(&[1, 7, 10, 13]);
            let opened = LogArchive::open(written.directory, end).unwrap();
            assert_eq!((opened.indexes(), fs::read_dir(&opened.directory).unwrap().count()), (kept, files));
        }
    }

    #[test]
    fn entries_are_read_and_deleted_by_the_file() {
        let (archive, _directory) = archive(&[1, 4, 7]);
        assert_eq!(archive.entries(5..9).unwrap(), [5, 6].map(|index| (index, entry(index))));
        assert_eq!([180, 179, 60, 0].map(|keep| archive.last_beyond(keep)), [None, Some(3), Some(6), Some(9)]);
        archive.delete_through(5).unwrap();
        assert_eq!((archive.indexes(), archive.bytes()), (Some(4..10), 120));
        assert_eq!(archive.entries(3..9).unwrap(), []);
        archive.delete_through(9).unwrap();
        assert!(!archive.directory.exists());
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_detected() {
        let (archive, _directory) = archive(&[1]);
        let path = archive.directory.join(name_of(&(1..4)));
        let good = fs::read(&path).unwrap();
        for bit in 0..8 * good.len() {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for damaged in [&flipped, &good[..bit / 8]] {
                fs::write(&path, damaged).unwrap();
                assert!(matches!(archive.entries(1..4), Err(StoreError::Damaged(_))) && !path.exists(), "bit {bit}");
            }
        }
    }
}
