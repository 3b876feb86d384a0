//! Rollout stages, from `off` to `strict`, and the functions that derive tenant, endpoint and rules from a request.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::ensure;
use holdfast_client::http::{Disposition, Rules, Severity, Stage};
use holdfast_client::layer::{Builder, Verdict};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_call::Call;
use http::{Method, Request};
use http_body_util::BodyExt as _;

use super::{AppRequest, Bench, answer, count, counting, full, post, ran};
use crate::fake::Fault;

fn rules(stage: Stage) -> Rules {
    Rules::of(Severity::High).with_stage(stage).with_wait(Duration::from_millis(20))
}

#[tokio::test]
async fn off_does_nothing() -> anyhow::Result<()> {
    let bench = Bench::new(rules(Stage::Off)).await?;
    let runs = count();
    for key in ["", "k", "k", "a b"] {
        let seen = bench.send(counting(&runs, 201), post(key, "{}")).await?;
        ensure!(seen.head() == "201 | x-run: 1", "{}", seen.head());
    }
    ensure!(ran(&runs) == 4 && bench.region.received().is_empty() && bench.take_results().await.is_empty());
    Ok(())
}

#[tokio::test]
async fn observing_changes_nothing_and_reports_the_would_be_result() -> anyhow::Result<()> {
    let bench = Bench::new(rules(Stage::Observe)).await?;
    let runs = count();
    let app = {
        let runs = Arc::clone(&runs);
        move |request: AppRequest| {
            let runs = Arc::clone(&runs);
            async move {
                let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                runs.fetch_add(1, Ordering::SeqCst);
                answer(201, &[("x-run", "1")], full(body))
            }
        }
    };
    for (key, body, expected) in [
        ("k", r#"{"a":1}"#, "executed"),
        ("k", r#"{"a":1.0}"#, "replayed"),
        ("k", r#"{"a":2}"#, "key-reused"),
        ("", "{}", "key-missing"),
        ("a b", "{}", "key-invalid"),
    ] {
        let seen = bench.send(app.clone(), post(key, body)).await?;
        ensure!(seen.head() == "201 | x-run: 1" && seen.body == body, "{}", seen.head());
        let results = bench.take_results().await;
        ensure!(results == expected, "{key} {body}: {results}");
    }
    ensure!(ran(&runs) == 5, "every request runs");
    bench.region.fault(1, Fault::Unavailable);
    let seen = bench.send(app, post("k", "{}")).await?;
    ensure!(seen.head() == "201 | x-run: 1" && bench.take_results().await == "store-unavailable");
    let keys = bench.region.received().into_iter().filter_map(|arrived| match arrived.call {
        Call::Reserve(reserve) => Some(reserve.key),
        Call::End(end) => Some(end.key),
        _ => None,
    });
    ensure!(keys.into_iter().all(|key| key.starts_with("observed.")), "the real key is untouched");
    Ok(())
}

/// The would-be result follows the same rules as that of a protected request, and the lease is extended for as long.
#[tokio::test]
async fn observing_follows_the_application_and_extends_the_lease() -> anyhow::Result<()> {
    for (status, chosen, expected, then) in [
        (500, None, "executed", "replayed"),
        (415, None, "released", "released"),
        (500, Some(Disposition::Stored), "executed", "replayed"),
        (504, Some(Disposition::Lapses), "unknown", "in-progress"),
    ] {
        let bench = Bench::new(rules(Stage::Observe)).await?;
        bench.region.lease(900);
        let region = bench.region.clone();
        let app = move |request: AppRequest| {
            let region = region.clone();
            async move {
                let _read = request.into_body().collect().await;
                let extended = || region.received().iter().any(|arrived| matches!(arrived.call, Call::Extend(_)));
                while !extended() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                let mut response = answer(status, &[], full(""));
                if let Some(fate) = chosen {
                    response.extensions_mut().insert::<Disposition>(fate);
                }
                response
            }
        };
        let seen = bench.send(app.clone(), post("k", "{}")).await?;
        ensure!(seen.head() == status.to_string() && bench.take_results().await == expected, "{}", seen.head());
        bench.send(app, post("k", "{}")).await?;
        let results = bench.take_results().await;
        ensure!(results == then, "{expected}: {results}");
    }
    Ok(())
}

/// A slow store does not delay the request.
#[tokio::test]
async fn observing_does_not_wait_for_the_store() -> anyhow::Result<()> {
    let bench = Bench::new(rules(Stage::Observe)).await?;
    bench.region.fault(1, Fault::LosesResponses);
    let runs = count();
    let sending = bench.send(counting(&runs, 201), post("k", "{}"));
    let seen = tokio::time::timeout(Duration::from_secs(4), sending).await??;
    ensure!(seen.head() == "201 | x-run: 1" && ran(&runs) == 1);
    Ok(())
}

#[tokio::test]
async fn optional_lets_requests_without_a_key_pass_and_required_does_not() -> anyhow::Result<()> {
    for (stage, status) in [(Stage::Optional, 201), (Stage::Required, 400), (Stage::Strict, 400)] {
        let bench = Bench::new(rules(stage)).await?;
        let runs = count();
        let without = bench.send(counting(&runs, 201), post("", "{}")).await?;
        ensure!(without.status == status && bench.region.received().is_empty(), "{stage:?}");
        let result = bench.take_results().await;
        ensure!(result == if status == 201 { "no-key" } else { "key-missing" }, "{result}");
        let with = bench.send(counting(&runs, 201), post("k", "{}")).await?;
        ensure!(with.header("idempotency-status") == Some("executed"));
    }
    Ok(())
}

#[tokio::test]
async fn every_write_with_a_key_is_protected_and_only_the_listed_methods_need_one() -> anyhow::Result<()> {
    let bench = Bench::with(rules(Stage::Strict), |builder| builder.methods([Method::PUT])).await?;
    let runs = count();
    for (method, protected) in [("GET", false), ("POST", true), ("DELETE", true), ("PUT", true)] {
        let request = Request::builder().method(method).uri("/").header("idempotency-key", method).body(full(""))?;
        let seen = bench.send(counting(&runs, 200), request).await?;
        ensure!(seen.headers.contains_key("idempotency-status") == protected, "{method}");
        let keyless =
            bench.send(counting(&runs, 200), Request::builder().method(method).uri("/").body(full(""))?).await?;
        ensure!((keyless.status == 400) == (method == "PUT"), "{method}");
    }
    Ok(())
}

#[tokio::test]
async fn tenant_endpoint_and_rules_follow_from_the_request() -> anyhow::Result<()> {
    let strict = Arc::new(rules(Stage::Strict));
    let open = Arc::new(rules(Stage::Optional).with_lease(Duration::from_secs(7)));
    let bench = Bench::with(rules(Stage::Off), |builder| {
        builder
            .tenant_of(|parts| parts.headers.get("x-account")?.to_str().ok().map(str::to_owned))
            .endpoint_of(|parts| format!("{} {}", parts.method, parts.uri.path().trim_end_matches(char::is_numeric)))
            .challenge(http::HeaderValue::from_static("Basic realm=\"shop\""))
            .rules_of(move |of| Arc::clone(if of.endpoint.ends_with("/charges/") { &strict } else { &open }))
    })
    .await?;
    let runs = count();
    let request = |path: &str, account: &str, key: &str| {
        let mut request = Request::post(path);
        for (name, value) in [("x-account", account), ("idempotency-key", key)] {
            request = if value.is_empty() { request } else { request.header(name, value) };
        }
        request.body(full("{}"))
    };
    let anonymous = bench.send(counting(&runs, 201), request("/charges/7", "", "k")?).await?;
    ensure!((anonymous.status, anonymous.code()) == (401, "tenant-missing".to_owned()) && ran(&runs) == 0);
    ensure!(anonymous.header("www-authenticate") == Some("Basic realm=\"shop\""), "{}", anonymous.head());
    let keyless = bench.send(counting(&runs, 201), request("/charges/7", "a", "")?).await?;
    ensure!(keyless.code() == "key-missing");
    ensure!(bench.send(counting(&runs, 201), request("/notes/7", "a", "")?).await?.status == 201);
    bench.send(counting(&runs, 201), request("/notes/7", "b", "k")?).await?;
    let sent = bench.region.received().into_iter().find_map(|arrived| match arrived.call {
        Call::Reserve(reserve) => Some((reserve.tenant, reserve.endpoint, reserve.lease_ms)),
        _ => None,
    });
    ensure!(sent == Some(("b".to_owned(), "POST /notes/".to_owned(), Some(7_000))), "{sent:?}");
    // The endpoint's name is the same for both requests, their targets differ.
    let other = bench.send(counting(&runs, 201), request("/notes/8", "b", "k")?).await?;
    ensure!(other.code() == "key-reused");
    Ok(())
}

/// Returns the fingerprints of all Reserve calls.
fn sent_fingerprints(bench: &Bench) -> impl Iterator<Item = v1::fingerprint::Kind> {
    bench.region.received().into_iter().filter_map(|arrived| match arrived.call {
        Call::Reserve(reserve) => reserve.fingerprint.and_then(|fingerprint| fingerprint.kind),
        _ => None,
    })
}

/// Returns the fingerprint of the first Reserve call.
fn first_fingerprint(bench: &Bench) -> Option<v1::fingerprint::Kind> {
    sent_fingerprints(bench).next()
}

#[tokio::test]
async fn a_request_that_the_store_compares_is_sent_to_it_whole() -> anyhow::Result<()> {
    for stage in [Stage::Optional, Stage::Observe] {
        let bench = Bench::with(rules(stage), Builder::compare_in_store).await?;
        let runs = count();
        // The application has to read its request; otherwise nothing is observed.
        let counted_runs = Arc::clone(&runs);
        let app = move |request: AppRequest| {
            let runs = Arc::clone(&counted_runs);
            async move {
                let _read = request.into_body().collect().await;
                runs.fetch_add(1, Ordering::SeqCst);
                answer(201, &[], full(""))
            }
        };
        let request = |body: &'static str| {
            let request = Request::post("/v1/charges?account=7").header("idempotency-key", "k");
            let request = request.header("content-type", "application/json").header("authorization", "Bearer 1");
            request.header("te", "trailers").body(full(body))
        };
        ensure!(bench.send(app.clone(), request(r#"{"a":1}"#)?).await?.status == 201);
        bench.take_results().await;
        let Some(v1::fingerprint::Kind::Request(sent)) = first_fingerprint(&bench) else {
            anyhow::bail!("no request was sent")
        };
        let headers: Vec<(&str, &[u8])> =
            sent.headers.iter().map(|line| (line.name.as_str(), &line.value[..])).collect();
        ensure!(sent.method == "POST" && sent.path == "/v1/charges?account=7" && &sent.body[..] == br#"{"a":1}"#);
        let counted: [(&str, &[u8]); 2] = [("content-type", b"application/json"), ("authorization", b"Bearer 1")];
        ensure!(headers == counted, "{headers:?}");
        if stage == Stage::Optional {
            let again = bench.send(app.clone(), request(r#"{"a":1}"#)?).await?;
            ensure!(again.header("idempotency-status") == Some("replayed") && ran(&runs) == 1);
            ensure!(bench.send(app.clone(), request("{}")?).await?.code() == "key-reused");
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_result_is_an_extension_of_the_response() -> anyhow::Result<()> {
    let bench = Bench::new(rules(Stage::Required)).await?;
    let runs = count();
    for (key, expected) in [("k", "executed"), ("k", "replayed"), ("", "key-missing")] {
        let response = bench.begin(counting(&runs, 201), post(key, "{}")).await?;
        let verdict = response.extensions().get::<Verdict>().map(|verdict| verdict.as_str());
        ensure!(verdict == Some(expected), "{verdict:?}");
    }
    Ok(())
}

/// Whether an observed request is executed depends neither on the limit of observed requests nor on the store.
#[tokio::test]
async fn a_request_above_the_observing_limit_runs_and_is_counted() -> anyhow::Result<()> {
    let bench = Bench::with(Rules::default().with_stage(Stage::Observe), |builder| builder.max_observed(0)).await?;
    let runs = count();
    let seen = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(seen.status == 201 && ran(&runs) == 1 && bench.take_results().await == "unseen", "{}", seen.head());
    ensure!(bench.region.reserves().is_empty(), "the store was not called");

    let rules = Rules::default().with_stage(Stage::Optional);
    let bench = Bench::with(rules, |builder| builder.max_observed(0)).await?;
    let seen = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(
        seen.status == 201 && bench.take_results().await == "executed",
        "a protected one has its own room: {}",
        seen.head()
    );
    Ok(())
}

#[tokio::test]
async fn a_request_above_the_protection_limit_is_refused() -> anyhow::Result<()> {
    let bench = Bench::with(Rules::default(), |builder| builder.max_protected(0)).await?;
    let runs = count();
    let seen = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(seen.status == 503 && seen.code() == "gateway-overloaded" && ran(&runs) == 0, "{}", seen.head());
    ensure!(seen.header("retry-after") == Some("1") && bench.region.reserves().is_empty(), "{}", seen.head());
    Ok(())
}

#[tokio::test]
async fn a_request_above_the_memory_limit_is_refused_before_the_store_is_called() -> anyhow::Result<()> {
    let bench = Bench::with(Rules::default(), |builder| builder.max_buffered_bytes(8)).await?;
    let runs = count();
    let seen = bench.send(counting(&runs, 201), post("k", r#"{"amount":1}"#)).await?;
    ensure!(seen.status == 503 && seen.code() == "gateway-overloaded" && ran(&runs) == 0, "{}", seen.head());
    ensure!(seen.header("retry-after") == Some("1") && bench.region.reserves().is_empty(), "{}", seen.head());
    for key in ["a", "b"] {
        let seen = bench.send(counting(&runs, 201), post(key, r#"{"a":1}"#)).await?;
        ensure!(seen.status == 201, "the memory was freed: {}", seen.head());
    }
    ensure!(bench.take_results().await == "gateway-overloaded executed executed" && bench.layer.buffered_bytes() == 0);
    Ok(())
}
