//! Carries the introductions and marks of [`runs`](super::runs) between nodes: in the metadata of calls, in the replies to
//! `Hello`, and in the messages of streams.

use std::sync::PoisonError;
use std::time::Duration;

use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::{CLUSTER_HEADER, CallerRefused, Client, LAST_RELEASE_HEADER, Peers, RunMismatch, TO_HEADER};
use crate::base::limits;
use crate::base::peer_proto::v1::{HelloReply, Introduction, Node};
use crate::base::telemetry::metrics::{self, Hazard};
use crate::storage::codec;
use crate::storage::codec::pb::RunMark;

const HEADER: &str = "holdfast-runs-bin";
/// So many messages of a node's earlier run may arrive after its restart without a warning.
const LATE_MESSAGES: u64 = 5;

/// Adds an introduction to the metadata of a call.
pub(super) fn attach(introduction: &Introduction, metadata: &mut MetadataMap) {
    metadata.insert_bin(HEADER, MetadataValue::from_bytes(&codec::encode_message(introduction)));
}

impl From<RunMismatch> for Status {
    fn from(mismatch: RunMismatch) -> Self {
        Self::failed_precondition(mismatch.to_string())
    }
}

impl Peers {
    /// The node number of the caller, if the call is from this cluster and for this node with this data directory, and
    /// neither of the two is outdated.
    ///
    /// # Errors
    /// If it is not.
    pub(crate) fn check_caller(&self, metadata: &MetadataMap) -> Result<u64, CallerRefused> {
        let (node_id, disk) = self.identify_caller(metadata)?;
        if let Some(value) = metadata.get_bin(HEADER) {
            let decoded = value.to_bytes().ok().and_then(|bytes| codec::decode_message("an introduction", bytes).ok());
            self.meet(node_id, disk, &decoded.ok_or(CallerRefused::Unidentified)?)?;
        }
        Ok(node_id)
    }

    /// Completes the reply to a `Hello`. A caller that has meant this node gets an introduction, also if it is outdated:
    /// that is how it finds out. Any other caller gets the nodes that this one knows.
    #[must_use]
    pub(crate) fn introduce(&self, metadata: &MetadataMap, reply: HelloReply) -> HelloReply {
        let Ok((_, disk)) = self.identify_caller(metadata) else {
            let meant = metadata.get(TO_HEADER).and_then(|to| to.to_str().ok()?.split_once('/'));
            if let Some((_, disk)) = meant.filter(|(number, _)| number.parse() == Ok(self.me.node_id)) {
                let cluster = metadata.get(CLUSTER_HEADER).or_else(|| metadata.get(LAST_RELEASE_HEADER));
                let is_same_cluster = cluster.is_some_and(|id| id == self.facts.cluster_id.as_str());
                self.runs.check_predecessor(self.me.node_id, disk, is_same_cluster);
            }
            return HelloReply { known_nodes: self.runs.published_nodes(), ..reply };
        };
        let _refused = self.check_caller(metadata);
        HelloReply { introduction: Some(self.runs.introduction(disk)), ..reply }
    }

    /// Exchanges introductions with a node, if it replies in time. The groups need not have started.
    pub(crate) async fn greet(&self, node: Node) {
        if let Some(client) = self.connect(&node) {
            self.ask(&node, client, Duration::from_millis(limits::GREETING_TIMEOUT_MS)).await;
        }
    }

    /// Remembers the mark in a message of a stream with a peer.
    ///
    /// # Errors
    /// If another run has taken the place of the sender's. The stream has to end.
    pub(crate) fn record_mark(&self, node_id: u64, mark: Option<RunMark>) -> Result<(), RunMismatch> {
        self.read_peer(node_id, |peer| Some(self.runs.advance(&peer.node.disk, mark?))).unwrap_or(Ok(()))
    }

    /// Sends a `Hello` to a member. `None` unless that very member replies in time, with data that is not outdated: what
    /// any other process at its address says about the cluster does not count.
    pub(super) async fn ask(&self, member: &Node, client: Client, limit: Duration) -> Option<HelloReply> {
        let reply = timeout(limit, self.fetch_hello(member.node_id, client)).await.ok()??;
        let found = reply.node.as_ref()?;
        if found.node_id != member.node_id || !member.disk.is_empty() && found.disk != member.disk {
            self.runs.check_restore(&member.peer, &reply.known_nodes);
            return None;
        }
        if let Some(introduction) = &reply.introduction {
            self.meet(found.node_id, &found.disk, introduction).ok()?;
        }
        Some(reply)
    }

    fn meet(&self, node_id: u64, disk: &str, introduction: &Introduction) -> Result<(), RunMismatch> {
        self.adopt_lost_entries(disk, introduction);
        let met = self.runs.meet(node_id, disk, introduction);
        let count = || self.mismatch_notices.lock().unwrap_or_else(PoisonError::into_inner).count();
        match met {
            Err(RunMismatch::PeerRefused) => {
                metrics::count_hazard(Hazard::OutdatedNode);
                tracing::error!(node_id, "a node has refused its data directory: see docs/operations/outdated-data.md");
            }
            Err(RunMismatch::PeerOutdated) if count() > Some(LATE_MESSAGES) => {
                tracing::warn!(node_id, "refusing messages from an earlier run of a node, or from a copy of its data");
            }
            Ok(()) => self.follow_addresses(node_id, disk, introduction),
            Err(RunMismatch::PeerOutdated | RunMismatch::Refused) => {}
        }
        met
    }

    /// Takes over the news that this node's logs lack committed entries. The node that has the proof stops, so the others
    /// have to remember it and pass it on, or they would grant the forgotten keys again without a flag. They keep
    /// running, because one node must not be able to stop a majority.
    fn adopt_lost_entries(&self, disk: &str, introduction: &Introduction) {
        if let Some(lost) = &introduction.lost_entries
            && (lost.region.is_empty() || lost.region == self.me.region)
            && self.runs.is_genuine(disk, introduction)
            && self.runs.record_lost_entries(lost.clone())
        {
            tracing::error!(
                node_id = lost.node_id,
                "a node has committed entries that the others have forgotten, so every grant is flagged from now on: \
                 see docs/operations/outdated-data.md"
            );
        }
    }

    /// Calls a member at the addresses that it has named. The groups record them later, and may need the member for that.
    fn follow_addresses(&self, node_id: u64, disk: &str, Introduction { peer, api, .. }: &Introduction) {
        let differs = |known: &Node| known.disk == disk && (known.peer != *peer || known.api != *api);
        let known = self.read_peer(node_id, |known| {
            (differs(&known.node) && (known.is_self_reported || !peer.is_empty())).then(|| known.node.clone())
        });
        let Some(known) = known else { return };
        if peer.is_empty() {
            // The member starts again, perhaps with a program that tells its addresses only to the groups.
            return self.replace_peer(&known, false);
        }
        tracing::info!(node_id, peer, api, "a member has new addresses");
        self.replace_peer(&Node { peer: peer.clone(), api: api.clone(), ..known }, true);
    }
}
