//! The members and the leader of a group, and how they change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Raft};
use tokio::sync::watch;

use crate::base::ids::{GroupId, RegionName};
use crate::base::{clock, telemetry};
use crate::consensus::peers::Peers;
use crate::consensus::raft::ProposeError;
use crate::consensus::raft::entry_applier::EntryApplier;
use crate::consensus::raft::group::{Group, Membership};
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::types::{Address, Members, NodeId, Types};

type Change = ChangeMembers<NodeId, Arc<Address>>;

/// Timeout of a membership change: a learner has to catch up before it can vote.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a leadership transfer, which takes one election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Publishes leadership and membership while the group runs, and passes the addresses of members to `peers`.
pub(super) async fn publish_changes(
    id: GroupId,
    raft: Raft<Types, EntryApplier>,
    peers: Arc<Peers>,
    mut successor: watch::Receiver<(u64, NodeId)>,
    (leadership, membership): (watch::Sender<Leadership>, watch::Sender<Membership>),
) {
    let mut metrics = raft.server_metrics();
    let mut counted = None;
    let mut now = Leadership::default();
    let mut configurations = None;
    loop {
        let members = {
            let metrics = metrics.borrow_watched();
            // openraft names a new leader only after it has synced the vote. With a slow disk this node would go on
            // accepting calls for seconds, and with a hung one for good, although another node serves them.
            let (voted, received) = (&metrics.vote.leader_id, *successor.borrow_and_update());
            let is_replaced =
                received.0 > 0 && ((voted.term, voted.node_id), metrics.vote.committed) < (received, true);
            let (term, leader) =
                if is_replaced { (received.0, Some(received.1)) } else { (voted.term, metrics.current_leader) };
            now.observe(term, leader, clock::monotonic());
            now.leads = metrics.state.is_leader() && !is_replaced;
            // The metrics change with every message of the leader.
            let (last, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
            let ids = (*last.log_id(), *committed.log_id());
            (configurations.replace(ids) != Some(ids)).then(|| members_of(last.membership(), committed.membership()))
        };
        if let Some(members) = members.filter(|members| *membership.borrow() != *members) {
            // Only on a change: while one group knows a node's new address and another does not, they must not
            // overwrite each other's in turn.
            for (node_id, at) in &members.nodes {
                peers.update_peer(&at.node(*node_id));
            }
            membership.send_replace(members);
        }
        leadership.send_if_modified(|known| std::mem::replace(known, now) != now);
        let leader = now.leader.map(|leader| (now.term, leader));
        if leader.is_some() && leader != counted {
            counted = leader;
            if !id.is_global() {
                telemetry::metrics::count_leader_change(id.partition());
            }
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            Ok(()) = successor.changed() => {}
        }
    }
}

/// The members according to the last configuration in the log, which a new leader may still replace by the committed one.
fn members_of(last: &Members, committed: &Members) -> Membership {
    let is_new = |id: &NodeId| committed.get_joint_config().first().is_some_and(|old| !old.contains(id));
    Membership {
        voters: last.voter_ids().collect(),
        joining: last.voter_ids().filter(is_new).collect(),
        nodes: last.nodes().map(|(id, node)| (*id, Address::clone(node))).collect(),
        // A change of one voter takes one entry, without a joint configuration.
        changing: last.get_joint_config().len() > 1 || last.get_joint_config() != committed.get_joint_config(),
    }
}

fn to_propose_error(error: RaftError<Types, ClientWriteError<Types>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ProposeError::NotLeader { leader: forward.leader_id }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            ProposeError::Definite(error.to_string())
        }
        RaftError::APIError(
            error @ (ClientWriteError::LogEntryDiscarded(_) | ClientWriteError::PreconditionFailed(_)),
        ) => ProposeError::Indefinite(error.to_string()),
        RaftError::Fatal(fatal) => ProposeError::Indefinite(fatal.to_string()),
    }
}

impl Group {
    /// Watches the leadership.
    #[must_use]
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// The current leadership, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// The current members, as far as this node knows.
    #[must_use]
    pub fn members(&self) -> Membership {
        self.membership.borrow().clone()
    }

    /// The members that belong to a region.
    #[must_use]
    pub(crate) fn nodes_in(&self, region: &RegionName) -> Vec<NodeId> {
        let members = self.membership.borrow();
        members.nodes.iter().filter(|(_, at)| at.region == region.as_str()).map(|(node_id, _)| *node_id).collect()
    }

    /// The round trip to the farthest member, once one is measured.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        self.peers.round_trip(self.membership.borrow().nodes.keys().copied())
    }

    /// Watches the membership.
    #[must_use]
    pub(crate) fn membership(&self) -> watch::Receiver<Membership> {
        self.membership.clone()
    }

    /// For a leader: the last log index that each follower is known to have, 0 for none. Empty on a follower.
    #[must_use]
    pub fn replicated(&self) -> Vec<(NodeId, u64)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.iter().flatten();
        matched.map(|(id, log_id)| (*id, log_id.as_ref().map_or(0, |id| id.index))).collect()
    }

    /// Proposes a change of the members. openraft refuses it until a new leader has committed an entry of its own.
    async fn propose_change(&self, change: Change, retain: bool) -> Result<(), ProposeError> {
        let proposed = async {
            loop {
                match self.raft.change_membership(change.clone(), retain).await {
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::UncommittedLeaderLog(_),
                    ))) => self.confirm_read().await?,
                    changed => return changed.map(drop).map_err(to_propose_error),
                }
            }
        };
        let late = |_| Err(ProposeError::Indefinite("the membership change was not committed in time".to_owned()));
        tokio::time::timeout(CHANGE_TIMEOUT, proposed).await.unwrap_or_else(late)
    }

    async fn change(&self, change: Change, retain: bool) -> Result<(), ProposeError> {
        let now = self.leader();
        if !now.leads {
            return Err(ProposeError::NotLeader { leader: now.leader });
        }
        self.propose_change(change, retain).await.map_err(|error| match error {
            // A change of voters may take two entries, and the first may be in the log.
            ProposeError::NotLeader { .. } => {
                ProposeError::Indefinite("leadership was lost during the membership change".to_owned())
            }
            ProposeError::Overloaded | ProposeError::Definite(_) | ProposeError::Indefinite(_) => error,
        })
    }

    /// Adds a node as a learner. Does nothing if the node is a member with this address already.
    ///
    /// # Errors
    /// If this node does not lead, or the change is not committed.
    pub(crate) async fn add_learner(&self, node_id: NodeId, at: Address) -> Result<(), ProposeError> {
        if self.members().nodes.get(&node_id) == Some(&at) {
            return Ok(());
        }
        self.propose_change(ChangeMembers::AddNodes(BTreeMap::from([(node_id, Arc::new(at))])), true).await
    }

    /// Promotes a learner to voter and removes a voter from the group, in one change. With neither, completes a change
    /// that an earlier leader began.
    ///
    /// # Errors
    /// If this node does not lead, the promoted node is not a member, or the change is not committed.
    pub(crate) async fn promote_and_remove(
        &self,
        promote: Option<NodeId>,
        remove: Option<NodeId>,
    ) -> Result<(), ProposeError> {
        // Without a node to promote or remove, voters that an earlier leader demoted stay as learners. One that was to
        // be removed is removed when the call is repeated.
        let retain = promote.is_none() && remove.is_none();
        // Only an edit of the voters ends a joint configuration, so both are sent also if they are empty.
        let promoted = ChangeMembers::AddVoterIds(promote.into_iter().collect());
        let removed = ChangeMembers::RemoveVoters(remove.into_iter().collect());
        self.change(ChangeMembers::Batch(vec![promoted, removed]), retain).await
    }

    /// Changes the address of a member. Only for the same data directory: another one has another node id.
    ///
    /// # Errors
    /// If this node does not lead, or the change is not committed.
    pub(crate) async fn move_member(&self, node_id: NodeId, at: Address) -> Result<(), ProposeError> {
        self.change(ChangeMembers::SetNodes(BTreeMap::from([(node_id, Arc::new(at))])), true).await
    }

    /// Removes a learner from the group.
    ///
    /// # Errors
    /// If this node does not lead, the member is a voter, or the change is not committed.
    pub(crate) async fn remove_learner(&self, node_id: NodeId) -> Result<(), ProposeError> {
        if !self.members().nodes.contains_key(&node_id) {
            return Ok(());
        }
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([node_id])), false).await
    }

    /// Makes these members the voters and all others learners, in one change.
    ///
    /// # Errors
    /// If this node does not lead, one of them is not a member, or the change is not committed.
    pub(crate) async fn set_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), ProposeError> {
        self.change(ChangeMembers::ReplaceAllVoters(voters), true).await
    }

    /// Removes the members in `leaving`, and demotes those in `demoted` to learners. All voters change at once: with
    /// one change for each, too few voters might be reachable in between.
    ///
    /// # Errors
    /// If this node does not lead, or a change is not committed. A repeated call continues.
    pub(crate) async fn remove_members(
        &self,
        leaving: &BTreeSet<NodeId>,
        demoted: &BTreeSet<NodeId>,
    ) -> Result<(), ProposeError> {
        let members = self.members();
        let nodes: BTreeSet<NodeId> = leaving.iter().copied().filter(|id| members.nodes.contains_key(id)).collect();
        let voters: BTreeSet<NodeId> =
            leaving.union(demoted).copied().filter(|id| members.voters.contains(id)).collect();
        if !voters.is_empty() {
            self.change(ChangeMembers::RemoveVoters(voters), true).await?;
        }
        match nodes.is_empty() {
            true => Ok(()),
            false => self.change(ChangeMembers::RemoveNodes(nodes), false).await,
        }
    }

    /// Transfers the leadership to another voter, and waits until it leads. From now on this node accepts no proposals,
    /// whether or not the other one takes over; if it does not, there is an election.
    ///
    /// # Errors
    /// If this node does not lead or the other one is no voter that responds; indefinite if the other one does not lead in time,
    /// since it still may.
    pub(crate) async fn transfer_to(&self, node_id: NodeId) -> Result<(), ProposeError> {
        let now = self.leader();
        if now.leader == Some(node_id) {
            return Ok(());
        }
        if !now.leads {
            return Err(ProposeError::NotLeader { leader: now.leader });
        }
        if !self.members().voters.contains(&node_id) {
            return Err(ProposeError::Definite(format!("node {node_id} is not a voter of the partition")));
        }
        if !self.peers.replies(node_id).await {
            return Err(ProposeError::Definite(format!("node {node_id} does not respond")));
        }
        // Once the successor asks for this node's vote, openraft does nothing until that is synced. With a hung disk, a batch
        // that it still had would get no outcome. Operations that wait here go to the successor instead.
        let _drained = tokio::time::timeout(self.peers.reply_timeout([node_id]), self.batcher.drain()).await;
        let triggered = self.raft.trigger().transfer_leader(node_id).await;
        triggered.map_err(|fatal| ProposeError::Definite(fatal.to_string()))?;
        let mut leadership = self.leadership();
        let led = leadership.wait_for(|now| now.leader == Some(node_id));
        let is_leading = tokio::select! {
            biased;
            led = tokio::time::timeout(TRANSFER_TIMEOUT, led) => matches!(led, Ok(Ok(_))),
            () = self.redirect_transfer(node_id) => false,
        };
        let late = || ProposeError::Indefinite(format!("node {node_id} did not become the leader in time"));
        is_leading.then_some(()).ok_or_else(late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_joins_until_the_end_of_the_change_is_committed() {
        let of = |voters: Vec<BTreeSet<NodeId>>| Members::new_with_defaults(voters, [1, 2]);
        let (old, joint, new) = (of(vec![[1].into()]), of(vec![[1].into(), [1, 2].into()]), of(vec![[1, 2].into()]));
        for (last, committed) in [(&joint, &old), (&joint, &joint), (&new, &joint)] {
            assert_eq!(members_of(last, committed).joining, BTreeSet::from([2]));
        }
        assert_eq!(members_of(&new, &new).joining, BTreeSet::new());
    }
}
