//! Files that operators write: policies, and settings of regions, gateways and capacity plans.

use std::fmt::Write as _;

use holdfast::base::ids::{EndpointName, PolicyName, TenantId};
use holdfast::cli::region_file;
use holdfast::node::settings::RegionFile;
use holdfast::reports::capacity;
use holdfast::rules::cluster_config::fingerprint_selection::SelectionSpec;
use holdfast::rules::policy::diff::diff_within;
use holdfast::rules::policy::document::Document;
use holdfast::rules::policy::lint::lint;
use holdfast::rules::policy::set::{PolicySet, Source};
use holdfast::serving::gateway::settings::Settings;
use holdfast_client::client::Envelope;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Separates a policy file from the one that replaces it.
const CHANGE: &str = "\n====\n";
/// Maximum number of endpoints in a comparison.
const MOST_COMPARED: usize = 4_096;

/// Checks a policy file, or two of them as a change. The second text is also a response for the filters of the first.
///
/// # Panics
/// If two queries give different policies for one endpoint, or the comparison misses a change that affects an endpoint.
pub fn policies(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (old, new) = text.split_once(CHANGE).unwrap_or(("", text));
    let response = Envelope::new(200, new.to_owned());
    let [old, new] = [old, new].map(|text| PolicySet::parse(&[Source { name: "policies.toml", text }]).ok());
    old.iter().chain(&new).for_each(sound);
    for policy in old.iter().flat_map(|set| set.policies().values()) {
        let body = policy.complete.contract.response_filter.apply(response.clone()).body;
        let is_json = serde_json::from_slice::<serde::de::IgnoredAny>(&body).is_ok();
        let is_filtered = is_json && body.len() < response.body.len();
        assert!(is_filtered || body.is_empty() || body == response.body, "a filter has damaged the body");
    }
    if let (Some(old), Some(new)) = (old, new) {
        compared(&old, &new);
    }
}

fn sound(set: &PolicySet) {
    drop(lint(set));
    for policy in set.policies().values() {
        let complete = &policy.complete.document;
        // The contracts may differ, since a `hold` that is written is more than the default.
        let again = complete.complete().map(|again| again.document);
        assert_eq!(again.as_ref(), Ok(complete), "nothing is missing in what is complete");
        kept::<Document>(&policy.document);
        let spec = SelectionSpec::of(complete);
        assert!(spec.selection().is_ok(), "{spec:?} cannot be followed");
        kept::<SelectionSpec>(&spec);
    }
    for (tenant, endpoint) in endpoints(set) {
        let found = set.find(tenant.as_ref(), &endpoint).map(|(name, _)| name);
        let explained = set.effective(tenant.as_ref(), &endpoint).policy.map(|rule| rule.name);
        assert_eq!(found, explained, "{endpoint} of {tenant:?}");
    }
    assert!(diff_within(set, set, MOST_COMPARED).is_none_or(|changes| changes.is_empty()), "what stays is no change");
}

fn compared(old: &PolicySet, new: &PolicySet) {
    let Some(changes) = diff_within(old, new, MOST_COMPARED) else { return };
    for (tenant, endpoint) in endpoints(old).into_iter().chain(endpoints(new)) {
        let [before, now] = [old, new].map(|set| set.find(tenant.as_ref(), &endpoint));
        if old.complete_policy(before).document.values() == new.complete_policy(now).document.values() {
            continue;
        }
        let [from, to]: [Option<&PolicyName>; 2] = [before, now].map(|policy| policy.map(|(name, _)| name));
        let is_reported = changes.iter().any(|change| (change.from.as_ref(), change.to.as_ref()) == (from, to));
        assert!(is_reported, "{endpoint} of {tenant:?} changes from {from:?} to {to:?}, and the diff omits it");
    }
}

/// Endpoints that the policies cover, with the star replaced by nothing and by `x`, and each name in a path by a value.
fn endpoints(set: &PolicySet) -> Vec<(Option<TenantId>, EndpointName)> {
    let mut endpoints = Vec::new();
    for rule in set.rules() {
        let written = rule.target.pattern.as_endpoint().as_str();
        let valued: Vec<&str> = written.split('/').map(|part| if part.starts_with('{') { "7" } else { part }).collect();
        let names = [written.replace('*', ""), written.replace('*', "x"), valued.join("/").replace('*', "x")];
        let names = names.iter().filter_map(|name| EndpointName::parse(name).ok());
        for name in names {
            endpoints.extend([None, rule.target.tenant.clone()].map(|tenant| (tenant, name.clone())));
        }
    }
    endpoints
}

/// Checks a settings file of a region, a gateway or a capacity plan.
///
/// # Panics
/// If the settings change when they are written and read again, or a plan is below its own sum.
pub fn settings(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(plan) = region_file(text) {
        assert_eq!(region_file(&region_text(&plan)).as_ref(), Ok(&plan));
    }
    if let Ok(settings) = Settings::parse("gateway.toml", text) {
        kept::<Settings>(&settings);
    }
    if let Ok(workload) = capacity::workload_file::parse(text) {
        let plan = capacity::CapacityPlan::of(&workload);
        let is_enough = |sum: &capacity::SizeBreakdown| sum.with_headroom_bytes as f64 >= sum.bytes as f64;
        assert!(is_enough(&plan.disk) && is_enough(&plan.memory), "{plan:?}");
    }
}

/// The region file with these settings.
fn region_text(plan: &RegionFile) -> String {
    let shape = &plan.cluster_shape;
    let homes: Vec<&str> = shape.homes.iter().map(holdfast::base::ids::HomeId::as_str).collect();
    let (name, partitions) = (&plan.cluster_id, shape.partitions.get());
    let mut text = format!("cluster_id = {name:?}\npartitions = {partitions}\nhomes = {homes:?}\n");
    if let Some(tenants) = shape.tenants {
        let _ = writeln!(text, "tenants = \"{tenants}\"");
    }
    for founder in &plan.founders {
        let (id, peer, api, region) = (founder.node_id, &founder.peer, &founder.api, founder.region.as_str());
        let _ = writeln!(text, "[[node]]\nid = {id}\npeer = {peer:?}\napi = {api:?}\nregion = {region:?}");
        if !shape.regions.is_empty() && !shape.regions.contains(&founder.region) {
            text.push_str("role = \"witness\"\n");
        }
    }
    text
}

/// Checks that a value is the same after a conversion to JSON and back.
fn kept<T: std::fmt::Debug + PartialEq + Serialize + DeserializeOwned>(value: &T) {
    let json = serde_json::to_value(value).expect("the value has a JSON form");
    assert_eq!(serde_json::from_value::<T>(json.clone()).ok().as_ref(), Some(value), "{json}");
}
