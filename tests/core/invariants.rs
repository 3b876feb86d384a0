//! Invariants that hold whatever the replies are. The witness follows only what callers received.

use std::collections::{BTreeMap, BTreeSet};

use holdfast::base::ids::{Digest, FencingToken, Fingerprint, Nonce};
use holdfast::base::limits;
use holdfast::rules::reservation::KeyDecision;
use holdfast::rules::reservation::command::{ClaimScope, CommandKind, Doubt, KeyCommand, KeyContext, KeyVerdict};
use holdfast::rules::reservation::record::{Checkpoint, EventKind, OnLapse, Phase, Record, RecordState, StoredAnswer};
use holdfast::rules::reservation::reply::{CompletionResult, Grant, KeyReply};
use holdfast::rules::reservation::sweep::SweepDecision;
use holdfast::storage::codec;

use crate::render;
use crate::world::{Applied, Core, World};

/// What a caller knows of one grant.
struct IssuedGrant {
    request: Fingerprint,
    nonce: Option<Nonce>,
    on_lapse: OnLapse,
    lease_ms: u32,
    extended: u32,
}

/// What callers know of one key since it was last absent.
#[derive(Default)]
struct KeyHistory {
    issued: BTreeMap<FencingToken, IssuedGrant>,
    /// Grants that may execute now, as far as their holders know.
    valid: BTreeSet<FencingToken>,
    /// Grants that may have executed: all but those that were released or ruled out.
    unclear: BTreeSet<FencingToken>,
    /// A grant that may have executed has ended under `hold`, and was neither completed nor resolved.
    outcome_unknown: bool,
    answer: Option<(Fingerprint, StoredAnswer)>,
    /// The last checkpoint, and the request that it belongs to.
    checkpoint: Option<(Checkpoint, Fingerprint)>,
    /// Completions that were acknowledged.
    reported: BTreeSet<(FencingToken, Digest)>,
}

/// Follows every key of a partition.
#[derive(Default)]
pub(crate) struct HistoryChecker {
    lives: BTreeMap<String, KeyHistory>,
    /// The newest token of each key, even if the key was absent since.
    newest: BTreeMap<String, FencingToken>,
    horizon_ms: Option<u64>,
}

/// Returns the invariant as an error if it is violated.
fn hold(kept: bool, what: &str) -> Result<(), String> {
    if kept { Ok(()) } else { Err(what.to_owned()) }
}

impl HistoryChecker {
    /// Checks one command, and records what its caller received.
    pub(crate) fn check(
        &mut self,
        core: Core,
        world: &World,
        key: &str,
        command: &KeyCommand,
        applied: &Applied,
    ) -> Result<(), String> {
        let Applied { before, context, decision, after } = applied;
        let again = (core.decide)(before.as_ref(), command, context);
        hold(again == *decision, "a repeated decision has the same result")?;
        shape(decision, context)?;
        if let Some(record) = after {
            well_formed(record)?;
            let stored = record.envelopes().all(|digest| world.is_stored(key, digest));
            hold(stored, "every envelope of a record is stored")?;
        }
        if let Some(changed) = &decision.record {
            let events = render::events_since(before.as_ref(), changed).count();
            hold(events > 0, "a change has an event")?;
        }
        fenced(command, context, decision)?;
        self.check_reply(key, command, applied)?;
        idempotent(core, command, context, decision)?;
        self.remembers(key, after.as_ref())?;
        after.as_ref().map_or(Ok(()), reads_back)
    }

    /// Checks a sweep of one record.
    pub(crate) fn swept(
        &mut self,
        key: &str,
        world: &World,
        before: &Record,
        swept: SweepDecision,
    ) -> Result<(), String> {
        let facts = world.facts_of(key);
        let SweepDecision::Remove { raise_horizon_ms } = swept else {
            let over = before.expires_at().is_some_and(|at| at < world.now);
            return hold(!over, "an expired record is removed");
        };
        let ended = match before.state() {
            RecordState::Completed | RecordState::Released | RecordState::Lapsed => true,
            RecordState::Absent | RecordState::InProgress | RecordState::OutcomeUnknown => false,
        };
        hold(ended, "only an ended record is removed")?;
        let life = self.lives.remove(key).unwrap_or_default();
        hold(!life.outcome_unknown, "a record with an unknown outcome is never removed")?;
        hold(life.answer.is_some() || life.valid.is_empty(), "a record with a running grant is never removed")?;
        if let Some((_, answer)) = &life.answer {
            hold(answer.expires_at < world.now, "an answer is kept until it expires")?;
            let leases =
                life.valid.iter().filter_map(|token| life.issued.get(token)).map(|grant| grant.lease_ms.into());
            let over = leases.map(|lease_ms| answer.completed_at.plus_ms(lease_ms)).all(|end| end < world.now);
            hold(over, "an answer is kept while another grant may run")?;
        }
        hold(raise_horizon_ms == facts.time_ms, "a tagged key raises the horizon to its time")?;
        self.horizon_ms = self.horizon_ms.max(facts.time_ms);
        if let Some(time) = facts.time_ms {
            hold(world.horizon(&before.endpoint) >= Some(time), "the horizon covers the removed key")?;
            let floor = before.answer.map(|answer| answer.completed_at);
            hold(floor.is_none_or(|at| at < world.now), "a tagged key outlives its completion")?;
            hold(time < world.now.unix_ms(), "a tagged key outlives its own time")?;
        }
        Ok(())
    }

    fn check_reply(&mut self, key: &str, command: &KeyCommand, applied: &Applied) -> Result<(), String> {
        let Applied { before, context, decision, .. } = applied;
        let life = self.lives.entry(key.to_owned()).or_default();
        match (&command.kind, &decision.reply) {
            (CommandKind::Reserve(reserve), KeyReply::Granted(grant)) => {
                hold(life.answer.is_none(), "an answered key is never granted")?;
                hold(grant.fingerprint == reserve.fingerprint, "a grant is for the request of its call")?;
                life.check_checkpoint(grant)?;
                hold(context.open_epoch >= Some(context.key.mint_epoch), "no grant before the key's epoch")?;
                if grant.repeated {
                    return life.repeated(grant, reserve.nonce.as_ref());
                }
                hold(!life.outcome_unknown, "an unknown outcome is never granted by Reserve")?;
                hold(reserve.doubt != Doubt::UnsettledFailClosed, "a doubt that fails closed grants nothing")?;
                hold(reserve.doubt == Doubt::Settled || grant.possible_duplicate, "a doubt flags its grant")?;
                let known = before.as_ref().and_then(Record::last_token);
                hold(known == reserve.expected_token, "a grant is a compare-and-set on the token that was known")?;
                let expired =
                    before.is_none() && context.key.time_ms.is_some() && context.key.time_ms <= self.horizon_ms;
                hold(!expired, "a key at or below the horizon is never new")?;
                let other = life
                    .unclear
                    .iter()
                    .filter_map(|token| life.issued.get(token))
                    .any(|grant| grant.request != reserve.fingerprint);
                hold(!other, "a key that may have been executed keeps its request")?;
                life.granted(grant, reserve.nonce.clone(), reserve.terms.on_lapse)?;
                newer(&mut self.newest, key, grant.token)
            }
            (CommandKind::Claim { scope, nonce, .. }, KeyReply::Claimed(grant)) => {
                hold(life.answer.is_none(), "an answered key is never claimed")?;
                life.check_checkpoint(grant)?;
                if grant.repeated {
                    return life.repeated(grant, nonce.as_ref());
                }
                let is_lapsed = *scope >= ClaimScope::Lapsed && !life.unclear.is_empty();
                let is_begun = *scope == ClaimScope::Unfinished && life.checkpoint.is_some();
                hold(life.outcome_unknown || is_lapsed || is_begun, "only a key in the scope of a claim is claimed")?;
                hold(grant.possible_duplicate, "a claim is flagged")?;
                let on_lapse = decision.record.as_ref().map_or(OnLapse::Hold, |record| record.terms.on_lapse);
                life.granted(grant, nonce.clone(), on_lapse)?;
                newer(&mut self.newest, key, grant.token)
            }
            (kind, reply) => life.ended(kind, reply, decision),
        }
    }

    /// Checks that the record still has everything that callers received.
    fn remembers(&self, key: &str, record: Option<&Record>) -> Result<(), String> {
        let (Some(life), Some(record)) = (self.lives.get(key), record) else { return Ok(()) };
        let attempt = |token: &FencingToken| record.attempts.iter().find(|attempt| attempt.token == *token);
        hold(life.unclear.iter().all(|token| attempt(token).is_some()), "no grant that may have run is removed")?;
        let back = life.unclear.iter().filter_map(attempt).any(|attempt| attempt.phase == Phase::Released);
        hold(!back, "no grant that may have run counts as released")?;
        let kept = |token: &FencingToken, digest: &Digest| match attempt(token).map(|attempt| &attempt.phase) {
            Some(Phase::Completed { envelopes, .. }) => {
                envelopes.contains(digest) || envelopes.len() >= limits::MAX_ENVELOPES_PER_TOKEN
            }
            Some(Phase::InProgress { .. } | Phase::Lapsed | Phase::Released) | None => false,
        };
        hold(life.reported.iter().all(|(token, digest)| kept(token, digest)), "no reported outcome is dropped")?;
        hold(record.answer == life.answer.as_ref().map(|(_, answer)| *answer), "the first answer stays the answer")?;
        let running = record.answer.is_none().then(|| life.valid.first().copied()).flatten();
        let active = record.active_grant().map(|holding| holding.token);
        hold(active == running, "the grant in progress is the one that was returned")
    }
}

impl KeyHistory {
    fn granted(&mut self, grant: &Grant, nonce: Option<Nonce>, on_lapse: OnLapse) -> Result<(), String> {
        // A key that was under `hold` once stays so, whatever later policies say.
        let held = self.issued.values().any(|grant| grant.on_lapse == OnLapse::Hold);
        let on_lapse = if held { OnLapse::Hold } else { on_lapse };
        hold(self.valid.is_empty(), "at most one valid grant at a time")?;
        hold(self.unclear.is_empty() || grant.possible_duplicate, "a possible second execution is flagged")?;
        self.valid.insert(grant.token);
        self.unclear.insert(grant.token);
        let request = grant.fingerprint.clone();
        self.issued
            .insert(grant.token, IssuedGrant { request, nonce, on_lapse, lease_ms: grant.lease_ms, extended: 0 });
        Ok(())
    }

    fn check_checkpoint(&self, grant: &Grant) -> Result<(), String> {
        let (point, request) = self.checkpoint.clone().unzip();
        hold(request.is_none_or(|request| request == grant.fingerprint), "a checkpoint stays with its request")?;
        hold(point == grant.checkpoint, "a grant has the last checkpoint")
    }

    fn repeated(&self, grant: &Grant, nonce: Option<&Nonce>) -> Result<(), String> {
        let issued = self.issued.get(&grant.token);
        hold(self.valid.contains(&grant.token), "only a valid grant is repeated")?;
        hold(issued.is_some_and(|one| one.nonce.is_some() && one.nonce.as_ref() == nonce), "same nonce, same token")?;
        hold(issued.is_some_and(|one| one.request == grant.fingerprint), "a repeated grant is for its request")
    }

    fn ended(&mut self, kind: &CommandKind, reply: &KeyReply, decision: &KeyDecision) -> Result<(), String> {
        match (kind, reply) {
            (CommandKind::Reserve(reserve), KeyReply::Replay(answer)) => {
                let first = self.answer.as_ref();
                hold(first.is_some_and(|(_, first)| first == answer), "a replay is the first answer")?;
                hold(
                    first.is_some_and(|(request, _)| *request == reserve.fingerprint),
                    "a replay is of the same request",
                )
            }
            (CommandKind::Reserve(reserve), KeyReply::Mismatch) => {
                let answered = self.answer.as_ref().is_some_and(|(request, _)| *request == reserve.fingerprint);
                hold(!answered, "an answered request is replayed")
            }
            (CommandKind::Reserve(reserve), KeyReply::OtherMethod(method)) => {
                let answered = self.answer.as_ref().is_none_or(|(request, _)| request.method() == *method);
                hold(answered && reserve.fingerprint.method() != *method, "another method is the one of the grant")
            }
            (CommandKind::Reserve(reserve), _) => {
                hold(self.answer.is_none(), "an answered key is replayed")?;
                let runs = self.valid.iter().filter_map(|token| self.issued.get(token)).any(|grant| {
                    grant.nonce.is_some() && grant.nonce == reserve.nonce && grant.request == reserve.fingerprint
                });
                let in_progress = *reply == KeyReply::InProgress;
                hold(!(runs && in_progress), "the same nonce is the same grant")
            }
            (CommandKind::Release { token }, KeyReply::Released) if decision.record.is_none() => {
                let back = self.issued.contains_key(token) && !self.unclear.contains(token);
                hold(back && self.answer.is_none(), "only a released grant is released again without a change")
            }
            (CommandKind::Release { token }, KeyReply::Released) => {
                let last = self.answer.is_none() && self.unclear.last() == Some(token);
                hold(last, "only the last grant that may have run is released")?;
                self.mark_released(token);
                Ok(())
            }
            (CommandKind::Void { token }, KeyReply::Voided) => {
                hold(self.valid.contains(token), "only a valid grant is voided")?;
                let first = self.issued.get(token).is_some_and(|grant| grant.extended == 0);
                hold(first, "a grant that was extended is never voided")?;
                self.mark_released(token);
                Ok(())
            }
            (CommandKind::Lapse { token, lease_revision }, KeyReply::Lapsed) => {
                hold(self.valid.remove(token), "only a valid grant lapses")?;
                let grant = self.issued.get(token);
                let same = grant.is_some_and(|grant| grant.extended == *lease_revision);
                hold(same, "only the lease that runs can lapse")?;
                self.outcome_unknown |= grant.is_some_and(|grant| grant.on_lapse == OnLapse::Hold);
                Ok(())
            }
            (CommandKind::Extend { token, .. }, KeyReply::Extended { lease_ms }) => {
                hold(self.answer.is_none() && self.valid.contains(token), "only a valid grant is extended")?;
                self.issued.entry(*token).and_modify(|grant| {
                    grant.extended += 1;
                    grant.lease_ms = *lease_ms;
                });
                Ok(())
            }
            (CommandKind::Checkpoint { token, checkpoint }, KeyReply::Checkpointed) => {
                let runs = self.answer.is_none() && self.valid.contains(token);
                let request = self.issued.get(token).map(|grant| grant.request.clone());
                self.checkpoint = request.map(|request| (checkpoint.clone(), request));
                hold(runs, "only a valid grant stores a checkpoint")
            }
            (CommandKind::Complete(complete), KeyReply::Completed { recorded, .. }) => {
                let reported = self.reported.iter().filter(|(token, _)| *token == complete.token).count();
                let full = reported >= limits::MAX_ENVELOPES_PER_TOKEN;
                hold(!full || decision.record.is_none(), "an outcome beyond the limit changes nothing")?;
                named_if_late(&complete.envelope, decision)?;
                self.valid.remove(&complete.token);
                self.unclear.insert(complete.token);
                self.reported.insert((complete.token, complete.envelope));
                self.outcome_unknown = false;
                let request = self.issued.get(&complete.token).map_or(&complete.fingerprint, |grant| &grant.request);
                let request = request.clone();
                self.first(
                    *recorded == CompletionResult::Answer,
                    request,
                    complete.envelope,
                    Some(complete.token),
                    decision,
                )
            }
            (CommandKind::Resolve { verdict: KeyVerdict::Executed(envelope), .. }, KeyReply::Resolved(_)) => {
                self.outcome_unknown = false;
                let ran = decision.record.as_ref().and_then(|record| record.answer).map(|answer| answer.token);
                let request = ran.and_then(|token| self.issued.get(&token)).map(|grant| grant.request.clone());
                let Some(request) = request else { return Err("a verdict names a returned grant".to_owned()) };
                self.reported.extend(ran.map(|token| (token, *envelope)));
                self.first(true, request, *envelope, ran, decision)
            }
            (CommandKind::Resolve { verdict: KeyVerdict::NotExecuted, .. }, KeyReply::Resolved(_)) => {
                hold(self.valid.is_empty(), "no running grant is resolved")?;
                self.unclear.clear();
                self.checkpoint = None;
                self.outcome_unknown = false;
                Ok(())
            }
            (_, _) => hold(decision.record.is_none(), "a refusal changes nothing"),
        }
    }

    /// The grant was not executed. If an earlier one may have been, the outcome is unknown if it was unknown before, or
    /// if this grant was under `hold`.
    fn mark_released(&mut self, token: &FencingToken) {
        self.valid.remove(token);
        self.unclear.remove(token);
        let under_hold = self.issued.get(token).is_some_and(|grant| grant.on_lapse == OnLapse::Hold);
        self.outcome_unknown = (self.outcome_unknown || under_hold) && !self.unclear.is_empty();
    }

    fn first(
        &mut self,
        is_first: bool,
        request: Fingerprint,
        envelope: Digest,
        token: Option<FencingToken>,
        decision: &KeyDecision,
    ) -> Result<(), String> {
        hold(is_first == self.answer.is_none(), "the first completion known is the answer, and no other")?;
        if is_first {
            let answer = decision.record.as_ref().and_then(|record| record.answer);
            hold(answer.is_some_and(|answer| answer.envelope == envelope), "the answer is what was reported")?;
            hold(answer.map(|answer| answer.token) == token, "the answer is of the grant that reported")?;
            self.answer = answer.map(|answer| (request, answer));
        }
        Ok(())
    }
}

fn newer(newest: &mut BTreeMap<String, FencingToken>, key: &str, token: FencingToken) -> Result<(), String> {
    let before = newest.insert(key.to_owned(), token);
    hold(before < Some(token), "a key's fencing tokens increase")
}

fn shape(decision: &KeyDecision, context: &KeyContext) -> Result<(), String> {
    match &decision.record {
        None => hold(decision.envelope.is_none(), "a decision without a change stores no envelope"),
        Some(record) => hold(record.position == context.next_position, "a changed record is at the next position"),
    }
}

fn well_formed(record: &Record) -> Result<(), String> {
    hold(!record.attempts.is_empty(), "a record has an attempt")?;
    let sorted = record.attempts.is_sorted_by(|one, other| one.token < other.token);
    hold(sorted, "attempts are in the order of their tokens")?;
    hold(record.history.len() <= limits::MAX_HISTORY, "the history is bounded")?;
    hold(
        record.active_grant().is_some() == (record.state() == RecordState::InProgress),
        "a key in progress has a running lease",
    )?;
    hold(record.answer.is_some() == (record.state() == RecordState::Completed), "a completed key has an answer")?;
    let ends = match record.state() {
        RecordState::Completed | RecordState::Released | RecordState::Lapsed => true,
        RecordState::Absent | RecordState::InProgress | RecordState::OutcomeUnknown => false,
    };
    hold(record.expires_at().is_some() == ends, "a record expires if and only if it has ended")?;
    let answer = record.answer.is_none_or(|answer| record.envelopes().any(|digest| digest == answer.envelope));
    hold(answer, "the answer is one of the envelopes")
}

/// A record is the same after encoding and decoding, and its bytes are those that protobuf would write. So no decision
/// makes a record that decoding refuses.
fn reads_back(record: &Record) -> Result<(), String> {
    let written = codec::record::encode(record);
    let message = codec::decode_message::<codec::pb::Record>("a record", written.clone());
    hold(
        message.is_ok_and(|message| codec::encode_message(&message) == written),
        "a record is written as its message is",
    )?;
    let read = codec::record::decode(&written);
    hold(read.as_ref() == Ok(record), "a record is read as it was written")
}

/// A late event contains the beginning of its envelope's digest.
fn named_if_late(envelope: &Digest, decision: &KeyDecision) -> Result<(), String> {
    let event = decision.record.as_ref().and_then(|record| record.history.last());
    let Some(event) = event.filter(|event| event.kind == EventKind::Late) else { return Ok(()) };
    let hex: String = envelope.0.iter().map(|byte| format!("{byte:02x}")).collect();
    hold(event.detail.len() == 16 && hex.starts_with(&*event.detail), "a late event names its envelope")
}

/// Nothing changes in an epoch that is not open.
fn fenced(command: &KeyCommand, context: &KeyContext, decision: &KeyDecision) -> Result<(), String> {
    if context.open_epoch == Some(command.epoch) {
        return Ok(());
    }
    let compared = matches!(decision.reply, KeyReply::Replay(_) | KeyReply::Mismatch | KeyReply::OtherMethod(_));
    let replayed = compared || matches!(decision.reply, KeyReply::Void { .. });
    hold(replayed && decision.record.is_none(), "a command of an epoch that is not open is void")
}

/// A repeated completion or release changes nothing.
fn idempotent(core: Core, command: &KeyCommand, context: &KeyContext, decision: &KeyDecision) -> Result<(), String> {
    let Some(record) = &decision.record else { return Ok(()) };
    let later = KeyContext { next_position: context.next_position + 1, now: context.now.plus_ms(7), ..*context };
    let again = || (core.decide)(Some(record), command, &later);
    if let CommandKind::Release { .. } = &command.kind {
        return hold(
            again() == KeyDecision::unchanged(KeyReply::Released),
            "a release that is repeated changes nothing",
        );
    }
    let CommandKind::Complete(complete) = &command.kind else { return Ok(()) };
    if !record.envelopes().any(|digest| digest == complete.envelope) {
        return Ok(());
    }
    let again = again();
    let repeated = matches!(again.reply, KeyReply::Completed { recorded: CompletionResult::Repeated, .. });
    let same = record.attempts.iter().any(|attempt| {
        attempt.token == complete.token
            && matches!(&attempt.phase, Phase::Completed { envelopes, .. } if envelopes.contains(&complete.envelope))
    });
    hold(!same || (repeated && again.record.is_none()), "a completion that is repeated changes nothing")
}
