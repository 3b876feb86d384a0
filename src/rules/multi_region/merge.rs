//! Merges what the streams say about a key into one record (R11). Pure functions; regions apply them to their replica
//! too.
//!
//! **Independent of the order** in which mutations arrive: two states of one grant join to the later phase, envelopes
//! are a set, a grant counts as flagged only if every source that knows says so, and the strongest terms win. Records
//! join grant by grant. This is commutative, associative and idempotent, so the attempts, the
//! [winner](MergedRecord::winner) and the [losers](MergedRecord::losers) are the same in every region. Whether a
//! completion is late is part of its data: the region that recorded it decides that. A retracted completion counts as a
//! release of its grant, whether it arrives before its retraction or after it (R23).
//!
//! **Dependent on the order of the global log:** when a loser was found, its place in the ledger and the state of its
//! task ([`conflicts`](super::conflicts)); that a grant in progress in the unreplicated tail of a `global` epoch is
//! void (`stream_merge`); which grants a full record keeps ([`MergedRecord::merge_attempt`]); when the record last
//! changed, and so when it expires; its story; whether a delivery outlasts a completion that is retracted later.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{Digest, EndpointName, Epoch, HomeId};
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::{
    CheckpointUpdate, Completion, GrantName, ReplicatedAttempt, ReplicatedPhase,
};
use crate::rules::multi_region::conflicts::Conflict;
use crate::rules::multi_region::registration::Origin;
use crate::rules::multi_region::state::DecisionLimits;
use crate::rules::reservation::check::{Note, NoteKind};
use crate::rules::reservation::delivery::KeptDelivery;
use crate::rules::reservation::record::{Checkpoint, GrantTerms, OnLapse, Record};
use crate::rules::reservation::story::Story;

/// The merged record of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergedRecord {
    /// The key's home.
    pub home: HomeId,
    /// All known grants, ordered by token.
    pub attempts: Vec<ReplicatedAttempt>,
    /// The last change of the recovery point.
    pub checkpoint_update: Option<CheckpointUpdate>,
    /// The conflicts, in the order in which they were found.
    pub conflicts: Vec<Conflict>,
    /// Grants that may have been executed and had no room, each with its reported envelope. Only the first ones are
    /// listed, up to a limit; the ledger has their details. Such a key is never granted unflagged.
    pub not_kept: BTreeSet<(GrantName, Option<Digest>)>,
    /// The global log time of the last change.
    pub changed_at: LogTime,
    /// Whether the key got its home by registration.
    pub is_registered: bool,
    /// What a person needs to settle the key.
    pub story: Option<Box<Story>>,
    /// The completions that operators have retracted. Their envelopes stay until the record is removed.
    pub retracted: BTreeSet<(GrantName, Digest)>,
    /// The delivery of a webhook whose event has not run yet.
    pub delivery: Option<Box<KeptDelivery>>,
}

/// The winning grant, and the response that retries get if it completed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Winner {
    /// The grant.
    pub token: GrantName,
    /// The digest of its response envelope, if it completed.
    pub envelope: Option<Digest>,
}

/// The losing grants, each with the reported envelopes that are not the answer. An empty set: it is unknown whether the
/// request was executed.
pub type Losers = BTreeMap<GrantName, BTreeSet<Digest>>;

impl MergedRecord {
    /// A record without grants.
    #[must_use]
    pub const fn new(home: HomeId) -> Self {
        let changed_at = LogTime::from_unix_ms(0);
        Self {
            home,
            attempts: Vec::new(),
            checkpoint_update: None,
            conflicts: Vec::new(),
            not_kept: BTreeSet::new(),
            changed_at,
            is_registered: false,
            story: None,
            retracted: BTreeSet::new(),
            delivery: None,
        }
    }

    /// The home of the key, and the epoch of its first grant there. `None` if it has `local` grants only, which bind
    /// it to no home.
    #[must_use]
    pub(crate) fn origin(&self) -> Option<Origin> {
        let first = self.attempts.iter().find(|attempt| attempt.token.region.is_none())?;
        Some(Origin { home: self.home.clone(), key_epoch: first.token.fencing.epoch })
    }

    /// Whether the record has grants in epochs of another home than this one (R21).
    #[must_use]
    pub(crate) fn is_of_other_home(&self, home: &HomeId) -> bool {
        self.home != *home && self.origin().is_some()
    }

    /// Whether a grant of another home than the record's may have been executed (R21).
    #[must_use]
    pub(crate) fn may_have_run_in_other_home(&self) -> bool {
        let is_foreign = |name: &GrantName| name.region.is_some() && name.fencing.epoch >= Epoch::FIRST;
        self.attempts.iter().any(|attempt| is_foreign(&attempt.token) && attempt.may_have_run())
    }

    /// The first epoch whose unreplicated tail may concern the record (R15). `mint` is what the key itself says.
    #[must_use]
    pub fn key_epoch(&self, mint: Epoch) -> Epoch {
        if self.is_registered { self.origin().map_or(Epoch(u64::MAX), |origin| origin.key_epoch) } else { mint }
    }

    /// The state of one grant.
    #[must_use]
    pub fn get(&self, token: &GrantName) -> Option<&ReplicatedAttempt> {
        self.attempts.iter().find(|attempt| attempt.token == *token)
    }

    /// Joins the state of a grant into the record. If there are then more grants than allowed, one is removed: a
    /// released one first, a completion last, and never the answer. Returns what was removed and may have been
    /// executed, each only once.
    #[must_use]
    pub fn merge_attempt(&mut self, attempt: ReplicatedAttempt, limits: &DecisionLimits) -> Vec<ReplicatedAttempt> {
        let token = attempt.token.clone();
        let place = self.attempts.partition_point(|known| known.token < token);
        // Joining an attempt with itself brings it into its canonical form.
        let known = self.attempts.get(place).filter(|known| known.token == token).cloned();
        let is_new = known.is_none();
        let mut joined = join_attempts(known.unwrap_or_else(|| attempt.clone()), attempt);
        drop_retracted(&mut joined, &self.retracted);
        let over = match &mut joined.phase {
            ReplicatedPhase::Completed(completions) => completions.split_off(completions.len().min(limits.envelopes)),
            ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed | ReplicatedPhase::Released => Vec::new(),
        };
        let one =
            |completion| ReplicatedAttempt { phase: ReplicatedPhase::Completed(vec![completion]), ..joined.clone() };
        let mut gone: Vec<ReplicatedAttempt> = over.into_iter().map(one).collect();
        match self.attempts.get_mut(place).filter(|_| !is_new) {
            Some(known) => *known = joined,
            None => self.attempts.insert(place, joined),
        }
        if self.attempts.len() > limits.attempts {
            gone.extend(self.eviction_index().map(|least| self.attempts.remove(least)));
        }
        gone.retain(|attempt| attempt.may_have_run() && self.note_not_kept(attempt, limits));
        gone
    }

    /// Index of the grant to remove first: a released one, then one without an outcome (flagged before unflagged), then
    /// the worst completion. Never the answer.
    fn eviction_index(&self) -> Option<usize> {
        let answer = self.answer().map(|(token, _)| token);
        let rank = |attempt: &ReplicatedAttempt| match attempt.phase {
            ReplicatedPhase::Released => (0, false),
            ReplicatedPhase::Lapsed => (1, !attempt.is_flagged()),
            ReplicatedPhase::InProgress { .. } => (2, !attempt.is_flagged()),
            ReplicatedPhase::Completed(_) => (3, false),
        };
        let worse = |one: &ReplicatedAttempt, other: &ReplicatedAttempt| {
            let best = one.completions().first().zip(other.completions().first());
            rank(one)
                .cmp(&rank(other))
                .then_with(|| best.map_or(Ordering::Equal, |(one, other)| compare_completions(one, other)))
        };
        let places = self.attempts.iter().enumerate().filter(|(_, attempt)| Some(&attempt.token) != answer);
        places.min_by(|(_, one), (_, other)| worse(one, other)).map(|(place, _)| place)
    }

    /// Records that a grant had no room. Returns `false` if it was recorded before or the limit is reached.
    fn note_not_kept(&mut self, attempt: &ReplicatedAttempt, limits: &DecisionLimits) -> bool {
        let envelope = attempt.completions().first().map(|completion| completion.envelope);
        self.not_kept.len() < limits.not_kept && self.not_kept.insert((attempt.token.clone(), envelope))
    }

    /// Joins a change of the recovery point.
    pub fn merge_checkpoint(&mut self, placed: CheckpointUpdate) {
        if self.checkpoint_update.as_ref().is_none_or(|known| known.commit < placed.commit) {
            self.checkpoint_update = Some(placed);
        }
    }

    /// Joins the retraction of a completion.
    pub fn merge_retraction(&mut self, retraction: (GrantName, Digest)) {
        self.retracted.insert(retraction);
        self.attempts.iter_mut().for_each(|attempt| drop_retracted(attempt, &self.retracted));
    }

    /// Keeps the newer story if it describes the key as it is now, else the older one if that still does. Either gets the
    /// greater note (R26).
    pub fn merge_story(&mut self, newer: Option<&Story>) {
        if newer.is_none() && self.story.is_none() {
            return;
        }
        let answer = self.answer().map(|(_, completion)| completion.envelope);
        let is_open = self.may_be_unfinished() || self.attempts.iter().any(ReplicatedAttempt::may_have_run);
        let fits = |story: &Story| story.fits(answer, is_open);
        let note = self.note().max(newer.and_then(|story| story.note));
        self.story =
            newer.filter(|story| fits(story)).cloned().map(Box::new).or(self.story.take().filter(|old| fits(old)));
        self.story.iter_mut().for_each(|story| story.note = note);
    }

    pub(crate) fn note(&self) -> Option<Note> {
        self.story.as_ref()?.note
    }

    /// Whether a check may be asked about the key, if it is held.
    pub(crate) fn is_open_to_check(&self) -> bool {
        self.checkpoint_update.as_ref().is_none_or(|update| update.checkpoint.is_none())
            && !self.has_answer_of_check(NoteKind::Undecided)
    }

    /// As [`Record::is_broken_upload`], if the key is held.
    pub(crate) fn is_broken_upload(&self) -> bool {
        self.story.as_deref().is_some_and(Story::is_broken_upload)
            && self.is_open_to_check()
            && self.attempts.iter().filter(|attempt| attempt.may_have_run()).count() + self.not_kept.len() == 1
    }

    fn has_answer_of_check(&self, kind: NoteKind) -> bool {
        let open = self.attempts.iter().filter(|attempt| attempt.may_have_run());
        Note::covers(self.note(), kind, open.map(|attempt| attempt.token.fencing))
    }

    /// Whether the attempts that have lapsed so far hold the key.
    fn holds(&self, terms: GrantTerms) -> bool {
        terms.on_lapse == OnLapse::Hold && !self.has_answer_of_check(NoteKind::Cleared)
    }

    /// Keeps the delivery of the higher rank, or none if the key has an answer (R25).
    pub fn merge_delivery(&mut self, other: Option<&KeptDelivery>) {
        if let Some(other) = other.filter(|other| other.outranks(self.delivery.as_deref())) {
            self.delivery = Some(Box::new(other.clone()));
        }
        if self.delivery.is_some() && self.answer().is_some() {
            self.delivery = None;
        }
    }

    /// The digests of the key's envelopes. A retracted one is missing if its completion never arrived.
    pub fn envelopes(&self) -> impl Iterator<Item = Digest> {
        self.completions().map(|(_, one)| one.envelope).chain(self.retracted.iter().map(|(_, envelope)| *envelope))
    }

    /// Whether anything but the answer of `record`, which is of the grant `answered`, shows that the request was executed or
    /// may be executing.
    #[must_use]
    pub fn has_evidence_beside(&self, answered: &GrantName, record: &Record) -> bool {
        let envelope = record.answer.map(|answer| answer.envelope);
        self.completions().any(|(name, one)| name != answered || Some(one.envelope) != envelope)
            || self.attempts.iter().any(|attempt| attempt.token != *answered && attempt.is_in_progress())
    }

    /// When the last request began, if the key is held: an attempt has lapsed under `hold`, and no other is running.
    #[must_use]
    pub(crate) fn held_since(&self) -> Option<LogTime> {
        let is_held = self.attempts.iter().any(|attempt| attempt.phase == ReplicatedPhase::Lapsed)
            && self.attempts.iter().all(|attempt| !attempt.is_in_progress() && attempt.completions().is_empty())
            && self.holds(self.terms()?);
        is_held.then(|| self.story.as_ref().map_or(self.changed_at, |story| story.date()))
    }

    /// The same for a saga that no attempt continues, and that is not held.
    pub(crate) fn suspended_since(&self) -> Option<LogTime> {
        let is_suspended = self.checkpoint_update.as_ref()?.checkpoint.as_ref()?.is_kept()
            && self.attempts.iter().all(|attempt| !attempt.is_in_progress() && attempt.completions().is_empty())
            && self.held_since().is_none();
        is_suspended.then(|| self.story.as_ref().map_or(self.changed_at, |story| story.date()))
    }

    /// All completions with their grants.
    pub fn completions(&self) -> impl Iterator<Item = (&GrantName, &Completion)> {
        self.attempts.iter().flat_map(|attempt| attempt.completions().iter().map(|one| (&attempt.token, one)))
    }

    /// The completion whose response every retry gets. Completions that are not late come first, then those of the
    /// highest epoch, then the earliest position in it. If only late ones are known, because the one before them has
    /// not arrived yet, the best of those is the answer, so that an executed key is not granted again.
    ///
    /// A completion whose effect was compensated is the answer only if there is no other: its effect no longer exists.
    #[must_use]
    pub fn answer(&self) -> Option<(&GrantName, &Completion)> {
        let stands =
            |token: &GrantName| self.conflicts.iter().all(|one| !one.compensated || one.subject.token() != Some(token));
        self.completions().max_by(|one, other| {
            let stand = stands(one.0).cmp(&stands(other.0));
            stand.then_with(|| compare_completions(one.1, other.1)).then_with(|| other.0.cmp(one.0))
        })
    }

    /// Whether a region may find the key unfinished: it has no answer, and a lapsed grant or a checkpoint.
    #[must_use]
    pub(crate) fn may_be_unfinished(&self) -> bool {
        let has_lapsed = || self.attempts.iter().any(|attempt| attempt.phase == ReplicatedPhase::Lapsed);
        let has_checkpoint = self.checkpoint_update.as_ref().is_some_and(|update| update.checkpoint.is_some());
        self.answer().is_none() && (has_checkpoint || has_lapsed())
    }

    /// The winning grant: that of the answer, else the highest one in progress.
    #[must_use]
    pub fn winner(&self) -> Option<Winner> {
        if let Some((token, completion)) = self.answer() {
            return Some(Winner { token: token.clone(), envelope: Some(completion.envelope) });
        }
        let in_progress = self.attempts.iter().rev().find(|attempt| attempt.is_in_progress())?;
        Some(Winner { token: in_progress.token.clone(), envelope: None })
    }

    /// The losing grants that may have been executed without a warning to their holder:
    ///
    /// * every completion that is not the answer, including a second envelope of the winning grant;
    /// * every grant above the winner that may have been executed: without home leases it may have been executed first;
    /// * every grant in progress that is unflagged;
    /// * every lapsed grant that is unflagged, if another unflagged one wins or precedes it. An earlier attempt of a
    ///   key that was granted again is none: its successor was flagged;
    /// * of two regions' grants, one of them `local`, the one that does not win, even if it is flagged or lapsed,
    ///   unless both are flagged: it is unknown which was executed first (R17).
    ///
    /// So at most one of all unflagged grants that may have been executed is not listed.
    #[must_use]
    pub fn losers(&self) -> Losers {
        match self.attempts.iter().any(|attempt| attempt.token.fencing.is_presumed()) {
            true => self.without_presumed().losing_grants(),
            false => self.losing_grants(),
        }
    }

    /// The record in which no presumed grant stands beside the real one that it stood for: the two are one execution,
    /// and to compensate either would undo it (R22). A verdict on the presumed grant counts for the real one.
    fn without_presumed(&self) -> Self {
        let answered = self.answer().map(|(token, _)| token);
        let mut record = self.clone();
        record.attempts.retain(|attempt| !attempt.token.fencing.is_presumed());
        let is_completed = |attempt: &ReplicatedAttempt| !attempt.completions().is_empty();
        for verdict in self.attempts.iter().filter(|one| one.token.fencing.is_presumed() && is_completed(one)) {
            let is_meant = |real: &&mut ReplicatedAttempt| {
                let is_of_its_time = real.token.fencing.epoch <= verdict.token.fencing.epoch;
                real.token.region == verdict.token.region && is_of_its_time && real.may_have_run()
            };
            match record.attempts.iter_mut().filter(is_meant).max_by_key(|real| is_completed(real)) {
                Some(real) if answered == Some(&verdict.token) || !is_completed(real) => {
                    real.phase = verdict.phase.clone();
                }
                Some(_) => {}
                None => {
                    let place = record.attempts.partition_point(|known| known.token < verdict.token);
                    record.attempts.insert(place, verdict.clone());
                }
            }
        }
        record
    }

    fn losing_grants(&self) -> Losers {
        let winner = self.winner();
        let won = |attempt: &ReplicatedAttempt| winner.as_ref().is_some_and(|winner| winner.token == attempt.token);
        let above = |attempt: &ReplicatedAttempt| winner.as_ref().is_some_and(|winner| winner.token < attempt.token);
        let unwarned = || self.attempts.iter().filter(|attempt| attempt.may_have_run() && !attempt.is_flagged());
        let spared = unwarned().find(|attempt| won(attempt)).or_else(|| unwarned().next());
        let stands = winner.as_ref().map(|winner| &winner.token).or(spared.map(|spared| &spared.token));
        let is_beside = |attempt: &ReplicatedAttempt| {
            // Tokens of epochs have no region: their order follows from the home leases.
            let apart = |other: &&ReplicatedAttempt| other.may_have_run() && other.token.region != attempt.token.region;
            let unwarned = |other: &ReplicatedAttempt| !(other.is_flagged() && attempt.is_flagged());
            stands != Some(&attempt.token) && self.attempts.iter().filter(apart).any(unwarned)
        };
        let answer = winner.as_ref().and_then(|winner| winner.envelope);
        let mut losers = Losers::new();
        for attempt in &self.attempts {
            let envelopes = attempt.completions().iter().map(|completion| completion.envelope);
            let lost: BTreeSet<Digest> = envelopes.filter(|one| !won(attempt) || answer != Some(*one)).collect();
            let loses = match &attempt.phase {
                ReplicatedPhase::InProgress { .. } => {
                    !won(attempt) && (above(attempt) || is_beside(attempt) || !attempt.is_flagged())
                }
                ReplicatedPhase::Lapsed => {
                    above(attempt)
                        || is_beside(attempt)
                        || !attempt.is_flagged() && spared.is_some_and(|spared| spared.token != attempt.token)
                }
                ReplicatedPhase::Released => false,
                ReplicatedPhase::Completed(_) => !lost.is_empty(),
            };
            if loses {
                losers.insert(attempt.token.clone(), lost);
            }
        }
        losers
    }

    /// The terms of the record: the strongest of all grants.
    #[must_use]
    pub fn terms(&self) -> Option<GrantTerms> {
        self.attempts.iter().map(|attempt| attempt.terms).reduce(GrantTerms::strongest)
    }

    /// The endpoint of the highest grant.
    #[must_use]
    pub fn endpoint(&self) -> Option<&EndpointName> {
        self.attempts.last().map(|attempt| &attempt.endpoint)
    }

    /// When the record expires (R15): one retention after the last change, the completion or the key's own time,
    /// whichever is latest. `key_time_ms` is in milliseconds since the Unix epoch.
    ///
    /// `None` while a grant of a key without an answer is in progress or lapsed under `on_lapse = "hold"`, and
    /// while its saga is unfinished or it has a delivery. Beside an
    /// answer, a grant in progress keeps the record for one lease at the most. A `local` grant counts as lapsed: if its
    /// region is lost, no outcome is ever reported (R17).
    #[must_use]
    pub fn expires_at(&self, key_time_ms: Option<u64>) -> Option<LogTime> {
        let terms = self.terms()?;
        let answer = self.answer().map(|(_, completion)| completion);
        let waits = self.attempts.iter().any(|attempt| match attempt.phase {
            ReplicatedPhase::InProgress { .. } if attempt.token.region.is_none() => true,
            ReplicatedPhase::Lapsed if self.is_broken_upload() => false,
            ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed => self.holds(terms),
            ReplicatedPhase::Released | ReplicatedPhase::Completed(_) => false,
        });
        let checkpoint = self.checkpoint_update.as_ref().and_then(|update| update.checkpoint.as_ref());
        if (waits || self.delivery.is_some() || checkpoint.is_some_and(Checkpoint::is_kept)) && answer.is_none() {
            return None;
        }
        let running = self.attempts.iter().map(|attempt| match attempt.phase {
            ReplicatedPhase::InProgress { lease_ms, .. } => u64::from(lease_ms),
            ReplicatedPhase::Lapsed | ReplicatedPhase::Released | ReplicatedPhase::Completed(_) => 0,
        });
        let kept_ms = running.fold(terms.retention_ms, u64::max);
        let completed_at = answer.map(|completion| completion.completed_at).unwrap_or_default();
        let key_time = LogTime::from_unix_ms(key_time_ms.unwrap_or_default());
        Some(self.changed_at.max(completed_at).max(key_time).plus_ms(kept_ms))
    }
}

/// Removes the retracted completions of a grant. One that has no other was not executed.
fn drop_retracted(attempt: &mut ReplicatedAttempt, retracted: &BTreeSet<(GrantName, Digest)>) {
    if let ReplicatedPhase::Completed(completions) = &mut attempt.phase
        && !retracted.is_empty()
    {
        completions.retain(|one| !retracted.contains(&(attempt.token.clone(), one.envelope)));
        if completions.is_empty() {
            attempt.phase = ReplicatedPhase::Released;
        }
    }
}

/// Joins two states of one grant.
#[must_use]
pub(crate) fn join_attempts(one: ReplicatedAttempt, other: ReplicatedAttempt) -> ReplicatedAttempt {
    ReplicatedAttempt {
        token: one.token,
        number: one.number.max(other.number),
        endpoint: one.endpoint.max(other.endpoint),
        terms: one.terms.strongest(other.terms),
        fingerprint: one.fingerprint.max(other.fingerprint),
        nonce: one.nonce.max(other.nonce),
        flagged: match (one.flagged, other.flagged) {
            (Some(one), Some(other)) => Some(one && other),
            (one, other) => one.or(other),
        },
        phase: later_phase(one.phase, other.phase),
    }
}

fn later_phase(one: ReplicatedPhase, other: ReplicatedPhase) -> ReplicatedPhase {
    match (one, other) {
        (ReplicatedPhase::Completed(mut all), ReplicatedPhase::Completed(more)) => {
            all.extend(more);
            ReplicatedPhase::Completed(best_per_envelope(all))
        }
        (
            ReplicatedPhase::Completed(all),
            ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed | ReplicatedPhase::Released,
        )
        | (
            ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed | ReplicatedPhase::Released,
            ReplicatedPhase::Completed(all),
        ) => ReplicatedPhase::Completed(best_per_envelope(all)),
        (
            ReplicatedPhase::Released,
            ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed | ReplicatedPhase::Released,
        )
        | (ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed, ReplicatedPhase::Released) => {
            ReplicatedPhase::Released
        }
        (ReplicatedPhase::Lapsed, ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed)
        | (ReplicatedPhase::InProgress { .. }, ReplicatedPhase::Lapsed) => ReplicatedPhase::Lapsed,
        (
            ReplicatedPhase::InProgress { lease_ms, lease_revision },
            ReplicatedPhase::InProgress { lease_ms: other_ms, lease_revision: other_revision },
        ) => {
            let (lease_revision, lease_ms) = (lease_revision, lease_ms).max((other_revision, other_ms));
            ReplicatedPhase::InProgress { lease_ms, lease_revision }
        }
    }
}

/// Keeps one completion for each envelope, the best first.
fn best_per_envelope(mut all: Vec<Completion>) -> Vec<Completion> {
    all.sort_by(|one, other| compare_completions(other, one));
    let mut kept: Vec<Completion> = Vec::with_capacity(all.len());
    for completion in all {
        if kept.iter().all(|known| known.envelope != completion.envelope) {
            kept.push(completion);
        }
    }
    kept
}

/// Orders completions: the greater one is the better answer. Two commits of one grant and envelope are never equal.
fn compare_completions(one: &Completion, other: &Completion) -> Ordering {
    let rank = |of: &Completion| {
        let Completion { envelope, commit, late, completed_at, lag_ms } = of;
        (
            !*late,
            commit.epoch,
            Reverse(commit.position),
            Reverse(commit.region.clone()),
            Reverse(*envelope),
            *completed_at,
            *lag_ms,
        )
    };
    rank(one).cmp(&rank(other))
}
