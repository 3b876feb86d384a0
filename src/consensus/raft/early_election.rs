//! Replaces a leader whose node is down, cannot be called or has restarted, without waiting for openraft's election timeout.
//!
//! That timeout is fixed when a group starts, and is long enough for the slowest link. A follower whose leader seems
//! lost and does not reply to a query asks the other voters, with a pre-vote, whether they have lost it too. If a majority
//! has, it begins the election of a leadership transfer, in which voters do not wait for the old leader's lease. That is
//! safe, because no read relies on that lease ([`linearizable_reads`](super::linearizable_reads)).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use openraft::vote::RaftLeaderId as _;
use tokio::time::{sleep, timeout};

use crate::base::peer_proto::v1;
use crate::consensus::raft::group::Group;
use crate::consensus::raft::types::{Leader, NodeId, Types, Vote, entry_id_to, vote_message};

/// The pause after a query of the leader, and after an attempt to replace it.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a follower may take to accept a connection and the leadership.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

impl Group {
    /// Watches the leader for as long as the group runs.
    pub(super) async fn replace_lost_leaders(self) {
        let (me, mut leadership) = (self.peers.me().node_id, self.leadership());
        loop {
            let followed = leadership.wait_for(|now| now.leader.is_some_and(|leader| leader != me)).await;
            let Ok(Some(leader)) = followed.map(|now| now.leader) else { return };
            sleep(self.peers.quiet_in(leader).max(PAUSE)).await;
            if self.leader().leader == Some(leader) && !self.peers.responds(leader).await {
                self.replace(leader).await;
            }
        }
    }

    /// Hands over the leadership that this node had before it crashed, and cannot resume. Its followers would wait for
    /// their timeout, because the node responds. Those that follow another leader by now refuse.
    pub(super) async fn resign(self, led: Vote) {
        let (me, mut membership) = (self.peers.me().node_id, self.membership());
        let Ok(voters) =
            membership.wait_for(|members| !members.voters.is_empty()).await.map(|members| members.voters.clone())
        else {
            return;
        };
        for to_node_id in voters.into_iter().filter(|voter| *voter != me) {
            let (partition, from_leader) = (u32::from(self.id().0), Some(vote_message(&led)));
            let request = v1::TransferLeaderRequest { partition, from_leader, to_node_id, last: None };
            let Some(mut client) = self.peers.client(to_node_id) else { continue };
            if let Ok(Ok(_)) = timeout(RESIGN_TIMEOUT, client.transfer_leader(request)).await {
                return;
            }
        }
    }

    /// Returns when the target of a transfer is lost, after it has transferred the leadership to another voter. A leader
    /// cannot take a transfer back, and its followers would wait for their timeout.
    pub(super) async fn redirect_transfer(&self, target: NodeId) {
        while self.peers.responds(target).await {
            sleep(PAUSE).await;
        }
        let others = self.replicated().into_iter().filter(|(id, _)| ![self.peers.me().node_id, target].contains(id));
        let voters = self.members().voters;
        let able = others.filter(|(id, _)| voters.contains(id) && !self.peers.is_silent(*id));
        if let Some((next, _)) = able.max_by_key(|(_, matched)| *matched) {
            // This fails only if the group has stopped.
            let _stopped = self.raft.trigger().transfer_leader(next).await;
        }
    }

    /// Whether this voter grants the pre-vote of a follower that has lost its leader.
    pub(super) fn has_lost_leader_too(&self, request: &VoteRequest<Types>) -> bool {
        let now = self.leader();
        now.leader.is_some_and(|leader| self.peers.is_suspected(leader))
            && request.vote.leader_id.term > now.term
            && request.last_log_id >= self.log.log_bounds().last
    }

    /// Begins an election, if a majority of the voters would elect this node.
    async fn replace(&self, leader: NodeId) {
        let me = self.peers.me().node_id;
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        // During a membership change there are two sets of voters.
        let voters = metrics.membership_config.membership().get_joint_config();
        if metrics.current_leader != Some(leader) || !voters.iter().flatten().any(|voter| *voter == me) {
            return;
        }
        let next = Leader::new(metrics.vote.leader_id.term.saturating_add(1), me);
        let request = &v1::VoteRequest {
            partition: u32::from(self.id().0),
            vote: Some(vote_message(&Vote { leader_id: next, committed: false })),
            last: self.log.log_bounds().last.as_ref().map(entry_id_to),
            pre_vote: true,
            leadership_transfer: true,
        };
        let ask = async |voter: NodeId| {
            let mut client = self.peers.client(voter)?;
            let reply = timeout(self.peers.reply_timeout([voter]), client.vote(*request)).await.ok()?.ok()?;
            reply.get_ref().granted.then_some(voter)
        };
        let others: BTreeSet<NodeId> =
            voters.iter().flatten().copied().filter(|id| ![me, leader].contains(id)).collect();
        let (mut replies, mut agreed) =
            (others.into_iter().map(ask).collect::<FuturesUnordered<_>>(), BTreeSet::from([me]));
        while !voters.iter().all(|set| set.intersection(&agreed).count() > set.len() / 2) {
            let Some(reply) = replies.next().await else { return };
            agreed.extend(reply);
        }
        // openraft refuses this if the node has voted for another one meanwhile.
        if let Ok(Ok(())) = self.raft.handle_transfer_leader(TransferLeaderRequest::new(metrics.vote, me, None)).await {
            tracing::info!(group = %self.id(), leader, "the leader does not respond: election started");
        }
    }
}
