//! The status of a node, with what it knows of held keys and of the use of policies.

use holdfast_client::proto::v1;

use super::encode;
use crate::base::ids::PolicyName;
use crate::base::{clock, humanize};
use crate::region::Region;
use crate::region::admin::status::Status;
use crate::reports::health::PoliciesInForce;

/// The status, with findings on keys and work that wait. The node is well all the same.
pub(super) fn with_held_keys(region: &Region) -> Status {
    let mut status = region.admin().status();
    let (keys, findings) = (region.key_queries(), &mut status.health.findings);
    findings.extend(keys.findings(clock::wall_unix_ms()));
    findings.sort_by_key(|finding| finding.kind.rank());
    status
}

/// The response to a gRPC call.
pub(super) fn respond(region: &Region, max_body_bytes: u64, request: &v1::StatusRequest) -> v1::StatusResponse {
    let status = with_held_keys(region);
    let policies = &status.health.policies;
    let endpoints = policies.unused_endpoints_of_holds().map(|(policy, endpoint)| format!("{policy} at {endpoint}"));
    let capped = region.config().policies_allowing_bodies_over(max_body_bytes).unwrap_or_default();
    v1::StatusResponse {
        max_absence_s: region.health().max_absence().map(|absence| absence.as_secs()),
        unused_policies: policies.unused_holds().map(ToString::to_string).chain(endpoints).collect(),
        max_envelope_body_bytes: Some(max_body_bytes),
        capped_policies: capped.iter().map(ToString::to_string).collect(),
        policy_requests: PolicyName::parse(&request.policy)
            .map(|name| requests_of(policies, &name))
            .unwrap_or_default(),
        ..encode::status(status)
    }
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
