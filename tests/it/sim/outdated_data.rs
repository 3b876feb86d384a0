//! Nodes on data that they must not run on: older copies, the number of a former member, a cluster that was restored
//! without them. Where the check of runs cannot help, the invariants of the log and of the streams have to.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use holdfast::base::ids::{Epoch, HomeId, PartitionId};
use holdfast::node::settings::OnLostDisk;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::mistakes::{OLDER_COPY, SEEN, run_unseen, start_as};
use super::orders::{expect_replayed, order, under_load, uuid};
use super::regions::{FAILOVER, LEASE, Regions, THREE, granted, run_scenario_in};
use super::world::{Setting, World, host};
use super::{environment, operator};
use crate::harness;
use crate::key_calls::{AGREEMENT_TIMEOUT, ReserveCall, until};

pub(super) const ONE_REGION: &[&str] = &["eu"; 3];

/// Copies the disks of nodes, then completes an order at node 1, which the copies lack. Returns its key.
pub(super) async fn order_after_copy(regions: &Regions, nodes: &[u64]) -> anyhow::Result<[String; 1]> {
    sleep(SEEN).await;
    regions.world.keep(nodes).await;
    let key = uuid();
    order(regions.at(1)?, &key).await?;
    sleep(SEEN).await;
    Ok([key])
}

/// Cuts the power of nodes and deletes their runs, as if they had run a program that records none.
pub(super) async fn erase_runs(world: &World, nodes: &[u64]) -> anyhow::Result<()> {
    world.crash(nodes).await;
    Ok(nodes.iter().try_for_each(|node| fs::remove_file(world.disk(*node).join("runs")))?)
}

#[test]
fn two_older_copies_form_no_majority() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, ONE_REGION), 2, async |regions| {
        let world = &regions.world;
        let keys = order_after_copy(&regions, &[1, 2]).await?;
        world.forget(&[1, 2]).await;
        world.expect_refusal(1);
        world.expect_refusal(2);
        world.start(&[1, 2]).await;
        // Shorter than any periodic query, so only the check at the start can notice them.
        sleep(Duration::from_millis(50)).await;
        world.crash(&[3]).await;
        world.until_refused(1, OLDER_COPY).await?;
        world.until_refused(2, OLDER_COPY).await?;
        world.restore(3).await;
        world.start(&[3]).await;
        regions.accept_loss(3).await?;
        expect_replayed(&regions, &[3], &keys).await
    })
}

#[test]
fn a_copy_without_runs_asks_its_stored_members() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, ONE_REGION), 1, async |regions| {
        let world = &regions.world;
        sleep(SEEN).await;
        world.stop(1).await?;
        erase_runs(world, &[1]).await?;
        environment::block_calls(host(2), host(1));
        environment::block_calls(host(3), host(1));
        world.expect_refusal(1);
        world.start(&[1]).await;
        sleep(Duration::from_millis(100)).await;
        ensure!(world.running(1).is_none(), "its groups have started");
        world.until_refused(1, OLDER_COPY).await
    })
}

#[test]
fn a_copy_that_lacks_only_the_last_order_is_refused() -> anyhow::Result<()> {
    for node in 1..=3 {
        run_scenario_in(&Setting::new(1, ONE_REGION), 1, async move |regions| {
            let world = &regions.world;
            // The order has to rely on this node's disk. If the other two have synced it first, the copy does no harm.
            environment::set_sync_duration(Duration::from_millis(20));
            environment::set_sync_duration_of(host(node), Duration::ZERO);
            sleep(SEEN).await;
            world.keep(&[node]).await;
            order(regions.at(node)?, &uuid()).await?;
            world.forget(&[node]).await;
            world.expect_refusal(node);
            world.start(&[node]).await;
            world.until_refused(node, OLDER_COPY).await?;
            regions.until_all_granted(node % 3 + 1).await
        })?;
    }
    Ok(())
}

#[test]
fn a_region_on_an_older_copy_stops_when_it_reaches_the_others() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, THREE), 1, async |regions| {
        let world = &regions.world;
        let keys = order_after_copy(&regions, &[1]).await?;
        world.forget(&[1]).await;
        world.expect_refusal(1);
        run_unseen(world, 1).await;
        let outcome = ReserveCall::new(&keys[0], 2).send(regions.at(1)?).await;
        ensure!(!matches!(outcome, Ok(Outcome::Granted(_))), "the copy has granted a completed key");
        world.links(&[1], turmoil::repair);
        under_load(&regions, &[2, 3], world.until_refused(1, OLDER_COPY)).await?;

        world.links(&[1], turmoil::partition);
        world.expect_refusal(1);
        world.start(&[1]).await;
        world.until_refused(1, OLDER_COPY).await?;
        operator::declare_lost(world, 2, "eu").await?;
        expect_replayed(&regions, &[2, 3], &keys).await
    })
}

#[test]
fn a_region_that_lacks_its_merged_stream_stops() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, THREE), 2, async |regions| {
        let world = &regions.world;
        // The region is to be back before its home fails over.
        operator::set_home_lease(world, 1, Duration::from_secs(9)).await?;
        let keys = order_after_copy(&regions, &[1]).await?;
        world.forget(&[1]).await;
        erase_runs(world, &[1, 2, 3]).await?;
        world.expect_refusal(1);
        world.start(&[1, 2, 3]).await;
        world.until_refused(1, "all that is merged of its stream").await?;
        regions.until_all_granted(2).await?;
        expect_replayed(&regions, &[2, 3], &keys).await
    })
}

/// The only node that knows better is cut off, while the copy forms a majority with one that is as far behind.
#[test]
fn a_node_keeps_its_committed_entries_from_a_leader_that_lacks_them() -> anyhow::Result<()> {
    meet_a_leader_without_committed_entries(false)
}

#[test]
fn a_node_remembers_its_committed_entries_across_a_power_cut() -> anyhow::Result<()> {
    meet_a_leader_without_committed_entries(true)
}

fn meet_a_leader_without_committed_entries(loses_power: bool) -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, ONE_REGION), 2, async move |regions| {
        let world = &regions.world;
        world.crash(&[3]).await;
        let keys = order_after_copy(&regions, &[1]).await?;
        world.links(&[2], turmoil::partition);
        if loses_power {
            sleep(Duration::from_millis(2 * holdfast::base::limits::SAVE_MARKS_MS)).await;
            world.crash(&[2]).await;
            world.start(&[2]).await;
        }
        world.forget(&[1]).await;
        // Each election raises the term, so the two end with the log that Raft prefers.
        for _ in 0..2 {
            world.crash(&[1, 3]).await;
            world.start(&[1, 3]).await;
            regions.until_all_granted(3).await?;
        }
        world.expect_refusal(1);
        world.expect_refusal(2);
        world.links(&[2], turmoil::repair);
        world.until_refused(1, OLDER_COPY).await?;
        world.until_refused(2, "a leader has every committed entry").await?;
        world.crash(&[3]).await;
        world.restore(2).await;
        world.start(&[2]).await;
        regions.accept_loss(2).await?;
        expect_replayed(&regions, &[2], &keys).await
    })
}

/// The same, but no node remembers the original of the copy. So the copy keeps running, and the majority keeps granting.
#[test]
fn a_majority_that_has_forgotten_entries_flags_every_grant_until_a_restore() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, ONE_REGION), 1, async |regions| {
        let world = &regions.world;
        world.crash(&[3]).await;
        let keys = order_after_copy(&regions, &[1]).await?;
        world.stop(2).await?;
        world.forget(&[1]).await;
        erase_runs(world, &[1, 2, 3]).await?;
        for _ in 0..3 {
            world.crash(&[1, 3]).await;
            world.start(&[1, 3]).await;
            regions.until_all_granted(3).await?;
        }
        world.expect_refusal(2);
        world.start(&[2]).await;
        world.until_refused(2, "a leader has every committed entry").await?;
        sleep(SEEN).await;
        world.crash(&[1, 3]).await;
        world.start(&[1, 3]).await;
        let refusal = until(regions.at(3)?, ReserveCall::new(&keys[0], 2), Some).await?;
        ensure!(matches!(refusal, Outcome::InDoubt(_)), "{refusal:?}");
        regions.accept_loss(3).await?;
        let retry = until(regions.at(3)?, ReserveCall::new(&keys[0], 2), granted).await?;
        ensure!(retry.possible_duplicate, "a forgotten key is granted without the flag");
        let is_reported = |node| {
            let health = world.running(node).map(|region| region.health().judgement()).unwrap_or_default();
            !health.is_well && health.findings.iter().any(|finding| finding.kind.name == "entries_lost")
        };
        ensure!(is_reported(1) && is_reported(3));

        world.crash(&[1, 3]).await;
        world.restore(2).await;
        world.start(&[2]).await;
        regions.accept_loss(2).await?;
        ensure!(!is_reported(2));
        expect_replayed(&regions, &[2], &keys).await
    })
}

#[test]
fn the_log_refuses_the_number_of_a_founder_that_no_member_remembers() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 1, ..Setting::new(1, ONE_REGION) }, 1, async |regions| {
        let world = &regions.world;
        operator::replace_node(world, 1, 2).await?;
        world.stop(2).await?;
        erase_runs(world, &[2]).await?;
        // A sole member purges its log on every second beat. After that, a new node gets no entry of the founder.
        holdfast::base::clock::beat(2 * holdfast::base::clock::BEAT).await;
        world.start(&[2]).await;
        world.join_at(3, 2)?;
        start_as(world, 3, 1, "another node has had the number 1").await?;
        regions.until_all_granted(2).await
    })
}

#[test]
fn members_that_never_met_a_node_refuse_its_number_or_give_it_another() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 1, ..Setting::new(1, ONE_REGION) }, 1, async |regions| {
        let world = &regions.world;
        operator::replace_node(world, 1, 2).await?;
        world.join_at(3, 2)?;
        operator::replace_node(world, 2, 3).await?;
        fs::remove_dir_all(world.disk(1))?;
        world.join_at(1, 3)?;
        start_as(world, 1, 1, "a former member has had the number 1").await?;

        world.change_settings(1, |settings| settings.on_lost_disk = OnLostDisk::Rejoin);
        world.start(&[1]).await;
        harness::until("it joins as node 1001", AGREEMENT_TIMEOUT, async || {
            Ok(world.running(3).filter(|region| region.topology().nodes.contains_key(&1_001)).map(drop))
        })
        .await
    })
}

#[test]
fn a_new_node_does_not_answer_for_the_lost_one_whose_address_it_has() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, ONE_REGION), 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(1).await?;
        world.crash(&[3]).await;
        fs::remove_dir_all(world.disk(3))?;
        world.join_at(3, 1)?;
        world.change_settings(3, |settings| settings.node_id = 4);
        world.start(&[3]).await;
        let reachable = harness::until("node 4 is reachable", AGREEMENT_TIMEOUT, async || {
            let members = operator::members(world, 1).await?.into_iter();
            let reachable = Vec::from_iter(members.filter(|member| member.reachable).map(|member| member.node_id));
            Ok(reachable.contains(&4).then_some(reachable))
        })
        .await?;
        ensure!(reachable == [1, 2, 4], "{reachable:?}");
        Ok(())
    })
}

#[test]
fn the_only_founder_of_a_grown_region_runs_no_second_cluster_on_an_empty_disk() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 1, ..Setting::new(1, ONE_REGION) }, 1, async |regions| {
        let world = &regions.world;
        operator::add_voter(world, 2, None).await?;
        operator::add_voter(world, 3, None).await?;
        world.crash(&[1]).await;
        fs::remove_dir_all(world.disk(1))?;
        start_as(world, 1, 1, "lost its data directory").await?;
        regions.until_all_granted(2).await
    })
}

#[test]
fn former_nodes_do_not_run_beside_a_restored_one() -> anyhow::Result<()> {
    for shape in [ONE_REGION, THREE] {
        run_scenario_in(&Setting::new(1, shape), 1, async |regions| {
            let world = &regions.world;
            sleep(SEEN).await;
            world.crash(&[1, 3]).await;
            world.expect_refusal(2);
            world.restore(3).await;
            world.links(&[2], turmoil::partition);
            world.start(&[3]).await;
            regions.accept_loss(3).await?;
            world.links(&[2], turmoil::repair);
            world.until_refused(2, "restored without this node").await?;
            world.expect_refusal(1);
            world.start(&[1]).await;
            world.until_refused(1, "restored without this node").await?;
            regions.until_all_granted(3).await
        })?;
    }
    Ok(())
}

/// If a power cut takes the commit marks, a replica of the global group begins at its last flush. The regional log may
/// be far ahead of that.
#[test]
fn a_region_whose_replica_lags_after_a_crash_is_not_taken_for_outdated() -> anyhow::Result<()> {
    const EU: &[u64] = &[1, 2, 3];
    run_scenario_in(&Setting::new(1, [["eu"; 3], ["us"; 3], ["ap"; 3]].as_flattened()), 1, async |regions| {
        let world = &regions.world;
        let home = HomeId::parse("eu")?;
        let until_first_stream = async |is_stored: bool| {
            harness::until("the stream of epoch 1 comes or goes", 2 * AGREEMENT_TIMEOUT, async || {
                let own = world.running(1).and_then(|node| Some(node.group(PartitionId(0))?.regional_home(&home)));
                let own = own.filter(|own| own.last > Some(Epoch(2)));
                Ok(own.filter(|own| own.streams.contains_key(&Epoch::FIRST) == is_stored).map(drop))
            })
            .await
        };
        sleep(LEASE).await;
        let keys = [uuid()];
        order(regions.at(1)?, &keys[0]).await?;
        sleep(SEEN).await;
        world.crash(EU).await;
        regions.until_granted(4, "eu").await?;
        // Alone, a node learns of the failover, and cannot settle the epoch. Its stop flushes that.
        for node in EU {
            world.start(&[*node]).await;
            sleep(FAILOVER).await;
            world.stop(*node).await?;
        }
        world.start(EU).await;
        until_first_stream(false).await?;

        world.crash(EU).await;
        for node in EU {
            fs::write(world.disk(*node).join("committed"), [])?;
        }
        world.links(EU, turmoil::partition);
        world.start(EU).await;
        sleep(LEASE).await;
        until_first_stream(true).await?;
        world.links(EU, turmoil::repair);
        until_first_stream(false).await?;
        regions.until_all_granted(1).await?;
        expect_replayed(&regions, EU, &keys).await
    })
}
