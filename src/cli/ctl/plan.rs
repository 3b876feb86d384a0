//! `holdfast ctl plan capacity`: the disks, memory and partitions that a workload needs. `crate::reports::capacity` does the
//! calculation; this module reads the workload and formats the result.

mod from_metrics;
mod metric_sources;
mod prometheus_text;
mod report;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;

use crate::base::files;
use crate::base::limits;
use crate::base::time::Span;
use crate::cli::client::{AccessArgs, CommonArgs};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;
use crate::cli::parse;
use crate::reports::capacity::workload::Workload;
use crate::reports::capacity::{self, workload_file as plan_file};
use crate::rules::policy::lint::Level;

use from_metrics::{Assumptions, ObservedWorkload};
use metric_sources::MetricSource;

/// What is planned.
#[derive(Debug, clap::Subcommand)]
pub(super) enum PlanCommand {
    /// Compute the disk, memory, throughput and partitions that a workload needs; exits with 1 if no region can carry
    /// it
    #[command(after_help = "\
docs/guides/capacity.md describes the calculation, its accuracy, and every field of the file.

Rates are computed from two samples of a node's metrics (--over, or two files of each node), or from one sample and \
the start time of the node. Pass the metrics of every node of the region: each counts the replays that it returned.

Examples:
  holdfast ctl plan capacity --file deploy/capacity/payments.toml
  holdfast ctl plan capacity --metrics http://10.0.0.1:7400/metrics --over 10m --peak-factor 6
  holdfast ctl plan capacity --metrics before.txt --metrics after.txt --retention 7d
  holdfast ctl plan capacity --metrics http://127.0.0.1:7400 --print-file > plan.toml")]
    Capacity(CapacityArgs),
}

/// Where the workload comes from.
#[derive(Debug, clap::Args)]
pub(super) struct CapacityArgs {
    #[command(flatten)]
    origin: WorkloadSource,

    /// Time between two samples of each node's metrics. Without it, rates are averages since the node started
    #[arg(long, value_name = "DURATION", value_parser = over, conflicts_with = "file")]
    over: Option<Duration>,

    /// Ratio of the peak rate to the observed rate
    #[arg(long, value_name = "NUMBER", value_parser = peak_factor, conflicts_with = "file")]
    #[arg(default_value_t = plan_file::DEFAULT_PEAK_FACTOR)]
    peak_factor: f64,

    /// How long records are kept. Without it, the default of the severity that they were granted under
    #[arg(long, value_name = "DURATION", value_parser = retention, conflicts_with = "file")]
    retention: Option<Span>,

    /// Print the workload as a file for --file, to be corrected by hand, in place of the plan
    #[arg(long, conflicts_with = "file")]
    print_file: bool,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct WorkloadSource {
    /// Workload file, in TOML
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,

    /// Metrics of a node: its address, or a file with its metrics page. Can be repeated
    #[arg(long, value_name = "URL|FILE")]
    metrics: Vec<MetricSource>,
}

fn over(text: &str) -> Result<Duration, String> {
    let (over, least) = (parse::duration(text)?, Duration::from_millis(limits::MIN_RATE_WINDOW_MS));
    if over < least {
        return Err(format!("{text} is too short to compute rates: write 10s or more"));
    }
    Ok(over)
}

fn peak_factor(text: &str) -> Result<f64, String> {
    let (least, most) = (limits::PLANNED_PEAK_RATIO.start(), limits::PLANNED_PEAK_RATIO.end());
    match text.parse::<f64>() {
        Ok(factor) if limits::PLANNED_PEAK_RATIO.contains(&factor) => Ok(factor),
        Ok(_) | Err(_) => Err(format!("{text:?} is not a peak factor: write {least} to {most}")),
    }
}

fn retention(text: &str) -> Result<Span, String> {
    let span: Span = text.parse()?;
    let (least, most) = (*limits::RETENTION_MS.start(), *limits::RETENTION_MS.end());
    match limits::RETENTION_MS.contains(&span.ms()) {
        true => Ok(span),
        false => Err(format!("{text} is out of bounds: write {} to {}", Span::from_ms(least), Span::from_ms(most))),
    }
}

/// Calculates and prints the plan.
pub(super) fn run(plan: PlanCommand, common: &CommonArgs) -> Result<Exit, CommandError> {
    let PlanCommand::Capacity(capacity) = plan;
    let (workload, observed) = workload(&capacity, &common.credentials)?;
    if capacity.print_file {
        output::emit(&report::file(&workload, observed.as_ref()))?;
        return Ok(Exit::Ok);
    }
    let plan = capacity::CapacityPlan::of(&workload);
    let observed = observed.as_ref();
    common.output.print(&report::text(&workload, &plan, observed), &report::document(&workload, &plan, observed))?;
    let failed = plan.findings.iter().any(|finding| finding.level == Level::Error);
    Ok(if failed { Exit::Failed } else { Exit::Ok })
}

fn workload(
    capacity: &CapacityArgs,
    credentials: &AccessArgs,
) -> Result<(Workload, Option<ObservedWorkload>), CommandError> {
    if let Some(path) = &capacity.origin.file {
        let text = files::read_text(path, limits::MAX_PLAN_FILE_BYTES).map_err(CommandError::usage)?;
        let workload = plan_file::parse(&text);
        return workload
            .map(|workload| (workload, None))
            .map_err(|wrong| invalid_file(&path.display().to_string(), &wrong));
    }
    let looks = metric_sources::fetch_all(&capacity.origin.metrics, capacity.over, &credentials.load()?)?;
    let assumed = Assumptions { peak_factor: capacity.peak_factor, retention_ms: capacity.retention.map(Span::ms) };
    let observed = ObservedWorkload::of(&looks, assumed).map_err(|why| CommandError::from(anyhow!(why)))?;
    Ok((observed.workload.clone(), Some(observed)))
}

/// Joins all errors of a file on one line.
fn invalid_file(name: &str, wrong: &[String]) -> CommandError {
    CommandError::usage(anyhow!("{name}: {}", wrong.join("; ")))
}
