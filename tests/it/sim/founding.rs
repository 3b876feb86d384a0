//! The first seconds of a cluster of several regions.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::base::ids::Epoch;

use super::environment;
use super::regions::THREE;
use super::trace::Trace;
use super::world::{Setting, World, run};
use crate::harness;
use crate::key_calls::AGREEMENT_TIMEOUT;

/// On real machines the global groups start at different times, and in a simulation all at once. So the test creates that
/// of partition 0 before node 1 creates the others.
async fn create_the_first_partition_early(world: World) -> anyhow::Result<()> {
    environment::set_sync_duration(Duration::from_millis(1));
    // Node 1 creates the groups 500 ms after it has found the other founders. It starts alone, so that it finds
    // them only with its second query, and has no head start on them.
    world.crash(&[1, 2, 3]).await;
    world.start(&[1]).await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    world.start(&[2, 3]).await;
    let mut founders = BTreeMap::new();
    for node in world.nodes() {
        let itself = || world.running(node)?.groups().next()?.members().nodes.remove(&node);
        founders.insert(node, harness::until("a node runs", AGREEMENT_TIMEOUT, async || Ok(itself())).await?);
    }
    let global = world.running(1).and_then(|region| region.global().cloned()).context("no global groups")?;
    let first = global.replicas().next().context("no partition")?.group();
    first.initialize(&founders).await?;
    harness::until("partition 0 has a home", AGREEMENT_TIMEOUT, async || Ok(first.homes().keys().next().cloned()))
        .await?;
    ensure!(!global.is_initialized(), "the other partition is not late, so the test shows nothing");

    for replica in global.replicas() {
        let all = async || Ok(Some(replica.group().homes()).filter(|homes| homes.len() == THREE.len()));
        for home in harness::until("a partition has all homes", AGREEMENT_TIMEOUT, all).await?.values() {
            ensure!(home.epoch == Epoch::FIRST && home.voting.is_some(), "it began with no electorate: {home:?}");
        }
    }
    Ok(())
}

#[test]
fn a_partition_that_is_created_late_registers_keys_from_its_first_epoch() -> anyhow::Result<()> {
    let setting = Setting { partitions: 2, apart_ms: 0..1, ..Setting::new(harness::seed(1)?, THREE) };
    run(setting, Trace::default(), create_the_first_partition_early).map(drop)
}
