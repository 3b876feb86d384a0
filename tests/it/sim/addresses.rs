//! Nodes that return with their data at new addresses, as docs/operations/members.md describes it.

use std::time::Duration;

use holdfast::consensus::raft::Group;
use holdfast::node::settings::ClusterSource;
use tokio::time::sleep;

use super::orders::{expect_replayed, order, uuid};
use super::regions::{FAILOVER, THREE, run_scenario_in};
use super::world::{Setting, World};
use crate::harness;

const NEW_PORT: u16 = 7402;
/// From the start of the nodes until every group has their addresses, and no epoch is in doubt.
const RETURN_TIME: Duration = Duration::from_secs(20);

/// Whether the region files of the nodes that move have each other's new addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RegionFiles {
    Updated,
    Outdated,
}

fn change_addresses(world: &World, moved: &[u64], files: RegionFiles) {
    for node in moved {
        world.change_settings(*node, |settings| {
            settings.peer_listen.iter_mut().for_each(|address| address.set_port(NEW_PORT));
            if let ClusterSource::RegionFile(file) = &mut settings.cluster_source
                && files == RegionFiles::Updated
            {
                for founder in file.founders.iter_mut().filter(|founder| moved.contains(&founder.node_id)) {
                    founder.peer = founder.peer.replace(":7401", &format!(":{NEW_PORT}"));
                }
            }
        });
    }
}

fn return_at_new_addresses(shape: &[&'static str], moved: &'static [u64], files: RegionFiles) -> anyhow::Result<()> {
    run_scenario_in(&Setting { partitions: 2, ..Setting::new(1, shape) }, 1, async move |regions| {
        let world = &regions.world;
        regions.until_all_granted(1).await?;
        let keys = [uuid()];
        order(regions.at(1)?, &keys[0]).await?;
        world.crash(moved).await;
        sleep(FAILOVER).await;
        change_addresses(world, moved, files);
        world.start(moved).await;

        let is_current = |group: &Group| {
            let nodes = group.members().nodes;
            nodes.iter().all(|(id, at)| at.peer.ends_with(&NEW_PORT.to_string()) == moved.contains(id))
                && !nodes.is_empty()
                && group.homes().values().all(|home| home.ended.is_empty())
        };
        harness::until("every group has the new addresses", RETURN_TIME, async || {
            let has_them = |node| world.running(node).is_some_and(|region| region.all_groups().all(is_current));
            Ok(world.nodes().all(has_them).then_some(()))
        })
        .await?;
        for node in moved {
            regions.until_all_granted(*node).await?;
        }
        expect_replayed(&regions, moved, &keys).await
    })
}

#[test]
fn the_only_node_of_a_region_returns_at_a_new_address() -> anyhow::Result<()> {
    return_at_new_addresses(THREE, &[1], RegionFiles::Outdated)
}

#[test]
fn the_nodes_of_a_region_find_each_other_through_the_other_regions() -> anyhow::Result<()> {
    return_at_new_addresses(&["eu", "eu", "us", "us", "ap"], &[1, 2], RegionFiles::Outdated)
}

#[test]
fn a_majority_returns_at_new_addresses() -> anyhow::Result<()> {
    return_at_new_addresses(&["eu"; 3], &[1, 2], RegionFiles::Outdated)
}

#[test]
fn all_nodes_find_each_other_through_the_region_file() -> anyhow::Result<()> {
    return_at_new_addresses(&["eu"; 3], &[1, 2, 3], RegionFiles::Updated)?;
    return_at_new_addresses(THREE, &[1, 2, 3], RegionFiles::Updated)
}
