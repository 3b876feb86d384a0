//! Regions that grant keys as `local`: what each of them does while it is cut off, and what they agree on afterwards.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::orders::uuid;
use super::regions::{LEASE, THREE, granted, run_scenario_with};
use super::world::host;
use crate::client;
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall, until};
use crate::regions::tagged;
use crate::{harness, payload, policies};

/// Any home may have granted a registered key, so one `global` home ends `local` grants of such keys everywhere.
#[test]
fn no_registered_key_is_local_while_a_home_is_global() -> anyhow::Result<()> {
    run_scenario_with(Severity::Low, THREE, None, async |regions| {
        let (us, world) = (regions.at(2)?, &regions.world);
        let epoch = async || anyhow::Ok(key_calls::fencing(&until(us, ReserveCall::new(&uuid(), 1), granted).await?).0);
        harness::until("a key is local", AGREEMENT_TIMEOUT, async || Ok((epoch().await? == 0).then_some(()))).await?;
        let (signature, home) = (policies::signature(), "eu".to_owned());
        let request = api::SetHomeConsistencyRequest { signature, home, global: true };
        client::admin(world.api(2)?)?.set_home_consistency(request).await?;
        sleep(LEASE).await;
        for _ in 0..20 {
            ensure!(epoch().await? > 0, "eu may have granted the key");
        }
        Ok(())
    })
}

/// A `local` key is granted by the region that receives the request, even by one that has been cut off for long. When
/// the regions reach each other again, they agree on one answer, and on the conflict.
#[test]
fn two_disconnected_regions_grant_a_local_key() -> anyhow::Result<()> {
    run_scenario_with(Severity::Low, THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        regions.until_granted(2, "us").await?;
        regions.world.links(&[2], turmoil::partition);
        sleep(LEASE).await;
        let left = tagged("us", 1)?;
        ReserveCall::new(&left, 1).lease_ms(500).granted(us).await?;
        let again = until(us, ReserveCall::new(&left, 2), granted).await?;
        ensure!(again.possible_duplicate, "leases run out there as ever: {again:?}");
        let key = tagged("eu", 1)?;
        let (first, second) = (payload::envelope(1, 100), payload::envelope(2, 100));
        for (client, number, answer) in [(eu, 1, &first), (us, 2, &second)] {
            let grant = ReserveCall::new(&key, number).granted(client).await?;
            ensure!(!grant.possible_duplicate, "no other grant is known: {grant:?}");
            key_calls::complete(client, &key, &grant, answer).await?;
            ensure!(ReserveCall::new(&key, 9).replayed(client).await? == *answer, "the region has its own answer");
        }
        regions.world.links(&[2], turmoil::repair);
        let agreed = regions.until_found().await?;
        let [conflict] = &agreed[..] else { bail!("one key ran twice: {agreed:?}") };
        // Neither region knew of the other's grant. The one that is earlier in its region's stream wins.
        ensure!(conflict.answer.as_ref() == Some(&first) && conflict.ran == [second], "{conflict:?}");
        regions.until_replayed(&key, &first).await
    })
}

/// A `local` grant of one region does not block another region, whose grant is flagged. The region that made a grant
/// completes it, whichever region receives the completion.
#[test]
fn a_local_key_is_granted_in_two_regions_with_the_flag() -> anyhow::Result<()> {
    run_scenario_with(Severity::Low, THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        let (key, answer) = (tagged("eu", 1)?, payload::envelope(1, 100));
        let grant = ReserveCall::new(&key, 1).granted(eu).await?;
        ensure!(key_calls::fencing(&grant).0 == 0 && !grant.possible_duplicate, "{grant:?}");
        sleep(Duration::from_secs(2)).await;
        let beside = ReserveCall::new(&key, 2).granted(us).await?;
        ensure!(beside.possible_duplicate, "the other region has replicated its grant: {beside:?}");
        ensure!(key_calls::release(us, &key, &beside.token).await == Ok(Ok(())), "it is released");
        key_calls::complete(us, &key, &grant, &answer).await?;
        regions.until_replayed(&key, &answer).await
    })
}

/// An endpoint that fails open continues in a region that reaches no other, once no region can hold the home lease. Its
/// grants are flagged. Duplicates are found, even if one of the two was never completed.
#[test]
fn an_endpoint_that_fails_open_grants_without_a_home_lease() -> anyhow::Result<()> {
    run_scenario_with(Severity::Medium, THREE, None, async |regions| {
        let (eu, us) = (regions.at(1)?, regions.at(2)?);
        let [first, second, third] = [1, 2, 3].map(|number| payload::envelope(number, 100));
        let [leased, twice, silent, running] = [(); 4].map(|()| tagged("eu", 1));
        let (leased, twice, silent, running) = (leased?, twice?, silent?, running?);
        let grant = ReserveCall::new(&leased, 1).granted(us).await?;
        ensure!(key_calls::fencing(&grant).0 > 0 && !grant.possible_duplicate, "while there is a lease: {grant:?}");
        regions.world.links(&[2], turmoil::partition);
        let beside = until(us, ReserveCall::new(&twice, 1), granted).await?;
        ensure!(key_calls::fencing(&beside).0 == 0 && beside.possible_duplicate, "{beside:?}");
        key_calls::complete(us, &twice, &beside, &second).await?;
        ReserveCall::new(&silent, 1).granted(us).await?;
        let alone = ReserveCall::new(&running, 1).lease_ms(120_000).granted(us).await?;
        for key in [&twice, &silent] {
            let grant = ReserveCall::new(key, 2).granted(eu).await?;
            ensure!(!grant.possible_duplicate, "no other grant is known: {grant:?}");
            key_calls::complete(eu, key, &grant, &first).await?;
        }
        regions.world.links(&[2], turmoil::repair);
        regions.until_granted(2, "eu").await?;
        let again = ReserveCall::new(&running, 1).granted(us).await?;
        ensure!(
            again.repeated && key_calls::fencing(&again) == key_calls::fencing(&alone),
            "it is this region's: {again:?}"
        );
        key_calls::complete(us, &running, &alone, &third).await?;
        let mut found = Vec::new();
        for node in regions.world.nodes() {
            let both = async || Ok(regions.conflicts(node).await.ok().filter(|found| found.len() == 2));
            found = harness::until("both are found", AGREEMENT_TIMEOUT, both).await?;
        }
        found.sort_by_key(|conflict| conflict.key != twice);
        let ran: Vec<_> = found.iter().map(|conflict| (&conflict.key, conflict.ran.as_slice())).collect();
        ensure!(ran == [(&twice, &[second][..]), (&silent, &[])], "{found:?}");
        for key in [&twice, &silent] {
            regions.until_replayed(key, &first).await?;
        }
        regions.until_replayed(&running, &third).await
    })
}

/// Only the leader of a region knows all of its `local` grants. Other nodes of the region ask it first, even if they
/// reach the region that acts for the key's home, which may not know the grant yet.
#[test]
fn every_node_of_a_region_returns_the_same_response() -> anyhow::Result<()> {
    run_scenario_with(Severity::Medium, &["eu", "us", "us", "us", "ap"], None, async |regions| {
        let topology = api::TopologyRequest {};
        let mut known = ReservationsClient::new(client::channel(regions.world.api(2)?)?);
        let leads = known.topology(topology).await?.into_inner().leaders.first().copied().context("no leader")?;
        let follows = (2..5).find(|node| *node != leads).context("the region has no follower")?;
        let (leader, follower) = (regions.at(leads)?, regions.at(follows)?);
        let (key, answer) = (tagged("eu", 1)?, payload::envelope(1, 100));
        let between = |change: fn(String, String)| [1, 5].map(|far| change(host(leads), host(far)));
        between(turmoil::partition);
        let grant = until(leader, ReserveCall::new(&key, 1), granted).await?;
        ensure!(key_calls::fencing(&grant).0 == 0 && grant.possible_duplicate, "{grant:?}");
        let beside = ReserveCall::new(&key, 2).outcome(follower).await?;
        ensure!(matches!(beside, Outcome::InProgress(_)), "its region has granted it: {beside:?}");
        key_calls::complete(follower, &key, &grant, &answer).await?;
        ensure!(ReserveCall::new(&key, 3).replayed(follower).await? == answer, "its region has the answer");
        between(turmoil::repair);
        regions.until_replayed(&key, &answer).await
    })
}

/// A region that treats an endpoint as `local` has applied all earlier grants, so no key is granted beside its holder
/// without the flag. A call that waits for a `local` grant while the endpoint changes back gets the next grant from the
/// acting region.
#[test]
fn an_endpoint_becomes_local_and_back_with_everything_replicated() -> anyhow::Result<()> {
    run_scenario_with(Severity::High, THREE, None, async |regions| {
        let (api, eu, us) = (regions.world.api(1)?, regions.at(1)?, regions.at(2)?);
        let policy = |consistency| {
            let on_lapse = if consistency == "local" { "on_lapse = 'regrant'" } else { "" };
            format!("[policy.all]\nendpoints = ['*']\nseverity = 'high'\nconsistency = '{consistency}'\n{on_lapse}")
        };
        for round in 0..3 {
            let key = regions.minted(1, "eu").await?;
            let grant = ReserveCall::new(&key, 1).lease_ms(60_000).granted(eu).await?;
            ensure!(key_calls::fencing(&grant).0 > 0, "{grant:?}");
            policies::apply(api, 2 * round, &policy("local")).await?;
            let beside = until(us, ReserveCall::new(&key, 2), Some).await?;
            ensure!(matches!(beside, Outcome::InProgress(_)), "its holder may be at work: {beside:?}");
            let fresh = regions.minted(1, "eu").await?;
            let is_local = |outcome| granted(outcome).filter(|grant| key_calls::fencing(grant).0 == 0);
            let local = until(us, ReserveCall::new(&fresh, 1), is_local).await?;
            policies::apply(api, 2 * round + 1, &policy("home")).await?;
            let (next, released) =
                tokio::join!(until(us, ReserveCall::new(&fresh, 2).wait_ms(5_000), granted), async {
                    sleep(Duration::from_secs(2)).await;
                    key_calls::release(us, &fresh, &local.token).await
                });
            ensure!(released == Ok(Ok(())), "{released:?}");
            ensure!(key_calls::fencing(&next?).0 > 0, "it is not for this region to grant any more");
        }
        Ok(())
    })
}
