//! Proposes operations to a global group: on this node if it leads the group, else on the leader, in whatever region it
//! is.

use std::time::Duration;

use tokio::time::timeout;

use super::config_wire::{decode_reply, encode_reply};
use super::{GlobalGroups, Replica};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{PartitionId, RegionName};
use crate::base::peer_proto::v1::propose_reply::Outcome;
use crate::base::peer_proto::v1::{self, NotLeader, ProposeReply, ProposeRequest, WantRequest};
use crate::consensus::peers::Client;
use crate::consensus::raft::{NodeId, ProposeError, Urgency};
use crate::consensus::state_machine::OperationReply;
use crate::rules::cluster_config;
use crate::rules::multi_region::{self, GlobalCommand};
use crate::storage::codec::batch::{LogOperation, operation_from, operation_to};

/// How long to wait for a new leader before trying again.
const RETRY: Duration = Duration::from_millis(100);
/// How long the request for a home may take.
const HOME_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a proposal that is decided and applied on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProposalResult {
    /// The applied position of the log on the node that decided it.
    pub position: u64,
    /// Why the group refused the operation, if it did.
    pub refusal: Option<String>,
    /// The reply, if the operation concerned cluster configuration.
    pub config_reply: Option<cluster_config::ConfigReply>,
}

impl GlobalGroups {
    /// Proposes an operation to the global group of a partition, and waits until the decision is applied on this node.
    /// Without an operation, waits until everything that was decided before the call is applied.
    ///
    /// # Errors
    /// The type of the error says whether it is definite. After [`ProposeError::Indefinite`] the operation may have
    /// been decided.
    pub(crate) async fn propose(
        &self,
        partition: PartitionId,
        operation: Option<LogOperation>,
        until: Monotonic,
    ) -> Result<ProposalResult, ProposeError> {
        self.propose_with(partition, operation, Urgency::Immediate, until).await
    }

    /// Like [`Self::propose`], for an operation that may be periodic.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn propose_with(
        &self,
        partition: PartitionId,
        operation: Option<LogOperation>,
        urgency: Urgency,
        until: Monotonic,
    ) -> Result<ProposalResult, ProposeError> {
        let unknown = || ProposeError::Definite(format!("there is no partition {partition}"));
        let replica = self.replica(partition).ok_or_else(unknown)?;
        let proposed = self.commit(replica, operation, urgency, until).await?;
        match replica.wait_applied(proposed.position, until).await {
            true => Ok(proposed),
            false => Err(ProposeError::Indefinite("it is committed, but not applied here yet".to_owned())),
        }
    }

    /// Like [`Self::propose_with`], but does not wait until this node has applied the decision.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn commit(
        &self,
        replica: &Replica,
        operation: Option<LogOperation>,
        urgency: Urgency,
        until: Monotonic,
    ) -> Result<ProposalResult, ProposeError> {
        let mut leadership = replica.group().leadership();
        loop {
            let now = *leadership.borrow_and_update();
            let result = match now.leader {
                _ if now.leads => {
                    propose_as_leader(replica, operation.clone(), urgency, grants_per_hour(replica, operation.as_ref()))
                        .await
                }
                // Boxed, since the future would otherwise enlarge that of every caller.
                Some(leader) => Box::pin(self.forward(leader, replica, operation.as_ref(), urgency, until)).await,
                None => Err(ProposeError::NotLeader { leader: None }),
            };
            let left = until.since(clock::monotonic());
            match result {
                Ok(proposed) => return Ok(proposed),
                Err(ProposeError::NotLeader { .. }) if !left.is_zero() => {
                    // The next iteration checks for a leader and for the deadline.
                    let _ = timeout(RETRY.min(left), leadership.changed()).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn forward(
        &self,
        leader: NodeId,
        replica: &Replica,
        operation: Option<&LogOperation>,
        urgency: Urgency,
        until: Monotonic,
    ) -> Result<ProposalResult, ProposeError> {
        let not_sent = || ProposeError::NotLeader { leader: Some(leader) };
        let mut client = self.peers.client(leader).ok_or_else(not_sent)?;
        let request = ProposeRequest {
            partition: u32::from(replica.group().partition().0),
            operation: operation.map(operation_to),
            global_grants_an_hour: grants_per_hour(replica, operation),
            periodic: urgency == Urgency::Periodic,
        };
        let left = until.since(clock::monotonic());
        let replaced = async {
            // A leader that has handed the group over still replies.
            let is_replaced = replica.group().leadership().wait_for(|now| now.leader != Some(leader)).await.is_ok();
            if !(is_replaced && self.peers.is_suspected(leader)) {
                std::future::pending::<()>().await;
            }
            Ok(Err(tonic::Status::unavailable("it does not respond, and no longer leads")))
        };
        let reply = tokio::select! {
            biased;
            reply = timeout(left, client.propose(request)) => reply,
            failed = replaced => failed,
        };
        let reply = match reply {
            Ok(Ok(reply)) => reply.into_inner(),
            // A read that did not reach the leader decides nothing, so it can be sent again.
            Ok(Err(status)) if status.code() == tonic::Code::Unavailable && operation.is_none() => {
                return Err(not_sent());
            }
            Ok(Err(status)) => return Err(ProposeError::Indefinite(format!("node {leader}: {}", status.message()))),
            Err(_) => return Err(ProposeError::Indefinite(format!("node {leader} did not answer in time"))),
        };
        let no_outcome = || ProposeError::Indefinite(format!("node {leader} sent a reply without an outcome"));
        match reply.outcome.ok_or_else(no_outcome)? {
            Outcome::Proposed(v1::Proposed { position, against, control }) => Ok(ProposalResult {
                position,
                refusal: (!against.is_empty()).then_some(against),
                config_reply: control.and_then(decode_reply),
            }),
            Outcome::NotLeader(NotLeader { leader_node_id }) => {
                Err(ProposeError::NotLeader { leader: (leader_node_id > 0).then_some(leader_node_id) })
            }
            Outcome::Refused(why) => Err(ProposeError::Definite(why)),
            Outcome::Unknown(why) => Err(ProposeError::Indefinite(why)),
        }
    }

    /// Sends the acting region of a home a request for its next epoch. The leader of the partition there stores it.
    pub(crate) async fn request_home(&self, partition: PartitionId, acting: &RegionName, want: &WantRequest) {
        let Some(replica) = self.replica(partition) else { return };
        let nodes = replica.group().nodes_in(acting).into_iter().filter_map(|node| self.peers.client(node));
        let send = async |mut client: Client| {
            // A lost request does not matter: the caller repeats it.
            let _ignored = timeout(HOME_REQUEST_TIMEOUT, client.want(want.clone())).await;
        };
        futures_util::future::join_all(nodes.map(send)).await;
    }

    /// Decides an operation for another node, if this one leads the group.
    pub(crate) async fn propose_for_peer(&self, request: ProposeRequest) -> ProposeReply {
        let ProposeRequest { partition, operation, global_grants_an_hour, periodic } = request;
        let urgency = if periodic { Urgency::Periodic } else { Urgency::Immediate };
        let replica = u16::try_from(partition).ok().and_then(|number| self.replica(PartitionId(number)));
        let outcome = match (replica, operation.map(operation_from).transpose()) {
            (None, _) => Err(ProposeError::Definite(format!("there is no partition {partition}"))),
            (_, Err(error)) => Err(ProposeError::Definite(error.to_string())),
            (Some(replica), Ok(operation)) => {
                propose_as_leader(replica, operation, urgency, global_grants_an_hour).await
            }
        };
        let outcome = match outcome {
            Ok(ProposalResult { position, refusal: against, config_reply: control }) => {
                Outcome::Proposed(v1::Proposed {
                    position,
                    against: against.unwrap_or_default(),
                    control: control.map(encode_reply),
                })
            }
            Err(ProposeError::NotLeader { leader }) => {
                Outcome::NotLeader(NotLeader { leader_node_id: leader.unwrap_or_default() })
            }
            Err(error @ (ProposeError::Overloaded | ProposeError::Definite(_))) => Outcome::Refused(error.to_string()),
            Err(ProposeError::Indefinite(why)) => Outcome::Unknown(why),
        };
        ProposeReply { outcome: Some(outcome) }
    }
}

/// The region of an operation that renews a home lease. It serves the partition.
fn renewing_region(operation: Option<&LogOperation>) -> Option<&RegionName> {
    let Some(LogOperation::Global(operation)) = operation else { return None };
    if let GlobalCommand::RenewLease(renewal) = &operation.command { Some(&renewal.region) } else { None }
}

/// This region's rate of `global` grants, for a renewal to carry. 0 for other operations.
fn grants_per_hour(replica: &Replica, operation: Option<&LogOperation>) -> u64 {
    renewing_region(operation).map_or(0, |_| replica.grant_rates().per_hour(clock::monotonic()))
}

/// Decides an operation on the leader of the group. `an_hour` is the rate of `global` grants in the region that renews
/// a home lease.
async fn propose_as_leader(
    replica: &Replica,
    operation: Option<LogOperation>,
    urgency: Urgency,
    an_hour: u64,
) -> Result<ProposalResult, ProposeError> {
    if let Some(region) = renewing_region(operation.as_ref()) {
        replica.grant_rates().set_region_rate(region, an_hour);
    }
    let group = replica.group();
    let reply = match operation {
        Some(operation) => group.propose_with(operation, urgency).await?,
        None => {
            group.confirm_read().await?;
            OperationReply::Done
        }
    };
    let (against, control) = match reply {
        OperationReply::Global(multi_region::GlobalReply::Refused(refused)) => (Some(refused.to_string()), None),
        // A caller that takes a single task gets the reason of a refusal.
        OperationReply::Global(multi_region::GlobalReply::Acknowledged(tasks)) => {
            (tasks.into_iter().find_map(|(_, taken)| taken.err()).map(|refused| refused.to_string()), None)
        }
        OperationReply::Config(reply) => (None, Some(reply)),
        OperationReply::Global(_)
        | OperationReply::Epoch(_)
        | OperationReply::Broken(_)
        | OperationReply::Key(_)
        | OperationReply::Swept { .. }
        | OperationReply::Done => (None, None),
    };
    Ok(ProposalResult { position: group.position(), refusal: against, config_reply: control })
}
