//! Sagas in requests: the layer stores and releases as the saga says, whatever its rules are.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_client::client::Envelope;
use holdfast_client::http::{Profile, Rules, Severity};
use holdfast_client::keys::IdempotencyKey;
use holdfast_client::layer::Execution;
use holdfast_client::saga::{Saga, StepError, Steps};

use super::{AppRequest, Bench, ReceivedResponse, count, full, post, ran};

async fn order(bench: &Bench, saga: &Saga) -> anyhow::Result<ReceivedResponse> {
    let saga = saga.clone();
    let app = move |request: AppRequest| {
        let execution = request.extensions().get::<Execution>().expect("protected request");
        let running = saga.run(execution, request.headers(), &());
        async move { running.await.into_http::<Bytes>().map(full) }
    };
    let mut request = post("k", "{}");
    request.headers_mut().insert("traceparent", "00-1-2-01".parse()?);
    bench.send(app, request).await
}

#[tokio::test]
async fn a_suspended_saga_is_released_and_a_refused_one_is_stored() -> anyhow::Result<()> {
    // Without the saga, the first rules let a 503 lapse, the second store it, and both release a 409.
    for rules in [Rules::of(Severity::Critical), Rules::default().with_profile(Profile::Stripe)] {
        let bench = Bench::new(rules).await?;
        bench.region.store_checkpoints(usize::MAX);
        let calls = count();
        let counted = Arc::clone(&calls);
        let saga = Saga::new("order", move |mut steps: Steps, (): ()| {
            let failure = match counted.fetch_add(1, Ordering::SeqCst) {
                0 => StepError::not_now(),
                _ => StepError::Refused { detail: "sold".to_owned(), status: 409 },
            };
            async move { steps.step_without_undo("ship", async |_| Err(failure)).await.map(|()| Envelope::default()) }
        })?
        .with_pages("https://shop.example/errors/");
        let suspended = order(&bench, &saga).await?;
        ensure!((suspended.status, suspended.code()) == (503, "saga-suspended".to_owned()), "{suspended:?}");
        ensure!(
            suspended.header("retry-after") == Some("1") && suspended.header("stripe-should-retry") == Some("true")
        );
        let (refused, replayed) = (order(&bench, &saga).await?, order(&bench, &saga).await?);
        ensure!(
            refused.status == 409 && refused.body.starts_with(br#"{"type":"https://shop.example/errors/saga-refused""#)
        );
        ensure!(replayed.body == refused.body && replayed.header("content-type") == Some("application/problem+json"));
        ensure!(bench.take_results().await == "released executed replayed" && ran(&calls) == 2);
    }
    Ok(())
}

#[tokio::test]
async fn a_step_has_its_key_the_token_and_the_trace_of_the_request() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::default()).await?;
    bench.region.store_checkpoints(usize::MAX);
    let saga = Saga::new("order", async |mut steps: Steps, (): ()| {
        let sent: String = steps.step_without_undo("ship", async |step| Ok(format!("{:?}", step.headers()))).await?;
        Ok(Envelope::new(201, sent))
    })?;
    let sent = String::from_utf8(order(&bench, &saga).await?.body.into()).ok().context("no text")?;
    let key = IdempotencyKey::parse("k")?.child("ship");
    let expected =
        format!(r#"{{"idempotency-key": "\"{key}\"", "holdfast-fencing-token": "3.1", "traceparent": "00-1-2-01"}}"#);
    assert_eq!(sent, expected);
    Ok(())
}

#[tokio::test]
async fn a_second_saga_in_one_request_does_not_run() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::default()).await?;
    let saga = Saga::new("order", async |_: Steps, (): ()| Ok(Envelope::new(201, "")))?;
    let app = move |request: AppRequest| {
        let execution = request.extensions().get::<Execution>().expect("protected request");
        let first = saga.run(execution, request.headers(), &());
        let second = saga.run(execution, request.headers(), &());
        async move {
            drop(first.await);
            second.await.into_http::<Bytes>().map(full)
        }
    };
    ensure!(bench.send(app, post("k", "{}")).await?.status == 503);
    Ok(())
}

#[tokio::test]
async fn a_timeout_around_a_saga_does_not_complete_its_key() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::default()).await?;
    let saga = Saga::new("order", async |_: Steps, (): ()| std::future::pending().await)?;
    let app = move |request: AppRequest| {
        let execution = request.extensions().get::<Execution>().expect("protected request");
        let running = saga.run(execution, request.headers(), &());
        async move {
            assert!(tokio::time::timeout(std::time::Duration::from_millis(1), running).await.is_err());
            http::Response::builder().status(504).body(full(Bytes::new())).expect("valid response")
        }
    };
    let response = bench.send(app, post("k", "{}")).await?;
    ensure!(response.headers["idempotency-status"] == "unknown");
    Ok(())
}
