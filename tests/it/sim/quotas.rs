//! Quotas and rates of tenants and policies hold under concurrent load, and refuse only new keys.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::nodes::{leaders, three_nodes};
use super::regions::{granted, on_one_node, run_scenario_in};
use super::world::{Setting, World};
use crate::client::Client;
use crate::key_calls::{self, ReserveCall};
use crate::policies::{apply, create, outcome, tenant};
use crate::quotas::{BTreeLimits, CALLERS, rush, rush_from};
use crate::{clock, payload};

const PARTITIONS: u16 = 4;
/// Longer than the nodes take to balance their leaders.
const BALANCED: Duration = Duration::from_secs(15);
/// Longer than a follower takes to apply an entry.
const APPLIED: Duration = Duration::from_secs(1);

#[test]
fn a_policys_quota_and_its_bytes_count_and_room_comes_back() -> anyhow::Result<()> {
    on_one_node(Severity::High, async |_world, address| {
        let policy = "[policy.few]\nendpoints = [\"few\"]\nseverity = \"low\"\nlease = \"1s\"\nretention = \"1s\"\n\
                  [policy.few.limits]\nmax_keys = 5\n\
                  [policy.big]\nendpoints = [\"big\"]\nseverity = \"high\"\n[policy.big.limits]\nmax_bytes = 20000\n";
        apply(address, 0, policy).await?;
        let client = Client::grpc(address)?;
        let mut grants = Vec::new();
        for number in 0..5 {
            grants.push((
                format!("few-{number}"),
                ReserveCall::new(&format!("few-{number}"), 1).endpoint("few").granted(&client).await?,
            ));
        }
        let over = ReserveCall::new("few-5", 1).endpoint("few").outcome(&client).await?;
        ensure!(matches!(&over, Outcome::Limited(limited) if limited.limit == "endpoint-keys"), "{over:?}");
        ReserveCall::new("else", 1).endpoint("POST /other").granted(&client).await?;
        for (key, grant) in &grants {
            key_calls::complete(&client, key, grant, &payload::envelope(1, 10)).await?;
        }
        ReserveCall::new("few-5", 1)
            .endpoint("few")
            .until(&client, "granted once others have expired", granted)
            .await?;
        let big = ReserveCall::new("big-0", 1).endpoint("big");
        let grant = big.granted(&client).await?;
        key_calls::complete(&client, "big-0", &grant, &payload::envelope(1, 25_000)).await?;
        let over = ReserveCall::new("big-1", 1).endpoint("big").outcome(&client).await?;
        ensure!(matches!(&over, Outcome::Limited(limited) if limited.limit == "endpoint-bytes"), "{over:?}");
        let kept = big.outcome(&client).await?;
        ensure!(matches!(kept, Outcome::Replay(_)), "{kept:?}");
        Ok(())
    })
}

#[test]
fn a_rate_holds_under_concurrent_load_and_only_for_new_keys() -> anyhow::Result<()> {
    on_one_node(Severity::High, async |_world, address| {
        create(address, "slow", api::TenantLimits { keys_per_second: Some(50), ..Default::default() }).await?;
        let started = clock::now();
        let (granted, limited) = rush(address, "slow", 1_000).await?;
        let took = clock::now() - started;
        // One second's keys at once, and those of the time until the last answer.
        let most = 50 + u32::try_from(took.as_millis() * 50 / 1_000)? + 1;
        ensure!((50..=most).contains(&granted), "{granted} in {took:?}, at most {most}");
        ensure!(limited.keys().eq(["tenant-rate"]), "{limited:?}");
        let client = Client::grpc(address)?;
        for nonce in 1..200 {
            let again =
                api::ReserveRequest { tenant: "slow".to_owned(), ..ReserveCall::new("rush-0", nonce).message() };
            let again = outcome(&client, again).await?;
            ensure!(matches!(again, Outcome::Granted(_) | Outcome::InProgress(_)), "a key that is there: {again:?}");
        }
        Ok(())
    })
}

/// Requests `count` new keys at each node at the same time. Returns how many were granted, and the limits that refused.
async fn rush_at_all(world: &World, tenant: &'static str, count: u32) -> anyhow::Result<(u32, BTreeLimits)> {
    let rushes = try_join_all(world.nodes().map(async |node| rush_from(world.api(node)?, tenant, node, count).await));
    let (granted, limits): (Vec<u32>, Vec<BTreeLimits>) = rushes.await?.into_iter().unzip();
    Ok((granted.iter().sum(), limits.into_iter().flatten().collect()))
}

#[test]
fn three_nodes_exceed_a_quota_by_calls_in_flight_at_most() -> anyhow::Result<()> {
    const MOST: u32 = 300;
    run_scenario_in(&Setting { partitions: PARTITIONS, ..three_nodes() }, 1, async |regions| {
        let world = &regions.world;
        create(world.api(1)?, "shared", api::TenantLimits { max_keys: Some(MOST.into()), ..Default::default() })
            .await?;
        sleep(BALANCED).await;
        let (granted, _) = rush_at_all(world, "shared", 400).await?;
        // Each node leads some partitions, and applies the others' grants with their next entries: about one round of
        // all callers later.
        ensure!((MOST..=MOST + 3 * 3 * CALLERS).contains(&granted), "{granted} of {MOST}");
        sleep(APPLIED).await;
        let usages = try_join_all(world.nodes().map(async |node| tenant(world.api(node)?, "shared").await)).await?;
        ensure!(usages.iter().all(|usage| usage.keys == u64::from(granted)), "{granted} were granted: {usages:?}");
        let died = *leaders(world, 1).await?.first().context("no leader")?;
        world.crash(&[died]).await;
        world.start(&[died]).await;
        regions.until_granted(died, "eu").await?;
        sleep(APPLIED).await;
        let after = tenant(world.api(died)?, "shared").await?;
        ensure!(usages.iter().all(|usage| (usage.keys, usage.bytes) == (after.keys, after.bytes)), "{after:?}");
        let (more, refused) = rush_from(world.api(died)?, "shared", 9, 50).await?;
        ensure!(more == 0 && refused.keys().eq(["tenant-keys"]), "{more} more, {refused:?}");
        Ok(())
    })
}

/// As the guide describes for three nodes: each one grants the share of the rate for the partitions that it leads.
#[test]
fn a_rate_holds_over_three_nodes() -> anyhow::Result<()> {
    const RATE: u32 = 120;
    run_scenario_in(&Setting { partitions: PARTITIONS, ..three_nodes() }, 1, async |regions| {
        let world = &regions.world;
        let limits = api::TenantLimits { keys_per_second: Some(RATE.into()), ..Default::default() };
        create(world.api(1)?, "slow", limits).await?;
        sleep(BALANCED).await;
        let (before, started) = (leaders(world, 1).await?, clock::now());
        let (granted, limits) = rush_at_all(world, "slow", 1_000).await?;
        let took = clock::now() - started;
        ensure!(leaders(world, 1).await? == before, "a new leader has a full burst");
        let led = |node| before.iter().map(|leader| u32::from(*leader == node)).sum();
        let bursts: u32 = world.nodes().map(|node| burst(RATE, led(node))).sum();
        let most = bursts + u32::try_from(took.as_millis())? * RATE / 1_000 + 1;
        ensure!((RATE..=most).contains(&granted), "{granted} in {took:?}, at most {most}");
        ensure!(limits.keys().eq(["tenant-rate"]), "{limits:?}");
        Ok(())
    })
}

/// The burst through a node that leads `led` partitions: its share of one second's keys, plus two standard deviations
/// of the distribution by hash.
fn burst(rate: u32, led: u32) -> u32 {
    let of = u32::from(PARTITIONS);
    (rate * led + (4 * rate * led * (of - led)).isqrt()).div_ceil(of)
}
