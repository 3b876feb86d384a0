//! Restores a region from one data directory: it has all records of that directory, and grants of keys that it does not
//! know are flagged.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use holdfast::base::ids::PartitionCount;
use holdfast::node::restore::RestoreSource;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::policy::Severity;
use holdfast::storage::codec::pb;
use holdfast::storage::store::{self, Store, StoreSettings};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::reserve_response::Outcome;

use crate::client::{self, Client};
use crate::cluster::{self, ClusterConfig, SERVING_DEADLINE};
use crate::harness::{self, Node, NodeCommand, TestFolder};
use crate::health_port::check_waiting;
use crate::http;
use crate::key_calls::{AGREEMENT_TIMEOUT, ReserveCall, complete, fencing};
use crate::machine_faults::{self, Requirement};
use crate::members::{MemberRole, ctl_until_done, until_member};
use crate::netns::Network;
use crate::regions::{REGIONS, until_granted};
use crate::{payload, policies};

/// Runs `holdfast restore` on a data directory. Returns its output.
pub(crate) async fn restore(data_dir: &Path, words: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(harness::binary()?);
    command.args(["restore", "--actor", "me", "--reason", "a test", "--data-dir"]).arg(data_dir).args(words);
    command.env("NO_COLOR", "1").stdin(Stdio::null());
    let run = tokio::task::spawn_blocking(move || command.output()).await??;
    let text = format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    ensure!(run.status.success(), "it ended with {}: {text}", run.status);
    Ok(text)
}

/// Admits callers to the cluster of a node, once that can decide.
pub(crate) async fn accept_loss(address: SocketAddr) -> anyhow::Result<()> {
    let request = api::AcceptLossRequest { signature: policies::signature(), dry_run: false };
    let accept = async || Ok(client::admin(address)?.accept_loss(request.clone()).await.ok().map(drop));
    harness::until("the loss is accepted", AGREEMENT_TIMEOUT, accept).await
}

/// Returns the message with which it refuses.
async fn refused(data_dir: &Path, words: &[&str]) -> anyhow::Result<String> {
    match restore(data_dir, words).await {
        Ok(text) => bail!("it was not refused: {text}"),
        Err(refused) => Ok(refused.to_string()),
    }
}

/// Grants and completes a key.
async fn run(client: &Client, key: &str, answer: &api::Envelope) -> anyhow::Result<api::Granted> {
    let grant = ReserveCall::new(key, 1).granted(client).await?;
    complete(client, key, &grant, answer).await?;
    Ok(grant)
}

/// Registers another region, to be created by node 4.
async fn add_region(node: &Node) -> anyhow::Result<()> {
    let signature = Some(api::Signature { actor: "me".to_owned(), reason: "a test".to_owned() });
    let added = api::AddRegionRequest { signature, region: "us".to_owned(), node_ids: vec![4], witness: false };
    AdminClient::new(client::channel(node.address())?).add_region(added).await?;
    Ok(())
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to)?;
        } else {
            std::fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

/// The same backup may be restored again after the restored node is lost too: its grants are then unknown as well.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_restored_from_a_backup_twice() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let answer = payload::envelope(1, 100);
    let node = place.start().run().await?;
    run(&Client::grpc(node.address())?, "known", &answer).await?;
    let kept = "[policy.kept]\nendpoints = [\"kept\"]\nseverity = \"high\"\nretention = \"30d\"\n";
    policies::apply(node.address(), 0, kept).await?;
    node.stop().await?;
    let backup = place.root().join("backup");
    copy(place.data(), &backup)?;
    let mut node = place.start().run().await?;
    let mut last = run(&Client::grpc(node.address())?, "gone", &answer).await?;

    for again in ["first", "second"] {
        let data_dir = place.root().join(again);
        copy(&backup, &data_dir)?;
        if again == "first" {
            // The copy has the node's old paths, not its current ones.
            let used = refused(place.data(), &[]).await?;
            ensure!(used.contains("in use by another process"), "{used}");
        }
        node.kill()?;
        let early = refused(&data_dir, &["--retention", "29d"]).await?;
        ensure!(early.contains("policy kept") && early.contains("--retention 30d"), "{early}");
        let output = restore(&data_dir, &["--retention", "30d"]).await?;
        ensure!(output.contains("disable every former node for good"), "{output}");
        ensure!(output.contains("with node 1 as its only node"), "{output}");
        node = NodeCommand::new(&data_dir).run().await?;
        accept_loss(node.address()).await?;
        let client = Client::grpc(node.address())?;
        ensure!(ReserveCall::new("known", 2).replayed(&client).await? == answer, "it was in the backup");
        let next = ReserveCall::new("gone", 2).granted(&client).await?;
        ensure!(next.possible_duplicate && fencing(&next) > fencing(&last), "it ran: {next:?} after {last:?}");
        complete(&client, "gone", &next, &answer).await?;
        last = next;
    }
    node.stop().await
}

/// At that point the directory has its new id, but the log does not record yet that grants are missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_restore_was_broken_off_does_not_start_before_it_is_repeated() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    place.start().run().await?.stop().await?;
    store::begin_restore(place.data(), "another".to_owned())?;
    let Err(refused) = place.start().try_run().await? else { bail!("it would grant without the flag") };
    ensure!(refused.output.contains("run `holdfast restore` again"), "{}", refused.output);
    restore(place.data(), &[]).await?;
    let node = place.start().run().await?;
    accept_loss(node.address()).await?;
    let next = ReserveCall::new("any", 1).granted(&Client::grpc(node.address())?).await?;
    ensure!(next.possible_duplicate, "it may be forgotten: {next:?}");
    node.stop().await
}

/// The directory has the refusal in the words of Holdfast 0.4.0.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_reinstated_only_on_purpose_and_without_the_restored_one() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let reinstate = |flags: &str, code: i32, expected: &str| {
        let mut command = Command::new(harness::binary()?);
        let run = command
            .args(["reinstate", "--actor=me", "--data-dir"])
            .arg(place.data())
            .args(flags.split(' '))
            .output()?;
        ensure!(run.status.code() == Some(code) && format!("{run:?}").contains(expected), "{flags}: {run:?}");
        Ok(())
    };
    let confirmed = "--reason=mistake --accept-duplicates";
    let node = place.start().server().flag("--partitions", 1).run().await?;
    reinstate(confirmed, 1, "in use")?;
    node.stop().await?;
    reinstate(confirmed, 1, "is not refused")?;

    let restored = std::net::TcpListener::bind("127.0.0.1:0")?;
    let refusal =
        format!("the cluster was restored without this node, and continues at {}. Keys", restored.local_addr()?);
    let identity = store::read_identity(place.data())?.context("no identity")?;
    let settings = StoreSettings { block_cache_bytes: 1 << 23, write_buffer_bytes: 1 << 24 };
    let (store, _) = Store::open(place.data(), &settings, PartitionCount::new(1).context("no partitions")?, identity)?;
    let runs = store.runs()?;
    store.save_runs(|| pb::Runs { refusal, ..runs })?;
    drop(store);

    reinstate(confirmed, 1, "the address of the restored node")?;
    drop(restored);
    reinstate("--reason=mistake", 2, "add --accept-duplicates")?;
    reinstate("--reason= --accept-duplicates", 2, "--reason")?;
    ensure!(
        place.start().server().flag("--partitions", 1).try_run().await?.is_err(),
        "a refused command has had an effect"
    );
    reinstate(confirmed, 0, "is reinstated")?;
    place.start().server().flag("--partitions", 1).run().await?.stop().await
}

/// A learner is a backup that is as recent as its last entry. When all other nodes are lost, the region is restored
/// from it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_is_restored_from_a_learner() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let answer = payload::envelope(1, 100);
        run(&Client::grpc(cluster.addresses(1)?.api)?, "known", &answer).await?;
        cluster.add(4)?;
        cluster.start(4)?;
        until_member(cluster, 1, 4, MemberRole::Learner).await?;
        cluster.until_caught_up().await?;
        cluster.terminate(4).await?;
        let gone = run(&Client::grpc(cluster.addresses(1)?.api)?, "gone", &answer).await?;

        let data_dir = cluster.data_dir(4);
        let unsaid = refused(&data_dir, &["--gone", "1,2"]).await?;
        ensure!(unsaid.contains("--gone 1,2,3"), "{unsaid}");
        let runs = refused(&data_dir, &["--gone", "1,2,3"]).await?;
        ensure!(runs.contains("the address of node 1") && runs.contains("nothing was done"), "{runs}");
        for node in 1..=3 {
            cluster.kill(node)?;
            cluster.remove_member(node)?;
        }
        let output = restore(&data_dir, &["--gone", "1,2,3"]).await?;
        ensure!(output.contains("with node 4 as its only node"), "{output}");
        cluster.start(4)?;
        cluster.until_serving(SERVING_DEADLINE).await?;

        accept_loss(cluster.addresses(4)?.api).await?;
        let client = &Client::grpc(cluster.addresses(4)?.api)?;
        ensure!(ReserveCall::new("known", 2).replayed(client).await? == answer, "the node has the key");
        let next = ReserveCall::new("gone", 2).granted(client).await?;
        ensure!(next.possible_duplicate && fencing(&next) > fencing(&gone), "it ran: {next:?}");
        let audit = cluster.ctl(4, &["audit"]).await?;
        ensure!(audit.contains("declare-lost") && audit.contains("a test"), "{audit}");

        // The region then works as any other.
        for node in [5, 6] {
            cluster.add(node)?;
            cluster.start(node)?;
            until_member(cluster, 4, node, MemberRole::Learner).await?;
            ctl_until_done(cluster, &["members", "promote", &node.to_string()]).await?;
        }
        cluster.until_caught_up().await?;
        cluster.kill(4)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        let client = &Client::grpc(cluster.addresses(5)?.api)?;
        let warned = ReserveCall::new("never-sent-before", 1).granted(client).await?;
        ensure!(warned.possible_duplicate, "nodes that joined later flag it too: {warned:?}");
        Ok(())
    })
    .await
}

/// Configuration and records are moving to the global groups then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_gets_its_second_region_is_not_restored() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    add_region(&node).await?;
    let unrestorable = crate::backup::refused(node.address(), &place.root().join("backup.tar")).await?;
    ensure!(unrestorable.contains("getting its second region"), "{unrestorable}");
    node.kill()?;
    let expanding = refused(place.data(), &[]).await?;
    ensure!(expanding.contains("getting its second region"), "{expanding}");
    Ok(())
}

/// An older one could not be closed, and other regions would not learn which keys it may have forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_has_the_newest_version() -> anyhow::Result<()> {
    let place = crate::released_clusters::unpack(&crate::released_clusters::archive_of("0.9.0"))?;
    restore(place.data(), &[]).await?;
    let node = place.start().run().await?;
    let outcome = ReserveCall::new("any", 1).outcome(&Client::grpc(node.address())?).await?;
    ensure!(matches!(outcome, Outcome::InDoubt(_)), "{outcome:?}");
    accept_loss(node.address()).await?;
    add_region(&node).await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_regions_are_restored_from_the_backup_of_one_node() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 1, home).await?;
        }
        let (eu, us, answer) = (cluster.addresses(1)?.api, cluster.addresses(2)?.api, payload::envelope(1, 100));
        run(&Client::grpc(eu)?, "known", &answer).await?;
        cluster.until_replicated().await?;
        let file = cluster.root().join("backup.tar");
        crate::backup::back_up(us, &file).await?;
        run(&Client::grpc(eu)?, "later", &answer).await?;
        for node in 1..=3 {
            cluster.kill(node)?;
        }
        std::fs::remove_dir_all(cluster.data_dir(2))?;
        let unconfirmed = refused(&cluster.data_dir(2), &["--from", &file.to_string_lossy()]).await?;
        ensure!(unconfirmed.contains("--gone 1,3") && unconfirmed.contains("removes all others"), "{unconfirmed}");
        restore(&cluster.data_dir(2), &["--gone", "1,3"]).await?;
        cluster.start(2)?;
        accept_loss(us).await?;
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let client = Client::grpc(us)?;
        ensure!(ReserveCall::new("known", 2).replayed(&client).await? == answer, "another region had completed it");
        ensure!(ReserveCall::new("later", 2).granted(&client).await?.possible_duplicate, "it was executed");
        // The only node needs backups more than ever.
        crate::backup::back_up(us, &file).await
    })
    .await
}

/// A node that starts serves no client yet, but soon would, beside the restored one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_refused_while_a_node_starts_at_a_former_address() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut network = Network::Loopback;
    let (own, absent) = (network.add_node(1)?, network.add_node(2)?);
    let start = |data_dir: &Path| NodeCommand::member(data_dir, own.api).flag("--peer-listen", own.peer);
    start(place.data()).flag("--region", "eu").run().await?.stop().await?;
    // It waits for a member that never runs, and so stays at the step before it opens its store.
    let mut starting = start(&place.root().join("new")).flag("--node-id", 1).flag("--join", absent.peer).spawn()?;
    check_waiting(&starting, "waiting for a member of the cluster that this node joins").await?;
    let refusal = refused(place.data(), &[]).await?;
    ensure!(refusal.contains(&format!("a process accepts connections at {}", own.peer)), "{refusal}");
    starting.kill()?;
    restore(place.data(), &[]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_responds_to_probes() -> anyhow::Result<()> {
    if !machine_faults::available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    place.start().run().await?.stop().await?;
    let health = harness::free_address()?;
    // Slow syncs, so that the restore lasts for some seconds.
    let mut command = Command::new("strace");
    command.args(["-f", "-o", "/dev/null", "-e", "trace=fdatasync,fsync", "-e"]);
    command.arg("inject=fdatasync,fsync:delay_enter=300000").arg(harness::binary()?);
    command.args(["restore", "--reason", "a test", "--health-listen", &health.to_string(), "--data-dir"]);
    let mut process = command.arg(place.data()).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    harness::until("it responds", harness::START_DEADLINE, async || {
        ensure!(process.try_wait()?.is_none(), "it ended before it responded");
        let Ok(ready) = http::get(health, "/readyz").await else { return Ok(None) };
        let why = String::from_utf8(ready.body)?;
        ensure!(ready.status == 503 && why == "restoring the region\n", "{}: {why}", ready.status);
        ensure!(http::get(health, "/livez").await?.status == 200);
        Ok(Some(()))
    })
    .await?;
    let status = tokio::task::spawn_blocking(move || process.wait()).await??;
    ensure!(status.success(), "{status}");
    place.start().run().await?.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_flags_for_any_severity_and_refuses_data_of_a_later_program() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    place.start().run().await?.stop().await?;
    let a_week_on = crate::clock::wall_unix_ms() + Severity::Critical.terms().retention_ms;
    let signature = Signature { actor: "ada".into(), reason: "a test".into() };
    let restored = RestoreSource::open(place.data())?.restore(1_000, signature)?;
    ensure!(restored.hides_until.unix_ms() >= a_week_on, "{restored:?}");

    store::set_version(place.data(), ClusterVersion(ClusterVersion::NEWEST.0 + 1))?;
    let refusal = refused(place.data(), &[]).await?;
    ensure!(refusal.contains("start a later program"), "{refusal}");
    Ok(())
}

/// Such as that of yesterday, or one that a test has emptied while its clients keep running.
#[tokio::test]
async fn a_client_that_remembers_another_cluster_stops_nothing() -> anyhow::Result<()> {
    let mut remembered = vec![1_000, u64::MAX];
    for _ in 0..3 {
        let place = TestFolder::new()?;
        let node = place.start().server().critical().run().await?;
        for seen in remembered.clone() {
            let request =
                api::ReserveRequest { seen: Some(seen), ..ReserveCall::new(&format!("k{seen}"), 1).message() };
            let response = Client::grpc(node.address())?.reserve(request).await.ok().context("no response")?;
            ensure!(
                matches!(&response.outcome, Some(Outcome::Granted(grant)) if !grant.possible_duplicate),
                "{response:?}"
            );
            remembered.extend(response.epoch.map(|epoch| epoch.position).filter(|_| seen == 1_000));
        }
        node.stop().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_parent_of_a_data_directory_gets_no_store() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    place.start().run().await?.stop().await?;
    let (logs, mode) = (TestFolder::new()?, || Ok::<_, std::io::Error>(place.root().metadata()?.permissions()));
    let (before, parent) = (mode()?, || NodeCommand::new(place.root()).logs_in(logs.root()));
    for command in [parent(), parent().server()] {
        let refused = command.try_run().await?.err().context("it starts empty")?;
        ensure!(refused.output.contains("has other files") && mode()? == before, "{}", refused.output);
    }
    Ok(())
}
