//! Reads rows into the cache on a blocking thread, before a call or a log entry needs them. Those run on the threads of the
//! runtime, where a wait for the disk would also delay heartbeats, leases and all other calls.
//!
//! The caller reads the rows again, and gets any error then. So a row that is not cached, or is evicted in between, only
//! costs time, and never counts as absent.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::read_times::RunningRead;
use super::rows::Tier;
use super::{GroupStore, Store, StoreError};
use crate::base::ids::{Digest, RecordKey};
use crate::base::time::LogTime;
use crate::base::{clock, limits, platform};
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::StreamChange;
use crate::rules::multi_region::storage::RowReader as _;
use crate::storage::codec;
use crate::storage::codec::batch::{Batch, LogOperation};
use crate::storage::codec::ended::{EndedRow, decode_pointer};
use crate::storage::codec::keys::{self, by_expiry};

/// For what the rows of a key are read.
#[derive(Clone, Copy)]
enum Purpose {
    Replay,
    /// A change leaves the responses alone that are stored under the key's name, so the record is not decoded to find them.
    Change,
}

impl Store {
    /// Advances the time by which reads hang. The node calls it on every beat.
    pub(crate) fn count_beat(&self) {
        self.inner.reads.count_beat();
    }
}

impl GroupStore {
    /// Whether the record and the response of a key, or the fact that it has none, can be read without the disk.
    #[must_use]
    pub(crate) fn is_cached(&self, key: &RecordKey) -> bool {
        self.is_cached_for(key, Purpose::Replay)
    }

    fn is_cached_for(&self, key: &RecordKey, purpose: Purpose) -> bool {
        // The cache depends on RocksDB's own threads, so a simulation that asked it could not be repeated.
        match platform::simulated_machine() {
            Some(machine) => machine.read_duration().is_zero(),
            None => self.touch_key(key, Tier::Cache, purpose).is_ok(),
        }
    }

    /// Reads the record and the response of a key into the cache. Blocks on the disk.
    pub(crate) fn load_into_cache(&self, key: &RecordKey) {
        let _left_to_the_caller = self.touch_key(key, Tier::Disk, Purpose::Replay);
    }

    /// Times the read of one key, until the result is dropped.
    pub(crate) fn begin_read(&self) -> RunningRead {
        self.inner.reads.begin()
    }

    /// The duration of a read that hangs, or has hung of late, in any group of this node.
    pub(crate) fn hung_read(&self) -> Option<Duration> {
        self.inner.reads.hung()
    }

    /// Reads many keys into the cache, without blocking.
    async fn read_ahead_keys(&self, keys: Vec<RecordKey>) {
        let read = |part: &[RecordKey]| {
            let part = part.to_vec();
            self.read_ahead(move |store| {
                part.iter().try_for_each(|key| {
                    let _running = store.begin_read();
                    store.touch_key(key, Tier::Disk, Purpose::Replay)
                })
            })
        };
        join_all(keys.chunks(keys.len().div_ceil(limits::MIN_DISK_READS).max(1)).map(read)).await;
    }

    /// Reads the first `limit` records that expire from `from` on and before `until`. Returns how long that took.
    pub(crate) async fn read_ahead_expired(&self, from: LogTime, until: LogTime, limit: u32) -> Duration {
        self.read_ahead(move |store| {
            store.due_records(from, until, limit as usize)?.iter().try_for_each(|due| due.bytes(store).map(drop))
        })
        .await
    }

    /// Reads the records that a batch changes. `is_own`: this node has proposed it, and so has read those of its own
    /// calls and of a regional sweep already.
    pub(crate) async fn read_ahead_for(&self, batch: &Batch, is_own: bool) {
        let mut cold = Vec::new();
        for operation in &batch.operations {
            if !is_own || self.id().is_global() {
                let purpose =
                    if matches!(operation, LogOperation::Rewrite(_)) { Purpose::Replay } else { Purpose::Change };
                for_each_key(operation, |key| cold.extend((!self.is_cached_for(key, purpose)).then(|| key.clone())));
            }
            if let LogOperation::Sweep { limit, from, .. } = operation
                && !is_own
            {
                self.read_ahead_expired(*from, LogTime::from_unix_ms(batch.clock_unix_ms), *limit).await;
            } else if let LogOperation::Global(global) = operation
                && let GlobalCommand::Sweep(sweep) = &global.command
            {
                let keys = sweep.keys.clone();
                self.read_ahead(move |store| {
                    let rows = store.global_for_sweep(&keys)?;
                    keys.iter().try_for_each(|key| rows.record(key).map(drop))
                })
                .await;
            }
        }
        if !cold.is_empty() {
            if batch.operations.iter().any(|operation| matches!(operation, LogOperation::Rewrite(_))) {
                // The proposer has found these keys with a scan. With a random read for each, followers would fall behind.
                let keys = cold.clone();
                self.read_ahead(move |store| store.read_neighbours(&keys)).await;
            }
            self.read_ahead_keys(cold).await;
        }
    }

    /// Reads the rows of a key.
    fn touch_key(&self, key: &RecordKey, tier: Tier, purpose: Purpose) -> Result<(), StoreError> {
        let envelopes = |record: &[u8]| match purpose {
            Purpose::Replay => self.envelope_rows(key, record),
            Purpose::Change => Ok(Vec::new()),
        };
        let named = |value: &[u8]| decode_pointer(value).ok_or_else(|| envelopes(value));
        let ended =
            |at| self.read_row_from(tier, &keys::expiry(at, key), |value| self.rows_after_ended(key, at, value));
        let further_rows = match self.hinted_expiry(key).map_or(Ok(None), ended)? {
            None => match self.read_row_from(tier, &self.name_row(key), named)? {
                None => None,
                Some(Ok(at)) => ended(at)?,
                Some(Err(envelopes)) => Some(envelopes),
            },
            hinted => hinted,
        };
        further_rows.transpose()?.iter().flatten().try_for_each(|row| self.read_row_from(tier, row, |_| ()).map(drop))
    }

    /// The rows that have the response of a record which is stored by its expiry. Most have it in their own row.
    fn rows_after_ended(&self, key: &RecordKey, at: LogTime, value: &[u8]) -> Result<Vec<Vec<u8>>, StoreError> {
        let Some(EndedRow { record, answer }) = EndedRow::decode(value)? else { return Ok(Vec::new()) };
        let Some(answer) = answer else { return self.envelope_rows(key, record) };
        Ok(Vec::from_iter(answer.inline.is_none().then(|| by_expiry::large_answer(at, key, &answer.digest))))
    }

    /// The rows of a record's envelopes, if those are stored under the key's name.
    fn envelope_rows(&self, key: &RecordKey, record: &[u8]) -> Result<Vec<Vec<u8>>, StoreError> {
        let row = |digest: Digest| keys::envelope(key, &digest);
        if self.id().is_global() {
            let merged = codec::multi_region::decode_record(Bytes::copy_from_slice(record))?;
            return Ok(merged.completions().map(|(_, completion)| row(completion.envelope)).collect());
        }
        Ok(codec::record::decode(record)?.envelopes().map(row).collect())
    }

    async fn read_ahead(&self, read: impl FnOnce(&Self) -> Result<(), StoreError> + Send + 'static) -> Duration {
        let store = self.clone();
        let reading = platform::run_blocking(move || {
            let begun = clock::monotonic();
            let _read = read(&store);
            clock::monotonic().since(begun)
        });
        reading.await.unwrap_or_default()
    }
}

/// Calls `each` with the keys whose records an operation reads, if it is one that comes in large numbers.
fn for_each_key(operation: &LogOperation, mut each: impl FnMut(&RecordKey)) {
    if let LogOperation::Key(command) = operation {
        each(&command.key);
    } else if let LogOperation::Rewrite(rewrites) = operation {
        rewrites.iter().for_each(|rewrite| each(&rewrite.key));
    } else if let LogOperation::Global(global) = operation
        && let GlobalCommand::Ship(ship) = &global.command
    {
        for mutation in &ship.mutations {
            if let StreamChange::Key(change) = &mutation.change {
                each(&change.key);
            }
        }
    }
}
