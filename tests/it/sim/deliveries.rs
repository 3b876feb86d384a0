//! The kept deliveries of webhooks in three regions (R25): they outlast their region, and go when their event has run.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::erase_request::Keys;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use tokio::time::sleep;

use super::corrections::listed;
use super::erasure::{erase, scrubbing};
use super::orders::{receipt, uuid};
use super::regions::{FAILOVER, Regions, THREE, run_scenario_in};
use super::registration::{REPLICATED, ROUND_TRIP, SHORT_LEASE_MS, apart, run};
use super::world::Setting;
use super::{environment, operator};
use crate::key_calls::{self, ReserveCall, look_up};
use crate::markers::{files_with, until_done};
use crate::metrics::Scraped;
use crate::{client, payload, policies};

const KEPT: (bool, bool) = (true, false);
const ACKNOWLEDGED: (bool, bool) = (true, true);
const SHORT_RETENTION: &str = "[policy.all]\nendpoints = ['*']\nseverity = 'high'\nretention = '20s'\nlease = '3s'\n";

fn delivery(body: impl Into<bytes::Bytes>) -> api::Request {
    let headers = vec![api::Header { name: "host".to_owned(), value: "shop.example".into() }];
    api::Request {
        method: "POST".to_owned(),
        path: "/hooks?a=1".to_owned(),
        headers,
        body: body.into(),
        partial: false,
    }
}

/// Reports a signed delivery to a node. Returns whether it is kept, and whether it is acknowledged.
async fn keep(regions: &Regions, node: u64, key: &str, delivery: &api::Request) -> anyhow::Result<(bool, bool)> {
    let reserve =
        api::ReserveRequest { kind: api::WorkKind::SignedWebhook.into(), ..ReserveCall::new(key, 9).message() };
    let request = api::KeepRequest { reserve: Some(reserve), delivery: Some(delivery.clone()) };
    let answer = ReservationsClient::new(client::channel(regions.world.api(node)?)?).keep(request).await?.into_inner();
    Ok((answer.kept, answer.acknowledge))
}

/// Makes a held key in the first region.
async fn held(regions: &Regions) -> anyhow::Result<String> {
    let key = uuid();
    ReserveCall::new(&key, 1).once().lease_ms(SHORT_LEASE_MS).granted(regions.at(1)?).await?;
    sleep(Duration::from_millis(SHORT_LEASE_MS.into()) + REPLICATED).await;
    Ok(key)
}

async fn expect_kept(regions: &Regions, nodes: &[u64], keys: &[&str]) -> anyhow::Result<()> {
    for node in nodes {
        let found = listed(regions, *node, api::ListKeysRequest { kept: true, ..Default::default() }).await?;
        let counted = Scraped::of(regions.world.api(*node)?).await?.sum("holdfast_events_kept");
        ensure!(found == keys && counted == keys.len() as f64, "node {node} lists {found:?}, and counts {counted}");
    }
    Ok(())
}

async fn run_event(regions: &Regions, node: u64, key: &str) -> anyhow::Result<()> {
    let grant = ReserveCall::new(key, 2).granted(regions.at(node)?).await?;
    ensure!(!grant.possible_duplicate, "{grant:?}");
    key_calls::complete(regions.at(node)?, key, &grant, &receipt()).await.map(drop)
}

/// Lets the first region acknowledge the largest delivery, and crashes it at once. Returns the key and that delivery.
async fn acknowledged_before_a_crash(regions: &Regions) -> anyhow::Result<(String, api::Request)> {
    let (world, largest) = (&regions.world, delivery(payload::body(1, 1 << 20)));
    policies::apply(world.api(1)?, 0, SHORT_RETENTION).await?;
    let key = held(regions).await?;
    for _ in 0..2 {
        ensure!(keep(regions, 2, &key, &delivery("first")).await? == KEPT);
        environment::skip(Duration::from_secs(31 * 60));
        sleep(REPLICATED).await;
    }
    ensure!(keep(regions, 1, &key, &largest).await? == ACKNOWLEDGED);
    world.crash(&[1]).await;
    sleep(FAILOVER).await;
    Ok((key, largest))
}

#[test]
fn an_acknowledged_event_outlasts_its_region() -> anyhow::Result<()> {
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        let (key, largest) = acknowledged_before_a_crash(&regions).await?;
        operator::declare_lost(&regions.world, 2, "eu").await?;
        sleep(REPLICATED).await;
        let record = look_up(regions.world.api(3)?, &key).await?;
        ensure!(record.acknowledged && record.delivery.as_deref() == Some(&largest), "the 2xx came before the copy");
        ensure!(keep(&regions, 2, &key, &delivery("third")).await? == ACKNOWLEDGED);
        expect_kept(&regions, &[2, 3], &[&key]).await
    })
}

#[test]
fn an_acknowledged_event_outlasts_its_retention_and_the_moves_of_its_home() -> anyhow::Result<()> {
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        let (world, (key, largest)) = (&regions.world, acknowledged_before_a_crash(&regions).await?);
        world.start(&[1]).await;
        regions.until_all_granted(1).await?;
        regions.move_home(2, "eu", 1).await?;
        let record = look_up(world.api(3)?, &key).await?;
        ensure!(key_calls::resolve(regions.at(3)?, &key, record.fencing, None).await? == Ok(api::KeyState::Released));
        sleep(Duration::from_secs(60)).await;
        world.crash(&[1, 2, 3]).await;
        world.start(&[1, 2, 3]).await;
        regions.until_all_granted(3).await?;
        regions.move_home(2, "eu", 3).await?;
        expect_kept(&regions, &[1, 2, 3], &[&key]).await?;
        ensure!(look_up(world.api(2)?, &key).await?.delivery == Some(Box::new(largest)));
        run_event(&regions, 2, &key).await?;
        sleep(REPLICATED).await;
        expect_kept(&regions, &[1, 2, 3], &[]).await?;
        ensure!(look_up(world.api(1)?, &key).await?.delivery.is_none());
        Ok(())
    })
}

/// The first region still has its copy then, and must not offer it.
#[test]
fn an_event_that_has_run_and_expired_elsewhere_does_not_return() -> anyhow::Result<()> {
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        let (world, key) = (&regions.world, uuid());
        policies::apply(world.api(1)?, 0, SHORT_RETENTION).await?;
        ensure!(keep(&regions, 1, &key, &delivery("refused during a pause")).await? == KEPT);
        sleep(REPLICATED).await;
        regions.move_home(1, "eu", 2).await?;
        expect_kept(&regions, &[1, 2, 3], &[&key]).await?;
        run_event(&regions, 3, &key).await?;
        sleep(Duration::from_secs(120)).await;
        ensure!(look_up(world.api(2)?, &key).await.is_err(), "the key has not expired");
        regions.move_home(1, "eu", 1).await?;
        sleep(REPLICATED).await;
        expect_kept(&regions, &[1, 2, 3], &[]).await?;
        ensure!(look_up(world.api(1)?, &key).await.unwrap_or_default().delivery.is_none());
        Ok(())
    })
}

#[test]
fn deliveries_are_encrypted_erased_and_scrubbed_like_responses() -> anyhow::Result<()> {
    for encrypts in [false, true] {
        run_scenario_in(&scrubbing(THREE, encrypts), 1, async move |regions| {
            let world = &regions.world;
            regions.until_all_granted(1).await?;
            let (erased, done) = (held(&regions).await?, uuid());
            let markers = || [&erased, &done].map(|key| key.chars().rev().collect::<String>());
            let in_files = |node| files_with(&world.disk(node), markers());
            for (key, marker) in [&erased, &done].into_iter().zip(markers()) {
                ensure!(keep(&regions, 1, key, &delivery(marker.clone())).await? == KEPT);
                ensure!(look_up(world.api(3)?, key).await?.delivery == Some(Box::new(delivery(marker))));
            }
            sleep(REPLICATED).await;
            ensure!(in_files(3)?.is_empty() == encrypts, "{}", in_files(3)?);
            run_event(&regions, 1, &done).await?;
            erase(world, Keys::Key(erased.clone())).await?;
            until_done(world.api(1)?, 1).await?;
            ensure!(look_up(world.api(2)?, &erased).await?.delivery == Some(Box::default()));
            world.nodes().try_for_each(|node| {
                Some(in_files(node)?).filter(String::is_empty).map(drop).context("a marker is left")
            })
        })?;
    }
    Ok(())
}

#[test]
fn nothing_is_kept_before_the_upgrade_or_against_the_policy() -> anyhow::Result<()> {
    run_scenario_in(&Setting { version: ClusterVersion(17), ..Setting::new(1, &["eu"]) }, 1, async |regions| {
        regions.until_all_granted(1).await?;
        let key = held(&regions).await?;
        ensure!(keep(&regions, 1, &key, &delivery("a")).await? == (false, false));
        operator::finish_upgrade(&regions.world, 1).await?;
        ensure!(keep(&regions, 1, &key, &delivery("a")).await? == KEPT);
        let policy = "[policy.all]\nendpoints = ['*']\nseverity = 'high'\nresponse = { outcome_only = true }\n";
        policies::apply(regions.world.api(1)?, 0, policy).await?;
        ensure!(keep(&regions, 1, &held(&regions).await?, &delivery("a")).await? == (false, false));
        expect_kept(&regions, &[1], &[&key]).await
    })
}
