use super::*;
use crate::base::ids::{Digest, EndpointName, FencingToken, Fingerprint, RegionName};
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::{CheckpointUpdate, CommitPosition, Completion, GrantName, LOCAL_EPOCH};
use crate::rules::multi_region::merge::MergedRecord as Merged;
use crate::rules::multi_region::state::DecisionLimits;
use crate::rules::reservation::command::{KeyContext, KeyFacts};
use crate::rules::reservation::import::import;
use crate::rules::reservation::record::{Checkpoint, GrantTerms, OnLapse, RecordState};

/// Decides a command, stores the new state and returns the reply.
fn then(state: &mut RegionalHomeState, command: EpochCommand) -> EpochReply {
    let (reply, next) = decide(state, command);
    assert!(!matches!(reply, EpochReply::Refused(_)) || next.is_none(), "a refusal changes nothing");
    assert_ne!(next.as_ref(), Some(&*state), "an unchanged state is not returned");
    if let Some(next) = next {
        *state = next;
    }
    reply
}

const fn seal(epoch: u64) -> EpochCommand {
    EpochCommand::Seal { epoch: Epoch(epoch) }
}

const fn open(epoch: u64, incarnation: u64) -> EpochCommand {
    EpochCommand::Open { epoch: Epoch(epoch), incarnation }
}

#[test]
fn an_epoch_opens_once_and_ends_with_its_seal() {
    let mut state = RegionalHomeState::default();
    assert_eq!(state.open_position(), None, "nothing commits before the first Open");
    assert_eq!(then(&mut state, open(1, 0)), EpochReply::Opened);
    assert_eq!(then(&mut state, open(1, 0)), EpochReply::Opened, "sent twice");
    state.stream_mut(Epoch(1)).unwrap().next += 2;
    assert_eq!(state.open_position(), Some((Epoch(1), 3)));
    assert_eq!(then(&mut state, open(2, 0)), EpochReply::Refused(EpochRefusal::StillOpen { open: Epoch(1) }));
    assert_eq!(then(&mut state, seal(1)), EpochReply::Sealed { end: 3 });
    assert_eq!(state.open_position(), None, "after the seal all of the epoch is void");
    assert_eq!(then(&mut state, seal(1)), EpochReply::Sealed { end: 3 }, "the seal keeps its position");
    assert_eq!(then(&mut state, open(1, 0)), EpochReply::Refused(EpochRefusal::NotLater { last: Epoch(1) }));
    assert_eq!(then(&mut state, open(4, 0)), EpochReply::Opened);
    assert_eq!(state.open_position(), Some((Epoch(4), 1)), "each epoch has a stream of its own");
}

#[test]
fn a_single_region_continues_in_an_epoch_with_a_stream() {
    let alone = RegionalHomeState { open: Some(Epoch(1)), incarnation: 1, ..RegionalHomeState::default() };
    assert!(alone.is_single_region());
    let mut state = alone.clone();
    assert_eq!(then(&mut state, open(1, 0)), EpochReply::Opened, "it is already open");
    assert_eq!(then(&mut state, open(2, 0)), EpochReply::Opened, "no other region waits for a seal");
    assert_eq!(
        (state.open_position(), state.single_region_until, state.incarnation),
        (Some((Epoch(2), 1)), Some(Epoch(1)), 0)
    );
    assert_eq!(then(&mut state, open(2, 0)), EpochReply::Opened, "sent twice");
    assert_eq!(then(&mut state, open(3, 0)), EpochReply::Refused(EpochRefusal::StillOpen { open: Epoch(2) }));
    assert_eq!(then(&mut state, EpochCommand::Restore { incarnation: 1 }), EpochReply::Restored);
    assert_eq!(state.single_region_until, None, "its data may lack grants of that time");
}

#[test]
fn an_epoch_that_was_never_opened_is_sealed_and_never_opens() {
    let mut state = RegionalHomeState::default();
    then(&mut state, open(1, 0));
    then(&mut state, seal(1));
    assert_eq!(then(&mut state, seal(3)), EpochReply::Sealed { end: 1 });
    assert_eq!(then(&mut state, open(3, 0)), EpochReply::Refused(EpochRefusal::NotLater { last: Epoch(3) }));
    assert_eq!(then(&mut state, open(2, 0)), EpochReply::Refused(EpochRefusal::NotLater { last: Epoch(3) }));
    // A later epoch that is open stays open when an earlier one is sealed.
    then(&mut state, open(5, 0));
    assert_eq!(then(&mut state, seal(4)), EpochReply::Sealed { end: 1 });
    assert_eq!(state.open_position(), Some((Epoch(5), 1)));
}

/// Otherwise the region would grant again what it granted after the backup: the same token twice.
#[test]
fn a_restored_region_grants_nothing_in_the_epoch_that_it_had() {
    let mut state = RegionalHomeState::default();
    then(&mut state, open(3, 0));
    state.stream_mut(Epoch(3)).unwrap().next += 1;
    let restore = |incarnation| EpochCommand::Restore { incarnation };
    assert_eq!(then(&mut state, restore(2)), EpochReply::Restored);
    assert_eq!(state.open_position(), None);
    assert_eq!(then(&mut state, restore(2)), EpochReply::Restored, "sent twice");
    assert_eq!(then(&mut state, restore(1)), EpochReply::Refused(EpochRefusal::Older { named: 1, own: 2 }));
    assert_eq!(then(&mut state, EpochCommand::Confirm { incarnation: 2 }), EpochReply::Confirmed);
    assert_eq!(state.open_position(), None, "the epoch was of another incarnation");
    assert_eq!(then(&mut state, open(3, 2)), EpochReply::Refused(EpochRefusal::NotLater { last: Epoch(3) }));
    assert_eq!(then(&mut state, open(4, 2)), EpochReply::Opened);
    let unconfirmed = RegionalHomeState { is_unconfirmed: true, ..state };
    assert_eq!(unconfirmed.open_position(), None, "not even with an open epoch");
}

#[test]
fn a_restored_region_waits_for_its_own_entry() {
    let mut state = RegionalHomeState::default();
    then(&mut state, EpochCommand::Restore { incarnation: 2 });
    let unconfirmed = EpochReply::Refused(EpochRefusal::Unconfirmed { incarnation: 2 });
    assert_eq!(then(&mut state, seal(1)), unconfirmed);
    assert_eq!(then(&mut state, open(2, 2)), unconfirmed);
    let other = EpochReply::Refused(EpochRefusal::Incarnation { named: 1, own: 2 });
    assert_eq!(then(&mut state, EpochCommand::Confirm { incarnation: 1 }), other);
    assert_eq!(then(&mut state, EpochCommand::Confirm { incarnation: 2 }), EpochReply::Confirmed);
    assert_eq!(then(&mut state, open(2, 1)), other);
    assert_eq!(then(&mut state, open(2, 2)), EpochReply::Opened);
}

#[test]
fn a_settled_stream_is_deleted_and_its_epoch_is_remembered() {
    let mut state = RegionalHomeState::default();
    let forget = |epoch| EpochCommand::Forget { epoch: Epoch(epoch) };
    then(&mut state, open(1, 0));
    assert_eq!(then(&mut state, forget(1)), EpochReply::Refused(EpochRefusal::NotSealed { epoch: Epoch(1) }));
    then(&mut state, seal(1));
    assert_eq!(then(&mut state, forget(1)), EpochReply::Forgotten);
    assert_eq!(then(&mut state, open(1, 0)), EpochReply::Refused(EpochRefusal::NotLater { last: Epoch(1) }));
    then(&mut state, open(2, 0));
    assert_eq!(then(&mut state, forget(1)), EpochReply::Forgotten);
    assert_eq!(then(&mut state, forget(1)), EpochReply::Forgotten, "sent twice");
    assert_eq!((state.streams.len(), state.last), (1, Some(Epoch(2))));
}

/// The replicated state of a grant.
pub(in crate::rules::multi_region) fn replicated(
    epoch: u64,
    sequence: u64,
    phase: ReplicatedPhase,
) -> ReplicatedAttempt {
    let region = (Epoch(epoch) == LOCAL_EPOCH).then(|| RegionName::parse("eu").unwrap());
    ReplicatedAttempt {
        token: GrantName { fencing: FencingToken { epoch: Epoch(epoch), sequence }, region },
        number: 1,
        endpoint: EndpointName::parse("pay").unwrap(),
        terms: GrantTerms { policy_revision: 0, lease_ms: 500, on_lapse: OnLapse::Regrant, retention_ms: 1_000 },
        fingerprint: Fingerprint { version: 0, selection: 0, digest: [7].into(), owner: None },
        nonce: None,
        flagged: Some(false),
        phase,
    }
}

/// A grant that may be executing.
pub(in crate::rules::multi_region) const IN_PROGRESS: ReplicatedPhase =
    ReplicatedPhase::InProgress { lease_ms: 500, lease_revision: 0 };

/// The merged record of these grants.
pub(in crate::rules::multi_region) fn merged(attempts: &[ReplicatedAttempt]) -> Merged {
    let mut record = Merged::new(RegionName::parse("eu").unwrap().home());
    for attempt in attempts {
        assert!(record.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD).is_empty());
    }
    record
}

fn context() -> KeyContext {
    let key = KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None };
    KeyContext {
        open_epoch: Some(Epoch(3)),
        next_position: 1,
        now: LogTime::default(),
        key,
        horizon_ms: None,
        clock: None,
    }
}

/// The tokens of the grants to import.
fn tokens(import: Option<&Import>) -> Vec<(u64, u64)> {
    let attempts = import.iter().flat_map(|import| &import.attempts);
    attempts.map(|attempt| (attempt.token.epoch.0, attempt.token.sequence)).collect()
}

#[test]
fn grants_in_progress_of_trusted_epochs_are_imported_once() {
    let all = merged(&[
        replicated(0, 1, IN_PROGRESS),
        replicated(1, 1, IN_PROGRESS),
        replicated(1, 2, ReplicatedPhase::Lapsed),
        replicated(1, 3, ReplicatedPhase::Released),
        replicated(2, 1, IN_PROGRESS),
    ]);
    let settled = missing_import(None, &all, true, |attempt| attempt.token.fencing.epoch == Epoch(1));
    assert_eq!(tokens(settled.as_ref()), [(1, 1), (1, 2)], "neither local, nor released, nor of an epoch in doubt");
    let both = missing_import(None, &all, true, |_| true);
    assert_eq!(tokens(both.as_ref()), [(1, 1), (1, 2), (2, 1)], "a wholly global epoch counts at once");
    let own = import(None, &both.unwrap(), &context()).unwrap();
    assert_eq!(own.state(), RecordState::InProgress);
    assert_eq!(missing_import(Some(&own), &all, true, |_| true), None);
    // The end of a grant in another region is imported too.
    let ended = merged(&[replicated(1, 1, ReplicatedPhase::Released), replicated(2, 1, ReplicatedPhase::Lapsed)]);
    let ends = missing_import(Some(&own), &ended, true, |_| true).unwrap();
    assert_eq!(tokens(Some(&ends)), [(1, 1), (2, 1)]);
    let own = import(Some(&own), &ends, &context()).unwrap();
    assert_eq!(own.state(), RecordState::Lapsed);
    assert_eq!(missing_import(Some(&own), &all, true, |_| true), None, "a phase never goes back");
}

#[test]
fn the_recovery_point_comes_when_the_region_has_no_later_one() {
    let mut all = merged(&[replicated(1, 1, IN_PROGRESS), replicated(2, 1, IN_PROGRESS)]);
    let commit = CommitPosition { epoch: Epoch(2), position: 2, region: RegionName::parse("us").unwrap() };
    let checkpoint = Checkpoint::new("booked".into(), [1].into());
    all.merge_checkpoint(CheckpointUpdate { commit, checkpoint: Some(checkpoint.clone()) });
    let first = missing_import(None, &all, false, |attempt| attempt.token.fencing.epoch == Epoch(1)).unwrap();
    assert_eq!(first.checkpoint, Some(checkpoint.clone()));
    let own = import(None, &first, &context()).unwrap();
    let later = missing_import(Some(&own), &all, false, |_| true).unwrap();
    assert_eq!((later.checkpoint, later.is_newer_checkpoint), (None, false));
    assert_eq!(missing_import(Some(&own), &all, true, |_| true).unwrap().checkpoint, Some(checkpoint.clone()));

    // All grants were released, and the next attempt continues from the recovery point.
    let mut back = merged(&[replicated(1, 1, ReplicatedPhase::Released), replicated(1, 2, ReplicatedPhase::Released)]);
    assert_eq!(missing_import(None, &back, false, |_| true), None);
    let commit = CommitPosition { epoch: Epoch(1), position: 3, region: RegionName::parse("us").unwrap() };
    back.merge_checkpoint(CheckpointUpdate { commit, checkpoint: Some(checkpoint.clone()) });
    let left = missing_import(None, &back, false, |_| true).unwrap();
    assert_eq!((tokens(Some(&left)), &left.checkpoint), (vec![(1, 2)], &Some(checkpoint)));
    let own = import(None, &left, &context()).unwrap();
    assert_eq!((own.state(), missing_import(Some(&own), &back, false, |_| true)), (RecordState::Released, None));
}

#[test]
fn an_answer_is_imported_if_the_region_has_a_record() {
    let completion = Completion {
        envelope: Digest([1; 32]),
        commit: CommitPosition { epoch: Epoch(1), position: 9, region: RegionName::parse("eu").unwrap() },
        late: false,
        completed_at: LogTime::default(),
        lag_ms: 0,
    };
    let own = import(
        None,
        &missing_import(None, &merged(&[replicated(2, 1, IN_PROGRESS)]), true, |_| true).unwrap(),
        &context(),
    )
    .unwrap();
    let all = merged(&[
        replicated(1, 3, ReplicatedPhase::Completed(vec![completion])),
        replicated(1, 4, IN_PROGRESS),
        replicated(2, 1, IN_PROGRESS),
    ]);
    assert_eq!(missing_import(None, &all, true, |_| true), None, "it is read from the merged record");
    let answer = missing_import(Some(&own), &all, false, |_| false).unwrap();
    assert!(answer.answered && answer.attempts.is_empty());
    let own = import(Some(&own), &answer, &context()).unwrap();
    assert_eq!(own.state(), RecordState::Completed);
    assert_eq!(missing_import(Some(&own), &all, true, |_| true), None);
}
