//! Requests that have not reached their service whole: it is unhealthy, a proxy cannot connect to it, or the caller hangs up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::harness::{TestFolder, until};
use crate::http::DEADLINE;
use crate::key_calls::{TENANT, look_up};
use crate::metrics::Scraped;
use crate::personal_data::{ctl, server};
use crate::policies;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_key_is_used_while_every_address_is_unhealthy() -> anyhow::Result<()> {
    let (place, is_well) = (TestFolder::new()?, Arc::new(AtomicBool::new(true)));
    let has_database = Arc::clone(&is_well);
    let service = Upstream::start(move |_, _| {
        Behaviour::Answer(answer(if has_database.load(Ordering::SeqCst) { "201 Created" } else { "500 Down" }, &[], ""))
    })
    .await?;
    let settings = "health_every = '50ms'\n".to_owned() + &file(service.address, "health_path = '/healthz'");
    let observed = format!(
        "[[route]]\npath = '/observed'\nstage = 'observe'\nhealth_path = '/healthz'\nupstream = ['http://{}']",
        service.address
    );
    let gateway = Gateway::configured(&place, &(settings + &observed), &[]).await?;
    ensure!(gateway.charge("before", "{}").await?.status == 201);
    is_well.store(false, Ordering::SeqCst);
    gateway.until_logged("fails its health check", 2).await?;

    let refused = gateway.charge("during", "{}").await?;
    ensure!(refused.status == 503 && refused.header("retry-after") == Some("1"), "{refused:?}");
    ensure!(code(&refused) == "upstream-unreachable" && refused.json()?["status"] == 503, "{refused:?}");
    ensure!(gateway.charge("before", "{}").await?.status == 201, "replays go on");
    ensure!(gateway.send("GET /a", &[], "").await?.status == 500, "a read has no key to lose");
    ensure!(gateway.send("POST /observed", &["idempotency-key: o"], "{}").await?.status == 500);

    is_well.store(true, Ordering::SeqCst);
    gateway.until_logged("passes its health check", 2).await?;
    ensure!(gateway.charge("during", "{}").await?.status == 201);
    let sent =
        Vec::from_iter(service.arrived().into_iter().filter(|one| one.header("idempotency-key") == Some("during")));
    ensure!(matches!(&sent[..], [only] if only.header("holdfast-possible-duplicate").is_none()), "{sent:?}");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_status_that_a_service_passes_on_releases_no_key() -> anyhow::Result<()> {
    let passed_on = answer("503 Down", &["proxy-status: envoy; error=connection_refused"], "");
    let service = Upstream::start(move |_, _| Behaviour::Answer(passed_on.clone())).await?;
    let place = TestFolder::new()?;
    let gateway = Gateway::configured(&place, &file(service.address, ""), &[]).await?;
    ensure!(gateway.charge("k", "{}").await?.status == 503);
    ensure!(gateway.charge("k", "{}").await?.status == 409 && service.effects() == 1);
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_upload_pages_nobody_and_is_refused_until_it_expires() -> anyhow::Result<()> {
    let (place, service) = (TestFolder::new()?, TcpListener::bind("127.0.0.1:0").await?);
    let node = server(&place, "")?.run().await?;
    let policy = "[policy.files]\nendpoints = ['charges']\nseverity = 'critical'\nlease = '1s'\n";
    policies::apply(node.address(), 0, policy).await?;
    let path = place.root().join("gateway.toml");
    let route = file(service.local_addr()?, "grace = '1s'");
    std::fs::write(&path, format!("nodes = ['{}']\ntenant = '{TENANT}'\n{route}", node.address()))?;
    let gateway = Gateway::start(&place, &["--config", &path.to_string_lossy()]).await?;

    for (key, cause) in [("hung-up", "upload"), ("crashed", "disconnect")] {
        let head = format!(
            "POST /files HTTP/1.1\r\nhost: shop.example\r\nidempotency-key: {key}\r\ncontent-length: 1000000\r\n\r\n"
        );
        let mut caller = TcpStream::connect(gateway.address).await?;
        let (sent, mut received) = ([head.as_bytes(), &vec![b'x'; 600_000]].concat(), vec![0; 600_000]);
        let receiving = async {
            let mut handler = service.accept().await?.0;
            handler.read_exact(&mut received).await.map(|_| handler)
        };
        let ((), handler) =
            tokio::time::timeout(DEADLINE, async { tokio::try_join!(caller.write_all(&sent), receiving) }).await??;
        let (gone, _stays) = if cause == "upload" { (caller, handler) } else { (handler, caller) };
        drop(gone);
        let is_held = |record: &api::Record| record.state() == api::KeyState::OutcomeUnknown;
        let record =
            until("it is held", DEADLINE, async || Ok(look_up(node.address(), key).await.ok().filter(is_held))).await?;
        let lapsed_at = record.history.last().context("no history")?.at_unix_ms;
        let is_upload = cause == "upload";
        let expiry = if is_upload { lapsed_at + record.retention_ms } else { 0 };
        ensure!(record.cause == cause && record.expires_at_unix_ms == expiry, "{record:?}");
        let retry = gateway.send("POST /files", &[&format!("idempotency-key: {key}")], &"x".repeat(1_000_000)).await?;
        ensure!(code(&retry) == "outcome-unknown", "{retry:?}");
        let status = ctl(&node, "status --fail-if-urgent", i32::from(!is_upload))?;
        ensure!(status.contains("1 broken upload"), "{status}");
        ensure!(Scraped::of(node.address()).await?.sum("holdfast_keys_held") == f64::from(u8::from(!is_upload)));
    }
    gateway.stop().await?;
    node.stop().await
}
