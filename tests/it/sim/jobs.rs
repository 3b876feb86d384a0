//! What the store reads into the calls of jobs and sagas, on the leader and through its followers.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use tokio::time::sleep;

use super::nodes::three_nodes;
use super::orders::{receipt, uuid};
use super::regions::{granted, run_scenario_in};
use super::world::{Setting, World};
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::{client, policies};

/// Looks up a key at node 1.
pub(super) async fn record(world: &World, key: &str) -> anyhow::Result<Option<api::Record>> {
    let mut store = ReservationsClient::new(client::channel(world.api(1)?)?);
    Ok(store.lookup(api::LookupRequest { tenant: TENANT.into(), key: key.into() }).await?.into_inner().record)
}

#[test]
fn a_job_keeps_the_longer_retention_of_a_policy_for_all_paths() -> anyhow::Result<()> {
    const POLICIES: &str = "[policy]\n\
        paths = { endpoints = ['POST /*'], severity = 'critical', retention = '30d' }\n\
        others = { endpoints = ['*', 'listed'], severity = 'high', lease = '1s', retention = '1s' }\n";
    run_scenario_in(&Setting { partitions: 1, ..three_nodes() }, 1, async |regions| {
        policies::apply(regions.world.api(1)?, 0, POLICIES).await?;
        let headers = vec![api::Header { name: "content-type".into(), value: "application/json".into() }];
        let job = api::Request { method: "POST".into(), path: "/".into(), headers, ..api::Request::default() };
        let fingerprint = Some(api::Fingerprint { kind: Some(api::fingerprint::Kind::Request(job)) });
        let mut jobs = Vec::new();
        for (node, endpoint) in [(1, "mails"), (2, "mails"), (3, "default"), (1, "listed")] {
            let (client, key) = (regions.at(node)?, uuid());
            let request = ReserveCall::new(&key, 1).endpoint(endpoint).lease_ms(1_000).message();
            let response = client.reserve(api::ReserveRequest { fingerprint: fingerprint.clone(), ..request }).await;
            let outcome = response.map_err(|failure| anyhow!("{failure:?}"))?.outcome;
            key_calls::complete(client, &key, &outcome.and_then(granted).context("no grant")?, &receipt()).await?;
            jobs.push((node, endpoint, key));
        }
        sleep(Duration::from_secs(15)).await;
        for (node, endpoint, key) in jobs {
            ensure!(
                record(&regions.world, &key).await?.is_some() == (endpoint != "listed"),
                "{endpoint} at node {node}"
            );
        }
        Ok(())
    })
}

#[test]
fn only_checkpoints_in_the_form_of_the_sdks_keep_an_order() -> anyhow::Result<()> {
    run_scenario_in(&Setting::new(1, &["eu"]), 1, async |regions| {
        let client = regions.at(1)?;
        for (members, step, is_ordered) in [
            (r#""input":null,"#, r#"{"name":"a","result":null}"#, true),
            ("", r#""charge""#, false),
            ("", r#"{"name":"a","result":1}"#, false),
            (r#""input":1,"phase":"undo","#, r#"{"name":"a","result":1}"#, false),
            (r#""input":1,"refused":true,"#, r#"{"name":"a","result":1}"#, false),
            (r#""input":1,"#, r#"{"name":"a","result":1,"undo":"b"}"#, false),
            (r#""input":1,"#, r#"{"name":"still to do"}"#, false),
            (r#""input":1,"#, r#"["a",1]"#, false),
        ] {
            let key = uuid();
            let token = ReserveCall::new(&key, 1).granted(client).await?.token;
            let [long, short] =
                [2, 1].map(|count| format!(r#"{{"v":1,{members}"steps":[{}]}}"#, vec![step; count].join(",")));
            for data in [long.clone(), short.clone()] {
                let checkpoint = Some(api::CheckpointData { name: "saga:order".into(), data: data.into() });
                let (tenant, key, token) = (TENANT.into(), key.clone(), token.clone());
                ensure!(client.checkpoint(api::CheckpointRequest { tenant, key, token, checkpoint }).await.is_ok());
            }
            let kept =
                record(&regions.world, &key).await?.and_then(|record| record.checkpoint).context("no checkpoint")?.data;
            ensure!(kept == if is_ordered { long } else { short }, "{kept:?}");
        }
        Ok(())
    })
}
