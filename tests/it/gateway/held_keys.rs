//! What a gateway with an embedded store tells of a request without an outcome.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use tokio::process::Command;

use super::process::Gateway;
use super::upstream::{Behaviour, ReceivedRequest, Upstream, answer};
use super::{code, file};
use crate::harness::{self, TestFolder};
use crate::{client, http, soak};

async fn record(store: SocketAddr, key: &str) -> anyhow::Result<api::Record> {
    let request = api::LookupRequest { tenant: "default".to_owned(), key: key.to_owned() };
    ReservationsClient::new(client::channel(store)?).lookup(request).await?.into_inner().record.context("no record")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_key_has_the_cause_the_path_and_the_id_that_the_service_got() -> anyhow::Result<()> {
    let behave = |_, request: &ReceivedRequest| match request.header("x-end") {
        Some("timeout") => Behaviour::Hang,
        Some("disconnect") => Behaviour::AnswerAndClose(Vec::new()),
        _ => Behaviour::Answer(answer("503 Down", &[], "")),
    };
    let (place, upstream, store) = (TestFolder::new()?, Upstream::start(behave).await?, harness::free_address()?);
    let settings = "tenant = 'default'\n".to_owned() + &file(upstream.address, "upstream_timeout = '1s'\ngrace = '1m'");
    let flags = ["--severity", "critical", "--store-listen", &store.to_string()];
    let gateway = Gateway::configured(&place, &settings, &flags).await?;
    for (key, cause, retry) in [
        ("timeout", "timeout", "in-progress"),
        ("disconnect", "disconnect", "outcome-unknown"),
        ("s", "status 503", "in-progress"),
    ] {
        let lines = [&format!("idempotency-key: {key}"), &format!("x-end: {key}")].map(String::clone);
        let send = async || gateway.send("POST /issues/17/comments?token=secret", &[&lines[0], &lines[1]], "{}").await;
        send().await?;
        let (record, arrived) = (record(store, key).await?, upstream.arrived().pop().context("no request")?);
        ensure!((&*record.cause, &*record.path) == (cause, "POST /issues/17/comments"), "{record:?}");
        ensure!(arrived.header("correlation-id") == Some(&record.correlation_id), "{record:?}");
        ensure!(code(&send().await?) == retry, "{key}");
        let logged = format!("key=\"{key}\" cause=\"{cause}\"");
        ensure!(gateway.until_logged(&logged, 1).await?.matches(&logged).count() == 1, "{}", gateway.output());
    }
    ensure!(http::get(store, "/console/todo").await?.status == 200);
    Ok(())
}

/// Takes three minutes, because it keeps the default lease and grace period and the delay of the alert.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_a_killed_service_fires_the_alert_without_a_retry() -> anyhow::Result<()> {
    let Some(_out) = soak::out() else { return Ok(()) };
    let (place, upstream) = (TestFolder::new()?, Upstream::start(|_, _| Behaviour::Hang).await?);
    let (store, prometheus) = (harness::free_address()?, harness::free_address()?);
    let gateway = Gateway::embedded(&place, upstream.address, &["--store-listen", &store.to_string()]).await?;
    let settings = place.root().join("prometheus.yml");
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus/alerts.yml");
    let scrapes = format!("[{{job_name: holdfast, static_configs: [{{targets: ['{store}']}}]}}]");
    let global = "{scrape_interval: 5s, evaluation_interval: 5s}";
    std::fs::write(&settings, format!("global: {global}\nrule_files: ['{rules}']\nscrape_configs: {scrapes}\n"))?;
    let _prometheus = Command::new("prometheus")
        .arg(format!("--config.file={}", settings.display()))
        .arg(format!("--storage.tsdb.path={}", place.root().join("tsdb").display()))
        .arg(format!("--web.listen-address={prometheus}"))
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let kill = async {
        let has_arrived = async || Ok((upstream.effects() == 1).then_some(()));
        harness::until("the request arrives", Duration::from_secs(30), has_arrived).await?;
        upstream.stop().await;
        anyhow::Ok(())
    };
    ensure!(tokio::try_join!(gateway.charge("order-7", "{}"), kill)?.0.status == 502);
    let firing = async || {
        let query = "/api/v1/query?query=ALERTS%7Balertname=%22HoldfastOutcomesUnknown%22,alertstate=%22firing%22%7D";
        let page = http::get(prometheus, query).await.map(|page| String::from_utf8_lossy(&page.body).into_owned());
        Ok(page.ok().filter(|page| page.contains("\"endpoint\"")))
    };
    harness::report(&harness::until("the alert fires", Duration::from_secs(300), firing).await?);
    gateway.stop().await
}
