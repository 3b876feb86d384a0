//! How soon a lost region or leader is replaced with the default settings, and that a short pause replaces none.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::rules::cluster_config::version::ClusterVersion;
use rand::RngExt as _;
use tokio::time::sleep;

use super::orders::{under_load, uuid};
use super::regions::{Regions, THREE, run_scenario_in};
use super::world::Setting;
use super::{nodes, operator};
use crate::key_calls::{self, ReserveCall};
use crate::regions::{epochs_of, granted_after};
use crate::rng::SeededRng;
use crate::{clock, harness, payload};

/// Time for leaders to spread, and for round trips to be measured.
const SETTLED: Duration = Duration::from_secs(8);
const SECOND: Duration = Duration::from_secs(1);

/// Three regions with this round trip, in milliseconds. Each leads one global group.
fn apart(round_trip_ms: u64) -> Setting {
    Setting { partitions: 3, apart_ms: round_trip_ms / 2..round_trip_ms / 2 + 1, ..Setting::new(1, THREE) }
}

async fn settle(regions: &Regions) -> anyhow::Result<()> {
    regions.until_all_granted(2).await?;
    let mut random = SeededRng::new(regions.world.setting.seed);
    sleep(SETTLED + Duration::from_millis(random.random_range(0..1_000))).await;
    Ok(())
}

/// Each home with its epoch in each partition, except that of a region.
async fn epochs_without(regions: &Regions, node: u64, region: &str) -> anyhow::Result<Vec<(String, u64)>> {
    let homes = operator::homes(&regions.world, node).await?.into_iter();
    Ok(homes.filter(|status| status.home != region).map(|status| (status.home, status.epoch)).collect())
}

/// Loses region `eu` without a word to its peers. Returns how long its home had no new keys, in each partition and in
/// ascending order.
async fn lose_eu(regions: &Regions) -> anyhow::Result<Vec<Duration>> {
    let (world, address) = (&regions.world, regions.world.api(3)?);
    let (before, others) = (epochs_of(address, "eu").await?, epochs_without(regions, 3, "eu").await?);
    let lost = clock::now();
    world.links(&[1], turmoil::partition);
    world.crash(&[1]).await;
    let granted = granted_after(address, world.setting.partitions, "eu", &before).await?;
    let mut took: Vec<Duration> = granted.into_iter().map(|at| at - lost).collect();
    took.sort();
    harness::report(&format!("new keys were granted after {took:?}"));
    ensure!(epochs_without(regions, 3, "eu").await? == others, "a healthy region has lost its home");
    Ok(took)
}

async fn require_failover(regions: &Regions, within: std::ops::Range<Duration>) -> anyhow::Result<()> {
    settle(regions).await?;
    let took = lose_eu(regions).await?;
    ensure!(took.iter().all(|took| within.contains(took)), "a failover took {took:?}");
    Ok(())
}

#[test]
fn a_failover_at_a_round_trip_of_80_ms_takes_three_seconds_and_fails_no_order() -> anyhow::Result<()> {
    run_scenario_in(&apart(80), 2, async |regions| {
        settle(&regions).await?;
        let lose = async {
            let took = lose_eu(&regions).await?;
            let (first, last) = took.first().zip(took.last()).context("no partitions")?;
            ensure!(*first <= 3 * SECOND && *last <= 4 * SECOND, "a failover took {took:?}");
            Ok(())
        };
        under_load(&regions, &[2, 3], lose).await.map(drop)
    })
}

/// A new leader has to find the end of each follower's log, however many messages the log would fill.
#[test]
fn a_long_log_does_not_delay_a_failover() -> anyhow::Result<()> {
    // The region whose name is the first leads the group.
    run_scenario_in(&Setting { regions: vec!["eu", "us", "za"], partitions: 1, ..apart(80) }, 1, async |regions| {
        let (client, answer) = (regions.at(1)?, payload::envelope(1, 250_000));
        for _ in 0..64 {
            let key = uuid();
            let grant = ReserveCall::new(&key, 1).granted(client).await?;
            key_calls::complete(client, &key, &grant, &answer).await?;
        }
        require_failover(&regions, SECOND..3 * SECOND).await
    })
}

#[test]
fn a_failover_at_a_round_trip_of_350_ms_takes_under_ten_seconds() -> anyhow::Result<()> {
    run_scenario_in(&apart(350), 1, async |regions| require_failover(&regions, 4 * SECOND..10 * SECOND).await)
}

#[test]
fn an_upgraded_cluster_keeps_its_lease() -> anyhow::Result<()> {
    run_scenario_in(&Setting { version: ClusterVersion(11), partitions: 1, ..apart(80) }, 1, async |regions| {
        regions.until_all_granted(2).await?;
        require_failover(&regions, 9 * SECOND..12 * SECOND).await
    })
}

#[test]
fn a_pause_of_a_second_causes_no_failover() -> anyhow::Result<()> {
    run_scenario_in(&apart(80), 1, async |regions| {
        settle(&regions).await?;
        let before = epochs_without(&regions, 1, "").await?;
        for node in regions.world.nodes() {
            regions.world.links(&[node], turmoil::hold);
            sleep(SECOND).await;
            regions.world.links(&[node], turmoil::release);
            sleep(4 * SECOND + SECOND / 7).await;
        }
        ensure!(epochs_without(&regions, 1, "").await? == before, "a home has another epoch");
        Ok(())
    })
}

#[test]
fn a_lost_leader_in_a_region_is_replaced_within_a_second() -> anyhow::Result<()> {
    run_scenario_in(&nodes::three_nodes(), 3, async |regions| {
        settle(&regions).await?;
        let world = &regions.world;
        ensure!(nodes::leaders(world, 2).await?.contains(&1), "node 1 leads nothing");
        world.links(&[1], turmoil::partition);
        world.crash(&[1]).await;
        sleep(SECOND).await;
        let leaders = nodes::leaders(world, 2).await?;
        ensure!(leaders.iter().all(|leader| [2, 3].contains(leader)), "the leaders are {leaders:?}");
        let took = regions.until_granted(2, "eu").await?;
        ensure!(took < SECOND / 10, "the new leaders granted keys {took:?} later");
        Ok(())
    })
}
