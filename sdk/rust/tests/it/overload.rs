//! The client against an overloaded region. `layer::overload` has what the callers of a service see.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use holdfast_client::client::{Certainty, Envelope, Transport, codes};

use crate::client::{PATIENCE, TRANSPORTS, builder, granted, reserve_call};
use crate::fake::{Fault, Region};

#[tokio::test]
async fn a_refused_call_and_the_next_one_return_to_the_same_node() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (own, nodes) = Region::start(3)?;
        let (other, far) = Region::start(1)?;
        let client = builder(&nodes, transport).fallback_nodes(far.iter().map(|node| node.address.to_string()));
        let client = client.attempt_timeout(PATIENCE).connect().await?;
        own.next_faults([Fault::Overloaded; 4]);
        let error = client.reserve(reserve_call("k")).await.err().context("it is overloaded")?;
        ensure!((error.code(), error.certainty()) == (codes::OVERLOADED, Certainty::Definite), "{error}");
        drop(granted(&client, "k").await?);
        let called: Vec<u64> = own.reserves().into_iter().map(|(node, _)| node).collect();
        ensure!(called == [1; 5] && other.received().is_empty(), "{called:?}");
    }
    Ok(())
}

#[tokio::test]
async fn resends_that_fail_stay_in_the_region_and_report_the_overload() -> anyhow::Result<()> {
    let (own, nodes) = Region::start(1)?;
    let (other, far) = Region::start(1)?;
    let client = builder(&nodes, Transport::Unary).fallback_nodes(far.iter().map(|node| node.address.to_string()));
    let client = client.attempt_timeout(PATIENCE).connect().await?;
    own.next_faults([Fault::Overloaded]);
    own.fault(1, Fault::ResetsConnection);
    let error = client.reserve(reserve_call("k")).await.err().context("it has no response")?;
    ensure!((error.code(), error.certainty()) == (codes::OVERLOADED, Certainty::Indefinite), "{error}");
    ensure!(other.received().is_empty());
    Ok(())
}

#[tokio::test]
async fn a_named_leader_does_not_cancel_the_pause() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(2)?;
    let client = builder(&nodes, Transport::Session).attempt_timeout(PATIENCE).connect().await?;
    region.fault(1, Fault::LeaderOverloaded(2));
    client.reserve(reserve_call("k")).await.err().context("the pause is longer than the deadline")?;
    ensure!(region.reserves().len() == 1);
    Ok(())
}

#[tokio::test]
async fn refused_reserves_have_a_budget_and_leave_that_of_completions() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Session).attempt_timeout(PATIENCE).retry_budget(0.001, 0.0);
    let client = client.connect().await?;
    let grant = granted(&client, "running").await?;
    region.fault(1, Fault::Overloaded);
    for _ in 0..8 {
        client.reserve(reserve_call("k")).await.err().context("it is overloaded")?;
    }
    ensure!(region.reserves().len() == 1 + 8 + 10);
    region.next_faults([Fault::Overloaded, Fault::None]);
    grant.complete(Envelope::new(201, "paid")).await?;
    Ok(())
}

#[tokio::test]
async fn time_in_the_queue_is_an_overload_unless_the_node_is_silent() -> anyhow::Result<()> {
    let slow = Fault::Slow(Duration::from_millis(50));
    for (fault, code) in [(slow, codes::OVERLOADED), (Fault::Silent, codes::DEADLINE)] {
        let (region, nodes) = Region::start(1)?;
        let client = builder(&nodes, Transport::Session).attempts(1).deadline(Duration::from_secs(2)).connect().await?;
        region.fault(1, fault);
        let results = join_all((0..400).map(|key| client.reserve(reserve_call(&key.to_string())))).await;
        let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
        ensure!(!errors.is_empty() && errors.iter().all(|error| error.code() == code), "{errors:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_job_waits_for_longer_than_the_limit_of_a_send_while_its_node_answers() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Session).attempts(1).deadline(PATIENCE).connect().await?;
    region.fault(1, Fault::Slow(Duration::from_millis(50)));
    let results = join_all((0..200).map(|key| client.reserve(reserve_call(&key.to_string())))).await;
    let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}

#[tokio::test]
async fn a_completion_overtakes_the_reserves_that_wait() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Session).attempt_timeout(PATIENCE).connect().await?;
    let grant = granted(&client, "running").await?;
    region.fault(1, Fault::Slow(Duration::from_millis(50)));
    let storm = join_all((0..400).map(|key| client.reserve(reserve_call(&key.to_string()))));
    tokio::select! {
        biased;
        _ = storm => {}
        completed = grant.complete(Envelope::new(201, "paid")) => drop(completed?),
    }
    ensure!(region.reserves().len() < 100, "{} reserves went first", region.reserves().len());
    Ok(())
}
