//! The life of a key on a real process over both APIs, through restarts and signals. `sim::leases` has what
//! waits.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::client::Client;
use crate::clock;
use crate::harness::{self, TestFolder};
use crate::key_calls::{LONG_MS, ReserveCall, checkpoint, complete, extend, fencing, release, replayed_by_both, step};
use crate::payload;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_granted_once_completed_once_and_replayed() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let clients = Client::both(node.address())?;
    for client in &clients {
        let key = &format!("first-{}", client.name());
        let sent = clock::now();
        let grant = ReserveCall::new(key, 1).granted(client).await?;
        // The limit counts from when the request was sent, because the lease began before the response arrived.
        let most_ms = u128::from(LONG_MS) + (clock::now() - sent).as_millis();
        ensure!(grant.attempt == 1 && !grant.possible_duplicate && !grant.repeated, "{grant:?}");
        ensure!(u128::from(grant.finish_within_ms) <= most_ms && grant.finish_within_ms > LONG_MS / 2, "{grant:?}");
        ensure!(grant.start_within_ms > 0 && grant.start_within_ms <= grant.finish_within_ms, "{grant:?}");
        let (epoch, sequence) = fencing(&grant);
        ensure!(grant.token.starts_with(&format!("{epoch}.{sequence}.")), "{grant:?}");
        let again = ReserveCall::new(key, 1).granted(client).await?;
        ensure!(again.token == grant.token && again.repeated && again.attempt == 1, "{again:?}");

        let other = ReserveCall::new(key, 2).outcome(client).await?;
        ensure!(matches!(&other, Outcome::InProgress(wait) if wait.retry_after_ms > 0), "{other:?}");
        let mismatch = ReserveCall::new(key, 2).another_request().outcome(client).await?;
        ensure!(matches!(mismatch, Outcome::Mismatch(_)), "{mismatch:?}");

        let answer = payload::envelope(1, 5_000);
        ensure!(complete(client, key, &grant, &answer).await? == api::Recorded::Answer);
        ensure!(complete(client, key, &grant, &answer).await? == api::Recorded::Repeated);
        let second = payload::envelope(2, 10);
        ensure!(complete(client, key, &grant, &second).await? == api::Recorded::Late);
        ensure!(replayed_by_both(&clients, &ReserveCall::new(key, 3)).await? == answer, "another answer is replayed");
        let mismatch = ReserveCall::new(key, 4).another_request().outcome(client).await?;
        ensure!(matches!(mismatch, Outcome::Mismatch(_)), "a mismatch was replayed: {mismatch:?}");
        ensure!(release(client, key, &grant.token).await == Ok(Err(api::KeyState::Completed)));
        ensure!(extend(client, key, &grant.token, LONG_MS).await == Ok(Err(api::KeyState::Completed)));
        ensure!(checkpoint(client, key, &grant.token).await == Ok(Err(api::KeyState::Completed)));
    }
    node.stop().await?;
    let node = place.start().run().await?;
    let clients = Client::both(node.address())?;
    for name in ["grpc", "http"] {
        let replayed = replayed_by_both(&clients, &ReserveCall::new(&format!("first-{name}"), 9)).await?;
        ensure!(replayed == payload::envelope(1, 5_000), "after a restart another answer is replayed");
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_byte_of_every_envelope_is_replayed() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let clients = Client::both(node.address())?;
    let header = |name: &str, value: &[u8]| api::Header { name: name.to_owned(), value: Bytes::copy_from_slice(value) };
    let every_byte: Vec<u8> = (0..=255).collect();
    let envelopes = [
        api::Envelope { status: 204, headers: Vec::new(), body: Bytes::new() },
        api::Envelope { status: 599, headers: vec![header("x-empty", b"")], body: every_byte.into() },
        api::Envelope {
            status: 100,
            headers: vec![header("x-latin", b"gr\xfc\xdfe"), header("x-tab", b"a\tb"), header("x-latin", b"again")],
            body: Bytes::from_static(b"{\"amount\": 1.0, \"note\": \"\xf0\x9f\x92\xb6\"}\r\n"),
        },
        payload::envelope(5, 256 * 1024),
    ];
    for (number, envelope) in envelopes.iter().enumerate() {
        for client in &clients {
            let key = &format!("bytes-{number}-{}", client.name());
            let grant = ReserveCall::new(key, 1).granted(client).await?;
            complete(client, key, &grant, envelope).await?;
            let replayed = replayed_by_both(&clients, &ReserveCall::new(key, 2)).await?;
            ensure!(replayed == *envelope, "envelope {number} sent over {} was replayed with changes", client.name());
        }
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_in_between_changes_nothing() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    let client = Client::grpc(node.address())?;
    let running = ReserveCall::new("running", 1).granted(&client).await?;
    ensure!(checkpoint(&client, "running", &running.token).await == Ok(Ok(())));
    let back = ReserveCall::new("back", 1).granted(&client).await?;
    ensure!(release(&client, "back", &back.token).await == Ok(Ok(())));
    node.kill()?;

    let mut node = place.start().run().await?;
    let client = Client::grpc(node.address())?;
    let again = ReserveCall::new("running", 1).granted(&client).await?;
    ensure!(again.token == running.token && again.repeated && again.checkpoint == Some(step()), "{again:?}");
    let next = ReserveCall::new("back", 2).granted(&client).await?;
    ensure!(next.attempt == 2 && fencing(&next) > fencing(&back), "{next:?}");
    ensure!(complete(&client, "running", &running, &payload::envelope(1, 70_000)).await? == api::Recorded::Answer);
    node.kill()?;

    let node = place.start().run().await?;
    let clients = Client::both(node.address())?;
    ensure!(replayed_by_both(&clients, &ReserveCall::new("running", 2)).await? == payload::envelope(1, 70_000));
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_in_flight_complete_after_sigterm() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    let [grpc, http] = Client::both(node.address())?;
    let grant = ReserveCall::new("waited-for", 1).granted(&grpc).await?;
    let waiting = ReserveCall::new("waited-for", 2).wait_ms(2_000);
    let (over_grpc, over_http, signalled) = tokio::join!(waiting.send(&grpc), waiting.send(&http), async {
        sleep(Duration::from_millis(500)).await;
        node.signal(Signal::TERM)
    });
    signalled?;
    for answered in [over_grpc, over_http] {
        let in_order = match &answered {
            Ok(Outcome::InProgress(_)) => true,
            Ok(_) => false,
            Err(failure) => failure.is_unavailable(),
        };
        ensure!(in_order, "a call in flight ended with {answered:?}");
    }
    let status = node.wait(harness::STOP_DEADLINE).await?;
    ensure!(status.success(), "ended with {status}:\n{}", node.output());
    node.check_no_panic()?;
    let node = place.start().run().await?;
    let client = Client::grpc(node.address())?;
    ensure!(ReserveCall::new("waited-for", 1).granted(&client).await?.token == grant.token);
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_belongs_to_one_node() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let start = place.start().server().flag("--partitions", 4);
    let node = start.run().await?;
    let client = Client::grpc(node.address())?;
    let grant = ReserveCall::new("kept", 1).granted(&client).await?;

    let refused = start.try_run().await?.err().context("two nodes have one data directory")?;
    let data_dir = place.data().display().to_string();
    ensure!(refused.status.is_some_and(|status| !status.success()), "{refused:?}");
    ensure!(refused.output.contains("in use") && refused.output.contains(&data_dir), "{}", refused.output);
    ensure!(!harness::panicked(&refused.output), "{}", refused.output);
    ensure!(ReserveCall::new("kept", 1).granted(&client).await?.token == grant.token, "the first node was disturbed");
    node.stop().await?;

    let other = place.start().server().flag("--partitions", 8);
    let refused = other.try_run().await?.err().context("a directory of 4 partitions was opened with 8")?;
    ensure!(refused.status.is_some_and(|status| !status.success()), "{refused:?}");
    let names_both =
        refused.output.contains("partitions") && refused.output.contains('4') && refused.output.contains('8');
    ensure!(names_both && !harness::panicked(&refused.output), "{}", refused.output);

    let node = start.run().await?;
    let client = Client::grpc(node.address())?;
    ensure!(
        ReserveCall::new("kept", 1).granted(&client).await?.token == grant.token,
        "the refused start changed something"
    );
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_setting_a_new_node_has_4_partitions_and_an_old_one_keeps_its_16() -> anyhow::Result<()> {
    let (new, old) = (TestFolder::new()?, TestFolder::new()?);
    old.start().server().flag("--partitions", 16).run().await?.stop().await?;
    for (place, expected) in [(new, 4), (old, 16)] {
        let node = place.start().server().without("--partitions").run().await?;
        let epochs = crate::http::get(node.address(), "/v1/epochs").await?.json()?;
        ensure!(epochs.get("partitions") == Some(&expected.into()), "{epochs}");
        node.stop().await?;
    }
    Ok(())
}
