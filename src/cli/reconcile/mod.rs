//! `holdfast reconcile`: compares a file of effects with the store and writes a plan, applies one, or seals all keys of
//! the file. The decisions are in [`crate::reports::reconciliation`].

mod apply;
mod compare;
mod export;
mod json_array;
mod lines;
mod pacer;
mod plan_file;
mod seal;
mod seal_calls;
mod sorter;
mod store;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use chrono::FixedOffset;
use holdfast_client::proto::v1;

use self::apply::Plan;
use self::compare::Comparison;
use self::export::Export;
use self::seal::Sealing;
use self::store::Store;
use crate::base::ids::{EndpointName, TenantId};
use crate::base::time::Span;
use crate::base::{clock, limits};
use crate::cli::client::{AccessArgs, Address, AddressList, RESPONSE_TIMEOUT};
use crate::cli::ctl::actor_args::ActorArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::{output, parse};
use crate::reports::governance::Document;
use crate::reports::governance::render::{self, Format};
use crate::reports::reconciliation::effects::EffectsFile;
use crate::reports::reconciliation::key_forms::KeyRecipe;
use crate::reports::reconciliation::selection::{ColumnValues, Selection};
use crate::reports::reconciliation::timeline::Timeline;
use crate::reports::reconciliation::{Period, plan, summary};

const COMPARE: &str = "Make a plan";
const APPLY: &str = "Apply a plan";
const SEAL: &str = "After a restore";

/// Flags of `holdfast reconcile`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "\
holdfast reconcile [OPTIONS] --tenant <TENANT> --endpoint <NAME> --effects <FILE> --from <TIME>
       holdfast reconcile [OPTIONS] --tenant <TENANT> --endpoint <NAME> --effects <FILE> --seal --reason <TEXT>
       holdfast reconcile [OPTIONS] --apply <PLAN> --reason <TEXT>")]
#[command(after_help = "\
Examples:
  holdfast reconcile --tenant shop --endpoint 'POST /v1/charges' \\
      --from 2026-11-24 --to 2026-11-25 --effects bank.csv --plan plan.csv
  holdfast reconcile --apply plan.csv --actor ada --reason 'incident 41'
  holdfast reconcile --seal --tenant shop --endpoint 'POST /v1/charges' \\
      --effects bank.csv --keep Status=Paid,Refunded --skip Status=Failed \\
      --time-column Created --lost-at 2026-11-24T08:00:00Z \\
      --actor ada --reason 'restore, incident 41' --dry-run

A key is released only if the last line of the effects file declares it complete, with --margin, and with \
--confirm-releases:
  # complete from=2026-11-01T00:00:00Z to=2026-11-08T00:00:00Z rows=1234

Exits with 1 if the plan has lines, if lines were skipped or wait for the next run, or if --seal leaves a key \
unprotected or finds that the file ends before --lost-at.")]
pub(crate) struct Reconcile {
    /// Address of a node: `http://HOST:PORT`, `https://HOST:PORT`, or `unix:PATH` of `admin.sock` in its data directory.
    /// Of several URLs with commas between them, the first that can be reached is used
    #[arg(long, env = "HOLDFAST_ADDRESS", hide_env_values = true, value_name = "URL", default_value = Address::DEFAULT)]
    address: AddressList,

    /// Format of the report: text, markdown, json or csv
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    output: Format,

    /// Print only the table of the report that has keys. Without it, CSV has the counts
    #[arg(long)]
    lines: bool,

    /// Tenant of the keys
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true, value_parser = TenantId::parse)]
    #[arg(required_unless_present = "apply", help_heading = COMPARE)]
    tenant: Option<TenantId>,

    /// Exact name of the endpoint, as `holdfast ctl key list` shows it
    #[arg(long, value_name = "NAME", allow_hyphen_values = true, value_parser = EndpointName::parse)]
    #[arg(required_unless_present = "apply", help_heading = COMPARE)]
    endpoint: Option<EndpointName>,

    /// Expect the keys in the file that last changed from this time on: 2026-11-24, 2026-11-24T08:00:00Z, or 2h ago
    #[arg(long, value_name = "TIME", value_parser = parse::since, help_heading = COMPARE)]
    #[arg(required_unless_present_any = ["apply", "seal"])]
    from: Option<u64>,

    /// End of that period, which is not part of it. Without it: now
    #[arg(long, value_name = "TIME", value_parser = parse::since, help_heading = COMPARE)]
    to: Option<u64>,

    /// What the bank or warehouse did: CSV, JSON lines or a JSON array, with a key and the id of an effect in each row
    #[arg(long, value_name = "FILE", required_unless_present = "apply", help_heading = COMPARE)]
    effects: Option<PathBuf>,

    /// Column with the idempotency key. The name of any column may be a path into JSON, such as `metadata.order`
    #[arg(long, value_name = "NAME", default_value = "key", help_heading = COMPARE)]
    key_column: String,

    /// Column with the id of the effect
    #[arg(long, value_name = "NAME", default_value = "effect", help_heading = COMPARE)]
    effect_column: String,

    /// Column with the scope of each key, such as the id of a user, if the file has the keys as clients sent them
    #[arg(long, value_name = "NAME", conflicts_with = "apply", help_heading = COMPARE)]
    scope_column: Option<String>,

    /// Scope of all keys: for a webhook, the name of its endpoint
    #[arg(long, value_name = "SCOPE", conflicts_with = "apply", help_heading = COMPARE)]
    scope: Option<String>,

    /// First part of keys such as `refund:1001` and `stripe:evt_1`, if the file has only the id
    #[arg(long, value_name = "NAME", conflicts_with = "apply", help_heading = COMPARE)]
    key_name: Option<String>,

    /// Rows that are effects, such as `Status=Paid,Refunded`. Every value of that column then needs --keep or --skip.
    /// `Status=*` keeps all others, and `*` every row. A file with further columns needs this flag. May be repeated
    #[arg(long, value_name = "COLUMN=VALUES", conflicts_with = "apply", help_heading = COMPARE)]
    keep: Vec<ColumnValues>,

    /// Rows that are no effects, such as `Status=Failed`. Their requests may run again. May be repeated
    #[arg(long, value_name = "COLUMN=VALUES", conflicts_with = "apply", help_heading = COMPARE)]
    skip: Vec<ColumnValues>,

    /// Skip and count the rows without a key, such as fees. If there are any, no key is released
    #[arg(long, conflicts_with = "apply", help_heading = COMPARE)]
    skip_keyless: bool,

    /// A key of the file that the endpoint did store, although it now has none of that form, such as a child key. All
    /// keys of its form can then be sealed. May be repeated
    #[arg(long, value_name = "KEY", allow_hyphen_values = true, conflicts_with = "apply", help_heading = COMPARE)]
    confirm_key: Vec<String>,

    /// Longest time from the end of an attempt until its effect is booked, such as 3d. Without it, no key is released
    #[arg(long, value_name = "DURATION", value_parser = plan::margin, help_heading = COMPARE)]
    margin: Option<Span>,

    /// File to write the plan to. An earlier plan is replaced, unless it was edited
    #[arg(long, value_name = "FILE", default_value = "reconcile-plan.csv", help_heading = COMPARE)]
    plan: PathBuf,

    /// Make no plan, and keep every key of --effects from running again. Needs --tenant, --endpoint and --reason
    #[arg(long, requires = "reason", help_heading = SEAL)]
    #[arg(conflicts_with_all = ["apply", "from", "to", "margin", "plan"])]
    seal: bool,

    /// Only report what --seal would do. A seal cannot be taken back
    #[arg(long, conflicts_with_all = ["apply", "from"], help_heading = SEAL)]
    dry_run: bool,

    /// When the last request could run: 2026-11-24T08:00:00Z, or 2h ago. The command fails if the file ends earlier
    #[arg(long, value_name = "TIME", value_parser = parse::since, requires = "time_column", help_heading = SEAL)]
    #[arg(conflicts_with_all = ["apply", "from"])]
    lost_at: Option<u64>,

    /// Column with the time at which each row was created, for --lost-at
    #[arg(long, value_name = "NAME", requires = "lost_at", conflicts_with_all = ["apply", "from"], help_heading = SEAL)]
    time_column: Option<String>,

    /// Offset from UTC of the times that have none, such as +01:00. Not needed if the column's name ends with UTC
    #[arg(long, value_name = "OFFSET", allow_hyphen_values = true, value_parser = offset, help_heading = SEAL)]
    #[arg(requires = "time_column", conflicts_with_all = ["apply", "from"])]
    time_offset: Option<FixedOffset>,

    /// Plan whose lines `complete` and `release` are carried out
    #[arg(long, value_name = "PLAN", requires = "reason", help_heading = APPLY)]
    #[arg(conflicts_with_all = ["tenant", "endpoint", "from", "to", "effects", "key_column", "effect_column", "margin", "plan"])]
    apply: Option<PathBuf>,

    /// Number of `release` lines in the plan. Without it, they are skipped
    #[arg(long, value_name = "COUNT", conflicts_with = "effects", help_heading = APPLY)]
    confirm_releases: Option<u64>,

    /// Reason, recorded in the audit log
    #[arg(long, value_name = "TEXT", conflicts_with = "from", help_heading = APPLY)]
    reason: Option<String>,

    #[command(flatten, next_help_heading = APPLY)]
    who: ActorArgs,

    #[command(flatten)]
    credentials: AccessArgs,
}

/// Runs the command and prints its report.
pub(crate) fn run(flags: &Reconcile) -> Result<Exit, CommandError> {
    // This thread reads and sorts for minutes. The worker answers the node's pings meanwhile, which keeps the connection.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.context("cannot start")?;
    match &flags.apply {
        Some(plan) => runtime.block_on(flags.apply(plan)),
        None if flags.seal => runtime.block_on(flags.seal()),
        None => runtime.block_on(flags.compare()),
    }
}

impl Reconcile {
    async fn compare(&self) -> Result<Exit, CommandError> {
        let (Some(tenant), Some(endpoint), Some(from_ms), Some(effects)) =
            (self.tenant.clone(), self.endpoint.clone(), self.from, self.effects.as_deref())
        else {
            return Err(CommandError::usage(anyhow!("set --tenant, --endpoint, --from and --effects")));
        };
        let now_ms = clock::wall_unix_ms();
        let period = Period { from_ms, to_ms: self.to.unwrap_or(now_ms) };
        if period.from_ms >= period.to_ms {
            return Err(CommandError::usage(anyhow!(
                "the period {period} is empty: --to is the first moment after it"
            )));
        }
        let export = self.export(effects, now_ms)?;
        let store = self.connect(&tenant, &endpoint).await?;
        let comparison = Comparison { tenant, endpoint, period, margin: self.margin, export, plan: &self.plan };
        self.print(&compare::run(&store, comparison).await?)
    }

    async fn apply(&self, path: &Path) -> Result<Exit, CommandError> {
        let signature = self.signature()?;
        let mut plan = Plan::read(path, self.confirm_releases)?;
        let store = self.connect(&plan.binding.tenant, &plan.binding.endpoint).await?;
        if store.cluster != plan.binding.cluster {
            return Err(CommandError::usage(anyhow!(
                "the plan was made for the cluster {:?}, and {} belongs to {:?}: set --address",
                plan.binding.cluster,
                self.address,
                store.cluster
            )));
        }
        let ended = plan.apply(&store, &signature).await;
        // Also on stderr, because the exit code does not show it and a report in CSV has no notes.
        if let Some(note) = summary::unprotected_note(plan.progress.unprotected) {
            output::emit_stderr(&format!("warning: {note}"));
        }
        let exit = self.print(&plan.progress.document(&plan.binding, clock::wall_unix_ms()))?;
        ended.map(|()| exit)
    }

    async fn seal(&self) -> Result<Exit, CommandError> {
        let (Some(tenant), Some(endpoint), Some(effects)) = (&self.tenant, &self.endpoint, &self.effects) else {
            return Err(CommandError::usage(anyhow!("set --tenant, --endpoint and --effects")));
        };
        let (signature, export) = (self.signature()?, self.export(effects, clock::wall_unix_ms())?);
        let store = self.connect(tenant, endpoint).await?;
        let mut sealing = Sealing::prepare(&store, &signature, export, self.dry_run).await?;
        let ended = sealing.run().await;
        let exit = self.print(&sealing.finish())?;
        ended.map(|()| exit)
    }

    fn export<'a>(&'a self, path: &'a Path, now_ms: u64) -> Result<Export<'a>, CommandError> {
        if self.key_column.eq_ignore_ascii_case(&self.effect_column) {
            return Err(CommandError::usage(anyhow!("--key-column and --effect-column are equal: name two columns")));
        }
        let recipe = KeyRecipe {
            name: self.key_name.clone(),
            scope: self.scope.clone(),
            scope_column: self.scope_column.clone(),
        };
        let selection = Selection::new(&self.keep, &self.skip, self.skip_keyless)
            .map_err(|why| CommandError::usage(anyhow!(why)))?;
        let times = self.time_column.as_deref().zip(self.lost_at);
        let timeline = times.map(|(column, lost_at_ms)| Timeline::new(column, self.time_offset, lost_at_ms));
        let parser = EffectsFile::with_recipe(&self.key_column, &self.effect_column, recipe, now_ms);
        Ok(Export { path, parser: parser.with_checks(selection, timeline), confirmed_keys: &self.confirm_key })
    }

    fn signature(&self) -> Result<v1::Signature, CommandError> {
        Ok(v1::Signature {
            actor: signed("--actor", self.who.clone().required()?, limits::MAX_ACTOR_BYTES)?,
            reason: signed("--reason", self.reason.clone().unwrap_or_default(), limits::MAX_REASON_BYTES)?,
        })
    }

    async fn connect(&self, tenant: &TenantId, endpoint: &EndpointName) -> Result<Store, CommandError> {
        let node = self.address.connect(&self.credentials.load()?, RESPONSE_TIMEOUT).await?;
        Store::open(node, tenant, endpoint).await
    }

    fn print(&self, document: &Document) -> Result<Exit, CommandError> {
        let text = render::render(document, self.output, self.lines.then_some("lines"));
        output::emit(&text.map_err(anyhow::Error::msg)?)?;
        Ok(if document.has_failed { Exit::Failed } else { Exit::Ok })
    }
}

fn offset(text: &str) -> Result<FixedOffset, &'static str> {
    text.parse().map_err(|_| "write hours and minutes, such as +01:00 or -08:00")
}

/// Checks a part of the signature as the node will, before a key is sealed that could then not be resolved.
fn signed(flag: &str, text: String, most: usize) -> Result<String, CommandError> {
    if text.trim().is_empty() || text.len() > most || text.contains(char::is_control) {
        return Err(CommandError::usage(anyhow!("{flag} has to be one line of 1 to {most} bytes")));
    }
    Ok(text)
}
