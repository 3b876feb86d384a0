//! Reads many records in the order of the disk. Following the pointer of each key would be a random read for each record:
//! about 800 a second on a network volume.
//!
//! A scan first reads the rows of the keys' names, and then the part of the expiry index that those point to. It pins no
//! snapshot, which would keep erased bytes on the disk for hours. So a record may move from a row that is still unread to
//! one that was passed. If the scan missed it, a rotation would destroy the data key of its response, and a new region
//! would take its key for a new one. Therefore the writer tells every running scan which records have left their rows.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;

use super::group::require_parsed;
use super::{GroupStore, StoreError};
use crate::base::ids::RecordKey;
use crate::base::time::LogTime;
use crate::base::{limits, platform};
use crate::rules::cluster_config::protection::KeySelection;
use crate::storage::codec::ended::{EndedRow, decode_pointer};
use crate::storage::codec::keys;

/// Keys with their encoded records.
type Page = Vec<(RecordKey, Bytes)>;

/// A scan of one group. It returns every selected record that exists from its beginning to its end, as it was at some
/// time in between. A record may be returned more than once.
pub(crate) struct RecordScan {
    store: GroupStore,
    /// The rows of the selected keys' names.
    names: Range<Vec<u8>>,
    generation: u64,
    phase: Phase,
    /// The rows that the phase has yet to read.
    unread: Range<Vec<u8>>,
    /// The earliest and the latest expiry that a name has pointed to.
    expiries: Option<(LogTime, LogTime)>,
    /// The number of pointers that were read, less the records that were found in the index.
    open_pointers: u64,
    departures: Arc<Mutex<Departures>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Returns the records that are stored by name.
    Names,
    /// Returns those that are stored by expiry.
    Expiries,
    /// Returns the rest of those that have moved.
    Moved,
    /// Reads the names again, and follows each pointer. It is slow, and misses nothing whatever has moved.
    Pointers,
    Ended,
}

/// The selected records that have left their row of the expiry index during a scan.
#[derive(Default)]
struct Departures {
    names: Range<Vec<u8>>,
    /// Includes those that were removed.
    count: u64,
    /// Those that are in another row now, and that the scan has not read since.
    moved: BTreeSet<RecordKey>,
    /// Whether `moved` was full, and lacks a key.
    has_overflowed: bool,
}

/// The scans of a group that its writer has to inform.
#[derive(Default)]
pub(super) struct RunningScans(Mutex<Vec<Weak<Mutex<Departures>>>>);

impl GroupStore {
    /// Begins a scan of the selected keys. `None` selects all.
    #[must_use]
    pub(crate) fn scan_records(&self, selection: Option<&KeySelection>) -> RecordScan {
        let (first, end) = self.name_rows(selection);
        RecordScan::begin(self.clone(), first..end)
    }

    /// Tells the running scans that a record leaves its row of the expiry index. The caller has the lock of the writer.
    pub(super) fn note_departure(&self, key: &RecordKey, is_removed: bool) {
        for scan in lock(&self.current.scans.0).iter().filter_map(Weak::upgrade) {
            let mut scan = lock(&scan);
            if !scan.names.contains(&self.name_row(key)) {
                continue;
            }
            scan.count += 1;
            scan.has_overflowed |= scan.moved.len() >= limits::MAX_SCAN_MOVES;
            if !is_removed && !scan.has_overflowed {
                scan.moved.insert(key.clone());
            }
        }
    }
}

impl RecordScan {
    /// Reads about `limit` rows, and returns the selected records among them, which may be none. `None` at the end.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged. The scan then begins again.
    pub(crate) fn next_page(&mut self, limit: usize) -> Result<Option<Page>, StoreError> {
        if self.phase == Phase::Ended {
            return Ok(None);
        }
        let page = self.read_page(limit);
        // An installed snapshot replaces all rows, and no writer reports that.
        if page.is_err() || self.store.current.generation() != self.generation {
            *self = Self::begin(self.store.clone(), self.names.clone());
        }
        page.map(Some)
    }

    fn begin(store: GroupStore, names: Range<Vec<u8>>) -> Self {
        let departures = Arc::new(Mutex::new(Departures { names: names.clone(), ..Departures::default() }));
        // Without this lock, a write could look for scans before this one is listed, and change its rows afterwards.
        let writer = lock(&store.current.writer);
        let mut scans = lock(&store.current.scans.0);
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(Arc::downgrade(&departures));
        let generation = store.current.generation();
        drop((scans, writer));
        let unread = names.clone();
        Self { store, names, generation, phase: Phase::Names, unread, expiries: None, open_pointers: 0, departures }
    }

    fn read_page(&mut self, limit: usize) -> Result<Page, StoreError> {
        let mut page = Page::new();
        let rows = match self.phase {
            Phase::Names | Phase::Expiries | Phase::Pointers => self.next_rows(limit)?,
            Phase::Moved | Phase::Ended => Vec::new(),
        };
        for (row, value) in &rows {
            let is_index = self.phase == Phase::Expiries;
            page.extend(if is_index { self.by_expiry(row, value)? } else { self.by_name(row, value)? });
        }
        for _ in 0..limit {
            let Some(key) = lock(&self.departures).moved.pop_first() else { break };
            page.extend(self.look_up(key)?);
        }
        if rows.len() < limit {
            self.begin_next_phase()?;
        }
        Ok(page)
    }

    fn next_rows(&mut self, limit: usize) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        let Range { start, end } = self.unread.clone();
        let rows = self.store.rows((start, end), limit, |row, value| Ok((row.to_vec(), value)))?;
        if let Some((last, _)) = rows.last() {
            self.unread.start = [last.as_slice(), &[0]].concat();
        }
        Ok(rows)
    }

    fn by_name(&mut self, row: &[u8], value: &Bytes) -> Result<Option<(RecordKey, Bytes)>, StoreError> {
        let kind = self.store.record_kind();
        let key = || require_parsed(kind.parse(row), "a record");
        let Some(at) = decode_pointer(value) else { return Ok(Some((key()?, value.clone()))) };
        if self.phase == Phase::Pointers {
            return self.look_up(key()?);
        }
        self.expiries = Some(self.expiries.map_or((at, at), |(first, last)| (first.min(at), last.max(at))));
        self.open_pointers += 1;
        Ok(None)
    }

    fn by_expiry(&mut self, row: &[u8], value: &Bytes) -> Result<Option<(RecordKey, Bytes)>, StoreError> {
        let (at, key) = require_parsed(keys::parse_expiry(row), "an index")?;
        let is_selected = self.names.contains(&self.store.name_row(&key));
        let Some(ended) = EndedRow::decode(value)?.filter(|_| is_selected) else { return Ok(None) };
        self.open_pointers = self.open_pointers.saturating_sub(1);
        self.store.remember_expiry(&key, at);
        Ok(Some((key, value.slice_ref(ended.record))))
    }

    fn look_up(&self, key: RecordKey) -> Result<Option<(RecordKey, Bytes)>, StoreError> {
        Ok(self.store.read_record(&key, Bytes::copy_from_slice)?.map(|record| (key, record)))
    }

    fn begin_next_phase(&mut self) -> Result<(), StoreError> {
        self.phase = match (self.phase, self.expiries) {
            (Phase::Names, None) | (Phase::Pointers | Phase::Ended, _) => Phase::Ended,
            (Phase::Names, Some(_)) if self.is_sparse()? => self.follow_pointers(),
            (Phase::Names, Some((first, last))) => {
                let (start, end) = keys::expiries(first, last.plus_ms(1));
                self.unread = start..end;
                Phase::Expiries
            }
            (Phase::Expiries | Phase::Moved, _) => {
                // Later moves hide nothing, and could keep the scan from ending.
                let departures = std::mem::take(&mut *lock(&self.departures));
                // A pointer whose row is gone without a report is damage. Following it names the key.
                let is_incomplete = departures.has_overflowed || departures.count < self.open_pointers;
                let next = if departures.moved.is_empty() { Phase::Ended } else { Phase::Moved };
                self.departures = Arc::new(Mutex::new(departures));
                if is_incomplete { self.follow_pointers() } else { next }
            }
        };
        Ok(())
    }

    /// Whether so few of the group's records are selected that a random read for each is faster than reading all.
    fn is_sparse(&self) -> Result<bool, StoreError> {
        // The size depends on RocksDB's own threads, so a simulation that used it could not be repeated.
        let table_bytes = if platform::simulated_machine().is_some() { 0 } else { self.store.sizes()?.table_bytes };
        Ok(self.open_pointers.saturating_mul(limits::RANDOM_READ_BYTES) < table_bytes)
    }

    fn follow_pointers(&mut self) -> Phase {
        (self.unread, self.departures) = (self.names.clone(), Arc::default());
        Phase::Pointers
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
