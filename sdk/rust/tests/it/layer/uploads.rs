//! Requests that are longer than the buffered part, and whose rest breaks off or stalls.

use std::time::Duration;

use anyhow::ensure;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use holdfast_client::http::{OnFailure, Rules, Severity};
use holdfast_client::proto::v1::session_call::Call;
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};

use super::{AppRequest, Bench, Body, Broken, answer, data, full, pieces, post, until};
use crate::fake::Region;

fn upload(body: Body) -> Request<Body> {
    post("k", "").map(|_| body)
}

/// Answers a body that broke off as frameworks do.
async fn import(request: AppRequest) -> Response<Body> {
    answer(if request.into_body().collect().await.is_ok() { 201 } else { 400 }, &[], full(""))
}

fn extends(region: &Region) -> usize {
    region.received().iter().filter(|arrived| matches!(arrived.call, Call::Extend(_))).count()
}

#[tokio::test]
async fn the_response_to_a_broken_body_is_not_stored_and_its_key_is_not_released() -> anyhow::Result<()> {
    let high = Rules::of(Severity::High);
    let states_no_effects = high.clone().with_on_failure(OnFailure::Release);
    for (rules, status) in
        [(high, "released"), (states_no_effects, "released"), (Rules::of(Severity::Critical), "unknown")]
    {
        let bench = Bench::new(rules.with_max_request_bytes(4)).await?;
        let broken = bench.send(import, upload(pieces(vec![data("first rows"), Err(Broken)]))).await?;
        ensure!((broken.status, broken.header("idempotency-status")) == (400, Some(status)), "{}", broken.head());
        ensure!(bench.region.stored("k").is_none() && bench.region.releases() == 0);
    }
    Ok(())
}

#[tokio::test]
async fn an_application_that_does_not_read_the_broken_part_has_its_response_stored() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::default().with_max_request_bytes(4)).await?;
    let request = upload(pieces(vec![data("first rows"), Err(Broken)]));
    let accepted = bench.send(async |_| answer(202, &[], full("")), request).await?;
    ensure!(accepted.header("idempotency-status") == Some("executed"), "{}", accepted.head());
    Ok(())
}

#[tokio::test]
async fn the_refusal_of_a_size_limit_is_stored() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::of(Severity::Critical).with_max_request_bytes(4)).await?;
    let limited = async |request| import(request).await.map(|body| answer(413, &[], body)).into_body();
    let refused = bench.send(limited, upload(pieces(vec![data("first rows"), Err(Broken)]))).await?;
    ensure!(refused.header("idempotency-status") == Some("executed"), "{}", refused.head());
    Ok(())
}

#[tokio::test]
async fn a_lease_is_not_extended_while_the_body_stalls_and_again_when_it_continues() -> anyhow::Result<()> {
    let rules = Rules::default().with_max_request_bytes(4);
    let bench = Bench::with(rules, |layer| layer.request_limit(Duration::from_millis(1))).await?;
    bench.region.lease(300);
    let region = bench.region.clone();
    let rest = async move {
        // Past the time of three extensions.
        tokio::time::sleep(Duration::from_millis(350)).await;
        if extends(&region) == 0 { data("last rows") } else { Err(Broken) }
    };
    let body = StreamBody::new(stream::iter([data("first rows")]).chain(stream::once(rest))).boxed_unsync();
    let region = bench.region.clone();
    let app = move |request| {
        let region = region.clone();
        async move {
            let response = import(request).await;
            until("an extension", || extends(&region) > 0)
                .await
                .map_or_else(|_| answer(500, &[], full("")), |()| response)
        }
    };
    let late = bench.send(app, upload(body)).await?;
    ensure!((late.status, late.header("idempotency-status")) == (201, Some("executed")), "{}", late.head());
    Ok(())
}

#[tokio::test]
async fn a_handler_that_has_read_ahead_keeps_its_lease_while_more_of_the_body_waits() -> anyhow::Result<()> {
    let rules = Rules::default().with_max_request_bytes(4);
    let bench = Bench::with(rules, |layer| layer.request_limit(Duration::from_millis(1))).await?;
    bench.region.lease(300);
    let rest = stream::once(async {
        tokio::task::yield_now().await;
        data("last rows")
    });
    let body = StreamBody::new(stream::iter([data("first rows")]).chain(rest)).boxed_unsync();
    let region = bench.region.clone();
    let app = move |request: AppRequest| {
        let (region, mut body) = (region.clone(), request.into_body());
        async move {
            while body.frame().now_or_never().is_some() {}
            let kept = until("an extension", || extends(&region) > 0).await;
            answer(if kept.is_ok() { 201 } else { 500 }, &[], full(""))
        }
    };
    ensure!(bench.send(app, upload(body)).await?.status == 201);
    Ok(())
}
