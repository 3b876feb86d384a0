//! The layer with an overloaded store.

use std::sync::Arc;

use anyhow::ensure;
use holdfast_client::client::{OnDrop, Transport};
use holdfast_client::http::{Rules, Severity};
use holdfast_client::layer::IdempotencyLayer;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;
use holdfast_client::proto::v1::session_call::Call;

use super::{Bench, count, counting, post, ran, until};
use crate::client::{builder, reserve_call};
use crate::fake::{Fault, Region};

#[tokio::test]
async fn an_overload_does_not_fail_open_while_the_key_is_unknown() -> anyhow::Result<()> {
    for resend in [Fault::Overloaded, Fault::ResetsConnection, Fault::Unavailable] {
        let bench = Bench::new(Rules::of(Severity::Low)).await?;
        let runs = count();
        // Two sends of the Reserve, and the Peek.
        bench.region.next_faults([Fault::Overloaded, resend, Fault::Overloaded]);
        let refused = bench.send(counting(&runs, 201), post("k", "{}")).await?;
        ensure!(refused.status == 503 && refused.code() == "store-unavailable", "{resend:?}: {}", refused.head());
        ensure!(refused.header("retry-after") == Some("1") && ran(&runs) == 0, "{resend:?}: {}", refused.head());
        ensure!(String::from_utf8_lossy(&refused.body).contains("the store is overloaded"));
    }
    Ok(())
}

#[tokio::test]
async fn a_completion_outlasts_an_overload() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::default()).await?;
    bench.region.next_faults([Fault::None, Fault::Overloaded, Fault::Overloaded, Fault::Overloaded]);
    bench.send(counting(&count(), 201), post("k", "{}")).await?;
    until("the response is stored", || bench.region.stored("k").is_some()).await
}

/// A program may execute its request after a failed `reserve`. The layer does not, if it fails closed.
#[tokio::test]
async fn only_the_layer_withdraws_a_reserve_that_has_failed() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Session).attempts(2).on_drop(OnDrop::ReleaseUnstarted).connect().await?;
    let layer = IdempotencyLayer::builder(client.clone()).tenant("acme").compare_locally().build();
    let bench = Bench { region, layer, results: Arc::default(), _nodes: nodes };
    bench.region.fault(1, Fault::ResetsConnection);
    ensure!(client.reserve(reserve_call("own")).await.is_err());
    ensure!(bench.send(counting(&count(), 201), post("k", "{}")).await?.status == 503);
    bench.region.fault(1, Fault::None);
    // The oldest withdrawal comes first.
    let is_withdrawn =
        |key| bench.region.received().iter().any(|sent| matches!(&sent.call, Call::Withdraw(of) if of.key == key));
    until("the layer's call is withdrawn", || is_withdrawn("k")).await?;
    ensure!(!is_withdrawn("own"));
    Ok(())
}

#[tokio::test]
async fn a_lost_send_is_withdrawn_if_its_resend_is_not_granted() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::default()).await?;
    let in_doubt = Outcome::InDoubt(v1::InDoubt::default());
    let cases = [
        ("granted", Fault::ResetsConnection, None, false),
        ("definite", Fault::Unavailable, Some(in_doubt.clone()), false),
        ("in-doubt", Fault::ResetsConnection, Some(in_doubt), true),
        ("in-progress", Fault::ResetsConnection, Some(Outcome::InProgress(v1::InProgress::default())), true),
        ("limited", Fault::ResetsConnection, Some(Outcome::Limited(v1::Limited::default())), true),
    ];
    let is_withdrawn =
        |key| bench.region.received().iter().any(|sent| matches!(&sent.call, Call::Withdraw(of) if of.key == key));
    for (key, fault, outcome, withdraws) in cases {
        if let Some(outcome) = outcome {
            bench.region.force_outcome(key, outcome);
        }
        bench.region.next_faults([fault]);
        bench.send(counting(&count(), 201), post(key, "{}")).await?;
        bench.layer.settle().await;
        until(key, || is_withdrawn(key) == withdraws).await?;
    }
    // The oldest is withdrawn first.
    ensure!(!is_withdrawn("granted") && !is_withdrawn("definite"));
    Ok(())
}
