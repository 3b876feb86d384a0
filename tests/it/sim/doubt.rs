//! The orders of a lost region's last moment: each has a name and a way out, and under `hold` none runs twice (R22).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::{join_all, try_join_all};
use holdfast::base::limits::DOUBT_PAGE_KEYS;
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::claim_response::Outcome as Claimed;
use holdfast_client::proto::v1::queries_client::QueriesClient;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::{sleep, timeout};

use super::operator::{self, declare_lost};
use super::orders::{expect_replayed, order, receipt, uuid};
use super::regions::{Regions, THREE, run_scenario_in};
use super::registration::{Loss, REPLICATED, ROUND_TRIP, SHORT_LEASE_MS, apart, run, until_taken_over};
use super::world::{Setting, World, host};
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall, TENANT};
use crate::{client, harness, http, payload};

/// What an operator sends for a key in doubt.
const NO_TOKEN: Option<api::FencingToken> = Some(api::FencingToken { epoch: 0, sequence: 0 });

pub(super) fn critical() -> anyhow::Result<Setting> {
    Ok(Setting { severity: Severity::Critical, ..apart(THREE, ROUND_TRIP)? })
}

/// The keys in doubt as a node lists them, and the gaps of that list.
async fn in_doubt(world: &World, node: u64) -> anyhow::Result<(BTreeMap<String, api::KeyInDoubt>, String)> {
    let mut keys = BTreeMap::new();
    let mut gaps = String::new();
    let mut after = String::new();
    loop {
        let request = api::KeysInDoubtRequest { after };
        let page = client::admin(world.api(node)?)?.keys_in_doubt(request).await?.into_inner();
        // The keys with which a scenario begins are tagged.
        for key in page.keys.into_iter().filter(|key| !key.key.starts_with("hf1.")) {
            ensure!(keys.insert(key.key.clone(), key).is_none(), "a key is listed twice");
        }
        gaps.extend(page.gaps);
        if page.next.is_empty() {
            return Ok((keys, gaps));
        }
        after = page.next;
    }
}

/// Waits until a node lists the outcome of these keys as unknown. No call names them meanwhile.
async fn until_unknown(world: &World, node: u64, keys: &[&String]) -> anyhow::Result<()> {
    let state = api::KeyState::OutcomeUnknown.into();
    let request = api::ListKeysRequest { tenant: TENANT.to_owned(), state, limit: Some(1_000), ..Default::default() };
    harness::until("their outcome is unknown", AGREEMENT_TIMEOUT, async || {
        sleep(ROUND_TRIP).await;
        let page = QueriesClient::new(client::channel(world.api(node)?)?).list_keys(request.clone()).await?;
        let listed: BTreeSet<_> = page.into_inner().keys.into_iter().map(|key| key.key).collect();
        Ok(keys.iter().all(|key| listed.contains(*key)).then_some(()))
    })
    .await
}

/// Loses region `eu`, and waits until both others have applied the takeover.
async fn lose_eu(regions: &Regions) -> anyhow::Result<()> {
    Loss::Killed.begin(&regions.world, 1).await;
    until_taken_over(regions, 2, 1).await?;
    sleep(REPLICATED).await;
    Ok(())
}

/// Grants new keys in `eu`, all at once.
pub(super) async fn grant(regions: &Regions, keys: &[String]) -> anyhow::Result<Vec<api::Granted>> {
    let reserve = async |key: &String| ReserveCall::new(key, 1).lease_ms(SHORT_LEASE_MS).granted(regions.at(1)?).await;
    try_join_all(keys.iter().map(reserve)).await
}

#[test]
fn every_executed_order_of_a_destroyed_region_is_replayed_or_listed() -> anyhow::Result<()> {
    const PACE: Duration = Duration::from_millis(5);
    const WORK: Duration = Duration::from_millis(100);
    const ORDERS: u32 = 400;
    run(&critical()?, async |regions| {
        let world = &regions.world;
        let eu = regions.at(1)?;
        let place = async |number: u32| {
            sleep(PACE * number).await;
            let key = uuid();
            let reserve = ReserveCall::new(&key, 1).lease_ms(SHORT_LEASE_MS);
            let grant = timeout(REPLICATED, reserve.granted(eu)).await.ok()?.ok()?;
            sleep(WORK).await;
            let _acknowledged = timeout(REPLICATED, key_calls::complete(eu, &key, &grant, &receipt())).await;
            Some(key)
        };
        let loss = async {
            sleep(PACE * ORDERS).await;
            lose_eu(&regions).await
        };
        let (executed, lost) = tokio::join!(join_all((0..ORDERS).map(place)), loss);
        lost?;
        let (listed, gaps) = in_doubt(world, 2).await?;
        ensure!(listed == in_doubt(world, 3).await?.0 && !gaps.contains("did not send"), "{gaps}");
        let executed: Vec<String> = executed.into_iter().flatten().collect();
        let (charged, uncharged): (Vec<_>, Vec<_>) = listed.keys().partition(|key| executed.contains(key));
        harness::report(&format!("in doubt: {} executed, {} not", charged.len(), uncharged.len()));
        ensure!(charged.len() >= 20 && !uncharged.is_empty(), "too few orders were in flight");
        let metrics = http::get(world.api(3)?, "/metrics").await?;
        let metrics = String::from_utf8_lossy(&metrics.body);
        let counts = metrics.lines().filter(|line| line.starts_with("holdfast_keys_in_doubt{"));
        let counted: usize = counts.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum();
        ensure!(counted >= listed.len(), "the metric has {counted} of {}", listed.len());

        for key in &charged {
            ensure!(key_calls::resolve(regions.at(3)?, key, NO_TOKEN, None).await.is_err(), "it was released");
            let resolved = key_calls::resolve(regions.at(3)?, key, NO_TOKEN, Some(receipt())).await?;
            ensure!(resolved == Ok(api::KeyState::Completed), "{resolved:?}");
        }
        expect_replayed(&regions, &[2, 3], &executed).await?;
        ensure!(in_doubt(world, 2).await?.0.keys().eq(uncharged.iter().copied()));
        declare_lost(world, 2, "eu").await?;
        until_unknown(world, 3, &uncharged).await?;
        ensure!(in_doubt(world, 3).await?.0.is_empty());
        order(regions.at(2)?, &uuid()).await.map(drop)
    })
}

/// The region that takes over need not be the one with the vote.
#[test]
fn hold_holds_with_the_vote_of_one_survivor() -> anyhow::Result<()> {
    for (voter, unaware) in [(2, 3), (3, 2)] {
        run(&critical()?, async move |regions| {
            let world = &regions.world;
            let client = regions.at(unaware)?;
            let keys = [uuid(), uuid(), uuid()];
            turmoil::partition(host(1), host(unaware));
            let grants = grant(&regions, &keys).await?;
            lose_eu(&regions).await?;
            let (listed, _) = in_doubt(world, unaware).await?;
            ensure!(keys.iter().all(|key| listed.get(key).is_some_and(|key| key.holds)), "{listed:?}");
            declare_lost(world, voter, "eu").await?;

            let [reported, released, claimed] = &keys;
            let is_decided = |outcome| (!matches!(outcome, Outcome::InDoubt(_))).then_some(outcome);
            let retry = ReserveCall::new(reported, 2).until(client, "decided", is_decided).await?;
            ensure!(matches!(retry, Outcome::InProgress(_)), "its holder may still work: {retry:?}");
            until_unknown(world, unaware, &keys.each_ref()).await?;
            for key in &keys {
                let retry = ReserveCall::new(key, 2).outcome(client).await?;
                let other = ReserveCall::new(key, 2).another_request().outcome(client).await?;
                ensure!(
                    matches!((&retry, &other), (Outcome::OutcomeUnknown(_), Outcome::Mismatch(_))),
                    "{retry:?}, {other:?}"
                );
            }
            key_calls::complete(client, reported, grants.first().context("no grant")?, &receipt()).await?;
            let Claimed::Claimed(claim) = key_calls::claim(client, claimed, 3).await? else {
                anyhow::bail!("no claim")
            };
            key_calls::complete(client, claimed, &claim.grant.context("no grant")?, &receipt()).await?;
            expect_replayed(&regions, &[2, 3], &[reported.clone(), claimed.clone()]).await?;
            let fencing = listed.get(released).and_then(|key| key.fencing);
            ensure!(key_calls::resolve(client, released, fencing, None).await? == Ok(api::KeyState::Released));
            // The vote stays, and another region must not hold the key again for it.
            regions.move_home(2, "eu", if regions.acting(2, "eu").await? == 2 { 3 } else { 2 }).await?;
            ReserveCall::new(released, 4).granted(client).await?;
            sleep(REPLICATED).await;
            ensure!(regions.conflicts(2).await?.is_empty());
            Ok(())
        })
        .with_context(|| format!("node {voter} has voted"))?;
    }
    Ok(())
}

/// To compensate the execution that the verdict is about would undo the only one.
#[test]
fn a_verdict_is_no_conflict_when_the_region_returns() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let world = &regions.world;
        let keys = [uuid(), uuid(), uuid()];
        let (replicated, hidden) = keys.split_at(1);
        let mut grants = grant(&regions, replicated).await?;
        sleep(REPLICATED / 2).await;
        grants.extend(grant(&regions, hidden).await?);
        Loss::CutOff.begin(world, 1).await;
        for (key, grant) in keys.iter().zip(&grants).take(2) {
            key_calls::complete(regions.at(1)?, key, grant, &payload::envelope(2, 100)).await?;
        }
        until_taken_over(&regions, 2, 1).await?;
        sleep(REPLICATED).await;
        for (key, grant) in keys.iter().zip(&grants) {
            let resolved = key_calls::resolve(regions.at(2)?, key, grant.fencing, Some(receipt())).await?;
            ensure!(resolved == Ok(api::KeyState::Completed), "{resolved:?}");
        }
        Loss::CutOff.end(world, 1).await;
        harness::until("the epoch is settled", AGREEMENT_TIMEOUT, async || {
            Ok(operator::homes(world, 2).await?.iter().all(|home| home.ended.is_empty()).then_some(()))
        })
        .await?;
        sleep(REPLICATED).await;
        let conflicts = regions.conflicts(2).await?;
        ensure!(conflicts.is_empty(), "{conflicts:?}");
        expect_replayed(&regions, &[1, 2, 3], &keys).await
    })
}

#[test]
fn what_cannot_be_known_is_named_and_not_called_absent() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let world = &regions.world;
        let tagged = regions.minted(1, "eu").await?;
        let keys: Vec<_> = (0..DOUBT_PAGE_KEYS + 10).map(|_| uuid()).collect();
        for some in keys.chunks(200) {
            grant(&regions, some).await?;
        }
        lose_eu(&regions).await?;
        let (listed, gaps) = in_doubt(world, 2).await?;
        ensure!(listed.len() == keys.len() && gaps.contains("names its home"), "{} keys: {gaps}", listed.len());
        let resolved = key_calls::resolve(regions.at(2)?, &tagged, NO_TOKEN, Some(receipt())).await;
        ensure!(resolved.is_err(), "eu may have granted it: {resolved:?}");
        Loss::Killed.begin(world, 3).await;
        let (_, gaps) = in_doubt(world, 2).await?;
        ensure!(gaps.contains("region ap did not send its votes"), "{gaps}");
        Ok(())
    })
}

/// Its grant has just left in a batch, after which the next would wait for 200 ms.
#[test]
fn a_response_is_replicated_without_a_pause() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let key = uuid();
        order(regions.at(1)?, &key).await?;
        sleep(ROUND_TRIP).await;
        lose_eu(&regions).await?;
        expect_replayed(&regions, &[2, 3], &[key]).await
    })
}

/// The merged record shows the key as released, so only the vote of the claim can hold it.
#[test]
fn a_claim_that_was_not_replicated_holds_its_key() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let world = &regions.world;
        let eu = regions.at(1)?;
        let key = uuid();
        let token = ReserveCall::new(&key, 1).lease_ms(SHORT_LEASE_MS).granted(eu).await?.token;
        ensure!(key_calls::checkpoint(eu, &key, &token).await == Ok(Ok(())));
        ensure!(key_calls::release(eu, &key, &token).await == Ok(Ok(())));
        sleep(REPLICATED).await;
        let claim = api::ClaimRequest {
            tenant: TENANT.to_owned(),
            key: key.clone(),
            worker: "it".to_owned(),
            include_released: true,
            ..Default::default()
        };
        let claimed = ReservationsClient::new(client::channel(world.api(1)?)?).claim(claim).await?.into_inner();
        ensure!(matches!(claimed.outcome, Some(Claimed::Claimed(_))), "{claimed:?}");
        lose_eu(&regions).await?;
        declare_lost(world, 2, "eu").await?;
        until_unknown(world, 2, &[&key]).await
    })
}

#[test]
fn a_scan_has_the_keys_of_all_regions_also_of_a_lost_one() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, &["eu", "us", "ap"]), 1, async |regions| {
        let mut expected = BTreeMap::new();
        for node in 1..=3 {
            let (completed, running) = (uuid(), uuid());
            order(regions.at(node)?, &completed).await?;
            ReserveCall::new(&running, 1).granted(regions.at(node)?).await?;
            expected.extend([(completed, true), (running, false)]);
        }
        sleep(REPLICATED).await;
        lose_eu(&regions).await?;
        let found = crate::queries::scanned(regions.world.api(2)?, TENANT).await?;
        for (key, is_completed) in expected {
            let state = found.get(&key).context("a key is missing")?;
            ensure!((*state == api::KeyState::Completed) == is_completed, "{key}: {state:?}");
        }
        Ok(())
    })
}
