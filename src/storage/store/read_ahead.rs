//! Reads the records that a sweep will remove into the cache. They are the oldest, so they are on the disk, whose reads
//! would otherwise block a thread of the runtime while the sweep is applied.
//!
//! Errors are left to the sweep, which reads the same rows.

use std::time::Duration;

use super::{GroupStore, StoreError};
use crate::base::time::LogTime;
use crate::base::{clock, platform};
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::storage::RowReader as _;
use crate::storage::codec::batch::{Batch, LogOperation};

impl GroupStore {
    /// Reads the first `limit` records that expire from `from` on and before `until`. Returns how long that took.
    pub async fn read_ahead_expired(&self, from: LogTime, until: LogTime, limit: u32) -> Duration {
        self.read_ahead(move |store| {
            store.due_records(from, until, limit as usize)?.iter().try_for_each(|due| due.bytes(store).map(drop))
        })
        .await
    }

    /// Reads the records of the sweeps in a batch. `is_own`: this node has proposed it, and so has read those of a
    /// regional sweep already.
    pub async fn read_ahead_for(&self, batch: &Batch, is_own: bool) {
        for operation in &batch.operations {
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
