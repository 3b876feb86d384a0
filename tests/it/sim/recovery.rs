//! A cluster continues from the disk of one node, gets new regions, and grants no earlier key without the flag.

use std::time::Duration;

use anyhow::{bail, ensure};
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::operator;
use super::orders::{order, receipt, uuid};
use super::regions::{PRESENT, Regions, run_scenario_in};
use super::world::Setting;
use crate::key_calls::{self, LONG_MS, ReserveCall, SHORT_MS};
use crate::regions::tagged;

/// Longer than replication, the lapse of a short lease, and a node's check for new regions take.
const SETTLED: Duration = Duration::from_secs(3);
/// Regions `eu`, `us` and `ap` create the cluster. The other two are added after the restore.
const FIVE: &[&str] = &["eu", "us", "ap", "sa", "af"];

/// Keys of one time, in every state: for each region a tagged key of its home, and a random one.
#[derive(Default)]
struct Keys {
    completed: Vec<String>,
    in_progress: Vec<(String, api::Granted)>,
    /// Lapsed and released ones, and those that were not sent.
    others: Vec<String>,
}

impl Keys {
    async fn make(regions: &Regions, nodes: &[u64]) -> anyhow::Result<Self> {
        let mut keys = Self::default();
        for (node, is_tagged) in nodes.iter().flat_map(|node| [(*node, true), (*node, false)]) {
            let (client, home) = (regions.at(node)?, regions.world.region(node).unwrap_or_default());
            let key = async || if is_tagged { regions.minted(node, home).await } else { Ok(uuid()) };
            let [completed, in_progress, lapsed, released] = [key().await?, key().await?, key().await?, key().await?];
            order(client, &completed).await?;
            let grant = ReserveCall::new(&in_progress, 1).lease_ms(10 * LONG_MS).granted(client).await?;
            ReserveCall::new(&lapsed, 1).lease_ms(SHORT_MS).granted(client).await?;
            let token = ReserveCall::new(&released, 1).granted(client).await?.token;
            let outcome = key_calls::release(client, &released, &token).await;
            ensure!(matches!(outcome, Ok(Ok(()))), "{released} is not released: {outcome:?}");
            keys.completed.push(completed);
            keys.in_progress.push((in_progress, grant));
            keys.others.extend([lapsed, released, key().await?]);
        }
        sleep(SETTLED).await;
        Ok(keys)
    }

    /// Checks keys that the restored data has: completions and running grants stand.
    async fn check_known(&self, regions: &Regions, node: u64) -> anyhow::Result<()> {
        let client = regions.at(node)?;
        for key in &self.completed {
            ensure!(ReserveCall::new(key, 2).replayed(client).await? == receipt(), "{key} has another answer");
        }
        for (key, grant) in &self.in_progress {
            let outcome = ReserveCall::new(key, 2).outcome(client).await?;
            ensure!(matches!(outcome, Outcome::InProgress(_)), "{key} is in progress: {outcome:?}");
            key_calls::complete(client, key, grant, &receipt()).await?;
            ensure!(ReserveCall::new(key, 3).replayed(client).await? == receipt(), "{key} has another answer");
        }
        require_flagged(regions, node, self.others.iter()).await
    }

    /// Checks keys that the restored data lacks.
    async fn check_unknown(&self, regions: &Regions, node: u64) -> anyhow::Result<()> {
        let in_progress = self.in_progress.iter().map(|(key, _)| key);
        require_flagged(regions, node, self.completed.iter().chain(in_progress).chain(&self.others)).await
    }
}

async fn require_flagged(regions: &Regions, node: u64, keys: impl Iterator<Item = &String>) -> anyhow::Result<()> {
    for key in keys {
        match ReserveCall::new(key, 2).outcome(regions.at(node)?).await? {
            Outcome::Granted(grant) if grant.possible_duplicate => {}
            other => bail!("{key} may have been executed, and has to be granted with the flag: {other:?}"),
        }
    }
    Ok(())
}

/// Restores the cluster from a node whose disk is as it was kept, and waits until that node serves every home.
async fn restore(regions: &Regions, node: u64) -> anyhow::Result<()> {
    regions.world.restore(node).await;
    regions.world.start(&[node]).await;
    regions.accept_loss(node).await?;
    for home in regions.world.setting.homes() {
        order(regions.at(node)?, &regions.minted(node, home).await?).await?;
    }
    Ok(())
}

/// Moves every home from the restored node to an added region, which has to know what that node knows. Then the cluster
/// has to survive the loss of the restored region.
async fn continue_in_added(regions: &Regions, (restored, added): (u64, u64), keys: [Keys; 2]) -> anyhow::Result<()> {
    let [known, unknown] = keys;
    sleep(PRESENT).await;
    for home in regions.world.setting.homes() {
        regions.move_home(restored, home, added).await?;
    }
    regions.until_all_granted(added).await?;
    known.check_known(regions, added).await?;
    unknown.check_unknown(regions, added).await?;
    // A tenant that the restore has lost may be created again with this home.
    let home = regions.world.region(added).unwrap_or_default();
    regions.until_granted(added, home).await?;
    require_flagged(regions, added, [tagged(home, 1)?, tagged(home, 2)?].iter()).await?;
    order(regions.at(added)?, &regions.minted(added, home).await?).await?;
    regions.world.crash(&[restored]).await;
    regions.until_all_granted(added).await?;
    require_flagged(regions, added, [uuid()].iter()).await?;
    order(regions.at(added)?, &regions.minted(added, "eu").await?).await.map(drop)
}

async fn add_regions(regions: &Regions, node: u64, added: [u64; 2]) -> anyhow::Result<()> {
    let world = &regions.world;
    let names = added.map(|node| world.region(node).unwrap_or_default());
    let mut to_restart = Vec::new();
    for name in names {
        to_restart = operator::add(world, node, name).await?;
    }
    sleep(SETTLED).await;
    world.crash(&to_restart).await;
    world.start(&[to_restart, added.to_vec()].concat()).await;
    for name in names {
        operator::until_joined(world, node, name).await?;
    }
    Ok(())
}

/// The two lost regions were a majority, and went on for a while without the survivor, in epochs that it never saw.
#[test]
fn the_survivor_of_three_regions_continues_and_gets_new_ones() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 3, partitions: 2, ..Setting::new(1, FIVE) }, 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(2).await?;
        let known = [Keys::make(&regions, &[1, 2, 3]).await?, Keys::make(&regions, &[1, 2, 3]).await?];
        world.links(&[3], turmoil::partition);
        regions.until_all_granted(1).await?;
        let mut unknown = [Keys::make(&regions, &[1, 2]).await?, Keys::make(&regions, &[1, 2]).await?];
        for keys in &mut unknown {
            keys.completed.push(regions.minted(1, "ap").await?);
            order(regions.at(1)?, keys.completed.last().map_or("", String::as_str)).await?;
        }
        world.crash(&[1, 2, 3]).await;
        world.links(&[3], turmoil::repair);

        restore(&regions, 3).await?;
        let ([known, known_later], [unknown, unknown_later]) = (known, unknown);
        known.check_known(&regions, 3).await?;
        unknown.check_unknown(&regions, 3).await?;
        let refused = operator::add(world, 3, "eu").await.err().map(|error| error.to_string()).unwrap_or_default();
        ensure!(refused.contains("cannot be reused"), "a lost region came back: {refused}");
        add_regions(&regions, 3, [4, 5]).await?;
        continue_in_added(&regions, (3, 4), [known_later, unknown_later]).await
    })
}

/// Restores all regions from an old copy of one node, twice. With `global` homes, a failover leaves no key in doubt, but
/// the copy lacks keys all the same.
fn all_regions_are_lost(version: ClusterVersion) -> anyhow::Result<()> {
    run_scenario_in(&Setting { version, ..Setting::new(1, &["eu", "us", "ap"]) }, 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(2).await?;
        operator::make_global(world, 1, "eu").await?;
        sleep(SETTLED).await;
        let known = Keys::make(&regions, &[1, 2, 3]).await?;
        world.keep(&[2]).await;
        let unknown = Keys::make(&regions, &[1, 2, 3]).await?;
        world.crash(&[1, 3]).await;
        world.forget(&[2]).await;
        restore(&regions, 2).await?;
        known.check_known(&regions, 2).await?;
        unknown.check_unknown(&regions, 2).await?;

        world.keep(&[2]).await;
        let between = regions.minted(2, "eu").await?;
        order(regions.at(2)?, &between).await?;
        world.forget(&[2]).await;
        restore(&regions, 2).await?;
        require_flagged(&regions, 2, [between].iter()).await
    })
}

#[test]
fn all_regions_are_restored_from_a_backup_of_one_node() -> anyhow::Result<()> {
    all_regions_are_lost(ClusterVersion::NEWEST)
}

#[test]
fn all_regions_of_an_older_cluster_are_restored() -> anyhow::Result<()> {
    all_regions_are_lost(ClusterVersion::LAST_RELEASE)
}

#[test]
fn a_restored_single_region_gets_others() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 1, ..Setting::new(1, &["eu", "us", "ap"]) }, 1, async |regions| {
        let known = Keys::make(&regions, &[1]).await?;
        regions.world.keep(&[1]).await;
        let unknown = Keys::make(&regions, &[1]).await?;
        regions.world.forget(&[1]).await;
        restore(&regions, 1).await?;
        let (since, client) = (regions.minted(1, "eu").await?, regions.at(1)?);
        order(client, &since).await?;
        // Also while the records move to the global group.
        let meanwhile = async {
            loop {
                if let Ok(Outcome::Granted(grant)) = ReserveCall::new(&uuid(), 1).send(client).await {
                    ensure!(grant.possible_duplicate, "the key may be from before the restore: {grant:?}");
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            biased;
            failed = meanwhile => failed,
            added = add_regions(&regions, 1, [2, 3]) => added,
        }?;
        ensure!(ReserveCall::new(&since, 2).replayed(regions.at(2)?).await? == receipt(), "{since} has another answer");
        continue_in_added(&regions, (1, 2), [known, unknown]).await
    })
}
