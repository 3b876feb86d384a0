//! The newest rows of a group, in hash tables before RocksDB.
//!
//! A key is reserved and completed within milliseconds. Here its second record replaces the first, and its mark as in
//! progress disappears without a trace, so RocksDB gets only the final rows, in large sorted batches. The open table also
//! remembers rows that RocksDB lacks, because a new key is looked up twice: before its proposal and when that is applied.
//!
//! A full table is sealed between two batches, and never changes again. `write_back` moves it to RocksDB in one atomic
//! write, so RocksDB always has the state at some position of the log. What a crash loses here is applied again from the
//! log, like what it loses of RocksDB's memtable. While the disk stands still, sealed tables pile up.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use hashbrown::HashTable;

use super::backlog::{DiskBacklog, WaitingBytes};
use crate::base::hashing::KeyedHasher;

/// Rows by key.
#[derive(Default)]
pub(super) struct RecentRows {
    open: Table,
    /// The oldest first.
    sealed: VecDeque<Arc<SealedTable>>,
    hasher: KeyedHasher,
    /// How often the open table was replaced.
    openings: u64,
    /// The index after the last applied entry that was not synced on this node when its rows were written.
    pub(super) needed_log_end: u64,
}

/// Rows that wait for RocksDB.
pub(super) struct SealedTable {
    table: Table,
    /// The log has to be synced before this index when RocksDB gets the rows.
    pub(super) needed_log_end: u64,
    _waiting: WaitingBytes,
}

/// The memory of a table that RocksDB has got, for the next one that any group opens. New memory costs a page fault for
/// every few rows.
#[derive(Default)]
pub(super) struct SpareTable(Mutex<Option<Table>>);

#[derive(Default)]
struct Table {
    /// Keys and values, including replaced values, in one allocation.
    bytes: Vec<u8>,
    /// Large values, which are not copied, and their size. They keep their log entries in memory, which have about the
    /// size of the rows that they write.
    shared: Vec<Bytes>,
    shared_bytes: usize,
    rows: HashTable<Row>,
}

/// Where the value of a row is in its table.
enum Place {
    Copied(Range<usize>),
    Shared(usize),
}

struct Row {
    hash: u64,
    key: Range<usize>,
    /// The first byte of the key, by which a scan skips the other kinds of rows without reading their keys.
    kind: u8,
    /// `None`: the row does not exist.
    value: Option<Place>,
    /// Whether RocksDB or an older table may have a row with this key, which a deletion has to remove.
    may_be_stored: bool,
}

/// A lookup that no table could answer.
#[derive(Clone, Copy)]
pub(super) struct Miss {
    hash: u64,
    openings: u64,
}

/// The key of a row, and its value unless it is deleted.
type Change<'a> = (&'a [u8], Option<&'a [u8]>);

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
        self.newest_first().find_map(|table| table.get(hash, key)).ok_or(Miss { hash, openings: self.openings })
    }

    /// Writes a row, or deletes it. `is_new`: the caller knows that it does not exist.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>, is_new: bool) {
        let value = value.map(|value| Place::Copied(append(&mut self.open.bytes, value)));
        self.place(key, value, is_new);
    }

    /// Writes a row without a copy of its value.
    pub(super) fn set_shared(&mut self, key: &[u8], value: Bytes) {
        let place = Place::Shared(self.open.shared.len());
        self.open.shared_bytes += value.len();
        self.open.shared.push(value);
        self.place(key, Some(place), false);
    }

    fn place(&mut self, key: &[u8], value: Option<Place>, is_new: bool) {
        let (hash, Table { bytes, rows, .. }) = (self.hasher.hash_one(key), &mut self.open);
        match rows.find_mut(hash, |row| slice(bytes, &row.key) == key) {
            Some(row) => row.value = value,
            None => self.open.insert(hash, key, value, !is_new),
        }
    }

    /// Remembers that RocksDB lacked a row after `miss`, unless the row may have been written since.
    pub(super) fn set_absent(&mut self, key: &[u8], miss: Miss) {
        if miss.openings == self.openings && self.open.get(miss.hash, key).is_none() {
            self.open.insert(miss.hash, key, None, false);
        }
    }

    /// Seals the open table, unless it is empty.
    pub(super) fn seal(&mut self, spare: &SpareTable, backlog: &DiskBacklog) {
        if self.open.rows.is_empty() {
            return;
        }
        let next = spare.0.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or_default();
        let table = std::mem::replace(&mut self.open, next);
        let _waiting = backlog.add(table.size());
        self.sealed.push_back(Arc::new(SealedTable { table, needed_log_end: self.needed_log_end, _waiting }));
        self.openings = self.openings.wrapping_add(1);
    }

    /// The table that RocksDB has to get next.
    pub(super) fn oldest_sealed(&self) -> Option<&Arc<SealedTable>> {
        self.sealed.front()
    }

    /// Removes that table, once RocksDB has its rows.
    pub(super) fn remove_oldest_sealed(&mut self) {
        self.sealed.pop_front();
    }

    pub(super) fn sealed_count(&self) -> usize {
        self.sealed.len()
    }

    /// Copies the changes in a range, ordered by key, up to the `limit`th that has a value.
    pub(super) fn first_changes(&self, range: Range<&[u8]>, limit: usize) -> Vec<(Box<[u8]>, Option<Bytes>)> {
        let kinds = kind_of(range.start)..=kind_of(range.end);
        let changes = self.newest_first().flat_map(|table| table.changes_of(kinds.clone()));
        let mut changes: Vec<_> = changes.filter(|(key, _)| range.contains(key)).collect();
        // The sort is stable, so the change of the newest table stays.
        changes.sort_by_key(|(key, _)| *key);
        changes.dedup_by_key(|(key, _)| *key);
        let past_limit = changes.iter().enumerate().filter(|(_, (_, value))| value.is_some()).nth(limit);
        changes.truncate(past_limit.map_or(usize::MAX, |(at, _)| at));
        changes.into_iter().map(|(key, value)| (key.into(), value.map(Bytes::copy_from_slice))).collect()
    }

    /// Whether RocksDB lacks any change.
    pub(super) fn has_changes(&self) -> bool {
        self.newest_first().any(|table| table.changes_of(0..=u8::MAX).next().is_some())
    }

    /// The number of rows with a value. One that is in several tables counts for each.
    pub(super) fn count(&self) -> usize {
        self.newest_first().flat_map(|table| &table.rows).filter(|row| row.value.is_some()).count()
    }

    /// Bytes of memory that all rows use.
    pub(super) fn size(&self) -> usize {
        self.newest_first().map(Table::size).sum()
    }

    /// Bytes of memory that the rows of the open table use.
    pub(super) fn open_size(&self) -> usize {
        self.open.size()
    }

    /// Removes all rows.
    pub(super) fn clear(&mut self) {
        self.open = Table::default();
        self.sealed.clear();
        self.openings = self.openings.wrapping_add(1);
    }

    fn newest_first(&self) -> impl Iterator<Item = &Table> {
        std::iter::once(&self.open).chain(self.sealed.iter().rev().map(|sealed| &sealed.table))
    }
}

impl SealedTable {
    /// The rows that differ from those before this table, in any order.
    pub(super) fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        self.table.changes_of(0..=u8::MAX)
    }

    /// Bytes of memory that the rows use.
    pub(super) fn size(&self) -> usize {
        self.table.size()
    }
}

impl SpareTable {
    /// Keeps memory for about `kept_bytes` of rows, unless the table is still being read.
    pub(super) fn keep(&self, written: Arc<SealedTable>, kept_bytes: usize) {
        let Some(SealedTable { table, .. }) = Arc::into_inner(written) else { return };
        let mut table = Table { bytes: table.bytes, rows: table.rows, ..Table::default() };
        table.rows.clear();
        table.rows.shrink_to(kept_bytes / size_of::<Row>() / 2, |row| row.hash);
        table.bytes.clear();
        table.bytes.shrink_to(kept_bytes);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(table);
    }
}

impl Table {
    /// `None` if the table says nothing about the row.
    fn get(&self, hash: u64, key: &[u8]) -> Option<Option<&[u8]>> {
        self.rows.find(hash, |row| slice(&self.bytes, &row.key) == key).map(|row| self.value(row))
    }

    fn changes_of(&self, kinds: RangeInclusive<u8>) -> impl Iterator<Item = Change<'_>> {
        let rows = self.rows.iter().filter(move |row| kinds.contains(&row.kind));
        let changed = rows.filter(|row| row.value.is_some() || row.may_be_stored);
        changed.map(|row| (slice(&self.bytes, &row.key), self.value(row)))
    }

    fn value(&self, row: &Row) -> Option<&[u8]> {
        Some(match row.value.as_ref()? {
            Place::Copied(range) => slice(&self.bytes, range),
            Place::Shared(index) => self.shared.get(*index).expect("values are removed only together with all rows"),
        })
    }

    fn size(&self) -> usize {
        self.bytes.len() + self.shared_bytes + self.rows.len() * size_of::<Row>()
    }

    fn insert(&mut self, hash: u64, key: &[u8], value: Option<Place>, may_be_stored: bool) {
        let row = Row { hash, key: append(&mut self.bytes, key), kind: kind_of(key), value, may_be_stored };
        self.rows.insert_unique(hash, row, |row| row.hash);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(rows: &mut RecentRows) {
        rows.seal(&SpareTable::default(), &DiskBacklog::default());
    }

    fn oldest_changes(rows: &RecentRows) -> Vec<Change<'_>> {
        rows.oldest_sealed().unwrap().changes().collect()
    }

    #[test]
    fn a_slow_reader_does_not_hide_a_row_that_was_written_meanwhile() {
        let mut rows = RecentRows::default();
        let miss = rows.get(b"a").unwrap_err();
        rows.set(b"a", Some(b"granted"), false);
        for step in [|_: &mut RecentRows| (), seal] {
            step(&mut rows);
            rows.set_absent(b"a", miss);
            assert_eq!(rows.get(b"a").ok(), Some(Some(&b"granted"[..])));
        }
        rows.remove_oldest_sealed();
        rows.set_absent(b"a", miss);
        assert!(rows.get(b"a").is_err(), "RocksDB has it now");
    }

    #[test]
    fn the_deletion_of_a_sealed_row_is_not_lost() {
        let mut rows = RecentRows::default();
        rows.set(b"index", Some(b""), true);
        seal(&mut rows);
        rows.set(b"index", None, false);
        seal(&mut rows);
        assert_eq!(rows.get(b"index").ok(), Some(None));
        rows.remove_oldest_sealed();
        assert_eq!(oldest_changes(&rows), [(&b"index"[..], None)]);
    }

    #[test]
    fn a_table_that_is_used_again_has_none_of_its_old_rows() {
        let (mut first, mut second, spare) = (RecentRows::default(), RecentRows::default(), SpareTable::default());
        first.set(b"a", Some(&[0; 4_000]), true);
        seal(&mut first);
        spare.keep(first.sealed.pop_front().unwrap(), 1_000);
        second.set(b"b", Some(b""), true);
        second.seal(&spare, &DiskBacklog::default());
        assert_eq!((second.open.bytes.capacity(), second.open_size()), (1_000, 0));
        assert!(second.get(b"a").is_err());
    }

    #[test]
    fn only_a_row_that_may_be_stored_leaves_a_deletion() {
        let mut rows = RecentRows::default();
        rows.set(b"stored", None, false);
        for key in [&b"stored"[..], b"new"] {
            rows.set(key, Some(b""), true);
            rows.set(key, None, false);
        }
        seal(&mut rows);
        assert_eq!(oldest_changes(&rows), [(&b"stored"[..], None)]);
    }
}
