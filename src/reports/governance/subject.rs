//! The endpoints that are judged, each with its policy and all that is known about it.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use super::Evidence;
use super::evidence::{Scope, Stored};
use super::exercises::DRILL_ENDPOINT;
pub(super) use crate::base::humanize::amount;
use crate::base::ids::EndpointName;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::document::Document;
use crate::rules::policy::exemption::Date;
use crate::rules::policy::set::Rule;
use crate::rules::policy::{Severity, Stage};
use crate::rules::traffic::{Counts, Day, EndpointId, OTHER, TrafficSummary};

/// Stored keys have this endpoint if middleware before 0.10.0 wrote them for the receivers of a webhook. No request has it.
const RECEIVERS_ENDPOINT: &str = "(webhook receivers)";

/// Verdicts that the store gives after it has compared a request with its key.
const DECIDED: [&str; 10] = [
    "executed",
    "replayed",
    "released",
    "unknown",
    "unrecorded",
    "key-reused",
    "other-caller",
    "in-progress",
    "outcome-unknown",
    "replay-unavailable",
];

/// An endpoint of a tenant.
pub(super) struct Subject<'a> {
    pub(super) id: EndpointId,
    /// Its policy; `None` if it has the defaults.
    pub(super) rule: Option<Rule<'a>>,
    /// The fields of its policy, with the defaults.
    pub(super) fields: &'a Document,
    pub(super) contract: &'a Contract,
    /// Its requests; all zero if none were reported.
    pub(super) counts: &'a Counts,
    pub(super) stored: Stored,
}

impl<'a> Subject<'a> {
    /// The endpoints in scope: those that were seen or have an open conflict, and those that only a policy names.
    pub(super) fn all(evidence: &'a Evidence) -> Vec<Self> {
        let mut ids = evidence.endpoints();
        ids.extend(evidence.oldest_conflicts_unix_ms.iter().flatten().map(|(id, _)| id.clone()));
        ids.extend(unseen_names(evidence));
        Self::select(evidence, ids)
    }

    /// Those of these endpoints that are in scope and can be judged.
    pub(super) fn select(evidence: &'a Evidence, ids: impl IntoIterator<Item = EndpointId>) -> Vec<Self> {
        // No gateway reports drills, so a policy for them would never be measured.
        let is_judged = |id: &EndpointId| ![OTHER, DRILL_ENDPOINT, RECEIVERS_ENDPOINT].contains(&id.endpoint.as_str());
        let ids = ids.into_iter().filter(|id| evidence.scope.contains(id) && is_judged(id));
        ids.map(|id| Self::new(evidence, id)).collect()
    }

    /// Whether a gateway or middleware reported requests to it.
    pub(super) const fn is_reported(&self) -> bool {
        self.counts.requests() > 0
    }

    /// Whether its severity asks for keys: it is critical or high.
    pub(super) fn needs_keys(&self) -> bool {
        self.contract.severity <= Severity::High
    }

    /// Whether its policy refuses requests without a key.
    pub(super) fn requires_keys(&self) -> bool {
        self.contract.stage >= Stage::Required
    }

    /// Its name in a sentence.
    pub(super) fn label(&self) -> String {
        match &self.id.tenant {
            Some(tenant) => format!("{} of {tenant}", self.id.endpoint),
            None => self.id.endpoint.to_string(),
        }
    }

    fn new(evidence: &'a Evidence, id: EndpointId) -> Self {
        let rule = evidence.policies.find_rule(id.tenant.as_ref(), &id.endpoint);
        let complete = evidence.policies.complete_policy(rule.map(|rule| (rule.name, rule.policy)));
        let (counts, stored) = (counts_of(&evidence.traffic, &id), evidence.stored.get(&id).copied());
        let (fields, contract) = (&complete.document, &complete.contract);
        Self { id, rule, fields, contract, counts, stored: stored.unwrap_or_default() }
    }
}

/// The requests to an endpoint; all zero if none were reported.
pub(super) fn counts_of<'a>(traffic: &'a TrafficSummary, id: &EndpointId) -> &'a Counts {
    static NONE: LazyLock<Counts> = LazyLock::new(Counts::default);
    traffic.endpoints.get(id).unwrap_or(&NONE)
}

/// The requests with a key, among which conflicts can be found. Zero if the store saw none of them, as in stage `off`.
pub(super) fn compared(counts: &Counts) -> u64 {
    if DECIDED.iter().any(|verdict| counts.verdict(verdict) > 0) { counts.with_key } else { 0 }
}

/// Sentences on the days of some traffic, and on the counts that are missing in it.
pub(super) fn coverage(traffic: &TrafficSummary) -> Vec<String> {
    let [first, last] = [traffic.days.start, Day(traffic.days.end.0.saturating_sub(1))];
    let [first, last] = [first, last].map(|day| Date::of(day.start_unix_ms()));
    let days = traffic.days_with_reports;
    let mut notes = vec![format!("Traffic from {first} to {last}, with reports on {days} of these days.")];
    if !traffic.gaps.is_empty() {
        notes.push(format!(
            "Counts are missing: {} stopped without a last report. Each lost a minute at most, unless it could not \
             reach the store.",
            amount(traffic.gaps.len() as u64, "reporter")
        ));
    }
    if traffic.other.requests() > 0 {
        let requests = amount(traffic.other.requests(), "request");
        notes.push(format!("Endpoints beyond the limit are not judged: they had {requests}, counted as {OTHER}."));
    }
    notes
}

/// The name of a scope in a heading.
pub(super) fn scope_name(scope: &Scope) -> String {
    match (&scope.tenant, &scope.endpoint) {
        (None, None) => "all endpoints".to_owned(),
        (Some(tenant), None) => format!("tenant {tenant}"),
        (None, Some(endpoint)) => endpoint.to_string(),
        (Some(tenant), Some(endpoint)) => format!("{endpoint} of {tenant}"),
    }
}

/// The endpoints that a policy names without `*`, and that were not seen. They have to be judged: a critical endpoint
/// that no program reports would otherwise not count.
fn unseen_names(evidence: &Evidence) -> Vec<EndpointId> {
    let known = evidence.traffic.endpoints.keys().chain(evidence.stored.keys());
    let known = known.map(|id| (id.tenant.as_ref(), &id.endpoint));
    let listed = evidence.listed.keys().map(|name| (evidence.scope.tenant.as_ref(), name));
    let id = |rule: Rule<'_>| EndpointId {
        tenant: rule.target.tenant.clone(),
        endpoint: rule.target.pattern.as_endpoint().clone(),
    };
    let is_name = |name: &EndpointName| !name.as_str().contains('*');
    let mut unseen: BTreeSet<EndpointId> =
        evidence.policies.rules().into_iter().map(id).filter(|id| is_name(&id.endpoint)).collect();
    for (tenant, name) in known.chain(listed) {
        // A name for all tenants was also seen if the tenant has a policy of its own for it.
        for rule in [tenant, None].into_iter().filter_map(|tenant| evidence.policies.find_rule(tenant, name)) {
            unseen.remove(&id(rule));
        }
    }
    unseen.into_iter().collect()
}
