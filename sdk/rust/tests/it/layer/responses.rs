//! All responses that a client can get, with their headers.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::http::{Disposition, InFlight, OnLapse, Profile, Rules, Severity, Stage};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;
use http::Request;

use super::{Bench, answer, count, counting, full, post, ran};
use crate::fake::Fault;

const MARKS: &str = "holdfast-epoch: eu/0=3 | idempotency-expires: 1994-11-06T08:49:37Z | idempotency-key: k | ";

fn high() -> Rules {
    Rules::of(Severity::High).with_wait(Duration::from_millis(20))
}

#[tokio::test]
async fn the_first_run_and_its_replays() -> anyhow::Result<()> {
    let bench = Bench::new(high()).await?;
    let count = count();
    let first = bench.send(counting(&count, 201), post("k", r#"{"amount":1}"#)).await?;
    ensure!(first.head() == format!("201 | {MARKS}idempotency-status: executed | x-run: 1"), "{}", first.head());
    ensure!(first.body == "run 1");
    for body in [r#"{"amount":1}"#, r#"{ "amount": 1.0 }"#] {
        let replay = bench.send(counting(&count, 500), post("k", body)).await?;
        let head = format!("201 | {MARKS}idempotency-status: replayed | idempotent-replayed: true | x-run: 1");
        ensure!(replay.head() == head, "{}", replay.head());
        ensure!(replay.body == first.body && replay.header("content-type") == Some("text/plain"));
    }
    ensure!(ran(&count) == 1);
    ensure!(bench.take_results().await == "executed replayed replayed");
    // Both spellings are the same key, and the response repeats the one that was sent.
    let quoted = bench.send(counting(&count, 201), post("\"k\"", r#"{"amount":1}"#)).await?;
    ensure!(quoted.header("idempotency-key") == Some("\"k\"") && quoted.header("idempotent-replayed") == Some("true"));
    Ok(())
}

#[tokio::test]
async fn a_key_that_is_missing_or_none() -> anyhow::Result<()> {
    let bench =
        Bench::with(high().with_stage(Stage::Required), |builder| builder.pages("https://pay.example/e/")).await?;
    let count = count();
    let missing = bench.send(counting(&count, 201), post("", "{}")).await?;
    let head = "400 | link: <https://pay.example/e/key-missing>; rel=\"describedby\"";
    ensure!(missing.head() == head && missing.code() == "key-missing", "{}", missing.head());
    ensure!(missing.header("content-type") == Some("application/problem+json"));
    let mut twice = post("a", "{}");
    twice.headers_mut().append("idempotency-key", "a".parse()?);
    for request in [post("a b", "{}"), post(&"k".repeat(256), "{}"), post("\"open", "{}"), twice] {
        let invalid = bench.send(counting(&count, 201), request).await?;
        ensure!(invalid.head() == "400" && invalid.code() == "key-invalid", "{}", invalid.head());
    }
    ensure!(ran(&count) == 0 && bench.region.received().is_empty(), "the store was not called");
    // Errors of a key that only the store detects.
    bench.region.fault(1, Fault::Refuses);
    let invalid = bench.send(counting(&count, 201), post("hf1.mars.0.x", "{}")).await?;
    ensure!((invalid.status, invalid.code()) == (400, "key-invalid".to_owned()));
    let invalid = bench.send(counting(&count, 201), post("k", "{}")).await?;
    ensure!((invalid.status, invalid.code()) == (400, "key-invalid".to_owned()) && ran(&count) == 0);
    Ok(())
}

#[tokio::test]
async fn another_request_under_the_same_key() -> anyhow::Result<()> {
    for (profile, status) in [(Profile::Default, 409), (Profile::Ietf, 422), (Profile::Stripe, 400)] {
        let bench = Bench::new(high().with_profile(profile)).await?;
        let count = count();
        bench.send(counting(&count, 201), post("k", r#"{"amount":1}"#)).await?;
        let query = Request::post("/v1/charges?account=2").header("idempotency-key", "k");
        let query = query.header("content-type", "application/json").body(full(r#"{"amount":1}"#))?;
        for request in [post("k", r#"{"amount":2}"#), post("k", ""), query] {
            let reused = bench.send(counting(&count, 201), request).await?;
            let head = format!("{status} | holdfast-epoch: eu/0=3 | stripe-should-retry: false");
            ensure!(reused.head() == head && reused.code() == "key-reused", "{profile:?}: {}", reused.head());
        }
        ensure!(ran(&count) == 1);
    }
    Ok(())
}

#[tokio::test]
async fn a_key_that_another_attempt_holds() -> anyhow::Result<()> {
    for (in_flight, status) in [(InFlight::Conflict, 409), (InFlight::Locked, 423)] {
        let bench = Bench::new(high().with_in_flight(in_flight)).await?;
        bench.region.hold("k");
        let count = count();
        let busy = bench.send(counting(&count, 201), post("k", "{}")).await?;
        let head = format!("{status} | holdfast-epoch: eu/0=3 | retry-after: 1 | stripe-should-retry: true");
        ensure!(busy.head() == head && busy.code() == "in-progress" && ran(&count) == 0, "{}", busy.head());
    }
    Ok(())
}

#[tokio::test]
async fn every_other_outcome_of_the_store() -> anyhow::Result<()> {
    let bench = Bench::new(high()).await?;
    let limited = |limit: &str, window_s| {
        Outcome::Limited(v1::Limited { limit: limit.to_owned(), retry_after_ms: 1_500, quota: Some(9), window_s })
    };
    let epoch = "holdfast-epoch: eu/0=3";
    for (outcome, code, head) in [
        (
            Outcome::OutcomeUnknown(v1::OutcomeUnknown { attempt: 1, checkpoint: None }),
            "outcome-unknown",
            format!("409 | {epoch} | stripe-should-retry: false"),
        ),
        (
            Outcome::InDoubt(v1::InDoubt { retry_after_ms: 2_000 }),
            "in-doubt",
            format!("503 | {epoch} | retry-after: 2"),
        ),
        (Outcome::Superseded(v1::Superseded { epoch: 3 }), "superseded", format!("503 | {epoch} | retry-after: 0")),
        (Outcome::Expired(v1::Expired {}), "key-expired", format!("400 | {epoch}")),
        (
            limited("endpoint-rate", Some(1)),
            "rate-limited",
            format!(
                "429 | {epoch} | ratelimit: \"endpoint-rate\";r=0;t=2 | ratelimit-policy: \"endpoint-rate\";q=9;w=1 | retry-after: 2"
            ),
        ),
        (
            limited("tenant-keys", None),
            "quota-exceeded",
            format!(
                "429 | {epoch} | ratelimit: \"tenant-keys\";r=0;t=2 | ratelimit-policy: \"tenant-keys\";q=9 | retry-after: 2"
            ),
        ),
    ] {
        bench.region.force_outcome("k", outcome);
        let count = count();
        let refused = bench.send(counting(&count, 201), post("k", "{}")).await?;
        ensure!(refused.head() == head && refused.code() == code && ran(&count) == 0, "{code}: {}", refused.head());
        ensure!(bench.take_results().await == code);
    }
    Ok(())
}

#[tokio::test]
async fn the_store_is_unavailable() -> anyhow::Result<()> {
    for (severity, stage, runs) in [
        (Severity::High, Stage::Optional, false),
        (Severity::Medium, Stage::Optional, true),
        (Severity::Medium, Stage::Strict, false),
    ] {
        let bench = Bench::new(Rules::of(severity).with_stage(stage)).await?;
        bench.region.fault(1, Fault::Unavailable);
        let count = count();
        let seen = bench.send(counting(&count, 201), post("k", "{}")).await?;
        if runs {
            ensure!(seen.head() == "201 | idempotency-status: unprotected | x-run: 1", "{}", seen.head());
            ensure!(seen.body == "run 1" && bench.take_results().await == "unprotected");
        } else {
            ensure!(seen.head() == "503 | retry-after: 1" && seen.code() == "store-unavailable", "{}", seen.head());
            ensure!(bench.take_results().await == "store-unavailable");
        }
        ensure!(ran(&count) == usize::from(runs));
        // The request was not executed, or executed unprotected. In both cases the key is still new.
        bench.region.fault(1, Fault::None);
        let after = bench.send(counting(&count, 201), post("k", "{}")).await?;
        ensure!(after.header("idempotency-status") == Some("executed"));
    }
    Ok(())
}

#[tokio::test]
async fn failures_of_the_application_follow_the_rules() -> anyhow::Result<()> {
    // The attempt lapses at once, which flags the retry.
    let bench = Bench::new(high().repeatable()).await?;
    let runs = count();
    let failed = bench.send(counting(&runs, 500), post("k", "{}")).await?;
    let head = "500 | holdfast-epoch: eu/0=3 | idempotency-key: k | idempotency-status: released | x-run: 1";
    ensure!(failed.head() == head && failed.body == "run 1", "{}", failed.head());
    let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(again.status == 201 && again.body == "run 2" && bench.region.releases() == 0);

    // Held: the request is not executed again until its outcome is known.
    let bench = Bench::new(high().with_on_lapse(OnLapse::Hold)).await?;
    let runs = count();
    let failed = bench.send(counting(&runs, 503), post("k", "{}")).await?;
    let head = "503 | holdfast-epoch: eu/0=3 | idempotency-key: k | idempotency-status: unknown | x-run: 1";
    ensure!(failed.head() == head, "{}", failed.head());
    ensure!(bench.region.holds("k") && bench.region.releases() == 0);
    let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(again.code() == "in-progress" && ran(&runs) == 1);

    // Stored, because execution had begun.
    let bench = Bench::new(high()).await?;
    let runs = count();
    bench.send(counting(&runs, 500), post("k", "{}")).await?;
    let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!((again.status, again.header("idempotent-replayed")) == (500, Some("true")) && ran(&runs) == 1);
    Ok(())
}

#[tokio::test]
async fn refusals_are_stored_unless_the_client_sends_the_same_key_again() -> anyhow::Result<()> {
    for status in [400, 404, 409, 412, 422, 423, 429] {
        let bench = Bench::new(high()).await?;
        let runs = count();
        bench.send(counting(&runs, status), post("k", "{}")).await?;
        let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
        ensure!((again.status, ran(&runs)) == (status, 1), "{status}");
    }
    for status in [401, 407, 411, 415, 417, 421, 425, 426, 428, 431] {
        let bench = Bench::new(high().with_on_lapse(OnLapse::Hold)).await?;
        let runs = count();
        let refused = bench.send(counting(&runs, status), post("k", "{}")).await?;
        ensure!((refused.status, refused.header("idempotency-status")) == (status, Some("released")), "{status}");
        let again = bench.send(counting(&runs, 201), post("k", "{}")).await?;
        ensure!((again.status, ran(&runs)) == (201, 2), "{status}");
    }
    Ok(())
}

/// RFC 9110 sections 15.4.8 and 15.4.9: the client sends the same request, with the same key, to the other address.
/// After a 303 it sends a GET: the first request was executed, and its retry gets the redirect.
#[tokio::test]
async fn a_client_that_follows_a_redirect_with_its_key_is_executed() -> anyhow::Result<()> {
    for status in [307, 308] {
        let bench = Bench::new(high().with_on_lapse(OnLapse::Hold)).await?;
        let runs = count();
        let redirect = move |_| std::future::ready(answer(status, &[("location", "/v1/charges/")], full("")));
        let sent_on = bench.send(redirect, post("k", "{}")).await?;
        ensure!((sent_on.status, sent_on.header("location")) == (status, Some("/v1/charges/")), "{}", sent_on.head());
        ensure!(sent_on.header("idempotency-status") == Some("released"), "{}", sent_on.head());
        for (expected, run) in [("executed", 1), ("replayed", 1)] {
            let mut request = post("k", "{}");
            *request.uri_mut() = "/v1/charges/".parse()?;
            let followed = bench.send(counting(&runs, 201), request).await?;
            ensure!((followed.status, ran(&runs)) == (201, run), "{}", followed.head());
            ensure!(followed.header("idempotency-status") == Some(expected), "{}", followed.head());
        }
    }
    let bench = Bench::new(high()).await?;
    let runs = count();
    for expected in ["executed", "replayed"] {
        let seen = bench.send(counting(&runs, 303), post("k", "{}")).await?;
        ensure!((seen.status, ran(&runs)) == (303, 1) && seen.header("idempotency-status") == Some(expected));
    }
    Ok(())
}

/// A page of another origin that can read the first response can also read its replay.
#[tokio::test]
async fn a_replay_has_the_permissions_of_the_first_response() -> anyhow::Result<()> {
    let bench = Bench::new(high()).await?;
    let permissions = [
        ("access-control-allow-origin", "https://shop.example"),
        ("access-control-allow-credentials", "true"),
        ("access-control-expose-headers", "location"),
        ("vary", "origin"),
    ];
    let app = move |_| std::future::ready(answer(201, &permissions, full("done")));
    for expected in ["executed", "replayed"] {
        let seen = bench.send(app, post("k", "{}")).await?;
        ensure!(seen.header("idempotency-status") == Some(expected), "{}", seen.head());
        for (name, value) in permissions {
            ensure!(seen.header(name) == Some(value), "{name}: {}", seen.head());
        }
    }
    Ok(())
}

/// Only the application can know whether a downstream failure occurred before anything was executed.
#[tokio::test]
async fn the_application_may_choose_the_disposition_of_its_key() -> anyhow::Result<()> {
    for (status, fate, expected) in [
        (502, Disposition::Released, "released"),
        (502, Disposition::Stored, "executed"),
        (201, Disposition::Lapses, "unknown"),
        (201, Disposition::Released, "released"),
    ] {
        let bench = Bench::new(high().with_on_lapse(OnLapse::Hold)).await?;
        let app = move |_| {
            let mut response = answer(status, &[], full("said"));
            response.extensions_mut().insert(fate);
            std::future::ready(response)
        };
        let seen = bench.send(app, post("k", "{}")).await?;
        ensure!(seen.header("idempotency-status") == Some(expected), "{status} {fate:?}: {}", seen.head());
        ensure!(bench.region.holds("k") == (fate == Disposition::Lapses));
        ensure!(bench.region.stored("k").is_some() == (fate == Disposition::Stored));
    }
    Ok(())
}

#[tokio::test]
async fn oasis_clients_get_their_headers() -> anyhow::Result<()> {
    let bench =
        Bench::new(high().with_profile(Profile::Oasis).with_retention(Duration::from_secs(400 * 24 * 3_600))).await?;
    let runs = count();
    let request = |method: &str, sent: &str, body: &'static str| {
        let request = Request::builder().method(method).uri("/v1/charges").header("repeatability-request-id", "7b7d");
        let request = if sent.is_empty() { request } else { request.header("repeatability-first-sent", sent) };
        request.body(full(body))
    };
    // Longer ago than any retention.
    let long_ago = "Sun, 06 Nov 1994 08:49:37 GMT";
    for (method, sent, code, status) in [
        ("POST", "", "key-invalid", 400),
        ("POST", "now", "key-invalid", 400),
        ("POST", long_ago, "key-expired", 412),
        ("DELETE", long_ago, "key-expired", 412),
    ] {
        let refused = bench.send(counting(&runs, 201), request(method, sent, "{}")?).await?;
        ensure!((refused.code(), refused.status) == (code.to_owned(), status), "{}", refused.head());
        ensure!(refused.header("repeatability-result") == Some("rejected"));
    }
    ensure!(ran(&runs) == 0);
    let recent = recently();
    let first = bench.send(counting(&runs, 201), request("POST", &recent, "{}")?).await?;
    let marks = "201 | holdfast-epoch: eu/0=3 | idempotency-expires: 1994-11-06T08:49:37Z | idempotency-status: executed | \
                 repeatability-request-id: 7b7d | repeatability-result: accepted | x-run: 1";
    ensure!(first.head() == marks, "{}", first.head());
    let again = bench.send(counting(&runs, 201), request("POST", &recent, "{}")?).await?;
    ensure!(again.body == "run 1" && again.header("repeatability-result") == Some("accepted"));
    let reused = bench.send(counting(&runs, 201), request("POST", &recent, "{\"a\":1}")?).await?;
    ensure!((reused.code(), reused.status) == ("key-reused".to_owned(), 400));
    // `accepted` promises a single execution, so it is absent if a retry is or may be executed.
    for on_lapse in [OnLapse::Regrant, OnLapse::Hold] {
        let bench = Bench::new(high().with_profile(Profile::Oasis).with_on_lapse(on_lapse)).await?;
        let failed = bench.send(counting(&runs, 500), request("POST", &recent, "{}")?).await?;
        let expected = if on_lapse == OnLapse::Regrant { "released" } else { "unknown" };
        ensure!(failed.header("idempotency-status") == Some(expected), "{}", failed.head());
        ensure!(failed.header("repeatability-result").is_none(), "{}", failed.head());
    }
    Ok(())
}

/// Returns midnight of today as an IMF-fixdate, calculated independently of the code under test.
fn recently() -> String {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    let days = now.tv_sec / 86_400;
    let weekdays = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"].into_iter().cycle();
    let weekday = weekdays.zip(0..=days).map(|(weekday, _)| weekday).last().unwrap_or_default();
    let is_leap = |year: i64| year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let (mut year, mut left) = (1970, days);
    loop {
        let february = if is_leap(year) { 29 } else { 28 };
        let names = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
        for (name, length) in names.into_iter().zip([31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]) {
            if left < length {
                return format!("{weekday}, {:02} {name} {year:04} 00:00:00 GMT", left + 1);
            }
            left -= length;
        }
        year += 1;
    }
}

/// The store would reject every retry, and failing open would execute each of them.
#[tokio::test]
async fn a_request_that_the_store_rejects_is_never_executed() -> anyhow::Result<()> {
    for severity in [Severity::Critical, Severity::Low] {
        let bench = Bench::new(Rules::of(severity)).await?;
        bench.region.fault(1, Fault::TenantUnknown);
        let count = count();
        let seen = bench.send(counting(&count, 201), post("k", "{}")).await?;
        ensure!(seen.code() == "store-refused" && ran(&count) == 0, "{}", seen.head());
        ensure!(bench.take_results().await == "store-refused");
    }
    Ok(())
}
