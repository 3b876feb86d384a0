//! Which voters would refuse or delay new keys as the leader of a group, by their last vitals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::ids::GroupId;
use crate::consensus::raft::NodeId;
use crate::reports::health::{Contact, Nodes};

/// The voters that should not lead a group, each with the reason.
pub(super) type Unfit = BTreeMap<NodeId, &'static str>;

/// The reason of a voter that would only delay new keys.
pub(super) const SLOW_DISK: &str = "its disk is slow";

/// A disk that has been slow for this long gets no group for [`SLOW_DISK_PAUSE`] after it has recovered. If leading is what
/// overloads a volume, the group would otherwise go back and forth.
const LASTING_SLOWNESS: Duration = Duration::from_secs(1);
const SLOW_DISK_PAUSE: Duration = Duration::from_secs(30);

/// Which voters of the regional groups, or of the global ones, have disks that are much slower than those of a majority.
/// A leader answers only after its own sync.
#[derive(Default)]
pub(super) struct SlowDisks {
    slow_since: BTreeMap<NodeId, Monotonic>,
    paused_until: BTreeMap<NodeId, Monotonic>,
}

impl SlowDisks {
    pub(super) fn observe(&mut self, voters: &BTreeSet<NodeId>, nodes: &Nodes, now: Monotonic) {
        let limit_ms = nodes.slow_write_ms(voters).unwrap_or(u64::MAX);
        let slow = voters
            .iter()
            .filter(|voter| nodes.vitals(**voter).and_then(|vitals| vitals.log_write_ms) >= Some(limit_ms));
        self.slow_since = slow.map(|voter| (*voter, self.slow_since.get(voter).copied().unwrap_or(now))).collect();
        let lasting = self.slow_since.iter().filter(|(_, since)| now.since(**since) >= LASTING_SLOWNESS);
        self.paused_until.extend(lasting.map(|(voter, _)| (*voter, now.plus(SLOW_DISK_PAUSE))));
        self.paused_until.retain(|voter, until| *until > now && *voter != nodes.me);
    }

    /// Adds these voters to the unfit ones, unless the leader is among those: a slow grant is better than a refusal.
    pub(super) fn add_to(&self, mut unfit: Unfit, leader: NodeId) -> Unfit {
        if !unfit.contains_key(&leader) {
            unfit.extend(self.slow_since.keys().chain(self.paused_until.keys()).map(|voter| (*voter, SLOW_DISK)));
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
