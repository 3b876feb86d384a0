//! What other regions lack of this region's decisions, as the leader that replicates them knows it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::{self, Monotonic};
use crate::ids::{Epoch, HomeId};

/// The mean time between two batches of a region that leave early for a response. A batch takes every node of the
/// cluster a millisecond or two, so these take up to a twentieth of a core.
const HURRY_INTERVAL: Duration = Duration::from_millis(40);
/// How many such batches of a partition may follow each other at once.
const HURRY_BURST: u32 = 8;

/// The replication lag of a home: what the global group does not have yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicationLag {
    pub(crate) mutations: u64,
    /// Estimate of when the oldest of them was written.
    pub(crate) since: Monotonic,
    /// How far the streams were written at an earlier update, and when that was.
    mark: (StreamPosition, Monotonic),
}

/// A position in this region's streams of a home: an epoch, and a position in its stream. `None` if there is no stream.
pub(crate) type StreamPosition = Option<(Epoch, u64)>;

/// The lag of each home, and the calls that wait for replication.
#[derive(Default)]
pub(crate) struct ReplicationLags {
    /// A home without lag has no entry.
    by_home: Mutex<HashMap<HomeId, ReplicationLag>>,
    waiters: AtomicUsize,
    hurries: Mutex<Option<Hurries>>,
    /// Notified when the next batch has to leave sooner.
    pub(crate) urgent: Notify,
}

/// The responses that were replicated without a pause.
#[derive(Clone, Copy)]
struct Hurries {
    count: u64,
    /// When the partition has its whole allowance again.
    rested_at: Monotonic,
}

/// Counts a call that waits for replication, until it is dropped.
pub(crate) struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ReplicationLags {
    fn by_home(&self) -> MutexGuard<'_, HashMap<HomeId, ReplicationLag>> {
        self.by_home.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the lag of a home. `keys` is the number of mutations that are not replicated, `merged` how far the
    /// global group has merged this region's streams, `written` how far they are written.
    pub(crate) fn update(&self, home: &HomeId, keys: u64, merged: StreamPosition, written: StreamPosition) {
        let (now, mut lags) = (clock::monotonic(), self.by_home());
        if keys == 0 {
            lags.remove(home);
            return;
        }
        let known =
            lags.entry(home.clone()).or_insert(ReplicationLag { mutations: keys, since: now, mark: (written, now) });
        known.mutations = keys;
        if merged >= known.mark.0 {
            // Everything written up to the mark is replicated, so the rest was written after it.
            (known.since, known.mark) = (known.mark.1, (written, now));
        }
    }

    /// The lag of a home, if there is any.
    pub(crate) fn get(&self, home: &HomeId) -> Option<ReplicationLag> {
        self.by_home().get(home).copied()
    }

    /// Counts a call that waits for replication, so that the next batch is sent sooner.
    pub(crate) fn begin_wait(&self) -> WaiterGuard<'_> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        self.urgent.notify_waiters();
        WaiterGuard(&self.waiters)
    }

    /// Lets the next batch leave at once, since it has a response, unless the partition has used up its share of such
    /// batches. The region has `partitions` of them.
    pub(crate) fn hurry(&self, partitions: usize, now: Monotonic) {
        let interval = HURRY_INTERVAL.saturating_mul(u32::try_from(partitions).unwrap_or(u32::MAX));
        let mut hurries = self.hurries.lock().unwrap_or_else(PoisonError::into_inner);
        let Hurries { count, rested_at } = hurries.unwrap_or(Hurries { count: 0, rested_at: now });
        let rested_at = rested_at.max(now).plus(interval);
        if rested_at.since(now) <= interval.saturating_mul(HURRY_BURST) {
            *hurries = Some(Hurries { count: count.wrapping_add(1), rested_at });
            self.urgent.notify_waiters();
        }
    }

    /// How often [`Self::hurry`] has asked for a batch.
    pub(crate) fn hurries(&self) -> u64 {
        self.hurries.lock().unwrap_or_else(PoisonError::into_inner).map_or(0, |hurries| hurries.count)
    }

    /// Whether a call waits for replication.
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn under_load_a_partition_hurries_only_its_share_of_batches() {
        let lags = ReplicationLags::default();
        let begun = clock::monotonic();
        for ms in 0..=64_000 {
            lags.hurry(16, begun.plus(Duration::from_millis(ms)));
        }
        assert_eq!(lags.hurries(), u64::from(HURRY_BURST) + 64 * 25 / 16);
    }
}
