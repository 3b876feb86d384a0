//! Disks that are slow or hang, while their nodes keep answering.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::environment;
use super::nodes::{leaders, three_nodes};
use super::orders::{expect_replayed, order, under_load, uuid};
use super::regions::{Regions, run_scenario_in};
use super::world::{World, host};
use crate::key_calls::ReserveCall;

/// Time for the leaders to reach their preferred voters, or to leave a slow one.
const SETTLED: Duration = Duration::from_secs(10);

/// Time from the first slow write until another node leads.
const HANDOVER: Duration = Duration::from_millis(5_500);

/// Places five orders a second at node 3 for that time, whatever becomes of them.
async fn settle(regions: &Regions) -> anyhow::Result<()> {
    let client = regions.at(3)?;
    let orders = FuturesUnordered::from_iter((0..=50).map(|number| async move {
        sleep(SETTLED * number / 50).await;
        order(client, &uuid()).await
    }));
    orders.take_until(sleep(SETTLED)).count().await;
    Ok(())
}

fn terms(world: &World) -> Option<Vec<u64>> {
    world.running(3).map(|node| node.groups().map(|group| group.leader().term).collect())
}

fn findings(world: &World) -> anyhow::Result<Vec<String>> {
    let health = world.running(3).context("node 3 has stopped")?.health().judgement();
    Ok(health.findings.into_iter().map(|finding| finding.summary).collect())
}

#[test]
fn a_leader_gives_way_for_as_long_as_its_disk_is_slow_or_hangs() -> anyhow::Result<()> {
    for (sync_s, finding) in [(1, "The disk of node 1 is slow"), (35, "The disk of node 1 hangs")] {
        run_scenario_in(&three_nodes(), 1, async move |regions| {
            let world = &regions.world;
            settle(&regions).await?;
            ensure!(leaders(world, 3).await? == [1, 2]);
            environment::set_sync_duration_of(host(1), Duration::from_secs(sync_s));
            let (_, soon) = tokio::try_join!(settle(&regions), async {
                sleep(HANDOVER).await;
                leaders(world, 3).await
            })?;
            ensure!(!soon.contains(&1), "node 1 still leads");
            let lasting = async {
                sleep(2 * SETTLED).await;
                Ok(())
            };
            ensure!(!leaders(world, 1).await?.contains(&1), "node 1 names itself");
            under_load(&regions, &[1, 2, 3], lasting).await?;
            let problems = world.running(1).context("node 1 has stopped")?.health().problems();
            ensure!(problems.is_some() == (sync_s > 3), "{problems:?}");
            let found = findings(world)?;
            ensure!(matches!(&found[..], [only] if only.starts_with(finding)), "{found:?}");

            environment::set_sync_duration_of(host(1), Duration::from_millis(2));
            settle(&regions).await?;
            settle(&regions).await?;
            ensure!(!leaders(world, 3).await?.contains(&1), "the disk has only just recovered");
            sleep(3 * SETTLED).await;
            ensure!(leaders(world, 3).await? == [1, 2] && findings(world)?.is_empty(), "{:?}", findings(world));
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn no_leader_moves_if_all_disks_become_slow_at_once() -> anyhow::Result<()> {
    run_scenario_in(&three_nodes(), 1, async |regions| {
        settle(&regions).await?;
        let before = terms(&regions.world);
        (1..=3).for_each(|node| environment::set_sync_duration_of(host(node), Duration::from_millis(200)));
        settle(&regions).await?;
        ensure!(terms(&regions.world) == before);
        Ok(())
    })
}

#[test]
fn no_leader_moves_unless_a_majority_has_faster_disks() -> anyhow::Result<()> {
    run_scenario_in(&three_nodes(), 1, async |regions| {
        settle(&regions).await?;
        let before = terms(&regions.world);
        for slow in [&[1, 2][..], &[3]] {
            slow.iter().for_each(|node| environment::set_sync_duration_of(host(*node), Duration::from_millis(200)));
            settle(&regions).await?;
            ensure!(terms(&regions.world) == before, "{slow:?}");
        }
        Ok(())
    })
}

#[test]
fn a_leader_whose_reads_hang_gives_way_and_forwards_its_calls() -> anyhow::Result<()> {
    run_scenario_in(&three_nodes(), 1, async |regions| {
        let world = &regions.world;
        let wait = async |time| {
            sleep(time).await;
            Ok(())
        };
        let keys = under_load(&regions, &[3], wait(SETTLED / 5)).await?;
        sleep(SETTLED).await;
        ensure!(leaders(world, 3).await? == [1, 2]);
        environment::set_read_duration_of(host(1), Duration::from_secs(12));
        settle(&regions).await?;
        ensure!(!leaders(world, 3).await?.contains(&1), "node 1 still leads");
        timeout(Duration::from_secs(1), expect_replayed(&regions, &[1], &keys)).await??;
        under_load(&regions, &[1, 2, 3], wait(SETTLED / 5)).await?;
        let found = findings(world)?;
        ensure!(found.iter().any(|summary| summary.starts_with("The disk of node 1 hangs: a read")), "{found:?}");

        environment::set_read_duration_of(host(1), Duration::ZERO);
        sleep(SETTLED * 3 / 2).await;
        ensure!(!leaders(world, 3).await?.contains(&1), "only leading would show whether the disk has recovered");
        Ok(())
    })
}

#[test]
fn no_leader_moves_for_a_long_queue_of_reads() -> anyhow::Result<()> {
    run_scenario_in(&three_nodes(), 1, async |regions| {
        settle(&regions).await?;
        let (client, key, before) = (regions.at(1)?, uuid(), terms(&regions.world));
        order(client, &key).await?;
        environment::set_read_duration_of(host(1), Duration::from_secs(2));
        let retry = &ReserveCall::new(&key, 2);
        let storm = join_all((0..100).map(|number| async move {
            sleep(SETTLED * number / 100).await;
            retry.send(client).await
        }));
        ensure!(storm.await.iter().any(Result::is_err), "the disk has kept up");
        ensure!(terms(&regions.world) == before && findings(&regions.world)?.is_empty());
        Ok(())
    })
}
