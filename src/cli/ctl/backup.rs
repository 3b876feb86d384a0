//! `holdfast ctl backup`: writes a copy of a running node's data to stdout, into a folder of backups, or into a bucket.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::num::NonZeroUsize;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures_util::{StreamExt as _, TryStreamExt as _};
use holdfast_client::proto::v1;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Handle;
use tonic::{Code, Response, Streaming};

use super::{CHANGE_TIMEOUT, with_node};
use crate::base::{clock, limits};
use crate::cli::client::{CommonArgs, NodeConnection};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::location::{BucketUrl, Location};
use crate::cli::output::{self, Output};
use crate::cli::parse;
use crate::storage::backup::bucket::{BackupRun, Bucket, BucketError, StoredBackup, StreamReader};
use crate::storage::backup::{self, BackupFolder};

/// Time between two requests to a node that is still busy with the previous transfer.
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// Flags of `holdfast ctl backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast ctl backup --to s3://backups/holdfast
  holdfast ctl backup --to /var/backups/holdfast --keep 24
  holdfast ctl backup > holdfast.tar
  holdfast restore --check holdfast.tar
  holdfast ctl backup --max-speed 200MiB | ssh backup@10.0.0.9 'umask 077; cat > holdfast.tar'

The file has every stored response, and the keys that sign tokens, unencrypted unless the cluster has a root key. \
docs/operations/backups.md describes \
where to keep it, and how to restore it.")]
pub(super) struct Backup {
    /// Folder for the backups of one cluster, in place of stdout: a path, or an s3://, gs:// or az:// URL, to which only new
    /// tables are sent. The backup is verified, and the node's metric holdfast_backup_age_seconds shows its age
    #[arg(long, value_name = "DIR")]
    to: Option<Location>,

    /// Number of backups that stay in that folder. Older ones are removed once the new one is verified
    #[arg(long, value_name = "COUNT", default_value = "24", requires = "to")]
    keep: NonZeroUsize,

    /// Maximum speed in bytes per second, such as 200MiB
    #[arg(long, value_name = "SIZE", default_value_t = limits::DEFAULT_BACKUP_SPEED, value_parser = parse::size)]
    max_speed: u64,
}

/// Makes the backup.
pub(super) fn run(common: &CommonArgs, backup: &Backup) -> Result<Exit, CommandError> {
    if backup.to.is_none() && io::stdout().is_terminal() {
        let redirect = "a backup is a tar file: set --to DIR, or redirect it, as in \
            `holdfast ctl backup > holdfast.tar`";
        return Err(CommandError::usage(anyhow!(redirect)));
    }
    let request = v1::BackupRequest { max_bytes_per_second: Some(backup.max_speed) };
    // The time limit ends with the first response: until then the node flushes its memory.
    with_node(common, CHANGE_TIMEOUT, async move |node| {
        let Some(to) = &backup.to else {
            return to_stdout(&node, node.response(node.admin().backup(request).await)?).await;
        };
        let mut result = to_location(&node, request, to, backup.keep.get(), common.output).await;
        // A job lists its nodes in a fixed order, because only the same node has the tables of the last backup. A first
        // node that accepts connections, but is cut off or breaks every transfer off, must not prevent every backup.
        let mut any_broke_off = false;
        for next in common.address.all().iter().skip_while(|address| **address != node.address).skip(1) {
            let Err(CommandError { exit, error }) = &result else { break };
            if broke_off(error) {
                any_broke_off = true;
            } else if *exit != Exit::Unavailable {
                break;
            }
            output::emit_stderr(&format!("holdfast: warning: {error:#}: trying {next}"));
            result = match NodeConnection::open(next, &common.credentials.load()?, CHANGE_TIMEOUT).await {
                Ok(other) => to_location(&other, request, to, backup.keep.get(), common.output).await,
                Err(error) => Err(error),
            };
        }
        result.map_err(|failure| if any_broke_off { CommandError::from(failure.error) } else { failure })
    })
}

/// Whether the node is the cause of a failed transfer. Another node does not help if the bucket is.
fn broke_off(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<BucketError>(), Some(BucketError::Archive(_)))
}

async fn to_location(
    node: &NodeConnection,
    request: v1::BackupRequest,
    to: &Location,
    keep: usize,
    format: Output,
) -> Result<Exit, CommandError> {
    // Before anything else can fail. The backup itself reports an error of the node.
    let _ = node.admin().announce_backup(v1::AnnounceBackupRequest {}).await;
    match to {
        Location::Remote(url) => to_bucket(node, request, url, keep, format).await,
        Location::Local(folder) => {
            to_folder(node, node.response(node.admin().backup(request).await)?, folder, keep, format).await
        }
    }
}

async fn to_bucket(
    node: &NodeConnection,
    request: v1::BackupRequest,
    url: &BucketUrl,
    keep: usize,
    format: Output,
) -> Result<Exit, CommandError> {
    let bucket = url.open()?;
    if url.object.is_some() {
        return Err(CommandError::usage(anyhow!("--to names a folder, whose name must not end with .json")));
    }
    let node = node.clone();
    let runtime = Handle::current();
    let backup = tokio::task::spawn_blocking(move || {
        let (run, stored) = transfer(&node, request, &bucket, &runtime)?;
        let unrelated = run.unrelated();
        let loss = unrelated.as_ref().ok().and_then(|found| found.unaccepted_loss);
        runtime.block_on(confirm(&node, stored.manifest.created_unix_ms, loss));
        let unrelated = unrelated.context("the backup is complete, but older ones were not removed")?;
        prune(run, &stored, keep, format)?;
        report_unrelated(&unrelated.backups, loss)
    });
    backup.await.context("the backup has failed")?
}

/// Stores a backup. A node ends a transfer that is not read for a minute, as happens while the provider is unavailable. A
/// new run then continues with the tables that the bucket still lacks. Blocks.
fn transfer(
    node: &NodeConnection,
    request: v1::BackupRequest,
    bucket: &Bucket,
    runtime: &Handle,
) -> Result<(BackupRun, StoredBackup), CommandError> {
    let mut resumes = 0;
    loop {
        #[expect(clippy::disallowed_methods, reason = "it names a run, and no simulation has this command")]
        let run =
            BackupRun::begin(bucket.clone(), clock::wall_unix_ms(), rand::random()).context("no backup was made")?;
        let request = v1::BackupChangesRequest { backup: Some(request), known_tables: run.known_tables() };
        let chunks = match resumes {
            0 => node.response(runtime.block_on(node.admin().backup_changes(request)))?,
            _ => runtime.block_on(resume_transfer(node, request)).context("no backup was made")?,
        };
        let parts = chunks.map_ok(data_of).map_err(|status| io::Error::other(status.message().to_owned()));
        match run.store(StreamReader::new(parts.boxed(), runtime.clone())) {
            Err(error @ BucketError::Archive(_)) if resumes < limits::MAX_BACKUP_RESUMES => {
                output::emit_stderr(&format!("holdfast: warning: {error}; asking it for the tables that are missing"));
            }
            stored => return Ok((run, stored.context("no backup was made")?)),
        }
        resumes += 1;
    }
}

/// A node refuses the next transfer until it has noticed the end of the previous one, and deleted its copy.
async fn resume_transfer(
    node: &NodeConnection,
    request: v1::BackupChangesRequest,
) -> Result<Streaming<v1::BackupChunk>, BucketError> {
    let until = clock::monotonic().plus(Duration::from_millis(2 * limits::BACKUP_STALL_MS));
    loop {
        match node.admin().backup_changes(request.clone()).await {
            Err(status) if status.code() == Code::FailedPrecondition && clock::monotonic() < until => {
                tokio::time::sleep(BUSY_PAUSE).await;
            }
            // A transfer that broke off has the exit code of a failure, whatever prevents the next one.
            answer => {
                return node.response(answer).map_err(|failure| BucketError::Archive(io::Error::other(failure.line())));
            }
        }
    }
}

fn prune(
    run: BackupRun,
    StoredBackup { url, manifest, sent_bytes }: &StoredBackup,
    keep: usize,
    format: Output,
) -> Result<Exit, CommandError> {
    let bytes: u64 = manifest.files.iter().map(|file| file.bytes).sum();
    if format == Output::Text {
        let (size, sent) = (output::bytes(bytes), output::bytes(*sent_bytes));
        output::emit(&format!("{url} is complete, with {size}, of which {sent} were sent and verified\n"))?;
    }
    let pruned = run.prune(&manifest.cluster_id, keep, limits::BUCKET_RUN_IDLE_MS);
    let pruned = pruned.context("the backup is complete, but older ones were not removed")?;
    format.print(
        &format!("older backups removed: {}\n", pruned.backups),
        &json!({ "backup": url, "bytes": bytes, "sent_bytes": sent_bytes, "removed_backups": pruned.backups }),
    )?;
    if let Some(mark) = pruned.deferred_by {
        output::emit_stderr(&format!(
            "holdfast: warning: old data stays until a later backup, because another one runs or was just killed: {mark}"
        ));
    }
    Ok(Exit::Ok)
}

async fn to_stdout(node: &NodeConnection, chunks: Streaming<v1::BackupChunk>) -> Result<Exit, CommandError> {
    output::make_stdout_private();
    let stdout = io::stdout().as_fd().try_clone_to_owned().context("cannot write to stdout")?;
    let bytes = write(node, chunks, stdout.into(), "stdout").await.map_err(|CommandError { exit, error }| {
        CommandError { exit, error: error.context("the backup is incomplete, delete what was written") }
    })?;
    output::emit_stderr(&format!(
        "holdfast: the backup is complete, with {}; verify the file with `holdfast restore --check FILE`",
        output::bytes(bytes)
    ));
    Ok(Exit::Ok)
}

async fn to_folder(
    node: &NodeConnection,
    chunks: Streaming<v1::BackupChunk>,
    path: &Path,
    keep: usize,
    format: Output,
) -> Result<Exit, CommandError> {
    let name = path.display().to_string();
    let cannot_write = || format!("cannot write to {name}");
    let folder = BackupFolder::lock(path).with_context(cannot_write)?;
    let bytes = write(node, chunks, folder.create().with_context(cannot_write)?, &name).await?;
    let written = File::open(folder.partial()).with_context(cannot_write)?;
    // The connection stays alive meanwhile: behind a load balancer, a new one could reach another node.
    let checked = tokio::task::spawn_blocking(move || backup::check(written)).await.context("cannot verify")?;
    let created_unix_ms = checked.context("the new backup is damaged, and was removed")?.created_unix_ms;
    let (file, removed) = folder.finish(created_unix_ms, keep).with_context(cannot_write)?;
    let (shown, size) = (file.display().to_string(), output::bytes(bytes));
    format.print(
        &format!("{shown} is complete and verified, with {size}; older backups removed: {removed}\n"),
        &json!({ "backup": shown, "bytes": bytes, "sent_bytes": bytes, "removed_backups": removed }),
    )?;
    let unrelated = backup::unrelated_to(&file).with_context(|| format!("cannot read {name}"))?;
    confirm(node, created_unix_ms, unrelated.unaccepted_loss).await;
    let names = Vec::from_iter(unrelated.backups.iter().map(|file| file.display().to_string()));
    report_unrelated(&names, unrelated.unaccepted_loss)
}

fn report_unrelated(backups: &[String], loss: Option<u64>) -> Result<Exit, CommandError> {
    let Some(newest) = backups.last() else { return Ok(Exit::Ok) };
    if loss.is_some() {
        return Err(anyhow!(
            "the node was started on older data, and has lost keys that {newest} has: restore that backup, or seal the \
             keys and run `holdfast ctl accept-loss` (docs/operations/outdated-data.md#the-whole-cluster-went-back)"
        )
        .into());
    }
    output::emit_stderr(&format!(
        "holdfast: warning: the backups of another cluster with the same id stay ({}, the newest is {newest}). If this \
         cluster was created anew, it grants their keys again: stop the callers and restore. \
         Otherwise delete those backups (docs/operations/backups.md#another-cluster-with-the-same-id)",
        backups.len()
    ));
    Ok(Exit::Ok)
}

async fn confirm(node: &NodeConnection, created_unix_ms: u64, loss_at_origin: Option<u64>) {
    let request = v1::ConfirmBackupRequest { created_unix_ms, loss_at_origin };
    let confirmed = node.response(node.admin().confirm_backup(request).await);
    if let Err(CommandError { error, .. }) = confirmed {
        output::emit_stderr(&format!("holdfast: warning: the node's metric does not count this backup: {error:#}"));
    }
}

/// Prints the warning of a chunk, and returns its bytes.
fn data_of(chunk: v1::BackupChunk) -> bytes::Bytes {
    if !chunk.warning.is_empty() {
        output::emit_stderr(&format!("holdfast: warning: {}", chunk.warning));
    }
    chunk.data
}

/// Writes and syncs the archive. Returns its size in bytes. `name` stands for the file in messages.
async fn write(
    node: &NodeConnection,
    mut chunks: Streaming<v1::BackupChunk>,
    file: File,
    name: &str,
) -> Result<u64, CommandError> {
    let cannot_write = || format!("cannot write to {name}");
    // Does not block the connection while the reader of a pipe is slow.
    let mut out = tokio::fs::File::from_std(file);
    let mut bytes = 0_u64;
    while let Some(chunk) = node.response(chunks.message().await.map(Response::new))? {
        let data = data_of(chunk);
        out.write_all(&data).await.with_context(cannot_write)?;
        bytes = bytes.saturating_add(u64::try_from(data.len()).unwrap_or_default());
    }
    out.flush().await.with_context(cannot_write)?;
    match out.sync_all().await {
        // Not a file.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(bytes),
        synced => Ok(synced.map(|()| bytes).with_context(cannot_write)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_of_the_node_passes_the_job_on() {
        let failure = |cause: BucketError| anyhow::Error::new(cause).context("no backup was made");
        assert!(broke_off(&failure(BucketError::Archive(io::Error::other("reset")))));
        assert!(!broke_off(&failure(BucketError::Revoked)));
    }
}
