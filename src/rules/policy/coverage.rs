//! Finds the policies that a call gets, and one that was most likely written for it and does not apply.
//!
//! The result only feeds reports. It never changes which policy applies: a guess must not refuse or hold a request.

use holdfast_client::keys::OBSERVED_PREFIX;

use crate::base::ids::{EndpointName, TenantId};
use crate::rules::policy::Stage;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::path_policy::NamedEndpoint;
use crate::rules::policy::set::{PolicySet, Rule};

/// The endpoint of a call that names none.
pub(crate) const DEFAULT_ENDPOINT: &str = "default";
/// The segments at the start of a path that may be a context path or the prefix of a proxy.
const MAX_PREFIX_SEGMENTS: usize = 3;

/// The parts of a Reserve on which its coverage depends.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct CallNames<'a> {
    tenant: &'a TenantId,
    endpoint: &'a EndpointName,
    path: Option<&'a EndpointName>,
    /// `refund`, for the key `refund:7` of a job without an endpoint.
    job: Option<&'a str>,
    /// The request runs without protection, in the stage `observe`.
    is_observed: bool,
}

/// Why a policy does not apply to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MissCause {
    /// The policy holds the keys of the call's path, and the endpoint's own policy or stage prevents that.
    Overridden,
    /// The policy names the job, whose endpoint is `default`.
    UnnamedJob,
    /// The path differs from the policy's only in upper-case letters, or in its first slash.
    Spelling,
    /// The path has further segments in front of the policy's.
    Prefix,
}

/// How the policies cover a call.
#[derive(Debug)]
pub(crate) struct Coverage<'a> {
    /// The policies of the endpoint and of the path that protect it.
    pub applied: Vec<Rule<'a>>,
    /// A policy that does not, with the cause.
    pub missed: Option<(Rule<'a>, MissCause)>,
    /// The call is observed although its endpoint's policy protects. Its sender may not have that revision yet.
    pub may_be_outdated: bool,
}

/// Whether a policy promises that no retry runs after a failure, whatever the program says.
#[must_use]
pub(crate) fn holds_keys(contract: &Contract) -> bool {
    contract.insists_on_hold() && contract.stage > Stage::Observe
}

/// The method that an endpoint or a pattern begins with, if it changes something.
pub(crate) fn write_method(endpoint: &EndpointName) -> Option<&'static str> {
    let (method, _) = endpoint.as_str().split_once(' ')?;
    ["POST", "PATCH", "PUT", "DELETE"].into_iter().find(|known| known.eq_ignore_ascii_case(method))
}

/// Whether a stage can require a key of this method, unless the settings of gateway or middleware list others.
pub(crate) fn requires_key_by_default(method: &str) -> bool {
    matches!(method, "POST" | "PATCH")
}

/// The policy of an endpoint, if it holds keys and spells the method out. A pattern such as `*` also matches every DELETE,
/// but does not show that its author expects those to be protected.
pub(crate) fn holding_rule_with_method<'a>(
    policies: &'a PolicySet,
    tenant: Option<&TenantId>,
    endpoint: &EndpointName,
) -> Option<Rule<'a>> {
    let rule = policies.find_rule(tenant, endpoint)?;
    (holds_keys(contract_of(rule)) && write_method(rule.target.pattern.as_endpoint()).is_some()).then_some(rule)
}

impl<'a> CallNames<'a> {
    /// `path` has the method and the path of the request, unless they are the endpoint's name.
    #[must_use]
    pub(crate) fn new(
        tenant: &'a TenantId,
        endpoint: &'a EndpointName,
        path: Option<&'a EndpointName>,
        key: &'a str,
    ) -> Self {
        let parts = if endpoint.as_str() == DEFAULT_ENDPOINT { key.split_once(':') } else { None };
        Self { tenant, endpoint, path, job: parts.map(|(job, _)| job), is_observed: key.starts_with(OBSERVED_PREFIX) }
    }

    /// `defaults` apply to an endpoint without a policy.
    #[must_use]
    pub(crate) fn coverage(self, policies: &'a PolicySet, defaults: &'a Contract) -> Coverage<'a> {
        let named = NamedEndpoint::new(policies, defaults, self.tenant, self.endpoint);
        let own = policies.find_rule(Some(self.tenant), self.endpoint);
        let of_path = self.path.and_then(|path| named.path_policy(path));
        let is_held = !self.is_observed
            && (own.map_or(defaults, contract_of).insists_on_hold()
                || of_path.is_some_and(|rule| named.adds_hold(&rule)));
        // An endpoint's own policy is a deliberate exception to a pattern, but hardly to a policy that spells the path out.
        let outranked = || named.rule_at(self.path?).filter(|rule| rule.target.pattern.is_name());
        let is_other = |rule: &Rule<'_>| own.is_none_or(|own| own.name != rule.name);
        let overridden =
            of_path.or_else(outranked).filter(|rule| !is_held && holds_keys(contract_of(*rule)) && is_other(rule));
        let mut applied = Vec::from_iter(own.into_iter().chain(of_path.filter(|_| overridden.is_none())));
        let missed =
            overridden.map(|rule| (rule, MissCause::Overridden)).or_else(|| self.near_miss(policies, &applied));
        if self.is_observed {
            applied.clear();
        }
        let may_be_outdated = self.is_observed && own.is_some_and(|own| contract_of(own).stage > Stage::Observe);
        Coverage { applied, missed, may_be_outdated }
    }

    /// The policy of a similar name, if it is more specific than those that apply.
    fn near_miss(self, policies: &'a PolicySet, applied: &[Rule<'_>]) -> Option<(Rule<'a>, MissCause)> {
        self.similar_names().into_iter().find_map(|(name, cause)| {
            let rule = policies.find_rule(Some(self.tenant), &EndpointName::parse(&name).ok()?)?;
            let is_closer = applied.iter().all(|own| own.name != rule.name && rule.target.rank() < own.target.rank());
            (is_closer && contract_of(rule).stage > Stage::Observe).then_some((rule, cause))
        })
    }

    fn similar_names(self) -> Vec<(String, MissCause)> {
        let mut names = Vec::from_iter(self.job.map(|job| (job.to_owned(), MissCause::UnnamedJob)));
        if let Some((method, path)) = self.path.unwrap_or(self.endpoint).as_str().split_once(" /") {
            if path.bytes().any(|byte| byte.is_ascii_uppercase()) {
                names.push((format!("{method} /{}", path.to_ascii_lowercase()), MissCause::Spelling));
            }
            names.push((format!("{method} {path}"), MissCause::Spelling));
            let rests = path.match_indices('/').filter_map(|(at, _)| path.get(at..)).take(MAX_PREFIX_SEGMENTS);
            names.extend(rests.map(|rest| (format!("{method} {rest}"), MissCause::Prefix)));
        }
        names
    }
}

fn contract_of(rule: Rule<'_>) -> &Contract {
    &rule.policy.complete.contract
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::path_policy::path_name;
    use crate::rules::policy::set::Source;

    const POLICIES: &str = r#"
        [policy]
        charges = { endpoints = ["POST /v1/charges", "refund", "POST v1/payouts"], severity = "critical" }
        admin = { endpoints = ["POST /admin/*"], severity = "critical" }
        trial = { endpoints = ["POST /trial"], severity = "critical", stage = "observe" }
        views = { endpoints = ["views", "POST /test/v1/charges"], severity = "low" }
    "#;

    /// The applied policies, then the missed one. `severity` is that of the policy `rest`.
    fn covered(severity: &str, endpoint: &str, path: &str, key: &str) -> String {
        let text = format!("{POLICIES}rest = {{ endpoints = ['*'], severity = '{severity}' }}");
        let policies = PolicySet::parse(&[Source { name: "a.toml", text: &text }]).unwrap();
        let (tenant, endpoint) = (TenantId::parse("shop").unwrap(), EndpointName::parse(endpoint).unwrap());
        let path = path_name(&endpoint, "POST", path);
        let call = CallNames::new(&tenant, &endpoint, path.as_ref(), key);
        let Coverage { applied, missed, .. } = call.coverage(&policies, &policies.complete_policy(None).contract);
        let missed = missed.map(|(rule, cause)| format!("{}:{cause:?}", rule.name));
        Vec::from_iter(applied.iter().map(|rule| rule.name.to_string()).chain(missed)).join(" ")
    }

    #[test]
    fn a_policy_that_seems_to_apply_and_does_not_is_found() {
        for (severity, endpoint, path, key, expected) in [
            ("medium", "POST /{*rest}", "/v1/charges", "k", "rest charges:Overridden"),
            ("medium", "POST /{*rest}", "/admin/pay", "k", "rest admin:Overridden"),
            ("critical", "POST /{*rest}", "/v1/charges", "observed.1", "charges:Overridden"),
            ("high", "views", "/v1/charges", "k", "views charges:Overridden"),
            ("high", "default", "", "refund:7", "rest charges:UnnamedJob"),
            ("high", "POST /{*rest}", "/v1/Charges", "k", "rest charges:Spelling"),
            ("high", "POST /v1/payouts", "/v1/payouts", "k", "rest charges:Spelling"),
            ("high", "POST /api/v1/charges", "", "k", "rest charges:Prefix"),
        ] {
            assert_eq!(covered(severity, endpoint, path, key), expected, "{endpoint} at {path}");
        }
    }

    #[test]
    fn what_is_protected_or_deliberate_is_no_miss() {
        for (severity, endpoint, path, key, expected) in [
            ("high", "POST /{*rest}", "/v1/charges", "k", "rest charges"),
            ("medium", "POST /v1/charges", "/v1/charges", "k", "charges"),
            ("medium", "POST /{*rest}", "/trial", "k", "rest"),
            ("medium", "POST /{*rest}", "/Orders", "k", "rest"),
            ("high", "views", "/admin/views", "k", "views"),
            ("high", "POST /test/v1/charges", "", "k", "views"),
            ("high", "mails", "", "refund:7", "rest"),
            // Middleware still observes for a moment after the policy's stage was raised.
            ("high", "POST /v1/charges", "/v1/charges/", "observed.1", ""),
        ] {
            assert_eq!(covered(severity, endpoint, path, key), expected, "{endpoint} at {path}");
        }
    }
}
