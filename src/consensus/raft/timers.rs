//! Sends the heartbeats of a leader on the node's beat. openraft's own timer would wake every group at a moment of its
//! own, so it is switched off.

use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver as _};

use crate::base::clock::{self, BEAT};
use crate::consensus::raft::group::Group;

/// The age of a follower's last acknowledgement from which it needs a heartbeat: every second beat.
const IDLE_ACK_AGE: Duration = Duration::from_millis(375);
/// The same in a group that writes entries. It is longer than the interval of home lease renewals, which so replace
/// the heartbeats.
const ACTIVE_ACK_AGE: Duration = Duration::from_millis(625);

impl Group {
    /// Sends heartbeats whenever this node leads, for as long as the group runs.
    pub(super) async fn send_heartbeats(self) {
        let mut position_at_heartbeat = 0;
        loop {
            clock::beat(BEAT).await;
            let position = self.position();
            let ack_age = if position == position_at_heartbeat { IDLE_ACK_AGE } else { ACTIVE_ACK_AGE };
            if self.leader().leads && self.claim_heartbeat(ack_age) {
                position_at_heartbeat = position;
                if self.raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Whether this group sends a heartbeat on this beat. It does if a follower has acknowledged nothing for `ack_age`,
    /// or if it is the first of the node's groups to reach a peer: `early_election` expects a message on every beat.
    fn claim_heartbeat(&self, ack_age: Duration) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let followers = metrics.heartbeat.iter().flatten().filter(|(node_id, _)| **node_id != metrics.id);
        let is_overdue = followers.clone().any(|(_, acked)| acked.as_ref().is_none_or(|at| at.elapsed() >= ack_age));
        self.peers.claim_heartbeat(followers.map(|(node_id, _)| *node_id)) || is_overdue
    }
}
