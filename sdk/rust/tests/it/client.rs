//! The client against a region with faults: which nodes it calls, and which outcome or error it returns.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::client::{
    Builder, Certainty, Checkpoint, Claim, ClaimOutcome, Client, Envelope, Grant, GrantExpired, KeyState, OnDrop,
    Outcome, Recorded, Reserve, Transport, UpdateOutcome, codes,
};
use holdfast_client::proto::v1::session_call::Call;
use tokio::task::JoinSet;

use crate::fake::{Fault, MAX_IN_FLIGHT, Node, Region};

pub(crate) const TRANSPORTS: [Transport; 2] = [Transport::Session, Transport::Unary];
/// Longer than any step takes on a healthy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Returns a builder with these nodes and short timeouts.
pub(crate) fn builder(nodes: &[Node], transport: Transport) -> Builder {
    Client::builder()
        .nodes(nodes.iter().map(|node| node.address.to_string()))
        .transport(transport)
        .attempt_timeout(Duration::from_secs(1))
        .backoff(Duration::from_millis(5), Duration::from_millis(20))
}

pub(crate) fn reserve_call(key: &str) -> Reserve {
    Reserve::new("acme", key).digest("fingerprint")
}

pub(crate) async fn granted(client: &Client, key: &str) -> anyhow::Result<Grant> {
    match client.reserve(reserve_call(key)).await? {
        Outcome::Granted(grant) => Ok(grant),
        other => bail!("a grant was expected: {other:?}"),
    }
}

#[tokio::test]
async fn a_key_is_granted_completed_and_replayed() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (_region, nodes) = Region::start(1)?;
        let client = builder(&nodes, transport).client_version("test/1").connect().await?;
        let grant = granted(&client, "k").await?;
        ensure!((grant.attempt(), grant.repeated(), grant.possible_duplicate()) == (1, false, false));
        ensure!((grant.fencing().epoch, grant.fencing().sequence) == (3, 1));
        ensure!(grant.remaining() > Duration::from_secs(5) && grant.remaining() <= Duration::from_secs(10));
        grant.start()?;
        ensure!(grant.remaining() > Duration::from_secs(25), "started, the lease counts");
        ensure!(grant.extend(Duration::from_secs(60)).await? == UpdateOutcome::Done);
        ensure!(grant.remaining() > Duration::from_secs(55));
        let stale = grant.checkpoint(Checkpoint { name: "charged".to_owned(), data: "id".into() }).await?;
        ensure!(stale == UpdateOutcome::Stale(KeyState::Released));
        let response = Envelope::new(201, "done").header("content-type", "text/plain");
        ensure!(grant.complete(response.clone()).await?.recorded == Recorded::Answer);
        match client.reserve(reserve_call("k")).await? {
            Outcome::Replay(replay) => ensure!(replay.envelope == response),
            other => bail!("{other:?}"),
        }
        ensure!(client.lookup("acme", "k").await?.is_none());
        let claimed = client.claim(Claim::new("acme", "k2", "worker-7")).await?;
        match claimed {
            ClaimOutcome::Claimed(claimed) => {
                ensure!(claimed.fingerprint == "worker-7" && claimed.grant.attempt() == 2)
            }
            other => bail!("{other:?}"),
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_client_may_be_made_before_its_region() -> anyhow::Result<()> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let unused = listener.local_addr()?.to_string();
    drop(listener);
    let without = || Client::builder().nodes([unused.as_str()]).attempts(1);
    ensure!(without().connect().await.is_err());
    let Err(error) = without().connect_lazy()?.reserve(reserve_call("k")).await else { bail!("no node is running") };
    ensure!((error.code(), error.certainty()) == (codes::UNREACHABLE, Certainty::Definite), "{error:?}");
    for transport in TRANSPORTS {
        let (_region, nodes) = Region::start(1)?;
        let client = builder(&nodes, transport).nodes([unused.as_str()]).connect_lazy()?;
        granted(&client, "k").await?.start()?;
    }
    Ok(())
}

/// R13: resends of an attempt have the same nonce, another call has another one.
#[tokio::test]
async fn a_lost_response_is_requested_again_with_the_same_nonce() -> anyhow::Result<()> {
    for (transport, fault) in
        TRANSPORTS.into_iter().flat_map(|one| [(one, Fault::LosesResponses), (one, Fault::ResetsConnection)])
    {
        let (region, nodes) = Region::start(3)?;
        let client = builder(&nodes, transport).connect().await?;
        region.fault(1, fault);
        let grant = granted(&client, "k").await?;
        ensure!(grant.repeated(), "{transport:?} {fault:?}: the first send was executed");
        let sent = region.reserves();
        let nodes: Vec<u64> = sent.iter().map(|(node, _)| *node).collect();
        ensure!(nodes.len() == 2 && nodes.first() == Some(&1) && nodes.last() != Some(&1), "{transport:?}: {nodes:?}");
        ensure!(sent.first().map(|(_, nonce)| nonce) == sent.last().map(|(_, nonce)| nonce));
        ensure!(sent.iter().all(|(_, nonce)| nonce.len() == 16));
        let again = client.reserve(reserve_call("k")).await?;
        ensure!(matches!(again, Outcome::InProgress { .. }), "another call is another attempt: {again:?}");
        ensure!(region.reserves().last().map(|(_, nonce)| nonce) != sent.last().map(|(_, nonce)| nonce));
    }
    Ok(())
}

#[tokio::test]
async fn an_unknown_outcome_is_never_reported_as_definite() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (region, nodes) = Region::start(2)?;
        let client = builder(&nodes, transport).attempts(3).connect().await?;
        region.fault(1, Fault::LosesResponses);
        region.fault(2, Fault::LosesResponses);
        let error = client.reserve(reserve_call("lost")).await.err().context("an error was expected")?;
        ensure!(error.certainty() == Certainty::Indefinite && error.code() == codes::DEADLINE, "{error}");
        ensure!(region.reserves().len() == 3, "{transport:?}");

        // The first send may have been executed, whatever the second node responds.
        region.fault(2, Fault::Refuses);
        let error = loop {
            let before = region.reserves().len();
            let error = client.reserve(reserve_call("refused")).await.err().context("an error was expected")?;
            // While both nodes are suspected, either may be called first.
            if region.reserves().get(before).is_some_and(|(node, _)| *node == 1) {
                break error;
            }
        };
        ensure!(error.code() == "key-invalid", "{error}");
        ensure!(error.certainty() == Certainty::Indefinite, "{transport:?}: {error}");

        region.fault(1, Fault::Refuses);
        let error = client.reserve(reserve_call("wrong")).await.err().context("an error was expected")?;
        ensure!(error.certainty() == Certainty::Definite && error.retry_after().is_none(), "{error}");
    }
    Ok(())
}

/// R13: a key may be replaced only if every send of it was refused.
#[tokio::test]
async fn a_key_in_doubt_that_was_never_granted_is_replaced_by_a_newer_one() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (region, nodes) = Region::start(2)?;
        region.put_in_doubt();
        let client = builder(&nodes, transport).connect().await?;
        let first = client.begin("acme", "eu", |key| reserve_call(key.as_str())).await?;
        ensure!(matches!(first.outcome, Ok(Outcome::Granted(_))) && first.key.mint_epoch() == 3, "{first:?}");
        ensure!(region.reserves().len() == 2, "the first was in doubt");
        let again = client.begin("acme", "eu", |key| reserve_call(key.as_str())).await?;
        ensure!(region.reserves().len() == 3 && again.key.as_str() != first.key.as_str(), "the epoch is known now");

        // A send whose response was lost may have been granted.
        let client = builder(&nodes, transport).connect().await?;
        region.fault(1, Fault::LosesResponses);
        let lost = client.begin("acme", "eu", |key| reserve_call(key.as_str())).await?;
        ensure!(matches!(lost.outcome, Ok(Outcome::InDoubt { .. })) && lost.key.mint_epoch() < 3, "{lost:?}");
    }
    Ok(())
}

/// Every region can grant or replay every key, so the failure of one delays no caller. The client returns to its own
/// region once that is available.
#[tokio::test]
async fn another_region_is_used_when_the_own_one_fails() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let ((own, nodes), (other, far)) = (Region::start(1)?, Region::start(1)?);
        let addresses = far.iter().map(|node| node.address.to_string());
        let client = builder(&nodes, transport).fallback_nodes(addresses).connect().await?;
        own.position(70);
        drop(granted(&client, "near").await?);
        ensure!(other.received().is_empty());
        own.fault(1, Fault::LosesResponses);
        drop(granted(&client, "far").await?);
        let seen = other.received().into_iter().map(|arrived| match arrived.call {
            Call::Reserve(reserve) => reserve.seen,
            _ => Some(0),
        });
        ensure!(seen.collect::<Vec<_>>() == [None], "the position belongs to another log");
        own.fault(1, Fault::None);
        let back = async {
            while own.received().iter().all(|arrived| !matches!(&arrived.call, Call::Reserve(one) if one.key == "back"))
            {
                let _outcome = client.reserve(reserve_call("back")).await?;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(PATIENCE, back).await.context("it never returned to its own region")??;
    }
    Ok(())
}

/// A call has four attempts, as many as its own region has nodes.
#[tokio::test]
async fn an_unreachable_region_does_not_use_up_all_attempts() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let ((own, nodes), (other, far)) = (Region::start(4)?, Region::start(1)?);
        let client = builder(&nodes, transport).fallback_nodes(far.iter().map(|node| node.address.to_string()));
        let client = client.connect().await?;
        (1..=4).for_each(|node| own.fault(node, Fault::Slow(PATIENCE)));
        drop(granted(&client, "dark").await?);
        ensure!(other.reserves().len() == 1, "{transport:?}: {:?}", other.received());
    }
    Ok(())
}

#[tokio::test]
async fn what_was_not_sent_is_definite() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (_region, mut nodes) = Region::start(1)?;
        let client = builder(&nodes, transport).connect().await?;
        let addresses: Vec<String> = nodes.iter().map(|node| node.address.to_string()).collect();
        nodes.clear();
        let gone = async {
            loop {
                let error = client.reserve(reserve_call("k")).await.err().context("no node is running")?;
                // Until the client detects the end of the connection, a call may be lost on it.
                match (error.code(), error.certainty()) {
                    (codes::UNREACHABLE, Certainty::Definite) => return anyhow::Ok(()),
                    (_, Certainty::Indefinite) => tokio::task::yield_now().await,
                    (code, Certainty::Definite) => bail!("{code} is definite: {error}"),
                }
            }
        };
        tokio::time::timeout(PATIENCE, gone).await.context("the dead node was never noticed")??;
        let error = Client::builder().nodes(addresses).connect().await.err().context("no node is running")?;
        ensure!((error.code(), error.certainty()) == (codes::UNREACHABLE, Certainty::Definite), "{error}");
    }
    let error = Client::builder().nodes(["ftp://127.0.0.1:1"]).connect().await.err().context("no such address")?;
    ensure!(error.to_string().contains("http://HOST:PORT"), "{error}");
    Ok(())
}

#[tokio::test]
async fn the_leader_is_called_and_hints_are_followed() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (region, nodes) = Region::start(3)?;
        region.leader(3);
        // The client knows one node, and finds the others in its topology.
        let client = builder(nodes.get(..1).context("no node")?, transport).connect().await?;
        granted(&client, "a").await?.complete(Envelope::new(200, "")).await?;
        ensure!(region.received().iter().all(|arrived| arrived.node == 3), "{transport:?}: {:?}", region.received());

        region.fault(3, Fault::NotLeader(2));
        region.leader(2);
        drop(granted(&client, "b").await?);
        let nodes_called: Vec<u64> = region.reserves().iter().map(|(node, _)| *node).collect();
        ensure!(nodes_called == [3, 3, 2], "{transport:?}: {nodes_called:?}");
        drop(granted(&client, "c").await?);
        let nodes_called: Vec<u64> = region.reserves().iter().map(|(node, _)| *node).collect();
        ensure!(nodes_called == [3, 3, 2, 2], "{transport:?}: the client uses the new leader: {nodes_called:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_lazy_client_finds_the_leader_before_its_first_periodic_refresh() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(3)?;
    region.leader(3);
    let client = builder(nodes.get(..1).context("no node")?, Transport::Session).connect_lazy()?;
    let finds = async {
        while region.received().last().is_none_or(|call| call.node != 3) {
            client.lookup("acme", "k").await?;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(PATIENCE, finds).await?
}

#[tokio::test]
async fn dead_and_slow_nodes_are_avoided() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (region, mut nodes) = Region::start(3)?;
        let client = builder(&nodes, transport).connect().await?;
        drop(granted(&client, "before").await?);
        // The leader fails.
        drop(nodes.remove(0));
        drop(granted(&client, "dead").await?);
        drop(granted(&client, "dead too").await?);

        // The next leader is slow.
        region.leader(2);
        region.fault(2, Fault::Slow(PATIENCE));
        let started = region.received().len();
        drop(
            tokio::time::timeout(PATIENCE / 4, granted(&client, "slow"))
                .await
                .context("no other node was called")??,
        );
        let nodes_called: Vec<u64> = region.received().iter().skip(started).map(|arrived| arrived.node).collect();
        ensure!(nodes_called.last() == Some(&3), "{transport:?}: {nodes_called:?}");
    }
    Ok(())
}

/// A node that shuts down returns a retry time. The client uses another node instead of waiting.
#[tokio::test]
async fn a_node_that_refuses_sessions_is_avoided() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(2)?;
    region.fault(1, Fault::Closes);
    let client = builder(&nodes, Transport::Session);
    // The topology is fetched over the same connection, so the second node returns it.
    let client = client.connect().await?;
    let calls = granted(&client, "k");
    drop(tokio::time::timeout(PATIENCE, calls).await.context("it waited for the node that shuts down")??);
    ensure!(region.reserves().iter().all(|(node, _)| *node == 2), "{:?}", region.reserves());
    Ok(())
}

#[tokio::test]
async fn a_broken_session_is_reopened() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Session).connect().await?;
    region.fault(1, Fault::ResetsConnection);
    let error = client.reserve(reserve_call("k")).await.err().context("every session broke")?;
    ensure!((error.code(), error.certainty()) == (codes::CONNECTION_LOST, Certainty::Indefinite), "{error}");
    ensure!(region.reserves().len() == 4, "the first send and three resends");
    region.fault(1, Fault::None);
    let outcome = client.reserve(reserve_call("k")).await?;
    ensure!(matches!(outcome, Outcome::InProgress { retry_after } if retry_after == Duration::from_millis(40)));
    Ok(())
}

#[tokio::test]
async fn resends_stay_within_the_budget() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (region, nodes) = Region::start(1)?;
        region.fault(1, Fault::Overloaded);
        let client = builder(&nodes, transport).retry_budget(0.0, 0.0).connect().await?;
        let error = client.reserve(reserve_call("k")).await.err().context("it is overloaded")?;
        ensure!((error.code(), error.certainty()) == ("overloaded", Certainty::Definite), "{error}");
        ensure!(error.retry_after() == Some(Duration::from_millis(10)));
        ensure!(region.reserves().len() == 1, "{transport:?}");
        let client = builder(&nodes, transport).connect().await?;
        client.reserve(reserve_call("k")).await.err().context("it is overloaded")?;
        ensure!(region.reserves().len() == 5, "{transport:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_late_grant_is_never_returned() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (region, nodes) = Region::start(1)?;
        region.start_within(50);
        region.fault(1, Fault::Slow(Duration::from_millis(60)));
        let client = builder(&nodes, transport).on_drop(OnDrop::ReleaseUnstarted).connect().await?;
        let error = client.reserve(reserve_call("k")).await.err().context("the grant is late")?;
        ensure!((error.code(), error.certainty()) == (codes::GRANT_LATE, Certainty::Indefinite), "{error}");
        client.settle().await;
        ensure!(region.releases() == 1, "{transport:?}: the unstarted grant is released");

        region.fault(1, Fault::None);
        region.start_within(1_000);
        let grant = granted(&client, "k").await?;
        while !grant.remaining().is_zero() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        ensure!(grant.start() == Err(GrantExpired) && !grant.is_started(), "{transport:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_dropped_grant_follows_on_drop() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        for (on_drop, started, releases) in [
            (OnDrop::Lapse, false, 0),
            (OnDrop::Lapse, true, 0),
            (OnDrop::ReleaseUnstarted, false, 1),
            (OnDrop::ReleaseUnstarted, true, 0),
        ] {
            let (region, nodes) = Region::start(1)?;
            let client = builder(&nodes, transport).on_drop(on_drop).connect().await?;
            let grant = granted(&client, "k").await?;
            if started {
                grant.start()?;
            }
            drop(grant);
            client.settle().await;
            ensure!(region.releases() == releases, "{transport:?} {on_drop:?} started {started}");
            let released = granted(&client, "done").await?;
            ensure!(released.release().await? == UpdateOutcome::Done);
            drop(released);
            client.settle().await;
            ensure!(region.releases() == releases + 1, "{transport:?}: it is released once");
        }
    }
    Ok(())
}

/// If the caller drops a pending call, the key may have been granted without its knowledge.
#[tokio::test]
async fn a_cancelled_call_leaves_no_grant() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        for (on_drop, releases) in [(OnDrop::Lapse, 0), (OnDrop::ReleaseUnstarted, 1)] {
            let (region, nodes) = Region::start(1)?;
            region.fault(1, Fault::Slow(Duration::from_millis(100)));
            let client = builder(&nodes, transport).on_drop(on_drop).connect().await?;
            let mut calls = JoinSet::new();
            let asker = client.clone();
            calls.spawn(async move { asker.reserve(reserve_call("k")).await.map(drop) });
            while region.reserves().is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            calls.shutdown().await;
            client.settle().await;
            ensure!(region.releases() == releases, "{transport:?} {on_drop:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn no_more_calls_are_in_flight_than_a_node_takes() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    region.fault(1, Fault::Slow(Duration::from_millis(5)));
    let client = builder(&nodes, Transport::Session).attempt_timeout(PATIENCE).connect().await?;
    let mut calls = JoinSet::new();
    for number in 0..200 {
        let client = client.clone();
        calls.spawn(async move { granted(&client, &format!("k{number}")).await.map(drop) });
    }
    while let Some(result) = calls.join_next().await {
        result??;
    }
    ensure!((2..=MAX_IN_FLIGHT).contains(&region.most_in_flight()), "{}", region.most_in_flight());
    ensure!(region.reserves().len() == 200);
    Ok(())
}

#[tokio::test]
async fn positions_go_along_and_only_grow() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let (region, nodes) = Region::start(1)?;
        let client = builder(&nodes, transport).connect().await?;
        for (number, position) in [7, 5, 9, 0].into_iter().enumerate() {
            region.position(position);
            drop(granted(&client, &format!("k{number}")).await?);
        }
        let seen: Vec<Option<u64>> = region
            .received()
            .into_iter()
            .filter_map(|arrived| match arrived.call {
                Call::Reserve(reserve) => Some(reserve.seen),
                _ => None,
            })
            .collect();
        ensure!(seen == [None, Some(7), Some(7), Some(9)], "{transport:?}: {seen:?}");
    }
    Ok(())
}

#[tokio::test]
async fn only_the_send_after_in_progress_waits_for_the_rest_of_the_wait() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(2)?;
    region.fault(1, Fault::Slow(PATIENCE));
    region.hold("k");
    let client = builder(&nodes, Transport::Session).connect().await?;
    let wait = Duration::from_secs(3);
    let outcome = client.reserve(reserve_call("k").wait(wait)).await?;
    ensure!(matches!(outcome, Outcome::InProgress { .. }), "{outcome:?}");
    let waits: Vec<u32> = region
        .received()
        .into_iter()
        .filter_map(|arrived| match arrived.call {
            Call::Reserve(reserve) => Some(reserve.wait_ms.unwrap_or_default()),
            _ => None,
        })
        .collect();
    // The first node has used up one second.
    ensure!(matches!(waits[..], [0, 0, 1..=2_000]), "{waits:?}");
    Ok(())
}

#[tokio::test]
async fn minted_keys_bear_the_newest_epoch() -> anyhow::Result<()> {
    let (_region, nodes) = Region::start(1)?;
    let client = builder(&nodes, Transport::Session).connect().await?;
    let key = client.mint_key("acme", "eu")?;
    ensure!(key.as_str().starts_with("hf1.eu.0."), "nothing is known yet: {key:?}");
    drop(granted(&client, key.as_str()).await?);
    let key = client.mint_key("acme", "eu")?;
    ensure!(key.as_str().starts_with("hf1.eu.3."), "{key:?}");
    ensure!(client.mint_key("acme", "EU").is_err());
    Ok(())
}
