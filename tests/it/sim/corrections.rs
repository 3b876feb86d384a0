//! Stories, counts and corrections of keys in three regions (R23), while homes move.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::queries_client::QueriesClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::doubt::{critical, grant};
use super::orders::{expect_replayed, receipt, uuid};
use super::regions::Regions;
use super::registration::{REPLICATED, SHORT_LEASE_MS, run};
use super::verdicts::resolve_during_outage;
use crate::key_calls::{self, ReserveCall, TENANT, correct, look_up};
use crate::metrics::Scraped;
use crate::{client, policies};

fn failure() -> api::Envelope {
    api::Envelope { status: 500, ..api::Envelope::default() }
}

pub(super) async fn listed(regions: &Regions, node: u64, filter: api::ListKeysRequest) -> anyhow::Result<Vec<String>> {
    let mut queries = QueriesClient::new(client::channel(regions.world.api(node)?)?);
    let page = queries.list_keys(api::ListKeysRequest { tenant: TENANT.to_owned(), ..filter }).await?.into_inner();
    Ok(page.keys.into_iter().map(|summary| summary.key).filter(|key| !key.starts_with("hf1.")).collect())
}

#[test]
fn a_failure_is_corrected_wherever_its_home_is_and_a_late_copy_does_not_return() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let (world, keys) = (&regions.world, [uuid(), uuid()]);
        let grants = grant(&regions, &keys).await?;
        for (key, grant) in keys.iter().zip(&grants) {
            key_calls::complete(regions.at(1)?, key, grant, &failure()).await?;
        }
        sleep(REPLICATED).await;
        let failed = api::ListKeysRequest { failed: true, cause: "status".to_owned(), ..Default::default() };
        ensure!(listed(&regions, 3, failed.clone()).await?.len() == 2);

        // The first is corrected by the region that has stored it, and the second by one that has no record of it.
        for (key, acting) in keys.iter().zip([1, 2]) {
            regions.move_home(1, "eu", acting).await?;
            let seen = look_up(world.api(3)?, key).await?;
            ensure!(correct(regions.at(3)?, key, &seen, None).await? == Ok(api::KeyState::Released));
            ensure!(correct(regions.at(1)?, key, &seen, Some(receipt())).await? == Err(api::KeyState::Released));
        }
        regions.move_home(1, "eu", 1).await?;
        for (key, first) in keys.iter().zip(&grants) {
            key_calls::complete(regions.at(1)?, key, first, &failure()).await?;
            let retry = ReserveCall::new(key, 2).granted(regions.at(1)?).await?;
            ensure!(!retry.possible_duplicate && key_calls::fencing(&retry) > key_calls::fencing(first), "{retry:?}");
            key_calls::complete(regions.at(1)?, key, &retry, &receipt()).await?;
            ensure!(look_up(world.api(2)?, key).await?.revision.is_none(), "a success is never replaced");
        }
        sleep(REPLICATED).await;
        expect_replayed(&regions, &[1, 2, 3], &keys).await?;
        ensure!(listed(&regions, 2, failed).await?.is_empty() && regions.conflicts(1).await?.is_empty());
        Ok(())
    })
}

#[test]
fn a_verdict_on_a_key_in_doubt_is_corrected_when_its_region_is_back() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let (world, [executed, released, ..]) = (&regions.world, resolve_during_outage(&regions).await?);
        let seen = look_up(world.api(1)?, &executed).await?;
        ensure!(correct(regions.at(1)?, &executed, &seen, None).await?.is_err(), "its service has reported a response");
        let created = api::Envelope { status: 202, ..api::Envelope::default() };
        ensure!(seen.revision.is_some(), "{seen:?}");
        ensure!(correct(regions.at(1)?, &executed, &seen, Some(created.clone())).await?.is_err(), "eu has stored it");
        regions.move_home(1, "eu", 2).await?;
        ensure!(correct(regions.at(1)?, &executed, &seen, Some(created)).await? == Ok(api::KeyState::Completed));
        regions.move_home(1, "eu", 1).await?;
        let seen = look_up(world.api(1)?, &released).await?;
        ensure!(correct(regions.at(2)?, &released, &seen, None).await? == Ok(api::KeyState::Released));
        sleep(REPLICATED).await;
        for node in 1..=3 {
            ensure!(ReserveCall::new(&executed, 2).replayed(regions.at(node)?).await?.status == 202, "node {node}");
        }
        let outcome = ReserveCall::new(&released, 2).outcome(regions.at(3)?).await?;
        ensure!(matches!(outcome, Outcome::Granted(_)), "{outcome:?}");
        Ok(())
    })
}

#[test]
fn a_broken_upload_is_held_in_every_region_until_it_expires() -> anyhow::Result<()> {
    const RETENTION: Duration = Duration::from_secs(20);
    run(&critical()?, async |regions| {
        let (world, keys, eu) = (&regions.world, [uuid(), uuid()], regions.at(1)?);
        let policy = "[policy.files]\nendpoints = ['files']\nseverity = 'high'\nretention = '20s'\nlease = '3s'\n";
        policies::apply(world.api(1)?, 0, policy).await?;
        sleep(REPLICATED).await;
        for (key, cause) in keys.iter().zip(["upload", "disconnect"]) {
            let grant = ReserveCall::new(key, 1).endpoint("files").once().granted(eu).await?;
            let (tenant, key, cause) = (TENANT.to_owned(), key.clone(), cause.to_owned());
            let extend = api::ExtendRequest { tenant, key, token: grant.token, lease_ms: SHORT_LEASE_MS, cause };
            ensure!(eu.extend(extend).await.is_ok());
        }
        sleep(Duration::from_millis(SHORT_LEASE_MS.into()) + REPLICATED).await;
        regions.move_home(1, "eu", 2).await?;
        let retry = ReserveCall::new(&keys[0], 2).endpoint("files").once().outcome(regions.at(2)?).await?;
        ensure!(matches!(retry, Outcome::OutcomeUnknown(_)), "{retry:?}");
        let filter = api::ListKeysRequest { endpoint: "files".to_owned(), ..Default::default() };
        ensure!(listed(&regions, 3, filter.clone()).await?.len() == 2);
        sleep(2 * RETENTION).await;
        for node in 1..=3 {
            ensure!(listed(&regions, node, filter.clone()).await? == keys[1..], "node {node}");
        }
        Ok(())
    })
}

#[test]
fn every_region_counts_a_held_key_and_knows_its_story() -> anyhow::Result<()> {
    run(&critical()?, async |regions| {
        let (world, key, eu) = (&regions.world, uuid(), regions.at(1)?);
        let held = async |node| anyhow::Ok(Scraped::of(world.api(node)?).await?.sum("holdfast_keys_held"));
        let before = held(1).await?;
        let request = api::ReserveRequest { correlation_id: "c-7".to_owned(), ..ReserveCall::new(&key, 1).message() };
        let Some(Outcome::Granted(grant)) = eu.reserve(request).await.ok().context("no outcome")?.outcome else {
            anyhow::bail!("{key} is not granted")
        };
        let (tenant, cause) = (TENANT.to_owned(), "timeout".to_owned());
        let extend =
            api::ExtendRequest { tenant, key: key.clone(), token: grant.token, lease_ms: SHORT_LEASE_MS, cause };
        ensure!(eu.extend(extend).await.is_ok());
        sleep(Duration::from_millis(SHORT_LEASE_MS.into()) + REPLICATED).await;
        regions.move_home(1, "eu", 2).await?;
        world.crash(&[3]).await;
        world.start(&[3]).await;
        regions.until_all_granted(3).await?;
        for node in 1..=3 {
            let filter = api::ListKeysRequest { cause: "timeout".to_owned(), ..Default::default() };
            ensure!(
                listed(&regions, node, filter).await? == [key.clone()] && held(node).await? == before + 1.0,
                "node {node}"
            );
        }
        let record = look_up(world.api(3)?, &key).await?;
        ensure!((&*record.correlation_id, &*record.cause) == ("c-7", "timeout"), "{record:?}");
        ensure!(key_calls::resolve(regions.at(2)?, &key, record.fencing, Some(receipt())).await?.is_ok());
        sleep(REPLICATED).await;
        ensure!(held(1).await? == before, "the record of eu still says that it is held, and does not count");
        ensure!(look_up(world.api(1)?, &key).await?.correlation_id.is_empty());
        Ok(())
    })
}
