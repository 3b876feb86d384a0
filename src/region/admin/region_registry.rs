//! The regions of the cluster, as this node has applied them: their status, their nodes, and the homes that they act
//! for.

use std::collections::BTreeSet;

use crate::base::ids::RegionName;
use crate::consensus::raft::Membership;
use crate::region::Region;
use crate::rules::cluster_config::regions::{RegionEntry, RegionState, Regions, may_act};

/// The state of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RegionOverview {
    /// Its name.
    pub name: RegionName,
    /// Its entry in the cluster configuration: its status, and whether it is a witness.
    pub entry: RegionEntry,
    /// Its nodes that are members of the global group of partition 0.
    pub nodes: BTreeSet<u64>,
    /// Those of them that vote in every global group.
    pub voters: BTreeSet<u64>,
    /// How many homes it acts for, each counted once for each partition.
    pub acting_homes: usize,
    /// In how many of them its permission to act is being changed, since it was added or drains.
    pub changing_homes: usize,
}

/// The regions of the cluster.
#[derive(Clone, Copy)]
pub(crate) struct RegionRegistry<'a> {
    pub(in crate::region) region: &'a Region,
}

impl RegionRegistry<'_> {
    /// The regions, by name. Until one is added or removed, they are those that the cluster was created with. Empty in
    /// a single-region cluster to which no region was ever added.
    #[must_use]
    pub(crate) fn regions(self) -> Regions {
        let known = self.region.cluster_config().regions.clone();
        if !known.is_empty() || self.region.global.is_none() {
            return known;
        }
        let entry = |is_witness| RegionEntry::new(RegionState::Active, is_witness, BTreeSet::new());
        let members = self.global_members();
        // A region that has nodes there and may not act is a witness.
        let witnesses = members.nodes.values().filter_map(|at| RegionName::parse(&at.region).ok());
        let acting = self.region.settings.regions.iter().cloned().map(|name| (name, entry(false)));
        witnesses.map(|name| (name, entry(true))).chain(acting).collect()
    }

    /// The members of the global group of partition 0.
    pub(crate) fn global_members(self) -> Membership {
        let first = self.region.global.as_ref().and_then(|global| global.replicas().next());
        first.map(|first| first.group().members()).unwrap_or_default()
    }

    /// The state of each region.
    #[must_use]
    pub(crate) fn overviews(self) -> Vec<RegionOverview> {
        let members = self.global_members();
        let replicas = self.region.global.iter().flat_map(|global| global.replicas());
        let voters = voters_of_all(replicas.map(|replica| replica.group().members()));
        let homes = self.region.homes().statuses();
        let status = |(name, registered): (RegionName, RegionEntry)| {
            let nodes = members.nodes.iter().filter(|(_, at)| at.region == name.as_str());
            let nodes: BTreeSet<u64> = nodes.map(|(node_id, _)| *node_id).collect();
            let is_to_act = may_act(&registered);
            RegionOverview {
                voters: nodes.intersection(&voters).copied().collect(),
                acting_homes: homes.iter().filter(|status| status.home.acting == name).count(),
                changing_homes: homes.iter().filter(|status| status.home.order.contains(&name) != is_to_act).count(),
                name,
                entry: registered,
                nodes,
            }
        };
        self.regions().into_iter().map(status).collect()
    }
}

/// The nodes that have their vote in all groups. A region is safe to rely on only then: the groups get a voter one after
/// another.
fn voters_of_all(groups: impl Iterator<Item = Membership>) -> BTreeSet<u64> {
    groups.map(|members| &members.voters - &members.joining).reduce(|all, voters| &all & &voters).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_a_voter_once_every_group_has_added_it() {
        let done = Membership { voters: [1, 4].into(), ..Membership::default() };
        let before = Membership { voters: [1].into(), ..Membership::default() };
        let joint = Membership { joining: [4].into(), changing: true, ..done.clone() };
        for (last, expected) in [(before, vec![1]), (joint, vec![1]), (done.clone(), vec![1, 4])] {
            assert_eq!(Vec::from_iter(voters_of_all([done.clone(), last].into_iter())), expected);
        }
    }
}
