//! CORS: a script of another origin can read responses of the gateway if the service permits it to read its own. Also
//! tests cookies that browsers split in HTTP/2.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::process::Gateway;
use super::upstream::{Behaviour, ReceivedRequest, Upstream, answer};
use super::{code, file};
use crate::foreign;
use crate::harness::{self, TestFolder};
use crate::http::HttpResponse;

const SHOP: &str = "https://shop.example";
const PARTNER: &str = "https://partner.example";
const STRANGER: &str = "https://stranger.example";

/// Starts a service that permits some origins to read its responses.
async fn service(allowed: &'static [&'static str]) -> anyhow::Result<Upstream> {
    Upstream::start(move |_, arrived| {
        let origin = arrived.header("origin").filter(|origin| allowed.contains(origin) || allowed.contains(&"*"));
        let allow = origin.map(|origin| format!("access-control-allow-origin: {origin}"));
        let mut lines: Vec<&str> = vec!["vary: Origin"];
        if let Some(allow) = &allow {
            lines.extend([allow.as_str(), "access-control-allow-credentials: true"]);
        }
        if is_preflight(arrived) {
            lines.extend([
                "access-control-allow-methods: POST",
                "access-control-allow-headers: content-type, idempotency-key",
                // A request on a pooled connection to a service that is stopping would have an unknown outcome.
                "connection: close",
            ]);
            return Behaviour::Answer(answer("200 OK", &lines, ""));
        }
        Behaviour::Answer(answer("201 Created", &lines, "charged"))
    })
    .await
}

fn is_preflight(arrived: &ReceivedRequest) -> bool {
    arrived.head.starts_with("OPTIONS ")
}

/// Returns the number of preflight requests that the service received.
fn preflights(service: &Upstream) -> usize {
    service.arrived().iter().filter(|arrived| is_preflight(arrived)).count()
}

/// Sends a charge from a script of this origin; an empty origin stands for a client that is not a browser.
async fn charge(gateway: &Gateway, origin: &str, key: &str, body: &str) -> anyhow::Result<HttpResponse> {
    let (from, key) = (format!("origin: {origin}"), format!("idempotency-key: {key}"));
    let mut lines = vec![key.as_str(), "content-type: application/json"];
    if !origin.is_empty() {
        lines.push(&from);
    }
    gateway.send("POST /v1/charges", &lines, body).await
}

/// Returns true if a browser would let a script of this origin read the response, with or without cookies.
fn can_read(answer: &HttpResponse, origin: &str) -> bool {
    let names = |name: &str| answer.headers.iter().filter(|(known, _)| known == name).count();
    let varies = answer.headers.iter().any(|(name, value)| name == "vary" && value.eq_ignore_ascii_case("origin"));
    names("access-control-allow-origin") == 1
        && answer.header("access-control-allow-origin") == Some(origin)
        && answer.header("access-control-allow-credentials") == Some("true")
        && varies
}

/// Returns true if no script of another origin can read the response.
fn is_closed(answer: &HttpResponse) -> bool {
    answer.header("access-control-allow-origin").is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_may_read_the_service_reads_replays_and_refusals() -> anyhow::Result<()> {
    let (place, service) = (TestFolder::new()?, service(&[SHOP, PARTNER]).await?);
    let gateway = Gateway::configured(&place, &file(service.address, "stage = \"required\""), &[]).await?;
    let first = charge(&gateway, SHOP, "k", "{}").await?;
    ensure!(first.status == 201 && can_read(&first, SHOP), "{first:?}");
    let replay = charge(&gateway, SHOP, "k", "{}").await?;
    ensure!(replay.header("idempotent-replayed") == Some("true") && can_read(&replay, SHOP), "{replay:?}");
    ensure!(preflights(&service) == 0, "the stored response has the permission");
    let reused = charge(&gateway, SHOP, "k", "{\"a\":1}").await?;
    ensure!(code(&reused) == "key-reused" && can_read(&reused, SHOP), "{reused:?}");
    ensure!(reused.header("access-control-expose-headers").is_some_and(|names| names.contains("stripe-should-retry")));
    let origin = format!("origin: {SHOP}");
    let keyless = gateway.send("POST /v1/charges", &[&origin], "{}").await?;
    ensure!(code(&keyless) == "key-missing" && can_read(&keyless, SHOP), "{keyless:?}");
    ensure!(preflights(&service) == 1, "once for all refusals: {:?}", service.arrived());
    // The stored response contains the permission for another origin.
    let partner = charge(&gateway, PARTNER, "k", "{}").await?;
    ensure!(partner.header("idempotent-replayed") == Some("true") && can_read(&partner, PARTNER), "{partner:?}");
    for body in ["{}", "{\"a\":1}"] {
        let stranger = charge(&gateway, STRANGER, "k", body).await?;
        ensure!(is_closed(&stranger), "the service does not allow it: {stranger:?}");
    }
    let before = preflights(&service);
    let server = charge(&gateway, "", "k", "{\"a\":1}").await?;
    ensure!(code(&server) == "key-reused" && is_closed(&server) && preflights(&service) == before, "{server:?}");
    gateway.stop().await
}

/// A second gateway has no cached permissions, so it asks the service. The first response has no CORS headers, because
/// no browser requested it, so the gateway asks for its replay too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_side_by_side_answer_scripts_alike() -> anyhow::Result<()> {
    let (place, service) = (TestFolder::new()?, service(&[SHOP]).await?);
    let node = place.start().run().await?;
    let (url, nodes) = (format!("http://{}", service.address), node.address().to_string());
    let flags = ["--upstream", url.as_str(), "--nodes", nodes.as_str()];
    let (one, other) = (Gateway::start(&place, &flags).await?, Gateway::start(&place, &flags).await?);
    ensure!(charge(&one, "", "k", "{}").await?.status == 201);
    for gateway in [&one, &other] {
        let replay = charge(gateway, SHOP, "k", "{}").await?;
        ensure!(replay.header("idempotent-replayed") == Some("true") && can_read(&replay, SHOP), "{replay:?}");
        let reused = charge(gateway, SHOP, "k", "{\"a\":1}").await?;
        ensure!(code(&reused) == "key-reused" && can_read(&reused, SHOP), "{reused:?}");
    }
    ensure!(preflights(&service) == 2, "each gateway requests it once: {:?}", service.arrived());
    one.stop().await?;
    other.stop().await?;
    node.stop().await
}

/// The browser's own preflight request passed through the gateway before, and its result is used while the service is
/// unavailable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_can_read_that_the_service_is_unavailable() -> anyhow::Result<()> {
    let (place, service) = (TestFolder::new()?, service(&[SHOP]).await?);
    let gateway = Gateway::embedded(&place, service.address, &[]).await?;
    let origin = format!("origin: {SHOP}");
    let asks =
        [origin.as_str(), "access-control-request-method: POST", "access-control-request-headers: idempotency-key"];
    let preflight = gateway.send("OPTIONS /v1/charges", &asks, "").await?;
    ensure!(preflight.status == 200 && can_read(&preflight, SHOP), "{preflight:?}");
    service.stop().await;
    let away = charge(&gateway, SHOP, "k", "{}").await?;
    ensure!(code(&away) == "upstream-unreachable" && can_read(&away, SHOP), "{away:?}");
    let unknown = charge(&gateway, STRANGER, "k", "{}").await?;
    ensure!(code(&unknown) == "upstream-unreachable" && is_closed(&unknown), "{unknown:?}");
    gateway.stop().await
}

/// A page that shows the status and the body of each response, or the error if the browser gives it none.
const PAGE: &str = r#"<!doctype html><body><script>
for (const [key, body] of [["k", "{}"], ["k", "{}"], ["k", "{\"a\":1}"]]) {
  const request = new XMLHttpRequest(), line = document.createElement("p");
  request.open("POST", "http://GATEWAY/v1/charges", false);
  request.withCredentials = true;
  request.setRequestHeader("content-type", "application/json");
  request.setRequestHeader("idempotency-key", key);
  try {
    request.send(body);
    line.textContent = `${request.status} ${request.responseText}`;
  } catch (error) {
    line.textContent = `no response: ${error.name}`;
  }
  document.body.append(line);
}
</script>"#;

/// Runs Chromium, if it is installed. The tests above check the same with plain HTTP.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_in_a_browser_reads_a_replay_and_a_refusal() -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let Some(browser) = std::env::split_paths(&path).map(|place| place.join("chromium")).find(|file| file.exists())
    else {
        ensure!(std::env::var("CI").is_err(), "CI must be able to run this: install chromium");
        harness::report("SKIPPED, and counted as passed on a developer's machine: no chromium on PATH");
        return Ok(());
    };
    let (place, service) = (TestFolder::new()?, service(&["*"]).await?);
    let gateway = Gateway::embedded(&place, service.address, &[]).await?;
    let page = PAGE.replace("GATEWAY", &gateway.address.to_string());
    let site =
        Upstream::start(move |_, _| Behaviour::Answer(answer("200 OK", &["content-type: text/html"], &page))).await?;
    let mut command = foreign::program(browser);
    command.args([
        "--headless",
        "--disable-gpu",
        "--no-first-run",
        "--disable-background-networking",
        "--disable-sync",
    ]);
    command.args(["--disable-component-update", "--disable-quic", "--dump-dom"]);
    if rustix::process::geteuid().is_root() {
        // Chromium does not start as root otherwise.
        command.arg("--no-sandbox");
    }
    let profile = place.root().join("browser");
    command.arg(format!("--user-data-dir={}", profile.display())).arg(format!("http://{}/", site.address));
    let output = foreign::run(command).await?;
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    let lines: Vec<&str> = shown.split("<p>").skip(1).filter_map(|line| Some(line.split_once("</p>")?.0)).collect();
    let [first, replay, reused] = lines.as_slice() else { anyhow::bail!("{shown}\n{output:?}") };
    ensure!((*first, *replay) == ("201 charged", "201 charged"), "{shown}");
    ensure!(reused.starts_with("409 ") && reused.contains("key-reused"), "{shown}");
    let charges = service.arrived().into_iter().filter(|arrived| arrived.head.starts_with("POST ")).count();
    ensure!(charges == 1, "{charges} charges");
    gateway.stop().await
}

/// RFC 9113 section 8.2.3: an HTTP/1.1 server reads only one `Cookie` line.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cookies_that_http_2_splits_are_one_line_for_an_upstream_of_http_1() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    let stream = TokioIo::new(TcpStream::connect(gateway.address).await?);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
    let mut driving = JoinSet::new();
    driving.spawn(async move {
        let _ended = connection.await;
    });
    let request = ::http::Request::post("http://shop.example/v1/charges").header("idempotency-key", "k");
    let request = request.header("cookie", "session=1").header("cookie", "theme=dark; lang=en");
    let response = sender.send_request(request.body(Full::new(Bytes::from_static(b"{}")))?).await?;
    ensure!(response.status() == 201 && response.into_body().collect().await?.to_bytes() == "effect 1");
    let arrived = upstream.arrived();
    let arrived = arrived.first().context("nothing arrived")?;
    ensure!(arrived.header("cookie") == Some("session=1; theme=dark; lang=en"), "{}", arrived.head);
    Ok(())
}
