//! Tokens on several nodes. One node requires them; the test operates the cluster through the others.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use serde_json::Value;

use super::reads::audited;
use super::tokens::{grant, reserve};
use super::{admin, code, ctl, request, send, session};
use crate::cluster::{self, Cluster, ClusterConfig, SERVING_DEADLINE};
use crate::{client, harness, http};

/// Starts a stopped node with `auth = "require"`, and waits until its API responds.
async fn start_requiring(cluster: &mut Cluster, node: u64) -> anyhow::Result<SocketAddr> {
    cluster.start_under(node, &["env".to_owned(), "HOLDFAST_AUTH=require".to_owned()])?;
    let address = cluster.addresses(node)?.api;
    harness::until("the node listens", SERVING_DEADLINE, async || Ok(http::get(address, "/healthz").await.ok()))
        .await?;
    Ok(address)
}

/// Restarts a node with `auth = "require"`, and waits until it can read the cluster's credentials.
async fn restart_requiring(cluster: &mut Cluster, node: u64) -> anyhow::Result<SocketAddr> {
    cluster.terminate(node).await?;
    let address = start_requiring(cluster, node).await?;
    let data_dir = cluster.data_dir(node);
    harness::until("the node serves", SERVING_DEADLINE, async || Ok(admin(&data_dir, "token list").ok())).await?;
    Ok(address)
}

async fn status(address: SocketAddr, token: &str) -> anyhow::Result<u16> {
    Ok(send(address, "GET /v1/epochs", &Value::Null, Some(token)).await?.status)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_reaches_other_nodes_and_outlasts_their_crash() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let first = cluster.addresses(1)?.api.to_string();
        let create = |name| ctl(&first, &format!("token create {name} --role service --tenant acme"));
        // The restart flushes this token to the disk of node 3. Its revocation will be in the log only.
        let old = create("old")?;
        cluster.until_caught_up().await?;
        let third = restart_requiring(cluster, 3).await?;
        let new = create("new")?;
        ensure!(status(third, &new).await? == 200, "a new token is valid on every node at once");

        let open = &mut session(third, &old).await?;
        ensure!(code(open, reserve("a")).await? != "unauthenticated");
        ctl(&first, "token revoke old")?;
        harness::until("the open session is refused", Duration::from_secs(1), async || {
            Ok((code(open, reserve("a")).await? == "unauthenticated").then_some(()))
        })
        .await?;

        for node in [3, 2, 1] {
            cluster.kill(node)?;
        }
        // As after a power cut. With its commit marks the node may know of the revocation.
        std::fs::write(cluster.data_dir(3).join("committed"), [])?;
        start_requiring(cluster, 3).await?;
        let alone = [status(third, &old).await?, status(third, &new).await?];
        ensure!(
            alone == [503, 503],
            "without a majority it knows neither that one is revoked nor the other: {alone:?}"
        );
        cluster.start(1)?;
        cluster.start(2)?;
        harness::until("the node decides again", SERVING_DEADLINE, async || {
            let statuses = [status(third, &old).await?, status(third, &new).await?];
            ensure!(matches!(statuses, [401 | 503, 200 | 503]), "{statuses:?}");
            Ok((statuses == [401, 200]).then_some(()))
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_an_operator_gets_replays_and_the_node_logs_them() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let first = cluster.addresses(1)?.api;
        let token = ctl(&first.to_string(), "token create ops --role operator")?;
        let open = &mut session(first, &token).await?;
        let completion = grant(open, "paid").await?;
        ensure!(code(open, completion).await? == "ok");
        cluster.until_caught_up().await?;
        let open = &mut session(restart_requiring(cluster, 3).await?, &token).await?;
        harness::until("a replay", SERVING_DEADLINE, async || {
            Ok((code(open, reserve("paid")).await? == "ok").then_some(()))
        })
        .await?;
        cluster.kill(1)?;
        cluster.kill(2)?;
        ensure!(code(open, reserve("paid")).await? == "ok");
        cluster.process(3)?.until_logged(&["without an audit entry", "ops"]).await
    })
    .await
}

/// Has a worker take an open conflict of the tenant `acme` at a node that requires tokens. Checks before that a worker of
/// another tenant can neither see nor take it, and that a viewer sees no response. Only an operator's list is audited.
pub(crate) async fn take_conflict_with_tokens(
    cluster: &mut Cluster,
    node: u64,
    id: &str,
    worker: &str,
) -> anyhow::Result<()> {
    let open = cluster.addresses(node)?.api.to_string();
    let create = |words| ctl(&open, &format!("token create {words}"));
    let callers = [
        (create("other --role worker --tenant other")?, false, false),
        (create("viewer --role viewer")?, true, false),
        (create("own --role worker --tenant acme")?, true, true),
    ];
    let mut client = client::admin(restart_requiring(cluster, node).await?)?;
    let partition = id.split('-').next().context("no partition")?.parse()?;
    for (token, sees, owns) in callers {
        let token = Some(token.as_str());
        let list =
            client.conflicts(request(api::ConflictsRequest { partition, after: None }, token)?).await?.into_inner();
        let watched =
            client.watch_conflicts(request(api::WatchConflictsRequest::default(), token)?).await?.into_inner();
        ensure!(list.conflicts.is_empty() != sees && watched.events.is_empty() != sees, "{list:?} {watched:?}");
        let mut responses = list.conflicts.iter().flat_map(|conflict| conflict.ran.iter().chain(&conflict.answer));
        ensure!(
            responses.any(|response| !response.body.is_empty() || !response.headers.is_empty()) == owns,
            "{list:?}"
        );
        let is_forbidden = |status: tonic::Status| status.code() == tonic::Code::PermissionDenied;
        let take = api::TakeConflictRequest { id: id.to_owned(), worker: worker.to_owned(), ..Default::default() };
        let taken = client.take_conflict(request(take, token)?).await;
        ensure!(if owns { taken.is_ok() } else { taken.is_err_and(is_forbidden) });
        // It has no signature, so that the conflict stays open.
        let close = api::CloseConflictRequest { id: id.to_owned(), ..Default::default() };
        ensure!(client.close_conflict(request(close, token)?).await.is_err_and(is_forbidden) != owns);
    }
    let data_dir = cluster.data_dir(node);
    let token = admin(&data_dir, "token create ops --role operator")?;
    client.conflicts(request(api::ConflictsRequest { partition, after: None }, Some(&token))?).await?;
    let entries = audited(&data_dir, "show-response")?;
    ensure!(entries == [format!("ops: conflict {id}")], "{entries:?}");
    Ok(())
}
