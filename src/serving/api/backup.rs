//! Sends a backup of this node, as `backup` formats it. A task reads the files at a limited speed and waits for the client
//! before it reads on. It ends when the client goes away or reads nothing for a while.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, TryStreamExt as _, stream};
use holdfast_client::proto::v1::{BackupChunk, BackupRequest};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::codegen::BoxStream;

use super::access::{Caller, ReadKind};
use super::error::{ApiError, Code};
use super::grpc::Services;
use crate::base::clock;
use crate::base::limits;
use crate::base::platform;
use crate::region::Region;
use crate::region::failure::Cause;
use crate::router::cluster::Cluster;
use crate::rules::cluster_config::protection::Stage;
use crate::storage::backup::{ArchiveWriter, BackupProtection, FORMAT, Manifest};
use crate::storage::store::LiveCopy;

const EXPANDING: &str = "the cluster is getting its second region, and cannot be restored from a backup of this time: retry \
    when that region has joined";
const CLOSED: &str = "the cluster was restored, and its backups would replace those that it may still need: run `holdfast ctl \
    accept-loss` first";
const BUSY: &str = "another backup of this node is running, and there can be one at a time: retry when it has ended";
/// Retry time after a backup that failed half-way.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) type BackupStream = BoxStream<BackupChunk>;

/// Copies the data, writes the audit entry, and starts to send. With `known_tables` the archive is a partial one.
pub(super) async fn start(
    services: &Services,
    caller: &Caller,
    request: &BackupRequest,
    known_tables: Option<Vec<String>>,
) -> Result<BackupStream, ApiError> {
    let speed = request.max_bytes_per_second.unwrap_or(limits::DEFAULT_BACKUP_SPEED);
    if !limits::BACKUP_SPEED.contains(&speed) {
        let (least, most) = (limits::BACKUP_SPEED.start(), limits::BACKUP_SPEED.end());
        let detail = format!("a speed of {speed} bytes per second is out of bounds: use {least} to {most}");
        return Err(ApiError::Input { code: Code::InputInvalid, field: "max_bytes_per_second", detail });
    }
    let region = services.router.region();
    if !region.backups().is_restorable() {
        return Err(ApiError::BackupRefused(EXPANDING));
    }
    let began_unix_ms = clock::wall_unix_ms();
    let positions = services.router.catch_up().await?;
    if region.cluster_config().losses.is_closed {
        return Err(ApiError::BackupRefused(CLOSED));
    }
    let root_key = region.protection().active_root_key();
    let protection = protection(region, began_unix_ms).await?;
    let mut warning = protection.warning();
    let manifest = Manifest { protection: Some(protection), ..manifest(region, positions) };
    let copy = region.backups().copy_data().await?.ok_or(ApiError::BackupRefused(BUSY))?;
    let mut archive = ArchiveWriter::new(copy.path(), manifest).map_err(|error| failed(error.to_string()))?;
    archive.set_origin(region.backups().origin(&copy)?);
    if let Some(known) = known_tables {
        archive.omit(known);
    }
    let archive = OpenArchive(Some((archive, copy)));
    if region.protection().active_root_key() != root_key {
        return Err(failed("the root key was replaced while the backup began: retry"));
    }
    // After the copy, so that a refused backup has no entry. It needs no other majority than `catch_up` did.
    let target = format!("all data of node {}", region.node_id());
    caller.audit_read(&services.router, ReadKind::Backup, &target).await?;
    let (queue, chunks) = mpsc::channel(limits::MAX_WAITING_BACKUP_CHUNKS);
    let mut sender = JoinSet::new();
    sender.spawn(send(Arc::clone(&services.cluster), archive, speed, queue).boxed());
    let parts = stream::unfold(Some((chunks, sender)), async |open| {
        let (mut chunks, mut sender) = open?;
        if let Some(data) = chunks.recv().await {
            return Some((Ok(data), Some((chunks, sender))));
        }
        let error = match sender.join_next().await? {
            Ok(Ok(())) => return None,
            Ok(Err(error)) => error,
            Err(panicked) => failed(panicked.to_string()),
        };
        Some((Err(tonic::Status::from(error)), None))
    });
    Ok(Box::pin(parts.map_ok(move |data| BackupChunk { data, warning: warning.take().unwrap_or_default() })))
}

/// Read before the copy is made: a cleanup that ends meanwhile may have left its bytes there.
async fn protection(region: &Region, began_unix_ms: u64) -> Result<BackupProtection, ApiError> {
    let erased = region.protection().erasures(began_unix_ms).await?;
    let config = region.cluster_config();
    let unfinished = || config.protection.cleanups.values().filter(|cleanup| cleanup.stage < Stage::Done);
    Ok(BackupProtection {
        root_key_id: region.protection().active_root_key().map(|id| id.to_string()),
        unfinished_erasures: unfinished().filter(|cleanup| cleanup.erases.is_some()).count(),
        unfinished_encryption: unfinished().any(|cleanup| cleanup.erases.is_none()),
        erased,
    })
}

fn manifest(region: &Region, positions: Vec<u64>) -> Manifest {
    let status = region.admin().status();
    Manifest {
        format: FORMAT,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: status.cluster_id,
        region: status.region.as_str().to_owned(),
        node_id: status.node_id,
        created_unix_ms: clock::wall_unix_ms(),
        positions,
        files: Vec::new(),
        protection: None,
    }
}

fn failed(reason: impl Into<String>) -> ApiError {
    ApiError::from(Cause::other(reason, RETRY_AFTER).definite())
}

/// The archive with the files that it reads.
struct OpenArchive(Option<(ArchiveWriter, LiveCopy)>);

impl Drop for OpenArchive {
    fn drop(&mut self) {
        // Deletes many files, which blocks. The store logs failures.
        let files = self.0.take();
        drop(platform::run_blocking(move || drop(files)));
    }
}

/// Sends the whole archive at up to `speed` bytes per second.
async fn send(
    cluster: Arc<Cluster>,
    mut archive: OpenArchive,
    speed: u64,
    queue: mpsc::Sender<bytes::Bytes>,
) -> Result<(), ApiError> {
    tracing::info!(speed, "a backup begins");
    let (mut bytes, mut next) = (0_u64, clock::monotonic());
    loop {
        let region = cluster.region().filter(|_| !cluster.is_stopping());
        let region = region.ok_or_else(|| failed("the node is shutting down: call another one"))?;
        // The files of the copy take more and more space, as the node replaces its own.
        region.disk().check()?;
        drop(region);
        let read = platform::run_blocking(move || {
            let chunk = archive.0.as_mut().map_or(Ok(None), |(archive, _)| archive.next_chunk());
            (archive, chunk)
        });
        let (open, chunk) = read.await.map_err(|panicked| failed(panicked.to_string()))?;
        archive = open;
        let Some(chunk) = chunk.map_err(|error| failed(error.to_string()))? else { break };
        let length = u64::try_from(chunk.len()).unwrap_or(u64::MAX);
        bytes = bytes.saturating_add(length);
        tokio::time::sleep(next.since(clock::monotonic())).await;
        next = next.max(clock::monotonic()).plus(Duration::from_secs(length).div_f64(speed as f64));
        let stall = Duration::from_millis(limits::BACKUP_STALL_MS);
        match tokio::time::timeout(stall, queue.send(chunk.into())).await {
            Ok(Ok(())) => {}
            // The client is gone.
            Ok(Err(_)) => return Ok(()),
            Err(_) => {
                tracing::warn!(bytes, "a backup was aborted, because its client does not read it");
                return Err(failed(format!("the client read nothing for {} ms", limits::BACKUP_STALL_MS)));
            }
        }
    }
    // The next backup is refused until the files of this one are deleted.
    let files = archive.0.take();
    platform::run_blocking(move || drop(files)).await.map_err(|panicked| failed(panicked.to_string()))?;
    tracing::info!(bytes, "a backup is complete");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::fixture::{Fixture, test_deadline};

    #[tokio::test]
    async fn the_next_backup_may_begin_when_one_has_ended() {
        let node = Fixture::sole_voter().await;
        let cluster = Cluster::new(Arc::clone(&node.peers), true);
        cluster.set_region(&node.region);
        for _ in 0..10 {
            let copy = node.region.backups().copy_data().await.unwrap().unwrap();
            let path = copy.path().to_owned();
            let archive = ArchiveWriter::new(&path, manifest(&node.region, Vec::new())).unwrap();
            let (queue, _chunks) = mpsc::channel(1_000);
            send(Arc::clone(&cluster), OpenArchive(Some((archive, copy))), u64::MAX, queue).await.unwrap();
            assert!(!path.exists());
        }
    }

    #[tokio::test]
    async fn a_client_that_reads_nothing_ends_its_backup() {
        let node = Fixture::sole_voter().await;
        let copy = node.region.backups().copy_data().await.unwrap().unwrap();
        let path = copy.path().to_owned();
        let archive = ArchiveWriter::new(&path, manifest(&node.region, Vec::new())).unwrap();
        let (queue, _chunks) = mpsc::channel(1);
        queue.send(bytes::Bytes::new()).await.unwrap();
        // The timers below end at once.
        tokio::time::pause();
        let cluster = Cluster::new(Arc::clone(&node.peers), true);
        cluster.set_region(&node.region);
        let stalled = send(cluster, OpenArchive(Some((archive, copy))), limits::DEFAULT_BACKUP_SPEED, queue).await;
        assert!(stalled.is_err_and(|error| error.to_string().contains("read nothing for 60000 ms")));
        while path.exists() {
            assert!(clock::monotonic() < test_deadline());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
