//! The operations of one log entry, from the first proposal to the last reply. Proposers add their operations to it and
//! take their replies from it, so an operation has no message and no channel of its own.

use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use holdfast_client::trace::TraceContext;

use crate::base::limits;
use crate::consensus::raft::ProposeError;
use crate::consensus::state_machine::OperationReply;
use crate::storage::codec::batch::LogOperation;

/// What the batches of one group hold.
#[derive(Default)]
pub(super) struct Backlog {
    /// Operations that were not handed to the log yet.
    pub(super) operations: AtomicUsize,
    /// Bytes of the operations without an outcome.
    pub(super) bytes: AtomicUsize,
}

/// An operation, with its weight and the span of its commit, if the call is recorded.
pub(super) struct Proposal {
    pub(super) operation: LogOperation,
    pub(super) bytes: usize,
    pub(super) trace: Option<TraceContext>,
}

/// A batch, as its proposers hold it.
pub(super) struct SharedBatch {
    contents: Mutex<Contents>,
    backlog: Arc<Backlog>,
}

#[derive(Default)]
struct Contents {
    operations: Vec<LogOperation>,
    traces: Vec<TraceContext>,
    bytes: usize,
    /// No further operation is accepted.
    is_sealed: bool,
    /// The proposer of each operation.
    wakers: Vec<Waker>,
    outcome: Option<Result<Vec<OperationReply>, ProposeError>>,
}

/// The duty to give a batch its outcome. If it is dropped before, the outcome is unknown.
pub(super) struct BatchWriter(Arc<SharedBatch>);

impl SharedBatch {
    /// Begins an empty batch.
    pub(super) fn new(backlog: &Arc<Backlog>) -> (Arc<Self>, BatchWriter) {
        let batch = Arc::new(Self { contents: Mutex::default(), backlog: Arc::clone(backlog) });
        (Arc::clone(&batch), BatchWriter(batch))
    }

    /// Adds an operation and returns its place, or returns an operation that needs another batch. A new batch accepts any.
    pub(super) fn add(&self, proposal: Proposal) -> Result<usize, Proposal> {
        let mut contents = self.contents();
        let (place, is_alone) = (contents.operations.len(), proposal.operation.needs_own_entry());
        let bytes = contents.bytes.saturating_add(proposal.bytes);
        let fits = !is_alone && place < limits::MAX_BATCH_OPERATIONS && bytes <= limits::MAX_BATCH_BYTES;
        if contents.is_sealed || (place > 0 && !fits) {
            return Err(proposal);
        }
        self.backlog.operations.fetch_add(1, Ordering::Relaxed);
        self.backlog.bytes.fetch_add(proposal.bytes, Ordering::Relaxed);
        (contents.bytes, contents.is_sealed) = (bytes, is_alone);
        contents.operations.push(proposal.operation);
        contents.traces.extend(proposal.trace);
        contents.wakers.push(Waker::noop().clone());
        Ok(place)
    }

    /// Waits for the reply to the operation at a place, and takes it: each place is asked for once.
    pub(super) async fn take_reply(&self, place: usize) -> Result<OperationReply, ProposeError> {
        std::future::poll_fn(|context| match &mut *self.contents() {
            Contents { outcome: Some(Ok(replies)), .. } => {
                let reply = replies.get_mut(place).expect("each operation has a reply");
                Poll::Ready(Ok(mem::replace(reply, OperationReply::Done)))
            }
            Contents { outcome: Some(Err(error)), .. } => Poll::Ready(Err(error.clone())),
            Contents { outcome: None, wakers, .. } => {
                wakers.get_mut(place).expect("each operation has a waker").clone_from(context.waker());
                Poll::Pending
            }
        })
        .await
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BatchWriter {
    /// Closes the batch for further operations, and takes those that it has, with the traces of recorded calls.
    pub(super) fn seal(&self) -> (Vec<LogOperation>, Vec<TraceContext>) {
        let mut contents = self.0.contents();
        contents.is_sealed = true;
        self.0.backlog.operations.fetch_sub(contents.operations.len(), Ordering::Relaxed);
        (mem::take(&mut contents.operations), mem::take(&mut contents.traces))
    }

    /// Gives the batch its outcome: one reply for each operation, in their order, or a failure of all.
    pub(super) fn finish(self, outcome: Result<Vec<OperationReply>, ProposeError>) {
        self.wake_with(outcome);
    }

    fn wake_with(&self, outcome: Result<Vec<OperationReply>, ProposeError>) {
        drop(self.seal());
        let mut contents = self.0.contents();
        let wakers = mem::take(&mut contents.wakers);
        // Replies find their proposers by place alone.
        debug_assert!(outcome.iter().all(|replies| replies.len() == wakers.len()), "each operation has one reply");
        self.0.backlog.bytes.fetch_sub(contents.bytes, Ordering::Relaxed);
        contents.outcome = Some(outcome);
        drop(contents);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Drop for BatchWriter {
    fn drop(&mut self) {
        if self.0.contents().outcome.is_none() {
            self.wake_with(Err(ProposeError::Indefinite("the partition stopped".to_owned())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::LogTime;
    use crate::rules::reservation::KeyReply;

    fn tick(bytes: usize) -> Proposal {
        Proposal { operation: LogOperation::Tick, bytes, trace: None }
    }

    fn held(backlog: &Backlog) -> [usize; 2] {
        [&backlog.operations, &backlog.bytes].map(|count| count.load(Ordering::Relaxed))
    }

    #[test]
    fn a_batch_keeps_the_limits_of_a_log_entry() {
        let accepted = |proposals: Vec<Proposal>| {
            let (batch, _writer) = SharedBatch::new(&Arc::default());
            proposals.into_iter().map_while(|proposal| batch.add(proposal).ok()).count()
        };
        let sweep = || {
            let operation = LogOperation::Sweep { limit: 1, from: LogTime::default(), settled: Default::default() };
            Proposal { operation, ..tick(1) }
        };
        let (operations, bytes) = (limits::MAX_BATCH_OPERATIONS, limits::MAX_BATCH_BYTES);
        assert_eq!(accepted((0..=operations).map(|_| tick(1)).collect()), operations);
        assert_eq!(accepted(vec![tick(bytes - 1), tick(1), tick(1)]), 2);
        assert_eq!(accepted(vec![tick(bytes + 1), tick(1)]), 1);
        assert_eq!([accepted(vec![sweep(), tick(1)]), accepted(vec![tick(1), sweep()])], [1, 1]);
    }

    #[tokio::test]
    async fn each_proposer_gets_the_reply_at_its_place() {
        let backlog = Arc::default();
        let (batch, writer) = SharedBatch::new(&backlog);
        assert_eq!([batch.add(tick(3)).ok(), batch.add(tick(4)).ok()], [Some(0), Some(1)]);
        assert_eq!((held(&backlog), writer.seal().0.len(), held(&backlog)), ([2, 7], 2, [0, 7]));
        assert!(batch.add(tick(1)).is_err(), "the operation would be in no log entry");
        let replies = [KeyReply::Released, KeyReply::Lapsed].map(OperationReply::Key);
        let commit = async { writer.finish(Ok(replies.to_vec())) };
        let (second, first, ()) = tokio::join!(batch.take_reply(1), batch.take_reply(0), commit);
        assert_eq!(([first, second], held(&backlog)), (replies.map(Ok), [0, 0]));
    }

    #[tokio::test]
    async fn the_outcome_of_an_abandoned_batch_is_unknown() {
        let backlog = Arc::default();
        let (batch, writer) = SharedBatch::new(&backlog);
        assert!(batch.add(tick(3)).is_ok());
        drop(writer);
        assert!(matches!(batch.take_reply(0).await, Err(ProposeError::Indefinite(_))));
        assert!(batch.add(tick(1)).is_err());
        assert_eq!(held(&backlog), [0, 0]);
    }
}
