//! `holdfast drill`: verifies the guarantees of a deployment in production.
//!
//! It runs a payments service with a simulated bank in a tenant of its own, so a duplicate charge costs nothing.
//! Reading order: `steps` (the checks), `failover` and `outage` (the optional ones), `deployment` (calls to the store),
//! `report` (results). With a file of requests, `service` tries the user's own service instead.
//!
//! Deliberately absent: faults. The drill causes none, and declares no region lost.

mod deployment;
mod failover;
mod outage;
mod report;
mod service;
mod steps;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::builder::ArgPredicate;
use holdfast_client::proto::v1;

use self::deployment::Deployment;
use self::report::{CompletedStep, DrillReport, StepFailure, StepResult};
use self::steps::Step;
use crate::base::clock;
use crate::base::ids::TenantId;
use crate::cli::client::{AccessArgs, Address};
use crate::cli::ctl::actor_args::ActorArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::node_process::{Signals, exit_interrupted};
use crate::cli::output::{self, Output};
use crate::cli::parse;

/// Minimum interval of repeated drills, since each one leaves some keys for the retention of the tenant's policy.
const MIN_PERIOD: Duration = Duration::from_secs(60);

/// Flags of `holdfast drill`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
With a FILE, the drill sends its requests to your service, which EXECUTES THEM: use a staging system. Without --yes, it \
only says what it would send.

Without a FILE, it tries the store with a simulated service. That takes about five seconds, and leaves six keys in its \
tenant. If tenants have to be registered, create the tenant first:
  holdfast ctl tenant create drill --max-keys 10000 --reason drills

Examples:
  holdfast drill charges.http --yes
  holdfast drill charges.http --yes --second http://10.0.0.2:8080 --address 10.0.0.1:7400 --tenant shop
  holdfast drill
  holdfast drill --address 10.0.0.1:7400,10.0.0.2:7400,10.1.0.4:7400
  holdfast drill --failover eu --to us --reason 'before the maintenance in eu'
  holdfast drill --address 10.0.0.1:7400,10.1.0.4:7400 --outage eu
  holdfast drill --every 1h --metrics-file /var/lib/node_exporter/holdfast-drill.prom

Exits with 0 if every step that ran has passed, and with 1 if a guarantee is broken. There is no result if it \
exits with 2, because something has to be configured first, or with 3, because the store or the service does not respond. \
docs/operations/drills.md describes each step, and what to do when one fails.")]
pub(crate) struct Drill {
    /// Requests to your own service, as an .http file
    #[arg(value_name = "FILE", conflicts_with_all = ["failover", "outage"])]
    requests: Option<PathBuf>,

    /// Send the requests of FILE, although they have real effects
    #[arg(long, requires = "requests")]
    yes: bool,

    /// Another instance of that service or its gateway, which has to replay what the first has executed. It gets the same
    /// headers, including Host and credentials
    #[arg(long, value_name = "URL", requires = "requests")]
    second: Option<crate::cli::origin::Origin>,

    /// The environment whose variables are used, if `http-client.env.json` beside the FILE has several
    #[arg(long, value_name = "NAME", requires = "requests")]
    environment: Option<String>,

    /// The nodes' file of checks. The drill needs it to try the check that the policy of a request names
    #[arg(long, value_name = "FILE", requires = "requests")]
    checks_file: Option<PathBuf>,

    /// Nodes of the deployment, in one region or several. The guarantees are verified at each of them. With a FILE there
    /// is no default, and a node is asked which policy each request has got
    #[arg(long, env = "HOLDFAST_ADDRESS", hide_env_values = true, value_name = "URL", value_delimiter = ',')]
    #[arg(default_value = Address::DEFAULT, default_value_if("requests", ArgPredicate::IsPresent, None))]
    address: Vec<Address>,

    /// Tenant of the keys, reserved for drills. With a FILE: that of your service, and `default` if omitted
    #[arg(default_value_if("requests", ArgPredicate::IsPresent, "default"))]
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true, default_value = "drill", value_parser = TenantId::parse)]
    tenant: TenantId,

    /// Also move this home to the region --to and back, under a light load. Calls for the home wait twice for a few
    /// round trips between the regions
    #[arg(long, value_name = "HOME", requires = "to")]
    failover: Option<String>,

    /// Region that the home moves to
    #[arg(long, value_name = "REGION", requires = "failover")]
    to: Option<String>,

    /// Also rehearse the sudden loss of this region: the drill keeps payments in flight there until you stop or
    /// disconnect it, and then settles them in the other regions
    #[arg(long, value_name = "REGION", conflicts_with_all = ["failover", "every"])]
    outage: Option<String>,

    /// Repeat the drill at this interval, such as 1h, until Ctrl-C
    #[arg(long, value_name = "TIME", value_parser = period)]
    every: Option<Duration>,

    /// Also write the result to this file, for the textfile collector of the Prometheus node exporter
    #[arg(long, value_name = "PATH")]
    metrics_file: Option<PathBuf>,

    /// Output format. With json, each drill is one line
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    output: Output,

    /// Same as --output json
    #[arg(long, conflicts_with = "output")]
    json: bool,

    #[command(flatten)]
    who: ActorArgs,

    /// Reason, recorded in the audit log with the result
    #[arg(long, value_name = "TEXT", default_value = "a drill")]
    reason: String,

    #[command(flatten)]
    credentials: AccessArgs,
}

impl Drill {
    fn is_json(&self) -> bool {
        self.json || self.output == Output::Json
    }
}

/// What the schedule needs of a drill that has ended.
struct Ended {
    exit: Exit,
    metrics: String,
}

fn period(text: &str) -> Result<Duration, String> {
    match parse::duration(text)? {
        period if period < MIN_PERIOD => Err(format!("{text} is too short: write 1m or more")),
        period => Ok(period),
    }
}

/// Runs one drill, or repeats it until a signal arrives.
pub(crate) fn run(drill: Drill) -> Result<Exit, CommandError> {
    // Without a switchover the drill changes nothing, so it does not need the name of an operator.
    let actor = if drill.failover.is_none() { drill.who.clone().or("drill") } else { drill.who.clone() };
    let signature = v1::Signature { actor: actor.required()?, reason: drill.reason.clone() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start")?;
    match &drill.requests {
        Some(file) => {
            // Read once: the consent covers these requests, and not a later edit of the file.
            let inputs = service::prepare(&drill, file)?;
            runtime.block_on(run_drills(&drill, async || service::run(&drill, &inputs).await))
        }
        None => runtime.block_on(run_drills(&drill, async || run_drill(&drill, &signature).await)),
    }
}

/// Runs the drills and returns the worst exit code.
async fn run_drills(
    flags: &Drill,
    run_one: impl AsyncFn() -> Result<Ended, CommandError>,
) -> Result<Exit, CommandError> {
    let (mut signals, mut worst, mut is_last) = (Signals::new()?, Exit::Ok, flags.every.is_none());
    loop {
        let begun = clock::monotonic();
        let report = {
            let mut drill = std::pin::pin!(run_one());
            let mut is_stopping = false;
            // A drill that has started runs to its end, so that a moved home returns.
            loop {
                tokio::select! {
                    report = &mut drill => break report?,
                    signal = signals.next() => {
                        if is_stopping {
                            exit_interrupted(signal);
                        }
                        (is_stopping, is_last) = (true, true);
                        output::emit_stderr("holdfast: stopping after this drill; a second signal stops it at once");
                    }
                }
            }
        };
        worst = report::worse_exit(worst, report.exit);
        if let Some(path) = &flags.metrics_file
            && let Err(error) = replace_file(path, &report.metrics)
        {
            output::emit_stderr(&format!("holdfast: cannot write {}: {error}", path.display()));
            // Readers of the file would take the previous result for this one.
            worst = report::worse_exit(worst, Exit::Usage);
        }
        let Some(every) = flags.every.filter(|_| !is_last) else { return Ok(worst) };
        tokio::select! {
            () = tokio::time::sleep(begun.plus(every).since(clock::monotonic())) => {}
            _ = signals.next() => return Ok(worst),
        }
    }
}

/// Runs one drill and prints each step.
async fn run_drill(flags: &Drill, signature: &v1::Signature) -> Result<Ended, CommandError> {
    let is_json = flags.is_json();
    let print = |text: &str| if is_json { Ok(()) } else { output::emit(text) };
    let (begun, mut store, mut steps) = (clock::monotonic(), None, Vec::new());
    for step in Step::ALL {
        print(&report::step_header(step))?;
        let begun = clock::monotonic();
        let verdict = run_step(flags, signature, &mut store, step).await;
        let done = CompletedStep { step, verdict, took: clock::monotonic().since(begun) };
        print(&done.text())?;
        steps.push(done);
    }
    let report = DrillReport {
        tenant: flags.tenant.to_string(),
        addresses: flags.address.iter().map(ToString::to_string).collect(),
        ended_at_unix_ms: clock::wall_unix_ms(),
        took: clock::monotonic().since(begun),
        steps,
        payments: store.as_ref().map(Deployment::outcomes).unwrap_or_default(),
    };
    output::emit(&if is_json { report.document() } else { report.summary() })?;
    if let Some(store) = &store {
        record_result(flags, signature, store, report.audited_verdict()).await;
    }
    Ok(Ended { exit: report.exit(), metrics: report.metrics() })
}

/// Runs one step. The first one connects to the deployment for the others.
async fn run_step(flags: &Drill, signature: &v1::Signature, store: &mut Option<Deployment>, step: Step) -> StepResult {
    if step == Step::Ready {
        *store = Some(Deployment::open(&flags.address, &flags.credentials, &flags.tenant).await?);
    }
    let Some(store) = store else { return Err(StepFailure::Skipped("the deployment is not ready")) };
    match step {
        Step::Ready => Ok(()),
        Step::LostAnswer => steps::lost_answer(store).await,
        Step::Replay => steps::replay(store).await,
        Step::Payload => steps::payload(store).await,
        Step::AtOnce => steps::at_once(store).await,
        Step::Crash => steps::crash(store).await,
        Step::Failover => match (flags.failover.as_ref().zip(flags.to.as_ref()), &flags.outage) {
            (Some((home, to)), _) => failover::failover(store, home, to, signature).await,
            (None, Some(region)) => outage::outage(store, region, signature).await,
            (None, None) => Err(StepFailure::Skipped("not requested")),
        },
    }
}

/// Adds the result to the audit log. A failure to do so does not change the result.
async fn record_result(flags: &Drill, signature: &v1::Signature, store: &Deployment, verdict: String) {
    let (signature, tenant) = (Some(signature.clone()), flags.tenant.to_string());
    let request = v1::NoteDrillRequest { signature, tenant, verdict };
    // The region of an outage is still down.
    let Ok(node) = store.node(store.find_node(|region| Some(region) != flags.outage.as_deref()).unwrap_or_default())
    else {
        return;
    };
    if let Err(problem) = node.response(node.admin().note_drill(request).await) {
        output::emit_stderr(&format!("holdfast: the drill is not in the audit log: {}", problem.line()));
    }
}

/// Replaces a file atomically, so that readers see the old or the new content. The collector ignores the name of the
/// temporary file.
fn replace_file(path: &Path, text: &str) -> std::io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    std::fs::write(&new, text)?;
    std::fs::rename(&new, path)
}
