//! Measures three nodes of one region under a steady load, while one node that leads has a fault.
//!
//! Each fault gets a new cluster, so that none meets the leaders and pauses that an earlier one has left.

use std::fmt;
use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::Cluster;
use crate::peak::{self, Ending, Order};
use crate::stores::Store;
use crate::workload;

pub(crate) const FAULTS: [Fault; 6] = [
    Fault::Healthy,
    Fault::DiskStalls(Duration::from_millis(800)),
    Fault::DiskStalls(Duration::from_millis(2_500)),
    Fault::SlowLinks,
    Fault::Throttled,
    Fault::Killed,
];
pub(crate) const ORDERS_PER_SECOND: f64 = 200.0;
/// The time in which the orders that count start.
pub(crate) const WINDOW: Duration = Duration::from_secs(20);
/// The load before the fault.
const WARM_UP: Duration = Duration::from_secs(2);
/// The time that a store has to react to a lasting fault, before orders count.
const REACTION: Duration = Duration::from_secs(5);
const STALL_PERIOD: Duration = Duration::from_secs(10);
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(150);
const THROTTLE_PERIOD: Duration = Duration::from_millis(200);
/// How long a throttled node runs in each period.
const THROTTLE_QUOTA: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Healthy,
    /// Each stall hits the node that leads by then.
    DiskStalls(Duration),
    /// Those to the other nodes. Clients reach the node as before.
    SlowLinks,
    Throttled,
    Killed,
}

impl Fault {
    /// The time from its start until orders count.
    fn uncounted(self) -> Duration {
        match self {
            Self::SlowLinks | Self::Throttled => REACTION,
            Self::Healthy | Self::DiskStalls(_) | Self::Killed => Duration::ZERO,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Healthy => f.write_str("healthy"),
            Self::DiskStalls(length) => write!(f, "its disk stands still for {length:?}, once in {STALL_PERIOD:?}"),
            Self::SlowLinks => write!(f, "its links have a round trip of {SLOW_ROUND_TRIP:?}"),
            Self::Throttled => write!(f, "it runs for {THROTTLE_QUOTA:?} of every {THROTTLE_PERIOD:?}"),
            Self::Killed => f.write_str("it is killed"),
        }?;
        match self.uncounted() {
            Duration::ZERO => Ok(()),
            time => write!(f, "; counted from {time:?} after the start"),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct FaultFigures {
    /// Of the orders that were served, if any.
    pub(crate) p99_ms: Option<f64>,
    pub(crate) failed: usize,
}

/// Returns `None` if this machine cannot inject the fault.
pub(crate) async fn measure(store: &Store, fault: Fault) -> Result<Option<FaultFigures>> {
    let mut cluster = Cluster::new(store.kind.node_count(), None).await?;
    // With every fault, because a sync takes longer on such a disk.
    if let Err(error) = cluster.mount_disks()
        && matches!(fault, Fault::DiskStalls(_))
    {
        writeln!(io::stderr(), "{}: disks cannot stall: {error:#}", store.name)?;
        return Ok(None);
    }
    if fault == Fault::SlowLinks {
        cluster.add_links().await?;
    }
    store.start(&cluster).await?;
    let driver = cluster.retry(async || store.connect(&cluster, 1).await).await?;
    cluster.retry(async || workload::probe(&*driver).await).await?;

    let start = Instant::now() + WARM_UP;
    let orders = tokio::select! {
        orders = peak::open_loop(&driver, ORDERS_PER_SECOND, WARM_UP + fault.uncounted() + WINDOW) => orders,
        Err(error) = inject(store, &cluster, fault, start) => return Err(error),
    };
    if fault != Fault::Killed {
        cluster.check_alive()?;
    }
    let figures = summarize(&orders, start + fault.uncounted());
    let p99_ms = figures.p99_ms.unwrap_or(f64::NAN);
    writeln!(io::stderr(), "{}, {fault}: p99 {p99_ms:.0} ms, {} failed", store.name, figures.failed)?;
    Ok(Some(figures))
}

async fn inject(store: &Store, cluster: &Cluster, fault: Fault, start: Instant) -> Result<()> {
    let leader_at = async |time| {
        sleep_until(time).await;
        cluster.retry(async || store.leader(cluster).await).await
    };
    match fault {
        Fault::Healthy => Ok(()),
        Fault::DiskStalls(length) => {
            for number in 0..WINDOW.div_duration_f64(STALL_PERIOD) as u32 {
                let leader = leader_at(start + STALL_PERIOD * number).await?;
                cluster.disks.get(leader).context("the node has no disk of its own")?.stall(length).await?;
            }
            Ok(())
        }
        Fault::SlowLinks => leader_at(start).await.map(|leader| cluster.slow_down_links(leader, SLOW_ROUND_TRIP)),
        Fault::Throttled => {
            let leader = leader_at(start).await?;
            loop {
                cluster.signal(leader, Signal::STOP)?;
                sleep(THROTTLE_PERIOD - THROTTLE_QUOTA).await;
                cluster.signal(leader, Signal::CONT)?;
                sleep(THROTTLE_QUOTA).await;
            }
        }
        Fault::Killed => cluster.signal(leader_at(start).await?, Signal::KILL),
    }
}

fn summarize(orders: &[Order], counted_from: Instant) -> FaultFigures {
    let counted = || orders.iter().filter(|order| order.due >= counted_from);
    FaultFigures {
        p99_ms: peak::percentile_ms(counted(), 99),
        failed: counted().filter(|order| order.ending != Ending::Served).count(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_count_by_their_start_and_fail_in_any_way() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let orders = [
            (4, 9, Ending::Served),
            (4, 6, Ending::Failed),
            (5, 6, Ending::Served),
            (5, 7, Ending::Failed),
            (6, 6, Ending::Refused),
            (6, 16, Ending::Uncompleted),
        ];
        let orders = orders.map(|(due, ended, ending)| Order { due: at(due), ended: at(ended), ending });
        assert_eq!(summarize(&orders, at(5)), FaultFigures { p99_ms: Some(1_000.0), failed: 3 });
    }
}
