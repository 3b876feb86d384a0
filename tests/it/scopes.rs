//! Scoped keys at a node, and how operators find them. The conformance suite has the rules of gateway and middleware.

use std::process::Command;

use anyhow::{Context as _, ensure};
use holdfast_client::keys::IdempotencyKey;

use crate::client::Client;
use crate::harness::TestFolder;
use crate::http;
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::payload;

pub(crate) fn scoped(scope: &str, key: &str) -> anyhow::Result<String> {
    Ok(IdempotencyKey::parse(key)?.scoped(scope).context("no scope")?.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scoped_keys_are_found_by_their_scope() -> anyhow::Result<()> {
    let (place, key) = (TestFolder::new()?, scoped("user-7", "order-1")?);
    let node = place.start().run().await?;
    let (address, client) = (node.address(), Client::grpc(node.address())?);
    let ctl = |words: &str| {
        Command::new(crate::binary()).args(["ctl", "--address", &address.to_string()]).args(words.split(' ')).output()
    };
    let grant = ReserveCall::new(&key, 1).granted(&client).await?;
    key_calls::complete(&client, &key, &grant, &payload::envelope(1, 10)).await?;
    for (scope, exists) in [("user-7", true), ("user-8", false)] {
        let shown = ctl(&format!("key show {TENANT} order-1 --scope {scope}"))?;
        ensure!(shown.status.success() == exists, "{shown:?}");
        let page = http::get(address, &format!("/console/keys?tenant={TENANT}&key=order-1&scope={scope}")).await?;
        ensure!(page.status == 200 && String::from_utf8_lossy(&page.body).contains("Last grant") == exists, "{page:?}");
    }
    node.stop().await?;

    let node = place.start().run().await?;
    let client = Client::grpc(node.address())?;
    ReserveCall::new(&key, 1).replayed(&client).await?;
    ReserveCall::new("order-1", 1).granted(&client).await?;
    node.stop().await
}
