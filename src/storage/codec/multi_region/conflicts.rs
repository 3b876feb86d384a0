//! Encodes and decodes conflicts, compensation tasks and entries of the conflict ledger.

use bytes::Bytes;

use crate::base::ids::Digest;
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::GrantName;
use crate::rules::multi_region::conflicts::{
    Conflict, ConflictEvent, LedgerEntry, Subject, Task, TaskId, TaskState, TaskVerdict, WithdrawalReason,
};
use crate::rules::multi_region::merge::Winner;
use crate::storage::codec::cluster_config::{signature_from, signature_to};
use crate::storage::codec::multi_region::attempt::{attempt_from, attempt_to, grant_from, grant_to};
use crate::storage::codec::record::{digest_from, digest_to, record_key_from};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

const TASK: &str = "a task";
const ENTRY: &str = "a ledger entry";

pub(super) fn conflict_to(conflict: &Conflict) -> pb::Conflict {
    pb::Conflict {
        subject: Some(subject_to(&conflict.subject)),
        task: task_id_to(conflict.task),
        withdrawn: conflict.withdrawn,
        undone: conflict.compensated,
    }
}

pub(super) fn conflict_from(conflict: pb::Conflict, what: &'static str) -> Result<Conflict, CodecError> {
    Ok(Conflict {
        subject: subject_from(conflict.subject, what)?,
        task: task_id_from(&conflict.task, what)?,
        withdrawn: conflict.withdrawn,
        compensated: conflict.undone,
    })
}

fn subject_to(subject: &Subject) -> pb::ConflictSubject {
    use pb::conflict_subject::Kind as To;
    let kind = match subject {
        Subject::Loser { token, envelopes } => {
            let envelope_digests = envelopes.iter().map(digest_to).collect();
            To::Loser(pb::LostGrant { grant: Some(grant_to(token)), envelope_digests })
        }
        Subject::NotKept => To::NotKept(pb::Blank {}),
    };
    pb::ConflictSubject { kind: Some(kind) }
}

fn subject_from(subject: Option<pb::ConflictSubject>, what: &'static str) -> Result<Subject, CodecError> {
    use pb::conflict_subject::Kind as From;
    Ok(match required(subject.and_then(|subject| subject.kind), what, "subject")? {
        From::Loser(loser) => Subject::Loser {
            token: grant_from(loser.grant, what)?,
            envelopes: loser.envelope_digests.iter().map(|one| digest_from(one, what)).collect::<Result<_, _>>()?,
        },
        From::NotKept(_) => Subject::NotKept,
    })
}

pub(super) fn retraction_to((token, envelope): &(GrantName, Digest)) -> pb::GrantOutcome {
    outcome_to(token, Some(envelope))
}

pub(super) fn retractions_from(
    all: Vec<pb::GrantOutcome>,
    what: &'static str,
) -> Result<Vec<(GrantName, Digest)>, CodecError> {
    let parse = |one| {
        let (token, envelope) = outcome_from(one, what)?;
        Ok((token, required(envelope, what, "retracted envelope")?))
    };
    all.into_iter().map(parse).collect()
}

pub(super) fn outcome_to(token: &GrantName, envelope: Option<&Digest>) -> pb::GrantOutcome {
    pb::GrantOutcome { grant: Some(grant_to(token)), envelope_digest: envelope.map(digest_to).unwrap_or_default() }
}

pub(super) fn outcome_from(
    outcome: pb::GrantOutcome,
    what: &'static str,
) -> Result<(GrantName, Option<Digest>), CodecError> {
    let envelope = match outcome.envelope_digest.is_empty() {
        true => None,
        false => Some(digest_from(&outcome.envelope_digest, what)?),
    };
    Ok((grant_from(outcome.grant, what)?, envelope))
}

/// Encodes a compensation task.
#[must_use]
pub fn encode_task(task: &Task) -> Vec<u8> {
    use pb::compensation_task::State as To;
    let state = match &task.state {
        TaskState::Open => To::Open(pb::Blank {}),
        TaskState::Acknowledged { worker, at } => {
            To::Acknowledged(pb::TaskAcknowledged { worker: worker.to_string(), at_unix_ms: at.unix_ms() })
        }
        TaskState::Closed { verdict, signature, at } => To::Closed(pb::TaskClosed {
            verdict: verdict_to(*verdict).into(),
            signature: Some(signature_to(signature)),
            at_unix_ms: at.unix_ms(),
        }),
        TaskState::Withdrawn { why, at } => {
            To::Withdrawn(pb::TaskWithdrawn { why: withdrawn_to(*why).into(), at_unix_ms: at.unix_ms() })
        }
    };
    encode_message(&pb::CompensationTask {
        tenant: task.key.tenant.as_str().to_owned(),
        key: task.key.key.as_str().to_owned(),
        subject: Some(subject_to(&task.subject)),
        found_at_unix_ms: task.found_at.unix_ms(),
        state: Some(state),
    })
}

/// Decodes a compensation task.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_task(bytes: impl Into<Bytes>) -> Result<Task, CodecError> {
    use pb::compensation_task::State as From;
    let message: pb::CompensationTask = decode_message(TASK, bytes)?;
    let state = match required(message.state, TASK, "state")? {
        From::Open(_) => TaskState::Open,
        From::Acknowledged(taken) => {
            TaskState::Acknowledged { worker: taken.worker.into(), at: LogTime::from_unix_ms(taken.at_unix_ms) }
        }
        From::Closed(closed) => TaskState::Closed {
            verdict: verdict_from(closed.verdict, TASK)?,
            signature: signature_from(required(closed.signature, TASK, "signature")?),
            at: LogTime::from_unix_ms(closed.at_unix_ms),
        },
        From::Withdrawn(withdrawn) => TaskState::Withdrawn {
            why: withdrawn_from(withdrawn.why, TASK)?,
            at: LogTime::from_unix_ms(withdrawn.at_unix_ms),
        },
    };
    Ok(Task {
        key: record_key_from(&message.tenant, &message.key, TASK)?,
        subject: subject_from(message.subject, TASK)?,
        found_at: LogTime::from_unix_ms(message.found_at_unix_ms),
        state,
    })
}

pub(super) fn task_id_to(id: TaskId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

pub(super) fn task_id_from(bytes: &[u8], what: &'static str) -> Result<TaskId, CodecError> {
    bytes.try_into().map(TaskId).map_err(|_| CodecError::Field { what, field: "task" })
}

pub(super) const fn verdict_to(verdict: TaskVerdict) -> pb::TaskVerdict {
    match verdict {
        TaskVerdict::Compensated => pb::TaskVerdict::Compensated,
        TaskVerdict::NotNeeded => pb::TaskVerdict::NotNeeded,
    }
}

pub(super) fn verdict_from(value: i32, what: &'static str) -> Result<TaskVerdict, CodecError> {
    match pb::TaskVerdict::try_from(value) {
        Ok(pb::TaskVerdict::Compensated) => Ok(TaskVerdict::Compensated),
        Ok(pb::TaskVerdict::NotNeeded) => Ok(TaskVerdict::NotNeeded),
        Ok(pb::TaskVerdict::Unspecified) | Err(_) => Err(CodecError::Field { what, field: "verdict" }),
    }
}

const fn withdrawn_to(why: WithdrawalReason) -> pb::WithdrawnFor {
    match why {
        WithdrawalReason::Won => pb::WithdrawnFor::Won,
        WithdrawalReason::Released => pb::WithdrawnFor::Released,
    }
}

fn withdrawn_from(value: i32, what: &'static str) -> Result<WithdrawalReason, CodecError> {
    match pb::WithdrawnFor::try_from(value) {
        Ok(pb::WithdrawnFor::Won) => Ok(WithdrawalReason::Won),
        Ok(pb::WithdrawnFor::Released) => Ok(WithdrawalReason::Released),
        Ok(pb::WithdrawnFor::Unspecified) | Err(_) => Err(CodecError::Field { what, field: "withdrawn" }),
    }
}

/// Encodes an entry of the conflict ledger.
#[must_use]
pub fn encode_entry(entry: &LedgerEntry) -> Vec<u8> {
    use pb::ledger_entry::Event as To;
    let event = match &entry.event {
        ConflictEvent::Found { winner } => {
            let winner = winner.as_ref().map(|winner| outcome_to(&winner.token, winner.envelope.as_ref()));
            To::Found(pb::ConflictFound { winner })
        }
        ConflictEvent::Executed => To::Ran(pb::Blank {}),
        ConflictEvent::Withdrawn(why) => To::Withdrawn(withdrawn_to(*why).into()),
        ConflictEvent::NotKept(attempt) => To::NotKept(attempt_to(attempt)),
        ConflictEvent::Acknowledged { worker } => To::Acknowledged(worker.to_string()),
        ConflictEvent::Closed(verdict) => To::Closed(verdict_to(*verdict).into()),
    };
    encode_message(&pb::LedgerEntry {
        sequence: entry.sequence,
        at_unix_ms: entry.at.unix_ms(),
        tenant: entry.key.tenant.as_str().to_owned(),
        key: entry.key.key.as_str().to_owned(),
        task: task_id_to(entry.task),
        subject: Some(subject_to(&entry.subject)),
        event: Some(event),
    })
}

/// Decodes an entry of the conflict ledger.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_entry(bytes: impl Into<Bytes>) -> Result<LedgerEntry, CodecError> {
    use pb::ledger_entry::Event as From;
    let message: pb::LedgerEntry = decode_message(ENTRY, bytes)?;
    let winner = |winner| outcome_from(winner, ENTRY).map(|(token, envelope)| Winner { token, envelope });
    let event = match required(message.event, ENTRY, "event")? {
        From::Found(found) => ConflictEvent::Found { winner: found.winner.map(winner).transpose()? },
        From::Ran(_) => ConflictEvent::Executed,
        From::Withdrawn(why) => ConflictEvent::Withdrawn(withdrawn_from(why, ENTRY)?),
        From::NotKept(attempt) => ConflictEvent::NotKept(Box::new(attempt_from(attempt, ENTRY)?)),
        From::Acknowledged(worker) => ConflictEvent::Acknowledged { worker: worker.into() },
        From::Closed(verdict) => ConflictEvent::Closed(verdict_from(verdict, ENTRY)?),
    };
    Ok(LedgerEntry {
        sequence: message.sequence,
        at: LogTime::from_unix_ms(message.at_unix_ms),
        key: record_key_from(&message.tenant, &message.key, ENTRY)?,
        task: task_id_from(&message.task, ENTRY)?,
        subject: subject_from(message.subject, ENTRY)?,
        event,
    })
}
