//! Links within a region that are slow, and what a change of leaders costs the other regions.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::sleep;

use super::environment;
use super::nodes::{leaders, three_nodes};
use super::orders::{order, under_load, uuid};
use super::regions::{Regions, run_scenario_in};
use super::world::Setting;

/// Time for the leaders to reach their preferred voters.
const SETTLED: Duration = Duration::from_secs(8);
/// Time from the first slow message until other nodes lead.
const HANDOVER: Duration = Duration::from_secs(5);
/// The latency of a message on a slow link.
const SLOW: Duration = Duration::from_millis(75);

async fn orders_for(regions: &Regions, node: u64, time: Duration) -> anyhow::Result<()> {
    let wait = async {
        sleep(time).await;
        Ok(())
    };
    under_load(regions, &[node], wait).await.map(drop)
}

fn findings(regions: &Regions, node: u64) -> anyhow::Result<Vec<String>> {
    let health = regions.world.running(node).context("the node has stopped")?.health().judgement();
    Ok(health.findings.into_iter().map(|finding| finding.summary).collect())
}

#[test]
fn a_leader_gives_way_for_as_long_as_its_link_is_slow() -> anyhow::Result<()> {
    // With one partition, no other node sends entries to the slow one.
    for partitions in [1, 2] {
        run_scenario_in(&Setting { partitions, ..three_nodes() }, 1, async |regions| {
            let world = &regions.world;
            sleep(SETTLED).await;
            let before = leaders(world, 3).await?;
            ensure!(before.contains(&1));
            world.delay(1, SLOW).await;
            let (_, soon) = tokio::try_join!(orders_for(&regions, 3, 2 * HANDOVER), async {
                sleep(HANDOVER).await;
                leaders(world, 3).await
            })?;
            ensure!(!soon.contains(&1) && leaders(world, 3).await? == soon, "{soon:?}");
            for node in [1, 2] {
                let found = findings(&regions, node)?;
                ensure!(matches!(&found[..], [only] if only.starts_with("Node 1 is slow")), "{found:?}");
            }

            world.delay(1, Duration::from_millis(1)).await;
            sleep(2 * SETTLED).await;
            ensure!(!leaders(world, 3).await?.contains(&1), "the link has only just recovered");
            sleep(3 * SETTLED).await;
            ensure!(leaders(world, 3).await? == before && findings(&regions, 3)?.is_empty());
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn no_leader_moves_for_the_distance_of_a_zone_or_if_all_links_are_slow() -> anyhow::Result<()> {
    run_scenario_in(&three_nodes(), 1, async |regions| {
        let world = &regions.world;
        let terms = || world.running(3).map(|node| Vec::from_iter(node.groups().map(|group| group.leader().term)));
        sleep(SETTLED).await;
        let before = terms();
        for (nodes, latency) in [(&[1][..], Duration::from_millis(10)), (&[1, 2], SLOW)] {
            for node in nodes {
                world.delay(*node, latency).await;
            }
            orders_for(&regions, 3, SETTLED).await?;
            ensure!(terms() == before && findings(&regions, 3)?.is_empty(), "{nodes:?}");
        }
        Ok(())
    })
}

#[test]
fn the_first_order_after_a_change_of_leaders_in_other_regions_takes_one_round_trip() -> anyhow::Result<()> {
    const ROUND_TRIP: Duration = Duration::from_millis(160);
    let setting = Setting { apart_ms: 80..81, ..Setting::new(1, &["eu", "us", "us", "us", "ap"]) };
    run_scenario_in(&setting, 1, async |regions| {
        let world = &regions.world;
        environment::set_sync_duration(Duration::from_millis(2));
        sleep(SETTLED).await;
        // Every order now needs the vote of "us".
        world.crash(&[5]).await;
        sleep(2 * SETTLED).await;
        order(regions.at(1)?, &uuid()).await?;
        world.delay(*leaders(world, 2).await?.first().context("no leader")?, SLOW).await;
        sleep(SETTLED).await;
        let took = order(regions.at(1)?, &uuid()).await?;
        ensure!(took < ROUND_TRIP * 3 / 2, "{took:?}");
        Ok(())
    })
}
