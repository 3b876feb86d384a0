//! What to do about a requirement that does not hold: a change, and the command that makes it or shows where.

use std::collections::BTreeSet;

use super::subject::Subject;
use crate::base::humanize::shell_word;
use crate::base::limits;
use crate::rules::policy::set::PolicySet;
use crate::rules::traffic::EndpointId;

/// A change and its command.
#[derive(Clone, Debug)]
pub(super) struct Remedy {
    pub(super) fix: String,
    pub(super) command: String,
}

/// Suggests changes of the active policies.
pub(super) struct PolicyEdits {
    /// The command that applies the files. It replaces all policies, so it has to name all files.
    apply: String,
}

impl Remedy {
    pub(super) fn new(fix: impl Into<String>, command: impl Into<String>) -> Self {
        Self { fix: fix.into(), command: command.into() }
    }
}

impl PolicyEdits {
    pub(super) fn new(policies: &PolicySet) -> Self {
        let files: BTreeSet<&str> = policies.policies().values().map(|policy| policy.file.as_str()).collect();
        let word = |file: &str| match file.rsplit_once('/') {
            _ if files.len() <= limits::MAX_SUGGESTED_FILES => path_word(file),
            Some((folder, _)) => path_word(&format!("{folder}/")) + "*.toml",
            None => "./*.toml".to_owned(),
        };
        // If files are left out, the command is refused and names their policies.
        let words: BTreeSet<String> = files.iter().map(|file| word(file)).collect();
        let words: Vec<String> = words.into_iter().take(limits::MAX_SUGGESTED_FILES).collect();
        Self { apply: format!("holdfast ctl policy apply {} --reason 'governance check'", words.join(" ")) }
    }

    /// Suggests a change of an endpoint's policy, such as `set owner`.
    pub(super) fn edit(&self, subject: &Subject<'_>, change: &str) -> Remedy {
        match subject.rule {
            Some(rule) => {
                Remedy::new(format!("in policy {} of {}: {change}", rule.name, rule.policy.file), &self.apply)
            }
            None => draft_policies(&format!("add a policy to your files, and {change}")),
        }
    }
}

/// Suggests drafting the policies that are missing.
pub(super) fn draft_policies(fix: &str) -> Remedy {
    Remedy::new(fix, "holdfast governance inventory --write-policies draft.toml")
}

/// Suggests reporting the requests of endpoints.
pub(super) fn report_traffic() -> Remedy {
    Remedy::new("send requests through a gateway or middleware that reports them", "holdfast governance inventory")
}

/// Suggests a change of an endpoint's callers, with the command that lists them.
pub(super) fn change_clients(id: &EndpointId, fix: &str) -> Remedy {
    Remedy::new(fix, format!("holdfast governance inventory{} --table clients", options(id)))
}

/// The remedy for requests that were treated as in an earlier stage than that of the policy.
pub(super) fn follow_policy(id: &EndpointId) -> Remedy {
    Remedy::new(
        "give its route or middleware the stage and fail mode of the policy; then judge only the days since",
        format!("holdfast governance check{} --days 1", options(id)),
    )
}

/// The options that select an endpoint, each after a blank.
fn options(id: &EndpointId) -> String {
    let tenant = id.tenant.as_ref().map(|tenant| format!(" --tenant {}", shell_word(tenant.as_str())));
    format!("{} --endpoint {}", tenant.unwrap_or_default(), shell_word(id.endpoint.as_str()))
}

fn path_word(path: &str) -> String {
    if path.starts_with('-') { shell_word(&format!("./{path}")) } else { shell_word(path) }
}
