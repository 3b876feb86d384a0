//! `holdfast governance`: prints the reports that a node computes, and signs reviews.

mod access_log;
mod listed;
mod templates;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use holdfast_client::proto::v1;
use serde_json::json;

use self::listed::ListedFiles;
use crate::base::ids::{EndpointName, TenantId};
use crate::base::limits;
use crate::cli::client::{AccessArgs, Address, AddressList, CommonArgs, NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::ctl::with_node;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::reports::governance::exercises::REVIEWS;
use crate::reports::governance::quarter::Quarter;

/// Time limit for a report: the node computes it, and has its own limit for sending it.
const REPORT_TIMEOUT: Duration = Duration::from_millis(3 * limits::REPORT_SEND_MS);

/// Flags of `holdfast governance`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast governance inventory
  holdfast governance check --tenant acme --endpoint 'POST /v1/charges'
  holdfast governance maturity
  holdfast governance report --quarter 2026Q4 --output markdown > 2026Q4.md
  holdfast governance due
  holdfast governance done policy --reason 'no changes, ticket 812'

Reports need the role viewer, and name no keys. docs/guides/governance.md explains them.")]
pub(crate) struct Governance {
    /// Address of a node: `http://HOST:PORT`, `https://HOST:PORT`, or `unix:PATH` of `admin.sock` in its data directory.
    /// Of several URLs with commas between them, the first that can be reached is used
    #[arg(long, global = true, env = "HOLDFAST_ADDRESS", hide_env_values = true, value_name = "URL")]
    #[arg(default_value = Address::DEFAULT)]
    address: AddressList,

    #[command(flatten)]
    credentials: AccessArgs,

    #[command(subcommand)]
    command: GovernanceCommand,
}

#[derive(Debug, clap::Subcommand)]
enum GovernanceCommand {
    /// List the endpoints that change something, with their requests with and without a key
    #[command(after_help = "\
Examples:
  holdfast governance inventory --days 7
  holdfast governance inventory --tenant acme --table clients
  holdfast governance inventory --output csv > endpoints.csv
  holdfast governance inventory --openapi api.yaml --access-log access.log access.log.1.gz
  holdfast governance inventory --write-policies draft.toml")]
    Inventory(Inventory),
    /// Check six requirements of each endpoint; exits with 1 if one fails
    #[command(after_help = "\
Each row is pass, fail, not measured or exempt. Only fail changes the exit code.

Examples:
  holdfast governance check
  holdfast governance check --tenant acme --endpoint 'POST /v1/charges'")]
    Check(RecentReport),
    /// Show the level, L1 to L4, of an endpoint, a tenant or everything, and what the next one lacks
    #[command(after_help = "\
Examples:
  holdfast governance maturity
  holdfast governance maturity --tenant acme --output json")]
    Maturity(RecentReport),
    /// Compare a quarter with the one before: missing keys, reused keys, retention, drills
    #[command(after_help = "\
Examples:
  holdfast governance report
  holdfast governance report --quarter 2026Q4 --output markdown > 2026Q4.md")]
    Report(QuarterlyReport),
    /// Show when each review is due; exits with 1 if one is overdue
    #[command(after_help = "\
The policy review is due every 31 days, the trend review every 92, and the failover drill every 180. \
docs/operations/overdue-review.md says what each consists of.")]
    Due(FormatArgs),
    /// Record in the audit log that a review, a failover or the rehearsal of an incident was held
    #[command(after_help = "\
Needs the role operator. `holdfast drill --failover` records itself: sign failover only if it was exercised by other \
means.

Examples:
  holdfast governance done policy --reason 'refunds are required now, ticket 812'
  holdfast governance done incident --failed --reason 'the export of the bank lacks the keys'")]
    Done(Done),
}

#[derive(Debug, clap::Args)]
struct Inventory {
    #[command(flatten)]
    report: RecentReport,

    /// Instead of printing the inventory, draft policies for the endpoints without one, in this new file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["output", "table"])]
    write_policies: Option<PathBuf>,
}

/// Flags of a report on the last days.
#[derive(Debug, clap::Args)]
struct RecentReport {
    #[command(flatten)]
    scope: ScopeArgs,

    /// Days of traffic, up to and including today in UTC: 1 to 400
    #[arg(long, value_name = "N", default_value_t = limits::DEFAULT_REPORT_DAYS, value_parser = days)]
    days: u32,

    #[command(flatten)]
    format: FormatArgs,
}

#[derive(Debug, clap::Args)]
struct QuarterlyReport {
    #[command(flatten)]
    scope: ScopeArgs,

    /// Quarter in UTC, such as 2026Q4. Without it: the current one
    #[arg(long, value_name = "QUARTER", value_parser = quarter)]
    quarter: Option<String>,

    #[command(flatten)]
    format: FormatArgs,
}

#[derive(Debug, clap::Args)]
struct ScopeArgs {
    /// Only this tenant
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true, value_parser = TenantId::parse)]
    tenant: Option<TenantId>,

    /// Only the endpoint with exactly this name, such as 'POST /v1/charges'
    #[arg(long, value_name = "ENDPOINT", allow_hyphen_values = true, value_parser = EndpointName::parse)]
    endpoint: Option<EndpointName>,

    #[command(flatten)]
    files: ListedFiles,
}

#[derive(Debug, clap::Args)]
struct FormatArgs {
    /// Output format
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "markdown", "json", "csv"])]
    output: String,

    /// Only this table, by its name in JSON. Without it: all tables, and in CSV the first one
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
}

#[derive(Debug, clap::Args)]
struct Done {
    /// What was held
    #[arg(value_name = "REVIEW", value_parser = REVIEWS.map(|(name, _)| name))]
    review: String,

    /// It did not go as planned: it is recorded, and counts neither for `due` nor for maturity
    #[arg(long)]
    failed: bool,

    #[command(flatten)]
    signed: SignatureArgs,

    /// Output format
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    output: Output,
}

/// A report as the node has rendered it.
pub(super) struct Report {
    pub(super) text: String,
    has_failed: bool,
}

/// Runs the command and prints its result.
pub(crate) fn run(governance: Governance) -> Result<Exit, CommandError> {
    let Governance { address, credentials, command } = governance;
    let common = CommonArgs { address, output: Output::default(), credentials };
    let request = match command {
        GovernanceCommand::Inventory(Inventory { report, write_policies: None }) => report.request("inventory")?,
        GovernanceCommand::Inventory(Inventory { report, write_policies: Some(path) }) => {
            let request = v1::GetReportRequest { format: String::new(), ..report.request("policies")? };
            return with_node(&common, REPORT_TIMEOUT, async move |node| {
                fetch(&node, request).await?.save_draft(&path)
            });
        }
        GovernanceCommand::Check(report) => report.request("check")?,
        GovernanceCommand::Maturity(report) => report.request("maturity")?,
        GovernanceCommand::Report(QuarterlyReport { scope, quarter, format }) => {
            v1::GetReportRequest { quarter: quarter.unwrap_or_default(), ..scope.apply(format.request("report"))? }
        }
        GovernanceCommand::Due(format) => format.request("due"),
        GovernanceCommand::Done(done) => {
            return with_node(&common, RESPONSE_TIMEOUT, async move |node| sign(&node, done).await);
        }
    };
    with_node(&common, REPORT_TIMEOUT, async move |node| fetch(&node, request).await?.print())
}

/// Reads a whole report. Nothing is printed before that, so a slow reader of stdout does not occupy the node, and a
/// failure leaves no partial file.
pub(super) async fn fetch(node: &NodeConnection, request: v1::GetReportRequest) -> Result<Report, CommandError> {
    let read = async {
        let mut chunks = node.response(node.governance().get_report(request).await)?;
        let (mut bytes, mut has_failed) = (Vec::new(), false);
        while let Some(chunk) = node.response(chunks.message().await.map(tonic::Response::new))? {
            bytes.extend_from_slice(&chunk.data);
            has_failed = chunk.has_failed;
        }
        let text = String::from_utf8(bytes).context("the report is not UTF-8")?;
        Ok::<_, CommandError>(Report { text, has_failed })
    };
    tokio::time::timeout(REPORT_TIMEOUT, read).await.map_err(|_| {
        let (address, seconds) = (&node.address, REPORT_TIMEOUT.as_secs());
        CommandError::unavailable(anyhow!("the node at {address} did not send the report in {seconds} s: use --tenant"))
    })?
}

async fn sign(node: &NodeConnection, done: Done) -> Result<Exit, CommandError> {
    let Done { review, failed, signed, output } = done;
    let request = v1::SignReviewRequest { signature: Some(signed.signature()?), review: review.clone(), failed };
    node.response(node.governance().sign_review(request).await)?;
    let text = format!("{review}: recorded in the audit log as {}\n", if failed { "failed" } else { "held" });
    output.print(&text, &json!({ "review": review, "failed": failed }))
}

impl Report {
    fn print(&self) -> Result<Exit, CommandError> {
        output::emit(&self.text)?;
        Ok(if self.has_failed { Exit::Failed } else { Exit::Ok })
    }

    /// Writes a draft of policies into a new file. An existing one may have been edited, and is never replaced.
    fn save_draft(&self, path: &Path) -> Result<Exit, CommandError> {
        let name = path.display();
        let mut file = std::fs::File::create_new(path)
            .with_context(|| {
                format!("--write-policies needs a new file in an existing folder, and cannot create {name}")
            })
            .map_err(CommandError::usage)?;
        file.write_all(self.text.as_bytes()).with_context(|| format!("cannot write {name}: remove it"))?;
        let policies = self.text.lines().filter(|line| line.starts_with("[policy.")).count();
        output::emit(&format!("{name}: policies drafted: {policies}. Its comments say how to apply them.\n"))?;
        Ok(Exit::Ok)
    }
}

impl RecentReport {
    fn request(&self, kind: &str) -> Result<v1::GetReportRequest, CommandError> {
        Ok(v1::GetReportRequest { days: Some(self.days), ..self.scope.apply(self.format.request(kind))? })
    }
}

impl ScopeArgs {
    /// Sets which endpoints a request is about, which includes reading the files.
    fn apply(&self, request: v1::GetReportRequest) -> Result<v1::GetReportRequest, CommandError> {
        let tenant = self.tenant.as_ref().map(ToString::to_string).unwrap_or_default();
        let endpoint = self.endpoint.as_ref().map(ToString::to_string).unwrap_or_default();
        Ok(v1::GetReportRequest { tenant, endpoint, listed: self.files.read()?, ..request })
    }
}

impl FormatArgs {
    fn request(&self, kind: &str) -> v1::GetReportRequest {
        let (format, table) = (self.output.clone(), self.table.clone().unwrap_or_default());
        v1::GetReportRequest { kind: kind.to_owned(), format, table, ..v1::GetReportRequest::default() }
    }
}

fn days(text: &str) -> Result<u32, String> {
    let days = text.parse().ok().filter(|days| limits::REPORT_DAYS.contains(days));
    days.ok_or_else(|| format!("write a number from {} to {}", limits::REPORT_DAYS.start(), limits::REPORT_DAYS.end()))
}

fn quarter(text: &str) -> Result<String, String> {
    text.parse::<Quarter>().map(|_| text.to_owned())
}
