//! Batches the operations of one group: those that wait while earlier writes are synced go into one log entry. There is
//! no timer, so a single client never waits for others.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::Raft;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::sync::{mpsc, watch};
use tokio::task::coop::unconstrained;

use crate::clock;
use crate::codec::batch::{Batch, LogOperation};
use crate::limits;
use crate::peers::Peers;
use crate::raft::ProposeError;
use crate::raft::entry_applier::EntryApplier;
use crate::raft::group::Leadership;
use crate::raft::proposal_scope::after_scope;
use crate::raft::shared_batch::{Backlog, BatchWriter, Proposal, SharedBatch};
use crate::raft::types::{LoggedBatch, NodeId, Types};
use crate::state_machine::OperationReply;
use crate::telemetry::metrics::{self, Overload};
use crate::telemetry::traces::{Span, SpanKind};

/// Accepts operations for a group. Cheap to clone.
#[derive(Clone)]
pub(super) struct Batcher {
    queue: mpsc::Sender<BatchWriter>,
    /// The last batch of the queue. Operations join no other, so they enter the log in the order of their proposals.
    newest: Arc<Mutex<Weak<SharedBatch>>>,
    backlog: Arc<Backlog>,
}

impl Batcher {
    /// Creates the handle and the task that serves it. The task ends when every clone is dropped.
    pub(super) fn new(
        raft: Raft<Types, EntryApplier>,
        peers: Arc<Peers>,
        leadership: watch::Receiver<Leadership>,
        in_flight: usize,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, waiting) = mpsc::channel(limits::MAX_QUEUED_OPERATIONS);
        let batcher = Self { queue, newest: Arc::default(), backlog: Arc::default() };
        (batcher, serve(raft, peers, waiting, leadership, in_flight))
    }

    /// The number of operations that wait for the log.
    pub(super) fn queued_operations(&self) -> usize {
        self.backlog.operations.load(Ordering::Relaxed)
    }

    /// The number of bytes that wait or are in flight.
    pub(super) fn queued_bytes(&self) -> usize {
        self.backlog.bytes.load(Ordering::Relaxed)
    }

    /// Proposes an operation and waits for its outcome. If the caller is cancelled, the operation stays proposed.
    pub(super) async fn propose(&self, operation: LogOperation) -> Result<OperationReply, ProposeError> {
        let span = Span::child("commit", SpanKind::Internal);
        let trace = span.as_ref().and_then(Span::context);
        let (batch, place) = self.enqueue(Proposal { bytes: operation.weight(), operation, trace })?;
        let outcome = batch.take_reply(place).await;
        if let Some(span) = span {
            span.end_step(outcome.is_ok());
        }
        outcome
    }

    /// Adds an operation to the newest batch, or begins the next one with it. Returns the batch and the place in it.
    fn enqueue(&self, mut proposal: Proposal) -> Result<(Arc<SharedBatch>, usize), ProposeError> {
        // The backlog grows only under this lock.
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if self.queued_bytes().saturating_add(proposal.bytes) > limits::MAX_QUEUED_BYTES {
            return Err(overloaded(Overload::Bytes));
        }
        if self.queued_operations() >= limits::MAX_QUEUED_OPERATIONS {
            return Err(overloaded(Overload::Operations));
        }
        if let Some(batch) = newest.upgrade().filter(|_| !self.queue.is_closed()) {
            match batch.add(proposal) {
                Ok(place) => return Ok((batch, place)),
                Err(returned) => proposal = returned,
            }
        }
        let (batch, writer) = SharedBatch::new(&self.backlog);
        let Ok(place) = batch.add(proposal) else { unreachable!("a new batch accepts any operation") };
        // The queue has room for a batch of each operation, so it refuses one only if it is closed.
        self.queue.try_send(writer).map_err(|_| ProposeError::Definite("the partition is shutting down".to_owned()))?;
        *newest = Arc::downgrade(&batch);
        Ok((batch, place))
    }
}

fn overloaded(limit: Overload) -> ProposeError {
    metrics::count_overload(limit);
    ProposeError::Overloaded
}

async fn serve(
    raft: Raft<Types, EntryApplier>,
    peers: Arc<Peers>,
    mut waiting: mpsc::Receiver<BatchWriter>,
    mut leadership: watch::Receiver<Leadership>,
    in_flight: usize,
) {
    let mut writes = FuturesUnordered::new();
    let mut first: Option<BatchWriter> = None;
    loop {
        tokio::select! {
            biased;
            Some(()) = writes.next() => {}
            next = after_scope(waiting.recv()), if first.is_none() => match next {
                Some(next) => first = Some(next),
                None => break,
            },
            // Batches in flight may stay open until the new leader is known. Waiting operations do not wait for them.
            leader = wait_until_deposed(&mut leadership), if first.is_some() => {
                while let Some(unwritten) = first.take().or_else(|| waiting.try_recv().ok()) {
                    unwritten.finish(Err(ProposeError::NotLeader { leader }));
                }
            }
        }
        if let Some(writer) = first.take_if(|_| writes.len() < in_flight) {
            // The first poll hands the batch to openraft, also if the task has used up its budget, so batches enter the
            // log in the order in which they were begun. The streams of other regions rely on that order.
            let mut writing = Box::pin(unconstrained(write(&raft, &peers, writer)));
            if std::future::poll_fn(|context| Poll::Ready(writing.as_mut().poll(context))).await.is_pending() {
                writes.push(writing);
            }
        }
    }
    while writes.next().await.is_some() {}
}

/// Waits until this node is not the leader. Returns the leader, if it is known.
async fn wait_until_deposed(leadership: &mut watch::Receiver<Leadership>) -> Option<NodeId> {
    match leadership.wait_for(|now| !now.leads).await {
        Ok(now) => now.leader,
        // The sender is dropped: the group is stopping.
        Err(_) => None,
    }
}

/// Commits a batch, and gives its proposers their replies.
async fn write(raft: &Raft<Types, EntryApplier>, peers: &Peers, writer: BatchWriter) {
    let (operations, traces) = writer.seal();
    let voters: Vec<u64> = raft.voter_ids().collect();
    let batch = Batch { clock_unix_ms: peers.bounded_clock_unix_ms(&voters), operations };
    let batch = LoggedBatch { traces, ..LoggedBatch::new(batch) };
    let limit = Duration::from_millis(limits::PROPOSE_TIMEOUT_MS);
    let begun = clock::monotonic();
    let outcome = match tokio::time::timeout(limit, raft.client_write(batch)).await {
        Ok(Ok(response)) => {
            metrics::count_batch(response.data.0.len(), clock::monotonic().since(begun));
            Ok(response.data.0)
        }
        Ok(Err(RaftError::APIError(error))) => Err(to_propose_error(&error)),
        Ok(Err(RaftError::Fatal(fatal))) => Err(ProposeError::Indefinite(fatal.to_string())),
        Err(_) => Err(ProposeError::Indefinite(format!("no outcome within {} ms", limits::PROPOSE_TIMEOUT_MS))),
    };
    writer.finish(outcome);
}

/// Converts openraft's write errors. `ForwardToLeader` means that nothing entered the log; all others are indefinite.
fn to_propose_error(error: &ClientWriteError<Types>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader { leader: forward.leader_id },
        ClientWriteError::LogEntryDiscarded(_)
        | ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_) => ProposeError::Indefinite(error.to_string()),
    }
}
