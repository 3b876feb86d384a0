//! The state of one group, in a column family of its own.

use std::sync::Arc;

use bytes::Bytes;
use rocksdb::BoundColumnFamily;

use super::column_families::CurrentFamily;
use super::recent_rows::RecentRows;
use super::record_writes::{RecordChanges, RecordVersion};
use super::{Inner, StoreError};
use crate::base::ids::{Digest, EndpointName, GroupId, PartitionCount, RecordKey, TenantId};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::audit::AuditEntry;
use crate::rules::cluster_config::usage::{PartitionUsage, RecordSize, Usage};
use crate::rules::reservation::Record;
use crate::rules::reservation::held::{HeldChange, Waiting};
use crate::rules::reservation::record::RecordState;
use crate::storage::codec::keys::{self, RecordRow};
use crate::storage::codec::{self, pb};

/// One group's state, in the column family of its current generation. Cheap to clone.
#[derive(Clone)]
pub struct GroupStore {
    pub(super) inner: Arc<Inner>,
    pub(super) current: Arc<CurrentFamily>,
}

/// Sizes of one group's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupSizes {
    /// Estimated number of keys: of records, envelopes and indexes.
    pub keys: u64,
    /// Estimated bytes of live data in tables.
    pub live_bytes: u64,
    /// Bytes of table files.
    pub table_bytes: u64,
    /// Bytes of blob files, which have large envelopes before cluster version 14.
    pub blob_bytes: u64,
    /// Bytes of writes that are not flushed to tables yet.
    pub memory_bytes: u64,
}

/// Changes of one group that become visible atomically.
#[derive(Default)]
pub struct GroupBatch {
    /// The keys and values of all rows, concatenated, so that rows need no allocations of their own.
    bytes: Vec<u8>,
    rows: Vec<BatchRow>,
    /// Records and envelopes, which get their rows when the batch is written.
    pub(super) records: RecordChanges,
    /// It may replace or remove a payload or a secret. Every change counts, except those with which a key is added.
    pub(super) needs_scrub: bool,
    /// The keys that become held, or are no longer. They are only counted in memory.
    held: Vec<HeldChange>,
}

/// A row of a batch, with the length of its key.
struct BatchRow {
    key: usize,
    change: RowChange,
}

enum RowChange {
    /// A value of this length follows the key. `is_new`: the row is known not to exist yet.
    Put {
        length: usize,
        is_new: bool,
    },
    Share(Bytes),
    Delete,
}

impl GroupBatch {
    /// Makes room for further rows with this many bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
        self.records.bytes.reserve(bytes);
    }

    pub(super) fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.needs_scrub = true;
        self.write(|bytes| bytes.extend_from_slice(key.as_ref()), |bytes| bytes.extend_from_slice(value.as_ref()));
    }

    pub(super) fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.needs_scrub = true;
        self.remove(|bytes| bytes.extend_from_slice(key.as_ref()));
    }

    /// Adds a row whose key and value are appended by closures.
    pub(super) fn write(&mut self, key: impl FnOnce(&mut Vec<u8>), value: impl FnOnce(&mut Vec<u8>)) {
        let key = self.append(key);
        let length = self.append(value);
        self.rows.push(BatchRow { key, change: RowChange::Put { length, is_new: false } });
    }

    /// Adds a row with a large value, which is not copied.
    pub(super) fn share(&mut self, key: &[u8], value: Bytes) {
        self.bytes.extend_from_slice(key);
        self.rows.push(BatchRow { key: key.len(), change: RowChange::Share(value) });
    }

    pub(super) fn remove(&mut self, key: impl FnOnce(&mut Vec<u8>)) {
        let key = self.append(key);
        self.rows.push(BatchRow { key, change: RowChange::Delete });
    }

    fn append(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> usize {
        let before = self.bytes.len();
        write(&mut self.bytes);
        self.bytes.len().saturating_sub(before)
    }

    /// Applies the rows in the order in which they were added.
    pub(super) fn apply_to(&self, recent: &mut RecentRows) {
        let mut rest = self.bytes.as_slice();
        let mut take = |length: usize| rest.split_off(..length).expect("the bytes of each row were appended");
        for row in &self.rows {
            let key = take(row.key);
            match &row.change {
                RowChange::Put { length, is_new } => recent.set(key, Some(take(*length)), *is_new),
                RowChange::Share(value) => recent.set_shared(key, value.clone()),
                RowChange::Delete => recent.set(key, None, false),
            }
        }
    }

    pub(super) fn put_part(&mut self, key: &RecordKey, part: RecordRow<'_>, value: &[u8]) {
        self.needs_scrub |= !is_index(part);
        self.write(|bytes| part.append_key(key, bytes), |bytes| bytes.extend_from_slice(value));
    }

    pub(super) fn delete_part(&mut self, key: &RecordKey, part: RecordRow<'_>) {
        self.needs_scrub |= !is_index(part);
        self.remove(|bytes| part.append_key(key, bytes));
    }

    /// Writes a record and updates its indexes. `before` is the record that it replaces. Returns its size.
    pub fn put_record(&mut self, key: &RecordKey, before: Option<&Record>, after: &Record) -> RecordSize {
        let has_request = |record: &Record| record.story.as_ref().is_some_and(|story| !story.request.data.is_empty());
        self.needs_scrub |= before
            .is_some_and(|record| record.checkpoint.is_some() || record.delivery.is_some() || has_request(record));
        let bytes = self.records.append(|bytes| codec::record::encode_to(after, bytes));
        let encoded = bytes.len();
        let answer = after.answer.map(|answer| answer.envelope);
        let version = RecordVersion { bytes, expires_at: after.expires_at(), answer };
        self.records.put(key, before.and_then(Record::expires_at), version);
        match (before.is_some_and(|record| record.active_grant().is_some()), after.active_grant().is_some()) {
            (false, true) => {
                let key = self.append(|bytes| RecordRow::InProgress.append_key(key, bytes));
                self.rows.push(BatchRow { key, change: RowChange::Put { length: 0, is_new: true } });
            }
            (true, false) => self.delete_part(key, RecordRow::InProgress),
            (true, true) | (false, false) => {}
        }
        self.index_unfinished(key, before.is_some_and(Record::is_unfinished), after.is_unfinished());
        self.index_failed(key, before.and_then(failed_since), failed_since(after));
        self.count_held(key, before.and_then(held_since), held_since(after));
        self.count(key, Waiting::ToFinish, before.and_then(suspended_since), suspended_since(after));
        self.index_kept(key, before.and_then(kept_since), kept_since(after));
        size(key, after, encoded)
    }

    pub(super) fn index_unfinished(&mut self, key: &RecordKey, before: bool, after: bool) {
        self.index(key, RecordRow::Unfinished, before, after);
    }

    /// Adds or removes the mark of a key in an index.
    pub(super) fn index(&mut self, key: &RecordKey, mark: RecordRow<'_>, before: bool, after: bool) {
        match (before, after) {
            (false, true) => self.put_part(key, mark, &[]),
            (true, false) => self.delete_part(key, mark),
            (true, true) | (false, false) => {}
        }
    }

    pub(super) fn index_failed(&mut self, key: &RecordKey, before: HeldSince<'_>, after: HeldSince<'_>) {
        self.index(key, RecordRow::Failed, before.is_some(), after.is_some());
        self.count(key, Waiting::AfterFailure, before, after);
    }

    pub(super) fn index_kept(&mut self, key: &RecordKey, before: HeldSince<'_>, after: HeldSince<'_>) {
        self.index(key, RecordRow::Kept, before.is_some(), after.is_some());
        self.count(key, Waiting::ToRun, before, after);
    }

    pub(super) fn count(&mut self, key: &RecordKey, waiting: Waiting, before: HeldSince<'_>, after: HeldSince<'_>) {
        for ((endpoint, began_at), is_added) in before.zip(Some(false)).into_iter().chain(after.zip(Some(true))) {
            let (tenant, endpoint) = (key.tenant.clone(), endpoint.clone());
            self.held.push(HeldChange { waiting, tenant, endpoint, began_at, is_added });
        }
    }

    pub(super) fn count_held(&mut self, key: &RecordKey, before: HeldFor<'_>, after: HeldFor<'_>) {
        if let Some((waiting, since)) = before {
            self.count(key, waiting, Some(since), None);
        }
        if let Some((waiting, since)) = after {
            self.count(key, waiting, None, Some(since));
        }
    }

    /// Removes and returns the changes of held keys.
    pub(crate) fn take_held(&mut self) -> Vec<HeldChange> {
        std::mem::take(&mut self.held)
    }

    /// Writes an envelope under its digest.
    pub fn put_envelope(&mut self, key: &RecordKey, digest: &Digest, bytes: impl Into<Bytes>) {
        self.needs_scrub = true;
        self.records.put_envelope(key, digest, bytes.into(), false);
    }

    /// Writes an envelope that is not stored yet, and so leaves nothing to scrub.
    pub(crate) fn put_new_envelope(&mut self, key: &RecordKey, digest: &Digest, envelope: &Bytes) {
        self.records.put_envelope(key, digest, envelope.clone(), true);
    }

    /// Removes a record, its envelopes and its index rows.
    pub(crate) fn remove_record(&mut self, key: &RecordKey, record: &Record) {
        self.needs_scrub = true;
        self.records.remove(key, record.expires_at(), record.envelopes());
        self.index_unfinished(key, record.is_unfinished(), false);
        self.index_failed(key, failed_since(record), None);
        self.count_held(key, held_since(record), None);
        self.count(key, Waiting::ToFinish, suspended_since(record), None);
        self.index_kept(key, kept_since(record), None);
        if record.active_grant().is_some() {
            self.delete_part(key, RecordRow::InProgress);
        }
    }

    /// Writes an endpoint's horizon, in milliseconds since the Unix epoch.
    pub(crate) fn put_horizon(&mut self, tenant: &TenantId, endpoint: &EndpointName, horizon_ms: u64) {
        self.put(keys::horizon(tenant, endpoint), horizon_ms.to_be_bytes());
    }

    /// Writes the usage of an endpoint.
    pub fn put_usage(&mut self, tenant: &TenantId, endpoint: &EndpointName, usage: Usage) {
        match usage == Usage::default() {
            true => self.delete(keys::usage(tenant, endpoint)),
            false => {
                let value = codec::cluster_config::encode_usage(usage);
                self.write(|bytes| bytes.extend(keys::usage(tenant, endpoint)), |bytes| bytes.extend(value));
            }
        }
    }

    /// Adds an entry to the audit log, and removes the one that exceeds the limit.
    pub(crate) fn put_audit(&mut self, entry: &AuditEntry) {
        self.put(keys::audit(entry.sequence), codec::cluster_config::encode_audit(entry));
        if let Some(past) = entry.sequence.checked_sub(limits::MAX_AUDIT_ENTRIES).filter(|past| *past > 0) {
            self.delete(keys::audit(past));
        }
    }

    /// Adds a mutation to the outbox.
    pub(crate) fn put_outbox(&mut self, key: impl AsRef<[u8]>, mutation: impl AsRef<[u8]>) {
        self.put(key, mutation);
    }

    /// Removes a mutation that is replicated to all regions.
    pub(crate) fn remove_outbox(&mut self, key: impl AsRef<[u8]>) {
        self.delete(key);
    }

    /// Writes the group's state. `encode` appends its bytes.
    pub(crate) fn put_state(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        self.write(|bytes| bytes.extend_from_slice(keys::STATE), encode);
    }

    /// Approximate size of the batch.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len().saturating_add(self.records.bytes.len())
    }
}

impl GroupStore {
    pub(super) fn new(inner: Arc<Inner>, current: Arc<CurrentFamily>) -> Self {
        Self { inner, current }
    }

    /// The group's id.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.current.group
    }

    /// The number of partitions of the cluster.
    #[must_use]
    pub(crate) fn partition_count(&self) -> PartitionCount {
        self.inner.partitions
    }

    /// Whether the database contained everything that was ever applied when it was opened.
    #[must_use]
    pub(crate) fn was_clean(&self) -> bool {
        self.inner.was_clean
    }

    pub(super) fn family(&self) -> Result<Arc<BoundColumnFamily<'_>>, StoreError> {
        self.current.family(&self.inner.db)
    }

    /// A key's record.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        Ok(self.sized_record(key)?.map(|(record, _)| record))
    }

    /// A key's record and its size.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn sized_record(&self, key: &RecordKey) -> Result<Option<(Record, RecordSize)>, StoreError> {
        self.read_record(key, |bytes| decode_sized(key, bytes))?.transpose()
    }

    /// The stored usage of keys.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn usages(&self) -> Result<PartitionUsage, StoreError> {
        let mut usages = PartitionUsage::default();
        self.rows(keys::all(keys::RowKind::Usages), usize::MAX, |key, value| {
            let (tenant, endpoint) = require_parsed(keys::parse_usage(key), "a usage")?;
            usages.set(&tenant, &endpoint, codec::cluster_config::decode_usage(value)?);
            Ok(())
        })?;
        Ok(usages)
    }

    /// The usage of keys, counted from every record.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn count_usages(&self) -> Result<PartitionUsage, StoreError> {
        let mut usages = PartitionUsage::default();
        self.for_each_record(|key, value| {
            let (record, size) = decode_sized(&key, &value)?;
            usages.replace(&key.tenant, None, Some((&record.endpoint, size)));
            Ok(())
        })?;
        Ok(usages)
    }

    /// Entries of the audit log, starting at `from`, at most `limit`.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn audit(&self, from: u64, limit: usize) -> Result<Vec<AuditEntry>, StoreError> {
        let range = (keys::audit(from), keys::audit(u64::MAX));
        self.rows(range, limit, |_, value| Ok(codec::cluster_config::decode_audit(value)?))
    }

    /// An endpoint's horizon, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn horizon(&self, tenant: &TenantId, endpoint: &EndpointName) -> Result<Option<u64>, StoreError> {
        self.row(&keys::horizon(tenant, endpoint))?.map(|bytes| decode_horizon(&bytes)).transpose()
    }

    /// The group's state.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn state(&self) -> Result<Option<pb::GroupState>, StoreError> {
        Ok(self.row(keys::STATE)?.map(|bytes| codec::decode_message("a group's state", bytes)).transpose()?)
    }

    /// The state that RocksDB has, without the recent rows.
    pub(super) fn stored_state(&self) -> Result<Option<pb::GroupState>, StoreError> {
        let stored = self.inner.db.get_cf(&self.family()?, keys::STATE)?;
        Ok(stored.map(|bytes| codec::decode_message("a group's state", bytes)).transpose()?)
    }

    /// The keys in progress, in ascending order.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn keys_in_progress(&self) -> Result<Vec<RecordKey>, StoreError> {
        self.rows(keys::all_in_progress(), usize::MAX, |key, _| {
            require_parsed(keys::parse_in_progress(key), "an index")
        })
    }

    /// Sizes of the group's data, as RocksDB estimates them without a scan.
    ///
    /// # Errors
    /// If the column family is missing.
    pub(crate) fn sizes(&self) -> Result<GroupSizes, StoreError> {
        let state = self.family()?;
        let of = |name| self.inner.db.property_int_value_cf(&state, name).map(Option::unwrap_or_default);
        let recent = self.current.recent();
        let (recent_rows, recent_bytes) = (recent.count() as u64, recent.size() as u64);
        drop(recent);
        Ok(GroupSizes {
            keys: of("rocksdb.estimate-num-keys")?.saturating_add(recent_rows),
            live_bytes: of("rocksdb.estimate-live-data-size")?,
            table_bytes: of("rocksdb.total-sst-files-size")?,
            blob_bytes: of("rocksdb.total-blob-file-size")?,
            memory_bytes: of("rocksdb.cur-size-all-mem-tables")?.saturating_add(recent_bytes),
        })
    }

    pub(super) fn share_of(&self, free_bytes: u64, reserved_bytes: u64) -> i128 {
        (i128::from(free_bytes) - i128::from(reserved_bytes)) / self.inner.group_count as i128
    }

    /// Compacts all tables, so that no replaced or removed row is left.
    #[cfg(test)]
    pub(crate) fn compact(&self) {
        self.write_back().expect("the disk works");
        let mut options = rocksdb::CompactOptions::default();
        options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::Force);
        let family = self.family().expect("the column family exists");
        self.inner.db.compact_range_cf_opt(&family, None::<&[u8]>, None::<&[u8]>, &options);
    }

    /// Bytes of the indexes and filters of all tables.
    #[cfg(test)]
    pub(crate) fn index_bytes(&self) -> u64 {
        let family = self.family().expect("the column family exists");
        let text = self.inner.db.property_value_cf(&family, "rocksdb.aggregated-table-properties").ok().flatten();
        let text = text.unwrap_or_default();
        let of = |name: &str| {
            let value = text.split("; ").find_map(|part| part.trim().strip_prefix(name)?.rsplit('=').next());
            value.and_then(|value| value.parse::<u64>().ok()).expect("the table properties have this field")
        };
        of("index block size") + of("filter block size")
    }

    /// The number of pending and running compactions and flushes.
    #[cfg(test)]
    pub(crate) fn pending_compactions(&self) -> u64 {
        let of = |name| {
            let family = self.family().expect("the column family exists");
            self.inner.db.property_int_value_cf(&family, name).ok().flatten().unwrap_or_default()
        };
        of("rocksdb.compaction-pending") + of("rocksdb.num-running-compactions") + of("rocksdb.num-running-flushes")
    }

    /// Makes everything written so far durable, except entries that a running group has applied before their sync. It calls
    /// `persist` instead, which waits for those.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn flush(&self) -> Result<(), StoreError> {
        self.write_back()?;
        let generation = self.current.generation();
        match self.inner.db.flush_cf(&self.family()?) {
            // A snapshot was installed meanwhile: it is durable, and newer than the state to flush.
            Err(_) if self.current.generation() != generation => Ok(()),
            flushed => Ok(flushed?),
        }
    }
}

/// The endpoint of a counted key, and when its request began. `None` for any other key.
pub(super) type HeldSince<'a> = Option<(&'a EndpointName, LogTime)>;

/// The same for a held key, with what it waits for.
pub(super) type HeldFor<'a> = Option<(Waiting, (&'a EndpointName, LogTime))>;

pub(super) fn held_since(record: &Record) -> HeldFor<'_> {
    (record.state() == RecordState::OutcomeUnknown).then(|| {
        let waiting = Waiting::of_held(record.is_broken_upload(), record.awaits_check());
        (waiting, (&record.endpoint, record.began_at().unwrap_or_default()))
    })
}

pub(super) fn failed_since(record: &Record) -> HeldSince<'_> {
    record.has_failed().then(|| (&record.endpoint, record.began_at().unwrap_or_default()))
}

pub(super) fn suspended_since(record: &Record) -> HeldSince<'_> {
    let is_saga = record.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_kept());
    (is_saga && record.state().is_free()).then(|| (&record.endpoint, record.began_at().unwrap_or_default()))
}

pub(super) fn kept_since(record: &Record) -> HeldSince<'_> {
    record.delivery.as_ref().map(|delivery| (&record.endpoint, delivery.since))
}

/// Whether the row only points to a record, and has no value.
const fn is_index(part: RecordRow<'_>) -> bool {
    match part {
        RecordRow::InProgress | RecordRow::Unfinished | RecordRow::Failed | RecordRow::Kept | RecordRow::Expiry(_) => {
            true
        }
        RecordRow::Record | RecordRow::Envelope(_) | RecordRow::Votes => false,
    }
}

pub(super) fn decode_sized(key: &RecordKey, bytes: &[u8]) -> Result<(Record, RecordSize), StoreError> {
    let record = codec::record::decode(bytes)?;
    let size = size(key, &record, bytes.len());
    Ok((record, size))
}

/// The size of a record, in either layout: its key, itself, and its envelopes.
fn size(key: &RecordKey, record: &Record, encoded: usize) -> RecordSize {
    let name = key.tenant.as_str().len().saturating_add(key.key.as_str().len());
    let own = u64::try_from(name.saturating_add(encoded)).unwrap_or(u64::MAX);
    RecordSize(own.saturating_add(record.envelope_bytes))
}

pub(super) fn decode_horizon(bytes: &[u8]) -> Result<u64, StoreError> {
    let bytes = bytes.try_into().map_err(|_| StoreError::Damaged("a horizon is not 8 bytes".to_owned()))?;
    Ok(u64::from_be_bytes(bytes))
}

/// Returns the parsed key of a row, or the error that `what` has a damaged one.
pub(super) fn require_parsed<T>(key: Option<T>, what: &str) -> Result<T, StoreError> {
    key.ok_or_else(|| StoreError::Damaged(format!("{what} has a key that does not parse")))
}
