//! The leases of grants on one node, over both APIs: calls that wait for a key, and grants that are extended, released
//! or lapse.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::regions::on_one_node;
use crate::client::Client;
use crate::key_calls::{
    LAPSE_TIMEOUT, LONG_MS, ReserveCall, SHORT_MS, checkpoint, complete, extend, fencing, release, replayed_by_both,
    step,
};
use crate::{clock, harness, http, payload};

/// Longer than a call with the slowest sync of a simulated disk.
const AT_ONCE: Duration = Duration::from_millis(100);

/// The kinds of a key's history events, over HTTP.
pub(super) async fn history(address: SocketAddr, key: &str) -> anyhow::Result<Vec<String>> {
    let found = http::get(address, &format!("/v1/keys/acme/{key}")).await?.json()?;
    let events = found.get("history").and_then(|history| history.as_array()).context("no history")?;
    let kind = |event: &serde_json::Value| Some(event.get("kind")?.as_str()?.to_owned());
    events.iter().map(|event| kind(event).context("an event without a kind")).collect()
}

#[test]
fn a_waiting_call_gets_the_response_or_the_next_grant() -> anyhow::Result<()> {
    on_one_node(Severity::High, async |_world, address| {
        let clients = Client::both(address)?;
        for client in &clients {
            let key = &format!("wait-{}", client.name());
            let grant = ReserveCall::new(key, 1).granted(client).await?;
            let began = clock::now();
            let out = ReserveCall::new(key, 2).wait_ms(300).outcome(client).await?;
            ensure!(matches!(out, Outcome::InProgress(_)), "{out:?}");
            let waited = clock::now() - began;
            ensure!(
                (Duration::from_millis(300)..Duration::from_millis(300) + AT_ONCE).contains(&waited),
                "waited {waited:?} of 300 ms"
            );

            let ask = ReserveCall::new(key, 3).wait_ms(30_000);
            let answer = payload::envelope(3, 100);
            let began = clock::now();
            let (waited, completed) = tokio::join!(ask.replayed(client), async {
                sleep(Duration::from_millis(100)).await;
                complete(client, key, &grant, &answer).await
            });
            ensure!(completed? == api::Recorded::Answer && waited? == answer, "who waited got another answer");
            ensure!(clock::now() - began < Duration::from_millis(100) + AT_ONCE, "the answer did not end the waiting");

            let key = &format!("wait-released-{}", client.name());
            let grant = ReserveCall::new(key, 1).granted(client).await?;
            let ask = ReserveCall::new(key, 2).wait_ms(30_000);
            let (next, released) = tokio::join!(ask.granted(client), async {
                sleep(Duration::from_millis(100)).await;
                release(client, key, &grant.token).await
            });
            let next = next?;
            ensure!(released == Ok(Ok(())) && fencing(&next) > fencing(&grant) && next.attempt == 2, "{next:?}");
        }
        Ok(())
    })
}

#[test]
fn a_key_is_released_extended_and_continued() -> anyhow::Result<()> {
    on_one_node(Severity::High, async |_world, address| {
        for client in &Client::both(address)? {
            let key = &format!("back-{}", client.name());
            let first = ReserveCall::new(key, 1).granted(client).await?;
            for _ in 0..2 {
                ensure!(release(client, key, &first.token).await == Ok(Ok(())), "a release, sent twice");
            }
            ensure!(extend(client, key, &first.token, LONG_MS).await == Ok(Err(api::KeyState::Released)));
            // A released grant was not executed, so another request may use the key.
            let second = ReserveCall::new(key, 2).another_request().granted(client).await?;
            ensure!(second.attempt == 2 && fencing(&second) > fencing(&first), "{second:?}");
            ensure!(!second.possible_duplicate && second.checkpoint.is_none(), "{second:?}");
            ensure!(extend(client, key, &first.token, LONG_MS).await == Ok(Err(api::KeyState::Held)));
            ensure!(checkpoint(client, key, &first.token).await == Ok(Err(api::KeyState::Held)));
            ensure!(release(client, key, &first.token).await == Ok(Err(api::KeyState::Held)));
            ensure!(extend(client, key, &second.token, LONG_MS).await == Ok(Ok(())));

            // A part of the operation was executed: the key keeps its request, and the next attempt continues from the
            // checkpoint.
            ensure!(checkpoint(client, key, &second.token).await == Ok(Ok(())));
            ensure!(release(client, key, &second.token).await == Ok(Ok(())));
            let mismatch = ReserveCall::new(key, 3).outcome(client).await?;
            ensure!(matches!(mismatch, Outcome::Mismatch(_)), "{mismatch:?}");
            let third = ReserveCall::new(key, 3).another_request().granted(client).await?;
            ensure!(third.attempt == 3 && third.checkpoint == Some(step()) && !third.possible_duplicate, "{third:?}");

            // Released after the lease has expired: nothing was executed, so the next grant is not flagged.
            let key = &format!("back-late-{}", client.name());
            let late = ReserveCall::new(key, 1).lease_ms(SHORT_MS).granted(client).await?;
            harness::until("the lease ran out", LAPSE_TIMEOUT, async || {
                Ok((history(address, key).await? == ["granted", "lapsed"]).then_some(()))
            })
            .await?;
            ensure!(release(client, key, &late.token).await == Ok(Ok(())));
            let next = ReserveCall::new(key, 2).granted(client).await?;
            ensure!(next.attempt == 2 && !next.possible_duplicate && !next.repeated, "{next:?}");

            let key = &format!("extended-{}", client.name());
            let grant = ReserveCall::new(key, 1).lease_ms(2_000).granted(client).await?;
            ensure!(extend(client, key, &grant.token, LONG_MS).await == Ok(Ok(())));
            sleep(Duration::from_millis(2_500)).await;
            let other = ReserveCall::new(key, 2).outcome(client).await?;
            ensure!(matches!(other, Outcome::InProgress(_)), "an extended lease ran out: {other:?}");
        }
        Ok(())
    })
}

#[test]
fn a_lapsed_key_is_granted_again_as_a_possible_duplicate() -> anyhow::Result<()> {
    on_one_node(Severity::High, async |_world, address| {
        let clients = Client::both(address)?;
        for client in &clients {
            let key = &format!("lapsed-{}", client.name());
            let first = ReserveCall::new(key, 1).lease_ms(SHORT_MS).granted(client).await?;
            let ask = ReserveCall::new(key, 2);
            let second = ask
                .until(client, "granted again", |outcome| match outcome {
                    Outcome::Granted(grant) => Some(grant),
                    _ => None,
                })
                .await?;
            ensure!(second.possible_duplicate && second.attempt == 2, "{second:?}");
            ensure!(fencing(&second) > fencing(&first) && !second.repeated, "{second:?}");
            ensure!(extend(client, key, &first.token, LONG_MS).await == Ok(Err(api::KeyState::Held)));
            // Both attempts executed. The first completion is the answer, and the other one is kept as evidence.
            let (one, two) = (payload::envelope(1, 10), payload::envelope(2, 10));
            ensure!(complete(client, key, &first, &one).await? == api::Recorded::Answer);
            ensure!(complete(client, key, &second, &two).await? == api::Recorded::Late);
            ensure!(replayed_by_both(&clients, &ReserveCall::new(key, 3)).await? == one);
            let history = history(address, key).await?;
            ensure!(history == ["granted", "lapsed", "granted", "completed", "late"], "{history:?}");
        }
        Ok(())
    })
}

/// The time limit counts from when the request was sent. The time that it waited is added, since the grant would
/// otherwise be over when it arrives.
#[test]
fn a_grant_that_was_waited_for_longer_than_its_lease_may_be_started() -> anyhow::Result<()> {
    on_one_node(Severity::High, async |_world, address| {
        for client in [Client::grpc(address)?, Client::http(address)] {
            let key = format!("waited-for-{}", client.name());
            ReserveCall::new(&key, 1).lease_ms(4_000).granted(&client).await?;
            let sent = clock::now();
            let grant = ReserveCall::new(&key, 2).lease_ms(1_500).wait_ms(20_000).granted(&client).await?;
            let waited = clock::now() - sent;
            ensure!(
                grant.attempt == 2
                    && (Duration::from_millis(3_900)..Duration::from_secs(4) + 2 * AT_ONCE).contains(&waited),
                "it waited for {waited:?}: {grant:?}"
            );
            let left = Duration::from_millis(grant.start_within_ms.into());
            ensure!(left > waited, "{left:?} from the request on, and it waited for {waited:?}");
            ensure!(left <= waited + Duration::from_millis(1_500), "more than its lease: {left:?} after {waited:?}");
            ensure!(grant.finish_within_ms == grant.start_within_ms && grant.lease_ms == 1_500, "{grant:?}");
        }
        Ok(())
    })
}
