//! Complete: records an outcome, and decides how long it is kept.
//!
//! The first that applies:
//!
//! 1. the token has this envelope already, or had it until an operator retracted it: `Repeated`, and nothing changes
//! 2. the token has the maximum number of envelopes: `Late`, and nothing changes. The envelope is not stored, so a
//!    caller that reports ever new ones cannot displace the history
//! 3. the key is answered, the record does not have the token, and it has the maximum number of grants: `Late`, and
//!    nothing changes
//! 4. the key is answered, by this region or another: `Late`. The envelope is kept as evidence; the answer and its
//!    expiry stay
//! 5. `Answer`: every retry gets this response from now on
//!
//! A grant that the record does not have is adopted with its claims, and is then treated as any other. No token is
//! stale here: every proof of an execution is recorded.

use crate::base::ids::{Digest, FencingToken};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::reservation::command::{Complete, KeyContext};
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::record::{Attempt, EventKind, Phase, Record, StoredAnswer};
use crate::rules::reservation::reply::{CompletionResult, KeyDecision, KeyReply};
use crate::rules::reservation::settle::state_of;
use crate::rules::reservation::story::{Ending, Story};

/// Records an outcome. The first known completion is the answer; later ones are evidence.
pub(super) fn complete(record: Option<&Record>, complete: &Complete, context: &KeyContext) -> KeyDecision {
    if let Some(reply) = record.and_then(|record| reply_without_change(record, complete)) {
        return KeyDecision::unchanged(reply);
    }
    let mut next = match record {
        Some(record) => record.clone(),
        None => record_from_claims(complete),
    };
    if !next.attempts.iter().any(|attempt| attempt.token == complete.token) {
        adopt(&mut next, complete, context);
    }
    let is_late = next.is_answered() || complete.answered_elsewhere;
    let Some(attempt) = next.attempts.iter_mut().find(|attempt| attempt.token == complete.token) else {
        return KeyDecision::unchanged(KeyReply::StaleToken(state_of(record)));
    };
    match &mut attempt.phase {
        Phase::Completed { envelopes, .. } => envelopes.push(complete.envelope),
        Phase::InProgress { .. } | Phase::Lapsed | Phase::Released => {
            attempt.phase = Phase::Completed { envelopes: vec![complete.envelope], late: is_late };
        }
    }
    next.set_position(context);
    let retention_ms = next.terms.retention_ms.max(complete.retention_ms.unwrap_or_default());
    let (recorded, expires_at) = if is_late {
        next.add_event(context.date(), EventKind::Late, complete.token, &short_digest(&complete.envelope));
        let known = next.expires_at().filter(|_| next.is_answered());
        (CompletionResult::Late, known.unwrap_or_else(|| mark_answered_elsewhere(&mut next, retention_ms, context)))
    } else {
        next.add_event(context.date(), EventKind::Completed, complete.token, "");
        let expires_at = set_answer(&mut next, complete.token, complete.envelope, retention_ms, context);
        next.story = complete.failure.clone().map(|cause| {
            let (began_at, ending) = (next.began_at().unwrap_or(context.now), Ending::Failure(complete.envelope));
            Box::new(Story { began_at, dated_at: next.dated_at(), cause, ending, ..Story::default() })
        });
        (CompletionResult::Answer, expires_at)
    };
    let reply = KeyReply::Completed { recorded, expires_at };
    KeyDecision { reply, record: Some(next), envelope: Some(complete.envelope) }
}

/// The reply to a completion that adds nothing to the record.
fn reply_without_change(record: &Record, complete: &Complete) -> Option<KeyReply> {
    if record.retracted.contains(&Retraction { token: complete.token, envelope: complete.envelope }) {
        let expires_at = record.expires_at().unwrap_or_default();
        return Some(KeyReply::Completed { recorded: CompletionResult::Repeated, expires_at });
    }
    let expires_at = record.expires_at().filter(|_| record.is_answered())?;
    let Some(attempt) = record.attempts.iter().find(|attempt| attempt.token == complete.token) else {
        let full = record.attempts.len() >= limits::MAX_ATTEMPTS;
        return full.then_some(KeyReply::Completed { recorded: CompletionResult::Late, expires_at });
    };
    let recorded = match &attempt.phase {
        Phase::Completed { envelopes, .. } if envelopes.contains(&complete.envelope) => CompletionResult::Repeated,
        Phase::Completed { envelopes, .. } if envelopes.len() >= limits::MAX_ENVELOPES_PER_TOKEN => {
            CompletionResult::Late
        }
        Phase::InProgress { .. } | Phase::Lapsed | Phase::Released | Phase::Completed { .. } => return None,
    };
    Some(KeyReply::Completed { recorded, expires_at })
}

/// Makes an outcome the key's answer, and returns when the record may be removed: after its retention, and not while
/// another grant of the key may still run, whose completion would find no record. Such a grant runs for at most one
/// lease from now, since grants of an answered key are not extended.
pub(super) fn set_answer(
    record: &mut Record,
    token: FencingToken,
    envelope: Digest,
    retention_ms: u64,
    context: &KeyContext,
) -> LogTime {
    let expires_at = expiry(retention_past_leases(record, retention_ms), context);
    record.answer =
        Some(StoredAnswer { token, envelope, completed_at: context.now, lag_ms: context.lag_ms(), expires_at });
    record.idle_expires_at = None;
    expires_at
}

/// Marks the key as answered by another region. The record may be removed when one with an answer of this moment might.
pub(super) fn mark_answered_elsewhere(record: &mut Record, retention_ms: u64, context: &KeyContext) -> LogTime {
    let expires_at = expiry(retention_past_leases(record, retention_ms), context);
    record.answered_elsewhere = true;
    record.idle_expires_at = Some(expires_at);
    expires_at
}

/// The retention in milliseconds, or the longest lease that may still run, if that is longer.
fn retention_past_leases(record: &Record, retention_ms: u64) -> u64 {
    let running = record.attempts.iter().map(|attempt| match attempt.phase {
        Phase::InProgress { lease_ms, .. } => u64::from(lease_ms),
        Phase::Lapsed | Phase::Released | Phase::Completed { .. } => 0,
    });
    running.fold(retention_ms, u64::max)
}

/// When a record that ends now may be removed. A tagged key is also kept until log time has passed the key's own time,
/// so that the horizon can distinguish a late retry from a new key.
pub(super) fn expiry(retention_ms: u64, context: &KeyContext) -> LogTime {
    let from = context.key.time_ms.map_or(context.now, |time| context.now.max(LogTime::from_unix_ms(time)));
    from.plus_ms(retention_ms)
}

/// The record of a key that the region never saw, or has removed: made from the token's claims.
fn record_from_claims(complete: &Complete) -> Record {
    Record::with_attempts(complete.endpoint.clone(), complete.terms, Vec::with_capacity(1))
}

/// Adds the grant that a token's claims describe, in the order of tokens.
fn adopt(record: &mut Record, complete: &Complete, context: &KeyContext) {
    let place = record.attempts.partition_point(|attempt| attempt.token < complete.token);
    let number = match place.checked_sub(1).and_then(|before| record.attempts.get(before)) {
        Some(before) => before.number.saturating_add(1),
        None => 1,
    };
    record.attempts.insert(
        place,
        Attempt {
            token: complete.token,
            number,
            fingerprint: complete.fingerprint.clone(),
            nonce: complete.nonce.clone(),
            flagged: false,
            phase: Phase::Lapsed,
        },
    );
    record.add_event(context.date(), EventKind::Adopted, complete.token, "");
}

/// The first 8 bytes of a digest, in hexadecimal: enough to identify one of a key's few envelopes.
fn short_digest(digest: &Digest) -> String {
    digest.0.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, Epoch, Fingerprint};
    use crate::rules::reservation::command::KeyFacts;
    use crate::rules::reservation::record::{GrantTerms, OnLapse};

    fn completion(sequence: u64) -> Complete {
        Complete {
            token: FencingToken { epoch: Epoch::FIRST, sequence },
            fingerprint: Fingerprint { version: 0, selection: 0, digest: [7].into(), owner: None },
            endpoint: EndpointName::parse("pay").unwrap(),
            nonce: None,
            terms: GrantTerms { policy_revision: 0, lease_ms: 50, on_lapse: OnLapse::Hold, retention_ms: 1_000 },
            envelope: Digest([u8::try_from(sequence).unwrap(); 32]),
            retention_ms: None,
            answered_elsewhere: false,
            failure: None,
        }
    }

    #[test]
    fn forgotten_tokens_are_adopted_up_to_the_limit_of_a_record() {
        let key = KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None };
        let mut record = None;
        for sequence in 1..=100 {
            let next_position = 200 + sequence;
            let now = LogTime::from_unix_ms(sequence);
            let context =
                KeyContext { open_epoch: Some(Epoch::FIRST), next_position, now, key, horizon_ms: None, clock: None };
            let decision = complete(record.as_ref(), &completion(sequence), &context);
            let recorded = if sequence == 1 { CompletionResult::Answer } else { CompletionResult::Late };
            assert!(matches!(decision.reply, KeyReply::Completed { recorded: got, .. } if got == recorded));
            assert_eq!(decision.record.is_some(), sequence <= limits::MAX_ATTEMPTS as u64);
            record = decision.record.or(record);
        }
        assert_eq!(record.map(|record| record.attempts.len()), Some(limits::MAX_ATTEMPTS));
    }
}
