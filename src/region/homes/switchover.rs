//! Planned switchover of a home to its preferred region, with no key in doubt (R14): running calls end, the epoch is
//! sealed, the rest of its stream is replicated, and then the other region acts. A change of consistency or of the
//! voters, or a shorter home lease, needs the same steps.
//!
//! The preferred region repeats its request, which proves that it runs and has a majority of its nodes. A request
//! counts for 2 s only. If a switchover fails, the home stays in its epoch. If that is sealed already, this region
//! continues in the next one.

use std::time::Duration;

use crate::base::clock;
use crate::base::ids::Epoch;
use crate::consensus::raft::ProposeError;
use crate::region::homes::controller::HomeController;
use crate::region::leader::switchovers::NextEpoch;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::{TakeOver, TakeOverCause};
use crate::rules::multi_region::regional_epoch::{self, RegionalHomeState};
use crate::rules::multi_region::state::Home;

/// Maximum wait for running calls on the home's keys. Then the switchover fails.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for the replication of the last mutation.
const MERGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after a switchover that failed, since calls wait during each.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

impl HomeController {
    /// What the home's next epoch is to be, if one is due.
    pub(crate) fn next_epoch(&self, known: &Home) -> Option<NextEpoch> {
        let lease_ms = self.lease_basis(known).tolerated_ms();
        let pending = (self.pending_consistency(), self.pending_electorate(Some(known)));
        self.leader.switchovers.next_epoch(&self.home, known, pending, lease_ms, clock::monotonic())
    }

    /// Ends the home's epoch and begins the next one as requested.
    pub(crate) async fn try_switchover(&self, known: &Home, own: &RegionalHomeState) -> Result<(), ProposeError> {
        let started = clock::monotonic();
        let Some(wish) = self.next_epoch(known) else { return Ok(()) };
        let result = self.switch_over(&wish, known, own).await;
        let (to, reason) = (&wish.region, wish.reason(known));
        match &result {
            Ok(()) => tracing::info!(
                partition = %self.partition.id(), home = %self.home, %to, reason,
                took = ?clock::monotonic().since(started),
                "a home was switched over"
            ),
            Err(error) => {
                self.leader.switchovers.pause(&self.home, clock::monotonic().plus(RETRY_PAUSE));
                tracing::warn!(
                    partition = %self.partition.id(), home = %self.home, %to, reason, %error,
                    "the switchover of a home failed: it is tried again after a pause"
                );
            }
        }
        result
    }

    async fn switch_over(&self, wish: &NextEpoch, known: &Home, own: &RegionalHomeState) -> Result<(), ProposeError> {
        // After the seal no region can act until the whole stream is replicated, so most of it is replicated first.
        let written = self.partition.group.regional_home(&self.home).streams.get(&known.epoch).copied();
        let so_far = written.map_or(0, |written| written.next.saturating_sub(1));
        self.require_merged(known, own, so_far, "the epoch so far").await?;
        let moves = &self.leader.switchovers;
        let _guard = moves.begin_drain(&self.home, &wish.region);
        // Calls that wait for a key are redirected to the next acting region and wait there.
        self.partition.slot.watchers.notify_all();
        let Some(_drained) = moves.wait_drained(&self.home, DRAIN_TIMEOUT).await else {
            let reason = format!("calls on the home's keys did not end within {} s", DRAIN_TIMEOUT.as_secs());
            return Err(ProposeError::Definite(reason));
        };
        self.propose_regional(regional_epoch::EpochCommand::Seal { epoch: known.epoch }).await?;
        let written = self.partition.group.regional_home(&self.home).streams.get(&known.epoch).copied();
        let end = written.filter(|written| written.sealed).map(|written| written.next.saturating_sub(1));
        let end = end.ok_or_else(|| ProposeError::Indefinite("the epoch's seal is not applied here yet".to_owned()))?;
        self.require_merged(known, own, end, "the rest of the epoch").await?;
        self.propose_next_epoch(known, wish, end).await
    }

    /// Begins the first epoch that is replicated to other regions, after this region was the only one. No other region
    /// may act yet.
    pub(crate) async fn begin_first_replicated_epoch(&self, known: &Home) -> Result<(), ProposeError> {
        let (home, region) = (self.home.clone(), self.global_view.own_region.clone());
        let (epoch, incarnation) = (Epoch(known.epoch.0.saturating_add(1)), known.incarnation_of(&region));
        let cause = TakeOverCause::LeaseExpired { renewal: known.renewal };
        self.propose_global(GlobalCommand::TakeOver(TakeOver { home, epoch, region, incarnation, cause })).await
    }

    /// Opens the first epoch that is replicated to other regions, after a wait of up to 2 s for the running calls on
    /// the home's keys. New calls are retried until then. A call that has not ended in time is void in the new epoch,
    /// and its client gets an error.
    pub(crate) async fn open_first_replicated_epoch(
        &self,
        open: regional_epoch::EpochCommand,
    ) -> Result<(), ProposeError> {
        let moves = &self.leader.switchovers;
        let _guard = moves.begin_drain(&self.home, &self.global_view.own_region);
        self.partition.slot.watchers.notify_all();
        let _drained = moves.wait_drained(&self.home, DRAIN_TIMEOUT).await;
        self.propose_regional(open).await
    }

    /// Waits until the global group has merged the epoch's stream up to a position.
    async fn require_merged(
        &self,
        known: &Home,
        own: &RegionalHomeState,
        up_to: u64,
        what: &str,
    ) -> Result<(), ProposeError> {
        let until = clock::monotonic().plus(MERGE_TIMEOUT);
        if self.wait_merged((known.epoch, own.incarnation), up_to, until).await? {
            return Ok(());
        }
        let reason = format!("the global group did not merge {what} within {} s", MERGE_TIMEOUT.as_secs());
        Err(ProposeError::Definite(reason))
    }

    /// This region continues in the next epoch, after a switchover that sealed the last one and then failed.
    pub(crate) async fn resume_after_seal(&self, known: &Home, end: u64) -> Result<(), ProposeError> {
        let wish = NextEpoch {
            region: self.global_view.own_region.clone(),
            is_global: None,
            consistency: self.pending_consistency(),
            electorate: self.pending_electorate(Some(known)),
        };
        self.propose_next_epoch(known, &wish, end).await
    }

    /// Proposes the next epoch, after one that ended with no key in doubt.
    async fn propose_next_epoch(&self, known: &Home, wish: &NextEpoch, end: u64) -> Result<(), ProposeError> {
        let NextEpoch { region, is_global, consistency: contracts, electorate } = wish.clone();
        let cause = TakeOverCause::Planned { end, contracts, is_global, electorate };
        let (epoch, incarnation) = (Epoch(known.epoch.0.saturating_add(1)), known.incarnation_of(&region));
        let home = self.home.clone();
        self.propose_global(GlobalCommand::TakeOver(TakeOver { home, epoch, region, incarnation, cause })).await
    }
}
