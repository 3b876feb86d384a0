//! Late sends that move to another node, and those that must not. The time limit of a send outlasts each test.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use holdfast_client::client::{Builder, Certainty, Checkpoint, Claim, Envelope, Transport, UpdateOutcome};
use holdfast_client::proto::v1::session_call::Call;
use tokio::time::timeout;

use crate::client::{PATIENCE, TRANSPORTS, builder, granted, reserve_call};
use crate::fake::{Fault, Node, Region};

fn patient(nodes: &[Node], transport: Transport) -> Builder {
    builder(nodes, transport).attempt_timeout(2 * PATIENCE).deadline(2 * PATIENCE)
}

async fn until(condition: impl Fn() -> bool) -> anyhow::Result<()> {
    let polling = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    Ok(timeout(PATIENCE, polling).await?)
}

#[tokio::test]
async fn more_calls_than_the_budget_holds_follow_a_new_leader_and_keep_their_grants() -> anyhow::Result<()> {
    for (transport, fault) in TRANSPORTS.into_iter().zip([Fault::Silent, Fault::LosesResponses]) {
        let (region, nodes) = Region::start(3)?;
        let client = patient(&nodes, transport).retry_budget(0.001, 0.0).connect().await?;
        region.fault(1, fault);
        region.leader(3);
        let keys: Vec<String> = (0..20).map(|number| format!("k{number}")).collect();
        let grants = timeout(PATIENCE, try_join_all(keys.iter().map(|key| granted(&client, key)))).await??;
        client.settle().await;
        ensure!(grants.iter().all(|grant| grant.fencing().sequence == 1) && region.releases() == 0);
        ensure!(region.reserves().iter().all(|(node, _)| *node != 2));
    }
    Ok(())
}

#[tokio::test]
async fn a_call_that_has_moved_is_indefinite() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(3)?;
    let client = patient(&nodes, Transport::Session).connect().await?;
    region.fault(1, Fault::Silent);
    region.fault(3, Fault::Refuses);
    region.leader(3);
    let error = timeout(PATIENCE, client.reserve(reserve_call("k"))).await?.err().context("it is refused")?;
    assert_eq!((error.code(), error.certainty()), ("key-invalid", Certainty::Indefinite));
    Ok(())
}

#[tokio::test]
async fn a_sent_reserve_stays_in_a_silent_region_that_other_calls_leave() -> anyhow::Result<()> {
    let ((own, nodes), (other, far)) = (Region::start(3)?, Region::start(1)?);
    let client = patient(&nodes, Transport::Session).fallback_nodes(far.iter().map(|node| node.address.to_string()));
    let client = client.connect().await?;
    let running = granted(&client, "running").await?;
    (1..=3).for_each(|node| own.fault(node, Fault::Silent));
    let others = async {
        running.complete(Envelope::new(201, "paid")).await?;
        drop(granted(&client, "new").await?);
        let asked = other.topology_requests();
        until(|| other.topology_requests() >= asked + 2).await
    };
    tokio::select! {
        moved = granted(&client, "sent") => bail!("{moved:?}"),
        result = timeout(PATIENCE, others) => result??,
    }
    assert_eq!(other.reserves().len(), 1);
    Ok(())
}

#[tokio::test]
async fn some_calls_wait_for_a_leader_that_was_replaced() -> anyhow::Result<()> {
    let case = |name: &'static str| async move {
        let (region, nodes) = Region::start(3)?;
        let client = match name {
            "one attempt" => patient(&nodes, Transport::Session).attempts(1),
            "no budget" => patient(&nodes, Transport::Session).retry_budget(0.0, 0.0),
            _ => patient(&nodes, Transport::Session),
        };
        let client = client.connect().await?;
        let grant = granted(&client, "k").await?;
        let delay = Duration::from_millis(700);
        match name {
            "overload" => region.next_faults([Fault::Overloaded]),
            "wait" => region.next_faults([Fault::None]),
            _ => {}
        }
        region.fault(1, Fault::Slow(delay));
        let call = async {
            match name {
                "checkpoint" => {
                    grant.checkpoint(Checkpoint { name: "paid".to_owned(), data: "".into() }).await.map(drop)
                }
                "extend" => grant.extend(PATIENCE).await.map(drop),
                "claim" => client.claim(Claim::new("acme", "other", "worker")).await.map(drop),
                "wait" => client.reserve(reserve_call("k").wait(delay)).await.map(drop),
                _ => client.reserve(reserve_call("k")).await.map(drop),
            }
        };
        let sends = if matches!(name, "overload" | "wait") { 3 } else { 2 };
        let election = async { until(|| region.received().len() >= sends).await.map(|()| region.leader(3)) };
        let (answered, elected) = tokio::join!(call, election);
        answered?;
        ensure!(region.received().iter().all(|call| call.node == 1), "{name} has moved");
        elected
    };
    let names = ["one attempt", "no budget", "overload", "wait", "checkpoint", "extend", "claim"];
    join_all(names.map(case)).await.into_iter().collect()
}

#[tokio::test]
async fn the_only_address_gets_no_question() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = patient(&nodes, Transport::Session).connect().await?;
    region.fault(1, Fault::Slow(Duration::from_millis(500)));
    drop(granted(&client, "k").await?);
    assert_eq!((region.topology_requests(), region.reserves().len()), (1, 1));
    Ok(())
}

#[tokio::test]
async fn a_lost_send_is_withdrawn_only_after_its_grant_was_released() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = patient(&nodes, Transport::Unary).connect().await?;
    region.next_faults([Fault::ResetsConnection, Fault::None, Fault::ResetsConnection]);
    let _running = granted(&client, "running").await?;
    assert_eq!(granted(&client, "released").await?.release().await?, UpdateOutcome::Done);
    let is_checked =
        |key| region.received().iter().any(|each| matches!(&each.call, Call::Withdraw(call) if call.key == key));
    until(|| is_checked("released")).await?;
    ensure!(!is_checked("running"));
    Ok(())
}
