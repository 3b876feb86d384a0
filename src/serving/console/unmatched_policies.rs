//! The policies that no request matches, as a pure function of the policies and the endpoints that were called.

use std::collections::{BTreeMap, BTreeSet};

use super::history::Client;
use crate::base::ids::{EndpointName, PolicyName, TenantId};
use crate::base::limits;
use crate::base::telemetry::metrics::OTHER;
use crate::rules::policy::Stage;
use crate::rules::policy::set::PolicySet;

/// The segments at the start of a path that may be a context path or the prefix of a proxy.
const MAX_PREFIX_SEGMENTS: usize = 3;

/// Policies without a request. Each may have a called endpoint that it would match without the start of its path.
pub(super) type UnmatchedPolicies = BTreeMap<PolicyName, Option<String>>;

/// Finds the policies that apply to none of the clients' calls. None if some calls are not listed, or there are none.
pub(super) fn find(set: &PolicySet, clients: &[Client]) -> UnmatchedPolicies {
    let called: BTreeSet<_> = clients.iter().map(|client| (&client.counts.tenant, &client.counts.endpoint)).collect();
    let has_unlisted = clients.len() >= limits::MAX_CONSOLE_CLIENTS || called.iter().any(|(_, name)| *name == OTHER);
    if called.is_empty() || has_unlisted {
        return UnmatchedPolicies::new();
    }
    // The requests of the other stages reserve no key.
    let protecting = set
        .policies()
        .iter()
        .filter(|(_, policy)| !matches!(policy.complete.contract.stage, Stage::Off | Stage::Observe));
    let mut unmatched: UnmatchedPolicies = protecting.map(|(name, _)| (name.clone(), None)).collect();
    for (tenant, endpoint) in called {
        let tenant = TenantId::parse(tenant).ok();
        let policy_of = |name: &str| Some(set.find(tenant.as_ref(), &EndpointName::parse(name).ok()?)?.0);
        if let Some(policy) = policy_of(endpoint) {
            unmatched.remove(policy);
        }
        for policy in without_prefixes(endpoint).iter().filter_map(|shorter| policy_of(shorter)) {
            unmatched.entry(policy.clone()).and_modify(|similar| *similar = Some(endpoint.clone()));
        }
    }
    unmatched
}

/// `POST /v1/charges` and `POST /charges`, for `POST /api/v1/charges`.
fn without_prefixes(endpoint: &str) -> Vec<String> {
    let Some((method, path)) = endpoint.split_once(" /") else { return Vec::new() };
    let rests = path.match_indices('/').filter_map(|(at, _)| path.get(at..));
    rests.take(MAX_PREFIX_SEGMENTS).map(|rest| format!("{method} {rest}")).collect()
}
