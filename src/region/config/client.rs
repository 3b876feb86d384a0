//! Reads and changes the cluster configuration. The group that decides it is the regional group of partition 0 in a
//! single-region cluster, else the global group of partition 0.
//!
//! When a cluster gets its second region, the global group inherits the configuration. Until it has all of it, the
//! state of the regional group is valid, and no change is decided.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::PartitionId;
use crate::consensus::raft::Group;
use crate::region::config::owner::ConfigOwner;
use crate::region::failure::{Cause, Failure, config_being_copied, from_propose_error, unexpected_reply};
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::rules::cluster_config::{self, ClusterConfig};
use crate::rules::traffic::Report;
use crate::storage::codec::batch::LogOperation;

/// The cluster configuration, as this node has applied it.
pub(crate) struct ConfigClient {
    first_partition: Partition,
    pub(crate) owner: ConfigOwner,
}

impl ConfigClient {
    pub(crate) fn new(first: &Partition) -> Self {
        let global = first.global_view.as_ref().map(|view| view.replica.group().clone());
        let was_single_region = first.global_view.as_ref().is_none_or(|view| view.single_region_until.is_some());
        let own = first.group.clone();
        let decider = ConfigOwner { regional: own, global, was_single_region };
        Self { first_partition: first.clone(), owner: decider }
    }

    /// The group whose state is valid now.
    pub(crate) fn group(&self) -> &Group {
        self.owner.group()
    }

    /// The global view, if the global group decides.
    pub(super) fn global_view(&self) -> Option<&Arc<GlobalView>> {
        self.first_partition.global_view.as_ref().filter(|_| self.group().id().is_global())
    }

    /// Notified when the group has applied an entry.
    pub(crate) fn applied_notify(&self) -> &Arc<Notify> {
        self.global_view().map_or(&self.first_partition.slot.watchers.applied, |view| view.replica.applied_notify())
    }

    /// Proposes a change. In a single-region cluster this node has to lead partition 0; `until` bounds the wait for
    /// that.
    pub(crate) async fn propose(
        &self,
        command: cluster_config::ConfigCommand,
        until: Monotonic,
    ) -> Result<cluster_config::ConfigReply, Failure> {
        match self.global_view() {
            None => {
                let _leader = self.first_partition.wait_for_leader(until).await?;
                self.first_partition.propose_config(command).await
            }
            Some(view) => {
                let operation = Some(LogOperation::Config(Box::new(command)));
                let proposed =
                    view.global.propose(PartitionId(0), operation, until).await.map_err(from_propose_error)?;
                proposed.config_reply.ok_or_else(|| unexpected_reply(&proposed.position))
            }
        }
    }

    /// Proposes an internal operation to the group that decides.
    pub(crate) async fn propose_internal(&self, operation: LogOperation, until: Monotonic) -> Result<(), Failure> {
        match self.global_view() {
            None => {
                let _leader = self.first_partition.wait_for_leader(until).await?;
                self.first_partition.propose(operation).await.map(drop)
            }
            Some(view) => {
                view.global.propose(PartitionId(0), Some(operation), until).await.map_err(from_propose_error)?;
                Ok(())
            }
        }
    }

    /// Proposes a report of traffic to the group that decides.
    pub(crate) async fn propose_traffic(&self, report: Arc<Report>, until: Monotonic) -> Result<(), Failure> {
        let is_regional = self.global_view().is_none();
        self.propose_internal(LogOperation::Traffic(report), until).await?;
        // The regional group ignores reports from the handover on. If this one came before, the global group inherits
        // its number, and ignores it when it is sent again.
        if is_regional && self.is_handed_over() { Err(config_being_copied().into_indefinite()) } else { Ok(()) }
    }

    /// A log position that includes every change made before the call. If this region was ever the only one, it is a
    /// position of the regional log: a node that has applied the last change there knows that the global group has
    /// decided the later ones.
    pub(crate) async fn latest_position(&self, until: Monotonic) -> Result<u64, Failure> {
        match self.first_partition.global_view.as_ref().filter(|_| !self.owner.was_single_region) {
            None => {
                if !self.is_handed_over() {
                    self.first_partition.wait_for_leader(until).await?;
                    self.first_partition.group.confirm_read().await.map_err(from_propose_error)?;
                }
                Ok(self.first_partition.group.position())
            }
            Some(view) => {
                let proposed = view.global.propose(PartitionId(0), None, until).await.map_err(from_propose_error)?;
                Ok(proposed.position)
            }
        }
    }

    /// Waits until every change up to a position is applied here. Returns `false` at the deadline.
    pub(crate) async fn wait_for_position(&self, position: u64, until: Monotonic) -> bool {
        let group = if self.owner.was_single_region { &self.first_partition.group } else { self.group() };
        let is_applied = self.wait_for(until, |_| (group.position() >= position).then_some(())).await.is_some();
        is_applied && (!self.is_handed_over() || self.catch_up_with_global(until).await.is_ok())
    }

    /// Whether this region was the only one, and its own group decides no more changes.
    fn is_handed_over(&self) -> bool {
        !self.first_partition.group.state().founders.is_empty()
    }

    /// Waits until this node has applied every change that the global group decided before the call.
    async fn catch_up_with_global(&self, until: Monotonic) -> Result<(), Failure> {
        let Some(view) = &self.first_partition.global_view else {
            return Err(Cause::NotApplied("other regions".to_owned()).definite());
        };
        view.global.propose(PartitionId(0), None, until).await.map_err(from_propose_error)?;
        Ok(())
    }

    /// Whether this node has applied every change made before the call. `false` if the regional group decides and this
    /// node does not lead it.
    pub(crate) async fn confirm_current(&self, until: Monotonic) -> Result<bool, Failure> {
        if self.global_view().is_some() || self.is_handed_over() {
            return self.catch_up_with_global(until).await.map(|()| true);
        }
        let Some(leader) = self.first_partition.slot.leader() else { return Ok(false) };
        self.group().confirm_read().await.map_err(from_propose_error)?;
        Ok(!leader.is_over())
    }

    /// Calls `find` after every applied entry until it returns a value, or until the deadline.
    pub(crate) async fn wait_for<T>(&self, until: Monotonic, find: impl Fn(&ClusterConfig) -> Option<T>) -> Option<T> {
        clock::wait_until(self.applied_notify(), until, || find(&self.group().cluster_config())).await
    }
}
