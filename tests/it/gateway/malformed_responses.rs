//! Responses of HTTP/1.1 services that violate HTTP or reach its limits. The status line shows the outcome, which is
//! recorded; the rest is repaired or removed.

use anyhow::ensure;

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::harness::TestFolder;
use crate::http;

/// Checks that the metrics contain each of these lines.
async fn counted(gateway: &Gateway, lines: &[&str]) -> anyhow::Result<()> {
    let page = String::from_utf8_lossy(&http::get(gateway.admin, "/metrics").await?.body).into_owned();
    for line in lines {
        ensure!(page.contains(&format!("{line}\n")), "{line}\n{page}");
    }
    Ok(())
}

/// Charges twice under one key, like a client that retries: the charge is executed once, and both responses are equal.
async fn charged_once(gateway: &Gateway, upstream: &Upstream, key: &str) -> anyhow::Result<http::HttpResponse> {
    let before = upstream.effects();
    let first = gateway.charge(key, "{}").await?;
    ensure!(first.status == 201 && first.header("idempotency-status") == Some("executed"), "{key}: {first:?}");
    let again = gateway.charge(key, "{}").await?;
    ensure!(again.status == 201 && again.header("idempotent-replayed") == Some("true"), "{key}: {again:?}");
    ensure!(first.body == again.body && upstream.effects() == before + 1, "{key}: {first:?} {again:?}");
    Ok(first)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_with_malformed_headers_is_recorded() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let lines = [
        "content-type: multipart/related;\r\n\tboundary=\"a\"",
        "x-spaced : 1",
        "x-control: a\u{1}b",
        "a line without a colon",
        "x-late: 1\r\nx-late : 2",
    ];
    // The request's key selects the line.
    let upstream = Upstream::start(move |_, arrived| {
        let line = arrived.header("idempotency-key").and_then(|key| lines.get(key.parse::<usize>().ok()?));
        Behaviour::Answer(answer(
            "201 Created",
            &["x-before: 1", line.copied().unwrap_or_default(), "x-after: 1"],
            "charged",
        ))
    })
    .await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, ""), &[]).await?;
    for (key, expected) in [
        ("0", ("content-type", Some("multipart/related; boundary=\"a\""))),
        ("1", ("x-spaced", Some("1"))),
        ("2", ("x-control", None)),
        ("3", ("a line without a colon", None)),
        ("4", ("x-late", Some("1"))),
    ] {
        let first = charged_once(&gateway, &upstream, key).await?;
        let (name, value) = expected;
        ensure!(first.header(name) == value, "{first:?}");
        ensure!(first.header("x-before") == Some("1") && first.header("x-after") == Some("1"), "{first:?}");
        ensure!(first.body == b"charged", "{first:?}");
    }
    let of = |defect: &str, count: u32| {
        format!("holdfast_gateway_response_defects_total{{route=\"charges\",defect=\"{defect}\"}} {count}")
    };
    let expected = [of("folded", 1), of("spaced-name", 2), of("invalid-line", 2)];
    counted(&gateway, &expected.each_ref().map(String::as_str)).await?;
    let output = gateway.until_logged("a response violates HTTP", 1).await?;
    ensure!(output.matches("a response violates HTTP").count() == 1, "one warning a route: {output}");
    gateway.stop().await
}

/// Responses that the HTTP library rejects, because of their head or the length of their body. The status and the other
/// headers are forwarded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_that_cannot_be_read_is_recorded_by_its_status() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|number, _| {
        let rest = match number {
            1 => "content-ty".to_owned(),
            2 => "content-length: 1\r\ncontent-length: 2\r\n\r\nab".to_owned(),
            3 => format!("x-large: {}\r\n\r\n", "x".repeat(300_000)),
            _ => format!("{}content-length: 0\r\n\r\n", "x-many: 1\r\n".repeat(1_100)),
        };
        Behaviour::AnswerAndClose(format!("HTTP/1.1 201 Created\r\nlocation: /charges/{number}\r\n{rest}").into_bytes())
    })
    .await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, "headers = ['location']"), &[]).await?;
    for key in ["1", "2", "3", "4"] {
        let first = charged_once(&gateway, &upstream, key).await?;
        ensure!(first.header("location") == Some(&format!("/charges/{key}")) && first.body.is_empty(), "{first:?}");
    }
    let line = "holdfast_gateway_response_defects_total{route=\"charges\",defect=\"unreadable\"} 4";
    counted(&gateway, &[line]).await?;
    gateway.stop().await
}

/// The service may have broken off before its effect or after it, whatever its status says.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_whose_body_breaks_off_holds_its_key() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let cut = b"HTTP/1.1 201 Created\r\ncontent-length: 100\r\n\r\nonly this";
    let upstream = Upstream::start(|_, _| Behaviour::AnswerAndClose(cut.to_vec())).await?;
    let lines = "lease = \"2s\"\ngrace = \"100ms\"\nwait = \"10s\"";
    let gateway = Gateway::configured(&place, &file(upstream.address, lines), &[]).await?;
    ensure!(gateway.charge("k", "{}").await.is_err(), "a part of the body is missing");
    let again = gateway.charge("k", "{}").await?;
    ensure!(again.status == 409 && code(&again) == "outcome-unknown" && upstream.effects() == 1, "{again:?}");
    gateway.stop().await
}

/// The chunks determine the end of the body. With both lengths, a client would treat a part of it as the next response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_content_length_beside_chunks_is_removed() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let both = "HTTP/1.1 201 Created\r\ncontent-length: 3\r\ntransfer-encoding: chunked\r\n\r\n5\r\nabcde\r\n0\r\n\r\n";
    let upstream = Upstream::start(|_, _| Behaviour::Answer(both.as_bytes().to_vec())).await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, ""), &[]).await?;
    let first = charged_once(&gateway, &upstream, "k").await?;
    ensure!(first.body == b"abcde", "{first:?}");
    let passed = gateway.send("GET /", &[], "").await?;
    ensure!(passed.body == b"abcde" && passed.header("content-length") != Some("3"), "{passed:?}");
    counted(&gateway, &["holdfast_gateway_response_defects_total{route=\"charges\",defect=\"two-lengths\"} 2"]).await?;
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_with_hundreds_of_headers_passes() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, _| {
        let lines: Vec<String> = (0..900).map(|number| format!("x-{number}: {}", "v".repeat(200))).collect();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        Behaviour::Answer(answer("201 Created", &lines, "charged"))
    })
    .await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, ""), &[]).await?;
    let first = gateway.charge("k", "{}").await?;
    let again = gateway.charge("k", "{}").await?;
    ensure!(code(&again) == "replay-unavailable" && upstream.effects() == 1, "no envelope has so many: {again:?}");
    ensure!(first.header("x-899").is_some_and(|value| value.len() == 200), "{} headers", first.headers.len());
    gateway.stop().await
}
