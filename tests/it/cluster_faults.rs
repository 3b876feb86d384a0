//! Three real nodes under concurrent load while they are killed, paused or disconnected one after another: nothing
//! acknowledged is lost, no key is granted twice, every replay is the same byte for byte, and no definite refusal takes
//! effect.
//!
//! Each fault comes once here, with real signals and connections; `sim::nodes` has more of them.
//! `SEED` repeats a run as far as the machine permits; `CLUSTER_ROUNDS` makes it longer.

use std::path::Path;
use std::process::Command;

use anyhow::{bail, ensure};

use crate::cluster::{self, ClusterConfig};
use crate::harness;
use crate::history::OnLapse;
use crate::netns;
use crate::node_nemesis::{NodeFault, NodeNemesis};
use crate::soak;
use crate::workload_run::RunningWorkload;

/// Outcomes that must occur in a run for its result to count.
const EXPECTED: &[&str] = &["granted", "replay", "mismatch", "in progress", "completed", "released", "no answer"];

/// Outcomes that only clients see whose response was lost.
const RESENT: &[&str] = &["granted again for the same nonce", "completed again"];

/// Runs clients during faults, and checks the history.
async fn survives(faults: &[NodeFault], rounds: u32, on_lapse: OnLapse, seed: u64) -> anyhow::Result<()> {
    let seed = harness::seed(seed)?;
    let rounds = harness::number("CLUSTER_ROUNDS", rounds)?;
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let work = RunningWorkload::start(cluster, on_lapse, seed);
        NodeNemesis::new(seed).inject_all(cluster, faults, rounds).await?;
        let kinds = work.check(cluster, seed).await?;
        kinds.require(EXPECTED)?;
        // If all nodes were down for seconds, hardly any client repeats a call in time.
        if !faults.contains(&NodeFault::KillAll) {
            let resent: usize = RESENT.iter().map(|kind| kinds.count(kind)).sum();
            ensure!(resent > 0, "no resend returned an earlier result: {kinds:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_killed_and_paused() -> anyhow::Result<()> {
    survives(&[NodeFault::KillLeader, NodeFault::PauseLeader, NodeFault::KillAll], 3, OnLapse::Hold, 41).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_cut_off_from_each_other() -> anyhow::Result<()> {
    if !netns::available()? {
        return Ok(());
    }
    survives(
        &[NodeFault::IsolateLeader, NodeFault::LeaderCannotReceive, NodeFault::LeaderCannotSend],
        3,
        OnLapse::Regrant,
        43,
    )
    .await
}

/// The planted bug: a majority of disks that lose acknowledged writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_that_lose_synced_writes_are_detected() -> anyhow::Result<()> {
    let seed = harness::seed(45)?;
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let mut work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        let mut nemesis = NodeNemesis::new(seed);
        nemesis.wait_without_fault().await;
        for node in cluster.nodes() {
            cluster.kill(node)?;
        }
        for node in [2, 3] {
            copy(&cluster.data_dir(node), &cluster.data_dir(node).with_extension("before"))?;
        }
        for node in cluster.nodes() {
            cluster.start(node)?;
        }
        cluster.until_serving(cluster::SERVING_DEADLINE).await?;
        nemesis.wait_without_fault().await;
        for node in cluster.nodes() {
            cluster.kill(node)?;
        }
        cluster.remove_member(1)?;
        for node in cluster.nodes() {
            std::fs::remove_dir_all(cluster.data_dir(node))?;
            copy(&cluster.data_dir(node).with_extension("before"), &cluster.data_dir(node))?;
            cluster.start(node)?;
        }
        cluster.until_serving(cluster::SERVING_DEADLINE).await?;
        work.stop().await?;
        match work.check(cluster, seed).await {
            Err(error) if format!("{error:#}").contains("broken promises") => Ok(()),
            other => bail!("what was forgotten was not missed: {other:?}"),
        }
    })
    .await
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let done = Command::new("cp").arg("-a").arg(from).arg(to).status()?;
    ensure!(done.success(), "cannot copy {}", from.display());
    Ok(())
}

const ALL_FAULTS: &[NodeFault] = &[
    NodeFault::KillLeader,
    NodeFault::LeaderCannotReceive,
    NodeFault::PauseLeader,
    NodeFault::KillAll,
    NodeFault::IsolateLeader,
    NodeFault::KillOne,
    NodeFault::LeaderCannotSend,
    NodeFault::OneWay,
    NodeFault::PauseOne,
    NodeFault::Bridge,
    NodeFault::IsolateOne,
];

/// Runs for hours if `CLUSTER_ROUNDS` is large enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_cluster_survives_everything() -> anyhow::Result<()> {
    if soak::out().is_none() || !netns::available()? {
        return Ok(());
    }
    survives(ALL_FAULTS, 220, OnLapse::Regrant, 47).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_cluster_survives_everything_where_lapsed_keys_are_held() -> anyhow::Result<()> {
    if soak::out().is_none() || !netns::available()? {
        return Ok(());
    }
    survives(ALL_FAULTS, 110, OnLapse::Hold, 53).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_cluster_leaders_are_killed_hundreds_of_times() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    survives(&[NodeFault::KillLeader], 300, OnLapse::Regrant, 59).await
}
