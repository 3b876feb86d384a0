//! Operator commands on partitions, served by their leaders.

use std::time::Duration;

use super::call::{Call, Subject};
use super::{Router, call_deadline};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::PartitionId;
use crate::base::peer_proto::v1::operate::What;
use crate::base::peer_proto::v1::operated::What as Done;
use crate::base::peer_proto::v1::{
    AcceptClock, ForwardAnswer, ForwardCall, Operate, PartitionPosition, RotateClusterKey,
};
use crate::base::time::LogTime;
use crate::region::Region;
use crate::region::failure::{CallError, Failure};
use crate::rules::cluster_config::Signature;
use crate::storage::codec::cluster_config::signature_to;

/// Adds a new cluster key and makes it the current one.
#[derive(Clone, Debug)]
pub(crate) struct RotateCall {
    /// Who rotates the key, and why.
    pub signature: Signature,
    /// Whether to rotate even if running grants may have tokens of the key that is removed.
    pub end_running: bool,
}

/// Accepts a clock that jumped ahead: log time of a partition follows its leader's clock again.
#[derive(Clone, Debug)]
pub(crate) struct AcceptClockCall(pub PartitionId, pub Signature);

/// Queries a position of a partition's log, up to which everything is applied that was answered before the call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PositionCall(pub PartitionId);

pub(super) fn operator_message(what: What) -> ForwardCall {
    let call = Some(holdfast_client::proto::v1::SessionCall::default());
    ForwardCall { call, operate: Some(Operate { what: Some(what) }), ..ForwardCall::default() }
}

impl Call for RotateCall {
    type Answer = u32;

    fn subject(&self) -> Subject<'_> {
        Subject::Partition(PartitionId(0))
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<u32, Failure> {
        region.admin().rotate_cluster_key(&self.signature, self.end_running, until).await
    }

    fn to_message(&self) -> ForwardCall {
        operator_message(What::RotateClusterKey(RotateClusterKey {
            signature: Some(signature_to(&self.signature)),
            end_running: self.end_running,
        }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<u32> {
        let Done::KeyId(key_id) = answer.operated?.what? else { return None };
        Some(key_id)
    }
}

impl Call for AcceptClockCall {
    type Answer = LogTime;
    const REPEATABLE: bool = true;

    fn subject(&self) -> Subject<'_> {
        Subject::Partition(self.0)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<LogTime, Failure> {
        region.admin().accept_clock(self.0, &self.1, until).await
    }

    fn to_message(&self) -> ForwardCall {
        operator_message(What::AcceptClock(AcceptClock {
            partition: u32::from(self.0.0),
            signature: Some(signature_to(&self.1)),
        }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<LogTime> {
        let Done::LogTimeUnixMs(unix_ms) = answer.operated?.what? else { return None };
        Some(LogTime::from_unix_ms(unix_ms))
    }
}

impl Call for PositionCall {
    type Answer = u64;
    const REPEATABLE: bool = true;

    fn subject(&self) -> Subject<'_> {
        Subject::Partition(self.0)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<u64, Failure> {
        region.latest_position(self.0, until).await
    }

    fn to_message(&self) -> ForwardCall {
        operator_message(What::PartitionPosition(PartitionPosition { partition: u32::from(self.0.0) }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<u64> {
        let Done::Position(position) = answer.operated?.what? else { return None };
        Some(position)
    }
}

impl Router {
    /// Adds a new cluster key and makes it the current one. `end_running`: also if running grants may have tokens of
    /// the key that is removed.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether that is definite.
    pub(crate) async fn rotate_cluster_key(&self, signature: Signature, end_running: bool) -> Result<u32, CallError> {
        let call = RotateCall { signature, end_running };
        self.route(&call, call_deadline(clock::monotonic(), None, Duration::ZERO)).await
    }

    /// Lets log time follow the clock in every partition, after a clock jumped ahead.
    ///
    /// # Errors
    /// If a partition has no outcome. A repeated call continues with the rest.
    pub(crate) async fn accept_clock(&self, signature: &Signature) -> Result<Vec<LogTime>, CallError> {
        let until = call_deadline(clock::monotonic(), None, Duration::ZERO);
        let mut accepted = Vec::new();
        for partition in self.region().partition_count().all() {
            accepted.push(self.route(&AcceptClockCall(partition, signature.clone()), until).await?);
        }
        Ok(accepted)
    }

    /// Waits until this node has applied, in every partition, all operations that were answered in its region or
    /// replicated before the call. Returns the position in the regional log of each partition.
    ///
    /// # Errors
    /// If a partition has no leader that a majority confirms, or this node is behind. Nothing was done.
    pub(crate) async fn catch_up(&self) -> Result<Vec<u64>, CallError> {
        let until = call_deadline(clock::monotonic(), None, Duration::ZERO);
        let mut positions = Vec::new();
        for partition in self.region().partition_count().all() {
            positions.push(self.catch_up_partition(partition, until).await?);
        }
        let global = self.region().backups().catch_up_global_groups(until).await;
        global.map_err(|failure| self.call_error(PartitionId(0), failure, None))?;
        Ok(positions)
    }

    /// The same for one partition.
    ///
    /// # Errors
    /// As for [`Self::catch_up`].
    pub(crate) async fn catch_up_partition(&self, partition: PartitionId, until: Monotonic) -> Result<u64, CallError> {
        let position = self.route(&PositionCall(partition), until).await?;
        let applied = self.region().wait_applied(partition, position, until).await;
        applied.map_err(|failure| self.call_error(partition, failure, None))?;
        Ok(position)
    }
}
