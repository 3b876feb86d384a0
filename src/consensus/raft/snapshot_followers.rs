//! Tracks the followers that were sent a snapshot, until they have caught up. Each still needs the entries that arrived
//! during its transfer. If those were purged it would get another snapshot, and under steady load never catch up.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::limits;
use crate::consensus::raft::types::NodeId;

/// As long as the snapshot is kept, so that an interrupted transfer can continue.
const PATIENCE: Duration = Duration::from_millis(limits::EXPORT_IDLE_MS);

/// The followers of one group whose transfer has ended, with success or not.
#[derive(Default)]
pub(super) struct SnapshotFollowers(BTreeMap<NodeId, LastProgress>);

struct LastProgress {
    index: u64,
    at: Monotonic,
}

impl SnapshotFollowers {
    /// Begins to track a follower.
    pub(super) fn add(&mut self, follower: NodeId, now: Monotonic) {
        self.0.insert(follower, LastProgress { index: 0, at: now });
    }

    /// Whether a follower lacks the entry `index` and makes progress. Forgets all others. `matched` has the last entry
    /// of each member.
    pub(super) fn need(&mut self, index: u64, matched: &BTreeMap<NodeId, u64>, now: Monotonic) -> bool {
        self.0.retain(|follower, last| {
            let Some(&reached) = matched.get(follower) else { return false };
            if reached > last.index {
                *last = LastProgress { index: reached, at: now };
            }
            reached < index && now.since(last.at) <= PATIENCE
        });
        !self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(periods: u32) -> Monotonic {
        Monotonic::at(PATIENCE * periods)
    }

    #[test]
    fn a_follower_has_time_until_it_stalls_catches_up_or_leaves() {
        for (matched, periods) in [((2, 50), 52), ((2, 100), 50), ((3, 0), 50)] {
            let mut followers = SnapshotFollowers::default();
            followers.add(2, after(0));
            assert!((0..=50).all(|step| followers.need(100, &[(2, u64::from(step))].into(), after(step))));
            assert!(!followers.need(100, &[matched].into(), after(periods)), "{matched:?}");
            assert!(!followers.need(900, &[(2, 101)].into(), after(periods)), "it is a follower like any other now");
        }
    }
}
