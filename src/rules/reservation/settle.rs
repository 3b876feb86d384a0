//! The commands that end, extend or take over a grant: Release, Extend, Checkpoint, Claim, Resolve, and the leader's
//! own Lapse and Void. [`complete`](super::complete) records outcomes.
//!
//! The grants that each command accepts, while the key has no answer:
//!
//! * Release: the current grant ([`Record::current_attempt`]), also if its lease has expired, since its holder knows
//!   that nothing was executed; and, without a change, a released grant that the record still has, so that a resend
//!   gets the same reply. Earlier grants that may have executed stay: the key's outcome remains unknown, or its
//!   next grant is flagged.
//! * Extend, Checkpoint: the running grant.
//! * Claim: names no grant. The key's state is in the claim's scope, or the same nonce claimed the running grant.
//! * Resolve: the last grant, if the lease of the current one has expired, or the key is free and has kept work. A repeated verdict finds the key resolved,
//!   and is refused as stale with the resulting state: the operator has to check whether that is the intended one.
//! * Lapse: the running grant, in the lease that has expired.
//! * Void: the running grant in its first lease. An extended one was returned to a client.
//!
//! For any other grant, a command of a client or an operator is `StaleToken` or `NotClaimable`, and one of the leader
//! is `Ignored`.

use crate::base::ids::{Digest, FencingToken, Nonce};
use crate::base::limits;
use crate::rules::reservation::check::{Note, NoteKind};
use crate::rules::reservation::command::{ClaimScope, KeyContext, KeyVerdict};
use crate::rules::reservation::complete::{expiry, set_answer};
use crate::rules::reservation::decide::{add_attempt, may_have_executed, next_number, next_token, same_grant};
use crate::rules::reservation::record::{Attempt, Checkpoint, EventKind, Phase, Record, RecordState};
use crate::rules::reservation::reply::{KeyDecision, KeyReply, Limit};
use crate::rules::reservation::story::{Ending, RequestDetails, Story};

/// The operator, and the reason of the decision.
pub(super) struct OperatorSignature<'a> {
    pub(super) actor: &'a str,
    pub(super) reason: &'a str,
}

/// The state of the key, for a refusal.
pub(super) fn state_of(record: Option<&Record>) -> RecordState {
    record.map_or(RecordState::Absent, Record::state)
}

/// Returns a copy of the record to change, if the token is that of the running grant.
fn running_record(record: Option<&Record>, token: FencingToken) -> Result<Record, KeyDecision> {
    match record {
        Some(record) if record.active_grant().is_some_and(|holding| holding.token == token) => Ok(record.clone()),
        Some(_) | None => Err(KeyDecision::unchanged(KeyReply::StaleToken(state_of(record)))),
    }
}

/// Sets the phase of a grant.
fn set_phase(record: &mut Record, token: FencingToken, phase: Phase, context: &KeyContext) {
    if let Some(attempt) = record.attempts.iter_mut().find(|attempt| attempt.token == token) {
        attempt.phase = phase;
    }
    record.set_position(context);
}

/// Releases a grant: its holder confirms that nothing was executed, possibly after the lease has expired. This does not
/// cover earlier grants.
pub(super) fn release(record: Option<&Record>, token: FencingToken, context: &KeyContext) -> KeyDecision {
    let stale = KeyDecision::unchanged(KeyReply::StaleToken(state_of(record)));
    let Some(record) = record.filter(|record| !record.is_answered()) else { return stale };
    let is_current = record.current_attempt().is_some_and(|current| current.token == token);
    let attempt = record.attempts.iter().find(|attempt| attempt.token == token);
    match attempt.map(|attempt| &attempt.phase) {
        Some(Phase::Released) => KeyDecision::unchanged(KeyReply::Released),
        Some(Phase::InProgress { .. } | Phase::Lapsed) if is_current => {
            KeyDecision::changed(KeyReply::Released, release_grant(record, token, EventKind::Released, context))
        }
        Some(Phase::InProgress { .. } | Phase::Lapsed | Phase::Completed { .. }) | None => stale,
    }
}

fn release_grant(record: &Record, token: FencingToken, event: EventKind, context: &KeyContext) -> Record {
    let mut next = record.clone();
    set_phase(&mut next, token, Phase::Released, context);
    next.add_event(context.date(), event, token, "");
    set_idle_expiry(&mut next, context);
    next
}

/// Sets the expiry of a record without an answer. It has none while it is in progress, its outcome is unknown, or it
/// has [kept work](Record::has_kept_work). A [broken upload](Record::is_broken_upload) has one all the same.
pub(super) fn set_idle_expiry(record: &mut Record, context: &KeyContext) {
    record.idle_expires_at = match record.state() {
        _ if record.has_kept_work() => None,
        RecordState::Released | RecordState::Lapsed => Some(expiry(record.terms.retention_ms, context)),
        RecordState::OutcomeUnknown if record.is_broken_upload() => Some(expiry(record.terms.retention_ms, context)),
        RecordState::Absent | RecordState::InProgress | RecordState::OutcomeUnknown | RecordState::Completed => None,
    };
}

/// Restarts the running grant's lease, and records why its attempt has ended, if it has.
pub(super) fn extend(
    record: Option<&Record>,
    token: FencingToken,
    lease_ms: u32,
    (cause, has_ended): (Option<&str>, bool),
    context: &KeyContext,
) -> KeyDecision {
    let mut next = match running_record(record, token) {
        Ok(next) => next,
        Err(refused) => return refused,
    };
    let lease_revision = next.active_grant().map_or(0, |holding| holding.lease_revision.saturating_add(1));
    set_phase(&mut next, token, Phase::InProgress { lease_ms, lease_revision }, context);
    if let Some(cause) = cause {
        let began_at = next.began_at().unwrap_or(context.now);
        next.story.get_or_insert_with(|| Box::new(Story { began_at, ..Story::default() })).cause = cause.into();
    }
    if has_ended {
        next.add_note(Note { at: token, kind: NoteKind::Ended }, context);
    }
    next.add_event(context.date(), EventKind::Extended, token, cause.unwrap_or_default());
    KeyDecision::changed(KeyReply::Extended { lease_ms }, next)
}

/// Stores a checkpoint for the running grant. The [late copy](super::saga_stage) of a saga's earlier checkpoint changes
/// nothing. Its reply is the same as if it had arrived in time, and had been replaced since.
pub(super) fn checkpoint(
    record: Option<&Record>,
    token: FencingToken,
    checkpoint: &Checkpoint,
    context: &KeyContext,
) -> KeyDecision {
    let mut next = match running_record(record, token) {
        Ok(next) => next,
        Err(refused) => return refused,
    };
    if next.checkpoint.as_ref().is_some_and(|stored| checkpoint.precedes(stored)) {
        return KeyDecision::unchanged(KeyReply::Checkpointed);
    }
    next.add_event(context.date(), EventKind::Checkpointed, token, &checkpoint.name);
    next.set_checkpoint(Some(checkpoint.clone()), context);
    next.set_position(context);
    KeyDecision::changed(KeyReply::Checkpointed, next)
}

/// Claims a key: makes a new grant for the same request, flagged.
pub(super) fn claim(
    record: Option<&Record>,
    scope: ClaimScope,
    nonce: Option<&Nonce>,
    lease_ms: Option<u32>,
    worker: &str,
    context: &KeyContext,
) -> KeyDecision {
    let not_claimable = KeyDecision::unchanged(KeyReply::NotClaimable(state_of(record)));
    let Some((record, last)) = record.and_then(|record| record.last().map(|last| (record, last))) else {
        return not_claimable;
    };
    if nonce.is_some()
        && last.nonce.as_ref() == nonce
        && !record.is_answered()
        && let Some(grant) = same_grant(record, last, true)
    {
        return KeyDecision::unchanged(KeyReply::Claimed(Box::new(grant)));
    }
    if record.claim_scope().is_none_or(|needed| scope < needed) {
        return not_claimable;
    }
    if may_have_executed(record).count() >= limits::MAX_ATTEMPTS {
        return KeyDecision::unchanged(KeyReply::Limited(Limit::Attempts));
    }
    let attempt = Attempt {
        token: next_token(context),
        number: next_number(Some(record)),
        fingerprint: last.fingerprint.clone(),
        nonce: nonce.cloned(),
        flagged: true,
        phase: Phase::InProgress { lease_ms: lease_ms.unwrap_or(record.terms.lease_ms), lease_revision: 0 },
    };
    let mut next = record.clone();
    let grant = add_attempt(&mut next, attempt, EventKind::Claimed, worker, context);
    KeyDecision::changed(KeyReply::Claimed(Box::new(grant)), next)
}

/// Records an operator's verdict on a key whose lease has expired. If nothing was executed, the step of its checkpoint
/// was not either, so the checkpoint is removed.
pub(super) fn resolve(
    record: Option<&Record>,
    token: FencingToken,
    verdict: KeyVerdict,
    signature: &OperatorSignature<'_>,
    context: &KeyContext,
) -> KeyDecision {
    let stale = KeyDecision::unchanged(KeyReply::StaleToken(state_of(record)));
    let Some(record) = record else { return stale };
    let open = match record.state() {
        RecordState::OutcomeUnknown | RecordState::Lapsed => true,
        // Kept work never expires, so only a person can end a saga that no program continues, or an event that must not run.
        RecordState::Released => match verdict {
            KeyVerdict::Executed(_) => record.has_kept_work(),
            KeyVerdict::NotExecuted => record.checkpoint.as_ref().is_some_and(Checkpoint::is_kept),
        },
        RecordState::Absent | RecordState::InProgress | RecordState::Completed => false,
    };
    if !open || record.last_token() != Some(token) {
        return stale;
    }
    let executed = record.current_attempt().map_or(token, |current| current.token);
    record_verdict(record.clone(), (token, executed), verdict, signature, context)
}

/// Records a verdict on the grant `token`, in a record without an answer. A response becomes that of the grant `executed`.
pub(super) fn record_verdict(
    mut next: Record,
    (token, executed): (FencingToken, FencingToken),
    verdict: KeyVerdict,
    signature: &OperatorSignature<'_>,
    context: &KeyContext,
) -> KeyDecision {
    let detail = format!("{}: {}", signature.actor, signature.reason);
    match verdict {
        KeyVerdict::Executed(envelope) => {
            // After a correction the grant may have a late response of its service, which stays as evidence.
            let mut envelopes = match next.attempts.iter().find(|one| one.token == executed).map(|one| &one.phase) {
                Some(Phase::Completed { envelopes, .. }) => envelopes.clone(),
                Some(Phase::InProgress { .. } | Phase::Lapsed | Phase::Released) | None => Vec::new(),
            };
            envelopes.retain(|reported| *reported != envelope);
            envelopes.push(envelope);
            set_phase(&mut next, executed, Phase::Completed { envelopes, late: false }, context);
            let retention_ms = next.terms.retention_ms;
            set_answer(&mut next, executed, envelope, retention_ms, context);
            if let Some(story) = &mut next.story {
                (story.request, story.ending) = (RequestDetails::default(), Ending::Verdict(envelope));
            }
        }
        KeyVerdict::NotExecuted => {
            for attempt in &mut next.attempts {
                attempt.phase = Phase::Released;
            }
            next.set_checkpoint(None, context);
            next.set_position(context);
            set_idle_expiry(&mut next, context);
        }
    }
    next.add_event(context.date(), EventKind::Resolved, token, &detail);
    let envelope: Option<Digest> = next.answer.map(|answer| answer.envelope);
    KeyDecision { reply: KeyReply::Resolved(next.state()), record: Some(next), envelope }
}

/// Ends the expired lease of the running grant.
pub(super) fn lapse(
    record: Option<&Record>,
    token: FencingToken,
    lease_revision: u32,
    context: &KeyContext,
) -> KeyDecision {
    let Some(record) = record_in_lease(record, token, lease_revision) else {
        return KeyDecision::unchanged(KeyReply::Ignored);
    };
    let mut next = record.clone();
    set_phase(&mut next, token, Phase::Lapsed, context);
    next.add_event(context.date(), EventKind::Lapsed, token, "");
    set_idle_expiry(&mut next, context);
    KeyDecision::changed(KeyReply::Lapsed, next)
}

/// Revokes a grant that was returned to no client, and so was not executed.
pub(super) fn void(record: Option<&Record>, token: FencingToken, context: &KeyContext) -> KeyDecision {
    match record_in_lease(record, token, 0) {
        Some(record) => {
            KeyDecision::changed(KeyReply::Voided, release_grant(record, token, EventKind::Voided, context))
        }
        None => KeyDecision::unchanged(KeyReply::Ignored),
    }
}

/// Returns the record, if the token is that of the running grant and this lease is the current one.
fn record_in_lease(record: Option<&Record>, token: FencingToken, lease_revision: u32) -> Option<&Record> {
    let holding = record?.active_grant()?;
    record.filter(|_| holding.token == token && holding.lease_revision == lease_revision)
}
