//! Scans the expiry index. Sweeps take their records from this scan, because a lookup by name would be a random read of
//! the disk for each.

use bytes::Bytes;

use super::group::{decode_sized, require_parsed};
use super::{GroupBatch, GroupStore, StoreError};
use crate::base::ids::RecordKey;
use crate::base::time::LogTime;
use crate::rules::cluster_config::usage::RecordSize;
use crate::rules::multi_region::MergedRecord;
use crate::rules::reservation::Record;
use crate::storage::codec::ended::EndedRow;
use crate::storage::codec::{self, keys};

/// A row of the expiry index, as it was when it was scanned.
pub(crate) struct DueRecord {
    /// The expiry.
    pub at: LogTime,
    /// The key.
    pub key: RecordKey,
    pub(super) row: Bytes,
}

impl GroupStore {
    /// Records whose expiry is at or after `from` and before `until`, earliest first, at most `limit`. Starting where
    /// the last sweep ended avoids reading the tombstones of removed rows.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn due_records(
        &self,
        from: LogTime,
        until: LogTime,
        limit: usize,
    ) -> Result<Vec<DueRecord>, StoreError> {
        if until <= from {
            return Ok(Vec::new());
        }
        self.rows(keys::expiries(from, until), limit, |key, row| {
            let (at, key) = require_parsed(keys::parse_expiry(key), "an index")?;
            Ok(DueRecord { at, key, row })
        })
    }

    /// The times and keys of [`Self::due_records`].
    ///
    /// # Errors
    /// As there.
    pub fn expired(
        &self,
        from: LogTime,
        until: LogTime,
        limit: usize,
    ) -> Result<Vec<(LogTime, RecordKey)>, StoreError> {
        Ok(self.due_records(from, until, limit)?.into_iter().map(|due| (due.at, due.key)).collect())
    }
}

impl DueRecord {
    /// The record of a regional group, and its size.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn regional(&self, store: &GroupStore) -> Result<Option<(Record, RecordSize)>, StoreError> {
        self.bytes(store)?.map(|bytes| decode_sized(&self.key, &bytes)).transpose()
    }

    /// The record of a global group.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn merged(&self, store: &GroupStore) -> Result<Option<MergedRecord>, StoreError> {
        Ok(self.bytes(store)?.map(codec::multi_region::decode_record).transpose()?)
    }

    pub(super) fn bytes(&self, store: &GroupStore) -> Result<Option<Bytes>, StoreError> {
        match EndedRow::decode(&self.row)? {
            Some(ended) => Ok(Some(self.row.slice_ref(ended.record))),
            None => store.read_record(&self.key, Bytes::copy_from_slice),
        }
    }
}

impl GroupBatch {
    /// Like [`Self::remove_record`], for a record that has not changed since its scan.
    pub(crate) fn remove_due(&mut self, due: &DueRecord, record: &Record) {
        self.remove_record(&due.key, record);
        self.records.set_scanned_row(&due.key, &due.row);
    }
}
