//! Failures during an execution: the caller disconnects, the application fails, another request is concurrent, or the
//! store is unavailable.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use holdfast_client::client::{Checkpoint, Client};
use holdfast_client::http::{Disposition, FailMode, Grace, Rules, Severity};
use holdfast_client::layer::{Execution, IdempotencyLayer, LateResponse};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_call::Call;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::{AppRequest, Bench, Body, PATIENCE, answer, count, counting, full, post, ran, until};
use crate::fake::{Fault, Region};

fn rules() -> Rules {
    Rules::of(Severity::High).with_wait(Duration::from_millis(20))
}

#[tokio::test]
async fn two_at_the_same_time_run_once() -> anyhow::Result<()> {
    let bench = Arc::new(Bench::new(rules().with_wait(PATIENCE)).await?);
    let (runs, go) = (count(), Arc::new(Notify::new()));
    let mut callers = JoinSet::new();
    // As many as can wait concurrently in a session with this node.
    for _ in 0..6 {
        let (bench, runs, go) = (Arc::clone(&bench), Arc::clone(&runs), Arc::clone(&go));
        let app = move |_| {
            let (runs, go) = (Arc::clone(&runs), Arc::clone(&go));
            async move {
                let run = runs.fetch_add(1, Ordering::SeqCst) + 1;
                go.notified().await;
                answer(201, &[], full(format!("run {run}")))
            }
        };
        callers.spawn(async move { bench.send(app, post("k", "{}")).await });
    }
    // Five of them are sent a second time, with their wait.
    until("all requests have arrived", || bench.region.reserves().len() == 11).await?;
    go.notify_one();
    let mut statuses = Vec::new();
    while let Some(seen) = callers.join_next().await {
        let seen = seen??;
        ensure!(seen.status == 201 && seen.body == "run 1", "{}", seen.head());
        statuses.push(seen.header("idempotency-status").map(str::to_owned));
    }
    ensure!(ran(&runs) == 1 && statuses.iter().filter(|status| status.as_deref() == Some("executed")).count() == 1);
    Ok(())
}

/// A running execution continues without its caller, and is recorded.
#[tokio::test]
async fn the_caller_leaves_while_it_runs() -> anyhow::Result<()> {
    let bench = Arc::new(Bench::new(rules()).await?);
    let (runs, go) = (count(), Arc::new(Notify::new()));
    let app = {
        let (runs, go) = (Arc::clone(&runs), Arc::clone(&go));
        move |_| {
            let (runs, go) = (Arc::clone(&runs), Arc::clone(&go));
            async move {
                runs.fetch_add(1, Ordering::SeqCst);
                go.notified().await;
                answer(201, &[], full("done"))
            }
        }
    };
    let mut caller = JoinSet::new();
    let (one, its) = (Arc::clone(&bench), app.clone());
    caller.spawn(async move { one.send(its, post("k", "{}")).await });
    until("it runs", || ran(&runs) == 1).await?;
    caller.shutdown().await;
    go.notify_one();
    ensure!(bench.take_results().await == "executed");
    let replay = bench.send(app, post("k", "{}")).await?;
    ensure!((replay.status, replay.header("idempotent-replayed")) == (201, Some("true")) && replay.body == "done");
    ensure!(ran(&runs) == 1);
    Ok(())
}

/// If the caller of a large response has gone, the response is dropped at once, not at the end of the work limit.
#[tokio::test]
async fn a_response_that_is_too_large_to_store_goes_with_its_caller() -> anyhow::Result<()> {
    let bench = Arc::new(Bench::new(rules()).await?);
    let (runs, go) = (count(), Arc::new(Notify::new()));
    let app = {
        let (runs, go) = (Arc::clone(&runs), Arc::clone(&go));
        move |_| {
            let (runs, go) = (Arc::clone(&runs), Arc::clone(&go));
            async move {
                runs.fetch_add(1, Ordering::SeqCst);
                go.notified().await;
                answer(201, &[], full(vec![b'x'; 1024 * 1024]))
            }
        }
    };
    let mut caller = JoinSet::new();
    let (one, its) = (Arc::clone(&bench), app.clone());
    caller.spawn(async move { one.send(its, post("k", "{}")).await });
    until("it runs", || ran(&runs) == 1).await?;
    caller.shutdown().await;
    go.notify_one();
    ensure!(bench.take_results().await == "executed");
    let again = bench.send(app, post("k", "{}")).await?;
    ensure!(again.code() != "in-progress" && ran(&runs) == 1, "{}", again.head());
    Ok(())
}

/// If the caller leaves before the execution begins, the key is released.
#[tokio::test]
async fn the_caller_leaves_before_it_runs() -> anyhow::Result<()> {
    let bench = Arc::new(Bench::new(rules()).await?);
    bench.region.fault(1, Fault::Slow(Duration::from_millis(50)));
    let runs = count();
    let mut caller = JoinSet::new();
    let (one, app) = (Arc::clone(&bench), counting(&runs, 201));
    caller.spawn(async move { one.send(app, post("k", "{}")).await });
    until("the key is reserved", || !bench.region.reserves().is_empty()).await?;
    caller.shutdown().await;
    ensure!(bench.take_results().await == "caller-gone");
    ensure!(ran(&runs) == 0 && bench.region.releases() == 1 && !bench.region.holds("k"));
    let after = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(after.body == "run 1");
    Ok(())
}

/// The caller gets the panic, as without the layer. The key is left to lapse, because the effect may have happened.
#[tokio::test]
async fn a_panic_counts_as_a_500() -> anyhow::Result<()> {
    let bench = Bench::new(rules()).await?;
    let died =
        AssertUnwindSafe(bench.send(|_| async { panic!("after the effect") }, post("k", "{}"))).catch_unwind().await;
    ensure!(died.is_err() && bench.take_results().await == "died");
    let runs = count();
    let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!((again.status, again.code(), ran(&runs)) == (500, "handler-failed".to_owned(), 0), "{}", again.head());
    ensure!(again.header("idempotency-outcome") == Some("unknown"));
    Ok(())
}

#[tokio::test]
async fn under_hold_a_panic_leaves_the_outcome_unknown() -> anyhow::Result<()> {
    let bench = Bench::new(rules().with_on_lapse(holdfast_client::http::OnLapse::Hold)).await?;
    let runs = count();
    let app = {
        let runs = Arc::clone(&runs);
        move |_: AppRequest| {
            runs.fetch_add(1, Ordering::SeqCst);
            async { panic!("after the effect") }
        }
    };
    let died = AssertUnwindSafe(bench.send(app, post("k", "{}"))).catch_unwind().await;
    let panic = died.err().context("it panicked")?;
    ensure!(panic.downcast_ref::<&str>() == Some(&"after the effect"));
    ensure!(bench.take_results().await == "died" && bench.region.holds("k") && bench.region.releases() == 0);
    let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(again.code() == "in-progress" && ran(&runs) == 1);
    // The lease has expired, and the policy holds the key.
    let unknown = v1::OutcomeUnknown { attempt: 1, checkpoint: None };
    bench.region.force_outcome("k", v1::reserve_response::Outcome::OutcomeUnknown(unknown));
    let later = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(later.code() == "outcome-unknown" && ran(&runs) == 1);
    Ok(())
}

#[tokio::test]
async fn the_application_knows_its_execution() -> anyhow::Result<()> {
    let bench = Bench::new(rules()).await?;
    let checkpoint = v1::CheckpointData { name: "charged".to_owned(), data: "7".into() };
    let granted = v1::Granted {
        holds: false,
        token: "3.9.x".to_owned(),
        fencing: Some(v1::FencingToken { epoch: 3, sequence: 9 }),
        start_within_ms: 10_000,
        finish_within_ms: 30_000,
        lease_ms: 30_000,
        attempt: 2,
        checkpoint: Some(checkpoint),
        possible_duplicate: true,
        repeated: false,
    };
    bench.region.force_outcome("k", v1::reserve_response::Outcome::Granted(granted));
    let app = |request: AppRequest| async move {
        let Some(execution) = request.extensions().get::<Execution>().cloned() else {
            return answer(500, &[], full("unprotected"));
        };
        let stored = execution.checkpoint(Checkpoint { name: "sent".to_owned(), data: "8".into() }).await;
        let left = execution.previous_checkpoint().map(|left| left.name.clone());
        let known = format!(
            "{} {} {:?} {} {} {left:?} {} {}",
            execution.tenant(),
            execution.key(),
            execution.fencing(),
            execution.attempt(),
            execution.possible_duplicate(),
            stored.is_ok(),
            execution.remaining() > Duration::from_secs(20),
        );
        answer(200, &[], full(known))
    };
    let seen = bench.send(app, post("k", "{}")).await?;
    let known = "acme k FencingToken { epoch: 3, sequence: 9 } 2 true Some(\"charged\") true true";
    ensure!(seen.body == known, "{:?}", seen.body);
    Ok(())
}

/// The lease is extended while the application works, up to the work limit.
#[tokio::test]
async fn the_lease_is_kept_alive() -> anyhow::Result<()> {
    fn extends(region: &Region) -> usize {
        // At the work limit, one more call reports the cause.
        let is_extension = |call: &Call| matches!(call, Call::Extend(request) if request.cause.is_empty());
        region.received().iter().filter(|arrived| is_extension(&arrived.call)).count()
    }
    for (limit, expected) in [(PATIENCE, 3), (Duration::ZERO, 0)] {
        let bench = Bench::new(rules().with_work_limit(limit)).await?;
        bench.region.lease(900);
        let region = bench.region.clone();
        let app = move |_| {
            let region = region.clone();
            async move {
                let kept = until("it is extended", || extends(&region) >= expected).await;
                if expected == 0 {
                    // Past the time of the first extension.
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                let exact = expected > 0 || extends(&region) == 0;
                answer(if kept.is_ok() && exact { 201 } else { 500 }, &[], full("done"))
            }
        };
        let seen = bench.send(app, post("k", "{}")).await?;
        ensure!((seen.status, seen.header("idempotency-status")) == (201, Some("executed")), "{}", seen.head());
    }
    Ok(())
}

/// The application stops waiting for another service, which then responds. The first caller got the timeout, and every
/// retry gets the late response.
#[tokio::test]
async fn a_late_response_is_recorded() -> anyhow::Result<()> {
    for arrives in [true, false] {
        let bench = Bench::new(rules()).await?;
        let (runs, go) = (count(), Arc::new(Notify::new()));
        let (started, signal) = (Arc::clone(&runs), Arc::clone(&go));
        let app = move |_| {
            started.fetch_add(1, Ordering::SeqCst);
            let mut response = answer(504, &[], full("the service timed out"));
            let go = Arc::clone(&signal);
            let late = async move {
                go.notified().await;
                arrives.then(|| answer(201, &[], full("done")))
            };
            response.extensions_mut().insert(LateResponse::<Body>::new(late));
            response.extensions_mut().insert(Disposition::Lapses);
            response.extensions_mut().insert(Grace(PATIENCE));
            std::future::ready(response)
        };
        let first = bench.send(app.clone(), post("k", "{}")).await?;
        ensure!((first.status, first.header("idempotency-status")) == (504, Some("unknown")), "{}", first.head());
        ensure!(bench.send(app.clone(), post("k", "{}")).await?.code() == "in-progress");
        go.notify_one();
        let results = bench.take_results().await;
        let again = bench.send(app, post("k", "{}")).await?;
        match arrives {
            true => ensure!(results == "unknown in-progress executed" && again.body == "done", "{results}: {again:?}"),
            false => ensure!(results == "unknown in-progress" && again.code() == "in-progress", "{results}: {again:?}"),
        }
        ensure!(ran(&runs) == 1);
    }
    Ok(())
}

/// Work that is aborted at a shutdown may continue in another service, so its key is held for that time.
#[tokio::test]
async fn an_aborted_execution_keeps_its_key_after_a_stop() -> anyhow::Result<()> {
    for (work_limit, least_ms) in [(Duration::from_secs(60), 20_000), (Duration::from_secs(10), 9_000)] {
        let rules = rules().with_work_limit(work_limit).with_work_after_stop(Duration::from_secs(20));
        let bench = Bench::new(rules).await?;
        bench.region.lease(1_000);
        let runs = count();
        let (bench, begun) = (Arc::new(bench), Arc::clone(&runs));
        let app = move |_| {
            let begun = Arc::clone(&begun);
            async move {
                begun.fetch_add(1, Ordering::SeqCst);
                std::future::pending().await
            }
        };
        let mut caller = JoinSet::new();
        let sender = Arc::clone(&bench);
        caller.spawn(async move { sender.send(app, post("k", "{}")).await });
        until("it runs", || ran(&runs) == 1).await?;
        ensure!(bench.layer.settle_within(Duration::from_millis(50)).await == 1);
        let extend = |call| if let Call::Extend(extend) = call { Some(extend.lease_ms) } else { None };
        let last = bench.region.received().into_iter().filter_map(|arrived| extend(arrived.call)).next_back();
        let most = least_ms + 1_000;
        ensure!(last.is_some_and(|last| (least_ms..=most).contains(&last)), "{last:?}");
    }
    Ok(())
}

/// A grant has little of its lease left if its response was late or resent. The first extension requests the whole
/// lease.
#[tokio::test]
async fn the_first_extension_requests_the_whole_lease() -> anyhow::Result<()> {
    let bench = Bench::new(rules().with_work_limit(PATIENCE)).await?;
    bench.region.lease(30_000);
    bench.region.remaining_lease(400);
    let app = |request: AppRequest| {
        let execution = request.extensions().get::<Execution>().cloned().expect("protected request");
        async move {
            // An extension that is unanswered when the work ends is sent again while the outcome is recorded.
            let kept = until("the store confirms", || execution.remaining() > Duration::from_millis(400)).await;
            answer(if kept.is_ok() { 201 } else { 500 }, &[], full("done"))
        }
    };
    let seen = bench.send(app, post("k", "{}")).await?;
    ensure!((seen.status, seen.header("idempotency-status")) == (201, Some("executed")), "{}", seen.head());
    let extend = |call| if let Call::Extend(extend) = call { Some(extend.lease_ms) } else { None };
    let leases: Vec<_> = bench.region.received().into_iter().filter_map(|arrived| extend(arrived.call)).collect();
    ensure!(leases == [30_000], "once, for long: {leases:?}");
    Ok(())
}

/// The effect is done: the caller gets its response, and the outcome is recorded when the store is available again.
#[tokio::test]
async fn an_outcome_that_is_not_recorded_in_time_is_retried() -> anyhow::Result<()> {
    let bench = Bench::with(rules(), |builder| builder.record_limit(Duration::from_millis(50))).await?;
    bench.region.fault(1, Fault::RefusesCompletions);
    let runs = count();
    let first = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    let head = "201 | holdfast-epoch: eu/0=3 | idempotency-key: k | idempotency-status: unrecorded | x-run: 1";
    ensure!(first.head() == head && first.body == "run 1", "{}", first.head());
    let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(again.code() == "in-progress", "it is not executed again: {}", again.head());
    bench.region.fault(1, Fault::None);
    until("the outcome is recorded", || bench.region.stored("k").is_some()).await?;
    let replay = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(replay.body == "run 1" && ran(&runs) == 1);
    Ok(())
}

/// Pending outcomes are retried slowly, so that they do not overload a failing store, and none is dropped.
#[tokio::test]
async fn an_outcome_is_retried_as_the_retry_budget_allows() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let addresses = nodes.iter().map(|node| node.address.to_string());
    let client = Client::builder().nodes(addresses).retry_budget(0.0, 0.0).connect().await?;
    let layer = IdempotencyLayer::builder(client).tenant("acme").rules(rules());
    let layer = layer.record_limit(Duration::from_millis(50)).build();
    let bench = Bench { region, layer, results: Arc::default(), _nodes: nodes };
    bench.region.fault(1, Fault::RefusesCompletions);
    let first = bench.send(counting(&count(), 201), post("k", "{}")).await?;
    ensure!(first.header("idempotency-status") == Some("unrecorded"), "{}", first.head());
    let sent = || bench.region.received().iter().filter(|arrived| matches!(arrived.call, Call::End(_))).count();
    let again = tokio::time::timeout(Duration::from_secs(2), until("it is reported again", || sent() > 1)).await;
    ensure!(again.is_err(), "the retry budget is empty");
    bench.region.fault(1, Fault::None);
    until("the outcome is recorded", || bench.region.stored("k").is_some()).await
}

/// The lease of an attempt expired, and another attempt was recorded first. This caller gets the recorded response,
/// too.
#[tokio::test]
async fn another_outcome_was_recorded_first() -> anyhow::Result<()> {
    let bench = Bench::new(rules()).await?;
    let region = bench.region.clone();
    let app = move |_| {
        let envelope = v1::Envelope { status: 202, headers: Vec::new(), body: "the other's".into() };
        region.complete("k", envelope);
        std::future::ready(answer(201, &[], full("this one's")))
    };
    let seen = bench.send(app, post("k", "{}")).await?;
    ensure!((seen.status, seen.header("idempotent-replayed")) == (202, Some("true")) && seen.body == "the other's");
    let completes = bench.region.received().iter().filter(|arrived| matches!(arrived.call, Call::End(_))).count();
    ensure!(completes == 1, "the second execution is reported, because it needs compensation");
    Ok(())
}

#[tokio::test]
async fn a_late_grant_is_not_executed() -> anyhow::Result<()> {
    // The client releases a late grant as unstarted, so nothing may be executed, even if the endpoint fails open.
    for fail in [FailMode::Closed, FailMode::Open] {
        let bench = Bench::new(rules().with_fail(fail)).await?;
        bench.region.start_within(20);
        bench.region.fault(1, Fault::Slow(Duration::from_millis(40)));
        let runs = count();
        let refused = bench.send(counting(&runs, 201), post("k", "{}")).await?;
        ensure!(
            (refused.status, refused.code()) == (503, "store-unavailable".to_owned()) && ran(&runs) == 0,
            "{fail:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn an_extension_that_is_due_does_not_overtake_the_ending() -> anyhow::Result<()> {
    let bench = Bench::new(rules()).await?;
    bench.region.lease(60_000);
    bench.region.remaining_lease(30_000);
    bench.region.fault(1, Fault::Slow(Duration::from_millis(100)));
    bench.send(|_| std::future::ready(answer(500, &[], full("failed"))), post("k", "{}")).await?;
    let calls: Vec<_> = bench.region.received().into_iter().map(|arrived| arrived.call).collect();
    ensure!(matches!(calls[..], [Call::Reserve(_), Call::End(_)]), "{calls:?}");
    Ok(())
}
