//! Upgrades: nodes of the released program and of this one serve together, the active version is raised once every node
//! knows it, and no older program opens the data after that.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::ensure;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::storage::store::read_identity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::RngExt as _;
use serde_json::Value;

use crate::client::Client;
use crate::cluster::{self, Cluster, ClusterConfig, SERVING_DEADLINE};
use crate::key_calls::{self, ReserveCall};
use crate::members::ctl_until_done;
use crate::node_nemesis::{NodeFault, NodeNemesis};
use crate::regions::{REGIONS, until_granted};
use crate::rng::SeededRng;
use crate::workload_run::RunningWorkload;
use crate::{harness, payload, policies, soak};

/// The command that raises the active version.
const FINISH: [&str; 6] = ["upgrade", "finish", "--actor", "ada", "--reason", "every node is new"];

async fn versions(cluster: &mut Cluster) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&cluster.ctl(1, &["upgrade", "--output", "json"]).await?)?)
}

/// Starts clients whose retries rely on `regrant`, after the step that the page on upgrades gives for them.
async fn start_work_before_upgrade(cluster: &Cluster, seed: u64) -> anyhow::Result<RunningWorkload> {
    let policy = format!("[policy.a]\nendpoints = ['{}']\nseverity = 'high'\non_lapse = 'regrant'", payload::ENDPOINT);
    policies::apply(cluster.addresses(1)?.api, 0, &policy).await?;
    Ok(RunningWorkload::start_before_upgrade(cluster, seed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_starts_at_the_newest_version() -> anyhow::Result<()> {
    for config in [ClusterConfig::default(), ClusterConfig::default().one_node_each(REGIONS)] {
        cluster::with_cluster(config, async |cluster| {
            if !cluster.has_several_regions() {
                cluster.add(4)?;
                cluster.start(4)?;
            }
            ensure!(versions(cluster).await?["active_version"] == ClusterVersion::NEWEST.0);
            ensure!(!cluster.ctl(1, &["audit"]).await?.contains("finish-upgrade"));
            cluster.terminate(3).await?;
            let refused = cluster.ctl(1, &FINISH).await.map_err(|error| format!("{error:#}"));
            ensure!(refused.as_ref().is_err_and(|why| why.contains("do not respond: 3")), "{refused:?}");
            cluster.start(3)?;
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Builds a release, by default the last one. That takes minutes the first time.
fn released_program(version: Option<&str>) -> anyhow::Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/released");
    let built = Command::new(&script).args(version).stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    ensure!(built.status.success(), "{} ended with {}", script.display(), built.status);
    Ok(PathBuf::from(String::from_utf8(built.stdout)?.trim_end()))
}

/// Restarts a node with another program.
async fn replace_program(cluster: &mut Cluster, node: u64, program: &Path) -> anyhow::Result<()> {
    cluster.terminate(node).await?;
    cluster.set_program(node, program)?;
    cluster.start(node)?;
    cluster.until_serving(SERVING_DEADLINE).await?;
    cluster.until_caught_up().await
}

/// Upgrades a cluster under load: one node returns to the released program, and leaders are killed while the programs are
/// mixed. The released program refuses the data afterwards.
async fn upgrade_under_load(config: ClusterConfig) -> anyhow::Result<()> {
    let (seed, released, current) = (harness::seed(97)?, released_program(None)?, harness::binary()?);
    cluster::with_cluster(config.program(&released), async |cluster| {
        let work = start_work_before_upgrade(cluster, seed).await?;
        let mut nemesis = NodeNemesis::new(seed);
        for program in [&current, &released, &current] {
            nemesis.wait_without_fault().await;
            replace_program(cluster, 1, program).await?;
        }
        nemesis.inject(cluster, NodeFault::KillLeader).await?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        let refused = cluster.ctl(1, &FINISH).await.map_err(|error| format!("{error:#}"));
        let behind = format!("does not know version {}: 2, 3", ClusterVersion::NEWEST.0);
        ensure!(refused.as_ref().is_err_and(|why| why.contains(&behind)), "{refused:?}");

        cluster.kill(2)?;
        cluster.set_program(2, &current)?;
        cluster.start(2)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        // Without either new node, the other one needs the vote of the released program, or gives it its own.
        for (killed, other) in [(1, 2), (2, 1)] {
            cluster.kill(killed)?;
            if cluster.has_several_regions() {
                for home in REGIONS {
                    until_granted(cluster, other, home).await?;
                }
            }
            cluster.start(killed)?;
            cluster.until_serving(SERVING_DEADLINE).await?;
        }
        replace_program(cluster, 3, &current).await?;
        cluster.ctl(1, &FINISH).await?;
        nemesis.inject_all(cluster, &[NodeFault::KillLeader, NodeFault::KillOne], 2).await?;

        cluster.terminate(3).await?;
        let old = cluster.start_command(3)?.program(&released).try_run().await?;
        ensure!(old.is_err_and(|refused| refused.status.is_some()), "the released program opened upgraded data");
        cluster.start(3)?;
        work.check(cluster, seed).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_a_region_is_upgraded_under_load() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    upgrade_under_load(ClusterConfig::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_three_regions_are_upgraded_under_load() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    upgrade_under_load(ClusterConfig::default().one_node_each(REGIONS)).await
}

/// Untagged keys from before a switch to registration: completed ones with their responses, and ones in progress.
struct KeysOfFixedHomes {
    answered: Vec<(String, api::Envelope)>,
    in_progress: Vec<String>,
}

impl KeysOfFixedHomes {
    async fn make(cluster: &Cluster, random: &mut SeededRng) -> anyhow::Result<Self> {
        let mut keys = Self { answered: Vec::new(), in_progress: Vec::new() };
        for number in 0..60 {
            let (client, key) = (Client::grpc(cluster.addresses(number % 3 + 1)?.api)?, payload::uuid(random.random()));
            let grant = ReserveCall::new(&key, 1).lease_ms(10 * key_calls::LONG_MS).granted(&client).await?;
            if number % 2 == 0 {
                keys.in_progress.push(key);
                continue;
            }
            let answer = payload::envelope(number, 100);
            key_calls::complete(&client, &key, &grant, &answer).await?;
            keys.answered.push((key, answer));
        }
        Ok(keys)
    }

    async fn check_at(&self, client: &Client) -> anyhow::Result<()> {
        for (key, answer) in &self.answered {
            ensure!(ReserveCall::new(key, 2).replayed(client).await? == *answer, "{key} has another answer");
        }
        for key in &self.in_progress {
            let outcome = ReserveCall::new(key, 2).outcome(client).await?;
            ensure!(matches!(outcome, Outcome::InProgress(_)), "{key} is in progress: {outcome:?}");
        }
        Ok(())
    }
}

/// Replaces the program in a cluster of an old version, with the mistakes that an operator can make.
async fn convert(cluster: &mut Cluster, released: &Path) -> anyhow::Result<()> {
    let current = harness::binary()?;
    cluster.terminate(1).await?;
    let rolling = cluster.start_command(1)?.program(&current).try_run().await?;
    ensure!(rolling.is_err_and(|refused| refused.output.contains("stop all nodes")), "a rolling upgrade has begun");
    ensure!(read_identity(&cluster.data_dir(1))?.is_some_and(|identity| identity.version == 11));

    [2, 3].into_iter().try_for_each(|node| cluster.kill(node))?;
    for node in [1, 2] {
        cluster.set_program(node, &current)?;
        cluster.start(node)?;
    }
    until_granted(cluster, 1, "eu").await?;
    ensure!(cluster.ctl(1, &["audit"]).await?.contains("finish-upgrade"), "the cluster has not raised itself");

    // The third node was forgotten. The others treat it as lost, and it learns nothing from them.
    cluster.set_program(3, released)?;
    cluster.start(3)?;
    until_granted(cluster, 1, "ap").await?;
    let shown = async || Ok(cluster.ctl(3, &["upgrade"]).await.ok());
    ensure!(harness::until("it responds", SERVING_DEADLINE, shown).await?.contains("active version: 11"));
    replace_program(cluster, 3, &current).await
}

/// Converts three regions of version 11, and takes them to registration under load. Earlier keys keep their state, and new
/// ones are granted while a region is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_three_old_regions_are_converted_and_switch_to_registration() -> anyhow::Result<()> {
    const ENABLE: [&str; 6] = ["registration", "enable", "--actor", "ada", "--reason", "a test"];
    const EXPOSED: &str = "new untagged keys would be in doubt for all tenants without a home";
    if soak::out().is_none() {
        return Ok(());
    }
    // No later release creates a cluster at an older version.
    let (seed, released) = (harness::seed(96)?, released_program(Some("0.9.0"))?);
    let at_11 = || ["env", "HOLDFAST_INITIAL_VERSION=11"].map(str::to_owned).to_vec();
    let config = ClusterConfig::default().program(&released).under(1, at_11());
    let mut random = SeededRng::new(seed);
    cluster::with_cluster(config.one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let before = KeysOfFixedHomes::make(cluster, &mut random).await?;
        let work = start_work_before_upgrade(cluster, seed).await?;
        convert(cluster, &released).await?;
        // The command fails until the forgotten region has told the others what it granted.
        let homes = async || Ok(cluster.ctl(1, &["homes"]).await.ok());
        ensure!(harness::until("no key is in doubt", SERVING_DEADLINE, homes).await?.contains(EXPOSED));
        ctl_until_done(cluster, &ENABLE).await?;
        let is_switched = async || Ok((!cluster.ctl(2, &["homes"]).await?.contains(EXPOSED)).then_some(()));
        harness::until("another node has applied the switch", SERVING_DEADLINE, is_switched).await?;
        for node in cluster.nodes() {
            before.check_at(&Client::grpc(cluster.addresses(node)?.api)?).await?;
        }
        NodeNemesis::new(seed).wait_without_fault().await;
        work.check(cluster, seed).await?.require(&["granted", "replay", "completed"])?;

        // The check has stopped all nodes. That of eu stays down.
        [2, 3].into_iter().try_for_each(|node| cluster.start(node))?;
        for (node, home) in [(2, "us"), (3, "ap")] {
            until_granted(cluster, node, home).await?;
        }
        for number in 0..30 {
            let (client, key) = (Client::grpc(cluster.addresses(number % 2 + 2)?.api)?, payload::uuid(random.random()));
            let grant = ReserveCall::new(&key, 1).granted(&client).await?;
            ensure!(!grant.possible_duplicate, "{key} is new: {grant:?}");
        }
        Ok(())
    })
    .await
}
