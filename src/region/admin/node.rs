//! Reads this node's status, rotates the cluster key, and accepts a jump of the clock.

use crate::base::clock::Monotonic;
use crate::base::ids::PartitionId;
use crate::base::limits;
use crate::base::time::LogTime;
use crate::consensus::raft::NodeId;
use crate::region::Region;
use crate::region::admin::status::{GroupState, GroupStatus, Role, Status};
use crate::region::failure::{Failure, InvalidInput, config_being_copied, from_propose_error, unexpected_reply};
use crate::region::partition::Partition;
use crate::rules::cluster_config::Signature;
use crate::storage::codec::batch::LogOperation;

/// This node's status, and the decisions of operators on its clock and the cluster key.
#[derive(Clone, Copy)]
pub struct NodeAdmin<'a> {
    pub(in crate::region) region: &'a Region,
}

impl NodeAdmin<'_> {
    /// Status of this node and its groups.
    #[must_use]
    pub(crate) fn status(self) -> Status {
        let health = self.region.health().judgement();
        let of_disk = || self.region.disk().check().err().map(|failure| failure.to_string());
        Status {
            cluster_id: self.region.settings.group.cluster_id.clone(),
            node_id: self.region.settings.group.node_id,
            region: self.region.settings.region.clone(),
            partitions: self.region.settings.partitions.get().get(),
            groups: self
                .region
                .partitions
                .iter()
                .map(|one| group_status(self.region.settings.group.node_id, one))
                .collect(),
            free_disk_bytes: self.region.disk().free_bytes(),
            refusing: health.new_keys.refusal().map(str::to_owned).or_else(of_disk),
            health,
        }
    }

    /// Rotates the cluster key, if this node leads the first partition; `until` bounds the wait for that. `end_running`
    /// allows the rotation even if running grants may have tokens of the key that is removed. Returns the number of the
    /// new key.
    ///
    /// # Errors
    /// When there is no outcome; the failure says whether that is definite.
    pub(crate) async fn rotate_cluster_key(
        self,
        signature: &Signature,
        end_running: bool,
        until: Monotonic,
    ) -> Result<u32, Failure> {
        // Apply all earlier decisions first, so that no other key gets the same number.
        let position = self.region.config.client.latest_position(until).await?;
        self.region.config().wait_applied(position, until).await?;
        let state = self.region.config.client.group().state();
        if let [current, _goes, ..] = state.cluster_keys.as_ref()
            && !end_running
        {
            // Measured in log time, as the key's creation is: while log time is held, the key stays new.
            let age_ms = state.log_time.unix_ms().saturating_sub(current.created_at.unix_ms());
            if age_ms < u64::from(*limits::LEASE_MS.end()) {
                return Err(Failure::Invalid(InvalidInput::ClusterKeyIsNew { age_ms }));
            }
        }
        let key_id = state.next_cluster_key();
        let secret = (self.region.settings.generate_secret)().map_err(|error| unexpected_reply(&error))?;
        let rotate = LogOperation::RotateClusterKey { key_id, secret, signature: Some(signature.clone()) };
        self.region.config.client.propose_internal(rotate, until).await?;
        let state = self.region.config.client.group().state();
        if state.cluster_keys.iter().all(|key| key.id != key_id) {
            return Err(config_being_copied());
        }
        self.region.keys.refresh_cluster_keys();
        Ok(key_id)
    }

    /// Lets the log time of a partition follow this node's clock, if this node leads it; `until` bounds the wait for
    /// that.
    ///
    /// # Errors
    /// When there is no outcome; the failure says whether that is definite.
    pub(crate) async fn accept_clock(
        self,
        partition: PartitionId,
        signature: &Signature,
        until: Monotonic,
    ) -> Result<LogTime, Failure> {
        let partition =
            self.region.partitions.get(usize::from(partition.0)).ok_or_else(|| unexpected_reply(&partition))?;
        let _leader = partition.wait_for_leader(until).await?;
        let accept = partition.accept_clock(Some(signature.clone()))?;
        partition.propose(accept).await?;
        if let Some(view) = partition.global_view.as_ref().filter(|_| !self.region.is_single_region()) {
            let accept = partition.accept_clock(None).map_err(Failure::into_indefinite)?;
            let accepted = view.global.propose(partition.id(), Some(accept), until).await;
            accepted.map_err(|error| from_propose_error(error).into_indefinite())?;
        }
        Ok(partition.group.state().log_time)
    }
}

fn group_status(node_id: NodeId, partition: &Partition) -> GroupStatus {
    let progress = partition.group.progress();
    let (state, now) = (partition.group.state(), partition.group.leader());
    GroupStatus {
        partition: partition.id(),
        role: Role::of(node_id, now, &partition.group.members(), partition.group.stop_reason().is_some()),
        leader: now.leader,
        state: partition
            .group
            .stop_reason()
            .map_or(GroupState::Serving, |reason| GroupState::Stopped(reason.to_owned())),
        term: progress.term,
        last_log_index: progress.last_log_index,
        applied_index: progress.applied_index,
        snapshot_index: progress.snapshot_index,
        purged_index: progress.purged_index,
        log_time: state.log_time,
        clock_held: partition.is_clock_held(),
        keys_in_progress: u64::try_from(partition.keys_in_progress()).unwrap_or(u64::MAX),
    }
}
