//! Turns the decisions of a region into mutations of its streams.
//!
//! A mutation holds state, not a command: the new state of every grant that a decision made or changed. Released grants
//! that a region's record later drops are not mentioned again: the mutation that released them was.

use crate::base::ids::{Digest, RecordKey};
use crate::rules::multi_region::attempt::{
    CheckpointUpdate, CommitPosition, Completion, GrantName, ReplicatedAttempt, ReplicatedPhase,
};
use crate::rules::multi_region::command::KeyChange;
use crate::rules::reservation::command::KeyContext;
use crate::rules::reservation::record::{self, GrantTerms, Record};

/// The mutation for a decision that changed a key's record. `commit` is its position in the stream of its epoch.
/// Every such decision takes a position, so the mutation is never empty.
#[must_use]
pub fn mutation_for(
    key: &RecordKey,
    before: Option<&Record>,
    after: &Record,
    commit: &CommitPosition,
    context: &KeyContext,
) -> KeyChange {
    let was = |attempt: &record::Attempt| {
        before.and_then(|before| before.attempts.iter().find(|known| known.token == attempt.token))
    };
    let retracted = after.retracted.iter().skip(before.map_or(0, |before| before.retracted.len()));
    let retracted = Vec::from_iter(retracted.map(|one| (GrantName::new(one.token, &commit.region), one.envelope)));
    let answered =
        after.answered_elsewhere || (retracted.is_empty() && before.is_some_and(|before| before.answer.is_some()));
    let known = before.and_then(|before| before.delivery.as_deref());
    let delivery = after.delivery.as_ref().filter(|delivery| delivery.outranks(known)).cloned();
    // A delivery goes with the grant that it has met, so that no merged record is without a grant. So does the note of a
    // check, or its mutation would count as a checkpoint's, and would remove one that another region has stored.
    let has_new_note = after.note() > before.and_then(Record::note);
    let met = after.current_attempt().filter(|_| delivery.is_some() || has_new_note);
    let changed = after.attempts.iter().filter(|attempt| was(attempt) != Some(*attempt) || met == Some(*attempt));
    let attempts: Vec<ReplicatedAttempt> = changed
        .map(|attempt| ReplicatedAttempt {
            token: GrantName::new(attempt.token, &commit.region),
            number: attempt.number,
            endpoint: after.endpoint.clone(),
            terms: effective_terms(after),
            fingerprint: attempt.fingerprint.clone(),
            nonce: attempt.nonce.clone(),
            flagged: was(attempt).is_none().then_some(attempt.flagged).filter(|_| is_running(attempt)),
            phase: replicated_phase(was(attempt), attempt, |envelope| Completion {
                envelope,
                commit: commit.clone(),
                late: answered,
                completed_at: context.now,
                lag_ms: context.lag_ms(),
            }),
        })
        .collect();
    // If no grant changed, a checkpoint was stored, possibly the same one again. The removal of a recovery point is
    // replicated even if this region had none: another region's may not be merged yet.
    let changes_checkpoint = attempts.is_empty()
        || before.and_then(|before| before.checkpoint.as_ref()) != after.checkpoint.as_ref()
        || before.is_some_and(|before| before.checkpoint_epoch != after.checkpoint_epoch);
    let placed =
        changes_checkpoint.then(|| CheckpointUpdate { commit: commit.clone(), checkpoint: after.checkpoint.clone() });
    // Most requests complete with the mutation after their grant, and need no story in other regions.
    let is_grant = attempts.iter().any(|attempt| attempt.flagged.is_some());
    let (story, is_registered) = (after.story.clone().filter(|_| !is_grant), after.is_registered());
    KeyChange { key: key.clone(), attempts, checkpoint_update: placed, is_registered, story, retracted, delivery }
}

const fn is_running(attempt: &record::Attempt) -> bool {
    match attempt.phase {
        record::Phase::InProgress { .. } => true,
        record::Phase::Lapsed | record::Phase::Released | record::Phase::Completed { .. } => false,
    }
}

/// The phase of a grant. Of its envelopes only the new ones are included, with the position at which they committed.
fn replicated_phase(
    was: Option<&record::Attempt>,
    attempt: &record::Attempt,
    completion: impl Fn(Digest) -> Completion,
) -> ReplicatedPhase {
    match &attempt.phase {
        record::Phase::InProgress { lease_ms, lease_revision } => {
            ReplicatedPhase::InProgress { lease_ms: *lease_ms, lease_revision: *lease_revision }
        }
        record::Phase::Lapsed => ReplicatedPhase::Lapsed,
        record::Phase::Released => ReplicatedPhase::Released,
        record::Phase::Completed { envelopes, .. } => {
            let known = was.map_or(&[][..], |was| match &was.phase {
                record::Phase::Completed { envelopes, .. } => envelopes,
                record::Phase::InProgress { .. } | record::Phase::Lapsed | record::Phase::Released => &[],
            });
            ReplicatedPhase::Completed(
                envelopes.iter().filter(|one| !known.contains(one)).copied().map(completion).collect(),
            )
        }
    }
}

/// The terms that the key is kept under: its own, with the longer retention that a completion asked for.
pub(super) fn effective_terms(record: &Record) -> GrantTerms {
    let kept_ms = record.answer.map(|answer| answer.expires_at.unix_ms().saturating_sub(answer.completed_at.unix_ms()));
    let retention_ms = record.terms.retention_ms.max(kept_ms.unwrap_or_default());
    GrantTerms { retention_ms, ..record.terms }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, Epoch, FencingToken, Fingerprint, IdempotencyKey, RegionName, TenantId};
    use crate::base::time::LogTime;
    use crate::rules::reservation::command::{
        CommandKind, Complete, Doubt, KeyCommand, KeyContext, KeyFacts, KeyVerdict, Reserve,
    };
    use crate::rules::reservation::decide;
    use crate::rules::reservation::record::{Checkpoint, OnLapse};

    const TERMS: GrantTerms =
        GrantTerms { policy_revision: 0, lease_ms: 500, on_lapse: OnLapse::Hold, retention_ms: 1_000 };

    fn commit(position: u64) -> CommitPosition {
        CommitPosition { epoch: Epoch::FIRST, position, region: RegionName::parse("eu").unwrap() }
    }

    fn fingerprint() -> Fingerprint {
        Fingerprint { version: 0, selection: 0, digest: [7].into(), owner: None }
    }

    fn completion(sequence: u64, envelope: u8, retention_ms: u64) -> Complete {
        Complete {
            token: FencingToken { epoch: Epoch::FIRST, sequence },
            fingerprint: fingerprint(),
            endpoint: EndpointName::parse("pay").unwrap(),
            nonce: None,
            terms: TERMS,
            envelope: Digest([envelope; 32]),
            retention_ms: Some(retention_ms),
            answered_elsewhere: false,
            failure: None,
        }
    }

    fn of(complete: Complete) -> CommandKind {
        CommandKind::Complete(Box::new(complete))
    }

    fn granted() -> CommandKind {
        CommandKind::Reserve(Box::new(Reserve {
            fingerprint: fingerprint(),
            endpoint: EndpointName::parse("pay").unwrap(),
            terms: TERMS,
            nonce: None,
            doubt: Doubt::Lost,
            expected_token: None,
            request: None,
            worker: None,
        }))
    }

    /// Decides a command at a position. Returns the record and its mutation.
    fn then(before: Option<&Record>, kind: CommandKind, position: u64) -> (Record, KeyChange) {
        let key = RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse("k").unwrap() };
        let facts = KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None };
        let (now, open_epoch) = (LogTime::from_unix_ms(position), Some(Epoch::FIRST));
        let context =
            KeyContext { open_epoch, next_position: position, now, key: facts, horizon_ms: None, clock: None };
        let decision = decide(before, &KeyCommand { epoch: Epoch::FIRST, kind }, &context);
        let after = decision.record.unwrap();
        let change = mutation_for(&key, before, &after, &commit(position), &context);
        assert!(change.checkpoint_update.is_some() || !change.attempts.is_empty(), "a mutation is never empty");
        (after, change)
    }

    /// Another region may have a recovery point of an earlier epoch that is not merged yet.
    #[test]
    fn a_not_executed_verdict_is_replicated_without_a_checkpoint_too() {
        let (in_progress, _) = then(None, granted(), 1);
        let token = FencingToken { epoch: Epoch::FIRST, sequence: 1 };
        let (lapsed, change) = then(Some(&in_progress), CommandKind::Lapse { token, lease_revision: 0 }, 2);
        assert_eq!(change.checkpoint_update, None);
        let kind =
            CommandKind::Resolve { token, verdict: KeyVerdict::NotExecuted, actor: "ada".into(), reason: "".into() };
        let earlier = Record { checkpoint_epoch: Epoch(0), ..lapsed };
        assert_eq!(
            then(Some(&earlier), kind, 3).1.checkpoint_update,
            Some(CheckpointUpdate { commit: commit(3), checkpoint: None })
        );
    }

    #[test]
    fn a_change_is_replicated_once_with_its_position() {
        let (in_progress, change) = then(None, granted(), 1);
        assert_eq!(change.attempts[0].phase, ReplicatedPhase::InProgress { lease_ms: 500, lease_revision: 0 });
        assert_eq!(change.attempts[0].flagged, Some(true));
        assert_eq!((change.attempts[0].token.region.as_ref(), change.checkpoint_update), (None, None));
        let checkpoint = Checkpoint::new("booked".into(), [1].into());
        let token = FencingToken { epoch: Epoch::FIRST, sequence: 1 };
        let (in_progress, change) =
            then(Some(&in_progress), CommandKind::Checkpoint { token, checkpoint: checkpoint.clone() }, 2);
        assert_eq!(
            change.checkpoint_update,
            Some(CheckpointUpdate { commit: commit(2), checkpoint: Some(checkpoint.clone()) })
        );
        assert!(change.attempts.is_empty(), "the grant did not change");
        // Storing the same checkpoint again takes a position too.
        let (in_progress, change) =
            then(Some(&in_progress), CommandKind::Checkpoint { token, checkpoint: checkpoint.clone() }, 3);
        assert_eq!(
            change.checkpoint_update,
            Some(CheckpointUpdate { commit: commit(3), checkpoint: Some(checkpoint) })
        );

        // A longer retention is in the terms. The mutation for a second envelope holds only that one, marked late.
        let (done, change) = then(Some(&in_progress), of(completion(1, 1, 5_000)), 4);
        let report = |envelope: u8, position, late| Completion {
            envelope: Digest([envelope; 32]),
            commit: commit(position),
            late,
            completed_at: LogTime::from_unix_ms(position),
            lag_ms: 0,
        };
        assert_eq!(change.attempts[0].phase, ReplicatedPhase::Completed(vec![report(1, 4, false)]));
        assert_eq!(change.attempts[0].flagged, None, "only the mutation that made the grant has the flag");
        assert_eq!((change.attempts[0].terms.retention_ms, change.checkpoint_update), (5_000, None));
        let (_, change) = then(Some(&done), of(completion(1, 2, 0)), 5);
        assert_eq!(change.attempts[0].phase, ReplicatedPhase::Completed(vec![report(2, 5, true)]));
    }

    /// A grant of another region is completed here. Only that region knows whether it was flagged; whether the
    /// completion is late also depends on the merged record.
    #[test]
    fn the_mutation_of_an_adopted_grant_has_only_what_is_known_here() {
        let is_late = |change: &KeyChange| change.attempts[0].completions()[0].late;
        let (_, change) = then(None, of(completion(9, 1, 0)), 1);
        assert_eq!((change.attempts[0].flagged, is_late(&change)), (None, false));
        let late = |sequence, envelope| of(Complete { answered_elsewhere: true, ..completion(sequence, envelope, 0) });
        let (known, change) = then(None, late(9, 1), 1);
        assert!(is_late(&change));
        let (_, change) = then(Some(&known), of(completion(8, 2, 0)), 2);
        assert!(is_late(&change), "the region remembers that the key is answered");
    }
}
