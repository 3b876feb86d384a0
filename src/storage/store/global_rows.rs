//! The rows of a global group, in its column family: what `home` reads for its decisions, and what they change.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::group::{HeldFor, HeldSince, require_parsed};
use super::record_writes::RecordVersion;
use super::{DueRecord, GroupBatch, GroupStore, StoreError};
use crate::base::ids::{Digest, EndpointName, Epoch, HomeId, RecordKey, TenantId};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::multi_region::conflicts::{LedgerEntry, Task, TaskId};
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::state::{GroupRow, Home, HomeConsistency, MergedStream, StreamId};
use crate::rules::multi_region::storage::{RowReader, RowWrite};
use crate::rules::reservation::held::Waiting;
use crate::storage::codec::keys::{self, RecordRow, global};
use crate::storage::codec::multi_region as codec;

/// The stored rows of a global group. Cheap to clone.
#[derive(Clone)]
pub struct GlobalRows {
    store: GroupStore,
    /// The records of a sweep.
    scanned: Option<Arc<BTreeMap<RecordKey, DueRecord>>>,
}

impl GroupStore {
    /// The rows of a global group in this family.
    #[must_use]
    pub fn global(&self) -> GlobalRows {
        GlobalRows { store: self.clone(), scanned: None }
    }

    /// The same for a sweep of these keys, valid until the next write. They are from one page of the expiry index, so
    /// one scan from the first of them reads all.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn global_for_sweep(&self, keys: &[RecordKey]) -> Result<GlobalRows, StoreError> {
        let Some(first) = keys.first() else { return Ok(self.global()) };
        let Some(from) = self.pointer(first)? else { return Ok(self.global()) };
        let page = self.due_records(from, LogTime::from_unix_ms(u64::MAX), limits::MAX_RECORDS_PER_SWEEP as usize)?;
        let scanned = page.into_iter().map(|due| (due.key.clone(), due)).collect();
        Ok(GlobalRows { store: self.clone(), scanned: Some(Arc::new(scanned)) })
    }
}

impl RowReader for GlobalRows {
    type Error = StoreError;

    fn group(&self) -> Result<GroupRow, StoreError> {
        Ok(self.store.row(global::GROUP)?.map(codec::decode_group).transpose()?.unwrap_or_default())
    }

    fn home(&self, name: &HomeId) -> Result<Option<Home>, StoreError> {
        Ok(self.store.row(&global::home(name))?.map(codec::decode_home).transpose()?)
    }

    fn stream(&self, id: &StreamId) -> Result<Option<MergedStream>, StoreError> {
        Ok(self.store.row(&global::stream(id))?.map(codec::decode_stream).transpose()?)
    }

    fn consistency(&self, home: &HomeId) -> Result<Option<HomeConsistency>, StoreError> {
        Ok(self.store.row(&global::home_consistency(home))?.map(codec::decode_home_consistency).transpose()?)
    }

    fn record(&self, key: &RecordKey) -> Result<Option<MergedRecord>, StoreError> {
        match self.scanned(key) {
            Some(due) => due.merged(&self.store),
            None => Ok(self.store.read_record(key, Bytes::copy_from_slice)?.map(codec::decode_record).transpose()?),
        }
    }

    fn task(&self, id: TaskId) -> Result<Option<Task>, StoreError> {
        Ok(self.store.row(&global::task(id))?.map(codec::decode_task).transpose()?)
    }

    fn entry(&self, sequence: u64) -> Result<Option<LedgerEntry>, StoreError> {
        Ok(self.store.row(&global::entry(sequence))?.map(codec::decode_entry).transpose()?)
    }

    fn horizon(&self, tenant: &TenantId, endpoint: &EndpointName) -> Result<Option<u64>, StoreError> {
        self.store.horizon(tenant, endpoint)
    }
}

impl GlobalRows {
    /// Every home.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn homes(&self) -> Result<Vec<(HomeId, Home)>, StoreError> {
        self.store.rows(global::all(global::GlobalRowKind::Homes), usize::MAX, |key, value| {
            Ok((require_parsed(global::parse_home(key), "a home")?, codec::decode_home(value)?))
        })
    }

    /// Every stream.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn streams(&self) -> Result<Vec<(StreamId, MergedStream)>, StoreError> {
        self.store.rows(global::all(global::GlobalRowKind::Streams), usize::MAX, |key, value| {
            Ok((require_parsed(global::parse_stream(key), "a stream")?, codec::decode_stream(value)?))
        })
    }

    /// Open compensation tasks after `after`, the oldest first, at most `limit`.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn open_tasks(
        &self,
        after: Option<(LogTime, TaskId)>,
        limit: usize,
    ) -> Result<Vec<(TaskId, Task)>, StoreError> {
        self.store.rows(global::open_tasks(after), limit, |key, _| {
            let (_, id) = require_parsed(global::parse_open_task(key), "an open task")?;
            let task = self.task(id)?;
            Ok((id, task.ok_or_else(|| StoreError::Damaged(format!("the open task {id} is missing")))?))
        })
    }

    /// Entries of the conflict ledger, starting at `from`, at most `limit`.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn ledger(&self, from: u64, limit: usize) -> Result<Vec<LedgerEntry>, StoreError> {
        self.store.rows(global::entries_from(from), limit, |_, value| Ok(codec::decode_entry(value)?))
    }

    /// Whether an envelope is stored.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn has_envelope(&self, key: &RecordKey, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.store.stored_envelope(key, digest)?.is_some())
    }

    fn scanned(&self, key: &RecordKey) -> Option<&DueRecord> {
        self.scanned.as_ref()?.get(key)
    }
}

/// A mutation in a region's outbox: its position, the stream's chain hash before it, and its bytes.
pub(crate) type OutboxRow = (u64, Digest, Bytes);

impl GroupStore {
    /// Mutations in the outbox of a stream, starting at the position `from`, at most `limit`.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn outbox(&self, home: &HomeId, epoch: Epoch, from: u64, limit: usize) -> Result<Vec<OutboxRow>, StoreError> {
        self.rows(keys::outbox_from(home, epoch, from), limit, |key, value| {
            let (_, _, position) = require_parsed(keys::parse_outbox(key), "an outbox")?;
            let (chain, mutation) = codec::decode_outbox(value)?;
            Ok((position, chain, mutation))
        })
    }
}

impl GroupBatch {
    /// Writes the row that a decision changed, and updates its indexes. `rows` are the stored rows before the decision.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn put_global(&mut self, rows: &GlobalRows, write: &RowWrite) -> Result<(), StoreError> {
        match write {
            RowWrite::Group(group) => self.put(global::GROUP, codec::encode_group(group)),
            RowWrite::Home(name, home) => self.put(global::home(name), codec::encode_home(home)),
            RowWrite::Stream(id, Some(stream)) => self.put(global::stream(id), codec::encode_stream(stream)),
            RowWrite::Stream(id, None) => self.delete(global::stream(id)),
            RowWrite::Consistency(home, contracts) => {
                self.put(global::home_consistency(home), codec::encode_home_consistency(contracts));
            }
            RowWrite::Record(key, after) => {
                let before = rows.record(key)?;
                self.put_merged(key, before.as_ref(), after.as_deref());
                if let Some(due) = rows.scanned(key) {
                    self.records.set_scanned_row(key, &due.row);
                }
            }
            // The caller writes the envelope, because it has the bytes.
            RowWrite::Envelope(..) => {}
            RowWrite::Task(id, after) => {
                if let Some(before) = rows.task(*id)? {
                    self.delete(global::open_task(before.found_at, *id));
                }
                match after {
                    Some(task) => {
                        self.put(global::task(*id), codec::encode_task(task));
                        if task.state.is_open() {
                            self.put(global::open_task(task.found_at, *id), b"");
                        }
                    }
                    None => self.delete(global::task(*id)),
                }
            }
            RowWrite::Entry(sequence, Some(entry)) => self.put(global::entry(*sequence), codec::encode_entry(entry)),
            RowWrite::Entry(sequence, None) => self.delete(global::entry(*sequence)),
            RowWrite::Horizon(tenant, endpoint, time_ms) => self.put_horizon(tenant, endpoint, *time_ms),
        }
        Ok(())
    }

    /// Writes or removes a merged record with its index rows. Removing it removes its envelopes too.
    fn put_merged(&mut self, key: &RecordKey, before: Option<&MergedRecord>, after: Option<&MergedRecord>) {
        let expires_at = |record: &MergedRecord| -> Option<LogTime> { record.expires_at(key.time_ms()) };
        let is_in_progress =
            |record: &MergedRecord| record.answer().is_none() && record.attempts.iter().any(|one| one.is_in_progress());
        let is_unfinished = |record: Option<&MergedRecord>| record.is_some_and(MergedRecord::may_be_unfinished);
        self.index_unfinished(key, is_unfinished(before), is_unfinished(after));
        self.index(key, RecordRow::InProgress, before.is_some_and(is_in_progress), after.is_some_and(is_in_progress));
        self.index_failed(key, before.and_then(merged_failed_since), after.and_then(merged_failed_since));
        self.count_held(key, before.and_then(merged_held_since), after.and_then(merged_held_since));
        let [was, is] = [before, after].map(|record| record.and_then(merged_suspended_since));
        self.count(key, Waiting::ToFinish, was, is);
        self.index_kept(key, before.and_then(merged_kept_since), after.and_then(merged_kept_since));
        self.needs_scrub = true;
        let expiry_before = before.and_then(expires_at);
        match after {
            Some(record) => {
                let bytes = self.records.append(|bytes| bytes.extend(codec::encode_record(record)));
                let answer = record.answer().map(|(_, completion)| completion.envelope);
                self.records.put(key, expiry_before, RecordVersion { bytes, expires_at: expires_at(record), answer });
            }
            None => self.records.remove(key, expiry_before, before.into_iter().flat_map(MergedRecord::envelopes)),
        }
    }
}

pub(super) fn merged_held_since(record: &MergedRecord) -> HeldFor<'_> {
    let since = record.endpoint().zip(record.held_since())?;
    Some((Waiting::of_held(record.is_broken_upload(), record.is_open_to_check()), since))
}

pub(super) fn merged_failed_since(record: &MergedRecord) -> HeldSince<'_> {
    let story = record.story.as_ref().filter(|story| story.is_failure())?;
    Some((record.endpoint()?, story.date()))
}

pub(super) fn merged_suspended_since(record: &MergedRecord) -> HeldSince<'_> {
    record.endpoint().zip(record.suspended_since())
}

pub(super) fn merged_kept_since(record: &MergedRecord) -> HeldSince<'_> {
    record.endpoint().zip(record.delivery.as_ref().map(|delivery| delivery.since))
}
