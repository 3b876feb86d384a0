//! Whether a node can get a new key granted now. Follows every route that a new key can take from there: in each
//! partition, that of a tagged key of each home, and those of untagged keys.
//!
//! Deliberately absent: limits of tenants and overload, and endpoints that are `local` or fail open, which need less.

use super::facts::{Facts, HomeFacts, Nodes, PartitionFacts, has_majority};
use crate::base::humanize::{first_of, listed};
use crate::base::peer_proto::v1::PartitionVitals;
use crate::rules::cluster_config::losses::Losses;

/// What a new key gets at a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NewKeys {
    /// Every new key is granted.
    Granted,
    /// None is known to be refused, but a leader is changing, or has not reported its state.
    #[default]
    Unknown,
    /// Those of some partitions or homes are refused. With the cause of the first.
    SomeRefused(String),
    /// All are refused. With the cause.
    Refused(String),
}

impl NewKeys {
    /// The name in the API.
    #[must_use]
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Granted => "granted",
            Self::Unknown => "unknown",
            Self::SomeRefused(_) => "some refused",
            Self::Refused(_) => "refused",
        }
    }

    /// What remains of this while a loss of keys waits for an operator.
    pub(super) fn after_losses(self, losses: &Losses) -> Self {
        match self {
            _ if losses.is_closed => Self::Refused("the cluster is closed".to_owned()),
            Self::Granted | Self::Unknown if !losses.stopped.is_empty() => {
                let tenants = first_of(&Vec::from_iter(losses.stopped.iter().map(ToString::to_string)));
                Self::SomeRefused(format!("those of {tenants} wait until a loss is accepted"))
            }
            Self::Granted | Self::Unknown | Self::SomeRefused(_) | Self::Refused(_) => self,
        }
    }

    /// Why new keys are refused, if any are.
    #[must_use]
    pub fn refusal(&self) -> Option<&str> {
        match self {
            Self::Granted | Self::Unknown => None,
            Self::SomeRefused(cause) | Self::Refused(cause) => Some(cause),
        }
    }
}

/// Why a route does not end in a grant.
#[derive(Clone)]
enum Obstacle {
    Unknown,
    Refused(String),
}

/// The node that grants the keys of a route, or why none does.
type RouteEnd = Result<u64, Obstacle>;

pub(super) fn judge(facts: &Facts) -> NewKeys {
    let nodes = &facts.nodes;
    if nodes.vitals(nodes.me).is_some_and(|own| own.recovering) {
        return NewKeys::Refused(nodes.missing_majority().unwrap_or_else(|| recovering(nodes.me)));
    }
    let partitions = facts.partitions.iter().enumerate();
    let ends: Vec<RouteEnd> =
        partitions.flat_map(|(number, partition)| Routes { facts, number, partition }.ends()).collect();
    let causes: Vec<&String> = ends
        .iter()
        .filter_map(|end| if let Err(Obstacle::Refused(cause)) = end { Some(cause) } else { None })
        .collect();
    let Some(first) = causes.first() else {
        return if ends.iter().all(Result::is_ok) { NewKeys::Granted } else { NewKeys::Unknown };
    };
    let cause = nodes.missing_global_majority().unwrap_or_else(|| (*first).clone());
    if causes.len() == ends.len() { NewKeys::Refused(cause) } else { NewKeys::SomeRefused(cause) }
}

/// The routes of new keys in one partition.
struct Routes<'a> {
    facts: &'a Facts,
    number: usize,
    partition: &'a PartitionFacts,
}

impl Routes<'_> {
    fn ends(&self) -> Vec<RouteEnd> {
        let here = self.facts.nodes.own_region();
        let homes = &self.partition.homes;
        if homes.is_empty() {
            return vec![self.granting_leader(here).map(|(node_id, _)| node_id)];
        }
        let nodes = &self.facts.nodes;
        let own = nodes.vitals(nodes.me).and_then(|own| own.partitions.get(self.number));
        if own.is_some_and(|own| own.global_behind) && nodes.missing_majority().is_none() {
            // The homes that this node has applied are not those to which it forwards.
            return vec![Err(Obstacle::Unknown)];
        }
        let acts_here = |home: &HomeFacts| home.acting.as_deref() == Some(here);
        // A region registers keys in a home that it acts for. One that has none sends them to any other.
        let registers_here = homes.iter().any(|home| home.registers && acts_here(home));
        let mut ends = Vec::new();
        for home in homes {
            let tagged = self.lease_holder(home);
            if home.has_fixed_keys && !home.in_doubt.is_empty() {
                ends.push(Err(Obstacle::Refused(format!(
                    "untagged keys with the fixed home {} are in doubt, because region {} may have granted them",
                    home.name,
                    listed(&home.in_doubt)
                ))));
            }
            if home.registers && (acts_here(home) || !registers_here) {
                ends.push(tagged.clone().and_then(|leader| self.with_votes(leader)));
            }
            ends.push(tagged);
        }
        ends
    }

    /// The leader that may grant the keys of a home.
    fn lease_holder(&self, home: &HomeFacts) -> RouteEnd {
        let name = &home.name;
        let Some(region) = &home.acting else {
            return Err(Obstacle::Refused(format!("the regions have not agreed on an acting region for home {name}")));
        };
        let (node_id, led) = self.granting_leader(region)?;
        match led.homes.iter().find(|held| held.home == *name) {
            Some(held) if held.too_far_behind => {
                Err(Obstacle::Refused(format!("other regions lack too many changes of home {name}")))
            }
            Some(held) if held.has_lease => Ok(node_id),
            Some(_) | None => {
                Err(self.refused_unless_changing(region, format!("region {region} has no lease of home {name}")))
            }
        }
    }

    /// The leader in a region, if it can commit a grant.
    fn granting_leader(&self, region: &str) -> Result<(u64, &PartitionVitals), Obstacle> {
        let nodes = &self.facts.nodes;
        let (node_id, led) = self.reached_leader(region)?;
        let vitals = nodes.vitals(node_id).ok_or(Obstacle::Unknown)?;
        if !can_commit(led) {
            let why = if led.cut_off { "no majority acknowledges it" } else { "it is starting, or its disk stalls" };
            let of_leader = || format!("node {node_id} leads partition {}, but {why}", self.number);
            let cause = nodes.missing_majority_in(region).unwrap_or_else(of_leader);
            return Err(self.refused_unless_changing(region, cause));
        }
        let cause = if vitals.recovering {
            recovering(node_id)
        } else if vitals.lacks_root_key {
            format!(
                "node {node_id}, which leads partition {}, lacks the root key: see `holdfast ctl data status`",
                self.number
            )
        } else if vitals.disk_full {
            format!("the data disk of node {node_id}, which leads partition {}, is nearly full", self.number)
        } else {
            return Ok((node_id, led));
        };
        Err(Obstacle::Refused(cause))
    }

    /// The node in a region at which a call from the judging node ends.
    fn reached_leader(&self, region: &str) -> Result<(u64, &PartitionVitals), Obstacle> {
        let nodes = &self.facts.nodes;
        let unreached = || {
            let no_leader = || format!("node {} reaches no leader of partition {} in {region}", nodes.me, self.number);
            self.refused_unless_changing(region, nodes.missing_majority_in(region).unwrap_or_else(no_leader))
        };
        // In its own region a node begins with the leader that it knows, unless its group has stopped.
        let own = nodes.partition(nodes.me, self.number).filter(|own| own.stopped.is_empty());
        if let Some(own) = own.filter(|_| region == nodes.own_region()) {
            // A leader that has handed over, and cannot be called by its successor, still counts as leading. It sends
            // proposals on, but refuses a key that needs a home lease before it proposes.
            if own.leads && !self.partition.homes.is_empty() {
                return Ok((nodes.me, own));
            }
            if self.partition.leader.is_none_or(|leader| nodes.is_silent(leader)) {
                return Err(unreached());
            }
            if self.facts.has_new_leader(self.number) {
                return Err(Obstacle::Unknown);
            }
        }
        let may_have_leader = nodes.of_region(region).any(|node_id| nodes.is_unknown(node_id));
        nodes
            .leader_in(region, self.number)
            .ok_or_else(|| if may_have_leader { Obstacle::Unknown } else { unreached() })
    }

    /// The same leader, if enough regions answer its requests for votes.
    fn with_votes(&self, leader: u64) -> RouteEnd {
        let votes = |region: &String| may_vote(&self.facts.nodes, region, self.number, leader);
        let Some(short) = self.partition.electorates.iter().find(|voters| !has_majority(voters, votes)) else {
            return Ok(leader);
        };
        let missing = listed(short.iter().filter(|region| !votes(region)));
        let cause = format!("a new key needs the votes of a majority of the regions, and gets none from {missing}");
        Err(Obstacle::Refused(cause))
    }

    /// The obstacle for a cause that every change of the leader in this region has for a moment.
    fn refused_unless_changing(&self, region: &str, cause: String) -> Obstacle {
        if self.facts.nodes.is_leader_changing(region, self.number) {
            Obstacle::Unknown
        } else {
            Obstacle::Refused(cause)
        }
    }
}

/// Whether a region may answer the node `asking`. That node may reach a leader which the judging node does not.
fn may_vote(nodes: &Nodes, region: &str, partition: usize, asking: u64) -> bool {
    let mut reached = nodes.of_region(region).filter(|node_id| !nodes.cannot_call(asking, *node_id));
    let is_changing = nodes.is_leader_changing(region, partition);
    reached.any(|node_id| is_changing || nodes.partition(node_id, partition).is_none_or(can_commit))
}

fn can_commit(partition: &PartitionVitals) -> bool {
    partition.leads && !partition.cut_off && !partition.stalled
}

fn recovering(node_id: u64) -> String {
    format!("node {node_id} has not applied its log again since its start")
}
