//! Upgrades: nodes of the released program and of this one serve together, the active version is raised once every node
//! knows it, and no older program opens the data after that.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use futures_util::stream;
use holdfast::base::peer_proto::v1 as wire;
use holdfast::consensus::peers::Peers;
use holdfast::router::call::Call as _;
use holdfast::router::config_calls::ConfigChangeCall;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::RngExt as _;
use serde_json::Value;

use crate::client::Client;
use crate::cluster::{self, Cluster, ClusterConfig, SERVING_DEADLINE};
use crate::harness::TestFolder;
use crate::history::OnLapse;
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::members::ctl_until_done;
use crate::node_nemesis::{NodeFault, NodeNemesis};
use crate::regions::{REGIONS, until_granted};
use crate::rng::SeededRng;
use crate::workload_run::RunningWorkload;
use crate::{harness, payload, policies, soak};

/// The command that raises the active version.
const FINISH: [&str; 6] = ["upgrade", "finish", "--actor", "ada", "--reason", "every node is new"];
/// The first byte of the file `identity` once the log is in segments. Programs of 0.1.0 refuse it.
const UPGRADED: u8 = 5;

async fn versions(cluster: &mut Cluster) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&cluster.ctl(1, &["upgrade", "--output", "json"]).await?)?)
}

/// Starts clients whose retries rely on `regrant`, after the step that the page on upgrades gives for them.
async fn start_work_before_upgrade(cluster: &Cluster, seed: u64) -> anyhow::Result<RunningWorkload> {
    let policy = format!("[policy.a]\nendpoints = ['{}']\nseverity = 'high'\non_lapse = 'regrant'", payload::ENDPOINT);
    policies::apply(cluster.addresses(1)?.api, 0, &policy).await?;
    Ok(RunningWorkload::start_before_upgrade(cluster, seed))
}

fn identity_format(cluster: &Cluster, node: u64) -> anyhow::Result<Option<u8>> {
    Ok(std::fs::read(cluster.data_dir(node).join("identity"))?.first().copied())
}

/// Waits until every node has its log in segments.
async fn until_migrated(cluster: &Cluster) -> anyhow::Result<()> {
    for node in cluster.nodes() {
        let migrated = async || Ok(identity_format(cluster, node).ok().flatten().filter(|format| *format == UPGRADED));
        harness::until("the log is migrated", SERVING_DEADLINE, migrated).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_starts_at_the_newest_version() -> anyhow::Result<()> {
    for config in [ClusterConfig::default(), ClusterConfig::default().one_node_each(REGIONS)] {
        cluster::with_cluster(config, async |cluster| {
            if !cluster.has_several_regions() {
                cluster.add(4)?;
                cluster.start(4)?;
            }
            until_migrated(cluster).await?;
            ensure!(versions(cluster).await?["active_version"] == ClusterVersion::NEWEST.0);
            ensure!(!cluster.ctl(1, &["audit"]).await?.contains("finish-upgrade"));
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_founder_keeps_a_new_cluster_at_an_earlier_version() -> anyhow::Result<()> {
    let earlier = ["env", "HOLDFAST_INITIAL_VERSION=10"].map(str::to_owned).to_vec();
    cluster::with_cluster(ClusterConfig::default().under(3, earlier), async |cluster| {
        cluster.until_caught_up().await?;
        ensure!(versions(cluster).await?["active_version"] == 10);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_start_of_a_single_node_sets_its_version() -> anyhow::Result<()> {
    for (first, second) in [(10, 11), (11, 10)] {
        let place = TestFolder::new()?;
        for version in [first, second] {
            let node = place.start().flag("--initial-version", version).run().await?;
            ensure!(place.data().join("log").exists() == (first == 11), "created with {first}, started with {version}");
            node.stop().await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_warns_once_if_sagas_run_before_version_15() -> anyhow::Result<()> {
    for (version, name, warnings) in [(14, "saga:order", 1), (14, "card-charged", 0), (15, "saga:order", 0)] {
        let place = TestFolder::new()?;
        let node = place.start().flag("--initial-version", version).run().await?;
        let client = Client::grpc(node.address())?;
        for key in ["first", "second"] {
            let token = ReserveCall::new(key, 1).granted(&client).await?.token;
            let checkpoint =
                Some(api::CheckpointData { name: name.into(), data: r#"{"v":1,"input":1,"steps":[]}"#.into() });
            let request = api::CheckpointRequest { tenant: TENANT.into(), key: key.into(), token, checkpoint };
            let stored = client.checkpoint(request).await;
            ensure!(stored.is_ok(), "{stored:?}");
        }
        let output = node.output();
        let warned = output.lines().filter(|line| line.contains("WARN") && line.contains("saga"));
        ensure!(warned.count() == warnings, "{name} at version {version}: {output}");
        node.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_migrated_under_load_and_kills() -> anyhow::Result<()> {
    let seed = harness::seed(98)?;
    cluster::with_cluster(ClusterConfig::default().flag("--initial-version", 10), async |cluster| {
        let (work, mut nemesis) = (RunningWorkload::start(cluster, OnLapse::Regrant, seed), NodeNemesis::new(seed));
        nemesis.wait_without_fault().await;
        cluster.ctl(1, &FINISH).await?;
        cluster.nodes().into_iter().try_for_each(|node| cluster.kill(node))?;
        cluster.nodes().into_iter().try_for_each(|node| cluster.start(node))?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        until_migrated(cluster).await?;
        nemesis.inject(cluster, NodeFault::KillLeader).await?;
        work.check(cluster, seed).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_is_activated_when_every_node_knows_it() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().flag("--initial-version", 10), async |cluster| {
        let fingerprint = async |cluster: &mut Cluster, key: &str| {
            let client = &Client::grpc(cluster.addresses(1)?.api)?;
            policies::outcome(client, policies::described(key, 1, 5, 1)).await?;
            let shown = cluster.ctl(1, &["key", "show", TENANT, key, "--output", "json"]).await?;
            anyhow::Ok(serde_json::from_str::<Value>(&shown)?["record"]["fingerprint_version"].clone())
        };
        ensure!(versions(cluster).await?["active_version"] == 10 && identity_format(cluster, 1)? != Some(UPGRADED));
        ensure!(fingerprint(cluster, "before").await? == 1);

        cluster.terminate(3).await?;
        let refused = cluster.ctl(1, &FINISH).await.map_err(|error| format!("{error:#}"));
        ensure!(refused.as_ref().is_err_and(|why| why.contains("do not respond: 3")), "{refused:?}");
        ensure!(versions(cluster).await?["active_version"] == 10);

        cluster.start(3)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        cluster.ctl(1, &FINISH).await?;
        let shown = versions(cluster).await?;
        ensure!(shown["active_version"] == ClusterVersion::NEWEST.0, "{shown}");
        until_migrated(cluster).await?;
        ensure!(fingerprint(cluster, "after").await? == 2);

        // The nodes know the version of their directories, and accept each other.
        for node in cluster.nodes() {
            cluster.terminate(node).await?;
            cluster.start(node)?;
            cluster.until_serving(SERVING_DEADLINE).await?;
        }
        ensure!(versions(cluster).await?["active_version"] == ClusterVersion::NEWEST.0);
        cluster.ctl(2, &FINISH).await?;
        Ok(())
    })
    .await
}

/// Builds a released program, which takes minutes the first time.
fn released_program(version: &str) -> anyhow::Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/released");
    let built = Command::new(&script).arg(version).stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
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
/// mixed. If the upgrade raises the version of the cluster, the released program refuses the data afterwards.
async fn upgrade_under_load(config: ClusterConfig, from: &str) -> anyhow::Result<()> {
    let (seed, released, current) = (harness::seed(97)?, released_program(from)?, harness::binary()?);
    cluster::with_cluster(config.program(&released), async |cluster| {
        let work = start_work_before_upgrade(cluster, seed).await?;
        let mut nemesis = NodeNemesis::new(seed);
        for program in [&current, &released, &current] {
            nemesis.wait_without_fault().await;
            replace_program(cluster, 1, program).await?;
        }
        nemesis.inject(cluster, NodeFault::KillLeader).await?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        let raises_version = versions(cluster).await?.get("active_version") != Some(&ClusterVersion::NEWEST.0.into());
        let refused = cluster.ctl(1, &FINISH).await.map_err(|error| format!("{error:#}"));
        let behind = format!("does not know version {}: 2, 3", ClusterVersion::NEWEST.0);
        ensure!(!raises_version || refused.as_ref().is_err_and(|why| why.contains(&behind)), "{refused:?}");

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

        if raises_version {
            cluster.terminate(3).await?;
            let old = cluster.start_command(3)?.program(&released).try_run().await?;
            ensure!(old.is_err_and(|refused| refused.status.is_some()), "the released program opened upgraded data");
            cluster.start(3)?;
        }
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
    upgrade_under_load(ClusterConfig::default(), "0.1.0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_three_regions_are_upgraded_under_load() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    upgrade_under_load(ClusterConfig::default().one_node_each(REGIONS), "0.1.0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_three_regions_of_the_last_release_are_upgraded_under_load() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    upgrade_under_load(ClusterConfig::default().one_node_each(REGIONS), "0.9.0").await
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

/// Takes three regions from version 11 to registration under load, after `upgrade` has replaced their programs.
/// Earlier keys keep their state, and new ones are granted while a region is down.
async fn switch_to_registration(
    config: ClusterConfig,
    upgrade: impl AsyncFnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    const ENABLE: [&str; 6] = ["registration", "enable", "--actor", "ada", "--reason", "a test"];
    const EXPOSED: &str = "new untagged keys would be in doubt for all tenants without a home";
    let seed = harness::seed(96)?;
    let mut random = SeededRng::new(seed);
    cluster::with_cluster(config.one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let before = KeysOfFixedHomes::make(cluster, &mut random).await?;
        let work = start_work_before_upgrade(cluster, seed).await?;
        upgrade(cluster).await?;
        let refused = cluster.ctl(1, &ENABLE).await.map_err(|error| format!("{error:#}"));
        ensure!(refused.as_ref().is_err_and(|why| why.contains("upgrade finish")), "{refused:?}");
        cluster.ctl(1, &FINISH).await?;
        ensure!(cluster.ctl(1, &["homes"]).await?.contains(EXPOSED));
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_regions_switch_to_registration_by_command() -> anyhow::Result<()> {
    let config = ClusterConfig::default().flag("--initial-version", 11);
    switch_to_registration(config, async |_| Ok(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_three_regions_are_upgraded_and_switch_to_registration() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    let (config, current) = (ClusterConfig::default().program(&released_program("0.2.0")?), harness::binary()?);
    let node_by_node = async |cluster: &mut Cluster| {
        for node in cluster.nodes() {
            replace_program(cluster, node, &current).await?;
        }
        Ok(())
    };
    switch_to_registration(config, node_by_node).await
}

/// Has node 1 propose the newest version without the check of `finish`. Returns whether it was committed.
async fn activate_unchecked(cluster: &Cluster) -> anyhow::Result<bool> {
    let address = cluster.addresses(1)?.peer.to_string();
    let stranger = Peers::new(wire::Node::default(), wire::Facts::default());
    let mut client = stranger.client_for_address(&address).context("an address")?;
    let hello = client.hello(wire::HelloRequest::default()).await?.into_inner();
    let caller = wire::Node { node_id: 9, disk: "planted".to_owned(), ..wire::Node::default() };
    let caller = Peers::new(caller, hello.facts.unwrap_or_default());
    let node = hello.node.context("a node")?;
    caller.update_peer(&node);
    let signature = Signature { actor: "ada".into(), reason: "planted".into() };
    let command = ConfigCommand { signature, kind: ConfigChange::SetVersion(ClusterVersion::NEWEST) };
    let calls = vec![ConfigChangeCall(command).to_message()];
    let mut client = caller.client(node.node_id).context("a connection")?;
    let mut answers =
        client.forward(stream::iter([wire::ForwardRequest { calls, abandoned: Vec::new() }])).await?.into_inner();
    let reply = tokio::time::timeout(SERVING_DEADLINE, answers.message()).await??.context("no reply")?;
    Ok(reply.answers.iter().any(|answer| answer.operated.is_some()))
}

/// A planted bug: a leader writes an operation that members of the released program cannot read. They refuse the entry, so
/// its partition stands still. An upgrade that did so would fail the tests above.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_an_operation_that_members_cannot_read_is_never_committed() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    let released = released_program("0.1.0")?;
    cluster::with_cluster(ClusterConfig::default().program(&released), async |cluster| {
        let current = harness::binary()?;
        let to_first = ["transfer", "--partition", "0", "--to", "1"];
        replace_program(cluster, 1, &current).await?;
        ctl_until_done(cluster, &to_first).await?;
        ensure!(!activate_unchecked(cluster).await?, "two members cannot read the operation, and it was committed");
        replace_program(cluster, 2, &current).await?;
        replace_program(cluster, 3, &current).await?;
        ctl_until_done(cluster, &to_first).await?;
        ensure!(activate_unchecked(cluster).await?, "every member can read the operation, and it was not committed");
        Ok(())
    })
    .await
}
