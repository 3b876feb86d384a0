//! Encryption and erasure on a real node, with the operator's commands: what is in its files, backups and logs, and what
//! it does without its root key. `sim::erasure` has several regions, and power cuts.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, ensure};
use holdfast::base::ids::key_in_scope;
use holdfast_client::proto::v1::Recorded;

use crate::backup::back_up;
use crate::client::Client;
use crate::harness::{self, Node, NodeCommand, TestFolder};
use crate::markers::{Marked, expect_nowhere, files_with, root_key, until_done};
use crate::metrics::Scraped;
use crate::restore::restore;

/// A node that scrubs all the time, and has the root keys of a text unless it is empty.
pub(crate) fn server(place: &TestFolder, root_keys: &str) -> anyhow::Result<NodeCommand> {
    let (start, file) = (
        place.start().server().flag("--partitions", 4).flag("--scrub-interval-ms", 1_000),
        place.root().join("root.keys"),
    );
    fs::write(&file, root_keys)?;
    Ok(if root_keys.is_empty() { start } else { start.flag("--root-key-file", file.display()) })
}

/// Runs `holdfast ctl`, expects an exit code, and returns the output.
pub(crate) fn ctl(node: &Node, words: &str, code: i32) -> anyhow::Result<String> {
    let mut command = Command::new(harness::binary()?);
    let run = command.args(["ctl", "--address", &node.address().to_string()]).args(words.split(' ')).output()?;
    ensure!(run.status.code() == Some(code), "{words}: {run:?}");
    Ok(String::from_utf8([run.stdout, run.stderr].concat())?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erased_responses_leave_files_and_later_backups() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = server(&place, "")?.run().await?;
    let (client, backup) = (&Client::grpc(node.address())?, &place.root().join("backup.tar"));
    let single = Marked::completed(client, "order", 1).await?;
    let erase = |keys: &str, code| ctl(&node, &format!("data erase acme {keys} --actor ada --reason asked"), code);
    let scrub_age = async || anyhow::Ok(Scraped::of(node.address()).await?.value("holdfast_scrub_age_seconds"));
    let scoped = Marked::completed(client, &key_in_scope("order", "ada"), 2).await?;
    let other = Marked::completed(client, "order-2", 3).await?;
    let of_bob = Marked::completed(client, &key_in_scope("order", "bob"), 4).await?;
    back_up(node.address(), backup).await?;
    for marked in [&single, &scoped] {
        ensure!(expect_nowhere(backup, &[marked]).is_err(), "the search finds {}", marked.key);
    }

    let mut running = Marked::begin(client, &key_in_scope("saga", "ada"), 5).await?;
    erase("--key order", 0)?;
    erase("--scope ada", 0)?;
    ensure!(erase("--scope eve", 4)?.contains("no record"));
    ensure!(!single.is_replayed(client).await? && !scoped.is_replayed(client).await?, "it holds at once");
    ensure!(!running.resume(client).await?);
    until_done(node.address(), 3).await?;
    ensure!(scrub_age().await? < 3_600.0);
    back_up(node.address(), backup).await?;
    expect_nowhere(place.root(), &[&single, &scoped, &running])?;
    ensure!(other.is_replayed(client).await? && of_bob.is_replayed(client).await?);
    ensure!(single.complete(client).await? == Recorded::Repeated && !single.is_replayed(client).await?);
    ensure!(ctl(&node, "data status", 0)?.contains("key acme/order"));
    ensure!(
        ctl(&node, "audit", 0)?
            .lines()
            .any(|line| ["ada", "erase", "key acme/order"].iter().all(|part| line.contains(part)))
    );
    ensure!(ctl(&node, "data rotate-keys --actor ada --reason test", 1)?.contains("encryption is off"));
    // The repeated completion is in the log until the next scrub, which this erasure waits for.
    erase("--scope bob", 0)?;
    until_done(node.address(), 4).await?;
    node.stop().await?;
    ensure!(!files_with(place.data(), [other.marker()])?.is_empty(), "the search finds what stays");
    expect_nowhere(place.data(), &[&single, &scoped, &of_bob])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_root_key_is_used_required_replaced_and_lost() -> anyhow::Result<()> {
    let (place, elsewhere) = (TestFolder::new()?, TestFolder::new()?);
    let mut node = server(&place, &root_key('a'))?.log("debug").run().await?;
    let client = &Client::grpc(node.address())?;
    let (done, mut running) = (Marked::completed(client, "a", 1).await?, Marked::begin(client, "b", 2).await?);
    ensure!(done.is_replayed(client).await?);
    let (first, backup) = (until_done(node.address(), 0).await?, place.root().join("backup.tar"));
    back_up(node.address(), &backup).await?;
    node.kill()?;
    expect_nowhere(place.root(), &[&done, &running])?;
    ensure!(!node.output().contains(root_key('a').trim()));

    restore(elsewhere.data(), &["--from", &backup.to_string_lossy()]).await?;
    let node = server(&elsewhere, "")?.flag("--root-key-command", format!("echo {}", root_key('a'))).run().await?;
    crate::restore::accept_loss(node.address()).await?;
    ensure!(done.is_replayed(&Client::grpc(node.address())?).await?);
    node.stop().await?;

    for wrong in [String::new(), root_key('b')] {
        let refused = server(&place, &wrong)?.try_run().await?.err().context("it starts without its root key")?;
        let says_why = refused.output.contains(&format!("root key {first}, which this node does not have"));
        ensure!(says_why && refused.status.is_some_and(|status| status.code() == Some(1)), "{}", refused.output);
    }

    let mut node = server(&place, &(root_key('b') + &root_key('a')))?.run().await?;
    let second = until_done(node.address(), 1).await?;
    node.kill()?;
    let mut node = server(&place, &root_key('b'))?.run().await?;
    let client = &Client::grpc(node.address())?;
    ensure!(done.is_replayed(client).await? && done.complete(client).await? == Recorded::Repeated);
    ensure!(running.resume(client).await?);
    node.kill()?;

    let node = server(&place, &format!("{}lost {second}", root_key('c')))?.run().await?;
    let client = &Client::grpc(node.address())?;
    until_done(node.address(), 2).await?;
    ensure!(!done.is_replayed(client).await?, "the response is lost, and the execution is known");
    ensure!(Marked::completed(client, "c", 3).await?.is_replayed(client).await?);
    node.stop().await
}
