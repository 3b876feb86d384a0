//! Short runs of what `make chaos` does for ten minutes.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum as _;
use holdfast_chaos::payments::PlantedBug;
use holdfast_chaos::report::Report;
use holdfast_chaos::run::{RunPlan, run};

use crate::harness::{self, TestFolder};

/// Runs one node for each region, with faults for `lasts`: at least one, the loss of a region.
async fn short(seed: u64, lasts: Duration, plants: &[PlantedBug], out: &Path) -> anyhow::Result<Report> {
    let (seed, round_trip) = (harness::seed(seed)?, Duration::from_millis(20));
    let plan = RunPlan {
        seed,
        duration: lasts,
        nodes: 1,
        rate: 20,
        round_trip,
        faults: Vec::new(),
        planted_bugs: plants.to_vec(),
    };
    let report = run(&plan, out).await?;
    harness::report(&report.summary()?);
    Ok(report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_in_three_regions_break_no_promise() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    // A region is away for long enough for a failover, with time for one more fault.
    let report = short(73, Duration::from_secs(33), &[], place.root()).await?;
    ensure!(report.broken.is_empty(), "{:#?}", report.broken);
    ensure!(report.orders > 200 && report.lacks.is_empty(), "{} orders, {:?}", report.orders, report.lacks);
    report.write(place.root())?;
    let page = std::fs::read_to_string(place.root().join("report.html"))?;
    ensure!(
        page.contains(&format!("--seed {}", report.seed)) && !page.contains("/*report*/"),
        "the page does not contain the report"
    );
    Ok(())
}

/// The checkers find services that execute some requests twice or invent responses, and a store that forgets keys,
/// takes them for others, or returns responses to other requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_bugs_are_found() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let bugs =
        Vec::from_iter(PlantedBug::value_variants().iter().copied().filter(|bug| *bug != PlantedBug::LyingCheck));
    let report = short(81, Duration::from_secs(1), &bugs, place.root()).await?;
    for rule in ["ExecutedTwice", "DuplicateHidden", "AnswerDiffers", "AnswerLost", "Leaked"] {
        ensure!(report.broken.iter().any(|broken| broken.starts_with(rule)), "no {rule} in {:#?}", report.broken);
    }
    Ok(())
}

/// It has a run of its own, because other planted bugs break the same rules.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_that_lies_is_found() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let report = short(82, Duration::from_secs(1), &[PlantedBug::LyingCheck], place.root()).await?;
    for rule in ["ExecutedTwice", "AnsweredUnexecuted"] {
        ensure!(report.broken.iter().any(|broken| broken.starts_with(rule)), "no {rule} in {:#?}", report.broken);
    }
    ensure!(report.broken.iter().all(|broken| broken.contains("class: Transfer")), "{:#?}", report.broken);
    Ok(())
}
