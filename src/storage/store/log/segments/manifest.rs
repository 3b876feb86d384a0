//! The list of segments, by which a missing or cut one is detected. A segment is listed before its first record is
//! written, and until none of its values is live.
//!
//! Bytes, big endian: the format (1), the first record (8), the end of the records (8), for each segment its number (8)
//! and its sectors (4), and the CRC-32C of all that (4).

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};

use super::file::{open_error, sync_directory};
use crate::storage::store::StoreError;
use crate::storage::store::snapshot_dirs::disk_error;

pub(super) const FILE: &str = "manifest";
const FORMAT: u8 = 1;
/// Enough for a million segments.
const MAX_BYTES: u64 = 12 * 1024 * 1024;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    /// The records that the segments had when this was written. Later ones may follow.
    pub(super) records: Range<u64>,
    /// The number and the sectors of each segment, ascending.
    pub(super) segments: Vec<(NonZeroU64, usize)>,
}

impl Manifest {
    pub(super) fn read(directory: &Path) -> Result<Self, StoreError> {
        let (path, mut bytes) = (directory.join(FILE), Vec::new());
        let read = File::open(&path).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes));
        read.map_err(|error| open_error(&path, &error))?;
        let damaged = || StoreError::Damaged(format!("{} has a wrong checksum or an unknown format", path.display()));
        Self::decode(&bytes).ok_or_else(damaged)
    }

    /// Replaces the file atomically, and syncs it.
    pub(super) fn write(&self, directory: &Path) -> Result<(), StoreError> {
        let (path, fresh) = (directory.join(FILE), directory.join("manifest.new"));
        let replace = || {
            let mut file = File::create(&fresh)?;
            file.write_all(&self.encode())?;
            file.sync_all()?;
            fs::rename(&fresh, &path)
        };
        replace().map_err(|error| disk_error(&path, &error))?;
        sync_directory(directory)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        bytes.put_u64(self.records.start);
        bytes.put_u64(self.records.end);
        for (number, sectors) in &self.segments {
            bytes.put_u64(number.get());
            bytes.put_u32(*sectors as u32);
        }
        bytes.put_u32(crc32c::crc32c(&bytes));
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut rest, sum) = bytes.split_last_chunk()?;
        if crc32c::crc32c(rest) != u32::from_be_bytes(*sum) || rest.try_get_u8().ok()? != FORMAT {
            return None;
        }
        let records = rest.try_get_u64().ok()?..rest.try_get_u64().ok()?;
        let mut segments = Vec::new();
        while !rest.is_empty() {
            segments.push((NonZeroU64::new(rest.try_get_u64().ok()?)?, rest.try_get_u32().ok()? as usize));
        }
        Some(Self { records, segments })
    }
}
