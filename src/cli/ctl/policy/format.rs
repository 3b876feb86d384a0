//! Formats policies, findings and changes, for people and for scripts.

use serde_json::{Value, json};

use crate::base::ids::{EndpointName, PolicyName, TenantId};
use crate::cli::output;
use crate::rules::policy::Severity;
use crate::rules::policy::diff::Change;
use crate::rules::policy::document::value_text;
use crate::rules::policy::lint::{Finding, Level};
use crate::rules::policy::pattern::Target;
use crate::rules::policy::set::{PolicyError, PolicyMatch, Rule, ValueSource};

/// The endpoint to explain.
pub(super) struct ExplainQuery<'a> {
    /// Its name.
    pub(super) endpoint: &'a EndpointName,
    /// Its tenant; `None` for one that no policy names.
    pub(super) tenant: Option<&'a TenantId>,
    /// The severity whose defaults apply if no policy matches.
    pub(super) default_severity: Severity,
    /// What the cluster says on whether requests get the policy.
    pub(super) requests: &'a [String],
}

/// The code of invalid policies, in addition to the codes of the lint, which checks valid ones only.
const REFUSED: &str = "refused";

/// Formats errors and findings, one on each line, and counts them.
pub(super) fn lint_text(refusals: &[PolicyError], findings: &[Finding]) -> String {
    let refused = refusals.iter().map(|refusal| format!("error: {refusal} [{REFUSED}]\n"));
    let found = findings.iter().map(|found| format!("{found}\n"));
    let mut text: String = refused.chain(found).collect();
    let count = |level| {
        let refused = if level == Level::Error { refusals.len() } else { 0 };
        findings.iter().filter(|found| found.code.level() == level).count() + refused
    };
    let counts = [Level::Error, Level::Warning, Level::Note]
        .map(|level| (count(level), level.as_str()))
        .map(|(count, name)| format!("{count} {name}{}", if count == 1 { "" } else { "s" }));
    text.push_str(&format!("{}\n", counts.join(", ")));
    text
}

/// Formats errors and findings for scripts.
pub(super) fn lint_json(refusals: &[PolicyError], findings: &[Finding]) -> Value {
    let refused = refusals.iter().map(|refusal| {
        json!({
            "level": Level::Error.as_str(),
            "code": REFUSED,
            "file": refusal.file,
            "policy": refusal.policy,
            "field": refusal.field,
            "text": refusal.why,
        })
    });
    let found = findings.iter().map(|found| {
        json!({
            "level": found.code.level().as_str(),
            "code": found.code.as_str(),
            "file": found.file,
            "policy": found.policy.as_ref().map(PolicyName::as_str),
            "field": found.field,
            "text": found.text,
        })
    });
    json!({ "findings": refused.chain(found).collect::<Vec<_>>() })
}

fn rule_text(rule: &Rule<'_>) -> String {
    format!("{} ({}), by {:?}", rule.name, rule.policy.file, rule.target.to_string())
}

/// Formats the policy that applies to an endpoint.
pub(super) fn explain_text(query: &ExplainQuery<'_>, effective: &PolicyMatch<'_>) -> String {
    let policy = match &effective.policy {
        Some(rule) => rule_text(rule),
        None => format!("none: the defaults of severity {}", query.default_severity),
    };
    let tenant = query.tenant.map_or("any that no policy names", TenantId::as_str);
    let mut text = format!("endpoint  {}\ntenant    {tenant}\npolicy    {policy}\n", query.endpoint);
    for other in &effective.others {
        text.push_str(&format!("          less specific: {}\n", rule_text(other)));
    }
    for sentence in query.requests {
        text.push_str(&format!("requests  {sentence}\n"));
    }
    text.push('\n');
    let row =
        |(field, value, origin): (&str, Value, ValueSource)| [field.to_owned(), origin.to_string(), value_text(&value)];
    text.push_str(&output::columns(["field", "from", "value"], effective.rows().into_iter().map(row)));
    text
}

/// Formats the policy that applies to an endpoint, for scripts.
pub(super) fn explain_json(query: &ExplainQuery<'_>, effective: &PolicyMatch<'_>) -> Value {
    let rule = |rule: &Rule<'_>| {
        json!({
            "name": rule.name.as_str(),
            "file": rule.policy.file,
            "endpoint": rule.target.pattern.as_endpoint().as_str(),
            "tenant": rule.target.tenant.as_ref().map(TenantId::as_str),
        })
    };
    let fields = effective
        .rows()
        .into_iter()
        .map(|(field, value, origin)| json!({ "field": field, "value": value, "from": origin.to_string() }));
    json!({
        "endpoint": query.endpoint.as_str(),
        "tenant": query.tenant.map(TenantId::as_str),
        "policy": effective.policy.as_ref().map(rule),
        "less_specific": effective.others.iter().map(rule).collect::<Vec<_>>(),
        "requests": query.requests,
        "fields": fields.collect::<Vec<_>>(),
    })
}

/// Formats the effect of a change on endpoints. `unnamed` is the severity whose defaults apply where no policy matches.
pub(super) fn diff_text(changes: &[Change], unnamed: Severity) -> String {
    let name = |name: &Option<PolicyName>| {
        name.as_ref().map_or_else(|| format!("the defaults of severity {unnamed}"), |name| format!("policy {name}"))
    };
    let mut text = String::new();
    for change in changes {
        match change.from == change.to {
            true => text.push_str(&format!("{}\n", name(&change.from))),
            false => text.push_str(&format!("{} -> {}\n", name(&change.from), name(&change.to))),
        }
        for target in &change.targets {
            text.push_str(&format!("  for {target}\n"));
        }
        for field in &change.fields {
            let shorter = if field.shortens { "  (weaker)" } else { "" };
            let (before, now) = (value_text(&field.before), value_text(&field.now));
            text.push_str(&format!("    {}: {before} -> {now}{shorter}\n", field.field));
        }
        text.push('\n');
    }
    text.push_str(&match (changes.len(), count_weaker(changes)) {
        (0, _) => "no endpoint is affected\n".to_owned(),
        (_, 0) => "no guarantee gets weaker\n".to_owned(),
        (_, 1) => "1 guarantee gets weaker, for keys that are granted from then on\n".to_owned(),
        (_, count) => format!("{count} guarantees get weaker, for keys that are granted from then on\n"),
    });
    text
}

/// Formats the effect of a change on endpoints, for scripts.
pub(super) fn diff_json(changes: &[Change]) -> Value {
    let change = |change: &Change| {
        let target = |target: &Target| {
            json!({
                "endpoint": target.pattern.as_endpoint().as_str(),
                "tenant": target.tenant.as_ref().map(TenantId::as_str),
            })
        };
        let fields = change.fields.iter().map(|field| {
            json!({ "field": field.field, "before": field.before, "now": field.now, "shortens": field.shortens })
        });
        json!({
            "from": change.from.as_ref().map(PolicyName::as_str),
            "to": change.to.as_ref().map(PolicyName::as_str),
            "targets": change.targets.iter().map(target).collect::<Vec<_>>(),
            "fields": fields.collect::<Vec<_>>(),
        })
    };
    json!({
        "shortens": count_weaker(changes) > 0,
        "changes": changes.iter().map(change).collect::<Vec<_>>(),
    })
}

/// Counts the fields whose guarantee is weakened.
pub(super) fn count_weaker(changes: &[Change]) -> usize {
    changes.iter().flat_map(|change| &change.fields).filter(|field| field.shortens).count()
}
