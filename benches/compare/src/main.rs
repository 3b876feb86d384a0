//! `make compare`: measures Holdfast beside Redis, PostgreSQL and etcd in one run, and prints Markdown tables.
//!
//! [`workload`] is the same for every store, [`stores`] has their settings and drivers, and [`check`] shows that the
//! drivers do the same work. All nodes share one machine with the clients, so figures for three nodes show the cost of
//! replication, not the speed of a real cluster. Not measured: takeover of expired leases, and removal of old keys.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "a benchmark runs in real time only")]

mod check;
mod cluster;
mod delay;
mod driver;
mod machine;
mod program;
mod regions;
mod report;
mod stores;
mod workload;

use std::io::{self, Write as _};
use std::num::{NonZeroU16, NonZeroU32};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser as _;
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::Cluster;
use crate::report::StoreResults;
use crate::stores::{Build, Kind, Store};
use crate::workload::Load;

/// Measures Holdfast beside Redis, PostgreSQL and etcd. Their data is in TMPDIR, which must be on the disk to measure
#[derive(clap::Parser)]
struct Flags {
    /// Stores to measure
    #[arg(long, value_delimiter = ',')]
    #[arg(
        default_value = "holdfast,holdfast-secure,redis,postgres,etcd,holdfast3,redis3,etcd3,holdfast-regions,etcd-regions"
    )]
    stores: Vec<Kind>,

    /// Numbers of concurrent clients
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<NonZeroU16>,

    /// Duration of each measurement. A warm-up of a fifth of it comes first
    #[arg(long, default_value = "5")]
    seconds: NonZeroU16,

    /// Number of rounds. Each starts every store with no data, one after the other; medians are reported
    #[arg(long, default_value = "3")]
    rounds: NonZeroU16,

    /// The holdfast program. Repeat it with labels to compare builds
    #[arg(long, value_name = "[LABEL=]PATH", default_value = "holdfast", value_parser = parse_build)]
    holdfast: Vec<Build>,

    /// Start this many cycles a second (an open loop). Latency counts from the scheduled start, and includes the wait
    /// for a free client
    #[arg(long)]
    rate: Option<NonZeroU32>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let flags = Flags::parse();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    // Dropping the comparison ends its servers and removes their data.
    tokio::select! {
        result = compare(&flags) => return result,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    bail!("interrupted")
}

async fn compare(flags: &Flags) -> Result<()> {
    let mut all = Vec::new();
    for store in Store::find_all(&flags.stores, &flags.holdfast).await? {
        all.push(StoreResults::new(store));
    }
    let mut failures = 0;
    for round in 1..=flags.rounds.get() {
        for results in &mut all {
            // One store's failure does not discard the measurements of the others.
            if let Err(error) = run_round(flags, round, results).await {
                writeln!(io::stderr(), "round {round}: {} failed: {error:#}", results.store.name)?;
                failures += 1;
            }
        }
    }
    let pace = flags.rate.map_or("Closed loop".to_owned(), |rate| format!("Open loop at {rate} cycles/s"));
    let method = format!("{pace}; medians of {} × {} s", flags.rounds, flags.seconds);
    writeln!(io::stdout(), "{}. {method}.\n\n{}", machine::describe()?, report::render(&all))?;
    ensure!(failures == 0, "{failures} rounds failed, and are missing from the medians: see above");
    Ok(())
}

async fn run_round(flags: &Flags, round: u16, results: &mut StoreResults) -> Result<()> {
    let store = &results.store;
    let mut cluster =
        Cluster::new(store.kind.node_count(), store.kind.has_regions().then_some(regions::ROUND_TRIP)).await?;
    results.sync_ms.push(machine::median_sync_ms(cluster.dir())?);
    store.start(&cluster).await?;
    let driver = cluster.retry(async || store.connect(&cluster, check::RIVALS).await).await?;
    cluster.retry(async || workload::probe(&*driver).await).await?;
    check::check(driver).await.context("the driver check")?;
    let empty = machine::disk_usage(&cluster.first_node().data_dir, store.kind.log_folder())?;
    machine::sync_disk(cluster.dir())?;

    let mut keys = 0;
    for clients in flags.clients.iter().map(|clients| usize::from(clients.get())) {
        let load = Load { clients, duration: Duration::from_secs(flags.seconds.get().into()), rate: flags.rate };
        let driver = cluster.retry(async || store.connect(&cluster, clients).await).await?;
        let measured = workload::measure(driver, load, &cluster.pids()).await?;
        cluster.check_alive()?;
        let error = measured.first_error.as_ref().map_or(String::new(), |error| format!("; first error: {error}"));
        let speed = measured.cycles_per_second;
        writeln!(io::stderr(), "round {round}: {} × {clients}: {speed:.0} cycles/s{error}", store.name)?;
        keys += measured.keys;
        results.by_clients.entry(clients).or_default().push(measured);
    }
    if store.kind.has_regions() {
        results.regions.push(regions::measure(&cluster, &store.connect_in_regions(&cluster).await?).await?);
        return Ok(());
    }
    // A clean stop takes seconds, and the size of a key hardly varies.
    if round == flags.rounds.get() {
        cluster.stop_first_node().await?;
        let full = machine::disk_usage(&cluster.first_node().data_dir, store.kind.log_folder())?;
        results.bytes_per_key = full.data_bytes.saturating_sub(empty.data_bytes).checked_div(keys);
        results.log_bytes = Some(full.log_bytes);
    }
    Ok(())
}

fn parse_build(text: &str) -> Result<Build> {
    let (label, path) = text.split_once('=').map_or((None, text), |(label, path)| (Some(label.to_owned()), path));
    ensure!(!path.is_empty(), "the path is empty");
    Ok(Build { label, path: PathBuf::from(path) })
}
