//! Injects faults into one region, one at a time, and repairs them. A seed selects targets and durations.
//!
//! Most faults last longer than an election, and the region recovers before the next one, so each fault hits a region
//! that serves.

use std::time::Duration;

use anyhow::Context as _;
use rand::RngExt as _;
use tokio::time::sleep;

use crate::cluster::{Cluster, PARTITIONS, SERVING_DEADLINE};
use crate::rng::SeededRng;

/// Duration of pauses and network faults, in milliseconds: longer than an election, which begins after 1 to 2 s.
const FAULT_MS: std::ops::Range<u64> = 3_000..5_000;
/// Downtime of a killed node, in milliseconds: from shorter to longer than an election.
const DOWNTIME_MS: std::ops::Range<u64> = 0..3_500;
/// Time without faults between two of them, in milliseconds.
const QUIET_MS: std::ops::Range<u64> = 200..1_200;

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFault {
    /// SIGKILL of the leader of a partition, and a restart.
    KillLeader,
    /// SIGKILL of any node, and a restart.
    KillOne,
    /// SIGKILL of all nodes at once: only their files are left.
    KillAll,
    /// SIGSTOP of the leader of a partition. When it continues, it still believes that it leads.
    PauseLeader,
    /// SIGSTOP of any node.
    PauseOne,
    /// The leader of a partition is cut off from the others, in both directions.
    IsolateLeader,
    /// Any node is cut off from the others, in both directions.
    IsolateOne,
    /// The leader of a partition can send, but not receive.
    LeaderCannotReceive,
    /// The leader of a partition can receive, but not send.
    LeaderCannotSend,
    /// One direction between two nodes is cut.
    OneWay,
    /// The link between two nodes is cut; both reach the third.
    Bridge,
}

/// Selects and injects faults.
pub struct NodeNemesis {
    random: SeededRng,
}

impl NodeNemesis {
    pub fn new(seed: u64) -> Self {
        Self { random: SeededRng::new(seed ^ 0x6e65_6d65_7369_7321) }
    }

    /// Injects `count` faults, the given kinds in turn, and waits after each until the region serves.
    pub async fn inject_all(&mut self, cluster: &mut Cluster, kinds: &[NodeFault], count: u32) -> anyhow::Result<()> {
        for fault in kinds.iter().copied().cycle().take(count as usize) {
            self.wait_without_fault().await;
            self.inject(cluster, fault).await.with_context(|| format!("{fault:?}"))?;
            cluster.until_serving(SERVING_DEADLINE).await.with_context(|| format!("after {fault:?}"))?;
        }
        Ok(())
    }

    /// Waits for a while without a fault.
    pub async fn wait_without_fault(&mut self) {
        self.wait(QUIET_MS).await;
    }

    /// Injects one fault, and repairs it after its duration. The region may not serve yet when this returns.
    pub async fn inject(&mut self, cluster: &mut Cluster, fault: NodeFault) -> anyhow::Result<()> {
        match fault {
            NodeFault::KillLeader => {
                let leader = self.leader(cluster).await?;
                self.kill(cluster, &[leader]).await
            }
            NodeFault::KillOne => {
                let one = self.random_node(&cluster.nodes())?;
                self.kill(cluster, &[one]).await
            }
            NodeFault::KillAll => self.kill(cluster, &cluster.nodes()).await,
            NodeFault::PauseLeader => {
                let leader = self.leader(cluster).await?;
                self.pause(cluster, leader).await
            }
            NodeFault::PauseOne => {
                let one = self.random_node(&cluster.nodes())?;
                self.pause(cluster, one).await
            }
            NodeFault::IsolateLeader => {
                let leader = self.leader(cluster).await?;
                self.cut(cluster, |from, to| from == leader || to == leader).await
            }
            NodeFault::IsolateOne => {
                let one = self.random_node(&cluster.nodes())?;
                self.cut(cluster, |from, to| from == one || to == one).await
            }
            NodeFault::LeaderCannotReceive => {
                let leader = self.leader(cluster).await?;
                self.cut(cluster, |_, to| to == leader).await
            }
            NodeFault::LeaderCannotSend => {
                let leader = self.leader(cluster).await?;
                self.cut(cluster, |from, _| from == leader).await
            }
            NodeFault::OneWay => {
                let (one, other) = self.random_pair(cluster)?;
                self.cut(cluster, |from, to| (from, to) == (one, other)).await
            }
            NodeFault::Bridge => {
                let (one, other) = self.random_pair(cluster)?;
                self.cut(cluster, |from, to| (from, to) == (one, other) || (from, to) == (other, one)).await
            }
        }
    }

    async fn kill(&mut self, cluster: &mut Cluster, nodes: &[u64]) -> anyhow::Result<()> {
        for node in nodes {
            cluster.kill(*node)?;
        }
        self.wait(DOWNTIME_MS).await;
        for node in nodes {
            cluster.start(*node)?;
        }
        Ok(())
    }

    async fn pause(&mut self, cluster: &mut Cluster, node: u64) -> anyhow::Result<()> {
        cluster.pause(node)?;
        self.wait(FAULT_MS).await;
        cluster.resume(node)
    }

    async fn cut(&mut self, cluster: &mut Cluster, lost: impl Fn(u64, u64) -> bool) -> anyhow::Result<()> {
        let nodes = cluster.nodes();
        for from in &nodes {
            for to in nodes.iter().filter(|to| *to != from && lost(*from, **to)) {
                cluster.cut(*from, *to)?;
            }
        }
        self.wait(FAULT_MS).await;
        cluster.repair_network()
    }

    async fn wait(&mut self, ms: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random.random_range(ms))).await;
    }

    /// The leader of a random partition.
    async fn leader(&mut self, cluster: &Cluster) -> anyhow::Result<u64> {
        let partition = self.random.random_range(0..PARTITIONS);
        cluster.leader(partition).await
    }

    fn random_node(&mut self, nodes: &[u64]) -> anyhow::Result<u64> {
        nodes.get(self.random.random_range(0..nodes.len().max(1))).copied().context("the region has no node")
    }

    fn random_pair(&mut self, cluster: &Cluster) -> anyhow::Result<(u64, u64)> {
        let nodes = cluster.nodes();
        let one = self.random_node(&nodes)?;
        let others: Vec<u64> = nodes.into_iter().filter(|node| *node != one).collect();
        Ok((one, self.random_node(&others)?))
    }
}
