//! One partition of 31 GiB moves to a new node under load, and is restored from a backup.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::fill::Fill;
use super::{FULL_KEYS, Figures, Site, ctl, has_caught_up, load, purge_logs, until};
use crate::restore::restore;
use crate::{clock, harness, soak};

/// The share of the keys of a full store that make 31 GiB.
const SHARE_OF_KEYS: f64 = 0.86;
/// In the minutes of a transfer, this load writes more log than a group keeps for an ordinary follower.
const ORDERS_PER_S: f64 = 500.0;
/// One part in this number of the snapshot is sent, unless `SOAK_SEND_ALL` is set.
const SENT_DIVISOR: usize = 32;
const DEADLINE: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn soak_a_large_partition_is_replaced_and_restored() -> anyhow::Result<()> {
    let Some(out) = soak::out() else { return Ok(()) };
    let mut figures = Figures::new(&out.join("large-partition.txt"))?;
    let keys = (f64::from(harness::number("SOAK_KEYS", FULL_KEYS)?) * SHARE_OF_KEYS) as u32;
    let fill = Fill::lasting(keys);
    let first = Site::create(1, |command| command).await?;
    first.fill(&fill, clock::wall_unix_ms(), &mut figures)?;
    let mut old = first.command.run().await?;
    purge_logs(&old).await?;

    let second = first.joining()?;
    let mut new = second.command.spawn()?;
    let replaced = load::during(&old, Some(ORDERS_PER_S), async {
        if std::env::var_os("SOAK_SEND_ALL").is_none() {
            let begun = async || Ok(entries(&second.place.data().join("snapshots/in")).pop());
            let incoming = harness::until("the transfer begins", DEADLINE, begun).await?;
            new.kill()?;
            figures.note(link_most_files(first.place.data(), &incoming)?)?;
            new = second.command.spawn()?;
        }
        ensure!(until(DEADLINE, async || has_caught_up(&old).await).await?, "it stays behind:\n{}", old.output());
        Ok(())
    });
    let replaced = replaced.await?;
    figures.note(format!("until the new node has caught up: {replaced}"))?;
    ensure!(ctl(&old, "members replace 1 --with 2").status().await?.success());
    old.kill()?;
    drop(first);
    fill.check(&new).await?;

    let began = clock::now();
    let backups = second.place.root().join("backups");
    fs::create_dir(&backups)?;
    ensure!(ctl(&new, "backup --max-speed 4GiB --to").arg(&backups).status().await?.success());
    figures.note(format!("backup at full speed: {:.1?}", clock::now() - began))?;
    new.kill()?;
    fs::remove_dir_all(second.place.data())?;
    let began = clock::now();
    let file = entries(&backups).pop().context("no backup")?;
    restore(second.place.data(), &["--from", &file.to_string_lossy()]).await?;
    let restored = second.command.run().await?;
    figures.note(format!("restore, until the node serves: {:.1?}", clock::now() - began))?;
    crate::restore::accept_loss(restored.address()).await?;
    fill.check(&restored).await?;
    ensure!(replaced.failed == 0, "calls failed: {replaced}");
    restored.stop().await
}

/// The sender's data, its export and the received files are three copies on one disk. To need only two, the receiver
/// gets most files as hard links, as if an interrupted transfer had left them. It checks them all, and receives the rest.
fn link_most_files(sender: &Path, incoming: &Path) -> anyhow::Result<String> {
    let files = entries(&entries(&sender.join("snapshots/out")).pop().context("no export")?);
    let linked = files.len() - files.len().div_ceil(SENT_DIVISOR);
    entries(incoming).iter().try_for_each(fs::remove_file)?;
    for file in files.iter().take(linked) {
        fs::hard_link(file, incoming.join(file.file_name().context("no name")?))?;
    }
    Ok(format!("{linked} of the snapshot's {} files were linked instead of sent", files.len()))
}

/// The sorted entries of a folder, if it exists.
fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
