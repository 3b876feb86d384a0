//! Nodes that are no members, and could stop those that are: a node that was restored by mistake, and another cluster.

use std::fs;

use anyhow::ensure;
use holdfast::node::reinstatement::FormerNode;
use holdfast::node::settings::ClusterSource;
use holdfast::rules::cluster_config::Signature;
use tokio::time::sleep;

use super::mistakes::SEEN;
use super::operator;
use super::orders::{expect_replayed, order, uuid};
use super::regions::{Regions, THREE, run_scenario_in};
use super::world::{Setting, World};

const SHAPES: [&[&str]; 2] = [&["eu"; 3], THREE];
const LEFT_BEHIND: &str = "restored without this node";
const FORMER_NODE_RUNS: &str = "from before the restore still runs";

/// Completes an order, and restores node 1 although the others run. Returns the key of the order.
async fn restore_by_mistake(regions: &Regions) -> anyhow::Result<[String; 1]> {
    regions.until_all_granted(2).await?;
    let key = uuid();
    order(regions.at(2)?, &key).await?;
    sleep(SEEN).await;
    regions.world.crash(&[1]).await;
    regions.world.restore(1).await;
    Ok([key])
}

async fn expect_no_start(world: &World, node: u64, words: &str) -> anyhow::Result<()> {
    world.expect_refusal(node);
    world.start(&[node]).await;
    world.until_refused(node, words).await
}

fn reinstate(world: &World, node: u64) -> anyhow::Result<()> {
    let signature = Signature { actor: "ada".into(), reason: "a mistake".into() };
    Ok(FormerNode::open(&world.disk(node))?.reinstate(signature)?)
}

/// Replaces a node by the only one of a new cluster with another name.
async fn start_other_cluster(world: &World, node: u64) -> anyhow::Result<()> {
    world.crash(&[node]).await;
    fs::remove_dir_all(world.disk(node))?;
    world.change_settings(node, |settings| {
        if let ClusterSource::RegionFile(file) = &mut settings.cluster_source {
            file.cluster_id = "other".to_owned();
            file.founders.retain(|founder| founder.node_id == node);
        }
    });
    world.start(&[node]).await;
    Ok(())
}

#[test]
fn a_restored_node_that_has_never_served_yields_to_the_former_ones() -> anyhow::Result<()> {
    for shape in SHAPES {
        run_scenario_in(&Setting::new(1, shape), 1, async |regions| {
            let world = &regions.world;
            let keys = restore_by_mistake(&regions).await?;
            // The restored node waits for node 3, so node 2 queries it before it has decided.
            world.links(&[3], turmoil::hold);
            expect_no_start(world, 1, FORMER_NODE_RUNS).await?;
            world.links(&[3], turmoil::release);
            regions.until_all_granted(2).await?;

            ensure!(reinstate(world, 1).is_err_and(|error| error.to_string().contains("cannot be lifted")));
            // The others may only be cut off, so it takes a further restore to declare them gone.
            world.crash(&[2, 3]).await;
            expect_no_start(world, 1, FORMER_NODE_RUNS).await?;
            world.restore(1).await;
            world.start(&[1]).await;
            regions.accept_loss(1).await?;
            expect_no_start(world, 2, LEFT_BEHIND).await?;
            expect_replayed(&regions, &[1], &keys).await
        })?;
    }
    Ok(())
}

#[test]
fn a_majority_that_a_restored_node_has_stopped_is_reinstated() -> anyhow::Result<()> {
    for shape in SHAPES {
        run_scenario_in(&Setting::new(1, shape), 1, async |regions| {
            let world = &regions.world;
            let keys = restore_by_mistake(&regions).await?;
            world.links(&[1], turmoil::partition);
            world.start(&[1]).await;
            regions.accept_loss(1).await?;
            world.expect_refusal(2);
            world.expect_refusal(3);
            world.links(&[1], turmoil::repair);
            world.until_refused(2, LEFT_BEHIND).await?;
            world.until_refused(3, LEFT_BEHIND).await?;
            reinstate(world, 2)?;
            expect_no_start(world, 2, LEFT_BEHIND).await?;

            world.crash(&[1]).await;
            for node in [2, 3] {
                expect_no_start(world, node, LEFT_BEHIND).await?;
                reinstate(world, node)?;
            }
            // The second start must not repeat the audit entries.
            for _ in 0..2 {
                world.crash(&[2, 3]).await;
                world.start(&[2, 3]).await;
                regions.until_all_granted(2).await?;
                sleep(SEEN).await;
            }
            let entries = operator::cluster_audit(world, 2).await?;
            let reinstated = entries.iter().filter(|one| one.actor == "ada" && one.target.contains("reinstated"));
            ensure!(reinstated.count() == 2, "{entries:?}");
            expect_replayed(&regions, &[2, 3], &keys).await
        })?;
    }
    Ok(())
}

#[test]
fn a_new_cluster_at_the_address_of_a_lost_member_keeps_running() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, &["eu"; 3]), 1, async |regions| {
        start_other_cluster(&regions.world, 1).await?;
        sleep(SEEN).await;
        regions.until_all_granted(1).await?;
        regions.until_all_granted(2).await
    })
}

/// Nodes 1 and 2 become another cluster, which once planned a region with the name of that of node 3.
#[test]
fn the_removal_of_a_region_from_another_cluster_stops_no_node() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 3, ..Setting::new(1, &["eu", "us", "ap", "ap", "sa"]) }, 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(3).await?;
        world.crash(&[1, 2]).await;
        for node in [1, 2] {
            fs::remove_dir_all(world.disk(node))?;
            world.change_settings(node, |settings| {
                if let ClusterSource::RegionFile(file) = &mut settings.cluster_source {
                    file.cluster_id = "other".to_owned();
                    file.founders.pop();
                    file.cluster_shape.homes.pop();
                    file.cluster_shape.regions.pop();
                }
            });
        }
        world.links(&[3], turmoil::partition);
        world.start(&[1, 2]).await;
        regions.until_granted(1, "eu").await?;
        operator::add(world, 1, "ap").await?;
        operator::add(world, 1, "sa").await?;
        operator::drain(world, 1, "ap").await?;
        operator::until_removed(world, 1, "ap").await?;
        world.links(&[3], turmoil::repair);
        sleep(2 * SEEN).await;
        operator::homes(world, 3).await.map(drop)
    })
}
