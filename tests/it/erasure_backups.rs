//! What backups say of erased and unencrypted responses, and erasures that outlast a restore.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use holdfast::base::ids::key_in_scope;
use holdfast::base::limits::MAX_UNFINISHED_CLEANUPS;
use holdfast::rules::cluster_config::erasures::ErasureList;
use holdfast::storage::backup::backups_in;
use serde_json::{Value, json};

use crate::client::Client;
use crate::harness::{self, Node, NodeCommand, TestFolder};
use crate::markers::{Marked, expect_nowhere, root_key, until_done, until_status};
use crate::personal_data::{ctl, server};
use crate::restore::restore;

/// A node of one partition that scrubs all the time.
fn scrubbing(place: &TestFolder, root_keys: &str) -> anyhow::Result<NodeCommand> {
    Ok(server(place, root_keys)?.without("--partitions").flag("--partitions", 1))
}

fn erase(node: &Node, keys: &str) -> anyhow::Result<String> {
    ctl(node, &format!("data erase acme {keys} --actor ada --reason asked"), 0)
}

/// A backup in a folder.
struct Backup {
    file: String,
    /// The output of the command that made it.
    messages: String,
}

impl Backup {
    fn make(node: &Node, folder: &Path) -> anyhow::Result<Self> {
        let messages = ctl(node, &format!("backup --max-speed 1GiB --to {}", folder.display()), 0)?;
        Ok(Self { file: backups_in(folder)?.pop().context("no backup")?.display().to_string(), messages })
    }

    /// The output of `holdfast restore --check`.
    fn check(&self) -> anyhow::Result<String> {
        let run = Command::new(harness::binary()?).args(["restore", "--check", &self.file]).output()?;
        ensure!(run.status.success(), "{run:?}");
        Ok(String::from_utf8(run.stdout)?)
    }

    fn warns_of(&self, words: &str) -> anyhow::Result<bool> {
        let warns = self.messages.contains(words);
        ensure!(self.check()?.contains(words) == warns, "the command and the manifest differ on {words:?}");
        Ok(warns)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_warns_until_erased_and_plain_bytes_have_left_the_files() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let folder = &place.root().join("backups");
    let node = scrubbing(&place, "")?.without("--scrub-interval-ms").run().await?;
    let client = &Client::grpc(node.address())?;
    let erased = Marked::completed(client, "a", 1).await?;
    let kept = Marked::completed(client, "b", 3).await?;
    ensure!(!Backup::make(&node, folder)?.warns_of("warning")?);
    erase(&node, "--key a")?;
    let backup = Backup::make(&node, folder)?;
    ensure!(backup.warns_of("bytes of erased responses")? && !backup.warns_of("plaintext")?, "{}", backup.messages);
    ensure!(backup.check()?.contains("it is not encrypted"));
    ensure!(ctl(&node, "data status", 1)?.contains("and new ones until"));
    node.stop().await?;

    let node = scrubbing(&place, &root_key('a'))?.without("--scrub-interval-ms").run().await?;
    until_status(node.address(), |status| !status.root_key_id.is_empty()).await?;
    ensure!(Backup::make(&node, folder)?.warns_of("plaintext")?);
    node.stop().await?;

    let node = scrubbing(&place, &root_key('a'))?.run().await?;
    let id = until_done(node.address(), 2).await?;
    let backup = Backup::make(&node, folder)?;
    ensure!(!backup.warns_of("warning")? && backup.check()?.contains(&format!("needs root key {id}")));
    ensure!(ctl(&node, "data status", 0)?.contains("backups from before 2"));
    node.stop().await?;
    expect_nowhere(Path::new(&backup.file), &[&erased, &kept])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_repeats_the_erasures_of_a_list_and_warns_without_one() -> anyhow::Result<()> {
    let lost = TestFolder::new()?;
    let mut node = scrubbing(&lost, "")?.run().await?;
    let client = &Client::grpc(node.address())?;
    let earlier = Marked::completed(client, &key_in_scope("first", "bob"), 1).await?;
    erase(&node, "--scope bob")?;
    let single = Marked::completed(client, "order", 2).await?;
    let scoped = Marked::completed(client, &key_in_scope("order", "ada"), 3).await?;
    let running = Marked::begin(client, &key_in_scope("saga", "ada"), 4).await?;
    let kept = Marked::completed(client, &key_in_scope("second", "bob"), 5).await?;
    let backup = Backup::make(&node, &lost.root().join("backups"))?;
    erase(&node, "--key order")?;
    ensure!(erase(&node, "--scope ada")?.contains("holdfast ctl data erasures"));
    let list = lost.root().join("erasures.json").display().to_string();
    let saved = ctl(&node, "data erasures", 0)?;
    node.kill()?;

    let place = TestFolder::new()?;
    let output = restore(place.data(), &["--from", &backup.file]).await?;
    ensure!(output.contains("repeated: 0") && output.contains("what they erased is replayed again"), "{output}");
    for (text, why) in wrong_lists(&saved)? {
        fs::write(&list, text)?;
        let refused = restore(place.data(), &["--erasures", &list]).await;
        ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains(why)), "{why}: {refused:?}");
    }
    let empty = restore(place.data(), &["--erasures", &place.root().to_string_lossy()]).await?;
    ensure!(empty.contains("has no later backup"), "{empty}");
    fs::write(lost.root().join("backups/erasures-1.json"), &saved)?;
    ensure!(restore(TestFolder::new()?.data(), &["--from", &backup.file]).await?.contains("repeated: 2"));
    fs::write(&list, saved)?;
    ensure!(restore(place.data(), &["--erasures", &list]).await?.contains("repeated: 2"));
    let node = scrubbing(&place, "")?.run().await?;
    crate::restore::accept_loss(node.address()).await?;
    let client = &Client::grpc(node.address())?;
    for erased in [&single, &scoped, &earlier] {
        ensure!(!erased.is_replayed(client).await?, "{} is back", erased.key);
    }
    until_done(node.address(), 3).await?;
    ensure!(kept.is_replayed(client).await?, "an erasure from before the backup was repeated");
    let mut listed: ErasureList = serde_json::from_str(&ctl(&node, "data erasures", 0)?)?;
    ensure!(listed.merge(serde_json::from_slice(&fs::read(&list)?)?).is_empty(), "the next restore would repeat them");
    node.stop().await?;
    expect_nowhere(place.data(), &[&single, &scoped, &running, &earlier])
}

/// Texts that a restore has to refuse, each with words of its message.
fn wrong_lists(saved: &str) -> anyhow::Result<[(String, &'static str); 4]> {
    let with = |field: &str, value: Value| {
        let mut list: serde_json::Map<String, Value> = serde_json::from_str(saved)?;
        list.insert(field.to_owned(), value);
        serde_json::to_string(&list)
    };
    let many = (0..=MAX_UNFINISHED_CLEANUPS).map(|number| (format!("key acme/{number}"), 1)).collect();
    Ok([
        (String::new(), "is neither the output"),
        (with("cluster_id", json!("other"))?, "erasures of cluster other"),
        (with("erasures", json!({ "scope acme/ada": 1 }))?, "names no key, scope or tenant"),
        (with("erasures", many)?, "a restore can repeat"),
    ])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_finds_the_erasures_of_later_backups() -> anyhow::Result<()> {
    let lost = TestFolder::new()?;
    let folder = &lost.root().join("backups");
    let mut node = scrubbing(&lost, "")?.run().await?;
    let erased = Marked::completed(&Client::grpc(node.address())?, "order", 1).await?;
    let first = Backup::make(&node, folder)?;
    erase(&node, "--all-keys")?;
    let later = Backup::make(&node, folder)?;
    node.kill()?;

    let place = TestFolder::new()?;
    restore(place.data(), &["--from", &first.file]).await?;
    let node = scrubbing(&place, "")?.run().await?;
    crate::restore::accept_loss(node.address()).await?;
    ensure!(!erased.is_replayed(&Client::grpc(node.address())?).await?, "the response is back");
    until_done(node.address(), 1).await?;
    node.stop().await?;
    expect_nowhere(place.data(), &[&erased])?;

    let second = TestFolder::new()?;
    let refused = restore(second.data(), &["--from", &first.file, "--gone", "2"]).await;
    ensure!(refused.is_err_and(|error| error.to_string().contains("without --from, and with --erasures")));
    ensure!(restore(second.data(), &["--erasures", &later.file]).await?.contains("repeated: 1"));
    Ok(())
}
