//! Background work of a node: advances log time, runs the `sweeper`, proposes lapses, takes snapshots, and monitors
//! the disk and the groups.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId};
use crate::base::platform;
use crate::region::Region;
use crate::region::config::service::ConfigService;
use crate::region::keys::leader_call::LeaderCall;
use crate::region::leader::PartitionLeader;
use crate::region::leader::grant_leases::{ExpiredLease, GrantLeases};
use crate::region::partition::Partition;
use crate::region::partition::sweeper::Sweeper;
use crate::rules::multi_region::attempt::GrantScope;
use crate::rules::reservation::command::CommandKind;
use crate::storage::codec::batch::LogOperation;

/// How often a partition checks for work.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);
/// The sizes of the groups are read once in this many beats: RocksDB visits every table for them.
const CONTENTS_BEATS: u32 = 8;
/// Log time advances at least this often while there are no other entries, in milliseconds.
const IDLE_TICK_MS: u64 = 60_000;
/// How often leases are checked while there are none. Also the maximum time to accept the clock in the global group.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// When a lapse is proposed again if its proposal had no effect.
const LAPSE_RETRY: Duration = Duration::from_millis(250);
/// The maximum number of lapses that are proposed at a time.
const MAX_LAPSES: usize = 512;
/// The shortest time between two warnings about a held clock.
const HELD_CLOCK_NOTICE: Duration = Duration::from_secs(600);

impl Region {
    /// Keeps the readings of the disk current, for as long as the node runs. A disk that stands still holds up only this.
    pub(crate) async fn monitor_disk(self: Arc<Self>) {
        for is_contents_due in (1..=CONTENTS_BEATS).map(|beat| beat == CONTENTS_BEATS).cycle() {
            clock::beat(clock::BEAT).await;
            let region = Arc::clone(&self);
            let _panic_is_logged = platform::run_blocking(move || region.disk().measure(&region.store)).await;
            if is_contents_due {
                Arc::clone(&self.store).refresh_contents().await;
            }
        }
    }

    /// Monitors the groups and the processors, for as long as the node runs.
    pub(crate) async fn monitor(self: Arc<Self>) {
        loop {
            self.keys.admission.demand.next_beat();
            self.keys.admission.pauses.forget();
            let batch_period = self.keys.admission.shedding.next_batch_period();
            self.peers.set_overloaded(!batch_period.is_zero() && self.keys.admission.replays.is_on());
            self.store.count_beat();
            for partition in self.partitions.iter() {
                partition.group.set_batch_period(batch_period);
                partition.group.stop_if_failed();
                // Without its replica of the global group, this node would lead and apply nothing from other regions.
                if let Some(why) = partition.global_view.as_ref().and_then(|view| view.replica.group().stop_reason()) {
                    partition.group.stop_serving(&format!("its global group has stopped on this node: {why}"));
                }
            }
            self.keys.refresh_cluster_keys();
            let late = clock::beat(clock::BEAT).await;
            self.keys.admission.saturation.record(late);
            self.keys.admission.replays.record(late);
        }
    }
}

impl Partition {
    /// Takes snapshots of the partition, for as long as the node runs.
    pub(crate) async fn take_snapshots(self) {
        while self.group.stop_reason().is_none() {
            clock::beat(MAINTENANCE_INTERVAL).await;
            if let Err(error) = self.group.snapshot_if_due().await {
                tracing::debug!(%error, "no snapshot was taken");
            }
        }
    }
}

/// Maintains one partition while this node leads it. It sweeps only while it has the permit of `turn`.
pub(crate) async fn maintain(partition: Partition, accept_clock_jump: bool, turn: Arc<Semaphore>) {
    let mut known = MaintenanceState::default();
    while partition.group.stop_reason().is_none() {
        clock::beat(MAINTENANCE_INTERVAL).await;
        maintain_as_leader(&partition, accept_clock_jump, &mut known, &turn).await;
    }
}

/// The homes with an ended epoch that is not settled, each with the first epoch after all of those.
type SettledSince = Vec<(HomeId, Epoch)>;

/// What is remembered between two passes of one term.
#[derive(Default)]
struct MaintenanceState {
    /// When the last warning about a held clock was logged.
    warned_at: Option<Monotonic>,
    /// The homes with unsettled epochs at the last sweep.
    last_sweep: Option<SettledSince>,
    sweeper: Sweeper,
}

/// The work of a leader: everything that needs a proposal.
async fn maintain_as_leader(
    partition: &Partition,
    accept_clock_jump: bool,
    progress: &mut MaintenanceState,
    turn: &Semaphore,
) {
    let state = partition.group.state();
    let held_view = partition.global_view.as_ref().filter(|view| view.replica.group().state().clock_held);
    if state.clock_held || held_view.is_some() {
        if accept_clock_jump {
            if state.clock_held
                && let Ok(accept) = partition.accept_clock(None)
            {
                propose(partition, accept).await;
            }
            if let Some(view) = held_view
                && let Ok(accept) = partition.accept_clock(None)
            {
                let until = clock::monotonic().plus(IDLE_INTERVAL);
                if let Err(error) = view.global.propose(partition.id(), Some(accept), until).await {
                    tracing::debug!(partition = %partition.id(), %error, "the global group did not accept the clock");
                }
            }
        } else if progress.warned_at.is_none_or(|at| clock::monotonic().since(at) > HELD_CLOCK_NOTICE) {
            progress.warned_at = Some(clock::monotonic());
            tracing::warn!(
                partition = %partition.id(),
                log_time_unix_ms = state.log_time.unix_ms(),
                clock_unix_ms = clock::wall_unix_ms(),
                "the clock is over an hour ahead of log time, so records expire late: if the data is an older copy, it \
                 has lost keys and needs `holdfast restore`; otherwise check the clock, then `holdfast ctl clock accept`"
            );
        }
    }
    if !accept_clock_jump {
        if state.clock_held {
            propose(partition, LogOperation::FollowElapsedTime).await;
        }
        if let Some(view) = held_view {
            let until = clock::monotonic().plus(IDLE_INTERVAL);
            if let Err(error) = view.global.propose(partition.id(), Some(LogOperation::FollowElapsedTime), until).await
            {
                tracing::debug!(partition = %partition.id(), %error, "log time of the global group stands still");
            }
        }
    }
    tick(partition, state.log_time.unix_ms()).await;
    let settled = partition.global_view.as_ref().map(|view| view.settled_since()).unwrap_or_default();
    if progress.last_sweep.as_ref() != Some(&settled) {
        // Records that had to stay may be removable now.
        partition.group.restart_sweep();
        progress.last_sweep = Some(settled.clone());
    }
    progress.sweeper.sweep(partition, &settled, state.log_time.unix_ms(), turn).await;
}

/// Advances log time. If it stood still for an hour, the clock would be held.
async fn tick(partition: &Partition, log_time_unix_ms: u64) {
    if clock::wall_unix_ms().saturating_sub(log_time_unix_ms) > IDLE_TICK_MS {
        propose(partition, LogOperation::Tick).await;
    }
}

/// Proposes an operation that a later pass repeats if it fails.
async fn propose(partition: &Partition, operation: LogOperation) {
    if let Err(error) = partition.group.propose(operation).await {
        tracing::debug!(partition = %partition.id(), %error, "a maintenance operation failed: it is tried again");
    }
}

/// Proposes a lapse for every lease that expires in a term.
pub(crate) async fn lapse_leases(partition: Partition, leader: Arc<PartitionLeader>, config: Arc<ConfigService>) {
    let leases = &leader.grant_leases;
    loop {
        let now = clock::monotonic();
        let pause = leases
            .next_expiry()
            .map_or(Duration::MAX, |at| at.since(now))
            .min(clock::until_beat(GrantLeases::CHECK_INTERVAL));
        // A new lease may end before the one that this waits for.
        let _ = tokio::time::timeout(pause, leases.changed.notified()).await;
        let due = leases.take_due(clock::monotonic(), MAX_LAPSES, LAPSE_RETRY);
        let proposals = due.into_iter().map(|lapsed| lapse(&partition, &leader, &config, lapsed));
        futures_util::future::join_all(proposals).await;
    }
}

async fn lapse(partition: &Partition, leader: &Arc<PartitionLeader>, config: &ConfigService, lapsed: ExpiredLease) {
    if partition.group.leader().term != leader.term {
        // The current leader counts the lease again.
        return;
    }
    let Ok(Some(placement)) = partition.place_record(&lapsed.key) else { return };
    // A `local` grant ends in the region that made it, whichever region acts for the home.
    let scope = match GrantScope::of(lapsed.token.epoch) {
        GrantScope::Local => GrantScope::Local,
        GrantScope::Epoch(_) => match partition.group.open_epoch(&placement.home) {
            Some(open) => GrantScope::Epoch(open),
            None => return,
        },
    };
    let call = LeaderCall::internal(partition, leader, placement, scope);
    if call.lease_view().is_some() && call.lease_left().is_zero() {
        // Another region may act by now, and may have extended the lease.
        return;
    }
    if let Err(failure) = call.refresh_lease(&lapsed.key, config).await {
        return tracing::debug!(%failure, "a lapse is delayed: the global state of its key cannot be read yet");
    }
    let kind = match lapsed.never_returned && call.may_void(lapsed.token) {
        true => CommandKind::Void { token: lapsed.token },
        false => CommandKind::Lapse { token: lapsed.token, lease_revision: lapsed.lease_revision },
    };
    if let Err(error) = call.propose(&lapsed.key, kind, bytes::Bytes::new()).await {
        tracing::debug!(%error, "a lapse was not committed: it is proposed again");
    }
}
