//! `holdfast ctl policy`: checks and explains policy files, and manages the policies of a cluster.

mod apply;
pub(in crate::cli) mod fetched_policies;
pub(in crate::cli) mod files;
mod format;
pub(in crate::cli) mod revisions;

use std::path::PathBuf;

use holdfast_client::proto::v1;

use crate::base::ids::{EndpointName, PolicyName, TenantId};
use crate::cli::client::{CommonArgs, NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::ctl::with_node;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::Output;
use crate::rules::policy::Severity;
use crate::rules::policy::document::Document;
use crate::rules::policy::lint::{self, Level};
use crate::rules::policy::set::{PolicyMatch, PolicySet};
use crate::rules::policy::{diff, schema};

use fetched_policies::FetchedPolicies;
use format::ExplainQuery;

/// Commands for policies.
#[derive(Debug, clap::Subcommand)]
pub(super) enum PolicyCommand {
    /// Check policy files for errors, contradictions and risks; exits with 1 if there is an error. Contacts no node
    #[command(after_help = "\
All files are checked together, as one set of policies. docs/reference/policies.md lists the codes.

Examples:
  holdfast ctl policy lint deploy/policies/*.toml
  holdfast ctl policy lint payments.toml --output json | jq -r '.findings[].code'")]
    Lint {
        /// Policy files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Show the policy of an endpoint, and where each value comes from
    #[command(after_help = "\
With --file, no node is contacted. Without it, the command explains the current policies of the cluster.

Examples:
  holdfast ctl policy explain 'POST /v1/charges'
  holdfast ctl policy explain 'POST /v1/charges' --tenant acme
  holdfast ctl policy explain 'POST /v1/charges' --tenant acme --file payments.toml
  holdfast ctl policy explain 'POST /v1/charges' --tenant acme --file a.toml --file b.toml --output json")]
    Explain(Explain),
    /// Show how a change of policies affects endpoints, and which guarantees get weaker
    #[command(after_help = "\
The effect on endpoints is compared, not the text: moved lines and explicit defaults are no changes. With two files, \
no node is contacted. One file is compared with the current policies of the cluster; `policy apply --dry-run` does \
that with several files.

Examples:
  holdfast ctl policy diff payments.toml
  holdfast ctl policy diff payments.toml payments.new.toml
  holdfast ctl policy diff old.toml new.toml --output json | jq -e '.shortens | not'")]
    Diff {
        /// The old and the new policy file, or only the new one
        #[arg(required = true, num_args = 1..=2, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Replace the policies of the cluster with those of the given files, for keys that are granted from then on
    #[command(after_help = "\
The command checks the files like `policy lint`, compares them with the current policies like `policy diff`, and \
applies them. Pass all files each time: policies that are in none of them are removed.

Nothing is applied, and the command exits with 1, if
  the files have an error;
  a current policy would be removed, without --prune;
  the comparison marks a guarantee as \"(weaker)\", without --shorten;
  another revision was applied in the meantime: run the command again.

Existing keys keep the lease, the retention and all other terms of their grant; --shorten only concerns new keys. To \
revert a change, apply an older revision, which creates a new one.

Examples:
  holdfast ctl policy apply policies/*.toml --dry-run
  holdfast ctl policy apply policies/*.toml --reason 'refunds are required, ticket 812'
  holdfast ctl policy show --revision 4 > old.toml
  holdfast ctl policy apply old.toml --prune --shorten --reason 'back to revision 4, ticket 813'")]
    Apply(apply::Apply),
    /// List the revisions of the policies, newest first, with time, actor and reason
    List,
    /// Show the current policies, or those of another revision, as TOML that can be applied again
    #[command(after_help = "\
The text is the file as it was applied. Several files are joined. If the joined text is not valid TOML with the same \
policies, the policies are written without comments. --output json has each file.

Examples:
  holdfast ctl policy show > policies.toml
  holdfast ctl policy show --policy charges
  holdfast ctl policy show --revision 4 --output json | jq -r '.files[].name'")]
    Show(revisions::Show),
    /// Print the JSON Schema of policy files, for editors and validators. Contacts no node
    #[command(after_help = "\
Examples:
  holdfast ctl policy schema > policy.schema.json")]
    Schema,
}

/// Which endpoint is explained.
#[derive(Debug, clap::Args)]
pub(super) struct Explain {
    /// Name of the endpoint
    #[arg(value_name = "ENDPOINT", allow_hyphen_values = true, value_parser = |text: &str| EndpointName::parse(text))]
    endpoint: EndpointName,

    /// Tenant of the endpoint. Without it, any tenant that no policy names
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true, value_parser = |text: &str| TenantId::parse(text))]
    tenant: Option<TenantId>,

    /// Policy file. Can be repeated. Without it, the current policies of the cluster are used
    #[arg(long = "file", num_args = 1.., value_name = "FILE")]
    files: Vec<PathBuf>,
}

/// Runs the command.
pub(super) fn run(common: &CommonArgs, policy: PolicyCommand) -> Result<Exit, CommandError> {
    let output = common.output;
    match policy {
        PolicyCommand::Lint { files } => lint(output, &files),
        PolicyCommand::Schema => {
            let schema = schema::schema();
            output.print(&format!("{schema:#}\n"), &schema)
        }
        PolicyCommand::Explain(explain) if !explain.files.is_empty() => {
            print_explanation(output, &explain, &files::parse_valid(&explain.files)?, Severity::High, &[])
        }
        PolicyCommand::Explain(explain) => with_node(common, RESPONSE_TIMEOUT, async move |node| {
            let held = FetchedPolicies::fetch(&node, None).await?;
            let policy = held.set.find(explain.tenant.as_ref(), &explain.endpoint).map(|(name, _)| name);
            let requests = requests_of(&node, policy).await.unwrap_or_default();
            print_explanation(output, &explain, &held.set, held.default_severity, &requests)
        }),
        PolicyCommand::Diff { files } => match files.as_slice() {
            [old, new] => {
                let parse = |file| files::parse_valid(std::slice::from_ref(file));
                print_comparison(output, &diff::diff(&parse(old)?, &parse(new)?), Severity::High)
            }
            new => {
                let sources = files::read(new)?;
                with_node(common, RESPONSE_TIMEOUT, async move |node| {
                    let held = FetchedPolicies::fetch(&node, None).await?;
                    print_comparison(output, &held.compare(&sources)?, held.default_severity)
                })
            }
        },
        PolicyCommand::Apply(apply) => apply::run(common, apply),
        PolicyCommand::List => {
            with_node(common, RESPONSE_TIMEOUT, async move |node| revisions::list(&node, output).await)
        }
        PolicyCommand::Show(show) => {
            with_node(common, RESPONSE_TIMEOUT, async move |node| revisions::show(&node, output, show).await)
        }
    }
}

fn lint(output: Output, files: &[PathBuf]) -> Result<Exit, CommandError> {
    let (refusals, findings) = match files::parse_to_apply(&files::read(files)?) {
        Ok(set) => (Vec::new(), lint::lint(&set)),
        Err(refusals) => (refusals, Vec::new()),
    };
    output.print(&format::lint_text(&refusals, &findings), &format::lint_json(&refusals, &findings))?;
    let failed = !refusals.is_empty() || findings.iter().any(|found| found.code.level() == Level::Error);
    Ok(if failed { Exit::Failed } else { Exit::Ok })
}

/// Asks the node whether requests get a policy. `None` if it does not say: a role may read policies, and not the status.
async fn requests_of(node: &NodeConnection, policy: Option<&PolicyName>) -> Option<Vec<String>> {
    let request = v1::StatusRequest { policy: policy?.to_string() };
    Some(node.admin().status(request).await.ok()?.into_inner().policy_requests)
}

fn print_explanation(
    output: Output,
    explain: &Explain,
    set: &PolicySet,
    unnamed: Severity,
    requests: &[String],
) -> Result<Exit, CommandError> {
    let (endpoint, tenant) = (&explain.endpoint, explain.tenant.as_ref());
    let (query, defaults) = (
        ExplainQuery { endpoint, tenant, default_severity: unnamed, requests },
        Document::defaults_without_policy(unnamed).into_complete(),
    );
    let mut effective: PolicyMatch<'_> = set.effective(tenant, endpoint);
    if effective.policy.is_none() {
        effective.complete = &defaults;
    }
    output.print(&format::explain_text(&query, &effective), &format::explain_json(&query, &effective))
}

fn print_comparison(output: Output, changes: &[diff::Change], unnamed: Severity) -> Result<Exit, CommandError> {
    output.print(&format::diff_text(changes, unnamed), &format::diff_json(changes))
}

#[cfg(test)]
mod tests;
