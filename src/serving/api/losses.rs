//! `AcceptLoss`: ends the wait of a cluster that was restored, or has lost keys otherwise.

use holdfast_client::proto::v1;

use super::config::{commit_change, default_deadline, required_signature};
use super::error::ApiError;
use super::grpc::Services;
use crate::consensus::raft::Group;
use crate::rules::cluster_config::ConfigChange;
use crate::rules::cluster_config::losses::LossChange;

/// Returns what has waited for an operator.
pub(super) async fn accept(
    services: &Services,
    request: v1::AcceptLossRequest,
) -> Result<v1::AcceptLossResponse, ApiError> {
    let signature = required_signature(request.signature)?;
    services.router.catch_up_config(default_deadline()).await?;
    let region = services.router.region();
    let losses = region.cluster_config().losses.clone();
    let witness = region.groups().find_map(Group::lost_entries).map_or(losses.accepted_witness, |lost| lost.node_id);
    let waiting = v1::AcceptLossResponse {
        closed: losses.is_closed,
        stopped_tenants: losses.stopped.iter().map(ToString::to_string).collect(),
        entries_lost: losses.origin.exists() && witness != losses.accepted_witness,
    };
    if !request.dry_run && waiting != v1::AcceptLossResponse::default() {
        let hides_until = region.homes().end_of_retention().await?;
        let change = LossChange::Accept { origin: losses.origin, witness, hides_until };
        commit_change(services, signature, ConfigChange::Loss(change)).await?;
    }
    Ok(waiting)
}
