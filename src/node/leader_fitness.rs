//! Which voters would refuse new keys as the leader of a group, by their last vitals.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::GroupId;
use crate::consensus::raft::NodeId;
use crate::reports::health::{Contact, Nodes};

/// The voters that should not lead a group, each with the reason.
pub(super) type Unfit = BTreeMap<NodeId, &'static str>;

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
        let grants = !group.is_global();
        if partition.global_behind || grants && partition.regional_behind {
            return Some((voter, "it is catching up"));
        }
        (grants && vitals.disk_full && can_spare_full).then_some((voter, "its disk is low"))
    });
    unfit.collect()
}
