//! Remembers which policies of one revision the calls of this node's clients have got or missed.
//!
//! The metrics cannot tell that: they count by the endpoint's name, and have neither the path nor the name of a job.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::base::hashing::KeyedHasher;
use crate::base::ids::PolicyName;
use crate::base::limits;
use crate::base::peer_proto::v1::missed_policy::Cause;
use crate::base::peer_proto::v1::{MissedPolicy, PolicyUse};
use crate::region::calls::ReserveCall;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::coverage::{
    CallNames, Coverage, MissCause, holding_rule_with_method, requires_key_by_default, write_method,
};
use crate::rules::policy::pattern::Pattern;
use crate::rules::policy::set::PolicySet;
use crate::rules::traffic::{EndpointId, Report};

/// How long gateways and middleware may still follow the previous revision. Raising a stage must not page an operator.
const ROLLOUT: Duration = Duration::from_secs(120);

/// The use of one revision's policies on this node.
#[derive(Default)]
pub(super) struct PolicyTracker {
    hasher: KeyedHasher,
    /// Hashes of the calls that were examined in this minute. An equal call then needs no lookup and no lock.
    examined: [AtomicU64; 32],
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    first_call: Option<Monotonic>,
    /// With the endpoints and patterns that have selected them.
    applied: BTreeMap<PolicyName, BTreeSet<Pattern>>,
    /// With the time of the last call. The gravest causes come first, and stay if there are too many. `None` stands for
    /// requests that made no call.
    missed: BTreeMap<(Option<MissCause>, PolicyName), (MissedPolicy, Monotonic)>,
}

impl State {
    fn has_applied(&self, policy: &PolicyName, pattern: &Pattern) -> bool {
        self.applied.get(policy).is_some_and(|patterns| patterns.contains(pattern))
    }

    fn add_miss(&mut self, cause: Option<MissCause>, policy: &PolicyName, message: MissedPolicy, now: Monotonic) {
        self.missed.insert((cause, policy.clone()), (message, now));
        if self.missed.len() > limits::MAX_MISSED_POLICIES {
            self.missed.pop_last();
        }
    }
}

impl PolicyTracker {
    /// Records a call. `defaults` apply to an endpoint without a policy.
    pub(super) fn record(&self, call: &ReserveCall, policies: &PolicySet, defaults: &Contract, now: Monotonic) {
        let (tenant, endpoint) = (&call.key.tenant, &call.endpoint);
        let names = CallNames::new(tenant, endpoint, call.path.as_ref(), call.key.key.as_str());
        let hash = self.hasher.hash_one((names, now.since(Monotonic::at(Duration::ZERO)).as_secs() / 60));
        let slot = self.examined.get(hash as usize % self.examined.len());
        if slot.is_some_and(|slot| slot.swap(hash, Ordering::Relaxed) == hash) {
            return;
        }
        let Coverage { applied, missed, may_be_outdated } = names.coverage(policies, defaults);
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        for rule in applied {
            if !state.has_applied(rule.name, &rule.target.pattern) {
                state.applied.entry(rule.name.clone()).or_default().insert(rule.target.pattern.clone());
            }
        }
        let is_new = now.since(*state.first_call.get_or_insert(now)) < ROLLOUT;
        let Some((rule, cause)) = missed.filter(|_| !(may_be_outdated && is_new)) else { return };
        let message = MissedPolicy {
            policy: rule.name.to_string(),
            target: rule.target.pattern.to_string(),
            cause: encode(cause).into(),
            tenant: tenant.to_string(),
            endpoint: endpoint.to_string(),
            endpoint_policy: policies
                .find(Some(tenant), endpoint)
                .map(|(name, _)| name.to_string())
                .unwrap_or_default(),
        };
        state.add_miss(Some(cause), rule.name, message, now);
    }

    /// Records the requests of a traffic report that were passed on without a call, although their policy holds keys.
    pub(super) fn record_traffic(&self, report: &Report, policies: &PolicySet, now: Monotonic) {
        let passed = report.endpoints.iter().filter(|(_, counts)| counts.verdict("passed") > 0);
        for EndpointId { tenant, endpoint } in passed.filter_map(|(id, _)| id.as_ref()) {
            let Some(rule) = holding_rule_with_method(policies, tenant.as_ref(), endpoint) else { continue };
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            // With a protected method they were in the stage `off`, perhaps that of the previous revision.
            let is_protected = write_method(endpoint).is_some_and(requires_key_by_default)
                || state.has_applied(rule.name, &rule.target.pattern);
            // A route that is `off` is a deliberate exception to a pattern such as `POST /*`.
            let is_exception = rule.target.pattern.as_endpoint().as_str().contains('*');
            if is_protected && (is_exception || now.since(*state.first_call.get_or_insert(now)) < ROLLOUT) {
                continue;
            }
            let message = MissedPolicy {
                policy: rule.name.to_string(),
                target: rule.target.pattern.to_string(),
                cause: Cause::Passed.into(),
                tenant: tenant.as_ref().map(ToString::to_string).unwrap_or_default(),
                endpoint: endpoint.to_string(),
                endpoint_policy: rule.name.to_string(),
            };
            state.add_miss(None, rule.name, message, now);
        }
    }

    /// What this node tells the others.
    pub(super) fn report(&self, revision: u32, policies: &PolicySet, now: Monotonic) -> PolicyUse {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.missed.retain(|_, (_, at)| now.since(*at) < Duration::from_millis(limits::MISSED_POLICY_MS));
        let targets = policies
            .policies()
            .iter()
            .flat_map(|(name, policy)| policy.targets.iter().map(move |target| (name, target)));
        PolicyUse {
            revision,
            applied: bitmap(policies.policies().keys().map(|name| state.applied.contains_key(name))),
            applied_targets: bitmap(targets.map(|(name, target)| state.has_applied(name, &target.pattern))),
            missed: state.missed.values().map(|(message, _)| message.clone()).collect(),
        }
    }
}

fn bitmap(bits: impl Iterator<Item = bool>) -> Bytes {
    Vec::from_iter(bits.map(u8::from)).chunks(8).map(|bits| bits.iter().rfold(0, |byte, bit| byte << 1 | bit)).collect()
}

const fn encode(cause: MissCause) -> Cause {
    match cause {
        MissCause::Overridden => Cause::Overridden,
        MissCause::UnnamedJob => Cause::UnnamedJob,
        MissCause::Spelling => Cause::Spelling,
        MissCause::Prefix => Cause::Prefix,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, ReporterId};
    use crate::rules::policy::set::Source;
    use crate::rules::traffic::Counts;

    #[test]
    fn passed_requests_miss_a_pattern_only_if_their_method_is_not_protected() {
        for (listed, endpoint, misses) in
            [("POST /*", "POST /search", 0), ("POST /charges", "POST /charges", 1), ("PUT /*", "PUT /cards", 1)]
        {
            let text = format!("[policy.a]\nendpoints = ['{listed}']\nseverity = 'critical'");
            let policies = PolicySet::parse(&[Source { name: "a.toml", text: &text }]).unwrap();
            let id = EndpointId { tenant: None, endpoint: EndpointName::parse(endpoint).unwrap() };
            let counts = Counts { verdicts: [("passed".to_owned(), 1)].into(), ..Counts::default() };
            let (reporter, endpoints) = (ReporterId::parse("a").unwrap(), [(Some(id), counts)].into());
            let report =
                Report { reporter, program: String::new(), sequence: 1, period_ms: 1, is_last: false, endpoints };
            let tracker = PolicyTracker::default();
            for since_start in [Duration::ZERO, ROLLOUT] {
                tracker.record_traffic(&report, &policies, Monotonic::at(since_start));
            }
            assert_eq!(tracker.report(1, &policies, Monotonic::at(ROLLOUT)).missed.len(), misses, "{listed}");
        }
    }
}
