//! Fetches the active policies of a node, and compares files with them.

use anyhow::{Context as _, anyhow};
use holdfast_client::proto::v1;

use super::files;
use crate::base::ids::PolicyName;
use crate::cli::client::NodeConnection;
use crate::cli::exit::{CommandError, Exit};
use crate::rules::policy::Severity;
use crate::rules::policy::diff::{self, Change};
use crate::rules::policy::set::PolicySet;

/// The policies of a revision, as a node returned them.
#[derive(Debug)]
pub(in crate::cli) struct FetchedPolicies {
    /// Who applied them, when and why. Number 0: none were applied yet.
    pub(in crate::cli) revision: v1::Revision,
    /// The files as applied.
    pub(super) sources: Vec<v1::PolicySource>,
    /// The parsed policies.
    pub(in crate::cli) set: PolicySet,
    /// The severity of endpoints that no policy matches.
    pub(super) default_severity: Severity,
}

impl FetchedPolicies {
    /// Fetches a revision from a node; the current one if `revision` is `None`.
    ///
    /// # Errors
    /// When the node cannot be reached, has no such revision, or has policies that this version cannot parse.
    pub(in crate::cli) async fn fetch(node: &NodeConnection, revision: Option<u32>) -> Result<Self, CommandError> {
        Self::parse(node.response(node.admin().get_policies(v1::GetPoliciesRequest { revision }).await)?)
    }

    /// Parses a node's response.
    ///
    /// # Errors
    /// When this version cannot parse it.
    pub(super) fn parse(answer: v1::GetPoliciesResponse) -> Result<Self, CommandError> {
        let v1::GetPoliciesResponse { revision, sources, unnamed_severity } = answer;
        let unread = || "cannot parse the node's policies: does it run a newer version than this program?";
        let set = files::parse(&sources)
            .map_err(|refusals| CommandError { exit: Exit::Failed, ..files::first_error(&refusals) })
            .map_err(|problem| CommandError { error: problem.error.context(unread()), ..problem })?;
        let unnamed = unnamed_severity.parse::<Severity>().map_err(|error| anyhow!(error)).with_context(unread)?;
        let set = set.with_default_severity(unnamed);
        Ok(Self { revision: revision.unwrap_or_default(), sources, set, default_severity: unnamed })
    }

    /// Returns the changes that other files would make.
    ///
    /// # Errors
    /// When the files are invalid.
    pub(super) fn compare(&self, sources: &[v1::PolicySource]) -> Result<Vec<Change>, CommandError> {
        let new = files::parse(sources).map_err(|refusals| files::first_error(&refusals))?;
        Ok(diff::diff(&self.set, &new.with_default_severity(self.default_severity)))
    }

    /// The policies that the new files no longer have.
    pub(super) fn removed(&self, new: &PolicySet) -> Vec<PolicyName> {
        self.set.policies().keys().filter(|name| !new.policies().contains_key(*name)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(text: &str) -> Vec<v1::PolicySource> {
        vec![v1::PolicySource { name: "a.toml".to_owned(), text: text.to_owned() }]
    }

    fn held(text: &str, unnamed: &str) -> FetchedPolicies {
        let answer =
            v1::GetPoliciesResponse { revision: None, sources: source(text), unnamed_severity: unnamed.to_owned() };
        FetchedPolicies::parse(answer).expect("valid policies")
    }

    /// For each change: from, to, and the fields that differ.
    fn summaries(changes: Vec<Change>) -> Vec<String> {
        let name = |name: Option<PolicyName>| name.map_or_else(|| "-".to_owned(), |name| name.to_string());
        let summary = |change: Change| {
            let fields: Vec<String> = change
                .fields
                .iter()
                .map(|field| format!("{}{}", field.field, if field.shortens { "!" } else { "" }))
                .collect();
            format!("{} {} {}", name(change.from), name(change.to), fields.join(" "))
        };
        changes.into_iter().map(summary).collect()
    }

    #[test]
    fn endpoints_without_a_policy_have_the_defaults_of_the_node() -> anyhow::Result<()> {
        let high = "[policy.a]\nendpoints = [\"x\"]\nseverity = \"high\"\n";
        let everything = "[policy.rest0]\nendpoints = [\"*\"]\nseverity = \"high\"\n";
        let cases: [(&str, &str, &str, &[&str]); 6] = [
            ("high", "", high, &[]),
            ("critical", "", high, &["- a severity! retention!"]),
            ("critical", high, "", &["a - severity retention"]),
            ("low", high, "", &["a - severity! fail! on_lapse! retention!"]),
            ("critical", "", everything, &["- rest0 severity! retention!"]),
            ("critical", high, high, &[]),
        ];
        for (unnamed, old, new, expected) in cases {
            let changes = held(old, unnamed).compare(&source(new)).map_err(|problem| problem.error)?;
            assert_eq!(summaries(changes), expected, "{unnamed}: {old} -> {new}");
        }
        Ok(())
    }

    #[test]
    fn what_cannot_be_read_is_a_failure() {
        let answer = |text: &str, unnamed: &str| v1::GetPoliciesResponse {
            revision: None,
            sources: source(text),
            unnamed_severity: unnamed.to_owned(),
        };
        for answer in [answer("", "urgent"), answer("[policy.a]\nendpoints = [\"x\"]\nnewer = 1\n", "high")] {
            let problem = FetchedPolicies::parse(answer).expect_err("it cannot be read");
            assert_eq!(problem.exit, Exit::Failed);
            assert!(problem.line().contains("newer version"), "{}", problem.line());
        }
    }
}
