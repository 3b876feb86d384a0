//! Reads all segments at a start: builds the index, finds the end of the log, and refuses everything that an interrupted
//! write does not explain.
//!
//! *What is not damage.* Any subset of the sectors of one record after the last complete one. It was never acknowledged,
//! because a record is synced before the next one is written.
//!
//! *What is repaired.* Damage that no acknowledged record can have been under: any after an unused sector, since a
//! record has no gaps, and one changed byte in that sector itself.
//!
//! *What is detected.* Any flipped bit of a record, also of the last; a sector that is zeroes, or at another position; a
//! missing record or sector before a later record; a segment that is missing, cut or extended; a missing manifest.
//!
//! *What cannot be detected.* A disk that returns the previous content of the last records although it reported them as
//! synced, if the manifest is older than they are. It is written at a clean shutdown and with every new segment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::file::{EXTENSION, Segment, sync_directory};
use super::index::Index;
use super::manifest::Manifest;
use super::record::{self, BLANK, PAYLOAD_BYTES, SECTOR_BYTES, Sector};
use super::{Contents, ListedSegment, Writer};
use crate::storage::store::StoreError;
use crate::storage::store::snapshot_dirs::disk_error;

/// Sectors that are read at a time.
const READ_SECTORS: usize = 512;

/// Recovers the log in a directory. Changes no file if the log is damaged.
pub(super) fn recover(directory: &Path) -> Result<(Contents, Writer), StoreError> {
    let manifest = Manifest::read(directory)?;
    let damaged = |what: String| StoreError::Damaged(format!("the log in {} {what}", directory.display()));
    let (mut index, mut segments, mut next_record) = (Index::default(), BTreeMap::new(), manifest.records.start);
    let (mut last, mut torn, mut repairs) = (None, None, Vec::new());
    for (number, sectors) in manifest.segments {
        let file = Arc::new(Segment::open(directory, number, sectors)?);
        let scan = scan_segment(&file, next_record, &mut index)?;
        if torn.is_some() && (scan.next_record > next_record || scan.is_torn()) {
            return Err(damaged(format!("continues after the incomplete record {next_record}")));
        }
        if scan.is_torn() {
            torn = Some((Arc::clone(&file), scan.last_record.end..scan.written_end));
        }
        if scan.damaged_end > 0 {
            repairs.push((Arc::clone(&file), scan.last_record.end..scan.damaged_end));
        }
        if last.is_none() || scan.next_record > next_record {
            last = Some((Arc::clone(&file), scan.last_record));
        }
        next_record = scan.next_record;
        segments.insert(number, ListedSegment { file, records_end: next_record });
    }
    let (segment, last_record) = last.ok_or_else(|| damaged("has no segment".to_owned()))?;
    if next_record < manifest.records.end {
        return Err(damaged(format!("lacks the synced records {next_record} to {}", manifest.records.end - 1)));
    }
    let contents = Contents { index, segments, active: segment.number, records: manifest.records.start..next_record };
    delete_unlisted(directory, &contents)?;
    // The last record may be only in the page cache. If its sync failed, another sync alone would not write it.
    segment.write(last_record.start, &segment.read_sectors(last_record.start, last_record.len())?)?;
    if let Some((file, sectors)) = torn {
        tracing::info!(record = next_record, "an incomplete write at the end of the log is dropped");
        // The next record gets the same number, and must not be completed by these sectors.
        file.write(sectors.start, &vec![BLANK; sectors.len() * SECTOR_BYTES])?;
    }
    for (file, sectors) in repairs {
        tracing::warn!(file = %file.path.display(), "an unused part of the log was damaged, and is rewritten: check the disk");
        file.write(sectors.start, &vec![BLANK; sectors.len() * SECTOR_BYTES])?;
    }
    Ok((contents, Writer { segment, position: last_record.end, buffer: Vec::new(), failure: None }))
}

fn scan_segment(file: &Segment, next_record: u64, index: &mut Index) -> Result<SegmentScan, StoreError> {
    let mut scan = SegmentScan::new(file.number, next_record);
    for first in (0..file.sectors).step_by(READ_SECTORS) {
        let sectors = file.read_sectors(first, READ_SECTORS.min(file.sectors - first))?;
        for (position, sector) in (first..).zip(sectors.as_chunks().0) {
            scan.add(position, sector, index).map_err(|what| file.damaged(position, &what))?;
        }
    }
    Ok(scan)
}

/// Deletes spare segments, and one that was being prepared.
fn delete_unlisted(directory: &Path, contents: &Contents) -> Result<(), StoreError> {
    let listed: BTreeSet<&Path> = contents.segments.values().map(|segment| segment.file.path.as_path()).collect();
    let mut unlisted = Vec::new();
    for entry in fs::read_dir(directory).map_err(|error| disk_error(directory, &error))? {
        let path = entry.map_err(|error| disk_error(directory, &error))?.path();
        if path.extension() != Some(EXTENSION.as_ref()) || listed.contains(path.as_path()) {
            continue;
        }
        let mut first = [0; SECTOR_BYTES];
        if File::open(&path).and_then(|mut file| file.read_exact(&mut first)).is_ok()
            && matches!(Sector::parse(0, &first), Sector::Part { record, .. } if record >= contents.records.end)
        {
            return Err(StoreError::Damaged(format!("{} is newer than the manifest beside it", path.display())));
        }
        unlisted.push(path);
    }
    // The previous process may have ended before its last manifest was durable.
    sync_directory(directory)?;
    unlisted.iter().try_for_each(|path| fs::remove_file(path).map_err(|error| disk_error(path, &error)))
}

/// The state that is carried from sector to sector.
struct SegmentScan {
    segment: NonZeroU64,
    next_record: u64,
    /// The positions of the last complete record.
    last_record: Range<usize>,
    /// The position after the last sector that is not blank or from an earlier use.
    written_end: usize,
    /// The position after the last sector that is damaged and has no record.
    damaged_end: usize,
    /// The payload of the next record, up to its first missing sector.
    payload: Vec<u8>,
}

impl SegmentScan {
    fn new(segment: NonZeroU64, next_record: u64) -> Self {
        Self { segment, next_record, last_record: 0..0, written_end: 0, damaged_end: 0, payload: Vec::new() }
    }

    fn is_torn(&self) -> bool {
        self.written_end > self.last_record.end
    }

    /// Takes the next sector, and applies the record that it completes. An error describes damage.
    fn add(&mut self, position: usize, sector: &[u8; SECTOR_BYTES], index: &mut Index) -> Result<(), String> {
        let (expected, first) = (self.next_record, self.last_record.end);
        let is_next = position == first + self.payload.len() / PAYLOAD_BYTES;
        let (record_bytes, payload) = match Sector::parse(position, sector) {
            Sector::Damaged if is_next && !was_unused(position, sector, expected) => {
                return Err("checksum mismatch".to_owned());
            }
            Sector::Damaged => {
                self.damaged_end = position + 1;
                return Ok(());
            }
            Sector::Part { record, .. } if record > expected => {
                return Err(format!("record {record} exists, but record {expected} is missing or incomplete"));
            }
            Sector::Part { record, record_bytes, payload } if record == expected => (record_bytes, payload),
            Sector::Part { .. } | Sector::Blank => return Ok(()),
        };
        self.written_end = position + 1;
        if !is_next {
            return Ok(());
        }
        self.payload.extend_from_slice(payload);
        if let Some(complete) = self.payload.get(..record_bytes) {
            let changes =
                record::decode(first, complete).ok_or_else(|| format!("record {expected} does not decode"))?;
            index.apply(self.segment, changes);
            self.payload.clear();
            (self.next_record, self.last_record) = (expected + 1, first..position + 1);
        }
        Ok(())
    }
}

/// Whether a damaged sector is, except for one byte, blank or from before the record `expected`.
fn was_unused(position: usize, sector: &[u8; SECTOR_BYTES], expected: u64) -> bool {
    let is_used = |was| matches!(Sector::parse(position, was), Sector::Part { record, .. } if record >= expected);
    let corrections = record::corrections(position, sector);
    !corrections.is_empty() && !corrections.iter().any(is_used)
}

/// For fuzzing: reads any bytes as a segment and as a manifest, with correct checksums. Returns the number of records.
///
/// # Panics
/// If a value is outside the complete records, or a manifest is encoded differently than it was read.
#[doc(hidden)]
#[must_use]
pub fn fuzz_log_segment(bytes: &[u8]) -> u64 {
    let summed = [bytes, &crc32c::crc32c(bytes).to_be_bytes()].concat();
    assert!(Manifest::decode(&summed).is_none_or(|manifest| manifest.encode() == summed));
    let mut sectors = bytes.to_vec();
    sectors.resize(bytes.len().next_multiple_of(SECTOR_BYTES), 0);
    record::set_checksums(0, &mut sectors);
    let (mut scan, mut index) = (SegmentScan::new(NonZeroU64::MIN, 1), Index::default());
    // Damage is a valid result.
    let _ = (0..).zip(sectors.as_chunks().0).try_for_each(|(position, sector)| scan.add(position, sector, &mut index));
    for (_, location) in index.group_ids().into_iter().flat_map(|group| index.group(group).values()) {
        assert!((location.extent.offset + location.extent.bytes) as usize <= scan.last_record.end * PAYLOAD_BYTES);
    }
    scan.next_record - 1
}
