//! A disk that stands still for a moment. Its node goes on answering, and so is ahead of its own log.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use rand::RngExt as _;
use tokio::time::sleep;

use super::environment;
use super::nodes::{leaders, three_nodes};
use super::orders::{expect_replayed, order, uuid};
use super::regions::{Regions, run_scenario_in};
use super::world::{Setting, host};
use crate::key_calls::{self, ReserveCall};
use crate::rng::SeededRng;
use crate::{clock, payload};

const STALL: Duration = Duration::from_millis(2_500);
const SYNC: Duration = Duration::from_millis(2);
/// Time for the leaders to reach their preferred voters.
const SETTLED: Duration = Duration::from_secs(8);

/// Places 20 orders at a node within `time`. Returns their keys, and how long the slowest has taken.
async fn orders(regions: &Regions, node: u64, time: Duration) -> anyhow::Result<(Vec<String>, Duration)> {
    let place = async |number| {
        sleep(time * number / 20).await;
        let key = uuid();
        order(regions.at(node)?, &key).await.map(|took| (key, took))
    };
    let (keys, times): (Vec<_>, Vec<_>) = try_join_all((0..20).map(place)).await?.into_iter().unzip();
    Ok((keys, times.into_iter().max().unwrap_or_default()))
}

#[test]
fn a_disk_that_stands_still_delays_no_order_and_moves_no_leader() -> anyhow::Result<()> {
    let several_regions = Setting { apart_ms: 40..41, ..Setting::new(1, &["eu", "eu", "eu", "us", "ap"]) };
    for setting in [three_nodes(), several_regions] {
        run_scenario_in(&setting, 1, async |regions| {
            environment::set_sync_duration(SYNC);
            sleep(SETTLED).await;
            let (before, (_, usual)) = (leaders(&regions.world, 1).await?, orders(&regions, 1, STALL).await?);
            for node in 1..=3 {
                environment::set_sync_duration_of(host(node), STALL);
                let (_, slowest) = orders(&regions, node, STALL).await?;
                ensure!(
                    slowest < usual + Duration::from_millis(50),
                    "{slowest:?} at node {node}, and usually {usual:?}"
                );
                environment::set_sync_duration_of(host(node), SYNC);
                sleep(2 * STALL).await;
            }
            ensure!(leaders(&regions.world, 1).await? == before);
            Ok(())
        })?;
    }
    Ok(())
}

/// Stops the disk of the only leader for good. Returns that node.
async fn hang_the_leaders_disk(regions: &Regions) -> anyhow::Result<u64> {
    let leader = *leaders(&regions.world, 1).await?.first().context("no leader")?;
    environment::set_sync_duration(SYNC);
    environment::set_sync_duration_of(host(leader), 10 * SETTLED);
    Ok(leader)
}

#[test]
fn no_order_is_left_behind_when_a_leader_with_a_hung_disk_hands_over() -> anyhow::Result<()> {
    run_scenario_in(&Setting { partitions: 1, ..three_nodes() }, 3, async |regions| {
        let leader = hang_the_leaders_disk(&regions).await?;
        order(regions.at(leader)?, &uuid()).await?;
        // The node hands over once that write has taken 3 s.
        sleep(STALL).await;
        let until = clock::now() + STALL / 2;
        let one_after_the_other = async |_| {
            while clock::now() < until {
                let took = order(regions.at(leader)?, &uuid()).await?;
                ensure!(took < Duration::from_millis(500), "{took:?}");
            }
            Ok(())
        };
        try_join_all((0..6).map(one_after_the_other)).await?;
        ensure!(leaders(&regions.world, leader).await? != [leader]);
        Ok(())
    })
}

#[test]
fn no_order_is_left_behind_when_the_backlog_fills_up_before_the_handover() -> anyhow::Result<()> {
    run_scenario_in(&Setting { partitions: 1, ..three_nodes() }, 1, async |regions| {
        let leader = hang_the_leaders_disk(&regions).await?;
        let (client, response) = (regions.at(leader)?, payload::envelope(1, 200_000));
        let began = clock::now();
        // Entries and rows of 60 such orders are more than the 16 MiB that may wait for the disk.
        let ten_orders = async |_| {
            for _ in 0..10 {
                let key = uuid();
                let grant = ReserveCall::new(&key, 1).granted(client).await?;
                key_calls::complete(client, &key, &grant, &response).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..6).map(ten_orders)).await?;
        let took = clock::now() - began;
        ensure!((STALL..2 * STALL).contains(&took), "the last orders wait for the handover, and all took {took:?}");
        Ok(())
    })
}

#[derive(Clone, Copy)]
enum Role {
    Leader,
    /// It leads no partition.
    Follower,
}

/// A node answers orders after `fault` has struck its disk, flushes its state, and loses power. Once it has started
/// again, another node dies.
fn survives_a_power_cut_after(role: Role, fault: fn(u64), seeds: u32) -> anyhow::Result<()> {
    let (setting, offset) = match role {
        Role::Leader => (three_nodes(), 0),
        Role::Follower => (Setting { partitions: 1, ..three_nodes() }, 1),
    };
    run_scenario_in(&setting, seeds, async move |regions| {
        let (world, mut random) = (&regions.world, SeededRng::new(regions.world.setting.seed));
        let struck = (*leaders(world, 1).await?.first().context("no leader")? + offset - 1) % 3 + 1;
        let (mut keys, _) = orders(&regions, struck, STALL / 10).await?;
        fault(struck);
        for _ in 0..random.random_range(1..4) {
            keys.extend(orders(&regions, struck, STALL / 10).await?.0);
            let node = world.running(struck).context("the node has stopped")?;
            for group in node.groups() {
                // A snapshot waits for the log. A flush does not, and takes what it may.
                let _waits = group.snapshot().now_or_never();
                group.store().flush()?;
            }
        }
        world.crash(&[struck]).await;
        environment::set_lying(false);
        environment::set_sync_duration_of(host(struck), SYNC);
        world.start(&[struck]).await;
        sleep(Duration::from_millis(random.random_range(0..1_000))).await;
        world.crash(&[(struck + random.random_range(0..2)) % 3 + 1]).await;
        sleep(SETTLED).await;
        regions.until_granted(struck, "eu").await?;
        expect_replayed(&regions, &[struck], &keys).await
    })
}

#[test]
fn a_node_that_loses_power_ahead_of_its_log_starts_and_loses_no_key() -> anyhow::Result<()> {
    let stall = |node| environment::set_sync_duration_of(host(node), STALL);
    [Role::Leader, Role::Follower].into_iter().try_for_each(|role| survives_a_power_cut_after(role, stall, 4))
}

/// Shows that the test above works. If the log claims to be synced at once, the flush does not wait for it.
#[test]
fn a_flush_that_does_not_wait_for_the_log_is_found() -> anyhow::Result<()> {
    for role in [Role::Leader, Role::Follower] {
        let found = survives_a_power_cut_after(role, |_| environment::set_lying(true), 4).err();
        let found = found.map(|error| format!("{error:#}"));
        ensure!(found.as_ref().is_some_and(|found| found.contains("stored data is damaged")), "{found:?}");
    }
    Ok(())
}
