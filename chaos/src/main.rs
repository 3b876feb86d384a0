//! `make chaos`: runs three regions as processes under faults, and prints a verdict.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use holdfast_chaos::payments::PlantedBug;
use holdfast_chaos::region_fault::RegionFault;
use holdfast_chaos::run::{RunPlan, run};
use rand::TryRng as _;
use rand::rngs::SysRng;
use tokio::signal::unix::{SignalKind, signal};

/// Injects faults into three regions of Holdfast under load, and checks the responses and effects of all requests.
///
/// Exits with 0 if every promise was kept, 1 if one was broken, 2 if the run failed or covered too little.
#[derive(Debug, Parser)]
#[command(name = "holdfast-chaos", version)]
struct Flags {
    /// How long faults are injected
    #[arg(long, value_name = "NUMBER", default_value_t = 10.0)]
    minutes: f64,

    /// Seed of the run: repeats an earlier one, as far as real processes can be repeated
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,

    /// Nodes of each region
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
    nodes: u8,

    /// New orders a second
    #[arg(long, value_name = "NUMBER", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rate: u32,

    /// Round-trip time between two regions, in milliseconds
    #[arg(long, value_name = "NUMBER", default_value_t = 40, value_parser = clap::value_parser!(u64).range(0..=1_000))]
    round_trip_ms: u64,

    /// Folder for the report, and for the nodes' logs if a promise was broken. Removes those of an earlier run
    #[arg(long, value_name = "FOLDER", default_value = "target/chaos")]
    out: PathBuf,

    /// Injects only these faults, such as FsyncError,Switchover: each at least once, first in this order
    #[arg(long, alias = "blows", value_name = "FAULTS", value_delimiter = ',')]
    faults: Vec<RegionFault>,

    /// Plants these bugs, which the checks have to find
    #[arg(long, value_name = "BUGS", value_delimiter = ',')]
    plant: Vec<PlantedBug>,
}

async fn run_and_report(flags: Flags) -> anyhow::Result<ExitCode> {
    let duration = Duration::try_from_secs_f64(flags.minutes * 60.0)?;
    let seed = flags.seed.map_or_else(|| SysRng.try_next_u32().map(u64::from), Ok)?;
    let (nodes, round_trip) = (flags.nodes.into(), Duration::from_millis(flags.round_trip_ms));
    let plan = RunPlan {
        seed,
        duration,
        nodes,
        rate: flags.rate,
        round_trip,
        faults: flags.faults,
        planted_bugs: flags.plant,
    };
    std::fs::create_dir_all(&flags.out)?;
    clear(&flags.out)?;
    let report = run(&plan, &flags.out).await?;
    report.write(&flags.out)?;
    say(&format!("{}report      {}\n", report.summary()?, flags.out.join("report.html").display()));
    Ok(match (report.broken.is_empty(), report.lacks.is_empty()) {
        (false, _) => ExitCode::from(1),
        (true, false) => ExitCode::from(2),
        (true, true) => ExitCode::SUCCESS,
    })
}

/// Removes the files of an earlier run.
fn clear(folder: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.file_name().and_then(|name| name.to_str()).is_some_and(is_written_here) {
            std::fs::remove_file(&path)?;
        }
    }
    Ok(())
}

fn is_written_here(name: &str) -> bool {
    let is_of_a_process = ["stdout-", "stderr-", "strace"].iter().any(|start| name.starts_with(start));
    name.starts_with("report.") || name == "events.log" || (is_of_a_process && name.ends_with(".log"))
}

#[expect(clippy::print_stdout, reason = "the program prints its report")]
fn say(text: &str) {
    print!("{text}");
}

/// Returns an error on SIGINT or SIGTERM. The program then ends normally, so nodes and networks are removed.
async fn interrupted() -> anyhow::Result<ExitCode> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    anyhow::bail!("interrupted by a signal")
}

#[tokio::main]
async fn main() -> ExitCode {
    let ended = tokio::select! {
        ended = run_and_report(Flags::parse()) => ended,
        ended = interrupted() => ended,
    };
    ended.unwrap_or_else(|error| {
        holdfast_chaos::harness::report(&format!("the run failed: {error:#}"));
        ExitCode::from(2)
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::{Flags, PlantedBug, RegionFault, is_written_here};

    #[test]
    fn released_names_are_accepted() {
        let flags = Flags::parse_from(["chaos", "--blows", "RegionIsDeaf,KillAll", "--plant", "forgets"]);
        assert_eq!(flags.faults, [RegionFault::DropInbound, RegionFault::KillAll]);
        assert_eq!(flags.plant, [PlantedBug::LostWrite]);
    }

    #[test]
    fn only_files_of_an_earlier_run_are_removed() {
        for name in ["report.html", "report.json", "events.log", "stdout-1.log", "stderr-12.log", "strace-messages.log"]
        {
            assert!(is_written_here(name), "{name}");
        }
        for name in ["my.log", "application.log", "stdout-1.txt", "reports.html", "events.log.1"] {
            assert!(!is_written_here(name), "{name}");
        }
    }
}
