//! Queries to the nodes of a cluster, and functions that wait until the nodes report a certain state.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{Cluster, PARTITIONS, SERVING_DEADLINE};
use crate::client;
use crate::clock;
use crate::harness;
use crate::http;

/// Timeout of one query. A paused node does not respond.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Nodes may take this share of the cluster's age to apply their logs again. They need about a tenth of the processor time
/// that they have used since their last flush, and the load of a run can keep all cores of the machine busy.
const RECOVERY_SHARE: f64 = 0.2;

impl Cluster {
    /// Waits until every running node has applied its log, or has had the time for that. After a kill this time grows
    /// with the log, so a fixed deadline would fail long runs on slow machines.
    ///
    /// # Errors
    /// If a node has ended unexpectedly.
    pub async fn allow_for_recovery(&mut self) -> anyhow::Result<()> {
        let end = clock::now() + clock::now().saturating_sub(self.created_at).mul_f64(RECOVERY_SHARE);
        for node in self.running() {
            while clock::now() < end && self.is_starting(node).await? {
                self.check_running(node)?;
                sleep(Duration::from_millis(20)).await;
            }
        }
        Ok(())
    }

    /// Whether a node refuses connections of clients, as it does until it has applied its log.
    async fn is_starting(&self, node: u64) -> anyhow::Result<bool> {
        let connected = timeout(QUERY_TIMEOUT, TcpStream::connect(self.addresses(node)?.api)).await;
        Ok(matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused))
    }

    /// Waits until every running node is healthy, and the nodes of each region agree on a running leader for every
    /// partition. The deadline begins after the [recovery](Self::allow_for_recovery).
    pub async fn until_serving(&mut self, deadline: Duration) -> anyhow::Result<()> {
        self.allow_for_recovery().await?;
        let end = clock::now() + deadline;
        loop {
            for node in self.nodes() {
                self.check_running(node)?;
            }
            let Err(why) = self.check_serving().await else { return Ok(()) };
            ensure!(clock::now() < end, "the regions do not serve within {deadline:?}: {why:#}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Checks once whether the regions serve. The error is the reason why not.
    async fn check_serving(&self) -> anyhow::Result<()> {
        let awake = self.running();
        let mut leaders = BTreeMap::new();
        for node in &awake {
            let address = self.addresses(*node)?.api;
            let health = timeout(QUERY_TIMEOUT, http::get(address, "/healthz"))
                .await
                .with_context(|| format!("node {node} does not respond"))?
                .with_context(|| format!("node {node} is unreachable"))?;
            ensure!(health.status == 200, "node {node} is not healthy: {}", String::from_utf8_lossy(&health.body));
            let known = self.topology(*node).await.with_context(|| format!("node {node}"))?.leaders;
            ensure!(known.len() == usize::from(PARTITIONS), "node {node} reports leaders {known:?}");
            // A node that lost its disk returns under its number plus a multiple of 1,000.
            let is_awake = |leader: &u64| awake.iter().any(|node| node % 1_000 == leader % 1_000);
            ensure!(known.iter().all(is_awake), "node {node} reports leaders {known:?}");
            let same = leaders.entry(self.region_of(*node)).or_insert_with(|| known.clone());
            ensure!(*same == known, "node {node} reports leaders {known:?}, another node {same:?}");
        }
        Ok(())
    }

    /// The nodes and leaders, according to one node.
    pub async fn topology(&self, node: u64) -> anyhow::Result<api::TopologyResponse> {
        let mut client = ReservationsClient::new(client::channel(self.addresses(node)?.api)?);
        let answer = timeout(QUERY_TIMEOUT, client.topology(api::TopologyRequest {})).await;
        Ok(answer.with_context(|| format!("node {node} does not respond"))??.into_inner())
    }

    /// The members, according to one node.
    pub async fn members(&self, node: u64) -> anyhow::Result<Vec<api::Member>> {
        let mut admin = client::admin(self.addresses(node)?.api)?;
        let answer = timeout(QUERY_TIMEOUT, admin.members(api::MembersRequest {})).await;
        Ok(answer.with_context(|| format!("node {node} does not respond"))??.into_inner().members)
    }

    /// The Raft groups of a node.
    pub async fn groups(&self, node: u64) -> anyhow::Result<Vec<api::GroupStatus>> {
        let mut admin = client::admin(self.addresses(node)?.api)?;
        let answer = timeout(QUERY_TIMEOUT, admin.status(api::StatusRequest::default())).await;
        Ok(answer.with_context(|| format!("node {node} does not respond"))??.into_inner().groups)
    }

    /// Waits until a running node names a running leader of the partition, and returns the leader.
    pub async fn leader(&self, partition: u16) -> anyhow::Result<u64> {
        harness::until("a leader", SERVING_DEADLINE, async || {
            for node in self.running() {
                let Ok(topology) = self.topology(node).await else { continue };
                if let Some(leader) = topology.leaders.get(usize::from(partition))
                    && self.running().contains(leader)
                {
                    return Ok(Some(*leader));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Waits until every running node has applied what any node of its region had applied when this was called.
    pub async fn until_caught_up(&self) -> anyhow::Result<()> {
        let mut applied: BTreeMap<(&str, u32), u64> = BTreeMap::new();
        for node in self.running() {
            for group in self.groups(node).await? {
                let most = applied.entry((self.region_of(node), group.partition)).or_default();
                *most = group.applied_index.max(*most);
            }
        }
        harness::until("every node catches up", SERVING_DEADLINE, async || {
            for node in self.running() {
                let Ok(groups) = self.groups(node).await else { return Ok(None) };
                let region = self.region_of(node);
                let behind =
                    groups.iter().any(|group| applied.get(&(region, group.partition)) > Some(&group.applied_index));
                if behind {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })
        .await
    }

    /// Waits until all running nodes agree on the epoch of each home, and all regions have replicated their changes,
    /// those of `local` keys included. Ended epochs have to be settled or declared lost.
    ///
    /// # Errors
    /// If it takes too long: keys are still in doubt.
    pub async fn until_replicated(&self) -> anyhow::Result<()> {
        let is_open = |home: &api::HomeStatus| home.unshipped > 0 || home.ended.iter().any(|ended| !ended.lost);
        let is_pending = |line: &str| line.starts_with("holdfast_unshipped_local_changes{") && !line.ends_with(" 0");
        harness::until("all regions have replicated their changes", SERVING_DEADLINE, async || {
            let mut epochs_of_nodes = BTreeSet::new();
            for node in self.running() {
                let mut admin = client::admin(self.addresses(node)?.api)?;
                let response = timeout(QUERY_TIMEOUT, admin.homes(api::HomesRequest {})).await;
                let Ok(Ok(answer)) = response else { return Ok(None) };
                let homes = answer.into_inner().homes;
                if homes.len() < self.homes || homes.iter().any(is_open) {
                    return Ok(None);
                }
                let page = timeout(QUERY_TIMEOUT, http::get(self.addresses(node)?.api, "/metrics")).await;
                let Ok(Ok(page)) = page else { return Ok(None) };
                if String::from_utf8_lossy(&page.body).lines().any(is_pending) {
                    return Ok(None);
                }
                let epochs = homes.into_iter().map(|home| (home.home, home.partition, home.epoch));
                epochs_of_nodes.insert(epochs.collect::<BTreeSet<_>>());
            }
            Ok((epochs_of_nodes.len() == 1).then_some(()))
        })
        .await
    }

    /// Waits until the unreplicated tails of all regions that were declared lost have been merged.
    pub async fn until_tails_are_merged(&self) -> anyhow::Result<()> {
        harness::until("the tails of lost regions are merged", SERVING_DEADLINE, async || {
            for node in self.running() {
                let mut admin = client::admin(self.addresses(node)?.api)?;
                let response = timeout(QUERY_TIMEOUT, admin.homes(api::HomesRequest {})).await;
                let Ok(Ok(answer)) = response else { return Ok(None) };
                if answer.into_inner().homes.iter().any(|home| home.ended.iter().any(|ended| ended.lost)) {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })
        .await
    }

    /// The open conflicts, according to a node. Empty if there is one region.
    pub async fn conflicts(&self, node: u64) -> anyhow::Result<Vec<api::Conflict>> {
        client::open_conflicts(self.addresses(node)?.api, PARTITIONS).await
    }

    /// The response of each running node to a GET request.
    pub async fn responses_of_nodes(&self, path: &str) -> String {
        let mut text = String::new();
        for node in self.running() {
            let Ok(spot) = self.addresses(node) else { continue };
            let answer = match timeout(QUERY_TIMEOUT, http::get(spot.api, path)).await {
                Ok(Ok(answer)) => String::from_utf8_lossy(&answer.body).into_owned(),
                Ok(Err(error)) => format!("{error:#}"),
                Err(late) => late.to_string(),
            };
            text += &format!("--- node {node}, GET {path}: {answer}\n");
        }
        text
    }
}
