//! Remembers which policies of one revision the calls of this node's clients have got or missed.
//!
//! The metrics cannot tell that: they count by the endpoint's name, and have neither the path nor the name of a job.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::hashing::KeyedHasher;
use crate::base::ids::PolicyName;
use crate::base::limits;
use crate::base::peer_proto::v1::missed_policy::Cause;
use crate::base::peer_proto::v1::{MissedPolicy, PolicyUse};
use crate::region::calls::ReserveCall;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::coverage::{CallNames, Coverage, MissCause};
use crate::rules::policy::set::PolicySet;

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
    applied: BTreeSet<PolicyName>,
    /// With the time of the last call. The gravest causes come first, and stay if there are too many.
    missed: BTreeMap<(MissCause, PolicyName), (MissedPolicy, Monotonic)>,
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
        state.applied.extend(applied.iter().map(|rule| rule.name.clone()));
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
        state.missed.insert((cause, rule.name.clone()), (message, now));
        if state.missed.len() > limits::MAX_MISSED_POLICIES {
            state.missed.pop_last();
        }
    }

    /// What this node tells the others.
    pub(super) fn report(&self, revision: u32, policies: &PolicySet, now: Monotonic) -> PolicyUse {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.missed.retain(|_, (_, at)| now.since(*at) < Duration::from_millis(limits::MISSED_POLICY_MS));
        let bits = Vec::from_iter(policies.policies().keys().map(|name| u8::from(state.applied.contains(name))));
        PolicyUse {
            revision,
            applied: bits.chunks(8).map(|bits| bits.iter().rfold(0, |byte, bit| byte << 1 | bit)).collect(),
            missed: state.missed.values().map(|(message, _)| message.clone()).collect(),
        }
    }
}

const fn encode(cause: MissCause) -> Cause {
    match cause {
        MissCause::Overridden => Cause::Overridden,
        MissCause::UnnamedJob => Cause::UnnamedJob,
        MissCause::Spelling => Cause::Spelling,
        MissCause::Prefix => Cause::Prefix,
    }
}
