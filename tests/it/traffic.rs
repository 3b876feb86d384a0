//! Reported traffic in clusters: any node takes a report, and every node has the same sums.

use std::net::SocketAddr;

use anyhow::ensure;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::governance_client::GovernanceClient;
use holdfast_client::proto::v1::traffic_client::TrafficClient;
use serde_json::Value;

use crate::cluster::{self, ClusterConfig};
use crate::key_calls::AGREEMENT_TIMEOUT;
use crate::regions::REGIONS;
use crate::{client, harness};

const ENDPOINT: &str = "POST /reported";

/// Sends a report of one request until it is acknowledged.
pub(crate) async fn report(node: SocketAddr, sequence: u64) -> anyhow::Result<()> {
    let request = api::ReportTrafficRequest {
        reporter: "0123456789abcdef".to_owned(),
        sequence,
        period_ms: 60_000,
        endpoints: vec![api::EndpointTraffic { endpoint: ENDPOINT.to_owned(), with_key: 1, ..Default::default() }],
        ..Default::default()
    };
    harness::until(&format!("{node} acknowledges report {sequence}"), AGREEMENT_TIMEOUT, async || {
        Ok(TrafficClient::new(client::channel(node)?).report_traffic(request.clone()).await.ok().map(drop))
    })
    .await
}

/// Waits until the inventory of a node has this number of requests. Fails if it has more.
pub(crate) async fn until_counted(node: SocketAddr, expected: u64) -> anyhow::Result<()> {
    harness::until(&format!("{node} has counted {expected} requests"), AGREEMENT_TIMEOUT, async || {
        let (kind, endpoint) = ("inventory".to_owned(), ENDPOINT.to_owned());
        let request = api::GetReportRequest { kind, endpoint, ..Default::default() };
        let Ok(response) = GovernanceClient::new(client::channel(node)?).get_report(request).await else {
            return Ok(None);
        };
        let (mut chunks, mut json) = (response.into_inner(), Vec::new());
        while let Some(chunk) = chunks.message().await? {
            json.extend(chunk.data);
        }
        let inventory: Value = serde_json::from_slice(&json)?;
        let counted = inventory.pointer("/tables/endpoints/rows/0/requests").and_then(Value::as_u64).unwrap_or(0);
        ensure!(counted <= expected, "{node} has counted {counted} requests, not {expected}");
        Ok((counted == expected).then_some(()))
    })
    .await
}

/// Sends each report to every node. The last one is sent after a node was killed, and that node has it when it returns.
async fn check_sums(config: ClusterConfig) -> anyhow::Result<()> {
    cluster::with_cluster(config, async |cluster| {
        let nodes = [cluster.addresses(1)?.api, cluster.addresses(2)?.api, cluster.addresses(3)?.api];
        for (sequence, first) in (1..).zip(nodes) {
            report(first, sequence).await?;
            for node in nodes {
                until_counted(node, sequence).await?;
                report(node, sequence).await?;
            }
        }
        cluster.kill(1)?;
        report(nodes[1], 4).await?;
        cluster.start(1)?;
        for node in nodes {
            until_counted(node, 4).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_of_a_region_takes_reports_and_has_their_sums() -> anyhow::Result<()> {
    check_sums(ClusterConfig::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_region_takes_reports_and_has_their_sums() -> anyhow::Result<()> {
    check_sums(ClusterConfig::default().one_node_each(REGIONS)).await
}
