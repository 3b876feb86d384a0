//! What a node knows about the endpoints and the operation of a cluster. All reports are computed from it.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{EndpointName, TenantId};
use crate::rules::cluster_config::registration::Exposure;
use crate::rules::policy::normalize_pattern;
use crate::rules::policy::set::PolicySet;
use crate::rules::traffic::{EndpointId, OTHER, TrafficSummary};

/// The facts behind a report.
#[derive(Debug)]
pub(crate) struct Evidence {
    /// When they were read.
    pub now_unix_ms: u64,
    /// Which endpoints the report is about.
    pub scope: Scope,
    /// The active policies, with the node's default severity.
    pub policies: PolicySet,
    /// The reported traffic of the report's period, of all endpoints.
    pub traffic: TrafficSummary,
    /// What the answering region stores for each endpoint. It includes services that call the store without middleware.
    pub stored: BTreeMap<EndpointId, Stored>,
    /// Endpoints from OpenAPI documents and access logs. These name no tenant. [`OTHER`]: those beyond the limit.
    pub listed: BTreeMap<EndpointName, Listed>,
    /// For each endpoint with open conflicts between regions, when the oldest was found. `None` if they could not all
    /// be read.
    pub oldest_conflicts_unix_ms: Option<BTreeMap<EndpointId, u64>>,
    /// When the metrics of the answering node were last read. `None`: not since it started.
    pub scraped_at_unix_ms: Option<u64>,
    /// Drills and reviews of the audit log, oldest first.
    pub exercises: Vec<Exercise>,
    /// The time of the oldest audit entry, from which a review that was never held is counted.
    pub first_audit_unix_ms: Option<u64>,
    /// Whose new untagged keys would be in doubt if a region were lost.
    pub exposure: Exposure,
}

/// Selects endpoints. `None` selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// The tenant.
    pub tenant: Option<TenantId>,
    /// The name of the endpoint.
    pub endpoint: Option<EndpointName>,
}

/// The stored keys of an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stored {
    /// Their number.
    pub keys: u64,
    /// Their size, with responses.
    pub bytes: u64,
}

/// What files say about an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listed {
    /// Whether an OpenAPI document has it.
    pub in_openapi: bool,
    /// Its requests in access logs.
    pub logged_requests: u64,
}

/// A drill that ran, or a review that was signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Exercise {
    /// What it was.
    pub kind: ExerciseKind,
    /// Log time of its audit entry.
    pub at_unix_ms: u64,
    /// Whether it went as planned.
    pub has_passed: bool,
    /// Who signed it.
    pub actor: String,
    /// The result of a drill, or the reason of a review.
    pub finding: String,
}

/// The kinds of drills and reviews.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ExerciseKind {
    /// `holdfast drill` without a failover.
    Drill,
    /// `holdfast drill --failover`, or a failover that was exercised by other means and signed.
    FailoverDrill,
    /// A rehearsal of the playbook for duplicate writes.
    IncidentRehearsal,
    /// The monthly review of the policies.
    PolicyReview,
    /// The quarterly review of trends.
    TrendReview,
}

impl Scope {
    /// Whether it selects an endpoint.
    #[must_use]
    pub(crate) fn contains(&self, id: &EndpointId) -> bool {
        self.has_tenant_of(id) && self.endpoint.as_ref().is_none_or(|name| *name == id.endpoint)
    }

    /// Whether it selects the tenant of an endpoint.
    #[must_use]
    pub(crate) fn has_tenant_of(&self, id: &EndpointId) -> bool {
        self.tenant.is_none() || self.tenant == id.tenant
    }
}

impl Listed {
    /// Adds what another file says, or the same one about another spelling.
    pub(crate) const fn add(&mut self, more: Self) {
        self.in_openapi |= more.in_openapi;
        self.logged_requests = self.logged_requests.saturating_add(more.logged_requests);
    }
}

impl Evidence {
    /// The endpoints in scope that were reported, have stored keys or are listed.
    ///
    /// A listed name adds no endpoint if it only spells the parameters of a known one differently, as in `{id}` and
    /// `{chargeId}`. Among listed spellings, that of an OpenAPI document is kept. Listed endpoints get the tenant of
    /// the scope.
    #[must_use]
    pub(crate) fn endpoints(&self) -> BTreeSet<EndpointId> {
        let known = self.traffic.endpoints.keys().chain(self.stored.keys());
        let mut endpoints: BTreeSet<EndpointId> = known.filter(|id| self.scope.has_tenant_of(id)).cloned().collect();
        if !self.listed.is_empty() {
            let mut forms: BTreeSet<String> =
                endpoints.iter().map(|id| normalize_pattern(id.endpoint.as_str())).collect();
            let mut listed: Vec<_> = self.listed.iter().filter(|(name, _)| name.as_str() != OTHER).collect();
            listed.sort_by_key(|(_, listed)| !listed.in_openapi);
            for (name, _) in listed {
                if forms.insert(normalize_pattern(name.as_str())) {
                    endpoints.insert(EndpointId { tenant: self.scope.tenant.clone(), endpoint: name.clone() });
                }
            }
        }
        endpoints.retain(|id| self.scope.contains(id));
        endpoints
    }
}
