//! Checks that every reply, refusal, event, doubt and sweep occurs in the scripts, and nearly all of them in random
//! histories.
//!
//! The lists below are matches without a wildcard: a new variant does not compile until it is added here.

use std::collections::BTreeSet;

use holdfast::rules::reservation::command::Doubt;
use holdfast::rules::reservation::delivery::Keeping;
use holdfast::rules::reservation::record::{EventKind, OnLapse, Phase, Record, RecordState};
use holdfast::rules::reservation::reply::{CompletionResult, Grant, KeyReply};
use holdfast::rules::reservation::sweep::SweepDecision;

use crate::scripts::traces;

/// Defines a function that names each variant, and the list of all names.
macro_rules! every {
    ($all:ident, $name:ident: $type:ty, { $($pattern:pat => $text:literal,)+ }) => {
        const $all: &[&str] = &[$($text),+];

        fn $name(value: &$type) -> &'static str {
            match value {
                $($pattern => $text,)+
            }
        }
    };
}
pub(crate) use every;

every!(REPLIES, reply: KeyReply, {
    KeyReply::Granted(_) => "granted",
    KeyReply::Replay(_) => "replay",
    KeyReply::Mismatch => "mismatch",
    KeyReply::OtherCaller => "other caller",
    KeyReply::OtherMethod(_) => "other method",
    KeyReply::InProgress => "in progress",
    KeyReply::OutcomeUnknown { attempt: _, checkpoint: None } => "outcome unknown",
    KeyReply::OutcomeUnknown { attempt: _, checkpoint: Some(_) } => "outcome unknown, checkpoint",
    KeyReply::InDoubt => "in doubt",
    KeyReply::Superseded { epoch: _ } => "superseded",
    KeyReply::Expired => "expired",
    // The other limits apply before a command reaches the log, so no decision names them.
    KeyReply::Limited(_) => "limited: attempts",
    KeyReply::Raced => "raced",
    KeyReply::Void { open: None } => "void, nothing open",
    KeyReply::Void { open: Some(_) } => "void, another epoch open",
    KeyReply::Completed { recorded: CompletionResult::Answer, expires_at: _ } => "completed: answer",
    KeyReply::Completed { recorded: CompletionResult::Repeated, expires_at: _ } => "completed: repeated",
    KeyReply::Completed { recorded: CompletionResult::Late, expires_at: _ } => "completed: late",
    KeyReply::Released => "released",
    KeyReply::Extended { lease_ms: _ } => "extended",
    KeyReply::Checkpointed => "checkpointed",
    KeyReply::Kept(Keeping::NotKept) => "not kept",
    KeyReply::Kept(Keeping::Kept) => "kept",
    KeyReply::Kept(Keeping::Acknowledged) => "acknowledged",
    KeyReply::Claimed(_) => "claimed",
    KeyReply::NotClaimable(RecordState::Absent) => "not claimable: absent",
    KeyReply::NotClaimable(RecordState::InProgress) => "not claimable: in progress",
    KeyReply::NotClaimable(RecordState::Lapsed) => "not claimable: lapsed",
    KeyReply::NotClaimable(RecordState::OutcomeUnknown) => "not claimable: outcome unknown",
    KeyReply::NotClaimable(RecordState::Released) => "not claimable: released",
    KeyReply::NotClaimable(RecordState::Completed) => "not claimable: completed",
    KeyReply::Resolved(RecordState::Absent) => "resolved: absent",
    KeyReply::Resolved(RecordState::InProgress) => "resolved: in progress",
    KeyReply::Resolved(RecordState::Lapsed) => "resolved: lapsed",
    KeyReply::Resolved(RecordState::OutcomeUnknown) => "resolved: outcome unknown",
    KeyReply::Resolved(RecordState::Released) => "resolved: released",
    KeyReply::Resolved(RecordState::Completed) => "resolved: completed",
    KeyReply::StaleToken(RecordState::Absent) => "stale token: absent",
    KeyReply::StaleToken(RecordState::InProgress) => "stale token: in progress",
    KeyReply::StaleToken(RecordState::Lapsed) => "stale token: lapsed",
    KeyReply::StaleToken(RecordState::OutcomeUnknown) => "stale token: outcome unknown",
    KeyReply::StaleToken(RecordState::Released) => "stale token: released",
    KeyReply::StaleToken(RecordState::Completed) => "stale token: completed",
    KeyReply::Lapsed => "lapsed",
    KeyReply::Voided => "voided",
    KeyReply::Presumed => "presumed",
    KeyReply::Ignored => "ignored",
});

/// Replies that cannot occur: an unknown outcome can be claimed, and a verdict leaves no key absent or running.
const NEVER: &[&str] = &["not claimable: outcome unknown", "resolved: absent", "resolved: in progress"];

every!(EVENTS, event: EventKind, {
    EventKind::Granted => "granted",
    EventKind::Completed => "completed",
    EventKind::Late => "late",
    EventKind::Released => "released",
    EventKind::Extended => "extended",
    EventKind::Checkpointed => "checkpointed",
    EventKind::Lapsed => "lapsed",
    EventKind::Voided => "voided",
    EventKind::Claimed => "claimed",
    EventKind::Resolved => "resolved",
    EventKind::Adopted => "adopted",
    EventKind::Presumed => "presumed",
    EventKind::Kept => "kept",
    EventKind::Undecided => "undecided",
});

every!(STATES, state: RecordState, {
    RecordState::Absent => "absent",
    RecordState::InProgress => "in progress",
    RecordState::Lapsed => "lapsed",
    RecordState::OutcomeUnknown => "outcome unknown",
    RecordState::Released => "released",
    RecordState::Completed => "completed",
});

every!(PHASES, phase: Phase, {
    Phase::InProgress { lease_ms: _, lease_revision: _ } => "in progress",
    Phase::Lapsed => "lapsed",
    Phase::Released => "released",
    Phase::Completed { envelopes: _, late: false } => "completed",
    Phase::Completed { envelopes: _, late: true } => "completed late",
});

every!(DOUBTS, doubt: Doubt, {
    Doubt::Settled => "settled",
    Doubt::Lost => "lost",
    Doubt::UnsettledFailClosed => "unsettled, fail closed",
    Doubt::UnsettledFailOpen => "unsettled, fail open",
});

every!(TERMS, on_lapse: OnLapse, {
    OnLapse::Regrant => "regrant",
    OnLapse::Hold => "hold",
});

every!(SWEEPS, swept: SweepDecision, {
    SweepDecision::Keep => "keep",
    SweepDecision::Remove { raise_horizon_ms: None } => "remove",
    SweepDecision::Remove { raise_horizon_ms: Some(_) } => "remove and raise the horizon",
});

every!(GRANTS, kind: (bool, bool, bool), {
    (false, false, false) => "plain",
    (false, false, true) => "with a checkpoint",
    (false, true, false) => "flagged",
    (false, true, true) => "flagged, with a checkpoint",
    (true, false, false) => "repeated",
    (true, false, true) => "repeated, with a checkpoint",
    (true, true, false) => "repeated, flagged",
    (true, true, true) => "repeated, flagged, with a checkpoint",
});

fn granted(reply: &KeyReply) -> Option<&Grant> {
    if let KeyReply::Granted(grant) = reply {
        return Some(grant);
    }
    None
}

fn kind_of(grant: &Grant) -> (bool, bool, bool) {
    (grant.repeated, grant.possible_duplicate, grant.checkpoint.is_some())
}

pub(crate) fn complete(
    what: &str,
    all: &[&'static str],
    never: &[&'static str],
    seen: impl Iterator<Item = &'static str>,
) {
    let seen: BTreeSet<&str> = seen.collect();
    let missing: Vec<&&str> = all.iter().filter(|name| !seen.contains(**name) && !never.contains(name)).collect();
    let impossible: Vec<&&str> = never.iter().filter(|name| seen.contains(**name)).collect();
    assert!(missing.is_empty(), "no script has the {what} {missing:?}");
    assert!(impossible.is_empty(), "a script has the {what} {impossible:?}, which cannot occur");
}

#[test]
fn the_scripts_have_every_answer() {
    let traces = traces();
    let applied = || traces.iter().flat_map(|trace| &trace.applied);
    let records = || applied().filter_map(|applied| applied.decision.record.as_ref());
    complete("reply", REPLIES, NEVER, applied().map(|applied| reply(&applied.decision.reply)));
    let grants = applied().filter_map(|applied| granted(&applied.decision.reply));
    complete("grant", GRANTS, &[], grants.map(|grant| kind(&kind_of(grant))));
    complete("event", EVENTS, &[], records().flat_map(|record| record.history.iter().map(|one| event(&one.kind))));
    complete(
        "state",
        STATES,
        &[],
        applied().map(|applied| state(&applied.after.as_ref().map_or(RecordState::Absent, Record::state))),
    );
    complete("phase", PHASES, &[], records().flat_map(|record| record.attempts.iter().map(|one| phase(&one.phase))));
    complete("doubt", DOUBTS, &[], traces.iter().flat_map(|trace| &trace.doubts).map(doubt));
    complete("terms", TERMS, &[], records().map(|record| on_lapse(&record.terms.on_lapse)));
    complete("sweep", SWEEPS, &[], traces.iter().flat_map(|trace| &trace.swept).map(swept));
}

/// Random histories also reach the rare replies.
#[test]
fn random_lives_meet_every_answer() {
    let seen = crate::properties::replies(5_000);
    // 64 attempts of one key take longer than a random history.
    let too_long = "limited: attempts";
    // A grant is presumed only between regions, where the model and the simulation check it.
    // Random requests have no owner, which only adds a comparison.
    // A delivery decides no grant, and has scripts of its own.
    let elsewhere = [too_long, "presumed", "other caller", "not kept", "kept", "acknowledged"];
    // The model has the random histories of checks.
    let names = seen.iter().map(reply).chain(elsewhere).chain(["resolved: lapsed", "resolved: outcome unknown"]);
    complete("reply", REPLIES, NEVER, names);
}
