//! Keeps a node from running on an outdated data directory: asks the members before the groups start, stores what the node
//! has seen of them, and stops it once its directory is refused. [`RunTracker`] decides.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::base::ids::{GroupId, PartitionId};
use crate::base::telemetry::LogThrottle;
use crate::base::telemetry::metrics::{self, Hazard};
use crate::base::{clock, limits, platform};
use crate::consensus::peers::{Newness, Peers, RunTracker};
use crate::consensus::raft::{Address, Group};
use crate::node::settings::ClusterSource;
use crate::node::{NodeError, hello, identity};
use crate::region::Region;
use crate::storage::codec::pb;
use crate::storage::store::{Store, StoreError};

/// How soon a new member, or a new run of one, is stored.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
/// How often the addresses of the nodes that a restore has left behind are tried.
const GONE_PERIOD: Duration = Duration::from_secs(10);
/// How long a directory counts as new. Later it has data of its own, and a call for another one does not stop the node.
const NEW_PERIOD: Duration = Duration::from_secs(3_600);
/// How often the log says that the file cannot be written.
const NOTICE_PERIOD: Duration = Duration::from_secs(60);

/// The present run of this node. Clones share it.
#[derive(Clone)]
pub(super) struct NodeRun {
    peers: Arc<Peers>,
    store: Arc<Store>,
}

/// What a directory counts as that this process has created.
pub(super) const fn newness(source: &ClusterSource) -> Newness {
    match source {
        ClusterSource::SingleNode(_) => Newness::InUnnamedCluster,
        ClusterSource::RegionFile(_) | ClusterSource::Join(_) => Newness::InNamedCluster,
    }
}

/// Reads the runs of a data directory. If they name no other node, as in an old directory that lacks the file, the
/// members are those of the stored state.
pub(super) fn load(store: &Store, identity: &pb::Identity) -> Result<RunTracker, StoreError> {
    let runs = RunTracker::new(&identity.disk, store.runs()?, store.log().end());
    if runs.known_nodes().is_empty() {
        let group = if identity.regions.is_empty() { GroupId::regional } else { GroupId::global };
        let state = store.group(group(PartitionId(0))).state()?;
        let mut members = state.and_then(|state| state.membership?.membership).unwrap_or_default().nodes;
        members.retain(|member| member.node_id != identity.node_id && !member.disk.is_empty());
        runs.inherit(members.iter().map(|member| (&Address::from(member).node(member.node_id)).into()).collect());
        runs.set_members(members.into_iter().map(|member| member.disk).collect());
    }
    Ok(runs)
}

impl NodeRun {
    /// Begins a run, unless a member that responds has seen more of this node than the directory has.
    ///
    /// Asking first keeps two outdated nodes from forming a majority before the third has spoken. It also leaves the
    /// members no trace of a refused copy, so they still accept the original.
    pub(super) async fn begin(peers: &Arc<Peers>, store: &Arc<Store>) -> Result<Self, NodeError> {
        let run = Self { peers: Arc::clone(peers), store: Arc::clone(store) };
        run.greet_members().await;
        run.yield_to_former_nodes().await;
        // A new node asks the other founders first, whose replies tell how it can be replaced. The caller checks after that.
        if !peers.runs().is_new() {
            run.require_accepted().await?;
        }
        let id = identity::random_run_id()?;
        run.write(move |runs, store| runs.begin_run(id, |stored| store.save_runs(|| stored))).await?;
        peers.runs().announce(peers.me());
        Ok(run)
    }

    /// What the node knows of its runs and of those of others.
    pub(super) fn tracker(&self) -> &RunTracker {
        self.peers.runs()
    }

    /// Fails if the directory is refused, after [`NodeRun::end`].
    pub(super) async fn require_accepted(&self) -> Result<(), NodeError> {
        let Some(reason) = self.peers.runs().refusal() else { return Ok(()) };
        self.end().await;
        Err(NodeError::Refused(reason))
    }

    /// Stores the state for the next start. If the directory is refused, tells the members, which raise the alert.
    pub(super) async fn end(&self) {
        if let Err(error) = self.save().await {
            log_unsaved(&error);
        }
        if self.peers.runs().refusal().is_some() {
            self.greet_members().await;
        }
    }

    /// Runs beside the groups, and stops them all once the directory is refused.
    pub(super) async fn watch(self, region: Arc<Region>) {
        let age = async {
            sleep(NEW_PERIOD).await;
            self.peers.runs().set_newness(Newness::Established);
        };
        let background =
            async { tokio::join!(age, self.greet_members(), self.save_changes(&region), self.find_gone_nodes()) };
        tokio::select! {
            biased;
            reason = self.peers.runs().until_refused() => {
                region.all_groups().for_each(|group| group.stop_serving(&reason));
                // The others may have forgotten the very policy with the longest retention.
                region.homes().limit_flag_of_lost_entries().await;
                // The process may be killed before its shutdown gets that far.
                self.end().await;
            }
            _ = background => {}
        }
    }

    /// Exchanges introductions with the members that the file names.
    async fn greet_members(&self) {
        let pb::Runs { nodes, member_disks, .. } = self.peers.runs().to_stored();
        let members = nodes.into_iter().filter(|node| member_disks.contains(&node.disk));
        join_all(members.map(|node| self.peers.greet(node.into()))).await;
    }

    /// Stores new members and runs soon, and the growth of their logs at longer intervals.
    async fn save_changes(&self, region: &Region) {
        let mut notices = LogThrottle::new(NOTICE_PERIOD);
        let mut saved = self.peers.runs().to_stored();
        let mut saved_at = clock::monotonic();
        loop {
            sleep(CHECK_PERIOD).await;
            region.homes().limit_flag_of_lost_entries().await;
            let members = region.all_groups().map(Group::members).flat_map(|members| members.nodes.into_values());
            let others = members.map(|at| at.disk).filter(|disk| *disk != self.peers.me().disk);
            self.peers.runs().set_members(others.collect::<BTreeSet<_>>().into_iter().collect());
            let current = self.peers.runs().to_stored();
            let is_due = clock::monotonic().since(saved_at) >= Duration::from_millis(limits::SAVE_MARKS_MS);
            if current == saved || !is_due && without_log_ends(&current) == without_log_ends(&saved) {
                continue;
            }
            saved_at = clock::monotonic();
            match self.save().await {
                Ok(()) => saved = current,
                Err(error) if notices.count().is_some() => log_unsaved(&error),
                Err(_) => {}
            }
        }
    }

    /// Reports nodes that still run although a restore has left them behind. It does not stop them: this node may be the
    /// rehearsal of a restore, and they the real cluster.
    async fn find_gone_nodes(&self) {
        loop {
            for gone in self.running_former_nodes().await {
                metrics::count_hazard(Hazard::OutdatedNode);
                tracing::error!(
                    node_id = gone.node_id,
                    peer = gone.peer,
                    "a node from before the restore runs, and may grant the same keys: see docs/operations/outdated-data.md"
                );
            }
            sleep(GONE_PERIOD).await;
        }
    }

    /// Refuses a restored directory before its first run, if a node from before the restore runs. The refusal is stored,
    /// or a supervisor would restart the node until the network fails again.
    async fn yield_to_former_nodes(&self) {
        if self.tracker().mark().is_none()
            && let Some(pb::KnownNode { node_id, peer, .. }) = self.running_former_nodes().await.first()
        {
            self.tracker().refuse(format!(
                "node {node_id} from before the restore still runs at {peer}, so this node has not served. If the restore \
                 was a mistake, discard this directory. Otherwise stop every former node for good, and run `holdfast \
                 restore` on it again: see docs/operations/outdated-data.md"
            ));
        }
    }

    /// The nodes that a restore has left behind, and whose groups run. Those of a refused directory never start.
    async fn running_former_nodes(&self) -> Vec<pb::KnownNode> {
        let find = async |gone: pb::KnownNode| {
            let reply = hello::ask(self.peers.client_for_address(&gone.peer)).await.ok()?;
            (reply.node?.disk == gone.disk && !reply.members.is_empty()).then_some(gone)
        };
        let mut gone = self.tracker().known_nodes();
        gone.retain(|node| node.gone);
        join_all(gone.into_iter().map(find)).await.into_iter().flatten().collect()
    }

    async fn save(&self) -> Result<(), StoreError> {
        self.write(|runs, store| store.save_runs(|| runs.to_stored())).await
    }

    async fn write(
        &self,
        write: impl FnOnce(&RunTracker, &Store) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), StoreError> {
        let Self { peers, store } = self.clone();
        let written = platform::run_blocking(move || write(peers.runs(), &store)).await;
        written.map_err(|error| StoreError::Disk(error.to_string()))?
    }
}

fn log_unsaved(error: &StoreError) {
    tracing::warn!(%error, "the file of runs was not written: after a restart this node may miss outdated data");
}

fn without_log_ends(runs: &pb::Runs) -> pb::Runs {
    let mut runs = runs.clone();
    runs.nodes.iter_mut().filter_map(|node| node.seen.as_mut()).for_each(|mark| mark.log_end = 0);
    runs
}
