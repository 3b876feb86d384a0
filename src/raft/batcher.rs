//! Batches the operations of one group: those that wait while earlier writes are synced go into one log entry. There is
//! no timer, so a single client never waits for others.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use holdfast_client::trace::TraceContext;
use openraft::Raft;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::coop::unconstrained;

use crate::clock;
use crate::codec::batch::{Batch, LogOperation};
use crate::limits;
use crate::peers::Peers;
use crate::raft::ProposeError;
use crate::raft::entry_applier::EntryApplier;
use crate::raft::group::Leadership;
use crate::raft::proposal_scope::after_scope;
use crate::raft::types::{LoggedBatch, NodeId, Types};
use crate::state_machine::OperationReply;
use crate::telemetry::metrics::{self, Overload};
use crate::telemetry::traces::{Span, SpanKind};

/// The result of a proposal.
type Outcome = Result<OperationReply, ProposeError>;

/// An operation that waits for a batch.
struct QueuedOperation {
    operation: LogOperation,
    weight: usize,
    reply: oneshot::Sender<Outcome>,
    /// Its share of the bytes that may be queued or in flight. Released with the reply.
    room: OwnedSemaphorePermit,
    /// The span of the commit, if the call is recorded.
    trace: Option<TraceContext>,
}

/// Accepts operations for a group. Cheap to clone.
#[derive(Clone)]
pub(super) struct Batcher {
    queue: mpsc::Sender<QueuedOperation>,
    room: Arc<Semaphore>,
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
        let room = Arc::new(Semaphore::new(limits::MAX_QUEUED_BYTES));
        (Self { queue, room }, serve(raft, peers, waiting, leadership, in_flight))
    }

    /// The number of operations that wait for a batch.
    pub(super) fn queued_operations(&self) -> usize {
        self.queue.max_capacity().saturating_sub(self.queue.capacity())
    }

    /// The number of bytes that wait or are in flight.
    pub(super) fn queued_bytes(&self) -> usize {
        limits::MAX_QUEUED_BYTES.saturating_sub(self.room.available_permits())
    }

    /// Proposes an operation and waits for its outcome.
    pub(super) async fn propose(&self, operation: LogOperation) -> Outcome {
        let weight = operation.weight();
        let share = u32::try_from(weight).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.room).try_acquire_many_owned(share).map_err(|_| overloaded(Overload::Bytes))?;
        let (reply, outcome) = oneshot::channel();
        let span = Span::child("commit", SpanKind::Internal);
        let trace = span.as_ref().and_then(Span::context);
        self.queue.try_send(QueuedOperation { operation, weight, reply, room, trace }).map_err(
            |error| match error {
                mpsc::error::TrySendError::Full(_) => overloaded(Overload::Operations),
                mpsc::error::TrySendError::Closed(_) => {
                    ProposeError::Definite("the partition is shutting down".to_owned())
                }
            },
        )?;
        let outcome =
            outcome.await.unwrap_or_else(|_| Err(ProposeError::Indefinite("the partition stopped".to_owned())));
        if let Some(span) = span {
            span.end_step(outcome.is_ok());
        }
        outcome
    }
}

fn overloaded(limit: Overload) -> ProposeError {
    metrics::count_overload(limit);
    ProposeError::Overloaded
}

async fn serve(
    raft: Raft<Types, EntryApplier>,
    peers: Arc<Peers>,
    mut waiting: mpsc::Receiver<QueuedOperation>,
    mut leadership: watch::Receiver<Leadership>,
    in_flight: usize,
) {
    let mut writes = FuturesUnordered::new();
    let mut first: Option<QueuedOperation> = None;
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
                refuse_queued(first.take(), &mut waiting, leader);
            }
        }
        while let Some(operation) = first.take_if(|_| writes.len() < in_flight) {
            let gathered;
            (gathered, first) = gather(operation, &mut waiting);
            // The first poll hands the batch to openraft, also if the task has used up its budget, so batches enter the
            // log in the order in which they were gathered. The streams of other regions rely on that order.
            let mut writing = Box::pin(unconstrained(write(&raft, &peers, gathered)));
            if std::future::poll_fn(|context| Poll::Ready(writing.as_mut().poll(context))).await.is_pending() {
                writes.push(writing);
            }
        }
    }
    while writes.next().await.is_some() {}
}

/// Takes the operations of one log entry. Also returns the first one of the next entry, if it had to be taken.
fn gather(
    first: QueuedOperation,
    waiting: &mut mpsc::Receiver<QueuedOperation>,
) -> (Vec<QueuedOperation>, Option<QueuedOperation>) {
    let most = if first.operation.needs_own_entry() { 1 } else { limits::MAX_BATCH_OPERATIONS };
    let (mut bytes, mut gathered) = (first.weight, Vec::with_capacity(most.min(waiting.len().saturating_add(1))));
    gathered.push(first);
    while gathered.len() < most {
        let Ok(next) = waiting.try_recv() else { break };
        bytes = bytes.saturating_add(next.weight);
        if next.operation.needs_own_entry() || bytes > limits::MAX_BATCH_BYTES {
            return (gathered, Some(next));
        }
        gathered.push(next);
    }
    (gathered, None)
}

/// Waits until this node is not the leader. Returns the leader, if it is known.
async fn wait_until_deposed(leadership: &mut watch::Receiver<Leadership>) -> Option<NodeId> {
    match leadership.wait_for(|now| !now.leads).await {
        Ok(now) => now.leader,
        // The sender is dropped: the group is stopping.
        Err(_) => None,
    }
}

/// Refuses all waiting operations. None of them was proposed.
fn refuse_queued(
    mut next: Option<QueuedOperation>,
    waiting: &mut mpsc::Receiver<QueuedOperation>,
    leader: Option<NodeId>,
) {
    while let Some(QueuedOperation { reply, room, .. }) = next {
        drop(room);
        // The caller may have been cancelled.
        let _ = reply.send(Err(ProposeError::NotLeader { leader }));
        next = waiting.try_recv().ok();
    }
}

async fn write(raft: &Raft<Types, EntryApplier>, peers: &Peers, gathered: Vec<QueuedOperation>) {
    let mut operations = Vec::with_capacity(gathered.len());
    let mut replies = Vec::with_capacity(gathered.len());
    let mut traces = Vec::new();
    for QueuedOperation { operation, reply, room, trace, .. } in gathered {
        traces.extend(trace);
        operations.push(operation);
        replies.push((reply, room));
    }
    let voters: Vec<u64> = raft.voter_ids().collect();
    let batch = Batch { clock_unix_ms: peers.bounded_clock_unix_ms(&voters), operations };
    let batch = LoggedBatch { traces, ..LoggedBatch::new(batch) };
    let limit = Duration::from_millis(limits::PROPOSE_TIMEOUT_MS);
    let begun = clock::monotonic();
    let failed = match tokio::time::timeout(limit, raft.client_write(batch)).await {
        Ok(Ok(response)) => {
            // Replies find their callers by position alone.
            debug_assert_eq!(response.data.0.len(), replies.len(), "each operation has one reply");
            metrics::count_batch(replies.len(), clock::monotonic().since(begun));
            for ((reply, room), outcome) in replies.into_iter().zip(response.data.0) {
                drop(room);
                // The caller may have been cancelled. The operation stays committed.
                let _ = reply.send(Ok(outcome));
            }
            return;
        }
        Ok(Err(RaftError::APIError(error))) => to_propose_error(&error),
        Ok(Err(RaftError::Fatal(fatal))) => ProposeError::Indefinite(fatal.to_string()),
        Err(_) => ProposeError::Indefinite(format!("no outcome within {} ms", limits::PROPOSE_TIMEOUT_MS)),
    };
    for (reply, room) in replies {
        drop(room);
        let _ = reply.send(Err(failed.clone()));
    }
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
