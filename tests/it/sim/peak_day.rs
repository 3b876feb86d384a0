//! What a cluster does without load, and with more than it can serve in time.

use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::future::try_join_all;
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::{sleep, timeout};

use super::orders::{order, receipt, uuid};
use super::regions::{Regions, THREE, run_scenario_in};
use super::registration::{apart, run};
use super::world::{Setting, World, host};
use super::{environment, operator};
use crate::client::Client;
use crate::key_calls::{self, LONG_MS, ReserveCall};
use crate::{clock, harness, policies};

const ROUND_TRIP: Duration = Duration::from_millis(80);
const MILLISECOND: Duration = Duration::from_millis(1);
/// Time for leaders to spread, and for round trips to be measured.
const SETTLED: Duration = Duration::from_secs(12);
const POLICIES: &str = r#"
[policy.charges]
endpoints = ["POST /charges"]
severity = "critical"

[policy.likes]
endpoints = ["POST /likes"]
severity = "low"
consistency = "home"
"#;

/// Reserves a new key. Returns `false` if that is refused as an overload, at once and as definite. Every later call on
/// a granted key has to succeed.
async fn is_served(client: &Client, endpoint: &str) -> anyhow::Result<bool> {
    let key = uuid();
    let call = ReserveCall::new(&key, 1).endpoint(endpoint);
    let sent = clock::now();
    match call.send(client).await {
        Ok(Outcome::Granted(grant)) => {
            let extended = key_calls::extend(client, &key, &grant.token, LONG_MS).await;
            ensure!(matches!(extended, Ok(Ok(()))), "{extended:?}");
            key_calls::complete(client, &key, &grant, &receipt()).await?;
            call.replayed(client).await.map(|_| true)
        }
        Err(error) if error.code == "overloaded" && error.definite && error.retry_after => {
            ensure!(clock::now() - sent < ROUND_TRIP / 4, "a refusal took {:?}", clock::now() - sent);
            Ok(false)
        }
        other => bail!("{key}: {other:?}"),
    }
}

/// Offers `count` new keys within three seconds, and returns how many were refused.
async fn refused_of(client: &Client, endpoint: &str, count: u32) -> anyhow::Result<usize> {
    let calls = (0..count).map(async |number| {
        sleep(Duration::from_secs(3) * number / count).await;
        is_served(client, endpoint).await
    });
    Ok(try_join_all(calls).await?.into_iter().filter(|is_served| !is_served).count())
}

async fn epochs(regions: &Regions) -> anyhow::Result<Vec<u64>> {
    Ok(operator::homes(&regions.world, 1).await?.iter().map(|home| home.epoch).collect())
}

#[test]
fn an_overload_refuses_new_keys_of_the_lowest_severity_and_nothing_else() -> anyhow::Result<()> {
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        policies::apply(regions.world.api(1)?, 0, POLICIES).await?;
        sleep(SETTLED).await;
        let client = regions.at(1)?;
        let before = epochs(&regions).await?;
        let offer =
            async || tokio::try_join!(refused_of(client, "POST /likes", 600), refused_of(client, "POST /charges", 60));

        environment::set_sync_duration(60 * MILLISECOND);
        let (likes, charges) = offer().await?;
        ensure!((100..500).contains(&likes) && charges == 0, "{likes} likes and {charges} charges were refused");

        environment::set_sync_duration(MILLISECOND);
        ensure!(offer().await? == (0, 0), "keys are refused after the overload");
        sleep(SETTLED).await;
        ensure!(epochs(&regions).await? == before, "a home has another epoch");
        Ok(())
    })
}

#[test]
fn an_overload_refuses_only_the_tenant_that_causes_it() -> anyhow::Result<()> {
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        policies::apply(regions.world.api(1)?, 0, POLICIES).await?;
        sleep(SETTLED).await;
        let client = regions.at(1)?;
        let bystander = (0..40).map(async |number| {
            sleep(Duration::from_secs(3) * number / 40).await;
            let mut request = ReserveCall::new(&uuid(), 1).endpoint("POST /likes").message();
            request.tenant = "bystander".to_owned();
            let outcome = client.reserve(request).await.map(|response| response.outcome);
            ensure!(matches!(outcome, Ok(Some(Outcome::Granted(_)))), "order {number}: {outcome:?}");
            Ok(())
        });
        environment::set_sync_duration(60 * MILLISECOND);
        let (refused, _) = tokio::try_join!(refused_of(client, "POST /likes", 600), try_join_all(bystander))?;
        ensure!(refused >= 100, "only {refused} keys of the flood were refused");
        Ok(())
    })
}

#[test]
fn a_call_whose_client_has_left_gets_no_grant_also_if_it_was_forwarded() -> anyhow::Result<()> {
    run(&apart(&["eu", "eu", "eu", "us", "ap"], 4 * ROUND_TRIP)?, async |regions| {
        environment::set_sync_duration(MILLISECOND);
        sleep(SETTLED).await;
        for node in regions.world.setting.nodes_of_same_region(1) {
            let client = regions.at(node)?;
            // This opens the streams between the nodes.
            order(client, &uuid()).await?;
            let key = uuid();
            let left = timeout(ROUND_TRIP, ReserveCall::new(&key, 2).send(client)).await;
            ensure!(left.is_err(), "a key was decided without the votes: {left:?}");
            sleep(8 * ROUND_TRIP).await;
            order(client, &key).await?;
        }
        Ok(())
    })
}

#[test]
fn idle_partitions_share_their_syncs() -> anyhow::Result<()> {
    run_scenario_in(&Setting { partitions: 8, ..apart(THREE, ROUND_TRIP)? }, 1, async |_| {
        environment::set_sync_duration(MILLISECOND);
        sleep(SETTLED).await;
        let before = environment::syncs();
        sleep(Duration::from_secs(5)).await;
        // Each node writes 64 entries a second: twice for each partition, three renewals and one entry before its own.
        let each_second = (environment::syncs() - before) / 5 / 3;
        ensure!(each_second <= 16, "an idle node syncs {each_second} times a second");
        Ok(())
    })
}

/// The bytes so far between nodes of different regions, with the frames and headers of HTTP/2.
fn bytes_between_regions(world: &World) -> usize {
    let links = world.nodes().flat_map(|from| world.nodes().map(move |to| (from, to)));
    let far = links.filter(|(from, to)| world.region(*from) != world.region(*to));
    far.map(|(from, to)| environment::traffic(host(from), host(to))).sum()
}

/// Simulated nodes have no console, whose reports add 3 kB a second.
#[test]
fn nine_idle_nodes_send_little_between_regions_also_with_slow_disks() -> anyhow::Result<()> {
    const NINE: &[&str] = &["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"];
    run_scenario_in(&Setting { partitions: 4, ..apart(NINE, ROUND_TRIP)? }, 1, async |regions| {
        let mut rates = Vec::new();
        for (sync, settled) in [(MILLISECOND, SETTLED), (15 * MILLISECOND, Duration::from_secs(1))] {
            environment::set_sync_duration(sync);
            sleep(settled).await;
            let before = bytes_between_regions(&regions.world);
            sleep(Duration::from_secs(3)).await;
            rates.push((bytes_between_regions(&regions.world) - before) / 3);
        }
        harness::report(&format!("bytes a second with fast and with slow disks: {rates:?}"));
        ensure!(rates.iter().all(|rate| (1..=45_000).contains(rate)), "idle nodes send {rates:?} bytes a second");
        Ok(())
    })
}

#[test]
fn the_sweeps_of_partitions_do_not_wait_for_the_commits_of_each_other() -> anyhow::Result<()> {
    const RETENTION: Duration = Duration::from_secs(20);
    const SYNC: Duration = Duration::from_millis(400);
    let setting = Setting { partitions: 16, tenants: AllowedTenants::Registered, ..Setting::new(1, &["eu"]) };
    run_scenario_in(&setting, 1, async |regions| {
        let address = regions.world.api(1)?;
        let short = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nretention = \"20s\"\nlease = \"1s\"\n";
        policies::apply(address, 0, short).await?;
        let stored = async || anyhow::Ok(policies::tenant(address, key_calls::TENANT).await?.keys);
        let before = stored().await?;
        let client = regions.at(1)?;
        try_join_all((0..96).map(async |_| order(client, &uuid()).await)).await?;
        ensure!(stored().await? == before + 96);

        environment::set_sync_duration(SYNC);
        // One after the other, the partitions would need 16 syncs.
        sleep(RETENTION + 6 * SYNC).await;
        let left = stored().await? - before;
        ensure!(left == 0, "{left} expired keys are left");
        Ok(())
    })
}
