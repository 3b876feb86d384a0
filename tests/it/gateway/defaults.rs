//! What a gateway without settings does beyond the conformance suite: with its data, host names, and the names of endpoints.

use std::process::Command;

use anyhow::{Context as _, ensure};

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::harness::{self, TestFolder};
use crate::http;
use crate::released_clusters::{archive_of, unpack};

#[test]
fn an_embedded_store_needs_a_data_directory() -> anyhow::Result<()> {
    let flags = ["gateway", "--embedded", "--upstream", "http://127.0.0.1:9"];
    let run = Command::new(harness::binary()?).args(flags).env_remove("HOLDFAST_GATEWAY_CONFIG").output()?;
    ensure!(run.status.code() == Some(2) && String::from_utf8_lossy(&run.stderr).contains("add --data-dir"), "{run:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_whose_volume_is_missing_creates_no_store() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let (data, away) = (format!("--data-dir={}", place.data().display()), place.root().join("away"));
    let charge = async |status| {
        let gateway = Gateway::embedded(&place, upstream.address, &[&data]).await?;
        let response = gateway.send("POST /pay", &["idempotency-key: k"], "{}").await?;
        ensure!(response.header("idempotency-status") == Some(status), "{response:?}");
        ensure!(gateway.output().contains("(kept)") == (status == "replayed"), "{}", gateway.output());
        gateway.stop().await
    };
    charge("executed").await?;
    std::fs::rename(place.data(), &away)?;
    for has_mount_point in [false, true] {
        if has_mount_point {
            std::fs::create_dir(place.data())?;
        }
        let mut start = tokio::process::Command::new(harness::binary()?);
        start.args(["gateway", "--embedded", "--listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0", &data]);
        let run = start.arg(format!("--upstream=http://{}", upstream.address)).kill_on_drop(true).output();
        let run = tokio::time::timeout(harness::START_DEADLINE, run).await.context("it serves")??;
        ensure!(
            run.status.code() == Some(2) && String::from_utf8_lossy(&run.stderr).contains("holdfast init"),
            "{run:?}"
        );
    }
    std::fs::rename(&away, place.data())?;
    charge("replayed").await?;
    ensure!(upstream.effects() == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_embedded_store_of_the_last_release_keeps_callers_apart() -> anyhow::Result<()> {
    let (place, upstream) = (unpack(&archive_of("0.9.0"))?, Upstream::counting().await?);
    let data = format!("--data-dir={}", place.data().display());
    let gateway = Gateway::embedded(&place, upstream.address, &[&data]).await?;
    let send = async |token| gateway.send("POST /pay", &["idempotency-key: k", token], "{}").await;
    ensure!(send("authorization: ada").await?.status == 201);
    ensure!(code(&send("authorization: bob").await?) == "other-caller");
    ensure!(send("authorization: ada").await?.status == 201 && upstream.effects() == 1);
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_data_in_a_path_reaches_neither_metrics_nor_the_record_of_a_completed_key() -> anyhow::Result<()> {
    const SECRETS: [&str; 2] = ["Zk3vQ9xLp2RmT7aB", "ada@example.com"];
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let data = format!("--data-dir={}", place.data().display());
    let store = harness::free_address()?;
    let gateway = Gateway::embedded(&place, upstream.address, &[&data, &format!("--store-listen={store}")]).await?;
    for (number, secret) in SECRETS.iter().enumerate() {
        for status in ["executed", "replayed"] {
            let key = format!("idempotency-key: k{number}");
            let response = gateway.send(&format!("POST /invite/{secret}"), &[&key], "{}").await?;
            ensure!(response.header("idempotency-status") == Some(status), "{response:?}");
        }
    }
    let pages = [http::get(gateway.admin, "/metrics").await?.body, http::get(store, "/metrics").await?.body];
    let metrics = String::from_utf8(pages.concat())?;
    ensure!(
        metrics.contains("POST /invite/{id}") && !SECRETS.iter().any(|secret| metrics.contains(secret)),
        "{metrics}"
    );
    let record = String::from_utf8(http::get(store, "/v1/keys/default/k0").await?.body.to_vec())?;
    ensure!(record.contains("POST /invite/{id}") && !record.contains(SECRETS[0]), "{record}");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_402_after_a_charge_is_final_at_every_host_name() -> anyhow::Result<()> {
    for (setting, status) in [("", 409), ("shared_keys = true", 402)] {
        let upstream = Upstream::start(|_, _| Behaviour::Answer(answer("402 Payment Required", &[], "no"))).await?;
        let place = TestFolder::new()?;
        let gateway = Gateway::configured(&place, &file(upstream.address, setting), &[]).await?;
        for (host, status) in [("eu", 402), ("us", status), ("eu", 402)] {
            let lines = ["idempotency-key: k", "authorization: ada", &format!("x-forwarded-host: {host}.example")];
            let response = gateway.send("POST /pay", &lines, "{}").await?;
            ensure!(response.status == status && upstream.effects() == 1, "{setting} at {host}: {response:?}");
        }
        gateway.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retry_of_a_failed_upload_learns_that_its_outcome_is_unknown() -> anyhow::Result<()> {
    let upstream = Upstream::start(|_, _| Behaviour::Answer(answer("500 Oops", &[], "no"))).await?;
    let (place, upload) = (TestFolder::new()?, "x".repeat(300_000));
    let gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    for status in [500, 409] {
        let response = gateway.send("POST /import", &["idempotency-key: k"], &upload).await?;
        ensure!((response.status, response.header("idempotency-outcome")) == (status, Some("unknown")), "{response:?}");
    }
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_embedded_store_has_no_port_unless_one_is_named() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    for data in [place.root().join("short name"), place.root().join("long".repeat(40))] {
        let gateway = Gateway::embedded(&place, upstream.address, &[&format!("--data-dir={}", data.display())]).await?;
        ensure!(gateway.charge("order-7", "{}").await?.header("idempotency-status") == Some("executed"));
        let mut expected = [gateway.address.port(), gateway.admin.port()];
        expected.sort_unstable();
        ensure!(gateway.listening_ports()? == expected, "{:?}", gateway.listening_ports()?);
        let output = gateway.output();
        let printed = output.lines().find_map(|line| line.trim().strip_prefix("holdfast ctl")?.split_once(" --state"));
        let command = format!("{} ctl{}", crate::binary(), printed.context("no command")?.0);
        let listed = Command::new("sh").args(["-c", &command]).output()?;
        ensure!(String::from_utf8_lossy(&listed.stdout).contains("order-7"), "{listed:?}");
        gateway.stop().await?;
    }
    Ok(())
}
