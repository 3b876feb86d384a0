//! An operator's verdict on a key turns out to be wrong. The audit log has to name the key, and a lookup has to show what
//! retries get.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use tokio::time::sleep;

use super::doubt::{critical, grant};
use super::operator;
use super::orders::{expect_replayed, receipt, uuid};
use super::regions::{Regions, run_scenario_in};
use super::registration::{Loss, REPLICATED, SHORT_LEASE_MS, run, until_taken_over};
use super::world::{Setting, World};
use crate::key_calls::{self, AGREEMENT_TIMEOUT, TENANT};
use crate::{client, harness, payload};

/// Within this time a leader has checked its verdicts.
const CHECKED: Duration = Duration::from_secs(5);

fn declined() -> api::Envelope {
    payload::envelope(2, 100)
}

/// Expects one report with these words for each key, and none where they are empty.
async fn expect_reports(world: &World, node: u64, keys: &[String], words: &[&str]) -> anyhow::Result<()> {
    sleep(CHECKED).await;
    let entries = operator::cluster_audit(world, node).await?;
    for (key, words) in keys.iter().zip(words) {
        let reports: Vec<_> =
            entries.iter().filter(|one| one.actor == "holdfast" && one.target.contains(key)).collect();
        let is_right = reports.iter().all(|report| report.reason.contains(words));
        ensure!(is_right && reports.len() == usize::from(!words.is_empty()), "expected {words:?}: {reports:?}");
    }
    Ok(())
}

/// Resolves four keys of `eu` as paid while it is cut off. Their services report a refusal to `eu`, no execution, another
/// body, and the same response. Returns when `eu` acts for its home again.
pub(super) async fn resolve_during_outage(regions: &Regions) -> anyhow::Result<[String; 4]> {
    let (world, eu) = (&regions.world, regions.at(1)?);
    let keys = [uuid(), uuid(), uuid(), uuid()];
    let grants = grant(regions, &keys).await?;
    Loss::CutOff.begin(world, 1).await;
    let responses = [Some(declined()), None, Some(payload::envelope(4, 100)), Some(receipt())];
    for ((key, grant), response) in keys.iter().zip(&grants).zip(responses) {
        match response {
            Some(response) => key_calls::complete(eu, key, grant, &response).await.map(drop)?,
            None => ensure!(key_calls::release(eu, key, &grant.token).await == Ok(Ok(()))),
        }
    }
    until_taken_over(regions, 2, 1).await?;
    sleep(REPLICATED).await;
    for (key, grant) in keys.iter().zip(&grants) {
        ensure!(key_calls::resolve(regions.at(2)?, key, grant.fencing, Some(receipt())).await?.is_ok());
    }
    expect_reports(world, 2, &keys, &[""; 4]).await?;
    Loss::CutOff.end(world, 1).await;
    let is_back = async || Ok((regions.acting(2, "eu").await? == 1).then_some(()));
    harness::until("eu takes its home back", 2 * AGREEMENT_TIMEOUT, is_back).await?;
    regions.until_all_granted(1).await?;
    Ok(keys)
}

#[test]
fn a_verdict_that_a_returning_region_contradicts_is_reported() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let keys = resolve_during_outage(&regions).await?;
        expect_reports(&regions.world, 1, &keys, &["reported status 422", "no execution", "same status", ""]).await?;
        ensure!(regions.conflicts(1).await?.is_empty(), "a worker would compensate the only execution");
        Ok(())
    })
}

#[test]
fn a_lookup_shows_the_verdict_that_retries_get() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let keys = resolve_during_outage(&regions).await?;
        expect_replayed(&regions, &[1, 2, 3], &keys).await?;
        let mut client = ReservationsClient::new(client::channel(regions.world.api(2)?)?);
        for (key, reported) in keys.into_iter().zip(["completed", "released"]) {
            let found = client.lookup(api::LookupRequest { tenant: TENANT.to_owned(), key }).await?;
            let record = found.into_inner().record.context("no record")?;
            let events: Vec<_> = record.history.iter().map(|event| event.kind.as_str()).collect();
            ensure!(record.envelope == Some(receipt()) && events == ["granted", reported, "resolved"], "{record:?}");
        }
        Ok(())
    })
}

#[test]
fn a_verdict_that_a_late_service_contradicts_is_reported_once() -> anyhow::Result<()> {
    run_scenario_in(&Setting { severity: Severity::Critical, ..Setting::new(1, &["eu"]) }, 1, async |regions| {
        let (world, client) = (&regions.world, regions.at(1)?);
        let keys = [uuid(), uuid(), uuid()];
        let grants = grant(&regions, &keys).await?;
        sleep(Duration::from_millis(SHORT_LEASE_MS.into()) + CHECKED).await;
        for ((key, grant), verdict) in keys.iter().zip(&grants).zip([Some(receipt()), None, None]) {
            ensure!(key_calls::resolve(client, key, grant.fencing, verdict).await?.is_ok());
        }
        for key in keys.iter().skip(1) {
            let retry = key_calls::ReserveCall::new(key, 2).granted(client).await?;
            key_calls::complete(client, key, &retry, &receipt()).await?;
        }
        expect_reports(world, 1, &keys, &[""; 3]).await?;
        for (key, grant) in keys.iter().zip(&grants).take(2) {
            key_calls::complete(client, key, grant, &declined()).await?;
        }
        let words = ["it has status 201", "nothing was executed", ""];
        expect_reports(world, 1, &keys, &words).await?;
        world.crash(&[1]).await;
        world.start(&[1]).await;
        expect_reports(world, 1, &keys, &words).await
    })
}
