//! The newest rows of a group, in a hash table before RocksDB.
//!
//! A key is reserved and completed within milliseconds. Here its second record replaces the first, and its mark as held
//! disappears without a trace, so RocksDB gets only the final rows, in large sorted batches. The table also
//! remembers rows that RocksDB lacks, because a new key is looked up twice: before its proposal and when that is applied.
//!
//! All changes go to RocksDB in one atomic write, so RocksDB always has the state at some position of the log. What a
//! crash loses here is applied again from the log, like what it loses of RocksDB's memtable.

use std::hash::BuildHasher as _;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use hashbrown::HashTable;

use crate::base::hashing::KeyedHasher;

/// Rows by key.
#[derive(Default)]
pub(super) struct RecentRows {
    /// Keys and values, including replaced values. One allocation, which is used again after a write-back.
    bytes: Vec<u8>,
    rows: HashTable<Row>,
    hasher: KeyedHasher,
    /// How often the table was emptied.
    clears: u64,
    /// Whether a row was written since the last write-back began.
    is_changed: bool,
}

struct Row {
    hash: u64,
    key: Range<usize>,
    /// The first byte of the key, by which a scan skips the other kinds of rows without reading their keys.
    kind: u8,
    /// `None`: the row does not exist.
    value: Option<Range<usize>>,
    /// Whether RocksDB may have a row with this key, which a deletion has to remove.
    may_be_stored: bool,
}

/// A lookup that the table could not answer.
#[derive(Clone, Copy)]
pub(super) struct Miss {
    hash: u64,
    clears: u64,
}

fn slice<'a>(bytes: &'a [u8], range: &Range<usize>) -> &'a [u8] {
    bytes.get(range.clone()).expect("bytes are removed only together with all rows")
}

fn kind_of(key: &[u8]) -> u8 {
    key.first().copied().unwrap_or_default()
}

fn append(bytes: &mut Vec<u8>, more: &[u8]) -> Range<usize> {
    let start = bytes.len();
    bytes.extend_from_slice(more);
    start..bytes.len()
}

impl RecentRows {
    /// The value of a row, or `None` if the row does not exist.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<&[u8]>, Miss> {
        let hash = self.hasher.hash_one(key);
        let row = self.find(hash, key).ok_or(Miss { hash, clears: self.clears })?;
        Ok(row.value.as_ref().map(|value| slice(&self.bytes, value)))
    }

    /// Writes a row, or deletes it. `is_new`: the caller knows that it does not exist.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>, is_new: bool) {
        let (hash, value) = (self.hasher.hash_one(key), value.map(|value| append(&mut self.bytes, value)));
        self.is_changed = true;
        match self.rows.find_mut(hash, |row| slice(&self.bytes, &row.key) == key) {
            Some(row) => row.value = value,
            None => self.insert(hash, key, value, !is_new),
        }
    }

    /// Remembers that RocksDB lacked a row after `miss`, unless the row may have been written since.
    pub(super) fn set_absent(&mut self, key: &[u8], miss: Miss) {
        if miss.clears == self.clears && self.find(miss.hash, key).is_none() {
            self.insert(miss.hash, key, None, false);
        }
    }

    /// Notes that RocksDB is about to get the present rows.
    pub(super) fn begin_write_back(&mut self) {
        self.rows.iter_mut().for_each(|row| row.may_be_stored |= row.value.is_some());
        self.is_changed = false;
    }

    /// Removes the rows that RocksDB has now. If any was written meanwhile, all stay for the next write-back.
    pub(super) fn end_write_back(&mut self, kept_bytes: usize) {
        if !self.is_changed {
            self.clear(kept_bytes);
        }
    }

    /// The rows that differ from those of RocksDB, in any order.
    pub(super) fn changes(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.changes_of(0..=u8::MAX)
    }

    fn changes_of(&self, kinds: RangeInclusive<u8>) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let rows = self.rows.iter().filter(move |row| kinds.contains(&row.kind));
        let changed = rows.filter(|row| row.value.is_some() || row.may_be_stored);
        changed.map(|row| (slice(&self.bytes, &row.key), row.value.as_ref().map(|value| slice(&self.bytes, value))))
    }

    /// Copies the changes in a range, ordered by key, up to the `limit`th that has a value.
    pub(super) fn first_changes(&self, range: Range<&[u8]>, limit: usize) -> Vec<(Box<[u8]>, Option<Bytes>)> {
        let kinds = kind_of(range.start)..=kind_of(range.end);
        let mut changes: Vec<_> = self.changes_of(kinds).filter(|(key, _)| range.contains(key)).collect();
        changes.sort_unstable_by_key(|(key, _)| *key);
        let past_limit = changes.iter().enumerate().filter(|(_, (_, value))| value.is_some()).nth(limit);
        changes.truncate(past_limit.map_or(usize::MAX, |(at, _)| at));
        changes.into_iter().map(|(key, value)| (key.into(), value.map(Bytes::copy_from_slice))).collect()
    }

    /// The number of rows with a value.
    pub(super) fn count(&self) -> usize {
        self.rows.iter().filter(|row| row.value.is_some()).count()
    }

    /// Bytes of memory that the rows use.
    pub(super) fn size(&self) -> usize {
        self.bytes.len().saturating_add(self.rows.len().saturating_mul(size_of::<Row>()))
    }

    /// Removes all rows, and keeps memory for about `kept_bytes` of new ones.
    pub(super) fn clear(&mut self, kept_bytes: usize) {
        self.rows.clear();
        self.rows.shrink_to(kept_bytes / size_of::<Row>() / 2, |row| row.hash);
        self.bytes.clear();
        self.bytes.shrink_to(kept_bytes);
        self.clears = self.clears.wrapping_add(1);
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<&Row> {
        self.rows.find(hash, |row| slice(&self.bytes, &row.key) == key)
    }

    fn insert(&mut self, hash: u64, key: &[u8], value: Option<Range<usize>>, may_be_stored: bool) {
        let row = Row { hash, key: append(&mut self.bytes, key), kind: kind_of(key), value, may_be_stored };
        self.rows.insert_unique(hash, row, |row| row.hash);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_does_not_hide_a_row_that_was_written_meanwhile() {
        let mut rows = RecentRows::default();
        let miss = rows.get(b"a").unwrap_err();
        rows.set(b"a", Some(b"granted"), false);
        rows.set_absent(b"a", miss);
        assert_eq!(rows.get(b"a").ok(), Some(Some(&b"granted"[..])));
        rows.clear(0);
        rows.set_absent(b"a", miss);
        assert!(rows.get(b"a").is_err(), "RocksDB has it now");
    }

    #[test]
    fn a_deletion_during_a_write_back_is_not_lost() {
        let mut rows = RecentRows::default();
        rows.set(b"held", Some(b""), true);
        rows.begin_write_back();
        rows.set(b"held", None, false);
        rows.end_write_back(0);
        assert_eq!(rows.changes().collect::<Vec<_>>(), [(&b"held"[..], None)]);
    }

    #[test]
    fn only_a_row_that_may_be_stored_leaves_a_deletion() {
        let mut rows = RecentRows::default();
        rows.set(b"stored", None, false);
        for key in [&b"stored"[..], b"new"] {
            rows.set(key, Some(b""), true);
            rows.set(key, None, false);
        }
        assert_eq!(rows.changes().collect::<Vec<_>>(), [(&b"stored"[..], None)]);
    }
}
