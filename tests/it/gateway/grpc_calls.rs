//! Calls of gRPC-Web, which has the deadlines and the messages of gRPC, over HTTP/1.1.

use anyhow::ensure;
use rustix::process::Signal;

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::harness::{TestFolder, until};
use crate::http::DEADLINE;

const WEB: &str = "content-type: application/grpc-web+proto";

async fn call(gateway: &Gateway, lines: &[&str], message: &str) -> anyhow::Result<crate::http::HttpResponse> {
    gateway.send("POST /shop.Charges/Charge", &[&[WEB], lines].concat(), &format!("\0\0\0\0\u{2}{message}")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deadline_is_raised_only_for_a_granted_call_on_a_route_that_says_so() -> anyhow::Result<()> {
    for (choice, granted, warnings) in
        [("extend_deadline = true", "10S", 0), ("extend_deadline = false", "2S", 0), ("", "2S", 1)]
    {
        let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
        let lines = format!("upstream_timeout = '10s'\n{choice}");
        let mut gateway = Gateway::configured(&place, &file(upstream.address, &lines), &[]).await?;
        for line in ["idempotency-key: a", "idempotency-key: b", "accept: */*"] {
            call(&gateway, &["grpc-timeout: 2S", line], "ab").await?;
        }
        let arrived = upstream.arrived();
        let deadlines: Vec<_> = arrived.iter().map(|request| request.header("grpc-timeout")).collect();
        ensure!(deadlines == [granted, granted, "2S"].map(Some), "{choice}: {deadlines:?}");
        // The log is complete only after the exit.
        gateway.signal(Signal::TERM)?;
        gateway.ended().await?;
        ensure!(gateway.output().matches("set extend_deadline").count() == warnings, "{}", gateway.output());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_is_judged_and_replayed_by_its_status() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let fails_once = std::sync::atomic::AtomicBool::new(true);
    let upstream = Upstream::start(move |_, _| {
        let status = if fails_once.swap(false, std::sync::atomic::Ordering::SeqCst) { 14 } else { 5 };
        Behaviour::Answer(answer("200 OK", &[WEB, &format!("grpc-status: {status}"), "grpc-message: no card"], ""))
    });
    let upstream = upstream.await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, "repeatable = true"), &[]).await?;
    let unavailable = call(&gateway, &["idempotency-key: k"], "ab").await?;
    ensure!(unavailable.header("idempotency-status") != Some("executed"), "{unavailable:?}");
    let replay = until("a replay", DEADLINE, async || {
        let answer = call(&gateway, &["idempotency-key: k"], "ab").await?;
        Ok(answer.header("idempotent-replayed").is_some().then_some(answer))
    });
    let replay = replay.await?;
    ensure!(
        (replay.header("grpc-status"), replay.header("grpc-message")) == (Some("5"), Some("no card")),
        "{replay:?}"
    );
    ensure!(upstream.effects() == 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_with_other_bytes_gets_no_advice_to_take_a_new_key() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::configured(&place, &file(upstream.address, ""), &[]).await?;
    call(&gateway, &["idempotency-key: k"], "ab").await?;
    let refused = call(&gateway, &["idempotency-key: k"], "ba").await?;
    let detail = String::from_utf8_lossy(&refused.body);
    ensure!(
        code(&refused) == "key-reused" && detail.contains("map fields") && !detail.contains("use a new key"),
        "{detail}"
    );
    Ok(())
}
