//! Compares two sets of policies by their effect on endpoints, not by their text.
//!
//! Evaluates every pattern of either side, and every overlap of two patterns, as an endpoint in both sets, for each
//! tenant that either names. So a new policy shows which endpoints it takes from others, a removed one what its
//! endpoints fall back to, and one that is only moved or renamed shows no change.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::base::ids::{EndpointName, PolicyName, TenantId};
use crate::rules::ending;
use crate::rules::policy::Severity;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::document::CompletePolicy;
use crate::rules::policy::path_tree::PathTree;
use crate::rules::policy::pattern::{Pattern, Target};
use crate::rules::policy::set::{Policy, PolicySet, Rule};

/// A difference for some endpoints that move from one policy to another, or whose policy changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The old policy; `None` if none matched, so that the defaults applied.
    pub from: Option<PolicyName>,
    /// The new policy; `None` if none matches, so that the defaults apply.
    pub to: Option<PolicyName>,
    /// The endpoints, as names and patterns.
    pub targets: Vec<Target>,
    /// The fields that differ. Never empty.
    pub fields: Vec<FieldChange>,
}

/// The effective value of one field on both sides. Null: no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// The field.
    pub field: &'static str,
    /// The old value.
    pub before: Value,
    /// The new value.
    pub now: Value,
    /// The guarantee is weakened: keys that are granted from now on get less than earlier ones.
    pub shortens: bool,
}

/// Returns all differences for endpoints, ordered by policy.
#[must_use]
pub fn diff(old: &PolicySet, new: &PolicySet) -> Vec<Change> {
    diff_within(old, new, usize::MAX).unwrap_or_default()
}

/// Like [`diff`]; returns `None` if more than `most` pairs of endpoint and tenant would have to be compared.
#[must_use]
pub fn diff_within(old: &PolicySet, new: &PolicySet, most: usize) -> Option<Vec<Change>> {
    let (old_rules, new_rules) = (old.rules(), new.rules());
    let rules = || old_rules.iter().chain(&new_rules);
    let mut patterns: BTreeSet<Pattern> = rules().map(|rule| rule.target.pattern.clone()).collect();
    // `None`, which sorts first, stands for all tenants that no policy names.
    let tenants: BTreeSet<Option<&TenantId>> =
        rules().map(|rule| rule.target.tenant.as_ref()).chain(std::iter::once(None)).collect();
    let new_patterns = Vec::from_iter(patterns_of(&new_rules));
    let tree = PathTree::build(new_patterns.iter().copied());
    for pattern in patterns_of(&old_rules) {
        let others = tree.candidates(pattern).into_iter().filter_map(|place| new_patterns.get(place));
        patterns.extend(others.flat_map(|other| pattern.overlap(other)));
        if patterns.len().saturating_mul(tenants.len()) > most {
            return None;
        }
    }
    let mut changes: Vec<Change> = Vec::new();
    for (pattern, tenant) in patterns.iter().flat_map(|pattern| tenants.iter().map(move |tenant| (pattern, *tenant))) {
        let endpoint: &EndpointName = &pattern.sample();
        let (before, now) = (old.find(tenant, endpoint), new.find(tenant, endpoint));
        let name = |named: Option<(&PolicyName, &Policy)>| named.map(|(name, _)| name.clone());
        let (from, to) = (name(before), name(now));
        let as_for_all = || from == name(old.find(None, endpoint)) && to == name(new.find(None, endpoint));
        if tenant.is_some() && as_for_all() {
            continue;
        }
        let target = Target { tenant: tenant.cloned(), pattern: pattern.clone() };
        // The two policies determine the fields, so targets with the same pair share one change.
        if let Some(change) = changes.iter_mut().find(|change| change.from == from && change.to == to) {
            change.targets.push(target);
            continue;
        }
        let fields = fields(old.complete_policy(before), new.complete_policy(now));
        if !fields.is_empty() {
            changes.push(Change { from, to, targets: vec![target], fields });
        }
    }
    changes.sort_by(|a, b| (&a.from, &a.to).cmp(&(&b.from, &b.to)));
    Some(changes)
}

/// Each pattern once, whichever tenants have it.
fn patterns_of<'a>(rules: &[Rule<'a>]) -> BTreeSet<&'a Pattern> {
    rules.iter().map(|rule| &rule.target.pattern).collect()
}

fn fields(before: &CompletePolicy, now: &CompletePolicy) -> Vec<FieldChange> {
    let (old, new) = (&before.contract, &now.contract);
    let shortened = shortened(old, new);
    // Between `critical` and `high` the severity shows that difference.
    let is_other_hold = old.on_lapse == new.on_lapse && old.severity.min(new.severity) != Severity::Critical;
    let values = |policy: &CompletePolicy| {
        let is_default = is_other_hold && policy.contract.holds_by_default;
        policy.document.values().into_iter().map(move |(field, value)| match field {
            "on_lapse" if is_default => (field, Value::from("hold unless repeatable")),
            _ => (field, value),
        })
    };
    let change = |((field, before), (_, now)): ((&'static str, Value), (&'static str, Value))| {
        let judged = if field == "response.skip_statuses" { "response.statuses" } else { field };
        (before != now).then(|| FieldChange { field, before, now, shortens: shortened.contains(&judged) })
    };
    values(before).zip(values(now)).filter_map(change).collect()
}

/// Whether a retry gets less after any ending, in a program that says that its work is safe to repeat or in another.
fn gives_retries_less(before: &Contract, now: &Contract) -> bool {
    let retries =
        |contract: &Contract| [false, true].map(|repeats| ending::retries(contract.ending_terms(repeats))).concat();
    retries(now).into_iter().zip(retries(before)).any(|(now, before)| now < before)
}

/// Returns the fields in which `now` guarantees less than `before`, in display order.
#[must_use]
pub(crate) fn shortened(before: &Contract, now: &Contract) -> Vec<&'static str> {
    let fewer = |before: Option<u64>, now: Option<u64>| now.is_some_and(|now| before.is_none_or(|before| now < before));
    let (omitted, omits) = (&before.response_filter, &now.response_filter);
    // Any change weakens either replays or the protection of data, unless nothing is stored anyway.
    let has_replays = !omitted.outcome_only || !omits.outcome_only;
    let is_kept = |member| omitted.members.contains(member) && omits.members.contains(member);
    let with_old_statuses = || Contract { statuses: before.statuses.clone(), ..now.clone() };
    let is_by_statuses = now.statuses != before.statuses
        && gives_retries_less(before, now)
        && gives_retries_less(&with_old_statuses(), now);
    let checks = [
        // Severities are ordered from the worst.
        ("severity", now.severity > before.severity),
        ("stage", now.stage < before.stage),
        ("consistency", now.consistency < before.consistency),
        ("fail", now.fail < before.fail),
        ("on_lapse", (now.on_lapse, now.insists_on_hold()) < (before.on_lapse, before.insists_on_hold())),
        ("lease", now.lease_ms < before.lease_ms),
        ("retention", now.retention_ms < before.retention_ms),
        ("caller_ignores", !now.caller_ignores.iter().all(|name| before.caller_ignores.contains(name))),
        ("response.statuses", is_by_statuses),
        ("response.headers", !before.headers.iter().all(|name| now.stores_header(name))),
        ("response.max_body_bytes", now.max_body_bytes < before.max_body_bytes),
        ("response.outcome_only", omitted.outcome_only != omits.outcome_only),
        ("response.leave_out", has_replays && !omitted.members.iter().chain(&omits.members).all(is_kept)),
        ("response.leave_out_headers", has_replays && omitted.headers != omits.headers),
        ("limits.keys_per_second", fewer(before.limits.keys_per_second, now.limits.keys_per_second)),
        (
            "limits.keys_per_second_per_client",
            fewer(before.limits.keys_per_second_per_client, now.limits.keys_per_second_per_client),
        ),
        (
            "limits.keys_per_second_per_scope",
            fewer(before.limits.keys_per_second_per_scope, now.limits.keys_per_second_per_scope),
        ),
        ("limits.max_keys", fewer(before.limits.max_keys, now.limits.max_keys)),
        ("limits.max_bytes", fewer(before.limits.max_bytes, now.limits.max_bytes)),
    ];
    checks.into_iter().filter(|(_, shorter)| *shorter).map(|(field, _)| field).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    use super::*;
    use crate::rules::policy::document::FIELDS;
    use crate::rules::policy::set::Source;

    fn set(text: &str) -> PolicySet {
        PolicySet::parse(&[Source { name: "t", text }]).expect("valid policies")
    }

    fn changes_between(old: &str, new: &str) -> Vec<String> {
        let change = |change: Change| {
            let name = |name: Option<PolicyName>| name.map_or_else(|| "-".to_owned(), |name| name.to_string());
            let targets: Vec<String> = change.targets.iter().map(ToString::to_string).collect();
            let fields: Vec<String> = change
                .fields
                .iter()
                .map(|field| {
                    format!("{} {} {}{}", field.field, field.before, field.now, if field.shortens { " !" } else { "" })
                })
                .collect();
            format!("{} {} [{}] {}", name(change.from), name(change.to), targets.join(", "), fields.join("; "))
                .replace('"', "")
        };
        diff(&set(old), &set(new)).into_iter().map(change).collect()
    }

    #[test]
    fn what_endpoints_get_is_compared() {
        let a = "[policy.a]\nendpoints = [\"x\", \"y*\"]\nseverity = \"high\"\n";
        let critical = "[policy.c]\nendpoints = [\"xy\", \"x*\"]\nseverity = \"critical\"\n";
        let cases: [(&str, &str, &[&str]); 10] = [
            (&format!("{a}response.leave_out = [\"/iban\"]"), a, &["a a [x, y*] response.leave_out [/iban] null !"]),
            // Reordered lines, a new policy name and an explicit default change nothing.
            (a, "[policy.b]\nseverity = \"high\"\nlease = \"30s\"\nendpoints = [\"y*\", \"x\"]\n", &[]),
            (a, &a.replace("high\"", "high\"\nretention = \"1d\""), &["a a [x, y*] retention 3d 1d !"]),
            (&a.replace("high\"", "high\"\nretention = \"1d\""), a, &["a a [x, y*] retention 1d 3d"]),
            // An endpoint without a policy gets the defaults, which are the same here.
            (a, "", &[]),
            (
                "[policy.a]\nendpoints = [\"x\"]\nseverity = \"critical\"\n",
                "",
                &["a - [x] severity critical high !; retention 7d 3d !"],
            ),
            (
                a,
                &format!(
                    "{a}[policy.t]\nendpoints = [\"x\"]\ntenants = [\"acme\"]\nseverity = \"high\"\nowner = \"o\"\n"
                ),
                &["a t [x of acme] owner null o"],
            ),
            // A more specific policy takes endpoints from others, even if its own pattern keeps its guarantees.
            (
                critical,
                &format!("{critical}[policy.t]\nendpoints = [\"*\"]\ntenants = [\"acme\"]\nseverity = \"high\"\n"),
                &["c t [x* of acme, xy of acme] severity critical high !; retention 7d 3d !"],
            ),
            (
                critical,
                &format!("{critical}[policy.p]\nendpoints = [\"*zz\"]\nseverity = \"high\"\n"),
                &["c p [x*zz] severity critical high !; retention 7d 3d !"],
            ),
            (
                a,
                &a.replace("high\"", "high\"\nresponse.statuses = [\"2xx\"]\nlimits.max_keys = 5"),
                &["a a [x, y*] response.statuses [2xx,3xx,4xx] [2xx] !; limits.max_keys null 5 !"],
            ),
        ];
        for (old, new, expected) in cases {
            assert_eq!(changes_between(old, new), expected, "{old}\n->\n{new}");
        }
    }

    #[test]
    fn a_change_is_weaker_by_its_effect_and_not_by_its_text() {
        let high = "[policy.a]\nendpoints = ['x']\nseverity = 'high'\n";
        let (holding, skipping) =
            (format!("{high}on_lapse = 'hold'"), format!("{high}response.skip_statuses = ['429']"));
        assert_eq!(changes_between(&holding, high), ["a a [x] on_lapse hold hold unless repeatable !"]);
        assert_eq!(changes_between(high, &holding), ["a a [x] on_lapse hold unless repeatable hold"]);
        assert!(changes_between(high, &skipping).concat().ends_with("[429] !"));
    }

    fn endings() -> impl Strategy<Value = String> {
        let list = |name: &'static str, all: Vec<&'static str>| {
            let written = subsequence(all, 1..=3).prop_map(move |some| format!("response.{name} = {some:?}\n"));
            prop_oneof![Just(String::new()), written]
        };
        let lapse = select(vec!["", "on_lapse = 'hold'\n", "on_lapse = 'regrant'\n"]);
        let stored = list("statuses", vec!["2xx", "3xx", "4xx", "5xx", "500", "401"]);
        (select(vec!["critical", "high", "medium"]), lapse, stored, list("skip_statuses", vec!["402", "429", "503"]))
            .prop_map(|(severity, lapse, stored, skipped)| format!("severity = '{severity}'\n{lapse}{stored}{skipped}"))
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_change_is_weaker_exactly_if_some_retry_gets_less(old in endings(), new in endings()) {
            let [old, new] = [old, new].map(|fields| set(&format!("[policy.a]\nendpoints = ['x']\n{fields}")));
            let endpoint = EndpointName::parse("x").unwrap();
            let [before, now] = [&old, &new].map(|set| &set.complete_policy(set.find(None, &endpoint)).contract);
            let marked = diff(&old, &new).into_iter().flat_map(|change| change.fields).filter(|field| field.shortens);
            let marked = Vec::from_iter(marked.map(|field| field.field));
            let is_by_endings = marked.iter().any(|field| *field == "on_lapse" || field.ends_with("statuses"));
            let is_by_severity = before.insists_on_hold() && now.holds_by_default && marked.contains(&"severity");
            prop_assert_eq!(is_by_endings || is_by_severity, gives_retries_less(before, now), "{:?}", marked);
        }
    }

    #[test]
    fn overlaps_of_two_patterns_are_compared_too() {
        let old = "[policy.p]\nendpoints = [\"ab*\"]\nseverity = \"low\"\n\
                   [policy.q]\nendpoints = [\"*bcd\"]\nseverity = \"critical\"\n";
        // Endpoints with text in between keep their policy; `abcd` does not.
        let changes = changes_between(old, &old.replace("*bcd", "ab*bcd"));
        let [defaults, low] = &changes[..] else { panic!("{changes:?}") };
        assert!(defaults.starts_with("q - [*bcd] severity critical high !"), "{defaults}");
        assert!(low.starts_with("q p [abcd] severity critical low !"), "{low}");
    }

    #[test]
    fn what_shortens_is_a_field() {
        let weak = "[policy.a]\nendpoints = [\"x\"]\nseverity = \"low\"\nstage = \"off\"\nlease = \"1s\"\n\
                    response = { statuses = [\"200\"], headers = [], max_body_bytes = 1, outcome_only = true, \
                    leave_out = [\"/a\"], leave_out_headers = [\"a\"] }\n\
                    limits = { keys_per_second = 1, keys_per_second_per_client = 1, keys_per_second_per_scope = 1, \
                    max_keys = 1, max_bytes = 1024 }\n";
        let strong = "[policy.a]\nendpoints = [\"x\"]\nseverity = \"critical\"\n";
        let all = diff(&set(strong), &set(weak));
        let shorter: Vec<&str> = all
            .iter()
            .flat_map(|change| &change.fields)
            .filter(|field| field.shortens)
            .map(|field| field.field)
            .collect();
        assert_eq!(shorter.len(), 18, "{shorter:?}");
        assert!(shorter.iter().all(|field| FIELDS.contains(field)));
        let back = diff(&set(weak), &set(strong)).into_iter().flat_map(|change| change.fields);
        let stores_more: Vec<&str> = back.filter(|field| field.shortens).map(|field| field.field).collect();
        assert_eq!(stores_more, ["response.outcome_only", "response.leave_out", "response.leave_out_headers"]);
    }
}
