//! A node whose root key comes from a command: with a key service that is down, and with a real Vault.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Child, Command};

use anyhow::{Context as _, ensure};

use crate::client::Client;
use crate::harness::{self, Node, NodeCommand, START_DEADLINE, TestFolder};
use crate::markers::{Marked, expect_nowhere, root_key};
use crate::{http, soak};

fn server(place: &TestFolder, command: &str) -> anyhow::Result<NodeCommand> {
    let start = NodeCommand::member(place.data(), harness::free_address()?);
    Ok(start.flag("--region", "eu").flag("--partitions", 1).flag("--root-key-command", command))
}

/// Starts a node, and checks that it is alive and says what it waits for.
async fn start_waiting(start: &NodeCommand) -> anyhow::Result<Node> {
    let node = start.spawn()?;
    node.until_logged(&["root_key_command", "tried again"]).await?;
    let health = node.health_address().await?;
    let ready = http::get(health, "/readyz").await?;
    ensure!(ready.status == 503 && String::from_utf8(ready.body)?.contains("root_key_command"));
    ensure!(http::get(health, "/livez").await?.status == 200);
    Ok(node)
}

async fn until_serving(node: &Node) -> anyhow::Result<Client> {
    until_ok(node.health_address().await?, "/readyz").await?;
    Client::grpc(node.address())
}

async fn until_ok(address: SocketAddr, path: &str) -> anyhow::Result<()> {
    let is_ok = async || Ok(http::get(address, path).await.is_ok_and(|answer| answer.status == 200).then_some(()));
    harness::until(path, START_DEADLINE, is_ok).await
}

async fn expect_refused(start: NodeCommand, why: &str) -> anyhow::Result<()> {
    let refused = start.try_run().await?.err().with_context(|| format!("it starts, in spite of {why:?}"))?;
    let is_usage = refused.status.is_some_and(|status| status.code() == Some(2));
    ensure!(is_usage && refused.output.contains(why) && !refused.output.contains("openssl"), "{refused:?}");
    Ok(())
}

#[tokio::test]
async fn a_node_waits_for_its_key_service() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let key = place.root().join("root.key");
    let start = server(&place, &format!("cat {}", key.display()))?;
    expect_refused(start.clone().switch("--check"), "it failed").await?;
    start_waiting(&start).await?.stop().await?;
    let node = start_waiting(&start).await?;
    fs::write(&key, root_key('a'))?;
    let stored = Marked::completed(&until_serving(&node).await?, "a", 1).await?;
    node.stop().await?;
    expect_nowhere(place.data(), &[&stored])
}

#[tokio::test]
async fn a_command_that_makes_new_keys_is_refused_before_one_is_used() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    expect_refused(server(&place, "head -c 32 /dev/urandom | base64")?, "another key each time").await?;
    ensure!(!place.data().join("identity").exists());
    Ok(())
}

/// A process of Vault. Dropping it ends the process.
struct VaultServer(Child);

impl Drop for VaultServer {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test]
async fn soak_the_examples_of_the_guide_work_with_a_vault_that_was_down_or_sealed() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let guide = fs::read_to_string(format!("{}/docs/guides/personal-data.md", crate::REPOSITORY))?;
    let guide = guide.replace("/etc/holdfast", &place.root().to_string_lossy());
    let section = guide.split_once("### A root key from Vault").context("no such section")?.1;
    let setup = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh")).context("no commands")?;
    let examples = section.lines().filter_map(|line| line.strip_prefix("root_key_command = '")?.strip_suffix('\''));
    let address = harness::free_address()?;
    // Vault also listens on the next port, so no node may get it.
    let _next_port = harness::free_address()?;
    let variables = [format!("VAULT_ADDR=http://{address}"), "VAULT_TOKEN=test".to_owned()];
    let wrapper = [&["env".to_owned()][..], &variables].concat();
    let with_vault =
        |place: &TestFolder, command: &str| anyhow::Ok(server(place, command)?.wrapped_by(wrapper.clone()));
    let shell = |script: &str| {
        let run = Command::new("env").args(&variables).args(["sh", "-ec", script]).output()?;
        ensure!(run.status.success(), "{script}: {run:?}");
        anyhow::Ok(())
    };
    let mut waiting = Vec::new();
    for example in examples {
        let folder = TestFolder::new()?;
        let start = with_vault(&folder, example)?;
        waiting.push((start_waiting(&start).await?, start, folder));
    }
    ensure!(waiting.len() == 2, "the guide has two examples");

    let log = place.root().join("vault.log");
    let mut vault = Command::new("vault");
    vault.args(["server", "-dev", "-dev-no-store-token", "-dev-root-token-id=test"]);
    let _vault = VaultServer(vault.arg(format!("-dev-listen-address={address}")).stdout(File::create(&log)?).spawn()?);
    let unseal_key = harness::until("Vault has started", START_DEADLINE, async || {
        Ok(fs::read_to_string(&log)?.lines().find_map(|line| line.strip_prefix("Unseal Key: ")).map(str::to_owned))
    })
    .await?;
    until_ok(address, "/v1/sys/health").await?;
    shell(setup)?;
    for (node, start, folder) in waiting {
        let stored = Marked::completed(&until_serving(&node).await?, "a", 1).await?;
        node.stop().await?;
        expect_nowhere(folder.data(), &[&stored])?;
        shell("vault operator seal")?;
        let node = start_waiting(&start).await?;
        shell(&format!("vault operator unseal {unseal_key}"))?;
        ensure!(stored.is_replayed(&until_serving(&node).await?).await?);
        node.stop().await?;
    }

    let twice = "vault kv get -field=key secret/holdfast | base64 \
        | vault write -field=ciphertext transit/encrypt/holdfast plaintext=- \
        | vault write -field=plaintext transit/decrypt/holdfast ciphertext=-";
    for (mistake, why) in [
        ("vault write -f -field=plaintext transit/datakey/plaintext/holdfast", "another key each time"),
        ("vault write -f -field=ciphertext transit/datakey/wrapped/holdfast", "ciphertext"),
        ("vault kv get -format=json -field=key secret/holdfast", "in quotes"),
        ("vault kv get -format=json secret/holdfast", "JSON"),
        ("vault kv get secret/holdfast", "without a name or a heading"),
        (twice, "encoded twice"),
    ] {
        expect_refused(with_vault(&place, mistake)?, why).await?;
    }
    Ok(())
}
