//! Correct: replaces a stored failure or an operator's verdict by another verdict (R23).
//!
//! The old answer is *retracted*: the record lists it, and it never counts as a completion again, whichever region
//! reports it and however late. That list only grows, so regions merge it in any order.

use crate::base::ids::{Digest, EndpointName, FencingToken};
use crate::base::limits;
use crate::rules::reservation::command::{KeyContext, KeyVerdict};
use crate::rules::reservation::record::{Attempt, GrantTerms, Phase, Record};
use crate::rules::reservation::reply::{KeyDecision, KeyReply, Limit};
use crate::rules::reservation::settle::{OperatorSignature, record_verdict, state_of};
use crate::rules::reservation::story::Story;

/// A completion that an operator has retracted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Retraction {
    /// The token of its grant.
    pub token: FencingToken,
    /// The digest of its envelope.
    pub envelope: Digest,
}

/// Corrects the outcome of a key. The leader has checked that it may be replaced ([`Record::revision`]). The answer may
/// be another region's, so the command has what a record of it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Correction {
    /// The grant of the outcome, as lapsed.
    pub attempt: Attempt,
    /// The endpoint of the key.
    pub endpoint: EndpointName,
    /// The terms of the key.
    pub terms: GrantTerms,
    /// The answer to retract. `None` if the earlier verdict was that nothing was executed.
    pub retracts: Option<Digest>,
    /// The new verdict.
    pub verdict: KeyVerdict,
    /// The operator.
    pub actor: Box<str>,
    /// The reason.
    pub reason: Box<str>,
}

impl Correction {
    /// The correction of a record's outcome. `None` if it has no grant.
    #[must_use]
    pub fn of(record: &Record, verdict: KeyVerdict, actor: &str, reason: &str) -> Option<Self> {
        Some(Self {
            attempt: Attempt { phase: Phase::Lapsed, ..record.deciding_attempt()?.clone() },
            endpoint: record.endpoint.clone(),
            terms: record.terms,
            retracts: record.answer.map(|answer| answer.envelope),
            verdict,
            actor: actor.into(),
            reason: reason.into(),
        })
    }
}

/// Retracts the answer and records the new verdict. Refuses as stale, and changes nothing, if
///
/// * the outcome is no longer the one that the leader has read, so that of two operators only the first succeeds;
/// * the verdict is that nothing was executed, while another response is known or a grant may still be running.
pub(super) fn correct(record: Option<&Record>, correction: &Correction, context: &KeyContext) -> KeyDecision {
    let Correction { attempt, endpoint, terms, retracts, verdict, actor, reason } = correction;
    let (token, stale) = (attempt.token, KeyDecision::unchanged(KeyReply::StaleToken(state_of(record))));
    let mut next = record.cloned().unwrap_or_else(|| Record::with_attempts(endpoint.clone(), *terms, Vec::new()));
    let began_at = next.began_at().unwrap_or(context.now);
    if next.retracted.len() >= limits::MAX_RETRACTIONS {
        return KeyDecision::unchanged(KeyReply::Limited(Limit::Attempts));
    }
    match *retracts {
        Some(envelope) => {
            let is_other = next.answer.is_some_and(|own| (own.token, own.envelope) != (token, envelope));
            if is_other || !next.retract(Retraction { token, envelope }) {
                return stale;
            }
            next.answered_elsewhere = false;
            if let Err(place) = next.attempts.binary_search_by_key(&token, |known| known.token) {
                next.attempts.insert(place, attempt.clone());
            }
        }
        None if next.is_released_by_verdict() && next.last_token() == Some(token) => {}
        None => return stale,
    }
    let has_evidence = |one: &Attempt| matches!(one.phase, Phase::InProgress { .. } | Phase::Completed { .. });
    let is_refused = match *verdict {
        KeyVerdict::NotExecuted => retracts.is_none() || next.attempts.iter().any(has_evidence),
        KeyVerdict::Executed(envelope) => next.retracted.contains(&Retraction { token, envelope }),
    };
    if is_refused {
        return stale;
    }
    next.story.get_or_insert_with(|| Box::new(Story { began_at, ..Story::default() }));
    record_verdict(next, (token, token), *verdict, &OperatorSignature { actor, reason }, context)
}

impl Record {
    /// Counts the corrections of a key, if an operator may correct its present outcome: a stored failure or a verdict.
    /// A response that the service has stored as a success has none.
    #[must_use]
    pub fn revision(&self) -> Option<u32> {
        let retractions = u32::try_from(self.retracted.len()).ok()?;
        let Some(answer) = self.answer else { return self.is_released_by_verdict().then_some(2 * retractions) };
        // No service has the token of a presumed grant, and a verdict before version 17 has left no story.
        let is_correctable = self.story.is_some() || answer.token.is_presumed() || self.is_decided_by_verdict();
        is_correctable.then_some(2 * retractions + 1)
    }

    /// The same, where the status of the stored response is known. An error may be corrected too: a rate limiter's 429
    /// without `Retry-After` is stored although nothing has run.
    pub(crate) fn revision_beside(&self, status: Option<u16>) -> Option<u32> {
        let of_error = || (status >= Some(400)).then_some(2 * u32::try_from(self.retracted.len()).ok()? + 1);
        self.revision().or_else(of_error)
    }

    /// Lists a completion as retracted, and removes it from its grant. Returns `false` if it was listed already.
    pub(super) fn retract(&mut self, retraction: Retraction) -> bool {
        let Retraction { token, envelope } = retraction;
        if self.retracted.contains(&retraction) {
            return false;
        }
        self.retracted.push(retraction);
        self.answer.take_if(|answer| (answer.token, answer.envelope) == (token, envelope));
        if let Some(attempt) = self.attempts.iter_mut().find(|attempt| attempt.token == token)
            && let Phase::Completed { envelopes, .. } = &mut attempt.phase
        {
            envelopes.retain(|reported| *reported != envelope);
            if envelopes.is_empty() {
                attempt.phase = Phase::Released;
            }
        }
        true
    }

    fn is_released_by_verdict(&self) -> bool {
        self.state().is_free() && self.is_decided_by_verdict()
    }
}
