//! The golden scripts of policies, in `tests/scripts/policy`: the policy of an endpoint and what it promises, the
//! effect of changes on endpoints, refusals, and findings of the lint.
//!
//! They have the form of the decision scripts, and a language of their own:
//!
//! ```text
//! policies                    replaces the policies by the lines below, unless they are refused: shows findings,
//!   [policy.a]                and what changes for endpoints
//!   endpoints = ["a"]
//!   severity = "high"
//! get acme POST /v1/charges   the policy that an endpoint of a tenant gets, others that match it, and the promise
//! all acme POST /v1/charges   the same, with every field and the origin of its value
//! ```

use std::fmt::Write as _;

use holdfast::base::ids::{EndpointName, PolicyName, TenantId};
use holdfast::rules::policy::diff::{self, Change};
use holdfast::rules::policy::lint::{Code, lint};
use holdfast::rules::policy::set::{PolicyMatch, PolicySet, Source};
use serde_json::Value;

use crate::scripts;

const FOLDER: &str = "tests/scripts/policy";
/// The fields of a promise that `get` shows.
const SHORT: [&str; 7] = ["severity", "stage", "consistency", "fail", "on_lapse", "lease", "retention"];

#[test]
fn answers_are_as_they_stand() {
    scripts::hold(FOLDER, run);
}

#[test]
fn every_code_of_the_lint_occurs() {
    let all: String = scripts::all(FOLDER).into_iter().map(|(_, text)| text).collect();
    let missing: Vec<&str> =
        Code::ALL.iter().map(|code| code.as_str()).filter(|code| !all.contains(&format!("[{code}]"))).collect();
    assert!(missing.is_empty(), "no script has {missing:?}");
}

/// Runs a script. Returns it with the current replies.
///
/// # Panics
/// If a line is invalid. The message has the line.
fn run(name: &str, text: &str) -> String {
    let mut policies = PolicySet::default();
    let mut out = String::with_capacity(text.len());
    let mut lines = text.lines().enumerate().peekable();
    while let Some((number, line)) = lines.next() {
        out.push_str(line);
        out.push('\n');
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut file = String::new();
        while let Some((_, line)) = lines.next_if(|(_, line)| line.starts_with("  ")) {
            let _ = writeln!(file, "{}", line.trim_start());
            let _ = writeln!(out, "{line}");
        }
        let answer = match line.split_once(' ') {
            None if line == "policies" => set(&mut policies, &file),
            Some(("get", target)) => get(&policies, target),
            Some(("all", target)) => all(&policies, target),
            Some(_) | None => panic!("{name}:{}: {line}: unknown command", number + 1),
        };
        if lines.next_if(|(_, line)| *line == "----").is_some() {
            while lines.next_if(|(_, line)| !line.is_empty()).is_some() {}
        }
        let _ = writeln!(out, "----\n{}", answer.trim_end());
    }
    out
}

/// Replaces the policies, if the new ones are valid.
fn set(policies: &mut PolicySet, file: &str) -> String {
    let now = match PolicySet::parse(&[Source { name: "file", text: file }]) {
        Ok(now) => now,
        Err(refusals) => return refusals.iter().map(|refusal| format!("refused: {refusal}\n")).collect(),
    };
    let mut text: String = lint(&now).iter().map(|finding| format!("{finding}\n")).collect();
    for change in diff::diff(policies, &now) {
        text.push_str(&changed(&change));
    }
    *policies = now;
    if text.is_empty() { "no findings, no changes".to_owned() } else { text }
}

fn changed(change: &Change) -> String {
    let name = |name: &Option<PolicyName>| name.as_ref().map_or_else(|| "no policy".to_owned(), ToString::to_string);
    let targets: Vec<String> = change.targets.iter().map(|target| format!("{:?}", target.to_string())).collect();
    let mut text = format!("changed: {}: {} -> {}\n", targets.join(", "), name(&change.from), name(&change.to));
    for field in &change.fields {
        let shorter = if field.shortens { " (shorter)" } else { "" };
        let _ = writeln!(text, "  {} {} -> {}{shorter}", field.field, shown(&field.before), shown(&field.now));
    }
    text
}

fn effective<'a>(policies: &'a PolicySet, target: &str) -> PolicyMatch<'a> {
    let (tenant, endpoint) = target.split_once(' ').expect("a tenant, and its endpoint");
    let tenant = TenantId::parse(tenant).expect("a tenant's name");
    policies.effective(Some(&tenant), &EndpointName::parse(endpoint).expect("an endpoint's name"))
}

fn get(policies: &PolicySet, target: &str) -> String {
    let effective = effective(policies, target);
    let values: Vec<String> = effective
        .rows()
        .iter()
        .filter(|(field, _, _)| SHORT.contains(field))
        .map(|(field, value, _)| format!("{field}={}", shown(value)))
        .collect();
    format!("{}{}", found(&effective), values.join(" "))
}

fn all(policies: &PolicySet, target: &str) -> String {
    let effective = effective(policies, target);
    let mut text = found(&effective);
    for (field, value, origin) in effective.rows() {
        let _ = writeln!(text, "{field} = {} ({origin})", shown(&value));
    }
    text
}

/// The policy that applies, and those that match but are less specific.
fn found(effective: &PolicyMatch<'_>) -> String {
    let mut text = match &effective.policy {
        None => "no policy".to_owned(),
        Some(rule) => format!("{} by {:?}", rule.name, rule.target.to_string()),
    };
    for other in &effective.others {
        let _ = write!(text, ", before {}", other.name);
    }
    text.push('\n');
    text
}

fn shown(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(", ")),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => value.to_string(),
    }
}
