//! Which voters would refuse or delay new keys as the leader of a group, by their last vitals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::ids::GroupId;
use crate::consensus::raft::NodeId;
use crate::reports::health::{Contact, Nodes};
use crate::router::quorum_rules::GroupView;

/// The voters that should not lead a group, each with the reason.
pub(super) type Unfit = BTreeMap<NodeId, &'static str>;

/// The reason of a voter that would only delay new keys.
pub(super) const SLOW: &str = "it is slow";

/// A voter that has been slow for this long gets no group for a pause after it has recovered.
const LASTING_SLOWNESS: Duration = Duration::from_secs(1);
/// If leading is what makes a voter slow, its groups would go back and forth. So the pause doubles whenever it is slow
/// again before as much time has passed once more.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const LONGEST_PAUSE: Duration = Duration::from_secs(16 * 60);

/// The voters that are slow, or have been of late.
#[derive(Default)]
pub(super) struct SlowVoters {
    slow_since: BTreeMap<NodeId, Monotonic>,
    pauses: BTreeMap<NodeId, Pause>,
}

#[derive(Clone, Copy)]
struct Pause {
    length: Duration,
    /// When the voter was last seen to be slow.
    began: Monotonic,
}

impl Pause {
    fn is_running(self, now: Monotonic) -> bool {
        now.since(self.began) < self.length
    }
}

impl SlowVoters {
    /// Records the voters that are slow now.
    pub(super) fn observe(&mut self, slow: impl IntoIterator<Item = NodeId>, now: Monotonic) {
        let since = |voter| (voter, self.slow_since.get(&voter).copied().unwrap_or(now));
        self.slow_since = slow.into_iter().map(since).collect();
        self.pauses.retain(|_, pause| now.since(pause.began) < 2 * pause.length);
        for (voter, _) in self.slow_since.iter().filter(|(_, since)| now.since(**since) >= LASTING_SLOWNESS) {
            let next = |last: &Pause| if last.is_running(now) { last.length } else { 2 * last.length };
            let length = self.pauses.get(voter).map_or(FIRST_PAUSE, next).min(LONGEST_PAUSE);
            self.pauses.insert(*voter, Pause { length, began: now });
        }
    }

    /// Adds these voters to the unfit ones of a group. A leader that has recovered keeps its group.
    pub(super) fn add_to(&self, mut unfit: Unfit, view: &GroupView, now: Monotonic) -> Unfit {
        let is_slow = |voter: &NodeId| self.slow_since.contains_key(voter);
        let is_avoided = |voter: &NodeId| is_slow(voter) || self.pauses.get(voter).is_some_and(|it| it.is_running(now));
        // A slow grant is better than a refusal. And if each voter was slow in its turn, the load is the cause, which the
        // last one must not be left with alone.
        if !unfit.contains_key(&view.leader) && !view.voters.iter().all(is_avoided) {
            let avoided =
                view.voters.iter().filter(|id| if **id == view.leader { is_slow(id) } else { is_avoided(id) });
            unfit.extend(avoided.map(|voter| (*voter, SLOW)));
        }
        unfit
    }
}

/// The voters that would refuse new keys, or the retries of old ones.
pub(super) fn unfit_voters(group: GroupId, voters: &BTreeSet<NodeId>, nodes: &Nodes) -> Unfit {
    let vitals_of = |voter: &NodeId| {
        let Contact::Reported(vitals) = &nodes.all.get(voter)?.contact else { return None };
        Some((*voter, vitals))
    };
    let reported: Vec<_> = voters.iter().filter_map(vitals_of).collect();
    // Followers store every key too. If the others are no majority, the space that is left is needed for completions.
    let can_spare_full = reported.iter().filter(|(_, vitals)| !vitals.disk_full).count() > voters.len() / 2;
    let unfit = reported.into_iter().filter_map(|(voter, vitals)| {
        let partition = vitals.partitions.get(usize::from(group.partition().0))?;
        if vitals.hung_read_ms > 0 {
            return Some((voter, "its reads hang"));
        }
        let grants = !group.is_global();
        if partition.global_behind || grants && partition.regional_behind {
            return Some((voter, "it is catching up"));
        }
        (grants && vitals.disk_full && can_spare_full).then_some((voter, "its disk is low"))
    });
    unfit.collect()
}
