//! Receives a snapshot from the leader: verifies the parts that are already on disk, requests the rest, and installs
//! the complete snapshot. The receiving side of `snapshot_sender`.
//!
//! Deliberately absent: authentication (`api/peer_service` does it), and the files on disk (`store`).

use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _, stream};
use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::Snapshot;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tonic::Status;

use crate::base::clock;
use crate::base::limits;
use crate::base::peer_proto::v1::snapshot_part::Part;
use crate::base::peer_proto::v1::snapshot_progress::Progress;
use crate::base::peer_proto::v1::{SnapshotHeader, SnapshotPart, SnapshotPosition, SnapshotProgress};
use crate::base::platform;
use crate::base::telemetry::metrics::{self, Direction};
use crate::consensus::raft::group::Group;
use crate::consensus::raft::snapshot_builder::SnapshotData;
use crate::consensus::raft::snapshot_exports::Meta;
use crate::consensus::raft::types::{EntryId, Vote, entry_id_from, stored_members_from, vote_message, vote_of};
use crate::storage::codec::{CodecError, pb};
use crate::storage::store::{FilePosition, IncomingSnapshot, ReceiveError, ReceivedFiles, SnapshotFile};

const STALL: Duration = Duration::from_millis(limits::SNAPSHOT_STALL_MS);

/// A complete snapshot. No other one is received until it is installed or found not to be needed.
#[derive(Debug)]
pub(super) struct ReceivedSnapshot {
    pub(super) received: ReceivedFiles,
    pub(super) permits: ReceivePermits,
    pub(super) term_boundaries: Vec<pb::LogId>,
}

/// The permits for receiving a snapshot: the group's only one, and one of the node's.
#[derive(Debug)]
pub(super) struct ReceivePermits(#[expect(dead_code, reason = "held, never read")] [OwnedSemaphorePermit; 2]);

/// A snapshot that is being received.
struct IncomingTransfer<S> {
    group: Group,
    vote: Vote,
    meta: Meta,
    term_boundaries: Vec<pb::LogId>,
    incoming: IncomingSnapshot,
    permits: ReceivePermits,
    parts: S,
}

enum ReceivePhase<S> {
    Begin(Box<Group>, Box<SnapshotHeader>, S),
    Receive(Box<IncomingTransfer<S>>),
    End,
}

type ProgressResult = Result<SnapshotProgress, Status>;

fn progress_message(progress: Progress) -> SnapshotProgress {
    SnapshotProgress { progress: Some(progress) }
}

fn invalid_message(error: CodecError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn to_status(refused: ReceiveError) -> Status {
    match &refused {
        ReceiveError::Invalid(_) | ReceiveError::OutOfOrder { .. } => Status::invalid_argument(refused.to_string()),
        ReceiveError::Damaged { .. } => Status::data_loss(refused.to_string()),
        ReceiveError::Store(_) => Status::resource_exhausted(refused.to_string()),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ReceiveError> + Send + 'static,
) -> Result<T, Status> {
    let result = platform::run_blocking(work).await;
    result.map_err(|error| Status::internal(error.to_string()))?.map_err(to_status)
}

impl Group {
    /// Receives a snapshot whose header is already read. The first answer contains the position from which `parts` must
    /// start, or states that the snapshot is not needed; the last one states that it is installed. Dropping the stream
    /// of answers aborts the transfer; a later call for the same snapshot continues from there.
    pub(crate) fn peer_snapshot<S>(&self, header: SnapshotHeader, parts: S) -> BoxStream<'static, ProgressResult>
    where
        S: Stream<Item = Result<SnapshotPart, Status>> + Send + Unpin + 'static,
    {
        let begin = ReceivePhase::Begin(Box::new(self.clone()), Box::new(header), parts);
        let answers = stream::unfold(begin, async |phase| match phase {
            ReceivePhase::Begin(group, header, parts) => Some(match begin_transfer(*group, *header, parts).await {
                Ok((first, next)) => (Ok(first), next),
                Err(status) => (Err(status), ReceivePhase::End),
            }),
            ReceivePhase::Receive(coming) => Some((coming.receive().await, ReceivePhase::End)),
            ReceivePhase::End => None,
        });
        Box::pin(answers)
    }

    pub(super) fn my_vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }
}

async fn begin_transfer<S>(
    group: Group,
    header: SnapshotHeader,
    parts: S,
) -> Result<(SnapshotProgress, ReceivePhase<S>), Status> {
    let vote = vote_of(&header.vote.ok_or_else(|| Status::invalid_argument("a snapshot without a vote"))?);
    let last = header.last.as_ref().map(entry_id_from);
    let last = last.ok_or_else(|| Status::invalid_argument("a snapshot without its last entry"))?;
    let term_boundaries = header.term_boundaries;
    // The snapshot would replace this node's state, which may be the only proof that a majority has forgotten entries.
    group.stop_if_contradicted(vote, term_boundaries.iter().map(entry_id_from).chain([last]));
    if let Some(reason) = group.stop_reason() {
        return Err(Status::unavailable(format!("the partition has stopped: {reason}")));
    }
    let mine = group.my_vote();
    if mine > vote || group.applied() >= Some(last) {
        return Ok((progress_message(Progress::Installed(vote_message(&mine))), ReceivePhase::End));
    }
    check_consistent(&group, vote, last)?;
    let last_membership = stored_members_from(header.membership).map_err(invalid_message)?;
    group.require_no_predecessor(last_membership.membership()).map_err(|why| Status::unavailable(why.to_string()))?;
    let meta = Meta { last_log_id: Some(last), last_membership };
    let busy = |what| Status::resource_exhausted(format!("{what} cannot receive another snapshot now: retry later"));
    let permits = ReceivePermits([
        group.try_receive_permit().ok_or_else(|| busy("the partition"))?,
        group.store().try_install_permit().ok_or_else(|| busy("the node"))?,
    ]);
    let files = header.files.iter().map(|file| SnapshotFile { bytes: file.bytes, crc32c: file.crc32c }).collect();
    let (store, id) = (group.store().clone(), header.snapshot_id);
    let incoming = blocking(move || store.receive(&id, files)).await?;
    // If all files are complete, the position is after the last one.
    let at = incoming.position().unwrap_or(FilePosition { file: header.files.len(), offset: 0 });
    let file = u32::try_from(at.file).unwrap_or(u32::MAX);
    let from = progress_message(Progress::From(SnapshotPosition { file, offset: at.offset }));
    let transfer = IncomingTransfer { group, vote, meta, term_boundaries, incoming, permits, parts };
    Ok((from, ReceivePhase::Receive(Box::new(transfer))))
}

/// Refuses a snapshot that contradicts the entries committed here, or its own leader: openraft would stop the group for
/// good.
fn check_consistent(group: &Group, vote: Vote, last: EntryId) -> Result<(), Status> {
    let by = (last.leader_id.term, last.leader_id.node_id);
    let leads = (vote.leader_id.term, vote.leader_id.node_id);
    let contradicts = group.applied().is_some_and(|applied| last.index <= applied.index);
    match vote.committed && by <= leads && !contradicts {
        true => Ok(()),
        false => Err(Status::failed_precondition(format!("a snapshot up to {last} of {vote} contradicts this node"))),
    }
}

impl<S> IncomingTransfer<S>
where
    S: Stream<Item = Result<SnapshotPart, Status>> + Send + Unpin + 'static,
{
    /// Receives the parts, installs the snapshot, and answers with the vote of this node.
    async fn receive(self: Box<Self>) -> ProgressResult {
        let begun = clock::monotonic();
        let answer = self.install().await;
        metrics::count_snapshot(Direction::Received, answer.is_ok(), clock::monotonic().since(begun));
        answer
    }

    async fn install(self: Box<Self>) -> ProgressResult {
        let Self { group, vote, meta, term_boundaries, mut incoming, permits, mut parts } = *self;
        while incoming.position().is_some() {
            let part = timeout(STALL, parts.next()).await;
            let part = part.map_err(|_| Status::deadline_exceeded("no part of the snapshot was received in time"))?;
            let part = part.ok_or_else(|| Status::aborted("the snapshot ended before its last part"))??;
            let Some(Part::Chunk(chunk)) = part.part else {
                return Err(Status::invalid_argument("a message of the snapshot has no data"));
            };
            let at = FilePosition { file: usize::try_from(chunk.file).unwrap_or(usize::MAX), offset: chunk.offset };
            metrics::count_snapshot_bytes(Direction::Received, chunk.data.len());
            incoming = blocking(move || incoming.append(at, &chunk.data).map(|()| incoming)).await?;
        }
        let received = blocking(move || incoming.finish()).await?;
        let snapshot = SnapshotData::Received(Box::new(ReceivedSnapshot { received, permits, term_boundaries }));
        let installed = group.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        let response = installed.map_err(|fatal| {
            group.stop_if_failed();
            Status::unavailable(fatal.to_string())
        })?;
        Ok(progress_message(Progress::Installed(vote_message(&response.vote))))
    }
}
