//! A reservation as it is stored.

pub use holdfast_client::http::OnLapse;

use crate::base::ids::{Digest, EndpointName, Epoch, FencingToken, Fingerprint, HomeId, Nonce};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::reservation::command::{ClaimScope, KeyContext};
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::delivery::KeptDelivery;
use crate::rules::reservation::saga_stage::SagaStage;
use crate::rules::reservation::story::{SILENCE, Story};

/// The terms that a key was granted under. Later changes of the policy do not affect them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantTerms {
    /// The revision of the policy. 0 is the built-in default.
    pub policy_revision: u32,
    /// The lease of a grant in milliseconds.
    pub lease_ms: u32,
    /// What happens when a lease expires.
    pub on_lapse: OnLapse,
    /// How long the completed record is kept, in milliseconds.
    pub retention_ms: u64,
}

impl GrantTerms {
    /// Combines these terms with the earlier ones of a key, so that earlier promises are kept.
    #[must_use]
    pub(crate) fn at_least(self, before: Self) -> Self {
        let on_lapse = match (self.on_lapse, before.on_lapse) {
            (OnLapse::Regrant, OnLapse::Regrant) => OnLapse::Regrant,
            (OnLapse::Hold, _) | (_, OnLapse::Hold) => OnLapse::Hold,
        };
        Self { on_lapse, retention_ms: self.retention_ms.max(before.retention_ms), ..self }
    }

    /// The terms that keep the promises of both, in either order.
    #[must_use]
    pub(crate) fn strongest(self, other: Self) -> Self {
        Self {
            policy_revision: self.policy_revision.max(other.policy_revision),
            lease_ms: self.lease_ms.max(other.lease_ms),
            ..self.at_least(other)
        }
    }
}

/// The phase of a grant. Merging keeps the later one in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// In progress: the grant may be executing.
    InProgress {
        /// The lease in milliseconds, counted by the leader of the region.
        lease_ms: u32,
        /// The number of the lease: 0 at first, increased by each Extend, so that the lapse of an older lease has no
        /// effect.
        lease_revision: u32,
    },
    /// The lease has expired. The grant may have executed.
    Lapsed,
    /// The grant was released: nothing was executed.
    Released,
    /// The grant executed. The envelopes are in the order in which they were reported.
    Completed {
        /// Digests of the envelopes, at least one.
        envelopes: Vec<Digest>,
        /// Whether another completion of the key was known before the first of these.
        late: bool,
    },
}

/// One grant of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The fencing token.
    pub token: FencingToken,
    /// The number of the attempt, from 1.
    pub number: u32,
    /// The fingerprint of the request that it was granted for.
    pub fingerprint: Fingerprint,
    /// The nonce, if the caller sent one.
    pub nonce: Option<Nonce>,
    /// Whether it was granted as a possible duplicate.
    pub flagged: bool,
    /// The phase.
    pub phase: Phase,
}

/// A named recovery point of a multi-step operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The name of the completed step.
    pub name: Box<str>,
    /// Data that the next attempt needs to continue.
    pub data: Box<[u8]>,
    /// Whether `data` is encrypted or erased. No decision uses it.
    pub is_protected: bool,
    /// Log time at its proposal, by which an erasure covers it. 0 if it is unknown. No decision uses it.
    pub stored_at: LogTime,
    /// The stage, if this is a saga's checkpoint from version 15 on. The leader reads it before `data` is encrypted.
    pub saga_stage: Option<Box<SagaStage>>,
}

impl Checkpoint {
    /// A checkpoint as callers see it.
    #[must_use]
    pub const fn new(name: Box<str>, data: Box<[u8]>) -> Self {
        Self { name, data, is_protected: false, stored_at: LogTime::from_unix_ms(0), saga_stage: None }
    }

    /// The same step with its data in the protected form.
    #[must_use]
    pub(crate) fn with_protected(&self, data: &[u8]) -> Self {
        let (name, saga_stage) = (self.name.clone(), self.saga_stage.clone());
        Self { name, data: data.into(), is_protected: true, stored_at: self.stored_at, saga_stage }
    }

    /// Whether a key with this checkpoint and without an answer never expires.
    pub(crate) fn is_kept(&self) -> bool {
        self.saga_stage.as_deref().is_some_and(|stage| stage.is_kept)
    }

    /// Whether one attempt of a saga has written this checkpoint before `other`.
    #[must_use]
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        let stages = self.saga_stage.as_deref().zip(other.saga_stage.as_deref());
        self.name == other.name && stages.is_some_and(|(own, other)| own.precedes(*other))
    }
}

/// The completion that every retry gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredAnswer {
    /// The token of the completed grant.
    pub token: FencingToken,
    /// The digest of the envelope.
    pub envelope: Digest,
    /// Log time of the completion.
    pub completed_at: LogTime,
    /// How far that was behind the real time, in milliseconds.
    pub lag_ms: u64,
    /// When the record may be removed.
    pub expires_at: LogTime,
}

impl StoredAnswer {
    /// The real times of the completion and of the earliest removal. Skipped time counts toward no retention.
    pub(crate) const fn dates(&self) -> (LogTime, LogTime) {
        (self.completed_at.plus_ms(self.lag_ms), self.expires_at.plus_ms(self.lag_ms))
    }
}

/// The kinds of events in a key's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A grant was made.
    Granted,
    /// The first completion, which is the answer.
    Completed,
    /// A completion after another one was known.
    Late,
    /// A grant was released.
    Released,
    /// A lease was extended.
    Extended,
    /// A checkpoint was stored.
    Checkpointed,
    /// A lease expired.
    Lapsed,
    /// The leader revoked a grant that was returned to no client.
    Voided,
    /// A worker claimed the key.
    Claimed,
    /// An operator resolved the key.
    Resolved,
    /// A completion had a valid token that was not in the record.
    Adopted,
    /// A region that cannot be reached may have made a grant.
    Presumed,
    /// The delivery of a webhook was stored.
    Kept,
    /// A check cannot tell whether the key was executed.
    Undecided,
}

/// An event in a key's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEvent {
    /// Log time.
    pub at: LogTime,
    /// The kind of event.
    pub kind: EventKind,
    /// The token of the grant.
    pub token: FencingToken,
    /// Actor and reason, the name of the checkpoint, or the first 8 bytes of a late envelope's digest in hexadecimal.
    /// Empty for most events.
    pub detail: Box<str>,
}

/// How a key has its home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Homing {
    /// The key, its tenant or its hash imply the home, and the record does not store it.
    #[default]
    Implied,
    /// Likewise, and the record stores it: apply knows neither tenants nor the list of homes.
    Fixed,
    /// A majority of the regions has bound the key to it (R18).
    Registered,
}

/// The home of an untagged key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredHome {
    /// Its name.
    pub name: HomeId,
    /// Whether the key is registered.
    pub is_registered: bool,
}

/// Everything that is stored of a key, except its envelopes, which are stored under their digests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The endpoint of the last grant.
    pub endpoint: EndpointName,
    /// The terms of the last grant.
    pub terms: GrantTerms,
    /// Every grant that may have executed, and those that were released since the last one was made, by ascending
    /// token. Never empty.
    pub attempts: Vec<Attempt>,
    /// The last checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// The answer, if the key is completed.
    pub answer: Option<StoredAnswer>,
    /// Whether another region has answered the key. The answer is then read from the merged record, and no grant or
    /// answer is made here.
    pub answered_elsewhere: bool,
    /// When a record without an answer of its own may be removed.
    pub idle_expires_at: Option<LogTime>,
    /// Events, oldest first, at most [`limits::MAX_HISTORY`].
    pub history: Vec<HistoryEvent>,
    /// The number of events that were dropped from the front of the history.
    pub history_dropped: u64,
    /// The stream position of the last change.
    pub position: u64,
    /// The epoch in which this region last stored or removed a checkpoint, or the first epoch. A checkpoint of the
    /// merged record from a later epoch is newer.
    pub checkpoint_epoch: Epoch,
    /// Bytes of all envelopes of the key. The store maintains it; no decision uses it.
    pub envelope_bytes: u64,
    /// The home of an untagged key in a multi-region cluster, from version 12 on.
    pub home: Option<StoredHome>,
    /// What a person needs to settle the key.
    pub story: Option<Box<Story>>,
    /// The completions that operators have retracted. Their envelopes stay until the record is removed.
    pub retracted: Vec<Retraction>,
    /// The delivery of a webhook whose event has not run yet.
    pub delivery: Option<Box<KeptDelivery>>,
}

/// The state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordState {
    /// No record.
    Absent,
    /// In progress: granted, and the lease is running.
    InProgress,
    /// The lease expired under `on_lapse = "regrant"`, or a check has ended the hold.
    Lapsed,
    /// The lease expired under `on_lapse = "hold"`.
    OutcomeUnknown,
    /// The grant was released.
    Released,
    /// The key has an answer.
    Completed,
}

impl RecordState {
    /// Whether this region knows of no grant that may have executed. Other regions may know of one.
    #[must_use]
    pub(crate) const fn is_free(self) -> bool {
        match self {
            Self::Absent | Self::Released => true,
            Self::InProgress | Self::Lapsed | Self::OutcomeUnknown | Self::Completed => false,
        }
    }
}

/// The grant whose lease is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveGrant {
    /// The fencing token.
    pub token: FencingToken,
    /// The lease in milliseconds.
    pub lease_ms: u32,
    /// The number of the lease.
    pub lease_revision: u32,
}

impl Record {
    /// Creates a record with these attempts and no other data.
    #[must_use]
    pub fn with_attempts(endpoint: EndpointName, terms: GrantTerms, attempts: Vec<Attempt>) -> Self {
        Self {
            endpoint,
            terms,
            attempts,
            checkpoint: None,
            answer: None,
            answered_elsewhere: false,
            idle_expires_at: None,
            history: Vec::new(),
            history_dropped: 0,
            position: 0,
            checkpoint_epoch: Epoch::FIRST,
            envelope_bytes: 0,
            home: None,
            story: None,
            retracted: Vec::new(),
            delivery: None,
        }
    }

    /// Sets the position of the record to that of the current decision.
    pub(super) fn set_position(&mut self, context: &KeyContext) {
        self.position = context.next_position;
    }

    /// Stores or removes the checkpoint.
    pub(super) fn set_checkpoint(&mut self, checkpoint: Option<Checkpoint>, context: &KeyContext) {
        self.checkpoint = checkpoint;
        self.checkpoint_epoch =
            context.open_epoch.filter(|open| *open >= Epoch::FIRST).unwrap_or(self.checkpoint_epoch);
    }

    /// The last grant.
    #[must_use]
    pub fn last(&self) -> Option<&Attempt> {
        self.attempts.last()
    }

    /// The last grant's token.
    #[must_use]
    pub fn last_token(&self) -> Option<FencingToken> {
        self.last().map(|attempt| attempt.token)
    }

    /// The epoch of the first grant that is not `local`.
    #[must_use]
    pub(crate) fn first_epoch(&self) -> Option<Epoch> {
        self.attempts.iter().map(|attempt| attempt.token.epoch).find(|epoch| *epoch >= Epoch::FIRST)
    }

    /// Whether the key is registered.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        self.home.as_ref().is_some_and(|home| home.is_registered)
    }

    /// Whether the record has grants in epochs of another home than this one (R21).
    #[must_use]
    pub(crate) fn is_of_other_home(&self, home: &HomeId) -> bool {
        self.home.as_ref().is_some_and(|own| own.name != *home) && self.first_epoch().is_some()
    }

    /// Stores the home that a command of `epoch` names. A `local` command does not replace another.
    pub(crate) fn set_home(&mut self, home: &HomeId, homing: Homing, epoch: Epoch) {
        if homing != Homing::Implied && (self.home.is_none() || epoch >= Epoch::FIRST) {
            let is_registered = homing == Homing::Registered || self.is_registered();
            self.home = Some(StoredHome { name: home.clone(), is_registered });
        }
    }

    /// Whether the key has an answer, of this region or another.
    #[must_use]
    pub(crate) const fn is_answered(&self) -> bool {
        self.answer.is_some() || self.answered_elsewhere
    }

    /// The grant that determines the state of the key: the last one in progress, else the last one that was not
    /// released, else the last one. Releasing a grant restores the state before it, so an unknown outcome stays unknown
    /// when a claim of the key is released or voided.
    ///
    /// A region makes no grant beside a running one, but may import one that another region made. Their leases then
    /// expire one after the other, each counted from when its grant becomes the current one.
    #[must_use]
    pub(crate) fn current_attempt(&self) -> Option<&Attempt> {
        let last = |is: fn(&Phase) -> bool| self.attempts.iter().rev().find(|attempt| is(&attempt.phase));
        last(|phase| matches!(phase, Phase::InProgress { .. }))
            .or_else(|| last(|phase| !matches!(phase, Phase::Released)))
            .or(self.last())
    }

    /// Whether only the request of an earlier grant may get the next one: it may have been executed, even in part.
    #[must_use]
    pub(crate) fn is_bound(&self) -> bool {
        self.checkpoint.is_some() || self.current_attempt().is_some_and(|attempt| attempt.phase != Phase::Released)
    }

    /// The state of the key.
    #[must_use]
    pub fn state(&self) -> RecordState {
        if self.is_answered() {
            return RecordState::Completed;
        }
        match self.current_attempt().map(|attempt| &attempt.phase) {
            None => RecordState::Absent,
            Some(Phase::InProgress { .. }) => RecordState::InProgress,
            Some(Phase::Released) => RecordState::Released,
            Some(Phase::Lapsed | Phase::Completed { .. }) => match self.on_lapse() {
                OnLapse::Regrant => RecordState::Lapsed,
                OnLapse::Hold => RecordState::OutcomeUnknown,
            },
        }
    }

    /// What follows from the attempts that have lapsed so far.
    pub(super) fn on_lapse(&self) -> OnLapse {
        if self.is_cleared() { OnLapse::Regrant } else { self.terms.on_lapse }
    }

    /// The narrowest scope of a Claim that takes the key. `None` if none does.
    #[must_use]
    pub(crate) fn claim_scope(&self) -> Option<ClaimScope> {
        match self.state() {
            RecordState::OutcomeUnknown => Some(ClaimScope::OutcomeUnknown),
            RecordState::Lapsed => Some(ClaimScope::Lapsed),
            RecordState::Released if self.checkpoint.is_some() => Some(ClaimScope::Unfinished),
            RecordState::Absent | RecordState::InProgress | RecordState::Released | RecordState::Completed => None,
        }
    }

    /// The record as it would be under `regrant`, if it is held in the middle of a saga. Its steps have keys of their
    /// own, so they are safe to repeat.
    pub(crate) fn as_resumable_saga(&self) -> Option<Self> {
        let is_saga = self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.saga_stage.is_some());
        let terms = GrantTerms { on_lapse: OnLapse::Regrant, ..self.terms };
        (is_saga && self.state() == RecordState::OutcomeUnknown).then(|| Self { terms, ..self.clone() })
    }

    /// Whether an attempt ended without an outcome and no other runs, so that a worker may claim the key.
    #[must_use]
    pub(crate) fn is_unfinished(&self) -> bool {
        self.claim_scope().is_some()
    }

    /// The grant of the answer, else the current one.
    #[must_use]
    pub(crate) fn deciding_attempt(&self) -> Option<&Attempt> {
        let answered = self.answer.and_then(|answer| self.attempts.iter().find(|one| one.token == answer.token));
        answered.or_else(|| self.current_attempt())
    }

    /// The grant whose lease the region has to count, if there is one.
    #[must_use]
    pub fn active_grant(&self) -> Option<ActiveGrant> {
        if self.is_answered() {
            return None;
        }
        match self.current_attempt()? {
            Attempt { token, phase: Phase::InProgress { lease_ms, lease_revision }, .. } => {
                Some(ActiveGrant { token: *token, lease_ms: *lease_ms, lease_revision: *lease_revision })
            }
            Attempt { phase: Phase::Lapsed | Phase::Released | Phase::Completed { .. }, .. } => None,
        }
    }

    /// When the record may be removed. `None` while it is in progress, its outcome is unknown, or it has kept work.
    #[must_use]
    pub fn expires_at(&self) -> Option<LogTime> {
        self.answer.map(|answer| answer.expires_at).or(self.idle_expires_at)
    }

    /// The earliest real time at which that may be.
    pub(crate) fn expiry_date(&self) -> Option<LogTime> {
        self.answer.map(|answer| answer.dates().1).or(self.idle_expires_at)
    }

    /// The digests of all stored envelopes of the key.
    pub fn envelopes(&self) -> impl Iterator<Item = Digest> {
        self.attempts
            .iter()
            .flat_map(|attempt| match &attempt.phase {
                Phase::Completed { envelopes, .. } => envelopes.as_slice(),
                Phase::InProgress { .. } | Phase::Lapsed | Phase::Released => &[],
            })
            .copied()
            .chain(self.retracted.iter().map(|retraction| retraction.envelope))
    }

    /// When the last request began. `None` if only another region knows that.
    #[must_use]
    pub(crate) fn began_at(&self) -> Option<LogTime> {
        let is_start = |event: &&HistoryEvent| event.kind == EventKind::Granted;
        let by_history = || self.history.iter().rfind(is_start).or(self.history.first()).map(|event| event.at);
        self.story.as_ref().map(|story| story.date()).or_else(by_history)
    }

    /// The same, if it is known to be the real time. Only then may it decide whether the key is released.
    pub(crate) fn dated_at(&self) -> Option<LogTime> {
        self.story.as_ref()?.dated_at
    }

    /// Why the last attempt has no outcome, or has failed. `None` if it has neither lapsed nor reported a cause.
    #[must_use]
    pub fn cause(&self) -> Option<&str> {
        let reported = self.story.as_deref().map(|story| &*story.cause).filter(|cause| !cause.is_empty());
        reported.or(matches!(self.state(), RecordState::Lapsed | RecordState::OutcomeUnknown).then_some(SILENCE))
    }

    /// Whether the key is held only because its caller has broken off an upload. Any caller can make such keys, so they page
    /// nobody, and expire like a stored failure. One that a check has found to be done in part waits for a person.
    pub(crate) fn is_broken_upload(&self) -> bool {
        self.story.as_deref().is_some_and(Story::is_broken_upload)
            && self.awaits_check()
            && self.attempts.iter().filter(|attempt| attempt.phase != Phase::Released).count() == 1
    }

    /// Whether the answer is a failure that the service has stored.
    #[must_use]
    pub(crate) fn has_failed(&self) -> bool {
        self.story.as_deref().is_some_and(Story::is_failure)
    }

    /// Whether the last event that has given the key an outcome or a grant is an operator's verdict.
    pub(crate) fn is_decided_by_verdict(&self) -> bool {
        let decides = |kind: &EventKind| [EventKind::Granted, EventKind::Completed, EventKind::Resolved].contains(kind);
        self.history.iter().map(|event| event.kind).rfind(decides) == Some(EventKind::Resolved)
    }

    /// Whether the key has work that only the store may still know of: an unfinished saga, or a webhook's event. Without
    /// an answer such a key never expires.
    pub(super) fn has_kept_work(&self) -> bool {
        self.delivery.is_some() || self.checkpoint.as_ref().is_some_and(Checkpoint::is_kept)
    }

    /// Removes a story that no longer describes the key, and with it the path of its request. Removes the delivery of an
    /// event that has run.
    pub(super) fn drop_request_data(&mut self) {
        if self.is_answered() {
            self.delivery = None;
        }
        let (answer, is_open) = (self.answer.map(|answer| answer.envelope), !self.is_answered() && self.is_bound());
        self.story.take_if(|story| !story.fits(answer, is_open));
    }

    /// Adds an event to the history, and drops the oldest one beyond the limit.
    pub fn add_event(&mut self, at: LogTime, kind: EventKind, token: FencingToken, detail: &str) {
        self.history.push(HistoryEvent { at, kind, token, detail: detail.into() });
        if self.history.len() > limits::MAX_HISTORY {
            self.history.remove(0);
            self.history_dropped = self.history_dropped.saturating_add(1);
        }
    }
}
