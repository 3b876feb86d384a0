//! Histories of several regions, with answers that are correct only there.

use std::time::Duration;

use holdfast_client::proto::v1 as api;

use super::{ANSWER, HistoryBuilder, complete, envelope, granted, release, reserve};
use crate::checker::Rule;
use crate::checker::multi_region::{LatestEpochs, LostPeriod, normalize_lost_tails, normalize_resends};
use crate::history::{OnLapse, OperationOutcome, Recorded};

/// The history as [`normalize_resends`] adapts it.
fn normalized(forged: &HistoryBuilder) -> HistoryBuilder {
    HistoryBuilder { history: normalize_resends(forged.history.clone()), ..forged.clone() }
}

#[test]
fn a_successor_does_not_know_which_responses_were_returned() {
    let mut replicated_late = HistoryBuilder::default();
    replicated_late
        .on(1)
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Unknown)
        .on(2)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)))
        .call(complete(7, 1), ANSWER);
    replicated_late.violates(OnLapse::Regrant, Rule::CompletionLost);
    normalized(&replicated_late).is_accepted(OnLapse::Regrant);

    let mut given_back = HistoryBuilder::default();
    given_back
        .on(1)
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Unknown)
        .on(2)
        .call(release(7), OperationOutcome::StaleToken);
    given_back.violates(OnLapse::Regrant, Rule::NotLinear);
    normalized(&given_back).is_accepted(OnLapse::Regrant);
}

#[test]
fn a_successor_knows_acknowledged_completions() {
    let mut forged = HistoryBuilder::default();
    forged.on(1).call(reserve(1), granted(7)).call(complete(7, 1), ANSWER).on(2).call(complete(7, 1), ANSWER);
    normalized(&forged).violates(OnLapse::Regrant, Rule::CompletionLost);
}

#[test]
fn an_outdated_answer_of_a_succeeded_region_is_ignored() {
    let at = |partition, epoch| api::Epoch { home: "eu".to_owned(), partition, epoch, ..api::Epoch::default() };
    let mut epochs = LatestEpochs::default();
    let replay = OperationOutcome::Replay(envelope(1));
    for (answer, at, worth) in [
        (OperationOutcome::InProgress, at(0, 1), OperationOutcome::InProgress),
        (OperationOutcome::InProgress, at(0, 2), OperationOutcome::InProgress),
        (OperationOutcome::InProgress, at(0, 1), OperationOutcome::Refused),
        (replay, at(0, 1), replay),
        (OperationOutcome::InProgress, at(1, 1), OperationOutcome::InProgress),
    ] {
        epochs.record(Some(&at));
        assert_eq!(epochs.normalize(answer, Some(&at)), worth, "{at:?}");
    }
    assert!(epochs.any_succeeded() && epochs.latest("eu") == 2 && epochs.latest("us") == 1);
}

/// A key is completed in epoch 1, its region ends at 100 ms, and is declared lost from 1,000 to 2,000 ms. After the calls
/// of `meanwhile`, a retry at `at_ms` gets `answer` from `epoch`.
fn retry_after_a_loss(
    meanwhile: impl FnOnce(&mut HistoryBuilder) -> &mut HistoryBuilder,
    (at_ms, epoch, answer): (u64, u64, OperationOutcome),
) -> HistoryBuilder {
    let mut forged = HistoryBuilder::default();
    meanwhile(forged.call(reserve(1), granted(7)).between(70, 75, complete(7, 1), ANSWER));
    forged.between(at_ms, at_ms + 1, reserve(3), answer);
    forged.history.ops.last_mut().expect("there are calls").epoch = Some(epoch);
    forged.between(3_000, 3_001, reserve(4), OperationOutcome::Replay(envelope(1)));
    let ms = Duration::from_millis;
    let lost = LostPeriod { down_at: ms(100), declared: ms(1_000)..ms(2_000) };
    HistoryBuilder { history: normalize_lost_tails(forged.history, &[lost]), ..forged }
}

#[test]
fn a_key_whose_completion_a_lost_region_had_not_replicated_is_in_progress() {
    retry_after_a_loss(|calls| calls, (1_500, 2, OperationOutcome::InProgress)).is_accepted(OnLapse::Regrant);
}

#[test]
fn a_lost_region_excuses_no_other_lost_completion() {
    let in_progress = OperationOutcome::InProgress;
    // Before the declaration, after the merge, in a home that did not fail over, and with another answer.
    for retry in [(500, 2, in_progress), (2_500, 2, in_progress), (1_500, 1, in_progress), (1_500, 2, granted(8))] {
        retry_after_a_loss(|calls| calls, retry).violates(OnLapse::Regrant, Rule::CompletionLost);
    }
    // The other regions have shown that they have the completion.
    let replay = (reserve(2), OperationOutcome::Replay(envelope(1)));
    for (call, answer) in [replay, (complete(7, 1), OperationOutcome::Completed(Recorded::Repeated))] {
        retry_after_a_loss(|calls| calls.between(200, 201, call, answer), (1_500, 2, in_progress))
            .violates(OnLapse::Regrant, Rule::CompletionLost);
    }
}
