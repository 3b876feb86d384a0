//! The controller of a home: one task for each home of a partition that this node leads.
//!
//! Pure rules decide the next step. This module executes it, and counts the time after which this region takes over.
//! `lease_renewal` renews the home lease. All times are of this process's monotonic clock, so no wall clock decides who may execute.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId, PartitionId, RegionName};
use crate::base::limits;
use crate::base::peer_proto::v1::WantRequest;
use crate::consensus::raft::{ProposeError, Urgency};
use crate::consensus::state_machine::OperationReply;
use crate::region::config::policy_cache::PolicyCache;
use crate::region::homes::sweep_cursor::SweepCursor;
use crate::region::leader::PartitionLeader;
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::{Adopt, AdoptRestored, StreamChange, TakeOver, TakeOverCause};
use crate::rules::multi_region::controller::{self, ControllerInput, ControllerStep};
use crate::rules::multi_region::electorate::{Electorate, next_electorate};
use crate::rules::multi_region::home_lease;
use crate::rules::multi_region::regional_epoch::{self, RegionalHomeState};
use crate::rules::multi_region::state::{Home, StreamId};
use crate::storage::codec::batch::{GlobalOperation, LogOperation};
use crate::storage::store::{KeyQueue, StoreError};

/// How often the controller checks for a step.
const CHECK_INTERVAL: Duration = Duration::from_millis(125);
/// Maximum time for one step, which needs a majority of the regions. Then it is tried again.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a preferred region requests a home.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// The controller of one home in one partition.
#[derive(Clone)]
pub(crate) struct HomeController {
    pub(crate) partition: Partition,
    /// The term in which it runs.
    pub(crate) leader: Arc<PartitionLeader>,
    pub(crate) global_view: Arc<GlobalView>,
    pub(crate) policies: Arc<PolicyCache>,
    pub(crate) home: HomeId,
    /// The regions that may act, the preferred one first. Used until the global group has an order for the home.
    pub(crate) order: Vec<RegionName>,
}

/// Timers and progress of the controller in the current term.
#[derive(Default)]
struct ControllerState {
    /// Progress of the global sweep.
    sweep: SweepCursor,
    /// When this region requests the home next.
    request_at: Option<Monotonic>,
    /// Progress of replicating the records from the time as a single region.
    backfill: BackfillProgress,
}

/// The progress of replicating the records from the time as a single region, in the current term.
#[derive(Default)]
pub(crate) struct BackfillProgress {
    /// The keys that are not replicated yet. `None` before the first page.
    pub(crate) keys: Option<KeyQueue>,
    /// The remaining horizons. `None` until all records are replicated.
    pub(crate) horizons: Option<Vec<StreamChange>>,
}

pub(crate) fn read_error(error: StoreError) -> ProposeError {
    ProposeError::Definite(error.to_string())
}

impl HomeController {
    /// Runs until the term ends.
    pub(crate) async fn run(self) {
        let stepped = Notify::new();
        tokio::join!(self.run_steps(&stepped), self.renew_leases(&stepped));
    }

    async fn run_steps(&self, stepped: &Notify) {
        let request_at = Some(clock::monotonic().plus(Duration::from_millis(limits::FAILBACK_AFTER_MS)));
        let mut state = ControllerState { request_at, ..ControllerState::default() };
        let mut is_busy = false;
        loop {
            if is_busy {
                stepped.notify_one();
            } else {
                clock::beat(CHECK_INTERVAL).await;
            }
            is_busy = self.reconcile(&mut state).await.unwrap_or_else(|error| {
                tracing::debug!(
                    partition = %self.partition.id(), home = %self.home, %error,
                    "a step of the home controller failed: retrying"
                );
                false
            });
        }
    }

    /// Executes the next step. Returns whether there was one: then another may follow at once.
    async fn reconcile(&self, state: &mut ControllerState) -> Result<bool, ProposeError> {
        if let Some(preview) = self.global_view.replica.preview() {
            // A region that is behind could not grant, so it neither takes over nor requests a home.
            state.request_at = Some(clock::monotonic().plus(Duration::from_millis(limits::FAILBACK_AFTER_MS)));
            return self.report_early(&preview).await.map(|()| false);
        }
        let known = self.global_view.replica.home(&self.home);
        let own = self.partition.group.regional_home(&self.home);
        let me = &self.global_view.own_region;
        let now = self.global_view.replica.group().state().expiry_time();
        let is_asked = known.as_ref().is_some_and(|known| known.acting == *me && self.next_epoch(known).is_some());
        let config = self.global_view.global.cluster_config();
        let regions = &config.regions;
        let merged_epoch = known.as_ref().and_then(|known| self.epoch_to_settle(known));
        let sight = ControllerInput {
            me,
            order: &self.order,
            known: known.as_ref(),
            own: &own,
            regions,
            now,
            is_requested: is_asked,
            merged_epoch,
        };
        let shipped = |epoch| self.global_view.replica.stream(&self.stream_id(epoch, own.incarnation)).ok();
        if let Some(step) = controller::next(&sight, shipped) {
            if matches!(step, ControllerStep::Settle(epoch) if Some(epoch) != merged_epoch) {
                // An epoch of this region is settled late, so the region was disconnected. It does not request the home
                // right away.
                state.request_at = Some(clock::monotonic().plus(Duration::from_millis(limits::FAILBACK_AFTER_MS)));
            }
            return self.execute(step, known.as_ref(), &own).await.map(|()| true);
        }
        let Some(known) = known else { return Ok(false) };
        let to_backfill = controller::epoch_to_backfill(&known, me, &own);
        if known.acting == *me && own.open == Some(known.epoch) {
            if let Some(epoch) = to_backfill {
                return self.backfill_page(epoch, own.incarnation, &mut state.backfill).await.map(|()| true);
            }
            return self.sweep(&known, &own, &mut state.sweep).await.map(|()| false);
        }
        if self.check_failover(&known, &own).await? {
            return Ok(true);
        }
        self.request_failback(&known, &mut state.request_at).await;
        match to_backfill {
            Some(epoch) => self.backfill_page(epoch, own.incarnation, &mut state.backfill).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Requests the home from the acting region, if this region is preferred.
    async fn request_failback(&self, known: &Home, ask_at: &mut Option<Monotonic>) {
        let now = clock::monotonic();
        if controller::should_request_home(known, &self.global_view.own_region) && ask_at.is_none_or(|at| now >= at) {
            *ask_at = Some(now.plus(REQUEST_INTERVAL));
            let want = WantRequest {
                partition: u32::from(self.partition.id().0),
                home: self.home.as_str().to_owned(),
                region: self.global_view.own_region.as_str().to_owned(),
                global: None,
            };
            self.global_view.global.request_home(self.partition.id(), &known.acting, &want).await;
        }
    }

    pub(crate) fn stream_id(&self, epoch: Epoch, incarnation: u64) -> StreamId {
        StreamId { home: self.home.clone(), epoch, region: self.global_view.own_region.clone(), incarnation }
    }

    /// An ended epoch of another region whose stream is merged, including the seal. Lost epochs are omitted.
    fn epoch_to_settle(&self, known: &Home) -> Option<Epoch> {
        let others =
            known.ended.iter().filter(|ended| ended.lost.is_none() && ended.region != self.global_view.own_region);
        let mut others = others.map(|ended| StreamId {
            home: self.home.clone(),
            epoch: ended.epoch,
            region: ended.region.clone(),
            incarnation: ended.incarnation,
        });
        others.find(|id| self.global_view.replica.stream(id).is_ok_and(|stream| stream.sealed)).map(|id| id.epoch)
    }

    async fn execute(
        &self,
        step: ControllerStep,
        known: Option<&Home>,
        own: &RegionalHomeState,
    ) -> Result<(), ProposeError> {
        let home = self.home.clone();
        match step {
            ControllerStep::Adopt => self.adopt(own).await,
            ControllerStep::LetAct { region, may } => {
                self.propose_global(GlobalCommand::LetAct { home, region, may }).await
            }
            ControllerStep::Settle(epoch) => self.propose_global(GlobalCommand::Settle { home, epoch }).await,
            ControllerStep::Retire(epoch) => self.propose_global(GlobalCommand::Retire { home, epoch }).await,
            ControllerStep::BeginEpoch => match known {
                Some(known) => self.begin_first_replicated_epoch(known).await,
                None => Ok(()),
            },
            ControllerStep::Seal(epoch) => self.propose_regional(regional_epoch::EpochCommand::Seal { epoch }).await,
            ControllerStep::Open { epoch, incarnation } => {
                let open = regional_epoch::EpochCommand::Open { epoch, incarnation };
                if own.is_single_region() {
                    self.open_first_replicated_epoch(open).await
                } else {
                    self.propose_regional(open).await
                }
            }
            ControllerStep::DeleteStream(epoch) => {
                self.propose_regional(regional_epoch::EpochCommand::Forget { epoch }).await
            }
            ControllerStep::SwitchOver => match known {
                Some(known) => self.try_switchover(known, own).await,
                None => Ok(()),
            },
            ControllerStep::ResumeInNextEpoch { end } => match known {
                Some(known) => self.resume_after_seal(known, end).await,
                None => Ok(()),
            },
        }
    }

    /// Brings the home under the global group. If it has granted nothing yet, its first epoch registers keys already.
    async fn adopt(&self, own: &RegionalHomeState) -> Result<(), ProposeError> {
        // The first cluster key follows the version of a new cluster, which decides whether it registers keys.
        let first = self.global_view.global.replica(PartitionId(0));
        if own.open.is_none() && first.is_some_and(|first| first.group().state().cluster_keys.is_empty()) {
            return Err(ProposeError::Definite("the cluster has no version yet".to_owned()));
        }
        // In a new cluster, this partition's replica may learn its voters after partition 0 has the key. An epoch without
        // an electorate would give untagged keys fixed homes, until a switchover has paused the calls to correct that.
        let members = self.global_view.replica.group().members();
        if own.open.is_none() && (members.voters.is_empty() || members.changing) {
            return Err(ProposeError::Definite("the voters of the global group are not known yet".to_owned()));
        }
        let (home, acting, order) = (self.home.clone(), self.global_view.own_region.clone(), self.order.clone());
        if let Some((epoch, at, retention_ms)) = self.partition.group.state().home(&home).last_restore() {
            let restored = AdoptRestored { home, region: acting, epoch, incarnation: 0, at, retention_ms };
            return self.propose_global(GlobalCommand::AdoptRestored(restored)).await;
        }
        let is_added = !self.partition.homes.hashed().contains(&self.home);
        if is_added && self.adopt_after_restore(own).await? {
            return Ok(());
        }
        let electorate = self.pending_electorate(None).filter(|_| own.open.is_none());
        // A region that was once the only one has all grants of the first epoch of every home, so the home of an added
        // region begins after it.
        let epoch = own.open.unwrap_or(Epoch(Epoch::FIRST.0 + u64::from(is_added)));
        self.propose_global(GlobalCommand::Adopt(Adopt { home, acting, epoch, order, electorate })).await
    }

    /// Adopts the home of an added region with the lost epoch of a restore, if the other homes still have one: a tenant
    /// that the restore has lost may get this home. Returns whether it did.
    async fn adopt_after_restore(&self, own: &RegionalHomeState) -> Result<bool, ProposeError> {
        self.global_view.global.propose(self.partition.id(), None, clock::monotonic().plus(STEP_TIMEOUT)).await?;
        let homes = self.global_view.replica.group().homes();
        let Some((epoch, at, retention_ms)) = homes.values().filter_map(Home::last_restore).max() else {
            return Ok(false);
        };
        // Incarnation 0 would say that the epoch is that of a single region, whose records are backfilled.
        let incarnation = own.incarnation.max(1);
        self.propose_regional(regional_epoch::EpochCommand::Restore { incarnation }).await?;
        self.propose_regional(regional_epoch::EpochCommand::Confirm { incarnation }).await?;
        let (home, region) = (self.home.clone(), self.global_view.own_region.clone());
        let restored = AdoptRestored { home, region, epoch, incarnation, at, retention_ms };
        self.propose_global(GlobalCommand::AdoptRestored(restored)).await.map(|()| true)
    }

    /// The electorate for the home's next epoch, if tenants were switched to registration or the regions have changed.
    pub(crate) fn pending_electorate(&self, known: Option<&Home>) -> Option<Electorate> {
        let members = Some(self.global_view.replica.group().members()).filter(|members| !members.changing)?;
        let nodes = members.voters.iter().filter_map(|node_id| members.nodes.get(node_id));
        let voters = nodes.filter_map(|at| RegionName::parse(&at.region).ok()).collect();
        let revision = self.partition.homes.cluster_config().registration.revision();
        next_electorate(known.and_then(|known| known.voting.as_ref()), revision, voters)
    }

    /// Waits until the global group has merged this region's stream of an epoch up to a position. Returns whether it has.
    pub(crate) async fn wait_merged(
        &self,
        stream: (Epoch, u64),
        up_to: u64,
        until: Monotonic,
    ) -> Result<bool, ProposeError> {
        self.leader.lags.flush();
        self.global_view.wait_merged(&self.home, stream, up_to, until).await.map_err(read_error)
    }

    /// Proposes a command to the regional group.
    pub(crate) async fn propose_regional(&self, command: regional_epoch::EpochCommand) -> Result<(), ProposeError> {
        let reply = self.partition.group.propose(LogOperation::Epoch { home: self.home.clone(), command }).await?;
        if let OperationReply::Epoch(reply) = reply {
            let (partition, home) = (self.partition.id(), &self.home);
            match reply {
                regional_epoch::EpochReply::Refused(refused) => {
                    return Err(ProposeError::Definite(refused.to_string()));
                }
                regional_epoch::EpochReply::Opened | regional_epoch::EpochReply::Sealed { .. } => {
                    tracing::info!(%partition, %home, ?command, "opened or sealed an epoch of a home");
                }
                regional_epoch::EpochReply::Restored
                | regional_epoch::EpochReply::Confirmed
                | regional_epoch::EpochReply::Forgotten => {}
            }
        }
        Ok(())
    }

    /// Proposes an operation to the global group. Its refusal is a definite error.
    pub(crate) async fn submit_global(
        &self,
        operation: GlobalOperation,
        urgency: Urgency,
        timeout: Duration,
    ) -> Result<(), ProposeError> {
        let operation = Some(LogOperation::Global(Box::new(operation)));
        let until = clock::monotonic().plus(timeout);
        let proposed = self.global_view.global.propose_with(self.partition.id(), operation, urgency, until).await?;
        proposed.refusal.map_or(Ok(()), |why| Err(ProposeError::Definite(why)))
    }

    /// Proposes the command of a step to the global group.
    pub(crate) async fn propose_global(&self, command: GlobalCommand) -> Result<(), ProposeError> {
        self.submit_global(GlobalOperation { command, envelopes: Vec::new() }, Urgency::Immediate, STEP_TIMEOUT).await
    }

    /// Takes over when the failover delay has passed since the last renewal was received (R1), if this region may. The
    /// holder counts its lease from before it sent the renewal, so this region counts from when the entry was received,
    /// not from when it was known to be committed. If the lost region led the global group, the latter is an election
    /// later. Returns whether it took over.
    async fn check_failover(&self, known: &Home, own: &RegionalHomeState) -> Result<bool, ProposeError> {
        let (group, failover) = (self.global_view.replica.group(), self.global_view.global.cluster_config().failover);
        let usual_ms = self.lease_basis(known).lease_ms();
        let delay_ms = controller::failover_delay_ms(known, &self.global_view.own_region, failover, usual_ms);
        let (Some(delay_ms), Some(renewed)) = (delay_ms, group.renewal_received_at(&self.home)) else {
            return Ok(false);
        };
        let due = renewed.plus(Duration::from_millis(delay_ms));
        let grace = Duration::from_millis(home_lease::grace_ms(usual_ms.max(known.lease_ms)));
        if clock::monotonic() < due.plus(grace) && !self.wait_while_silent(&known.acting, due).await {
            return Ok(false);
        }
        let epoch = Epoch(known.epoch.0.saturating_add(1));
        let (region, incarnation) = (self.global_view.own_region.clone(), own.incarnation);
        let cause = TakeOverCause::LeaseExpired { renewal: known.renewal };
        self.propose_global(GlobalCommand::TakeOver(TakeOver {
            home: self.home.clone(),
            epoch,
            region,
            incarnation,
            cause,
        }))
        .await?;
        tracing::warn!(
            partition = %self.partition.id(), home = %self.home, before = %known.acting, %epoch,
            "failover: this region takes over the home, since the lease of the previous region has expired"
        );
        Ok(true)
    }

    /// Waits until `due`, if that is near and no node of a region responds. Returns whether it did. The queries begin
    /// early, so that they do not delay a failover.
    async fn wait_while_silent(&self, region: &RegionName, due: Monotonic) -> bool {
        let (peers, group) = (self.global_view.global.peers(), self.global_view.replica.group());
        let nodes = group.nodes_in(region);
        if due.since(clock::monotonic()) > peers.reply_timeout(nodes.iter().copied()).saturating_add(CHECK_INTERVAL) {
            return false;
        }
        // A node that cannot call others cannot renew.
        let callers = nodes.into_iter().filter(|node_id| !peers.cannot_call(*node_id, peers.me().node_id));
        let replies: FuturesUnordered<_> = callers.map(|node_id| peers.responds(node_id)).collect();
        if replies.any(std::future::ready).await {
            return false;
        }
        tokio::time::sleep(due.since(clock::monotonic())).await;
        // Timers have another clock.
        clock::monotonic() >= due
    }
}
