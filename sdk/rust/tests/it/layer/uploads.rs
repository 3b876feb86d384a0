//! Requests that are longer than the buffered part, and whose rest breaks off or stalls.

use std::time::Duration;

use anyhow::ensure;
use futures_util::{StreamExt as _, stream};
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
    let high = Rules::of(Severity::High).repeatable();
    let states_no_effects = high.clone().with_on_failure(OnFailure::Release);
    for (rules, status) in [
        (high, "released"),
        (states_no_effects, "released"),
        (Rules::default(), "unknown"),
        (Rules::of(Severity::Critical), "unknown"),
    ] {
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

/// Otherwise its retry would run, and the rest of the first body would then have a second effect without a flag.
#[tokio::test]
async fn a_paused_body_keeps_its_lease() -> anyhow::Result<()> {
    let rules = Rules::default().with_max_request_bytes(4);
    let bench = Bench::with(rules, |layer| layer.request_limit(Duration::from_millis(1))).await?;
    bench.region.lease(300);
    let region = bench.region.clone();
    let rest = async move {
        until("three extensions", || extends(&region) >= 3).await.map_or(Err(Broken), |()| data("last rows"))
    };
    let body = StreamBody::new(stream::iter([data("first rows")]).chain(stream::once(rest))).boxed_unsync();
    let late = bench.send(import, upload(body)).await?;
    ensure!((late.status, late.header("idempotency-status")) == (201, Some("executed")), "{}", late.head());
    Ok(())
}
