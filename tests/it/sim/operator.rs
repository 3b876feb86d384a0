//! What an operator asks of a simulated cluster, each at a node.

use std::time::Duration;

use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use tokio::time::sleep;
use tonic::transport::Channel;

use super::world::World;
use crate::policies::signature;
use crate::{client, harness};

/// Deadline for a region to join or leave: groups over all regions catch up, leaders are elected, and nodes check once a
/// second.
const CHANGED: Duration = Duration::from_secs(60);
/// The pause before a request is repeated.
const PAUSE: Duration = Duration::from_millis(200);

fn admin(world: &World, node: u64) -> anyhow::Result<AdminClient<Channel>> {
    client::admin(world.api(node)?)
}

pub(super) async fn members(world: &World, node: u64) -> anyhow::Result<Vec<api::Member>> {
    Ok(admin(world, node)?.members(api::MembersRequest::default()).await?.into_inner().members)
}

/// Each home in each partition.
pub(super) async fn homes(world: &World, node: u64) -> anyhow::Result<Vec<api::HomeStatus>> {
    Ok(admin(world, node)?.homes(api::HomesRequest {}).await?.into_inner().homes)
}

/// The audit entries about the whole cluster.
pub(super) async fn cluster_audit(world: &World, node: u64) -> anyhow::Result<Vec<api::AuditEntry>> {
    let partition = if world.setting.has_several_regions() { world.setting.partitions.into() } else { 0 };
    Ok(admin(world, node)?.audit(api::AuditRequest { partition, from: 1 }).await?.into_inner().entries)
}

pub(super) async fn conflicts(world: &World, node: u64) -> anyhow::Result<Vec<api::Conflict>> {
    client::open_conflicts(world.api(node)?, world.setting.partitions).await
}

pub(super) async fn make_global(world: &World, node: u64, home: &str) -> anyhow::Result<()> {
    let request = api::SetHomeConsistencyRequest { signature: signature(), home: home.to_owned(), global: true };
    admin(world, node)?.set_home_consistency(request).await?;
    Ok(())
}

pub(super) async fn set_home_lease(world: &World, node: u64, lease: Duration) -> anyhow::Result<()> {
    let home_lease_ms = Some(u32::try_from(lease.as_millis())?);
    let request = api::SetBoundsRequest { signature: signature(), home_lease_ms, ..api::SetBoundsRequest::default() };
    admin(world, node)?.set_bounds(request).await?;
    Ok(())
}

pub(super) async fn declare_lost(world: &World, node: u64, region: &str) -> anyhow::Result<()> {
    let request = api::DeclareLostRequest { signature: signature(), region: region.to_owned() };
    admin(world, node)?.declare_lost(request).await?;
    Ok(())
}

pub(super) async fn finish_upgrade(world: &World, node: u64) -> anyhow::Result<()> {
    admin(world, node)?.finish_upgrade(api::FinishUpgradeRequest { signature: signature() }).await?;
    Ok(())
}

/// Starts a spare node, lets it take the place of a member of its region, and switches that one off.
pub(super) async fn replace_node(world: &World, old: u64, new: u64) -> anyhow::Result<()> {
    world.retire(old);
    add_voter(world, new, Some(old)).await?;
    world.crash(&[old]).await;
    Ok(())
}

/// Starts a spare node and makes it a voter, beside the others or in place of `old`.
pub(super) async fn add_voter(world: &World, new: u64, old: Option<u64>) -> anyhow::Result<()> {
    world.start(&[new]).await;
    world.employ(new);
    let request = api::ChangeMembersRequest {
        promote_node_id: new,
        remove_node_id: old.unwrap_or_default(),
        signature: signature(),
    };
    harness::until("the node is a voter", CHANGED, async || {
        sleep(PAUSE).await;
        Ok(admin(world, new)?.change_members(request.clone()).await.ok().map(drop))
    })
    .await
}

/// Adds a region with the nodes that the setting has for it, or returns a founding one to service. Returns the nodes
/// that have to be restarted.
pub(super) async fn add(world: &World, node: u64, region: &str) -> anyhow::Result<Vec<u64>> {
    let spares = (1..).zip(&world.setting.regions).skip(world.setting.founders);
    let node_ids: Vec<u64> = spares.filter(|(_, name)| **name == region).map(|(node, _)| node).collect();
    let witness = world.setting.witness.is_some_and(|witness| node_ids.contains(&witness));
    let request = api::AddRegionRequest { signature: signature(), region: region.to_owned(), node_ids, witness };
    Ok(admin(world, node)?.add_region(request).await?.into_inner().start_anew_ids)
}

pub(super) async fn drain(world: &World, node: u64, region: &str) -> anyhow::Result<()> {
    let request = api::DrainRegionRequest { signature: signature(), region: region.to_owned() };
    admin(world, node)?.drain_region(request).await?;
    Ok(())
}

pub(super) async fn remove(world: &World, node: u64, region: &str) -> anyhow::Result<()> {
    let request = api::RemoveRegionRequest { signature: signature(), region: region.to_owned() };
    admin(world, node)?.remove_region(request).await?;
    Ok(())
}

/// Repeats the removal of a region until the others do without it.
pub(super) async fn until_removed(world: &World, node: u64, region: &str) -> anyhow::Result<()> {
    harness::until("the region is removed", CHANGED, async || {
        sleep(PAUSE).await;
        Ok(remove(world, node, region).await.ok())
    })
    .await
}

/// Waits until a region has reached a state.
pub(super) async fn until_region(
    world: &World,
    node: u64,
    name: &str,
    is: impl Fn(&api::RegionStatus) -> bool,
) -> anyhow::Result<api::RegionStatus> {
    let mut admin = admin(world, node)?;
    harness::until(&format!("region {name} reaches its state"), CHANGED, async || {
        let Ok(answer) = admin.regions(api::RegionsRequest {}).await else { return Ok(None) };
        Ok(answer.into_inner().regions.into_iter().find(|region| region.name == name && is(region)))
    })
    .await
}

/// Waits until a region votes, and may act for every home.
pub(super) async fn until_joined(world: &World, node: u64, name: &str) -> anyhow::Result<api::RegionStatus> {
    until_region(world, node, name, |region| !region.voter_ids.is_empty() && region.changing == 0).await
}

/// Waits until a draining region acts for no home.
pub(super) async fn until_drained(world: &World, node: u64, name: &str) -> anyhow::Result<()> {
    let has_left = |region: &api::RegionStatus| {
        region.state() == api::RegionState::Drains && region.acts == 0 && region.changing == 0
    };
    until_region(world, node, name, has_left).await.map(drop)
}
