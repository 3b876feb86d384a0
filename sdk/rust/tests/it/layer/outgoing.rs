//! The client for outgoing calls, with a service behind the layer.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_client::http::Rules;
use holdfast_client::layer::Execution;
use holdfast_client::outgoing::Outgoing;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tower::util::BoxCloneSyncService;

use super::warnings::CountedWarnings;
use super::{AppRequest, Bench, Broken, answer, count, full, post, ran};

type Sent = Arc<Mutex<Vec<HeaderMap>>>;
type Scripted = Outgoing<BoxCloneSyncService<Request<Bytes>, Response<()>, Broken>>;

/// A service that gives these statuses, of which 0 is no response, and then 201.
fn scripted(statuses: &'static [u16]) -> (Scripted, Sent) {
    let sent = Sent::default();
    let seen = Arc::clone(&sent);
    let service = tower::service_fn(move |request: Request<Bytes>| {
        let mut seen = seen.lock().expect("no panic");
        let status = statuses.get(seen.len()).copied().unwrap_or(201);
        seen.push(request.headers().clone());
        std::future::ready(Response::builder().status(status).body(()).map_err(|_| Broken))
    });
    (Outgoing::new(BoxCloneSyncService::new(service)).backoff(Duration::ZERO, Duration::ZERO), sent)
}

fn charge(uri: &str) -> Request<Bytes> {
    Request::post(uri).body(Bytes::from("100")).expect("valid request")
}

fn keys(sent: &Sent) -> Vec<String> {
    let key = |headers: &HeaderMap| Some(headers.get("idempotency-key")?.to_str().ok()?.to_owned());
    sent.lock().expect("no panic").iter().filter_map(key).collect()
}

#[tokio::test]
async fn a_charge_whose_response_comes_too_late_is_made_once() -> anyhow::Result<()> {
    let (bench, charges, arrivals) = (Bench::new(Rules::default()).await?, count(), count());
    let charging = Arc::clone(&charges);
    let loses_the_first = axum::middleware::from_fn(move |request, next: axum::middleware::Next| {
        let is_first = arrivals.fetch_add(1, Ordering::SeqCst) == 0;
        async move {
            let response = next.run(request).await;
            if is_first { std::future::pending().await } else { response }
        }
    });
    let charge_card =
        axum::routing::post(async move || format!("charge {}", charging.fetch_add(1, Ordering::SeqCst) + 1));
    let shop = axum::Router::new().route("/", charge_card).layer(bench.layer.clone()).layer(loses_the_first);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let (uri, mut serving) = (format!("http://{}/", listener.local_addr()?), tokio::task::JoinSet::new());
    serving.spawn(axum::serve(listener, shop).into_future());
    let client = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
    let response = Outgoing::new(client).attempt_timeout(Duration::from_secs(1)).send(charge(&uri)).await?;
    ensure!(response.into_body().collect().await?.to_bytes() == "charge 1" && ran(&charges) == 1);
    Ok(())
}

#[tokio::test]
async fn all_sends_of_a_call_have_one_key_and_equal_orders_have_two() -> anyhow::Result<()> {
    let (bank, sent) = scripted(&[0, 503, 201, 409]);
    ensure!(bank.send(charge("http://bank/")).await?.status() == 201);
    ensure!(bank.send(charge("http://bank/")).await?.status() == 409);
    ensure!(matches!(keys(&sent).as_slice(), [a, b, c, other] if a == b && b == c && c != other));
    bank.send(Request::get("http://bank/").body(Bytes::new())?).await?;
    ensure!(keys(&sent).len() == 4, "a GET gets no key");
    Ok(())
}

#[tokio::test]
async fn an_equal_request_takes_over_the_key_of_an_unanswered_call() -> anyhow::Result<()> {
    let (bank, sent) = scripted(&[0, 201, 201, 504, 201, 201]);
    let bank = bank.attempts(1);
    let of_bob = || {
        let mut request = charge("http://bank/");
        request.headers_mut().insert("x-shop-token", http::HeaderValue::from_static("bob"));
        request
    };
    let error = bank.send(charge("http://bank/")).await.err().context("no response")?;
    bank.send(of_bob()).await?;
    bank.send(charge("http://other-bank/")).await?;
    for _ in 0..3 {
        bank.send(charge("http://bank/")).await?;
    }
    let keys = keys(&sent);
    let is_first = Vec::from_iter(keys.iter().map(|key| *key == keys[0]));
    ensure!(error.key().is_some() && is_first == [true, false, false, true, true, false], "{keys:?}");
    Ok(())
}

#[tokio::test]
async fn a_status_that_another_service_has_returned_is_a_failure() -> anyhow::Result<()> {
    for script in [&[401], &[402], &[429]] {
        let bench = Bench::new(Rules::default()).await?;
        let bank = scripted(script).0.attempts(1);
        let app = move |_| {
            let bank = bank.clone();
            async move {
                let passed_on =
                    bank.send(charge("http://bank/")).await.map_or(0, |response| response.status().as_u16());
                answer(passed_on, &[("retry-after", "1")], full(""))
            }
        };
        let first = bench.send(app, post("k", "{}")).await?;
        ensure!(
            first.header("idempotency-outcome") == Some("unknown") && bench.region.releases() == 0,
            "{}",
            first.head()
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_step_has_its_child_key_and_a_random_key_in_a_handler_is_reported() -> anyhow::Result<()> {
    let warnings = count();
    let _counting =
        tracing::subscriber::set_default(CountedWarnings(Arc::clone(&warnings), "holdfast_client::outgoing"));
    let (bench, (bank, sent), warned) = (Bench::new(Rules::default()).await?, scripted(&[]), Arc::clone(&warnings));
    let order = move |request: AppRequest| {
        let (bank, warned) = (bank.clone(), Arc::clone(&warned));
        let execution = request.extensions().get::<Execution>().cloned().expect("a protected request");
        async move {
            let is_right =
                bank.send_step(&execution, "charge", charge("http://bank/")).await.is_ok() && ran(&warned) == 0;
            let is_right = is_right && bank.send(charge("http://bank/fee")).await.is_ok();
            answer(if is_right { 201 } else { 500 }, &[], full(format!("\"{}\"", execution.child("charge"))))
        }
    };
    let ordered = bench.send(order, post("order-1", "{}")).await?;
    ensure!(ordered.status == 201 && ordered.body == keys(&sent)[0] && ran(&warnings) == 1);
    ensure!(sent.lock().expect("no panic")[0].contains_key("holdfast-fencing-token"));
    Ok(())
}

/// The bank has stored a 400 under the first key of the step, and a 500 under the second.
#[tokio::test]
async fn a_step_takes_its_next_key_only_after_the_refusal_of_an_earlier_attempt() -> anyhow::Result<()> {
    for (attempt, is_replayed, sends) in [(2, true, 2), (2, false, 1), (1, true, 1)] {
        let (bench, sent) = (Bench::new(Rules::default()).await?, Sent::default());
        bench.region.number_attempts(attempt);
        let seen = Arc::clone(&sent);
        let bank = Outgoing::new(tower::service_fn(move |request: Request<Bytes>| {
            let mut seen = seen.lock().expect("no panic");
            seen.push(request.headers().clone());
            let response = Response::builder().status(if seen.len() == 1 { 400 } else { 500 });
            std::future::ready(response.header("idempotent-replayed", is_replayed.to_string()).body(()))
        }));
        let order = move |request: AppRequest| {
            let (bank, execution) = (bank.clone().attempts(1), request.extensions().get::<Execution>().cloned());
            async move {
                let execution = execution.expect("a protected request");
                let is_sent = bank.send_step(&execution, "charge", charge("http://bank/")).await.is_ok();
                let children = ["charge", "charge#2"].map(|step| format!("\"{}\"", execution.child(step)));
                answer(if is_sent { 201 } else { 500 }, &[], full(children.join(" ")))
            }
        };
        let ordered = bench.send(order, post("order-1", "{}")).await?;
        let children = Vec::from_iter(std::str::from_utf8(&ordered.body)?.split(' ').take(sends));
        ensure!(keys(&sent) == children, "{:?} in attempt {attempt}", keys(&sent));
    }
    Ok(())
}
