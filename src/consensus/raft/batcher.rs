//! Batches the operations of one group: those that wait while earlier writes are synced go into one log entry. Only
//! periodic operations and those of an overloaded node wait for a timer, so a single client never waits for others.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use openraft::Raft;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::sync::{RwLock, RwLockWriteGuard, mpsc, watch};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::base::telemetry::metrics::{self, Overload};
use crate::base::telemetry::traces::{Span, SpanKind};
use crate::consensus::peers::Peers;
use crate::consensus::raft::ProposeError;
use crate::consensus::raft::entry_applier::EntryApplier;
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::proposal_scope::after_scope;
use crate::consensus::raft::shared_batch::{Backlog, BatchWriter, Proposal, SharedBatch};
use crate::consensus::raft::types::{LoggedBatch, NodeId, Types};
use crate::consensus::state_machine::OperationReply;
use crate::storage::codec::batch::{Batch, LogOperation};
use crate::storage::store::GroupStore;

const PROPOSE_TIMEOUT: Duration = Duration::from_millis(limits::PROPOSE_TIMEOUT_MS);

/// Accepts operations for a group. Cheap to clone.
#[derive(Clone)]
pub(super) struct Batcher {
    queue: mpsc::Sender<BatchWriter>,
    /// The last batch of the queue. Operations join no other, so they enter the log in the order of their proposals.
    newest: Arc<Mutex<Weak<SharedBatch>>>,
    backlog: Arc<Backlog>,
    /// The time before which no batch is written. Set only while all waiting operations allow that.
    not_before: watch::Sender<Option<Monotonic>>,
    /// Batches are written at the multiples of this many microseconds, unless it is zero.
    period_us: Arc<AtomicU64>,
    /// Each batch in flight has a read lock.
    in_flight: Arc<RwLock<()>>,
}

impl Batcher {
    /// Creates the handle and the task that serves it. The task ends when every clone is dropped.
    pub(super) fn new(
        store: GroupStore,
        raft: Raft<Types, EntryApplier>,
        peers: Arc<Peers>,
        leadership: watch::Receiver<Leadership>,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, waiting) = mpsc::channel(limits::MAX_QUEUED_OPERATIONS);
        let batcher = Self {
            queue,
            newest: Arc::default(),
            backlog: Arc::default(),
            not_before: watch::Sender::new(None),
            period_us: Arc::default(),
            in_flight: Arc::default(),
        };
        let pace = Pace {
            store,
            backlog: Arc::clone(&batcher.backlog),
            not_before: batcher.not_before.subscribe(),
            is_slow: false,
        };
        let in_flight = Arc::clone(&batcher.in_flight);
        (batcher, serve(raft, peers, waiting, leadership, pace, in_flight))
    }

    /// Waits for the outcomes of the batches in flight. No further one is written while the result exists.
    pub(super) async fn drain(&self) -> RwLockWriteGuard<'_, ()> {
        self.in_flight.write().await
    }

    /// The number of operations that wait for the log.
    pub(super) fn queued_operations(&self) -> usize {
        self.backlog.operations.load(Ordering::Relaxed)
    }

    /// The number of bytes that wait or are in flight.
    pub(super) fn queued_bytes(&self) -> usize {
        self.backlog.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn period(&self) -> Duration {
        Duration::from_micros(self.period_us.load(Ordering::Relaxed))
    }

    pub(super) fn set_period(&self, period: Duration) {
        self.period_us.store(u64::try_from(period.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Proposes an operation and waits for its outcome. If the caller is cancelled, the operation stays proposed.
    /// It is written at `not_before`, or with an operation that may not wait.
    pub(super) async fn propose(
        &self,
        operation: LogOperation,
        not_before: Option<Monotonic>,
    ) -> Result<OperationReply, ProposeError> {
        let period = Some(self.period()).filter(|period| !period.is_zero());
        let not_before = not_before.or_else(|| period.map(|period| clock::monotonic().plus(clock::until_beat(period))));
        let span = Span::child("commit", SpanKind::Internal);
        let trace = span.as_ref().and_then(Span::context);
        let (batch, place) = self.enqueue(Proposal { bytes: operation.weight(), operation, trace }, not_before)?;
        let outcome = batch.take_reply(place).await;
        if let Some(span) = span {
            span.end_step(outcome.is_ok());
        }
        outcome
    }

    /// Adds an operation to the newest batch, or begins the next one with it. Returns the batch and the place in it.
    fn enqueue(
        &self,
        mut proposal: Proposal,
        not_before: Option<Monotonic>,
    ) -> Result<(Arc<SharedBatch>, usize), ProposeError> {
        // The backlog grows only under this lock.
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if self.queued_bytes().saturating_add(proposal.bytes) > limits::MAX_QUEUED_BYTES {
            return Err(overloaded(Overload::Bytes));
        }
        if self.queued_operations() >= limits::MAX_QUEUED_OPERATIONS {
            return Err(overloaded(Overload::Operations));
        }
        if *self.not_before.borrow() != not_before && (not_before.is_none() || self.queued_operations() == 0) {
            self.not_before.send_replace(not_before);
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

/// Decides when the next batch is written.
struct Pace {
    store: GroupStore,
    backlog: Arc<Backlog>,
    not_before: watch::Receiver<Option<Monotonic>>,
    /// Whether the last commit within the region has waited for a processor or for the disk.
    is_slow: bool,
}

impl Pace {
    /// How long the waiting operations still wait for others.
    fn pause(&mut self) -> Duration {
        self.not_before.borrow_and_update().map_or(Duration::ZERO, |at| at.since(clock::monotonic()))
    }

    /// How many batches may be in flight. More entries would make slow commits slower, so a small batch then fills
    /// until the previous one is committed.
    fn most_in_flight(&self) -> usize {
        if self.store.id().is_global() {
            return limits::MAX_GLOBAL_BATCHES_IN_FLIGHT;
        }
        let is_small = self.backlog.operations.load(Ordering::Relaxed) < limits::SMALL_BATCH_OPERATIONS
            && self.backlog.bytes.load(Ordering::Relaxed) < limits::MAX_BATCH_BYTES;
        if self.is_slow && is_small { 1 } else { limits::MAX_BATCHES_IN_FLIGHT }
    }
}

async fn serve(
    raft: Raft<Types, EntryApplier>,
    peers: Arc<Peers>,
    mut waiting: mpsc::Receiver<BatchWriter>,
    mut leadership: watch::Receiver<Leadership>,
    mut pace: Pace,
    in_flight: Arc<RwLock<()>>,
) {
    let mut writes = FuturesUnordered::new();
    let mut first: Option<BatchWriter> = None;
    let (mut pause, mut is_draining, mut lacks_room) = (Duration::ZERO, false, false);
    loop {
        tokio::select! {
            biased;
            Some(took) = writes.next() => {
                if !pace.store.id().is_global() {
                    pace.is_slow = took > Duration::from_millis(limits::PIPELINED_COMMIT_MS);
                    peers.commit_delay().record(took, clock::monotonic());
                }
            }
            _ = async { timeout(pause, pace.not_before.changed()).await }, if first.is_some() && !pause.is_zero() => {}
            _ = in_flight.read(), if is_draining => {}
            room = async { timeout(PROPOSE_TIMEOUT, pace.store.wait_for_room()).await }, if lacks_room => {
                if room.is_err() {
                    refuse(first.take(), &mut waiting, &overloaded(Overload::Bytes));
                }
            }
            next = after_scope(waiting.recv()), if first.is_none() => match next {
                Some(next) => first = Some(next),
                None => break,
            },
            // Batches in flight may stay open until the new leader is known. Waiting operations do not wait for them.
            leader = wait_until_deposed(&mut leadership), if first.is_some() => {
                refuse(first.take(), &mut waiting, &ProposeError::NotLeader { leader });
            }
        }
        // openraft would refuse them too, but not before this node has synced its vote for the successor.
        let now = *leadership.borrow();
        if !now.leads && now.leader.is_some() {
            refuse(first.take(), &mut waiting, &ProposeError::NotLeader { leader: now.leader });
        }
        pause = pace.pause();
        let is_due = first.is_some() && pause.is_zero() && writes.len() < pace.most_in_flight();
        // While too much waits for the disk, operations stay out of the log: from here they can still go to another leader.
        // A disk that has failed is left to the write, which reports it.
        lacks_room = is_due && pace.store.has_room() == Ok(false);
        let is_due = is_due && !lacks_room;
        let turn = is_due.then(|| in_flight.try_read().ok()).flatten();
        is_draining = is_due && turn.is_none();
        if let Some(writer) = first.take_if(|_| turn.is_some()) {
            // The first poll hands the batch to openraft, also if the task has used up its budget, so batches enter the
            // log in the order in which they were begun. The streams of other regions rely on that order.
            let writing = write(&raft, &peers, writer, pace.not_before.borrow().is_some());
            let mut writing = Box::pin(unconstrained(writing.inspect(move |_| drop(turn))));
            if std::future::poll_fn(|context| Poll::Ready(writing.as_mut().poll(context))).await.is_pending() {
                writes.push(writing);
            }
        }
    }
    while writes.next().await.is_some() {}
}

/// Ends the batches that are not written yet.
fn refuse(mut first: Option<BatchWriter>, waiting: &mut mpsc::Receiver<BatchWriter>, error: &ProposeError) {
    while let Some(unwritten) = first.take().or_else(|| waiting.try_recv().ok()) {
        unwritten.finish(Err(error.clone()));
    }
}

/// Waits until this node is not the leader. Returns the leader, if it is known.
async fn wait_until_deposed(leadership: &mut watch::Receiver<Leadership>) -> Option<NodeId> {
    match leadership.wait_for(|now| !now.leads).await {
        Ok(now) => now.leader,
        // The sender is dropped: the group is stopping.
        Err(_) => None,
    }
}

/// Commits a batch, and gives its proposers their replies. Returns how long that took.
async fn write(raft: &Raft<Types, EntryApplier>, peers: &Peers, writer: BatchWriter, has_waited: bool) -> Duration {
    let (operations, traces) = writer.seal();
    let voters: Vec<u64> = raft.voter_ids().collect();
    let clock_unix_ms = peers.bounded_clock_unix_ms(&voters);
    let batch =
        Batch { clock_unix_ms, is_dated: clock_unix_ms > 0 && peers.recorded_version().has_dates(), operations };
    let batch = LoggedBatch { traces, is_unhurried: has_waited && peers.is_overloaded(), ..LoggedBatch::new(batch) };
    let begun = clock::monotonic();
    let outcome = match timeout(PROPOSE_TIMEOUT, raft.client_write(batch)).await {
        Ok(Ok(response)) => {
            metrics::count_batch(response.data.0.len(), clock::monotonic().since(begun));
            Ok(response.data.0)
        }
        Ok(Err(RaftError::APIError(error))) => Err(to_propose_error(&error)),
        Ok(Err(RaftError::Fatal(fatal))) => Err(ProposeError::Indefinite(fatal.to_string())),
        Err(_) => Err(ProposeError::Indefinite(format!("no outcome within {} ms", limits::PROPOSE_TIMEOUT_MS))),
    };
    writer.finish(outcome);
    clock::monotonic().since(begun)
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
