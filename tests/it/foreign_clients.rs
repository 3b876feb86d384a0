//! Client libraries of other projects, configured as their users do, call a gateway with an upstream that misbehaves.
//! However often they retry, there is one effect; a retry gets the first response, byte for byte; and a key that is
//! used for another request is refused once, without retries.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use crate::foreign::{self, program};
use crate::gateway_fixture::{GatewayFixture, route};
use crate::gateway_process::{joined, spawn_beside};
use crate::harness::until;
use crate::http;
use crate::request_tap::RequestTap;
use crate::upstream::Upstream;

/// The policies of the endpoints. Short leases, so that a lapse happens within a test.
const POLICIES: &str = r#"
    [policy.orders]
    endpoints = ["POST /v1/orders"]
    severity = "high"
    on_lapse = "regrant"
    stage = "required"

    [policy.charges]
    endpoints = ["POST /v1/charges", "POST /v1/payment_intents"]
    severity = "critical"
    stage = "required"
    lease = "1s"
"#;

/// A running stage, with a tap that clients connect to.
struct TappedGateway {
    tap: RequestTap,
    stage: GatewayFixture,
}

impl TappedGateway {
    async fn set() -> anyhow::Result<Self> {
        let routes = |upstream| {
            [
                // Longer than the clients' timeouts: one that never retries a 409 retries after its own timeout.
                route("/v1/orders", upstream, "wait = \"2s\""),
                route("/v1/charges", upstream, "wait = \"500ms\""),
                route("/v1/payment_intents", upstream, "wait = \"500ms\"\nprofile = \"stripe\""),
            ]
            .concat()
        };
        let stage = GatewayFixture::start(POLICIES, routes).await?;
        Ok(Self { tap: RequestTap::on(stage.gate.address()).await?, stage })
    }

    /// Checks that every key has exactly one effect, flagged only after a 500, which does not say that nothing was done.
    fn check_effects(&self, none: &[&str]) -> anyhow::Result<()> {
        for (key, effects) in self.stage.upstream.all_effects() {
            let follows_500 = key.starts_with("fail.");
            ensure!(matches!(effects.as_slice(), [effect] if effect.is_flagged == follows_500), "{key}: {effects:?}");
        }
        for key in none {
            ensure!(self.stage.upstream.effects(key).is_empty(), "{key} has an effect");
        }
        Ok(())
    }

    async fn over(self) -> anyhow::Result<()> {
        self.stage.stop().await
    }
}

/// The result that a library returned to its caller.
#[derive(Clone, Debug, Deserialize)]
struct ReceivedResponse {
    case: String,
    key: String,
    status: Option<u16>,
    body: String,
    #[serde(rename = "idempotency-status")]
    done: Option<String>,
    #[serde(rename = "idempotent-replayed")]
    replayed: Option<String>,
}

/// Runs the calls of a library. Returns the results by case.
async fn calls(address: SocketAddr, client: &str) -> anyhow::Result<BTreeMap<String, Vec<ReceivedResponse>>> {
    let mut running = program(foreign::python().await?);
    running.arg(foreign::file("clients.py")).arg(client).arg(format!("http://{address}"));
    let ran = foreign::run(running).await?;
    let text = String::from_utf8_lossy(&ran.stdout);
    ensure!(ran.status.success(), "{text}\n{}", String::from_utf8_lossy(&ran.stderr));
    let mut received: BTreeMap<String, Vec<ReceivedResponse>> = BTreeMap::new();
    for line in text.lines() {
        let call: ReceivedResponse = serde_json::from_str(line)?;
        received.entry(call.case.clone()).or_default().push(call);
    }
    Ok(received)
}

/// Checks that the last calls with the key all got the same response.
fn check_same(stage: &GatewayFixture, calls: &[ReceivedResponse]) -> anyhow::Result<()> {
    let key = &calls.first().context("no call")?.key;
    let effects = stage.upstream.effects(key);
    let answer = effects.first().context("no effect")?.answer.as_str();
    for call in calls {
        ensure!(call.status == Some(201) && call.body == answer, "{call:?} is not {answer}");
    }
    Ok(())
}

/// A key whose upstream closed the connection ends with an unknown outcome, and is not executed again.
async fn check_unknown(stage: &GatewayFixture, path: &str, key: &str, body: &str, kind: &str) -> anyhow::Result<()> {
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: shop\r\nconnection: close\r\nidempotency-key: {key}\r\n{kind}content-length: \
         {}\r\n\r\n{body}",
        body.len()
    );
    let answer = until("the key's outcome is unknown", Duration::from_secs(30), async || {
        let answer = http::send_raw(stage.gate.address(), request.as_bytes(), http::DEADLINE).await?;
        let code = answer.code();
        // This request lacks the library's host name and credentials, so it is refused until the lease has ended.
        ensure!(["other-caller", "outcome-unknown"].contains(&code.as_str()), "{code} {answer:?}");
        Ok((code == "outcome-unknown").then_some(answer))
    })
    .await?;
    ensure!(answer.header("stripe-should-retry") == Some("false"), "{answer:?}");
    Ok(())
}

/// Tests a library that retries on its own.
async fn check_client(client: &str) -> anyhow::Result<()> {
    let tapped = TappedGateway::set().await?;
    let stage = &tapped.stage;
    let received = calls(tapped.tap.address(), client).await?;
    let of = |case: &str| received.get(case).map(Vec::as_slice).with_context(|| format!("{client} did not do {case}"));

    for case in ["answer", "late", "drip"] {
        check_same(stage, of(case)?)?;
        let replay = of(case)?.last().context("no second call")?;
        ensure!(replay.done.as_deref() == Some("replayed") && replay.replayed.as_deref() == Some("true"), "{replay:?}");
    }
    ensure!(tapped.tap.requests(&format!("answer.{client}")) == 2, "a successful response is not requested again");
    ensure!(tapped.tap.requests(&format!("late.{client}")) > 2, "the first attempt had no answer");
    ensure!(stage.upstream.arrivals(&format!("late.{client}")) == 1, "the second attempt did not get through");

    for case in ["fail", "busy"] {
        check_same(stage, of(case)?)?;
        let key = format!("{case}.{client}");
        ensure!(stage.upstream.arrivals(&key) == 2, "{case}: the first was no execution, the second was");
    }

    let [first, other] = of("mismatch")? else { anyhow::bail!("{received:?}") };
    ensure!(first.status == Some(201), "{first:?}");
    ensure!(other.status == Some(409) && other.body.contains("\"key-reused\""), "{other:?}");
    ensure!(tapped.tap.requests(&first.key) == 2, "another request under the key was sent more than once");

    let [cut] = of("cut")? else { anyhow::bail!("{received:?}") };
    ensure!(cut.status.is_some_and(|status| status >= 400), "the outcome is unknown: {cut:?}");
    let body = r#"{"amount": 2000, "currency": "usd"}"#;
    check_unknown(stage, "/v1/charges", &cut.key, body, "content-type: application/json\r\n").await?;

    tapped.check_effects(&[])?;
    tapped.over().await
}

/// Proves that these tests can fail: without a gateway, the same clients cause duplicates at the same upstream.
#[tokio::test]
async fn without_a_gateway_the_same_clients_execute_twice() -> anyhow::Result<()> {
    for client in ["requests", "httpx", "aiohttp", "stripe"] {
        let upstream = Upstream::start().await?;
        let received = calls(upstream.address(), client).await?;
        ensure!(received.len() == if client == "stripe" { 5 } else { 7 }, "{received:?}");
        for case in ["answer", "late", "cut", "mismatch"] {
            let effects = upstream.effects(&format!("{case}.{client}"));
            ensure!(effects.len() > 1, "{client} {case}: {effects:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn requests_with_urllib3_retries_executes_once() -> anyhow::Result<()> {
    check_client("requests").await
}

#[tokio::test]
async fn httpx_with_a_retrying_transport_executes_once() -> anyhow::Result<()> {
    check_client("httpx").await
}

#[tokio::test]
async fn aiohttp_in_a_loop_executes_once() -> anyhow::Result<()> {
    check_client("aiohttp").await
}

/// Stripe's own library, with its own rules for retries, on a route with its profile.
#[tokio::test]
async fn the_stripe_library_executes_once() -> anyhow::Result<()> {
    let tapped = TappedGateway::set().await?;
    let stage = &tapped.stage;
    let received = calls(tapped.tap.address(), "stripe").await?;
    let of = |case: &str| received.get(case).map(Vec::as_slice).with_context(|| format!("stripe did not do {case}"));
    for case in ["answer", "late"] {
        check_same(stage, of(case)?)?;
    }
    ensure!(tapped.tap.requests("answer.stripe") == 2 && tapped.tap.requests("late.stripe") > 2);

    // Stripe stores a failure once the request has begun, and its library retries four times and gets the same
    // response.
    for failed in of("fail")? {
        ensure!(failed.status == Some(500), "{failed:?}");
    }
    ensure!(stage.upstream.arrivals("fail.stripe") == 1, "a failure was executed again");

    let [first, other] = of("mismatch")? else { anyhow::bail!("{received:?}") };
    ensure!(first.status == Some(201) && other.status == Some(400), "{other:?}");
    ensure!(other.body.starts_with("IdempotencyError: "), "the library recognizes the error: {other:?}");
    ensure!(tapped.tap.requests("mismatch.stripe") == 2, "another request under the key was sent more than once");

    let [cut] = of("cut")? else { anyhow::bail!("{received:?}") };
    ensure!(cut.status.is_none_or(|status| status >= 400), "the outcome is unknown: {cut:?}");
    let kind = "content-type: application/x-www-form-urlencoded\r\n";
    check_unknown(stage, "/v1/payment_intents", "cut.stripe", "amount=2000&currency=usd", kind).await?;

    tapped.check_effects(&["fail.stripe"])?;
    tapped.over().await
}

/// curl's own retries, after a timeout and by status.
#[tokio::test]
async fn curl_with_retry_executes_once() -> anyhow::Result<()> {
    let tapped = TappedGateway::set().await?;
    let stage = &tapped.stage;
    for (key, status, requests) in
        [("late.curl", "201", 2..=8), ("fail.curl", "201", 2..=2), ("busy.curl", "201", 2..=2)]
    {
        let output = stage.place.root().join("curl");
        let mut curl = program("curl");
        curl.args(["--silent", "--show-error", "--retry", "7", "--retry-all-errors", "--max-time", "0.6"]);
        curl.args(["--write-out", "%{http_code}", "--json", r#"{"amount":1}"#]);
        curl.args(["--header", &format!("idempotency-key: {key}"), "--output"]).arg(&output);
        curl.arg(format!("http://{}/v1/orders", tapped.tap.address()));
        let ran = foreign::run(curl).await?;
        ensure!(String::from_utf8_lossy(&ran.stdout) == status, "{key}: {ran:?}");
        let body = std::fs::read_to_string(&output)?;
        let effects = stage.upstream.effects(key);
        ensure!(effects.first().is_some_and(|effect| effect.answer == body), "{key}: {body} of {effects:?}");
        let sent = tapped.tap.requests(key);
        ensure!(requests.contains(&sent), "{key}: {sent} requests");
    }
    tapped.check_effects(&[])?;
    tapped.over().await
}

/// Two hundred concurrent requests with one key from twenty connections cause one execution, and all get its response.
#[tokio::test]
async fn a_storm_of_hey_on_one_key_executes_once() -> anyhow::Result<()> {
    let tapped = TappedGateway::set().await?;
    let stage = &tapped.stage;
    let pause = stage.upstream.pause_after("storm.hey");
    let mut hey = program("hey");
    hey.args(["-n", "200", "-c", "20", "-m", "POST", "-T", "application/json", "-d", r#"{"amount":1}"#]);
    hey.args(["-t", "30", "-H", "idempotency-key: storm.hey"])
        .arg(format!("http://{}/v1/orders", stage.gate.address()));
    let storm = spawn_beside(foreign::run(hey));
    // All of them arrive while the first one is running.
    pause.until_reached().await?;
    pause.resume();
    let output = String::from_utf8(joined(storm).await??.stdout)?;
    ensure!(output.contains("[201]\t200 responses"), "{output}");
    ensure!(stage.upstream.arrivals("storm.hey") == 1, "{output}");
    tapped.check_effects(&[])?;
    tapped.over().await
}

/// The same for two seconds without a pause: all requests, before and after the execution has completed, get the same
/// bytes.
#[tokio::test]
async fn two_seconds_of_wrk_on_one_key_execute_once() -> anyhow::Result<()> {
    let tapped = TappedGateway::set().await?;
    let stage = &tapped.stage;
    let mut wrk = program("wrk");
    wrk.args(["--threads", "2", "--connections", "20", "--duration", "2s", "--timeout", "10s", "--script"]);
    wrk.arg(foreign::file("storm.lua")).arg(format!("http://{}/v1/orders", stage.gate.address()));
    wrk.args(["--", "storm.wrk"]);
    let ran = foreign::run(wrk).await?;
    let output = String::from_utf8(ran.stdout)?;
    let summary = output.lines().find_map(|line| line.strip_prefix("storm ")).with_context(|| output.clone())?;
    let summary: serde_json::Value = serde_json::from_str(summary)?;
    ensure!(summary["requests"].as_u64().is_some_and(|requests| requests > 100), "{output}");
    for failed in ["status", "connect", "read", "write", "timeout", "differing"] {
        ensure!(summary[failed] == 0, "{failed}: {output}");
    }
    let effects = stage.upstream.effects("storm.wrk");
    let effect = effects.first().context("no effect")?;
    ensure!(summary["body"].as_str() == Some(effect.answer.as_str()), "{output} of {effect:?}");
    ensure!(stage.upstream.arrivals("storm.wrk") == 1, "{output}");
    tapped.check_effects(&[])?;
    tapped.over().await
}
