//! The consistency of each endpoint, separate from the rest of its policy: all regions have to agree on it before any
//! of them applies it.
//!
//! Does not contain for which keys a consistency applies, and since when: that belongs to the home (`home`).

use crate::base::ids::{EndpointName, TenantId};
use crate::rules::policy::Consistency;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::pattern::Target;
use crate::rules::policy::set::PolicySet;
use crate::rules::policy::target_index::TargetIndex;
use crate::rules::reservation::record::OnLapse;

/// Maps endpoints to their consistency. An endpoint that no rule matches has `home`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsistencyRules {
    rules: Vec<(Target, Consistency)>,
    index: TargetIndex,
}

impl ConsistencyRules {
    /// Creates the map from rules, the most specific first.
    #[must_use]
    pub fn new(rules: Vec<(Target, Consistency)>) -> Self {
        let index = TargetIndex::build(rules.iter().map(|(target, _)| target));
        Self { rules, index }
    }

    /// Extracts the consistencies of policies, without rules that have no effect. Policy sets that mean the same to
    /// regions are therefore mostly equal here.
    #[must_use]
    pub(crate) fn from_policies(policies: &PolicySet) -> Self {
        let mut kept: Vec<(Target, Consistency)> = Vec::new();
        for rule in policies.rules().into_iter().rev() {
            let consistency = effective_consistency(&rule.policy.complete.contract);
            // `home` is the default, so a rule for it is needed only to shield endpoints from a less specific rule with
            // another consistency.
            let shields = || kept.iter().any(|(other, of)| *of != Consistency::Home && rule.target.overlaps(other));
            if consistency != Consistency::Home || shields() {
                kept.push((rule.target.clone(), consistency));
            }
        }
        kept.reverse();
        Self::new(kept)
    }

    /// Returns the consistency of a tenant's endpoint.
    #[must_use]
    pub fn get(&self, tenant: &TenantId, endpoint: &EndpointName) -> Consistency {
        let rule = |place: usize| self.rules.get(place);
        let place = self.index.find(Some(tenant), endpoint, |place| rule(place).map(|(target, _)| target));
        place.and_then(rule).map_or(Consistency::Home, |(_, consistency)| *consistency)
    }

    /// The rules, the most specific first.
    #[must_use]
    pub fn rules(&self) -> &[(Target, Consistency)] {
        &self.rules
    }
}

/// Returns the consistency that applies. Never `local` if lapsed keys are held: a region cannot hold back what another
/// one grants (R17).
fn effective_consistency(contract: &Contract) -> Consistency {
    match contract.consistency {
        Consistency::Local if contract.on_lapse == OnLapse::Hold => Consistency::Home,
        consistency @ (Consistency::Local | Consistency::Home | Consistency::Global) => consistency,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::set::Source;

    fn of(policies: &[(&str, &str)]) -> ConsistencyRules {
        let policy = |(number, (endpoints, rest)): (usize, &(&str, &str))| {
            format!("[policy.p{number}]\nendpoints = [{endpoints}]\nseverity = \"high\"\n{rest}\n")
        };
        let text: String = policies.iter().enumerate().map(policy).collect();
        ConsistencyRules::from_policies(&PolicySet::parse(&[Source { name: "a.toml", text: &text }]).unwrap())
    }

    fn get(of: &ConsistencyRules, tenant: &str, endpoint: &str) -> Consistency {
        of.get(&TenantId::parse(tenant).unwrap(), &EndpointName::parse(endpoint).unwrap())
    }

    const GLOBAL: &str = "consistency = \"global\"";
    const LOCAL: &str = "consistency = \"local\"";

    #[test]
    fn the_most_specific_rule_counts() {
        let all =
            of(&[("\"*\"", GLOBAL), ("\"push\"", LOCAL), ("\"pay\"", "tenants = [\"acme\"]"), ("\"pay*\"", LOCAL)]);
        let cases = [
            ("acme", "pay", Consistency::Home),
            ("other", "pay", Consistency::Local),
            ("acme", "push", Consistency::Local),
        ];
        for (tenant, endpoint, expected) in cases {
            assert_eq!(get(&all, tenant, endpoint), expected, "{endpoint} of {tenant}");
        }
        assert_eq!(get(&all, "acme", "refund"), Consistency::Global);
        assert_eq!(get(&ConsistencyRules::default(), "acme", "pay"), Consistency::Home);
    }

    #[test]
    fn what_changes_nothing_is_no_difference() {
        let push = of(&[("\"push*\"", LOCAL)]);
        assert_eq!(of(&[("\"push*\"", LOCAL), ("\"pay\", \"get*\"", "lease = \"9s\"")]), push);
        assert_ne!(of(&[("\"push*\"", LOCAL), ("\"push-pay\"", "")]), push, "it shields an endpoint from a pattern");
        assert_eq!(of(&[("\"push*\"", LOCAL), ("\"push-pay\"", "")]).rules().len(), 2);
        assert_eq!(of(&[("\"pay\"", ""), ("\"*\"", "")]), ConsistencyRules::default());
    }

    #[test]
    fn what_is_held_back_is_not_local() {
        let held = of(&[("\"push\"", "consistency = \"local\"\non_lapse = \"hold\"")]);
        assert_eq!(held, ConsistencyRules::default());
    }
}
