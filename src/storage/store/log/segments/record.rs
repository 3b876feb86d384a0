//! The bytes of a segment. A batch is one *record*, which fills whole *sectors*.
//!
//! | bytes of a sector | content, big endian |
//! |---|---|
//! | 4 | CRC-32C of the rest of the sector, continued from the sector's position in its file |
//! | 8 | number of the record; they count from 1 through all segments |
//! | 4 | length of the record's payload |
//! | 496 | the next part of the payload, then zeroes |
//!
//! A disk writes a sector completely or not at all. So after a crash each one is valid, with old or new content, and an
//! invalid one is damage. Bytes of users are never at the place of a header.
//!
//! The payload is a sequence of changes: kind (1 byte), group (2), index (8), length of the value (4), value.

use bytes::{Buf as _, BufMut as _};

use crate::base::ids::GroupId;
use crate::storage::store::log::batch::{Change, LogBatch, Slot};

pub(super) const SECTOR_BYTES: usize = 512;
const SECTOR_HEADER_BYTES: usize = 16;
pub(super) const PAYLOAD_BYTES: usize = SECTOR_BYTES - SECTOR_HEADER_BYTES;
pub(super) const CHANGE_HEADER_BYTES: usize = 15;
/// Every byte of a sector without a record. Not 0 or 255, which devices and file systems return for lost data.
pub(super) const BLANK: u8 = 0xa5;
/// The polynomial of CRC-32C, with its bits reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const PURGED: u8 = 3;
const DELETE_FROM: u8 = 4;
const DELETE_THROUGH: u8 = 5;

/// The content of a sector.
pub(super) enum Sector<'a> {
    Blank,
    Part { record: u64, record_bytes: usize, payload: &'a [u8] },
    Damaged,
}

/// Where a value is in a segment. Offsets count only the payload of sectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

/// The changes of a record, with the places of their values.
pub(super) type StoredChanges = Vec<(GroupId, Change<Extent>)>;

impl<'a> Sector<'a> {
    /// Verifies the sector at a position of its file.
    pub(super) fn parse(position: usize, sector: &'a [u8; SECTOR_BYTES]) -> Self {
        if *sector == [BLANK; SECTOR_BYTES] {
            return Self::Blank;
        }
        let mut rest = sector.as_slice();
        if rest.get_u32() != checksum(position, rest) {
            return Self::Damaged;
        }
        Self::Part { record: rest.get_u64(), record_bytes: rest.get_u32() as usize, payload: rest }
    }
}

fn checksum(position: usize, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(position as u32, bytes)
}

/// What a damaged sector was, if a single byte has changed: every valid sector that differs from it in one byte.
pub(super) fn corrections(position: usize, sector: &[u8; SECTOR_BYTES]) -> Vec<[u8; SECTOR_BYTES]> {
    let mut rest = sector.as_slice();
    let syndrome = rest.get_u32() ^ checksum(position, rest);
    let in_checksum = syndrome.to_be_bytes().into_iter().enumerate();
    // A CRC is linear: run backwards from the syndrome, it has only the changed bits left when it reaches their byte.
    let in_rest = (size_of::<u32>()..SECTOR_BYTES).rev().scan(syndrome, |crc, offset| {
        *crc = (0..8).fold(*crc, |crc, _| if crc >> 31 == 1 { ((crc ^ POLYNOMIAL) << 1) | 1 } else { crc << 1 });
        Some(u8::try_from(*crc).ok().map(|bits| (offset, bits)))
    });
    let in_blank = sector.iter().map(|byte| byte ^ BLANK).enumerate().find(|(_, bits)| *bits != 0);
    let flip = |(offset, bits): (usize, u8)| {
        let mut other = *sector;
        *other.get_mut(offset)? ^= bits;
        (!matches!(Sector::parse(position, &other), Sector::Damaged)).then_some(other)
    };
    in_checksum.chain(in_rest.flatten()).chain(in_blank).filter_map(flip).collect()
}

/// Sets the checksums of sectors that begin at a position of their file.
pub(super) fn set_checksums(first: usize, sectors: &mut [u8]) {
    for (position, sector) in (first..).zip(sectors.as_chunks_mut::<SECTOR_BYTES>().0) {
        let (mut sum, rest) = sector.split_at_mut(size_of::<u32>());
        sum.put_u32(checksum(position, rest));
    }
}

/// The length of a batch's payload.
pub(super) fn payload_bytes(batch: &LogBatch) -> usize {
    let values = batch.changes.iter().map(|(_, change)| match change {
        Change::Put(_, value) => value.len(),
        Change::DeleteFrom(_) | Change::DeleteThrough(_) => 0,
    });
    values.map(|bytes| CHANGE_HEADER_BYTES + bytes).sum()
}

/// Replaces `sectors` with a record that begins at the position `first`. It has to end within 4 GiB of its file.
pub(super) fn encode(batch: &LogBatch, record: u64, first: usize, sectors: &mut Vec<u8>) -> StoredChanges {
    let record_bytes = payload_bytes(batch) as u32;
    sectors.clear();
    let mut append = |mut bytes: &[u8]| {
        while !bytes.is_empty() {
            if sectors.len().is_multiple_of(SECTOR_BYTES) {
                sectors.put_u32(0);
                sectors.put_u64(record);
                sectors.put_u32(record_bytes);
            }
            let (part, rest) = bytes.split_at(bytes.len().min(SECTOR_BYTES - sectors.len() % SECTOR_BYTES));
            sectors.extend_from_slice(part);
            bytes = rest;
        }
    };
    let mut offset = first * PAYLOAD_BYTES;
    let mut changes = Vec::with_capacity(batch.changes.len());
    for (group, change) in &batch.changes {
        let (kind, index, value): (u8, u64, &[u8]) = match change {
            Change::Put(Slot::Entry(index), value) => (ENTRY, *index, value),
            Change::Put(Slot::Vote, value) => (VOTE, 0, value),
            Change::Put(Slot::Purged, value) => (PURGED, 0, value),
            Change::DeleteFrom(index) => (DELETE_FROM, *index, &[]),
            Change::DeleteThrough(index) => (DELETE_THROUGH, *index, &[]),
        };
        let extent = Extent { offset: (offset + CHANGE_HEADER_BYTES) as u32, bytes: value.len() as u32 };
        append(&[kind]);
        append(&group.0.to_be_bytes());
        append(&index.to_be_bytes());
        append(&extent.bytes.to_be_bytes());
        append(value);
        offset += CHANGE_HEADER_BYTES + value.len();
        changes.extend(stored_change(kind, index, extent).map(|change| (*group, change)));
    }
    sectors.resize(sectors.len().next_multiple_of(SECTOR_BYTES), 0);
    set_checksums(first, sectors);
    changes
}

/// Parses the payload of a record that begins at the position `first`. `None` if it is malformed.
pub(super) fn decode(first: usize, payload: &[u8]) -> Option<StoredChanges> {
    let (mut rest, mut changes) = (payload, Vec::new());
    while !rest.is_empty() {
        let (mut header, after) = rest.split_at_checked(CHANGE_HEADER_BYTES)?;
        let (kind, group, index, bytes) = (header.get_u8(), header.get_u16(), header.get_u64(), header.get_u32());
        let offset = u32::try_from(first * PAYLOAD_BYTES + payload.len() - after.len()).ok()?;
        changes.push((GroupId(group), stored_change(kind, index, Extent { offset, bytes })?));
        rest = after.get(bytes as usize..)?;
    }
    Some(changes)
}

fn stored_change(kind: u8, index: u64, value: Extent) -> Option<Change<Extent>> {
    match kind {
        ENTRY => Some(Change::Put(Slot::Entry(index), value)),
        VOTE => Some(Change::Put(Slot::Vote, value)),
        PURGED => Some(Change::Put(Slot::Purged, value)),
        DELETE_FROM => Some(Change::DeleteFrom(index)),
        DELETE_THROUGH => Some(Change::DeleteThrough(index)),
        _ => None,
    }
}
