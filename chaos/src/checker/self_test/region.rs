//! Bugs that need a region of several nodes.

use super::{ANSWER, HistoryBuilder, complete, envelope, flagged, granted, release, repeated, reserve, reserve_other};
use crate::checker::Rule;
use crate::history::{Call, Nonce, OnLapse, OperationOutcome, Recorded};

#[test]
fn a_call_without_a_response_may_take_effect_long_after_its_node_died() {
    let mut forged = HistoryBuilder::default();
    forged
        .on(1)
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Unknown)
        .on(2)
        .call(reserve(2), OperationOutcome::InProgress)
        .advance(5_000)
        .call(reserve(3), OperationOutcome::InProgress)
        .call(reserve(4), OperationOutcome::Replay(envelope(1)))
        .call(complete(7, 1), OperationOutcome::Completed(Recorded::Repeated));
    forged.is_accepted(OnLapse::Regrant);
    // But the completion must not disappear again, nor take effect before it was invoked.
    forged.on(3).call(reserve(5), OperationOutcome::InProgress);
    forged.violates(OnLapse::Regrant, Rule::CompletionLost);
    let mut early = HistoryBuilder::default();
    early
        .on(1)
        .call(reserve(1), granted(7))
        .on(2)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)))
        .on(1)
        .call(complete(7, 1), OperationOutcome::Unknown);
    early.violates(OnLapse::Regrant, Rule::ReplayInvented);
}

#[test]
fn a_resend_that_another_node_executes_later_is_a_new_grant() {
    let mut forged = HistoryBuilder::default();
    forged
        .on(1)
        .call(reserve(1), OperationOutcome::Unknown)
        .on(2)
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Released)
        .call(reserve(2), OperationOutcome::InProgress)
        .call(reserve(1), repeated(9));
    forged.is_accepted(OnLapse::Regrant);
}

#[test]
fn a_replay_that_a_failover_lost_is_found() {
    for lost in [granted(9), flagged(9), repeated(7), OperationOutcome::InProgress, OperationOutcome::OutcomeUnknown] {
        let mut forged = HistoryBuilder::default();
        forged
            .on(1)
            .call(reserve(1), granted(7))
            .call(complete(7, 1), ANSWER)
            .call(reserve(2), OperationOutcome::Replay(envelope(1)))
            .on(2)
            .call(reserve(3), lost);
        forged.violates(OnLapse::Regrant, Rule::CompletionLost);
    }
}

#[test]
fn a_lost_replay_of_a_follower_is_found() {
    let mut forged = HistoryBuilder::default();
    forged
        .on(1)
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Unknown)
        .on(3)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)))
        .on(2)
        .call(complete(7, 2), ANSWER);
    forged.violates(OnLapse::Regrant, Rule::CompletionLost);
}

#[test]
fn a_replay_that_is_another_one_on_another_node_is_found() {
    let mut forged = HistoryBuilder::default();
    forged
        .on(1)
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Unknown)
        .on(2)
        .call(complete(7, 2), ANSWER)
        .on(3)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)));
    forged.violates(OnLapse::Regrant, Rule::ReplayDiffers);
}

#[test]
fn a_grant_of_a_deposed_leader_is_found() {
    // The deposed leader grants a key that its successor has granted.
    let mut both = HistoryBuilder::default();
    both.on(2).call(reserve(1), granted(7)).on(1).call(reserve(2), granted(9));
    both.violates(OnLapse::Regrant, Rule::GrantedTwice);
    // The deposed leader continues with its own log: the token is below that of its successor.
    let mut behind = HistoryBuilder::default();
    behind
        .on(2)
        .call(reserve(1), granted(9))
        .call(release(9), OperationOutcome::Released)
        .on(1)
        .call(reserve(2), granted(7));
    behind.violates(OnLapse::Regrant, Rule::TokenOrder);
    // Both leaders grant the key with the same token, and neither knows the other's grant.
    let mut forgotten = HistoryBuilder::default();
    forgotten.on(1).call(reserve(1), granted(7)).on(2).call(reserve(2), granted(7));
    forgotten.violates(OnLapse::Regrant, Rule::TokenShared);
    // Both leaders grant the key to the same attempt.
    let mut same = HistoryBuilder::default();
    same.on(1).call(reserve(1), granted(7)).on(2).call(reserve(1), granted(9));
    same.violates(OnLapse::Regrant, Rule::GrantedTwice);
    // The deposed leader grants a key that was completed on its successor.
    let mut answered = HistoryBuilder::default();
    answered.on(2).call(reserve(1), granted(7)).call(complete(7, 1), ANSWER).on(1).call(reserve(2), granted(9));
    answered.violates(OnLapse::Regrant, Rule::CompletionLost);
}

#[test]
fn a_lease_that_a_new_leader_shortened_is_found() {
    let mut regrant = HistoryBuilder::default();
    regrant.on(1).call(reserve(1), granted(7)).advance(2_000).on(2).call(reserve(2), flagged(9));
    regrant.violates(OnLapse::Regrant, Rule::GrantedTwice);
    let mut hold = HistoryBuilder::default();
    hold.on(1).call(reserve(1), granted(7)).advance(2_000).on(2).call(reserve(2), OperationOutcome::OutcomeUnknown);
    hold.violates(OnLapse::Hold, Rule::NotLinear);
}

#[test]
fn a_stale_read_is_found() {
    let mut released = HistoryBuilder::default();
    released
        .on(2)
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Released)
        .on(1)
        .call(reserve(2), OperationOutcome::InProgress);
    released.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut mismatch = HistoryBuilder::default();
    mismatch
        .on(2)
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Released)
        .on(1)
        .call(reserve_other(2), OperationOutcome::Mismatch);
    mismatch.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut claimed = HistoryBuilder::default();
    claimed
        .on(2)
        .call(super::reserve_short(1), granted(7))
        .advance(300)
        .call(Call::Claim { nonce: Nonce(2), lease_ms: super::LEASE_MS }, flagged(9))
        .on(1)
        .call(reserve(3), OperationOutcome::OutcomeUnknown);
    claimed.violates(OnLapse::Hold, Rule::NotLinear);

    let mut token = HistoryBuilder::default();
    token.on(2).call(reserve(1), granted(7)).on(1).call(release(7), OperationOutcome::StaleToken);
    token.violates(OnLapse::Regrant, Rule::NotLinear);

    // While the release is in flight, either answer is correct.
    let mut under_way = HistoryBuilder::default();
    under_way.on(2).call(reserve(1), granted(7)).between(10, 30, release(7), OperationOutcome::Released).on(1).between(
        12,
        20,
        reserve(2),
        OperationOutcome::InProgress,
    );
    under_way.is_accepted(OnLapse::Regrant);
}

#[test]
fn a_response_older_than_the_seen_position_is_found() {
    let mut forged = HistoryBuilder::default();
    forged
        .on(1)
        .call(reserve(1), granted(7))
        .call(complete(7, 1), ANSWER)
        .on(3)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)))
        .seen(40, 40);
    forged.is_accepted(OnLapse::Regrant);
    forged.call(reserve(3), OperationOutcome::Replay(envelope(1))).seen(41, 40);
    forged.violates(OnLapse::Regrant, Rule::SeenIgnored);
}

#[test]
fn a_definite_refusal_that_took_effect_is_found() {
    let mut grant = HistoryBuilder::default();
    grant.on(1).call(reserve(1), OperationOutcome::Refused).on(2).call(reserve(1), repeated(7));
    grant.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut completion = HistoryBuilder::default();
    completion
        .on(1)
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Refused)
        .on(2)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)));
    completion.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut given_back = HistoryBuilder::default();
    given_back
        .on(1)
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Refused)
        .on(2)
        .call(reserve(2), granted(9));
    given_back.violates(OnLapse::Regrant, Rule::GrantedTwice);

    // With indefinite failures, all three histories are correct.
    for forged in [grant, completion, given_back] {
        forged.with_unknown_for_refused().is_accepted(OnLapse::Regrant);
    }
}

#[test]
fn many_indefinite_calls_stay_within_the_search_limit() {
    let mut forged = HistoryBuilder::default();
    forged.on(1).call(super::reserve_short(1), granted(7));
    for round in 0..12 {
        let node = 1 + round % 3;
        forged
            .on(node)
            .call(reserve(100 + round), OperationOutcome::Unknown)
            .call(complete(7, 1), OperationOutcome::Unknown)
            .call(release(7), OperationOutcome::Unknown)
            .call(reserve_other(200 + round / 3), OperationOutcome::Unknown);
    }
    forged.advance(500).call(reserve(2), flagged(90));
    forged.is_accepted(OnLapse::Regrant);
    forged.call(complete(90, 9), ANSWER).call(reserve(3), OperationOutcome::Replay(envelope(9)));
    forged.is_accepted(OnLapse::Regrant);
    forged.call(reserve(4), OperationOutcome::InProgress);
    forged.violates(OnLapse::Regrant, Rule::CompletionLost);
}

#[test]
fn only_a_later_epoch_adds_the_flag_to_a_repeated_grant() {
    let in_epoch = |epoch| {
        let token = super::token(7);
        let again = OperationOutcome::Granted { token, repeated: true, flagged: true, checkpoint: None };
        let mut forged = HistoryBuilder::default();
        forged.call(reserve(1), OperationOutcome::Unknown).call(reserve(1), again);
        forged.history.ops[1].epoch = Some(epoch);
        forged
    };
    in_epoch(1).violates(OnLapse::Regrant, Rule::NotLinear);
    in_epoch(3).is_accepted(OnLapse::Regrant);
}
