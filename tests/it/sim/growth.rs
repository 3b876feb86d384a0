//! Regions join and leave a running cluster under load.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::absences::until_ready;
use super::fault_schedule::FaultCounts;
use super::operator::{self, until_joined, until_region};
use super::regions::{Regions, run_scenario_in};
use super::seeds::work;
use super::workload::under_workload;
use super::world::{Setting, World};
use crate::client::Client;
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall};
use crate::regions::tagged;
use crate::{harness, payload, policies, traffic};

/// A node checks once a second whether its region is to admit others, which takes effect at its next start.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long the load runs between two changes.
const QUIET: Duration = Duration::from_secs(1);

/// Results that callers got from a region while the cluster was single-region.
struct EarlierKeys {
    answered: Vec<(String, api::Envelope)>,
    in_progress: String,
    forgotten: String,
    local: String,
}

impl EarlierKeys {
    async fn make(address: SocketAddr) -> anyhow::Result<Self> {
        let short =
            "[policy.short]\nendpoints = [\"short\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n";
        let local = "[policy.local]\nendpoints = [\"local\"]\nseverity = \"low\"\n";
        policies::apply(address, 0, &[short, local].concat()).await?;
        let client = Client::grpc(address)?;
        let mut answered = Vec::new();
        for number in 0..40 {
            let key = if number % 2 == 0 { tagged("eu", 1)? } else { format!("order-{number}") };
            let grant = ReserveCall::new(&key, number).granted(&client).await?;
            let answer = payload::envelope(number, 100);
            key_calls::complete(&client, &key, &grant, &answer).await?;
            answered.push((key, answer));
        }
        let (in_progress, forgotten) = (tagged("eu", 1)?, tagged("eu", 1)?);
        ReserveCall::new(&in_progress, 1).lease_ms(10 * key_calls::LONG_MS).granted(&client).await?;
        let short = |nonce| ReserveCall::new(&forgotten, nonce).endpoint("short");
        let grant = short(1).granted(&client).await?;
        key_calls::complete(&client, &forgotten, &grant, &payload::envelope(1, 10)).await?;
        let expired = |outcome| matches!(outcome, Outcome::Expired(_)).then_some(());
        short(2).until(&client, "forgotten", expired).await?;
        let local = tagged("eu", 1)?;
        let grant = ReserveCall::new(&local, 1).endpoint("local").granted(&client).await?;
        ensure!(key_calls::fencing(&grant).0 == 1, "where there is one region it has an epoch as any other: {grant:?}");
        key_calls::complete(&client, &local, &grant, &payload::envelope(1, 10)).await?;
        Ok(Self { answered, in_progress, forgotten, local })
    }

    /// Checks that another region replays the same responses, and grants none of these keys.
    async fn check_at(&self, client: &Client) -> anyhow::Result<()> {
        for (key, answer) in &self.answered {
            ensure!(ReserveCall::new(key, 99).replayed(client).await? == *answer, "{key} has another answer");
        }
        let retry = ReserveCall::new(&self.in_progress, 99).outcome(client).await?;
        ensure!(matches!(retry, Outcome::InProgress(_)), "its holder may be at work: {retry:?}");
        let forgotten = ReserveCall::new(&self.forgotten, 99).endpoint("short").outcome(client).await?;
        ensure!(matches!(forgotten, Outcome::Expired(_)), "it was done, and is forgotten: {forgotten:?}");
        let local = ReserveCall::new(&self.local, 99).endpoint("local").replayed(client).await?;
        ensure!(local == payload::envelope(1, 10), "a local key of that time has another answer: {local:?}");
        let grant = ReserveCall::new(&tagged("eu", 1)?, 1).endpoint("local").granted(client).await?;
        ensure!(key_calls::fencing(&grant).0 == 0, "a new key is granted by any region: {grant:?}");
        ensure!(grant.possible_duplicate, "the lost region may have granted it: {grant:?}");
        Ok(())
    }
}

/// The only region, of one node, gets two others while services work, and is then lost.
#[test]
fn the_first_region_gets_two_others_and_is_lost() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 1, ..Setting::new(1, &["eu", "us", "ap"]) }, 2, async |regions| {
        let world = &regions.world;
        let grow = async || {
            operator::add(world, 1, "us").await?;
            operator::add(world, 1, "ap").await?;
            sleep(SETTLE_TIME).await;
            world.crash(&[1]).await;
            world.start(&[1, 2, 3]).await;
            for region in ["us", "ap"] {
                until_joined(world, 1, region).await?;
            }
            sleep(SETTLE_TIME).await;
            world.crash(&[1]).await;
            regions.until_granted(2, "eu").await?;
            sleep(SETTLE_TIME).await;
            world.start(&[1]).await;
            Ok(FaultCounts::default())
        };
        work(world, grow).await.map(drop)
    })
}

/// The only region, of three nodes, gets a second one and a witness, although one of its nodes dies meanwhile. Then it
/// is lost, and the second one knows all its keys and its traffic.
#[test]
fn a_region_of_three_nodes_gets_another_and_a_witness_and_is_lost() -> anyhow::Result<()> {
    let regions = ["eu", "eu", "eu", "us", "place"];
    let setting = Setting { founders: 3, witness: Some(5), partitions: 2, ..Setting::new(1, &regions) };
    run_scenario_in(&setting, 1, async |regions| {
        let world = &regions.world;
        let before = EarlierKeys::make(world.api(1)?).await?;
        traffic::report(world.api(1)?, 1).await?;
        let grow = async {
            ensure!(operator::add(world, 1, "us").await? == [1, 2, 3], "all nodes have to be restarted");
            operator::add(world, 2, "place").await?;
            for node in 1..=3 {
                world.stop(node).await?;
                world.start(&[node]).await;
                until_ready(world, node).await?;
                regions.until_granted(node, "eu").await?;
            }
            world.crash(&[1]).await;
            world.start(&[1, 4, 5]).await;
            for name in ["us", "place"] {
                until_joined(world, 2, name).await?;
            }
            sleep(QUIET).await;
            world.crash(&[1, 2, 3]).await;
            regions.until_granted(4, "eu").await?;
            before.check_at(regions.at(4)?).await?;
            traffic::until_counted(world.api(4)?, 1).await?;
            world.start(&[1, 2, 3]).await;
            Ok(())
        };
        under_workload(world, grow).await?.require(&["granted", "replay", "completed"])
    })
}

/// Waits until the only node of a removed region stops by itself.
async fn until_gone(world: &World, node: u64) -> anyhow::Result<()> {
    let (why, region) = (world.until_ended(node).await?, world.region(node).context("no such node")?);
    ensure!(why.contains(&format!("region {region} was removed from the cluster")), "{why}");
    Ok(())
}

/// A region of three nodes joins, although the node that creates it dies meanwhile. It takes over a home, the region
/// that had the home leaves for good, and one of the remaining regions may be lost.
#[test]
fn a_region_of_three_nodes_joins_and_another_one_leaves() -> anyhow::Result<()> {
    let regions = ["eu", "us", "ap", "sa", "sa", "sa"];
    let setting = Setting { founders: 3, partitions: 2, apart_ms: 60..90, ..Setting::new(1, &regions) };
    run_scenario_in(&setting, 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(2).await?;
        let replace = async {
            // They wait until the existing regions have registered the new one.
            world.start(&[4, 5, 6]).await;
            sleep(QUIET).await;
            operator::add(world, 1, "sa").await?;
            until_region(world, 2, "sa", |region| region.node_ids.contains(&4)).await?;
            world.crash(&[4]).await;
            world.start(&[4]).await;
            let sa = until_region(world, 2, "sa", |region| region.voter_ids.len() == 2 && region.changing == 0).await?;
            ensure!(sa.node_ids == [4, 5, 6], "a third vote of six would be one too many: {sa:?}");
            regions.move_home(2, "eu", 4).await?;
            regions.until_granted(5, "eu").await?;
            sleep(QUIET).await;

            let Err(refused) = operator::remove(world, 2, "eu").await else { bail!("it serves") };
            ensure!(refused.to_string().contains("region drain eu"), "{refused:#}");
            operator::drain(world, 2, "eu").await?;
            // Until then it may grant `local` keys.
            operator::until_drained(world, 1, "eu").await?;
            world.retire(1);
            operator::until_removed(world, 2, "eu").await?;
            until_gone(world, 1).await?;

            world.crash(&[2]).await;
            regions.until_all_granted(3).await?;
            world.start(&[2]).await;
            Ok(())
        };
        under_workload(world, replace).await?.require(&["granted", "replay", "completed"])
    })
}

/// Starts the removal of a region at node 2, and aborts once it is decided but not complete. `None` if the region cannot
/// be removed yet.
async fn begin_to_remove(regions: &Regions, name: &str) -> anyhow::Result<Option<()>> {
    let is_begun =
        |region: &api::RegionStatus| region.state() == api::RegionState::Removed && !region.node_ids.is_empty();
    tokio::select! {
        removed = operator::remove(&regions.world, 2, name) => {
            ensure!(removed.is_err(), "region {name} was gone before its operator");
            Ok(None)
        }
        begun = until_region(&regions.world, 2, name, is_begun) => begun.map(|_| Some(())),
    }
}

/// A witness joins a running cluster. One of the regions leaves, although the removal is interrupted, and then one of
/// the other two may be lost.
#[test]
fn a_witness_replaces_a_region_whose_removal_was_interrupted() -> anyhow::Result<()> {
    let regions = ["eu", "us", "ap", "w"];
    let setting = Setting { founders: 3, witness: Some(4), partitions: 2, ..Setting::new(1, &regions) };
    run_scenario_in(&setting, 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(2).await?;
        operator::add(world, 1, "w").await?;
        world.start(&[4]).await;
        until_region(world, 2, "w", |region| region.voter_ids == [4]).await?;
        operator::drain(world, 2, "ap").await?;
        operator::until_drained(world, 2, "ap").await?;
        world.retire(3);
        // The witness may not vote in every partition yet.
        harness::until("the others do without it", AGREEMENT_TIMEOUT, async || begin_to_remove(&regions, "ap").await)
            .await?;
        operator::remove(world, 1, "ap").await?;
        until_gone(world, 3).await?;

        world.crash(&[1]).await;
        regions.until_all_granted(2).await?;
        let witness = until_region(world, 2, "w", |region| region.witness).await?;
        ensure!(witness.acts == 0 && witness.changing == 0, "it only votes: {witness:?}");
        Ok(())
    })
}
