//! New orders with random UUIDs as their keys, for scenarios with exact bounds. Unlike `services`, these callers never
//! fail and never retry: an order that is not granted at once is an error.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::rngs::SysRng;
use rand::{RngExt as _, rand_core::UnwrapErr};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::regions::Regions;
use crate::client::Client;
use crate::key_calls::{self, ReserveCall};
use crate::{clock, payload};

/// Time between two orders at one node.
pub(super) const PACE: Duration = Duration::from_millis(200);
/// Maximum duration of an order under load, whatever happens to other regions.
const ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// A new random UUID. In a simulation, the system's randomness follows the seed.
pub(super) fn uuid() -> String {
    payload::uuid(UnwrapErr(SysRng).random())
}

/// The response of every order.
pub(super) fn receipt() -> api::Envelope {
    payload::envelope(1, 100)
}

/// Reserves a new key, expects a grant without the flag, and completes it. Returns how long both calls took.
pub(super) async fn order(client: &Client, key: &str) -> anyhow::Result<Duration> {
    let sent = clock::now();
    let grant = ReserveCall::new(key, 1).granted(client).await?;
    ensure!(!grant.possible_duplicate, "{key} is new: {grant:?}");
    key_calls::complete(client, key, &grant, &receipt()).await?;
    Ok(clock::now() - sent)
}

/// Places orders at each of these nodes, from now until `meanwhile` ends. Each has to succeed within a second. Returns
/// their keys.
pub(super) async fn under_load(
    regions: &Regions,
    nodes: &[u64],
    meanwhile: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Vec<String>> {
    let began = clock::now();
    let place = async |node: u64| {
        let (key, at) = (uuid(), clock::now() - began);
        let placed = timeout(ORDER_TIMEOUT, order(regions.at(node)?, &key)).await;
        let placed = placed.unwrap_or_else(|_| bail!("{key} took longer than {ORDER_TIMEOUT:?}"));
        placed.with_context(|| format!("the order at node {node}, {at:?} after the load began"))?;
        anyhow::Ok(key)
    };
    let (mut meanwhile, mut running, mut keys) = (pin!(meanwhile), FuturesUnordered::new(), Vec::new());
    let mut ticks = interval(PACE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => running.extend(nodes.iter().map(|node| place(*node))),
            Some(key) = running.next() => keys.push(key?),
            ended = &mut meanwhile => break ended?,
        }
    }
    while let Some(key) = running.next().await {
        keys.push(key?);
    }
    Ok(keys)
}

/// Checks that these nodes replay each of the completed orders.
pub(super) async fn expect_replayed(regions: &Regions, nodes: &[u64], keys: &[String]) -> anyhow::Result<()> {
    for node in nodes {
        for key in keys {
            let outcome = ReserveCall::new(key, 2).outcome(regions.at(*node)?).await?;
            let is_same = matches!(&outcome, Outcome::Replay(replay) if replay.envelope == Some(receipt()));
            ensure!(is_same, "{key} was completed, and node {node} returns {outcome:?}");
        }
    }
    Ok(())
}
