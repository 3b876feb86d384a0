//! A disk that fails during a backup. The backup fails too, or it has every key that was acknowledged before it began.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};

use crate::acknowledged_keys::{self, AcknowledgedKey};
use crate::backup;
use crate::client::Client;
use crate::cluster::{self, ClusterConfig};
use crate::harness::{NodeCommand, TestFolder, free_address};
use crate::machine_faults::{Requirement, Strace, available};
use crate::restore::{accept_loss, restore};

/// Makes a backup in a folder, and returns whether it has reported success.
async fn try_backup(node: SocketAddr, folder: &Path) -> anyhow::Result<bool> {
    Ok(backup::end(backup::start(node, &folder.join("backup.tar"), &["--max-speed", "1GiB"])?).await?.0)
}

/// Restores that backup, and checks its keys. `start` runs a node on the folder `restored`.
async fn expect_in_backup(
    keys: &[AcknowledgedKey],
    folder: &Path,
    gone: &[&str],
    start: NodeCommand,
) -> anyhow::Result<()> {
    let file = folder.join("backup.tar");
    restore(&folder.join("restored"), &[&["--from", &*file.to_string_lossy()], gone].concat()).await?;
    let restored = start.run().await?;
    accept_loss(restored.address()).await?;
    acknowledged_keys::expect_all(restored.address(), keys).await
}

/// Fails the first call of each kind in every thread, then the second, and so on until a backup makes no further one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_at_any_step_fails_the_backup_or_loses_no_key() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    let mut failures = 0;
    for (calls, error) in
        [("fdatasync", "EIO"), ("fsync", "EIO"), ("/^link", "ENOSPC"), ("/^rename", "ENOSPC"), ("/^mkdir", "ENOSPC")]
    {
        for step in 1.. {
            let place = TestFolder::new()?;
            let mut node = place.start().run().await?;
            let keys = acknowledged_keys::fill(&Client::grpc(node.address())?, 0..40, &[100, 60_000]).await?;
            let strace = Strace::inject(node.pid(), calls, &format!("error={error}:when={step}"), place.root()).await?;
            let is_complete = try_backup(node.address(), place.root()).await?;
            strace.detach()?;
            node.kill()?;
            if is_complete {
                let start = NodeCommand::new(&place.root().join("restored"));
                expect_in_backup(&keys, place.root(), &[], start).await.with_context(|| format!("{calls} {step}"))?;
            }
            failures += u32::from(!is_complete);
            if !std::fs::read_to_string(place.root().join("strace.log"))?.contains("(INJECTED)") {
                ensure!(
                    is_complete && step > 1,
                    "without an error at {calls} {step}, the backup is complete: {is_complete}"
                );
                break;
            }
        }
    }
    ensure!(failures > 0, "no error has reached a backup");
    Ok(())
}

/// The other two nodes commit the keys, so this one has answered for entries that its log never gets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_that_stalls_and_then_fails_leaves_no_backup_that_lacks_keys() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let (address, pid) = (cluster.addresses(1)?.api, cluster.process(1)?.pid());
        // Only the log fails: an error in the backup's own files would end the backup, whatever it knows of the log.
        let fault = "error=EIO:delay_enter=5000000:when=1";
        let log = Strace::inject_into(pid, "holdfast-log", "fdatasync", fault, cluster.root()).await?;
        // The main thread shuts a failed node down, which ends a backup too. Here it is late.
        let main = Strace::inject_into(pid, "holdfast", "futex", "delay_exit=30000000", cluster.root()).await?;
        let keys = acknowledged_keys::fill(&Client::grpc(address)?, 0..40, &[100]).await?;
        let is_complete = try_backup(address, cluster.root()).await?;
        [log, main].into_iter().try_for_each(Strace::detach)?;
        (1..=3).try_for_each(|node| cluster.reap(node))?;
        if is_complete {
            let start = NodeCommand::member(&cluster.root().join("restored"), free_address()?).flag("--node-id", 1);
            let start = start.flag("--join", free_address()?).flag("--peer-listen", free_address()?);
            expect_in_backup(&keys, cluster.root(), &["--gone", "2,3"], start).await?;
        }
        Ok(())
    })
    .await
}
