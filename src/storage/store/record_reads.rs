//! Reads records and envelopes by the name of their key, in either layout of `record_writes`.
//!
//! A write can fall between the read of a pointer and that of its row. So a missing row proves nothing: both are read
//! again while writes wait. If it is missing then, the store is damaged. The key never counts as new.

use bytes::Bytes;

use super::group::require_parsed;
use super::recent_rows::RecentRows;
use super::{GroupStore, StoreError};
use crate::base::ids::{Digest, RecordKey};
use crate::base::time::LogTime;
use crate::storage::codec::ended::{EndedRow, decode_pointer};
use crate::storage::codec::keys::{self, KeyedRows, by_expiry};

/// Reads several rows that belong together.
struct KeyReader<'a> {
    store: &'a GroupStore,
    key: &'a RecordKey,
    /// The recent rows, if the caller has locked them.
    locked: Option<&'a RecentRows>,
}

impl GroupStore {
    /// An envelope as stored, not verified.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn stored_envelope(&self, key: &RecordKey, digest: &Digest) -> Result<Option<Bytes>, StoreError> {
        self.read_key(key, |reader| reader.envelope(digest))
    }

    /// Calls `read` on the bytes of a key's record. It must not use the store.
    pub(super) fn read_record<T>(&self, key: &RecordKey, read: impl Fn(&[u8]) -> T) -> Result<Option<T>, StoreError> {
        self.read_key(key, |reader| {
            if let Some(found) = reader.hinted(|_, row| read(row.record))? {
                return Ok(Some(found));
            }
            match reader.row(&self.name_row(key), |value| decode_pointer(value).ok_or_else(|| read(value)))? {
                Some(Ok(at)) => reader.ended(at, |row| read(row.record)).map(Some),
                Some(Err(record)) => Ok(Some(record)),
                None => Ok(None),
            }
        })
    }

    /// The first `limit` rows of a range, with the record in place of each pointer.
    pub(super) fn keyed_rows(
        &self,
        kind: KeyedRows,
        (mut start, end): (Vec<u8>, Vec<u8>),
        limit: usize,
    ) -> Result<Vec<(RecordKey, Bytes)>, StoreError> {
        let mut found = Vec::new();
        // Records may be removed meanwhile, and callers take a short page for the last one.
        loop {
            let wanted = limit - found.len();
            let parse = |key: &[u8], value| Ok((require_parsed(kind.parse(key), "a record")?, value));
            let page = self.rows((start, end.clone()), wanted, parse)?;
            let last = page.last().filter(|_| page.len() == wanted);
            let next = last.map(|(key, _)| kind.of_tenant(&key.tenant, key.key.as_str()).0);
            for (key, value) in page {
                let value = match decode_pointer(&value) {
                    Some(_) => self.read_record(&key, Bytes::copy_from_slice)?,
                    None => Some(value),
                };
                found.extend(value.map(|value| (key, value)));
            }
            match next.filter(|_| found.len() < limit) {
                Some(next) => start = next,
                None => return Ok(found),
            }
        }
    }

    /// Calls `read` on every record, in any order. The group must not be written meanwhile.
    pub(super) fn for_each_record(
        &self,
        mut read: impl FnMut(RecordKey, Bytes) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let kind = self.record_kind();
        self.rows(kind.all(), usize::MAX, |key, value| match decode_pointer(&value) {
            Some(_) => Ok(()),
            None => read(require_parsed(kind.parse(key), "a record")?, value),
        })?;
        self.rows(keys::all(keys::RowKind::Expiries), usize::MAX, |key, value| match EndedRow::decode(&value)? {
            Some(row) => read(require_parsed(keys::parse_expiry(key), "an index")?.1, value.slice_ref(row.record)),
            None => Ok(()),
        })?;
        Ok(())
    }

    /// The expiry of a record, if it is stored by that.
    pub(super) fn pointer(&self, key: &RecordKey) -> Result<Option<LogTime>, StoreError> {
        KeyReader { store: self, key, locked: None }.pointer()
    }

    pub(super) fn record_kind(&self) -> KeyedRows {
        if self.id().is_global() { KeyedRows::MergedRecords } else { KeyedRows::Records }
    }

    /// The key of the row that has a record or its pointer.
    pub(super) fn name_row(&self, key: &RecordKey) -> Vec<u8> {
        if self.id().is_global() { keys::global::record(key) } else { keys::record(key) }
    }

    fn read_key<T>(
        &self,
        key: &RecordKey,
        read: impl Fn(&KeyReader<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        // A snapshot may have the key in the other layout.
        let generation = self.current.generation();
        match read(&KeyReader { store: self, key, locked: None }) {
            Ok(found) if self.current.generation() == generation => Ok(found),
            Ok(_) | Err(StoreError::Damaged(_)) => {
                read(&KeyReader { store: self, key, locked: Some(&self.current.recent()) })
            }
            Err(error) => Err(error),
        }
    }
}

impl KeyReader<'_> {
    /// Looks for an attached answer first, because an envelope moves only from there to the key's name.
    fn envelope(&self, digest: &Digest) -> Result<Option<Bytes>, StoreError> {
        if let Some(at) = self.pointer()? {
            let attached = self.ended(at, |row| {
                let answer = row.answer.filter(|answer| answer.digest == *digest);
                answer.map(|answer| answer.inline.map(Bytes::copy_from_slice))
            })?;
            match attached {
                Some(Some(inline)) => return Ok(Some(inline)),
                Some(None) => {
                    let large = self.row(&by_expiry::large_answer(at, self.key, digest), Bytes::copy_from_slice)?;
                    return large.map(Some).ok_or_else(|| missing_row(self.key));
                }
                None => {}
            }
        }
        self.row(&keys::envelope(self.key, digest), Bytes::copy_from_slice)
    }

    fn pointer(&self) -> Result<Option<LogTime>, StoreError> {
        match self.hinted(|at, _| at)? {
            None => Ok(self.row(&self.store.name_row(self.key), decode_pointer)?.flatten()),
            found => Ok(found),
        }
    }

    /// Calls `read` on the row in which a scan has seen the record, if it is still there.
    fn hinted<T>(&self, read: impl FnOnce(LogTime, EndedRow<'_>) -> T) -> Result<Option<T>, StoreError> {
        self.store.hinted_expiry(self.key).map_or(Ok(None), |at| self.index_row(at, |row| read(at, row)))
    }

    fn ended<T>(&self, at: LogTime, read: impl FnOnce(EndedRow<'_>) -> T) -> Result<T, StoreError> {
        self.index_row(at, read)?.ok_or_else(|| missing_row(self.key))
    }

    fn index_row<T>(&self, at: LogTime, read: impl FnOnce(EndedRow<'_>) -> T) -> Result<Option<T>, StoreError> {
        let found = self.row(&keys::expiry(at, self.key), |value| EndedRow::decode(value).map(|row| row.map(read)))?;
        Ok(found.transpose()?.flatten())
    }

    fn row<T>(&self, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> Result<Option<T>, StoreError> {
        match self.locked.map(|recent| recent.get(key)) {
            None => self.store.read_row(key, read),
            Some(Ok(value)) => Ok(value.map(read)),
            Some(Err(_)) => Ok(self.store.inner.db.get_pinned_cf(&self.store.family()?, key)?.as_deref().map(read)),
        }
    }
}

pub(super) fn missing_row(key: &RecordKey) -> StoreError {
    StoreError::Damaged(format!("the expiry index lacks a row of {key}"))
}
