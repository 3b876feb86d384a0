//! A node or region returns. It gets what it has missed from the log, or beyond that by a snapshot, and no order waits for
//! either.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::base::ids::PartitionId;
use holdfast::consensus::raft::Group;
use holdfast::region::Region;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use super::environment;
use super::nodes::leaders;
use super::orders::{expect_replayed, order, receipt, under_load, uuid};
use super::regions::{FAILOVER, PRESENT, Regions, THREE, run_scenario_in};
use super::world::{Setting, World, host};
use crate::harness;
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall};

/// The time in which a node finds the others, and notices that it is behind.
const NOTICED: Duration = Duration::from_secs(6);
const EU: &[u64] = &[1, 2, 3];
const NINE: &[&str] = &["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"];

fn running(world: &World, node: u64) -> anyhow::Result<Arc<Region>> {
    world.running(node).with_context(|| format!("node {node} does not run"))
}

fn global_group(world: &World, node: u64) -> anyhow::Result<Group> {
    let region = running(world, node)?;
    Ok(region.global().and_then(|global| global.replica(PartitionId(0))).context("one region")?.group().clone())
}

fn is_ready(world: &World, node: u64) -> bool {
    world.running(node).is_some_and(|region| region.health().readiness_problem().is_none())
}

pub(super) async fn until_ready(world: &World, node: u64) -> anyhow::Result<()> {
    harness::until("the node is ready", AGREEMENT_TIMEOUT, async || Ok(is_ready(world, node).then_some(()))).await
}

/// Purges the global log of all other nodes, as at the end of its budget.
async fn purge_global_logs(world: &World, away: &[u64]) -> anyhow::Result<()> {
    for node in world.nodes().filter(|node| !away.contains(node)) {
        let group = global_group(world, node)?;
        group.purge_through(group.position()).await?;
    }
    Ok(())
}

/// Starts a node that receives no snapshot while the result exists, as if that took hours.
async fn start_without_snapshots(world: &World, node: u64) -> anyhow::Result<Vec<OwnedSemaphorePermit>> {
    world.links(&[node], turmoil::partition);
    world.start(&[node]).await;
    let group = harness::until("the node runs", AGREEMENT_TIMEOUT, async || Ok(global_group(world, node).ok())).await?;
    world.links(&[node], turmoil::repair);
    Ok(block_snapshots(&group))
}

fn block_snapshots(group: &Group) -> Vec<OwnedSemaphorePermit> {
    std::iter::from_fn(|| group.store().try_install_permit()).collect()
}

#[test]
fn scrubs_leave_the_log_to_a_region_that_returns_within_half_their_interval() -> anyhow::Result<()> {
    const INTERVAL: Duration = Duration::from_secs(40);
    run_scenario_in(&Setting { scrub_interval: INTERVAL, ..Setting::new(1, THREE) }, 1, async |regions| {
        let world = &regions.world;
        let mut has_archived = false;
        // Together the absences cover every time of the interval.
        for _ in 0..4 {
            let next = sleep(INTERVAL * 3 / 4);
            world.crash(&[3]).await;
            sleep(INTERVAL / 4 + Duration::from_secs(2)).await;
            let missed = global_group(world, 1)?.position();
            has_archived |= global_group(world, 1)?.archive_bytes() > 0;
            let _no_snapshots = start_without_snapshots(world, 3).await?;
            next.await;
            ensure!(global_group(world, 3)?.position() > missed, "the region needs a snapshot");
        }
        ensure!(has_archived, "no scrub ran during an absence");
        Ok(())
    })
}

#[test]
fn a_region_that_waits_for_a_snapshot_forwards_orders_and_reports_its_last_ones() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, THREE), 2, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(1).await?;
        let last = uuid();
        let grant = ReserveCall::new(&last, 1).granted(regions.at(1)?).await?;
        world.links(&[1], turmoil::partition);
        key_calls::complete(regions.at(1)?, &last, &grant, &receipt()).await?;
        world.crash(&[1]).await;
        sleep(2 * FAILOVER).await;
        let missed = uuid();
        order(regions.at(2)?, &missed).await?;
        purge_global_logs(world, &[1]).await?;

        let no_snapshots = start_without_snapshots(world, 1).await?;
        sleep(NOTICED).await;
        let regions = Regions::new(regions.world)?;
        let world = &regions.world;
        expect_replayed(&regions, &[2, 3, 1], &[last, missed]).await?;
        order(regions.at(1)?, &regions.minted(2, "eu").await?).await?;
        let returns = async {
            sleep(PRESENT + NOTICED).await;
            ensure!(global_group(world, 1)?.is_behind() && regions.acting(2, "eu").await? != 1);
            let health = running(world, 1)?.health().judgement();
            let is_reported = health.findings.iter().any(|finding| finding.summary.contains("catching up"));
            ensure!(is_reported && health.new_keys.refusal().is_none(), "{health:#?}");
            drop(no_snapshots);
            sleep(PRESENT + NOTICED).await;
            ensure!(is_ready(world, 1) && regions.acting(2, "eu").await? == 1, "the home has not returned");
            Ok(())
        };
        let keys = under_load(&regions, &[1, 2], returns).await?;
        expect_replayed(&regions, &[3], &keys).await
    })
}

#[test]
fn a_node_whose_global_group_is_behind_is_not_ready_and_does_not_lead() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, NINE), 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(1).await?;
        world.stop(1).await?;
        sleep(2 * FAILOVER).await;
        purge_global_logs(world, &[1]).await?;
        let no_snapshots = start_without_snapshots(world, 1).await?;
        let regions = Regions::new(regions.world)?;
        let world = &regions.world;
        sleep(NOTICED).await;
        let waits = async {
            sleep(NOTICED).await;
            ensure!(!is_ready(world, 1), "a rolling restart would go on");
            ensure!(leaders(world, 2).await? != [1], "the node leads");
            Ok(())
        };
        under_load(&regions, &[1, 2], waits).await?;
        drop(no_snapshots);
        until_ready(world, 1).await?;
        let leads = async || Ok((leaders(world, 2).await? == [1]).then_some(()));
        harness::until("the node leads again", AGREEMENT_TIMEOUT, leads).await
    })
}

#[test]
fn a_returning_region_keeps_its_leader_although_that_notices_first_that_it_is_behind() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, NINE), 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(1).await?;
        world.links(EU, turmoil::partition);
        sleep(2 * FAILOVER).await;
        purge_global_logs(world, EU).await?;
        let replicas = EU.iter().map(|node| global_group(world, *node)).collect::<anyhow::Result<Vec<_>>>()?;
        let _no_snapshots: Vec<_> = replicas.iter().map(block_snapshots).collect();
        let partition = running(world, 1)?.groups().next().context("no partition")?.clone();
        let before = partition.leader();
        ensure!(before.leads, "{before:?}");

        world.links(&[1], turmoil::repair);
        let notices = async || Ok(global_group(world, 1)?.is_behind().then_some(()));
        harness::until("the leader is behind", AGREEMENT_TIMEOUT, notices).await?;
        world.links(EU, turmoil::repair);
        sleep(2 * NOTICED).await;
        ensure!(replicas.iter().all(Group::is_behind), "the others are fit to lead");
        ensure!(partition.leader().term == before.term, "{before:?} has become {:?}", partition.leader());
        Ok(())
    })
}

#[test]
fn a_returning_region_moves_no_leader_of_the_others_although_it_reaches_that_last() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, NINE), 2, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(1).await?;
        world.links(EU, turmoil::partition);
        sleep(3 * FAILOVER).await;
        let before = global_group(world, 4)?.leader();
        let leader = before.leader.context("no leader")?;

        EU.iter().for_each(|node| environment::block_calls(host(*node), host(leader)));
        world.links(EU, turmoil::repair);
        sleep(Duration::from_secs(2)).await;
        EU.iter().for_each(|node| environment::allow_calls(host(*node), host(leader)));
        sleep(NOTICED).await;
        let after = global_group(world, 4)?.leader();
        ensure!(after.term == before.term, "{before:?} has become {after:?}");
        Ok(())
    })
}

#[test]
fn a_region_that_restarts_while_it_is_cut_off_is_ready_for_replays() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, THREE), 1, async |regions| {
        let key = uuid();
        order(regions.at(1)?, &key).await?;
        regions.world.links(&[1], turmoil::partition);
        regions.world.stop(1).await?;
        regions.world.start(&[1]).await;
        until_ready(&regions.world, 1).await?;
        expect_replayed(&Regions::new(regions.world)?, &[1], &[key]).await
    })
}
