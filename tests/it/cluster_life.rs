//! Operations on a region under load: replacement of a node that lost its disk, membership changes while leaders die,
//! and one wrong clock.

use anyhow::{bail, ensure};
use holdfast_client::proto::v1 as api;

use crate::clock;
use crate::cluster::{self, Cluster, ClusterConfig, PARTITIONS, SERVING_DEADLINE};
use crate::harness;
use crate::history::OnLapse;
use crate::machine_faults;
use crate::members::{MemberRole, ctl_until_done, until_member};
use crate::node_nemesis::{NodeFault, NodeNemesis};
use crate::workload_run::RunningWorkload;

/// Starts node 3 on an empty directory. With its old node id it might vote a second time in the same term.
async fn expect_refusal_on_empty_disk(cluster: &Cluster) -> anyhow::Result<()> {
    std::fs::remove_dir_all(cluster.data_dir(3))?;
    std::fs::create_dir(cluster.data_dir(3))?;
    let refused = match cluster.start_command(3)?.try_run().await? {
        Ok(_) => bail!("a node that lost its disk was accepted under its old number"),
        Err(refused) => refused,
    };
    ensure!(refused.status.is_some_and(|status| !status.success()), "{:?}: {}", refused.status, refused.output);
    for word in ["node 3", "--join", "replace 3"] {
        ensure!(refused.output.contains(word), "the output lacks {word:?}: {}", refused.output);
    }
    Ok(())
}

/// The members keep calling the lost node, and in a few of a hundred starts their call arrives before its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_start_on_an_empty_disk_says_how_to_replace_the_node() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        cluster.kill(3)?;
        for _ in 0..100 {
            expect_refusal_on_empty_disk(cluster).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_lost_its_disk_is_replaced_under_load() -> anyhow::Result<()> {
    let seed = harness::seed(67)?;
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        NodeNemesis::new(seed).wait_without_fault().await;
        cluster.kill(3)?;
        expect_refusal_on_empty_disk(cluster).await?;

        cluster.add(4)?;
        cluster.start(4)?;
        until_member(cluster, 1, 4, MemberRole::Learner).await?;
        ctl_until_done(cluster, &["members", "replace", "3", "--with", "4"]).await?;
        cluster.remove_member(3)?;
        for observer in [1, 2, 4] {
            until_member(cluster, observer, 4, MemberRole::Voter).await?;
            until_member(cluster, observer, 3, MemberRole::Removed).await?;
        }
        cluster.until_serving(SERVING_DEADLINE).await?;
        // The new voter counts: with it, and without one of the others, there is a majority.
        cluster.kill(1)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        NodeNemesis::new(seed).wait_without_fault().await;
        cluster.start(1)?;
        work.check(cluster, seed).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_wiped_volume_rejoins_under_load() -> anyhow::Result<()> {
    let seed = harness::seed(69)?;
    cluster::with_cluster(ClusterConfig::default().flag("--on-lost-disk", "rejoin"), async |cluster| {
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        let mut nemesis = NodeNemesis::new(seed);
        for number in [1_003, 2_003] {
            nemesis.wait_without_fault().await;
            cluster.kill(3)?;
            std::fs::remove_dir_all(cluster.data_dir(3))?;
            std::fs::create_dir(cluster.data_dir(3))?;
            cluster.start(3)?;
            for observer in [1, 2] {
                until_member(cluster, observer, number, MemberRole::Voter).await?;
                until_member(cluster, observer, number - 1_000, MemberRole::Removed).await?;
            }
        }
        until_member(cluster, 1, 3, MemberRole::Removed).await?;
        // The new directory starts with the same settings.
        cluster.terminate(3).await?;
        cluster.start(3)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        // The new voter counts: with it, and without one of the others, there is a majority.
        cluster.kill(1)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        nemesis.wait_without_fault().await;
        cluster.start(1)?;
        work.check(cluster, seed).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_change_while_leaders_die() -> anyhow::Result<()> {
    let seed = harness::seed(71)?;
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        let mut nemesis = NodeNemesis::new(seed);
        cluster.add(4)?;
        cluster.start(4)?;
        nemesis.inject(cluster, NodeFault::KillLeader).await?;
        until_member(cluster, 2, 4, MemberRole::Learner).await?;
        ctl_until_done(cluster, &["members", "promote", "4"]).await?;
        nemesis.inject(cluster, NodeFault::KillLeader).await?;
        cluster.until_serving(SERVING_DEADLINE).await?;

        ctl_until_done(cluster, &["members", "remove", "1"]).await?;
        for observer in [2, 3, 4] {
            until_member(cluster, observer, 1, MemberRole::Removed).await?;
        }
        cluster.kill(1)?;
        cluster.remove_member(1)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        for node in cluster.nodes() {
            until_member(cluster, node, 4, MemberRole::Voter).await?;
        }
        nemesis.inject_all(cluster, &[NodeFault::KillLeader, NodeFault::KillOne], 2).await?;
        work.check(cluster, seed).await?;
        Ok(())
    })
    .await
}

/// How far one clock is ahead, in minutes: less than the hour from which an operator has to accept the jump.
const AHEAD_MIN: u64 = 50;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_clock_that_is_far_ahead_moves_no_log_time() -> anyhow::Result<()> {
    if !machine_faults::available(&[machine_faults::Requirement::Faketime])? {
        return Ok(());
    }
    let seed = harness::seed(73)?;
    let ahead = format!("+{AHEAD_MIN}m");
    let wrapper = machine_faults::faketime(&ahead)?;
    cluster::with_cluster(ClusterConfig::default().under(2, wrapper), async |cluster| {
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        // The node leads every partition, so its clock is in the log entries.
        for partition in 0..PARTITIONS {
            let partition = partition.to_string();
            ctl_until_done(cluster, &["transfer", "--partition", &partition, "--to", "2"]).await?;
        }
        cluster.until_serving(SERVING_DEADLINE).await?;
        NodeNemesis::new(seed).wait_without_fault().await;
        let own = |groups: &[api::GroupStatus]| groups.iter().filter(|group| group.role == "leader").count();
        let led = own(&cluster.groups(2).await?);
        ensure!(led == usize::from(PARTITIONS), "node 2 leads {led} partitions");
        harness::until("log time moves on", SERVING_DEADLINE, async || {
            let now = clock::wall_unix_ms();
            let mut moved = true;
            for node in cluster.nodes() {
                for group in cluster.groups(node).await? {
                    let ahead_ms = group.log_time_unix_ms.saturating_sub(now);
                    ensure!(ahead_ms < 5_000, "log time is {ahead_ms} ms ahead: {group:?}");
                    moved &= group.log_time_unix_ms + 30_000 > now;
                }
            }
            Ok(moved.then_some(()))
        })
        .await?;
        work.check(cluster, seed).await?;
        Ok(())
    })
    .await
}
