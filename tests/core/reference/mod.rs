//! A second implementation, written from the docs. It stores a key as the list of facts about it, and derives
//! everything else from that list. It has no phases and changes nothing in place, so it is unlikely to share a bug with
//! the code that it checks. [`answers`] has the replies.

mod answers;

use std::collections::BTreeMap;

use holdfast::base::ids::{Digest, EndpointName, FencingToken, Fingerprint, Nonce};
use holdfast::base::limits;
use holdfast::base::time::LogTime;
use holdfast::rules::reservation::command::{KeyCommand, KeyContext, KeyVerdict};
use holdfast::rules::reservation::record::{Checkpoint, EventKind, GrantTerms, OnLapse, RecordState, StoredAnswer};
use holdfast::rules::reservation::reply::KeyReply;

/// A grant, however it was made.
#[derive(Clone)]
struct GrantFacts {
    number: u32,
    request: Fingerprint,
    nonce: Option<Nonce>,
    flagged: bool,
    lease_ms: u32,
}

#[derive(Clone)]
enum FactKind {
    Granted(GrantFacts, GrantTerms, EndpointName),
    Claimed { given: GrantFacts, worker: Box<str> },
    Adopted(GrantFacts, GrantTerms),
    Extended(u32),
    Checkpointed(Checkpoint),
    Lapsed,
    Released,
    Voided,
    Reported { envelope: Digest, retention_ms: Option<u64> },
    Ruled { verdict: KeyVerdict, why: String },
}

#[derive(Clone)]
struct Fact {
    at: LogTime,
    token: FencingToken,
    what: FactKind,
}

impl FactKind {
    /// The grant that a fact introduces.
    fn introduces(&self) -> Option<&GrantFacts> {
        if let Self::Granted(given, ..) | Self::Claimed { given, .. } | Self::Adopted(given, _) = self {
            return Some(given);
        }
        None
    }

    /// The terms and the endpoint of a granted `Reserve`.
    fn granted_under(&self) -> Option<(GrantTerms, &EndpointName)> {
        if let Self::Granted(_, terms, endpoint) = self {
            return Some((*terms, endpoint));
        }
        None
    }

    /// The terms of an adopted token.
    fn adopted_under(&self) -> Option<GrantTerms> {
        if let Self::Adopted(_, terms) = self {
            return Some(*terms);
        }
        None
    }

    fn is_not_executed_verdict(&self) -> bool {
        matches!(self, Self::Ruled { verdict: KeyVerdict::NotExecuted, .. })
    }

    fn checkpoint(&self) -> Option<&Checkpoint> {
        if let Self::Checkpointed(checkpoint) = self {
            return Some(checkpoint);
        }
        None
    }

    /// The length of the lease that begins with this fact.
    fn lease_ms(&self) -> Option<u32> {
        if let Self::Granted(given, ..) | Self::Claimed { given, .. } = self {
            return Some(given.lease_ms);
        }
        if let Self::Extended(lease_ms) = self {
            return Some(*lease_ms);
        }
        None
    }
}

/// How a grant ended, if it has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GrantEnd {
    Running { lease_ms: u32, revision: u32 },
    Unknown,
    Released,
    Completed { envelopes: Vec<Digest> },
}

/// The expected content of a key's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExpectedRecord {
    pub(crate) state: RecordState,
    pub(crate) answer: Option<StoredAnswer>,
    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) expires_at: Option<LogTime>,
    /// The grants that may have executed, in ascending order of tokens.
    pub(crate) grants: Vec<(FencingToken, Fingerprint, bool, GrantEnd)>,
    /// The newest events, oldest first, each with its detail; then the number of all events.
    pub(crate) history: Vec<(LogTime, EventKind, FencingToken, String)>,
    pub(crate) events: usize,
}

/// The facts about every key since it was last absent.
#[derive(Default)]
pub(crate) struct Reference {
    lives: BTreeMap<String, FactLog>,
}

impl Reference {
    /// The reply, and the envelope to store.
    pub(crate) fn apply(
        &mut self,
        key: &str,
        command: &KeyCommand,
        context: &KeyContext,
    ) -> (KeyReply, Option<Digest>) {
        let life = self.lives.entry(key.to_owned()).or_default();
        let reply = life.reply_to(command, context);
        let stores = life.remember(command, context, &reply);
        (reply, stores)
    }

    pub(crate) fn expected(&self, key: &str, key_time_ms: Option<u64>) -> Option<ExpectedRecord> {
        let life = self.lives.get(key)?;
        (!life.facts.is_empty()).then(|| life.opinion(key_time_ms))
    }

    /// Whether a sweep removes the key. If so, its facts are removed.
    pub(crate) fn sweep(&mut self, key: &str, key_time_ms: Option<u64>, now: LogTime) -> bool {
        let Some(life) = self.lives.get(key) else { return false };
        let over = life.expires_at(key_time_ms).is_some_and(|at| at < now);
        if over {
            self.lives.remove(key);
        }
        over
    }
}

#[derive(Default)]
struct FactLog {
    facts: Vec<Fact>,
}

impl FactLog {
    /// The index of the fact that introduced the token, if that is still known: a released grant is forgotten when the
    /// next one is made.
    fn introduced(&self, token: FencingToken) -> Option<(usize, &GrantFacts)> {
        let mine = self.facts.iter().enumerate().rev().filter(|(_, fact)| fact.token == token);
        let (place, given) = mine.filter_map(|(place, fact)| Some((place, fact.what.introduces()?))).next()?;
        let back = self.facts.iter().enumerate().skip(place).position(|(place, _)| self.is_released_at(token, place));
        let forgotten = back.is_some_and(|back| {
            self.fate_at(token, place, self.facts.len()) == GrantEnd::Released
                && self.facts.iter().skip(place + back).any(|fact| self.is_grant(fact))
        });
        (!forgotten).then_some((place, given))
    }

    fn is_grant(&self, fact: &Fact) -> bool {
        matches!(fact.what, FactKind::Granted(..) | FactKind::Claimed { .. })
    }

    /// Whether the fact at this index releases the token's grant.
    fn is_released_at(&self, token: FencingToken, place: usize) -> bool {
        self.facts.get(place).is_some_and(|fact| {
            let own = fact.token == token && matches!(fact.what, FactKind::Released | FactKind::Voided);
            own || fact.what.is_not_executed_verdict()
        })
    }

    fn fate_at(&self, token: FencingToken, from: usize, until: usize) -> GrantEnd {
        let span = || self.facts.iter().enumerate().take(until).skip(from);
        let envelopes = self.reported(token, from, until);
        if !envelopes.is_empty() {
            return GrantEnd::Completed { envelopes };
        }
        if span().any(|(place, _)| self.is_released_at(token, place)) {
            return GrantEnd::Released;
        }
        let mine = || span().filter(|(_, fact)| fact.token == token);
        if mine().any(|(_, fact)| matches!(fact.what, FactKind::Lapsed | FactKind::Adopted(..))) {
            return GrantEnd::Unknown;
        }
        let leases: Vec<u32> = mine().filter_map(|(_, fact)| fact.what.lease_ms()).collect();
        GrantEnd::Running {
            lease_ms: leases.last().copied().unwrap_or_default(),
            revision: u32::try_from(leases.len().saturating_sub(1)).unwrap_or(u32::MAX),
        }
    }

    /// The different envelopes that were reported for the token, up to the limit of a record.
    fn reported(&self, token: FencingToken, from: usize, until: usize) -> Vec<Digest> {
        let mut envelopes = Vec::new();
        for fact in self.facts.iter().take(until).skip(from) {
            let Some((of, envelope, _)) = self.outcome(fact) else { continue };
            if of == token && !envelopes.contains(&envelope) && envelopes.len() < limits::MAX_ENVELOPES_PER_TOKEN {
                envelopes.push(envelope);
            }
        }
        envelopes
    }

    /// The grant that an operator's verdict "executed" is about: the last one that was not released before the verdict.
    fn ruled_on(&self, verdict: &Fact) -> Option<FencingToken> {
        let place = self.facts.iter().position(|fact| std::ptr::eq(fact, verdict))?;
        let before = self.facts.get(..place)?;
        let given_back = |token: FencingToken, from: usize| (from..place).any(|at| self.is_released_at(token, at));
        before
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, fact)| self.is_grant(fact))
            .map(|(at, fact)| (at, fact.token))
            .find(|(at, token)| !given_back(*token, *at))
            .map(|(_, token)| token)
    }

    /// Every known grant, with how it ended, in ascending order of tokens.
    fn grants(&self) -> Vec<(FencingToken, &GrantFacts, GrantEnd)> {
        let mut tokens: Vec<FencingToken> = self.facts.iter().map(|fact| fact.token).collect();
        tokens.sort_unstable();
        tokens.dedup();
        tokens
            .into_iter()
            .filter_map(|token| {
                let (place, given) = self.introduced(token)?;
                Some((token, given, self.fate_at(token, place, self.facts.len())))
            })
            .collect()
    }

    fn may_have_run(&self) -> Vec<(FencingToken, &GrantFacts, GrantEnd)> {
        self.grants().into_iter().filter(|(_, _, fate)| *fate != GrantEnd::Released).collect()
    }

    /// The outcome that a fact reports, if there is one: the grant, the envelope, and the requested retention.
    fn outcome(&self, fact: &Fact) -> Option<(FencingToken, Digest, Option<u64>)> {
        if let FactKind::Reported { envelope, retention_ms } = &fact.what {
            return Some((fact.token, *envelope, *retention_ms));
        }
        if let FactKind::Ruled { verdict: KeyVerdict::Executed(envelope), .. } = &fact.what {
            return Some((self.ruled_on(fact)?, *envelope, None));
        }
        None
    }

    /// The first outcome that was reported, which is the answer.
    fn first_outcome(&self) -> Option<(&Fact, FencingToken, Digest, Option<u64>)> {
        let outcomes = self.facts.iter().filter_map(|fact| Some((fact, self.outcome(fact)?)));
        outcomes.map(|(fact, (token, envelope, retention_ms))| (fact, token, envelope, retention_ms)).next()
    }

    fn answer(&self, key_time_ms: Option<u64>) -> Option<StoredAnswer> {
        let (fact, token, envelope, retention_ms) = self.first_outcome()?;
        let retention_ms = retention_ms.unwrap_or(0).max(self.terms()?.retention_ms);
        let place = self.facts.iter().position(|other| std::ptr::eq(fact, other))?;
        let longest_ms = retention_ms.max(self.runs_on_ms(token, place));
        let expires_at = later_of(fact.at, key_time_ms).plus_ms(longest_ms);
        Some(StoredAnswer { token, envelope, completed_at: fact.at, expires_at, lag_ms: 0 })
    }

    /// The longest lease of the grants that were running before the fact at this index, without the token's own.
    fn runs_on_ms(&self, but: FencingToken, place: usize) -> u64 {
        let before = self.facts.iter().enumerate().take(place).filter(|(_, fact)| fact.token != but);
        let made = before.filter(|(_, fact)| self.is_grant(fact));
        let leases = made.map(|(from, fact)| match self.fate_at(fact.token, from, place) {
            GrantEnd::Running { lease_ms, .. } => u64::from(lease_ms),
            GrantEnd::Unknown | GrantEnd::Released | GrantEnd::Completed { .. } => 0,
        });
        leases.max().unwrap_or(0)
    }

    /// The running grant; `None` once the key has an answer.
    fn runner(&self) -> Option<(FencingToken, GrantFacts, u32, u32)> {
        if self.first_outcome().is_some() {
            return None;
        }
        self.grants().into_iter().find_map(|(token, given, fate)| match fate {
            GrantEnd::Running { lease_ms, revision } => Some((token, given.clone(), lease_ms, revision)),
            GrantEnd::Unknown | GrantEnd::Released | GrantEnd::Completed { .. } => None,
        })
    }

    /// The terms of the last grant, or of the adopted token that came first. A longer retention and `hold` are never
    /// taken back.
    fn terms(&self) -> Option<GrantTerms> {
        let first = self.facts.first().and_then(|fact| fact.what.adopted_under());
        let granted = self.facts.iter().filter_map(|fact| fact.what.granted_under()).map(|(terms, _)| terms);
        first.into_iter().chain(granted).reduce(|before, now| GrantTerms {
            retention_ms: before.retention_ms.max(now.retention_ms),
            on_lapse: if before.on_lapse == OnLapse::Hold { OnLapse::Hold } else { now.on_lapse },
            ..now
        })
    }

    fn endpoint(&self) -> Option<EndpointName> {
        self.facts.iter().rev().find_map(|fact| fact.what.granted_under()).map(|(_, endpoint)| endpoint.clone())
    }

    fn last_token(&self) -> Option<FencingToken> {
        self.grants().last().map(|(token, ..)| *token)
    }

    /// The last checkpoint, and the request that it belongs to. The verdict "not executed" removes it.
    fn checkpoint(&self) -> Option<(Checkpoint, Fingerprint)> {
        let points = self.facts.iter().enumerate().rev();
        let (place, fact, checkpoint) =
            points.filter_map(|(place, fact)| Some((place, fact, fact.what.checkpoint()?.clone()))).next()?;
        let void = self.facts.iter().skip(place).any(|fact| fact.what.is_not_executed_verdict());
        let mut grants = self.facts.iter().filter(|other| other.token == fact.token);
        let request = grants.find_map(|grant| grant.what.introduces()).map(|given| given.request.clone())?;
        (!void).then_some((checkpoint, request))
    }

    fn state(&self) -> RecordState {
        let unknown = self.grants().iter().any(|(_, _, fate)| *fate == GrantEnd::Unknown);
        match (self.facts.is_empty(), self.first_outcome().is_some(), self.runner().is_some(), unknown) {
            (true, _, _, _) => RecordState::Absent,
            (_, true, _, _) => RecordState::Completed,
            (_, _, true, _) => RecordState::InProgress,
            (_, _, _, true) if self.holds() => RecordState::OutcomeUnknown,
            (_, _, _, true) => RecordState::Lapsed,
            (_, _, _, false) => RecordState::Released,
        }
    }

    fn holds(&self) -> bool {
        self.terms().is_some_and(|terms| terms.on_lapse == OnLapse::Hold)
    }

    fn expires_at(&self, key_time_ms: Option<u64>) -> Option<LogTime> {
        match self.state() {
            RecordState::Absent | RecordState::InProgress | RecordState::OutcomeUnknown => None,
            RecordState::Completed => self.answer(key_time_ms).map(|answer| answer.expires_at),
            RecordState::Lapsed | RecordState::Released => {
                let end = self.facts.iter().rev().find(|fact| {
                    matches!(
                        fact.what,
                        FactKind::Lapsed | FactKind::Released | FactKind::Voided | FactKind::Ruled { .. }
                    )
                })?;
                Some(later_of(end.at, key_time_ms).plus_ms(self.terms()?.retention_ms))
            }
        }
    }

    fn opinion(&self, key_time_ms: Option<u64>) -> ExpectedRecord {
        let event = |(place, fact): (usize, &Fact)| {
            let (kind, detail) = self.event(place, fact);
            (fact.at, kind, fact.token, detail)
        };
        let events: Vec<_> = self.facts.iter().enumerate().map(event).collect();
        let dropped = events.len().saturating_sub(limits::MAX_HISTORY);
        ExpectedRecord {
            state: self.state(),
            answer: self.answer(key_time_ms),
            checkpoint: self.checkpoint().map(|(checkpoint, _)| checkpoint),
            expires_at: self.expires_at(key_time_ms),
            grants: self
                .may_have_run()
                .into_iter()
                .map(|(token, given, fate)| (token, given.request.clone(), given.flagged, fate))
                .collect(),
            events: events.len(),
            history: events.into_iter().skip(dropped).collect(),
        }
    }

    /// The event of a fact, with its detail.
    fn event(&self, place: usize, fact: &Fact) -> (EventKind, String) {
        let bare = |kind| (kind, String::new());
        match &fact.what {
            FactKind::Granted(..) => bare(EventKind::Granted),
            FactKind::Claimed { worker, .. } => (EventKind::Claimed, worker.to_string()),
            FactKind::Adopted(..) => bare(EventKind::Adopted),
            FactKind::Extended(_) => bare(EventKind::Extended),
            FactKind::Checkpointed(checkpoint) => (EventKind::Checkpointed, checkpoint.name.to_string()),
            FactKind::Lapsed => bare(EventKind::Lapsed),
            FactKind::Released => bare(EventKind::Released),
            FactKind::Voided => bare(EventKind::Voided),
            FactKind::Ruled { why, .. } => (EventKind::Resolved, why.clone()),
            FactKind::Reported { envelope, .. } => {
                let first = self.facts.iter().position(|fact| self.outcome(fact).is_some());
                let [a, b, c, d, e, f, g, h, ..] = envelope.0;
                let which = format!("{:016x}", u64::from_be_bytes([a, b, c, d, e, f, g, h]));
                if first == Some(place) { bare(EventKind::Completed) } else { (EventKind::Late, which) }
            }
        }
    }
}

fn later_of(at: LogTime, key_time_ms: Option<u64>) -> LogTime {
    key_time_ms.map_or(at, |time| at.max(LogTime::from_unix_ms(time)))
}
