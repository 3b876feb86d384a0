//! Regions join and leave a running cluster under load.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::reserve_response::Outcome;

use crate::client::{self, Client};
use crate::cluster::{self, Cluster, ClusterConfig};
use crate::harness;
use crate::history::OnLapse;
use crate::key_calls::{self, ReserveCall};
use crate::members::ctl_until_done;
use crate::netns;
use crate::node_nemesis::NodeNemesis;
use crate::regions::{self, REGIONS, until_granted};
use crate::workload_run::RunningWorkload;
use crate::{payload, policies, traffic};

/// Timeout until a region has joined: snapshots, elections, and a check each second.
const DEADLINE: Duration = Duration::from_secs(90);
const SIGNED: [&str; 4] = ["--actor", "me", "--reason", "a test"];

/// Runs a `holdfast ctl region` command at a node.
async fn region(cluster: &mut Cluster, node: u64, words: &[&str]) -> anyhow::Result<String> {
    cluster.ctl(node, &[&["region"], words, &SIGNED].concat()).await
}

/// Waits until a region has reached a state, as a node has applied it.
async fn until_region(
    cluster: &Cluster,
    node: u64,
    name: &str,
    is: impl Fn(&api::RegionStatus) -> bool,
) -> anyhow::Result<api::RegionStatus> {
    let address = cluster.addresses(node)?.api;
    harness::until(&format!("region {name} as it is to be"), DEADLINE, async || {
        let mut client = AdminClient::new(client::channel(address)?);
        let Ok(answer) = client.regions(api::RegionsRequest {}).await else { return Ok(None) };
        Ok(answer.into_inner().regions.into_iter().find(|region| region.name == name && is(region)))
    })
    .await
}

/// A region of three nodes joins under load, although the node that creates it dies meanwhile. It takes over a home,
/// the region that had the home leaves for good, and any one of the remaining regions may be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_joins_and_another_one_leaves_under_load() -> anyhow::Result<()> {
    let seed = harness::seed(65)?;
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        let mut nemesis = NodeNemesis::new(seed);
        nemesis.wait_without_fault().await;
        // They wait until the existing regions have registered the new one.
        for node in 4..=6 {
            cluster.add_to(node, "sa")?;
            cluster.start(node)?;
        }
        region(cluster, 1, &["add", "sa", "--nodes", "4,5,6"]).await?;
        until_region(cluster, 2, "sa", |region| region.node_ids.contains(&4)).await?;
        cluster.kill(4)?;
        cluster.start(4)?;
        let sa = until_region(cluster, 2, "sa", |region| region.voter_ids.len() == 2 && region.changing == 0).await?;
        ensure!(sa.node_ids == [4, 5, 6], "a third vote of six would be one too many: {sa:?}");

        cluster.ctl(2, &[&["home", "move", "eu", "--to", "sa"][..], &SIGNED].concat()).await?;
        until_granted(cluster, 5, "eu").await?;
        nemesis.wait_without_fault().await;

        let Err(refused) = region(cluster, 2, &["remove", "eu"]).await else { bail!("it serves") };
        ensure!(refused.to_string().contains("region drain eu"), "{refused:#}");
        region(cluster, 2, &["drain", "eu"]).await?;
        // Until then it may grant `local` keys.
        let has_left = |region: &api::RegionStatus| {
            region.state() == api::RegionState::Drains && region.acts == 0 && region.changing == 0
        };
        until_region(cluster, 1, "eu", has_left).await?;
        region(cluster, 2, &["remove", "eu"]).await?;
        let output = cluster.until_exited(1).await?;
        ensure!(output.contains("region eu was removed from the cluster"), "{output}");
        cluster.remove_member(1)?;

        cluster.kill(2)?;
        for home in REGIONS {
            until_granted(cluster, 3, home).await?;
        }
        cluster.start(2)?;
        work.check(cluster, seed).await?.require(&["granted", "replay", "completed"])
    })
    .await
}

/// Results that callers got from a region while the cluster was single-region.
struct EarlierKeys {
    answered: Vec<(String, api::Envelope)>,
    held: String,
    forgotten: String,
    local: String,
}

impl EarlierKeys {
    async fn make(cluster: &Cluster) -> anyhow::Result<Self> {
        let address = cluster.addresses(1)?.api;
        let short =
            "[policy.short]\nendpoints = [\"short\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n";
        let local = "[policy.local]\nendpoints = [\"local\"]\nseverity = \"low\"\n";
        policies::apply(address, 0, &[short, local].concat()).await?;
        let client = Client::grpc(address)?;
        let mut answered = Vec::new();
        for number in 0..40 {
            let key = if number % 2 == 0 { regions::tagged("eu", 1)? } else { format!("order-{number}") };
            let grant = ReserveCall::new(&key, number).granted(&client).await?;
            let answer = payload::envelope(number, 100);
            key_calls::complete(&client, &key, &grant, &answer).await?;
            answered.push((key, answer));
        }
        let (held, forgotten) = (regions::tagged("eu", 1)?, regions::tagged("eu", 1)?);
        ReserveCall::new(&held, 1).lease_ms(10 * key_calls::LONG_MS).granted(&client).await?;
        let short = |nonce| ReserveCall::new(&forgotten, nonce).endpoint("short");
        let grant = short(1).granted(&client).await?;
        key_calls::complete(&client, &forgotten, &grant, &payload::envelope(1, 10)).await?;
        let expired = |outcome| matches!(outcome, Outcome::Expired(_)).then_some(());
        short(2).until(&client, "forgotten", expired).await?;
        let local = regions::tagged("eu", 1)?;
        let grant = ReserveCall::new(&local, 1).endpoint("local").granted(&client).await?;
        ensure!(key_calls::fencing(&grant).0 == 1, "where there is one region it has an epoch as any other: {grant:?}");
        key_calls::complete(&client, &local, &grant, &payload::envelope(1, 10)).await?;
        Ok(Self { answered, held, forgotten, local })
    }

    /// Checks that another region replays the same responses, and grants none of these keys.
    async fn check_at(&self, client: &Client) -> anyhow::Result<()> {
        for (key, answer) in &self.answered {
            ensure!(ReserveCall::new(key, 99).replayed(client).await? == *answer, "{key} has another answer");
        }
        let held = ReserveCall::new(&self.held, 99).outcome(client).await?;
        ensure!(matches!(held, Outcome::InProgress(_)), "its holder may be at work: {held:?}");
        let forgotten = ReserveCall::new(&self.forgotten, 99).endpoint("short").outcome(client).await?;
        ensure!(matches!(forgotten, Outcome::Expired(_)), "it was done, and is forgotten: {forgotten:?}");
        let local = ReserveCall::new(&self.local, 99).endpoint("local").replayed(client).await?;
        ensure!(local == payload::envelope(1, 10), "a local key of that time has another answer: {local:?}");
        let grant = ReserveCall::new(&regions::tagged("eu", 1)?, 1).endpoint("local").granted(client).await?;
        ensure!(key_calls::fencing(&grant).0 == 0, "a new key is granted by any region: {grant:?}");
        ensure!(grant.possible_duplicate, "the lost region may have granted it: {grant:?}");
        Ok(())
    }
}

/// A single-region cluster gets a second region and a witness under load, although one of its nodes dies meanwhile.
/// Then the first region is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_region_gets_others_and_is_lost() -> anyhow::Result<()> {
    let seed = harness::seed(67)?;
    cluster::with_cluster(ClusterConfig::default().one_node_each(["eu"; 3]), async |cluster| {
        let before = EarlierKeys::make(cluster).await?;
        traffic::report(cluster.addresses(1)?.api, 1).await?;
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        let mut nemesis = NodeNemesis::new(seed);
        let output = region(cluster, 1, &["add", "us", "--nodes", "4"]).await?;
        ensure!(output.contains("restart its nodes, one after another: 1, 2, 3"), "{output}");
        region(cluster, 2, &["add", "place", "--nodes", "5", "--witness"]).await?;
        for node in 1..=3 {
            cluster.terminate(node).await?;
            cluster.start(node)?;
            cluster.until_serving(cluster::SERVING_DEADLINE).await?;
        }
        for (node, region) in [(4, "us"), (5, "place")] {
            cluster.add_to(node, region)?;
            cluster.start(node)?;
        }
        cluster.kill(1)?;
        cluster.start(1)?;
        for name in ["us", "place"] {
            until_region(cluster, 2, name, |region| region.voter_ids.len() == 1 && region.changing == 0).await?;
        }
        nemesis.wait_without_fault().await;

        for node in 1..=3 {
            cluster.kill(node)?;
        }
        until_granted(cluster, 4, "eu").await?;
        before.check_at(&Client::grpc(cluster.addresses(4)?.api)?).await?;
        traffic::until_counted(cluster.addresses(4)?.api, 1).await?;
        for node in 1..=3 {
            cluster.start(node)?;
        }
        work.check(cluster, seed).await?.require(&["granted", "replay", "completed"])
    })
    .await
}

/// The acting region of each home, as a node has applied it.
async fn acting(cluster: &Cluster, node: u64) -> anyhow::Result<BTreeSet<(String, String)>> {
    let mut client = AdminClient::new(client::channel(cluster.addresses(node)?.api)?);
    let homes = client.homes(api::HomesRequest {}).await?.into_inner().homes;
    ensure!(homes.iter().all(|home| home.ended.is_empty()), "keys are in doubt: {homes:?}");
    Ok(homes.into_iter().map(|home| (home.home, home.acting)).collect())
}

/// A region drains under load: every call is answered, and none is refused or in doubt. When it serves again, its homes
/// return to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_drains_under_load_and_no_call_is_refused() -> anyhow::Result<()> {
    let seed = harness::seed(66)?;
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        region(cluster, 3, &["drain", "eu"]).await?;
        let acts = acting(cluster, 3).await?;
        ensure!(acts.iter().all(|(_, region)| region != "eu"), "{acts:?}");
        region(cluster, 3, &["add", "eu"]).await?;
        until_region(cluster, 3, "eu", |region| region.changing == 0).await?;
        cluster.ctl(3, &[&["home", "move", "eu", "--to", "eu"][..], &SIGNED].concat()).await?;
        let acts = acting(cluster, 3).await?;
        ensure!(acts.contains(&("eu".to_owned(), "eu".to_owned())), "{acts:?}");
        let removed = region(cluster, 3, &["remove", "ap"]).await.err().context("three are needed")?;
        ensure!(removed.to_string().contains("region drain ap"), "{removed:#}");
        work.check(cluster, seed).await?.require_undisturbed()
    })
    .await
}

/// Starts the removal of a region at a node and aborts once it is decided but not complete. `None` if the region cannot
/// be removed yet.
async fn begin_to_remove(cluster: &Cluster, node: u64, name: &str) -> anyhow::Result<Option<()>> {
    let mut client = AdminClient::new(client::channel(cluster.addresses(node)?.api)?);
    let signature = Some(api::Signature { actor: "me".to_owned(), reason: "a test".to_owned() });
    let removing = client.remove_region(api::RemoveRegionRequest { signature, region: name.to_owned() });
    let is_begun =
        |region: &api::RegionStatus| region.state() == api::RegionState::Removed && !region.node_ids.is_empty();
    tokio::select! {
        removed = removing => {
            ensure!(removed.is_err(), "region {name} was gone before its operator");
            Ok(None)
        }
        begun = until_region(cluster, node, name, is_begun) => begun.map(|_| Some(())),
    }
}

/// A witness joins a running cluster. One of the regions leaves, although the removal is interrupted, and then either
/// of the other two may be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_replaces_a_region_whose_removal_was_interrupted() -> anyhow::Result<()> {
    if !netns::available()? {
        return Ok(());
    }
    // With this distance between the regions, the removal takes long enough to be interrupted.
    cluster::with_cluster(
        ClusterConfig::default().one_node_each(REGIONS).with_round_trip(Duration::from_millis(80)),
        async |cluster| {
            for home in REGIONS {
                until_granted(cluster, 2, home).await?;
            }
            region(cluster, 1, &["add", "w", "--nodes", "4", "--witness"]).await?;
            cluster.add_to(4, "w")?;
            cluster.start(4)?;
            until_region(cluster, 2, "w", |region| region.voter_ids == [4]).await?;
            region(cluster, 2, &["drain", "ap"]).await?;
            // The witness may not vote in every partition yet.
            harness::until("the others do without it", DEADLINE, async || begin_to_remove(cluster, 2, "ap").await)
                .await?;
            region(cluster, 1, &["remove", "ap"]).await?;
            let output = cluster.until_exited(3).await?;
            ensure!(output.contains("region ap was removed from the cluster"), "{output}");
            cluster.remove_member(3)?;

            cluster.kill(1)?;
            for home in REGIONS {
                until_granted(cluster, 2, home).await?;
            }
            let w = until_region(cluster, 2, "w", |region| region.witness).await?;
            ensure!(w.acts == 0 && w.changing == 0, "it only votes: {w:?}");
            Ok(())
        },
    )
    .await
}

/// The only node of a region lost its disk, and no other node has its data: the region is declared lost and replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_whose_only_node_lost_its_disk_is_replaced() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        cluster.kill(1)?;
        // Its old data cannot be restored either: the other regions have what it replicated.
        let words = ["restore", "--actor", "me", "--reason", "a test", "--gone", "2,3", "--data-dir"];
        let restore = Command::new(harness::binary()?).args(words).arg(cluster.data_dir(1)).output()?;
        let refused = String::from_utf8_lossy(&restore.stderr);
        ensure!(!restore.status.success() && refused.contains("holdfast ctl region lost"), "{refused}");
        std::fs::remove_dir_all(cluster.data_dir(1))?;
        std::fs::create_dir(cluster.data_dir(1))?;
        let Err(refused) = cluster.start_command(1)?.try_run().await? else {
            bail!("it has forgotten what it granted")
        };
        ensure!(refused.output.contains("node 1 lost its data directory"), "{}", refused.output);
        until_granted(cluster, 2, "eu").await?;
        region(cluster, 2, &["lost", "eu"]).await?;

        region(cluster, 2, &["add", "sa", "--nodes", "4"]).await?;
        cluster.add_to(4, "sa")?;
        cluster.start(4)?;
        until_region(cluster, 2, "sa", |region| region.voter_ids == [4] && region.changing == 0).await?;
        region(cluster, 2, &["drain", "eu"]).await?;
        let Err(silent) = region(cluster, 2, &["remove", "eu"]).await else { bail!("it may have unreplicated data") };
        ensure!(silent.to_string().contains("holdfast ctl region lost eu"), "{silent:#}");
        region(cluster, 2, &["lost", "eu"]).await?;
        // The new region may not vote in every partition yet.
        ctl_until_done(cluster, &[&["region", "remove", "eu"][..], &SIGNED].concat()).await?;
        cluster.remove_member(1)?;
        // Again, any one region may be lost.
        cluster.kill(2)?;
        for home in REGIONS {
            until_granted(cluster, 3, home).await?;
        }
        Ok(())
    })
    .await
}
