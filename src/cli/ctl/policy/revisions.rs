//! `holdfast ctl policy list` and `show`: the revisions of the policies, with their time, actor and reason.

use anyhow::anyhow;
use holdfast_client::proto::v1;
use serde_json::{Value, json};

use super::fetched_policies::FetchedPolicies;
use super::files;
use crate::base::ids::PolicyName;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::record_format;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::rules::policy::document::Document;
use crate::rules::policy::set::PolicySet;

/// Which policies are shown.
#[derive(Debug, clap::Args)]
pub(in crate::cli::ctl) struct Show {
    /// Number of the revision. Without it, the current one
    #[arg(long, value_name = "NUMBER")]
    revision: Option<u32>,

    /// Show only this policy
    #[arg(long, value_name = "NAME", allow_hyphen_values = true, value_parser = |text: &str| PolicyName::parse(text))]
    policy: Option<PolicyName>,
}

/// Prints the revisions that are kept.
pub(super) async fn list(node: &NodeConnection, output: Output) -> Result<Exit, CommandError> {
    let revisions = fetch(node).await?;
    output.print(&list_text(&revisions), &list_json(&revisions))
}

/// Returns the revisions that are kept, newest first.
pub(in crate::cli) async fn fetch(node: &NodeConnection) -> Result<Vec<v1::Revision>, CommandError> {
    let (mut revisions, mut before) = (Vec::<v1::Revision>::new(), None);
    loop {
        let request = v1::ListRevisionsRequest { before };
        let v1::ListRevisionsResponse { revisions: page, more } =
            node.response(node.admin().list_revisions(request).await)?;
        before = page.last().map(|last| last.revision);
        revisions.extend(page);
        // A page without revisions is the last one, even if `more` is set.
        if !more || before.is_none() {
            return Ok(revisions);
        }
    }
}

/// Prints the policies of a revision.
pub(super) async fn show(node: &NodeConnection, output: Output, show: Show) -> Result<Exit, CommandError> {
    let held = FetchedPolicies::fetch(node, show.revision).await?;
    let policy = show.policy.as_ref();
    output.print(&show_text(&held, policy)?, &show_json(&held, policy)?)
}

/// Formats the revisions. The newest comes first and is the current one.
fn list_text(revisions: &[v1::Revision]) -> String {
    if revisions.is_empty() {
        return "no policies were applied yet\n".to_owned();
    }
    let rows = revisions.iter().enumerate().map(|(at, revision)| {
        [
            format!("{}{}", revision.revision, if at == 0 { " (current)" } else { "" }),
            output::rfc3339(revision.made_at_unix_ms),
            output::count(u64::try_from(revision.policies.len()).unwrap_or(u64::MAX)),
            record_format::one_line(&revision.actor),
            record_format::one_line(&revision.reason),
        ]
    });
    output::columns(["revision", "applied", "policies", "actor", "reason"], rows)
}

fn list_json(revisions: &[v1::Revision]) -> Value {
    let listed = revisions
        .iter()
        .enumerate()
        .map(|(at, revision)| output::merge_json(revision_json(revision), json!({ "holds": at == 0 })));
    json!({ "revisions": listed.collect::<Vec<_>>() })
}

fn revision_json(revision: &v1::Revision) -> Value {
    json!({
        "revision": revision.revision,
        "made_at_unix_ms": revision.made_at_unix_ms,
        "actor": revision.actor,
        "reason": revision.reason,
        "policies": revision.policies,
    })
}

/// Formats the policies as TOML that can be applied again with the same meaning.
fn show_text(held: &FetchedPolicies, policy: Option<&PolicyName>) -> Result<String, CommandError> {
    if let Some(name) = policy {
        return Ok(toml(name, document(held, name)?));
    }
    if held.sources.is_empty() {
        return Ok(format!(
            "# no policies were applied yet: endpoints get the defaults of severity {}\n",
            held.default_severity
        ));
    }
    let files = held.sources.iter().map(|source| {
        let end = if source.text.ends_with('\n') { "" } else { "\n" };
        match held.sources.len() {
            1 => format!("{}{end}", source.text),
            _ => format!("# File: {}\n\n{}{end}\n", record_format::one_line(&source.name), source.text),
        }
    });
    let whole: String = files.collect();
    // Two valid TOML files may be invalid when they are joined.
    if has_same_policies(&whole, &held.set) {
        return Ok(whole);
    }
    let policies = held.set.policies().iter();
    let rewritten: Vec<String> = policies.map(|(name, policy)| toml(name, &policy.document)).collect();
    Ok(format!(
        "# The files cannot be joined, so the policies are written without comments: see --output json.\n\n{}",
        rewritten.join("\n")
    ))
}

fn has_same_policies(text: &str, set: &PolicySet) -> bool {
    let source = v1::PolicySource { name: String::new(), text: text.to_owned() };
    let documents = |set: &PolicySet| -> Vec<(PolicyName, Document)> {
        set.policies().iter().map(|(name, policy)| (name.clone(), policy.document.clone())).collect()
    };
    files::parse(&[source]).is_ok_and(|read| documents(&read) == documents(set))
}

fn show_json(held: &FetchedPolicies, policy: Option<&PolicyName>) -> Result<Value, CommandError> {
    let what = match policy {
        Some(name) => json!({ "policy": name.as_str(), "document": document(held, name)? }),
        None => {
            let files = held.sources.iter().map(|source| json!({ "name": source.name, "text": source.text }));
            json!({ "files": files.collect::<Vec<_>>() })
        }
    };
    let unnamed = json!({ "unnamed_severity": held.default_severity.as_str() });
    Ok(output::merge_json(output::merge_json(revision_json(&held.revision), unnamed), what))
}

fn document<'a>(held: &'a FetchedPolicies, name: &PolicyName) -> Result<&'a Document, CommandError> {
    let number = held.revision.revision;
    let policy = held.set.policies().get(name);
    let missing = || anyhow!("there is no policy {name} in revision {number}: `holdfast ctl policy show` lists all");
    Ok(&policy.ok_or_else(missing)?.document)
}

/// Writes a policy as TOML.
fn toml(name: &PolicyName, document: &Document) -> String {
    let targets = [("endpoints", json!(document.endpoints)), ("tenants", json!(document.tenants))];
    let lines = targets.into_iter().chain(document.values()).filter(|(_, value)| !value.is_null());
    let line = |(field, value): (&str, Value)| format!("{field} = {}\n", toml_value(&value));
    format!("[policy.{name}]\n{}", lines.map(line).collect::<String>())
}

/// JSON strings and numbers are valid TOML, except for one character.
fn toml_value(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(toml_value).collect::<Vec<_>>().join(", ")),
        Value::Object(members) => {
            let members = members.iter().map(|(name, value)| format!("{name} = {}", toml_value(value)));
            format!("{{ {} }}", members.collect::<Vec<_>>().join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            value.to_string().replace('\u{7f}', "\\u007f")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::golden_files;

    const SAMPLE: &str = include_str!("../../../../deploy/policies/payments.toml");

    fn revision(revision: u32) -> v1::Revision {
        v1::Revision {
            revision,
            made_at_unix_ms: 1_790_000_000_000 + u64::from(revision) * 86_400_000,
            actor: "ada".to_owned(),
            reason: format!("ticket 81{revision}\nand more"),
            policies: vec!["charges".to_owned(), "writes".to_owned()],
        }
    }

    fn held(texts: &[&str]) -> anyhow::Result<FetchedPolicies> {
        let source =
            |(at, text): (usize, &&str)| v1::PolicySource { name: format!("{at}.toml"), text: (*text).to_owned() };
        let answer = v1::GetPoliciesResponse {
            revision: Some(revision(3)),
            sources: texts.iter().enumerate().map(source).collect(),
            unnamed_severity: "high".to_owned(),
        };
        FetchedPolicies::parse(answer).map_err(|problem| problem.error)
    }

    fn text(held: &FetchedPolicies, policy: Option<&PolicyName>) -> anyhow::Result<String> {
        show_text(held, policy).map_err(|problem| problem.error)
    }

    #[test]
    fn list_prints() -> anyhow::Result<()> {
        let revisions = [revision(3), revision(2)];
        let shown = format!("{}\n{:#}\n", list_text(&revisions), list_json(&revisions));
        golden_files::check("tests/output/policy-list.txt", &shown)?;
        assert_eq!(list_text(&[]), "no policies were applied yet\n");
        Ok(())
    }

    #[test]
    fn show_prints() -> anyhow::Result<()> {
        let held = held(&["[policy.charges]\nendpoints = [\"a\"]\nseverity = \"high\" # for now\n"])?;
        let document = show_json(&held, None).map_err(|problem| problem.error)?;
        let name = PolicyName::parse("charges")?;
        let one = show_json(&held, Some(&name)).map_err(|problem| problem.error)?;
        let shown = format!("{}\n{document:#}\n\n{}\n{one:#}\n", text(&held, None)?, text(&held, Some(&name))?);
        golden_files::check("tests/output/policy-show.txt", &shown)?;
        assert!(show_text(&held, Some(&PolicyName::parse("other")?)).is_err());
        Ok(())
    }

    #[test]
    fn the_output_parses_to_the_same_policies() -> anyhow::Result<()> {
        let odd = "[policy.b]\nendpoints = [\"b\"]\nseverity = \"low\"\nowner = \"a \\\"b\\\"\\\\ é\"\nfingerprint.leave_out = [\"/\\t\\u007f\"]\n\
                   tenants = [\"acme\"]\nlimits = { max_bytes = 1024 }\nresponse.statuses = [\"2xx\", \"404\"]\n\
                   callers = \"services\"\nexempt.key = { reason = \"a \\\"b\\\"\", until = 2027-03-31 }\n";
        let cases: [&[&str]; 5] = [
            &[SAMPLE],
            &[SAMPLE, odd],
            // Files without a final line end, or with lines that have another meaning after a table.
            &["[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"", odd],
            &[odd, "policy.a.endpoints = [\"a\"]\npolicy.a.severity = \"high\"\n"],
            &["policy = { a = { endpoints = [\"a\"], severity = \"high\" } }\n", odd],
        ];
        for texts in cases {
            let held = held(texts)?;
            let whole = text(&held, None)?;
            assert!(has_same_policies(&whole, &held.set), "{whole}");
            let each = held.set.policies().keys().map(|name| text(&held, Some(name)));
            let each = each.collect::<anyhow::Result<Vec<_>>>()?;
            assert!(has_same_policies(&each.join("\n"), &held.set), "{each:?}");
        }
        let rewritten = text(&held(cases[3])?, None)?;
        assert!(rewritten.starts_with("# The files cannot be joined"), "{rewritten}");
        assert!(text(&held(cases[1])?, None)?.starts_with("# File: 0.toml\n"));
        Ok(())
    }
}
