//! The replies of the reference, and the facts that it records for them.

use holdfast::base::ids::{Digest, EndpointName, FencingToken, Fingerprint, Nonce};
use holdfast::base::limits;
use holdfast::rules::reservation::command::{
    ClaimScope, CommandKind, Complete, Doubt, KeyCommand, KeyContext, KeyVerdict, Reserve,
};
use holdfast::rules::reservation::record::{GrantTerms, OnLapse, RecordState};
use holdfast::rules::reservation::reply::{CompletionResult, Grant, KeyReply, Limit};

use super::{Fact, FactKind, FactLog, GrantEnd, GrantFacts, later_of};

/// The replies.
impl FactLog {
    pub(super) fn reply_to(&self, command: &KeyCommand, context: &KeyContext) -> KeyReply {
        let open = context.open_epoch == Some(command.epoch);
        if let CommandKind::Reserve(reserve) = &command.kind {
            return self.reserve(reserve, open, context);
        }
        let is_later = command.kind.token().is_some_and(|token| token.epoch > command.epoch);
        if !open || is_later {
            return KeyReply::Void { open: context.open_epoch };
        }
        let running = self.runner();
        let runs = |token: FencingToken| running.as_ref().is_some_and(|(of, ..)| *of == token);
        let stale = KeyReply::StaleToken(self.state());
        match &command.kind {
            CommandKind::Reserve(_) => stale,
            CommandKind::Presume(_) => unreachable!("a random history has one region"),
            CommandKind::Correct(_) => unreachable!("corrections have a model of their own"),
            CommandKind::Keep(_) => unreachable!("a random history has no webhook"),
            CommandKind::Check(_) => unreachable!("the model has the random histories of checks"),
            CommandKind::Complete(complete) => self.complete(complete, context),
            CommandKind::Release { token } => {
                if runs(*token) || self.ran_out_last(*token) || self.is_released(*token) {
                    KeyReply::Released
                } else {
                    stale
                }
            }
            CommandKind::Extend { token, lease_ms, .. } => {
                if runs(*token) {
                    KeyReply::Extended { lease_ms: *lease_ms }
                } else {
                    stale
                }
            }
            CommandKind::Checkpoint { token, .. } => {
                if runs(*token) {
                    KeyReply::Checkpointed
                } else {
                    stale
                }
            }
            CommandKind::Void { token } => {
                let extended = running.as_ref().is_some_and(|(_, _, _, revision)| *revision > 0);
                if runs(*token) && !extended { KeyReply::Voided } else { KeyReply::Ignored }
            }
            CommandKind::Lapse { token, lease_revision } => {
                let same = running.as_ref().is_some_and(|(_, _, _, revision)| revision == lease_revision);
                if runs(*token) && same { KeyReply::Lapsed } else { KeyReply::Ignored }
            }
            CommandKind::Claim { scope, nonce, lease_ms, .. } => self.claim(*scope, nonce.as_ref(), *lease_ms, context),
            CommandKind::Resolve { token, verdict, .. } => {
                let unclear = matches!(self.state(), RecordState::OutcomeUnknown | RecordState::Lapsed);
                match (unclear && self.last_token() == Some(*token), verdict) {
                    (false, _) => stale,
                    (true, KeyVerdict::Executed(_)) => KeyReply::Resolved(RecordState::Completed),
                    (true, KeyVerdict::NotExecuted) => KeyReply::Resolved(RecordState::Released),
                }
            }
        }
    }

    /// Evaluates all possible replies in the documented order, and returns the first that applies.
    fn reserve(&self, reserve: &Reserve, open: bool, context: &KeyContext) -> KeyReply {
        let answer = self.answer(context.key.time_ms);
        let executed = answer.and_then(|answer| self.introduced(answer.token)).map(|(_, given)| &given.request);
        let differs = |of: &Fingerprint| differs(of, &reserve.fingerprint);
        let not_as_answer = answer.and_then(|_| executed.map_or(Some(KeyReply::Mismatch), differs));
        let superseded = context.open_epoch.filter(|epoch| context.key.mint_epoch > *epoch);
        let past = matches!((context.key.time_ms, context.horizon_ms), (Some(time), Some(most)) if time <= most);
        let runner = self.runner();
        let other_runs = runner.as_ref().and_then(|(_, given, ..)| differs(&given.request));
        let own_runs =
            reserve.nonce.is_some() && runner.as_ref().is_some_and(|(_, given, ..)| given.nonce == reserve.nonce);
        let doubtful = match reserve.doubt {
            Doubt::Settled => false,
            Doubt::Lost | Doubt::UnsettledFailOpen | Doubt::UnsettledFailClosed => true,
        };
        let before = self.may_have_run();
        let other_ran = before.iter().rev().find_map(|(_, given, _)| differs(&given.request));
        let part_ran = self.checkpoint().and_then(|(_, request)| differs(&request));
        let other_or_part_ran = other_ran.or(part_ran);
        let reply_or_raced = |reply: &Option<KeyReply>| reply.clone().unwrap_or(KeyReply::Raced);
        let unknown = self.state() == RecordState::OutcomeUnknown;
        let left = self.checkpoint().map(|(checkpoint, _)| checkpoint);
        let closed = reserve.doubt == Doubt::UnsettledFailClosed;
        let number = before.last().map_or(0, |(_, given, _)| given.number);

        let given = self.next(
            reserve.fingerprint.clone(),
            reserve.nonce.clone(),
            reserve.terms.lease_ms,
            doubtful || !before.is_empty(),
        );
        let fresh = || self.grant_reply(&given, context, reserve.endpoint.clone(), reserve.terms);
        let again = || runner.as_ref().and_then(|running| self.again(running, doubtful));
        let answers: [(bool, KeyReply); 13] = [
            (not_as_answer.is_some(), reply_or_raced(&not_as_answer)),
            (answer.is_some(), answer.map_or(KeyReply::Raced, KeyReply::Replay)),
            (!open, KeyReply::Void { open: context.open_epoch }),
            (superseded.is_some(), superseded.map_or(KeyReply::Raced, |epoch| KeyReply::Superseded { epoch })),
            (self.facts.is_empty() && past, KeyReply::Expired),
            (other_runs.is_some(), reply_or_raced(&other_runs)),
            (own_runs, again().map_or(KeyReply::Raced, |grant| KeyReply::Granted(Box::new(grant)))),
            (runner.is_some(), KeyReply::InProgress),
            (unknown, KeyReply::OutcomeUnknown { attempt: number, checkpoint: left }),
            (other_or_part_ran.is_some(), reply_or_raced(&other_or_part_ran)),
            (closed, KeyReply::InDoubt),
            (before.len() >= limits::MAX_ATTEMPTS, KeyReply::Limited(Limit::Attempts)),
            (self.last_token() != reserve.expected_token, KeyReply::Raced),
        ];
        let first = answers.into_iter().find(|(applies, _)| *applies).map(|(_, reply)| reply);
        first.unwrap_or_else(|| KeyReply::Granted(Box::new(fresh())))
    }

    fn claim(&self, scope: ClaimScope, nonce: Option<&Nonce>, lease_ms: Option<u32>, context: &KeyContext) -> KeyReply {
        if let Some(running) = self.runner()
            && nonce.is_some()
            && running.1.nonce.as_ref() == nonce
            && let Some(grant) = self.again(&running, true)
        {
            return KeyReply::Claimed(Box::new(grant));
        }
        let unknown = self.may_have_run();
        let ran = unknown.last().map(|(_, last, _)| last.request.clone());
        let request = match self.state() {
            RecordState::OutcomeUnknown => ran,
            RecordState::Lapsed if scope != ClaimScope::OutcomeUnknown => ran,
            RecordState::Released if scope == ClaimScope::Unfinished => self.checkpoint().map(|(_, request)| request),
            RecordState::Absent
            | RecordState::InProgress
            | RecordState::Lapsed
            | RecordState::Released
            | RecordState::Completed => None,
        };
        let (Some(request), Some(terms)) = (request, self.terms()) else {
            return KeyReply::NotClaimable(self.state());
        };
        if unknown.len() >= limits::MAX_ATTEMPTS {
            return KeyReply::Limited(Limit::Attempts);
        }
        let given = self.next(request, nonce.cloned(), lease_ms.unwrap_or(terms.lease_ms), true);
        let endpoint = self.endpoint().expect("a key that can be claimed was granted");
        KeyReply::Claimed(Box::new(self.grant_reply(&given, context, endpoint, terms)))
    }

    /// Whether the token is that of the last grant that may have executed, its lease has ended, and no outcome is
    /// known.
    fn ran_out_last(&self, token: FencingToken) -> bool {
        let last = self.may_have_run().pop();
        self.first_outcome().is_none() && last.is_some_and(|(of, _, fate)| of == token && fate == GrantEnd::Unknown)
    }

    /// Whether the token's grant is known to be released, and the key has no outcome.
    fn is_released(&self, token: FencingToken) -> bool {
        let back = self.grants().into_iter().any(|(of, _, fate)| of == token && fate == GrantEnd::Released);
        self.first_outcome().is_none() && back
    }

    fn reported_envelopes(&self, token: FencingToken) -> Vec<Digest> {
        let known = self.introduced(token);
        known.map(|(place, _)| self.reported(token, place, self.facts.len())).unwrap_or_default()
    }

    fn complete(&self, complete: &Complete, context: &KeyContext) -> KeyReply {
        let repeated = self.reported_envelopes(complete.token).contains(&complete.envelope);
        let terms = self.terms().unwrap_or(complete.terms);
        let now = later_of(context.now, context.key.time_ms);
        let others_run_ms = self.runs_on_ms(complete.token, self.facts.len());
        let fresh = now.plus_ms(complete.retention_ms.unwrap_or(0).max(terms.retention_ms).max(others_run_ms));
        let expires_at = self.answer(context.key.time_ms).map_or(fresh, |answer| answer.expires_at);
        let recorded = match (repeated, self.first_outcome().is_some()) {
            (true, _) => CompletionResult::Repeated,
            (false, true) => CompletionResult::Late,
            (false, false) => CompletionResult::Answer,
        };
        KeyReply::Completed { recorded, expires_at }
    }

    fn next(&self, request: Fingerprint, nonce: Option<Nonce>, lease_ms: u32, flagged: bool) -> GrantFacts {
        let made = self.facts.iter().filter(|fact| self.is_grant(fact)).count();
        let number = u32::try_from(made + 1).expect("a history is short");
        GrantFacts { number, request, nonce, flagged, lease_ms }
    }

    fn grant_reply(
        &self,
        given: &GrantFacts,
        context: &KeyContext,
        endpoint: EndpointName,
        terms: GrantTerms,
    ) -> Grant {
        Grant {
            token: token_of(context),
            lease_ms: given.lease_ms,
            lease_revision: 0,
            attempt: given.number,
            checkpoint: self.checkpoint().map(|(checkpoint, _)| checkpoint),
            possible_duplicate: given.flagged,
            repeated: false,
            fingerprint: given.request.clone(),
            endpoint,
            policy_revision: terms.policy_revision,
            holds: self.terms().into_iter().chain([terms]).any(|terms| terms.on_lapse == OnLapse::Hold),
        }
    }

    fn again(&self, running: &(FencingToken, GrantFacts, u32, u32), flagged: bool) -> Option<Grant> {
        let (token, given, lease_ms, lease_revision) = running;
        Some(Grant {
            token: *token,
            lease_ms: *lease_ms,
            lease_revision: *lease_revision,
            attempt: given.number,
            checkpoint: self.checkpoint().map(|(checkpoint, _)| checkpoint),
            possible_duplicate: given.flagged || flagged,
            holds: self.terms()?.on_lapse == OnLapse::Hold,
            repeated: true,
            fingerprint: given.request.clone(),
            endpoint: self.endpoint()?,
            policy_revision: self.terms()?.policy_revision,
        })
    }
}

/// The facts.
impl FactLog {
    /// Adds the facts that follow from a reply. Returns the envelope to store.
    pub(super) fn remember(&mut self, command: &KeyCommand, context: &KeyContext, reply: &KeyReply) -> Option<Digest> {
        let back = matches!(&command.kind, CommandKind::Release { token } if self.is_released(*token));
        let mut add = |token, what| self.facts.push(Fact { at: context.now, token, what });
        match (&command.kind, reply) {
            (CommandKind::Reserve(reserve), KeyReply::Granted(grant)) if !grant.repeated => {
                let what = FactKind::Granted(given(grant, &reserve.nonce), reserve.terms, reserve.endpoint.clone());
                add(grant.token, what);
            }
            (CommandKind::Claim { nonce, worker, .. }, KeyReply::Claimed(grant)) if !grant.repeated => {
                add(grant.token, FactKind::Claimed { given: given(grant, nonce), worker: worker.clone() });
            }
            (CommandKind::Release { token }, KeyReply::Released) if !back => add(*token, FactKind::Released),
            (CommandKind::Void { token }, KeyReply::Voided) => add(*token, FactKind::Voided),
            (CommandKind::Lapse { token, .. }, KeyReply::Lapsed) => add(*token, FactKind::Lapsed),
            (CommandKind::Extend { token, lease_ms, .. }, KeyReply::Extended { .. }) => {
                add(*token, FactKind::Extended(*lease_ms))
            }
            (CommandKind::Checkpoint { token, checkpoint }, KeyReply::Checkpointed) => {
                add(*token, FactKind::Checkpointed(checkpoint.clone()));
            }
            (CommandKind::Resolve { token, verdict, actor, reason }, KeyReply::Resolved(_)) => {
                add(*token, FactKind::Ruled { verdict: *verdict, why: format!("{actor}: {reason}") });
                return match verdict {
                    KeyVerdict::Executed(envelope) => Some(*envelope),
                    KeyVerdict::NotExecuted => None,
                };
            }
            (
                CommandKind::Complete(complete),
                KeyReply::Completed { recorded: CompletionResult::Answer | CompletionResult::Late, .. },
            ) => {
                return self.report(complete, context);
            }
            _ => {}
        }
        None
    }

    fn report(&mut self, complete: &Complete, context: &KeyContext) -> Option<Digest> {
        let Complete { token, envelope, retention_ms, .. } = complete;
        if self.reported_envelopes(*token).len() >= limits::MAX_ENVELOPES_PER_TOKEN {
            return None;
        }
        if self.introduced(*token).is_none() {
            let given = GrantFacts {
                number: 0,
                request: complete.fingerprint.clone(),
                nonce: complete.nonce.clone(),
                flagged: false,
                lease_ms: 0,
            };
            let what = FactKind::Adopted(given, complete.terms);
            self.facts.push(Fact { at: context.now, token: *token, what });
        }
        let what = FactKind::Reported { envelope: *envelope, retention_ms: *retention_ms };
        self.facts.push(Fact { at: context.now, token: *token, what });
        Some(*envelope)
    }
}

/// The reply to a request that is not the one that was granted; `None` if it is. Fingerprints of different methods
/// cannot be compared.
fn differs(granted: &Fingerprint, requested: &Fingerprint) -> Option<KeyReply> {
    if granted == requested {
        return None;
    }
    match granted.version == requested.version && granted.selection == requested.selection {
        true => Some(KeyReply::Mismatch),
        false => Some(KeyReply::OtherMethod(granted.method())),
    }
}

fn given(grant: &Grant, nonce: &Option<Nonce>) -> GrantFacts {
    GrantFacts {
        number: grant.attempt,
        request: grant.fingerprint.clone(),
        nonce: nonce.clone(),
        flagged: grant.possible_duplicate,
        lease_ms: grant.lease_ms,
    }
}

fn token_of(context: &KeyContext) -> FencingToken {
    let epoch = context.open_epoch.expect("a grant needs an open epoch");
    FencingToken { epoch, sequence: context.next_position }
}
