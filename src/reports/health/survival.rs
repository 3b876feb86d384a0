//! What further loss a cluster would survive: whether the nodes that are left would grant every new key, after
//! elections and failovers, and without an operator.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Contact, Facts, has_majority};
use super::new_keys::NewKeys;
use crate::base::humanize::listed;

/// What further loss new keys would survive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survival {
    /// That of any one node.
    pub node: bool,
    /// That of any one region.
    pub region: bool,
    /// The same in sentences, with the reason for what would not be survived.
    pub text: String,
}

pub(super) fn judge(facts: &Facts, new_keys: &NewKeys) -> Option<Survival> {
    if new_keys.refusal().is_some() {
        let text = "The cluster would survive no further loss, because new keys are refused already.".to_owned();
        return Some(Survival { node: false, region: false, text });
    }
    if facts.nodes.all.values().any(|node| node.contact == Contact::Unasked) {
        return None;
    }
    let quorums = Quorums::new(facts);
    let of_node = quorums.node_losses().find_map(|loss| quorums.consequence(&loss));
    let of_region = quorums.region_losses().find_map(|loss| quorums.consequence(&loss));
    let text = match (&of_node, &of_region) {
        (None, None) => "The cluster would survive the loss of any one node or region.".to_owned(),
        (None, Some(why)) => format!("The cluster would survive the loss of any one node, but not that of {why}."),
        (Some(why), _) => format!("The cluster would not survive the loss of {why}."),
    };
    Some(Survival { node: of_node.is_none(), region: of_region.is_none(), text })
}

/// The losses that would leave no majority now, and would leave one if all nodes worked. `None` if there are none, or
/// if no majority is left already.
pub(super) fn newly_fatal_losses(facts: &Facts) -> Option<String> {
    let quorums = Quorums::new(facts);
    if !quorums.remain_among(&quorums.working) {
        return None;
    }
    let all: BTreeSet<u64> = facts.nodes.all.keys().copied().collect();
    let is_newly_fatal =
        |loss: &Loss| quorums.are_in(&(&all - &loss.nodes)) && !quorums.remain_among(&(&quorums.working - &loss.nodes));
    let mut fatal: Vec<Loss> = quorums.node_losses().filter(is_newly_fatal).collect();
    if fatal.is_empty() {
        fatal = quorums.region_losses().filter(is_newly_fatal).collect();
    }
    (!fatal.is_empty()).then(|| listed(fatal.iter().map(|loss| &loss.name)))
}

/// Nodes that are lost together.
struct Loss {
    name: String,
    nodes: BTreeSet<u64>,
}

/// The majorities that a grant needs, and the nodes that can form them now.
struct Quorums<'a> {
    facts: &'a Facts,
    voters_by_region: BTreeMap<&'a str, BTreeSet<u64>>,
    electorates: BTreeSet<&'a BTreeSet<String>>,
    /// The nodes that answer, and run all of their groups.
    working: BTreeSet<u64>,
}

impl<'a> Quorums<'a> {
    fn new(facts: &'a Facts) -> Self {
        let nodes = &facts.nodes;
        let has_stopped =
            |id| nodes.vitals(id).is_some_and(|vitals| vitals.partitions.iter().any(|one| !one.stopped.is_empty()));
        Self {
            facts,
            voters_by_region: nodes.regions().into_iter().map(|region| (region, nodes.voters_of(region))).collect(),
            electorates: facts.partitions.iter().flat_map(|partition| &partition.electorates).collect(),
            working: nodes.all.keys().copied().filter(|id| !nodes.is_down(*id) && !has_stopped(*id)).collect(),
        }
    }

    fn node_losses(&self) -> impl Iterator<Item = Loss> {
        self.facts.nodes.all.keys().map(|node_id| Loss { name: format!("node {node_id}"), nodes: [*node_id].into() })
    }

    fn region_losses(&self) -> impl Iterator<Item = Loss> {
        let regions = self.voters_by_region.keys();
        regions.map(|name| Loss { name: format!("region {name}"), nodes: self.facts.nodes.of_region(name).collect() })
    }

    /// The name of a loss, and why it would stop new keys. `None` if it would not.
    fn consequence(&self, loss: &Loss) -> Option<String> {
        let left = &self.working - &loss.nodes;
        let lost: Vec<&str> = self.voters_by_region.keys().copied().filter(|name| !self.serves(name, &left)).collect();
        let moving = || self.facts.homes().filter(|home| home.acting.as_deref().is_some_and(|at| lost.contains(&at)));
        let has_valid_certificate = |node_id: &u64| !self.facts.nodes.has_expired_certificate(*node_id);
        let why = if loss.nodes.len() == self.facts.nodes.all.len() {
            "it is the only one"
        } else if !self.remain_among(&left) {
            "no majority would be left"
        } else if !self.remain_among(&left.iter().copied().filter(has_valid_certificate).collect()) {
            "too few of the others have a valid certificate"
        } else if moving().any(|home| home.has_fixed_keys && !home.is_global) {
            "new untagged keys with a fixed home would be in doubt"
        } else if self.facts.is_failover_manual && moving().next().is_some() {
            "failover is manual, and some keys would wait for an operator"
        } else {
            return None;
        };
        Some(format!("{}, because {why}", loss.name))
    }

    /// Whether one of these nodes has all majorities among those with which it is connected in both directions.
    fn remain_among(&self, left: &BTreeSet<u64>) -> bool {
        let nodes = &self.facts.nodes;
        left.iter().any(|one| {
            let is_connected = |other: &u64| !nodes.cannot_call(*one, *other) && !nodes.cannot_call(*other, *one);
            self.are_in(&left.iter().copied().filter(is_connected).collect())
        })
    }

    /// Whether these nodes include all majorities.
    fn are_in(&self, left: &BTreeSet<u64>) -> bool {
        let nodes = &self.facts.nodes;
        if nodes.global_voters.is_empty() {
            return self.serves(nodes.own_region(), left);
        }
        has_majority(&nodes.global_voters, |voter| left.contains(voter))
            && self.facts.may_act.iter().any(|region| self.serves(region, left))
            && self.electorates.iter().all(|voters| has_majority(voters, |region| self.serves(region, left)))
    }

    fn serves(&self, region: &str, left: &BTreeSet<u64>) -> bool {
        self.voters_by_region.get(region).is_some_and(|voters| has_majority(voters, |voter| left.contains(voter)))
    }
}
