//! A verdict for a period, and a reconciliation, release no key that has charged while log time was behind.

use anyhow::{Context as _, ensure};

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::harness::{self, Node, NodeCommand, TestFolder, until};
use crate::http::HttpResponse;
use crate::key_calls::AGREEMENT_TIMEOUT;
use crate::machine_faults::{self, Requirement};
use crate::personal_data::ctl;
use crate::released_clusters::{archive_of, unpack};
use crate::restore::{accept_loss, restore};
use crate::{clock, policies};

const POLICY: &str = "[policy.charges]\nendpoints = ['charges']\nseverity = 'critical'\nlease = '1s'\n";
const RELEASE: &str = "--not-executed --actor ada --reason outage --yes";
const HOUR_MS: u64 = 3_600_000;

async fn charge(gateway: &Gateway, number: usize) -> anyhow::Result<HttpResponse> {
    gateway.send("POST /pay", &[&format!("idempotency-key: order-{number}")], "{}").await
}

/// The plan for an export without effects, which is complete from five hours to one hour ago.
fn plan(node: &Node, place: &TestFolder) -> anyhow::Result<String> {
    let ago = |hours: u64| {
        let time = chrono::DateTime::from_timestamp_millis((clock::wall_unix_ms() - hours * HOUR_MS).try_into()?);
        anyhow::Ok(time.context("no time")?.to_rfc3339())
    };
    let (export, plan) = (place.root().join("export.csv"), place.root().join("plan.csv"));
    std::fs::write(&export, format!("key,effect\n# complete from={} to={} rows=0\n", ago(5)?, ago(1)?))?;
    let mut command = std::process::Command::new(harness::binary()?);
    command.args([
        "reconcile",
        "--address",
        &node.address().to_string(),
        "--tenant",
        "shop",
        "--from",
        "5h",
        "--endpoint",
        "charges",
    ]);
    let run = command.arg("--effects").arg(export).args(["--margin", "1m", "--plan"]).arg(&plan).output()?;
    ensure!(run.status.code() != Some(2), "{run:?}");
    Ok(std::fs::read_to_string(plan).unwrap_or_default())
}

/// Charges three times without an outcome, at a node whose data is two hours old.
async fn nothing_is_released_by_its_log_time(place: &TestFolder, start: NodeCommand) -> anyhow::Result<()> {
    let node = start.run_unhealthy().await?.map_err(|failure| anyhow::anyhow!("{failure:?}"))?;
    let bank = Upstream::start(|_, _| Behaviour::Answer(answer("500 Crashed", &[], ""))).await?;
    let settings = format!("nodes = ['{}']\ntenant = 'shop'\n", node.address()) + &file(bank.address, "");
    let path = place.root().join("gateway.toml");
    std::fs::write(&path, settings)?;
    let gateway = Gateway::start(place, &["--config", &path.to_string_lossy()]).await?;
    for number in 0..3 {
        until("a held key", AGREEMENT_TIMEOUT, async || {
            Ok((code(&charge(&gateway, number).await?) == "outcome-unknown").then_some(()))
        })
        .await?;
    }
    let counted = ctl(&node, &format!("key resolve-all shop --until 1h {RELEASE}"), 0)?;
    ensure!(counted.contains("Resolved 0 of 0"), "{counted}");
    let plan = plan(&node, place)?;
    ensure!(!plan.contains(",release,"), "{plan}");
    for number in 0..3 {
        charge(&gateway, number).await?;
    }
    ensure!(bank.arrived().len() == 3);
    let counted = ctl(&node, &format!("key resolve-all shop --since 1h {RELEASE}"), 1)?;
    ensure!(counted.contains("3 held keys"), "{counted}");
    gateway.stop().await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_get_their_real_time_after_a_node_was_off() -> anyhow::Result<()> {
    if !machine_faults::available(&[Requirement::Faketime])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let earlier = place.start().wrapped_by(machine_faults::faketime("-2h")?).run().await?;
    policies::apply(earlier.address(), 0, POLICY).await?;
    earlier.stop().await?;
    nothing_is_released_by_its_log_time(&place, place.start()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_get_their_real_time_after_the_restore_of_an_old_backup() -> anyhow::Result<()> {
    if !machine_faults::available(&[Requirement::Faketime])? {
        return Ok(());
    }
    let (old, place) = (TestFolder::new()?, TestFolder::new()?);
    let earlier = old.start().wrapped_by(machine_faults::faketime("-2h")?).run().await?;
    policies::apply(earlier.address(), 0, POLICY).await?;
    let backups = old.root().join("backups");
    ctl(&earlier, &format!("backup --to {}", backups.display()), 0)?;
    earlier.stop().await?;
    let backup = holdfast::storage::backup::backups_in(&backups)?.remove(0);
    restore(place.data(), &["--from", &backup.to_string_lossy()]).await?;
    let node = place.start().run_unhealthy().await?.map_err(|failure| anyhow::anyhow!("{failure:?}"))?;
    accept_loss(node.address()).await?;
    ensure!(ctl(&node, "audit --since 1h", 0)?.contains("was restored"), "the restore has the time of its backup");
    node.stop().await?;
    nothing_is_released_by_its_log_time(&place, place.start()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_period_releases_no_key_of_the_last_release() -> anyhow::Result<()> {
    let place = unpack(&archive_of("0.10.0-killed-17"))?;
    let node = place.start().run().await?;
    let counted = ctl(&node, &format!("key resolve-all shop --since 2020-01-01 {RELEASE}"), 0)?;
    ensure!(counted.contains("Resolved 0 of 0") && counted.contains("whose time may be too early"), "{counted}");
    let counted = ctl(&node, &format!("key resolve-all shop {RELEASE}"), 0)?;
    ensure!(!counted.contains("Resolved 0 of"), "{counted}");
    node.stop().await
}
