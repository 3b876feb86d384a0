//! Leases after a restart: they start again, and each one ends its own grant and no later one. That needs a real
//! process, because applying a log takes no time in a simulation.

use std::time::Duration;

use anyhow::ensure;
use futures_util::StreamExt as _;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use crate::client::Client;
use crate::harness::{self, TestFolder};
use crate::key_calls::{LAPSE_TIMEOUT, LONG_MS, ReserveCall, fencing};

const KEYS: u32 = 60;
const LEASE_MS: u32 = 5_000;
/// Grants that follow in the log, so that applying them again takes time at the start.
const BEHIND: u32 = 6_000;
const AT_ONCE: usize = 64;

fn key(number: u32) -> String {
    format!("inherited-{number}")
}

/// Retries until the previous lease has expired. After an indefinite failure, retries as the same attempt.
async fn granted_next(client: &Client, number: u32) -> anyhow::Result<api::Granted> {
    let ask = ReserveCall::new(&key(number), 2);
    harness::until("the next grant", LAPSE_TIMEOUT, async || match ask.send(client).await {
        Ok(Outcome::Granted(grant)) => Ok(Some(grant)),
        Ok(Outcome::InProgress(_)) => Ok(None),
        Err(failure) if failure.is_unavailable() => Ok(None),
        other => anyhow::bail!("{}: {other:?}", key(number)),
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inherited_lease_ends_its_own_grant_only() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    let client = &Client::grpc(node.address())?;
    for number in 0..KEYS {
        ReserveCall::new(&key(number), 1).lease_ms(LEASE_MS).granted(client).await?;
    }
    let behind =
        (0..BEHIND).map(|number| async move { ReserveCall::new(&format!("behind-{number}"), 1).granted(client).await });
    let behind: Vec<_> = futures_util::stream::iter(behind).buffer_unordered(AT_ONCE).collect().await;
    behind.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    node.kill()?;

    let node = place.start().run().await?;
    let client = &Client::grpc(node.address())?;
    let again = futures_util::future::join_all((0..KEYS).map(|number| granted_next(client, number))).await;
    let again = again.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    // Longer than what is left of any earlier lease, and much shorter than the new ones.
    sleep(Duration::from_secs(2)).await;
    for (number, grant) in (0..KEYS).zip(&again) {
        ensure!(grant.possible_duplicate && grant.attempt == 2, "{grant:?}");
        let other = ReserveCall::new(&key(number), 3).outcome(client).await?;
        ensure!(
            matches!(other, Outcome::InProgress(_)),
            "{} is in progress for {LONG_MS} ms, and: {other:?}",
            key(number)
        );
        let same = ReserveCall::new(&key(number), 2).granted(client).await?;
        ensure!(same.repeated && fencing(&same) == fencing(grant), "{same:?}");
    }
    node.stop().await
}
