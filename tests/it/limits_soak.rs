//! Long runs on retention, lists, and the isolation between tenants. `make soak` runs them, and
//! docs/reference/performance.md has the figures.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::queries_client::QueriesClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::client::{self, Client};
use crate::clock;
use crate::harness::{self, TestFolder, report};
use crate::key_calls::ReserveCall;
use crate::policies::{apply, create, outcome, tenant};
use crate::soak::{disk_bytes, out};

/// The number of records in the test of sweeps. `SWEEP_RECORDS` reduces it, to try the test itself.
const RECORDS: u32 = 3_000_000;
/// The retention in seconds: longer than it takes to write the records and to measure once before they expire.
/// `SWEEP_RETENTION_S` sets it for fewer records.
const RETENTION_S: u32 = 420;
/// Cycles per second of the measured traffic, in open loop.
const LIVE_RATE: u32 = 500;
/// Duration of a measurement.
const LOOK: Duration = Duration::from_secs(20);
/// How long `holdfast bench` runs before it measures.
const WARM_UP: Duration = Duration::from_secs(2);
/// The number of clients that overload the node, the pause between their requests, and the duration: a measurement with
/// some time before and after.
const STORMING: u32 = 64;
const PACE: Duration = Duration::from_millis(16);
const STORM: Duration = Duration::from_secs(28);

/// A `holdfast bench` that runs concurrently with the test.
struct Bench(tokio::task::JoinHandle<anyhow::Result<Value>>);

impl Bench {
    fn start(address: SocketAddr, arguments: &[&str]) -> Self {
        let mut command = Command::new(crate::binary());
        command.args(["bench", "--address", &format!("http://{address}"), "--output", "json"]).args(arguments);
        Self(tokio::task::spawn_blocking(move || {
            let ended = command.stdin(Stdio::null()).output()?;
            let text = String::from_utf8_lossy(&ended.stdout).into_owned();
            serde_json::from_str(&text).with_context(|| format!("{text}{}", String::from_utf8_lossy(&ended.stderr)))
        }))
    }

    async fn end(self) -> anyhow::Result<Value> {
        self.0.await?
    }
}

/// Measured traffic of a tenant in open loop.
fn live(address: SocketAddr, tenant: &str) -> Bench {
    let (rate, look) = (LIVE_RATE.to_string(), format!("{}s", LOOK.as_secs()));
    Bench::start(address, &["--tenant", tenant, "--rate", &rate, "--duration", &look, "--body-bytes", "256"])
}

/// Formats a measurement in one line.
fn line(what: &str, seen: &Value) -> anyhow::Result<String> {
    let of = |operation: &str| -> anyhow::Result<String> {
        let figures = seen.pointer(&format!("/operations/{operation}")).context("no such operation")?;
        let us = |name: &str| figures.get(name).and_then(Value::as_u64).context("no such figure");
        Ok(format!("{operation} p50 {} us, p99 {} us, p99.9 {} us", us("p50_us")?, us("p99_us")?, us("p99_9_us")?))
    };
    Ok(format!("{what:<28} {}; {}", of("reserve")?, of("complete")?))
}

fn p99(seen: &Value) -> anyhow::Result<u64> {
    seen.pointer("/operations/reserve/p99_us").and_then(Value::as_u64).context("no p99 of Reserve")
}

/// Millions of records that expire at once are removed while a tenant continues to work, and their disk space is freed.
#[tokio::test(flavor = "multi_thread")]
async fn soak_millions_go_while_a_tenant_works_on() -> anyhow::Result<()> {
    let Some(out) = out() else { return Ok(()) };
    let records = harness::number("SWEEP_RECORDS", RECORDS)?;
    let retention = Duration::from_secs(u64::from(harness::number("SWEEP_RETENTION_S", RETENTION_S)?));
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let policy = format!(
        "[policy.short]\nendpoints = [\"POST /bench\"]\nseverity = \"low\"\nretention = \"{}s\"\n",
        retention.as_secs()
    );
    apply(node.address(), 0, &policy).await?;
    create(node.address(), "old", api::TenantLimits::default()).await?;
    let began = clock::now();
    let count = records.to_string();
    let load = ["--tenant", "old", "--session", "--concurrency", "256", "--body-bytes", "256", "--replay-share", "0"];
    let loading = Bench::start(node.address(), &[load.as_slice(), &["--warmup", "0s", "--cycles", &count]].concat());
    loading.end().await?;
    let loaded = clock::now();
    let before = live(node.address(), "live").end().await?;
    let full = disk_bytes(&place)?;
    let old = tenant(node.address(), "old").await?;
    ensure!(old.keys >= u64::from(records), "{} of {records} are stored", old.keys);
    ensure!(clock::now() - began < retention, "loading took longer than records are kept: make it fewer");
    // Nothing is removed while the node is down: all records are due when it starts.
    node.stop().await?;
    let due = loaded + retention + Duration::from_secs(5);
    tokio::time::sleep(due.saturating_sub(clock::now())).await;
    let node = place.start().run().await?;
    let back = clock::now();
    let mut looks = Vec::new();
    let swept = loop {
        looks.push(live(node.address(), "live").end().await?);
        if tenant(node.address(), "old").await?.keys == 0 {
            break clock::now() - back;
        }
        ensure!(looks.len() < 60, "they are still there after {} looks", looks.len());
    };
    let after = live(node.address(), "live").end().await?;
    let mut disk = disk_bytes(&place)?;
    let waited = clock::now();
    while disk > full / 2 && clock::now() - waited < Duration::from_secs(180) {
        tokio::time::sleep(Duration::from_secs(5)).await;
        disk = disk_bytes(&place)?;
    }
    node.stop().await?;
    let worst = looks.iter().map(p99).collect::<anyhow::Result<Vec<_>>>()?.into_iter().max().unwrap_or_default();
    let mut figures = vec![
        format!(
            "{records} records of 256-byte bodies, all due at once; {LIVE_RATE} cycles/s of another tenant, open loop"
        ),
        line("before", &before)?,
    ];
    for look in &looks {
        figures.push(line("while they go", look)?);
    }
    figures.push(line("after", &after)?);
    figures.push(format!(
        "gone within {} s of the start; data directory {full} bytes before, {disk} after",
        swept.as_secs()
    ));
    let figures = figures.join("\n");
    std::fs::write(out.join("sweep.txt"), &figures)?;
    report(&figures);
    ensure!(disk < full / 2, "disk space was not freed:\n{figures}");
    // Right after so many writes the disk is busy, so the lower of the two measurements is the reference.
    let most = (p99(&before)?.min(p99(&after)?) * 10).max(50_000);
    ensure!(worst <= most, "a p99 of {worst} us while they went, over {most}:\n{figures}");
    Ok(())
}

/// Lists all keys of a tenant again and again, and watches the outcomes of another one, until `end`. Returns how many
/// keys and events it has received.
async fn list_and_watch(
    address: SocketAddr,
    listed: &str,
    watched: &str,
    end: Duration,
) -> anyhow::Result<(usize, usize)> {
    let queries = QueriesClient::new(client::channel(address)?);
    let list = async {
        let (mut queries, mut after, mut keys) = (queries.clone(), String::new(), 0);
        while clock::now() < end {
            let request =
                api::ListKeysRequest { tenant: listed.into(), after, limit: Some(1_000), ..Default::default() };
            let page = queries.list_keys(request).await?.into_inner();
            (after, keys) = (page.next, keys + page.keys.len());
        }
        anyhow::Ok(keys)
    };
    let watch = async {
        let (mut queries, mut after, mut events) = (queries.clone(), String::new(), 0);
        while clock::now() < end {
            let request = api::WatchKeysRequest { tenant: watched.into(), after, wait_ms: Some(500) };
            let answer = queries.watch_keys(request).await?.into_inner();
            (after, events) = (answer.position, events + answer.events.len());
        }
        anyhow::Ok(events)
    };
    tokio::try_join!(list, watch)
}

/// A million keys are listed, and the outcomes of a working tenant are watched. Rounds with and without that alternate,
/// because the p99 of one machine varies by more than the effect.
#[tokio::test(flavor = "multi_thread")]
async fn soak_lists_and_watches_leave_the_latency_of_others() -> anyhow::Result<()> {
    let Some(out) = out() else { return Ok(()) };
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let load =
        "--tenant old --session --concurrency 256 --body-bytes 256 --replay-share 0 --warmup 0s --cycles 1000000";
    Bench::start(node.address(), &load.split(' ').collect::<Vec<_>>()).end().await?;
    // Compactions of the loaded keys end during this measurement.
    live(node.address(), "live").end().await?;
    let (mut figures, mut quiet, mut busy, mut listed) = (String::new(), Vec::new(), Vec::new(), 0);
    for _ in 0..5 {
        let alone = live(node.address(), "live").end().await?;
        let beside = live(node.address(), "live");
        let (keys, events) = list_and_watch(node.address(), "old", "live", clock::now() + LOOK + WARM_UP).await?;
        let beside = beside.end().await?;
        ensure!(events >= (LIVE_RATE * 20) as usize, "only {events} events");
        figures +=
            &format!("{}\n{}\n", line("alone", &alone)?, line(&format!("{keys} keys, {events} events"), &beside)?);
        quiet.push(p99(&alone)?);
        busy.push(p99(&beside)?);
        listed += keys;
    }
    let [quiet, busy] = [quiet, busy].map(|mut rounds| *rounds.select_nth_unstable(2).1);
    figures += &format!("median p99 of Reserve: {quiet} us alone, {busy} us beside lists and watches\n");
    std::fs::write(out.join("lists.txt"), &figures)?;
    report(&figures);
    ensure!(listed >= 1_000_000 && busy <= quiet * 2, "{figures}");
    node.stop().await
}

/// How the overloading clients time their requests.
#[derive(Clone, Copy)]
enum Storming {
    /// Each at its own time, as independent clients do.
    Spread,
    /// All at the same moment.
    AtOnce,
}

/// Requests 4,000 new keys per second from many tasks. Returns how many were granted, and how many a limit refused.
async fn storm(address: SocketAddr, tenant: &'static str, storming: Storming) -> anyhow::Result<(u64, u64)> {
    let client = Arc::new(Client::grpc(address)?);
    let end = clock::now() + STORM;
    let mut tasks = JoinSet::new();
    for task in 0..STORMING {
        let client = Arc::clone(&client);
        let later = match storming {
            Storming::Spread => PACE * task / STORMING,
            Storming::AtOnce => Duration::ZERO,
        };
        tasks.spawn(async move {
            let mut seen = (0_u64, 0_u64);
            tokio::time::sleep(later).await;
            let mut pace = tokio::time::interval(PACE);
            pace.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for number in 0_u64.. {
                pace.tick().await;
                if clock::now() >= end {
                    break;
                }
                let key = format!("storm-{task}-{number}");
                let request = api::ReserveRequest { tenant: tenant.to_owned(), ..ReserveCall::new(&key, 1).message() };
                match outcome(&client, request).await? {
                    Outcome::Granted(_) => seen.0 += 1,
                    Outcome::Limited(_) => seen.1 += 1,
                    other => anyhow::bail!("{key}: {other:?}"),
                }
            }
            anyhow::Ok(seen)
        });
    }
    let mut sum = (0, 0);
    while let Some(ended) = tasks.join_next().await {
        let (granted, refused) = ended??;
        sum = (sum.0 + granted, sum.1 + refused);
    }
    Ok(sum)
}

/// Measures the live traffic of a node while a node is being overloaded. Returns the measurement, and the result of the
/// overload.
async fn beside(
    live_at: SocketAddr,
    storm_at: SocketAddr,
    tenant: &'static str,
    storming: Storming,
) -> anyhow::Result<(Value, (u64, u64))> {
    let mut task = JoinSet::new();
    task.spawn(storm(storm_at, tenant, storming));
    tokio::time::sleep(Duration::from_secs(3)).await;
    let seen = live(live_at, "live").end().await?;
    Ok((seen, task.join_next().await.context("no storm")???))
}

/// One tenant requests keys far beyond its rate limit, while another one works as usual.
#[tokio::test(flavor = "multi_thread")]
async fn soak_a_storm_of_one_tenant_beside_another() -> anyhow::Result<()> {
    const RATE: u64 = 200;
    let Some(out) = out() else { return Ok(()) };
    // The second node shows the machine's part: an overload there affects the live traffic only through shared
    // hardware.
    let (place, other_place) = (TestFolder::new()?, TestFolder::new()?);
    let (node, other) = (place.start().run().await?, other_place.start().run().await?);
    let limits = api::TenantLimits { keys_per_second: Some(RATE), ..api::TenantLimits::default() };
    for address in [node.address(), other.address()] {
        create(address, "spread", limits).await?;
        create(address, "at-once", limits).await?;
    }
    let (here, there) = (node.address(), other.address());
    let mut figures = vec![format!(
        "{LIVE_RATE} cycles/s of one tenant, open loop, beside {STORMING} clients of another that add 4,000 keys/s"
    )];
    let alone = live(here, "live").end().await?;
    figures.push(line("without the storm", &alone)?);
    let mut limited = Vec::new();
    for (storming, tenant, unlimited, name) in [
        (Storming::Spread, "spread", "free-spread", "each in its time"),
        (Storming::AtOnce, "at-once", "free-at-once", "all at once"),
    ] {
        let (seen, came) = beside(here, here, tenant, storming).await?;
        figures.push(line(&format!("{name}, limited"), &seen)?);
        limited.push((p99(&seen)?, came, tenant));
        let (seen, free) = beside(here, here, unlimited, storming).await?;
        figures.push(line(&format!("{name}, no limit"), &seen)?);
        ensure!(free.1 == 0, "{free:?}");
        let (seen, _) = beside(here, there, tenant, storming).await?;
        figures.push(line(&format!("{name}, other tenant"), &seen)?);
    }
    figures.push(line("after", &live(here, "live").end().await?)?);
    for (_, (granted, refused), tenant) in &limited {
        figures.push(format!("{tenant}, limited to {RATE} keys/s: {granted} granted, {refused} refused in {STORM:?}"));
    }
    let figures = figures.join("\n");
    std::fs::write(out.join("storm.txt"), &figures)?;
    report(&figures);
    for (_, (granted, refused), name) in &limited {
        let kept = tenant(here, name).await?.keys;
        // The rate for the whole duration, plus one burst.
        let most = RATE * (STORM.as_secs() + 2) + RATE;
        ensure!(*refused > 0, "nothing was refused:\n{figures}");
        ensure!(*granted == kept && kept <= most, "{kept} keys were granted, over {most}:\n{figures}");
    }
    node.stop().await?;
    other.stop().await?;
    let spread = limited.first().context("no storm")?.0;
    let bound = (p99(&alone)? * 3).max(5_000);
    ensure!(spread <= bound, "a p99 of {spread} us beside a limited storm, over {bound}:\n{figures}");
    Ok(())
}
