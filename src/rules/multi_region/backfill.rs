//! Replicates the records of the time when this region was the only one, once the cluster gets more regions.
//!
//! Decisions of that time left no mutations, so they are created from the records. They merge like any other, also if
//! they are sent twice or after later mutations. All of them have position 0, before every other mutation of their
//! epoch.

use crate::base::ids::{Digest, Epoch, RecordKey, RegionName};
use crate::rules::multi_region::attempt::{
    CheckpointUpdate, CommitPosition, Completion, GrantName, LOCAL_EPOCH, ReplicatedAttempt, ReplicatedPhase,
};
use crate::rules::multi_region::command::KeyChange;
use crate::rules::multi_region::merge;
use crate::rules::multi_region::outbox::effective_terms;
use crate::rules::multi_region::state::DecisionLimits;
use crate::rules::reservation::record::{self, Record};

/// The mutations for a record's grants up to epoch `alone`, in which `region` was the only one. The first has the state
/// of every grant and the answer; each later outcome gets its own, so that none is larger than that of a single
/// decision. `local` grants have a stream of their own.
#[must_use]
pub fn mutations_from_record(key: &RecordKey, record: &Record, alone: Epoch, region: &RegionName) -> Vec<KeyChange> {
    let commit = CommitPosition { epoch: alone, position: 0, region: region.clone() };
    let (completed_at, lag_ms) = record.answer.map(|answer| (answer.completed_at, answer.lag_ms)).unwrap_or_default();
    let reported = |envelope: Digest, late| {
        ReplicatedPhase::Completed(vec![Completion { envelope, commit: commit.clone(), late, completed_at, lag_ms }])
    };
    let replicated = |attempt: &record::Attempt, phase| ReplicatedAttempt {
        token: GrantName::new(attempt.token, region),
        number: attempt.number,
        endpoint: record.endpoint.clone(),
        terms: effective_terms(record),
        fingerprint: attempt.fingerprint.clone(),
        nonce: attempt.nonce.clone(),
        flagged: Some(attempt.flagged),
        phase,
    };
    let answer = record.answer.map(|answer| (answer.token, answer.envelope));
    let (mut standing, mut late) = (Vec::new(), Vec::new());
    let is_local = |attempt: &record::Attempt| attempt.token.epoch == LOCAL_EPOCH;
    for attempt in record.attempts.iter().filter(|attempt| attempt.token.epoch <= alone && !is_local(attempt)) {
        match &attempt.phase {
            record::Phase::InProgress { lease_ms, lease_revision } => {
                let phase = ReplicatedPhase::InProgress { lease_ms: *lease_ms, lease_revision: *lease_revision };
                standing.push(replicated(attempt, phase));
            }
            record::Phase::Lapsed => standing.push(replicated(attempt, ReplicatedPhase::Lapsed)),
            record::Phase::Released => standing.push(replicated(attempt, ReplicatedPhase::Released)),
            record::Phase::Completed { envelopes, .. } => {
                for envelope in envelopes {
                    let is_answer = answer == Some((attempt.token, *envelope));
                    let all = if is_answer { &mut standing } else { &mut late };
                    all.push(replicated(attempt, reported(*envelope, !is_answer)));
                }
            }
        }
    }
    // A recovery point that was placed later is in the stream of its own epoch.
    let is_of_then = record.checkpoint_epoch <= alone && !record.attempts.iter().all(is_local);
    let checkpoint = record.checkpoint.clone().filter(|_| is_of_then);
    let placed = checkpoint.map(|checkpoint| CheckpointUpdate { commit: commit.clone(), checkpoint: Some(checkpoint) });
    let retracted = record.retracted.iter().map(|one| (GrantName::new(one.token, region), one.envelope));
    let first = KeyChange {
        key: key.clone(),
        story: record.story.clone().filter(|_| record.last_token().is_some_and(|last| last.epoch <= alone)),
        attempts: standing,
        checkpoint_update: placed,
        is_registered: false,
        retracted: retracted.collect(),
        delivery: record.delivery.clone(),
    };
    let one = |attempt| KeyChange {
        key: key.clone(),
        attempts: vec![attempt],
        checkpoint_update: None,
        is_registered: false,
        story: None,
        retracted: Vec::new(),
        delivery: None,
    };
    let has_content = |change: &KeyChange| !change.attempts.is_empty() || change.checkpoint_update.is_some();
    [first].into_iter().chain(late.into_iter().map(one)).filter(has_content).collect()
}

/// Whether the merged record already includes a mutation.
#[must_use]
pub(crate) fn is_merged(merged: &merge::MergedRecord, change: &KeyChange) -> bool {
    let mut after = merged.clone();
    let is_kept = change
        .attempts
        .iter()
        .all(|attempt| after.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD).is_empty());
    change.checkpoint_update.iter().cloned().for_each(|placed| after.merge_checkpoint(placed));
    after.merge_delivery(change.delivery.as_deref());
    is_kept && after == *merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, FencingToken, Fingerprint, IdempotencyKey, TenantId};
    use crate::base::time::LogTime;
    use crate::rules::reservation::command::{CommandKind, Complete, Doubt, KeyCommand, KeyContext, KeyFacts, Reserve};
    use crate::rules::reservation::record::{Checkpoint, GrantTerms, OnLapse};
    use crate::rules::reservation::{KeyReply, decide};

    const TERMS: GrantTerms =
        GrantTerms { policy_revision: 0, lease_ms: 500, on_lapse: OnLapse::Regrant, retention_ms: 1_000 };
    const ALONE: Epoch = Epoch::FIRST;

    fn eu() -> RegionName {
        RegionName::parse("eu").unwrap()
    }

    fn key() -> RecordKey {
        RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse("k").unwrap() }
    }

    const fn token(sequence: u64) -> FencingToken {
        FencingToken { epoch: ALONE, sequence }
    }

    fn fingerprint() -> Fingerprint {
        Fingerprint { version: 0, selection: 0, digest: [7].into(), owner: None }
    }

    fn reserve(known: Option<FencingToken>) -> CommandKind {
        let (endpoint, terms) = (EndpointName::parse("pay").unwrap(), TERMS);
        let doubt = Doubt::Settled;
        CommandKind::Reserve(Box::new(Reserve {
            fingerprint: fingerprint(),
            endpoint,
            terms,
            nonce: None,
            doubt,
            expected_token: known,
            request: None,
            worker: None,
        }))
    }

    fn complete(sequence: u64, envelope: u8) -> CommandKind {
        CommandKind::Complete(Box::new(Complete {
            token: token(sequence),
            fingerprint: fingerprint(),
            endpoint: EndpointName::parse("pay").unwrap(),
            nonce: None,
            terms: TERMS,
            envelope: Digest([envelope; 32]),
            retention_ms: None,
            answered_elsewhere: false,
            failure: None,
        }))
    }

    /// The record after these commands. The first has position 1.
    fn after(kinds: Vec<CommandKind>) -> Record {
        let mut record = None;
        for (next_position, kind) in (1..).zip(kinds) {
            let (now, key) = (LogTime::from_unix_ms(next_position), KeyFacts { mint_epoch: ALONE, time_ms: None });
            let context =
                KeyContext { open_epoch: Some(ALONE), next_position, now, key, horizon_ms: None, clock: None };
            let decision = decide(record.as_ref(), &KeyCommand { epoch: ALONE, kind }, &context);
            assert!(!matches!(decision.reply, KeyReply::Raced | KeyReply::StaleToken(_)), "{:?}", decision.reply);
            record = decision.record.or(record);
        }
        record.unwrap()
    }

    /// The merged record of these mutations.
    fn merged(changes: &[KeyChange]) -> merge::MergedRecord {
        let mut merged = merge::MergedRecord::new(eu().home());
        for change in changes {
            change
                .attempts
                .iter()
                .for_each(|attempt| drop(merged.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD)));
            change.checkpoint_update.iter().cloned().for_each(|placed| merged.merge_checkpoint(placed));
        }
        merged
    }

    fn lapse(sequence: u64) -> CommandKind {
        CommandKind::Lapse { token: token(sequence), lease_revision: 0 }
    }

    #[test]
    fn an_answer_is_kept_and_executions_beside_it_are_found() {
        let twice =
            vec![reserve(None), lapse(1), reserve(Some(token(1))), complete(3, 3), complete(1, 1), complete(3, 4)];
        let record = after(twice);
        let changes = mutations_from_record(&key(), &record, ALONE, &eu());
        assert_eq!(changes.len(), 3, "the answer, and each outcome that came after it");
        for order in [vec![0, 1, 2], vec![2, 1, 0], vec![1, 0, 2, 0]] {
            let received: Vec<KeyChange> = order.iter().map(|at: &usize| changes[*at].clone()).collect();
            let all = merged(&received);
            let (answered, completion) = all.answer().unwrap();
            assert_eq!((answered.fencing, completion.envelope), (token(3), Digest([3; 32])), "{order:?}");
            let lost: Vec<_> = all.losers().into_keys().map(|token| token.fencing).collect();
            assert_eq!(lost, [token(1), token(3)], "the second envelope of the answer's grant too");
            assert!(changes.iter().all(|change| is_merged(&all, change)));
        }
        assert!(!is_merged(&merged(&changes[..1]), &changes[1]));
    }

    #[test]
    fn running_lapsed_and_released_grants_are_replicated_with_their_checkpoint() {
        let checkpoint = Checkpoint::new("booked".into(), [1].into());
        let placed = CommandKind::Checkpoint { token: token(1), checkpoint: checkpoint.clone() };
        let in_progress = after(vec![reserve(None), placed]);
        let lapsed = after(vec![reserve(None), lapse(1), reserve(Some(token(1)))]);
        let released = after(vec![reserve(None), CommandKind::Release { token: token(1) }]);
        let phases = |record: &Record| {
            let all = merged(&mutations_from_record(&key(), record, ALONE, &eu()));
            (all.attempts.into_iter().map(|one| (one.phase, one.flagged)).collect::<Vec<_>>(), all.checkpoint_update)
        };
        let running = ReplicatedPhase::InProgress { lease_ms: 500, lease_revision: 0 };
        let (attempts, placed) = phases(&in_progress);
        assert_eq!((attempts, placed.unwrap().checkpoint), (vec![(running.clone(), Some(false))], Some(checkpoint)));
        let both = vec![(ReplicatedPhase::Lapsed, Some(false)), (running, Some(true))];
        assert_eq!(phases(&lapsed), (both, None));
        assert!(
            merged(&mutations_from_record(&key(), &lapsed, ALONE, &eu())).losers().is_empty(),
            "the second grant was flagged"
        );
        assert_eq!(phases(&released), (vec![(ReplicatedPhase::Released, Some(false))], None));
    }

    /// Later epochs and `local` grants have their own streams.
    #[test]
    fn later_grants_are_not_replicated_again() {
        for (granted, placed) in [(Epoch(2), Epoch(2)), (LOCAL_EPOCH, ALONE)] {
            let mut record = after(vec![reserve(None)]);
            record.attempts[0].token.epoch = granted;
            record.checkpoint_epoch = placed;
            record.checkpoint = Some(Checkpoint::new("booked".into(), [1].into()));
            assert_eq!(mutations_from_record(&key(), &record, ALONE, &eu()), [], "granted in {granted}");
        }
    }
}
