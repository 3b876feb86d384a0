//! The API of upgrades: shows which versions the nodes know, and activates the newest one.

use std::time::Duration;

use holdfast_client::proto::v1;

use super::config::{commit_change, required_signature};
use super::error::ApiError;
use super::grpc::Services;
use crate::base::clock;
use crate::router::node_versions::{NodeVersion, check_known};
use crate::rules::cluster_config::ConfigChange;
use crate::rules::cluster_config::version::ClusterVersion;

/// How long to wait until every node has recorded a new version.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the nodes are asked meanwhile.
const RECORD_PERIOD: Duration = Duration::from_millis(250);

/// The versions of all nodes.
pub(super) async fn show(services: &Services) -> v1::UpgradeResponse {
    response(services, services.cluster.node_versions().await)
}

/// Activates the newest version that this node knows, if all nodes know it. Then waits until they have recorded it.
pub(super) async fn finish(
    services: &Services,
    signature: Option<v1::Signature>,
) -> Result<v1::UpgradeResponse, ApiError> {
    let (signature, version) = (required_signature(signature)?, ClusterVersion::NEWEST);
    check_known(&services.cluster.node_versions().await, version).map_err(ApiError::ChangeRefused)?;
    services.router.region().wait_for_first_version().await?;
    commit_change(services, signature, ConfigChange::SetVersion(version)).await?;
    let until = clock::monotonic().plus(RECORD_TIMEOUT);
    loop {
        let nodes = services.cluster.node_versions().await;
        let has_recorded = |node: &NodeVersion| node.program.as_ref().is_some_and(|known| known.recorded >= version);
        if nodes.iter().all(has_recorded) || clock::monotonic() >= until {
            return Ok(response(services, nodes));
        }
        tokio::time::sleep(RECORD_PERIOD).await;
    }
}

fn response(services: &Services, nodes: Vec<NodeVersion>) -> v1::UpgradeResponse {
    v1::UpgradeResponse {
        active_version: services.router.region().cluster_config().version.0,
        newest_version: ClusterVersion::NEWEST.0,
        nodes: nodes.into_iter().map(node_version).collect(),
    }
}

fn node_version(node: NodeVersion) -> v1::NodeVersion {
    let NodeVersion { node_id, region, program } = node;
    let known = v1::NodeVersion { node_id, region, ..v1::NodeVersion::default() };
    match program {
        None => known,
        Some(program) => v1::NodeVersion {
            reachable: true,
            program: program.name,
            newest_version: program.newest.0,
            recorded_version: program.recorded.0,
            ..known
        },
    }
}
