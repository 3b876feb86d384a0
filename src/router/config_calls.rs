//! Proposals and linearizable reads of the cluster configuration, and reports of traffic. The leader of the first
//! partition serves them.

use std::sync::Arc;
use std::time::Duration;

use super::admin_calls::operator_message;
use super::call::{Call, Subject};
use super::{Router, call_deadline};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{PartitionId, TenantId};
use crate::base::peer_proto::v1::operate::What;
use crate::base::peer_proto::v1::operated::What as Done;
use crate::base::peer_proto::v1::{ControlPosition, ForwardAnswer, ForwardCall};
use crate::consensus::global_groups::config_wire::decode_reply;
use crate::region::Region;
use crate::region::failure::{CallError, Cause, Failure, InvalidInput};
use crate::rules::cluster_config::{ConfigCommand, ConfigReply};
use crate::rules::traffic::Report;
use crate::storage::codec::cluster_config::command_to;
use crate::storage::codec::traffic::report_to;

/// Proposes a change of the cluster configuration.
#[derive(Clone, Debug)]
pub struct ConfigChangeCall(pub ConfigCommand);

/// Queries the current position of the first partition's log, at which all earlier decisions are applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConfigPositionCall;

/// Adds a report to the traffic of the current day.
#[derive(Clone, Debug)]
pub(crate) struct TrafficCall(pub Arc<Report>);

impl Call for ConfigChangeCall {
    type Answer = ConfigReply;
    // A second run could undo another operator's change that committed in between.
    const REPEATABLE: bool = false;

    fn subject(&self) -> Subject<'_> {
        Subject::Partition(PartitionId(0))
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<ConfigReply, Failure> {
        region.config().change(self.0.clone(), until).await
    }

    fn to_message(&self) -> ForwardCall {
        operator_message(What::Control(command_to(&self.0)))
    }

    fn approximate_bytes(&self) -> usize {
        self.0.weight()
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<ConfigReply> {
        let Done::Control(reply) = answer.operated?.what? else { return None };
        decode_reply(reply)
    }
}

impl Call for ConfigPositionCall {
    type Answer = u64;
    const REPEATABLE: bool = true;

    fn subject(&self) -> Subject<'_> {
        Subject::Partition(PartitionId(0))
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<u64, Failure> {
        region.config().latest_position(until).await
    }

    fn to_message(&self) -> ForwardCall {
        operator_message(What::ControlPosition(ControlPosition {}))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<u64> {
        let Done::Position(position) = answer.operated?.what? else { return None };
        Some(position)
    }
}

impl Call for TrafficCall {
    type Answer = ();
    const REPEATABLE: bool = true;

    fn subject(&self) -> Subject<'_> {
        Subject::Partition(PartitionId(0))
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<(), Failure> {
        region.traffic().report(Arc::clone(&self.0), until).await
    }

    fn to_message(&self) -> ForwardCall {
        operator_message(What::Traffic(report_to(&self.0)))
    }

    fn approximate_bytes(&self) -> usize {
        self.0.weight()
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<()> {
        matches!(answer.operated?.what?, Done::Reported(_)).then_some(())
    }
}

impl Router {
    /// Adds a report to the traffic of the current day.
    ///
    /// # Errors
    /// If there is no outcome. The report can be sent again in any case.
    pub(crate) async fn report_traffic(&self, report: Report) -> Result<(), CallError> {
        self.route(&TrafficCall(Arc::new(report)), call_deadline(clock::monotonic(), None, Duration::ZERO)).await
    }

    /// Proposes a change of the cluster configuration, and waits until this node has applied it. Returns the reply, and
    /// whether the node has applied it in time.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether that is definite.
    pub(crate) async fn change_config(&self, command: ConfigCommand) -> Result<(ConfigReply, bool), CallError> {
        let until = call_deadline(clock::monotonic(), None, Duration::ZERO);
        let reply = self.route(&ConfigChangeCall(command), until).await?;
        // The change is committed, so the call succeeds even if this node is behind.
        let applied = self.catch_up_config(until).await;
        if let Err(failed) = &applied {
            tracing::debug!(%failed, "this node has not applied the committed change yet");
        }
        Ok((reply, applied.is_ok()))
    }

    /// Waits until this node has applied every earlier change of the cluster configuration.
    ///
    /// # Errors
    /// If the current position cannot be read, or applying takes too long. Nothing was done.
    pub(crate) async fn catch_up_config(&self, until: Monotonic) -> Result<(), CallError> {
        // Routed directly, since this call has no key whose tenant would have to be checked.
        let position = Box::pin(self.route(&ConfigPositionCall, until)).await?;
        let applied = self.region.config().wait_applied(position, until).await;
        applied.map_err(|failure| self.call_error(PartitionId(0), failure, None))
    }

    /// Refuses a tenant that is not registered. If this node does not have it, the node first catches up with the
    /// cluster configuration.
    ///
    /// # Errors
    /// If the tenant does not exist, or that cannot be determined.
    pub(crate) async fn require_tenant(&self, tenant: &TenantId, until: Monotonic) -> Result<(), CallError> {
        if self.region.config().knows_tenant(tenant) {
            return Ok(());
        }
        if !self.region.config().is_recovered() && self.region.health().missing_majority().is_some() {
            // The tenant may be in the log, of which nothing is applied again until a majority is back.
            return Err(self.call_error(PartitionId(0), Cause::NotRecovered.definite(), None));
        }
        let owner = self.region.global().and_then(|global| global.replica(PartitionId(0)));
        if owner.is_some_and(|replica| replica.group().is_behind()) {
            return Err(self.call_error(PartitionId(0), Cause::CatchingUp.definite(), None));
        }
        self.catch_up_config(until).await?;
        match self.region.config().knows_tenant(tenant) {
            true => Ok(()),
            false => {
                let unknown = InvalidInput::TenantUnknown { tenant: tenant.as_str().to_owned() };
                Err(CallError { failure: unknown.into(), leader: None })
            }
        }
    }
}
