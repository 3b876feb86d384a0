//! Whether the applied state of a group is as new as before this node started. After a clean shutdown it is at once. After
//! a crash, entries that were applied but not flushed are applied again from the log: at once up to the commit mark. A
//! power cut may have set that mark back, so later entries count as missing until a leader has decided on them.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use openraft::EntryPayload;

use crate::base::hashing::KeyedHasher;
use crate::base::ids::RecordKey;
use crate::consensus::raft::log_store::GroupLog;
use crate::consensus::raft::types::{EntryId, LogEntry};
use crate::rules::reservation::command::CommandKind;
use crate::storage::codec::batch::LogOperation;

/// How much of the log is searched. A change of the configuration is assumed in the rest.
const SEARCHED_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Recovery {
    is_over: AtomicBool,
    /// The last log entry at the start. Recovery is complete once it, or one of a later term, is applied.
    last: Mutex<Option<EntryId>>,
    /// Whether an entry that may be missing changes the cluster configuration.
    pub(super) may_lack_config: bool,
    /// The keys that such entries complete.
    completed_keys: HashSet<RecordKey, KeyedHasher>,
}

impl Recovery {
    /// `last`: the last entry at the start. `applied`: the index up to which the log was applied again.
    pub(super) fn new(was_clean: bool, log: &GroupLog, last: Option<EntryId>, applied: u64) -> Self {
        let undecided = last.filter(|last| !was_clean && last.index > applied);
        let entries = undecided.and_then(|last| log.read(applied + 1, last.index + 1, SEARCHED_BYTES).ok());
        let entries = entries.unwrap_or_default();
        let is_read_whole = entries.last().map(|read| read.log_id) == undecided;
        Self {
            is_over: AtomicBool::new(was_clean),
            last: Mutex::new(last),
            may_lack_config: !is_read_whole || entries.iter().any(changes_config),
            completed_keys: entries.iter().flat_map(completed_keys).cloned().collect(),
        }
    }

    /// Whether an entry that may be missing completes the key.
    pub(super) fn may_lack_completion(&self, key: &RecordKey) -> bool {
        self.completed_keys.contains(key)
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

fn completed_keys(entry: &LogEntry) -> impl Iterator<Item = &RecordKey> {
    let operations = if let EntryPayload::Normal(logged) = &entry.payload { &*logged.batch.operations } else { &[] };
    operations.iter().filter_map(|operation| {
        let LogOperation::Key(operation) = operation else { return None };
        matches!(operation.command.kind, CommandKind::Complete(_)).then_some(&operation.key)
    })
}

pub(super) fn changes_config(entry: &LogEntry) -> bool {
    let EntryPayload::Normal(logged) = &entry.payload else { return false };
    logged.batch.operations.iter().any(|operation| match operation {
        LogOperation::Config(_) | LogOperation::CopyConfig(_) | LogOperation::ForgetKeyring => true,
        LogOperation::Key(_)
        | LogOperation::Sweep { .. }
        | LogOperation::Tick
        | LogOperation::FollowElapsedTime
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
