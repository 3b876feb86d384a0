//! Adds and removes whole regions: their nodes in the global groups.
//!
//! The founders of a new region join as learners when they ask for it, and become voters once they have caught up. The
//! nodes of a removed region leave in one change for each group, after every group was checked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::timeout;

use crate::base::ids::{GroupId, HomeId, PartitionId, RegionName};
use crate::base::peer_proto::v1;
use crate::consensus::raft::{Group, Membership};
use crate::router::cluster::{Change, ChangeError, Cluster, VoterChange};
use crate::router::membership_changes::HELLO_TIMEOUT;
use crate::router::quorum_rules::{GroupView, survives_region_loss};
use crate::rules::cluster_config::regions::{RegionEntry, RegionState, Regions, is_created};
use crate::rules::multi_region::Home;
use crate::rules::multi_region::electorate::Voting;

/// The removal of all nodes of a region from a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RegionRemoval {
    /// The region.
    pub region: RegionName,
    /// Only checks whether the removal is possible now.
    pub check_only: bool,
}

/// Checks that a node of another region may join: it has to be a founder of a new region. `members` are the members of
/// the global groups: one that is listed with its data directory may continue.
fn check_founder(node: &v1::Node, regions: &Regions, members: &[v1::Node]) -> Result<(), String> {
    let v1::Node { node_id, region, disk, .. } = node;
    let is_in = members.iter().any(|member| member.node_id == *node_id && member.disk == *disk);
    let known = regions.iter().find(|(name, _)| name.as_str() == region).map(|(_, known)| known);
    match known {
        None => Err(format!(
            "there is no region {region}: add it first, with `holdfast ctl region add {region} --nodes {node_id},…`"
        )),
        Some(known) if known.state == RegionState::Removed => Err(region_removed(node)),
        Some(known) if known.founders.contains(node_id) && (known.created_on.is_empty() || is_in) => Ok(()),
        Some(_) => Err(format!(
            "region {region} exists, or is created by other nodes: give addresses of its own nodes in --join. If one \
             of them lost its data directory before the region served, remove the region, and add one with another name"
        )),
    }
}

/// Checks that a node belongs to no removed region and has no node number of one: other nodes may still identify the
/// old node by it.
fn check_not_removed(node: &v1::Node, regions: &Regions) -> Result<(), String> {
    let is_its =
        |name: &RegionName, nodes: &BTreeSet<u64>| name.as_str() == node.region || nodes.contains(&node.node_id);
    let mut removed = regions.iter().filter(|(_, known)| known.state == RegionState::Removed);
    match removed.find(|(name, known)| is_its(name, &known.founders)) {
        None => Ok(()),
        Some((name, _)) if name.as_str() == node.region => Err(region_removed(node)),
        Some((name, _)) => Err(format!(
            "node {} belonged to region {name}, which was removed: start this node with a node_id that was never used",
            node.node_id
        )),
    }
}

fn region_removed(node: &v1::Node) -> String {
    format!("region {} was removed: stop node {} for good", node.region, node.node_id)
}

/// Checks that all `local` grants of a region are replicated. `nodes` has the number of unreplicated changes of each of
/// its nodes; `None` if a node does not reply or has not applied that the region drains, so that it may have any
/// number.
fn check_local_replicated(
    name: &RegionName,
    region: &RegionEntry,
    nodes: &BTreeMap<u64, Option<u64>>,
) -> Result<(), String> {
    // A removed region was checked before, and its nodes stop.
    if region.state != RegionState::Draining || region.is_witness || !is_created(region) {
        return Ok(());
    }
    if let Some(unreplicated) = nodes.values().flatten().max().filter(|unreplicated| **unreplicated > 0) {
        return Err(format!(
            "region {name} has {unreplicated} changes of local keys that are not replicated yet: retry in a moment"
        ));
    }
    let silent = nodes.iter().filter(|(_, unreplicated)| unreplicated.is_none());
    let silent: Vec<String> = silent.map(|(node_id, _)| node_id.to_string()).collect();
    if silent.is_empty() || region.is_declared_lost {
        return Ok(());
    }
    Err(format!(
        "region {name} may have changes of local keys that are not replicated, because these nodes have not reported \
         that there are none: {}. Retry in a moment, and start them if they are down. If the region never returns, \
         declare it lost with `holdfast ctl region lost {name} --reason TEXT`",
        silent.join(", ")
    ))
}

/// Checks that no home needs a region: it acts for none, is in no home's order, and neither has nor voted in an
/// unsettled epoch that is not lost.
fn check_unused<'a>(homes: impl Iterator<Item = (&'a HomeId, &'a Home)>, region: &RegionName) -> Result<(), String> {
    for (name, home) in homes {
        if home.acting == *region || home.order.contains(region) {
            return Err(format!(
                "region {region} may still act for home {name}. Another region takes over by itself, or, if {region} \
                 is lost and failover is manual, after `holdfast ctl home move`. Retry when `holdfast ctl region` \
                 shows that {region} acts for no home"
            ));
        }
        if let Some(ended) = home.ended.iter().find(|ended| ended.region == *region && ended.lost.is_none()) {
            return Err(format!(
                "epoch {} of home {name} may have grants that only region {region} has stored: start its nodes, or \
                 declare it lost with `holdfast ctl region lost {region} --reason TEXT`",
                ended.epoch
            ));
        }
        let has_vote = |voting: &Voting| voting.electorate.voters.contains(region);
        let mut in_doubt = home.ended.iter().filter(|ended| ended.lost.is_none());
        if let Some(ended) = in_doubt.find(|ended| ended.voting.as_ref().is_some_and(has_vote)) {
            return Err(format!(
                "new keys need the votes of region {region} while epoch {} of home {name} is in doubt: start the nodes \
                 of {1}, or declare it lost with `holdfast ctl region lost {1} --reason TEXT`",
                ended.epoch, ended.region
            ));
        }
    }
    Ok(())
}

/// The effect of a region's removal on a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RemovalPlan {
    /// The nodes of the region.
    nodes: BTreeSet<u64>,
    /// Voters of other regions that become learners: with their votes one region would have too many.
    demoted: BTreeSet<u64>,
}

/// Checks that a group keeps a majority without a region, even if another region is lost. The latter is required only
/// if it holds now. `regions` has the region of each member.
fn plan_removal(view: &GroupView, regions: &BTreeMap<u64, String>, region: &RegionName) -> Result<RemovalPlan, String> {
    let leaves = |id: &u64| regions.get(id).is_some_and(|of| of == region.as_str());
    let leaving: BTreeSet<u64> = view.nodes.iter().copied().filter(leaves).collect();
    let all: BTreeSet<u64> = view.voters.difference(&leaving).copied().collect();
    if all.len() == view.voters.len() {
        return Ok(RemovalPlan { nodes: leaving, demoted: BTreeSet::new() });
    }
    let even = balanced_voters(all.clone(), regions, &view.reachable);
    let left = even.clone().unwrap_or_else(|| all.clone());
    if even.is_none() && survives_region_loss(&regions_of(&view.voters, regions)) {
        return Err(format!(
            "without region {region} the cluster would not survive the loss of another one: first add a region, or a \
             witness at a third site"
        ));
    }
    let (answering, needed) = (left.intersection(&view.reachable).count(), left.len() / 2 + 1);
    if answering < needed {
        return Err(format!(
            "without region {region}, the global group of partition {} has {} voters, of which {answering} respond and \
             {needed} are needed: start them first",
            view.partition,
            left.len()
        ));
    }
    Ok(RemovalPlan { nodes: leaving, demoted: all.difference(&left).copied().collect() })
}

fn regions_of(nodes: &BTreeSet<u64>, regions: &BTreeMap<u64, String>) -> Vec<String> {
    nodes.iter().filter_map(|id| regions.get(id).cloned()).collect()
}

/// The largest subset of these voters that has a majority whichever region is lost. Removes voters from the region that
/// has most, those that do not reply first. `None` if there are too few regions.
fn balanced_voters(
    mut voters: BTreeSet<u64>,
    regions: &BTreeMap<u64, String>,
    reachable: &BTreeSet<u64>,
) -> Option<BTreeSet<u64>> {
    while !survives_region_loss(&regions_of(&voters, regions)) {
        let votes = |id: &u64| voters.iter().filter(|other| regions.get(other) == regions.get(id)).count();
        let last = voters
            .iter()
            .copied()
            .max_by_key(|id| (votes(id), !reachable.contains(id), *id))
            .filter(|id| votes(id) > 1)?;
        voters.remove(&last);
    }
    Some(voters)
}

/// The new voters of a global group, when the node `candidate` requests a vote. They change only if learners can add
/// voters, or provide a majority whichever region is lost where there was none. All become voters at once, since one by
/// one a region would have too many votes in between. `None` if nothing improves, or the node is not ready itself.
pub(super) fn expanded_voters(
    view: &GroupView,
    regions: &BTreeMap<u64, String>,
    candidate: u64,
) -> Option<BTreeSet<u64>> {
    let is_able = |id: &u64| view.voters.contains(id) || view.is_ready(*id);
    if !is_able(&candidate) {
        return None;
    }
    let best = balanced_voters(view.nodes.iter().copied().filter(is_able).collect(), regions, &view.reachable)?;
    (best.len() > view.voters.len() || !survives_region_loss(&regions_of(&view.voters, regions))).then_some(best)
}

/// Whether the group would survive the loss of any region only if its learners were voters. `regions` has the region of
/// each member.
fn needs_learner_votes(voters: &BTreeSet<u64>, regions: &BTreeMap<u64, String>) -> bool {
    let all = regions.keys().copied().collect();
    !survives_region_loss(&regions_of(voters, regions)) && balanced_voters(all, regions, &BTreeSet::new()).is_some()
}

impl Cluster {
    /// Adds a node of another region to the global groups.
    pub(super) async fn add_founder(self: &Arc<Self>, node: &v1::Node) -> Result<(), ChangeError> {
        let Some(region) = self.region() else { return Err(super::membership_changes::still_starting()) };
        check_founder(node, &region.registry().regions(), &self.global_nodes()).map_err(ChangeError::Refused)?;
        if let Some(why) = region.expansion().backfill_pending() {
            return Err(ChangeError::Refused(why));
        }
        self.change_global_groups(&[Change::AddLearner(node.clone())]).await
    }

    /// Makes this node a voter of each global group that then still has a majority whichever region is lost.
    ///
    /// # Errors
    /// Why it is no voter yet, or which group waits for other voters. A repeated call continues with the rest.
    pub(crate) async fn become_global_voter(self: &Arc<Self>) -> Result<(), ChangeError> {
        let change = VoterChange { promote: Some(self.peers().me().node_id), remove: None, check_only: false };
        self.change_global_groups(&[Change::Voters(change)]).await?;
        let Some(region) = self.region() else { return Err(super::membership_changes::still_starting()) };
        let awaits = |group: &&Group| {
            let Membership { voters, nodes, .. } = group.members();
            needs_learner_votes(&voters, &nodes.into_iter().map(|(id, at)| (id, at.region)).collect())
        };
        match region.all_groups().filter(|group| group.id().is_global()).find(awaits) {
            Some(group) => Err(ChangeError::Refused(format!(
                "partition {} does not survive the loss of a region yet: nodes of other regions have to catch up",
                group.partition()
            ))),
            None => Ok(()),
        }
    }

    /// Checks that every global group can lose a region now, and that the region's `local` grants are replicated.
    ///
    /// # Errors
    /// Why not, and what to do.
    pub(crate) async fn check_region_removal(self: &Arc<Self>, region: &RegionName) -> Result<(), ChangeError> {
        let regions = self.region().map(|here| here.registry().regions()).unwrap_or_default();
        if let Some(known) = regions.get(region) {
            check_local_replicated(region, known, &self.unreplicated_local_of(region).await)
                .map_err(ChangeError::Refused)?;
        }
        let change = RegionRemoval { region: region.clone(), check_only: true };
        self.change_global_groups(&[Change::RemoveRegion(change)]).await
    }

    /// The number of unreplicated `local` changes of each node of a draining region, if the node reports it.
    async fn unreplicated_local_of(&self, region: &RegionName) -> BTreeMap<u64, Option<u64>> {
        let ask = |node_id: u64| async move {
            if node_id == self.peers().me().node_id {
                return (node_id, self.hello().unreplicated_local);
            }
            let Some(mut client) = self.peers().client(node_id) else { return (node_id, None) };
            let answer = timeout(HELLO_TIMEOUT, client.hello(v1::HelloRequest::default())).await;
            (node_id, answer.ok().and_then(Result::ok).and_then(|reply| reply.into_inner().unreplicated_local))
        };
        let nodes = self.global_nodes().into_iter().filter(|node| node.region == region.as_str());
        futures_util::future::join_all(nodes.map(|node| ask(node.node_id))).await.into_iter().collect()
    }

    /// Removes all nodes of a region from the global groups.
    ///
    /// # Errors
    /// Why one of the groups has not removed them. A repeated call continues with the rest.
    pub(crate) async fn remove_region(self: &Arc<Self>, region: &RegionName) -> Result<(), ChangeError> {
        let change = RegionRemoval { region: region.clone(), check_only: false };
        let Some(here) = self.region() else { return Err(super::membership_changes::still_starting()) };
        let leaves = |group: &Group| {
            let (members, leader) = (group.members(), group.leader().leader);
            let is_leaving = |id: &u64| members.nodes.get(id).is_some_and(|at| at.region == region.as_str());
            // A leader that is removed transfers the group first, which saves an election.
            let successor = leader.filter(is_leaving).and_then(|_| members.voters.iter().find(|id| !is_leaving(id)));
            let hand_over = successor.copied().map(Change::Transfer);
            (group.id(), hand_over.into_iter().chain([Change::RemoveRegion(change.clone())]).collect())
        };
        let globals = || here.all_groups().filter(|group| group.id().is_global());
        // The first partition is last: its group shows the removed nodes that they have to stop. By then they vote in
        // no other group.
        let (first, others): (Vec<_>, Vec<_>) = globals().partition(|group| group.id().partition() == PartitionId(0));
        self.change_groups(others.into_iter().map(leaves).collect()).await?;
        self.change_groups(first.into_iter().map(leaves).collect()).await
    }

    async fn change_global_groups(self: &Arc<Self>, changes: &[Change]) -> Result<(), ChangeError> {
        let Some(region) = self.region() else { return Err(super::membership_changes::still_starting()) };
        let groups: Vec<GroupId> = region.all_groups().map(Group::id).filter(|id| id.is_global()).collect();
        self.change_groups(groups.into_iter().map(|id| (id, changes.to_vec())).collect()).await
    }

    /// Refuses a node of a removed region, or with a node number of one. The node's own region may still reply to it
    /// without knowing of the removal.
    pub(super) fn check_node_not_removed(&self, node: &v1::Node) -> Result<(), ChangeError> {
        let regions = self.region().map(|region| region.registry().regions()).unwrap_or_default();
        check_not_removed(node, &regions).map_err(ChangeError::Refused)
    }

    /// Removes a region from a group that this node leads.
    pub(super) async fn remove_region_from_group(
        &self,
        group: &Group,
        change: &RegionRemoval,
    ) -> Result<(), ChangeError> {
        let RegionRemoval { region, check_only } = change;
        if !check_only && group.members().changing {
            // Completes a change that an earlier leader began: until then old and new voters cannot be distinguished.
            group.promote_and_remove(None, None).await?;
        }
        check_unused(group.homes().iter(), region).map_err(ChangeError::Refused)?;
        let regions = group.members().nodes.into_iter().map(|(id, at)| (id, at.region)).collect();
        let leaving = plan_removal(&self.group_view(group), &regions, region).map_err(ChangeError::Refused)?;
        if *check_only || leaving.nodes.is_empty() {
            return Ok(());
        }
        Ok(group.remove_members(&leaving.nodes, &leaving.demoted).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, PartitionId};
    use crate::base::time::LogTime;
    use crate::rules::multi_region::electorate::Electorate;
    use crate::rules::multi_region::state::UnsettledEpoch;

    fn region(name: &str) -> RegionName {
        RegionName::parse(name).unwrap()
    }

    #[test]
    fn only_founders_of_a_new_region_join_from_another_region() {
        let registered = |standing| RegionEntry::new(standing, false, [7, 8].into());
        let made = RegionEntry { created_on: "g".to_owned(), ..registered(RegionState::Active) };
        let regions = Regions::from([
            (region("made"), made),
            (region("ap"), registered(RegionState::Active)),
            (region("old"), registered(RegionState::Removed)),
        ]);
        let refusal = |node_id, region: &str| {
            let members = [v1::Node { node_id: 8, disk: "h".to_owned(), ..v1::Node::default() }];
            let disk = "h".to_owned();
            check_founder(
                &v1::Node { node_id, region: region.to_owned(), disk, ..v1::Node::default() },
                &regions,
                &members,
            )
            .err()
        };
        assert_eq!((refusal(7, "ap"), refusal(8, "made")), (None, None));
        for (node_id, region, expected) in [
            (9, "ap", "its own nodes"),
            (7, "made", "its own nodes"),
            (7, "sa", "add sa --nodes 7"),
            (7, "old", "was removed"),
        ] {
            assert!(refusal(node_id, region).is_some_and(|why| why.contains(expected)), "{node_id} of {region}");
        }
    }

    #[test]
    fn a_number_of_a_removed_region_is_no_other_nodes() {
        let known = |standing, nodes: &[u64]| RegionEntry::new(standing, false, nodes.iter().copied().collect());
        let regions = Regions::from([
            (region("eu"), known(RegionState::Removed, &[1])),
            (region("us"), known(RegionState::Active, &[])),
        ]);
        let refusal = |node_id, region: &str| {
            check_not_removed(&v1::Node { node_id, region: region.to_owned(), ..v1::Node::default() }, &regions).err()
        };
        assert_eq!(refusal(2, "us"), None);
        assert!(refusal(1, "us").is_some_and(|why| why.contains("node 1 belonged to region eu")));
        assert!(refusal(9, "eu").is_some_and(|why| why.contains("stop node 9 for good")));
    }

    /// A node that does not reply may have outcomes that no other region has. They would be lost with the region.
    #[test]
    fn a_region_is_removed_once_every_node_reports_that_all_local_keys_are_replicated() {
        let drains = RegionEntry::new(RegionState::Draining, false, BTreeSet::new());
        let refusal = |known: &RegionEntry, unreplicated: [Option<u64>; 2]| {
            check_local_replicated(&region("eu"), known, &(1..).zip(unreplicated).collect()).err().unwrap_or_default()
        };
        assert_eq!(refusal(&drains, [Some(0), Some(0)]), "");
        assert!(refusal(&drains, [Some(0), Some(7)]).contains("has 7 changes"));
        let silent = refusal(&drains, [Some(0), None]);
        assert!(silent.contains("there are none: 2.") && silent.contains("region lost eu"), "{silent}");
        let given_up = RegionEntry { is_declared_lost: true, ..drains.clone() };
        assert_eq!(refusal(&given_up, [None, None]), "");
        assert!(refusal(&given_up, [None, Some(7)]).contains("has 7 changes"), "the region is reachable");
        let witness = RegionEntry { is_witness: true, ..drains.clone() };
        assert_eq!(refusal(&witness, [None, None]), "", "a witness grants no keys");
        let never_created = RegionEntry { founders: [1, 2].into(), ..drains.clone() };
        assert_eq!(refusal(&never_created, [None, None]), "");
        let removed = RegionEntry { state: RegionState::Removed, ..drains };
        assert_eq!(refusal(&removed, [None, None]), "", "it was checked before its removal");
    }

    #[test]
    fn a_region_leaves_when_no_home_needs_it() {
        let ended = |region| UnsettledEpoch {
            epoch: Epoch(2),
            region,
            incarnation: 0,
            ended_at: LogTime::default(),
            lost: None,
            voting: None,
        };
        let home = |acting: &str, order: &[&str], ended| Home {
            epoch: Epoch(3),
            acting: region(acting),
            incarnation: 0,
            lost: None,
            renewal: 0,
            renewed_in: None,
            lease_ms: 0,
            ended,
            global_since: None,
            horizon_ms: None,
            order: order.iter().map(|name| region(name)).collect(),
            incarnations: BTreeMap::new(),
            voting: None,
        };
        let refusal = |home: Home| {
            check_unused([(&region("eu").home(), &home)].into_iter(), &region("ap")).err().unwrap_or_default()
        };
        assert_eq!(refusal(home("us", &["us", "eu"], vec![ended(region("eu"))])), "");
        assert!(refusal(home("ap", &["us", "eu"], Vec::new())).contains("may still act for home eu"));
        let listed = refusal(home("us", &["us", "ap"], Vec::new()));
        assert!(
            listed.contains("may still act") && !listed.contains("drain"),
            "a removed region is not draining: {listed}"
        );
        let hidden = refusal(home("us", &["us"], vec![ended(region("ap"))]));
        assert!(hidden.contains("epoch 2 of home eu") && hidden.contains("region lost ap"), "{hidden}");
        let voting = Some(Electorate { revision: 1, voters: ["ap", "eu", "sa", "us"].map(region).into() }.into());
        let voted = refusal(home("us", &["us"], vec![UnsettledEpoch { voting, ..ended(region("eu")) }]));
        assert!(voted.contains("votes of region ap") && voted.contains("region lost eu"), "{voted}");
    }

    /// Node 1 leads. Nodes are numbered in the order of the given regions, and all reply.
    fn group(of: &[&str]) -> (GroupView, BTreeMap<u64, String>) {
        let regions: BTreeMap<u64, String> = (1..).zip(of.iter().map(|name| (*name).to_owned())).collect();
        let all: BTreeSet<u64> = regions.keys().copied().collect();
        let view = GroupView {
            partition: PartitionId(5),
            leader: 1,
            voters: all.clone(),
            leader_candidates: all.clone(),
            nodes: all.clone(),
            reachable: all,
            broken_links: BTreeMap::new(),
            last: 0,
            matched: BTreeMap::new(),
        };
        (view, regions)
    }

    /// A region ends up with the same number of votes, in whatever order its nodes join.
    #[test]
    fn learners_become_voters_together_if_that_adds_votes() {
        let votes = |of: &[&str], voters: &[u64]| {
            let (view, regions) = group(of);
            expanded_voters(&GroupView { voters: voters.iter().copied().collect(), ..view }, &regions, 2)
        };
        let all = |voters: &[u64]| Some(voters.iter().copied().collect());
        assert_eq!(votes(&["eu", "us"], &[1]), None, "with two regions, the loss of either would stop the group");
        assert_eq!(votes(&["eu", "us", "w"], &[1]), all(&[1, 2, 3]));
        assert_eq!(votes(&["eu", "eu", "eu", "us", "us", "us", "w"], &[1, 2, 3]), all(&[1, 2, 3, 4, 5, 6, 7]));
        assert_eq!(votes(&["eu", "eu", "eu", "us", "w"], &[1, 2, 3]), all(&[1, 4, 5]), "two of eu stay learners");
        assert_eq!(votes(&["eu", "us", "w", "us", "eu"], &[1, 2, 3]), all(&[1, 2, 3, 4, 5]), "both at once");
        assert_eq!(votes(&["eu", "us", "w", "us"], &[1, 2, 3]), None, "one region would have two of four votes");
        assert_eq!(votes(&["eu", "us", "ap"], &[1, 2, 3]), None, "all vote");
    }

    /// A learner that does not reply delays a new region, and does not affect others.
    #[test]
    fn a_vote_that_needs_other_learners_is_requested_again() {
        let (view, regions) = group(&["eu", "us", "w"]);
        let silent = GroupView { voters: [1].into(), reachable: [1, 2].into(), ..view };
        assert_eq!(expanded_voters(&silent, &regions, 2), None);
        assert!(needs_learner_votes(&silent.voters, &regions));
        assert!(!needs_learner_votes(&silent.nodes, &regions), "all vote");
        assert!(!needs_learner_votes(&silent.voters, &group(&["eu", "us"]).1), "there is no third region");
    }

    #[test]
    fn a_node_that_is_not_ready_does_not_become_a_voter() {
        let (view, regions) = group(&["eu", "us", "w", "ap"]);
        let late = GroupView { voters: [1].into(), reachable: [1, 2, 3].into(), ..view };
        assert_eq!(expanded_voters(&late, &regions, 2), Some([1, 2, 3].into()));
        assert_eq!(expanded_voters(&late, &regions, 4), None, "the node that asks has to be ready itself");
    }

    #[test]
    fn a_region_leaves_when_the_others_go_on_without_it_and_one_more() {
        let goes = |of: &[&str], name: &str| {
            let (view, regions) = group(of);
            plan_removal(&view, &regions, &region(name))
        };
        let go = |nodes: &[u64], listen: &[u64]| {
            Ok(RemovalPlan { nodes: nodes.iter().copied().collect(), demoted: listen.iter().copied().collect() })
        };
        assert_eq!(goes(&["eu", "us", "ap", "sa"], "sa"), go(&[4], &[]));
        assert_eq!(goes(&["eu", "eu", "us", "us", "ap", "ap", "w"], "ap"), go(&[5, 6], &[]), "a witness remains");
        assert_eq!(goes(&["eu", "us", "ap", "sa", "sa"], "eu"), go(&[1], &[5]), "sa would have two of four votes");
        assert!(goes(&["eu", "us", "ap"], "ap").is_err_and(|why| why.contains("witness at a third site")));
        assert_eq!(goes(&["eu", "us"], "us"), go(&[2], &[]), "the guarantee did not hold before either");
        assert_eq!(goes(&["eu", "us", "ap"], "sa"), go(&[], &[]), "the region has been removed");
        let (view, regions) = group(&["eu", "us", "ap", "sa", "sa"]);
        let silent = GroupView { reachable: [1, 2, 3, 5].into(), ..view };
        assert_eq!(plan_removal(&silent, &regions, &region("eu")), go(&[1], &[4]), "a silent node loses its vote");
        let (view, regions) = group(&["eu", "us", "ap", "sa"]);
        let silent = GroupView { reachable: [1, 4].into(), ..view };
        let refused = plan_removal(&silent, &regions, &region("sa")).unwrap_err();
        assert!(refused.contains("3 voters") && refused.contains("1 respond and 2 are needed"), "{refused}");
    }
}
