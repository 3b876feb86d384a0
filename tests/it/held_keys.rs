//! Held keys and stored failures on real nodes, with the operator's commands. `gateway::held_keys` has their causes, and
//! `sim::corrections` several regions.

use std::net::SocketAddr;
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::process::{Child, Command};

use crate::client::Client;
use crate::cluster::{self, ClusterConfig};
use crate::harness::{self, TestFolder};
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall, SHORT_MS, look_up};
use crate::markers::{files_with, root_key, until_done};
use crate::metrics::Scraped;
use crate::personal_data::{ctl, server};
use crate::{clock, payload, soak};

const SIGNED: &str = "--actor ada --reason checked";
const FAILURE: api::Envelope = api::Envelope { status: 500, headers: Vec::new(), body: bytes::Bytes::new() };

/// Begins a request to a path with the key in it, which is not safe to repeat.
async fn begin(client: &Client, endpoint: &str, key: &str, lease_ms: u32) -> anyhow::Result<api::Granted> {
    let sent =
        api::Request { method: "POST".to_owned(), path: format!("/path-of-{key}?token=1"), ..Default::default() };
    let request = api::ReserveRequest {
        fingerprint: Some(api::Fingerprint { kind: Some(api::fingerprint::Kind::Request(sent)) }),
        correlation_id: format!("id-of-{key}"),
        repeatable: false,
        ..ReserveCall::new(key, 1).endpoint(endpoint).lease_ms(lease_ms).message()
    };
    harness::until("a grant", AGREEMENT_TIMEOUT, async || match client.reserve(request.clone()).await {
        Ok(api::ReserveResponse { outcome: Some(Outcome::Granted(grant)), .. }) => Ok(Some(grant)),
        Ok(other) => anyhow::bail!("{key}: {other:?}"),
        Err(_) => Ok(None),
    })
    .await
}

/// Begins requests under the keys `<endpoint>-<number>`, and ends each with the response, or lets its lease expire.
async fn fill(
    address: SocketAddr,
    endpoint: &str,
    numbers: Range<u32>,
    end: Option<&api::Envelope>,
) -> anyhow::Result<()> {
    let client = &Client::grpc(address)?;
    let each = |number| async move {
        let key = format!("{endpoint}-{number}");
        let grant = begin(client, endpoint, &key, if end.is_some() { 60_000 } else { 5 * SHORT_MS }).await?;
        match end {
            Some(response) => key_calls::complete(client, &key, &grant, response).await.map(drop),
            None => Ok(()),
        }
    };
    stream::iter(numbers).map(each).buffer_unordered(128).try_collect().await
}

async fn held(address: SocketAddr) -> anyhow::Result<f64> {
    Ok(Scraped::of(address).await?.sum("holdfast_keys_held"))
}

async fn until_held(address: SocketAddr, is: impl Fn(f64) -> bool) -> anyhow::Result<()> {
    harness::until("a number of held keys", AGREEMENT_TIMEOUT, async || Ok(is(held(address).await?).then_some(())))
        .await
}

fn resolve_all(address: SocketAddr, words: &str) -> anyhow::Result<Child> {
    let words = format!("ctl --address {address} --output json key resolve-all acme --yes {words}");
    let mut command = Command::new(harness::binary()?);
    Ok(command.args(words.split(' ')).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn()?)
}

/// The exit code of a run, and the numbers of keys that it has resolved and left.
async fn result_of(run: Child) -> anyhow::Result<(Option<i32>, u64, u64)> {
    let output = run.wait_with_output().await?;
    let document: serde_json::Value = serde_json::from_slice(&output.stdout).context(format!("{output:?}"))?;
    let number = |name| document.get(name).and_then(serde_json::Value::as_u64).context("no number");
    Ok((output.status.code(), number("resolved")?, number("left")?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_path_is_encrypted_erased_and_dropped_and_counts_survive_a_crash() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = server(&place, &root_key('a'))?.run().await?;
    until_done(node.address(), 0).await?;
    fill(node.address(), "pay", 0..3, None).await?;
    until_held(node.address(), |keys| keys == 3.0).await?;
    ctl(&node, "status", 0)?;
    ensure!(ctl(&node, "status --fail-if-urgent", 1)?.contains("3 requests with an unknown outcome"));
    node.kill()?;
    ensure!(files_with(place.data(), ["path-of-".to_owned(), "id-of-".to_owned()])?.is_empty());

    let node = server(&place, &root_key('a'))?.run().await?;
    let metrics = Scraped::of(node.address()).await?;
    ensure!(metrics.sum("holdfast_keys_held") == 3.0 && metrics.sum("holdfast_oldest_held_key_age_seconds") >= 4.0);
    let shown = ctl(&node, "key show acme pay-0", 0)?;
    ensure!(["POST /path-of-pay-0\n", "id-of-pay-0", "silence"].iter().all(|part| shown.contains(part)), "{shown}");
    ctl(&node, &format!("data erase acme --key pay-1 {SIGNED}"), 0)?;
    ctl(&node, &format!("key resolve acme pay-2 --executed-status 102 {SIGNED}"), 2)?;
    ctl(&node, &format!("key resolve acme pay-2 --executed-status 201 {SIGNED}"), 0)?;
    until_done(node.address(), 1).await?;
    for key in ["pay-1", "pay-2"] {
        let record = look_up(node.address(), key).await?;
        ensure!(record.path.is_empty() && record.correlation_id.is_empty(), "{record:?}");
    }
    ensure!(held(node.address()).await? == 2.0);
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verdict_or_a_failure_is_corrected_and_a_success_is_not() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = server(&place, "")?.run().await?;
    let resolve = |words: &str, code| ctl(&node, &format!("key resolve acme {words} {SIGNED}"), code);
    let status = async |key| anyhow::Ok(look_up(node.address(), key).await?.envelope.map(|envelope| envelope.status));
    fill(node.address(), "held", 0..1, None).await?;
    fill(node.address(), "failed", 0..1, Some(&FAILURE)).await?;
    fill(node.address(), "paid", 0..1, Some(&payload::envelope(1, 10))).await?;
    fill(node.address(), "declined", 0..1, Some(&payload::envelope(2, 10))).await?;
    ensure!(resolve("paid-0 --correct --not-executed", 1)?.contains("never replaced"));
    let seen = api::Record { revision: Some(1), ..look_up(node.address(), "paid-0").await? };
    ensure!(key_calls::correct(&Client::http(node.address()), "paid-0", &seen, None).await?.is_err());
    // An error such as a rate limiter's 429 is stored although nothing has run.
    ensure!(resolve("declined-0 --not-executed", 1)?.contains("--correct"));
    resolve("declined-0 --correct --not-executed", 0)?;
    ensure!(status("declined-0").await?.is_none());
    ensure!(resolve("failed-0 --not-executed", 1)?.contains("--correct"));
    resolve("failed-0 --correct --executed-status 201", 0)?;
    ensure!(status("failed-0").await? == Some(201));

    until_held(node.address(), |keys| keys == 1.0).await?;
    resolve("held-0 --executed-status 201", 0)?;
    ensure!(resolve("held-0 --not-executed", 1)?.contains("by the verdict of ada: checked"));
    for wanted in [None, Some(201), Some(202), Some(201), None] {
        let verdict = wanted.map_or("--not-executed".to_owned(), |status| format!("--executed-status {status}"));
        resolve(&format!("held-0 --correct {verdict}"), 0)?;
        ensure!(status("held-0").await? == wanted);
    }
    ensure!(ctl(&node, "audit --action resolve-key", 0)?.matches("corrected: ").count() == 7);
    let retry = begin(&Client::grpc(node.address())?, "held", "held-0", 60_000).await?;
    ensure!(!retry.possible_duplicate && resolve("held-0 --correct --executed-status 201", 1)?.contains("running"));
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_sagas_are_counted_and_ended_at_once() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = server(&place, "")?.run().await?;
    let client = Client::grpc(node.address())?;
    for key in (0..40).map(|number| format!("saga-{number}")) {
        let token = begin(&client, "orders", &key, 60_000).await?.token;
        let data = r#"{"v":1,"input":null,"steps":[{"name":"charge"}]}"#.into();
        let checkpoint = Some(api::CheckpointData { name: "saga:order".to_owned(), data });
        let (tenant, key) = (key_calls::TENANT.to_owned(), key.as_str());
        let request = api::CheckpointRequest { tenant, key: key.to_owned(), token: token.clone(), checkpoint };
        ensure!(client.checkpoint(request).await.is_ok());
        ensure!(key_calls::release(&client, key, &token).await == Ok(Ok(())));
    }
    fill(node.address(), "pay", 0..1, None).await?;
    until_held(node.address(), |keys| keys == 1.0).await?;
    let unfinished = async |address| anyhow::Ok(Scraped::of(address).await?.sum("holdfast_sagas_unfinished"));
    ensure!(unfinished(node.address()).await? == 40.0);
    node.kill()?;
    let node = server(&place, "")?.run().await?;
    ensure!(unfinished(node.address()).await? == 40.0);
    let run = resolve_all(node.address(), &format!("--sagas --executed-status 502 {SIGNED}"))?;
    ensure!(result_of(run).await? == (Some(0), 40, 0));
    ensure!(unfinished(node.address()).await? == 0.0 && held(node.address()).await? == 1.0);
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verdict_on_many_keys_takes_those_that_match() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = server(&place, "")?.run().await?;
    let (address, client) = (node.address(), Client::grpc(node.address())?);
    fill(address, "pay", 0..5, None).await?;
    fill(address, "pay", 5..8, Some(&FAILURE)).await?;
    fill(address, "pay", 8..9, Some(&payload::envelope(1, 10))).await?;
    let saga = begin(&client, "pay", "half-done", 5 * SHORT_MS).await?;
    ensure!(key_calls::checkpoint(&client, "half-done", &saga.token).await == Ok(Ok(())));
    until_held(address, |keys| keys == 6.0).await?;
    fill(address, "pay", 9..11, Some(&FAILURE)).await?;
    let later =
        look_up(address, "pay-9").await?.began_at_unix_ms.min(look_up(address, "pay-10").await?.began_at_unix_ms);
    let later = chrono::DateTime::from_timestamp_millis(later.try_into()?).context("no time")?.format("%FT%T%.3fZ");

    let counted = ctl(&node, &format!("key resolve-all acme --with-failures --not-executed {SIGNED}"), 2)?;
    ensure!(
        counted.contains("5 held keys and 5 stored failures") && counted.contains("1 key with a checkpoint"),
        "{counted}"
    );
    for (filter, resolved) in [
        ("--endpoint refund --with-failures".to_owned(), 0),
        ("--cause timeout".to_owned(), 0),
        (format!("--cause status --with-failures --until {later} --executed-status 201"), 3),
        (format!("--since {later}"), 0),
        ("--cause Silence --since 1h".to_owned(), 5),
        ("--with-failures".to_owned(), 2),
    ] {
        let verdict = if filter.contains("--executed") { "" } else { " --not-executed" };
        let result = result_of(resolve_all(address, &format!("{filter}{verdict} {SIGNED}"))?).await?;
        ensure!(result == (Some(0), resolved, 0), "{filter}: {result:?}");
    }
    ensure!(!begin(&client, "pay", "pay-9", 60_000).await?.possible_duplicate);
    ensure!(look_up(address, "pay-8").await?.envelope.is_some() && held(address).await? == 1.0);
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_failures_and_held_keys_have_one_finding_and_one_list() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = server(&place, "")?.run().await?;
    fill(node.address(), "pay", 0..7, Some(&FAILURE)).await?;
    fill(node.address(), "pay", 7..9, Some(&payload::envelope(1, 10))).await?;
    let status = ctl(&node, "status --fail-if-urgent", 0)?;
    ensure!(status.contains("7 requests with an unknown outcome (7 stored failures)"), "{status}");
    fill(node.address(), "mail", 0..2, None).await?;
    until_held(node.address(), |keys| keys == 2.0).await?;
    node.kill()?;

    let node = server(&place, "")?.run().await?;
    ctl(&node, &format!("key resolve acme pay-0 --correct --not-executed {SIGNED}"), 0)?;
    let status = ctl(&node, "status --fail-if-urgent", 1)?;
    let finding = "8 requests with an unknown outcome (2 held keys, 6 stored failures), the oldest held key on mail";
    ensure!(status.contains(finding) && status.matches("unknown outcome").count() == 1, "{status}");
    for (limit, listed, has_more) in [(100, 8, false), (2, 2, true), (5, 5, true)] {
        let list = ctl(&node, &format!("key list acme --state unresolved --limit {limit}"), 0)?;
        ensure!(list.matches(" outcome_unknown ").count() + list.matches(" failed ").count() == listed, "{list}");
        ensure!(list.contains("there may be more") == has_more, "{list}");
    }
    node.stop().await
}

/// The database fails while `charged` is between its charge and its second statement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_period_releases_no_request_that_was_running_when_the_trouble_began() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = server(&place, "")?.run().await?;
    let (address, client) = (node.address(), &Client::grpc(node.address())?);
    for (endpoint, is_held) in [("stores", false), ("holds", true)] {
        let fail = async |key: &str, grant: api::Granted| {
            if !is_held {
                return key_calls::complete(client, key, &grant, &FAILURE).await.map(drop);
            }
            let (tenant, key, cause) = (key_calls::TENANT.to_owned(), key.to_owned(), "exception Error".to_owned());
            let request = api::ExtendRequest { tenant, key, token: grant.token, lease_ms: 5 * SHORT_MS, cause };
            client.extend(request).await.map(drop).map_err(|error| anyhow::anyhow!("{error:?}"))
        };
        let [charged, first, later, silent] =
            ["charged", "first", "later", "silent"].map(|key| format!("{endpoint}-{key}"));
        let running = begin(client, endpoint, &charged, 60_000).await?;
        fail(&first, begin(client, endpoint, &first, 60_000).await?).await?;
        let known_at = clock::wall_unix_ms() + 100;
        harness::until("the margin", AGREEMENT_TIMEOUT, async || Ok((clock::wall_unix_ms() > known_at).then_some(())))
            .await?;
        fail(&later, begin(client, endpoint, &later, 60_000).await?).await?;
        fail(&charged, running).await?;
        begin(client, endpoint, &silent, 5 * SHORT_MS).await?;
    }
    until_held(address, |keys| keys == 5.0).await?;
    for resolved in [2, 0] {
        let report =
            ctl(&node, &format!("key resolve-all acme --since 1h --with-failures --not-executed --yes {SIGNED}"), 1)?;
        ensure!(report.contains(&format!("Resolved {resolved} of")) && report.contains("left 6 unchanged"), "{report}");
        ensure!(report.matches("-charged: it may have been running").count() == 2, "{report}");
        ensure!(report.matches("-silent: its cause is").count() == 2 && !report.contains("-later"), "{report}");
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verdict_begins_before_all_keys_are_listed_and_takes_no_later_one() -> anyhow::Result<()> {
    const KEYS: u32 = 12_000;
    let place = TestFolder::new()?;
    let node = server(&place, "")?.run().await?;
    let address = node.address();
    fill(address, "pay", 0..KEYS, None).await?;
    until_held(address, |keys| keys == f64::from(KEYS)).await?;
    let counted = ctl(&node, &format!("key resolve-all acme --not-executed {SIGNED}"), 2)?;
    ensure!(counted.contains("at least 10"), "{counted}");
    let run = resolve_all(address, &format!("--with-failures --not-executed {SIGNED}"))?;
    until_held(address, |keys| keys < f64::from(KEYS)).await?;
    fill(address, "pay", KEYS..KEYS + 20, Some(&FAILURE)).await?;
    ensure!(result_of(run).await? == (Some(0), KEYS.into(), 0));
    ensure!(ctl(&node, "key list acme --state unresolved", 0)?.matches(" failed ").count() == 20);

    // A released key stays for its retention, and its retry needs no room in the quota.
    ctl(&node, &format!("tenant create acme --max-keys 100 {SIGNED}"), 0)?;
    let client = Client::grpc(address)?;
    ensure!(matches!(ReserveCall::new("new", 1).outcome(&client).await?, Outcome::Limited(_)));
    ensure!(!begin(&client, "pay", "pay-0", 60_000).await?.possible_duplicate);
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_and_a_second_operator_settle_no_key_twice() -> anyhow::Result<()> {
    const KEYS: u32 = 6_000;
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let address = cluster.addresses(1)?.api;
        fill(address, "pay", 0..KEYS, None).await?;
        fill(address, "other", 0..50, None).await?;
        until_held(address, |keys| keys == f64::from(KEYS + 50)).await?;

        let mut killed = resolve_all(address, &format!("--endpoint pay --not-executed {SIGNED}"))?;
        until_held(address, |keys| keys < f64::from(KEYS)).await?;
        killed.kill().await?;
        let before = held(address).await?;
        let ada = resolve_all(address, &format!("--endpoint pay --not-executed {SIGNED}"))?;
        let bob = resolve_all(address, "--endpoint pay --executed-status 200 --actor bob --reason seen")?;
        until_held(address, |keys| keys < before || keys == 50.0).await?;
        cluster.kill(2)?;
        let results = [result_of(ada).await?, result_of(bob).await?];
        ensure!(results.iter().all(|(code, _, left)| *code == Some(i32::from(*left > 0))), "{results:?}");
        until_held(address, |keys| keys == 50.0).await?;

        let audit = cluster.ctl(1, &["audit", "--action", "resolve-key"]).await?;
        let of_bob = audit.lines().filter(|line| line.contains(" bob: ")).count();
        ensure!(audit.matches("key acme/pay-").count() == KEYS as usize && !audit.contains("other"), "each key once");
        ensure!(of_bob as u64 == results[1].1, "bob is told of exactly his {of_bob} keys: {results:?}");
        Ok(())
    })
    .await
}

/// Places orders one after the other until `is_over`, and returns their median in microseconds.
async fn median_order_us(address: SocketAddr, name: &str, is_over: impl Fn(usize) -> bool) -> anyhow::Result<u128> {
    let (client, mut times) = (Client::grpc(address)?, Vec::new());
    while times.is_empty() || !is_over(times.len()) {
        let (key, begun) = (format!("{name}-{}", times.len()), clock::now());
        let grant = begin(&client, "order", &key, 60_000).await?;
        key_calls::complete(&client, &key, &grant, &payload::envelope(1, 10)).await?;
        times.push(clock::now() - begun);
    }
    times.sort();
    Ok(times.get(times.len() / 2).copied().unwrap_or(Duration::ZERO).as_micros())
}

/// Two clusters of three nodes run side by side, one with held keys and one with as many completed ones. `KEYS` changes their number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_many_held_keys_cost_little_and_are_settled_quickly() -> anyhow::Result<()> {
    let Some(out) = soak::out() else { return Ok(()) };
    let keys = harness::number("KEYS", 1_000_000)?;
    cluster::with_cluster(ClusterConfig::default(), async |of_completed| {
        cluster::with_cluster(ClusterConfig::default(), async |of_held| {
            let addresses = [of_completed.addresses(1)?.api, of_held.addresses(1)?.api];
            fill(addresses[0], "pay", 0..keys, Some(&payload::envelope(1, 10))).await?;
            fill(addresses[1], "outage", 0..keys / 10, None).await?;
            fill(addresses[1], "pay", keys / 10..keys, None).await?;
            until_held(addresses[1], |held| held == f64::from(keys)).await?;
            let mut figures = format!("{keys} keys: completed, then held\n");
            for round in 0..5 {
                let median =
                    async |address| median_order_us(address, &format!("round{round}"), |orders| orders == 1_000).await;
                figures += &format!(
                    "median of an order, us: {} {}\n",
                    median(addresses[0]).await?,
                    median(addresses[1]).await?
                );
            }
            let memory =
                [&*of_completed, &*of_held].map(|cluster| harness::memory_kib(cluster.process(2)?.pid(), "VmRSS"));
            figures +=
                &format!("memory of a node, KiB: {:?}\n", memory.into_iter().collect::<anyhow::Result<Vec<_>>>()?);

            let (begun, took) = (clock::now(), std::cell::OnceCell::new());
            let settling = async {
                let result =
                    result_of(resolve_all(addresses[1], &format!("--endpoint outage --not-executed {SIGNED}"))?).await;
                took.get_or_init(|| clock::now() - begun);
                result
            };
            let (result, median) =
                tokio::join!(settling, median_order_us(addresses[1], "during", |_| took.get().is_some()));
            ensure!(result? == (Some(0), u64::from(keys / 10), 0));
            figures += &format!("a tenth is settled in {:?}, with a median of {} us\n", took.get(), median?);

            of_held.kill(2)?;
            let begun = clock::now();
            of_held.start(2)?;
            let (address, left) = (of_held.addresses(2)?.api, f64::from(keys - keys / 10));
            let is_counted = async || Ok(held(address).await.ok().filter(|held| *held == left));
            harness::until("the count after a crash", 5 * AGREEMENT_TIMEOUT, is_counted).await?;
            figures += &format!("after a crash a node has the right count in {:?}\n", clock::now() - begun);
            harness::report(&figures);
            Ok(std::fs::write(out.join("held-keys.txt"), figures)?)
        })
        .await
    })
    .await
}
