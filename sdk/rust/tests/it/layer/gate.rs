//! What a request that fails open does after its Reserve has failed.

use std::sync::Arc;

use holdfast_client::client::Transport;
use holdfast_client::http::{Rules, Severity};
use holdfast_client::layer::IdempotencyLayer;

use super::{Bench, count, counting, post, ran};
use crate::client::builder;
use crate::fake::{Fault, Region};

/// A proxy sees the methods of unary calls only, so it cannot block one in a session.
async fn unary_bench() -> anyhow::Result<Bench> {
    let (region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Unary).attempts(1).connect().await?;
    let layer = IdempotencyLayer::builder(client).tenant("acme").rules(Rules::of(Severity::Low)).build();
    Ok(Bench { region, layer, results: Arc::default(), _nodes: nodes })
}

/// Returns the `Idempotency-Status` of a request whose Reserve fails, or else its status.
async fn after(bench: &Bench, fault: Fault, key: &str) -> anyhow::Result<String> {
    bench.region.next_faults([fault]);
    let response = bench.send(counting(&count(), 201), post(key, "{}")).await?;
    Ok(response.header("idempotency-status").map_or_else(|| response.status.to_string(), str::to_owned))
}

#[tokio::test]
async fn only_an_unused_key_runs_while_a_node_answers() -> anyhow::Result<()> {
    for fault in [Fault::Unavailable, Fault::Overloaded] {
        let bench = unary_bench().await?;
        assert_eq!(after(&bench, Fault::None, "paid").await?, "executed");
        bench.region.hold("running");
        for (key, expected) in [("paid", "replayed"), ("running", "503"), ("new", "unprotected")] {
            assert_eq!(after(&bench, fault, key).await?, expected, "{fault:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_completed_key_does_not_run_again_behind_a_proxy_that_blocks_peek() -> anyhow::Result<()> {
    let mut ends = Vec::new();
    for blocked in [&["peek"][..], &["peek", "topology"]] {
        for fault in [Fault::Unavailable, Fault::ResetsConnection] {
            let (bench, runs) = (unary_bench().await?, count());
            bench.send(counting(&runs, 201), post("k", "{}")).await?;
            bench.region.block_in_proxy(blocked);
            bench.region.next_faults([fault]);
            ends.push((bench.send(counting(&runs, 201), post("k", "{}")).await?.status, ran(&runs)));
        }
    }
    assert_eq!(ends, [(503, 1); 4]);
    Ok(())
}

#[tokio::test]
async fn a_request_runs_if_a_test_makes_all_methods_fail() -> anyhow::Result<()> {
    let bench = unary_bench().await?;
    bench.region.fault(1, Fault::FakesOutage);
    assert_eq!(after(&bench, Fault::FakesOutage, "k").await?, "unprotected");
    Ok(())
}
