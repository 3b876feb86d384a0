//! Many concurrent calls on one key, as from a proxy that retries or a queue that delivers to all its workers. Exactly
//! one is granted, and none fails or waits for its turn.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::try_join_all;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::claim_response::Outcome as Claimed;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::{sleep, timeout};

use super::orders::{order, uuid};
use super::regions::{Regions, THREE};
use super::registration::{LONG_ROUND_TRIP, apart, run};
use crate::client::Client;
use crate::key_calls::{self, ReserveCall};

/// Several times `MAX_RESERVE_RETRIES`, so that calls which race with each other run out of retries.
const CALLS: u32 = 48;
const LEASE_MS: u32 = 2_000;

/// Makes the calls at these nodes in turn, one every `gap`, and returns the only grant.
async fn burst(
    regions: &Regions,
    (nodes, gap): (&[u64], Duration),
    call: impl AsyncFn(&Client, u64) -> anyhow::Result<Option<api::Granted>>,
) -> anyhow::Result<api::Granted> {
    let calls = (1..=CALLS).zip(nodes.iter().cycle()).map(async |(number, node)| {
        sleep(gap * number).await;
        timeout(4 * LONG_ROUND_TRIP, call(regions.at(*node)?, number.into())).await?
    });
    let outcomes = try_join_all(calls).await.with_context(|| format!("at nodes {nodes:?}, {gap:?} apart"))?;
    let mut grants: Vec<_> = outcomes.into_iter().flatten().collect();
    ensure!(grants.len() == 1, "at nodes {nodes:?}, {gap:?} apart: {grants:?}");
    Ok(grants.remove(0))
}

async fn reserve(client: &Client, key: &str, nonce: u64) -> anyhow::Result<Option<api::Granted>> {
    match ReserveCall::new(key, nonce).lease_ms(LEASE_MS).outcome(client).await? {
        Outcome::Granted(grant) if !grant.possible_duplicate => Ok(Some(grant)),
        Outcome::InProgress(_) => Ok(None),
        other => bail!("{key}: {other:?}"),
    }
}

async fn claim(client: &Client, key: &str, nonce: u64) -> anyhow::Result<Option<api::Granted>> {
    match key_calls::claim(client, key, nonce).await? {
        Claimed::Claimed(claimed) => Ok(claimed.grant),
        Claimed::NotClaimable(_) => Ok(None),
        Claimed::Limited(limited) => bail!("{key}: {limited:?}"),
    }
}

#[test]
fn a_burst_gets_one_grant_of_a_new_a_released_and_a_lapsed_key() -> anyhow::Result<()> {
    run(&apart(THREE, LONG_ROUND_TRIP)?, async |regions| {
        // This opens the streams between the nodes.
        for node in regions.world.nodes() {
            order(regions.at(node)?, &uuid()).await?;
            regions.until_all_granted(node).await?;
        }
        let (one, all, gap) = (&[1][..], &[1, 2, 3][..], Duration::from_millis(3));
        for shape in [(one, Duration::ZERO), (all, Duration::ZERO), (all, gap)] {
            let key = &uuid();
            let first = burst(&regions, shape, async |client, number| reserve(client, key, number).await).await?;
            let released = key_calls::release(regions.at(1)?, key, &first.token).await;
            ensure!(matches!(released, Ok(Ok(()))), "{released:?}");
            burst(&regions, shape, async |client, number| reserve(client, key, 100 + number).await).await?;
            sleep(Duration::from_millis(LEASE_MS.into()) + LONG_ROUND_TRIP).await;
            burst(&regions, shape, async |client, number| claim(client, key, 200 + number).await).await?;
        }
        Ok(())
    })
}
