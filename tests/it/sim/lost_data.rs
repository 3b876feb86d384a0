//! Clusters that keep serving after they have lost data. Only a client, or a node that returns, can show them the loss.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use holdfast::base::ids::TenantId;
use holdfast::rules::cluster_config::ConfigChange;
use holdfast::rules::cluster_config::tenant_move::TenantMove;
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use tokio::time::sleep;

use super::environment;
use super::jobs::record;
use super::mistakes::SEEN;
use super::nodes::leaders;
use super::orders::{order, uuid};
use super::outdated_data::{ONE_REGION, erase_runs, order_after_copy};
use super::regions::{Regions, THREE, granted, run_scenario_in};
use super::world::{Setting, World};
use crate::key_calls::{ReserveCall, TENANT};
use crate::{client, policies};

/// Log time follows no longer step by itself.
const NEARLY_AN_HOUR: Duration = Duration::from_secs(59 * 60);

/// Whether node 1 flags the grant of a key, for a caller that has seen this position.
async fn is_flagged(regions: &Regions, key: &str, seen: Option<u64>) -> anyhow::Result<bool> {
    let request = api::ReserveRequest { seen, ..ReserveCall::new(key, 2).message() };
    let response = regions.at(1)?.reserve(request).await.map_err(|failure| anyhow!("{failure:?}"))?;
    Ok(response.outcome.and_then(granted).context("no grant")?.possible_duplicate)
}

fn reports(world: &World, node: u64, kind: &str) -> bool {
    let health = world.running(node).map(|region| region.health().judgement()).unwrap_or_default();
    health.findings.iter().any(|finding| finding.kind.name == kind)
}

/// The position that a client has after a new order, or after its refusal.
async fn position(regions: &Regions) -> anyhow::Result<Option<u64>> {
    let response = regions.at(1)?.reserve(ReserveCall::new(&uuid(), 1).message()).await;
    Ok(response.map_err(|failure| anyhow!("{failure:?}"))?.epoch.map(|epoch| epoch.position))
}

/// Whether a node refuses a key of a tenant as in doubt, for a caller that has seen this position.
async fn is_in_doubt(
    regions: &Regions,
    node: u64,
    (tenant, key): (&str, &str),
    seen: Option<u64>,
) -> anyhow::Result<bool> {
    let request = api::ReserveRequest { seen, tenant: tenant.to_owned(), ..ReserveCall::new(key, 2).message() };
    let response = regions.at(node)?.reserve(request).await.map_err(|failure| anyhow!("{failure:?}"))?;
    Ok(matches!(response.outcome, Some(api::reserve_response::Outcome::InDoubt(_))))
}

async fn place_orders(regions: &Regions) -> anyhow::Result<()> {
    for _ in 0..20 {
        order(regions.at(1)?, &uuid()).await?;
    }
    Ok(())
}

#[test]
fn a_region_that_went_back_in_time_stops_the_tenant_of_a_client_that_has_seen_more() -> anyhow::Result<()> {
    for (shape, has_grown) in [(&["eu"][..], false), (&["eu"], true), (ONE_REGION, false), (ONE_REGION, true)] {
        run_scenario_in(
            &Setting { severity: Severity::Critical, ..Setting::new(1, shape) },
            1,
            async move |regions| {
                let world = &regions.world;
                let nodes = Vec::from_iter(world.nodes());
                let restart = async || {
                    world.crash(&nodes).await;
                    world.start(&nodes).await;
                    sleep(2 * SEEN).await;
                };
                let [key] = order_after_copy(&regions, &nodes).await?;
                let seen = position(&regions).await?;
                restart().await;
                ensure!(!is_flagged(&regions, &uuid(), seen).await?, "a power cut loses nothing");

                place_orders(&regions).await?;
                let seen = position(&regions).await?;
                world.forget(&nodes).await;
                world.start(&nodes).await;
                regions.until_all_granted(1).await?;
                let known = uuid();
                order(regions.at(1)?, &known).await?;
                // Callers that remember nothing let the log grow beyond what that client has seen.
                for _ in 0..3 * usize::from(has_grown) {
                    place_orders(&regions).await?;
                }
                ensure!(is_in_doubt(&regions, 1, (TENANT, &key), seen).await?, "a completed key is granted again");
                sleep(SEEN).await;
                restart().await;
                for node in &nodes {
                    ensure!(
                        is_in_doubt(&regions, *node, (TENANT, &key), None).await? && reports(world, *node, "went_back")
                    );
                    ensure!(
                        !is_in_doubt(&regions, *node, ("other", &uuid()), None).await?,
                        "another tenant is stopped"
                    );
                    ReserveCall::new(&known, 2).replayed(regions.at(*node)?).await?;
                }

                regions.accept_loss(1).await?;
                ensure!(is_flagged(&regions, &key, seen).await? && position(&regions).await? > seen);
                sleep(SEEN).await;
                ensure!(
                    is_flagged(&regions, &uuid(), seen).await? && !reports(world, 1, "went_back"),
                    "it has stopped again"
                );
                Ok(())
            },
        )?;
    }
    Ok(())
}

#[test]
fn a_position_that_may_be_of_another_region_flags_nothing() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, THREE), 1, async |regions| {
        ensure!(!is_flagged(&regions, &uuid(), Some(u64::MAX)).await? && !reports(&regions.world, 1, "went_back"));
        Ok(())
    })
}

#[test]
fn a_position_of_a_tenant_that_has_moved_in_flags_nothing() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, &["eu"]), 1, async |regions| {
        let (world, name) = (&regions.world, TenantId::parse(TENANT)?);
        world
            .configure(1, ConfigChange::CreateTenant { name: name.clone(), home: None, limits: Default::default() })
            .await?;
        let part = TenantMove { id: 1, is_primary: true, other_cluster: "old".to_owned(), revision: 1 };
        world.configure(1, ConfigChange::MoveTenant { name, part }).await?;
        ensure!(!is_flagged(&regions, &uuid(), Some(u64::MAX)).await? && !reports(world, 1, "went_back"));
        Ok(())
    })
}

#[test]
fn a_leader_that_is_cut_off_takes_no_position_for_a_loss() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, ONE_REGION), 1, async |regions| {
        let world = &regions.world;
        sleep(Duration::from_secs(10)).await;
        ensure!(leaders(world, 1).await? == [1]);
        let seen = position(&regions).await?.map(|position| position + 100_000);
        world.links(&[1], turmoil::partition);
        ensure!(is_flagged(&regions, &uuid(), seen).await.is_err());
        world.links(&[1], turmoil::repair);
        sleep(SEEN).await;
        ensure!(!reports(world, 1, "went_back"));
        Ok(())
    })
}

/// Lets nodes 1 and 3 forget an order that only the stopped node 2 has. Returns its key.
async fn forget_an_order(regions: &Regions) -> anyhow::Result<String> {
    let world = &regions.world;
    world.crash(&[3]).await;
    let [key] = order_after_copy(regions, &[1]).await?;
    world.stop(2).await?;
    world.forget(&[1]).await;
    erase_runs(world, &[1, 2, 3]).await?;
    // Each election raises the term, so the two end with the log that Raft prefers.
    for _ in 0..3 {
        restart_majority(regions).await?;
    }
    Ok(key)
}

async fn restart_majority(regions: &Regions) -> anyhow::Result<()> {
    regions.world.crash(&[1, 3]).await;
    regions.world.start(&[1, 3]).await;
    regions.until_all_granted(1).await
}

/// And accepts the loss.
async fn return_with_the_proof(regions: &Regions) -> anyhow::Result<()> {
    let world = &regions.world;
    world.expect_refusal(2);
    world.start(&[2]).await;
    world.until_refused(2, "a leader has every committed entry").await?;
    sleep(SEEN).await;
    regions.accept_loss(1).await
}

#[test]
fn a_snapshot_does_not_replace_the_entries_that_a_majority_has_forgotten() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, ONE_REGION), 1, async |regions| {
        let (world, key) = (&regions.world, forget_an_order(&regions).await?);
        place_orders(&regions).await?;
        for node in [1, 3] {
            let group = world.running(node).and_then(|region| region.groups().next().cloned()).context("no group")?;
            group.purge_through(group.position()).await?;
        }
        sleep(SEEN).await;
        restart_majority(&regions).await?;
        return_with_the_proof(&regions).await?;
        ensure!(is_flagged(&regions, &key, None).await?);
        Ok(())
    })
}

#[test]
fn forgotten_keys_are_unknown_for_the_longest_retention() -> anyhow::Result<()> {
    run_scenario_in(&Setting { severity: Severity::Low, ..Setting::new(1, ONE_REGION) }, 1, async |regions| {
        let world = &regions.world;
        let policy = "[policy.rare]\nendpoints = ['rare']\nseverity = 'high'\nretention = '30h'\n";
        policies::apply(world.api(1)?, 1, policy).await?;
        let key = forget_an_order(&regions).await?;
        return_with_the_proof(&regions).await?;
        for (hours, is_unknown) in [(53, true), (4, false)] {
            for _ in 0..hours {
                environment::skip(NEARLY_AN_HOUR);
                for _ in 0..2 {
                    is_flagged(&regions, &uuid(), None).await?;
                }
            }
            restart_majority(&regions).await?;
            sleep(SEEN).await;
            let lookup = record(world, &key).await;
            let doubt = client::admin(world.api(1)?)?.keys_in_doubt(api::KeysInDoubtRequest::default()).await?;
            let signs = [
                is_flagged(&regions, &uuid(), None).await?,
                reports(world, 3, "entries_lost"),
                lookup.is_err(),
                !doubt.into_inner().gaps.is_empty(),
            ];
            ensure!(signs == [is_unknown; 4], "{signs:?} after {hours} more hours");
        }
        Ok(())
    })
}
