//! What callers notice under load when a home changes its region: for how long after a loss, and nothing in a planned
//! change.

use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::cluster_config::{ConfigChange, ConfigReply};
use holdfast_client::keys::{self, IdempotencyKey};
use tokio::time::{sleep, timeout};

use super::operator;
use super::orders::{expect_replayed, order};
use super::regions::{FAILOVER, PRESENT, Regions, THREE, run_scenario_in};
use super::workload::under_workload;
use super::world::Setting;
use crate::clock;
use crate::key_calls::{ReserveCall, TENANT};
use crate::regions::{epochs_of, granted_after, tagged};
use crate::workload_run::IN_DOUBT;

/// How long the workload runs between two changes.
const QUIET: Duration = Duration::from_secs(1);
/// Longer than replication takes.
const REPLICATED: Duration = Duration::from_secs(2);

fn with_two_partitions(regions: &[&'static str]) -> Setting {
    Setting { partitions: 2, ..Setting::new(1, regions) }
}

/// Kills all nodes of region `eu` under load, and restarts them after the failover. With `is_global` every key is
/// `global`, so none is in doubt.
async fn lose_a_region(regions: Regions, is_global: bool) -> anyhow::Result<()> {
    let world = &regions.world;
    let (lost, last) = (world.setting.nodes_of_same_region(1), world.nodes().last().context("no nodes")?);
    regions.until_all_granted(last).await?;
    for home in THREE.iter().filter(|_| is_global) {
        operator::make_global(world, 1, home).await?;
    }
    let known = [regions.minted(1, "eu").await?, regions.minted(1, "eu").await?, regions.minted(1, "eu").await?];
    for key in &known {
        order(regions.at(1)?, key).await?;
    }
    let outage = async {
        sleep(REPLICATED).await;
        let (before, killed) = (epochs_of(world.api(last)?, "eu").await?, clock::now());
        world.crash(&lost).await;
        let others: Vec<u64> = world.nodes().filter(|node| !lost.contains(node)).collect();
        timeout(QUIET, expect_replayed(&regions, &others, &known)).await.context("each node has these responses")??;
        for granted in granted_after(world.api(last)?, world.setting.partitions, "eu", &before).await? {
            ensure!(granted - killed <= FAILOVER, "a partition granted new keys after {:?}", granted - killed);
        }
        sleep(QUIET).await;
        world.start(&lost).await;
        Ok(())
    };
    let outcomes = under_workload(world, outage).await?;
    ensure!(!is_global || outcomes.count(IN_DOUBT) == 0, "keys were in doubt: {outcomes:?}");
    outcomes.require(&["granted", "replay", "completed", "no answer"])
}

const THREE_OF_THREE: &[&str] = &["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"];

#[test]
fn a_region_is_lost_under_load_and_comes_back() -> anyhow::Result<()> {
    run_scenario_in(&with_two_partitions(THREE), 2, async |regions| lose_a_region(regions, false).await)
}

#[test]
fn a_region_of_three_nodes_is_lost_under_load() -> anyhow::Result<()> {
    run_scenario_in(&with_two_partitions(THREE_OF_THREE), 1, async |regions| lose_a_region(regions, false).await)
}

#[test]
fn a_region_of_three_nodes_is_lost_under_load_where_all_keys_are_global() -> anyhow::Result<()> {
    run_scenario_in(&with_two_partitions(THREE_OF_THREE), 1, async |regions| lose_a_region(regions, true).await)
}

/// Makes a planned change under load: every call is answered, and none is refused or in doubt.
async fn undisturbed(regions: &Regions, change: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    sleep(PRESENT).await;
    let between_quiet_times = async {
        sleep(QUIET).await;
        change.await?;
        sleep(QUIET).await;
        Ok(())
    };
    under_workload(&regions.world, between_quiet_times).await?.require_undisturbed()
}

#[test]
fn a_home_moves_under_load_and_every_call_is_answered() -> anyhow::Result<()> {
    run_scenario_in(&with_two_partitions(THREE), 2, async |regions| {
        let moves = async {
            for (to, epoch) in [2, 1, 3].into_iter().zip(2..) {
                regions.move_home(3, "eu", to).await?;
                let homes = operator::homes(&regions.world, 3).await?;
                ensure!(homes.iter().all(|home| home.ended.is_empty()), "keys are in doubt: {homes:?}");
                ensure!(homes.iter().all(|home| home.home != "eu" || home.epoch == epoch), "{homes:?}");
                sleep(QUIET).await;
            }
            Ok(())
        };
        undisturbed(&regions, moves).await
    })
}

#[test]
fn a_move_to_a_restarted_region_waits_for_its_leaders_and_no_longer() -> anyhow::Result<()> {
    run_scenario_in(&with_two_partitions(THREE), 1, async |regions| {
        regions.until_all_granted(1).await?;
        regions.world.crash(&[2]).await;
        let restarted = clock::now();
        regions.world.start(&[2]).await;
        regions.until_all_granted(2).await?;
        regions.move_home(1, "eu", 2).await?;
        let took = clock::now() - restarted;
        ensure!((PRESENT..PRESENT + FAILOVER).contains(&took), "the home moved {took:?} after the restart");
        Ok(())
    })
}

#[test]
fn a_region_drains_and_serves_again_under_load_and_every_call_is_answered() -> anyhow::Result<()> {
    run_scenario_in(&with_two_partitions(THREE), 1, async |regions| {
        let world = &regions.world;
        let drain = async {
            operator::drain(world, 3, "eu").await?;
            operator::until_drained(world, 3, "eu").await?;
            let homes = operator::homes(world, 3).await?;
            ensure!(homes.iter().all(|home| home.acting != "eu" && home.ended.is_empty()), "{homes:?}");
            operator::add(world, 3, "eu").await?;
            operator::until_joined(world, 3, "eu").await?;
            regions.move_home(3, "eu", 1).await?;
            let refused = operator::remove(world, 3, "ap").await.err().context("a serving region was removed")?;
            ensure!(refused.to_string().contains("region drain ap"), "{refused:#}");
            Ok(())
        };
        undisturbed(&regions, drain).await
    })
}

#[test]
fn a_cluster_switches_to_registration_under_load_and_every_call_is_answered() -> anyhow::Result<()> {
    run_scenario_in(&Setting { version: ClusterVersion(11), ..with_two_partitions(THREE) }, 2, async |regions| {
        let switch = async {
            let reply = regions.world.configure(2, ConfigChange::EnableRegistration { tenant: None }).await?;
            ensure!(!matches!(reply, ConfigReply::Refused { .. }), "{reply:?}");
            sleep(REPLICATED).await;
            let homes = operator::homes(&regions.world, 3).await?;
            ensure!(homes.iter().all(|home| home.epoch > 1), "a home has not followed: {homes:?}");
            Ok(())
        };
        undisturbed(&regions, switch).await
    })
}

/// The leadership of the global groups moves to where the grants are made, and stays.
#[test]
fn a_global_grant_takes_one_round_trip_at_the_home_of_its_key() -> anyhow::Result<()> {
    const ROUND_TRIP: Duration = Duration::from_millis(300);
    /// Time for the leader of a group to learn where its callers are, and to hand it over.
    const MOVED: Duration = Duration::from_secs(20);
    const MEASURED: Duration = Duration::from_secs(20);
    run_scenario_in(&Setting { apart_ms: 150..151, ..with_two_partitions(THREE) }, 1, async |regions| {
        regions.until_all_granted(1).await?;
        operator::make_global(&regions.world, 1, "eu").await?;
        let (eu, began) = (regions.at(1)?, clock::now());
        let partitions = NonZeroU16::new(regions.world.setting.partitions).context("no partitions")?;
        let measured = (0..partitions.get()).map(async |partition| {
            while clock::now() < began + MOVED + MEASURED {
                let (key, sent) = (IdempotencyKey::parse(&tagged("eu", 1)?)?, clock::now());
                if keys::partition(TENANT, &key, partitions) != partition {
                    continue;
                }
                let granted = ReserveCall::new(key.as_str(), 1).granted(eu).await;
                let took = clock::now() - sent;
                // A grant that arrives sooner is not replicated to another region.
                let is_in_time = granted.is_ok() && (ROUND_TRIP..ROUND_TRIP * 2).contains(&took);
                ensure!(is_in_time || sent < began + MOVED, "partition {partition}, after {took:?}: {granted:?}");
            }
            Ok(())
        });
        try_join_all(measured).await.map(drop)
    })
}
