//! One stream of log entries to one follower. Requests are sent without waiting for earlier replies; replies arrive in
//! order.
//!
//! openraft's source of requests holds a lock while it waits and must not outlive the stream that it was made for. So
//! requests are taken only while the returned stream is polled, and the source is dropped with it.
//!
//! Deliberately absent: the connection (`network`), and retries: the stream ends with its first error, and openraft
//! opens a new one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendError, ConflictHint};
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::Status;

use crate::base::ids::GroupId;
use crate::base::limits;
use crate::base::peer_proto::v1::append_reply::Outcome;
use crate::base::peer_proto::v1::{AppendReply, AppendRequest};
use crate::consensus::peers::Peers;
use crate::consensus::raft::abridgement::Abridger;
use crate::consensus::raft::entry_compression::{Compressor, entries_bytes};
use crate::consensus::raft::log_retention::LogRetention;
use crate::consensus::raft::network::rpc_error;
use crate::consensus::raft::types::{NodeId, Types, encode_entry, entry_id_from, entry_id_to, vote_message, vote_of};

/// The stall timeout is counted in this many steps. A pause of this process counts as one step, however long it was.
const STALL_STEPS: u32 = 5;

/// What openraft receives for a request.
pub(super) type AppendResult = Result<openraft::raft::AppendResult<Types>, RPCError<Types>>;

/// The follower that a pipeline sends to.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) group: GroupId,
    pub(super) peers: Arc<Peers>,
    pub(super) node_id: NodeId,
    pub(super) retention: Arc<LogRetention>,
    pub(super) compressor: Arc<Compressor>,
}

impl Target {
    /// Returns the request as it is sent: with this node's mark, and compressed if the follower is in another region.
    pub(super) fn prepare(&self, request: AppendRequest) -> AppendRequest {
        let shared_index = Some(self.retention.shared_index());
        let request = AppendRequest { mark: self.peers.runs().mark(), shared_index, ..request };
        if self.peers.is_in_other_region(self.node_id) { self.compressor.compress_entries(request) } else { request }
    }
}

/// Converts openraft's request to the message that is sent.
pub(super) fn request(group: GroupId, request: &AppendEntriesRequest<Types>) -> AppendRequest {
    AppendRequest {
        partition: u32::from(group.0),
        vote: Some(vote_message(&request.vote)),
        prev: request.prev_log_id.as_ref().map(entry_id_to),
        entries: request.entries.iter().map(encode_entry).collect(),
        committed: request.leader_commit.as_ref().map(entry_id_to),
        packed: Bytes::new(),
        mark: None,
        shared_index: None,
    }
}

/// Converts a reply for openraft, and records the peer as alive with its mark and its clock.
pub(super) fn append_result(target: &Target, reply: &AppendReply) -> AppendResult {
    target.peers.record_mark(target.node_id, reply.mark).map_err(|mismatch| rpc_error(&mismatch.into()))?;
    target.peers.record_clock(target.node_id, reply.clock_unix_ms);
    match &reply.outcome {
        Some(Outcome::Flushed(flushed)) => Ok(Ok(flushed.last.as_ref().map(entry_id_from))),
        Some(Outcome::Conflict(at)) => {
            let hint = reply.hint.as_ref().map(|hint| ConflictHint::new(hint.ids.iter().map(entry_id_from).collect()));
            Ok(Err(AppendError::Conflict { log_id: entry_id_from(at), hint }))
        }
        Some(Outcome::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote_of(vote)))),
        None => Err(rpc_error(&Status::internal("a reply without an outcome"))),
    }
}

/// Requests in flight to one follower, and the replies to them.
pub(super) struct Pipeline<S, R> {
    target: Target,
    /// `None` once it has ended.
    input: Option<S>,
    /// `None` once everything is sent, or the transport accepts no more.
    requests: Option<mpsc::Sender<AppendRequest>>,
    abridger: Abridger,
    replies: R,
    /// The bytes of each unanswered request.
    in_flight: VecDeque<usize>,
    bytes_in_flight: usize,
    step: Interval,
    silent_steps: u32,
}

impl<S, R> Pipeline<S, R>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    R: Stream<Item = Result<AppendReply, Status>> + Send + Unpin + 'static,
{
    /// Creates a pipeline whose first request is already sent. `requests` must have room for
    /// [`limits::MAX_APPENDS_IN_FLIGHT`] requests, and is `None` if `input` has ended.
    pub(super) fn new(
        target: Target,
        input: S,
        requests: Option<mpsc::Sender<AppendRequest>>,
        first: &AppendRequest,
        replies: R,
    ) -> Self {
        let mut step = interval(Duration::from_millis(limits::APPEND_STALL_MS) / STALL_STEPS);
        step.set_missed_tick_behavior(MissedTickBehavior::Delay);
        step.reset();
        Self {
            target,
            input: Some(input),
            requests,
            abridger: Abridger::default(),
            replies,
            in_flight: VecDeque::from([entries_bytes(first)]),
            bytes_in_flight: entries_bytes(first),
            step,
            silent_steps: 0,
        }
    }

    /// Abridges the requests after the first.
    pub(super) fn with_abridger(self, abridger: Abridger) -> Self {
        Self { abridger, ..self }
    }

    /// Returns one reply for each request, in order. The stream ends after the last one, or after the first error or
    /// conflict.
    pub(super) fn into_replies(self) -> impl Stream<Item = AppendResult> + Send + 'static {
        stream::unfold(Some(self), |pipeline| async move {
            let mut pipeline = pipeline?;
            let answer = pipeline.next().await?;
            let continues = matches!(answer, Ok(Ok(_)));
            Some((answer, continues.then_some(pipeline)))
        })
    }

    async fn next(&mut self) -> Option<AppendResult> {
        loop {
            let room = self.in_flight.len() < limits::MAX_APPENDS_IN_FLIGHT
                && self.bytes_in_flight < limits::MAX_APPEND_BYTES_IN_FLIGHT;
            let waits = !self.in_flight.is_empty() || self.input.is_none();
            tokio::select! {
                biased;
                reply = self.replies.next() => return self.on_reply(reply),
                request = next(&mut self.input), if room && self.input.is_some() => self.send(request),
                _ = self.step.tick(), if waits => {
                    self.silent_steps = self.silent_steps.saturating_add(1);
                    if self.silent_steps >= STALL_STEPS {
                        let waiting = self.in_flight.len();
                        let text = format!("{waiting} appends unanswered for {} ms", limits::APPEND_STALL_MS);
                        return Some(Err(rpc_error(&Status::deadline_exceeded(text))));
                    }
                }
            }
        }
    }

    /// Sends the next request, or closes the sending side if there is none. When the transport accepts no more, the
    /// stream of replies ends too, with the reason.
    fn send(&mut self, next: Option<AppendEntriesRequest<Types>>) {
        let Some(next) = next else {
            self.input = None;
            self.requests = None;
            return;
        };
        let next = request(self.target.group, &next);
        let bytes = entries_bytes(&next);
        if self.in_flight.is_empty() {
            self.silent_steps = 0;
            self.step.reset();
        }
        self.in_flight.push_back(bytes);
        self.bytes_in_flight = self.bytes_in_flight.saturating_add(bytes);
        let next = self.abridger.request(self.target.prepare(next));
        if self.requests.as_ref().is_some_and(|requests| requests.try_send(next).is_err()) {
            self.requests = None;
        }
    }

    fn on_reply(&mut self, reply: Option<Result<AppendReply, Status>>) -> Option<AppendResult> {
        let reply = match reply {
            Some(Ok(reply)) => reply,
            Some(Err(status)) => return Some(Err(rpc_error(&status))),
            None if self.input.is_none() && self.in_flight.is_empty() => return None,
            None => return Some(Err(rpc_error(&Status::unavailable("the peer ended the stream of entries")))),
        };
        let Some(bytes) = self.in_flight.pop_front() else {
            return Some(Err(rpc_error(&Status::internal("a reply without a request"))));
        };
        self.bytes_in_flight = self.bytes_in_flight.saturating_sub(bytes);
        self.silent_steps = 0;
        match append_result(&self.target, &reply) {
            // Not the reply to a heartbeat, which has no entries: the member still counts for the leader's majority.
            Ok(Ok(Some(last))) if bytes > 0 && self.target.retention.is_delaying_purge(last.index) => Some(Err(
                rpc_error(&Status::out_of_range("the member lacks entries that have to be purged: it gets a snapshot")),
            )),
            result => Some(result),
        }
    }
}

/// Returns the next item. `None` if the stream is absent or has ended.
async fn next<S: Stream + Unpin>(stream: &mut Option<S>) -> Option<S::Item> {
    stream.as_mut()?.next().await
}

#[cfg(test)]
mod tests;
