//! More load than a node can handle: it refuses calls early, keeps the latency of accepted ones, and stays up.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::StreamExt as _;
use holdfast_client::keys::{self, IdempotencyKey};
use holdfast_client::proto::v1::claim_response::Outcome as Claimed;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::task::JoinSet;

use crate::acknowledged_keys;
use crate::call_error::CallError;
use crate::client::Client;
use crate::clock;
use crate::harness::{self, Node, TestFolder};
use crate::key_calls::{ReserveCall, TENANT, claim, claim_request, complete, fencing};
use crate::machine_faults::{Requirement, Strace, SyncFault, available};
use crate::payload;

/// Those of a node in a test.
const PARTITIONS: NonZeroU16 = NonZeroU16::new(4).expect("it is not zero");
/// So many grants at a time are never refused in one partition, however slow the node is.
const ASSURED: usize = holdfast::base::limits::ASSURED_GRANTS_STEP / PARTITIONS.get() as usize;
/// The number of connections, and of concurrent calls on each: the maximum that a node permits.
const CONNECTIONS: usize = 12;
const CALLS: usize = 1_000;
/// Keys of each connection. The clients continue with them until a call over HTTP was refused too.
const KEYS: usize = 10 * CALLS;
/// The number of concurrent calls over HTTP.
const HTTP: usize = 64;

/// Keys of one partition, so that one queue gets all of them.
fn keys_of_one_partition(count: usize) -> Vec<String> {
    let is_there =
        |key: &String| IdempotencyKey::parse(key).is_ok_and(|key| keys::partition(TENANT, &key, PARTITIONS) == 0);
    (0..).map(|number: u32| format!("crowded-{number}")).filter(is_there).take(count).collect()
}

/// A call, its result and its latency.
struct TimedCall {
    key: String,
    answer: Result<Outcome, CallError>,
    took: Duration,
}

async fn call(client: &Client, key: String) -> TimedCall {
    let began = clock::now();
    let answer = ReserveCall::new(&key, 1).send(client).await;
    TimedCall { key, answer, took: clock::now() - began }
}

fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    sorted.get((sorted.len() * percent / 100).min(sorted.len().saturating_sub(1))).copied().unwrap_or_default()
}

fn latencies<'a>(called: impl Iterator<Item = &'a TimedCall>) -> (usize, Duration, Duration) {
    let mut took: Vec<Duration> = called.map(|called| called.took).collect();
    took.sort_unstable();
    (took.len(), percentile(&took, 50), percentile(&took, 99))
}

/// Makes as many concurrent calls as a node permits, until `enough` is set. A refused call is replaced at once, so the
/// queue stays full.
async fn call_in_parallel(address: SocketAddr, enough: &Arc<AtomicBool>) -> anyhow::Result<Vec<TimedCall>> {
    let mut tasks = JoinSet::new();
    for keys in keys_of_one_partition(CONNECTIONS * KEYS).chunks(KEYS) {
        let (client, enough) = (Client::grpc(address)?, Arc::clone(enough));
        let keys = keys.to_vec();
        tasks.spawn(async move {
            let goes_on = |(number, _): &(usize, String)| *number < CALLS || !enough.load(Ordering::Relaxed);
            let calls = keys.into_iter().enumerate().take_while(goes_on).map(|(_, key)| call(&client, key));
            futures_util::stream::iter(calls).buffer_unordered(CALLS).collect::<Vec<_>>().await
        });
    }
    Ok(tasks.join_all().await.into_iter().flatten().collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_refuses_early_and_keeps_what_it_accepted() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let strace = Strace::attach(node.pid(), SyncFault::Delayed(Duration::from_millis(400)), place.root()).await?;
    let enough = Arc::new(AtomicBool::new(false));
    let (called, http) = tokio::join!(call_in_parallel(node.address(), &enough), async {
        let refused = refused_over_http(node.address()).await;
        enough.store(true, Ordering::Relaxed);
        refused
    });
    let called = called?;
    strace.detach()?;
    let (accepted, refused): (Vec<&TimedCall>, Vec<&TimedCall>) =
        called.iter().partition(|called| called.answer.is_ok());
    let (count, p50, p99) = latencies(accepted.iter().copied());
    let (refusals, refused_p50, refused_p99) = latencies(refused.iter().copied());
    harness::report(&format!(
        "{count} accepted, p50 {p50:?}, p99 {p99:?}; {refusals} refused, p50 {refused_p50:?}, p99 {refused_p99:?}"
    ));
    // How many more than the assured ones arrive before the first of them is late depends on the machine.
    ensure!(count >= ASSURED, "only {count} of {} were accepted", called.len());
    ensure!(refusals > 100, "only {refusals} of {} were refused: nothing was shown", called.len());
    // A call that was accepted and then ran into its deadline fails otherwise.
    for called in &refused {
        let Err(failure) = &called.answer else { continue };
        let clear = failure.is_overloaded() && failure.status == "ResourceExhausted";
        ensure!(clear && failure.definite && failure.retry_after, "{}: {failure:?}", called.key);
    }
    // Both kinds wait for the same two cores; only accepted calls also wait for the disk.
    ensure!(refused_p50 < p50, "refused after {refused_p50:?}: not early");
    let http = http?;
    ensure!(http.status == "429" && http.definite && http.retry_after, "{http:?}");
    check_responses(&node, &called).await?;
    node.stop().await
}

/// Returns the failure that a call over HTTP gets while the queue is full.
async fn refused_over_http(address: SocketAddr) -> anyhow::Result<CallError> {
    let client = &Client::http(address);
    let keys = keys_of_one_partition(CONNECTIONS * KEYS + KEYS).split_off(CONNECTIONS * KEYS);
    let calls = futures_util::stream::iter(keys).map(|key| call(client, key)).buffer_unordered(HTTP);
    let refused = calls.filter_map(async |called| called.answer.err().filter(CallError::is_overloaded));
    std::pin::pin!(refused).next().await.with_context(|| format!("HTTP took {KEYS} reserves beside the crowd"))
}

/// Checks that granted keys are granted, and that refused calls had no effect.
async fn check_responses(node: &Node, called: &[TimedCall]) -> anyhow::Result<()> {
    let client = &Client::grpc(node.address())?;
    let checks = called.iter().map(|called| async move {
        let grant = ReserveCall::new(&called.key, 1).granted(client).await?;
        match &called.answer {
            Ok(Outcome::Granted(first)) => {
                ensure!(grant.repeated && fencing(&grant) == fencing(first), "{}: {first:?}, {grant:?}", called.key);
            }
            Ok(other) => anyhow::bail!("{}: {other:?}", called.key),
            Err(_) => ensure!(!grant.repeated, "{} was refused for good, and had been granted", called.key),
        }
        Ok(())
    });
    futures_util::stream::iter(checks).buffer_unordered(ASSURED).collect::<Vec<_>>().await.into_iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_that_queue_up_are_refused_and_accepted_later() -> anyhow::Result<()> {
    /// Far more than the assured ones, and far fewer than fill the queue of a partition.
    const CLAIMS: usize = 200;
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let (client, keys) = (&Client::grpc(node.address())?, keys_of_one_partition(CLAIMS));
    for key in &keys {
        ReserveCall::new(key, 1).once().lease_ms(2_000).granted(client).await?;
    }
    for key in &keys {
        let is_held = |outcome| matches!(outcome, Outcome::OutcomeUnknown(_)).then_some(());
        ReserveCall::new(key, 2).once().until(client, "held", is_held).await?;
    }
    let strace = Strace::attach(node.pid(), SyncFault::Delayed(Duration::from_secs(1)), place.root()).await?;
    let claims = keys.iter().zip(0..).map(async |(key, number)| {
        // A burst would be admitted whole.
        tokio::time::sleep(Duration::from_millis(4) * number).await;
        client.claim(claim_request(key, 3)).await
    });
    let answers = futures_util::future::join_all(claims).await;
    strace.detach()?;
    let refused = answers.iter().filter(|answer| answer.is_err()).count();
    ensure!((1..=CLAIMS - ASSURED).contains(&refused), "{refused} of {CLAIMS} claims were refused");
    for (key, answer) in keys.iter().zip(answers) {
        let outcome = match answer {
            Ok(answer) => answer.outcome,
            Err(failure) => {
                ensure!(failure.is_overloaded() && failure.definite && failure.retry_after, "{key}: {failure:?}");
                Some(claim(client, key, 4).await?)
            }
        };
        ensure!(matches!(outcome, Some(Claimed::Claimed(_))), "{key}: {outcome:?}");
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_many_bytes_are_refused_and_accepted_later() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let client = Client::grpc(node.address())?;
    let keys = keys_of_one_partition(300);
    let mut grants = Vec::new();
    for key in &keys {
        grants.push((key, ReserveCall::new(key, 1).granted(&client).await?));
    }
    let strace = Strace::attach(node.pid(), SyncFault::Delayed(Duration::from_millis(100)), place.root()).await?;
    let answer = payload::envelope(1, 256 * 1024);
    let completions = grants.iter().map(|(key, grant)| complete(&client, key, grant, &answer));
    let first: Vec<_> = futures_util::stream::iter(completions).buffered(300).collect().await;
    strace.detach()?;
    let refused = first.iter().filter(|completed| completed.is_err()).count();
    harness::report(&format!("{refused} of {} completions of 256 KiB were refused", first.len()));
    ensure!(refused > 10 && refused < first.len(), "{refused} of {} were refused", first.len());
    for completed in &first {
        let Err(error) = completed else { continue };
        ensure!(format!("{error:#}").contains("\"overloaded\""), "{error:#}");
    }
    for (key, grant) in &grants {
        complete(&client, key, grant, &answer).await?;
        ensure!(ReserveCall::new(key, 2).replayed(&client).await? == answer, "{key} is replayed otherwise");
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_responses_are_not_delayed_by_large_bodies() -> anyhow::Result<()> {
    const MIB: usize = 1024 * 1024;
    let place = TestFolder::new()?;
    let start = place.start().server().flag("--partitions", 4).flag("--max-envelope-body-bytes", MIB);
    let node = start.run().await?;
    let address = node.address();
    let until = clock::now() + Duration::from_secs(8);
    let mut large = JoinSet::new();
    for worker in 0..4_u64 {
        let client = Client::grpc(address)?;
        large.spawn(async move {
            let mut count = 0;
            while clock::now() < until {
                let number = worker * 1_000_000 + count;
                acknowledged_keys::fill(&client, number..number + 1, &[MIB]).await?;
                count += 1;
            }
            anyhow::Ok(count)
        });
    }
    let mut small = JoinSet::new();
    for worker in 10..18_u64 {
        let client = Client::grpc(address)?;
        small.spawn(async move {
            let mut took = Vec::new();
            while clock::now() < until {
                let number = worker * 1_000_000 + took.len() as u64;
                let began = clock::now();
                acknowledged_keys::fill(&client, number..number + 1, &[200]).await?;
                took.push(clock::now() - began);
            }
            anyhow::Ok(took)
        });
    }
    let mut took = small.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?.concat();
    let large: u64 = large.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?.iter().sum();
    took.sort_unstable();
    let (p50, p99) = (percentile(&took, 50), percentile(&took, 99));
    harness::report(&format!("{large} of 1 MiB; {} small lives, p50 {p50:?}, p99 {p99:?}", took.len()));
    ensure!(large >= 20, "only {large} bodies of 1 MiB went through");
    ensure!(took.len() >= 200, "only {} small lives went through", took.len());
    ensure!(p99 < Duration::from_millis(750), "p99 of two small writes is {p99:?} beside bodies of 1 MiB");
    node.stop().await
}
