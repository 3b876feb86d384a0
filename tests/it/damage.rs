//! Damage to the files of a stopped node: which bytes are changed, and what a single copy can detect.
//!
//! A store with a single copy detects damage by checksums. There are three cases:
//!
//! * A changed byte in a synced record is damage, which the checksum shows.
//! * A truncated record at the very end of the write-ahead log is what a power cut leaves of a write that was never
//!   acknowledged. The store has to drop it without an error.
//! * If the end of the write-ahead log is cut off, with acknowledged records, the log looks as if it never had them. A
//!   single copy cannot detect that. The same holds for a record near the end whose *length* was changed so that it
//!   extends past the end: it looks like the second case. The store may then lose the latest acknowledged writes, and
//!   nothing else: no gap, no other bytes. (Replicas can detect it.)
//!
//! The last case exists only up to cluster version 10. Segments have fixed lengths, and a checksum in every sector.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rand::RngExt as _;

use crate::rng::SeededRng;

/// RocksDB's logs are divided into blocks of this many bytes. The header of a record never crosses a border.
const BLOCK: usize = 32 * 1024;
/// Size of a record's header in bytes: checksum (4), length (2), type (1).
const HEADER: usize = 7;

/// The unit in which a disk writes, in bytes.
pub(crate) const SECTOR: usize = 512;
/// A sector of a segment without a record.
pub(crate) const BLANK_SECTOR: [u8; SECTOR] = [0xa5; SECTOR];

/// A change of a file.
#[derive(Clone, Debug)]
pub(crate) enum Damage {
    /// Flips one bit.
    Flip { at: u64, bit: u8 },
    /// Truncates the file.
    Cut { to: u64 },
    /// Sets every byte of a sector.
    Fill { sector: usize, byte: u8 },
    /// Removes the file.
    Removed,
}

/// What a node may do when it starts on the damaged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowed {
    /// Only refuse to start.
    Refuse,
    /// Refuse to start, or answer everything as acknowledged.
    RefuseOrRight,
    /// As [`Allowed::RefuseOrRight`], or lose the latest writes.
    ForgetSuffix,
}

/// One damage to test.
#[derive(Clone, Debug)]
pub(crate) struct Trial {
    pub(crate) file: PathBuf,
    pub(crate) damage: Damage,
    pub(crate) allowed: Allowed,
}

/// A record or fragment in a log of RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) at: usize,
    /// Size of header and payload.
    pub(crate) bytes: usize,
}

impl Damage {
    /// Applies the damage.
    pub(crate) fn apply(&self, path: &Path) -> anyhow::Result<()> {
        match self {
            Self::Removed => std::fs::remove_file(path)?,
            Self::Cut { to } => OpenOptions::new().write(true).open(path)?.set_len(*to)?,
            Self::Fill { sector, byte } => {
                OpenOptions::new().write(true).open(path)?.write_all_at(&[*byte; SECTOR], (sector * SECTOR) as u64)?;
            }
            Self::Flip { at, bit } => {
                let file = OpenOptions::new().read(true).write(true).open(path)?;
                let mut byte = [0];
                file.read_exact_at(&mut byte, *at)?;
                file.write_all_at(&[byte[0] ^ (1 << bit)], *at)?;
            }
        }
        Ok(())
    }
}

/// Parses the records of a RocksDB log, up to its end.
pub(crate) fn records(log: &[u8]) -> Vec<Record> {
    let mut records = Vec::new();
    let mut at = 0;
    while let Some(header) = log.get(at..at + HEADER) {
        let left = BLOCK - at % BLOCK;
        let (length, kind) = match *header {
            [_, _, _, _, low, high, kind] => (usize::from(u16::from_le_bytes([low, high])), kind),
            _ => break,
        };
        if left < HEADER || (kind == 0 && length == 0) {
            at += left;
            continue;
        }
        let bytes = HEADER + recyclable(kind) + length;
        if bytes > left || at + bytes > log.len() {
            break;
        }
        records.push(Record { at, bytes });
        at += bytes;
        if BLOCK - at % BLOCK < HEADER {
            at += BLOCK - at % BLOCK;
        }
    }
    records
}

/// Additional header bytes of a record in a recycled log: the log's number.
fn recyclable(kind: u8) -> usize {
    if matches!(kind, 5..=8 | 11 | 131) { 4 } else { 0 }
}

/// Flips of random bits in a file.
pub(crate) fn flips(file: &Path, count: usize, random: &mut SeededRng) -> anyhow::Result<Vec<Trial>> {
    let length = std::fs::metadata(file)?.len();
    let flip =
        |random: &mut SeededRng| Damage::Flip { at: random.random_range(0..length), bit: random.random_range(0..8) };
    let trial = |damage| Trial { file: file.to_owned(), damage, allowed: Allowed::RefuseOrRight };
    Ok((0..if length > 0 { count } else { 0 }).map(|_| trial(flip(random))).collect())
}

/// Truncations at random offsets.
pub(crate) fn cuts(file: &Path, count: usize, random: &mut SeededRng) -> anyhow::Result<Vec<Trial>> {
    let length = std::fs::metadata(file)?.len();
    let trial = |to| Trial { file: file.to_owned(), damage: Damage::Cut { to }, allowed: Allowed::RefuseOrRight };
    Ok((0..if length > 0 { count } else { 0 }).map(|_| trial(random.random_range(0..length))).collect())
}

/// Truncations after each record of a file except the last.
pub(crate) fn cuts_at_borders(file: &Path) -> anyhow::Result<Vec<Trial>> {
    let mut records = records(&std::fs::read(file)?);
    records.pop();
    let trial = |record: Record| {
        let to = (record.at + record.bytes) as u64;
        Trial { file: file.to_owned(), damage: Damage::Cut { to }, allowed: Allowed::RefuseOrRight }
    };
    Ok(records.into_iter().map(trial).collect())
}

/// All damage that is tested on a segment of the log that was never recycled.
pub(crate) fn of_segment(file: &Path, random: &mut SeededRng) -> anyhow::Result<Vec<Trial>> {
    let used = std::fs::read(file)?.chunks(SECTOR).take_while(|sector| *sector != BLANK_SECTOR).count();
    let mut damages = vec![Damage::Removed, Damage::Cut { to: (used.saturating_sub(1) * SECTOR) as u64 }];
    if let Some(last) = used.checked_sub(1) {
        // The checksum, the number and the length of the last record, and any byte.
        let places =
            [0, 11, 14].map(|field| last * SECTOR + field).into_iter().chain([random.random_range(0..used * SECTOR)]);
        damages.extend(places.map(|at| Damage::Flip { at: at as u64, bit: random.random_range(0..8) }));
        damages.push(Damage::Fill { sector: last, byte: 0 });
    }
    Ok(damages.into_iter().map(|damage| Trial { file: file.to_owned(), damage, allowed: Allowed::Refuse }).collect())
}

/// If a changed length makes a record extend past the end of the log, it cannot be distinguished from a truncated one.
fn allowed_of_flip(log: &[u8], records: &[Record], at: usize, bit: u8) -> Allowed {
    let inside = records.iter().find(|record| record.at <= at && at < record.at + record.bytes);
    let Some(record) = inside else { return Allowed::RefuseOrRight };
    let shift = match at - record.at {
        4 => u32::from(bit),
        5 => 8 + u32::from(bit),
        _ => return Allowed::RefuseOrRight,
    };
    if (record.bytes ^ (1 << shift)) > 0 && reaches(log, record, shift) > log.len() {
        Allowed::ForgetSuffix
    } else {
        Allowed::RefuseOrRight
    }
}

/// Where a record ends if a bit of its length is flipped.
fn reaches(log: &[u8], record: &Record, shift: u32) -> usize {
    let length = match log.get(record.at + 4..record.at + 6) {
        Some([low, high]) => usize::from(u16::from_le_bytes([*low, *high])),
        Some(_) | None => 0,
    };
    record.at + record.bytes - length + (length ^ (1 << shift))
}

#[test]
fn records_of_a_log_are_found() {
    let record = |payload: usize, kind: u8| {
        let length = u16::try_from(payload).expect("a short record").to_le_bytes();
        let mut bytes = vec![1, 2, 3, 4, length[0], length[1], kind];
        bytes.extend(std::iter::repeat_n(9, payload));
        bytes
    };
    let mut log = record(10, 1);
    log.extend(record(BLOCK - 17 - 7 - 3, 1));
    log.extend([0; 3]);
    log.extend(record(20, 1));
    log.extend([1, 2, 3, 4, 50, 0, 1, 9]);
    let found = records(&log);
    let second = Record { at: 17, bytes: BLOCK - 17 - 3 };
    assert_eq!(found, [Record { at: 0, bytes: 17 }, second, Record { at: BLOCK, bytes: 27 }]);
    assert_eq!(allowed_of_flip(&log, &found, BLOCK + 5, 0), Allowed::ForgetSuffix, "256 bytes more are past the end");
    assert_eq!(allowed_of_flip(&log, &found, 5, 0), Allowed::RefuseOrRight, "256 bytes more are in the log");
    assert_eq!(allowed_of_flip(&log, &found, BLOCK + 6, 0), Allowed::RefuseOrRight, "a type is not a length");
}
