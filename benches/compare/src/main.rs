//! `make compare`: measures Holdfast beside Redis, PostgreSQL and etcd, and its gateway beside nginx, in one run.
//!
//! [`workload`] is the same for every store, [`stores`] has their settings and drivers, and [`check`] shows that the
//! drivers do the same work. All nodes share one machine with the clients, so figures for three nodes show the cost of
//! replication, not the speed of a real cluster. Not measured: takeover of expired leases, and removal of old keys.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "a benchmark runs in real time only")]

mod check;
mod cluster;
mod delay;
mod disk;
mod driver;
mod faults;
mod machine;
mod peak;
mod program;
mod proxies;
mod regions;
mod report;
mod stores;
mod workload;

use std::io::{self, Write as _};
use std::num::{NonZeroU16, NonZeroU32};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Parser as _, ValueEnum as _};
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::Cluster;
use crate::faults::FAULTS;
use crate::report::StoreResults;
use crate::stores::{Build, Kind, Store};
use crate::workload::{Load, Measurement};

/// Measures Holdfast beside Redis, PostgreSQL and etcd. Their data is in TMPDIR, which must be on the disk to measure
#[derive(clap::Parser)]
struct Flags {
    /// Stores to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Kind::value_variants().to_vec())]
    stores: Vec<Kind>,

    /// Numbers of concurrent clients
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<NonZeroU16>,

    /// Duration of each measurement. A warm-up of a fifth of it comes first. The phases of nine nodes have none, and
    /// last three times as long
    #[arg(long, default_value = "5")]
    seconds: NonZeroU16,

    /// Number of rounds. Each starts every store with no data, one after the other; medians are reported
    #[arg(long, default_value = "3")]
    rounds: NonZeroU16,

    /// Keys that holdfast-full has before it is measured. It is filled once, and its rounds follow each other
    #[arg(long, default_value = "10000000")]
    stored_keys: u64,

    /// Partitions of holdfast9. The other stores of Holdfast have 4, the default of a node
    #[arg(long, default_value = "4")]
    partitions: NonZeroU16,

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
    machine::raise_file_limit()?;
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
    for store in Store::find_all(&flags.stores, &flags.holdfast, flags.partitions).await? {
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
    let (stored_keys, repeats) = match store.kind {
        Kind::HoldfastFull | Kind::HoldfastFaults | Kind::EtcdFaults if round < flags.rounds.get() => return Ok(()),
        Kind::HoldfastFaults | Kind::EtcdFaults => {
            for fault in FAULTS {
                results.faults.push(faults::measure(store, fault).await.with_context(|| fault.to_string())?);
            }
            return Ok(());
        }
        Kind::HoldfastFull => (flags.stored_keys, round),
        _ => (0, 1),
    };
    let duration = Duration::from_secs(flags.seconds.get().into());
    let loads = flags.clients.repeat(repeats.into()).into_iter();
    let loads = loads.map(|clients| Load { clients: clients.get().into(), duration, rate: flags.rate });
    let mut cluster =
        Cluster::new(store.kind.node_count(), store.kind.has_regions().then_some(regions::ROUND_TRIP)).await?;
    results.sync_ms.push(machine::median_sync_ms(cluster.dir())?);
    store.start(&cluster).await?;
    if matches!(store.kind, Kind::Holdfast9 | Kind::Etcd9) {
        let driver = cluster.retry(async || store.connect(&cluster, 1).await).await?;
        // Under load an order may take a second, so a shorter phase would mostly measure its own start.
        let phases = peak::measure(&cluster, driver, duration * 3).await?;
        results.phases.push(phases);
        results.peak_mib.extend(cluster.pids().first().copied().and_then(machine::peak_mib));
        return Ok(());
    }
    let mut record = |clients, measured: Measurement| {
        let error = measured.first_error.as_ref().map_or(String::new(), |error| format!("; first error: {error}"));
        let speed = measured.cycles_per_second;
        results.by_clients.entry(clients).or_default().push(measured);
        writeln!(io::stderr(), "round {round}: {} × {clients}: {speed:.0} cycles/s{error}", store.name)
    };
    if store.kind.is_proxy() {
        // wrk has no open loop.
        for load in loads.filter(|load| load.rate.is_none()) {
            record(load.clients, proxies::measure(&cluster, load, store.kind == Kind::Gateway).await?)?;
        }
        return Ok(());
    }
    let driver = cluster.retry(async || store.connect(&cluster, check::RIVALS).await).await?;
    cluster.retry(async || workload::probe(&*driver).await).await?;
    check::check(driver).await.context("the driver check")?;
    let empty = machine::disk_usage(&cluster.first_node().data_dir, store.kind.log_folder())?;
    machine::sync_disk(cluster.dir())?;

    let mut keys = fill(store, &cluster, stored_keys).await?;
    for load in loads {
        let driver = cluster.retry(async || store.connect(&cluster, load.clients).await).await?;
        let measured = workload::measure(driver, load, &cluster.pids()).await?;
        cluster.check_alive()?;
        keys += measured.keys;
        record(load.clients, measured)?;
    }
    results.peak_mib.extend(cluster.pids().first().copied().and_then(machine::peak_mib));
    if store.kind.has_regions() {
        results.key_kinds.extend(store.measure_key_kinds(&cluster).await?);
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

/// Completes at least `wanted` keys, and returns their number.
async fn fill(store: &Store, cluster: &Cluster, wanted: u64) -> Result<u64> {
    let (load, mut keys) = (Load { clients: 1_024, duration: Duration::from_secs(20), rate: None }, 0);
    while keys < wanted {
        let measured = workload::measure(store.connect(cluster, load.clients).await?, load, &cluster.pids()).await?;
        ensure!(measured.keys > 0, "the store takes no more keys: {}", measured.first_error.unwrap_or_default());
        keys += measured.keys;
        let Measurement { cycles_per_second, errors, .. } = measured;
        writeln!(io::stderr(), "{}: {keys} keys, {cycles_per_second:.0} cycles/s, {errors} errors", store.name)?;
    }
    Ok(keys)
}

fn parse_build(text: &str) -> Result<Build> {
    let (label, path) = text.split_once('=').map_or((None, text), |(label, path)| (Some(label.to_owned()), path));
    ensure!(!path.is_empty(), "the path is empty");
    Ok(Build { label, path: PathBuf::from(path) })
}
