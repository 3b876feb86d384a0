//! Reads a tenant's records and indexes in the order of its keys, builds the index of unfinished keys, and counts
//! the held ones and those with a delivery.

use bytes::Bytes;

use super::global_rows::{merged_failed_since, merged_held_since, merged_kept_since, merged_suspended_since};
use super::group::{failed_since, held_since, kept_since, require_parsed, suspended_since};
use super::{GroupBatch, GroupStore, StoreError};
use crate::base::ids::{Digest, RecordKey, TenantId};
use crate::base::limits;
use crate::rules::cluster_config::protection::KeySelection;
use crate::rules::multi_region::storage::RowReader as _;
use crate::rules::reservation::Record;
use crate::rules::reservation::held::{HeldKeys, Waiting};
use crate::storage::codec;
use crate::storage::codec::keys::{self, KeyedRows};

impl GroupStore {
    /// The first `limit` rows of a tenant whose idempotency key sorts after `after`, with their values.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn tenant_rows(
        &self,
        kind: KeyedRows,
        (tenant, after): (&TenantId, &str),
        limit: usize,
    ) -> Result<Vec<(RecordKey, Bytes)>, StoreError> {
        self.keyed_rows(kind, kind.of_tenant(tenant, after), limit)
    }

    /// The first `limit` keys of an index after `after`, of all tenants.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn indexed_keys(
        &self,
        index: KeyedRows,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> Result<Vec<RecordKey>, StoreError> {
        let (first, end) = index.all();
        let start = after.map_or(first, |key| index.of_tenant(&key.tenant, key.key.as_str()).0);
        self.rows((start, end), limit, |key, _| require_parsed(index.parse(key), "a record"))
    }

    /// The first `limit` records after a key, in the order of keys. `None` starts with the first one. Each may take a read
    /// of the disk, so [`GroupStore::scan_records`] is far faster for many.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn records(&self, after: Option<&RecordKey>, limit: usize) -> Result<Vec<(RecordKey, Record)>, StoreError> {
        let range = after.map_or_else(|| KeyedRows::Records.all(), keys::records_after);
        let rows = self.keyed_rows(KeyedRows::Records, range, limit)?;
        rows.into_iter().map(|(key, value)| Ok((key, codec::record::decode(&value)?))).collect()
    }

    /// The first `limit` selected keys that have a record. `None` selects all.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn record_keys(&self, selection: Option<&KeySelection>, limit: usize) -> Result<Vec<RecordKey>, StoreError> {
        self.rows(self.name_rows(selection), limit, |key, _| require_parsed(self.record_kind().parse(key), "a record"))
    }

    /// The range of the rows that have the selected records, or their pointers.
    pub(super) fn name_rows(&self, selection: Option<&KeySelection>) -> (Vec<u8>, Vec<u8>) {
        let kind = self.record_kind();
        match (selection, selection.and_then(KeySelection::single)) {
            (_, Some(key)) => (self.name_row(&key), kind.of_tenant(&key.tenant, key.key.as_str()).0),
            (Some(keys), None) => kind.with_prefix(&keys.tenant, &keys.selector),
            (None, None) => kind.all(),
        }
    }

    /// The digests of the envelopes of the next selected keys after `after`, whether a record names them or not. The
    /// answer of a record may be left out. Ends with the key that has the envelope number `limit`.
    /// `None` selects all keys.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn envelope_digests(
        &self,
        selection: Option<&KeySelection>,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Vec<Digest>)>, StoreError> {
        let (first, end) = match (selection, selection.and_then(KeySelection::single)) {
            (_, Some(key)) => keys::envelopes_of(&key),
            (Some(selection), None) => keys::envelopes_with_prefix(&selection.tenant, &selection.selector),
            (None, None) => keys::all(keys::RowKind::Envelopes),
        };
        let read =
            |range, limit| self.rows(range, limit, |key, _| require_parsed(keys::parse_envelope(key), "an envelope"));
        let mut rows = read((after.map_or(first, |key| keys::envelopes_of(key).1), end), limit)?;
        if let Some((key, digest)) = rows.pop() {
            rows.extend(read((keys::envelope(&key, &digest), keys::envelopes_of(&key).1), usize::MAX)?);
        }
        let mut found: Vec<(RecordKey, Vec<Digest>)> = Vec::new();
        for (key, digest) in rows {
            match found.last_mut().filter(|(last, _)| *last == key) {
                Some((_, digests)) => digests.push(digest),
                None => found.push((key, vec![digest])),
            }
        }
        Ok(found)
    }

    /// Counts the keys that wait, from their indexes. The group must not be written meanwhile.
    pub(crate) fn count_held(&self) -> Result<HeldKeys, StoreError> {
        let mut held = HeldKeys::default();
        for index in [KeyedRows::Unfinished, KeyedRows::Kept, KeyedRows::Failed] {
            let mut page = self.indexed_keys(index, None, limits::SCAN_PAGE_ROWS)?;
            while let Some(last) = page.last() {
                let mut counted = GroupBatch::default();
                page.iter().try_for_each(|key| self.count_key(key, index, &mut counted))?;
                counted.take_held().into_iter().for_each(|change| held.apply(change));
                page = self.indexed_keys(index, Some(last), limits::SCAN_PAGE_ROWS)?;
            }
        }
        Ok(held)
    }

    fn count_key(&self, key: &RecordKey, index: KeyedRows, counted: &mut GroupBatch) -> Result<(), StoreError> {
        let (own, merged) = match self.id().is_global() {
            true => (None, self.global().record(key)?),
            false => (self.record(key)?, None),
        };
        let (own, merged) = (own.as_ref(), merged.as_ref());
        let mut count = |waiting, since| counted.count(key, waiting, None, since);
        if matches!(index, KeyedRows::Kept) {
            count(Waiting::ToRun, own.and_then(kept_since).or(merged.and_then(merged_kept_since)));
        } else if matches!(index, KeyedRows::Failed) {
            count(Waiting::AfterFailure, own.and_then(failed_since).or(merged.and_then(merged_failed_since)));
        } else {
            if let Some((waiting, since)) = own.and_then(held_since).or(merged.and_then(merged_held_since)) {
                count(waiting, Some(since));
            }
            count(Waiting::ToFinish, own.and_then(suspended_since).or(merged.and_then(merged_suspended_since)));
        }
        Ok(())
    }

    /// Adds the changes to `batch` that replace the index of unfinished keys with one that is built from all records.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn rebuild_unfinished_index(&self, batch: &mut GroupBatch) -> Result<(), StoreError> {
        self.rows(KeyedRows::Unfinished.all(), usize::MAX, |key, _| {
            batch.delete(key);
            Ok(())
        })?;
        let is_global = self.id().is_global();
        self.for_each_record(|key, value| {
            let is_unfinished = match is_global {
                true => codec::multi_region::decode_record(value)?.may_be_unfinished(),
                false => codec::record::decode(&value)?.is_unfinished(),
            };
            batch.index_unfinished(&key, false, is_unfinished);
            Ok(())
        })
    }
}
