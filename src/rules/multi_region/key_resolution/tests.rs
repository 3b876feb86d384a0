use std::collections::BTreeMap;

use super::*;
use crate::base::ids::{Digest, FencingToken};
use crate::rules::multi_region::attempt::{CheckpointUpdate, CommitPosition, ReplicatedPhase as Replicated};
use crate::rules::multi_region::regional_epoch::tests::{IN_PROGRESS, merged, replicated};
use crate::rules::multi_region::state::UnsettledEpoch;
use crate::rules::reservation::command::{KeyContext, KeyFacts};
use crate::rules::reservation::record::{Checkpoint, RecordState};
use crate::rules::reservation::{CommandKind, KeyCommand, decide};

/// The home with "us" acting in epoch 3. The given epochs of "eu" have ended and are not settled.
fn home(open: &[u64]) -> Home {
    let region = |name| RegionName::parse(name).unwrap();
    let ended = |epoch: &u64| UnsettledEpoch {
        epoch: Epoch(*epoch),
        region: region("eu"),
        incarnation: 0,
        ended_at: LogTime::default(),
        lost: None,
        voting: None,
    };
    Home {
        epoch: Epoch(3),
        acting: region("us"),
        incarnation: 0,
        lost: None,
        renewal: 0,
        renewed_in: None,
        lease_ms: 3_000,
        ended: open.iter().map(ended).collect(),
        global_since: None,
        horizon_ms: None,
        order: vec![region("eu"), region("us")],
        incarnations: BTreeMap::new(),
        voting: None,
    }
}

fn read_with(home: &Home, own: Option<&Record>, merged: &merge::MergedRecord) -> Resolution {
    resolve(&KeySources {
        home,
        own,
        merged: Some(merged),
        key_epoch: Epoch::FIRST,
        key_time_ms: None,
        single_region_until: None,
    })
}

/// A completion with this envelope, reported in the given epoch.
fn completed(envelope: u8, epoch: u64) -> Replicated {
    let commit = CommitPosition { epoch: Epoch(epoch), position: 9, region: RegionName::parse("eu").unwrap() };
    let completed_at = LogTime::from_unix_ms(50);
    Replicated::Completed(vec![Completion {
        envelope: Digest([envelope; 32]),
        commit,
        late: false,
        completed_at,
        lag_ms: 0,
    }])
}

/// A regional record with an answer.
fn own(envelope: u8, epoch: u64) -> Record {
    answer_record(&merged(&[replicated(epoch, 1, completed(envelope, epoch))]), None).unwrap()
}

#[test]
fn an_answer_of_another_region_is_replayed() {
    let Resolution::Replay(record) = read_with(&home(&[]), None, &merged(&[replicated(1, 4, completed(7, 1))])) else {
        panic!("the key is answered");
    };
    let answer = record.answer.unwrap();
    assert_eq!((record.state(), answer.envelope), (RecordState::Completed, Digest([7; 32])));
    assert_eq!(answer.token, FencingToken { epoch: Epoch(1), sequence: 4 });
    assert_eq!((answer.completed_at, answer.expires_at), (LogTime::from_unix_ms(50), LogTime::from_unix_ms(1_050)));
}

/// The answer that a region has returned to callers stays, unless the merged record decides for another.
#[test]
fn of_two_answers_the_merged_record_decides() {
    let (home, elsewhere) = (home(&[]), merged(&[replicated(2, 1, completed(7, 2))]));
    assert_eq!(
        read_with(&home, Some(&own(7, 2)), &elsewhere),
        Resolution::UseRegional(EarlierEpochs::Settled),
        "the same"
    );
    assert_eq!(
        read_with(&home, Some(&own(8, 3)), &elsewhere),
        Resolution::UseRegional(EarlierEpochs::Settled),
        "later, and only known here"
    );
    assert!(matches!(read_with(&home, Some(&own(8, 1)), &elsewhere), Resolution::Replay(_)), "of an earlier epoch");
    let both = merged(&[replicated(2, 1, completed(7, 2)), replicated(3, 1, completed(8, 3))]);
    let agreed = both.answer().unwrap().1.envelope;
    let reading = read_with(&home, Some(&own(8, 3)), &both);
    assert_eq!(matches!(reading, Resolution::Replay(_)), agreed != Digest([8; 32]), "it has both, and decides");
}

/// The region was the only one in epoch 1 and replicates records of that time while it serves new calls. Of two
/// executions, the other regions may receive the later one first.
#[test]
fn an_answer_of_a_single_region_stands_during_the_backfill() {
    let late = merged(&[replicated(1, 4, completed(7, 2))]);
    let (own, eu) = (own(8, 1), RegionName::parse("eu").unwrap());
    let joined = |epoch, open: &[u64]| Home { epoch: Epoch(epoch), acting: eu.clone(), ..home(open) };
    let look = |home: &Home, own: Option<&Record>, merged: Option<&merge::MergedRecord>, alone| {
        resolve(&KeySources {
            home,
            own,
            merged,
            key_epoch: Epoch::FIRST,
            key_time_ms: None,
            single_region_until: alone,
        })
    };
    let (own, late, alone) = (Some(&own), Some(&late), Some(Epoch::FIRST));
    assert_eq!(look(&joined(2, &[1]), own, late, alone), Resolution::UseRegional(EarlierEpochs::Settled));
    assert!(matches!(look(&joined(2, &[1]), own, late, None), Resolution::Replay(_)), "it would be another answer");
    assert!(matches!(look(&joined(2, &[]), own, late, alone), Resolution::Replay(_)), "everything is replicated");
    let unknown = |home: &Home| look(home, None, None, alone);
    assert_eq!(
        unknown(&joined(2, &[1])),
        Resolution::UseRegional(EarlierEpochs::Settled),
        "no other region can have granted it"
    );
    assert_eq!(
        unknown(&joined(4, &[1])),
        Resolution::UseRegional(EarlierEpochs::Unsettled),
        "another region acted in epoch 3"
    );
}

#[test]
fn grants_of_settled_epochs_are_imported_and_the_rest_is_in_doubt() {
    let in_progress = merged(&[replicated(1, 4, IN_PROGRESS)]);
    let Resolution::NeedsImport(import) = read_with(&home(&[2]), None, &in_progress) else {
        panic!("there is something to import")
    };
    assert_eq!(import.attempts.len(), 1);
    assert_eq!(
        read_with(&home(&[1]), None, &in_progress),
        Resolution::UseRegional(EarlierEpochs::Unsettled),
        "the epoch may have more grants"
    );
}

/// A region acts again after another one. It imports at once what others did with its grant, even if a third region has
/// not replicated everything.
#[test]
fn later_phases_of_a_grant_are_imported_once() {
    let context = |epoch| KeyContext {
        open_epoch: Some(Epoch(epoch)),
        next_position: 1,
        now: LogTime::default(),
        key: KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None },
        horizon_ms: None,
        clock: None,
    };
    let Resolution::NeedsImport(granted) = read_with(&home(&[]), None, &merged(&[replicated(1, 4, IN_PROGRESS)]))
    else {
        panic!("there is something to import")
    };
    let own = import::import(None, &granted, &context(1)).unwrap();
    let up_to_date = Resolution::UseRegional(EarlierEpochs::Unsettled);
    let home = home(&[2]);
    // Each read finds what is new, once.
    let take = |own: &Record, merged: &merge::MergedRecord| {
        let Resolution::NeedsImport(missing) = read_with(&home, Some(own), merged) else {
            panic!("{own:?} is up to date")
        };
        let next = import::import(Some(own), &missing, &context(3)).unwrap();
        assert_eq!(read_with(&home, Some(&next), merged), up_to_date);
        next
    };
    let then = |own: &Record, kind| decide(Some(own), &KeyCommand { epoch: Epoch(3), kind }, &context(3)).record;
    let lease = |own: &Record| own.active_grant().map(|holding| (holding.lease_ms, holding.lease_revision));
    let longer = |lease_ms| merged(&[replicated(1, 4, Replicated::InProgress { lease_ms, lease_revision: 5 })]);
    let extended = take(&own, &longer(900));
    assert_eq!(lease(&extended), Some((900, 5)));
    // The region's own changes are kept, and later changes of other regions are still imported.
    let token = own.attempts[0].token;
    let again = take(&extended, &longer(2_000));
    assert_eq!(lease(&again), Some((2_000, 6)));
    assert_eq!(then(&again, CommandKind::Lapse { token, lease_revision: 5 }), None, "that lease was replaced");
    let shortened = then(&again, CommandKind::Extend { token, lease_ms: 300, cause: None, has_ended: false }).unwrap();
    assert_eq!(read_with(&home, Some(&shortened), &longer(2_000)), up_to_date);
    let lapsed = then(&again, CommandKind::Lapse { token, lease_revision: 6 }).unwrap();
    let mut all = longer(2_000);
    let commit = CommitPosition { epoch: Epoch(2), position: 9, region: RegionName::parse("eu").unwrap() };
    let checkpoint = Checkpoint::new("booked".into(), [1].into());
    all.merge_checkpoint(CheckpointUpdate { commit, checkpoint: Some(checkpoint.clone()) });
    for own in [&shortened, &lapsed] {
        assert_eq!(take(own, &all).checkpoint, Some(checkpoint.clone()));
    }
    let placed = Checkpoint::new("paid".into(), [2].into());
    let placed = then(&again, CommandKind::Checkpoint { token, checkpoint: placed }).unwrap();
    assert_eq!(read_with(&home, Some(&placed), &all), up_to_date, "the region has placed a later one");
    // A recovery point that another region placed in an earlier epoch is older. The region's own log has those of its
    // own epoch.
    let next = Home { epoch: Epoch(5), ..home.clone() };
    assert_eq!(read_with(&next, Some(&placed), &all), up_to_date);
}

#[test]
fn a_grant_is_valid_only_without_an_unknown_one_beside_it() {
    let token = |epoch| replicated(epoch, 1, IN_PROGRESS).token;
    let now = merged(&[replicated(1, 1, IN_PROGRESS), replicated(3, 1, IN_PROGRESS)]);
    assert!(is_grant_valid(None, &[], &token(3)));
    assert!(is_grant_valid(Some(&now), &[token(1)], &token(3)), "one was known, the other is the grant");
    assert!(!is_grant_valid(Some(&now), &[], &token(3)), "another grant was made in between");
    let earlier = merged(&[replicated(3, 1, Replicated::Released), replicated(3, 2, IN_PROGRESS)]);
    assert!(
        is_grant_valid(Some(&earlier), &[], &replicated(3, 2, IN_PROGRESS).token),
        "the regional log has the first"
    );
    let done = merged(&[replicated(1, 1, completed(7, 2)), replicated(3, 1, IN_PROGRESS)]);
    assert!(!is_grant_valid(Some(&done), &[token(1)], &token(3)), "the one that was known has completed");
    let back = merged(&[replicated(1, 1, Replicated::Released)]);
    assert!(
        !is_grant_valid(Some(&back), &[token(1)], &token(1)),
        "an older, repeated grant has ended in another region"
    );
}

/// The key was completed in another region, and its record has expired in all of them: a lease that is still running
/// here does not revive it.
#[test]
fn a_removed_key_is_not_revived_by_a_running_lease() {
    let look = |home: &Home, own: &Record| {
        resolve(&KeySources {
            home,
            own: Some(own),
            merged: None,
            key_epoch: Epoch::FIRST,
            key_time_ms: None,
            single_region_until: None,
        })
    };
    let context = |epoch| KeyContext {
        open_epoch: Some(Epoch(epoch)),
        next_position: 1,
        now: LogTime::default(),
        key: KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None },
        horizon_ms: None,
        clock: None,
    };
    let Resolution::NeedsImport(granted) = read_with(&home(&[]), None, &merged(&[replicated(1, 4, IN_PROGRESS)]))
    else {
        panic!("there is something to import")
    };
    let own = import::import(None, &granted, &context(1)).unwrap();
    assert_eq!(
        look(&home(&[1]), &own),
        Resolution::UseRegional(EarlierEpochs::Unsettled),
        "its own tail is not replicated yet"
    );
    assert_eq!(
        look(&Home { epoch: Epoch(1), ..home(&[]) }, &own),
        Resolution::UseRegional(EarlierEpochs::Settled),
        "it is not merged yet"
    );
    let Resolution::NeedsImport(gone) = look(&home(&[]), &own) else { panic!("{own:?} is of a removed key") };
    let after = import::import(Some(&own), &gone, &context(3)).unwrap();
    assert_eq!(
        (after.state(), after.active_grant(), after.expires_at().is_some()),
        (RecordState::Released, None, true)
    );
    assert_eq!(look(&home(&[]), &after), Resolution::UseRegional(EarlierEpochs::Settled));
}

/// The endpoint may not have been `local` during that epoch.
#[test]
fn a_local_key_that_an_epoch_may_hide_is_granted_with_a_warning() {
    let us = RegionName::parse("us").unwrap();
    let look = |home: &Home, alone| {
        resolve_local(
            &KeySources {
                home,
                own: None,
                merged: None,
                key_epoch: Epoch::FIRST,
                key_time_ms: None,
                single_region_until: alone,
            },
            &us,
        )
    };
    assert_eq!(look(&home(&[2]), None), Resolution::UseRegional(EarlierEpochs::Lost));
    assert_eq!(look(&home(&[]), None), Resolution::UseRegional(EarlierEpochs::Settled));
    let joined = Home { epoch: Epoch(2), ..home(&[1]) };
    assert_eq!(
        look(&joined, Some(Epoch::FIRST)),
        Resolution::UseRegional(EarlierEpochs::Settled),
        "the region was the only one then"
    );
}

/// This region cannot end a `local` grant of another region.
#[test]
fn a_local_grant_of_another_region_flags_the_next_grant() {
    let [eu, us] = ["eu", "us"].map(|name| RegionName::parse(name).unwrap());
    let in_progress = merged(&[replicated(0, 4, IN_PROGRESS)]);
    assert_eq!(
        read_with(&home(&[]), None, &in_progress),
        Resolution::UseRegional(EarlierEpochs::Lost),
        "in the acting region"
    );
    assert_eq!(
        read_with(&home(&[2]), None, &in_progress),
        Resolution::UseRegional(EarlierEpochs::Unsettled),
        "an epoch may hide more"
    );
    let settled = home(&[]);
    let local = |own: Option<&Record>, of: &merge::MergedRecord, me: &RegionName| {
        let look = KeySources {
            home: &settled,
            own,
            merged: Some(of),
            key_epoch: Epoch::FIRST,
            key_time_ms: None,
            single_region_until: None,
        };
        resolve_local(&look, me)
    };
    assert_eq!(local(None, &in_progress, &us), Resolution::UseRegional(EarlierEpochs::Lost));
    let own = record_of_foreign_grants(None, &in_progress, &us).unwrap();
    assert_eq!(
        (own.state(), local(Some(&own), &in_progress, &eu)),
        (RecordState::InProgress, Resolution::UseRegional(EarlierEpochs::Settled)),
        "its own"
    );
    assert_eq!(record_of_foreign_grants(Some(&own), &in_progress, &eu), None, "the regional record has the grant");
    let back = merged(&[replicated(0, 4, Replicated::Released)]);
    assert_eq!(local(None, &back, &us), Resolution::UseRegional(EarlierEpochs::Settled), "it was not executed");
    assert!(matches!(local(None, &merged(&[replicated(0, 4, completed(7, 0))]), &us), Resolution::Replay(_)));

    // The same sequence number in two regions names two grants: the holder of one is returned only if the other was
    // known.
    let granted = GrantName::new(FencingToken { epoch: LOCAL_EPOCH, sequence: 4 }, &us);
    assert!(!is_grant_valid(Some(&in_progress), &[], &granted));
    assert!(is_grant_valid(Some(&in_progress), &[GrantName::new(granted.fencing, &eu)], &granted));
}

#[test]
fn a_key_that_was_granted_in_an_epoch_is_not_local_any_more() {
    let (in_progress, back) = (
        merged(&[replicated(0, 4, IN_PROGRESS)]),
        merged(&[replicated(0, 4, IN_PROGRESS), replicated(1, 1, Replicated::Released)]),
    );
    let us = RegionName::parse("us").unwrap();
    let own = |merged| record_of_foreign_grants(None, merged, &us).unwrap();
    assert!(has_only_local_grants(None, None) && has_only_local_grants(Some(&own(&in_progress)), Some(&in_progress)));
    assert!(!has_only_local_grants(Some(&own(&in_progress)), Some(&back)), "another region has granted it in an epoch");
    assert!(!has_only_local_grants(Some(&self::own(7, 1)), None), "this region has granted it in an epoch");
}
