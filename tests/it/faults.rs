//! Disks that are slow, fail or are full. The store may become slower or stop, but it keeps what it acknowledged, and a
//! message says why it stopped and what to do.

use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use holdfast_client::proto::v1::ReserveRequest;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::acknowledged_keys;
use crate::backup;
use crate::call_error::CallError;
use crate::checker;
use crate::client::Client;
use crate::clock;
use crate::harness::{self, Node, NodeCommand, TestFolder};
use crate::history::{History, OnLapse, OperationOutcome, Recorded};
use crate::http;
use crate::machine_faults::{Requirement, Strace, SyncFault, Tmpfs, available};
use crate::workload::{Target, Workload};
use crate::workload_run::request_every_key;

const WORKERS: u64 = 8;
/// Partitions of `holdfast dev`.
const PARTITIONS: u32 = 4;
const MIB: u64 = 1024 * 1024;

/// Clients that put load on one node.
struct RunningWorkload {
    workload: Arc<Workload>,
    workers: JoinSet<()>,
    target: watch::Sender<Target>,
    end: watch::Sender<bool>,
}

impl RunningWorkload {
    fn on(node: &Node, seed: u64) -> Self {
        let (target, seen) = watch::channel(vec![(0, node.address())]);
        let (end, over) = watch::channel(false);
        let workload = Workload::new(seed, OnLapse::Regrant, seen, over, false);
        let mut workers = JoinSet::new();
        for number in 0..WORKERS {
            workers.spawn(workload.worker(number).run());
        }
        Self { workload, workers, target, end }
    }

    /// Stops the clients, kills and restarts the node, and checks the history and the current answers.
    async fn check_after_a_kill(mut self, mut node: Node, start: &NodeCommand) -> anyhow::Result<History> {
        self.end.send(true)?;
        if node.exit_status()?.is_none() {
            node.kill()?;
        }
        self.workload.record_process_end();
        let node = start.run().await?;
        self.target.send(vec![(1, node.address())])?;
        while let Some(ended) = self.workers.join_next().await {
            ended?;
        }
        request_every_key(&self.workload).await?;
        node.stop().await?;
        let surprises = self.workload.unexpected_failures();
        ensure!(surprises.is_empty(), "unexpected failures: {surprises:#?}");
        let history = self.workload.take_history();
        if let Some(first) = checker::check(&history, OnLapse::Regrant).first() {
            bail!("a broken promise: {first}");
        }
        Ok(history)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_syncs_delay_responses_and_lose_nothing() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let delay = Duration::from_millis(50);
    let place = TestFolder::new()?;
    let start = place.start();
    let node = start.run().await?;
    let work = RunningWorkload::on(&node, harness::seed(1)?);
    let strace = Strace::attach(node.pid(), SyncFault::Delayed(delay), place.root()).await?;
    let from_ns = clock::now_ns();
    sleep(Duration::from_secs(6)).await;
    let until_ns = clock::now_ns();
    strace.detach()?;
    let history = work.check_after_a_kill(node, &start).await?;

    let mut waits_ms: Vec<u64> = history
        .ops
        .iter()
        .filter(|op| op.invoked_ns > from_ns && op.returned_ns < until_ns && is_written(&op.answer))
        .map(|op| (op.returned_ns - op.invoked_ns) / 1_000_000)
        .collect();
    waits_ms.sort_unstable();
    let (count, least) = (waits_ms.len(), waits_ms.first().copied().unwrap_or_default());
    let p99 = waits_ms.get(count * 99 / 100).copied().unwrap_or_default();
    harness::report(&format!("{count} writes acknowledged, least {least} ms, p99 {p99} ms"));
    ensure!(count > 100, "only {count} writes were acknowledged in 6 s");
    let delay_ms = u64::try_from(delay.as_millis())?;
    ensure!(
        least >= delay_ms,
        "a write was acknowledged after {least} ms, before a sync of {delay_ms} ms can have ended"
    );
    ensure!(
        p99 < 40 * delay_ms,
        "p99 is {p99} ms with syncs of {delay_ms} ms: writes wait for more than their own syncs"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replays_that_wait_for_the_disk_do_not_stop_another_tenant() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let start = place.start();
    let node = start.run().await?;
    let kept = acknowledged_keys::fill(&Client::grpc(node.address())?, 0..300, &[4_000]).await?;
    node.stop().await?;
    let node = start.run().await?;
    let client = Client::grpc(node.address())?;
    let grant_to_other = async |numbers: std::ops::Range<u64>| {
        for number in numbers {
            let call = ReserveRequest { tenant: "other".to_owned(), ..acknowledged_keys::reserve(number, 1) };
            let outcome = client.reserve(call).await.map(|response| response.outcome);
            ensure!(matches!(outcome, Ok(Some(Outcome::Granted(_)))), "{outcome:?}");
        }
        Ok(())
    };
    // These bring the filters of all partitions into the cache, so that new keys need no disk.
    grant_to_other(0..20).await?;
    let strace = Strace::delay_reads(node.pid(), Duration::from_secs(600), place.root()).await?;
    let mut replays =
        FuturesUnordered::from_iter((0..300).map(|number| client.reserve(acknowledged_keys::reserve(number, 1))));
    let first = format!("{:?}", replays.next().await);
    ensure!(first.contains("overloaded"), "{first}");
    grant_to_other(20..30).await?;
    drop(replays);
    strace.detach()?;
    acknowledged_keys::expect_all(node.address(), &kept).await?;
    node.stop().await
}

/// Whether the answer requires a write that is synced before.
fn is_written(answer: &OperationOutcome) -> bool {
    match answer {
        OperationOutcome::Granted { repeated, .. } => !repeated,
        OperationOutcome::Completed(recorded) => match recorded {
            Recorded::Answer | Recorded::Late => true,
            Recorded::Repeated => false,
        },
        OperationOutcome::Released | OperationOutcome::Extended | OperationOutcome::Checkpointed => true,
        OperationOutcome::Replay(_)
        | OperationOutcome::Mismatch
        | OperationOutcome::InProgress
        | OperationOutcome::OutcomeUnknown
        | OperationOutcome::NotClaimable
        | OperationOutcome::StaleToken
        | OperationOutcome::Refused
        | OperationOutcome::Unknown => false,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_node_with_an_error() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let start = place.start();
    let mut node = start.run().await?;
    let work = RunningWorkload::on(&node, harness::seed(2)?);
    sleep(Duration::from_millis(1_500)).await;
    let strace = Strace::attach(node.pid(), SyncFault::Fails, place.root()).await?;
    let failing_from_ns = clock::now_ns();
    expect_stop_with_error(&mut node, &["disk", "EIO", "Input/output"]).await?;
    // All partitions write to one log, and each checks it a few times a second.
    stopped_in_all(&mut node).await?;
    let loud_from_ns = clock::now_ns();
    sleep(Duration::from_millis(500)).await;
    strace.detach()?;
    // The disk works again, but the node still answers nothing, because the result of the failed write is unknown.
    sleep(Duration::from_millis(500)).await;
    node.check_no_panic()?;
    let over_ns = clock::now_ns();
    let history = work.check_after_a_kill(node, &start).await?;

    let before = history.ops.iter().filter(|op| op.returned_ns < failing_from_ns && is_written(&op.answer)).count();
    ensure!(before > 50, "only {before} writes were acknowledged before the failure");
    for op in history.ops.iter().filter(|op| op.invoked_ns > failing_from_ns && op.invoked_ns < over_ns) {
        ensure!(!is_written(&op.answer), "acknowledged though no sync succeeded: {op:?}");
        let answered = !matches!(op.answer, OperationOutcome::Unknown | OperationOutcome::Refused);
        ensure!(op.invoked_ns < loud_from_ns || !answered, "answered after the node had stopped: {op:?}");
    }
    Ok(())
}

/// Waits until the node reports over every interface that it does not serve, or has exited with a message.
async fn expect_stop_with_error(node: &mut Node, names: &[&str]) -> anyhow::Result<()> {
    let address = node.address();
    let clients = Client::both(address)?;
    for client in &clients {
        // Writes something, so that the node notices the failure.
        drop(acknowledged_keys::grant(client, 900_000).await);
    }
    let deadline = clock::now() + Duration::from_secs(20);
    loop {
        if let Some(status) = node.exit_status()? {
            ensure!(!status.success(), "the node ended with {status} though its disk failed");
            return check_error_text(&node.output(), names);
        }
        match http::get(address, "/healthz").await {
            Ok(health) if health.status == 503 => break,
            _ if clock::now() > deadline => bail!("the node still reports that it is healthy:\n{}", node.output()),
            _ => sleep(Duration::from_millis(20)).await,
        }
    }
    for (number, client) in (900_001..).zip(&clients) {
        match acknowledged_keys::grant(client, number).await? {
            // A partition that has not written since may only know that the disk is nearly full.
            Err(failure) if failure.is_unavailable() || failure.code == "disk-low" => {
                check_error_text(&failure.text, names)?;
            }
            // It may exit between the answer of /healthz and this one.
            Err(failure) if failure.code.is_empty() => {
                let status = node.wait(harness::STOP_DEADLINE).await?;
                ensure!(!status.success(), "the node ended with {status} though its disk failed");
                check_error_text(&node.output(), names)?;
            }
            other => bail!("not refused over {} as unavailable: {other:?}", client.name()),
        }
    }
    Ok(())
}

/// Waits until the node reports that every partition has stopped, or has exited.
async fn stopped_in_all(node: &mut Node) -> anyhow::Result<()> {
    let deadline = clock::now() + Duration::from_secs(20);
    loop {
        if node.exit_status()?.is_some() {
            return Ok(());
        }
        let output = match http::get(node.address(), "/healthz").await {
            Ok(health) => String::from_utf8_lossy(&health.body).into_owned(),
            Err(error) => error.to_string(),
        };
        if (0..PARTITIONS).all(|partition| output.contains(&format!("partition {partition}: stopped"))) {
            return Ok(());
        }
        ensure!(clock::now() < deadline, "some partitions have not stopped:\n{output}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Checks that a message names the problem and a remedy.
pub(crate) fn check_error_text(text: &str, names: &[&str]) -> anyhow::Result<()> {
    let lower = text.to_lowercase();
    let names_it = names.iter().any(|name| lower.contains(&name.to_lowercase()));
    let remedies = ["restart", "restore", "replace", "free some space", "free space", "check ", "stop it"];
    let helps = remedies.iter().any(|remedy| lower.contains(remedy));
    ensure!(names_it && helps, "this names none of {names:?}, or no remedy:\n{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_grants_early_and_keeps_what_was_acknowledged() -> anyhow::Result<()> {
    if !available(&[Requirement::Mount])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let disk = Tmpfs::mount(place.data(), 640 * MIB)?;
    let start = NodeCommand::new(&place.data().join("node")).logs_in(place.root());
    let mut node = start.run().await?;
    let clients = Client::both(node.address())?;
    let [grpc, _] = &clients;
    let done = acknowledged_keys::fill(grpc, 0..200, &[0, 300, 16 * 1024, 256 * 1024]).await?;
    let mut granted = acknowledged_keys::leave_in_progress(grpc, 1_000..1_300).await?;

    disk.leave_free(100 * MIB)?;
    for (number, client) in (2_000..).step_by(1_000).zip(&clients) {
        grants_are_refused(client, number).await?;
    }
    let health = http::get(node.address(), "/healthz").await?;
    ensure!(health.status == 200, "a nearly full disk does not make a node unhealthy: {health:?}");
    acknowledged_keys::expect_all(node.address(), &done).await?;
    let (now, later) = granted.split_at_mut(20);
    for (kept, client) in now.iter_mut().zip(clients.iter().cycle()) {
        let completed = acknowledged_keys::complete(client, kept, 64 * 1024).await?;
        ensure!(completed.is_ok(), "a completion was refused while there was room: {completed:?}");
    }

    disk.leave_free(0)?;
    let mut last = None;
    for kept in later.iter_mut() {
        if let Err(failure) = acknowledged_keys::complete(grpc, kept, 256 * 1024).await? {
            last = Some(failure);
            break;
        }
    }
    let Some(failure) = last else { bail!("{} completions of 256 KiB went onto a full disk", later.len()) };
    harness::report(&format!("the full disk: {failure:?}"));
    expect_stop_with_error(&mut node, &["space", "disk"]).await?;
    node.check_no_panic()?;
    // The key whose completion failed is indefinite: the completion may be recorded.
    let unsure = granted.iter().position(|kept| kept.number() >= 1_020 && kept.completed.is_none());
    if let Some(unsure) = unsure {
        granted.remove(unsure);
    }

    drop(node);
    disk.leave_free(400 * MIB)?;
    let node = start.run().await?;
    acknowledged_keys::expect_all(node.address(), &done).await?;
    acknowledged_keys::expect_all(node.address(), &granted).await?;
    let client = Client::grpc(node.address())?;
    ensure!(acknowledged_keys::grant(&client, 5_000).await?.is_ok(), "there is room again, and a grant is refused");
    node.stop().await
}

#[test]
fn a_disk_is_filled_while_another_file_grows() -> anyhow::Result<()> {
    if !available(&[Requirement::Mount])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let disk = Tmpfs::mount(place.data(), 256 * MIB)?;
    let mut log = File::create(place.data().join("log"))?;
    std::thread::scope(|scope| {
        let filling = scope.spawn(|| disk.leave_free(0));
        while !filling.is_finished() && log.write_all(&[1; 64]).is_ok() {}
        filling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    ensure!(disk.free()? == 0, "{} bytes are free", disk.free()?);
    disk.leave_free(MIB)?;
    ensure!(disk.free()? == MIB, "{} bytes are free", disk.free()?);
    Ok(())
}

/// Waits until new grants are refused for lack of disk space, with all details that a client needs.
async fn grants_are_refused(client: &Client, from: u64) -> anyhow::Result<()> {
    let mut number = from;
    let deadline = clock::now() + Duration::from_secs(20);
    let failure: CallError = loop {
        number += 1;
        match acknowledged_keys::grant(client, number).await? {
            Err(failure) => break failure,
            Ok(_) if clock::now() > deadline => bail!("grants are still made with 100 MiB free"),
            Ok(_) => sleep(Duration::from_millis(20)).await,
        }
    };
    ensure!(failure.code == "disk-low", "refused over {} as {failure:?}", client.name());
    ensure!(failure.definite && failure.retry_after, "not definite, or without a time to retry: {failure:?}");
    check_error_text(&failure.text, &["disk"])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_waits_until_a_slow_disk_has_deleted_the_copy_of_a_backup() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let slow_deletes = "strace -D -f --seccomp-bpf -o /dev/null -e trace=unlinkat -e inject=unlinkat:delay_exit=150000";
    let node = place.start().wrapped_by(slow_deletes.split(' ').map(str::to_owned).collect()).run().await?;
    acknowledged_keys::fill(&Client::grpc(node.address())?, 0..300, &[100_000]).await?;
    let client = backup::begin_slowly(node.address(), &place.root().join("a.tar")).await?;
    let copy = place.data().join("snapshots/out/backup");
    ensure!(copy.exists(), "the backup reads the copy");
    node.stop().await?;
    ensure!(!copy.exists(), "the process ended before it had deleted the copy");
    let (is_complete, messages) = backup::end(client).await?;
    ensure!(!is_complete && messages.contains("the node is shutting down"), "{messages}");
    Ok(())
}
