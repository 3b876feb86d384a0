//! The probes of a node: whether it is ready, and whether it serves every partition or reaches its leader. They do not
//! say whether new keys are granted: `health_facts` leads to that judgement.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::ids::PartitionId;
use crate::base::limits;
use crate::consensus::raft::{Group, Membership, NodeId};
use crate::region::Region;
use crate::region::partition::Partition;

/// Whether this node can answer calls.
#[derive(Clone, Copy)]
pub struct Health<'a> {
    pub(in crate::region) region: &'a Region,
}

impl Health<'_> {
    /// Why this node cannot answer for some partitions, one line for each. `None` if it can for all.
    #[must_use]
    pub fn problems(self) -> Option<String> {
        let lines: Vec<String> =
            self.region.partitions.iter().filter_map(|partition| self.partition_problem(partition)).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }

    /// Whether this node, as far as it knows, serves a partition or reaches a leader that does.
    pub(crate) fn is_served(self, partition: PartitionId) -> bool {
        self.region.partitions.by_id(partition).is_ok_and(|partition| self.partition_problem(partition).is_none())
    }

    /// Why this node is not ready for calls. `None` once it is a member of every group, has applied again what it had
    /// applied before it started, has caught up, and has the root key. It then stays ready without a majority, since it
    /// replays completed keys. A stopped group is no reason: other nodes serve its keys.
    ///
    /// A node that replaces a lost one at the same address is ready once that has no vote any more. Until then the region
    /// lacks a voter, and a rolling restart must not go on.
    #[must_use]
    pub fn readiness_problem(self) -> Option<String> {
        let of_groups = self.region.all_groups().filter(|group| group.stop_reason().is_none()).find_map(|group| {
            let (id, members) = (group.id(), group.members());
            if !members.nodes.contains_key(&self.region.node_id()) {
                return Some(format!("group {id}: this node is not a member yet"));
            }
            if let Some(lost) = replaced_voter(&members, self.region.node_id()) {
                return Some(format!("group {id}: node {lost}, which this node replaces, still has its vote"));
            }
            (!group.is_recovered()).then(|| format!("group {id}: applying what was applied before the start"))
        });
        let is_catching_up = self.region.is_catching_up.load(Ordering::Relaxed);
        of_groups
            .or_else(|| is_catching_up.then(|| "catching up with the leaders of the partitions".to_owned()))
            .or_else(|| self.region.protection().require_root_key().err().map(|locked| locked.to_string()))
    }

    /// Sets whether this node lacks entries that were committed while it did not run.
    pub(crate) fn set_catching_up(self, is_catching_up: bool) {
        self.region.is_catching_up.store(is_catching_up, Ordering::Relaxed);
    }

    /// How long another member may be away, at the recent load, and still catch up from this node's log. `None` if there
    /// is no other member.
    #[must_use]
    pub(crate) fn max_absence(self) -> Option<Duration> {
        let until_scrubbed = self.region.settings.scrub_interval / limits::SCRUB_PATIENCE_DIVISOR;
        Some(self.region.all_groups().filter_map(Group::log_reach).min()?.min(until_scrubbed))
    }

    /// How long the log thread has been writing.
    #[must_use]
    pub(crate) fn log_write_duration(self) -> Duration {
        self.region.groups().map(Group::log_write_duration).next().unwrap_or_default()
    }

    fn partition_problem(self, partition: &Partition) -> Option<String> {
        let id = partition.id();
        if let Some(reason) = partition.group.stop_reason() {
            return Some(format!("partition {id}: stopped: {reason}"));
        }
        // In any role: the node soon applies nothing, so its watches would report that nothing has happened.
        let stalled = partition.group.log_write_duration();
        if stalled > Duration::from_millis(limits::DISK_STALL_MS) {
            return Some(format!("partition {id}: a disk write has been stalled for {} s", stalled.as_secs()));
        }
        let leader = partition.group.leader();
        if leader.leads {
            return self.leader_problem(partition).map(|why| format!("partition {id}: {why}"));
        }
        match leader.leader {
            None => Some(format!("partition {id}: no leader is known")),
            Some(node_id) if self.region.peers.is_reachable(node_id) => None,
            Some(node_id) => Some(format!("partition {id}: its leader, node {node_id}, is unreachable")),
        }
    }

    fn leader_problem(self, partition: &Partition) -> Option<String> {
        if !partition.slot.is_serving() {
            return Some("this node leads it, and does not serve it yet".to_owned());
        }
        let voters = partition.group.members().voters;
        let reached = voters.iter().filter(|voter| self.region.peers.is_reachable(**voter)).count();
        let few = reached <= voters.len() / 2;
        few.then(|| {
            format!("this node leads it and reaches only {reached} of {} voters: it cannot commit", voters.len())
        })
    }
}

/// Another voter with the peer address of this node.
fn replaced_voter(members: &Membership, me: NodeId) -> Option<NodeId> {
    let peer_of = |node_id: &NodeId| members.nodes.get(node_id).map(|at| &at.peer).filter(|peer| !peer.is_empty());
    let own = peer_of(&me)?;
    members.voters.iter().copied().find(|voter| *voter != me && peer_of(voter) == Some(own))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::raft::Address;

    #[test]
    fn a_replacement_waits_until_the_lost_node_has_no_vote() {
        let address = |number| Address { peer: format!("10.0.0.{}", number % 1_000), ..Address::default() };
        let group = |voters: &[NodeId], learners: &[NodeId]| Membership {
            voters: voters.iter().copied().collect(),
            nodes: voters.iter().chain(learners).map(|number| (*number, address(*number))).collect(),
            ..Membership::default()
        };
        assert_eq!(replaced_voter(&group(&[1, 2, 3], &[1_003]), 1_003), Some(3));
        assert_eq!(replaced_voter(&group(&[1, 2, 1_003], &[3]), 1_003), None);
        assert_eq!(replaced_voter(&group(&[1, 2, 3], &[4]), 4), None, "a permanent learner");
    }
}
