//! The conflict ledger: the losing grants in the order in which they were found, with one compensation task for each
//! (R11).
//!
//! `update_conflicts` compares the losers that the merge finds with those that the record lists, and writes the
//! difference. Entries are numbered without gaps, so that a reader can resume where it stopped.
//!
//! * A grant has one task, whatever is reported for it and in whatever order.
//! * A task is withdrawn only if the grant turns out to be the winner or to be released. A lapse proves neither, so a
//!   loser in progress stays one when its lease expires.
//! * A task that was closed as not needed opens again when more is known of what the grant did. One that was
//!   compensated stays closed, and its grant is the answer only if there is no other.
//! * A task's ID is derived from its key and its grant, not from the log. A worker that uses it as its own idempotency
//!   key compensates once, even if the global group is rebuilt.
//!
//! The current losers are those that the merge finds, which does not depend on the order of mutations, plus lapsed
//! grants that were listed before. Entries and their numbers follow the order of the global log.

use std::collections::BTreeSet;
use std::fmt;

use sha2::{Digest as _, Sha256};

use crate::base::ids::{Digest, RecordKey, RegionName};
use crate::base::time::LogTime;
use crate::rules::cluster_config::Signature;
use crate::rules::multi_region::attempt::{GrantName, ReplicatedAttempt, ReplicatedPhase};
use crate::rules::multi_region::merge::{MergedRecord, Winner};
use crate::rules::multi_region::storage::{RowReader, WriteSet};

/// The subject of a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// A losing grant.
    Loser {
        /// The grant.
        token: GrantName,
        /// The envelopes that were reported for it and are not the answer. Empty while it is unknown whether the
        /// request was executed.
        envelopes: BTreeSet<Digest>,
    },
    /// A grant that the record had no room for. Its details are in the ledger, and a person has to examine them.
    NotKept,
}

impl Subject {
    /// The losing grant, if the subject is one.
    #[must_use]
    pub const fn token(&self) -> Option<&GrantName> {
        match self {
            Self::Loser { token, .. } => Some(token),
            Self::NotKept => None,
        }
    }
}

/// The ID of a task: the first 16 bytes of a hash of its key and its grant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub [u8; 16]);

impl TaskId {
    /// The ID of the task of a grant. Without a token, that of the task for all grants that the key's record had no
    /// room for.
    #[must_use]
    pub fn of(key: &RecordKey, token: Option<&GrantName>) -> Self {
        let mut digest = Sha256::new().chain_update(b"holdfast-task-v1\0");
        digest.update(key.tenant.as_str());
        digest.update([0]);
        digest.update(key.key.as_str());
        digest.update([0]);
        if let Some(token) = token {
            digest.update(token.fencing.epoch.0.to_be_bytes());
            digest.update(token.fencing.sequence.to_be_bytes());
            digest.update(token.region.as_ref().map_or("", RegionName::as_str));
        }
        let mut name = [0; 16];
        name.iter_mut().zip(digest.finalize()).for_each(|(to, from)| *to = from);
        Self(name)
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A conflict of a key, as its record lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The current subject of the task.
    pub subject: Subject,
    /// The ID of the task.
    pub task: TaskId,
    /// Whether the task was withdrawn.
    pub withdrawn: bool,
    /// Whether the effect of the grant was compensated while another grant was the winner.
    pub compensated: bool,
}

impl Conflict {
    /// Whether the subject is a `local` grant without any reported outcome. These are frequent, so they do not keep a
    /// record beyond its retention.
    #[must_use]
    pub(crate) fn is_unreported_local(&self) -> bool {
        match &self.subject {
            Subject::Loser { token, envelopes } => token.region.is_some() && envelopes.is_empty(),
            Subject::NotKept => false,
        }
    }
}

/// The result of a compensation task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskVerdict {
    /// The effect was undone or compensated.
    Compensated,
    /// There was nothing to undo.
    NotNeeded,
}

/// Why a task was withdrawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithdrawalReason {
    /// The grant is the winner, or its envelope is the answer.
    Won,
    /// The grant was released: the request was not executed.
    Released,
}

impl WithdrawalReason {
    /// The reason in words, for messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Won => "its grant is the winner",
            Self::Released => "its grant was not executed",
        }
    }
}

/// The state of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskState {
    /// No worker has taken it.
    Open,
    /// A worker has taken it.
    Acknowledged {
        /// The worker.
        worker: Box<str>,
        /// When the worker took it.
        at: LogTime,
    },
    /// A worker or an operator has closed it.
    Closed {
        /// The result.
        verdict: TaskVerdict,
        /// Who closed it, and why.
        signature: Signature,
        /// When.
        at: LogTime,
    },
    /// It was withdrawn: nothing has to be compensated.
    Withdrawn {
        /// Why.
        why: WithdrawalReason,
        /// When.
        at: LogTime,
    },
}

impl TaskState {
    /// Whether work remains to be done.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        match self {
            Self::Open | Self::Acknowledged { .. } => true,
            Self::Closed { .. } | Self::Withdrawn { .. } => false,
        }
    }
}

/// A compensation task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    /// The key.
    pub key: RecordKey,
    /// The current subject.
    pub subject: Subject,
    /// When it was found, in global log time.
    pub found_at: LogTime,
    /// Its state.
    pub state: TaskState,
}

/// An event of a conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConflictEvent {
    /// The conflict was found, or found again after it was withdrawn.
    Found {
        /// The winner at that time.
        winner: Option<Winner>,
    },
    /// The grant turned out to have been executed, or got another outcome.
    Executed,
    /// The task was withdrawn.
    Withdrawn(WithdrawalReason),
    /// The record had no room for this grant.
    NotKept(Box<ReplicatedAttempt>),
    /// A worker took the task.
    Acknowledged {
        /// The worker.
        worker: Box<str>,
    },
    /// The task was closed.
    Closed(TaskVerdict),
}

/// An entry of the conflict ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    /// Its number: counted from 1, without gaps.
    pub sequence: u64,
    /// Global log time.
    pub at: LogTime,
    /// The key.
    pub key: RecordKey,
    /// The task.
    pub task: TaskId,
    /// The subject of the task at that time.
    pub subject: Subject,
    /// The event.
    pub event: ConflictEvent,
}

/// Updates the conflicts of a record to its current losers, and adds the grants that it had no room for.
///
/// # Errors
/// When a row cannot be read.
pub(super) fn update_conflicts<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    key: &RecordKey,
    record: &mut MergedRecord,
    not_kept: Vec<ReplicatedAttempt>,
) -> Result<(), R::Error> {
    let (winner, mut losers) = (record.winner(), record.losers());
    let mut conflicts = std::mem::take(&mut record.conflicts);
    for conflict in &mut conflicts {
        let Subject::Loser { token, envelopes: known } = &mut conflict.subject else { continue };
        match losers.remove(token) {
            Some(envelopes) if !conflict.withdrawn && envelopes == *known => {}
            Some(envelopes) => {
                *known = envelopes;
                let event = if conflict.withdrawn {
                    ConflictEvent::Found { winner: winner.clone() }
                } else {
                    ConflictEvent::Executed
                };
                conflict.withdrawn = false;
                open_task(draft, key, conflict, event)?;
            }
            None if conflict.withdrawn => {}
            None => {
                if let Some(why) = withdrawal_reason(record, winner.as_ref(), token) {
                    withdraw_task(draft, key, conflict, why)?;
                }
            }
        }
    }
    for (token, envelopes) in losers {
        let task = TaskId::of(key, Some(&token));
        let subject = Subject::Loser { token, envelopes };
        let conflict = Conflict { subject, task, withdrawn: false, compensated: false };
        open_task(draft, key, &conflict, ConflictEvent::Found { winner: winner.clone() })?;
        conflicts.push(conflict);
    }
    for attempt in not_kept {
        let task = TaskId::of(key, None);
        let conflict = Conflict { subject: Subject::NotKept, task, withdrawn: false, compensated: false };
        if !conflicts.contains(&conflict) {
            conflicts.push(conflict.clone());
        }
        open_task(draft, key, &conflict, ConflictEvent::NotKept(Box::new(attempt)))?;
    }
    record.conflicts = conflicts;
    Ok(())
}

/// Why a grant that is no longer among the losers needs no task. `None` if it may have been executed all the same.
fn withdrawal_reason(record: &MergedRecord, winner: Option<&Winner>, token: &GrantName) -> Option<WithdrawalReason> {
    if winner.is_some_and(|winner| winner.token == *token) {
        return Some(WithdrawalReason::Won);
    }
    match record.get(token)?.phase {
        ReplicatedPhase::Released => Some(WithdrawalReason::Released),
        ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed | ReplicatedPhase::Completed(_) => None,
    }
}

/// Opens the task of a conflict and enters the event. A task that a worker has taken stays with it. The task of a loser
/// that was compensated stays closed.
fn open_task<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    key: &RecordKey,
    conflict: &Conflict,
    event: ConflictEvent,
) -> Result<(), R::Error> {
    let known = draft.task(conflict.task)?;
    let state = match known.as_ref().map(|task| &task.state) {
        Some(state) if state.is_open() || (was_compensated(state) && conflict.subject != Subject::NotKept) => {
            state.clone()
        }
        Some(_) | None => TaskState::Open,
    };
    let found_at = known.map_or(draft.context.date(), |task| task.found_at);
    let task = Task { key: key.clone(), subject: conflict.subject.clone(), found_at, state };
    draft.put_task(conflict.task, Some(task));
    draft.append_entry(key, conflict, event)
}

/// Whether the effect was compensated.
fn was_compensated(state: &TaskState) -> bool {
    match state {
        TaskState::Closed { verdict: TaskVerdict::Compensated, .. } => true,
        TaskState::Closed { verdict: TaskVerdict::NotNeeded, .. }
        | TaskState::Open
        | TaskState::Acknowledged { .. }
        | TaskState::Withdrawn { .. } => false,
    }
}

/// Withdraws a task. A closed one keeps its verdict.
fn withdraw_task<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    key: &RecordKey,
    conflict: &mut Conflict,
    why: WithdrawalReason,
) -> Result<(), R::Error> {
    conflict.withdrawn = true;
    if let Some(mut task) = draft.task(conflict.task)?
        && task.state.is_open()
    {
        task.state = TaskState::Withdrawn { why, at: draft.context.date() };
        draft.put_task(conflict.task, Some(task));
    }
    draft.append_entry(key, conflict, ConflictEvent::Withdrawn(why))
}
