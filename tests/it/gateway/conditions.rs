//! Responses after which the client sends the same key again, because nothing was executed: redirects, and statuses
//! that request something first.

use anyhow::ensure;

use super::process::Gateway;
use super::upstream::{Behaviour, ReceivedRequest, Upstream, answer};
use super::{code, file};
use crate::harness::TestFolder;

fn is_sent_to(arrived: &ReceivedRequest, path: &str) -> bool {
    arrived.head.starts_with(&format!("POST {path} "))
}

/// The redirect leads to another path, which is another endpoint, so the key is new there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_follows_a_redirect_with_its_key_is_executed_once() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, arrived| {
        let status =
            if is_sent_to(arrived, "/v1/refunds") { "308 Permanent Redirect" } else { "307 Temporary Redirect" };
        if is_sent_to(arrived, "/v1/charges/") || is_sent_to(arrived, "/v1/refunds/") {
            return Behaviour::Answer(answer("201 Created", &[], "done"));
        }
        Behaviour::Answer(answer(status, &["location: elsewhere"], ""))
    })
    .await?;
    let gateway = Gateway::embedded(&place, upstream.address, &["--severity", "critical"]).await?;
    for (path, status) in [("/v1/charges", 307), ("/v1/refunds", 308)] {
        let key = format!("idempotency-key: {status}");
        let sent_on = gateway.send(&format!("POST {path}"), &[&key], "{}").await?;
        ensure!(sent_on.status == status && sent_on.header("location") == Some("elsewhere"), "{sent_on:?}");
        ensure!(sent_on.header("idempotency-status") == Some("released"), "{sent_on:?}");
        for replayed in [None, Some("true")] {
            let followed = gateway.send(&format!("POST {path}/"), &[&key], "{}").await?;
            ensure!(followed.status == 201 && followed.header("idempotent-replayed") == replayed, "{followed:?}");
        }
    }
    ensure!(upstream.effects() == 4, "{:?}", upstream.arrived());
    gateway.stop().await
}

/// The client adds a payment, a condition or an agreement as a header, so its request stays the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_meets_the_condition_is_executed_with_the_same_key() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, arrived| {
        let case = arrived.header("x-ask").unwrap_or("500 None").to_owned();
        let done = arrived.header("x-done").is_some();
        Behaviour::Answer(if done {
            answer("201 Created", &[], "done")
        } else {
            answer(&case, &["payment-required: e30="], "condition not met")
        })
    })
    .await?;
    let stripe =
        format!("[[route]]\npath = \"/stripe\"\nprofile = \"stripe\"\nupstream = [\"http://{}\"]\n", upstream.address);
    let gateway = Gateway::configured(&place, &file(upstream.address, &stripe), &["--severity", "critical"]).await?;
    for case in [
        "402 Payment Required",
        "407 Proxy Authentication Required",
        "411 Length Required",
        "415 Unsupported Media Type",
        "417 Expectation Failed",
        "421 Misdirected Request",
        "426 Upgrade Required",
        "428 Precondition Required",
        "431 Request Header Fields Too Large",
    ] {
        let (key, ask) = (format!("idempotency-key: {}", case.replace(' ', "-")), format!("x-ask: {case}"));
        let first = gateway.send("POST /v1/charges", &[&key, &ask], "{}").await?;
        ensure!(case.starts_with(&first.status.to_string()) && first.body == b"condition not met", "{first:?}");
        ensure!(first.header("idempotency-status") == Some("released"), "{first:?}");
        let then = gateway.send("POST /v1/charges", &[&key, &ask, "x-done: 1"], "{}").await?;
        ensure!(then.status == 201 && then.header("idempotency-status") == Some("executed"), "{case}: {then:?}");
    }
    // In the profile `stripe`, 402 is a declined card.
    let declined = ["idempotency-key: declined", "x-ask: 402 Payment Required"];
    for replayed in [None, Some("true")] {
        let answer = gateway.send("POST /stripe", &declined, "{}").await?;
        ensure!(answer.status == 402 && answer.header("idempotent-replayed") == replayed, "{answer:?}");
    }
    ensure!(code(&gateway.send("POST /stripe", &declined, "{\"a\":1}").await?) == "key-reused");
    gateway.stop().await
}
