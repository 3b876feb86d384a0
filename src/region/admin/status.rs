//! The status of a node and its groups, for operators.

use crate::base::ids::{PartitionId, RegionName};
use crate::base::time::LogTime;
use crate::consensus::raft::{Leadership, Membership};
use crate::reports::health::Judgement;

/// The status of a node.
#[derive(Clone, Debug)]
pub(crate) struct Status {
    /// The permanent name of the cluster.
    pub cluster_id: String,
    /// The number of the node.
    pub node_id: u64,
    /// Its region.
    pub region: RegionName,
    /// The number of partitions of the cluster.
    pub partitions: u16,
    /// Every group of the node, by partition.
    pub groups: Vec<GroupStatus>,
    /// Free bytes on the data disk.
    pub free_disk_bytes: u64,
    /// Why some or all new keys are refused here, or the disk is too full to grant any.
    pub refusing: Option<String>,
    /// The health of the cluster, as the node sees it.
    pub health: Judgement,
}

/// Whether a group serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GroupState {
    /// It serves.
    Serving,
    /// It has stopped until the node is restarted. The text says why, and what to do.
    Stopped(String),
}

/// The role of this node in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// It leads.
    Leader,
    /// It votes, and follows a leader.
    Follower,
    /// It is a member without a vote, or not a member yet.
    Learner,
    /// It votes, and knows no leader.
    Candidate,
    /// The group has stopped on this node.
    Stopped,
}

impl Role {
    /// The role of a node, by the group's leader and voters.
    #[must_use]
    pub(crate) fn of(node_id: u64, now: Leadership, members: &Membership, stopped: bool) -> Self {
        if stopped {
            return Self::Stopped;
        }
        match (now.leads, members.voters.contains(&node_id), now.leader) {
            (true, _, _) => Self::Leader,
            (false, true, Some(_)) => Self::Follower,
            (false, true, None) => Self::Candidate,
            (false, false, _) => Self::Learner,
        }
    }

    /// Every role.
    pub(crate) const ALL: [Self; 5] = [Self::Leader, Self::Follower, Self::Learner, Self::Candidate, Self::Stopped];

    /// The name in the API.
    #[must_use]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Candidate => "candidate",
            Self::Stopped => "stopped",
        }
    }
}

/// The status of one group.
#[derive(Clone, Debug)]
pub(crate) struct GroupStatus {
    /// Its partition.
    pub partition: PartitionId,
    /// Whether it serves.
    pub state: GroupState,
    /// The role of this node.
    pub role: Role,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// The Raft term.
    pub term: u64,
    /// The last entry of the log.
    pub last_log_index: u64,
    /// The last applied entry.
    pub applied_index: u64,
    /// The last entry that a snapshot includes.
    pub snapshot_index: u64,
    /// The last purged entry.
    pub purged_index: u64,
    /// Log time.
    pub log_time: LogTime,
    /// Whether the clock is too far ahead of log time, and no operator has accepted that.
    pub clock_held: bool,
    /// The number of keys in progress.
    pub keys_in_progress: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_what_leader_and_voters_make_it() {
        let members = Membership { voters: [1, 2].into(), ..Membership::default() };
        let led = |leader| Leadership { term: 1, leader, leads: leader == Some(1), ..Leadership::default() };
        let of = |node, leader| Role::of(node, led(leader), &members, false);
        assert_eq!(of(1, Some(1)), Role::Leader);
        assert_eq!(of(1, Some(2)), Role::Follower);
        assert_eq!(of(1, None), Role::Candidate);
        assert_eq!(of(3, Some(2)), Role::Learner);
        assert_eq!(Role::of(1, led(Some(1)), &members, true), Role::Stopped);
    }
}
