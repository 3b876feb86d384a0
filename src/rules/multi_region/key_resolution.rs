//! How a region's leader reads a key before it proposes a `Reserve`, from the regional and the merged record (R6), and
//! what it checks again before it responds (R8).
//!
//! The caller reads both records; this module decides what counts. It never decides that a key is free: apply does.

#[cfg(test)]
mod tests;

use crate::base::ids::{Epoch, RegionName};
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::{self, Completion, GrantName, LOCAL_EPOCH};
use crate::rules::multi_region::merge;
use crate::rules::multi_region::regional_epoch::{as_regional_attempt, import_of_removed_key, missing_import};
use crate::rules::multi_region::state::{EarlierEpochs, Home};
use crate::rules::reservation::command::{KeyContext, KeyFacts};
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::import::{self, Import};
use crate::rules::reservation::record::{Attempt, Phase, Record, StoredAnswer};

/// What a leader has read about a key. The home is read before the merged record, so that everything that it calls
/// settled is in that record.
#[derive(Clone, Copy, Debug)]
pub struct KeySources<'a> {
    /// The key's home, from the local replica of the global group.
    pub home: &'a Home,
    /// The regional record.
    pub own: Option<&'a Record>,
    /// The merged record.
    pub merged: Option<&'a merge::MergedRecord>,
    /// The key epoch.
    pub key_epoch: Epoch,
    /// The key's own time, in milliseconds since the Unix epoch.
    pub key_time_ms: Option<u64>,
    /// The last epoch in which this was the only region. Until all records of that time are replicated, the merged
    /// record of a key may lack what happened first ([`Home::is_backfill_pending`]).
    pub single_region_until: Option<Epoch>,
}

/// What the leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// Replay: the merged record has an answer that is not the regional one. The value is the regional record as it
    /// would be with that answer.
    Replay(Box<Record>),
    /// Import this into the regional record before anything is decided.
    NeedsImport(Import),
    /// Decide from the regional record, and from the state of the earlier epochs.
    UseRegional(EarlierEpochs),
}

/// Reads a key for the acting region (R6).
#[must_use]
pub fn resolve(look: &KeySources<'_>) -> Resolution {
    let KeySources { home, own, merged, key_time_ms, single_region_until: alone, .. } = *look;
    if let Some(merged) = merged {
        let stands = home.is_backfill_pending(alone) && own.is_some_and(|own| own.answer.is_some());
        if let Some(record) = merged_answer(own, merged, &home.acting, key_time_ms).filter(|_| !stands) {
            return Resolution::Replay(Box::new(record));
        }
        let trusts = |attempt: &attempt::ReplicatedAttempt| home.trusts(attempt.token.fencing.epoch);
        // The recovery point of the later epoch counts. Within one epoch the merged one counts, unless this region
        // placed it.
        let is_later = |own: &Record| {
            let at = merged.checkpoint_update.as_ref().map(|placed| &placed.commit).filter(|at| at.epoch < home.epoch);
            at.is_some_and(|at| {
                at.epoch > own.checkpoint_epoch || at.epoch == own.checkpoint_epoch && at.region != home.acting
            })
        };
        if let Some(import) = missing_import(own, merged, own.is_some_and(is_later), trusts) {
            return Resolution::NeedsImport(import);
        }
    } else if let Some(import) = own.and_then(|own| import_of_removed_key(own, |epoch| home.is_settled(epoch))) {
        return Resolution::NeedsImport(import);
    }
    // An answer in the regional record ends every doubt.
    if own.is_some_and(Record::is_answered) {
        return Resolution::UseRegional(EarlierEpochs::Settled);
    }
    let past = earlier_epochs_of(look);
    let is_warned = past == EarlierEpochs::Settled && may_have_run_elsewhere(own, merged, &home.acting);
    Resolution::UseRegional(if is_warned { EarlierEpochs::Lost } else { past })
}

/// Whether the acting region may ask a check about a key, and may record the answer (R26). While an earlier epoch is
/// unsettled, its region may be running the key, and the service would truthfully answer that nothing was executed yet.
#[must_use]
pub fn may_ask_check(own: &Record, earlier_epochs: EarlierEpochs) -> bool {
    own.awaits_check() && earlier_epochs != EarlierEpochs::Unsettled
}

/// Whether earlier epochs may hide a grant of the key.
fn earlier_epochs_of(look: &KeySources<'_>) -> EarlierEpochs {
    match look.home.is_backfill_pending(look.single_region_until) {
        // The region has all grants of its time as the only one, except those from before a restore.
        true if look.key_epoch < look.home.first_epoch() => EarlierEpochs::Lost,
        true => EarlierEpochs::Settled,
        false => look.home.earlier_epochs(look.key_epoch),
    }
}

/// Whether the region that receives the call may grant a key of a `local` endpoint: no grant in an epoch is known. With
/// such a grant, the key stays with the acting region of its home.
#[must_use]
pub(crate) fn has_only_local_grants(own: Option<&Record>, merged: Option<&merge::MergedRecord>) -> bool {
    let own = own.into_iter().flat_map(|own| &own.attempts).map(|attempt| attempt.token.epoch);
    let merged = merged.into_iter().flat_map(|merged| &merged.attempts).map(|attempt| attempt.token.fencing.epoch);
    own.chain(merged).all(|epoch| epoch == LOCAL_EPOCH)
}

/// Reads such a key in the region `me` (R17). Hidden grants do not prevent a grant: a conflict is found when both
/// regions have replicated. But an unsettled or lost epoch may have granted the key when its endpoint was not `local`,
/// so the next grant is flagged.
#[must_use]
pub(crate) fn resolve_local(look: &KeySources<'_>, me: &RegionName) -> Resolution {
    let KeySources { own, merged, key_time_ms, .. } = *look;
    if let Some(record) = merged.and_then(|merged| merged_answer(own, merged, me, key_time_ms)) {
        return Resolution::Replay(Box::new(record));
    }
    if own.is_some_and(Record::is_answered) {
        return Resolution::UseRegional(EarlierEpochs::Settled);
    }
    let is_warned = earlier_epochs_of(look) != EarlierEpochs::Settled || may_have_run_elsewhere(own, merged, me);
    Resolution::UseRegional(if is_warned { EarlierEpochs::Lost } else { EarlierEpochs::Settled })
}

/// The `local` grants that are missing in this region's record, and the grants of other homes (R21).
fn foreign_local_grants<'a>(
    own: Option<&Record>,
    merged: Option<&'a merge::MergedRecord>,
    me: &'a RegionName,
) -> impl Iterator<Item = &'a attempt::ReplicatedAttempt> + use<'a> {
    let has_own = own.is_some();
    let is_own =
        move |name: &GrantName| has_own && name.fencing.epoch == LOCAL_EPOCH && name.region.as_ref() == Some(me);
    let attempts = merged.into_iter().flat_map(|merged| &merged.attempts);
    attempts.filter(move |attempt| attempt.token.region.is_some() && !is_own(&attempt.token))
}

/// Whether one of them may have been executed. This region cannot end it, so it counts as lapsed, and the next grant is
/// flagged (R17).
fn may_have_run_elsewhere(own: Option<&Record>, merged: Option<&merge::MergedRecord>, me: &RegionName) -> bool {
    foreign_local_grants(own, merged, me).any(attempt::ReplicatedAttempt::may_have_run)
}

/// The record to show for a key that other regions granted as `local` and that has no answer.
#[must_use]
pub(crate) fn record_of_foreign_grants(
    own: Option<&Record>,
    merged: &merge::MergedRecord,
    me: &RegionName,
) -> Option<Record> {
    let attempts: Vec<Attempt> = foreign_local_grants(own, Some(merged), me).filter_map(as_regional_attempt).collect();
    let record = Record::with_attempts(merged.endpoint()?.clone(), merged.terms()?, attempts);
    let record = Record { story: merged.story.clone(), delivery: merged.delivery.clone(), ..record };
    (!record.attempts.is_empty()).then_some(record)
}

/// The record to list for a key: the regional one, as it would be after an import of everything in the merged one.
#[must_use]
pub(crate) fn listed_record(
    own: Option<Record>,
    merged: &merge::MergedRecord,
    me: &RegionName,
    key_time_ms: Option<u64>,
) -> Option<Record> {
    if own.as_ref().is_some_and(|own| own.answer.is_some() && !is_retracted(own, merged, me)) {
        return own;
    }
    // What is left of a regional record after a correction in another region says nothing that the merged one lacks.
    let own = own.filter(|own| !own.is_answered() || merged.retracted.is_empty());
    if merged.answer().is_some() {
        return answer_record(merged, key_time_ms);
    }
    let key = KeyFacts { mint_epoch: Epoch::FIRST, time_ms: key_time_ms };
    // In the last of all epochs, so that the import's checkpoint counts. It has one only if the regional record has none.
    let open_epoch = Some(Epoch(u64::MAX));
    let context =
        KeyContext { open_epoch, next_position: 0, now: merged.changed_at, key, horizon_ms: None, clock: None };
    let lacks_checkpoint = own.as_ref().is_none_or(|own| own.checkpoint.is_none());
    let missing = missing_import(own.as_ref(), merged, lacks_checkpoint, |_| true);
    match missing.and_then(|missing| import::import(own.as_ref(), &missing, &context)).or(own) {
        Some(record) if !record.state().is_free() => Some(record),
        free => {
            let checkpoint = merged.checkpoint_update.as_ref().and_then(|update| update.checkpoint.clone());
            record_of_foreign_grants(free.as_ref(), merged, me).map(|record| Record { checkpoint, ..record }).or(free)
        }
    }
}

/// Whether an operator has retracted the answer of a regional record in another region (R23).
#[must_use]
pub(crate) fn is_retracted(own: &Record, merged: &merge::MergedRecord, me: &RegionName) -> bool {
    own.answer.is_some_and(|answer| merged.retracted.contains(&(GrantName::new(answer.token, me), answer.envelope)))
}

/// Whether a grant may still be returned, by the merged record as it is now: the key has no completion, the grant has
/// not ended in another region, and there is no grant that was unknown at the proposal, except of the grant's own
/// epoch, which the regional log knows (R8).
#[must_use]
pub fn is_grant_valid(now: Option<&merge::MergedRecord>, known: &[GrantName], granted: &GrantName) -> bool {
    let Some(now) = now else { return true };
    let is_own = |token: &GrantName| token.fencing.epoch == granted.fencing.epoch && token.region == granted.region;
    let is_running = now.get(granted).is_none_or(attempt::ReplicatedAttempt::is_in_progress);
    let names_no_other = || now.attempts.iter().all(|one| is_own(&one.token) || known.contains(&one.token));
    now.answer().is_none() && is_running && names_no_other()
}

/// The merged answer, unless the regional one stands. Of two answers the merged one counts once it includes both. A
/// regional completion that is not merged yet stands against one of the same or an earlier epoch, not against one of a
/// later epoch.
fn merged_answer(
    own: Option<&Record>,
    merged: &merge::MergedRecord,
    me: &RegionName,
    key_time_ms: Option<u64>,
) -> Option<Record> {
    let (token, completion) = merged.answer()?;
    if let Some(own) = own.and_then(|own| own.answer) {
        let granted = GrantName::new(own.token, me);
        let is_same = granted == *token && own.envelope == completion.envelope;
        let is_known = merged.completions().any(|(of, one)| *of == granted && one.envelope == own.envelope);
        let is_known = is_known || merged.retracted.contains(&(granted, own.envelope));
        if is_same || !(is_known || completion.commit.epoch > own.token.epoch) {
            return None;
        }
    }
    as_regional_record(merged, token, completion, key_time_ms)
}

/// The answer of a merged record, in the form of a regional record.
#[must_use]
pub(crate) fn answer_record(merged: &merge::MergedRecord, key_time_ms: Option<u64>) -> Option<Record> {
    let (token, completion) = merged.answer()?;
    as_regional_record(merged, token, completion, key_time_ms)
}

/// A given completion of a merged record, in the form of a regional record.
fn as_regional_record(
    merged: &merge::MergedRecord,
    token: &GrantName,
    completion: &Completion,
    key_time_ms: Option<u64>,
) -> Option<Record> {
    let attempt = merged.get(token)?;
    let terms = merged.terms()?;
    let kept = completion.completed_at.max(LogTime::from_unix_ms(key_time_ms.unwrap_or_default()));
    let answer = StoredAnswer {
        token: token.fencing,
        envelope: completion.envelope,
        completed_at: completion.completed_at,
        lag_ms: completion.lag_ms,
        expires_at: merged.expires_at(key_time_ms).unwrap_or_else(|| kept.plus_ms(terms.retention_ms)),
    };
    let executed = Attempt {
        token: token.fencing,
        number: attempt.number,
        fingerprint: attempt.fingerprint.clone(),
        nonce: attempt.nonce.clone(),
        flagged: attempt.is_flagged(),
        phase: Phase::Completed { envelopes: vec![completion.envelope], late: false },
    };
    let retraction = |(name, envelope): &(GrantName, _)| Retraction { token: name.fencing, envelope: *envelope };
    Some(Record {
        answer: Some(answer),
        story: merged.story.clone(),
        retracted: merged.retracted.iter().map(retraction).collect(),
        ..Record::with_attempts(attempt.endpoint.clone(), terms, vec![executed])
    })
}
