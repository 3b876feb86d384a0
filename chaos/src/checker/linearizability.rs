//! Checks that the calls of a key are linearizable: searches for an order of them, each at a point within its interval,
//! that explains every response (the algorithm of Wing and Gong, with Lowe's memoization of visited configurations).
//!
//! The model of a key is written from the docs, not from the server's code: absent, in progress, lapsed, released,
//! answered. Two transitions are not calls. A lapse may happen at any time once the lease can have ended. The store may
//! void a grant that it has returned to no client. A release returns the key to its state before the grant.

use std::collections::HashSet;

use super::{KeyHistory, Rule};
use crate::history::{Call, Checkpoint, Envelope, Nonce, OnLapse, Op, OperationOutcome, Recorded, Request, Token};

/// Maximum number of visited configurations for one key.
const MAX_VISITED: usize = 400_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    InProgress { lapses_from_ns: u64 },
    Lapsed,
    Released,
}

/// The last grant. Its token is `None` until a response has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LastGrant {
    nonce: Nonce,
    request: Request,
    token: Option<Token>,
    flagged: bool,
    phase: Phase,
}

/// State of the model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    last: Option<LastGrant>,
    /// Earlier grants that may have executed: the request, and the token if a response had it.
    lapsed: Vec<(Option<Token>, Request)>,
    /// Tokens that were released since the last grant.
    released: Vec<Token>,
    /// The largest token in any response.
    newest: Option<Token>,
    checkpoint: Option<Checkpoint>,
    answer: Option<(Request, Envelope)>,
    /// Recorded completions, in order.
    completions: Vec<(Token, Envelope)>,
    /// The next call in the order cannot have returned before this time: the calls before it were invoked, or a lapse
    /// happened, at this time.
    not_before_ns: u64,
}

/// The request that each token was granted for, according to responses. The text of a token has it as a claim.
type Claims = Vec<(Token, Request)>;

/// Checks one key.
///
/// Calls that failed as definite are omitted: they changed nothing, and their failure says nothing about the key.
pub fn check(of_key: &KeyHistory<'_>) -> Vec<(Rule, String)> {
    let mut ops: Vec<Op> = of_key.ops.iter().filter(|op| op.answer != OperationOutcome::Refused).copied().collect();
    ops.extend(unreturned_grants(of_key.ops));
    let of_key = &KeyHistory { ops: &ops, ..*of_key };
    let claims = claims(of_key.ops);
    let resends = resends(of_key);
    let mut search = Search { of_key, claims, resends, visited: HashSet::new(), longest: 0, first_unexplained: None };
    let done = vec![false; of_key.ops.len()];
    match search.run(done) {
        Some(true) => Vec::new(),
        Some(false) => {
            let at = search.first_unexplained.map(|op| format!("stuck before {:?} -> {:?}", op.call, op.answer));
            vec![(Rule::NotLinear, at.unwrap_or_default())]
        }
        None => vec![(Rule::TooManyCalls, format!("{} calls", of_key.ops.len()))],
    }
}

/// A `Reserve` whose grant ends before it is returned, because an earlier holder completes the key, returns that
/// completion. It had the grant meanwhile, as a call without a response may.
fn unreturned_grants(ops: &[Op]) -> impl Iterator<Item = Op> {
    let is_replay = |op: &Op| matches!(op.answer, OperationOutcome::Replay(_));
    let answers = ops.iter().filter(|op| is_replay(op) || matches!(op.answer, OperationOutcome::Completed(_)));
    let answered_ns = answers.map(|op| op.returned_ns).min().unwrap_or_default();
    let concurrent = ops.iter().filter(move |op| is_replay(op) && op.invoked_ns <= answered_ns);
    concurrent.map(|op| Op { answer: OperationOutcome::Unknown, ..*op })
}

fn claims(ops: &[Op]) -> Claims {
    ops.iter()
        .filter_map(|op| match (op.call, op.answer) {
            (Call::Reserve { request, .. }, OperationOutcome::Granted { token, .. }) => Some((token, request)),
            _ => None,
        })
        .collect()
}

/// For each call without a response: the previous identical call that may take effect until the same time.
///
/// Such calls are interchangeable, so the search considers them in one order only.
fn resends(of_key: &KeyHistory<'_>) -> Vec<Option<usize>> {
    let alike = |one: &Op, other: &Op| {
        one.call == other.call
            && other.answer == OperationOutcome::Unknown
            && of_key.history.latest_effect_ns(one) == of_key.history.latest_effect_ns(other)
    };
    let before = |at: usize, op: &Op| of_key.ops.iter().take(at).rposition(|earlier| alike(op, earlier));
    of_key
        .ops
        .iter()
        .enumerate()
        .map(|(at, op)| before(at, op).filter(|_| op.answer == OperationOutcome::Unknown))
        .collect()
}

struct Search<'a> {
    of_key: &'a KeyHistory<'a>,
    claims: Claims,
    resends: Vec<Option<usize>>,
    visited: HashSet<(Vec<bool>, State)>,
    /// The number of calls that the best order explains, and the first call that it cannot explain.
    longest: usize,
    first_unexplained: Option<Op>,
}

impl Search<'_> {
    /// Whether an order exists; `None` if the search exceeded its limit.
    fn run(&mut self, done: Vec<bool>) -> Option<bool> {
        let mut stack = vec![(done, State::default())];
        while let Some((done, state)) = stack.pop() {
            if self.visited.len() > MAX_VISITED {
                return None;
            }
            let ends_ns = |op: &Op| self.of_key.history.latest_effect_ns(op);
            let open = || self.of_key.ops.iter().enumerate().filter(|(at, _)| done.get(*at) == Some(&false));
            let due = open().filter(|(_, op)| op.answer != OperationOutcome::Unknown).min_by_key(|(_, op)| ends_ns(op));
            let Some((_, due)) = due else { return Some(true) };
            let explained = done.iter().filter(|done| **done).count();
            if explained >= self.longest {
                (self.longest, self.first_unexplained) = (explained, Some(*due));
            }
            let first_end_ns = ends_ns(due);
            let may_be_next = |at: &usize, op: &Op| op.invoked_ns <= first_end_ns && self.in_turn(&done, *at);
            let mut candidates: Vec<(usize, &Op)> = open().filter(|(at, op)| may_be_next(at, op)).collect();
            // The call that ends first is tried first, so it is pushed last.
            candidates.sort_by_key(|(_, op)| std::cmp::Reverse(ends_ns(op)));
            for (at, op) in candidates {
                for next in self.next_states(&state, op) {
                    let mut done = done.clone();
                    if let Some(done) = done.get_mut(at) {
                        *done = true;
                    }
                    if self.visited.insert((done.clone(), next.clone())) {
                        stack.push((done, next));
                    }
                }
            }
        }
        Some(false)
    }

    /// Whether the call that this one repeats is already in the order.
    fn in_turn(&self, done: &[bool], at: usize) -> bool {
        let before = self.resends.get(at).copied().flatten();
        before.is_none_or(|before| done.get(before) == Some(&true))
    }

    /// All states that the call may lead to, given its answer; none if the answer is wrong in this state.
    ///
    /// A call without a response that changes nothing needs no place in the order. Neither does an `Extend` that
    /// postpones the end of the lease: a lease may always last longer than required, so a later end explains nothing
    /// more.
    fn next_states(&self, state: &State, op: &Op) -> Vec<State> {
        let ends_ns = self.of_key.history.latest_effect_ns(op);
        if ends_ns < state.not_before_ns {
            return Vec::new();
        }
        let mut after = Vec::new();
        let not_before_ns = state.not_before_ns.max(op.invoked_ns);
        let state = State { not_before_ns, ..state.clone() };
        for state in [lapse(&state, ends_ns), void(&state), Some(state.clone())].into_iter().flatten() {
            match (op.answer, op.call) {
                (OperationOutcome::Refused, _) => {}
                (OperationOutcome::Unknown, Call::Extend { .. }) => {
                    let is_sooner = |next: &State| lapses_from_ns(next) < lapses_from_ns(&state);
                    after.extend(self.step(&state, op, None).filter(is_sooner));
                }
                (OperationOutcome::Unknown, _) => {
                    after.extend(self.step(&state, op, None).filter(|next| *next != state))
                }
                (answer, _) => after.extend(self.step(&state, op, Some(answer))),
            }
        }
        after
    }

    /// The state after the call took effect, if its answer is right or missing.
    fn step(&self, state: &State, op: &Op, answer: Option<OperationOutcome>) -> Option<State> {
        match op.call {
            Call::Reserve { nonce, request, lease_ms } => {
                self.reserve(state, op, &Attempt { nonce, request, lease_ms }, answer)
            }
            Call::Claim { nonce, lease_ms } => self.claim(state, op, nonce, lease_ms, answer),
            Call::Complete { token, envelope } => self.complete(state, token, envelope, answer),
            Call::Release { token } => release(state, token, answer),
            Call::Extend { token, lease_ms } => {
                with_current_grant(state, token, answer, OperationOutcome::Extended, |next, last| {
                    next.last = Some(LastGrant { phase: running_phase(op, lease_ms), ..last });
                })
            }
            Call::Checkpoint { token, checkpoint } => {
                with_current_grant(state, token, answer, OperationOutcome::Checkpointed, |next, _| {
                    next.checkpoint = Some(checkpoint)
                })
            }
        }
    }

    fn reserve(&self, state: &State, op: &Op, attempt: &Attempt, answer: Option<OperationOutcome>) -> Option<State> {
        let unchanged = |right: OperationOutcome| answer.is_none_or(|answer| answer == right).then(|| state.clone());
        if let Some((request, envelope)) = state.answer {
            let right = if request == attempt.request {
                OperationOutcome::Replay(envelope)
            } else {
                OperationOutcome::Mismatch
            };
            return unchanged(right);
        }
        let Some(last) = state.last else { return granted(state, op, attempt, answer) };
        match last.phase {
            Phase::InProgress { .. } if last.request != attempt.request => unchanged(OperationOutcome::Mismatch),
            Phase::InProgress { .. } if last.nonce == attempt.nonce => repeated(state, op, last, answer),
            Phase::InProgress { .. } => unchanged(OperationOutcome::InProgress),
            Phase::Lapsed if self.of_key.on_lapse == OnLapse::Hold => unchanged(OperationOutcome::OutcomeUnknown),
            Phase::Lapsed if last.request != attempt.request => unchanged(OperationOutcome::Mismatch),
            Phase::Released if state.checkpoint.is_some() && last.request != attempt.request => {
                unchanged(OperationOutcome::Mismatch)
            }
            Phase::Lapsed | Phase::Released => granted(state, op, attempt, answer),
        }
    }

    fn claim(
        &self,
        state: &State,
        op: &Op,
        nonce: Nonce,
        lease_ms: u32,
        answer: Option<OperationOutcome>,
    ) -> Option<State> {
        let refused = || answer.is_none_or(|answer| answer == OperationOutcome::NotClaimable).then(|| state.clone());
        let (Some(last), None) = (state.last, state.answer) else { return refused() };
        match last.phase {
            Phase::InProgress { .. } if last.nonce == nonce => repeated(state, op, last, answer),
            Phase::Lapsed => granted(state, op, &Attempt { nonce, request: last.request, lease_ms }, answer),
            Phase::InProgress { .. } | Phase::Released => refused(),
        }
    }

    fn complete(
        &self,
        state: &State,
        token: Token,
        envelope: Envelope,
        answer: Option<OperationOutcome>,
    ) -> Option<State> {
        let of_last = state.last.filter(|last| last.token == Some(token)).map(|last| last.request);
        let of_claim = || self.claims.iter().find(|(known, _)| *known == token).map(|(_, request)| *request);
        let of_lapsed = || state.lapsed.iter().find(|(known, _)| *known == Some(token)).map(|(_, request)| *request);
        let request = of_last.or_else(of_lapsed).or_else(of_claim)?;
        let mut next = state.clone();
        let recorded = if state.completions.contains(&(token, envelope)) {
            Recorded::Repeated
        } else {
            next.completions.push((token, envelope));
            if state.answer.is_some() { Recorded::Late } else { Recorded::Answer }
        };
        if recorded == Recorded::Answer {
            next.answer = Some((request, envelope));
        }
        answer.is_none_or(|answer| answer == OperationOutcome::Completed(recorded)).then_some(next)
    }
}

/// Parameters of a new grant.
struct Attempt {
    nonce: Nonce,
    request: Request,
    lease_ms: u32,
}

fn running_phase(op: &Op, lease_ms: u32) -> Phase {
    Phase::InProgress { lapses_from_ns: op.invoked_ns.saturating_add(u64::from(lease_ms) * 1_000_000) }
}

/// The earliest time at which the lease can have ended; `None` if the key is not in progress.
fn lapses_from_ns(state: &State) -> Option<u64> {
    let Phase::InProgress { lapses_from_ns } = state.last?.phase else { return None };
    Some(lapses_from_ns)
}

/// The state after a lapse, if one can have happened by `until_ns`.
fn lapse(state: &State, until_ns: u64) -> Option<State> {
    let last = state.last.filter(|_| state.answer.is_none())?;
    let Phase::InProgress { lapses_from_ns } = last.phase else { return None };
    (lapses_from_ns <= until_ns).then(|| State {
        last: Some(LastGrant { phase: Phase::Lapsed, ..last }),
        not_before_ns: state.not_before_ns.max(lapses_from_ns),
        ..state.clone()
    })
}

/// The state after the store voided the last grant, if no client has it.
fn void(state: &State) -> Option<State> {
    let last = state.last.filter(|last| state.answer.is_none() && last.token.is_none())?;
    matches!(last.phase, Phase::InProgress { .. }).then(|| {
        let mut next = state.clone();
        release_last(&mut next, last);
        next
    })
}

/// Releases the last grant: the key returns to its state before it.
fn release_last(next: &mut State, last: LastGrant) {
    next.released.extend(last.token);
    let before = next.lapsed.pop().map(|(token, request)| LastGrant { token, request, phase: Phase::Lapsed, ..last });
    next.last = before.or(Some(LastGrant { phase: Phase::Released, ..last }));
}

/// `Release` of the last grant, also after its lease ended, or of one that was released before.
fn release(state: &State, token: Token, answer: Option<OperationOutcome>) -> Option<State> {
    let mut next = state.clone();
    let right = match state.last.filter(|last| last.token == Some(token)) {
        _ if state.answer.is_some() => OperationOutcome::StaleToken,
        _ if state.released.contains(&token) => OperationOutcome::Released,
        Some(last) => {
            release_last(&mut next, last);
            OperationOutcome::Released
        }
        None => OperationOutcome::StaleToken,
    };
    answer.is_none_or(|answer| answer == right).then_some(next)
}

/// `Reserve` that makes a new grant.
fn granted(state: &State, op: &Op, attempt: &Attempt, answer: Option<OperationOutcome>) -> Option<State> {
    let mut next = state.clone();
    if let Some(last) = state.last.filter(|last| last.phase == Phase::Lapsed) {
        next.lapsed.push((last.token, last.request));
    }
    next.released.clear();
    let flagged = !next.lapsed.is_empty();
    let mut last = LastGrant {
        nonce: attempt.nonce,
        request: attempt.request,
        token: None,
        flagged,
        phase: running_phase(op, attempt.lease_ms),
    };
    if let Some(answer) = answer {
        let OperationOutcome::Granted { token, repeated: false, flagged: reported, checkpoint } = answer else {
            return None;
        };
        if reported != flagged || checkpoint != state.checkpoint || state.newest >= Some(token) {
            return None;
        }
        last.token = Some(token);
        next.newest = Some(token);
    }
    next.last = Some(last);
    Some(next)
}

/// `Reserve` that returns the current grant again, for its own nonce.
fn repeated(state: &State, op: &Op, last: LastGrant, answer: Option<OperationOutcome>) -> Option<State> {
    let Some(answer) = answer else { return Some(state.clone()) };
    let OperationOutcome::Granted { token, repeated: true, flagged, checkpoint } = answer else { return None };
    let known = last.token.map_or(state.newest < Some(token), |known| known == token);
    // R9: a later epoch adds the flag while one before it is not settled.
    let is_flag_right = flagged == last.flagged || flagged && op.epoch > Some(token.epoch);
    if !known || !is_flag_right || checkpoint != state.checkpoint {
        return None;
    }
    let mut next = state.clone();
    next.last = Some(LastGrant { token: Some(token), ..last });
    next.newest = state.newest.max(Some(token));
    Some(next)
}

/// A call that needs the current grant: it succeeds, or its token is stale.
fn with_current_grant(
    state: &State,
    token: Token,
    answer: Option<OperationOutcome>,
    done: OperationOutcome,
    change: impl FnOnce(&mut State, LastGrant),
) -> Option<State> {
    let current = state.last.filter(|last| {
        state.answer.is_none() && last.token == Some(token) && matches!(last.phase, Phase::InProgress { .. })
    });
    match current {
        Some(last) if answer.is_none_or(|answer| answer == done) => {
            let mut next = state.clone();
            change(&mut next, last);
            Some(next)
        }
        None if answer.is_none_or(|answer| answer == OperationOutcome::StaleToken) => Some(state.clone()),
        Some(_) | None => None,
    }
}
