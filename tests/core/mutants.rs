//! Planted bugs: the core with one rule broken, and the check that has to detect it. If a mutant survives, a check no
//! longer works.

use holdfast::base::ids::Epoch;
use holdfast::base::time::LogTime;
use holdfast::rules::reservation::command::{CommandKind, Doubt, KeyCommand, KeyContext, KeyFacts};
use holdfast::rules::reservation::decide;
use holdfast::rules::reservation::record::{EventKind, OnLapse, Phase, Record, RecordState};
use holdfast::rules::reservation::reply::{CompletionResult, KeyDecision, KeyReply};
use holdfast::rules::reservation::sweep::SweepDecision;

use crate::properties::{CASES, Check, search};
use crate::world::{CORE, Core, sweep};

type Decide = fn(Option<&Record>, &KeyCommand, &KeyContext) -> KeyDecision;

/// Checks that exactly this invariant detects the bug, and that the reference does too, in the histories that check the
/// real core.
fn assert_caught(name: &str, core: Core, invariant: &str) {
    match search(core, Check::Invariants, CASES, 1, 0) {
        Some((why, _)) => assert_eq!(why, invariant, "{name} was caught by another invariant"),
        None => panic!("{name} was not caught by any invariant"),
    }
    assert!(search(core, Check::Reference, CASES, 1, 0).is_some(), "{name} was not caught by the reference");
}

macro_rules! caught {
    ($($(#[$doc:meta])* $name:ident, $invariant:literal: $decide:expr;)+) => {
        $($(#[$doc])* #[test] fn $name() {
            assert_caught(stringify!($name), Core { decide: $decide as Decide, ..CORE }, $invariant);
        })+
    };
}

caught! {
    /// The current grant is returned again for any nonce.
    ignores_the_nonce, "same nonce, same token": |record, command, context| {
        let nonce = record.and_then(Record::last).and_then(|last| last.nonce.clone());
        decide(record, &reserving(command, |reserve| reserve.nonce = nonce.clone().or(reserve.nonce.take())), context)
    };

    /// The current grant is not returned again for its own nonce.
    forgets_the_nonce, "the same nonce is the same grant": |record, command, context| {
        decide(record, &reserving(command, |reserve| reserve.nonce = None), context)
    };

    /// Another request counts as the same one.
    ignores_the_request, "a replay is of the same request": |record, command, context| {
        let request = record.and_then(Record::last).map(|last| last.fingerprint.clone());
        decide(record, &reserving(command, |reserve| {
            if let Some(request) = &request {
                reserve.fingerprint = request.clone();
            }
        }), context)
    };

    /// The end of an older lease ends a grant that was extended.
    drops_the_lease_revision, "only the lease that runs can lapse": |record, command, context| {
        let mut command = command.clone();
        if let (CommandKind::Lapse { lease_revision, .. }, Some(holding)) = (&mut command.kind, record.and_then(Record::active_grant)) {
            *lease_revision = holding.lease_revision;
        }
        decide(record, &command, context)
    };

    /// A second execution is not flagged.
    forgets_the_flag, "a possible second execution is flagged": |record, command, context| {
        let mut decision = decide(record, command, context);
        let settled = matches!(&command.kind, CommandKind::Reserve(reserve) if reserve.doubt == Doubt::Settled);
        if let (true, KeyReply::Granted(grant), Some(record)) = (settled, &mut decision.reply, &mut decision.record) {
            grant.possible_duplicate = false;
            if let Some(last) = record.attempts.last_mut() {
                last.flagged = false;
            }
        }
        decision
    };

    /// A key in doubt whose endpoint fails closed is granted as if it were settled.
    ignores_the_doubt, "a doubt flags its grant": |record, command, context| {
        decide(record, &reserving(command, |reserve| reserve.doubt = Doubt::Settled), context)
    };

    /// Two proposals for one key are both granted.
    drops_the_compare_and_set, "a grant is a compare-and-set on the token that was known": |record, command, context| {
        let last = record.and_then(Record::last_token);
        decide(record, &reserving(command, |reserve| reserve.expected_token = last), context)
    };

    /// A key that lapsed under `hold` is granted as under `regrant`.
    grants_what_is_held_back, "an unknown outcome is never granted by Reserve": |record, command, context| {
        let lapsed = record.filter(|record| record.state() == RecordState::OutcomeUnknown).cloned().map(|mut record| {
            record.terms.on_lapse = OnLapse::Regrant;
            record
        });
        let reserves = matches!(command.kind, CommandKind::Reserve(_));
        decide(lapsed.as_ref().filter(|_| reserves).or(record), command, context)
    };

    /// Releasing a claim clears the unknown outcome that it was to find out.
    forgets_the_unknown_outcome, "an unknown outcome is never granted by Reserve": |record, command, context| {
        let given_back = record.and_then(Record::last).is_some_and(|last| last.phase == Phase::Released);
        let free = record.filter(|record| given_back && record.state() == RecordState::OutcomeUnknown).cloned();
        let free = free.map(|mut record| {
            record.terms.on_lapse = OnLapse::Regrant;
            record
        });
        let reserves = matches!(command.kind, CommandKind::Reserve(_));
        decide(free.as_ref().filter(|_| reserves).or(record), command, context)
    };

    /// An attempt that may have executed is forgotten with the next grant.
    forgets_an_attempt, "no grant that may have run is removed": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let (KeyReply::Granted(_), Some(record)) = (&decision.reply, &mut decision.record) {
            let last = record.attempts.split_off(record.attempts.len() - 1);
            record.attempts = last;
        }
        decision
    };

    /// The last completion replaces the answer.
    replays_the_last, "the first answer stays the answer": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let (CommandKind::Complete(complete), Some(record)) = (&command.kind, &mut decision.record)
            && let Some(answer) = &mut record.answer
        {
            answer.envelope = complete.envelope;
            answer.token = complete.token;
        }
        decision
    };

    /// A replay has another envelope than the answer.
    replays_another, "a replay is the first answer": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let (KeyReply::Replay(answer), Some(record)) = (&mut decision.reply, record)
            && let Some(other) = record.envelopes().last()
        {
            answer.envelope = other;
        }
        decision
    };

    /// A late completion is acknowledged and dropped.
    drops_what_is_late, "no reported outcome is dropped": |record, command, context| {
        let decision = decide(record, command, context);
        let late = matches!(decision.reply, KeyReply::Completed { recorded: CompletionResult::Late, .. });
        if late { KeyDecision::unchanged(decision.reply) } else { decision }
    };

    /// A completion is recorded, and its envelope is not stored.
    stores_no_envelope, "every envelope of a record is stored": |record, command, context| {
        KeyDecision { envelope: None, ..decide(record, command, context) }
    };

    /// A repeated completion is recorded again.
    completes_twice, "a completion that is repeated changes nothing": |record, command, context| {
        let decision = decide(record, command, context);
        match (&decision.reply, record) {
            (KeyReply::Completed { recorded: CompletionResult::Repeated, .. }, Some(record)) => {
                let mut record = Record { position: context.next_position, ..record.clone() };
                if let CommandKind::Complete(complete) = &command.kind {
                    record.add_event(context.now, EventKind::Late, complete.token, "");
                }
                KeyDecision { record: Some(record), ..decision }
            }
            (_, _) => decision,
        }
    };

    /// A command of an ended epoch takes effect in the next one.
    ignores_the_epoch, "a command of an epoch that is not open is void": |record, command, context| {
        let epoch = context.open_epoch.unwrap_or(Epoch::FIRST);
        let context = KeyContext { open_epoch: Some(epoch), ..*context };
        decide(record, &KeyCommand { epoch, ..command.clone() }, &context)
    };

    /// A region that is behind grants a key of a later epoch.
    ignores_the_mint_epoch, "no grant before the key's epoch": |record, command, context| {
        let key = KeyFacts { mint_epoch: Epoch::FIRST, ..context.key };
        decide(record, command, &KeyContext { key, ..*context })
    };

    /// A key that a sweep removed is granted as new.
    ignores_the_horizon, "a key at or below the horizon is never new": |record, command, context| {
        decide(record, command, &KeyContext { horizon_ms: None, ..*context })
    };

    /// A token is smaller than an earlier one.
    repeats_tokens, "a key's fencing tokens increase": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let (KeyReply::Granted(grant), Some(next)) = (&mut decision.reply, &mut decision.record)
            && let (None, Some(last)) = (record, next.attempts.last_mut())
        {
            last.token.sequence = 0;
            grant.token.sequence = 0;
        }
        decision
    };

    /// A second grant is made while the first is in progress.
    grants_what_is_in_progress, "at most one valid grant at a time": |record, command, context| {
        let mut lapsed = record.filter(|record| record.state() == RecordState::InProgress).cloned();
        if let Some(last) = lapsed.as_mut().and_then(|record| record.attempts.last_mut()) {
            last.phase = Phase::Lapsed;
        }
        if let Some(record) = &mut lapsed {
            record.terms.on_lapse = OnLapse::Regrant;
        }
        let reserves = matches!(command.kind, CommandKind::Reserve(_));
        decide(lapsed.as_ref().filter(|_| reserves).or(record), command, context)
    };

    /// A stale token releases the current grant.
    releases_with_any_token, "only the last grant that may have run is released": |record, command, context| {
        let mut command = command.clone();
        if let (CommandKind::Release { token }, Some(holding)) = (&mut command.kind, record.and_then(Record::active_grant)) {
            *token = holding.token;
        }
        decide(record, &command, context)
    };

    /// A lapsed grant is released although a later one was made.
    releases_what_lapsed_before, "only the last grant that may have run is released": |record, command, context| {
        let decision = decide(record, command, context);
        let (CommandKind::Release { token }, KeyReply::StaleToken(_), Some(record)) = (&command.kind, &decision.reply, record) else {
            return decision;
        };
        let mut next = Record { position: context.next_position, ..record.clone() };
        let lapsed = next.attempts.iter_mut().find(|one| one.token == *token && one.phase == Phase::Lapsed);
        let Some(lapsed) = lapsed.filter(|_| record.answer.is_none()) else { return decision };
        lapsed.phase = Phase::Released;
        next.add_event(context.now, EventKind::Released, *token, "");
        KeyDecision::changed(KeyReply::Released, next)
    };

    /// Releasing the last grant also releases those before it.
    releases_all_that_lapsed, "no grant that may have run counts as released": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let (KeyReply::Released, Some(record)) = (&decision.reply, &mut decision.record) {
            record.attempts.iter_mut().for_each(|attempt| attempt.phase = Phase::Released);
            record.idle_expires_at = Some(context.now.plus_ms(record.terms.retention_ms));
        }
        decision
    };

    /// A repeated release is refused.
    releases_once, "a release that is repeated changes nothing": |record, command, context| {
        let decision = decide(record, command, context);
        match (&decision.reply, &decision.record) {
            (KeyReply::Released, None) => KeyDecision::unchanged(KeyReply::StaleToken(RecordState::Released)),
            (_, _) => decision,
        }
    };

    /// A release with the token of another grant counts as repeated.
    releases_nothing, "only a released grant is released again without a change": |record, command, context| {
        let decision = decide(record, command, context);
        match (&command.kind, &decision.reply) {
            (CommandKind::Release { .. }, KeyReply::StaleToken(_)) => KeyDecision::unchanged(KeyReply::Released),
            (_, _) => decision,
        }
    };

    /// A lapsed grant is voided as if no client had it.
    voids_what_lapsed, "only a valid grant is voided": |record, command, context| {
        let decision = decide(record, command, context);
        let (CommandKind::Void { token }, KeyReply::Ignored, None) = (&command.kind, &decision.reply, record.and_then(Record::active_grant))
        else {
            return decision;
        };
        let release = KeyCommand { kind: CommandKind::Release { token: *token }, ..command.clone() };
        let released = decide(record, &release, context);
        if released.record.is_some() { KeyDecision { reply: KeyReply::Voided, ..released } } else { decision }
    };

    /// A grant is voided that a client has extended.
    voids_what_was_extended, "a grant that was extended is never voided": |record, command, context| {
        let mut first = record.filter(|_| matches!(command.kind, CommandKind::Void { .. })).cloned();
        first.iter_mut().flat_map(|record| &mut record.attempts).for_each(|attempt| {
            if let Phase::InProgress { lease_revision, .. } = &mut attempt.phase {
                *lease_revision = 0;
            }
        });
        decide(first.as_ref().or(record), command, context)
    };

    /// An answer is kept for its retention only, although another grant still runs.
    forgets_who_still_runs, "an answer is kept while another grant may run": |record, command, context| {
        let mut decision = decide(record, command, context);
        let (CommandKind::Complete(complete), KeyReply::Completed { recorded: CompletionResult::Answer, expires_at }) =
            (&command.kind, &mut decision.reply)
        else {
            return decision;
        };
        let Some(Record { answer: Some(answer), terms, .. }) = &mut decision.record else { return decision };
        let from = context.key.time_ms.map_or(context.now, |time| context.now.max(LogTime::from_unix_ms(time)));
        answer.expires_at = from.plus_ms(complete.retention_ms.unwrap_or(terms.retention_ms));
        *expires_at = answer.expires_at;
        decision
    };

    /// New envelopes of one token push older events out of the history, even if they are not stored.
    notes_what_is_not_kept, "an outcome beyond the limit changes nothing": |record, command, context| {
        let mut decision = decide(record, command, context);
        let late = matches!(decision.reply, KeyReply::Completed { recorded: CompletionResult::Late, .. });
        if let (true, None, CommandKind::Complete(complete)) = (late, &decision.record, &command.kind) {
            decision.record = record.cloned().map(|mut next| {
                next.position = context.next_position;
                next.add_event(context.now, EventKind::Late, complete.token, "");
                next
            });
        }
        decision
    };

    /// A late event does not name its envelope.
    names_no_late_envelope, "a late event names its envelope": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let Some(event) = decision.record.as_mut().and_then(|record| record.history.last_mut())
            && event.kind == EventKind::Late
        {
            event.detail = "".into();
        }
        decision
    };

    /// A stale token extends the current grant.
    extends_with_any_token, "only a valid grant is extended": |record, command, context| {
        let mut command = command.clone();
        if let (CommandKind::Extend { token, .. }, Some(holding)) = (&mut command.kind, record.and_then(Record::active_grant)) {
            *token = holding.token;
        }
        decide(record, &command, context)
    };

    /// An adopted grant becomes the last one, whatever its token.
    adopts_out_of_order, "attempts are in the order of their tokens": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let (CommandKind::Complete(complete), Some(record)) = (&command.kind, &mut decision.record)
            && let Some(place) = record.attempts.iter().position(|attempt| attempt.token == complete.token)
        {
            let adopted = record.attempts.remove(place);
            record.attempts.push(adopted);
        }
        decision
    };

    /// A late completion changes how long the record is kept.
    moves_the_expiry, "the first answer stays the answer": |record, command, context| {
        let mut decision = decide(record, command, context);
        let late = matches!(decision.reply, KeyReply::Completed { recorded: CompletionResult::Late, .. });
        if let (true, Some(answer)) = (late, decision.record.as_mut().and_then(|record| record.answer.as_mut())) {
            answer.expires_at = answer.expires_at.plus_ms(1);
        }
        decision
    };

    /// A record is written that decoding refuses.
    writes_what_is_not_read, "a record is read as it was written": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let (KeyReply::Granted(_), Some(last)) =
            (&decision.reply, decision.record.as_mut().and_then(|record| record.attempts.last_mut()))
        {
            last.fingerprint.digest = [].into();
        }
        decision
    };

    /// The history is not stored.
    keeps_no_history, "a change has an event": |record, command, context| {
        let mut decision = decide(record, command, context);
        if let Some(record) = &mut decision.record {
            record.history.clear();
        }
        decision
    };

    /// A request gets the checkpoint that another request released.
    hands_on_the_recovery_point, "a checkpoint stays with its request": |record, command, context| {
        let given_back = record.filter(|record| record.state() == RecordState::Released).cloned();
        let Some(Record { checkpoint: Some(point), .. }) = given_back.clone() else {
            return decide(record, command, context);
        };
        let hidden = given_back.map(|record| Record { checkpoint: None, ..record });
        let mut decision = decide(hidden.as_ref(), command, context);
        if let (KeyReply::Granted(grant), Some(next)) = (&mut decision.reply, &mut decision.record) {
            grant.checkpoint = Some(point.clone());
            next.checkpoint = Some(point);
        }
        decision
    };
}

/// The command with a changed `Reserve`.
fn reserving(command: &KeyCommand, change: impl Fn(&mut holdfast::rules::reservation::command::Reserve)) -> KeyCommand {
    let mut command = command.clone();
    if let CommandKind::Reserve(reserve) = &mut command.kind {
        change(reserve);
    }
    command
}

macro_rules! caught_sweeps {
    ($($(#[$doc:meta])* $name:ident, $invariant:literal: $sweep:expr;)+) => {
        $($(#[$doc])* #[test] fn $name() {
            let sweep: fn(&Record, KeyFacts, LogTime) -> SweepDecision = $sweep;
            assert_caught(stringify!($name), Core { sweep, ..CORE }, $invariant);
        })+
    };
}

caught_sweeps! {
    /// A record is removed at its expiry instead of after it.
    goes_too_early, "an answer is kept until it expires": |record, key, now| sweep(record, key, now.plus_ms(1));

    /// A record is removed a millisecond late.
    goes_too_late, "an expired record is removed": |record, key, now| sweep(record, key, LogTime::from_unix_ms(now.unix_ms().saturating_sub(1)));

    /// A record is removed that is in progress, or whose outcome is unknown.
    takes_what_is_unclear, "only an ended record is removed": |record, key, now| match record.expires_at() {
        None if now.unix_ms() > 0 => SweepDecision::Remove { raise_horizon_ms: key.time_ms },
        Some(_) | None => sweep(record, key, now),
    };
}

/// The horizon is not raised. Granting the next key is then correct, so the reference does not detect it.
#[test]
fn leaves_the_horizon() {
    let sweep: fn(&Record, KeyFacts, LogTime) -> SweepDecision = |record, key, now| match sweep(record, key, now) {
        SweepDecision::Remove { .. } => SweepDecision::Remove { raise_horizon_ms: None },
        SweepDecision::Keep => SweepDecision::Keep,
    };
    let caught = search(Core { sweep, ..CORE }, Check::Invariants, CASES, 1, 0);
    assert_eq!(caught.map(|(why, _)| why).as_deref(), Some("a tagged key raises the horizon to its time"));
}
