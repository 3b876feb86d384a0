//! Measures the cost of large distances between regions. `make soak` runs it, and docs/reference/performance.md has the
//! figures.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hdrhistogram::Histogram;
use holdfast::base::clock::{Pacer, monotonic};
use holdfast::base::wan_simulator::WanProxy;
use holdfast_client::proto::v1::reserve_response::Outcome;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::client::Client;
use crate::clock;
use crate::cluster::{self, PARTITIONS};
use crate::harness::{self, Node, NodeCommand, TestFolder, report};
use crate::http;
use crate::key_calls::{self, ReserveCall};
use crate::netns::{Network, NodeAddresses};
use crate::payload;
use crate::regions::{REGIONS, until_granted_at};
use crate::soak::out;

/// The round trip between two regions.
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// Cycles, and replays, per second in open loop.
const RATE: u32 = 500;
/// How often a single region and one of several are measured in turn, because the machine's speed varies.
const ROUNDS: usize = 5;
/// Timeout for replicating the rest after a load has ended.
const DRAINED: Duration = Duration::from_secs(60);
/// The minimum of the limit on unreplicated mutations.
const FEW: u32 = 1_000;
/// Keys that are replayed in another region.
const KEYS: u32 = 2_000;

/// All processors, sorted so that those of one core are adjacent. Read before this process is restricted to some of
/// them.
static PROCESSORS: LazyLock<Vec<usize>> = LazyLock::new(|| {
    let mut all: Vec<usize> = (0..std::thread::available_parallelism().map_or(1, usize::from)).collect();
    all.sort_by_key(|processor| {
        let of = |what: &str| {
            let number = std::fs::read_to_string(format!("/sys/devices/system/cpu/cpu{processor}/topology/{what}"));
            number.ok().and_then(|number| number.trim().parse::<u32>().ok())
        };
        (of("physical_package_id"), of("core_id"))
    });
    all
});

/// Half of the machine's processors.
#[derive(Clone, Copy, Debug)]
enum ProcessorHalf {
    /// For the measured region, which would have its own machines in production.
    Measured,
    /// For everything else.
    Others,
}

impl ProcessorHalf {
    /// The list in the format of `taskset`.
    fn list(self) -> anyhow::Result<String> {
        let (measured, others) = PROCESSORS.split_at(PROCESSORS.len() / 2);
        ensure!(!measured.is_empty(), "the measured region needs a processor of its own: this machine has only one");
        let half = match self {
            Self::Measured => measured,
            Self::Others => others,
        };
        Ok(half.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
    }
}

/// Restricts a process with all of its threads to half of the processors.
fn pin_to(half: ProcessorHalf, process: u32) -> anyhow::Result<()> {
    let (list, process) = (half.list()?, process.to_string());
    let mut command = Command::new("taskset");
    let ended = command.args(["--all-tasks", "--cpu-list", "--pid", &list, &process]).output()?;
    ensure!(ended.status.success(), "{command:?}: {}", String::from_utf8_lossy(&ended.stderr));
    Ok(())
}

/// Three regions of one node each. The measured one is the first. As in production, it does not share processors or a
/// disk with the others: they keep their data in memory, and have a lower priority than the clients. All are killed
/// when this is dropped.
struct DistantRegions {
    regions: Vec<Node>,
    _between: Vec<WanProxy>,
    _disk: TestFolder,
    _memory: TempDir,
}

impl DistantRegions {
    async fn start() -> anyhow::Result<Self> {
        let (disk, memory) = (TestFolder::new()?, tempfile::tempdir_in("/dev/shm")?);
        let (mut between, mut spots, mut peers) = (Vec::new(), BTreeMap::new(), Vec::new());
        for node in (1..).take(REGIONS.len()) {
            let spot = Network::Loopback.add_node(node)?;
            let way = WanProxy::with_delay(spot.peer, ROUND_TRIP / 2)?;
            spots.insert(node, NodeAddresses { peer: way.address, ..spot });
            between.push(way);
            peers.push((node, spot));
        }
        let mut file = cluster::region_file(cluster::CLUSTER_ID, PARTITIONS, &spots)?;
        for (node, region) in (1..).zip(REGIONS) {
            file = file.replace(&format!("id = {node}\n"), &format!("id = {node}\nregion = \"{region}\"\n"));
        }
        let region_file = disk.root().join("regions.toml");
        // Each tenant has a home.
        std::fs::write(&region_file, file.replace("\"any\"", "\"registered\""))?;
        let mut regions = Vec::new();
        for (node, spot) in peers {
            let data = if node == 1 { disk.data().to_owned() } else { memory.path().join(node.to_string()) };
            let start = NodeCommand::member(&data, spot.api)
                .logs_in(disk.root())
                .flag("--node-id", node)
                .flag("--tenants", "registered");
            let start =
                if node == 1 { start } else { start.wrapped_by(["nice", "-n", "10"].map(str::to_owned).to_vec()) };
            let region = start.flag("--peer-listen", spot.peer).flag("--region-file", region_file.display()).spawn()?;
            regions.push(region);
        }
        let far = Self { regions, _between: between, _disk: disk, _memory: memory };
        let eu = far.regions.first().context("no region")?.address();
        for (tenant, home) in [("eu", "eu"), (key_calls::TENANT, "us")] {
            let words = format!("tenant create {tenant} --home {home} --reason soak");
            harness::until("a tenant is made", DRAINED, async || Ok(ctl(eu, &words).await.ok())).await?;
        }
        for (region, home) in far.regions.iter().zip(REGIONS) {
            until_granted_at(region.address(), PARTITIONS, home).await?;
            pin_to(if home == "eu" { ProcessorHalf::Measured } else { ProcessorHalf::Others }, region.pid())?;
        }
        Ok(far)
    }
}

async fn run(arguments: Vec<String>) -> anyhow::Result<String> {
    let mut command = Command::new("taskset");
    command
        .args(["--cpu-list", &ProcessorHalf::Others.list()?, crate::binary()])
        .args(&arguments)
        .env("HOLDFAST_ACTOR", "soak")
        .stdin(Stdio::null());
    let ended = tokio::task::spawn_blocking(move || command.output()).await??;
    let text = String::from_utf8_lossy(&ended.stdout).into_owned();
    ensure!(ended.status.success(), "{arguments:?}: {text}{}", String::from_utf8_lossy(&ended.stderr));
    Ok(text)
}

async fn ctl(address: SocketAddr, words: &str) -> anyhow::Result<String> {
    let line = format!("ctl --address http://{address} {words}");
    run(line.split(' ').map(str::to_owned).collect()).await
}

async fn bench(address: SocketAddr, tenant: &str, words: &str) -> anyhow::Result<Value> {
    let line = format!("bench --address http://{address} --output json --tenant {tenant} --replay-share 0 {words}");
    Ok(serde_json::from_str(&run(line.split(' ').map(str::to_owned).collect()).await?)?)
}

/// The measurements of `bench`: p50 and p99 of Reserve, then of Complete, in microseconds.
type Latencies = [u64; 4];

fn latencies(seen: &Value) -> anyhow::Result<Latencies> {
    let us = |place: &str| {
        let found = seen.pointer(&format!("/operations/{place}_us")).and_then(Value::as_u64);
        found.with_context(|| format!("no {place}"))
    };
    Ok([us("reserve/p50")?, us("reserve/p99")?, us("complete/p50")?, us("complete/p99")?])
}

/// The median of each value over all rounds.
fn middle<const MANY: usize>(rounds: &[[u64; MANY]]) -> [u64; MANY] {
    std::array::from_fn(|at| {
        let mut seen: Vec<u64> = rounds.iter().filter_map(|round| round.get(at).copied()).collect();
        seen.sort_unstable();
        seen.get(seen.len() / 2).copied().unwrap_or_default()
    })
}

fn line(what: &str, [reserve, reserve_p99, complete, complete_p99]: Latencies) -> String {
    format!("{what:<44} {reserve:>8} {reserve_p99:>8} {complete:>8} {complete_p99:>8}\n")
}

/// The largest value of a metric on a page, over all label values.
async fn most(address: SocketAddr, name: &str) -> anyhow::Result<f64> {
    let page = http::get(address, "/metrics").await?;
    let page = String::from_utf8_lossy(&page.body).into_owned();
    let values = page.lines().filter(|line| line.starts_with(name)).filter_map(|line| line.rsplit(' ').next());
    Ok(values.filter_map(|value| value.parse::<f64>().ok()).fold(0.0, f64::max))
}

/// Measures the replication lag during a load.
async fn lag_under(address: SocketAddr, tenant: &str, words: &str) -> anyhow::Result<(Value, f64, f64)> {
    let (tenant, words) = (tenant.to_owned(), words.to_owned());
    let mut load = JoinSet::new();
    load.spawn(async move { bench(address, &tenant, &words).await });
    let (mut changes, mut age) = (0.0_f64, 0.0_f64);
    loop {
        tokio::select! {
            Some(ended) = load.join_next() => return Ok((ended??, changes, age)),
            () = tokio::time::sleep(Duration::from_millis(100)) => {
                changes = changes.max(most(address, "holdfast_unshipped_changes{").await?);
                age = age.max(most(address, "holdfast_unshipped_age_seconds{").await?);
            }
        }
    }
}

/// Completes keys in one region, and waits until another one can replay them.
async fn completed(home: &Client, other: &Client) -> anyhow::Result<()> {
    let answer = payload::envelope(1, 256);
    for number in 0..KEYS {
        let key = format!("far-{number}");
        let grant = ReserveCall::new(&key, 1).granted(home).await?;
        key_calls::complete(home, &key, &grant, &answer).await?;
    }
    let last = ReserveCall::new(&format!("far-{}", KEYS - 1), 2);
    let replay = |outcome| matches!(outcome, Outcome::Replay(_)).then_some(());
    last.until(other, "known in the other region", replay).await
}

/// Replays the keys at an even rate. Returns the median and p99 in microseconds.
async fn replayed(other: &Client) -> anyhow::Result<[u64; 2]> {
    let (started, pacer, mut calls, mut took) = (monotonic(), Pacer::new()?, JoinSet::new(), Histogram::<u64>::new(3)?);
    for number in 0..5 * RATE {
        let due = started.plus(Duration::from_secs(number.into()) / RATE);
        pacer.until(due).await?;
        let (other, ask) = (other.clone(), ReserveCall::new(&format!("far-{}", number % KEYS), 3));
        calls.spawn(async move {
            ask.replayed(&other).await?;
            anyhow::Ok(monotonic().since(due))
        });
    }
    while let Some(answered) = calls.join_next().await {
        took.record(u64::try_from(answered??.as_micros())?)?;
    }
    Ok([0.5, 0.99].map(|part| took.value_at_quantile(part)))
}

#[tokio::test(flavor = "multi_thread")]
async fn soak_what_it_costs_to_be_far_apart() -> anyhow::Result<()> {
    let Some(out) = out() else { return Ok(()) };
    let mut figures = format!(
        "{:<44} {:>17} {:>17}\n{:<44} {:>8} {:>8} {:>8} {:>8}\n",
        "", "reserve", "complete", "us", "p50", "p99", "p50", "p99"
    );

    let place = TestFolder::new()?;
    pin_to(ProcessorHalf::Others, std::process::id())?;
    let alone = place.start().run().await?;
    pin_to(ProcessorHalf::Measured, alone.pid())?;
    let far = DistantRegions::start().await?;
    let [eu, us, _] = &far.regions[..] else { anyhow::bail!("{} regions", far.regions.len()) };
    let (eu, us) = (eu.address(), us.address());
    let loads = [
        ("one client".to_owned(), "--concurrency 1".to_owned()),
        (format!("{RATE} cycles/s"), format!("--rate {RATE} --concurrency 256")),
    ];
    for (what, load) in loads {
        let load = format!("{load} --warmup 1s --duration 5s");
        let (mut by_itself, mut at_home) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            by_itself.push(latencies(&bench(alone.address(), "bench", &load).await?)?);
            at_home.push(latencies(&bench(eu, "eu", &load).await?)?);
        }
        figures += &line(&format!("a single region, {what}"), middle(&by_itself));
        figures += &line(&format!("at home, {what}"), middle(&at_home));
    }
    alone.stop().await?;
    let (home, other) = (Client::grpc(us)?, Client::grpc(eu)?);
    completed(&home, &other).await?;
    let mut took = Vec::new();
    for _ in 0..ROUNDS {
        took.push(replayed(&other).await?);
    }
    let [p50, p99] = middle(&took);
    figures += &format!("{:<44} {p50:>8} {p99:>8}\n", format!("replays in another region, {RATE}/s"));

    let (full, changes, age) = lag_under(eu, "eu", "--session --concurrency 256 --duration 20s").await?;
    let rate = full.get("cycles_per_s").and_then(Value::as_f64).context("no rate")?;
    figures += &format!(
        "maximum load: {rate:.0} cycles/s, at most {changes:.0} changes of a home in a partition behind, {age:.1} s\n"
    );
    let half = format!("--session --concurrency 512 --duration 20s --rate {:.0}", (rate / 2.0).max(1.0));
    let (_, changes, age) = lag_under(eu, "eu", &half).await?;
    figures += &format!("at half of that: at most {changes:.0} changes behind, {age:.1} s\n");

    report(&figures);
    let started = clock::now();
    harness::until("the others have all of it", DRAINED, async || {
        Ok((most(eu, "holdfast_unshipped_changes{").await? == 0.0).then_some(()))
    })
    .await?;
    figures += &format!("and {:.1} s later they have all of it\n", (clock::now() - started).as_secs_f64());
    // When the limit is reached, new keys wait for replication, and completions do not.
    ctl(eu, &format!("region bounds --max-unshipped {FEW} --reason soak")).await?;
    let (full, changes, _) = lag_under(eu, "eu", "--session --concurrency 256 --duration 10s").await?;
    let rate = full.get("cycles_per_s").and_then(Value::as_f64).context("no rate")?;
    let errors = full.get("errors").and_then(Value::as_array).into_iter().flatten();
    let refused: u64 = errors.filter_map(|error| error.get("count")?.as_u64()).sum();
    figures += &format!(
        "with {FEW} changes at the most: {rate:.0} cycles/s, {refused} calls refused, at most {changes:.0} behind\n"
    );
    ensure!(refused > 0 && changes < 4.0 * f64::from(FEW), "the bound is not kept: {full}");
    ctl(eu, "region bounds --max-unshipped 100000 --reason soak").await?;
    ctl(eu, "home consistency eu global --reason soak").await?;
    // The leadership of the global groups moves here once the position of their callers is known.
    let one = bench(eu, "eu", "--concurrency 1 --warmup 20s --duration 10s").await?;
    figures += &line("global, one client", latencies(&one)?);
    let many = bench(eu, "eu", "--rate 100 --concurrency 256 --duration 10s").await?;
    figures += &line("global, 100 cycles/s", latencies(&many)?);
    let figures = format!("regions {} ms apart\n{figures}", ROUND_TRIP.as_millis());
    std::fs::write(out.join("far.txt"), &figures)?;
    report(&figures);
    Ok(())
}
