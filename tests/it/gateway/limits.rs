//! Limits: memory for bodies, WebSockets, the duration of a shutdown, and the limits of the store.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::proto::v1;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::clock;
use crate::harness::{TestFolder, until};
use crate::http::{self, DEADLINE};
use crate::policies;

const SWITCH: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\n";
const UPGRADE_REQUEST: &str = "GET /chat HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: websocket\r\n";

/// Waits until the metrics contain this line.
async fn counted(gateway: &Gateway, line: &str) -> anyhow::Result<()> {
    let line = format!("{line}\n");
    until(&line, DEADLINE, async || {
        let page = http::get(gateway.admin, "/metrics").await?;
        Ok(String::from_utf8_lossy(&page.body).contains(&line).then_some(()))
    })
    .await
}

/// Opens a connection, and sends this on it.
async fn open(gateway: &Gateway, bytes: &[u8]) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(gateway.address).await?;
    stream.write_all(bytes).await?;
    Ok(stream)
}

/// Reads the head of a response.
async fn head(stream: &mut TcpStream) -> anyhow::Result<String> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        let read = tokio::time::timeout(DEADLINE, stream.read_buf(&mut head)).await??;
        ensure!(read > 0, "it ended after {:?}", String::from_utf8_lossy(&head));
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Slow requests hold the bytes received so far. When other requests need the memory, the oldest slow one is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_clients_do_not_block_others() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let text = format!("max_held_bytes = 1048576\n{}", file(upstream.address, ""));
    let gateway = Gateway::configured(&place, &text, &[]).await?;
    let mut slow = Vec::new();
    for key in 0..4 {
        let head = format!("POST / HTTP/1.1\r\nhost: a\r\nidempotency-key: {key}\r\ncontent-length: 250001\r\n\r\n");
        slow.push(open(&gateway, &[head.as_bytes(), &vec![b'x'; 250_000]].concat()).await?);
    }
    counted(&gateway, "holdfast_gateway_held_bytes 1000000").await?;
    let large = "x".repeat(100_000);
    let small = gateway.charge("small", "{}").await?;
    ensure!(small.status == 201, "what has room is served: {small:?}");
    until("they have had their time", DEADLINE, async || {
        let answer = gateway.charge("large", &large).await?;
        let refused = code(&answer) == "gateway-overloaded" && answer.header("retry-after") == Some("1");
        ensure!(answer.status == 201 || refused, "{answer:?}");
        Ok((answer.status == 201).then_some(()))
    })
    .await?;
    ensure!(upstream.effects() == 2);
    let readable = slow.iter().map(|stream| Box::pin(stream.readable()));
    let (_, gave_way, _) = tokio::time::timeout(DEADLINE, futures_util::future::select_all(readable)).await?;
    ensure!(head(&mut slow.swap_remove(gave_way)).await?.starts_with("HTTP/1.1 503 "));

    // The memory is freed when a client disconnects, and when it is answered.
    drop(slow.pop());
    counted(&gateway, "holdfast_gateway_held_bytes 500000").await?;
    for stream in &mut slow {
        stream.write_all(b"x").await?;
        ensure!(head(stream).await?.starts_with("HTTP/1.1 201 "));
    }
    counted(&gateway, "holdfast_gateway_held_bytes 0").await?;
    gateway.stop().await
}

/// The upstream's time excludes the time spent waiting for the client's upload.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_upload_is_not_the_upstream_s_time() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::configured(&place, &file(upstream.address, "upstream_timeout = \"400ms\""), &[]).await?;
    let mut stream = open(&gateway, b"PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\n").await?;
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        stream.write_all(b"x").await?;
    }
    let head = head(&mut stream).await?;
    ensure!(head.starts_with("HTTP/1.1 201 ") && upstream.effects() == 1, "{head}");
    gateway.stop().await
}

/// An execution whose caller has gone does not prevent the gateway from stopping.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_waits_up_to_its_limit_and_logs_open_executions() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::start(|_, _| Behaviour::Hang).await?);
    let text = format!("drain = \"100ms\"\nsettle = \"300ms\"\n{}", file(upstream.address, ""));
    let mut gateway = Gateway::configured(&place, &text, &[]).await?;
    let request = b"POST / HTTP/1.1\r\nhost: a\r\nidempotency-key: k\r\ncontent-length: 0\r\n\r\n";
    let caller = open(&gateway, request).await?;
    until("it arrived", DEADLINE, async || Ok((upstream.effects() == 1).then_some(()))).await?;
    drop(caller);
    let signalled = clock::now();
    gateway.signal(Signal::TERM)?;
    let status = gateway.ended().await?;
    let (output, took) = (gateway.output(), clock::now().saturating_sub(signalled));
    ensure!(status.success() && took >= Duration::from_millis(300), "{status} after {took:?}: {output}");
    let open = output.lines().find(|line| line.contains("stopping with unfinished executions")).unwrap_or_default();
    ensure!(open.contains("open=1"), "{output}");
    Ok(())
}

/// The upstream continues its work after the gateway has stopped. A retry is not executed concurrently, although the
/// route is repeatable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_execution_that_a_stop_left_is_not_repeated_concurrently() -> anyhow::Result<()> {
    const LEASE: Duration = Duration::from_secs(1);
    let (place, upstream) = (TestFolder::new()?, Upstream::start(|_, _| Behaviour::Hang).await?);
    let route = format!("lease = \"{}ms\"\nrepeatable = true", LEASE.as_millis());
    let text = format!("drain = \"50ms\"\nsettle = \"50ms\"\n{}", file(upstream.address, &route));
    let data = place.root().join("data").to_string_lossy().into_owned();
    let gateway = Gateway::configured(&place, &text, &["--data-dir", &data, "--severity", "high"]).await?;
    let request = b"POST /v1/charges HTTP/1.1\r\nhost: shop.example\r\nidempotency-key: k\r\ncontent-length: 0\r\n\r\n";
    let caller = open(&gateway, request).await?;
    until("it arrived", DEADLINE, async || Ok((upstream.effects() == 1).then_some(()))).await?;
    gateway.stop().await?;
    drop(caller);
    let gateway = Gateway::configured(&place, &text, &["--data-dir", &data, "--severity", "high"]).await?;
    // Leases start again after a restart. This exceeds the lease that the key was granted under.
    tokio::time::sleep(LEASE * 3).await;
    let retry = gateway.send("POST /v1/charges", &["idempotency-key: k", "content-length: 0"], "").await?;
    ensure!(code(&retry) == "in-progress" && upstream.effects() == 1, "{retry:?}");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websockets_have_a_limit_of_their_own() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, arrived| match arrived.header("upgrade") {
        Some(_) => Behaviour::Echo(SWITCH.as_bytes().to_vec()),
        None => Behaviour::Answer(answer("200 OK", &[], "")),
    })
    .await?;
    let text = format!("max_tunnels = 1\n{}", file(upstream.address, "max_in_flight = 1"));
    let gateway = Gateway::configured(&place, &text, &[]).await?;
    let ask = format!("{UPGRADE_REQUEST}\r\n");
    let mut first = open(&gateway, ask.as_bytes()).await?;
    ensure!(head(&mut first).await?.starts_with("HTTP/1.1 101 "));
    counted(&gateway, "holdfast_gateway_tunnels 1").await?;
    let served = gateway.charge("k", "{}").await?;
    ensure!(served.status == 200, "it has a place at the upstream: {served:?}");
    let mut second = open(&gateway, ask.as_bytes()).await?;
    let refused = head(&mut second).await?;
    ensure!(refused.starts_with("HTTP/1.1 503 ") && refused.contains("retry-after: 1\r\n"), "{refused}");
    drop(first);
    counted(&gateway, "holdfast_gateway_tunnels 0").await?;
    let mut third = open(&gateway, ask.as_bytes()).await?;
    ensure!(head(&mut third).await?.starts_with("HTTP/1.1 101 "));
    gateway.stop().await
}

/// A WebSocket handshake that the layer would protect is not forwarded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_is_no_way_around_protection() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, _| Behaviour::Echo(SWITCH.as_bytes().to_vec())).await?;
    let lines = format!(
        "stage = \"required\"\n[[route]]\npath = \"/free\"\nstage = \"off\"\nupstream = [\"http://{}\"]",
        upstream.address
    );
    let text = format!("protect = [\"GET\", \"POST\"]\n{}", file(upstream.address, &lines));
    let gateway = Gateway::configured(&place, &text, &[]).await?;
    for (lines, expected) in [("", "key-missing"), ("idempotency-key: k\r\n", "request-refused")] {
        let ask = format!("{UPGRADE_REQUEST}connection: close\r\n{lines}\r\n");
        let answer = http::send_raw(gateway.address, ask.as_bytes(), DEADLINE).await?;
        ensure!(answer.status == 400 && code(&answer) == expected, "{answer:?}");
    }
    ensure!(upstream.effects() == 0, "{:?}", upstream.arrived());
    let free = format!("{}\r\n", UPGRADE_REQUEST.replace("/chat", "/free"));
    ensure!(head(&mut open(&gateway, free.as_bytes()).await?).await?.starts_with("HTTP/1.1 101 "));
    gateway.stop().await
}

/// A reload does not free places of requests in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_in_flight_counts_after_a_reload() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|number, _| match number {
        1 => Behaviour::Hang,
        _ => Behaviour::Answer(answer("200 OK", &[], "")),
    })
    .await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, "max_in_flight = 1"), &[]).await?;
    let first = open(&gateway, b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await?;
    until("the first arrived", DEADLINE, async || Ok((upstream.effects() == 1).then_some(()))).await?;
    let changed = file(upstream.address, "max_in_flight = 1\nwait = \"1s\"");
    std::fs::write(place.root().join("gateway.toml"), changed)?;
    gateway.signal(Signal::HUP)?;
    let is_logged = async || Ok(gateway.output().contains("applied the changed settings").then_some(()));
    until("it is followed", DEADLINE, is_logged).await?;
    counted(&gateway, "holdfast_gateway_upstream_in_flight{route=\"charges\"} 1").await?;
    let refused = gateway.send("GET /", &[], "").await?;
    ensure!(refused.status == 503 && code(&refused) == "gateway-overloaded", "{refused:?}");
    drop(first);
    counted(&gateway, "holdfast_gateway_upstream_in_flight{route=\"charges\"} 0").await?;
    ensure!(gateway.send("GET /", &[], "").await?.status == 200);
    gateway.stop().await
}

/// A refusal by a limit of the store has the standard headers, and replays are still returned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limits_of_a_store_are_sent_in_headers() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().run().await?;
    policies::create(node.address(), "few", v1::TenantLimits { max_keys: Some(2), ..Default::default() }).await?;
    policies::create(node.address(), "slow", v1::TenantLimits { keys_per_second: Some(1), ..Default::default() })
        .await?;
    for (tenant, code_of, limit, quota) in [
        ("few", "quota-exceeded", "\"tenant-keys\";r=0;t=60", "\"tenant-keys\";q=2"),
        ("slow", "rate-limited", "\"tenant-rate\";r=0;t=1", "\"tenant-rate\";q=1;w=1"),
    ] {
        let store = format!("nodes = [\"{}\"]\ntenant = \"{tenant}\"\n", node.address());
        let path = place.root().join("gateway.toml");
        std::fs::write(&path, format!("{store}{}", file(upstream.address, "")))?;
        let gateway = Gateway::start(&place, &["--config", &path.to_string_lossy()]).await?;
        let before = upstream.effects();
        let mut served = 0;
        let refused = loop {
            let answer = gateway.charge(&format!("{tenant}-{served}"), "{}").await?;
            if answer.status != 201 {
                break answer;
            }
            served += 1;
            ensure!(served < 1_000, "nothing is refused");
        };
        ensure!(refused.status == 429 && code(&refused) == code_of, "{refused:?}");
        let headers = (refused.header("ratelimit"), refused.header("ratelimit-policy"));
        ensure!(headers == (Some(limit), Some(quota)), "{refused:?}");
        ensure!(refused.header("retry-after").is_some_and(|seconds| limit.ends_with(&format!("t={seconds}"))));
        ensure!(upstream.effects() - before == served && served > 0, "what is refused is not run");
        let again = gateway.charge(&format!("{tenant}-0"), "{}").await?;
        ensure!(again.status == 201 && again.header("idempotent-replayed") == Some("true"), "{again:?}");
        gateway.stop().await?;
    }
    node.stop().await
}

/// Clients behind a gateway are distinguished by their `User-Agent`, and each has its own rate limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_client_has_a_rate_of_its_own() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().run().await?;
    let policy = "[policy.charges]\nendpoints = [\"charges\"]\nseverity = \"high\"\n\
                  limits = { keys_per_second = 1000, keys_per_second_per_client = 1 }\n";
    policies::apply(node.address(), 0, policy).await?;
    let path = place.root().join("gateway.toml");
    let store = format!("nodes = [\"{}\"]\ntenant = \"demo\"\n", node.address());
    std::fs::write(&path, format!("{store}{}", file(upstream.address, "")))?;
    let gateway = Gateway::start(&place, &["--config", &path.to_string_lossy()]).await?;
    let charge = async |client: &str, number: u32| {
        let lines = [format!("idempotency-key: {client}-{number}"), format!("user-agent: {client}/1.0 (test)")];
        gateway.send("POST /v1/charges", &lines.each_ref().map(String::as_str), "{}").await
    };
    let mut number = 0;
    let refused = loop {
        let answer = charge("eager", number).await?;
        if answer.status != 201 {
            break answer;
        }
        number += 1;
        ensure!(number < 1_000, "nothing is refused");
    };
    ensure!(refused.status == 429 && code(&refused) == "rate-limited", "{refused:?}");
    let other = charge("calm", 0).await?;
    ensure!(other.status == 201, "{other:?}");
    gateway.stop().await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_embedded_store_keeps_every_response_that_a_route_allows() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, _| Behaviour::Answer(answer("201 Created", &[], &"x".repeat(400_000)))).await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, "max_response_bytes = 1048576"), &[]).await?;
    gateway.charge("order-1", "{}").await?;
    let retry = gateway.charge("order-1", "{}").await?;
    ensure!(retry.status == 201 && retry.body.len() == 400_000 && upstream.arrived().len() == 1, "{}", retry.status);
    gateway.stop().await
}
