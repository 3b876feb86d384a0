//! What other regions lack of this region's decisions, as the leader that replicates them knows it.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId};
use crate::base::limits;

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

/// The lag of each home, and the reasons to replicate sooner.
#[derive(Default)]
pub(crate) struct ReplicationLags {
    /// A home without lag has no entry.
    by_home: Mutex<HashMap<HomeId, ReplicationLag>>,
    demand: Mutex<ShipDemand>,
    /// When the partition has its whole allowance of early batches again.
    rested_at: Mutex<Option<Monotonic>>,
    /// Notified when the demand has changed.
    pub(crate) demanded: Notify,
}

/// How often each reason to send a batch before the next beat has occurred in this term.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShipDemand {
    /// A call began to wait for replication.
    pub(crate) waits: u64,
    /// A response was stored, within the allowance of early batches.
    pub(crate) hurries: u64,
    /// A key changed in a way that no vote of another region shows.
    pub(crate) prompts: u64,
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

    /// The reasons for early batches so far.
    pub(crate) fn demand(&self) -> ShipDemand {
        *self.demand.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets what is written so far leave at once, since a call waits for its replication.
    pub(crate) fn flush(&self) {
        self.count(|demand| &mut demand.waits);
    }

    /// Lets a change leave at once if its stream has been quiet.
    pub(crate) fn prompt(&self) {
        self.count(|demand| &mut demand.prompts);
    }

    /// Lets the next batch leave at once, since it has a response whose commit `took` so long. That is left out if the
    /// node is busy, or the partition has used up its share of such batches. The region has `partitions` of them.
    pub(crate) fn hurry(&self, partitions: usize, took: Duration, now: Monotonic) {
        let interval = HURRY_INTERVAL.saturating_mul(u32::try_from(partitions).unwrap_or(u32::MAX));
        let mut rested_at = self.rested_at.lock().unwrap_or_else(PoisonError::into_inner);
        let next = rested_at.unwrap_or(now).max(now).plus(interval);
        if next.since(now) <= interval.saturating_mul(HURRY_BURST) {
            // A slow commit uses up its share too. Otherwise the few quick ones of a busy node would take all of it.
            *rested_at = Some(next);
            if took < Duration::from_millis(limits::BUSY_COMMIT_MS) {
                self.count(|demand| &mut demand.hurries);
            }
        }
    }

    fn count(&self, reason: fn(&mut ShipDemand) -> &mut u64) {
        *reason(&mut self.demand.lock().unwrap_or_else(PoisonError::into_inner)) += 1;
        self.demanded.notify_waiters();
    }
}
