//! Failures between regions, one case a test. At the end, all regions have the same answer to every key, or its holder
//! still has it.
//!
//! Each region has one node here, so the loss of a node is the loss of its region. The exception is the region that is
//! restored from a backup.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::{sleep, timeout};

use super::environment;
use super::operator;
use super::regions::{FAILOVER, LEASE, THREE, granted, run_scenario};
use crate::client;
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall, TENANT};
use crate::regions::tagged;
use crate::{clock, harness, payload, policies};

#[test]
fn a_region_is_lost_before_it_has_replicated_its_grants() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        let [done, running, unsent] = [tagged("eu", 1)?, tagged("eu", 1)?, tagged("eu", 1)?];
        let answer = payload::envelope(1, 100);
        regions.world.links(&[1], turmoil::partition);
        let still = ReserveCall::new(&running, 1).granted(eu).await?;
        let grant = ReserveCall::new(&done, 1).granted(eu).await?;
        key_calls::complete(eu, &done, &grant, &answer).await?;
        regions.world.crash(&[1]).await;
        regions.world.links(&[1], turmoil::repair);
        regions.until_granted(2, "eu").await?;
        for key in [&done, &running, &unsent] {
            let outcome = regions.reserve_again(3, key).await?;
            ensure!(matches!(outcome, Outcome::InDoubt(_)), "{key} may have been granted: {outcome:?}");
        }
        regions.world.start(&[1]).await;
        regions.until_replayed(&done, &answer).await?;
        let fresh = ReserveCall::new(&unsent, 1).until(us, "granted", granted).await?;
        ensure!(!fresh.possible_duplicate, "it was never granted: {fresh:?}");
        key_calls::complete(us, &running, &still, &answer).await?;
        regions.until_replayed(&running, &answer).await
    })
}

#[test]
fn a_region_is_lost_after_it_has_replicated_its_grants() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        let [done, running] = [tagged("eu", 1)?, tagged("eu", 1)?];
        let answer = payload::envelope(1, 100);
        let still = ReserveCall::new(&running, 1).granted(eu).await?;
        let grant = ReserveCall::new(&done, 1).granted(eu).await?;
        key_calls::complete(eu, &done, &grant, &answer).await?;
        sleep(Duration::from_secs(2)).await;
        regions.world.crash(&[1]).await;
        ensure!(ReserveCall::new(&done, 2).replayed(us).await? == answer, "it is known at once");
        regions.until_granted(2, "eu").await?;
        key_calls::complete(us, &running, &still, &answer).await?;
        regions.world.start(&[1]).await;
        regions.until_replayed(&running, &answer).await?;
        regions.until_replayed(&done, &answer).await
    })
}

/// The last renewal of the lost region is in the logs of the others, which learn only after an election that it is
/// committed. The home lease must not count from then.
#[test]
fn a_region_is_lost_that_led_the_group_over_all_regions() -> anyhow::Result<()> {
    /// Longer than the time between two renewals, and shorter than a leader continues without contact.
    const DEAF: Duration = Duration::from_millis(1_500);
    // If two regions are equal, the first one gets the leadership of the first partition after some seconds.
    run_scenario(THREE, Some(3), async |regions| {
        sleep(LEASE).await;
        let mut us = client::admin(regions.world.api(2)?)?;
        let request = api::SetFailoverRequest { signature: policies::signature(), manual: false };
        let started = clock::now();
        regions.world.links(&[1], |one, other| turmoil::partition_oneway(other, one));
        let (decided, ()) = tokio::join!(timeout(DEAF, us.set_failover(request)), sleep(DEAF));
        ensure!(!matches!(decided, Ok(Ok(_))), "another region leads the group: the test proves nothing");
        regions.world.crash(&[1]).await;
        regions.world.links(&[1], turmoil::repair);
        harness::until("us acts", AGREEMENT_TIMEOUT, async || Ok((regions.acting(2, "eu").await? == 2).then_some(())))
            .await?;
        regions.until_granted(2, "eu").await?;
        let took = clock::now() - started;
        ensure!(took < FAILOVER, "granted after {took:?}");
        Ok(())
    })
}

/// After a region was declared lost, keys that it may have granted are granted with the flag. If it returns, its
/// executions are found.
#[test]
fn a_region_is_declared_lost_and_returns() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        let [done, unsent] = [tagged("eu", 1)?, tagged("eu", 1)?];
        let (first, second) = (payload::envelope(1, 100), payload::envelope(2, 100));
        regions.world.links(&[1], turmoil::partition);
        let grant = ReserveCall::new(&done, 1).granted(eu).await?;
        key_calls::complete(eu, &done, &grant, &first).await?;
        regions.world.crash(&[1]).await;
        regions.world.links(&[1], turmoil::repair);
        regions.until_granted(2, "eu").await?;
        operator::declare_lost(&regions.world, 2, "eu").await?;
        for key in [&done, &unsent] {
            let again = ReserveCall::new(key, 2).until(us, "granted", granted).await?;
            ensure!(again.possible_duplicate, "{key} may have been granted: {again:?}");
            key_calls::complete(us, key, &again, &second).await?;
        }
        let fresh = ReserveCall::new(&regions.minted(2, "eu").await?, 1).granted(us).await?;
        ensure!(!fresh.possible_duplicate, "it was not granted before: {fresh:?}");
        regions.world.start(&[1]).await;
        let found = regions.until_found().await?;
        let [conflict] = &found[..] else { bail!("one key ran twice: {found:?}") };
        ensure!(conflict.answer.as_ref() == Some(&second) && conflict.ran == [first], "{conflict:?}");
        regions.until_replayed(&done, &second).await?;
        regions.until_replayed(&unsent, &second).await
    })
}

/// Two regions are lost one after the other, each with grants that it has not replicated.
#[test]
fn two_epochs_are_unsettled_at_the_same_time() -> anyhow::Result<()> {
    run_scenario(&["eu", "us", "ap", "sa", "au"], None, async |regions| {
        let mut grants = Vec::new();
        for _ in 0..2 {
            let last = regions.world.nodes().last().context("no nodes")?;
            let acting = regions.acting(last, "eu").await?;
            let client = regions.at(acting)?;
            regions.world.links(&[acting], turmoil::partition);
            // The key is of the epoch that this region opened, so the region may grant it.
            let key = regions.minted(acting, "eu").await?;
            let grant = ReserveCall::new(&key, 1).granted(client).await?;
            regions.world.crash(&[acting]).await;
            regions.world.links(&[acting], turmoil::repair);
            regions.until_granted(last, "eu").await?;
            grants.push((acting, key, grant));
        }
        for (_, key, _) in &grants {
            let outcome = regions.reserve_again(5, key).await?;
            ensure!(matches!(outcome, Outcome::InDoubt(_)), "{key}: {outcome:?}");
        }
        // The region that was lost last returns first.
        for (node, key, grant) in grants.iter().rev() {
            regions.world.start(&[*node]).await;
            let answer = payload::envelope(*node, 100);
            harness::until("the outcome is replicated", AGREEMENT_TIMEOUT, async || {
                Ok(key_calls::complete(regions.at(5)?, key, grant, &answer).await.ok())
            })
            .await?;
        }
        for (node, key, _) in &grants {
            regions.until_replayed(key, &payload::envelope(*node, 100)).await?;
        }
        Ok(())
    })
}

/// A region that is cut off stops granting when its home lease ends. It accepts completions until it learns that
/// another region acts.
#[test]
fn a_region_is_cut_off_and_keeps_running() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        let [done, running, unsent] = [tagged("eu", 1)?, tagged("eu", 1)?, tagged("eu", 1)?];
        let answer = payload::envelope(1, 100);
        let grant = ReserveCall::new(&done, 1).granted(eu).await?;
        key_calls::complete(eu, &done, &grant, &answer).await?;
        regions.world.links(&[1], turmoil::partition);
        let still = ReserveCall::new(&running, 1).granted(eu).await?;
        sleep(LEASE).await;
        let late = ReserveCall::new(&unsent, 1).send(eu).await;
        ensure!(late.is_err(), "it has no lease any more: {late:?}");
        ensure!(ReserveCall::new(&done, 2).replayed(eu).await? == answer, "replays continue");
        regions.until_granted(2, "eu").await?;
        let outcome = regions.reserve_again(2, &running).await?;
        ensure!(matches!(outcome, Outcome::InDoubt(_)), "{outcome:?}");
        // At the region that was succeeded and does not know it yet.
        key_calls::complete(eu, &running, &still, &answer).await?;
        regions.world.links(&[1], turmoil::repair);
        regions.until_replayed(&running, &answer).await?;
        ReserveCall::new(&unsent, 2).until(us, "granted", granted).await?;
        Ok(())
    })
}

/// A region is cut off for a day of wall-clock time, in steps that log time accepts. Others grant keys every hour, and
/// the region catches up without an operator.
#[test]
fn a_region_is_away_for_a_day() -> anyhow::Result<()> {
    const STEP: Duration = Duration::from_secs(58 * 60);
    const STEPS: u32 = 25;
    run_scenario(THREE, None, async |regions| {
        let began_ms = clock::wall_unix_ms();
        regions.world.links(&[1], turmoil::partition);
        let (key, answer) = (tagged("eu", 1)?, payload::envelope(0, 100));
        let grant = ReserveCall::new(&key, 1).granted(regions.at(1)?).await?;
        key_calls::complete(regions.at(1)?, &key, &grant, &answer).await?;
        let mut answered = vec![(key, answer)];
        regions.until_granted(2, "eu").await?;
        for step in 1..=STEPS {
            environment::skip(STEP);
            // Log time follows within two seconds. After two steps at once it would wait for an operator.
            sleep(Duration::from_secs(3)).await;
            for (node, home) in [(2, "eu"), (3, "ap")] {
                let (key, answer) = (regions.minted(node, home).await?, payload::envelope(step.into(), 1_000));
                let grant = ReserveCall::new(&key, 1).granted(regions.at(node)?).await?;
                key_calls::complete(regions.at(node)?, &key, &grant, &answer).await?;
                answered.push((key, answer));
            }
        }
        regions.world.links(&[1], turmoil::repair);
        for (key, answer) in &answered {
            regions.until_replayed(key, answer).await?;
        }
        let end_ms = began_ms + u64::try_from((STEP * STEPS).as_millis())?;
        for node in regions.world.nodes() {
            let status =
                client::admin(regions.world.api(node)?)?.status(api::StatusRequest::default()).await?.into_inner();
            let is_there = |group: &api::GroupStatus| !group.clock_held && group.log_time_unix_ms >= end_ms;
            ensure!(status.groups.iter().all(is_there), "a day has passed at node {node}: {status:?}");
        }
        regions.until_granted(1, "eu").await?;
        Ok(())
    })
}

/// A `Reserve` that another region forwarded arrives after a failover. Its caller got no response, so no client may
/// execute it beside the next holder.
#[test]
fn a_forwarded_reserve_arrives_after_a_failover() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (us, ap) = (regions.at(2)?, regions.at(3)?);
        let key = tagged("eu", 1)?;
        regions.world.links(&[1], turmoil::hold);
        let first = ReserveCall::new(&key, 1).send(us).await;
        ensure!(first.as_ref().is_err_and(|failure| !failure.definite), "it is on its way: {first:?}");
        regions.until_granted(3, "eu").await?;
        let outcome = regions.reserve_again(3, &key).await?;
        ensure!(matches!(outcome, Outcome::InDoubt(_)), "{outcome:?}");
        regions.world.links(&[1], turmoil::release);
        let end = AGREEMENT_TIMEOUT + Duration::from_millis(u64::from(key_calls::LONG_MS));
        let grant = harness::until("it is granted again", end, async || {
            Ok(ReserveCall::new(&key, 2).send(ap).await.ok().and_then(granted))
        });
        let (grant, answer) = (grant.await?, payload::envelope(1, 100));
        key_calls::complete(ap, &key, &grant, &answer).await?;
        regions.until_replayed(&key, &answer).await
    })
}

/// A grant leaves its region while the home lease runs, and does not arrive before another region acts. A client may
/// have received it, so the next grant is flagged.
#[test]
fn a_grant_is_in_flight_during_a_failover() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let (us, ap) = (regions.at(2)?, regions.at(3)?);
        // This opens every connection that the next call needs.
        ReserveCall::new(&tagged("eu", 1)?, 1).granted(us).await?;
        let key = tagged("eu", 1)?;
        let ask = ReserveCall::new(&key, 1).lease_ms(1_000);
        let mut there = ReservationsClient::new(client::channel(regions.world.api(1)?)?);
        // The region has granted the key then, and its response takes at least 10 ms to another region.
        let hold = async {
            let look = api::LookupRequest { tenant: TENANT.to_owned(), key: key.clone() };
            while there.lookup(look.clone()).await.map_or(true, |known| known.into_inner().record.is_none()) {
                sleep(Duration::from_millis(1)).await;
            }
            regions.world.links(&[1], turmoil::hold);
        };
        let (first, ()) = tokio::join!(ask.send(us), hold);
        ensure!(first.as_ref().is_err_and(|failure| !failure.definite), "the answer is on its way: {first:?}");
        regions.until_granted(3, "eu").await?;
        let outcome = regions.reserve_again(3, &key).await?;
        ensure!(matches!(outcome, Outcome::InDoubt(_)), "{outcome:?}");
        regions.world.links(&[1], turmoil::release);
        let grant = harness::until("it is granted again", AGREEMENT_TIMEOUT, async || {
            Ok(ReserveCall::new(&key, 2).send(ap).await.ok().and_then(granted))
        });
        let (grant, answer) = (grant.await?, payload::envelope(1, 100));
        ensure!(grant.possible_duplicate, "the first grant had left: {grant:?}");
        key_calls::complete(ap, &key, &grant, &answer).await?;
        regions.until_replayed(&key, &answer).await
    })
}

/// A region loses two of its three disks, and the third has an older state.
#[test]
fn a_region_is_restored_from_a_backup() -> anyhow::Result<()> {
    run_scenario(&["eu", "eu", "eu"], None, async |regions| {
        let eu = regions.at(3)?;
        let [known, gone, running] = [tagged("eu", 1)?, tagged("eu", 1)?, tagged("eu", 1)?];
        let (answer, other) = (payload::envelope(1, 100), payload::envelope(2, 100));
        let grant = ReserveCall::new(&known, 1).granted(eu).await?;
        key_calls::complete(eu, &known, &grant, &answer).await?;
        sleep(Duration::from_secs(2)).await;
        regions.world.keep(&[3]).await;
        let grant = ReserveCall::new(&gone, 1).granted(eu).await?;
        key_calls::complete(eu, &gone, &grant, &answer).await?;
        let still = ReserveCall::new(&running, 1).granted(eu).await?;

        regions.world.crash(&[1, 2]).await;
        regions.world.forget(&[3]).await;
        regions.world.restore(3).await;
        regions.world.start(&[3]).await;
        regions.accept_loss(3).await?;
        ensure!(ReserveCall::new(&known, 2).replayed(eu).await? == answer, "it was in the backup");
        let again = ReserveCall::new(&gone, 2).granted(eu).await?;
        ensure!(
            again.possible_duplicate && key_calls::fencing(&again) > key_calls::fencing(&grant),
            "it ran: {again:?}"
        );
        key_calls::complete(eu, &gone, &grant, &answer).await?;
        ensure!(ReserveCall::new(&gone, 3).replayed(eu).await? == answer, "its service reports it again");
        key_calls::complete(eu, &running, &still, &other).await?;
        ensure!(ReserveCall::new(&running, 2).replayed(eu).await? == other, "it ran all the while");
        let fresh = ReserveCall::new(&regions.minted(3, "eu").await?, 1).granted(eu).await?;
        ensure!(!fresh.possible_duplicate, "it was not granted before: {fresh:?}");
        Ok(())
    })
}

#[test]
fn a_home_moves_and_comes_back_with_grants_in_flight() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let mut grants: Option<(String, api::Granted, api::Envelope)> = None;
        for to in [2, 3, 1] {
            let key = regions.minted(2, "eu").await?;
            let grant = ReserveCall::new(&key, 1).granted(regions.at(1)?).await?;
            regions.move_home(3, "eu", to).await?;
            if let Some((key, grant, answer)) = &grants {
                let again = key_calls::complete(regions.at(to)?, key, grant, answer).await?;
                ensure!(again == api::Recorded::Repeated, "its service reports it again: {again:?}");
            }
            let outcome = regions.reserve_again(2, &key).await?;
            ensure!(matches!(outcome, Outcome::InProgress(_)), "it is in progress, and not in doubt: {outcome:?}");
            let answer = payload::envelope(to, 100);
            key_calls::complete(regions.at(3)?, &key, &grant, &answer).await?;
            regions.until_replayed(&key, &answer).await?;
            grants = Some((key, grant, answer));
        }
        Ok(())
    })
}

/// Home leases become longer, then shorter. The acting region relies on the new length at once, and the others wait for
/// as long.
#[test]
fn home_leases_become_longer_and_shorter() -> anyhow::Result<()> {
    const LONG: Duration = Duration::from_secs(40);
    const SHORT: Duration = Duration::from_secs(9);
    run_scenario(THREE, None, async |regions| {
        let change = async |home_lease| operator::set_home_lease(&regions.world, 2, home_lease).await;
        change(LONG).await?;
        // The setting is replicated, and applies from the next renewal.
        sleep(Duration::from_secs(3)).await;
        regions.world.links(&[1], turmoil::partition);
        sleep(3 * LONG / 4).await;
        ReserveCall::new(&tagged("eu", 1)?, 1).granted(regions.at(1)?).await?;
        ensure!(regions.acting(2, "eu").await? == 1, "it relies on its lease");
        harness::until("us acts", AGREEMENT_TIMEOUT, async || Ok((regions.acting(2, "eu").await? == 2).then_some(())))
            .await?;
        regions.world.links(&[1], turmoil::repair);

        change(SHORT).await?;
        let is_second = async || Ok(regions.minted(1, "ap").await?.starts_with("hf1.ap.2.").then_some(()));
        harness::until("ap continues in an epoch with shorter leases", AGREEMENT_TIMEOUT, is_second).await?;
        sleep(Duration::from_secs(3)).await;
        let started = clock::now();
        regions.world.crash(&[3]).await;
        harness::until("another region acts", AGREEMENT_TIMEOUT, async || {
            Ok((regions.acting(2, "ap").await? != 3).then_some(()))
        })
        .await?;
        let took = clock::now() - started;
        ensure!(took < SHORT + Duration::from_secs(5), "the others went on to wait for the long one: {took:?}");
        Ok(())
    })
}

/// A region that was lost gets its home back automatically, and no key is in doubt.
#[test]
fn a_home_returns_automatically() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        regions.world.crash(&[1]).await;
        regions.until_granted(2, "eu").await?;
        ensure!(regions.acting(2, "eu").await? != 1);
        regions.world.start(&[1]).await;
        harness::until("its region acts again", AGREEMENT_TIMEOUT, async || {
            Ok((regions.acting(2, "eu").await? == 1).then_some(()))
        })
        .await?;
        ReserveCall::new(&tagged("eu", 1)?, 1).until(regions.at(2)?, "granted", granted).await?;
        Ok(())
    })
}

/// Under manual failover, the home of a lost region stays there until an operator moves it. It does not return with the
/// region, but when the operator moves it back.
#[test]
fn a_home_waits_for_an_operator_where_failover_is_manual() -> anyhow::Result<()> {
    run_scenario(THREE, None, async |regions| {
        let set = api::SetFailoverRequest { signature: policies::signature(), manual: true };
        client::admin(regions.world.api(2)?)?.set_failover(set).await?;
        regions.world.crash(&[1]).await;
        sleep(2 * LEASE).await;
        ensure!(regions.acting(2, "eu").await? == 1 && regions.acting(3, "eu").await? == 1, "failover is manual");
        let fresh = tagged("eu", 1)?;
        let refused = harness::until("the error names the command", AGREEMENT_TIMEOUT, async || {
            let refused = ReserveCall::new(&fresh, 1).send(regions.at(2)?).await.err();
            Ok(refused.filter(|failure| failure.text.contains("`holdfast ctl home move`")))
        });
        let refused = refused.await?;
        ensure!(refused.is_unavailable() && refused.definite, "{refused:?}");
        // This region is not the next in the home's order. The home lease has ended long ago.
        timeout(LEASE, regions.move_home(2, "eu", 3)).await??;
        regions.until_granted(2, "eu").await?;
        regions.world.start(&[1]).await;
        regions.until_granted(1, "eu").await?;
        sleep(2 * LEASE).await;
        ensure!(regions.acting(1, "eu").await? == 3, "it does not take its home back automatically");
        regions.move_home(2, "eu", 1).await?;
        ReserveCall::new(&fresh, 1).until(regions.at(2)?, "granted", granted).await?;
        Ok(())
    })
}

#[test]
fn of_two_regions_and_a_witness_each_may_be_lost() -> anyhow::Result<()> {
    run_scenario(THREE, Some(3), async |regions| {
        for lost in [1, 3, 2] {
            regions.world.crash(&[lost]).await;
            let survivor = if lost == 2 { 1 } else { 2 };
            regions.until_granted(survivor, "eu").await?;
            regions.until_granted(survivor, "us").await?;
            regions.world.start(&[lost]).await;
            super::absences::until_ready(&regions.world, lost).await?;
            let key = regions.minted(survivor, "eu").await?;
            let grant = ReserveCall::new(&key, 1).until(regions.at(lost)?, "granted", granted).await?;
            let answer = payload::envelope(lost, 100);
            key_calls::complete(regions.at(survivor)?, &key, &grant, &answer).await?;
            regions.until_replayed(&key, &answer).await?;
        }
        Ok(())
    })
}
