//! Asks all nodes for their reports every five seconds, side by side. There is one sampler on a node, however many
//! browsers look at it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::proto::v1;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, timeout};

use super::history::{Client, History, SAMPLE_MS};
use crate::base::ids::RecordKey;
use crate::base::peer_proto::v1::{Node, NodeReport};
use crate::base::{clock, limits, platform};
use crate::region::Region;
use crate::region::admin::verdicts::ContradictedKeys;
use crate::reports::health::Judgement;
use crate::router::cluster::Cluster;
use crate::serving::api::grpc::Services;
use crate::serving::api::node_report::own_report;
use crate::serving::api::{conflicts, encode};

/// How long another node may take for its report.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the cluster at one moment.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pub(super) at_unix_ms: u64,
    /// The nodes of all regions, by number.
    pub(super) nodes: Vec<SampledNode>,
    /// The busiest clients, summed over the nodes that answered.
    pub(super) clients: Arc<[Client]>,
    /// When their counts were read: up to a minute earlier, if no page was made meanwhile.
    pub(super) clients_at_unix_ms: u64,
    /// Whether the cluster has a single region, so that it needs backups.
    pub(super) needs_backups: bool,
    /// The homes, as this node has applied them.
    pub(super) homes: Vec<v1::HomeStatus>,
    /// Open conflicts, counted up to a limit. `None` if they cannot be read.
    pub(super) conflicts: Option<usize>,
    pub(super) oldest_conflict_endpoint: Option<String>,
    /// The keys whose verdict was contradicted of late, the newest last.
    pub(super) contradicted: Vec<RecordKey>,
    /// This node's judgement, from just before it asked for the reports.
    pub(super) health: Judgement,
    /// Refusals for overload, and indefinite failures, in the last minute.
    pub(super) overloads: u64,
    pub(super) indefinite: u64,
}

/// One node in a sample.
#[derive(Debug)]
pub(super) struct SampledNode {
    pub(super) node: Node,
    pub(super) contact: Contact,
}

/// What came of asking a node.
#[derive(Debug)]
pub(super) enum Contact {
    Reported(Box<NodeReport>),
    /// It runs, but has sent no report: it is starting or slow.
    NoReport,
    /// It does not answer this node.
    Down,
}

impl SampledNode {
    pub(super) fn report(&self) -> Option<&NodeReport> {
        match &self.contact {
            Contact::Reported(report) => Some(report),
            Contact::NoReport | Contact::Down => None,
        }
    }

    pub(super) fn status(&self) -> Option<&v1::StatusResponse> {
        self.report()?.status.as_ref()
    }

    /// Its groups. None without a report.
    pub(super) fn groups(&self) -> impl Iterator<Item = &v1::GroupStatus> {
        self.status().into_iter().flat_map(|status| &status.groups)
    }

    pub(super) const fn is_down(&self) -> bool {
        matches!(self.contact, Contact::Down)
    }
}

impl Sample {
    /// The nodes by region.
    pub(super) fn regions(&self) -> BTreeMap<&str, Vec<&SampledNode>> {
        let mut regions: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        self.nodes.iter().for_each(|sampled| regions.entry(&sampled.node.region).or_default().push(sampled));
        regions
    }

    /// The reports, each with the number of its node.
    pub(super) fn reports(&self) -> impl Iterator<Item = (u64, &NodeReport)> {
        self.nodes.iter().filter_map(|sampled| Some((sampled.node.node_id, sampled.report()?)))
    }

    /// The tenants that are nearest to a quota. Each has the highest share that it uses in a region, and that region.
    pub(super) fn quota_shares(&self) -> BTreeMap<&str, (f64, &str)> {
        let mut highest = BTreeMap::new();
        for sampled in &self.nodes {
            for (tenant, share) in sampled.report().into_iter().flat_map(|report| &report.quota_shares) {
                if highest.get(tenant.as_str()).is_none_or(|(before, _)| share > before) {
                    highest.insert(tenant.as_str(), (*share, sampled.node.region.as_str()));
                }
            }
        }
        highest
    }

    /// The most entries that a node lacks of a leader's log. `None` if no leader reports on it.
    pub(super) fn behind(&self, node_id: u64) -> Option<u64> {
        self.reports().filter_map(|(_, report)| report.behind.get(&node_id).copied()).max()
    }
}

/// Keeps the latest sample, and the history.
#[derive(Default)]
pub(super) struct Sampler {
    latest: watch::Sender<Option<Arc<Sample>>>,
    history: Mutex<History>,
    /// Whether a page was made since the last sample. Otherwise the counts of clients, which are most of a report, are
    /// asked for once a minute.
    is_watched: AtomicBool,
    contradicted: Arc<Mutex<ContradictedKeys>>,
}

impl Sampler {
    /// The latest sample. Waits for the first one.
    pub(super) async fn latest(&self) -> Arc<Sample> {
        self.is_watched.store(true, Ordering::Relaxed);
        let mut samples = self.latest.subscribe();
        samples.wait_for(Option::is_some).await.ok().and_then(|sample| sample.clone()).unwrap_or_default()
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes samples for as long as it is polled.
    pub(super) async fn run(&self, services: &Services) {
        let mut ticks = tokio::time::interval(Duration::from_millis(SAMPLE_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let sample = self.sample(services).await;
            self.latest.send_replace(Some(Arc::new(sample)));
        }
    }

    async fn sample(&self, services: &Services) -> Sample {
        let (cluster, at_unix_ms) = (&services.cluster, clock::wall_unix_ms());
        let members = cluster.global_nodes().into_iter().chain(cluster.region_nodes());
        let mut members: BTreeMap<u64, Node> = members.map(|node| (node.node_id, node)).collect();
        members.insert(cluster.peers().me().node_id, cluster.peers().me().clone());
        let region = Arc::clone(services.router.region());
        // Nodes of a cluster that began with one region do not name it.
        members
            .values_mut()
            .filter(|node| node.region.is_empty())
            .for_each(|node| node.region = region.name().to_string());
        let with_clients = self.is_watched.swap(false, Ordering::Relaxed) || self.history().needs_clients();
        let health = region.health().judgement();
        let asked = members.into_values().map(async |node| {
            let contact = ask(cluster, &health, node.node_id, with_clients).await;
            SampledNode { node, contact }
        });
        let mut nodes = join_all(asked).await;
        let contradicted = Arc::clone(&self.contradicted);
        let local = platform::run_blocking(move || read_local(&region, &contradicted)).await.unwrap_or_default();
        let mut history = self.history();
        history.add(&mut nodes, with_clients);
        let (overloads, indefinite) = history.failures_of_last_minute();
        let before = self.latest.borrow().as_ref().filter(|_| !with_clients).map(|last| last.clients_at_unix_ms);
        let (clients, clients_at_unix_ms) = (history.clients(), before.unwrap_or(at_unix_ms));
        Sample { at_unix_ms, nodes, clients, clients_at_unix_ms, overloads, indefinite, health, ..local }
    }
}

async fn ask(cluster: &Cluster, health: &Judgement, node_id: u64, with_clients: bool) -> Contact {
    let peers = cluster.peers();
    let reported = |report| Contact::Reported(Box::new(report));
    if node_id == peers.me().node_id {
        return own_report(cluster, with_clients).await.map_or(Contact::NoReport, reported);
    }
    if peers.client(node_id).is_none() {
        return Contact::NoReport;
    }
    match timeout(PEER_TIMEOUT, peers.fetch_report(node_id, with_clients)).await {
        Ok(Some(report)) => reported(report),
        Ok(None) | Err(_) if health.silent_nodes.contains(&node_id) => Contact::Down,
        Ok(None) | Err(_) => Contact::NoReport,
    }
}

/// The part of a sample that this node has applied itself.
fn read_local(region: &Region, contradicted: &Mutex<ContradictedKeys>) -> Sample {
    let oldest = conflicts::oldest(region, "", 1).unwrap_or_default().pop();
    Sample {
        oldest_conflict_endpoint: oldest.map(|conflict| conflict.endpoint).filter(|endpoint| !endpoint.is_empty()),
        homes: region.homes().statuses().into_iter().map(encode::home).collect(),
        conflicts: region.conflicts().count_open(limits::MAX_COUNTED_CONFLICTS).ok(),
        contradicted: contradicted.lock().unwrap_or_else(PoisonError::into_inner).update(region, clock::wall_unix_ms()),
        needs_backups: region.backups().are_needed(),
        ..Sample::default()
    }
}
