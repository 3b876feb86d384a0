//! Status of the homes and their streams in all partitions, and operations on all partitions: to declare a region lost,
//! to prefer a region, to make a home `global`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{HomeId, IdError, PartitionId, RegionName};
use crate::base::peer_proto::v1::WantRequest;
use crate::consensus::global_groups::GlobalGroups;
use crate::region::Region;
use crate::region::failure::{Cause, Failure, from_propose_error};
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::rules::cluster_config::Signature;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::state::{Home, MergedStream, StreamId};
use crate::rules::multi_region::{GlobalCommand, controller};
use crate::storage::codec::batch::{GlobalOperation, LogOperation};

/// How often `set_global` checks whether all partitions have changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a change of policies waits until all homes have followed: some round trips between regions, and the end of
/// running calls.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);
/// How often that is checked.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);

/// A home in one partition, as applied by this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HomeStatus {
    /// Name of the home.
    pub name: HomeId,
    /// The partition.
    pub partition: PartitionId,
    /// The home's replicated state.
    pub home: Home,
    /// Remaining home lease, if this node holds it.
    pub lease_left: Duration,
    /// Time since the last home lease that this node knows of expired, whichever region held it. 0 while one runs.
    pub lease_expired_for: Duration,
    /// Number of mutations that are not replicated yet, and the age of the oldest. `None`: another node replicates
    /// them.
    pub replication_lag: Option<(u64, Duration)>,
    /// Revision of the policies from which the consistency of the home's endpoints was recorded. 0 if none was
    /// recorded.
    pub revision: u32,
    /// The next epoch will record another consistency.
    pub is_consistency_changing: bool,
}

/// Replication progress of a stream, as applied by this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamStatus {
    /// Identifies the stream.
    pub id: StreamId,
    /// The partition.
    pub partition: PartitionId,
    /// Number of mutations that are merged in the global group.
    pub merged: u64,
    /// Number of mutations that were written. `None`: the stream belongs to another region.
    pub written: Option<u64>,
    /// The seal is merged: the stream is complete.
    pub is_sealed: bool,
}

/// The homes in all partitions, for operators.
#[derive(Clone, Copy)]
pub struct HomeAdmin<'a> {
    pub(in crate::region) region: &'a Region,
}

impl HomeAdmin<'_> {
    /// Returns every stream in every partition. Empty in a single-region cluster.
    ///
    /// # Errors
    /// When stored data cannot be read.
    pub(crate) fn stream_statuses(self) -> Result<Vec<StreamStatus>, Failure> {
        let mut all = Vec::new();
        for partition in self.region.partitions.iter() {
            let Some(view) = &partition.global_view else { continue };
            let mut streams: BTreeMap<StreamId, MergedStream> =
                view.read(view.replica.streams())?.into_iter().collect();
            let mut written = BTreeMap::new();
            for (name, home) in view.replica.group().homes().iter() {
                let own = partition.group.regional_home(name);
                let local = own.local.map(|written| (LOCAL_EPOCH, written));
                for (epoch, of) in own.streams.into_iter().chain(local) {
                    let (home_name, region) = (name.clone(), view.own_region.clone());
                    let id = StreamId { home: home_name, epoch, region, incarnation: own.incarnation };
                    // Settled epochs have no stored streams.
                    if epoch == LOCAL_EPOCH || home.owner(epoch).is_some() {
                        streams.entry(id.clone()).or_insert_with(|| id.empty());
                        written.insert(id, of.next.saturating_sub(1));
                    }
                }
            }
            all.extend(streams.into_iter().map(|(id, stream)| StreamStatus {
                partition: partition.id(),
                merged: stream.watermark.saturating_sub(id.position_before_first()),
                written: written.get(&id).map(|last| last.saturating_sub(id.position_before_first())),
                is_sealed: stream.sealed,
                id,
            }));
        }
        Ok(all)
    }

    /// Returns every home in every partition. Empty in a single-region cluster.
    #[must_use]
    pub(crate) fn statuses(self) -> Vec<HomeStatus> {
        let mut all = Vec::new();
        for partition in self.region.partitions.iter() {
            let Some(view) = &partition.global_view else { continue };
            let leader = partition.slot.leader();
            for (name, home) in view.replica.group().homes().iter() {
                let replicates = leader.is_some() && home.acting == view.own_region;
                let lag = leader.as_ref().and_then(|leader| partition.replication_lag(leader, name));
                let (revision, is_changing) = self.consistency_status(view, name);
                all.push(HomeStatus {
                    name: name.clone(),
                    partition: partition.id(),
                    home: home.clone(),
                    lease_left: leader
                        .as_ref()
                        .map_or(Duration::ZERO, |leader| leader.home_leases.left(name, home.epoch)),
                    lease_expired_for: view.lease_expired_for(name, home),
                    replication_lag: lag.or(replicates.then_some((0, Duration::ZERO))),
                    revision,
                    is_consistency_changing: is_changing,
                });
            }
        }
        all
    }

    /// Declares every ended, unsettled epoch of a region lost. Returns their number.
    ///
    /// # Errors
    /// When a proposal has no outcome. A repeated call declares the remaining epochs.
    pub(crate) async fn declare_lost(
        self,
        region: &RegionName,
        signature: &Signature,
        until: Monotonic,
    ) -> Result<usize, Failure> {
        let acts = |status: &&HomeStatus| status.home.acting == *region && status.home.lost.is_none();
        if let Some(status) = self.statuses().iter().find(acts) {
            let reason = format!(
                "region {region} still acts for home {} in partition {}: {}. Declare the region lost then",
                status.name,
                status.partition,
                self.region.cluster_config().failover.outlook()
            );
            return Err(Cause::other(reason, Duration::from_secs(5)).definite());
        }
        let (mut declared, retention_ms) = (0_usize, self.longest_retention_ms().await?);
        for HomeStatus { name, partition, home, .. } in self.statuses() {
            let Some(global) = &self.region.global else { return Ok(0) };
            for ended in home.ended.iter().filter(|ended| ended.region == *region && ended.lost.is_none()) {
                let (home, signature) = (name.clone(), signature.clone());
                let command = GlobalCommand::DeclareLost { home, epoch: ended.epoch, signature, retention_ms };
                let decided = propose_home_command(global, partition, command, until).await.and_then(require_accepted);
                decided.map_err(|failure| if declared > 0 { failure.into_indefinite() } else { failure })?;
                declared = declared.saturating_add(1);
            }
        }
        Ok(declared)
    }

    /// Moves a region to the front of a home's order, in every partition, and returns. The region then asks the acting
    /// region for a switchover, which happens as soon as it puts no key in doubt; or it takes over once the home lease
    /// of a lost region has expired. If the preferred region is lost itself, the others follow in their order, unless
    /// failover is manual.
    ///
    /// # Errors
    /// When a proposal has no outcome. A repeated call changes the remaining partitions.
    pub(crate) async fn prefer_region(
        self,
        home: &HomeId,
        region: &RegionName,
        until: Monotonic,
    ) -> Result<(), Failure> {
        let Some(global) = &self.region.global else { return Ok(()) };
        let may_act = |status: &HomeStatus| status.home.order.contains(region);
        let (homes, others): (Vec<_>, Vec<_>) =
            self.statuses().into_iter().filter(|status| status.name == *home).partition(may_act);
        if let Some(other) = others.first() {
            // A region that was added joins the order of each partition once it has caught up there.
            let reason = format!(
                "region {region} cannot act for home {home} yet in {} partitions, such as {}: retry in a moment",
                others.len(),
                other.partition
            );
            return Err(Cause::other(reason, Duration::from_secs(1)).definite());
        }
        let changes =
            homes.into_iter().filter(|status| status.home.order.first() != Some(region)).map(|status| async move {
                let mut order = status.home.order;
                order.sort_by_key(|other| other != region);
                let command = GlobalCommand::Order { home: home.clone(), order };
                propose_home_command(global, status.partition, command, until).await.and_then(require_accepted)
            });
        let changed = futures_util::future::join_all(changes).await;
        let is_begun = changed.iter().any(Result::is_ok);
        let failed = changed.into_iter().find_map(Result::err);
        failed.map_or(Ok(()), |failure| Err(if is_begun { failure.into_indefinite() } else { failure }))
    }

    /// Makes every key of a home `global` from the next epoch on, or returns to the consistency of the policies. The
    /// acting region ends its epoch in each partition, and calls wait meanwhile. Returns when all partitions have
    /// changed.
    ///
    /// # Errors
    /// When some partitions have not changed by `until`. A repeated call continues.
    pub(crate) async fn set_global(self, home: &HomeId, is_global: bool, until: Monotonic) -> Result<(), Failure> {
        let Some(global) = &self.region.global else { return Ok(()) };
        loop {
            let homes = self.statuses().into_iter().filter(|status| status.name == *home);
            let others: Vec<_> = homes.filter(|status| status.home.global_since.is_some() != is_global).collect();
            if others.is_empty() {
                return Ok(());
            }
            if clock::monotonic() >= until {
                let partitions = others.len();
                let reason =
                    format!("{partitions} partitions have not changed yet: does home {home} have an epoch in doubt?");
                return Err(Cause::other(reason, Duration::from_secs(1)).indefinite());
            }
            let requests = others.into_iter().map(|HomeStatus { partition, home: known, .. }| async move {
                let (number, home) = (u32::from(partition.0), home.as_str().to_owned());
                let want = WantRequest { partition: number, home, region: String::new(), global: Some(is_global) };
                // This node may lead the partition itself, and has no connection to itself.
                let _recorded = self.request_next_epoch(&want);
                global.request_home(partition, &known.acting, &want).await;
            });
            futures_util::future::join_all(requests).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Records a request for the home's next epoch: another acting region, or another consistency. Ignored if this node
    /// does not lead the partition.
    ///
    /// # Errors
    /// When a name is invalid.
    pub(crate) fn request_next_epoch(self, want: &WantRequest) -> Result<(), IdError> {
        let home = HomeId::parse(&want.home)?;
        let partition = usize::try_from(want.partition).ok().and_then(|number| self.region.partitions.get(number));
        let Some(leader) = partition.and_then(|partition| partition.slot.leader()) else { return Ok(()) };
        if !want.region.is_empty() {
            leader.switchovers.request_home(&home, RegionName::parse(&want.region)?, clock::monotonic());
        }
        if let Some(is_global) = want.global {
            leader.switchovers.request_global(&home, is_global, clock::monotonic());
        }
        Ok(())
    }

    /// The policy revision of a home's recorded consistency in a partition, and whether a change is due.
    fn consistency_status(self, view: &GlobalView, home: &HomeId) -> (u32, bool) {
        let due = |agreed| view.pending_consistency(home, agreed).ok().flatten();
        let is_changing =
            self.region.config.policies.consistency_revision(&self.region.cluster_config()).and_then(due).is_some();
        (view.recorded_consistency(home).map_or(0, |known| known.current.revision), is_changing)
    }

    /// Waits until endpoints have the consistency of a policy revision in every home. Returns the number of homes that
    /// do not have it yet, each counted once for each partition. A home with an epoch in doubt cannot follow before
    /// that is settled, so the call does not wait for it.
    pub(crate) async fn wait_for_consistency(self, revision: u32, until: Monotonic) -> usize {
        if self.region.global.is_none() || self.region.is_single_region() {
            return 0;
        }
        let all = self.region.config.homes.hashed().len().saturating_mul(self.region.partitions.len());
        let until = until.min(clock::monotonic().plus(FOLLOW_TIMEOUT));
        loop {
            let is_applied = self.region.cluster_config().revision() >= revision;
            let homes = self.statuses();
            // Homes without an acting region yet. None of their keys is granted.
            let unknown = all.saturating_sub(homes.len());
            let behind: Vec<_> = homes.into_iter().filter(|status| status.is_consistency_changing).collect();
            let is_pending = unknown > 0 || behind.iter().any(|status| controller::may_switch_over(&status.home));
            if is_applied && !is_pending || clock::monotonic() >= until {
                return behind.len().saturating_add(unknown);
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// Number of mutations of `local` keys that are not replicated yet, as far as this node has applied.
    #[must_use]
    pub(crate) fn unreplicated_local(self) -> u64 {
        let of_home = |partition: &Partition, home: &HomeId| partition.unreplicated_local(home).unwrap_or_default();
        let of_all = |partition: &Partition| {
            self.region.config.homes.all().iter().map(|home| of_home(partition, home)).sum::<u64>()
        };
        self.region.partitions.iter().map(of_all).sum()
    }
}

/// Proposes a command to the global group of a partition. Returns the reason if the group refused it.
pub(crate) async fn propose_home_command(
    global: &GlobalGroups,
    partition: PartitionId,
    command: GlobalCommand,
    until: Monotonic,
) -> Result<Option<String>, Failure> {
    let operation = LogOperation::Global(Box::new(GlobalOperation { command, envelopes: Vec::new() }));
    Ok(global.propose(partition, Some(operation), until).await.map_err(from_propose_error)?.refusal)
}

/// Turns a refusal into a definite failure that can be retried.
fn require_accepted(against: Option<String>) -> Result<(), Failure> {
    against.map_or(Ok(()), |reason| Err(Cause::other(reason, Duration::from_secs(1)).definite()))
}
