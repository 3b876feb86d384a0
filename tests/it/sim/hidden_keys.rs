//! What a region says about a key whose latest state may be in another region: nothing that it does not know.

use std::time::Duration;

use anyhow::ensure;
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::claim_response::Outcome as Claimed;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::operator;
use super::orders::{order, receipt};
use super::regions::{PRESENT, Regions, THREE, run_scenario, run_scenario_with};
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall, TENANT};
use crate::regions::{tagged, until_replicated};
use crate::{clock, harness, http, policies};

const GLOBAL: &str = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nconsistency = \"global\"\n";
/// A policy whose keys are forgotten after a second.
const SHORT: &str =
    "[policy.short]\nendpoints = [\"short\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n";

/// The state of a key as a node reports it, or the error code.
async fn looked_up(regions: &Regions, node: u64, key: &str) -> anyhow::Result<String> {
    let answer = http::get(regions.world.api(node)?, &format!("/v1/keys/{TENANT}/{key}")).await?;
    let state = answer.json()?.get("state").and_then(|state| state.as_str().map(str::to_owned));
    Ok(state.unwrap_or_else(|| answer.code()))
}

/// Kills region `eu`, and waits until another one grants keys of its home.
async fn fail_over(regions: &Regions) -> anyhow::Result<()> {
    regions.world.crash(&[1]).await;
    regions.until_granted(2, "eu").await.map(drop)
}

/// A critical key of home `eu` whose lease has ended.
async fn with_unknown_outcome(regions: &Regions) -> anyhow::Result<String> {
    let (eu, key) = (regions.at(1)?, tagged("eu", 1)?);
    ReserveCall::new(&key, 1).lease_ms(1_000).granted(eu).await?;
    let unknown = |outcome| matches!(outcome, Outcome::OutcomeUnknown(_)).then_some(());
    ReserveCall::new(&key, 2).until(eu, "unknown in its outcome", unknown).await?;
    Ok(key)
}

/// Repeats a claim at `us` until it is answered, and expects that another worker holds the key.
async fn expect_in_progress(regions: &Regions, key: &str, nonce: u64) -> anyhow::Result<()> {
    let claim = async || Ok(key_calls::claim(regions.at(2)?, key, nonce).await.ok());
    let answer = harness::until("the claim is answered", AGREEMENT_TIMEOUT, claim).await?;
    ensure!(matches!(&answer, Claimed::NotClaimable(not) if not.state() == api::KeyState::Held), "{answer:?}");
    Ok(())
}

/// With `global`, every answered grant is replicated, so no key is in doubt when a region is lost.
#[test]
fn a_global_home_leaves_no_key_in_doubt() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        operator::make_global(&regions.world, 1, "eu").await?;
        let [done, running, unsent] = [tagged("eu", 1)?, tagged("eu", 1)?, tagged("eu", 1)?];
        let still = ReserveCall::new(&running, 1).granted(eu).await?;
        order(eu, &done).await?;
        regions.world.crash(&[1]).await;
        regions.until_granted(2, "eu").await?;
        ensure!(ReserveCall::new(&done, 2).replayed(us).await? == receipt());
        let fresh = ReserveCall::new(&unsent, 1).granted(us).await?;
        ensure!(!fresh.possible_duplicate && fresh.attempt == 1, "{fresh:?}");
        let outcome = regions.reserve_again(2, &running).await?;
        ensure!(matches!(outcome, Outcome::InProgress(_)), "another attempt is in progress: {outcome:?}");
        // The service is still running, and completes the key in another region.
        key_calls::complete(us, &running, &still, &receipt()).await?;
        ensure!(ReserveCall::new(&running, 3).replayed(us).await? == receipt());
        Ok(())
    })
}

/// If only an endpoint is `global`, that covers all calls on its keys, not only grants.
#[test]
fn a_checkpoint_of_a_global_endpoint_waits_for_another_region() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (world, eu, key) = (&regions.world, regions.at(1)?, tagged("eu", 1)?);
        policies::apply(world.api(1)?, 0, GLOBAL).await?;
        let grant = ReserveCall::new(&key, 1).granted(eu).await?;
        world.links(&[1], turmoil::hold);
        let alone = key_calls::checkpoint(eu, &key, &grant.token).await;
        ensure!(alone.is_err(), "only this region has the checkpoint: {alone:?}");
        world.links(&[1], turmoil::release);
        harness::until("the checkpoint is stored", AGREEMENT_TIMEOUT, async || {
            Ok((key_calls::checkpoint(eu, &key, &grant.token).await == Ok(Ok(()))).then_some(()))
        })
        .await
    })
}

/// An operator can see the state of a node without a majority, but it grants nothing.
#[test]
fn a_region_that_starts_without_the_others_can_be_inspected() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let world = &regions.world;
        world.crash(&[1, 2, 3]).await;
        world.start(&[1]).await;
        let page = async || Ok(http::get(world.api(1)?, "/metrics").await.ok().filter(|page| page.status == 200));
        harness::until("it answers", AGREEMENT_TIMEOUT, page).await?;
        let (eu, key) = (crate::client::Client::grpc(world.api(1)?)?, tagged("eu", 1)?);
        let refused = ReserveCall::new(&key, 1).refused(&eu).await?;
        ensure!(refused.is_unavailable(), "another region may act by now: {refused:?}");
        world.start(&[2]).await;
        regions.until_granted(1, "eu").await.map(drop)
    })
}

/// The last state of a key in another region is found after the home has moved. If that region is away, the key is not
/// reported as absent, and no other worker can claim it.
#[test]
fn a_key_that_an_unreachable_region_may_know_is_not_granted() -> anyhow::Result<()> {
    run_scenario_with(Severity::Critical, THREE, None, async |regions| {
        let (key, unsent) = (with_unknown_outcome(&regions).await?, tagged("eu", 1)?);
        regions.move_home(3, "eu", 2).await?;
        let found = looked_up(&regions, 2, &key).await?;
        ensure!(found == "outcome_unknown", "us acts, and eu granted it: {found}");
        ensure!(looked_up(&regions, 2, &unsent).await? == "key-unknown");
        regions.move_home(3, "eu", 1).await?;
        let claimed = key_calls::claim(regions.at(1)?, &key, 3).await?;
        ensure!(matches!(claimed, Claimed::Claimed(_)), "{claimed:?}");
        fail_over(&regions).await?;
        let second = key_calls::claim(regions.at(2)?, &key, 4).await;
        ensure!(second.is_err(), "a worker in eu has it: {second:?}");
        let hidden = looked_up(&regions, 2, &unsent).await?;
        ensure!(hidden == "store-unavailable", "eu may have granted it: {hidden}");
        regions.world.start(&[1]).await;
        expect_in_progress(&regions, &key, 5).await
    })
}

/// A key that a region may have granted before it was declared lost is reported as unknown, not as absent.
#[test]
fn what_a_lost_region_may_have_granted_stays_unknown() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        // The release is answered once it is replicated.
        policies::apply(regions.world.api(1)?, 0, GLOBAL).await?;
        let (eu, released, unsent) = (regions.at(1)?, tagged("eu", 1)?, tagged("eu", 1)?);
        let grant = ReserveCall::new(&released, 1).granted(eu).await?;
        ensure!(key_calls::release(eu, &released, &grant.token).await == Ok(Ok(())));
        ensure!(looked_up(&regions, 2, &released).await? == "released");
        fail_over(&regions).await?;
        operator::declare_lost(&regions.world, 2, "eu").await?;
        for key in [&unsent, &released] {
            harness::until("it may have been granted by the lost region", AGREEMENT_TIMEOUT, async || {
                let found = looked_up(&regions, 2, key).await?;
                ensure!(["store-unavailable", "grant-unknown"].contains(&found.as_str()), "it is {found}");
                Ok((found == "grant-unknown").then_some(()))
            })
            .await?;
        }
        let fresh = looked_up(&regions, 2, &regions.minted(2, "eu").await?).await?;
        ensure!(fresh == "key-unknown", "it was made after the takeover: {fresh}");
        Ok(())
    })
}

/// A worker repeats a claim that a lost region granted. The region may have voided it, so no other region returns it.
#[test]
fn no_other_region_returns_a_claim_of_a_lost_region() -> anyhow::Result<()> {
    run_scenario_with(Severity::Critical, THREE, None, async |regions| {
        let (world, key) = (&regions.world, with_unknown_outcome(&regions).await?);
        let claimed = key_calls::claim(regions.at(1)?, &key, 3).await?;
        ensure!(matches!(claimed, Claimed::Claimed(_)), "{claimed:?}");
        until_replicated(&[world.api(1)?], &[world.api(2)?]).await?;
        fail_over(&regions).await?;
        operator::declare_lost(world, 2, "eu").await?;
        expect_in_progress(&regions, &key, 3).await
    })
}

/// Changes of a grant in another region are kept when the home returns to the region that made the grant: a longer
/// lease, and a checkpoint.
#[test]
fn changes_of_another_region_hold_when_a_home_returns() -> anyhow::Result<()> {
    const LEASE_MS: u32 = 6_000;
    run_scenario(THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        policies::apply(regions.world.api(1)?, 0, SHORT).await?;
        sleep(PRESENT).await;
        let (key, gone) = (tagged("eu", 1)?, tagged("eu", 1)?);
        let grant = ReserveCall::new(&key, 1).lease_ms(LEASE_MS).granted(eu).await?;
        let short = |attempt| ReserveCall::new(&gone, attempt).endpoint("short").lease_ms(LEASE_MS);
        let forgotten = short(1).granted(eu).await?;
        let over = clock::now() + Duration::from_millis(u64::from(LEASE_MS) + 1_500);
        regions.move_home(3, "eu", 2).await?;
        ensure!(key_calls::extend(us, &key, &grant.token, key_calls::LONG_MS).await == Ok(Ok(())));
        ensure!(key_calls::checkpoint(us, &key, &grant.token).await == Ok(Ok(())));
        key_calls::complete(us, &gone, &forgotten, &receipt()).await?;
        short(2).until(us, "forgotten", |outcome| matches!(outcome, Outcome::Expired(_)).then_some(())).await?;
        regions.move_home(3, "eu", 1).await?;
        sleep(over.saturating_sub(clock::now())).await;
        let answer = regions.reserve_again(1, &key).await?;
        ensure!(matches!(answer, Outcome::InProgress(_)), "its lease was extended: {answer:?}");
        let answer = short(3).outcome(eu).await?;
        ensure!(matches!(answer, Outcome::Expired(_)), "the outdated lease has no effect: {answer:?}");
        ensure!(key_calls::release(eu, &key, &grant.token).await == Ok(Ok(())));
        let next = ReserveCall::new(&key, 3).granted(eu).await?;
        ensure!(next.checkpoint == Some(key_calls::step()), "{next:?}");
        Ok(())
    })
}

/// The horizon of an endpoint (R15) is replicated: after a failover, an expired tagged key is not executed as a new
/// one.
#[test]
fn a_retry_after_the_retention_is_executed_in_no_region() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (eu, us, key) = (regions.at(1)?, regions.at(2)?, tagged("eu", 1)?);
        policies::apply(regions.world.api(1)?, 0, SHORT).await?;
        let ask = |nonce| ReserveCall::new(&key, nonce).endpoint("short");
        key_calls::complete(eu, &key, &ask(1).granted(eu).await?, &receipt()).await?;
        // While any region still has the answer, it is replayed.
        let gone = |outcome| if let Outcome::Replay(_) = outcome { None } else { Some(outcome) };
        let late = ask(2).until(us, "forgotten", gone).await?;
        ensure!(matches!(late, Outcome::Expired(_)), "while its region is there: {late:?}");
        fail_over(&regions).await?;
        let late = ask(3).outcome(us).await?;
        ensure!(matches!(late, Outcome::Expired(_)), "after a takeover: {late:?}");
        Ok(())
    })
}
