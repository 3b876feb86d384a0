//! The status of a node, with what it has beyond the fields of `StatusResponse`.
//!
//! That is sent as metadata, because a new field would break Rust programs that build this message.

use holdfast_client::proto::v1;
use tonic::Response;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::encode;
use crate::base::humanize;
use crate::base::ids::PolicyName;
use crate::region::Region;
use crate::region::admin::status::Status;
use crate::reports::health::{Finding, PoliciesInForce, kinds};
use crate::rules::reservation::held;

/// In a response: for how many seconds a member may be away.
pub const MAX_ABSENCE_HEADER: &str = "holdfast-max-absence-s";
/// In a response: the first of the policies that hold keys and have protected no request, as a text.
pub const UNUSED_POLICIES_HEADER: &str = "holdfast-unused-policies";
/// In a response: the node's setting `max_envelope_body_bytes`.
pub(crate) const MAX_BODY_HEADER: &str = "holdfast-max-envelope-body-bytes";
/// In a response: the first of the policies that allow larger bodies than that, as a text.
pub(crate) const CAPPED_POLICIES_HEADER: &str = "holdfast-capped-policies";
/// In a request: the name of a policy.
pub const POLICY_HEADER: &str = "holdfast-policy";
/// In its response, repeated: sentences on whether requests get that policy.
pub const POLICY_REQUESTS_HEADER: &str = "holdfast-policy-requests-bin";

/// The status, with a finding if keys wait for an operator. The node is well all the same.
pub(super) fn with_held_keys(region: &Region) -> Status {
    let mut status = region.admin().status();
    if let Some(summary) = held::summary(&region.key_queries().held()) {
        let advice = "Each may or may not have run, and its retries are refused. `holdfast ctl key list TENANT --state \
            outcome_unknown` lists them. Find out what ran, and record it with `holdfast ctl key resolve` or `resolve-all`.";
        let findings = &mut status.health.findings;
        findings.push(Finding { kind: &kinds::OUTCOMES_UNKNOWN, summary, advice });
        findings.sort_by_key(|finding| finding.kind.rank());
    }
    status
}

/// The response to a gRPC call with this metadata.
pub(super) fn respond(region: &Region, max_body_bytes: u64, asked: &MetadataMap) -> Response<v1::StatusResponse> {
    let status = with_held_keys(region);
    let mut metadata = MetadataMap::new();
    if let Some(absence) = region.health().max_absence() {
        metadata.insert(MAX_ABSENCE_HEADER, absence.as_secs().into());
    }
    let endpoints =
        status.health.policies.unused_endpoints_of_holds().map(|(policy, endpoint)| format!("{policy} at {endpoint}"));
    let unused = Vec::from_iter(status.health.policies.unused_holds().map(ToString::to_string).chain(endpoints));
    if !unused.is_empty()
        && let Ok(names) = humanize::first_of(&unused).parse()
    {
        metadata.insert(UNUSED_POLICIES_HEADER, names);
    }
    metadata.insert(MAX_BODY_HEADER, max_body_bytes.into());
    let capped = region.config().policies_allowing_bodies_over(max_body_bytes).unwrap_or_default();
    if !capped.is_empty()
        && let Ok(names) = humanize::first_of(&capped).parse()
    {
        metadata.insert(CAPPED_POLICIES_HEADER, names);
    }
    let policy = asked.get(POLICY_HEADER).and_then(|name| PolicyName::parse(name.to_str().ok()?).ok());
    for sentence in policy.iter().flat_map(|policy| requests_of(&status.health.policies, policy)) {
        metadata.append_bin(POLICY_REQUESTS_HEADER, MetadataValue::from_bytes(sentence.as_bytes()));
    }
    let mut response = Response::new(encode::status(status));
    *response.metadata_mut() = metadata;
    response
}

fn requests_of(in_force: &PoliciesInForce, policy: &PolicyName) -> Vec<String> {
    let applied = in_force.is_applied(policy).map(|is_applied| {
        let who = if is_applied { "some have" } else { "none has" };
        let but = match in_force.unused_endpoints(policy) {
            [] => String::new(),
            unused => format!(", but none at {}", humanize::first_of(unused)),
        };
        format!("{who} got this policy since it was applied, or the nodes started{but}")
    });
    let misses = in_force.misses(policy).iter();
    misses.map(|miss| format!("NOT IN FORCE: {}. See `holdfast ctl status`", miss.summary)).chain(applied).collect()
}
