//! Measures a cluster through a peak day: idle, under a light load, at its best, overloaded, and afterwards.
//!
//! An order is a Reserve and a Complete of a new key. The Reserve is sent once. The Complete is repeated, because the
//! effect has run by then.

use std::fmt;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cluster::Cluster;
use crate::driver::{Driver, Overloaded, Request, Reservation};
use crate::machine::CpuSeconds;
use crate::workload;

/// The last phase shows whether the cluster has recovered.
pub(crate) const PHASES: [Phase; 7] = [
    Phase::Idle,
    Phase::Light,
    Phase::Clients(256),
    Phase::Clients(512),
    Phase::Clients(1_024),
    Phase::Overload,
    Phase::Light,
];
const LIGHT_ORDERS_PER_SECOND: f64 = 50.0;
/// A new cluster balances its leaders and homes within this time. A run with short phases waits less.
const SETTLING: Duration = Duration::from_secs(25);
/// How long a caller waits for a grant, and for the confirmation of its response.
pub(crate) const RESERVE_LIMIT: Duration = Duration::from_secs(2);
const COMPLETE_LIMIT: Duration = Duration::from_secs(10);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(250);
/// Each order in flight has a connection. Further ones count as failed.
const MAX_IN_FLIGHT: usize = 8_192;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Phase {
    Idle,
    Light,
    /// Each client starts an order when its last one has ended.
    Clients(usize),
    /// Orders start at twice the rate that the best earlier phase has served.
    Overload,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Idle => f.write_str("idle"),
            Self::Light => write!(f, "{LIGHT_ORDERS_PER_SECOND} orders/s"),
            Self::Clients(clients) => write!(f, "{clients} clients"),
            Self::Overload => f.write_str("twice its best"),
        }
    }
}

/// A figure is `None` if the phase has no order that it describes.
pub(crate) struct PhaseFigures {
    /// Orders that were served before the phase ended.
    pub(crate) orders_per_second: f64,
    /// In an overload, `orders_per_second` divided by that of the best earlier phase.
    pub(crate) share_of_best: Option<f64>,
    /// Of all orders that were offered.
    pub(crate) served_percent: Option<f64>,
    /// Of the orders that were not served, those that were refused as `overloaded`.
    pub(crate) refused_percent: Option<f64>,
    pub(crate) uncompleted: usize,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) server_cores: f64,
    pub(crate) server_ms_per_order: Option<f64>,
}

/// Runs all [`PHASES`], each for `duration`. The overload lasts twice as long, so that queues fill.
pub(crate) async fn measure(
    cluster: &Cluster,
    driver: Arc<dyn Driver>,
    duration: Duration,
) -> Result<Vec<PhaseFigures>> {
    cluster.retry(async || workload::probe(&*driver).await).await?;
    sleep(SETTLING.min(duration * 2)).await;
    let mut all = Vec::new();
    let mut best = 0.0_f64;
    for phase in PHASES {
        let is_overload = phase == Phase::Overload;
        ensure!(!is_overload || best > 0.0, "the cluster has served no order");
        let duration = if is_overload { duration * 2 } else { duration };
        let before = CpuSeconds::read(&cluster.pids())?;
        let start = Instant::now();
        let orders = match phase {
            Phase::Idle => Vec::new(),
            Phase::Light => open_loop(&driver, LIGHT_ORDERS_PER_SECOND, duration).await,
            Phase::Clients(clients) => closed_loop(&driver, clients, start + duration).await,
            Phase::Overload => open_loop(&driver, 2.0 * best, duration).await,
        };
        sleep_until(start + duration).await;
        cluster.check_alive()?;
        let server_seconds = CpuSeconds::read(&cluster.pids())?.server - before.server;
        let mut figures = summarize(&orders, start, duration, server_seconds);
        figures.share_of_best = is_overload.then_some(figures.orders_per_second / best);
        best = best.max(figures.orders_per_second);
        writeln!(io::stderr(), "{} nodes, {phase}: {:.0} orders/s", cluster.nodes.len(), figures.orders_per_second)?;
        all.push(figures);
    }
    Ok(all)
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Ending {
    Served,
    Refused,
    /// The Reserve had another error or outcome, or no response in time.
    Failed,
    /// The key was granted, and its response was not stored in time.
    Uncompleted,
}

pub(crate) struct Order {
    pub(crate) due: Instant,
    pub(crate) ended: Instant,
    pub(crate) ending: Ending,
}

/// Starts orders evenly, whatever happens to earlier ones.
pub(crate) async fn open_loop(driver: &Arc<dyn Driver>, per_second: f64, duration: Duration) -> Vec<Order> {
    let start = Instant::now();
    let places = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
    let mut orders = JoinSet::new();
    for number in 0..(per_second * duration.as_secs_f64()) as usize {
        let due = start + Duration::from_secs_f64(number as f64 / per_second);
        sleep_until(due).await;
        let driver = Arc::clone(driver);
        let place = Arc::clone(&places).try_acquire_owned();
        orders.spawn(async move {
            let ending = if place.is_ok() { order(&*driver, number).await } else { Ending::Failed };
            Order { due, ended: Instant::now(), ending }
        });
    }
    orders.join_all().await
}

async fn closed_loop(driver: &Arc<dyn Driver>, clients: usize, end: Instant) -> Vec<Order> {
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let driver = Arc::clone(driver);
        tasks.spawn(async move {
            let mut orders = Vec::new();
            while Instant::now() < end {
                let due = Instant::now();
                let ending = order(&*driver, client).await;
                orders.push(Order { due, ended: Instant::now(), ending });
                if ending != Ending::Served {
                    sleep(PAUSE_AFTER_ERROR).await;
                }
            }
            orders
        });
    }
    tasks.join_all().await.into_iter().flatten().collect()
}

async fn order(driver: &dyn Driver, client: usize) -> Ending {
    let request = Request::new(client);
    let grant = match timeout(RESERVE_LIMIT, driver.reserve(&request)).await {
        Ok(Ok(Reservation::Granted(grant))) => grant,
        Ok(Err(error)) if error.is::<Overloaded>() => return Ending::Refused,
        _ => return Ending::Failed,
    };
    let response = workload::random_response();
    let completion = async {
        while driver.complete(&request, &grant, response.clone()).await.is_err() {
            sleep(PAUSE_AFTER_ERROR).await;
        }
    };
    timeout(COMPLETE_LIMIT, completion).await.map_or(Ending::Uncompleted, |()| Ending::Served)
}

/// The latency of the orders that were served.
pub(crate) fn percentile_ms<'a>(orders: impl Iterator<Item = &'a Order>, percent: usize) -> Option<f64> {
    let served = orders.filter(|order| order.ending == Ending::Served);
    let mut latencies: Vec<Duration> = served.map(|order| order.ended - order.due).collect();
    latencies.sort();
    latencies.get(latencies.len() * percent / 100).map(|time| time.as_secs_f64() * 1e3)
}

/// `server_seconds` is the processor time from `start` until now.
fn summarize(orders: &[Order], start: Instant, duration: Duration, server_seconds: f64) -> PhaseFigures {
    let with = |ending: Ending| orders.iter().filter(move |order| order.ending == ending);
    let ratio = |amount: f64, count: usize| (count > 0).then(|| amount / count as f64);
    let served = with(Ending::Served).count();
    let in_time = with(Ending::Served).filter(|order| order.ended <= start + duration).count();
    PhaseFigures {
        orders_per_second: in_time as f64 / duration.as_secs_f64(),
        share_of_best: None,
        served_percent: ratio(100.0 * served as f64, orders.len()),
        refused_percent: ratio(100.0 * with(Ending::Refused).count() as f64, orders.len() - served),
        uncompleted: with(Ending::Uncompleted).count(),
        p50_ms: percentile_ms(orders.iter(), 50),
        p99_ms: percentile_ms(orders.iter(), 99),
        server_cores: server_seconds / start.elapsed().as_secs_f64(),
        server_ms_per_order: ratio(server_seconds * 1e3, served),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;
    use bytes::Bytes;

    use super::*;
    use crate::driver::Grant;

    /// Of five orders it serves one, fails one, and refuses three.
    struct BusyStore;

    #[async_trait::async_trait]
    impl Driver for BusyStore {
        async fn reserve(&self, request: &Request) -> Result<Reservation> {
            match request.client % 5 {
                0 => Ok(Reservation::Granted(Grant::Token)),
                1 => bail!("the connection broke"),
                _ => Err(Overloaded.into()),
            }
        }

        async fn complete(&self, _: &Request, _: &Grant, _: Bytes) -> Result<bool> {
            Ok(true)
        }
    }

    #[tokio::test]
    async fn only_an_overload_counts_as_a_refusal() {
        let driver: Arc<dyn Driver> = Arc::new(BusyStore);
        let start = Instant::now();
        let duration = Duration::from_millis(125);
        let orders = open_loop(&driver, 800.0, duration).await;
        let figures = summarize(&orders, start, duration, 1.0);
        assert_eq!(orders.len(), 100);
        assert_eq!((figures.served_percent, figures.refused_percent), (Some(20.0), Some(75.0)));
    }

    #[test]
    fn an_order_that_is_served_after_the_phase_adds_nothing_to_its_speed() {
        let start = Instant::now();
        let after = |seconds| Order { due: start, ended: start + Duration::from_secs(seconds), ending: Ending::Served };
        let figures = summarize(&[after(1), after(3)], start, Duration::from_secs(2), 1.0);
        assert_eq!((figures.orders_per_second, figures.p99_ms, figures.refused_percent), (0.5, Some(3_000.0), None));
    }
}
