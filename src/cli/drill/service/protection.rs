//! Compares the policy that a stored key has got with the one that was written for its path. Pure functions.

use super::report::{Diagnosis, NotPassed, StepResult};
use crate::base::humanize;
use crate::base::ids::{EndpointName, TenantId, edit_distance};
use crate::rules::policy::contract::Contract;
use crate::rules::policy::coverage::{CallNames, holds_keys};
use crate::rules::policy::path_policy::NamedEndpoint;
use crate::rules::policy::response_filter::ResponseFilter;
use crate::rules::policy::set::{PolicySet, Rule};
use crate::rules::policy::{FailMode, Stage};
use crate::rules::reservation::record::OnLapse;

/// The letters by which a misspelt endpoint may differ from the real one.
const MAX_TYPOS: usize = 2;

const HIDDEN: Diagnosis = Diagnosis::new(
    "the name of the endpoint selects the policy, and a catch-all route or a name in the middleware hides the path",
    "give the path a route of its own, or list the name in the policy: see docs/guides/keys.md#add-a-route",
);
const MISSPELT: Diagnosis = Diagnosis::new(
    "the endpoint in the policy is misspelt, or lacks a prefix of the path",
    "correct the policy. If both endpoints exist, add a request for the other one to the file",
);

/// The policies of the store, and the names that the drill's requests have.
pub(super) struct Policies {
    pub(super) set: PolicySet,
    pub(super) tenant: TenantId,
    pub(super) tried: Vec<EndpointName>,
}

/// What the store has recorded of a request.
pub(super) struct StoredKey {
    pub(super) endpoint: EndpointName,
    /// The endpoint without secrets.
    pub(super) shown_endpoint: String,
    pub(super) retention_ms: u64,
    /// The store got the request, and not only its digest.
    pub(super) has_path: bool,
}

/// What the other steps may expect of a request.
#[derive(Clone, Copy)]
pub(super) struct Expectations {
    pub(super) requires_key: bool,
    pub(super) compares_all: bool,
    pub(super) filters_responses: bool,
}

impl Policies {
    /// Fails if the key has less than the policy of its path promises, or has nearly matched a policy that holds keys.
    pub(super) fn judge(&self, key: &StoredKey, path: &EndpointName) -> StepResult {
        let (own, contract) = (self.rule(&key.endpoint), self.contract(&key.endpoint));
        let named = NamedEndpoint::new(&self.set, self.defaults(), &self.tenant, &key.endpoint);
        // A proxy may have rewritten the path. A record has no `on_lapse`, but its retention shows whether the store has seen it.
        let holding_path = named
            .path_policy(path)
            .filter(|rule| key.has_path && named.adds_hold(rule) && key.retention_ms >= contract_of(rule).retention_ms);
        let is_held = contract.on_lapse == OnLapse::Hold || holding_path.is_some();
        let insists = contract.insists_on_hold() || holding_path.is_some();
        let seen = format!(
            "{} has {} ({}){}. After a crash, a retry {}{} (read, not tried)",
            key.shown_endpoint,
            own.map_or_else(|| "no policy".to_owned(), |rule| format!("the policy {}", rule.name)),
            contract.severity,
            holding_path.map(|rule| format!(", and `hold` of the policy {}", rule.name)).unwrap_or_default(),
            match (is_held, insists) {
                (_, true) => "is held",
                (true, false) => "is held, unless the service says `repeatable`",
                (false, false) => "RUNS AGAIN, flagged",
            },
            if contract.fail == FailMode::Open { ". Without the store, it runs unflagged" } else { "" },
        );
        if let Some(listed) = self.listed(key, path) {
            let promised = contract_of(&listed);
            let fields = [
                (
                    "on_lapse",
                    (promised.on_lapse == OnLapse::Hold && !is_held) || (promised.insists_on_hold() && !insists),
                ),
                ("check", promised.check.is_some() && contract.check.is_none()),
                ("fail", promised.fail > contract.fail),
                ("consistency", promised.consistency > contract.consistency),
                ("retention", promised.retention_ms > key.retention_ms),
            ];
            let weaker = Vec::from_iter(fields.into_iter().filter_map(|(field, is_weaker)| is_weaker.then_some(field)));
            if !weaker.is_empty() {
                return Err(HIDDEN.after(format!(
                    "{seen}. The policy {} lists the path, and is stricter in {}",
                    listed.name,
                    humanize::listed(weaker)
                )));
            }
        }
        if let Some(rule) = holding_path.filter(|rule| {
            contract_of(rule).retention_ms != key.retention_ms || contract.retention_ms == key.retention_ms
        }) {
            return Err(NotPassed::Unproven(format!(
                "the key has the endpoint {}, and does not show whether the policy {} holds it: give the path a route of its own",
                key.shown_endpoint, rule.name
            )));
        }
        match self.nearly_matched(key, path).filter(|_| !insists) {
            Some(rule) => Err(MISSPELT.after(format!(
                "{seen}. The policy {} lists {}, which no request has matched",
                rule.name, rule.target.pattern
            ))),
            None => Ok(seen),
        }
    }

    pub(super) fn expectations(&self, key: &StoredKey, path: &EndpointName) -> Expectations {
        let own = self.contract(&key.endpoint);
        Expectations {
            requires_key: self
                .listed(key, path)
                .iter()
                .map(contract_of)
                .chain([own])
                .any(|contract| contract.stage >= Stage::Required),
            compares_all: own.selection == self.defaults().selection,
            filters_responses: own.response_filter != ResponseFilter::default(),
        }
    }

    /// The URL at which the store would ask about the key.
    pub(super) fn check(&self, key: &StoredKey) -> Option<String> {
        self.contract(&key.endpoint).check.clone()
    }

    /// The tenant's endpoints in policies that hold keys, unless a request has matched them.
    pub(super) fn untried(&self) -> Vec<Rule<'_>> {
        let mut rules = self.set.rules();
        rules.retain(|rule| {
            holds_keys(contract_of(rule)) && rule.target.tenant.iter().all(|tenant| *tenant == self.tenant)
        });
        rules.retain(|rule| !self.tried.iter().any(|name| rule.target.pattern.matches(name)));
        rules
    }

    /// The policy of the path, unless the endpoint's own is the same one, or a deliberate exception to a pattern.
    fn listed(&self, key: &StoredKey, path: &EndpointName) -> Option<Rule<'_>> {
        let listed = self.rule(path).filter(|rule| contract_of(rule).stage > Stage::Observe)?;
        let yields = |own: Rule<'_>| {
            own.name != listed.name && (!is_wildcard(&listed) || listed.target.rank() < own.target.rank())
        };
        self.rule(&key.endpoint).is_none_or(yields).then_some(listed)
    }

    /// An untried endpoint that was most likely meant for this request, which no policy spells out.
    fn nearly_matched(&self, key: &StoredKey, path: &EndpointName) -> Option<Rule<'_>> {
        if self.rule(path).is_some_and(|rule| !is_wildcard(&rule)) {
            return None;
        }
        let missed =
            CallNames::new(&self.tenant, &key.endpoint, Some(path), "").coverage(&self.set, self.defaults()).missed;
        self.untried().into_iter().find(|rule| {
            missed.is_some_and(|(missed, _)| missed.target == rule.target)
                || [path, &key.endpoint]
                    .into_iter()
                    .any(|name| is_misspelling(rule.target.pattern.as_endpoint().as_str(), name.as_str()))
        })
    }

    fn rule(&self, name: &EndpointName) -> Option<Rule<'_>> {
        self.set.find_rule(Some(&self.tenant), name)
    }

    fn contract(&self, name: &EndpointName) -> &Contract {
        self.rule(name).as_ref().map_or(self.defaults(), contract_of)
    }

    fn defaults(&self) -> &Contract {
        &self.set.complete_policy(None).contract
    }
}

fn contract_of<'a>(rule: &Rule<'a>) -> &'a Contract {
    &rule.policy.complete.contract
}

fn is_wildcard(rule: &Rule<'_>) -> bool {
    rule.target.pattern.as_endpoint().as_str().contains('*')
}

/// Compares by segments, because `{id}` stands for any one.
fn is_misspelling(written: &str, real: &str) -> bool {
    let (written, real) = (written.trim_end_matches('/').split('/'), real.trim_end_matches('/').split('/'));
    let literals = written.clone().zip(real.clone()).filter(|(written, _)| !written.starts_with(['{', ':', '<', '*']));
    written.count() == real.count()
        && literals.map(|(written, real)| edit_distance(written, real)).sum::<usize>() <= MAX_TYPOS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::set::Source;

    #[test]
    fn a_key_passes_only_with_what_the_policy_of_its_path_promises() {
        for (rest, endpoint, path, days, expected) in [
            (
                "medium",
                "POST /charges",
                "/charges",
                7,
                "Ok(\"POST /charges has the policy pay (critical). After a crash, a retry is held",
            ),
            (
                "high",
                "POST /{*rest}",
                "/charges",
                7,
                "Ok(\"POST /{*rest} has the policy rest (high), and `hold` of the policy pay",
            ),
            (
                "high",
                "POST /orders",
                "/orders",
                3,
                "Ok(\"POST /orders has the policy rest (high). After a crash, a retry is held, unless",
            ),
            ("critical", "views", "/views", 1, "Ok("),
            ("medium", "POST /{*rest}", "/charges", 7, "stricter in on_lapse"),
            // A proxy has rewritten the path.
            ("high", "POST /{*rest}", "/charges", 3, "stricter in on_lapse"),
            ("high", "views", "/refund/7", 1, "stricter in on_lapse"),
            // The route sets a retention of its own.
            ("high", "POST /{*rest}", "/charges", 30, "Unproven"),
            ("high", "POST /{*rest}", "/refunds/7", 3, "lists POST /refund/{id}, which no request"),
            ("high", "POST /api/charges", "/api/charges", 3, "lists POST /charges, which no request"),
        ] {
            let text = format!(
                "[policy]\npay = {{ endpoints = ['POST /charges', 'POST /refund/{{id}}'], severity = 'critical' }}\n\
                 views = {{ endpoints = ['views'], severity = 'low' }}\nrest = {{ endpoints = ['*'], severity = '{rest}' }}"
            );
            let set = PolicySet::parse(&[Source { name: "a.toml", text: &text }]).unwrap();
            let path = EndpointName::parse(&format!("POST {path}")).unwrap();
            let policies = Policies { set, tenant: TenantId::parse("shop").unwrap(), tried: vec![path.clone()] };
            let key = StoredKey {
                endpoint: EndpointName::parse(endpoint).unwrap(),
                shown_endpoint: endpoint.to_owned(),
                retention_ms: days * 86_400_000,
                has_path: true,
            };
            let result = format!("{:?}", policies.judge(&key, &path));
            assert!(result.contains(expected), "{endpoint} at {path}: {result}");
        }
    }
}
