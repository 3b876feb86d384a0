//! Finds out how far away a peer is, and whether it is down. Timers that depend on the distance are derived from this.

use std::sync::PoisonError;
use std::time::Duration;

use super::Peers;
use crate::base::clock;
use crate::base::peer_proto::v1::HelloReply;

/// A peer without a message for this long is quiet: longer than the interval of heartbeats.
const QUIET_PERIOD: Duration = Duration::from_millis(400);
/// How long a quiet peer may take to reply, besides two round trips.
const REPLY_TIME: Duration = Duration::from_millis(350);

impl Peers {
    /// Queries a peer, and records the round trip. `None` unless that very peer replies in time.
    pub(crate) async fn query(&self, node_id: u64, limit: Duration) -> Option<HelloReply> {
        let sent = clock::monotonic();
        let reply = self.ask(&self.node(node_id)?, self.client(node_id)?, limit).await?;
        let now = clock::monotonic();
        let load = self.commit_delay.recent(now).max(Duration::from_millis(reply.commit_delay_ms.into()));
        self.update_contact(node_id, |peer| peer.link.record_round_trip(now.since(sent), load));
        Some(reply)
    }

    /// The round trip to the farthest of these nodes. `None` until one of them is measured.
    #[must_use]
    pub fn round_trip(&self, nodes: impl IntoIterator<Item = u64>) -> Option<Duration> {
        nodes.into_iter().filter_map(|node_id| self.read_peer(node_id, |peer| peer.link.round_trip())).max()
    }

    /// The time after which the farthest of these nodes has replied to a call, if it runs.
    #[must_use]
    pub(crate) fn reply_timeout(&self, nodes: impl IntoIterator<Item = u64>) -> Duration {
        REPLY_TIME.saturating_add(self.round_trip(nodes).unwrap_or_default().saturating_mul(2))
    }

    /// Whether one of these peers gets no heartbeat from any group on this beat yet. The caller then has to send it.
    pub(crate) fn claim_heartbeat(&self, nodes: impl IntoIterator<Item = u64>) -> bool {
        let now = clock::monotonic();
        let mut states = self.states.write().unwrap_or_else(PoisonError::into_inner);
        let mut is_first = false;
        for node_id in nodes {
            if let Some(peer) = states.get_mut(&node_id)
                && peer.link.heartbeat_at.is_none_or(|at| now.since(at) >= clock::BEAT / 2)
            {
                peer.link.heartbeat_at = Some(now);
                is_first = true;
            }
        }
        is_first
    }

    /// The time until a peer is quiet, if it sends nothing more.
    #[must_use]
    pub(crate) fn quiet_in(&self, node_id: u64) -> Duration {
        let last = self.read_peer(node_id, |peer| peer.last_contact);
        last.map_or(Duration::ZERO, |last| last.plus(QUIET_PERIOD).since(clock::monotonic()))
    }

    /// Whether a peer seems lost: it has sent nothing for longer than a leader would, or this node's calls to it fail.
    #[must_use]
    pub(crate) fn is_suspected(&self, node_id: u64) -> bool {
        node_id != self.me.node_id && (self.quiet_in(node_id).is_zero() || self.is_silent(node_id))
    }

    /// Whether a peer replies to a query now. Takes up to [`Peers::reply_timeout`].
    pub async fn replies(&self, node_id: u64) -> bool {
        self.query(node_id, self.reply_timeout([node_id])).await.is_some()
    }

    /// Whether a peer can be used. Queries it if it is suspected.
    pub(crate) async fn responds(&self, node_id: u64) -> bool {
        !self.is_suspected(node_id) || self.replies(node_id).await || !self.is_suspected(node_id)
    }
}
