//! Tests the checker: it accepts correct histories, and finds one planted bug in each of the others.

use super::{Rule, check};
use crate::history::{
    Call, Checkpoint, Envelope, History, KeyId, Nonce, OnLapse, Op, OperationOutcome, Recorded, Request, Token,
};

mod multi_region;
mod region;

const MS: u64 = 1_000_000;
const LEASE_MS: u32 = 30_000;
const SHORT_MS: u32 = 200;

/// Builds the history of one key. Calls are sequential unless a test overlaps them. Times are in milliseconds.
#[derive(Clone, Default)]
struct HistoryBuilder {
    history: History,
    now_ms: u64,
    node: u64,
}

impl HistoryBuilder {
    fn call(&mut self, call: Call, answer: OperationOutcome) -> &mut Self {
        let from = self.now_ms + 1;
        self.between(from, from + 1, call, answer)
    }

    fn between(&mut self, from_ms: u64, to_ms: u64, call: Call, answer: OperationOutcome) -> &mut Self {
        let (invoked_ns, returned_ns) = (from_ms * MS, to_ms * MS);
        let op = Op {
            key: KeyId(1),
            call,
            answer,
            invoked_ns,
            returned_ns,
            node: self.node,
            seen: None,
            position: None,
            epoch: None,
        };
        self.history.ops.push(op);
        self.now_ms = self.now_ms.max(to_ms);
        self
    }

    /// Sends the following calls to this node.
    fn on(&mut self, node: u64) -> &mut Self {
        self.node = node;
        self
    }

    /// Sets two log positions of the last call: the one that the caller had seen, and that of the response.
    fn seen(&mut self, seen: u64, position: u64) -> &mut Self {
        if let Some(op) = self.history.ops.last_mut() {
            (op.seen, op.position) = (Some(seen), Some(position));
        }
        self
    }

    /// The same history with indefinite failures instead of definite ones.
    fn with_unknown_for_refused(mut self) -> Self {
        for op in self.history.ops.iter_mut().filter(|op| op.answer == OperationOutcome::Refused) {
            op.answer = OperationOutcome::Unknown;
        }
        self
    }

    fn advance(&mut self, ms: u64) -> &mut Self {
        self.now_ms += ms;
        self
    }

    fn end_process(&mut self) -> &mut Self {
        self.now_ms += 1;
        self.history.deaths_ns.push(self.now_ms * MS);
        self
    }

    #[track_caller]
    fn is_accepted(&self, on_lapse: OnLapse) {
        let found = check(&self.history, on_lapse);
        assert!(found.is_empty(), "a correct history was rejected: {found:?}");
    }

    #[track_caller]
    fn violates(&self, on_lapse: OnLapse, rule: Rule) {
        let found = check(&self.history, on_lapse);
        assert!(found.iter().any(|violation| violation.rule == rule), "{rule:?} was expected, found {found:?}");
    }
}

fn token(sequence: u64) -> Token {
    Token { epoch: 1, sequence }
}

fn envelope(byte: u8) -> Envelope {
    Envelope([byte; 32])
}

fn reserve(nonce: u64) -> Call {
    Call::Reserve { nonce: Nonce(nonce), request: Request(0), lease_ms: LEASE_MS }
}

fn reserve_short(nonce: u64) -> Call {
    Call::Reserve { nonce: Nonce(nonce), request: Request(0), lease_ms: SHORT_MS }
}

fn reserve_other(nonce: u64) -> Call {
    Call::Reserve { nonce: Nonce(nonce), request: Request(1), lease_ms: LEASE_MS }
}

fn complete(sequence: u64, byte: u8) -> Call {
    Call::Complete { token: token(sequence), envelope: envelope(byte) }
}

fn release(sequence: u64) -> Call {
    Call::Release { token: token(sequence) }
}

fn granted(sequence: u64) -> OperationOutcome {
    OperationOutcome::Granted { token: token(sequence), repeated: false, flagged: false, checkpoint: None }
}

fn repeated(sequence: u64) -> OperationOutcome {
    OperationOutcome::Granted { token: token(sequence), repeated: true, flagged: false, checkpoint: None }
}

fn flagged(sequence: u64) -> OperationOutcome {
    OperationOutcome::Granted { token: token(sequence), repeated: false, flagged: true, checkpoint: None }
}

const ANSWER: OperationOutcome = OperationOutcome::Completed(Recorded::Answer);

/// A `Reserve` is granted, the lapsed holder completes before that is returned, and the `Reserve` returns the replay.
#[test]
fn a_replayed_call_may_have_had_the_grant_before_the_completion() {
    let with = |replayed_from_ms| {
        let mut history = HistoryBuilder::default();
        history
            .call(reserve_short(1), granted(7))
            .between(300, 301, Call::Extend { token: token(7), lease_ms: SHORT_MS }, OperationOutcome::StaleToken)
            .between(310, 400, complete(7, 1), ANSWER)
            .between(replayed_from_ms, 400, reserve(2), OperationOutcome::Replay(envelope(1)))
            .between(320, 330, reserve(3), OperationOutcome::InProgress);
        history
    };
    with(310).is_accepted(OnLapse::Regrant);
    with(310).violates(OnLapse::Hold, Rule::NotLinear);
    with(340).violates(OnLapse::Regrant, Rule::NotLinear);
}

#[test]
fn correct_histories_are_accepted() {
    let mut life = HistoryBuilder::default();
    life.call(reserve(1), OperationOutcome::Unknown)
        .end_process()
        .call(reserve(1), repeated(7))
        .call(reserve(2), OperationOutcome::InProgress)
        .call(reserve_other(3), OperationOutcome::Mismatch)
        .call(complete(7, 1), OperationOutcome::Unknown)
        .end_process()
        .call(complete(7, 1), OperationOutcome::Completed(Recorded::Repeated))
        .call(complete(7, 2), OperationOutcome::Completed(Recorded::Late))
        .call(reserve(4), OperationOutcome::Replay(envelope(1)))
        .call(reserve_other(5), OperationOutcome::Mismatch)
        .call(release(7), OperationOutcome::StaleToken);
    life.is_accepted(OnLapse::Regrant);

    let mut lost_before = HistoryBuilder::default();
    lost_before
        .call(reserve(1), OperationOutcome::Unknown)
        .end_process()
        .call(reserve(1), granted(7))
        .call(complete(7, 1), ANSWER);
    lost_before.is_accepted(OnLapse::Regrant);

    let mut given_back = HistoryBuilder::default();
    given_back
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Unknown)
        .call(release(7), OperationOutcome::Released)
        .call(reserve_other(2), granted(9))
        .call(release(7), OperationOutcome::StaleToken);
    given_back.is_accepted(OnLapse::Hold);

    let mut lapsed_again = HistoryBuilder::default();
    lapsed_again
        .call(reserve_short(1), granted(7))
        .advance(200)
        .call(Call::Claim { nonce: Nonce(2), lease_ms: LEASE_MS }, flagged(9))
        .call(release(9), OperationOutcome::Released)
        .call(reserve(3), OperationOutcome::OutcomeUnknown)
        .call(Call::Claim { nonce: Nonce(4), lease_ms: LEASE_MS }, flagged(11));
    lapsed_again.is_accepted(OnLapse::Hold);

    let mut taken_back = HistoryBuilder::default();
    taken_back.call(reserve_short(1), OperationOutcome::Unknown).call(reserve_short(2), granted(9));
    taken_back.is_accepted(OnLapse::Regrant);
}

#[test]
fn correct_histories_with_lapses_are_accepted() {
    let mut regrant = HistoryBuilder::default();
    regrant
        .call(reserve_short(1), granted(7))
        .advance(200)
        .call(reserve_short(2), flagged(9))
        .call(complete(7, 1), ANSWER)
        .call(complete(9, 2), OperationOutcome::Completed(Recorded::Late))
        .call(reserve(3), OperationOutcome::Replay(envelope(1)));
    regrant.is_accepted(OnLapse::Regrant);

    let mut hold = HistoryBuilder::default();
    hold.call(reserve_short(1), granted(7))
        .advance(200)
        .call(reserve(2), OperationOutcome::OutcomeUnknown)
        .call(Call::Claim { nonce: Nonce(3), lease_ms: LEASE_MS }, flagged(9))
        .call(reserve(4), OperationOutcome::InProgress)
        .call(complete(9, 2), ANSWER)
        .call(Call::Claim { nonce: Nonce(5), lease_ms: LEASE_MS }, OperationOutcome::NotClaimable);
    hold.is_accepted(OnLapse::Hold);
}

#[test]
fn many_lost_responses_stay_within_the_search_limit() {
    let mut forged = HistoryBuilder::default();
    forged.call(reserve_short(1), granted(7));
    let extend = Call::Extend { token: token(7), lease_ms: SHORT_MS };
    for call in [extend, complete(7, 1), complete(7, 2), release(7), reserve_other(3)] {
        for _ in 0..12 {
            forged.call(call, OperationOutcome::Unknown);
        }
    }
    forged.end_process().advance(500).call(reserve(2), flagged(9));
    forged.is_accepted(OnLapse::Regrant);
    forged.call(reserve(4), OperationOutcome::Replay(envelope(1)));
    forged.violates(OnLapse::Regrant, Rule::NotLinear);
}

#[test]
fn a_second_grant_within_the_lease_is_found() {
    let mut forged = HistoryBuilder::default();
    forged.call(reserve_short(1), granted(7)).advance(100).call(reserve_short(2), flagged(9));
    forged.violates(OnLapse::Regrant, Rule::GrantedTwice);
}

#[test]
fn a_second_grant_within_an_extended_lease_is_found() {
    let mut forged = HistoryBuilder::default();
    let extend = Call::Extend { token: token(7), lease_ms: LEASE_MS };
    forged
        .call(reserve_short(1), granted(7))
        .call(extend, OperationOutcome::Extended)
        .advance(1_000)
        .call(reserve(2), flagged(9));
    forged.violates(OnLapse::Regrant, Rule::GrantedTwice);
}

#[test]
fn an_extension_without_a_response_may_have_shortened_the_lease() {
    let extend = Call::Extend { token: token(7), lease_ms: SHORT_MS };
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(extend, OperationOutcome::Unknown)
        .end_process()
        .advance(500)
        .call(reserve(2), flagged(9));
    forged.is_accepted(OnLapse::Regrant);

    let mut refused = HistoryBuilder::default();
    refused
        .call(reserve(1), granted(7))
        .call(extend, OperationOutcome::Refused)
        .end_process()
        .advance(500)
        .call(reserve(2), flagged(9));
    refused.violates(OnLapse::Regrant, Rule::GrantedTwice);
}

#[test]
fn a_grant_that_a_crash_forgot_is_found() {
    let mut forged = HistoryBuilder::default();
    forged.call(reserve(1), granted(7)).end_process().call(reserve(1), granted(9));
    forged.violates(OnLapse::Regrant, Rule::GrantedTwice);
}

#[test]
fn a_grant_of_a_held_key_after_its_lapse_is_found() {
    let mut forged = HistoryBuilder::default();
    forged.call(reserve_short(1), granted(7)).advance(1_000).call(reserve(2), flagged(9));
    forged.violates(OnLapse::Hold, Rule::GrantedTwice);
}

#[test]
fn an_unflagged_grant_after_a_lapse_is_found() {
    let mut forged = HistoryBuilder::default();
    forged.call(reserve_short(1), granted(7)).advance(1_000).call(reserve(2), granted(9));
    forged.violates(OnLapse::Regrant, Rule::DuplicateHidden);
}

#[test]
fn a_lost_completion_is_found() {
    for lost in [granted(9), repeated(7), OperationOutcome::InProgress, OperationOutcome::OutcomeUnknown] {
        let mut forged = HistoryBuilder::default();
        forged.call(reserve(1), granted(7)).call(complete(7, 1), ANSWER).end_process().call(reserve(1), lost);
        forged.violates(OnLapse::Regrant, Rule::CompletionLost);
    }
}

#[test]
fn a_lost_completion_is_found_if_it_was_replayed_but_not_acknowledged() {
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Unknown)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)))
        .end_process()
        .call(reserve(3), OperationOutcome::InProgress);
    forged.violates(OnLapse::Regrant, Rule::CompletionLost);
}

#[test]
fn a_token_of_two_attempts_is_found() {
    let mut forged = HistoryBuilder::default();
    forged.call(reserve(1), granted(7)).call(release(7), OperationOutcome::Released).call(reserve(2), granted(7));
    forged.violates(OnLapse::Regrant, Rule::TokenShared);
}

#[test]
fn a_token_that_is_no_larger_is_found() {
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Released)
        .end_process()
        .call(reserve(2), granted(5));
    forged.violates(OnLapse::Regrant, Rule::TokenOrder);
}

#[test]
fn a_replay_to_another_request_is_found() {
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(complete(7, 1), ANSWER)
        .call(reserve_other(2), OperationOutcome::Replay(envelope(1)));
    forged.violates(OnLapse::Regrant, Rule::MismatchReplayed);
}

#[test]
fn a_replay_with_another_byte_is_found() {
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(complete(7, 1), ANSWER)
        .call(reserve(2), OperationOutcome::Replay(envelope(2)));
    forged.violates(OnLapse::Regrant, Rule::ReplayDiffers);
    forged.violates(OnLapse::Regrant, Rule::ReplayInvented);
}

#[test]
fn two_replays_that_differ_are_found() {
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Unknown)
        .call(complete(7, 2), OperationOutcome::Unknown)
        .call(reserve(2), OperationOutcome::Replay(envelope(1)))
        .call(reserve(3), OperationOutcome::Replay(envelope(2)));
    forged.violates(OnLapse::Regrant, Rule::ReplayDiffers);
}

#[test]
fn what_no_rule_names_is_not_linear() {
    let mut stale = HistoryBuilder::default();
    stale.call(reserve(1), granted(7)).end_process().call(release(7), OperationOutcome::StaleToken);
    stale.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut release_lost = HistoryBuilder::default();
    release_lost
        .call(reserve(1), granted(7))
        .call(release(7), OperationOutcome::Released)
        .end_process()
        .call(reserve(2), OperationOutcome::InProgress);
    release_lost.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut never_granted = HistoryBuilder::default();
    never_granted.call(reserve(1), OperationOutcome::InProgress);
    never_granted.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut refused_and_done = HistoryBuilder::default();
    refused_and_done.call(reserve(1), OperationOutcome::Refused).call(reserve(2), OperationOutcome::InProgress);
    refused_and_done.violates(OnLapse::Regrant, Rule::NotLinear);

    let mut lapsed_early = HistoryBuilder::default();
    lapsed_early.call(reserve(1), granted(7)).advance(1_000).call(reserve(2), OperationOutcome::OutcomeUnknown);
    lapsed_early.violates(OnLapse::Hold, Rule::NotLinear);

    let mut mismatch_of_the_same = HistoryBuilder::default();
    mismatch_of_the_same.call(reserve(1), granted(7)).call(reserve(2), OperationOutcome::Mismatch);
    mismatch_of_the_same.violates(OnLapse::Regrant, Rule::NotLinear);
}

#[test]
fn a_lost_checkpoint_is_not_linear() {
    let checkpoint = Call::Checkpoint { token: token(7), checkpoint: Checkpoint(1) };
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(checkpoint, OperationOutcome::Checkpointed)
        .end_process()
        .call(reserve(1), repeated(7));
    forged.violates(OnLapse::Regrant, Rule::NotLinear);
}

#[test]
fn a_completion_that_died_with_its_process_may_not_come_back() {
    let mut forged = HistoryBuilder::default();
    forged
        .call(reserve(1), granted(7))
        .call(complete(7, 1), OperationOutcome::Unknown)
        .end_process()
        .call(reserve(2), OperationOutcome::InProgress)
        .call(reserve(3), OperationOutcome::Replay(envelope(1)));
    forged.violates(OnLapse::Regrant, Rule::NotLinear);
}

#[test]
fn calls_at_the_same_time_may_be_ordered_either_way() {
    let mut forged = HistoryBuilder::default();
    forged
        .between(1, 20, reserve(1), granted(7))
        .between(2, 19, reserve(2), OperationOutcome::InProgress)
        .between(30, 50, complete(7, 1), ANSWER)
        .between(31, 49, reserve(3), OperationOutcome::InProgress)
        .between(32, 48, reserve(4), OperationOutcome::Replay(envelope(1)));
    forged.is_accepted(OnLapse::Regrant);
    let mut forged = HistoryBuilder::default();
    forged
        .between(1, 20, reserve(1), granted(7))
        .between(30, 50, complete(7, 1), ANSWER)
        .between(31, 35, reserve(4), OperationOutcome::Replay(envelope(1)))
        .between(36, 49, reserve(3), OperationOutcome::InProgress);
    forged.violates(OnLapse::Regrant, Rule::CompletionLost);
}
