//! `holdfast ctl policy apply`: replaces the policies of a cluster with those of the given files.

use std::path::PathBuf;

use anyhow::anyhow;
use holdfast_client::proto::v1;
use serde_json::{Value, json};

use super::fetched_policies::FetchedPolicies;
use super::{files, format};
use crate::base::humanize;
use crate::base::ids::PolicyName;
use crate::cli::client::{CommonArgs, NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::ctl::actor_args::{ActorArgs, MISSING_ACTOR};
use crate::cli::ctl::{status, with_node};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::rules::policy::diff::Change;
use crate::rules::policy::lint::{self, Finding, Level};
use crate::rules::policy::set::{PolicyError, PolicySet};

/// What is applied, and what it may do.
#[derive(Debug, clap::Args)]
pub(in crate::cli::ctl) struct Apply {
    /// All policy files of the cluster; - is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,

    #[command(flatten)]
    who: ActorArgs,

    /// Reason, recorded in the audit log. Required without --dry-run
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,

    #[command(flatten)]
    allowed: AllowedChanges,

    /// Only compare, and exit with the same code as without this flag
    #[arg(long)]
    dry_run: bool,
}

/// Changes that are refused without a flag.
#[derive(Clone, Copy, Debug, clap::Args)]
struct AllowedChanges {
    /// Remove current policies that are in none of the files
    #[arg(long)]
    prune: bool,

    /// Allow weaker guarantees, such as a shorter retention, for keys that are granted from then on
    #[arg(long)]
    shorten: bool,
}

/// The changes that the files make to the current policies.
struct ApplyPlan {
    findings: Vec<Finding>,
    current: FetchedPolicies,
    changes: Vec<Change>,
    removed: Vec<PolicyName>,
}

/// Checks the files, compares them with the current policies, and applies them.
pub(super) fn run(common: &CommonArgs, apply: Apply) -> Result<Exit, CommandError> {
    let Apply { files, who, reason, allowed, dry_run } = apply;
    let sources = files::read(&files)?;
    let set = match files::parse_to_apply(&sources) {
        Ok(set) => set,
        Err(refusals) => return report_file_errors(common.output, &refusals, &[]),
    };
    let findings = lint::lint(&set);
    if findings.iter().any(|found| found.code.level() == Level::Error) {
        return report_file_errors(common.output, &[], &findings);
    }
    let (signature, unset) = if dry_run { (None, Vec::new()) } else { signature(who.name(), reason) };
    let unset = &unset;
    let ended = with_node(common, RESPONSE_TIMEOUT, async move |node| {
        let current = FetchedPolicies::fetch(&node, None).await?;
        let (changes, removed) = (current.compare(&sources)?, current.removed(&set));
        let plan = ApplyPlan { findings, current, changes, removed };
        // All missing flags are reported together, so that a user does not find them one at a time.
        let missing: Vec<String> = unset.iter().cloned().chain(plan.refusal(allowed)).collect();
        let mut applied = None;
        if let (Some(signature), true) = (signature, missing.is_empty()) {
            let request = v1::ApplyPoliciesRequest {
                signature: Some(signature),
                expected_revision: plan.current.revision.revision,
                sources,
                prune: allowed.prune,
                shorten: allowed.shorten,
            };
            applied = Some(node.response(node.admin().apply_policies(request).await)?);
        }
        if common.output == Output::Text && !plan.findings.is_empty() {
            output::emit_stderr(format::lint_text(&[], &plan.findings).trim_end());
        }
        if let Some(warning) = capped_policies(&node, &set).await {
            output::emit_stderr(&format!("warning: {warning}"));
        }
        common.output.print(&plan.text(applied), &document(&[], &plan.findings, Some(&plan), applied))?;
        if missing.is_empty() { Ok(Exit::Ok) } else { Err(not_applied(unset, &missing)) }
    });
    match ended {
        // The missing flags are known without the node.
        Err(problem) if problem.exit == Exit::Unavailable && !unset.is_empty() => {
            Err(not_applied(unset, &[unset.join("; "), problem.line()]))
        }
        ended => ended,
    }
}

/// Names the policies that allow larger bodies than the node stores. `None` also if the caller may not read the node's status.
async fn capped_policies(node: &NodeConnection, set: &PolicySet) -> Option<String> {
    if set.allowing_bodies_over(0).is_empty() {
        return None;
    }
    let status = node.admin().status(v1::StatusRequest::default()).await.ok()?.into_inner();
    let limit = status.max_envelope_body_bytes?;
    let names = set.allowing_bodies_over(limit);
    (!names.is_empty()).then(|| status::capped_policies_text(&humanize::first_of(&names), limit))
}

/// Returns the actor and the reason, or what is missing of them.
fn signature(actor: Option<String>, reason: Option<String>) -> (Option<v1::Signature>, Vec<String>) {
    let no_actor = actor.is_none().then(|| MISSING_ACTOR.to_owned());
    let no_reason = reason.is_none().then(|| "set --reason TEXT".to_owned());
    let missing = no_reason.into_iter().chain(no_actor).collect();
    (actor.zip(reason).map(|(actor, reason)| v1::Signature { actor, reason }), missing)
}

/// The error that lists why nothing is applied. Missing flags are a usage error.
fn not_applied(unset: &[String], missing: &[String]) -> CommandError {
    let exit = if unset.is_empty() { Exit::Failed } else { Exit::Usage };
    CommandError { exit, error: anyhow!("nothing was applied: {}", missing.join("; ")) }
}

/// Prints the errors of the files. No node was contacted.
fn report_file_errors(output: Output, refusals: &[PolicyError], findings: &[Finding]) -> Result<Exit, CommandError> {
    match output {
        Output::Text => output::emit_stderr(format::lint_text(refusals, findings).trim_end()),
        Output::Json => _ = output.print("", &document(refusals, findings, None, None))?,
    }
    Err(CommandError { exit: Exit::Failed, error: anyhow!("nothing was applied: the files have errors") })
}

/// Formats the result for scripts. There is no plan if the files have errors.
fn document(
    refusals: &[PolicyError],
    findings: &[Finding],
    plan: Option<&ApplyPlan>,
    applied: Option<v1::ApplyPoliciesResponse>,
) -> Value {
    let ended = json!({
        "applied": applied.is_some(),
        "compared_with": plan.map(|plan| plan.current.revision.revision),
        "revision": applied.map(|applied| applied.revision),
        "following": applied.map_or(0, |applied| applied.following),
        "gone": plan.iter().flat_map(|plan| &plan.removed).map(PolicyName::as_str).collect::<Vec<_>>(),
    });
    let changes = format::diff_json(plan.map_or(&[], |plan| &plan.changes));
    output::merge_json(output::merge_json(ended, format::lint_json(refusals, findings)), changes)
}

impl ApplyPlan {
    /// Returns why the plan is not applied; `None` if it may be.
    fn refusal(&self, allowed: AllowedChanges) -> Option<String> {
        let mut why = Vec::new();
        if !self.removed.is_empty() && !allowed.prune {
            let gone = names(&self.removed);
            why.push(format!("no file has the current policies {gone}: pass their files, or remove them with --prune"));
        }
        let shorter = format::count_weaker(&self.changes);
        if shorter > 0 && !allowed.shorten {
            let guarantees = if shorter == 1 { "1 guarantee gets" } else { &format!("{shorter} guarantees get") };
            why.push(format!(
                "{guarantees} weaker for new keys (existing keys keep their terms): pass --shorten if that is intended"
            ));
        }
        (!why.is_empty()).then(|| why.join("; "))
    }

    /// Formats the plan for people. `applied` is the node's response, if the plan was applied.
    fn text(&self, applied: Option<v1::ApplyPoliciesResponse>) -> String {
        let before = self.current.revision.revision;
        let mut text = match before {
            0 => "compared with the defaults: no policies were applied yet\n\n".to_owned(),
            _ => format!("compared with revision {before}\n\n"),
        };
        text.push_str(&format::diff_text(&self.changes, self.current.default_severity));
        if !self.removed.is_empty() {
            text.push_str(&format!("removed policies: {}\n", names(&self.removed)));
        }
        match applied.map(|applied| applied.revision) {
            None => {}
            Some(same) if same == before => {
                text.push_str(&format!("\nrevision {same} stays current: the files are the same\n"));
            }
            Some(new) => text.push_str(&format!(
                "\nrevision {new} applies to keys that are granted from now on; existing keys keep their terms\n"
            )),
        }
        let following = applied.map_or(0, |applied| applied.following);
        if following > 0 {
            text.push_str(&format!(
                "in {following} partitions of homes, the consistency of endpoints changes later, once no key is in \
                 doubt there: see `holdfast ctl homes`\n"
            ));
        }
        text
    }
}

fn names(names: &[PolicyName]) -> String {
    names.iter().map(PolicyName::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::golden_files;

    const OLD: &str = "\
[policy.charges]
endpoints = [\"POST /v1/charges\"]
severity = \"critical\"
stage = \"required\"
owner = \"payments\"
lease = \"20s\"

[policy.old]
endpoints = [\"POST /v0/*\"]
severity = \"high\"
";

    fn source(text: &str) -> Vec<v1::PolicySource> {
        vec![v1::PolicySource { name: "payments.toml".to_owned(), text: text.to_owned() }]
    }

    fn plan(old: &str, new: &str) -> anyhow::Result<ApplyPlan> {
        let revision = Some(v1::Revision { revision: 3, ..v1::Revision::default() });
        let answer = v1::GetPoliciesResponse { revision, sources: source(old), unnamed_severity: "high".to_owned() };
        let current = FetchedPolicies::parse(answer).map_err(|problem| problem.error)?;
        let set = files::parse(&source(new)).map_err(|refusals| anyhow!("{refusals:?}"))?;
        let changes = current.compare(&source(new)).map_err(|problem| problem.error)?;
        let removed = current.removed(&set);
        let findings = lint::lint(&set);
        Ok(ApplyPlan { findings, current, changes, removed })
    }

    #[test]
    fn apply_prints() -> anyhow::Result<()> {
        let new = OLD.split("\n[policy.old]").next().unwrap_or_default().replace("20s", "10s");
        let plan = plan(OLD, &new)?;
        let applied = |revision, following| Some(v1::ApplyPoliciesResponse { revision, following });
        let document = document(&[], &plan.findings, Some(&plan), applied(4, 0));
        let text = format!("{}\n{document:#}\n", plan.text(applied(4, 0)));
        golden_files::check("tests/output/policy-apply.txt", &text)?;
        assert!(plan.text(applied(3, 0)).ends_with("revision 3 stays current: the files are the same\n"));
        assert!(plan.text(applied(4, 2)).contains("in 2 partitions of homes"));
        assert!(!plan.text(None).contains("revision 4"));
        Ok(())
    }

    #[test]
    fn a_missing_actor_and_reason_are_reported_together() {
        let text = |text: &str| Some(text.to_owned());
        for (actor, reason, missing) in [
            (text("ada"), text("why"), &[][..]),
            (text("ada"), None, &["--reason"]),
            (None, text("why"), &["--actor"]),
            (None, None, &["--reason", "--actor"]),
        ] {
            let (signature, found) = signature(actor, reason);
            assert_eq!(signature.is_some(), missing.is_empty());
            assert!(
                found.len() == missing.len() && found.iter().zip(missing).all(|(why, flag)| why.contains(flag)),
                "{found:?}"
            );
            let problem = not_applied(&found, &found);
            assert_eq!(problem.exit, if missing.is_empty() { Exit::Failed } else { Exit::Usage });
        }
    }

    #[test]
    fn removed_policies_and_weaker_guarantees_need_a_flag() -> anyhow::Result<()> {
        let shorter = OLD.replace("20s", "10s");
        let fewer = OLD.split("\n[policy.old]").next().unwrap_or_default();
        let both = fewer.replace("20s", "10s");
        let longer = OLD.replace("20s", "30s");
        let renamed = OLD.replace("policy.old", "policy.new");
        // The new files, and the flags that they need.
        for (new, prune, shorten) in [
            (OLD, false, false),
            (longer.as_str(), false, false),
            (shorter.as_str(), false, true),
            (fewer, true, false),
            (renamed.as_str(), true, false),
            (both.as_str(), true, true),
        ] {
            let plan = plan(OLD, new)?;
            for allowed in [(false, false), (true, false), (false, true), (true, true)] {
                let refusal = plan.refusal(AllowedChanges { prune: allowed.0, shorten: allowed.1 }).unwrap_or_default();
                assert_eq!(refusal.contains("--prune"), prune && !allowed.0, "{new}: {refusal}");
                assert_eq!(refusal.contains("--shorten"), shorten && !allowed.1, "{new}: {refusal}");
            }
        }
        Ok(())
    }
}
