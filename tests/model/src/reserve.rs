//! The decision of a leader on a `Reserve` (R6, R9, R13, R15), and grant revalidation (R8, R12).

use crate::global::Global;
use crate::granting::{Granting, Known};
use crate::record::{Nonce, Phase, Record, Token};
use crate::region::{Command, Regional, Waiter};
use crate::rule::Rule;
use crate::scenario::Config;

/// The decision of a leader, from its own state and its replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Replay(u8),
    Expired,
    InProgress(Token),
    /// Under `hold`, after a lapse: a worker has to claim the key.
    Unknown,
    InDoubt,
    /// The region does not act, has sealed its epoch, or is behind; or the key is of a later epoch.
    Refused,
    /// The existing grant, again.
    Again(Token),
    Propose {
        flagged: bool,
    },
}

/// The known grants of the key: the regional record, and what may be trusted of the merged record.
fn known(state: &Regional, view: &Global, config: &Config) -> Record {
    let (rules, epoch) = (config.rules, state.open);
    let mut known = state.record.clone();
    if config.scope().is_global(epoch) && rules.on(Rule::R12Own) {
        known.0.retain(|attempt| attempt.token.epoch == epoch || view.record.get(attempt.token).is_some());
    }
    if !rules.on(Rule::R6Replica) {
        return known;
    }
    for attempt in &view.record.0 {
        let at = attempt.token.epoch;
        let in_log = config.scope().is_global(at) && rules.on(Rule::R12Trust);
        let trusted = at == 0 || at >= epoch || in_log || view.is_settled(at) || is_completed(&attempt.phase);
        if trusted || !rules.on(Rule::R6Trust) {
            known.add(attempt.clone(), rules);
        }
    }
    known
}

/// Only the region that made a `local` grant can end it. For all others it counts as lapsed.
fn of_others(known: &mut Record, region: u8) {
    for attempt in &mut known.0 {
        let local = attempt.token.epoch == 0 && attempt.token.region != region;
        if local && attempt.phase == Phase::InProgress {
            attempt.phase = Phase::Lapsed;
        }
    }
}

fn is_completed(phase: &Phase) -> bool {
    matches!(phase, Phase::Completed(_))
}

/// All tokens that the leader has read.
pub(crate) fn named(state: &Regional, view: &Global) -> Vec<Token> {
    let mut named: Vec<Token> = state.record.tokens().chain(view.record.tokens()).collect();
    named.sort();
    named.dedup();
    named
}

enum Past {
    Settled,
    Lost,
    Unsettled,
}

fn past(view: &Global, epoch: u8, config: &Config) -> Past {
    let skips = |at: u8| match config.rules.on(Rule::R12Wholly) {
        true => config.scope().is_global(at),
        false => config.scope().is_global(epoch),
    };
    let open = || (config.mint.max(1)..epoch).filter(|at| !view.is_settled(*at) && !skips(*at));
    match (open().next(), open().all(|at| view.is_lost(at))) {
        (None, _) => Past::Settled,
        (Some(_), true) => Past::Lost,
        (Some(_), false) => Past::Unsettled,
    }
}

/// Whether the endpoint is `local`, according to the region's replica.
fn is_local_endpoint(view: &Global, region: u8, config: &Config) -> bool {
    // Without the rule, the other regions have received the new policy, and the acting region has not.
    let has_new_policy = config.changes && !config.rules.on(Rule::R14Consistency) && !view.acts(region, view.epoch);
    config.is_local(view, view.epoch) || has_new_policy
}

/// What decides who may grant the key.
fn known_facts(state: &Regional, view: &Global, region: u8, config: &Config) -> Known {
    let in_epoch = |token: Token| token.epoch != 0;
    let facts = Known {
        is_local_endpoint: is_local_endpoint(view, region, config),
        fails_open: config.alone,
        is_unleased: view.unleased,
        is_owned: state.record.has_completed() || state.record.winner(config.rules).is_some(),
        has_epoch_grant: state.record.tokens().chain(view.record.tokens()).any(in_epoch),
        acts: state.is_open() && view.epoch >= state.open && view.acts(region, state.open),
        is_minted_later: false,
    };
    let epoch = if facts.is_local(config.rules) { view.epoch } else { state.open };
    Known { is_minted_later: config.mint > epoch, ..facts }
}

/// Whether a region grants the key as `local`.
pub(crate) fn is_local(state: &Regional, view: &Global, region: u8, config: &Config) -> bool {
    known_facts(state, view, region, config).is_local(config.rules)
}

/// Decides on a `Reserve`, in the documented order of checks.
pub(crate) fn reserve(state: &Regional, view: &Global, region: u8, nonce: Nonce, config: &Config) -> Outcome {
    let rules = config.rules;
    let facts = known_facts(state, view, region, config);
    let is_local = facts.is_local(rules);
    let epoch = if is_local { 0 } else { state.open };
    let mut known = known(state, view, config);
    if rules.on(Rule::R17Others) && rules.on(Rule::R17Region) {
        of_others(&mut known, region);
    }
    let global = config.scope().is_global(epoch);
    let winner = known.winner(rules);
    if let Some(envelope) = winner.and_then(|winner| winner.envelope) {
        let shown = view.record.winner(rules).is_some_and(|shown| shown.envelope == Some(envelope));
        return match global && rules.on(Rule::R12Wait) && !shown {
            true => Outcome::Refused,
            false => Outcome::Replay(envelope),
        };
    }
    if facts.granting(rules) == Granting::Elsewhere {
        return Outcome::Refused;
    }
    if known.0.is_empty() && (view.swept || state.forgot) && rules.on(Rule::R15Horizon) {
        return Outcome::Expired;
    }
    if let Some(winner) = winner {
        let same = known.get(winner.token).is_some_and(|attempt| attempt.nonce == nonce);
        return match same && rules.on(Rule::R9Same) {
            true => Outcome::Again(winner.token),
            false => Outcome::InProgress(winner.token),
        };
    }
    let lapsed = known.0.iter().any(|attempt| attempt.phase == Phase::Lapsed);
    if lapsed && config.hold {
        return Outcome::Unknown;
    }
    // No epoch makes the first grant of a key once its endpoint is `local`, so none can hide one.
    let doubtful = match past(view, if is_local { view.changed() } else { epoch }, config) {
        Past::Settled => false,
        Past::Lost => rules.on(Rule::R4Flag),
        Past::Unsettled if config.fail_open || is_local => true,
        Past::Unsettled if rules.on(Rule::R6Gate) => return Outcome::InDoubt,
        Past::Unsettled => false,
    };
    let ran = known.0.iter().any(|attempt| attempt.phase != Phase::Released);
    // Without the rule, the reason is that of the call's arrival: the region answered for a grant of its own, as for a
    // `local` endpoint.
    let waited = !state.record.0.is_empty() && !rules.on(Rule::R17Reason);
    let unleased = is_local && !is_local_endpoint(view, region, config) && rules.on(Rule::R17Unleased) && !waited;
    Outcome::Propose { flagged: doubtful || unleased || (ran && rules.on(Rule::LapseFlag)) }
}

/// The log entry of a new grant, and the call that waits for it.
pub(crate) fn propose(node: usize, nonce: Nonce, flagged: bool, epoch: u8, named: Vec<Token>) -> (Command, Waiter) {
    let command = Command::Reserve { epoch, nonce, flagged, named: named.clone() };
    (command, Waiter { node, nonce, epoch, named, flagged, token: None, repeated: false })
}

/// The call that returns an existing grant again, with the flag of R9.
pub(crate) fn again(
    node: usize,
    nonce: Nonce,
    token: Token,
    state: &Regional,
    view: &Global,
    config: &Config,
) -> Waiter {
    let known = known(state, view, config);
    let granted = known.get(token).is_some_and(|attempt| attempt.flagged);
    let epoch = token.epoch.min(1) * state.open;
    let doubtful = match past(view, epoch, config) {
        Past::Settled => !known.ledger(config.rules).is_empty(),
        Past::Lost => true,
        Past::Unsettled => config.fail_open || !config.hold,
    };
    let flagged = granted || (doubtful && config.rules.on(Rule::R9Flag));
    Waiter { node, nonce, epoch, named: named(state, view), flagged, token: Some(token), repeated: true }
}

/// Grant revalidation (R8): whether the node may return a grant, given its current state.
pub(crate) fn may_answer(
    waiter: &Waiter,
    token: Token,
    state: &Regional,
    view: &Global,
    is_out: bool,
    config: &Config,
) -> bool {
    let rules = config.rules;
    let epoch = waiter.epoch;
    let in_epoch = epoch == 0 || (state.open == epoch && state.is_open());
    let mut record = state.record.clone();
    record.merge(&view.record, rules);
    if rules.on(Rule::R17Others) && rules.on(Rule::R17Region) {
        of_others(&mut record, token.region);
    }
    let stands = record.winner(rules).is_some_and(|winner| winner.token == token && winner.envelope.is_none());
    let unnamed = view.record.tokens().any(|shown| shown != token && !waiter.named.contains(&shown));
    let shown = view.record.get(token).is_some_and(|attempt| attempt.phase == Phase::InProgress);
    let global = config.scope().is_global(epoch);
    let still_local = epoch != 0 || waiter.flagged || is_local_endpoint(view, token.region, config);
    (in_epoch || !rules.on(Rule::R8Epoch))
        && ((stands && !is_out) || !rules.on(Rule::R8Winner))
        && (!unnamed || !rules.on(Rule::R8Replica))
        && (still_local || !rules.on(Rule::R17Look))
        && (!global || shown || !rules.on(Rule::R12Wait))
        && (!global || view.epoch == epoch || !rules.on(Rule::R12Epoch))
}
