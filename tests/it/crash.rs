//! Kills `holdfast dev` with SIGKILL at random moments under load, and restarts it on its data.
//!
//! Every call of every client is recorded, and the checker verifies the whole history at the end. SIGKILL keeps the
//! page cache; `power` tests the loss of unsynced data.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::harness::{self, Node, TestFolder};
use crate::history::OnLapse;
use crate::rng::SeededRng;
use crate::soak;
use crate::workload::{Target, Workload};
use crate::workload_run::{check_history, request_every_key};

const WORKERS: u64 = 24;
/// How long a node runs before it is killed, in milliseconds.
const UP_MS: std::ops::Range<u64> = 100..900;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_where_lapsed_keys_are_granted_again() -> anyhow::Result<()> {
    kill_again_and_again(35, OnLapse::Regrant).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_where_lapsed_keys_are_held() -> anyhow::Result<()> {
    kill_again_and_again(25, OnLapse::Hold).await
}

/// RocksDB's exit handlers turn a clean stop into a crash if another thread drops the database meanwhile.
#[tokio::test]
async fn a_node_that_stops_runs_no_exit_handlers() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().wrapped_by(vec!["env".to_owned(), "LD_DEBUG=files".to_owned()]).run().await?;
    node.signal(rustix::process::Signal::TERM)?;
    ensure!(node.wait(harness::STOP_DEADLINE).await?.success());
    let output = node.output();
    ensure!(output.contains("calling init") && !output.contains("calling fini"), "{output}");
    Ok(())
}

/// `CRASH_KILLS` makes it longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_killed_hundreds_of_times() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    let kills = harness::number("CRASH_KILLS", 300)?;
    kill_again_and_again(kills, OnLapse::Regrant).await?;
    kill_again_and_again(kills, OnLapse::Hold).await
}

async fn kill_again_and_again(kills: u32, on_lapse: OnLapse) -> anyhow::Result<()> {
    let seed = harness::seed(20_251_124)?;
    let mut random = SeededRng::new(seed);
    let place = TestFolder::new()?;
    let start = place.start();
    let (target, seen) = watch::channel(Target::new());
    let (end, over) = watch::channel(false);
    let workload = Workload::new(seed, on_lapse, seen, over, false);
    let mut workers = JoinSet::new();
    for number in 0..WORKERS {
        workers.spawn(workload.worker(number).run());
    }
    for round in 0..u64::from(kills) {
        let mut node = start.run().await.with_context(|| format!("round {round} of SEED={seed}"))?;
        target.send(vec![(round, node.address())])?;
        sleep(Duration::from_millis(random.random_range(UP_MS))).await;
        kill(&mut node, &workload)?;
        target.send(Vec::new())?;
        node.check_no_panic()?;
    }
    let node = start.run().await?;
    end.send(true)?;
    target.send(vec![(u64::from(kills), node.address())])?;
    while let Some(ended) = workers.join_next().await {
        ended?;
    }
    request_every_key(&workload).await?;
    node.stop().await?;
    judge(&workload, seed)
}

fn kill(node: &mut Node, workload: &Workload) -> anyhow::Result<()> {
    if let Some(status) = node.exit_status()? {
        bail!("the node exited with {status}:\n{}", node.output());
    }
    node.kill()?;
    workload.record_process_end();
    Ok(())
}

/// Checks the whole history, and that enough happened for the result to count.
fn judge(workload: &Workload, seed: u64) -> anyhow::Result<()> {
    check_history(workload, seed)?.require(expected(workload.on_lapse()))
}

/// Outcomes that must occur in a run for its result to count.
fn expected(on_lapse: OnLapse) -> &'static [&'static str] {
    match on_lapse {
        OnLapse::Regrant => &[
            "granted",
            "granted again for the same nonce",
            "granted as a possible duplicate",
            "granted with a checkpoint",
            "replay",
            "mismatch",
            "in progress",
            "completed",
            "completed again",
            "completed late",
            "released",
            "extended",
            "checkpointed",
            "stale token",
            "no answer",
        ],
        OnLapse::Hold => &[
            "granted",
            "granted again for the same nonce",
            "replay",
            "outcome unknown",
            "claimed",
            "completed",
            "no answer",
        ],
    }
}
