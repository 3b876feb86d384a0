//! What a node knows when it judges: what it has applied itself, and the last reply of every other node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::policies::PoliciesInForce;
use crate::base::humanize::listed;
use crate::base::limits;
use crate::base::peer_proto::v1::{PartitionVitals, Vitals};
use crate::rules::cluster_config::losses::Losses;

/// The input of a judgement.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    /// The members of the cluster.
    pub nodes: Nodes,
    /// The partitions, in their order.
    pub partitions: Vec<PartitionFacts>,
    /// Which policies the requests get.
    pub policies: PoliciesInForce,
    /// The regions that may act for a home. Empty in a single-region cluster.
    pub may_act: BTreeSet<String>,
    /// No region takes over until an operator says so.
    pub is_failover_manual: bool,
    /// The cluster has adopted a root key.
    pub is_encrypted: bool,
    /// For how many more milliseconds a restore or an accepted loss flags new keys.
    pub restore_flags_for_ms: u64,
    /// What is known of lost keys.
    pub losses: Losses,
    /// The estimated live bytes of the largest Raft group on the judging node. `None` if its store reports no size.
    pub largest_group_bytes: Option<u64>,
    /// The credentials that expire, each with its seconds until then.
    pub credentials_remaining_s: Vec<(String, i64)>,
}

/// The members of a cluster, as one of them sees them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Nodes {
    /// The node that judges.
    pub me: u64,
    /// The nodes of all regions by number, this one too.
    pub all: BTreeMap<u64, NodeFacts>,
    /// The voters of the global groups. Empty in a single-region cluster.
    pub global_voters: BTreeSet<u64>,
}

/// One member.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeFacts {
    /// Its region.
    pub region: String,
    /// The result of the last query.
    pub contact: Contact,
    /// The nodes to which its calls fail.
    pub cannot_call: BTreeSet<u64>,
}

/// The result of the last query of a node.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Contact {
    /// No query has ended yet.
    #[default]
    Unasked,
    /// It did not reply.
    Silent,
    /// It replied before its groups had started.
    Starting,
    /// It reported its state.
    Reported(Arc<Vitals>),
}

/// A partition, as the judging node has applied it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionFacts {
    /// The leader in its region, to which it sends calls.
    pub leader: Option<u64>,
    /// The homes that regions share. Empty in a single-region cluster.
    pub homes: Vec<HomeFacts>,
    /// The sets of regions of which a registration needs a majority each.
    pub electorates: BTreeSet<BTreeSet<String>>,
}

/// A home in one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct HomeFacts {
    /// Its name.
    pub name: String,
    /// `None` until the regions have agreed on an acting region.
    pub acting: Option<String>,
    /// The last lease that the judging node knows of has expired.
    pub is_lease_over: bool,
    /// The regions of ended epochs that may hide grants, and are not declared lost.
    pub in_doubt: BTreeSet<String>,
    /// Its epoch registers untagged keys.
    pub registers: bool,
    /// It is the fixed home of some untagged keys.
    pub has_fixed_keys: bool,
    /// All of its keys are `global`, so the loss of its region puts none in doubt.
    pub is_global: bool,
    /// It does not follow the consistency of the active policies yet.
    pub is_consistency_pending: bool,
    /// It does not follow the last switch to registration yet.
    pub is_registration_pending: bool,
}

/// Whether a region answers the judging node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionCondition {
    /// Most of its voters do.
    Answers,
    /// Most of its voters do, but too few of all regions.
    InMinority,
    /// Some of its nodes do, but too few voters.
    NoMajority,
    /// None of its nodes does.
    NoAnswer,
}

impl RegionCondition {
    /// The name in the API.
    #[must_use]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Answers => "answers",
            Self::InMinority => "in a minority",
            Self::NoMajority => "no majority",
            Self::NoAnswer => "no answer",
        }
    }
}

impl Nodes {
    /// The majority that the judging node does not reach, if any: that of all regions, or else that of its own.
    #[must_use]
    pub(crate) fn missing_majority(&self) -> Option<String> {
        self.missing_global_majority().or_else(|| self.missing_majority_in(self.own_region()))
    }

    pub(super) fn missing_global_majority(&self) -> Option<String> {
        if self.global_voters.is_empty() || has_majority(&self.global_voters, |voter| !self.is_down(*voter)) {
            return None;
        }
        let down = self.all.iter().filter(|(node_id, _)| self.is_down(**node_id));
        let down = listed(down.map(|(node_id, node)| format!("{node_id} in {}", node.region)));
        Some(format!("node {} reaches no majority of the regions (no answer from node {down})", self.me))
    }

    pub(super) fn missing_majority_in(&self, region: &str) -> Option<String> {
        matches!(self.condition(region), RegionCondition::NoMajority | RegionCondition::NoAnswer).then(|| {
            let down = listed(self.down_in(region));
            format!("node {} reaches no majority of region {region} (no answer from node {down})", self.me)
        })
    }

    pub(super) fn condition(&self, region: &str) -> RegionCondition {
        if self.of_region(region).all(|node_id| self.is_silent(node_id)) {
            return RegionCondition::NoAnswer;
        }
        match has_majority(&self.voters_of(region), |voter| !self.is_down(*voter)) {
            true if self.missing_global_majority().is_some() => RegionCondition::InMinority,
            true => RegionCondition::Answers,
            false => RegionCondition::NoMajority,
        }
    }

    pub(crate) fn own_region(&self) -> &str {
        self.all.get(&self.me).map_or("", |me| &me.region)
    }

    pub(super) fn regions(&self) -> BTreeSet<&str> {
        self.all.values().map(|node| node.region.as_str()).collect()
    }

    pub(super) fn of_region(&self, region: &str) -> impl Iterator<Item = u64> {
        self.all.iter().filter(move |(_, node)| node.region == region).map(|(node_id, _)| *node_id)
    }

    pub(super) fn down_in(&self, region: &str) -> impl Iterator<Item = u64> {
        self.of_region(region).filter(|node_id| self.is_down(*node_id))
    }

    /// The voters of a region's groups. If none of its nodes names them, all count as voters.
    pub(crate) fn voters_of(&self, region: &str) -> BTreeSet<u64> {
        let mut reports = self.of_region(region).filter_map(|node_id| self.vitals(node_id));
        match reports.find(|vitals| !vitals.voters.is_empty()) {
            Some(vitals) => vitals.voters.iter().copied().collect(),
            None => self.of_region(region).collect(),
        }
    }

    pub(super) fn is_silent(&self, node_id: u64) -> bool {
        matches!(self.contact(node_id), Contact::Silent)
    }

    /// Whether a node is known to take no part in its groups.
    pub(super) fn is_down(&self, node_id: u64) -> bool {
        matches!(self.contact(node_id), Contact::Silent | Contact::Starting)
    }

    /// Whether a node may run, and has not said what it leads.
    pub(super) fn is_unknown(&self, node_id: u64) -> bool {
        matches!(self.contact(node_id), Contact::Unasked)
    }

    /// Whether calls from one node to another are known to fail.
    pub(super) fn cannot_call(&self, from: u64, to: u64) -> bool {
        self.all.get(&from).is_some_and(|node| node.cannot_call.contains(&to))
    }

    /// What a node has reported.
    #[must_use]
    pub(crate) fn vitals(&self, node_id: u64) -> Option<&Vitals> {
        if let Contact::Reported(vitals) = self.contact(node_id) { Some(vitals) } else { None }
    }

    /// The usual duration of a log write from which one of these voters is much slower than a majority of them. `None` if
    /// no majority reports its own.
    #[must_use]
    pub(crate) fn slow_write_ms(&self, voters: &BTreeSet<u64>) -> Option<u64> {
        let mut durations = Vec::from_iter(voters.iter().filter_map(|voter| self.vitals(*voter)?.log_write_ms));
        durations.sort_unstable();
        Some(durations.get(voters.len() / 2)?.saturating_mul(limits::SLOW_SYNC_FACTOR).max(limits::SLOW_SYNC_MS))
    }

    /// The nodes by the first root key that they report, which is empty if they have none.
    pub(super) fn by_root_key(&self) -> BTreeMap<&str, Vec<u64>> {
        let mut by_key: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for node_id in self.all.keys() {
            if let Some(key) = self.vitals(*node_id).and_then(|vitals| vitals.first_root_key.as_deref()) {
                by_key.entry(key).or_default().push(*node_id);
            }
        }
        by_key
    }

    pub(super) fn has_expired_certificate(&self, node_id: u64) -> bool {
        self.vitals(node_id).is_some_and(|vitals| vitals.certificate_expired)
    }

    pub(super) fn partition(&self, node_id: u64, partition: usize) -> Option<&PartitionVitals> {
        self.vitals(node_id)?.partitions.get(partition)
    }

    /// The node that reports to lead a partition in a region. Of several, it is the one with the latest term.
    #[must_use]
    pub(crate) fn leader_in(&self, region: &str, partition: usize) -> Option<(u64, &PartitionVitals)> {
        let reports = self.of_region(region).filter_map(|node_id| Some((node_id, self.partition(node_id, partition)?)));
        reports.filter(|(_, report)| report.leads).max_by_key(|(_, report)| report.term)
    }

    /// Whether a partition is just getting a new leader in a region that has its majority. Calls wait for that leader.
    /// Any node's report counts, because each is from another moment.
    pub(super) fn is_leader_changing(&self, region: &str, partition: usize) -> bool {
        let mut reports = self.of_region(region).filter_map(|node_id| self.partition(node_id, partition));
        reports.any(|report| report.leader_changing) && self.condition(region) == RegionCondition::Answers
    }

    fn contact(&self, node_id: u64) -> &Contact {
        self.all.get(&node_id).map_or(&Contact::Unasked, |node| &node.contact)
    }
}

impl Facts {
    /// Every home in every partition.
    pub(super) fn homes(&self) -> impl Iterator<Item = &HomeFacts> {
        self.partitions.iter().flat_map(|partition| &partition.homes)
    }

    /// Whether the judging node follows a leader that was elected after that leader's last reply.
    pub(super) fn has_new_leader(&self, partition: usize) -> bool {
        let leader = self.partitions.get(partition).and_then(|facts| facts.leader);
        let reported = leader.and_then(|leader| self.nodes.partition(leader, partition));
        let own = self.nodes.partition(self.nodes.me, partition);
        reported.zip(own).is_some_and(|(reported, own)| reported.term < own.term)
    }
}

/// Whether more than half of the voters count.
pub(super) fn has_majority<T>(voters: &BTreeSet<T>, counts: impl Fn(&T) -> bool) -> bool {
    voters.iter().filter(|voter| counts(voter)).count() > voters.len() / 2
}
