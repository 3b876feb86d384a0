//! The leader of a group as one node knows it, and whether it is just being replaced.

use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::consensus::raft::types::NodeId;

/// The time that a new leader has for its election, its start and its first home leases. Calls wait for these.
const SUCCESSION: Duration = Duration::from_secs(2);

/// The leader of a group, as this node knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader.
    pub leads: bool,
    /// When this node learned of this term and leader.
    pub since: Option<Monotonic>,
    /// When it last lost a leader that had led for longer than a succession takes.
    pub succession_began: Option<Monotonic>,
}

impl Leadership {
    /// Whether a leader was replaced so recently that the next one need not serve yet. Failed elections and short terms
    /// do not extend that time, so a group that finds no lasting leader is not excused.
    #[must_use]
    pub(crate) fn is_changing(&self, now: Monotonic) -> bool {
        self.succession_began.is_some_and(|began| now.since(began) < SUCCESSION)
    }

    /// Records the term and the leader that this node knows at `now`.
    pub(super) fn observe(&mut self, term: u64, leader: Option<NodeId>, now: Monotonic) {
        if (term, leader) == (self.term, self.leader) {
            return;
        }
        if self.leader.is_some() && self.since.is_some_and(|since| now.since(since) >= SUCCESSION) {
            self.succession_began = Some(now);
        }
        self.term = term;
        self.leader = leader;
        self.since = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which the leader counts as changing, if node 1 leads for ten, and `later` gives the term and the
    /// leader of each second after that.
    fn seconds_of_change(later: fn(u64) -> (u64, Option<NodeId>)) -> Vec<u64> {
        let mut leadership = Leadership::default();
        let is_changing = |second: &u64| {
            let now = Monotonic::at(Duration::from_secs(*second));
            let (term, leader) = if *second < 10 { (1, Some(1)) } else { later(*second) };
            leadership.observe(term, leader, now);
            leadership.is_changing(now)
        };
        (0..30).filter(is_changing).collect()
    }

    #[test]
    fn each_lasting_leader_is_followed_by_a_short_change() {
        assert_eq!(seconds_of_change(|second| (1 + second / 10, Some(2))), [10, 11, 20, 21]);
    }

    #[test]
    fn failed_elections_and_short_terms_do_not_extend_a_change() {
        assert_eq!(seconds_of_change(|second| (second / 3, None)), [10, 11]);
        assert_eq!(seconds_of_change(|second| (second, Some(2))), [10, 11]);
    }
}
