//! Checks RocksDB's write-ahead logs and its MANIFEST, which have the same format, before RocksDB opens them.
//!
//! RocksDB takes a record that extends past the end of its file for one that was being written when the process died,
//! and drops it. Damage to the header of a *synced* record can look the same: a length that is too large, a type that
//! belongs to recycled files (such records end the file, are skipped, or are read in an endless loop), a type and a
//! length of zero. Acknowledged records would be lost without an error; with a damaged MANIFEST, every table. This
//! module reads the same headers, with one block in memory at a time, and refuses everything that an incomplete write
//! does not explain.
//!
//! *What is detected.* Any flipped bit and any damaged field of a complete record: checksums cover type and payload; a
//! record must fit into its block, and a continued one must fill it; fragments must follow each other as first, middle,
//! last; a record that extends past the end of its file must not be complete with a shorter length, and the bytes after
//! its header must not be complete records up to the end; zeroes must continue to the end. Also a missing `CURRENT`
//! beside tables or logs: RocksDB would create a new database and delete them.
//!
//! *What is not damage.* A file that ends inside a record or between two fragments: that write was never acknowledged.
//! Zeroes after the last record: a file system may leave them in preallocated space. Bytes at the end of a block that
//! are too few for a header: they are never read.
//!
//! *What cannot be detected*, except after a clean shutdown (`clean_shutdown`). A file that was cut, or is zeroes from
//! a record's border on: nothing in it shows that there was more. (The MANIFEST has the sizes of closed logs, and
//! RocksDB refuses shorter ones; there is no such entry for the current log, nor for the MANIFEST itself.) A last
//! record whose length and payload are both damaged looks cut, and so does an earlier one if everything after it is
//! damaged too. A missing log and an old copy of the directory are not detected here. Conversely, a cut record whose
//! payload happens to end in complete records of this format is reported as damaged: refusing is the safe side.
//!
//! Deliberately absent: the content of records, and all other files. Tables and blob files have checksums that RocksDB
//! verifies when it reads them, and it refuses a `CURRENT` that is malformed or names a missing file.
//!
//! Format: <https://github.com/facebook/rocksdb/wiki/Write-Ahead-Log-File-Format>.

#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crc32c::{crc32c, crc32c_append};

use super::StoreError;

/// Records never cross the border of a block: a longer one is split into fragments.
const BLOCK_BYTES: usize = 32 * 1024;
/// Masked CRC-32C of type and payload (4 bytes), length of the payload (2), type (1).
const HEADER_BYTES: usize = 7;
/// More than the length of `CURRENT`, which has the name of a MANIFEST and a line feed.
const MAX_CURRENT_BYTES: u64 = 64;

/// Checks the logs of the database in `directory`, which may not exist yet.
///
/// # Errors
/// [`StoreError::Damaged`] with file and offset for damage that an incomplete write does not explain;
/// [`StoreError::Disk`] if a file cannot be read.
pub(super) fn check(directory: &Path) -> Result<(), StoreError> {
    for path in checked_files(directory)? {
        let found = match File::open(&path) {
            Ok(file) => find_damage(file).map_err(|error| unreadable(&path, &error))?,
            // Another process has the database open and has deleted an obsolete log, or RocksDB will report the missing
            // file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(unreadable(&path, &error)),
        };
        if let Some(Damage { offset, what }) = found {
            return Err(StoreError::Damaged(format!("{} at byte {offset}: {what}", path.display())));
        }
    }
    Ok(())
}

/// The MANIFEST that `CURRENT` names, and the newest log: the files whose length is stored nowhere else.
pub(super) fn files_in_use(directory: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    let (logs, manifest): (Vec<PathBuf>, Vec<PathBuf>) = checked_files(directory)?.into_iter().partition(is_log);
    let number = |path: &PathBuf| path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
    Ok(logs.into_iter().max_by_key(number).into_iter().chain(manifest).collect())
}

/// The name of the current MANIFEST. RocksDB creates a new one whenever it opens the database.
pub(super) fn current_manifest(directory: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    let manifest = files_in_use(directory)?.into_iter().find(|path| path.extension().is_none());
    Ok(manifest.and_then(|path| Some(path.file_name()?.as_encoded_bytes().to_vec())))
}

/// All write-ahead logs and the MANIFEST that `CURRENT` names.
fn checked_files(directory: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| unreadable(directory, &error))?,
    };
    let mut logs = Vec::new();
    let mut has_tables = false;
    for entry in entries {
        let path = entry.map_err(|error| unreadable(directory, &error))?.path();
        let extension = path.extension().unwrap_or_default();
        has_tables |= extension == "sst" || extension == "blob";
        if extension == "log" {
            logs.push(path);
        }
    }
    logs.sort();
    let current = directory.join("CURRENT");
    let mut name = Vec::new();
    match File::open(&current).and_then(|file| file.take(MAX_CURRENT_BYTES).read_to_end(&mut name)) {
        Ok(_) => logs.extend(parse_current(&name).map(|name| directory.join(name))),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(unreadable(&current, &error)),
        // Only a MANIFEST: the creation of the database was interrupted.
        Err(_) if logs.is_empty() && !has_tables => {}
        Err(_) => {
            return Err(StoreError::Damaged(format!("{} is missing, but logs or tables exist", current.display())));
        }
    }
    Ok(logs)
}

/// Parses the name in `CURRENT`. RocksDB refuses a malformed one.
fn parse_current(current: &[u8]) -> Option<&str> {
    let name = std::str::from_utf8(current).ok()?.strip_suffix('\n')?;
    let number = name.strip_prefix("MANIFEST-")?;
    number.bytes().all(|byte| byte.is_ascii_digit()).then_some(name)
}

fn unreadable(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Disk(format!("{} cannot be read: {error}", path.display()))
}

/// The first damage in a file that an incomplete write does not explain.
#[derive(Debug, PartialEq, Eq)]
struct Damage {
    /// Offset of the record, in bytes.
    offset: u64,
    what: String,
}

/// Checks a file up to its end or to the first damage.
fn find_damage(mut file: impl Read) -> io::Result<Option<Damage>> {
    let mut walk = LogScanner::default();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    loop {
        block.clear();
        file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if let Err(damage) = walk.scan_block(&block) {
            return Ok(Some(damage));
        }
        if block.len() < BLOCK_BYTES {
            return Ok(None);
        }
    }
}

/// The state that is carried from block to block.
#[derive(Default)]
struct LogScanner {
    bytes: u64,
    /// Whether a record has begun and not ended.
    in_record: bool,
    /// Offset at which zeroes began. Only zeroes may follow.
    zeroes_from: Option<u64>,
}

impl LogScanner {
    /// Checks the next block. Only the last one of a file is shorter than [`BLOCK_BYTES`].
    fn scan_block(&mut self, block: &[u8]) -> Result<(), Damage> {
        let mut rest = block;
        while !rest.is_empty() {
            let passed = block.len() - rest.len();
            let Some(room) = (BLOCK_BYTES - passed).checked_sub(HEADER_BYTES) else { break };
            let offset = self.bytes + passed as u64;
            if rest.iter().all(|byte| *byte == 0) {
                self.zeroes_from.get_or_insert(offset);
                break;
            }
            if let Some(offset) = self.zeroes_from {
                return Err(Damage { offset, what: "zeroes followed by data".to_owned() });
            }
            rest = self.scan_record(rest, room).map_err(|what| Damage { offset, what })?;
        }
        self.bytes += block.len() as u64;
        Ok(())
    }

    /// Checks the record or fragment at the front. `room` is the space for its payload in the block, in bytes. Returns
    /// the bytes after it, none if the file ends inside it.
    fn scan_record<'a>(&mut self, bytes: &'a [u8], room: usize) -> Result<&'a [u8], String> {
        let Some((header, rest)) = Header::split(bytes) else { return Ok(&[]) };
        let (kind, length) = (header.kind, header.length);
        let Some((begins, ends)) = header.fragment_position() else {
            return Err(format!("a record of unknown type {kind}"));
        };
        if length > room || (!ends && length < room) {
            return Err(format!("a record of {length} bytes and type {kind} where its block has {room}"));
        }
        match (begins, self.in_record) {
            (true, true) => return Err("a record begins inside one that has not ended".to_owned()),
            (false, false) => return Err("the continuation of a record that has not begun".to_owned()),
            (true, false) | (false, true) => {}
        }
        let Some((payload, rest)) = rest.split_at_checked(length) else {
            return match header.matches_shorter_payload(rest)
                || (0..rest.len()).any(|from| are_complete_records(rest, from))
            {
                true => Err(format!("a length of {length} bytes, which is past the end, but the record is complete")),
                false => Ok(&[]),
            };
        };
        let found = masked(crc32c_append(crc32c(&[kind]), payload));
        if found != header.checksum {
            return Err(format!("a record with checksum {:08x}, but its bytes have {found:08x}", header.checksum));
        }
        self.in_record = !ends;
        Ok(rest)
    }
}

struct Header {
    checksum: u32,
    length: usize,
    kind: u8,
}

impl Header {
    fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let [c0, c1, c2, c3, l0, l1, kind] = *header;
        let (checksum, length) = (u32::from_le_bytes([c0, c1, c2, c3]), u16::from_le_bytes([l0, l1]).into());
        Some((Self { checksum, length, kind }, rest))
    }

    /// Whether the record begins and whether it ends with this fragment. `None` for types that are not used here: those
    /// of recycled files, compressed logs, timestamps, and links between logs.
    fn fragment_position(&self) -> Option<(bool, bool)> {
        match self.kind {
            1 => Some((true, true)),
            2 => Some((true, false)),
            3 => Some((false, false)),
            4 => Some((false, true)),
            _ => None,
        }
    }

    /// Whether the checksum matches a shorter payload.
    fn matches_shorter_payload(&self, bytes: &[u8]) -> bool {
        let mut crc = crc32c(&[self.kind]);
        let mut is_whole = masked(crc) == self.checksum;
        for byte in bytes {
            crc = crc32c_append(crc, &[*byte]);
            is_whole |= masked(crc) == self.checksum;
        }
        is_whole
    }
}

/// Whether the bytes from `from` on are complete records up to the end.
fn are_complete_records(bytes: &[u8], from: usize) -> bool {
    let mut rest = bytes.get(from..).unwrap_or_default();
    while let Some((header, after)) = Header::split(rest) {
        let Some((payload, after)) = after.split_at_checked(header.length) else { return false };
        if header.fragment_position().is_none()
            || masked(crc32c_append(crc32c(&[header.kind]), payload)) != header.checksum
        {
            return false;
        }
        rest = after;
        if rest.is_empty() {
            return true;
        }
    }
    false
}

/// Masks a checksum as RocksDB does, so that the checksum of bytes that contain one is not weak.
fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}
