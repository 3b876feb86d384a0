//! Measures a store with one node in each of three regions: what an order costs, and what happens when a region is lost.
//!
//! Clients call the node of their own region. An order is a Reserve and a Complete of a new key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use crate::cluster::Cluster;
use crate::driver::{Driver, Grant, Request, Reservation};
use crate::report::median;
use crate::workload::{self, TIMEOUT};

/// The round trip between any two regions.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(80);
/// Orders that are timed in each region, one after the other.
const ORDERS: usize = 15;
/// While a region is lost, each of the others starts an order this often, whatever happens to earlier ones.
const PACE: Duration = Duration::from_millis(20);
/// The load begins this long before the loss.
const BEFORE_LOSS: Duration = Duration::from_secs(1);
/// Longer than an election of etcd, and than a failover of Holdfast's homes.
const AFTER_LOSS: Duration = Duration::from_secs(15);

/// A driver for each region. Clients are spread evenly over them.
pub(crate) struct Regions(pub(crate) Vec<Arc<dyn Driver>>);

#[async_trait]
impl Driver for Regions {
    async fn reserve(&self, request: &Request) -> Result<Reservation> {
        request.connection(&self.0).reserve(request).await
    }

    async fn complete(&self, request: &Request, grant: &Grant, response: Bytes) -> Result<bool> {
        request.connection(&self.0).complete(request, grant, response).await
    }
}

pub(crate) struct RegionFigures {
    /// The median latency of an order in each region, the fastest first.
    pub(crate) order_ms: Vec<f64>,
    /// The longest time without a grant in one of the remaining regions.
    pub(crate) longest_gap_ms: f64,
    /// Orders in the remaining regions that failed, or took more than a second.
    pub(crate) late_orders: usize,
}

/// Times orders, then kills the fastest region: for a store with one leader it is the leader's.
pub(crate) async fn measure(cluster: &Cluster, Regions(drivers): &Regions) -> Result<RegionFigures> {
    let mut regions = Vec::new();
    for (index, driver) in drivers.iter().enumerate() {
        let mut latencies = Vec::new();
        for _ in 0..ORDERS {
            let start = Instant::now();
            timeout(TIMEOUT, workload::order(&**driver, &Request::new(0), || ())).await??;
            latencies.push(start.elapsed().as_secs_f64() * 1e3);
        }
        regions.push((median(latencies).unwrap_or_default(), index, driver));
    }
    regions.sort_by(|a, b| a.0.total_cmp(&b.0));
    let ((_, lost, _), others) = regions.split_first().context("there is no region")?;
    let loads: JoinSet<_> = others.iter().map(|(_, _, driver)| order_steadily(Arc::clone(driver))).collect();
    tokio::time::sleep(BEFORE_LOSS).await;
    cluster.signal(*lost, Signal::KILL)?;
    let order_ms = regions.iter().map(|(ms, ..)| *ms).collect();
    let mut figures = RegionFigures { order_ms, longest_gap_ms: 0.0, late_orders: 0 };
    for load in loads.join_all().await {
        let (gap, late) = load?;
        figures.longest_gap_ms = figures.longest_gap_ms.max(gap.as_secs_f64() * 1e3);
        figures.late_orders += late;
    }
    Ok(figures)
}

/// Returns the longest time between two grants, and the number of late orders.
async fn order_steadily(driver: Arc<dyn Driver>) -> Result<(Duration, usize)> {
    let (end, mut ticks, mut orders) = (Instant::now() + BEFORE_LOSS + AFTER_LOSS, interval(PACE), JoinSet::new());
    while ticks.tick().await.into_std() < end {
        let driver = Arc::clone(&driver);
        orders.spawn(async move {
            let (start, request, mut reserved) = (Instant::now(), Request::new(0), None);
            let order = workload::order(&*driver, &request, || reserved = Some(Instant::now()));
            let is_done = matches!(timeout(TIMEOUT, order).await, Ok(Ok(_)));
            (reserved.filter(|_| is_done), !is_done || start.elapsed() > Duration::from_secs(1))
        });
    }
    let orders = orders.join_all().await;
    let mut grants: Vec<_> = orders.iter().filter_map(|(granted, _)| *granted).collect();
    grants.sort();
    ensure!(grants.last().is_some_and(|last| *last + BEFORE_LOSS > end), "the store does not recover");
    let gaps = grants.iter().zip(grants.iter().skip(1)).map(|(earlier, later)| *later - *earlier);
    Ok((gaps.max().unwrap_or_default(), orders.iter().filter(|(_, is_late)| *is_late).count()))
}
