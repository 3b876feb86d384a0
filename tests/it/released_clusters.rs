//! What 0.9.0 and 0.10.0 have left behind: killed nodes whose logs are not applied yet, three regions, and a backup.
//!
//! Each has the keys of [`check_keys`], of the tenant `shop` under a critical policy. All but the backup also have them
//! with the prefix `later-`: in the regions, those were reserved in `us`. Those of 0.10.0 also have the keys of
//! [`check_outcomes`]. Its node at version 16 began as the directory of 0.9.0.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use holdfast::storage::store::read_identity;
use serde_json::{Value, json};

use crate::harness::{self, NodeCommand, TestFolder};
use crate::http;
use crate::key_calls::AGREEMENT_TIMEOUT;
use crate::machine_faults::{Requirement, available};
use crate::personal_data::ctl;

pub(crate) fn archive_of(name: &str) -> PathBuf {
    Path::new(crate::REPOSITORY).join(format!("tests/released/{name}.tar.gz"))
}

/// Returns a new place whose data directory has the content of the archive.
pub(crate) fn unpack(archive: &Path) -> anyhow::Result<TestFolder> {
    let place = TestFolder::new()?;
    std::fs::create_dir_all(place.data())?;
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(place.data()).status()?;
    ensure!(unpacked.success(), "tar cannot unpack {}", archive.display());
    Ok(place)
}

/// Reserves as the caller that the keys belong to.
async fn reserve(node: SocketAddr, key: &str) -> anyhow::Result<Value> {
    reserve_as(node, key, &"07".repeat(16)).await
}

/// Waits until the node can answer.
async fn reserve_as(node: SocketAddr, key: &str, caller: &str) -> anyhow::Result<Value> {
    let call =
        json!({"tenant": "shop", "key": key, "endpoint": "pay", "fingerprint": "aa", "caller": caller, "nonce": "01"});
    harness::until(key, AGREEMENT_TIMEOUT, async || {
        let response = http::post(node, "/v1/reserve", &call).await.ok().filter(|response| response.status == 200);
        let answer = response.map(|response| response.json()).transpose()?;
        Ok(answer.filter(|answer| answer["outcome"] != "in_doubt"))
    })
    .await
}

async fn check_keys(node: SocketAddr, prefix: &str) -> anyhow::Result<()> {
    for key in (0..8).map(|number| format!("{prefix}done-{number}")) {
        let answer = reserve(node, &key).await?;
        let body = base64::prelude::BASE64_STANDARD.encode(format!("charged {key}"));
        ensure!(answer.pointer("/envelope/body_base64") == Some(&json!(body)), "{key}: {answer}");
    }
    for (key, outcome) in [("unknown", "outcome_unknown"), ("released", "granted")] {
        let answer = reserve(node, &format!("{prefix}{key}")).await?;
        ensure!(answer.get("outcome") == Some(&json!(outcome)), "{prefix}{key}: {answer}");
    }
    Ok(())
}

/// Checks a held key, a stored failure, an unfinished saga and a verdict, which 0.10.0 has written at this version.
async fn check_outcomes(node: SocketAddr, prefix: &str, version: u32) -> anyhow::Result<()> {
    let saga = reserve(node, &format!("{prefix}saga")).await?;
    let resumes = saga.get("outcome") == Some(&json!("granted"));
    ensure!(resumes && saga.pointer("/checkpoint/name") == Some(&json!("saga:order")), "{prefix}saga: {saga}");
    let mut expected = vec![
        ("explained", "/state", json!("outcome_unknown")),
        ("failed", "/envelope/status", json!(500)),
        ("failed", "/envelope/headers", json!([["holdfast-outcome", "unknown"]])),
        // From version 17 on, the verdict 201 was corrected.
        ("resolved", "/envelope/status", json!(if version >= 17 { 202 } else { 201 })),
    ];
    if version >= 17 {
        expected.extend([
            ("explained", "/cause", json!("status 502")),
            ("explained", "/path", json!("POST /v1/charges")),
            ("explained", "/correlation_id", json!("trace-7")),
        ]);
        let answer = reserve_as(node, &format!("{prefix}done-0"), &"08".repeat(16)).await?;
        ensure!(answer.get("outcome") == Some(&json!("other_caller")), "{prefix}done-0 has lost its owner: {answer}");
    }
    for (name, member, value) in expected {
        let path = format!("/v1/keys/shop/{prefix}{name}");
        let record = harness::until(&path, AGREEMENT_TIMEOUT, async || {
            let response = http::get(node, &path).await.ok().filter(|response| response.status == 200);
            response.map(|response| response.json()).transpose()
        })
        .await?;
        ensure!(record.pointer(member) == Some(&value), "{member} of {prefix}{name} is not {value}: {record}");
    }
    Ok(())
}

/// Checks all keys with this prefix that a release has written at a version of the cluster.
async fn check_release(node: SocketAddr, prefix: &str, release: &str, version: u32) -> anyhow::Result<()> {
    let written = || format!("the data of {release} at version {version}");
    check_keys(node, prefix).await.with_context(written)?;
    if release != "0.9.0" {
        check_outcomes(node, prefix, version).await.with_context(written)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_node_of_a_release_has_all_its_keys_before_and_after_the_upgrade() -> anyhow::Result<()> {
    for (release, version, active) in [("0.9.0", 10, 18), ("0.9.0", 16, 18), ("0.10.0", 16, 18), ("0.10.0", 17, 17)] {
        let place = unpack(&archive_of(&format!("{release}-killed-{version}")))?;
        let mut node = place.start().run().await?;
        ensure!(ctl(&node, "upgrade", 0)?.contains(&format!("active version: {active}")), "{release} at {version}");
        check_release(node.address(), "later-", release, version).await?;
        ctl(&node, "upgrade finish --actor ada --reason test", 0)?;
        node.kill()?;
        let node = place.start().run().await?;
        check_release(node.address(), "", release, version).await?;
        node.stop().await?;
    }
    Ok(())
}

/// Kills the first start at each of its syncs. Only the logs have the later keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_during_the_conversion_loses_no_key() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let mut formats = BTreeSet::new();
    for call in ["fsync", "fdatasync"] {
        for number in 1.. {
            let place = unpack(&archive_of("0.9.0-killed-10"))?;
            let strace =
                format!("strace -D -f -qq -o /dev/null -e trace={call} -e inject={call}:signal=KILL:when={number}");
            let killed = place.start().wrapped_by(strace.split(' ').map(str::to_owned).collect());
            if killed.try_run().await?.is_ok() {
                break;
            }
            let identity = read_identity(place.data())?.context("no identity")?;
            formats.insert((identity.version, place.data().join("log").exists(), identity.log_segments));
            let node = place.start().run().await?;
            for prefix in ["", "later-"] {
                check_keys(node.address(), prefix).await.with_context(|| format!("after {call} {number}"))?;
            }
        }
    }
    ensure!(formats.len() == 4, "the kills have missed a step of the conversion: {formats:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_regions_of_0_9_0_have_all_their_keys_before_and_after_the_upgrade() -> anyhow::Result<()> {
    upgrade_regions("0.9.0", 16, 90).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_regions_of_0_10_0_have_all_their_keys_before_and_after_the_upgrade() -> anyhow::Result<()> {
    upgrade_regions("0.10.0", 17, 91).await
}

/// The data has the addresses `127.<network>.0.<id>`, which no other test uses.
async fn upgrade_regions(release: &str, version: u32, network: u8) -> anyhow::Result<()> {
    let place = unpack(&archive_of(&format!("{release}-regions")))?;
    let mut starting = Vec::new();
    for id in 1..=3 {
        let command = NodeCommand::member(&place.data().join(id.to_string()), ([127, network, 0, id], 7400).into());
        starting.push(command.flag("--region-file", place.data().join("regions.toml").display()).flag("--node-id", id));
    }
    let nodes = futures_util::future::try_join_all(starting.iter().map(NodeCommand::run)).await?;
    let [eu, _, ap] = &nodes[..] else { unreachable!("three nodes have started") };
    check_release(ap.address(), "later-", release, version).await?;
    harness::until("the upgrade is finished", AGREEMENT_TIMEOUT, async || {
        Ok(ctl(eu, "upgrade finish --actor ada --reason test", 0).ok())
    })
    .await?;
    check_release(ap.address(), "", release, version).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_a_release_is_restored() -> anyhow::Result<()> {
    for (release, version) in [("0.9.0", 16), ("0.10.0", 17)] {
        let (backup, place) = (unpack(&archive_of(&format!("{release}-backup")))?, TestFolder::new()?);
        let mut restore = Command::new(harness::binary()?);
        restore.args(["restore", "--actor", "ada", "--reason", "test", "--from"]).arg(backup.data().join("backup.tar"));
        let restored = restore.arg("--data-dir").arg(place.data()).output()?;
        ensure!(restored.status.success(), "{restored:?}");
        let node = place.start().run().await?;
        crate::restore::accept_loss(node.address()).await?;
        check_release(node.address(), "", release, version).await?;
        ensure!(reserve(node.address(), "later-done-0").await?["possible_duplicate"] == true, "{release}");
        node.stop().await?;
    }
    Ok(())
}
