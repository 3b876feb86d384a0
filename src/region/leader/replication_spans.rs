//! The spans of recorded calls whose change is on its way to the other regions. They outlive their calls.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::base::ids::{Epoch, HomeId};
use crate::base::limits;
use crate::base::telemetry::traces::Span;

/// A change that the global group does not have yet.
struct PendingChange {
    home: HomeId,
    epoch: Epoch,
    /// Its position in the stream of that epoch.
    position: u64,
    span: Span,
}

/// The pending changes of a partition. Those that are left when the term ends are reported as cancelled.
#[derive(Default)]
pub(crate) struct ReplicationSpans(Mutex<Vec<PendingChange>>);

impl ReplicationSpans {
    fn pending(&self) -> MutexGuard<'_, Vec<PendingChange>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the span that `begin` returns until the stream is merged up to `position`, unless there are too many.
    pub(crate) fn add(&self, home: &HomeId, epoch: Epoch, position: u64, begin: impl FnOnce() -> Option<Span>) {
        let mut pending = self.pending();
        if pending.len() < limits::MAX_REPLICATION_SPANS {
            pending.extend(begin().map(|span| PendingChange { home: home.clone(), epoch, position, span }));
        }
    }

    /// Ends the spans of a stream that is merged up to `position`.
    pub(crate) fn end_up_to(&self, home: &HomeId, epoch: Epoch, position: u64) {
        let is_merged =
            |change: &mut PendingChange| change.home == *home && change.epoch == epoch && change.position <= position;
        self.pending().extract_if(.., is_merged).for_each(|change| change.span.end_step(true));
    }
}
