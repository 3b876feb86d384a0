//! Peek on real processes: it replays or names the state of a key, grants nothing, and needs no majority.

use std::net::SocketAddr;

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::api_hostile::at;
use crate::cluster::{self, Cluster, ClusterConfig, SERVING_DEADLINE};
use crate::harness::{self, TestFolder};
use crate::http;
use crate::json_session::reserve;

async fn call(address: SocketAddr, method: &str, body: &Value) -> anyhow::Result<Value> {
    http::post(address, &format!("/v1/{method}"), body).await?.json()
}

/// Reserves a key with the nonce `a1`, and ends its grant with this method.
async fn reserve_and(address: SocketAddr, key: &str, method: &str) -> anyhow::Result<()> {
    let granted = call(address, "reserve", &reserve(key, "a1")).await?;
    let envelope = json!({ "status": 201, "headers": [], "body_base64": "b2s=" });
    let token = granted.get("token").with_context(|| format!("no grant: {granted}"))?;
    call(address, method, &json!({ "tenant": "acme", "key": key, "token": token, "envelope": envelope })).await?;
    Ok(())
}

fn unused(confirmed: bool, released: bool) -> Value {
    json!({ "outcome": "unused", "confirmed": confirmed, "healthy": confirmed, "released": released })
}

#[tokio::test]
async fn only_a_key_under_which_nothing_can_have_run_is_unused() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let address = node.address();
    reserve_and(address, "completed", "complete").await?;
    reserve_and(address, "released", "release").await?;
    call(address, "reserve", &reserve("running", "a1")).await?;

    let in_use = json!({ "outcome": "in_use" });
    let replay = call(address, "reserve", &reserve("completed", "a2")).await?;
    assert_eq!(at(&replay, "outcome"), "replay");
    for (key, nonce, expected) in [
        ("new", "a2", unused(true, false)),
        // The first Peek has left no record.
        ("new", "a3", unused(true, false)),
        ("released", "a2", unused(true, true)),
        ("running", "a2", in_use),
        ("running", "a1", unused(true, true)),
        ("completed", "a2", replay),
    ] {
        assert_eq!(call(address, "peek", &reserve(key, nonce)).await?, expected, "{key} {nonce}");
    }
    let other =
        json!({ "tenant": "acme", "key": "completed", "endpoint": "POST /pay", "fingerprint": "cd".repeat(32) });
    assert_eq!(call(address, "peek", &other).await?, json!({ "outcome": "mismatch" }));
    node.stop().await
}

#[tokio::test]
async fn a_node_without_a_majority_replays_and_says_that_its_word_is_unconfirmed() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let left = cluster.addresses(1)?.api;
        reserve_and(left, "completed", "complete").await?;
        cluster.until_caught_up().await?;
        for node in cluster.nodes() {
            assert_eq!(call(cluster.addresses(node)?.api, "peek", &reserve("new", "a2")).await?, unused(true, false));
        }
        cluster.kill(2)?;
        cluster.kill(3)?;
        let is_unhealthy = async || Ok((cluster.topology(1).await?.healthy == Some(false)).then_some(()));
        harness::until("node 1 has noticed", SERVING_DEADLINE, is_unhealthy).await?;
        assert_eq!(call(left, "peek", &reserve("new", "a2")).await?, unused(false, false));
        assert_eq!(at(&call(left, "peek", &reserve("completed", "a2")).await?, "outcome"), "replay");
        cluster.start(2)?;
        cluster.start(3)?;
        cluster.until_serving(SERVING_DEADLINE).await
    })
    .await
}

/// Waits until node 1 has every commit in its own log, and returns its file `committed`. It applies entries before that.
async fn until_marked(cluster: &Cluster) -> anyhow::Result<Vec<u8>> {
    // Each partition has two marks of 32 bytes. The first is of its regional group, and has the index at byte 20.
    let index_in = |marks: &[u8], partition: u32| {
        let index = marks.get(partition as usize * 64 + 20..)?.first_chunk()?;
        Some(u64::from_be_bytes(*index))
    };
    cluster.until_caught_up().await?;
    let groups = cluster.groups(1).await?;
    harness::until("node 1 marks its commits", SERVING_DEADLINE, async || {
        let marks = std::fs::read(cluster.data_dir(1).join("committed"))?;
        let has_all = groups.iter().all(|group| index_in(&marks, group.partition) >= Some(group.applied_index));
        Ok(has_all.then_some(marks))
    })
    .await
}

#[tokio::test]
async fn a_node_that_restarts_alone_calls_no_key_unused_that_its_log_completes() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        reserve_and(cluster.addresses(1)?.api, "earlier", "complete").await?;
        let earlier_marks = until_marked(cluster).await?;
        reserve_and(cluster.addresses(1)?.api, "last", "complete").await?;
        until_marked(cluster).await?;
        (1..=3).try_for_each(|node| cluster.kill(node))?;
        // As if it had been killed before it marked the last commits.
        std::fs::write(cluster.data_dir(1).join("committed"), earlier_marks)?;
        cluster.start(1)?;
        let answers = async || Ok(cluster.topology(1).await.ok());
        harness::until("node 1 answers", SERVING_DEADLINE, answers).await?;
        let alone = cluster.addresses(1)?.api;
        assert_eq!(at(&call(alone, "peek", &reserve("last", "a2")).await?, "outcome"), "in_use");
        assert_eq!(call(alone, "peek", &reserve("new", "a2")).await?, unused(false, false));
        cluster.start(2)?;
        cluster.start(3)?;
        cluster.until_serving(SERVING_DEADLINE).await
    })
    .await
}
