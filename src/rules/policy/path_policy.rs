//! Finds the policy of a request's path. The name of an endpoint may stand for many paths, as `POST /{*rest}` does.
//! The key keeps that name, which fingerprints cover and by which workers find their keys. So a path gives its key
//! only `hold` and a longer retention, which the record stores.
//!
//! Other fields would refuse requests that pass under the name, or protect them less: a policy such as `POST /*` may
//! have been written for other services.

use std::collections::BTreeSet;

use holdfast_client::http::endpoint_name;

use crate::base::ids::{EndpointName, TenantId};
use crate::rules::policy::contract::Contract;
use crate::rules::policy::set::{PolicySet, Rule};
use crate::rules::policy::{FailMode, Stage};
use crate::rules::reservation::record::{GrantTerms, OnLapse};

/// The prefixes in a contract, of which middleware caches thousands. More are shortened until they coincide.
const MAX_PREFIXES: usize = 32;

/// Stands for the path of a job. It begins with no method, so no policy of a path matches it, also on an older leader.
pub(crate) const JOB_PATH: &str = "(job)";

/// An endpoint under the name that its caller has given it.
pub(crate) struct NamedEndpoint<'a> {
    policies: &'a PolicySet,
    tenant: &'a TenantId,
    name: &'a EndpointName,
    rule: Option<Rule<'a>>,
    contract: &'a Contract,
}

/// Returns the method and path of a request as a name, unless that is the endpoint's own. `target` may have a query.
#[must_use]
pub(crate) fn path_name(endpoint: &EndpointName, method: &str, target: &str) -> Option<EndpointName> {
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    if !path.starts_with('/') || endpoint.as_str().split_once(' ') == Some((method, path)) {
        return None;
    }
    EndpointName::parse(&endpoint_name(method, path)).ok()
}

/// Returns the terms of a name with what the policy of a path adds to them.
#[must_use]
pub(crate) fn terms_at_path(named: &Contract, of_path: &Contract, revision: u32) -> GrantTerms {
    let on_lapse = if adds_hold(named, of_path) { OnLapse::Hold } else { named.on_lapse };
    GrantTerms { on_lapse, retention_ms: named.retention_ms.max(of_path.retention_ms), ..named.terms(revision) }
}

/// `hold` forbids local grants, so a name that fails open would run every retry unrecorded while its home is away.
pub(crate) fn adds_hold(named: &Contract, of_path: &Contract) -> bool {
    of_path.insists_on_hold() && !named.insists_on_hold() && named.fail == FailMode::Closed
}

impl<'a> NamedEndpoint<'a> {
    /// `defaults` apply to a name without a policy.
    #[must_use]
    pub(crate) fn new(
        policies: &'a PolicySet,
        defaults: &'a Contract,
        tenant: &'a TenantId,
        name: &'a EndpointName,
    ) -> Self {
        let rule = policies.find_rule(Some(tenant), name);
        Self { policies, tenant, name, rule, contract: rule.map_or(defaults, |rule| &rule.policy.complete.contract) }
    }

    /// Returns the policy of a [`path_name`], if it is more specific than that of the name and protects keys.
    #[must_use]
    pub(crate) fn path_policy(&self, path: &EndpointName) -> Option<Rule<'a>> {
        self.rule_at(path).filter(|rule| self.yields_to(rule))
    }

    /// Returns the retention of a job, in milliseconds. Clients send a job as `POST /`, so it gets the longer
    /// retention of that path's policy. Without it, a late retry of the job would run again without a flag.
    pub(crate) fn job_retention_ms(&self) -> u64 {
        let rule = path_name(self.name, "POST", "/").and_then(|root| self.path_policy(&root));
        rule.map_or(0, |rule| rule.policy.complete.contract.retention_ms).max(self.contract.retention_ms)
    }

    /// Returns the policy that a path would have as an endpoint of its own.
    pub(super) fn rule_at(&self, path: &EndpointName) -> Option<Rule<'a>> {
        let at_host = self.at_host(path);
        let found = at_host.iter().chain([path]).filter_map(|path| self.policies.find_rule(Some(self.tenant), path));
        found.min_by_key(|rule| rule.target.rank())
    }

    /// Whether the policy of a path holds keys that the name's policy would grant again.
    #[must_use]
    pub(crate) fn adds_hold(&self, rule: &Rule<'_>) -> bool {
        adds_hold(self.contract, &rule.policy.complete.contract)
    }

    /// Returns how the paths begin whose policy adds `hold`, so that middleware fetches no contract for other paths.
    #[must_use]
    pub(crate) fn path_prefixes(&self) -> Vec<String> {
        let mut rules = self.policies.rules();
        rules.retain(|rule| rule.target.tenant.iter().all(|of| of == self.tenant));
        rules.retain(|rule| self.yields_to(rule) && self.adds_hold(rule));
        let mut prefixes: BTreeSet<&str> = rules.iter().map(|rule| rule.target.pattern.literal_prefixes()[0]).collect();
        while prefixes.len() > MAX_PREFIXES {
            let length = prefixes.iter().map(|prefix| prefix.len()).max().unwrap_or_default() / 2;
            prefixes = prefixes.into_iter().map(|prefix| prefix.get(..length).unwrap_or(prefix)).collect();
        }
        prefixes.into_iter().map(str::to_owned).collect()
    }

    /// Returns the fields in which a path's policy asks for more than is in force, because they follow the name.
    pub(crate) fn unapplied_fields(&self, of_path: &Contract) -> impl Iterator<Item = &'static str> {
        let named = self.contract;
        let stores_the_same = of_path.response_filter == named.response_filter
            && of_path.statuses == named.statuses
            && of_path.headers == named.headers
            && of_path.max_body_bytes == named.max_body_bytes;
        let holds_more = (of_path.on_lapse, of_path.insists_on_hold()) > (named.on_lapse, named.insists_on_hold());
        let fields = [
            ("on_lapse", holds_more && !adds_hold(named, of_path)),
            ("check", of_path.check.is_some() && of_path.check != named.check),
            ("stage", of_path.stage > named.stage),
            ("fail", of_path.fail == FailMode::Closed && named.fail != FailMode::Closed),
            ("lease", of_path.lease_ms > named.lease_ms),
            ("consistency", of_path.consistency > named.consistency),
            ("fingerprint", of_path.selection != named.selection),
            ("caller_ignores", of_path.caller_ignores.iter().any(|name| !named.caller_ignores.contains(name))),
            ("response", !stores_the_same),
            ("limits", of_path.limits != named.limits),
        ];
        fields.into_iter().filter_map(|(field, differs)| differs.then_some(field))
    }

    /// The path with the host of the endpoint's name, if that has one.
    fn at_host(&self, path: &EndpointName) -> Option<EndpointName> {
        let (method, path) = path.as_str().split_once(' ')?;
        let route = self.name.as_str().strip_prefix(method)?.strip_prefix(' ')?;
        let (host, _) = route.split_once('/').filter(|(host, _)| !host.is_empty())?;
        EndpointName::parse(&format!("{method} {host}{path}")).ok()
    }

    fn yields_to(&self, rule: &Rule<'_>) -> bool {
        let precedes = |own: Rule<'_>| own.target.pattern.is_name() || own.target.rank() <= rule.target.rank();
        !self.rule.is_some_and(precedes) && rule.policy.complete.contract.stage > Stage::Observe
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::set::Source;

    const POLICIES: &str = r#"
        [policy]
        charges = { endpoints = ["POST /charges", "POST /cards/{id}", "POST pay.test/payouts"], severity = "critical" }
        orders = { endpoints = ["POST /orders"], severity = "high", stage = "required" }
        trial = { endpoints = ["POST /trial"], severity = "critical", stage = "observe" }
        views = { endpoints = ["POST /views", "views"], severity = "low" }
    "#;
    const FOR_ALL: &str = r#"others = { endpoints = ["*"], severity = "high" }"#;

    fn with_endpoint<T>(more: &str, name: &str, then: impl FnOnce(NamedEndpoint<'_>) -> T) -> T {
        let policies = PolicySet::parse(&[Source { name: "a.toml", text: &format!("{POLICIES}{more}") }]).unwrap();
        let (tenant, name) = (TenantId::parse("shop").unwrap(), EndpointName::parse(name).unwrap());
        then(NamedEndpoint::new(&policies, &policies.complete_policy(None).contract, &tenant, &name))
    }

    fn found(more: &str, name: &str, target: &str) -> String {
        with_endpoint(more, name, |endpoint| {
            let rule = path_name(endpoint.name, "POST", target).and_then(|path| endpoint.path_policy(&path));
            rule.map(|rule| rule.name.to_string()).unwrap_or_default()
        })
    }

    #[test]
    fn a_more_specific_policy_of_the_path_is_found() {
        for more in ["", FOR_ALL] {
            for (name, target, expected) in [
                ("POST /{*rest}", "/charges?a=/b", "charges"),
                ("POST /{*rest}", "/charges/", "charges"),
                ("POST /{*rest}", "/cards/7", "charges"),
                ("POST /{*rest}", "/orders", "orders"),
                ("payments", "/charges", "charges"),
                ("POST pay.test/{*rest}", "/payouts", "charges"),
                ("POST pay.test/charges", "/charges", "charges"),
                ("POST /{*rest}", "/views", "views"),
                ("POST /{*rest}", "/trial", ""),
                ("POST /{*rest}", "/payouts", ""),
                ("POST /cards/:card", "/cards/7", ""),
                ("POST /cards/7", "/cards/7", ""),
                ("views", "/charges", ""),
                ("payments", "", ""),
            ] {
                assert_eq!(found(more, name, target), expected, "{name} at {target}");
            }
        }
    }

    #[test]
    fn a_path_adds_only_hold_and_retention_and_the_rest_is_reported() {
        let odd = r#"odd = { endpoints = ["POST /odd"], severity = "critical", stage = "strict", fail = "open", lease = "1s", retention = "90d", response.statuses = ["201"] }"#;
        with_endpoint(odd, "payments", |endpoint| {
            let of =
                |path| &endpoint.path_policy(&EndpointName::parse(path).unwrap()).unwrap().policy.complete.contract;
            let named = endpoint.contract.terms(1);
            let held = GrantTerms { on_lapse: OnLapse::Hold, retention_ms: 90 * 86_400_000, ..named };
            assert_eq!(terms_at_path(endpoint.contract, of("POST /odd"), 1), held);
            assert_eq!(terms_at_path(endpoint.contract, of("POST /views"), 1), named);
            assert_eq!(
                terms_at_path(of("POST /views"), of("POST /charges"), 1).on_lapse,
                OnLapse::Regrant,
                "it fails open"
            );
            assert_eq!(Vec::from_iter(endpoint.unapplied_fields(of("POST /odd"))), ["stage", "response"]);
            assert_eq!(endpoint.unapplied_fields(of("POST /charges")).next(), None);
        });
    }

    #[test]
    fn a_few_prefixes_cover_all_paths_whose_policy_holds() {
        let prefixes = |more: &str, name| with_endpoint(more, name, |endpoint| endpoint.path_prefixes());
        for more in ["", FOR_ALL] {
            assert_eq!(prefixes(more, "pay"), ["POST /cards/", "POST /charges", "POST pay.test/payouts"]);
            assert!(prefixes(more, "views").is_empty());
        }
        let paths: Vec<String> = (0..40).map(|number| format!("POST /many/{number}")).collect();
        let few = prefixes(&format!("many = {{ endpoints = {paths:?}, severity = 'critical' }}"), "pay");
        assert!(few.len() <= MAX_PREFIXES);
        assert!(paths.iter().all(|path| few.iter().any(|prefix| path.starts_with(prefix))));
    }
}
