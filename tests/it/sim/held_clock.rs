//! A cluster whose clocks jump by more than a retention, and an operator who accepts that.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::proto::v1 as api;
use tokio::time::sleep;

use super::corrections::listed;
use super::environment;
use super::orders::{expect_replayed, order, uuid};
use super::regions::{THREE, granted, run_scenario_in};
use super::registration::SHORT_LEASE_MS;
use super::world::Setting;
use crate::key_calls::{ReserveCall, look_up, until};
use crate::metrics::Scraped;
use crate::{client, clock, policies};

const MINUTE: Duration = Duration::from_secs(60);
/// Longer than replication, the truncation of the outbox, and the regional and the global sweep take.
const SWEPT: Duration = Duration::from_secs(15);

#[test]
fn an_accepted_jump_shortens_no_retention() -> anyhow::Result<()> {
    for shape in [&["eu"], THREE] {
        run_scenario_in(&Setting::new(1, shape), 1, async |regions| {
            let world = &regions.world;
            let nodes: Vec<u64> = world.nodes().collect();
            let policy = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nretention = \"2h\"\n";
            policies::apply(world.api(1)?, 0, policy).await?;
            let keys = [uuid(), uuid()];
            order(regions.at(1)?, &keys[0]).await?;
            environment::skip(4 * 24 * 60 * MINUTE);
            order(regions.at(1)?, &keys[1]).await?;
            for node in &nodes {
                let request = api::AcceptClockRequest { signature: policies::signature() };
                client::admin(world.api(*node)?)?.accept_clock(request).await?;
            }
            for _ in 0..2 {
                environment::skip(50 * MINUTE);
                sleep(SWEPT).await;
            }
            expect_replayed(&regions, &nodes, &keys).await?;
            environment::skip(50 * MINUTE);
            let grant = until(regions.at(1)?, ReserveCall::new(&keys[1], 2), granted).await?;
            ensure!(grant.attempt == 1, "the key has expired after its retention: {grant:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_record_expires_after_its_retention_while_a_jump_is_not_accepted() -> anyhow::Result<()> {
    for shape in [&["eu"], THREE] {
        run_scenario_in(&Setting::new(1, shape), 1, async |regions| {
            let nodes: Vec<u64> = regions.world.nodes().collect();
            let policy = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nretention = \"2h\"\n";
            policies::apply(regions.world.api(1)?, 0, policy).await?;
            let keys = [uuid()];
            order(regions.at(1)?, &keys[0]).await?;
            for minutes in [4 * 24 * 60, 50, 50] {
                environment::skip(minutes * MINUTE);
                sleep(SWEPT).await;
            }
            expect_replayed(&regions, &nodes, &keys).await?;
            environment::skip(50 * MINUTE);
            let grant = until(regions.at(1)?, ReserveCall::new(&keys[0], 2), granted).await?;
            ensure!(grant.attempt == 1, "the key has expired after its retention: {grant:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// A machine that was suspended, and one that was off. `gateway::dates` counts the effects.
#[test]
fn people_see_the_real_time_while_log_time_is_behind() -> anyhow::Result<()> {
    for (shape, is_off) in [(&["eu"][..], false), (&["eu"], true), (THREE, false), (THREE, true)] {
        run_scenario_in(&Setting::new(1, shape), 1, async move |regions| {
            let (world, [done, held]) = (&regions.world, [uuid(), uuid()]);
            let nodes: Vec<u64> = world.nodes().collect();
            order(regions.at(1)?, &uuid()).await?;
            world.crash(if is_off { &nodes } else { &[] }).await;
            environment::skip(120 * MINUTE);
            world.start(if is_off { &nodes } else { &[] }).await;
            sleep(SWEPT).await;
            let began_ms = clock::wall_unix_ms() - 1_000;
            order(regions.at(1)?, &done).await?;
            until(regions.at(1)?, ReserveCall::new(&held, 1).once().lease_ms(SHORT_LEASE_MS), granted).await?;
            let policy = "[policy.all]\nendpoints = ['*']\nseverity = 'critical'\n";
            policies::apply(world.api(1)?, 0, policy).await?;
            sleep(SWEPT).await;

            let [done, record] = [look_up(world.api(1)?, &done).await?, look_up(world.api(1)?, &held).await?];
            let mut times = vec![done.completed_at_unix_ms, done.expires_at_unix_ms - done.retention_ms];
            times.extend(done.history.iter().chain(&record.history).map(|event| event.at_unix_ms));
            times.push(record.began_at_unix_ms);
            let period = began_ms..clock::wall_unix_ms();
            ensure!(record.dated && times.iter().all(|at| period.contains(at)), "{times:?} are not in {period:?}");
            for node in &nodes {
                let unfinished = api::ListKeysRequest { unfinished: true, ..Default::default() };
                let since = api::ListKeysRequest { since_unix_ms: began_ms, ..unfinished.clone() };
                let before = api::ListKeysRequest { until_unix_ms: began_ms, ..unfinished };
                ensure!(listed(&regions, *node, since).await? == [held.as_str()]);
                ensure!(listed(&regions, *node, before).await?.is_empty());
                let age = Scraped::of(world.api(*node)?).await?.sum("holdfast_oldest_held_key_age_seconds");
                ensure!((1.0..60.0).contains(&age), "{age}");
            }
            Ok(())
        })?;
    }
    Ok(())
}
