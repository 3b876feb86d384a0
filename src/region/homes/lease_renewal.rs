//! Renews the lease of a home that this region acts for. It runs beside the other steps of the controller, which can
//! take longer than a lease.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::Epoch;
use crate::consensus::raft::{ProposeError, Urgency};
use crate::region::homes::controller::{HomeController, STEP_TIMEOUT};
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::RenewLease;
use crate::rules::multi_region::home_lease::{LeaseBasis, renewal_interval_ms};
use crate::rules::multi_region::state::Home;
use crate::storage::codec::batch::{GlobalOperation, LogOperation};

/// The pause after a renewal that failed.
const RETRY: Duration = Duration::from_millis(50);

/// The renewals in one epoch.
#[derive(Clone, Copy, Debug)]
struct Renewals {
    epoch: Epoch,
    /// When the next one is due.
    next: Monotonic,
    /// Since when they fail.
    failing_since: Option<Monotonic>,
    /// The term of the global group in which the last one began and failed.
    failed_in: Option<u64>,
    /// Whether the log has a warning about these failures.
    is_reported: bool,
}

impl HomeController {
    /// Runs until the term ends. `stepped` is notified after each step of the controller: a new epoch needs a lease at
    /// once.
    pub(crate) async fn renew_leases(&self, stepped: &Notify) {
        let mut renewals: Option<Renewals> = None;
        loop {
            let open = self.partition.group.regional_home(&self.home).open_position().map(|(epoch, _)| epoch);
            let acts = |known: &Home| known.acting == self.global_view.own_region && open == Some(known.epoch);
            let pause = match self.global_view.replica.home(&self.home).filter(acts) {
                None => clock::until_beat(clock::BEAT),
                Some(known) => {
                    let (epoch, next) = (known.epoch, clock::monotonic());
                    let first = Renewals { epoch, next, failing_since: None, failed_in: None, is_reported: false };
                    let state = renewals.insert(renewals.filter(|state| state.epoch == epoch).unwrap_or(first));
                    if next >= state.next {
                        self.renew_or_warn(&known, state).await;
                    }
                    state.next.since(clock::monotonic())
                }
            };
            let _woken = timeout(pause, stepped.notified()).await;
        }
    }

    /// What the length of a lease follows from.
    pub(crate) fn lease_basis(&self, known: &Home) -> LeaseBasis {
        // After a crash the setting may be an old one, until the log is applied again.
        let configured_ms = match self.partition.homes.is_recovered() || known.lease_ms == 0 {
            true => self.global_view.replication_limits().home_lease_ms,
            false => known.lease_ms,
        };
        let round_trip = self.global_view.replica.group().round_trip();
        LeaseBasis { configured_ms, round_trip_ms: round_trip.and_then(|took| u32::try_from(took.as_millis()).ok()) }
    }

    /// Renews the lease, and warns once if that fails for as long as a lease lasts.
    async fn renew_or_warn(&self, known: &Home, state: &mut Renewals) {
        let (began, lease_ms) = (clock::monotonic(), self.lease_basis(known).lease_ms());
        let next = began.plus(clock::until_beat(Duration::from_millis(renewal_interval_ms(lease_ms))));
        // A renewal that failed under an earlier leader does not show that this node applies late.
        let term = Some(self.global_view.replica.group().leader().term);
        let has_failed = std::mem::replace(&mut state.failed_in, term) == term;
        let Err(error) = self.renew(known, lease_ms, has_failed).await else {
            *state = Renewals { next, failing_since: None, failed_in: None, is_reported: false, ..*state };
            return;
        };
        let (partition, home, now) = (self.partition.id(), &self.home, clock::monotonic());
        state.next = now.plus(RETRY);
        let is_expired = now.since(*state.failing_since.get_or_insert(began)) >= Duration::from_millis(lease_ms.into());
        if is_expired && !std::mem::replace(&mut state.is_reported, true) {
            tracing::warn!(
                %partition, %home, %error,
                "the home lease cannot be renewed, so this region grants none of the home's keys"
            );
        } else {
            tracing::debug!(%partition, %home, %error, "a renewal of the home lease failed: retrying");
        }
    }

    /// Renews the lease. It counts from before the request, and only if the regional group commits an entry first: a
    /// leader without a majority, or with a stalled disk, does not keep the home (R1).
    async fn renew(&self, known: &Home, lease_ms: u32, has_failed: bool) -> Result<(), ProposeError> {
        if has_failed {
            // Renewals that commit and are not applied here would give no lease, yet keep others from taking over.
            self.global_view.global.propose(self.partition.id(), None, clock::monotonic().plus(STEP_TIMEOUT)).await?;
        }
        let requested = clock::monotonic();
        self.partition.group.propose(LogOperation::Tick).await?;
        let renewal = RenewLease {
            home: self.home.clone(),
            region: self.global_view.own_region.clone(),
            incarnation: known.incarnation,
            epoch: known.epoch,
            lease_ms,
        };
        let has_time =
            self.leader.home_leases.left(&self.home, known.epoch) > Duration::from_millis(lease_ms.into()) / 2;
        let urgency = if has_time { Urgency::Periodic } else { Urgency::Immediate };
        let operation = GlobalOperation { command: GlobalCommand::RenewLease(renewal), envelopes: Vec::new() };
        self.submit_global(operation, urgency, STEP_TIMEOUT).await?;
        if self.leader.home_leases.left(&self.home, known.epoch).is_zero() {
            // The replica has just caught up, and no key is granted before this check.
            self.merged_prefix(&self.stream_id(known.epoch, known.incarnation)).await?;
        }
        let until = requested.plus(Duration::from_millis(lease_ms.into()));
        self.leader.home_leases.renew(&self.home, known.epoch, until);
        Ok(())
    }
}
