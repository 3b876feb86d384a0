//! Counts the effects behind a gateway that keeps running while its store loses keys.

use std::path::Path;
use std::process::Output;

use anyhow::ensure;
use tokio::process::Command;

use super::process::Gateway;
use super::upstream::Upstream;
use super::{code, file};
use crate::harness::{self, Node, NodeCommand, TestFolder, until};
use crate::http::DEADLINE;
use crate::restore::restore;

const KEYS: usize = 10;

struct Shop {
    place: TestFolder,
    start: NodeCommand,
    node: Node,
    bank: Upstream,
    gateway: Gateway,
}

async fn run(place: &TestFolder, line: &str) -> anyhow::Result<Output> {
    let mut command = Command::new(crate::binary());
    Ok(command.args(line.split(' ')).current_dir(place.root()).env("USER", "ada").kill_on_drop(true).output().await?)
}

/// Runs `ctl` through the socket, and returns its stdout and stderr.
async fn ctl(place: &TestFolder, line: &str) -> anyhow::Result<[String; 2]> {
    let output = run(place, &format!("ctl --address unix:{}/admin.sock {line}", place.data().display())).await?;
    ensure!(output.status.success() || line == "status", "{line}: {output:?}");
    Ok([String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?])
}

async fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    ensure!(Command::new("cp").arg("-a").args([from, to]).status().await?.success());
    Ok(())
}

impl Shop {
    /// It has executed the request `known`.
    async fn open() -> anyhow::Result<Self> {
        let (place, bank) = (TestFolder::new()?, Upstream::counting().await?);
        let start = NodeCommand::member(place.data(), harness::free_address()?).critical();
        let start = start.flag("--region", "eu").flag("--auth", "require");
        let node = start.run_secured().await?;
        ctl(&place, "tenant create shop --reason test").await?;
        for (name, role) in [("web", "service --tenant shop"), ("ops", "operator")] {
            let [token, _] = ctl(&place, &format!("token create {name} --role {role} --expires 90d")).await?;
            std::fs::write(place.root().join(name), token)?;
        }
        let (path, token) = (place.root().join("gateway.toml"), place.root().join("web"));
        let head = format!("nodes = ['{}']\ntenant = 'shop'\ntoken_file = {token:?}\n", node.address());
        std::fs::write(&path, head + &file(bank.address, ""))?;
        let gateway = Gateway::start(&place, &["--config", &path.to_string_lossy()]).await?;
        let shop = Self { place, start, node, bank, gateway };
        ensure!(shop.charge("known").await? == "executed");
        Ok(shop)
    }

    /// What a request gets once the store is reached: its status, with a flag, or the code of its refusal.
    async fn charge(&self, key: &str) -> anyhow::Result<String> {
        until("the store is reached", DEADLINE, async || {
            let answer = self.gateway.charge(key, "{}").await?;
            let arrived = self.bank.arrived().pop().filter(|_| answer.header("idempotency-status") == Some("executed"));
            let flag = if arrived.is_some_and(|it| it.header("holdfast-possible-duplicate") == Some("true")) {
                " flagged"
            } else {
                ""
            };
            let status = Some(code(&answer)).filter(|code| !code.is_empty());
            let status =
                status.unwrap_or_else(|| answer.header("idempotency-status").unwrap_or_default().to_owned() + flag);
            Ok(Some(status).filter(|status| !status.starts_with("store-unavailable")))
        })
        .await
    }

    async fn charge_all(&self, expected: &str) -> anyhow::Result<()> {
        for number in 0..KEYS {
            let status = self.charge(&format!("order-{number}")).await?;
            ensure!(status == expected, "order {number}: {status}, with {} effects", self.bank.effects());
        }
        Ok(())
    }

    /// Seals all orders but the first, and accepts the loss. Returns what that command has said.
    async fn reconcile(&self) -> anyhow::Result<String> {
        let rows: String = (1..KEYS).map(|number| format!("order-{number},ch_{number}\n")).collect();
        std::fs::write(self.place.root().join("bank.csv"), format!("key,effect\nknown,ch\n{rows}"))?;
        let flags = "--seal --tenant shop --endpoint charges --effects bank.csv --reason test";
        let sealed =
            run(&self.place, &format!("reconcile --address unix:{}/admin.sock {flags}", self.place.data().display()))
                .await?;
        ensure!(sealed.status.success(), "{sealed:?}");
        ensure!(ctl(&self.place, "status").await?[0].contains("holdfast ctl accept-loss"));
        let [_, said] = ctl(&self.place, "accept-loss --yes --reason test").await?;
        ensure!(self.charge("order-0").await? == "executed flagged");
        for number in 1..KEYS {
            self.charge(&format!("order-{number}")).await?;
        }
        ensure!(self.bank.effects() == KEYS + 2, "only the order that the export lacks runs again");
        ensure!(self.charge("new").await? == "executed flagged");
        ensure!(ctl(&self.place, "accept-loss --reason test").await?[0].contains("no loss"), "it has stopped again");
        Ok(said)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_snapshot_of_its_volume_repeats_no_effect() -> anyhow::Result<()> {
    let mut shop = Shop::open().await?;
    let snapshot = shop.place.root().join("snapshot");
    shop.node.pause()?;
    copy(shop.place.data(), &snapshot).await?;
    shop.node.signal(rustix::process::Signal::CONT)?;
    shop.charge_all("executed").await?;
    shop.node.kill()?;
    std::fs::remove_dir_all(shop.place.data())?;
    std::fs::rename(&snapshot, shop.place.data())?;
    for _ in ["on the snapshot", "after a further restart"] {
        shop.node.kill()?;
        shop.node = shop.start.run_secured().await?;
        shop.charge_all("in-doubt").await?;
        ensure!(shop.charge("known").await? == "replayed" && shop.bank.effects() == KEYS + 1);
        let is_recorded = async || Ok(ctl(&shop.place, "status").await?[0].contains("older data").then_some(()));
        until("the loss is recorded", DEADLINE, is_recorded).await?;
    }
    ensure!(shop.reconcile().await?.contains("these tenants have shown: shop"));
    Ok(())
}

/// Another gateway lets every log outgrow the lost positions. One of those in 64 has the right mark by chance, so the first
/// gateway asks for keys of all partitions, of which each is refused from then on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_noticed_after_the_log_has_grown_and_the_node_has_restarted() -> anyhow::Result<()> {
    let mut shop = Shop::open().await?;
    let (snapshot, settings) = (shop.place.root().join("snapshot"), shop.place.root().join("gateway.toml"));
    shop.node.pause()?;
    copy(shop.place.data(), &snapshot).await?;
    shop.node.signal(rustix::process::Signal::CONT)?;
    shop.charge_all("executed").await?;
    shop.node.kill()?;
    std::fs::remove_dir_all(shop.place.data())?;
    std::fs::rename(&snapshot, shop.place.data())?;
    shop.node = shop.start.run_secured().await?;
    let other = Gateway::start(&shop.place, &["--config", &settings.to_string_lossy()]).await?;
    let first = std::mem::replace(&mut shop.gateway, other);
    for number in 0..30 * KEYS {
        ensure!(shop.charge(&format!("other-{number}")).await? == "executed");
    }
    shop.node.kill()?;
    shop.node = shop.start.run_secured().await?;
    shop.gateway = first;
    let mut statuses = Vec::new();
    for number in 0..KEYS {
        statuses.push(shop.charge(&format!("order-{number}")).await?);
    }
    ensure!(statuses.last().is_some_and(|last| last == "in-doubt"), "{statuses:?}");
    ensure!(shop.bank.effects() == 1 + 31 * KEYS + statuses.iter().filter(|status| *status != "in-doubt").count());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_created_anew_is_logged_by_itself_and_by_its_gateway() -> anyhow::Result<()> {
    let mut shop = Shop::open().await?;
    shop.node.kill()?;
    std::fs::remove_dir_all(shop.place.data())?;
    shop.node = shop.start.clone().without("--auth").run().await?;
    shop.charge("known").await?;
    shop.node.until_logged(&["a client has used another cluster before"]).await?;
    shop.gateway.until_logged("the store is another cluster than before", 1).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_shows_a_snapshot_that_no_client_has_noticed() -> anyhow::Result<()> {
    let mut shop = Shop::open().await?;
    let snapshot = shop.place.root().join("snapshot");
    shop.node.pause()?;
    copy(shop.place.data(), &snapshot).await?;
    shop.node.signal(rustix::process::Signal::CONT)?;
    shop.charge_all("executed").await?;
    ctl(&shop.place, "backup --to backups").await?;
    shop.node.kill()?;
    std::fs::remove_dir_all(shop.place.data())?;
    std::fs::rename(&snapshot, shop.place.data())?;
    shop.gateway =
        Gateway::start(&shop.place, &["--config", &shop.place.root().join("gateway.toml").to_string_lossy()]).await?;
    shop.node = shop.start.run_secured().await?;

    let refusal = ctl(&shop.place, "backup --to backups").await.err().map(|error| error.to_string());
    shop.charge_all("in-doubt").await?;
    ensure!(refusal.is_some_and(|refusal| refusal.contains("started on older data")));
    shop.reconcile().await?;
    ctl(&shop.place, "backup --to backups").await?;
    ensure!(shop.charge("newer").await? == "executed flagged", "the accepted loss stops nothing again");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_volume_is_missing_repeats_no_effect() -> anyhow::Result<()> {
    let mut shop = Shop::open().await?;
    shop.charge_all("executed").await?;
    ensure!(!run(&shop.place, &format!("init --data-dir {}", shop.place.data().display())).await?.status.success());
    shop.node.kill()?;
    let volume = shop.place.root().join("volume");
    std::fs::rename(shop.place.data(), &volume)?;
    // Without tokens, which an empty store would not know.
    shop.node = shop.start.clone().without("--auth").without_init().spawn()?;
    shop.node.until_logged(&["holdfast init"]).await.or_else(|error| {
        // What a node does that starts all the same.
        if shop.node.output().contains("serving") { Ok(()) } else { Err(error) }
    })?;
    let answer = shop.gateway.charge("order-0", "{}").await?;
    ensure!(shop.bank.effects() == KEYS + 1, "the order has run again");
    ensure!(code(&answer) == "store-unavailable" && !shop.place.data().exists());

    std::fs::rename(&volume, shop.place.data())?;
    shop.charge_all("replayed").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_repeats_no_effect_and_serves_no_revoked_token() -> anyhow::Result<()> {
    let mut shop = Shop::open().await?;
    ctl(&shop.place, "backup --to backups").await?;
    shop.charge_all("executed").await?;
    ctl(&shop.place, "token revoke ops").await?;
    shop.node.kill()?;
    std::fs::remove_dir_all(shop.place.data())?;
    let backup = holdfast::storage::backup::backups_in(&shop.place.root().join("backups"))?.remove(0);
    restore(shop.place.data(), &["--from", &backup.to_string_lossy()]).await?;
    shop.node = shop.start.run_secured().await?;

    shop.charge_all("in-doubt").await?;
    ensure!(shop.charge("known").await? == "in-doubt" && shop.bank.effects() == KEYS + 1);
    let [token, _] = ctl(&shop.place, "token create fresh --role operator --expires 1d").await?;
    std::fs::write(shop.place.root().join("fresh"), token)?;
    for (token, line, is_served) in [
        ("ops", "key show shop known", false),
        ("web", "key show shop known", false),
        ("ops", "backup --to stolen", false),
        ("ops", "accept-loss --yes --reason test", false),
        ("fresh", "backup --to backups --keep 1", false),
        ("fresh", "key show shop known", true),
    ] {
        let output =
            run(&shop.place, &format!("ctl --address {} --token-file {token} {line}", shop.node.address())).await?;
        let says_why = String::from_utf8_lossy(&output.stderr).contains("the cluster was restored");
        ensure!((output.status.success(), says_why) == (is_served, !is_served), "{token}: {line}: {output:?}");
    }
    let said = shop.reconcile().await?;
    ensure!(said.contains("REVOKED") && said.contains("ops") && shop.charge("known").await? == "replayed", "{said}");
    Ok(())
}
