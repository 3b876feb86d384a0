//! The API of the regions: adds, drains and removes them, and sets failover mode and replication limits.

use std::collections::BTreeSet;

use holdfast_client::proto::v1;

use super::config::{commit_change, default_deadline, required_signature};
use super::error::{ApiError, Code};
use super::grpc::Services;
use crate::base::ids::RegionName;
use crate::region::admin::region_registry::RegionOverview;
use crate::rules::cluster_config::command::ConfigChange;
use crate::rules::cluster_config::regions::{Failover, RegionChange, RegionEntry, RegionState, Regions};
use crate::rules::cluster_config::replication_limits::{ReplicationLimitChanges, ReplicationLimits};

/// Lists all regions, as applied by this node.
pub(crate) fn list(services: &Services) -> v1::RegionsResponse {
    let region = services.router.region();
    let config = region.cluster_config();
    let ReplicationLimits { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms } = config.replication_limits;
    v1::RegionsResponse {
        regions: region.registry().overviews().into_iter().map(status).collect(),
        manual_failover: config.failover == Failover::Manual,
        bounds: Some(v1::Bounds { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms }),
    }
}

fn status(status: RegionOverview) -> v1::RegionStatus {
    let RegionOverview { name, entry: registered, nodes, voters, acting_homes: acts, changing_homes: changing } =
        status;
    let state = match registered.state {
        RegionState::Active => v1::RegionState::Serves,
        RegionState::Draining => v1::RegionState::Drains,
        RegionState::Removed => v1::RegionState::Removed,
    };
    let missing = match registered.state {
        // Once all founders have joined, other nodes may have replaced them.
        RegionState::Active if voters.is_empty() => registered.founders.difference(&nodes).copied().collect(),
        RegionState::Active | RegionState::Draining | RegionState::Removed => Vec::new(),
    };
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    v1::RegionStatus {
        name: name.to_string(),
        state: state.into(),
        witness: registered.is_witness,
        node_ids: nodes.into_iter().collect(),
        voter_ids: voters.into_iter().collect(),
        missing_ids: missing,
        acts: count(acts),
        changing: count(changing),
    }
}

/// Adds a region to the cluster configuration. Returns the nodes that have to be restarted before it can join: all
/// nodes of a cluster that was single-region, else none.
pub(super) async fn add(services: &Services, request: v1::AddRegionRequest) -> Result<Vec<u64>, ApiError> {
    let v1::AddRegionRequest { signature, region, node_ids, witness } = request;
    let name = region_name(&region)?;
    let hello = services.cluster.hello();
    let former: Vec<_> = services.cluster.peers().runs().known_nodes().into_iter().map(Into::into).collect();
    let mut others = hello.global_members.iter().chain(&hello.members).chain(&former);
    if let Some(other) = others.find(|node| node_ids.contains(&node.node_id) && node.region != region) {
        return Err(ApiError::ChangeRefused(format!(
            "node {} belongs to region {}: use node numbers for the new region that no node ever had",
            other.node_id, other.region
        )));
    }
    let is_second = !node_ids.is_empty() && services.router.region().is_single_region();
    let added = RegionChange::Add { founders: node_ids.into_iter().collect(), is_witness: witness };
    change_region(services, signature, name, added).await?;
    Ok(hello.members.iter().filter(|_| is_second).map(|node| node.node_id).collect())
}

/// Drains a region: its homes move to other regions, each on its own.
pub(super) async fn drain(services: &Services, signature: Option<v1::Signature>, region: &str) -> Result<(), ApiError> {
    change_region(services, signature, region_name(region)?, RegionChange::Drain).await
}

/// Records that a draining region is lost.
pub(super) async fn record_region_lost(
    services: &Services,
    signature: Option<v1::Signature>,
    name: RegionName,
) -> Result<(), ApiError> {
    change_region(services, signature, name, RegionChange::DeclareLost).await
}

/// Removes a region. First it checks that the cluster can do without the region, then the other nodes refuse the
/// region's nodes, and then these leave the groups.
pub(super) async fn remove(
    services: &Services,
    signature: Option<v1::Signature>,
    region: &str,
) -> Result<(), ApiError> {
    let name = region_name(region)?;
    services.router.catch_up_config(default_deadline()).await?;
    let regions = services.router.region().registry().regions();
    // `change` refuses the removal of a region that serves, with its own reason.
    if regions.get(&name).is_some_and(|region| region.state != RegionState::Active) {
        services.cluster.check_region_removal(&name).await?;
    }
    let nodes = services.cluster.global_nodes().into_iter().filter(|node| node.region == region);
    let removal = RegionChange::Remove { nodes: nodes.map(|node| node.node_id).collect() };
    change_region(services, signature, name.clone(), removal).await?;
    Ok(services.cluster.remove_region(&name).await?)
}

/// Sets whether failover is manual or automatic.
pub(super) async fn set_failover(
    services: &Services,
    signature: Option<v1::Signature>,
    is_manual: bool,
) -> Result<(), ApiError> {
    let failover = if is_manual { Failover::Manual } else { Failover::Automatic };
    propose_change(services, signature, |_| ConfigChange::SetFailover(failover)).await
}

/// Changes home lease and allowed replication lag, for all regions.
pub(super) async fn set_bounds(services: &Services, request: v1::SetBoundsRequest) -> Result<(), ApiError> {
    let v1::SetBoundsRequest { signature, home_lease_ms, max_unshipped_changes, max_unshipped_age_ms } = request;
    let changes = ReplicationLimitChanges { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms };
    propose_change(services, signature, |_| ConfigChange::SetBounds(changes)).await
}

fn region_name(text: &str) -> Result<RegionName, ApiError> {
    RegionName::parse(text).map_err(|error| ApiError::Input {
        code: Code::InputInvalid,
        field: "region",
        detail: error.to_string(),
    })
}

async fn change_region(
    services: &Services,
    signature: Option<v1::Signature>,
    name: RegionName,
    change: RegionChange,
) -> Result<(), ApiError> {
    propose_change(services, signature, |made| ConfigChange::ChangeRegion { name, change, made }).await
}

/// Proposes a change. `kind` gets the registered regions.
async fn propose_change(
    services: &Services,
    signature: Option<v1::Signature>,
    kind: impl FnOnce(Regions) -> ConfigChange,
) -> Result<(), ApiError> {
    let signature = required_signature(signature)?;
    // The first change registers all existing regions, witnesses too, so this node has to know them.
    services.router.catch_up_config(default_deadline()).await?;
    let region = services.router.region();
    let mut made = region.registry().regions();
    if made.is_empty() {
        let alone = RegionEntry::new(RegionState::Active, false, BTreeSet::new());
        made.insert(region.name().clone(), alone);
    }
    commit_change(services, signature, kind(made)).await
}
