//! A cluster grows while services work: two regions join the only one, which is then lost.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use tokio::time::sleep;
use tonic::transport::Channel;

use super::fault_schedule::FaultCounts;
use super::seeds::work;
use super::trace::Trace;
use super::warm_up;
use super::world::{Setting, World, run};
use crate::client::{self, Client};
use crate::key_calls::{self, ReserveCall};
use crate::regions::{tagged, until_granted_at};
use crate::{harness, payload, policies};

/// Deadline for a region to join: groups over all regions are created and catch up, leaders are elected, and nodes
/// check once a second.
const JOINED: Duration = Duration::from_secs(120);
/// A node checks once a second whether its region is to admit others, which takes effect at its next start.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long services work between two changes.
const QUIET: Duration = Duration::from_secs(3);

/// An operator's client, at the first node that is not retired.
pub(super) fn operator(world: &World) -> anyhow::Result<AdminClient<Channel>> {
    client::admin(world.api(world.nodes().next().context("no nodes")?)?)
}

/// Adds a region of one node to the configuration.
pub(super) async fn add(world: &World, region: &str, node: u64) -> anyhow::Result<()> {
    let (region, signature) = (region.to_owned(), policies::signature());
    let request = api::AddRegionRequest { signature, region, node_ids: vec![node], witness: false };
    operator(world)?.add_region(request).await?;
    Ok(())
}

/// Waits until a region votes, and may act for every home.
pub(super) async fn until_joined(world: &World, name: &str) -> anyhow::Result<()> {
    harness::until(&format!("region {name} is there"), JOINED, async || {
        let Ok(answer) = operator(world)?.regions(api::RegionsRequest {}).await else { return Ok(None) };
        let is_there =
            |region: &api::RegionStatus| region.name == name && !region.voter_ids.is_empty() && region.changing == 0;
        Ok(answer.into_inner().regions.iter().any(is_there).then_some(()))
    })
    .await
}

async fn grow_and_lose_the_first(world: &World) -> anyhow::Result<FaultCounts> {
    let (eu, us) = (Client::grpc(world.api(1)?)?, Client::grpc(world.api(2)?)?);
    until_granted_at(world.api(1)?, world.setting.partitions, "eu").await?;
    let (key, answer) = (tagged("eu", 1)?, payload::envelope(1, 100));
    let grant = ReserveCall::new(&key, 1).granted(&eu).await?;
    key_calls::complete(&eu, &key, &grant, &answer).await?;

    add(world, "us", 2).await?;
    add(world, "ap", 3).await?;
    sleep(SETTLE_TIME).await;
    world.crash(&[1]).await;
    world.start(&[1, 2, 3]).await;
    for region in ["us", "ap"] {
        until_joined(world, region).await?;
    }
    sleep(QUIET).await;

    world.crash(&[1]).await;
    until_granted_at(world.api(2)?, world.setting.partitions, "eu").await?;
    ensure!(
        ReserveCall::new(&key, 2).replayed(&us).await? == answer,
        "it was answered before there was another region"
    );
    sleep(QUIET).await;
    world.start(&[1]).await;
    Ok(FaultCounts { takeovers: 1, restarts: 2, ..FaultCounts::default() })
}

#[test]
fn the_first_region_gets_two_others_and_is_lost() -> anyhow::Result<()> {
    warm_up()?;
    let first = harness::seed(1)?;
    for seed in first..first + u64::from(harness::number("SEEDS", 2)?) {
        let setting = Setting { founders: 1, ..Setting::new(seed, &["eu", "us", "ap"]) };
        let ran = run(setting, Trace::of(&format!("growth-{seed}"))?, async |world| {
            work(&world, async || grow_and_lose_the_first(&world).await).await
        });
        let ran =
            ran.with_context(|| format!("SEED={seed} SEEDS=1 make test ARGS=the_first_region_gets repeats it"))?;
        harness::report(&format!("seed {seed}: {:?} simulated, {}", ran.simulated, ran.result));
    }
    Ok(())
}
