//! `holdfast demo`: runs three regions on this machine with a payments service, and kills one region under load.
//!
//! Reading order: `regions` (processes, with simulated latency between them), `shop` (services, customers, and the mock
//! bank that books their charges).

mod regions;
mod shop;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use tokio::task::JoinSet;

use self::regions::{NAMES, SHOP, wait_for};
use self::shop::{CheckResult, Shop};
use crate::base::clock::{self, Monotonic};
use crate::base::time::Span;
use crate::cli::dev::TemporaryDir;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::node_process::Signals;
use crate::cli::output;

/// Time under load before the region is killed, after the failover, and after the region has returned.
const BEFORE_FAILURE: Duration = Duration::from_secs(8);
const AFTER_FAILOVER: Duration = Duration::from_secs(6);
const AFTER_RECOVERY: Duration = Duration::from_secs(4);
/// Timeout of the failover, and of the recovery of the killed region with its unreplicated tail.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(40);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of the last customers.
const PAYMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The home of the region that is killed, by its index in `NAMES`.
const KILLED_REGION: usize = 0;
/// The other regions.
const SURVIVORS: [usize; 2] = [1, 2];

/// Flags of `holdfast demo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Starts three regions of one node each on this machine, on free ports and with their data in a temporary directory. \
Customers place orders in all regions. One region is killed under load, another one takes over, and the killed one \
restarts. Three in four keys are random UUIDs. The others name their region, to measure the time until that takeover. \
Takes about a minute. Exits with 1 if an order was not charged exactly once, or a retry got a different response.")]
pub(crate) struct Demo {
    /// Duration of a round trip between two regions
    #[arg(long, value_name = "DURATION", default_value = "80ms")]
    delay: Span,

    /// Only start the regions and print their addresses, for your own experiments, until Ctrl-C
    #[arg(long)]
    serve: bool,

    /// New orders per second, in all regions together
    #[arg(long, value_name = "NUMBER", default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rate: u32,
}

/// Prints messages with the time since the start.
struct ProgressLog(Monotonic);

impl ProgressLog {
    fn print(&self, message: &str) -> anyhow::Result<()> {
        let since = clock::monotonic().since(self.0);
        Ok(output::emit(&format!("{:>5.1} s  {message}\n", since.as_secs_f64()))?)
    }
}

/// Runs the demo.
pub(crate) fn run(demo: Demo) -> Result<Exit, CommandError> {
    let dir = TemporaryDir::create()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("cannot start")?;
    runtime.block_on(async {
        let mut signals = Signals::new()?;
        let stopped = if demo.serve { Exit::Ok } else { Exit::Interrupted };
        tokio::select! {
            ended = run_demo(&demo, &dir) => ended.map_err(CommandError::from),
            _ = signals.next() => Ok(stopped),
        }
    })
}

async fn run_demo(demo: &Demo, dir: &TemporaryDir) -> anyhow::Result<Exit> {
    let teller = ProgressLog(clock::monotonic());
    let round_trip = Duration::from_millis(demo.delay.ms());
    teller.print(&format!("starting regions {}, with a round trip of {round_trip:?}", NAMES.join(", ")))?;
    let mut sites = regions::start(dir.path(), round_trip).await?;
    if demo.serve {
        let places: Vec<String> = sites.iter().map(|site| format!("  {} on {}\n", site.name, site.api)).collect();
        output::emit(&format!(
            "Three regions serve gRPC and HTTP/JSON:\n{}The keys of tenant {SHOP} survive the loss of any region. \
             Each region also has a tenant of the same name, whose keys have their home there. Create others with \
             `holdfast ctl tenant create`.\nPress Ctrl-C to stop.\n",
            places.concat()
        ))?;
        std::future::pending::<()>().await;
    }
    let shop = Shop::open(&sites).await?;
    let [killed, other, _] = &mut sites;
    let name = killed.name;
    teller.print(&format!("each region acts for its own home; customers place {} orders per second", demo.rate))?;

    let (mut customers, mut reporting) = (JoinSet::new(), JoinSet::new());
    customers.spawn(place_orders(Arc::clone(&shop), demo.rate).boxed());
    reporting.spawn(progress(Arc::clone(&shop), teller.0).boxed());
    tokio::time::sleep(BEFORE_FAILURE).await;

    let homes = killed.homes().await.unwrap_or_default();
    let unshipped: u64 = homes.iter().filter(|one| one.home == name).map(|one| one.unshipped).sum();
    killed.kill()?;
    shop.set_region_up(KILLED_REGION, false);
    let gone = clock::monotonic();
    teller.print(&format!("region {name} is KILLED, with its services; {unshipped} changes were not replicated"))?;
    let taken = async || Ok(shop.has_paid_since(KILLED_REGION, gone).then_some(()));
    wait_for("another region takes over", FAILOVER_TIMEOUT, taken).await?;
    let took = clock::monotonic().since(gone);
    let homes = other.homes().await?;
    let acting = homes.iter().find(|one| one.home == name).map(|one| &one.acting).context("no such home")?;
    teller.print(&format!("region {acting} now acts for home {name}, {:.1} s after the loss", took.as_secs_f64()))?;
    tokio::time::sleep(AFTER_FAILOVER).await;

    let held = shop.in_doubt();
    teller
        .print(&format!("{held} orders are in doubt: region {name} may have charged them, so no other region does"))?;
    let outage = gone..clock::monotonic();
    killed.start()?;
    teller.print(&format!("region {name} restarts with its data"))?;
    let there = async || Ok(killed.homes().await.ok());
    wait_for("the region answers", RECOVERY_TIMEOUT, there).await?;
    shop.set_region_up(KILLED_REGION, true);
    let settled = async || {
        let Ok(homes) = killed.homes().await else { return Ok(None) };
        let known = !homes.is_empty() && homes.iter().all(|home| home.ended.is_empty());
        Ok((known && shop.in_doubt() == 0).then_some(()))
    };
    wait_for("the region has replicated its changes", RECOVERY_TIMEOUT, settled).await?;
    teller.print("it has replicated the missing changes: no order is in doubt any more")?;
    tokio::time::sleep(AFTER_RECOVERY).await;

    customers.abort_all();
    while customers.join_next().await.is_some() {}
    teller.print("no more orders; the last customers get their receipts")?;
    let all = async || Ok((shop.paid() as u64 == shop.counts.begun.load(Ordering::Relaxed)).then_some(()));
    // Orders without a receipt are counted below.
    let _unpaid = wait_for("all are paid", PAYMENT_TIMEOUT, all).await;
    reporting.abort_all();
    teller.print("requesting every receipt again, in every region")?;
    let checked = shop.check().await?;
    output::emit(&summary(&shop, &checked, name, took, &outage))?;
    let is_good = CheckResult { replays: checked.replays, ..CheckResult::default() } == checked;
    Ok(if is_good { Exit::Ok } else { Exit::Failed })
}

/// Places orders at an even rate, each by its own customer, in each region in turn.
async fn place_orders(shop: Arc<Shop>, rate: u32) {
    let begun = clock::monotonic();
    for order in 0..u64::MAX {
        let due = begun.plus(Duration::from_secs(order) / rate);
        tokio::time::sleep(due.since(clock::monotonic())).await;
        let home = usize::try_from(order).unwrap_or_default() % NAMES.len();
        shop.add_customer(order, home);
    }
}

async fn progress(shop: Arc<Shop>, begun: Monotonic) {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let paid = shop.paid() as u64;
        let waiting = shop.counts.begun.load(Ordering::Relaxed).saturating_sub(paid);
        let line = format!("{paid:>6} paid, {waiting} waiting, {} in doubt", shop.in_doubt());
        if ProgressLog(begun).print(&line).is_err() {
            return;
        }
    }
}

fn summary(shop: &Shop, checked: &CheckResult, name: &str, took: Duration, outage: &Range<Monotonic>) -> String {
    let counts = &shop.counts;
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let (paid, begun) = (shop.paid(), read(&counts.begun));
    let once = match checked.twice + checked.never + checked.unpaid {
        0 => "each charged exactly once".to_owned(),
        _ => format!("{} CHARGED TWICE, {} never, {} without a receipt", checked.twice, checked.never, checked.unpaid),
    };
    let same = match checked.differ {
        0 => "the first response each time, byte for byte".to_owned(),
        some => format!("{some} DIFFERENT RESPONSES"),
    };
    let before = shop.uuid_waits(&SURVIVORS, &(Monotonic::at(Duration::ZERO)..outage.start));
    let median_ms = before.get(before.len() / 2).map_or(0, Duration::as_millis);
    let waits = shop.uuid_waits(&SURVIVORS, outage);
    let prompt = waits.partition_point(|wait| *wait <= Duration::from_secs(1));
    let rows = [
        ("orders", format!("{begun} placed, {paid} paid: {once}")),
        (
            "retries",
            format!(
                "{} requests timed out; {} retries got the first response",
                read(&counts.timed_out),
                read(&counts.replayed)
            ),
        ),
        ("final check", format!("{} retries in all regions: {same}", checked.replays)),
        ("time to grant", format!("median {median_ms} ms for a new UUID")),
        ("outage", format!("{prompt} of {} new UUIDs in the other regions granted within a second", waits.len())),
        ("failover", format!("another region took over from {name} within {:.1} s", took.as_secs_f64())),
        ("in doubt", format!("{} orders, refused until region {name} returned", read(&counts.once_in_doubt))),
        ("flagged grants", format!("{}; the service checked the bank's records first", read(&counts.flagged))),
        ("fenced charges", format!("{} refused by the bank for an old fencing token", read(&counts.fenced))),
    ];
    let lines: String = rows.into_iter().map(|(what, value)| format!("{what:<14}  {value}\n")).collect();
    format!("\n{lines}")
}
