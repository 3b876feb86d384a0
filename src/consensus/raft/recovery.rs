//! Whether the applied state of a group is as new as before this node started. After a clean shutdown it is at once. After
//! a crash, entries that were applied but not flushed are applied again from the log: at once up to the commit mark. A
//! power cut may have set that mark back, so later entries count as missing until a leader has decided on them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use openraft::EntryPayload;

use crate::consensus::raft::log_store::GroupLog;
use crate::consensus::raft::types::{EntryId, LogEntry};
use crate::storage::codec::batch::LogOperation;

/// How much of the log is searched for a change of the configuration. One is assumed in the rest.
const SEARCHED_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Recovery {
    is_over: AtomicBool,
    /// The last log entry at the start. Recovery is complete once it, or one of a later term, is applied.
    last: Mutex<Option<EntryId>>,
    /// Whether an entry that may be missing changes the cluster configuration.
    pub(super) may_lack_config: bool,
}

impl Recovery {
    /// `last`: the last entry at the start. `applied`: the index up to which the log was applied again.
    pub(super) fn new(was_clean: bool, log: &GroupLog, last: Option<EntryId>, applied: u64) -> Self {
        let may_change_config = |last: EntryId| match log.read(applied + 1, last.index + 1, SEARCHED_BYTES) {
            Ok(entries) => entries.last().is_none_or(|read| read.log_id != last) || entries.iter().any(changes_config),
            Err(_) => true,
        };
        let may_lack_config = last.filter(|last| !was_clean && last.index > applied).is_some_and(may_change_config);
        Self { is_over: AtomicBool::new(was_clean), last: Mutex::new(last), may_lack_config }
    }

    pub(super) fn is_over(&self, applied: impl FnOnce() -> Option<EntryId>) -> bool {
        if self.is_over.load(Ordering::Relaxed) {
            return true;
        }
        let last = *self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let is_over = applied() >= last;
        self.is_over.store(is_over, Ordering::Relaxed);
        is_over
    }

    /// Begins a recovery that never ends.
    #[cfg(test)]
    pub(super) fn restart(&self) {
        use openraft::vote::RaftLeaderId as _;
        let last = EntryId::new(crate::consensus::raft::types::Leader::new(u64::MAX, 1).to_committed(), u64::MAX);
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(last);
        self.is_over.store(false, Ordering::Relaxed);
    }
}

pub(super) fn changes_config(entry: &LogEntry) -> bool {
    let EntryPayload::Normal(logged) = &entry.payload else { return false };
    logged.batch.operations.iter().any(|operation| match operation {
        LogOperation::Config(_) | LogOperation::CopyConfig(_) | LogOperation::ForgetKeyring => true,
        LogOperation::Key(_)
        | LogOperation::Sweep { .. }
        | LogOperation::Tick
        | LogOperation::AcceptClock { .. }
        | LogOperation::Open { .. }
        | LogOperation::RotateClusterKey { .. }
        | LogOperation::Global(_)
        | LogOperation::Epoch { .. }
        | LogOperation::TruncateOutbox { .. }
        | LogOperation::Import(_)
        | LogOperation::PrepareExpansion
        | LogOperation::Traffic(_)
        | LogOperation::Rewrite(_)
        | LogOperation::Registration(_) => false,
    })
}
