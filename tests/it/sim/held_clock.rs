//! A cluster whose clocks jump by more than a retention, and an operator who accepts that.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::proto::v1 as api;
use tokio::time::sleep;

use super::environment;
use super::orders::{expect_replayed, order, uuid};
use super::regions::{THREE, granted, run_scenario_in};
use super::world::Setting;
use crate::key_calls::{ReserveCall, until};
use crate::{client, policies};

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
