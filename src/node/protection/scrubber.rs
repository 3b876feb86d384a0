//! Removes the bytes of erased, replaced and expired payloads from this node's files, once in every interval.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::{POLL, StepError};
use crate::base::{clock, limits, platform};
use crate::consensus::raft::Group;
use crate::router::Router;
use crate::storage::codec::pb;
use crate::storage::store::{ScrubPoint, Store};

/// The interval divided by this is the pause before each try of a scrub. Followers that run get the entries meanwhile.
const GRACE_DIVISOR: u32 = 100;

pub(super) async fn run(router: Router, store: Arc<Store>, interval: Duration) {
    let (region, grace) = (router.region(), interval / GRACE_DIVISOR);
    let slot_after = |unix_ms| next_slot(unix_ms, interval.as_millis() as u64, region.node_id());
    let publish = |last: &pb::Scrub, next_ms: u64| {
        let mut report = region.protection().report();
        (report.scrubbed_round, report.scrubbed_at_unix_ms) = (last.round, last.started_at_unix_ms);
        report.next_scrub_at_unix_ms = next_ms.saturating_add(grace.as_millis() as u64);
    };
    // Without a record that can be read, no scrub counts as done.
    let stored = store.last_scrub().ok().flatten();
    let mut due_ms = slot_after(stored.map_or_else(clock::wall_unix_ms, |last| last.started_at_unix_ms));
    let mut last = stored.unwrap_or_default();
    loop {
        publish(&last, slot_after(clock::wall_unix_ms()));
        sleep(POLL).await;
        let now_ms = clock::wall_unix_ms();
        // The clock may have been set back.
        due_ms = due_ms.min(slot_after(now_ms));
        if now_ms < due_ms {
            continue;
        }
        due_ms = slot_after(now_ms);
        publish(&last, due_ms);
        match scrub(&router, &store, last.round, Timing::of(last.started_at_unix_ms, now_ms, interval)).await {
            Ok(done) => last = done,
            Err(error) => {
                tracing::error!(%error, "erased and expired responses stay in the files until the next scrub")
            }
        }
    }
}

/// Scrubs the files. `last_round` is that of the scrub before. The entries that a member lacks are removed last, so that it
/// has hours to return.
async fn scrub(router: &Router, store: &Arc<Store>, last_round: u64, timing: Timing) -> Result<pb::Scrub, StepError> {
    let patient_until = clock::monotonic().plus(timing.patience);
    let (region, started_at_unix_ms) = (router.region(), clock::wall_unix_ms());
    let round = region.cluster_config().protection.round();
    // A node that is cut off still removes what it has applied, but may lack the replacements of a cleanup.
    let round = if round > last_round && router.catch_up().await.is_ok() { round } else { last_round };
    let positions: Vec<_> = region.all_groups().map(|group| (group, group.position())).collect();
    let done = pb::Scrub { started_at_unix_ms, round };
    let point = store.running_scrub_point().await?.paced_for(timing.pacing);
    let running = || positions.iter().filter(|(group, _)| group.stop_reason().is_none()).copied().collect::<Vec<_>>();
    sleep(timing.grace).await;
    // Every try has the same positions, so that it does not outdate the snapshots for which the last one had to wait.
    while let Err(error) = rewrite_files(running(), store, &point).await {
        pause_after(error, timing).await;
    }
    while clock::monotonic() < patient_until && running().iter().any(|(group, position)| group.is_needed(*position)) {
        sleep(POLL.min(patient_until.since(clock::monotonic()))).await;
    }
    while let Err(error) = purge_archives(running()).await {
        pause_after(error, timing).await;
    }
    if let Some(why) = positions.iter().find_map(|(group, _)| group.stop_reason()) {
        return Err(format!("a partition has stopped: {why}").into());
    }
    let store = Arc::clone(store);
    platform::run_blocking(move || store.set_last_scrub(&done)).await??;
    tracing::info!("a scrub is complete");
    Ok(done)
}

async fn rewrite_files(positions: Vec<(&Group, u64)>, store: &Arc<Store>, point: &ScrubPoint) -> Result<(), StepError> {
    for (group, position) in positions {
        group.retire_through(position).await?;
    }
    let (store, point) = (Arc::clone(store), point.clone());
    Ok(platform::run_blocking(move || store.scrub(&point)).await??)
}

async fn purge_archives(positions: Vec<(&Group, u64)>) -> Result<(), StepError> {
    for (group, position) in positions {
        group.purge_through(position).await?;
    }
    Ok(())
}

async fn pause_after(error: StepError, timing: Timing) {
    tracing::warn!(%error, "erased and expired responses may still be in the files: retrying");
    sleep(timing.grace.max(POLL)).await;
}

/// The times that a scrub allows itself.
#[derive(Clone, Copy)]
struct Timing {
    /// The pause before each try.
    grace: Duration,
    /// For how long it may pause between its steps.
    pacing: Duration,
    /// For how long it leaves the entries that a member lacks.
    patience: Duration,
}

impl Timing {
    /// A scrub that begins late, as after a restart, has that much less time. `last_ms` is the start of the last finished
    /// scrub, or 0 if there is none.
    fn of(last_ms: u64, now_ms: u64, interval: Duration) -> Self {
        let age_ms = if last_ms == 0 { 0 } else { now_ms.saturating_sub(last_ms) };
        let late = Duration::from_millis(age_ms).saturating_sub(interval);
        Self {
            grace: interval / GRACE_DIVISOR,
            pacing: (interval / limits::SCRUB_PACING_DIVISOR).saturating_sub(late),
            patience: (interval / limits::SCRUB_PATIENCE_DIVISOR).saturating_sub(late),
        }
    }
}

/// The first time after `unix_ms` at which a node scrubs. Eleven nodes in a row have different times, so that the nodes
/// of a region do not compact at once.
const fn next_slot(unix_ms: u64, interval_ms: u64, node_id: u64) -> u64 {
    let offset_ms = interval_ms * (node_id % 11 * 4 % 11) / 11;
    unix_ms + interval_ms - (unix_ms + offset_ms) % interval_ms
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_late_scrub_pauses_less_or_not_at_all() {
        let paced_ms = |last_ms, now_ms| Timing::of(last_ms, now_ms, Duration::from_millis(12)).pacing.as_millis();
        assert_eq!([90, 112, 114, 115, 900].map(|now_ms| paced_ms(100, now_ms)), [3, 3, 1, 0, 0]);
        assert_eq!(paced_ms(0, 900), 3, "the first scrub");
    }

    #[test]
    fn each_node_has_a_time_of_its_own_in_every_interval() {
        let slots: BTreeSet<u64> = (1..=11).map(|node| next_slot(5_000, 1_100, node)).collect();
        assert!(slots.len() == 11 && slots.iter().all(|slot| (5_001..=6_100).contains(slot)), "{slots:?}");
        let first = next_slot(5_000, 1_100, 3);
        assert_eq!((next_slot(first - 1, 1_100, 3), next_slot(first, 1_100, 3)), (first, first + 1_100));
    }
}
