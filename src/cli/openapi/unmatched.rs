//! Names the policies that protect no operation of a document, with the likely cause.
//!
//! These are warnings: one file of policies often serves several services, and jobs that no document has.

use holdfast_client::http::endpoint_name;

use super::operations::ListedOperation;
use crate::base::ids::{EndpointName, TenantId};
use crate::rules::policy::coverage::write_method;
use crate::rules::policy::pattern::{Pattern, Target};
use crate::rules::policy::set::PolicySet;
use crate::rules::policy::unmatchable;

/// The operations of a document, and the flags that select their policies.
pub(super) struct Matcher<'a> {
    pub(super) operations: &'a [ListedOperation],
    pub(super) methods: &'a [String],
    pub(super) tenant: Option<&'a TenantId>,
}

impl Matcher<'_> {
    /// Returns a warning for each endpoint that misses an operation narrowly, and one for all other unmatched policies.
    pub(super) fn warnings(&self, policies: &PolicySet) -> Vec<String> {
        let (mut warnings, mut unexplained) = (Vec::new(), Vec::new());
        for (name, policy) in policies.policies() {
            let is_for_tenant = |target: &&Target| target.tenant.is_none() || target.tenant.as_ref() == self.tenant;
            let (matched, missed): (Vec<_>, Vec<_>) =
                policy.targets.iter().filter(is_for_tenant).partition(|target| self.protects_any(&target.pattern));
            if matched.is_empty() && missed.is_empty() {
                // With `--tenant`, the user knows that the policies of other tenants do not apply.
                let tenant = policy.targets.iter().find_map(|target| target.tenant.as_ref());
                let tenant = tenant.filter(|_| self.tenant.is_none());
                warnings.extend(tenant.map(|tenant| {
                    format!("policy {name} matches no operation: it applies only with a flag such as --tenant {tenant}")
                }));
                continue;
            }
            let explain = |Target { pattern, .. }: &Target| {
                let cause = self.cause(pattern)?;
                Some(format!("policy {name}: {:?} matches no operation: {cause}", pattern.to_string()))
            };
            let explained: Vec<String> = missed.into_iter().filter_map(explain).collect();
            if matched.is_empty() && explained.is_empty() {
                unexplained.push(name.to_string());
            }
            warnings.extend(explained);
        }
        if !unexplained.is_empty() {
            let example = self.operations.first().map(|first| endpoint_name(first.method, &first.path));
            warnings.push(format!(
                "these policies match no operation: {}. They are for another service, or name its endpoints differently{}",
                unexplained.join(", "),
                example.map(|name| format!(": this document has names such as {name:?}")).unwrap_or_default()
            ));
        }
        warnings
    }

    fn protects_any(&self, pattern: &Pattern) -> bool {
        let mut selected = self.operations.iter().filter(|operation| self.is_selected(operation.method));
        selected.any(|operation| matches(pattern, operation.method, &operation.path))
    }

    fn is_selected(&self, method: &str) -> bool {
        self.methods.iter().any(|named| named.eq_ignore_ascii_case(method))
    }

    fn cause(&self, pattern: &Pattern) -> Option<String> {
        if let Some(ListedOperation { method, .. }) =
            self.operations.iter().find(|operation| matches(pattern, operation.method, &operation.path))
        {
            let methods = self.methods.join(",");
            return Some(format!("if the gateway or middleware protects {method}, pass --methods {methods},{method}"));
        }
        unmatchable::advice(pattern).or_else(|| self.other_base_path(pattern))
    }

    /// Tries no base path, and then each beginning of the pattern's path.
    fn other_base_path(&self, pattern: &Pattern) -> Option<String> {
        let text = pattern.as_endpoint().as_str();
        let path = text.find(" /").and_then(|at| text.get(at + 1..))?;
        let splits = path.match_indices('/').filter_map(|(at, _)| path.split_at_checked(at));
        // A rest that begins with a placeholder would match operations that have nothing to do with the pattern.
        let is_plain = |text: &str| !text.contains(['*', '{', ':', '<']);
        let mut bases = splits.filter(|(base, rest)| is_plain(base) && rest.get(..2).is_some_and(is_plain));
        let wanted = write_method(pattern.as_endpoint());
        bases.find_map(|(base, _)| {
            let mut operations = self.operations.iter().filter(|one| wanted.is_none_or(|method| method == one.method));
            let found = operations.find(|one| matches(pattern, one.method, &format!("{base}{}", one.own_path)))?;
            Some(format!(
                "the document has {:?}. Write that in the policy, or pass --base-path {} if the gateway or middleware \
                 sees the path as the policy has it",
                endpoint_name(found.method, &found.path),
                if base.is_empty() { "/" } else { base }
            ))
        })
    }
}

fn matches(pattern: &Pattern, method: &str, path: &str) -> bool {
    EndpointName::parse(&endpoint_name(method, path)).is_ok_and(|endpoint| pattern.matches(&endpoint))
}
