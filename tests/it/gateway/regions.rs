//! Failure of the region that a gateway belongs to.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::try_join_all;
use tokio::sync::Semaphore;

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::cluster::{self, ClusterConfig};
use crate::harness::{TestFolder, until};
use crate::key_calls::AGREEMENT_TIMEOUT;
use crate::regions::{REGIONS, tagged, until_granted, until_replicated};

/// Replays continue, and so do keys that were created after the failover. An older key may have been granted in the
/// failed region, so it is in doubt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_continues_when_its_region_is_lost() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
        let (eu, us, ap) = (cluster.addresses(1)?.api, cluster.addresses(2)?.api, cluster.addresses(3)?.api);
        let path = place.root().join("gateway.toml");
        let stores = format!("nodes = [\"{eu}\"]\nelsewhere = [\"{us}\", \"{ap}\"]\n");
        std::fs::write(&path, stores + &file(upstream.address, ""))?;
        let gateway = Gateway::start(&place, &["--config", &path.to_string_lossy()]).await?;
        let (done, older) = (tagged("eu", 1)?, tagged("eu", 1)?);
        let first = gateway.charge(&done, "{}").await?;
        ensure!(first.header("idempotency-status") == Some("executed"), "{first:?}");
        until_replicated(&[eu], &[us, ap]).await?;

        cluster.kill(1)?;
        let again = gateway.charge(&done, "{}").await?;
        ensure!(again.header("idempotent-replayed") == Some("true") && again.body == first.body, "{again:?}");
        until_granted(cluster, 2, "eu").await?;
        let doubtful = gateway.charge(&older, "{}").await?;
        ensure!(code(&doubtful) == "in-doubt" && upstream.effects() == 1, "{doubtful:?}");
        let fresh = gateway.charge(&tagged("eu", 2)?, "{}").await?;
        ensure!(fresh.header("idempotency-status") == Some("executed") && upstream.effects() == 2, "{fresh:?}");

        cluster.start(1)?;
        until("nothing is in doubt any more", AGREEMENT_TIMEOUT, async || {
            Ok((gateway.charge(&older, "{}").await?.status == 201).then_some(()))
        })
        .await?;
        ensure!(upstream.effects() == 3);
        gateway.stop().await
    })
    .await
}

/// The other regions are down while `eu` confirms the orders, so it replicates none of their responses. The gateway
/// that has acknowledged them gets no further request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_orders_are_replayed_elsewhere_when_only_the_store_dies() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let place = TestFolder::new()?;
        let permits = Arc::new(Semaphore::new(0));
        let gate = Arc::clone(&permits);
        let upstream = Upstream::start(move |number, _| {
            Behaviour::AnswerWhen(Arc::clone(&gate), answer("201 Created", &[], &format!("effect {number}")))
        })
        .await?;
        let start_gateway = async |name: &str, stores: String| {
            let path = place.root().join(name);
            std::fs::write(&path, stores + &file(upstream.address, ""))?;
            Gateway::start(&place, &["--config", &path.to_string_lossy()]).await
        };
        let eu = cluster.addresses(1)?.api;
        let us = cluster.addresses(2)?.api;
        let ap = cluster.addresses(3)?.api;
        let gateway = start_gateway("eu.toml", format!("nodes = ['{eu}']\nelsewhere = ['{us}', '{ap}']\n")).await?;
        let in_us = start_gateway("us.toml", format!("nodes = ['{us}']\n")).await?;
        let in_ap = start_gateway("ap.toml", format!("nodes = ['{ap}']\n")).await?;
        let mut keys = Vec::new();
        for number in 0..8 {
            keys.extend([format!("order-{number}"), tagged("eu", 1)?]);
        }
        let charge_all = async |gateway: &Gateway| try_join_all(keys.iter().map(|key| gateway.charge(key, "{}"))).await;

        // This response is replicated, and is sent again too.
        permits.add_permits(1);
        ensure!(gateway.charge("earlier", "{}").await?.status == 201);
        permits.forget_permits(1);
        until_replicated(&[eu], &[us, ap]).await?;
        let orders = keys.len() + 1;
        let isolate = async {
            until("all orders run", AGREEMENT_TIMEOUT, async || Ok((upstream.arrived().len() == orders).then_some(())))
                .await?;
            cluster.kill(2)?;
            cluster.kill(3)?;
            permits.add_permits(orders);
            anyhow::Ok(())
        };
        let (acknowledged, ()) = tokio::try_join!(charge_all(&gateway), isolate)?;
        ensure!(
            acknowledged.iter().all(|first| first.header("idempotency-status") == Some("executed")),
            "{acknowledged:?}"
        );
        cluster.kill(1)?;
        cluster.start(2)?;
        cluster.start(3)?;
        until_granted(cluster, 2, "eu").await?;

        until("both regions replay every order", Duration::from_secs(10), async || {
            let retries = [charge_all(&in_us).await?, charge_all(&in_ap).await?];
            let mut pairs = retries.iter().flat_map(|retries| retries.iter().zip(&acknowledged));
            Ok(pairs.all(|(retry, first)| retry.body == first.body).then_some(()))
        })
        .await?;
        ensure!(upstream.arrived().len() == orders);

        cluster.start(1)?;
        cluster.until_tails_are_merged().await?;
        ensure!(cluster.conflicts(2).await?.is_empty(), "a repeated completion is no second execution");
        Ok(())
    })
    .await
}
