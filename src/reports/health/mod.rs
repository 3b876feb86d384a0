//! The one judgement of health. [`judge`] is a function of the [`Facts`] that a node has, without I/O or clocks.
//! `region::admin::health_facts` collects them; status, console, metrics and error messages only show the result.
//!
//! | file | question |
//! |---|---|
//! | `new_keys` | Can this node get a new key granted now? |
//! | `survival` | What further loss would the cluster survive? |
//! | `slow_nodes` | Which voter is much slower than the others? |
//! | `policies` | Which policies do requests really get? |
//! | `waiting_work` | Which requests, jobs and webhooks wait? Status and console add this to the judgement. |
//! | `findings`, `kinds` | What is wrong, and what is configured but not in force? |
//!
//! Not here: readiness, which depends on no other node, and what clients do, of which the console keeps a history.

mod facts;
mod findings;
pub(crate) mod kinds;
mod new_keys;
mod policies;
mod slow_nodes;
mod survival;
#[cfg(test)]
mod tests;
mod waiting_work;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use self::facts::Facts;
pub(crate) use self::facts::{Contact, HomeFacts, NodeFacts, Nodes, PartitionFacts, RegionCondition};
pub(crate) use self::kinds::Finding;
pub(crate) use self::new_keys::NewKeys;
pub(crate) use self::policies::PoliciesInForce;
pub(crate) use self::survival::Survival;
pub(crate) use self::waiting_work::{of_unknown_outcomes, of_waiting_work};

/// The health of a cluster, as one of its nodes sees it.
#[derive(Clone, Debug, Default)]
pub struct Judgement {
    /// What a new key gets at this node.
    pub new_keys: NewKeys,
    /// `None` until this node has asked all others.
    pub survival: Option<Survival>,
    /// What needs an operator, worst first.
    pub findings: Vec<Finding>,
    /// Which policies the requests get.
    pub policies: PoliciesInForce,
    /// The regions that have nodes.
    pub regions: BTreeMap<String, RegionCondition>,
    /// The nodes that do not answer this one.
    pub silent_nodes: BTreeSet<u64>,
    /// No new key is known to be refused, no conflict of root keys prevents encryption, and this node has no stopped
    /// partition, held clock, full disk, lost entries or expired certificate.
    pub is_well: bool,
}

/// Judges the health of a cluster.
#[must_use]
pub(crate) fn judge(facts: &Facts) -> Judgement {
    let nodes = &facts.nodes;
    let new_keys = new_keys::judge(facts);
    let has_own_fault = nodes.vitals(nodes.me).is_some_and(|own| {
        own.disk_full
            || own.lost_entries.is_some()
            || own.certificate_expired
            || own.partitions.iter().any(|partition| partition.clock_held || !partition.stopped.is_empty())
    });
    // Nodes without a key do not count: the rolling restart that begins encryption may wait for each node to be well.
    let cannot_encrypt = !facts.is_encrypted && nodes.by_root_key().keys().filter(|key| !key.is_empty()).count() > 1;
    // A loss has findings of its own, and takes nothing from what the cluster would survive.
    let (survival, findings) = (survival::judge(facts, &new_keys), findings::find(facts, &new_keys));
    let new_keys = new_keys.after_losses(&facts.losses);
    Judgement {
        survival,
        findings,
        policies: facts.policies.clone(),
        regions: nodes.regions().into_iter().map(|region| (region.to_owned(), nodes.condition(region))).collect(),
        silent_nodes: nodes.all.keys().copied().filter(|node_id| nodes.is_silent(*node_id)).collect(),
        is_well: new_keys.refusal().is_none() && !has_own_fault && !cannot_encrypt,
        new_keys,
    }
}
