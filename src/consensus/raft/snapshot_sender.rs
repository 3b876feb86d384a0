//! Sends a snapshot to a follower: sends a header, receives the position from which parts are needed, sends the parts,
//! and receives the confirmation that the snapshot is installed. HTTP/2 flow control limits the sender to the
//! follower's pace. Either end aborts if the other makes no progress.
//!
//! After a failed transfer openraft requests a snapshot again and gets the same one (`snapshot_exports`), so the
//! follower continues with what it has received.

#[cfg(test)]
mod tests;

use std::future::Future;
use std::os::unix::fs::FileExt as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{Stream, stream};
use openraft::StorageError;
use openraft::alias::ErrorSourceOf;
use openraft::errors::{ErrorSource as _, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::storage::Snapshot;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::base::clock;
use crate::base::ids::GroupId;
use crate::base::limits;
use crate::base::peer_proto::v1::snapshot_part::Part;
use crate::base::peer_proto::v1::snapshot_progress::Progress;
use crate::base::peer_proto::v1::{HelloRequest, SnapshotChunk, SnapshotFile, SnapshotHeader, SnapshotPart};
use crate::base::platform;
use crate::base::telemetry::metrics::{self, Direction};
use crate::consensus::peers::{Client, Peers};
use crate::consensus::raft::snapshot_builder::SnapshotData;
use crate::consensus::raft::snapshot_exports::OutgoingSnapshot;
use crate::consensus::raft::types::{
    Leader, Members, NodeId, Types, Vote, entry_id_to, stored_members_to, vote_message, vote_of,
};
use crate::storage::store::{Export, FilePosition, StoreError};

const STALL: Duration = Duration::from_millis(limits::SNAPSHOT_STALL_MS);

type SnapshotSendError = StreamingError<Types>;

/// Every failure except the end of the group is retried with backoff: the cause may be the network, the follower, or a
/// disk that is full for now.
fn unreachable(why: impl std::fmt::Display) -> SnapshotSendError {
    StreamingError::Unreachable(Unreachable::from_string(why.to_string()))
}

/// Sends a snapshot to `target`. Returns when it is installed there, or when `cancel` completes.
pub(super) async fn send(
    peers: &Peers,
    target: NodeId,
    group: GroupId,
    vote: Vote,
    snapshot: Snapshot<Leader, Members, SnapshotData>,
    cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
) -> Result<SnapshotResponse<Types>, SnapshotSendError> {
    let sent = async {
        let SnapshotData::Outgoing(outgoing) = snapshot.snapshot else {
            return Err(unreachable("the group is still starting: it has no snapshot to send yet"));
        };
        let begun = clock::monotonic();
        let sent = transfer(peers, target, group, vote, &outgoing).await;
        metrics::count_snapshot(Direction::Sent, sent.is_ok(), clock::monotonic().since(begun));
        if let Err(error) = &sent {
            tracing::info!(%group, target, snapshot = outgoing.id(), %error, "a snapshot was not sent: retrying");
        }
        sent
    };
    tokio::select! {
        closed = pin!(cancel) => Err(StreamingError::Closed(closed)),
        sent = sent => sent,
    }
}

async fn transfer(
    peers: &Peers,
    target: NodeId,
    group: GroupId,
    vote: Vote,
    outgoing: &Arc<OutgoingSnapshot>,
) -> Result<SnapshotResponse<Types>, SnapshotSendError> {
    let client = || peers.bulk_client(target).ok_or_else(|| unreachable(format!("node {target} has no address")));
    // Checks that the node answers before a snapshot is written for it.
    let mut probe = client()?;
    let hello = timeout(STALL, probe.hello(HelloRequest::default())).await;
    hello.map_err(|_| unreachable("the follower does not answer"))?.map_err(unreachable)?;
    let _sending = outgoing.begin_transfer(target).ok_or_else(|| unreachable("the group is stopping"))?;
    let export = outgoing.export().await.map_err(|error| match error {
        StoreError::Damaged(_) | StoreError::Broken(_) => {
            StreamingError::StorageError(StorageError::read_snapshot(None, ErrorSourceOf::<Types>::from_error(&error)))
        }
        StoreError::Disk(_) | StoreError::InUse { .. } | StoreError::Identity { .. } => unreachable(error),
    })?;
    let meta = outgoing.meta();
    let header = SnapshotHeader {
        partition: u32::from(group.0),
        vote: Some(vote_message(&vote)),
        last: meta.last_log_id.as_ref().map(entry_id_to),
        membership: Some(stored_members_to(&meta.last_membership)),
        snapshot_id: format!("{}-{}", peers.me().node_id, outgoing.id()),
        files: export.files().iter().map(|file| SnapshotFile { bytes: file.bytes, crc32c: file.crc32c }).collect(),
        term_boundaries: peers.runs().term_boundaries.through(group, meta.last_log_id.map_or(0, |id| id.index)),
    };
    exchange(client()?, header, export).await.map_err(unreachable).map(SnapshotResponse::new)
}

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("{0}")]
    Status(#[from] tonic::Status),
    #[error("the follower ended the transfer without a reply")]
    NoReply,
    #[error("the follower sent an unexpected reply")]
    UnexpectedReply,
    #[error("the transfer made no progress for too long")]
    Stalled,
    #[error("a file of the snapshot cannot be read: {0}")]
    File(String),
}

/// Progress of the stream of parts, which the task that waits for the answer reads.
#[derive(Default)]
struct SendProgress {
    parts: AtomicU64,
    /// Set when all parts are sent, so that only the installation is missing.
    all_sent: std::sync::atomic::AtomicBool,
    failed: std::sync::OnceLock<String>,
}

async fn exchange(mut client: Client, header: SnapshotHeader, export: Arc<Export>) -> Result<Vote, TransferError> {
    let install = install_timeout(export.files().iter().map(|file| file.bytes).sum());
    let (start, from) = oneshot::channel();
    let sent = Arc::new(SendProgress::default());
    let parts = part_stream(header, export, from, Arc::clone(&sent));
    let answers = timeout(STALL, client.install_snapshot(parts)).await.map_err(|_| TransferError::Stalled)??;
    let mut answers = answers.into_inner();
    let first = timeout(install, answers.message()).await.map_err(|_| TransferError::Stalled)??;
    match first.and_then(|answer| answer.progress).ok_or(TransferError::NoReply)? {
        Progress::Installed(vote) => return Ok(vote_of(&vote)),
        Progress::From(position) => {
            let file = usize::try_from(position.file).unwrap_or(usize::MAX);
            // If the receiver is dropped, the call has ended, and its answer has the reason.
            let _ = start.send(FilePosition { file, offset: position.offset });
        }
    }
    let mut sent_before = 0;
    loop {
        let all = sent.all_sent.load(Ordering::Relaxed);
        let Ok(answer) = timeout(if all { install } else { STALL }, answers.message()).await else {
            let now = sent.parts.load(Ordering::Relaxed);
            // A part that was sent just now gets its full timeout too.
            if now == sent_before && all == sent.all_sent.load(Ordering::Relaxed) {
                return Err(TransferError::Stalled);
            }
            sent_before = now;
            continue;
        };
        if let Some(error) = sent.failed.get() {
            return Err(TransferError::File(error.clone()));
        }
        return match answer?.and_then(|answer| answer.progress).ok_or(TransferError::NoReply)? {
            Progress::Installed(vote) => Ok(vote_of(&vote)),
            Progress::From(_) => Err(TransferError::UnexpectedReply),
        };
    }
}

/// How long the follower may be silent while it checks or installs a snapshot of this size. The connection's keep-alive
/// notices a follower that is gone much sooner.
fn install_timeout(bytes: u64) -> Duration {
    Duration::from_millis(limits::SNAPSHOT_INSTALL_MS)
        + Duration::from_secs(bytes / limits::MIN_SNAPSHOT_CHECK_BYTES_PER_S)
}

/// The state of the stream of parts.
enum PartStage {
    Header(Box<SnapshotHeader>, oneshot::Receiver<FilePosition>),
    Wait(oneshot::Receiver<FilePosition>),
    At(FilePosition),
}

/// The header, followed by the parts from the position that the receiver requests. Each part is read when the
/// connection has room for it.
fn part_stream(
    header: SnapshotHeader,
    export: Arc<Export>,
    from: oneshot::Receiver<FilePosition>,
    sent: Arc<SendProgress>,
) -> impl Stream<Item = SnapshotPart> + Send + 'static {
    stream::unfold(PartStage::Header(Box::new(header), from), move |next| {
        let (export, sent) = (Arc::clone(&export), Arc::clone(&sent));
        async move {
            let at = match next {
                PartStage::Header(header, from) => {
                    return Some((SnapshotPart { part: Some(Part::Header(*header)) }, PartStage::Wait(from)));
                }
                PartStage::Wait(from) => from.await.ok()?,
                PartStage::At(position) => position,
            };
            sent.parts.fetch_add(1, Ordering::Relaxed);
            let Some(file) = export.files().get(at.file).copied() else {
                sent.all_sent.store(true, Ordering::Relaxed);
                return None;
            };
            match read_part(export, at, file.bytes).await {
                Ok(data) => {
                    let offset = at.offset.saturating_add(u64::try_from(data.len()).unwrap_or(u64::MAX));
                    let next = match offset < file.bytes {
                        true => FilePosition { file: at.file, offset },
                        false => FilePosition { file: at.file.saturating_add(1), offset: 0 },
                    };
                    metrics::count_snapshot_bytes(Direction::Sent, data.len());
                    let file = u32::try_from(at.file).unwrap_or(u32::MAX);
                    let chunk = SnapshotChunk { file, offset: at.offset, data: data.into() };
                    Some((SnapshotPart { part: Some(Part::Chunk(chunk)) }, PartStage::At(next)))
                }
                Err(error) => {
                    // Set once: the stream ends with the first error.
                    let _ = sent.failed.set(error);
                    None
                }
            }
        }
    })
}

async fn read_part(export: Arc<Export>, at: FilePosition, bytes: u64) -> Result<Vec<u8>, String> {
    let part = bytes.saturating_sub(at.offset).min(limits::SNAPSHOT_CHUNK_BYTES as u64);
    let read = platform::run_blocking(move || {
        let mut data = vec![0; usize::try_from(part).unwrap_or_default()];
        std::fs::File::open(export.path(at.file))?.read_exact_at(&mut data, at.offset)?;
        Ok::<_, std::io::Error>(data)
    });
    read.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}
