//! Pure rules for membership changes and leader transfers, evaluated by the leader of a group.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::PartitionId;
use crate::base::limits;
use crate::base::peer_proto::v1::Node;

/// The state of a group, as its leader has it.
#[derive(Clone, Debug)]
pub(crate) struct GroupView {
    /// The group's partition.
    pub(crate) partition: PartitionId,
    /// The leader.
    pub(crate) leader: u64,
    /// The voters.
    pub(crate) voters: BTreeSet<u64>,
    /// The voters that are candidates for the leadership.
    pub(crate) leader_candidates: BTreeSet<u64>,
    /// All members.
    pub(crate) nodes: BTreeSet<u64>,
    /// The members that reply, including the leader.
    pub(crate) reachable: BTreeSet<u64>,
    /// For each voter, the number of members with which its calls fail in either direction.
    pub(crate) broken_links: BTreeMap<u64, usize>,
    /// Index of the last log entry.
    pub(crate) last: u64,
    /// The last replicated index of each member.
    pub(crate) matched: BTreeMap<u64, u64>,
}

impl GroupView {
    /// The number of entries that a member is behind.
    pub(crate) fn entries_behind(&self, node_id: u64) -> u64 {
        if node_id == self.leader {
            return 0;
        }
        self.last.saturating_sub(self.matched.get(&node_id).copied().unwrap_or_default())
    }

    /// The number of members that could not use a voter as their leader, because calls between them fail.
    pub(crate) fn broken_links(&self, node_id: u64) -> usize {
        self.broken_links.get(&node_id).copied().unwrap_or_default()
    }

    /// Whether a member replies and has nearly caught up.
    pub(crate) fn is_ready(&self, node_id: u64) -> bool {
        self.reachable.contains(&node_id) && self.entries_behind(node_id) <= limits::MAX_LAG_ENTRIES
    }
}

/// How much an acting region uses the global group of a partition. Grants that callers wait for count first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RegionLoad {
    /// Its `global` grants an hour. Each waits until the group has it.
    pub(crate) grants: u64,
    /// The number of homes that it acts for. It replicates their keys in the background.
    pub(crate) homes: usize,
}

/// The region that should lead a global group: the one with most `global` grants, once it has more than twice as many
/// as the current leader's region. Without such grants the region that acts for most homes; the partition's number
/// decides between equal ones. Regions that do not act, such as a witness, are not in `acting` and are never chosen.
pub(crate) fn preferred_region<'a>(
    here: &'a str,
    acting: &BTreeMap<&'a str, RegionLoad>,
    partition: PartitionId,
) -> &'a str {
    let most = acting.values().max().copied().unwrap_or_default();
    let own = acting.get(here).copied().unwrap_or_default();
    if most.grants > 0 && own.grants.saturating_mul(2) >= most.grants {
        return here;
    }
    let even: Vec<&str> = acting.iter().filter(|(_, part)| **part == most).map(|(region, _)| *region).collect();
    let place = usize::from(partition.0).checked_rem(even.len());
    place.and_then(|place| even.get(place)).copied().unwrap_or(here)
}

/// Whether these voters keep a majority whichever region is lost. Each is named by its region.
pub(crate) fn survives_region_loss(voters: &[String]) -> bool {
    let lost = |region: &String| voters.iter().filter(|other| *other == region).count();
    let most = voters.iter().map(lost).max().unwrap_or_default();
    voters.len().saturating_sub(most) > voters.len() / 2
}

/// The instructions for a known node number with another data directory.
pub(crate) fn lost_data_directory(node_id: u64) -> String {
    format!(
        "node {node_id} lost its data directory: give it a new node_id, with `holdfast setup add` or --join, then \
         `holdfast ctl members replace {node_id} --with M`. That needs a majority of the nodes: if most have lost their \
         data, follow docs/operations/lost-majority.md"
    )
}

/// The same for a node of `region`, in a cluster whose global group has the `members`, each with its region. The only
/// node of a region cannot be replaced, because no other has the region's data.
pub(crate) fn lost_data_directory_in(node_id: u64, region: &str, members: &[(u64, &str)]) -> String {
    let others = || members.iter().filter(|(other, _)| *other != node_id);
    if others().next().is_none() || others().any(|(_, of)| *of == region) {
        return lost_data_directory(node_id);
    }
    format!(
        "node {node_id} lost its data directory, and was the only node of region {region}, so no node can replace it: \
         declare the region lost and add another, as docs/operations/lost-disk.md describes"
    )
}

/// The instructions for a new node whose number a former member has had.
pub(crate) fn node_id_was_used(node_id: u64) -> String {
    format!("a former member has had the number {node_id}: start this node with a node_id that was never used")
}

/// The instructions for a new node whose number is in use in another region.
pub(crate) fn node_id_in_use(other: &Node) -> String {
    let Node { node_id, region, .. } = other;
    format!("node {node_id} belongs to region {region}: start this node with a node_id that no region uses")
}

/// The node that a global group makes a voter when `promote` is requested. The group has to keep a majority whichever
/// region is lost: a node whose vote would break that stays a learner, and a learner becomes a voter once it is needed.
/// `regions` has the region of each member.
///
/// # Errors
/// If a voter is removed and no node can replace it.
pub(crate) fn voter_to_promote(
    view: &GroupView,
    regions: &BTreeMap<u64, String>,
    promote: Option<u64>,
    remove: Option<u64>,
) -> Result<Option<u64>, String> {
    let spares = |promoted: &Option<u64>, removed: Option<u64>| {
        let after: BTreeSet<u64> =
            view.voters.iter().copied().chain(*promoted).filter(|id| Some(*id) != removed).collect();
        survives_region_loss(&after.iter().filter_map(|id| regions.get(id).cloned()).collect::<Vec<_>>())
    };
    let listens = |id: &u64| !view.voters.contains(id) && Some(*id) != remove && view.is_ready(*id);
    let listeners = view.nodes.iter().copied().filter(listens).map(Some);
    if let Some(best) = promote.map(Some).into_iter().chain([None]).chain(listeners).find(|one| spares(one, remove)) {
        return Ok(best);
    }
    match remove.filter(|leaving| view.voters.contains(leaving)) {
        Some(leaving) if spares(&None, None) => Err(format!(
            "without node {leaving} the cluster would not survive the loss of a region: start another node in its \
             place, and then run `holdfast ctl members replace {leaving} --with M`"
        )),
        Some(_) => Ok(promote),
        None => Ok(None),
    }
}

/// Checks a change of voters.
///
/// # Errors
/// Why it is refused, and what to do.
pub(crate) fn check_voters(view: &GroupView, promote: Option<u64>, remove: Option<u64>) -> Result<(), String> {
    let partition = view.partition;
    if let Some(node) = promote.filter(|node| !view.voters.contains(node)) {
        check_promotion(view, node)?;
    }
    let Some(leaving) = remove.filter(|node| view.nodes.contains(node)) else { return Ok(()) };
    let mut left = view.voters.clone();
    left.extend(promote);
    left.remove(&leaving);
    if left.is_empty() {
        return Err(format!(
            "node {leaving} is the only voter of partition {partition}: promote another node first, or replace it"
        ));
    }
    let answering = left.intersection(&view.reachable).count();
    let needed = left.len() / 2 + 1;
    if answering < needed {
        return Err(format!(
            "without node {leaving}, partition {partition} has the voters {}, of which {answering} respond and \
             {needed} are needed: start them first",
            join_ids(&left)
        ));
    }
    Ok(())
}

fn check_promotion(view: &GroupView, node: u64) -> Result<(), String> {
    let partition = view.partition;
    if !view.nodes.contains(&node) {
        return Err(format!(
            "node {node} is not a member of partition {partition}: start it with --join, and wait until \
             `holdfast ctl members` lists it"
        ));
    }
    if !view.reachable.contains(&node) {
        return Err(format!("node {node} does not respond to the leader of partition {partition}: start it first"));
    }
    let (behind, most) = (view.entries_behind(node), limits::MAX_LAG_ENTRIES);
    if behind > most {
        return Err(format!(
            "node {node} is {behind} entries behind in partition {partition}, and at most {most} are allowed: wait until \
             `holdfast ctl members` shows that it has caught up"
        ));
    }
    Ok(())
}

/// Checks a transfer of the leadership.
///
/// # Errors
/// Why it is refused, and what to do.
pub(crate) fn check_transfer(view: &GroupView, to: u64) -> Result<(), String> {
    let partition = view.partition;
    if !view.voters.contains(&to) {
        return Err(format!(
            "node {to} is not a voter of partition {partition}: name one of {}",
            join_ids(&view.voters)
        ));
    }
    if to == view.leader || view.is_ready(to) {
        return Ok(());
    }
    let behind = view.entries_behind(to);
    Err(match view.reachable.contains(&to) {
        true => format!("node {to} is {behind} entries behind in partition {partition}: wait until it has caught up"),
        false => format!("node {to} does not respond to the leader of partition {partition}: start it first"),
    })
}

fn join_ids(nodes: &BTreeSet<u64>) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters 1, 2 and 3, learner 4. Node 1 leads, and all nodes reply and have caught up.
    fn view() -> GroupView {
        GroupView {
            partition: PartitionId(5),
            leader: 1,
            voters: BTreeSet::from([1, 2, 3]),
            leader_candidates: BTreeSet::from([1, 2, 3]),
            nodes: BTreeSet::from([1, 2, 3, 4]),
            reachable: BTreeSet::from([1, 2, 3, 4]),
            broken_links: BTreeMap::new(),
            last: 50_000,
            matched: BTreeMap::from([(2, 50_000), (3, 50_000), (4, 49_990)]),
        }
    }

    #[test]
    fn a_group_over_all_regions_is_led_where_most_wait_for_it() {
        let led = |here, partition, acting: &[(&'static str, u64, usize)]| {
            let part = |&(region, grants, homes): &(&'static str, u64, usize)| (region, RegionLoad { grants, homes });
            preferred_region(here, &acting.iter().map(part).collect(), PartitionId(partition))
        };
        let quiet = [("ap", 0, 1), ("eu", 0, 1), ("us", 0, 1)];
        assert_eq!([0, 1, 2, 3].map(|partition| led("us", partition, &quiet)), ["ap", "eu", "us", "ap"], "spread");
        assert_eq!(led("us", 0, &[("eu", 0, 2), ("us", 0, 1)]), "eu");

        for partition in 0..4 {
            let asked = |here, eu, us| led(here, partition, &[("ap", 0, 2), ("eu", eu, 1), ("us", us, 1)]);
            assert_eq!((asked("ap", 1, 0), asked("eu", 1, 0)), ("eu", "eu"), "a single grant that waits decides");
            assert_eq!((asked("eu", 50, 50), asked("us", 50, 50)), ("eu", "us"), "equal numbers move no leader");
            assert_eq!((asked("eu", 50, 100), asked("us", 50, 100)), ("eu", "us"), "twice as many move none either");
            assert_eq!((asked("eu", 50, 101), asked("us", 101, 50)), ("us", "eu"));
            assert_eq!(asked("witness", 50, 51), "us");
        }
        assert_eq!(led("eu", 2, &[]), "eu", "no region acts yet");
        assert_eq!([0, 1, 2].map(|partition| led("witness", partition, &quiet[1..])), ["eu", "us", "eu"]);
    }

    #[test]
    fn a_majority_is_left_without_any_region() {
        let spares = |text: &str| survives_region_loss(&text.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(spares("eu us ap") && spares("eu eu us us witness") && spares("eu eu eu eu us us us ap ap ap"));
        assert!(!spares("eu eu us ap") && !spares("eu us") && !spares("eu"));
    }

    #[test]
    fn between_regions_a_vote_is_given_where_it_is_needed() {
        let members = [(1, "eu"), (2, "us"), (3, "ap"), (4, "eu")];
        let regions: BTreeMap<u64, String> = members.map(|(id, region)| (id, region.to_owned())).into();
        let all = view();
        let between = |view: &GroupView, promote, remove| voter_to_promote(view, &regions, promote, remove);
        assert_eq!(between(&all, Some(4), None), Ok(None), "eu would have two of four votes");
        assert_eq!(between(&all, Some(4), Some(1)), Ok(Some(4)));
        assert_eq!(between(&all, None, Some(1)), Ok(Some(4)), "the learner replaces it");
        assert_eq!(between(&all, None, Some(4)), Ok(None));
        let refused = between(&all, None, Some(2)).unwrap_err();
        assert!(refused.contains("replace 2 --with M"), "{refused}");
        let silent = GroupView { reachable: BTreeSet::from([1, 2, 3]), ..view() };
        assert!(between(&silent, None, Some(1)).is_err(), "no learner can replace it");
        let broken = GroupView { voters: BTreeSet::from([1, 2]), ..view() };
        assert_eq!(between(&broken, Some(4), Some(1)), Ok(Some(4)), "the guarantee did not hold before either");
    }

    #[test]
    fn voters_change_only_when_the_group_goes_on() {
        let all = view();
        let far = GroupView { matched: BTreeMap::from([(4, 7)]), ..view() };
        let silent = GroupView { reachable: BTreeSet::from([1, 2, 3]), ..view() };
        let half = GroupView { reachable: BTreeSet::from([1, 4]), ..view() };
        let alone = GroupView { voters: BTreeSet::from([1]), nodes: BTreeSet::from([1]), ..view() };
        let cases: Vec<(&GroupView, Option<u64>, Option<u64>, &str)> = vec![
            (&all, Some(4), None, ""),
            (&all, Some(4), Some(3), ""),
            (&all, None, Some(3), ""),
            (&all, None, Some(4), ""),
            (&all, Some(2), None, ""),
            (&all, None, Some(9), ""),
            (&all, Some(9), None, "node 9 is not a member of partition 5"),
            (&far, Some(4), None, "node 4 is 49993 entries behind in partition 5"),
            (&silent, Some(4), None, "node 4 does not respond"),
            (&alone, None, Some(1), "the only voter of partition 5"),
            (&half, None, Some(3), "voters 1, 2, of which 1 respond and 2 are needed"),
            // One of three voters is left, and one is added: two of three are a majority.
            (&half, Some(4), Some(3), ""),
        ];
        for (view, promote, remove, expected) in cases {
            let got = check_voters(view, promote, remove).err().unwrap_or_default();
            assert!(got.contains(expected) && got.is_empty() == expected.is_empty(), "{promote:?} {remove:?}: {got}");
        }
    }

    #[test]
    fn a_group_goes_to_a_voter_that_can_lead_it() {
        assert_eq!(check_transfer(&view(), 2), Ok(()));
        assert_eq!(check_transfer(&view(), 1), Ok(()));
        assert!(
            check_transfer(&view(), 4)
                .is_err_and(|why| why.contains("not a voter of partition 5: name one of 1, 2, 3"))
        );
        let behind = GroupView { matched: BTreeMap::from([(2, 1)]), ..view() };
        assert!(check_transfer(&behind, 2).is_err_and(|why| why.contains("49999 entries behind")));
        let silent = GroupView { reachable: BTreeSet::from([1]), ..view() };
        assert!(check_transfer(&silent, 2).is_err_and(|why| why.contains("does not respond")));
    }
}
