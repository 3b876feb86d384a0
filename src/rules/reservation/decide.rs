//! Decides one committed command for one key. This file has Reserve with its precedence. The command that records an
//! outcome is in [`complete`], and those that end, extend or take over a grant are in [`settle`].

use crate::base::ids::{Epoch, FencingToken, Fingerprint, FingerprintMethod};
use crate::base::limits;
use crate::rules::reservation::command::{CommandKind, Doubt, KeyCommand, KeyContext, Reserve};
use crate::rules::reservation::record::{Attempt, Checkpoint, EventKind, OnLapse, Phase, Record};
use crate::rules::reservation::reply::{Grant, KeyDecision, KeyReply, Limit};
use crate::rules::reservation::story::Story;
use crate::rules::reservation::{check, complete, correct, delivery, invariants, presume, settle};

/// Decides a command from the key's record and the entry's context alone, so every replica gets the same result at any
/// time.
///
/// A decision that does not change the record needs no log entry: any node with the applied state may return it.
#[must_use]
pub fn decide(record: Option<&Record>, command: &KeyCommand, context: &KeyContext) -> KeyDecision {
    // A token of a later epoch shows that another region has taken over: this region neither judges that grant nor
    // records its outcome.
    let is_succeeded = command.kind.token().is_some_and(|token| token.epoch > command.epoch);
    if context.open_epoch != Some(command.epoch) || is_succeeded {
        return void_epoch(record, command, context);
    }
    let mut decision = match &command.kind {
        CommandKind::Reserve(reserve) => decide_reserve(record, reserve, context),
        CommandKind::Complete(complete) => complete::complete(record, complete, context),
        CommandKind::Release { token } => settle::release(record, *token, context),
        CommandKind::Extend { token, lease_ms, cause, has_ended } => {
            settle::extend(record, *token, *lease_ms, (cause.as_deref(), *has_ended), context)
        }
        CommandKind::Checkpoint { token, checkpoint } => settle::checkpoint(record, *token, checkpoint, context),
        CommandKind::Claim { scope, nonce, lease_ms, worker } => {
            settle::claim(record, *scope, nonce.as_ref(), *lease_ms, worker, context)
        }
        CommandKind::Resolve { token, verdict, actor, reason } => {
            settle::resolve(record, *token, *verdict, &settle::OperatorSignature { actor, reason }, context)
        }
        CommandKind::Lapse { token, lease_revision } => settle::lapse(record, *token, *lease_revision, context),
        CommandKind::Void { token } => settle::void(record, *token, context),
        CommandKind::Presume(presumed) => presume::presume(record, presumed, context),
        CommandKind::Correct(correction) => correct::correct(record, correction, context),
        CommandKind::Keep(keep) => delivery::keep(record, keep, context),
        CommandKind::Check(answer) => check::record_answer(record, answer, context),
    };
    decision.record.iter_mut().for_each(Record::drop_request_data);
    invariants::assert_decision(record, &decision, context);
    decision
}

/// Changes nothing, because the epoch of the command is not open. A completed key is still replayed.
fn void_epoch(record: Option<&Record>, command: &KeyCommand, context: &KeyContext) -> KeyDecision {
    if let (CommandKind::Reserve(reserve), Some(record)) = (&command.kind, record)
        && let Some(reply) = reply_if_completed(record, reserve)
    {
        return KeyDecision::unchanged(reply);
    }
    KeyDecision::unchanged(KeyReply::Void { open: context.open_epoch })
}

/// The precedence of Reserve: the first that applies.
///
/// 1. completed: `Mismatch` or `Replay`; `Raced` if the response is another region's, which the proposer has to read
/// 2. key epoch later than the open one: `Superseded`; a `local` key is granted whatever its key epoch is
/// 3. absent and at or below the endpoint's horizon: `Expired`
/// 4. in progress: `Mismatch`, else the same grant for the same nonce, else `InProgress`. Under `hold` it is
///    `OutcomeUnknown` once the attempt has lost its connection, because waiting cannot help then
/// 5. lapsed under `hold`: `OutcomeUnknown`, or `Mismatch` if a grant of the key is presumed
/// 6. lapsed under `regrant`, cleared by a check, or released with a checkpoint: `Mismatch` (a request that may have been executed, even in
///    part, stays bound to its key)
///
///    In 1, 4 and 6, `OtherMethod` replaces `Mismatch` if the two fingerprints were computed with different methods
///    (version or selection), because the requests cannot be compared then. Neither reply changes the record, so
///    replicas of an older version, which return `Mismatch` there, reach the same state. `OtherCaller` precedes
///    both if the key and the request have different owners.
/// 7. an older epoch that is not fully replicated, failing closed: `InDoubt`
/// 8. a limit on new grants: `Limited`
/// 9. the key's last token is not the one that the proposer read: `Raced`
/// 10. `Granted`
fn decide_reserve(record: Option<&Record>, reserve: &Reserve, context: &KeyContext) -> KeyDecision {
    if let Some(reply) = record.and_then(|record| reply_if_completed(record, reserve)) {
        return KeyDecision::unchanged(reply);
    }
    if record.is_some_and(Record::is_answered) {
        return KeyDecision::unchanged(KeyReply::Raced);
    }
    if let Some(open) = context.open_epoch.filter(|open| *open >= Epoch::FIRST)
        && context.key.mint_epoch > open
    {
        return KeyDecision::unchanged(KeyReply::Superseded { epoch: open });
    }
    if record.is_none() && is_past_horizon(context) {
        return KeyDecision::unchanged(KeyReply::Expired);
    }
    if let Some(reply) = record.and_then(|record| reply_if_unavailable(record, reserve)) {
        return KeyDecision::unchanged(reply);
    }
    if reserve.doubt == Doubt::UnsettledFailClosed {
        return KeyDecision::unchanged(KeyReply::InDoubt);
    }
    if record.is_some_and(|record| may_have_executed(record).count() >= limits::MAX_ATTEMPTS) {
        return KeyDecision::unchanged(KeyReply::Limited(Limit::Attempts));
    }
    if record.and_then(Record::last_token) != reserve.expected_token {
        return KeyDecision::unchanged(KeyReply::Raced);
    }
    grant(record, reserve, context)
}

fn is_past_horizon(context: &KeyContext) -> bool {
    matches!((context.key.time_ms, context.horizon_ms), (Some(time), Some(horizon)) if time <= horizon)
}

/// How a request compares with the one that was granted.
enum Comparison {
    Same,
    Other,
    /// Whatever the request is, it must neither run nor get the response.
    OtherCaller,
    /// Unknown until the fingerprint is computed with the method of the grant.
    OtherMethod(FingerprintMethod),
}

fn compare(granted: &Fingerprint, requested: &Fingerprint) -> Comparison {
    if granted.owner.as_ref().zip(requested.owner.as_ref()).is_some_and(|(owner, caller)| owner != caller) {
        return Comparison::OtherCaller;
    }
    if granted.method() != requested.method() {
        return Comparison::OtherMethod(granted.method());
    }
    if granted.digest == requested.digest { Comparison::Same } else { Comparison::Other }
}

/// Whether a request is the one that was granted, and of the same caller.
pub(super) fn is_same_request(granted: &Fingerprint, requested: &Fingerprint) -> bool {
    matches!(compare(granted, requested), Comparison::Same)
}

/// Returns the reply for a completed key; `None` if the key has no answer.
fn reply_if_completed(record: &Record, reserve: &Reserve) -> Option<KeyReply> {
    let answer = record.answer?;
    let executed = record.attempts.iter().find(|attempt| attempt.token == answer.token);
    Some(match executed.map(|attempt| compare(&attempt.fingerprint, &reserve.fingerprint)) {
        Some(Comparison::Same) => KeyReply::Replay(answer),
        Some(Comparison::OtherMethod(method)) => KeyReply::OtherMethod(method),
        Some(Comparison::OtherCaller) => KeyReply::OtherCaller,
        Some(Comparison::Other) | None => KeyReply::Mismatch,
    })
}

/// Returns the reply for a key that is in progress or may have been executed; `None` if it may be granted.
fn reply_if_unavailable(record: &Record, reserve: &Reserve) -> Option<KeyReply> {
    let current = record.current_attempt()?;
    let is_presumed = record.attempts.iter().any(|attempt| attempt.token.is_presumed());
    let differs = match compare(&current.fingerprint, &reserve.fingerprint) {
        _ if is_presumed && presume::is_for_unknown_request(current) => None,
        Comparison::Same => None,
        Comparison::Other => Some(KeyReply::Mismatch),
        Comparison::OtherCaller => Some(KeyReply::OtherCaller),
        Comparison::OtherMethod(method) => Some(KeyReply::OtherMethod(method)),
    };
    match &current.phase {
        Phase::InProgress { .. } if differs.is_some() => differs,
        Phase::InProgress { .. } if reserve.nonce.is_some() && current.nonce == reserve.nonce => {
            // Beside an imported grant there may be later grants that may have been executed.
            let is_only = may_have_executed(record).all(|attempt| attempt.token == current.token);
            let flagged = current.flagged || reserve.doubt != Doubt::Settled || !is_only;
            same_grant(record, current, flagged).map(|grant| KeyReply::Granted(Box::new(grant)))
        }
        Phase::InProgress { .. } if is_as_good_as_held(record, current) => {
            Some(KeyReply::OutcomeUnknown { attempt: current.number, checkpoint: record.checkpoint.clone() })
        }
        Phase::InProgress { .. } => Some(KeyReply::InProgress),
        Phase::Lapsed | Phase::Completed { .. } => match record.on_lapse() {
            OnLapse::Hold if differs.is_some() && is_presumed => differs,
            OnLapse::Hold => {
                Some(KeyReply::OutcomeUnknown { attempt: current.number, checkpoint: record.checkpoint.clone() })
            }
            OnLapse::Regrant => differs,
        },
        Phase::Released => record.checkpoint.as_ref().and(differs),
    }
}

/// Whether a key in progress will be held when its lease ends. A saga's is not: its retry resumes it. A claim, which is
/// flagged, keeps the cause of the attempt before it, so that cause does not say that the claim has ended.
fn is_as_good_as_held(record: &Record, running: &Attempt) -> bool {
    record.terms.on_lapse == OnLapse::Hold
        && !running.flagged
        && record.story.as_deref().is_some_and(Story::is_disconnected)
        && record.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.saga_stage.is_none())
}

/// The grants of the key that may have been executed.
pub(super) fn may_have_executed(record: &Record) -> impl Iterator<Item = &Attempt> {
    record.attempts.iter().filter(|attempt| match attempt.phase {
        Phase::InProgress { .. } | Phase::Lapsed | Phase::Completed { .. } => true,
        Phase::Released => false,
    })
}

/// Repeats a grant in progress, for a request with the same nonce.
pub(super) fn same_grant(record: &Record, attempt: &Attempt, flagged: bool) -> Option<Grant> {
    match attempt.phase {
        Phase::InProgress { lease_ms, lease_revision } => Some(Grant {
            token: attempt.token,
            lease_ms,
            lease_revision,
            attempt: attempt.number,
            checkpoint: record.checkpoint.clone(),
            possible_duplicate: flagged,
            holds: record.terms.on_lapse == OnLapse::Hold,
            repeated: true,
            fingerprint: attempt.fingerprint.clone(),
            endpoint: record.endpoint.clone(),
            policy_revision: record.terms.policy_revision,
        }),
        Phase::Lapsed | Phase::Released | Phase::Completed { .. } => None,
    }
}

fn grant(record: Option<&Record>, reserve: &Reserve, context: &KeyContext) -> KeyDecision {
    let doubtful = match reserve.doubt {
        Doubt::Settled | Doubt::UnsettledFailClosed => false,
        Doubt::Lost | Doubt::UnsettledFailOpen => true,
    };
    let flagged = doubtful || record.is_some_and(|record| may_have_executed(record).next().is_some());
    let attempt = Attempt {
        token: next_token(context),
        number: next_number(record),
        fingerprint: reserve.fingerprint.clone(),
        nonce: reserve.nonce.clone(),
        flagged,
        phase: Phase::InProgress { lease_ms: reserve.terms.lease_ms, lease_revision: 0 },
    };
    let mut next = match record {
        Some(record) => record.clone(),
        None => Record::with_attempts(reserve.endpoint.clone(), reserve.terms, Vec::with_capacity(1)),
    };
    next.endpoint = reserve.endpoint.clone();
    next.terms = record.map_or(reserve.terms, |record| reserve.terms.at_least(record.terms));
    let (began_at, dated_at, worker, note) = (context.now, context.clock, reserve.worker, next.note());
    next.story = reserve
        .request
        .clone()
        .map(|request| Box::new(Story { began_at, dated_at, request, worker, note, ..Story::default() }));
    let granted = add_attempt(&mut next, attempt, EventKind::Granted, "", context);
    KeyDecision::changed(KeyReply::Granted(Box::new(granted)), next)
}

/// The fencing token of a new grant.
pub(super) fn next_token(context: &KeyContext) -> FencingToken {
    FencingToken { epoch: context.open_epoch.unwrap_or(Epoch::FIRST), sequence: context.next_position }
}

/// The attempt number of a new grant.
pub(super) fn next_number(record: Option<&Record>) -> u32 {
    record.and_then(Record::last).map_or(1, |last| last.number.saturating_add(1))
}

/// Adds a grant in progress to a record, and removes the released ones.
pub(super) fn add_attempt(
    record: &mut Record,
    attempt: Attempt,
    event: EventKind,
    detail: &str,
    context: &KeyContext,
) -> Grant {
    let checkpoint: Option<Checkpoint> = record.checkpoint.clone();
    let (lease_ms, lease_revision) = match attempt.phase {
        Phase::InProgress { lease_ms, lease_revision } => (lease_ms, lease_revision),
        Phase::Lapsed | Phase::Released | Phase::Completed { .. } => (record.terms.lease_ms, 0),
    };
    let granted = Grant {
        token: attempt.token,
        lease_ms,
        lease_revision,
        attempt: attempt.number,
        checkpoint,
        possible_duplicate: attempt.flagged,
        holds: record.terms.on_lapse == OnLapse::Hold,
        repeated: false,
        fingerprint: attempt.fingerprint.clone(),
        endpoint: record.endpoint.clone(),
        policy_revision: record.terms.policy_revision,
    };
    record.attempts.retain(|earlier| match earlier.phase {
        Phase::InProgress { .. } | Phase::Lapsed | Phase::Completed { .. } => true,
        Phase::Released => false,
    });
    record.idle_expires_at = None;
    record.set_position(context);
    record.add_event(context.date(), event, attempt.token, detail);
    record.attempts.push(attempt);
    granted
}
