//! Orders with random keys, for as long as other work takes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::bail;
use futures_util::future::join_all;
use hdrhistogram::Histogram;
use holdfast_client::client::{Client, Envelope, Outcome, Reserve, Transport};
use rand::{Rng as _, RngExt as _};

use super::{BODY_BYTES, ENDPOINT, TENANT};
use crate::harness::{self, Node};
use crate::rng::SeededRng;
use crate::{clock, policies};

const CALLERS: usize = 256;

/// What the callers saw. An order is a Reserve and its Complete.
pub(super) struct Measured {
    latencies_us: Histogram<u64>,
    /// The longest order of each second, by its start. It shows whether a high p99 is one pause or lasts.
    slowest_ms: BTreeMap<u64, u128>,
    pub(super) failed: u64,
    expired: u64,
    took: Duration,
}

impl Measured {
    pub(super) fn orders_per_s(&self) -> f64 {
        self.latencies_us.len() as f64 / self.took.as_secs_f64()
    }

    pub(super) fn expiries_per_s(&self) -> f64 {
        self.expired as f64 / self.took.as_secs_f64()
    }

    pub(super) fn p99_ms(&self) -> f64 {
        self.latencies_us.value_at_quantile(0.99) as f64 / 1e3
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.took.as_secs_f64();
        let expiries = self.expiries_per_s();
        write!(f, "{seconds:.1} s, {:.0} orders/s, {expiries:.0} expiries/s, ", self.orders_per_s())?;
        write!(
            f,
            "p99 {:.1} ms, {} failed, slowest ms of each second {:?}",
            self.p99_ms(),
            self.failed,
            self.slowest_ms
        )
    }
}

/// Sends orders while `work` runs, each call once. With a rate, latency counts from the scheduled start of an order.
/// Without one, each caller begins its next order when the last has ended.
pub(super) async fn during(
    node: &Node,
    orders_per_s: Option<f64>,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Measured> {
    let builder = Client::builder().nodes([node.address().to_string()]).transport(Transport::Session);
    let client = builder.attempts(1).connect().await?;
    let keys_before = policies::tenant(node.address(), TENANT).await?.keys;
    let latencies_us = RefCell::new(Histogram::<u64>::new_with_max(3_600_000_000, 3)?);
    let slowest_ms = RefCell::new(BTreeMap::new());
    let failed = Cell::new(0_u64);
    let next = Cell::new(0_u32);
    let is_over = Cell::new(false);
    // Every call of this function needs keys of its own.
    let seed = clock::now_ns();
    let began = clock::now();
    let callers = join_all((0..CALLERS).map(async |_| {
        while !is_over.get() {
            let number = next.replace(next.get() + 1);
            let start =
                orders_per_s.map_or_else(clock::now, |rate| began + Duration::from_secs_f64(f64::from(number) / rate));
            if let Some(wait) = start.checked_sub(clock::now()) {
                tokio::time::sleep(wait).await;
            }
            match order(&client, SeededRng::new(seed + u64::from(number))).await {
                Ok(()) => {
                    let took = clock::now().saturating_sub(start);
                    latencies_us.borrow_mut().saturating_record(took.as_micros() as u64);
                    let mut seconds = slowest_ms.borrow_mut();
                    let slowest = seconds.entry((start - began).as_secs()).or_default();
                    *slowest = took.as_millis().max(*slowest);
                }
                Err(error) => {
                    if failed.replace(failed.get() + 1) == 0 {
                        harness::report(&format!("the first failure: {error:#}"));
                    }
                    tokio::task::yield_now().await;
                }
            }
        }
    }));
    let (_, worked) = tokio::join!(callers, async {
        let worked = work.await;
        is_over.set(true);
        worked
    });
    worked?;
    let took = clock::now() - began;
    let latencies_us = latencies_us.into_inner();
    let expired =
        (keys_before + latencies_us.len()).saturating_sub(policies::tenant(node.address(), TENANT).await?.keys);
    Ok(Measured { latencies_us, slowest_ms: slowest_ms.into_inner(), failed: failed.get(), expired, took })
}

/// Sends orders for a fixed time.
pub(super) async fn lasting(node: &Node, orders_per_s: Option<f64>, time: Duration) -> anyhow::Result<Measured> {
    during(node, orders_per_s, async {
        tokio::time::sleep(time).await;
        Ok(())
    })
    .await
}

async fn order(client: &Client, mut random: SeededRng) -> anyhow::Result<()> {
    let key = uuid::Uuid::from_u128(random.random()).to_string();
    let reserve = Reserve::new(TENANT, key).digest(random.random::<[u8; 32]>().to_vec()).endpoint(ENDPOINT);
    let Outcome::Granted(grant) = client.reserve(reserve).await? else { bail!("a new key was not granted") };
    let mut body = vec![0; BODY_BYTES];
    random.fill_bytes(&mut body);
    grant.complete(Envelope::new(201, body)).await?;
    Ok(())
}
