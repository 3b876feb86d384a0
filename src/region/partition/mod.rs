//! One partition of the region on this node: its groups, this node's part in it, and what it proposes.

mod doubt_watch;
pub(super) mod global_view;
pub(super) mod leader_startup;
pub(super) mod maintenance;
mod payloads;
pub(super) mod remote_voters;
pub(super) mod sweeper;

use std::ops::Deref;
use std::sync::Arc;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId, PartitionCount, PartitionId, RecordKey};
use crate::base::time::LogTime;
use crate::consensus::raft::Group;
use crate::consensus::state_machine::OperationReply;
use crate::region::admission::fair_share::FairSemaphore;
use crate::region::calls::KeyLocation;
use crate::region::config::home_resolver::HomeResolver;
use crate::region::config::vault_cache::VaultCache;
use crate::region::failure::{
    Cause, Failure, LONGEST_RETRY, config_being_copied, from_propose_error, storage_failure, unexpected_reply,
};
use crate::region::leader::{LeaderSlot, PartitionLeader};
use crate::region::partition::global_view::GlobalView;
use crate::rules::cluster_config::{ConfigCommand, ConfigReply, Signature};
use crate::rules::multi_region::route::{Deployment, NodeRole};
use crate::storage::codec::batch::LogOperation;
use crate::storage::store::StoreError;

/// All partitions, in their order. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Partitions {
    pub(crate) all: Arc<[Partition]>,
    pub(crate) count: PartitionCount,
}

impl Partitions {
    pub(crate) fn id_of(&self, key: &RecordKey) -> PartitionId {
        PartitionId(holdfast_client::keys::partition(key.tenant.as_str(), &key.key, self.count.get()))
    }

    pub(crate) fn of(&self, key: &RecordKey) -> Result<&Partition, Failure> {
        self.by_id(self.id_of(key))
    }

    pub(crate) fn by_id(&self, id: PartitionId) -> Result<&Partition, Failure> {
        self.all.get(usize::from(id.0)).ok_or_else(|| unexpected_reply(&id))
    }
}

impl Deref for Partitions {
    type Target = [Partition];

    fn deref(&self) -> &[Partition] {
        &self.all
    }
}

/// One partition of the region. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Partition {
    pub(crate) group: Group,
    /// This node's part in the partition.
    pub(crate) slot: Arc<LeaderSlot>,
    pub(crate) wait_permits: Arc<FairSemaphore>,
    pub(crate) homes: Arc<HomeResolver>,
    pub(crate) vaults: Arc<VaultCache>,
    /// `None` if this node has no replicas of global groups.
    pub(crate) global_view: Option<Arc<GlobalView>>,
}

impl Partition {
    pub(crate) fn id(&self) -> PartitionId {
        self.group.partition()
    }

    /// Number of keys in progress. 0 while this node does not serve the partition.
    pub(crate) fn keys_in_progress(&self) -> usize {
        self.slot.leader().map_or(0, |leader| leader.grant_leases.running_count())
    }

    /// The real time for a command. Log time may be behind it.
    pub(crate) fn date(&self) -> LogTime {
        self.group.state().log_time.max(LogTime::from_unix_ms(clock::wall_unix_ms()))
    }

    /// Home, partition, epoch, position and leader, as this node knows them now.
    pub(crate) fn location(&self, home: HomeId, epoch: Epoch) -> KeyLocation {
        let leader = self.group.leader().leader;
        let state = self.group.state();
        let position = self.homes.cluster_config().losses.origin.position(self.id(), state.position(), state.mark());
        KeyLocation { home, partition: self.id(), epoch, position, leader }
    }

    /// This node's part in the partition, and the state of the term if it serves.
    pub(crate) fn role(&self) -> (NodeRole, Option<Arc<PartitionLeader>>) {
        match self.slot.leader() {
            Some(leader) => (NodeRole::Leader, Some(leader)),
            None if self.group.leader().leads => (NodeRole::Starting, None),
            None => (NodeRole::Follower, None),
        }
    }

    /// The other regions' view, if they share the home. `None` in a single-region cluster, and while the home's open
    /// epoch is one that began in such a cluster.
    ///
    /// The regional state on this node's disk may be outdated. So the home counts as shared as soon as the global group
    /// shows that another region acts for it, or that all records from the time as a single region are replicated.
    pub(crate) fn shared_view(&self, home: &HomeId) -> Option<&Arc<GlobalView>> {
        let is_over = |view: &Arc<GlobalView>| {
            let homes = view.replica.group().homes();
            homes.get(home).is_some_and(|known| !view.is_expanding(known))
        };
        self.global_view.as_ref().filter(|view| !self.group.is_single_region(home) || is_over(view))
    }

    /// Which regions have the records of a home.
    pub(crate) fn deployment(&self, home: &HomeId) -> Deployment<&Arc<GlobalView>> {
        match self.shared_view(home) {
            None => Deployment::Single,
            Some(view) if view.replica.group().homes().get(home).is_some_and(|known| view.is_expanding(known)) => {
                Deployment::Expanding(view)
            }
            Some(view) => Deployment::Multi(view),
        }
    }

    /// Whether this node's replica of the global group is behind. It then gets no home lease, and calls do not wait for one.
    pub(crate) fn is_behind_globally(&self) -> bool {
        self.global_view.as_ref().is_some_and(|view| view.replica.group().is_behind())
    }

    /// Waits until this node serves the partition, if it leads it. `until` bounds the wait.
    pub(crate) async fn wait_for_leader(&self, until: Monotonic) -> Result<Arc<PartitionLeader>, Failure> {
        self.check_running()?;
        if let Some(leader) = self.slot.leader() {
            return Ok(leader);
        }
        let mut leadership = self.group.leadership();
        tokio::select! {
            biased;
            leader = self.slot.wait_for_leader() => Ok(leader),
            other = leadership.wait_for(|now| !now.leads) => {
                self.check_running()?;
                Err(Failure::NotLeader { leader: other.ok().and_then(|now| now.leader) })
            }
            () = tokio::time::sleep(until.since(clock::monotonic())) => {
                self.check_running()?;
                Err(Cause::Starting(self.id()).definite())
            }
        }
    }

    /// Whether log time is held for an operator, in the regional or the global group. No records are swept meanwhile.
    pub(crate) fn is_clock_held(&self) -> bool {
        let is_held_globally = |view: &Arc<GlobalView>| view.replica.group().state().clock_held;
        self.group.state().clock_held || self.global_view.as_ref().is_some_and(is_held_globally)
    }

    /// Fails if the group has stopped. Nothing was done or read.
    pub(crate) fn check_running(&self) -> Result<(), Failure> {
        match self.group.stop_reason() {
            None => Ok(()),
            Some(reason) => Err(Cause::Stopped { partition: self.id(), reason: reason.to_owned() }.definite()),
        }
    }

    /// Stops the group if a read failed: its stored data can no longer be trusted.
    pub(crate) fn read<T>(&self, result: Result<T, StoreError>) -> Result<T, Failure> {
        result.map_err(|error| {
            self.group.stop_serving(&error.to_string());
            storage_failure(&error)
        })
    }

    /// Proposes a change of the cluster configuration.
    pub(crate) async fn propose_config(&self, command: ConfigCommand) -> Result<ConfigReply, Failure> {
        match self.propose(LogOperation::Config(Box::new(command))).await? {
            OperationReply::Config(reply) => Ok(reply),
            OperationReply::Done => Err(config_being_copied()),
            other @ (OperationReply::Key(_)
            | OperationReply::Global(_)
            | OperationReply::Epoch(_)
            | OperationReply::Broken(_)
            | OperationReply::Swept { .. }) => Err(unexpected_reply(&other)),
        }
    }

    /// Proposes an operation to the regional group and returns its reply.
    pub(crate) async fn propose(&self, operation: LogOperation) -> Result<OperationReply, Failure> {
        self.check_running()?;
        self.group.propose(operation).await.map_err(from_propose_error)
    }

    /// The operation that lets log time follow this node's clock. Fails while this node applies its log.
    pub(crate) fn accept_clock(&self, signature: Option<Signature>) -> Result<LogOperation, Failure> {
        if !self.homes.is_recovered() {
            return Err(Cause::other("this node is still applying its log: retry", LONGEST_RETRY).definite());
        }
        Ok(LogOperation::AcceptClock { up_to_unix_ms: clock::wall_unix_ms(), delays_expiry: true, signature })
    }
}
