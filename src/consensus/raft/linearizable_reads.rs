//! Linearizable reads: commits a no-op entry and returns once it is applied, with everything that was committed before
//! it. Callers that arrive while one is in progress share the next.
//!
//! openraft's ReadIndex must not be used: it relies on heartbeats, and [`heartbeat`](super::heartbeat) lets a late reply
//! answer a later one. docs/internals/adr/0011-reads.md has the reasons for this choice.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::base::clock;
use crate::base::limits;
use crate::base::telemetry::metrics::{self, Overload};
use crate::consensus::raft::ProposeError;
use crate::consensus::raft::batcher::Batcher;
use crate::storage::codec::batch::LogOperation;

type ConfirmationSender = oneshot::Sender<Result<(), ProposeError>>;

/// Accepts read confirmations for a group. Cheap to clone.
#[derive(Clone)]
pub(super) struct LinearizableReads {
    queue: mpsc::Sender<ConfirmationSender>,
}

impl LinearizableReads {
    /// Creates the handle and the task that serves it. The task ends when every clone is dropped.
    pub(super) fn new(batcher: Batcher) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, waiting) = mpsc::channel(limits::MAX_QUEUED_OPERATIONS);
        (Self { queue }, serve(batcher, waiting))
    }

    /// Returns once the applied state includes everything that was committed before this call.
    pub(super) async fn confirm(&self) -> Result<(), ProposeError> {
        let (reply, confirmed) = oneshot::channel();
        self.queue.try_send(reply).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                metrics::count_overload(Overload::Reads);
                ProposeError::Overloaded
            }
            mpsc::error::TrySendError::Closed(_) => ProposeError::Definite("the partition is shutting down".to_owned()),
        })?;
        confirmed.await.unwrap_or_else(|_| Err(ProposeError::Definite("the partition stopped".to_owned())))
    }
}

async fn serve(batcher: Batcher, mut waiting: mpsc::Receiver<ConfirmationSender>) {
    let mut callers = Vec::new();
    while waiting.recv_many(&mut callers, limits::MAX_QUEUED_OPERATIONS).await > 0 {
        let limit = Duration::from_millis(limits::READ_TIMEOUT_MS);
        let begun = clock::monotonic();
        let confirmed = match tokio::time::timeout(limit, batcher.propose(LogOperation::Tick, None)).await {
            Ok(Ok(_)) => {
                metrics::count_read_confirmation(clock::monotonic().since(begun));
                Ok(())
            }
            Ok(Err(error)) => Err(to_read_error(error)),
            Err(_) => Err(ProposeError::Definite(format!(
                "no majority of the partition answered within {} ms",
                limits::READ_TIMEOUT_MS
            ))),
        };
        for reply in callers.drain(..) {
            // The caller may have been cancelled.
            let _ = reply.send(confirmed.clone());
        }
    }
}

/// Converts an indefinite failure to `NotLeader`: a read changes nothing, so the caller can retry on the current
/// leader.
fn to_read_error(error: ProposeError) -> ProposeError {
    let is_indefinite = matches!(error, ProposeError::Indefinite(_));
    if is_indefinite { ProposeError::NotLeader { leader: None } } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_an_election_interrupts_is_retried_on_the_next_leader() {
        let cut_off = ProposeError::Indefinite("the entry was discarded".to_owned());
        assert_eq!(to_read_error(cut_off), ProposeError::NotLeader { leader: None });
        assert_eq!(to_read_error(ProposeError::Overloaded), ProposeError::Overloaded);
    }
}
