//! Backups of running nodes: they have every response that was acknowledged before, and leave nothing behind.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::acknowledged_keys::{self, AcknowledgedKey};
use crate::client::{self, Client};
use crate::clock;
use crate::cluster::{self, ClusterConfig, SERVING_DEADLINE};
use crate::harness::{self, NodeCommand, TestFolder};
use crate::metrics::Scraped;
use crate::restore::restore;
use crate::rng::SeededRng;

/// Sizes of responses: in a record's row, in a row of their own, and large.
const SIZES: &[usize] = &[100, 6_000, 60_000];
/// Keys that the load completes between two snapshots, which purge the log.
const KEYS_PER_SNAPSHOT: u64 = 100;
const DELETED_DEADLINE: Duration = Duration::from_secs(20);

/// Starts `holdfast ctl backup` with its output in a file.
pub(crate) fn start(address: SocketAddr, file: &Path, words: &[&str]) -> anyhow::Result<Child> {
    let mut command = Command::new(harness::binary()?);
    command.args(["ctl", "--address", &address.to_string(), "backup"]).args(words);
    command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(File::create(file)?).stderr(Stdio::piped());
    Ok(command.spawn()?)
}

/// Waits for a backup. Returns whether it succeeded, and its messages.
pub(crate) async fn end(backup: Child) -> anyhow::Result<(bool, String)> {
    let run = tokio::task::spawn_blocking(move || backup.wait_with_output()).await??;
    Ok((run.status.success(), String::from_utf8_lossy(&run.stderr).into_owned()))
}

pub(crate) async fn back_up(address: SocketAddr, file: &Path) -> anyhow::Result<()> {
    let (is_complete, messages) = end(start(address, file, &["--max-speed", "1GiB"])?).await?;
    ensure!(is_complete && messages.contains("the backup is complete"), "{messages}");
    ensure!(file.metadata()?.permissions().mode() & 0o007 == 0, "other users can read the responses");
    Ok(())
}

/// Starts a backup of a megabyte a second, and waits for its first part. Retries while the node refuses it because of the
/// previous one, which ends a moment after its files are gone.
pub(crate) async fn begin_slowly(address: SocketAddr, file: &Path) -> anyhow::Result<Child> {
    harness::until("the previous backup has ended", DELETED_DEADLINE, async || {
        let mut backup = start(address, file, &["--max-speed", "1000000"])?;
        let has_news = async || Ok((backup.try_wait()?.is_some() || file.metadata()?.len() > 0).then_some(()));
        harness::until("the first part", SERVING_DEADLINE, has_news).await?;
        if file.metadata()?.len() > 0 {
            return Ok(Some(backup));
        }
        let (_, messages) = end(backup).await?;
        ensure!(messages.contains("another backup"), "{messages}");
        Ok(None)
    })
    .await
}

/// Returns the message with which a node refuses a backup.
pub(crate) async fn refused(address: SocketAddr, file: &Path) -> anyhow::Result<String> {
    let (is_complete, messages) = end(start(address, file, &[])?).await?;
    ensure!(!is_complete && file.metadata()?.len() == 0, "it was not refused: {messages}");
    Ok(messages)
}

/// Runs `holdfast restore --check`. Returns whether it accepts the file, and its output.
async fn check(file: &Path) -> anyhow::Result<(bool, String)> {
    let mut command = Command::new(harness::binary()?);
    command.args(["restore", "--check", "-"]).stdin(File::open(file)?);
    let run = tokio::task::spawn_blocking(move || command.output()).await??;
    let output = [run.stdout, run.stderr].concat();
    Ok((run.status.success(), String::from_utf8_lossy(&output).into_owned()))
}

/// Completes keys until `over`, and takes snapshots, after which the node purges its log.
async fn load(
    address: SocketAddr,
    acknowledged: Arc<Mutex<Vec<AcknowledgedKey>>>,
    over: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let (client, mut admin) = (Client::grpc(address)?, AdminClient::new(client::channel(address)?));
    let mut next = 0;
    while !*over.borrow() {
        let done = acknowledged_keys::fill(&client, next..next + KEYS_PER_SNAPSHOT, SIZES).await?;
        next += KEYS_PER_SNAPSHOT;
        acknowledged.lock().unwrap_or_else(PoisonError::into_inner).extend(done);
        admin.snapshot(api::SnapshotRequest { partition: None }).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_has_every_acknowledged_response() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    let acknowledged: Arc<Mutex<Vec<AcknowledgedKey>>> = Arc::default();
    let so_far = || acknowledged.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let (end, over) = watch::channel(false);
    let mut clients = JoinSet::new();
    clients.spawn(load(node.address(), Arc::clone(&acknowledged), over));
    let mut backups = Vec::new();
    for number in 1..=4 {
        let known = so_far().len();
        harness::until("more load", SERVING_DEADLINE, async || Ok((so_far().len() >= known + 300).then_some(())))
            .await?;
        let (file, before) = (place.root().join(format!("{number}.tar")), so_far());
        back_up(node.address(), &file).await?;
        backups.push((file, before));
    }
    end.send(true)?;
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    node.kill()?;
    for (file, before) in &backups {
        let (is_whole, output) = check(file).await?;
        ensure!(is_whole && output.contains("from node 1"), "{output}");
        let data_dir = file.with_extension("");
        let from = file.display().to_string();
        restore(&data_dir, &["--from", &from]).await?;
        let restored = NodeCommand::new(&data_dir).run().await?;
        crate::restore::accept_loss(restored.address()).await?;
        acknowledged_keys::expect_all(restored.address(), before).await?;
        restored.stop().await?;
    }
    let (file, _) = backups.first().context("there is a backup")?;
    damage(file).await
}

/// Changes random bytes of a backup, and cuts it.
async fn damage(file: &Path) -> anyhow::Result<()> {
    let seed = harness::seed(20_261_222)?;
    let mut random = SeededRng::new(seed);
    let good = std::fs::read(file)?;
    for _ in 0..10 {
        let (at, bit) = (random.random_range(0..good.len()), random.random_range(0..8));
        let mut bad = good.clone();
        *bad.get_mut(at).context("it is inside")? ^= 1_u8 << bit;
        std::fs::write(file, &bad)?;
        let (is_whole, output) = check(file).await?;
        ensure!(!is_whole && output.contains("damaged"), "bit {bit} of byte {at}: {output}");
        std::fs::write(file, good.get(..at).context("it is inside")?)?;
        let (is_whole, output) = check(file).await?;
        ensure!(!is_whole && output.contains("incomplete"), "{at} bytes: {output}");
    }
    std::fs::write(file, &good)?;
    interrupt(&file.with_extension("half"), &good).await
}

/// Kills a restore that has half of a backup. No node starts from what is left.
async fn interrupt(data_dir: &Path, archive: &[u8]) -> anyhow::Result<()> {
    let (half, _) = archive.split_at(archive.len() / 2);
    let mut command = Command::new(harness::binary()?);
    command.args(["restore", "--from", "-", "--actor", "me", "--reason", "a test", "--data-dir"]).arg(data_dir);
    let mut restore = command.stdin(Stdio::piped()).spawn()?;
    restore.stdin.as_mut().context("it has a pipe")?.write_all(half)?;
    restore.kill()?;
    restore.wait()?;
    let Err(refused) = NodeCommand::new(data_dir).try_run().await? else { bail!("it has half of the data") };
    ensure!(refused.output.contains("has a database but no identity file"), "{}", refused.output);
    let Err(again) = crate::restore::restore(data_dir, &["--from", "/dev/null"]).await else { bail!("not empty") };
    ensure!(again.to_string().contains("name a new directory"), "{again}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_breaks_off_leaves_no_copy_behind() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    // More than the buffers between disk and client, so that the backup still runs.
    acknowledged_keys::fill(&Client::grpc(node.address())?, 0..300, &[100_000]).await?;
    let (copy, file) = (place.data().join("snapshots/out/backup"), place.root().join("a.tar"));
    let is_deleted = async || {
        harness::until("the copy is deleted", DELETED_DEADLINE, async || Ok((!copy.exists()).then_some(()))).await
    };

    let begin = clock::now();
    let mut client = begin_slowly(node.address(), &file).await?;
    ensure!(copy.exists(), "the backup reads the copy");
    let second = refused(node.address(), &place.root().join("b.tar")).await?;
    ensure!(second.contains("backup-refused") && second.contains("another backup"), "{second}");
    client.kill()?;
    client.wait()?;
    // The first messages have no pause before them.
    let most = (clock::now() - begin).as_secs() + 4;
    ensure!(file.metadata()?.len() <= most << 20, "at most a megabyte a second");
    is_deleted().await?;

    let client = begin_slowly(node.address(), &file).await?;
    node.kill()?;
    let (is_complete, messages) = end(client).await?;
    ensure!(!is_complete && messages.contains("the backup is incomplete"), "{messages}");
    ensure!(copy.exists(), "a killed process deletes nothing");
    let node = place.start().run().await?;
    ensure!(!copy.exists(), "the next start deletes it");
    back_up(node.address(), &file).await?;
    is_deleted().await?;

    let client = begin_slowly(node.address(), &file).await?;
    node.stop().await?;
    let (is_complete, messages) = end(client).await?;
    ensure!(!is_complete && messages.contains("the node is shutting down"), "{messages}");
    ensure!(!copy.exists(), "a node that stops in order deletes it");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_keeps_the_newest_backups_and_the_node_shows_their_age() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    let age = async |address| anyhow::Ok(Scraped::of(address).await?.value("holdfast_backup_age_seconds"));
    ensure!(age(node.address()).await? == f64::INFINITY);
    let (folder, stdout) = (place.root().join("backups"), place.root().join("stdout"));
    let files = || {
        anyhow::Ok(std::fs::read_dir(&folder)?.map(|file| Ok(file?.path())).collect::<anyhow::Result<BTreeSet<_>>>()?)
    };
    let flags = ["--to", folder.to_str().context("a path is text")?, "--keep", "2"];
    let begin = clock::now();
    for expected in [1, 2, 2] {
        let (is_complete, messages) = end(start(node.address(), &stdout, &flags)?).await?;
        ensure!(is_complete && messages.is_empty() && files()?.len() == expected, "{messages} {:?}", files()?);
    }
    let kept = files()?;
    for file in &kept {
        ensure!(check(file).await?.0 && file.metadata()?.permissions().mode() & 0o777 == 0o600, "{file:?}");
    }

    acknowledged_keys::fill(&Client::grpc(node.address())?, 0..100, &[100_000]).await?;
    let slow = start(node.address(), &stdout, &[&flags[..], &["--max-speed", "1000000"]].concat())?;
    harness::until("the unfinished file", SERVING_DEADLINE, async || Ok((files()? != kept).then_some(()))).await?;
    node.kill()?;
    ensure!(!end(slow).await?.0 && files()? == kept, "a failed backup changes the folder: {:?}", files()?);

    let node = place.start().run().await?;
    let shown = age(node.address()).await?;
    ensure!(shown <= (clock::now() - begin).as_secs_f64() + 1.0, "after a restart the age is {shown}");
    node.stop().await
}

/// Every node is a follower of some partitions. It first catches up with their leaders, or refuses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_catches_up_before_a_backup() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let mut known = Vec::new();
        for node in 1..=3_u64 {
            let client = Client::grpc(cluster.addresses(node % 3 + 1)?.api)?;
            known.extend(acknowledged_keys::fill(&client, node * 200..(node + 1) * 200, SIZES).await?);
            back_up(cluster.addresses(node)?.api, &cluster.root().join(format!("{node}.tar"))).await?;
        }
        let audit = cluster.ctl(3, &["audit"]).await?;
        ensure!(audit.matches("(unauthenticated): backup all data of node").count() == 3, "{audit}");
        for other in [1, 2] {
            cluster.cut(3, other)?;
            cluster.cut(other, 3)?;
        }
        let behind = refused(cluster.addresses(3)?.api, &cluster.root().join("behind.tar")).await?;
        ensure!(behind.contains("partition"), "{behind}");
        cluster.repair_network()?;
        for node in 1..=3 {
            cluster.kill(node)?;
        }
        for node in [1, 2] {
            cluster.remove_member(node)?;
        }
        let (data_dir, file) = (cluster.data_dir(3), cluster.root().join("3.tar").display().to_string());
        std::fs::remove_dir_all(&data_dir)?;
        restore(&data_dir, &["--from", &file, "--gone", "1,2"]).await?;
        cluster.start(3)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        crate::restore::accept_loss(cluster.addresses(3)?.api).await?;
        acknowledged_keys::expect_all(cluster.addresses(3)?.api, &known).await
    })
    .await
}
