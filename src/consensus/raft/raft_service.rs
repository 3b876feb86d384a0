//! The server side of Raft's RPCs: handles messages of the same group on other nodes.
//!
//! Deliberately absent: authentication (`api/peer_service` does it), and the transfer of snapshots
//! (`snapshot_receiver`).

use std::sync::{Arc, OnceLock};

use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _, stream};
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest};

use crate::base::peer_proto::v1;
use crate::base::peer_proto::v1::append_reply::Outcome;
use crate::base::{clock, limits};
use crate::consensus::raft::entry_compression::decompress_entries;
use crate::consensus::raft::group::Group;
use crate::consensus::raft::types::{
    LogEntry, Members, Types, decode_entry, entry_id_from, entry_id_to, vote_message, vote_of,
};
use crate::storage::codec::CodecError;
use crate::storage::codec::pb::RunMark;

/// Why a message of a peer was refused. It had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerMessageError {
    /// The group has stopped serving.
    #[error("the partition has stopped: {0}")]
    Stopped(String),
    /// The message is damaged, or of a version that this one cannot read.
    #[error("the peer's message is invalid: {0}")]
    Invalid(String),
}

impl From<CodecError> for PeerMessageError {
    fn from(error: CodecError) -> Self {
        Self::Invalid(error.to_string())
    }
}

fn missing_field(what: &'static str) -> PeerMessageError {
    PeerMessageError::Invalid(format!("it has no {what}"))
}

/// Decodes an append request. Checks that its entries are consecutive, because openraft relies on it.
fn decode_append(mut message: v1::AppendRequest) -> Result<AppendEntriesRequest<Types>, PeerMessageError> {
    let vote = vote_of(message.vote.as_ref().ok_or_else(|| missing_field("vote"))?);
    let prev_log_id = message.prev.as_ref().map(entry_id_from);
    let mut next = prev_log_id.map_or(0, |prev| prev.index.saturating_add(1));
    let encoded = decompress_entries(&mut message)?;
    let mut entries = Vec::with_capacity(encoded.len());
    for bytes in encoded {
        let entry = decode_entry(bytes)?;
        if entry.log_id.index != next {
            return Err(PeerMessageError::Invalid(format!(
                "expected entry {next}, found entry {}",
                entry.log_id.index
            )));
        }
        next = next.saturating_add(1);
        entries.push(entry);
    }
    let leader_commit = message.committed.as_ref().map(entry_id_from);
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// Returns the number of entries in an append request, if it can be decoded. For fuzz targets, which have no group.
#[doc(hidden)]
pub fn count_append_entries(message: v1::AppendRequest) -> Result<usize, PeerMessageError> {
    decode_append(message).map(|request| request.entries.len())
}

fn reply_to(result: AppendResult<Types>, mark: Option<RunMark>) -> v1::AppendReply {
    let (outcome, hint) = match result {
        Ok(last) => (Outcome::Flushed(v1::Flushed { last: last.as_ref().map(entry_id_to) }), None),
        Err(AppendError::Conflict { log_id, hint }) => (Outcome::Conflict(entry_id_to(&log_id)), hint),
        Err(AppendError::HigherVote(vote)) => (Outcome::HigherVote(vote_message(&vote)), None),
    };
    let hint = hint.map(|hint| v1::ConflictHint { ids: hint.log_ids.iter().map(entry_id_to).collect() });
    v1::AppendReply { outcome: Some(outcome), clock_unix_ms: clock::wall_unix_ms(), mark, hint }
}

fn group_stopped(fatal: &Fatal<Types>) -> PeerMessageError {
    PeerMessageError::Stopped(fatal.to_string())
}

impl Group {
    /// Refuses messages once the group has stopped. A stopped group must not vote either: its vote would rest on a log
    /// that it could not write.
    fn require_running(&self) -> Result<(), PeerMessageError> {
        self.stop_reason().map_or(Ok(()), |reason| Err(PeerMessageError::Stopped(reason.to_owned())))
    }

    /// Refuses new entries in which this node's number belongs to another data directory. A restored node has such
    /// entries in its log already, and a leader may send them again.
    fn require_own_number(&self, entries: &[LogEntry]) -> Result<(), PeerMessageError> {
        entries.iter().try_for_each(|entry| match &entry.payload {
            EntryPayload::Membership(members) if Some(entry.log_id) > self.log.log_bounds().last => {
                self.require_no_predecessor(members)
            }
            EntryPayload::Membership(_) | EntryPayload::Normal(_) | EntryPayload::Blank => Ok(()),
        })
    }

    /// Refuses this node's directory if a membership has another one under its number. Raft knows members only by number,
    /// so while this node catches up it would vote as its predecessor, or even lead alone.
    pub(super) fn require_no_predecessor(&self, members: &Members) -> Result<(), PeerMessageError> {
        let v1::Node { node_id, disk, .. } = self.peers.me();
        if members.get_node(node_id).is_none_or(|at| at.disk.is_empty() || at.disk == *disk) {
            return Ok(());
        }
        let reason = format!(
            "another node has had the number {node_id}: run `holdfast ctl members remove {node_id}`, and join with a new \
             data directory and a node_id that was never used"
        );
        self.peers.runs().refuse(reason.clone());
        Err(PeerMessageError::Stopped(reason))
    }

    /// Decodes and checks a request, and waits until there is room for its entries.
    async fn accept_append(&self, message: v1::AppendRequest) -> Result<AppendEntriesRequest<Types>, PeerMessageError> {
        self.require_running()?;
        let shared_index = message.shared_index.or(message.committed.map(|id| id.index));
        let request = decode_append(message)?;
        if !request.entries.is_empty() && self.log.memory_bytes() > limits::MAX_UNAPPLIED_LOG_BYTES {
            // These are applied without a further message. If the group stops instead, it refuses the request.
            let committed = self.raft.metrics().borrow_watched().local_committed.map(|id| id.index);
            let _stopped = Box::pin(self.raft.wait(None).applied_index_at_least(committed, "room for entries")).await;
        }
        self.require_own_number(&request.entries)?;
        let ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        self.stop_if_contradicted(request.vote, ids);
        self.require_running()?;
        self.retention.set_shared_index(shared_index.unwrap_or_default());
        self.observe_commit(request.leader_commit.map_or(0, |id| id.index));
        let (known, sender) = (self.leader(), (request.vote.leader_id.term, request.vote.leader_id.node_id));
        if known.leader.is_some_and(|leader| (known.term, leader) < sender) {
            self.successor.send_modify(|received| *received = sender.max(*received));
        }
        Ok(request)
    }

    /// Appends the leader's entries. Each request is answered once its entries are synced to disk. Requests may be sent
    /// without waiting for replies; replies keep their order. The stream ends with the requests, or after the first
    /// reply other than `Flushed`.
    pub(crate) fn peer_append(
        &self,
        requests: impl Stream<Item = v1::AppendRequest> + Send + 'static,
    ) -> BoxStream<'static, Result<v1::AppendReply, PeerMessageError>> {
        let refused: Arc<OnceLock<PeerMessageError>> = Arc::default();
        let (group, refusal) = (self.clone(), Arc::clone(&refused));
        let decoded = stream::unfold((group, Box::pin(requests)), |(group, mut requests)| async move {
            let message = requests.next().await?;
            Some((group.accept_append(message).await, (group, requests)))
        });
        let valid = decoded.scan((), move |(), request| {
            let request = request.map_err(|reason| refusal.set(reason)).ok();
            std::future::ready(request)
        });
        let group = self.clone();
        let replies = self.raft.stream_append(valid).map(move |reply| {
            reply.map(|result| reply_to(result, group.peers.runs().mark())).map_err(|fatal| {
                group.stop_if_failed();
                group_stopped(&fatal)
            })
        });
        // Requests before an invalid one are answered first.
        let refusal = stream::once(async move { refused.get().cloned() });
        Box::pin(replies.chain(refusal.filter_map(|refused| async { refused.map(Err) })))
    }

    /// Votes, or answers a pre-vote.
    ///
    /// # Errors
    /// If the group has stopped, or the message cannot be decoded.
    pub(crate) async fn peer_vote(&self, message: v1::VoteRequest) -> Result<v1::VoteReply, PeerMessageError> {
        self.require_running()?;
        let request = VoteRequest {
            vote: vote_of(&message.vote.ok_or_else(|| missing_field("vote"))?),
            last_log_id: message.last.as_ref().map(entry_id_from),
            // The message does not name the leader that began the transfer, so it overrides the lease of whichever
            // leader this node follows. That is safe, because no read relies on the lease.
            leadership_transfer_from: message.leadership_transfer.then(|| self.my_vote()),
        };
        let is_early = message.pre_vote && message.leadership_transfer && self.has_lost_leader_too(&request);
        let reply = if message.pre_vote { self.raft.pre_vote(request).await } else { self.raft.vote(request).await };
        let reply = reply.map_err(|error| {
            self.stop_if_failed();
            PeerMessageError::Stopped(error.to_string())
        })?;
        Ok(v1::VoteReply {
            vote: Some(vote_message(&reply.vote)),
            granted: reply.vote_granted || is_early,
            last: reply.last_log_id.as_ref().map(entry_id_to),
        })
    }

    /// Starts an election at once, if this node is the target and its log is as long as the leader's was.
    ///
    /// # Errors
    /// If the group has stopped, or the message cannot be decoded.
    pub(crate) async fn peer_transfer(
        &self,
        message: v1::TransferLeaderRequest,
    ) -> Result<v1::TransferLeaderReply, PeerMessageError> {
        self.require_running()?;
        let from = vote_of(&message.from_leader.ok_or_else(|| missing_field("vote"))?);
        let request = TransferLeaderRequest::new(from, message.to_node_id, message.last.as_ref().map(entry_id_from));
        let result = self.raft.handle_transfer_leader(request).await.map_err(|fatal| {
            self.stop_if_failed();
            group_stopped(&fatal)
        })?;
        Ok(v1::TransferLeaderReply { refused: result.err().map(|error| error.to_string()).unwrap_or_default() })
    }
}
