//! Which policies the requests really get, by the reports of all nodes that answer.
//!
//! A policy without requests is no finding: it may be new, or that of a rare endpoint. Only a call that misses it is one.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Nodes;
use super::kinds::{Finding, POLICY_OVERRIDDEN, POLICY_UNMATCHED};
use crate::base::ids::PolicyName;
use crate::base::peer_proto::v1::MissedPolicy;
use crate::base::peer_proto::v1::missed_policy::Cause;
use crate::rules::policy::Stage;
use crate::rules::policy::coverage::holds_keys;
use crate::rules::policy::set::PolicySet;

/// What the requests have got of each policy whose stage protects them, since the revision was applied or the nodes
/// started.
#[derive(Clone, Debug, Default)]
pub struct PoliciesInForce(BTreeMap<PolicyName, PolicyState>);

#[derive(Clone, Debug)]
struct PolicyState {
    holds_keys: bool,
    /// `None` if no node has applied it to a request, and one of them does not say.
    is_applied: Option<bool>,
    /// The endpoints without a request, if others have had one and all nodes say so. A misspelt one shows only here.
    unused_endpoints: Vec<String>,
    misses: Vec<Finding>,
}

impl PoliciesInForce {
    /// Combines the reports on a revision, which has these policies.
    #[must_use]
    pub(crate) fn new(revision: u32, policies: &PolicySet, nodes: &Nodes) -> Self {
        let reports =
            Vec::from_iter(nodes.all.keys().filter_map(|node_id| nodes.vitals(*node_id)?.policy_use.as_ref()));
        let is_complete = reports.len() == nodes.all.len();
        let current = || reports.iter().copied().filter(|report| report.revision == revision);
        let knows_targets = is_complete && current().all(|report| !report.applied_targets.is_empty());
        let (mut states, mut next_target) = (BTreeMap::new(), 0);
        for (number, (name, policy)) in policies.policies().iter().enumerate() {
            let contract = &policy.complete.contract;
            let targets = (next_target..).zip(&policy.targets);
            next_target += policy.targets.len();
            if contract.stage <= Stage::Observe {
                continue;
            }
            let is_applied = current().any(|report| has_bit(&report.applied, number));
            let unused = targets.filter(|(at, _)| {
                is_applied && knows_targets && !current().any(|report| has_bit(&report.applied_targets, *at))
            });
            let unused = BTreeSet::from_iter(unused.map(|(_, target)| target.pattern.to_string()));
            let missed = current().flat_map(|report| &report.missed).filter(|missed| missed.policy == name.as_str());
            let mut by_cause: BTreeMap<_, _> = missed.map(|missed| (missed.cause(), missed)).collect();
            if is_applied {
                // `/v2/charges` beside a `/charges` that has requests is another endpoint, and no context path.
                by_cause.remove(&Cause::Prefix);
            }
            let mut misses = Vec::from_iter(by_cause.into_values().filter_map(finding));
            misses.sort_by_key(|miss| !miss.kind.is_urgent);
            let state = PolicyState {
                holds_keys: holds_keys(contract),
                is_applied: (is_applied || is_complete).then_some(is_applied),
                unused_endpoints: unused.into_iter().collect(),
                misses,
            };
            states.insert(name.clone(), state);
        }
        Self(states)
    }

    /// The policies that hold keys, and have protected no request.
    pub(crate) fn unused_holds(&self) -> impl Iterator<Item = &PolicyName> {
        self.0.iter().filter(|(_, state)| state.holds_keys && state.is_applied == Some(false)).map(|(name, _)| name)
    }

    /// The policies that hold keys, each with an endpoint that has had no request while others have.
    pub(crate) fn unused_endpoints_of_holds(&self) -> impl Iterator<Item = (&PolicyName, &String)> {
        let holds = self.0.iter().filter(|(_, state)| state.holds_keys);
        holds.flat_map(|(name, state)| state.unused_endpoints.iter().map(move |endpoint| (name, endpoint)))
    }

    /// The endpoints of a policy that have had no request while others have.
    pub(crate) fn unused_endpoints(&self, policy: &PolicyName) -> &[String] {
        self.0.get(policy).map_or(&[], |state| &state.unused_endpoints)
    }

    /// Whether a policy has protected a request. `None` if that is not known, or its stage protects none.
    #[must_use]
    pub(crate) fn is_applied(&self, policy: &PolicyName) -> Option<bool> {
        self.0.get(policy)?.is_applied
    }

    /// The findings on requests that have missed a policy in the last hour, worst first.
    #[must_use]
    pub(crate) fn misses(&self, policy: &PolicyName) -> &[Finding] {
        self.0.get(policy).map_or(&[], |state| &state.misses)
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.0.values().flat_map(|state| &state.misses)
    }
}

fn has_bit(bitmap: &[u8], number: usize) -> bool {
    bitmap.get(number / 8).is_some_and(|byte| byte >> (number % 8) & 1 == 1)
}

/// `None` for a cause that only a later version knows.
fn finding(missed: &MissedPolicy) -> Option<Finding> {
    let MissedPolicy { policy, target, tenant, endpoint, endpoint_policy, .. } = missed;
    let instead =
        if endpoint_policy.is_empty() { "the defaults".to_owned() } else { format!("the policy {endpoint_policy}") };
    let arrival = format!("arrive on {endpoint} of {tenant}, which has {instead}");
    let (kind, summary, advice) = match missed.cause() {
        Cause::Unspecified => return None,
        Cause::Overridden => (
            &POLICY_OVERRIDDEN,
            format!("The policy {policy} holds no key without a route for {target}: such requests {arrival}"),
            "After a failure their retries run again. Add that route to the gateway as a copy of the present one, or name the \
            endpoint so in the middleware. With other settings on keys, earlier requests run again: see \
            docs/guides/keys.md#add-a-route.",
        ),
        Cause::Passed => (
            &POLICY_OVERRIDDEN,
            format!(
                "The policy {policy} lists {target}, but a gateway or middleware passes such requests on unprotected"
            ),
            "Every retry runs again, without a flag. To require a key, add the method to `protect` of the gateway, or to \
            `methods` of the middleware. If it is listed there, the route or the middleware \
            sets the stage `off`.",
        ),
        Cause::UnnamedJob => (
            &POLICY_UNMATCHED,
            format!("Jobs named {target} miss the policy {policy}: they {arrival}"),
            "Only the endpoint selects a policy. List `default` in the policy, or set the jobs' endpoint. A new name affects \
            the retries of earlier keys, so follow the runbook.",
        ),
        Cause::Spelling => (
            &POLICY_UNMATCHED,
            format!(
                "Requests miss {target} of the policy {policy} only by upper case or the first slash: they {arrival}"
            ),
            "They do not get what this policy promises. If it is meant for them, add their spelling to it.",
        ),
        Cause::Prefix => (
            &POLICY_UNMATCHED,
            format!("No request matches the policy {policy}, but requests {arrival}"),
            "They do not get what this policy promises. If it is meant for them, name their whole path in it.",
        ),
    };
    Some(Finding { kind, summary, advice })
}
