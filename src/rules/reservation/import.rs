//! Import: adds grants of other regions from the merged record to the regional record, once their epoch counts (R6,
//! R7). From then on Extend, Release, Checkpoint, Claim and Lapse work on them as on the region's own grants.
//!
//! The log entry has what the proposer read of the merged record, so every replica of the region decides the same. An
//! import adds no mutation to the region's stream, because everything in it is replicated already. The leases of
//! imported grants start again.
//!
//! Completions are not imported. They are read from the merged record, with their envelopes. The regional record only
//! marks the key as answered, so that no call waits for its own grants any more.

use crate::base::ids::EndpointName;
use crate::base::limits;
use crate::rules::reservation::command::KeyContext;
use crate::rules::reservation::complete::mark_answered_elsewhere;
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::delivery::KeptDelivery;
use crate::rules::reservation::invariants;
use crate::rules::reservation::record::{Attempt, Checkpoint, GrantTerms, Phase, Record};
use crate::rules::reservation::settle::set_idle_expiry;
use crate::rules::reservation::story::Story;

/// The data that a region imports for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    /// The endpoint of the last grant.
    pub endpoint: EndpointName,
    /// The terms that the key was granted under.
    pub terms: GrantTerms,
    /// The grants: those that may have executed, and those that have reached a later phase in the merged record.
    pub attempts: Vec<Attempt>,
    /// The checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// Whether the checkpoint is newer than the one of the regional record, even if it is `None`.
    pub is_newer_checkpoint: bool,
    /// Whether the key is answered.
    pub answered: bool,
    /// The story of the key, if it has no answer.
    pub story: Option<Box<Story>>,
    /// All completions that operators have retracted.
    pub retracted: Vec<Retraction>,
    /// The delivery of the merged record, if it outranks that of the regional one.
    pub delivery: Option<Box<KeptDelivery>>,
    /// The key has ended in another region, so the delivery of the regional record must not run.
    pub drops_delivery: bool,
}

/// Returns the new regional record. `None` if the import adds nothing to it.
///
/// * A grant that the record has moves to the imported phase if that is later, and never back.
/// * A grant that it does not have and that may have executed is added in the order of tokens, unless the key is
///   answered. It can be claimed or resolved here, and the next grant is flagged.
/// * A released grant that it does not have is ignored, unless it left a checkpoint or a delivery for the next one. So is an answered
///   key without a regional record.
/// * A retracted completion no longer counts. If the key has no other, it is no longer answered (R23).
#[must_use]
pub fn import(record: Option<&Record>, import: &Import, context: &KeyContext) -> Option<Record> {
    let mut next = record.cloned().unwrap_or_else(|| {
        Record::with_attempts(import.endpoint.clone(), import.terms, Vec::with_capacity(import.attempts.len()))
    });
    // The region may have stored a checkpoint of its own since the merged record was read. Then that one is newer.
    let is_older = record.is_none_or(|record| context.open_epoch.is_some_and(|open| record.checkpoint_epoch < open));
    let is_newer_checkpoint = import.is_newer_checkpoint && is_older;
    let mut changed = record.is_some() && retract(&mut next, import);
    let is_answer = import.answered && record.is_some() && !next.is_answered();
    changed |= is_answer;
    let leaves = record.is_none() && (import.checkpoint.is_some() || import.delivery.is_some());
    for attempt in &import.attempts {
        let takes = !import.answered && !next.is_answered() && has_room(&next);
        match next.attempts.iter_mut().find(|known| known.token == attempt.token) {
            Some(known) if has_progressed(Some(known), attempt) => {
                known.phase = attempt.phase.clone();
                changed = true;
            }
            Some(known) if is_extended(known, attempt) => {
                known.phase = extended_lease(&known.phase, &attempt.phase);
                changed = true;
            }
            Some(_) => {}
            None if takes && (has_progressed(None, attempt) || leaves) => {
                let place = next.attempts.partition_point(|known| known.token < attempt.token);
                next.attempts.insert(place, Attempt { phase: with_new_lease(&attempt.phase), ..attempt.clone() });
                changed = true;
            }
            None => {}
        }
    }
    if is_newer_checkpoint && !next.is_answered() && !next.attempts.is_empty() && next.checkpoint != import.checkpoint {
        next.checkpoint = import.checkpoint.clone();
        changed = true;
    }
    changed |= import.drops_delivery && next.delivery.take().is_some();
    if let Some(delivery) = import.delivery.as_ref().filter(|delivery| delivery.outranks(next.delivery.as_deref()))
        && !next.is_answered()
        && !next.attempts.is_empty()
    {
        next.delivery = Some(delivery.clone());
        changed = true;
    }
    let note = next.note().max(import.story.as_ref().and_then(|story| story.note));
    if !changed && (note == next.note() || next.is_answered() || !next.is_bound()) {
        return None;
    }
    next.terms = import.terms.at_least(next.terms);
    if is_answer {
        let retention_ms = next.terms.retention_ms;
        mark_answered_elsewhere(&mut next, retention_ms, context);
    } else if !next.is_answered() {
        // Without a grant, the import's story may be that of an earlier attempt. Only its note counts then.
        if !import.attempts.is_empty() || next.story.is_none() {
            next.story = import.story.clone().or(next.story);
        }
        next.story.iter_mut().for_each(|story| story.note = note);
        set_idle_expiry(&mut next, context);
    }
    next.drop_request_data();
    invariants::assert_change(record, &next);
    Some(next)
}

/// Applies the retractions of an import. Returns whether that changes the record.
fn retract(record: &mut Record, import: &Import) -> bool {
    let is_reopened = record.answered_elsewhere && !import.answered && !import.retracted.is_empty();
    record.answered_elsewhere &= !is_reopened;
    import.retracted.iter().fold(is_reopened, |changed, retraction| record.retract(*retraction) || changed)
}

/// Whether another grant fits. One place is left for a completion, so that every change of a record fits into one
/// mutation.
const fn has_room(record: &Record) -> bool {
    record.attempts.len() + 1 < limits::MAX_MERGED_ATTEMPTS
}

/// The grant was returned to a client of another region. It gets a new lease here, whose number is not 0, so that
/// `Void` cannot revoke it.
fn with_new_lease(phase: &Phase) -> Phase {
    let mut phase = phase.clone();
    if let Phase::InProgress { lease_revision, .. } = &mut phase {
        *lease_revision = lease_revision.saturating_add(1);
    }
    phase
}

/// The lease of a grant that was extended in another region: with a new number, so that the end of the old lease has no
/// effect, and no shorter than either.
fn extended_lease(known: &Phase, phase: &Phase) -> Phase {
    match (known, phase) {
        (
            Phase::InProgress { lease_ms: known_ms, lease_revision: known },
            Phase::InProgress { lease_ms, lease_revision },
        ) => Phase::InProgress {
            lease_ms: *lease_ms.max(known_ms),
            lease_revision: *lease_revision.max(&known.saturating_add(1)),
        },
        (_, phase) => phase.clone(),
    }
}

/// Whether a grant's lease was extended in another region. A region that imported the grant has increased the number
/// itself; then a longer lease shows the extension.
#[must_use]
pub(crate) const fn is_extended(known: &Attempt, attempt: &Attempt) -> bool {
    match (&known.phase, &attempt.phase) {
        (
            Phase::InProgress { lease_ms: known_ms, lease_revision: known },
            Phase::InProgress { lease_ms, lease_revision },
        ) => *lease_revision > *known || *lease_revision == *known && *lease_ms > *known_ms,
        _ => false,
    }
}

/// Whether a grant has reached a later phase than the region knows, or is unknown to it and may have executed.
/// Completions do not count.
#[must_use]
pub(crate) const fn has_progressed(known: Option<&Attempt>, attempt: &Attempt) -> bool {
    let known = match known {
        Some(known) => Some(&known.phase),
        None => None,
    };
    match (known, &attempt.phase) {
        (None, Phase::InProgress { .. } | Phase::Lapsed)
        | (Some(Phase::InProgress { .. }), Phase::Lapsed | Phase::Released)
        | (Some(Phase::Lapsed), Phase::Released) => true,
        (None, Phase::Released | Phase::Completed { .. })
        | (Some(Phase::InProgress { .. }), Phase::InProgress { .. } | Phase::Completed { .. })
        | (Some(Phase::Lapsed), Phase::InProgress { .. } | Phase::Lapsed | Phase::Completed { .. })
        | (
            Some(Phase::Released | Phase::Completed { .. }),
            Phase::InProgress { .. } | Phase::Lapsed | Phase::Released | Phase::Completed { .. },
        ) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Digest, Epoch, FencingToken, Fingerprint, Nonce};
    use crate::base::time::LogTime;
    use crate::rules::reservation::command::{Doubt, KeyFacts, Reserve};
    use crate::rules::reservation::record::{OnLapse, RecordState, StoredAnswer};
    use crate::rules::reservation::{CommandKind, KeyCommand, KeyReply, decide};

    const IN_PROGRESS: Phase = Phase::InProgress { lease_ms: 500, lease_revision: 2 };

    fn attempt(epoch: u64, sequence: u64, phase: Phase) -> Attempt {
        Attempt {
            token: FencingToken { epoch: Epoch(epoch), sequence },
            number: 1,
            fingerprint: Fingerprint { version: 0, selection: 0, digest: [7].into(), owner: None },
            nonce: None,
            flagged: false,
            phase,
        }
    }

    fn of(attempts: Vec<Attempt>) -> Import {
        Import {
            endpoint: EndpointName::parse("pay").unwrap(),
            terms: GrantTerms { policy_revision: 0, lease_ms: 500, on_lapse: OnLapse::Hold, retention_ms: 1_000 },
            attempts,
            checkpoint: Some(Checkpoint::new("booked".into(), [1].into())),
            is_newer_checkpoint: true,
            answered: false,
            story: None,
            retracted: Vec::new(),
            delivery: None,
            drops_delivery: false,
        }
    }

    fn context(epoch: u64) -> KeyContext {
        KeyContext {
            open_epoch: Some(Epoch(epoch)),
            next_position: 1,
            now: LogTime::from_unix_ms(100),
            key: KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None },
            horizon_ms: None,
            clock: None,
        }
    }

    #[test]
    fn an_imported_grant_lapses_like_any_other() {
        let record = import(None, &of(vec![attempt(1, 7, IN_PROGRESS)]), &context(2)).unwrap();
        assert_eq!(record.state(), RecordState::InProgress);
        assert_eq!(record.checkpoint.as_ref().map(|checkpoint| &*checkpoint.name), Some("booked"));
        let lapse = CommandKind::Lapse { token: attempt(1, 7, IN_PROGRESS).token, lease_revision: 3 };
        let lapsed = decide(Some(&record), &KeyCommand { epoch: Epoch(2), kind: lapse }, &context(2));
        assert_eq!((lapsed.reply, lapsed.record.unwrap().state()), (KeyReply::Lapsed, RecordState::OutcomeUnknown));
    }

    /// The client of an imported grant never got it. Its region was succeeded, another client was granted the key and
    /// its lease expired. Now the first client retries with its nonce.
    #[test]
    fn an_imported_grant_is_repeated_with_a_warning_if_another_one_may_have_executed() {
        let nonce = Nonce::parse(b"n1").unwrap();
        let repeated = |others: Vec<Attempt>| {
            let in_progress = Attempt { nonce: Some(nonce.clone()), ..attempt(1, 7, IN_PROGRESS) };
            let record = import(None, &of([vec![in_progress], others].concat()), &context(3)).unwrap();
            let reserve = Reserve {
                endpoint: EndpointName::parse("pay").unwrap(),
                fingerprint: attempt(1, 7, IN_PROGRESS).fingerprint,
                nonce: Some(nonce.clone()),
                terms: record.terms,
                expected_token: record.last_token(),
                doubt: Doubt::Settled,
                request: None,
                worker: None,
            };
            let command = KeyCommand { epoch: Epoch(3), kind: CommandKind::Reserve(Box::new(reserve)) };
            let reply = decide(Some(&record), &command, &context(3)).reply;
            let KeyReply::Granted(grant) = reply else { panic!("{reply:?}") };
            (grant.token.sequence, grant.repeated, grant.possible_duplicate)
        };
        assert_eq!(repeated(Vec::new()), (7, true, false));
        assert_eq!(repeated(vec![attempt(2, 1, Phase::Lapsed)]), (7, true, true));
    }

    #[test]
    fn a_released_grant_leaves_its_checkpoint_to_the_next() {
        let back = of(vec![attempt(1, 7, Phase::Released)]);
        let record = import(None, &back, &context(2)).unwrap();
        assert_eq!(record.state(), RecordState::Released);
        assert_eq!(record.checkpoint.as_ref().map(|checkpoint| &*checkpoint.name), Some("booked"));
        assert_eq!(import(None, &Import { checkpoint: None, ..back }, &context(2)), None);
    }

    #[test]
    fn phases_never_go_back_and_nothing_is_imported_twice() {
        let own = import(None, &of(vec![attempt(1, 7, IN_PROGRESS), attempt(2, 1, IN_PROGRESS)]), &context(3)).unwrap();
        assert_eq!(import(Some(&own), &of(vec![attempt(1, 7, IN_PROGRESS)]), &context(3)), None);
        let lapsed = import(Some(&own), &of(vec![attempt(1, 7, Phase::Lapsed)]), &context(3)).unwrap();
        assert_eq!(import(Some(&lapsed), &of(vec![attempt(1, 7, IN_PROGRESS)]), &context(3)), None);
        let all = of(vec![attempt(1, 7, Phase::Released), attempt(2, 1, Phase::Released)]);
        let back = import(Some(&lapsed), &all, &context(3)).unwrap();
        assert_eq!((back.state(), back.expires_at()), (RecordState::Released, Some(LogTime::from_unix_ms(1_100))));
        assert_eq!(import(Some(&back), &of(vec![attempt(1, 7, Phase::Lapsed)]), &context(3)), None);
    }

    #[test]
    fn an_import_without_grants_changes_nothing() {
        assert_eq!(import(None, &of(Vec::new()), &context(2)), None);
    }

    #[test]
    fn an_unknown_outcome_can_be_claimed_where_it_is_taken_over() {
        let record = import(None, &of(vec![attempt(1, 7, Phase::Lapsed)]), &context(2)).unwrap();
        assert_eq!((record.state(), record.expires_at()), (RecordState::OutcomeUnknown, None));
        let claim = CommandKind::Claim {
            scope: crate::rules::reservation::command::ClaimScope::OutcomeUnknown,
            nonce: None,
            lease_ms: None,
            worker: "w".into(),
        };
        let claimed = decide(Some(&record), &KeyCommand { epoch: Epoch(2), kind: claim }, &context(2));
        let KeyReply::Claimed(grant) = claimed.reply else { panic!("an unknown outcome can be claimed") };
        assert_eq!(grant.checkpoint.map(|checkpoint| checkpoint.name), Some("booked".into()));
    }

    /// Two running grants, one of them imported: their leases expire one after the other, and no new grant is made
    /// before.
    #[test]
    fn every_grant_in_progress_lapses_in_its_turn() {
        let mut record =
            import(None, &of(vec![attempt(1, 7, IN_PROGRESS), attempt(2, 1, IN_PROGRESS)]), &context(3)).unwrap();
        for token in [attempt(2, 1, IN_PROGRESS).token, attempt(1, 7, IN_PROGRESS).token] {
            let holding = record.active_grant().unwrap();
            assert_eq!((holding.token, record.state()), (token, RecordState::InProgress));
            let lapse = CommandKind::Lapse { token, lease_revision: holding.lease_revision };
            record = decide(Some(&record), &KeyCommand { epoch: Epoch(3), kind: lapse }, &context(3)).record.unwrap();
        }
        assert_eq!((record.state(), record.active_grant()), (RecordState::OutcomeUnknown, None));
    }

    #[test]
    fn what_another_region_answered_waits_for_no_grant() {
        let own = import(None, &of(vec![attempt(2, 1, IN_PROGRESS)]), &context(3)).unwrap();
        let answered = Import { answered: true, ..of(vec![attempt(1, 7, IN_PROGRESS)]) };
        assert_eq!(import(None, &answered, &context(3)), None);
        let known = import(Some(&own), &answered, &context(3)).unwrap();
        assert_eq!((known.state(), known.active_grant(), known.attempts.len()), (RecordState::Completed, None, 1));
        assert_eq!(known.expires_at(), Some(LogTime::from_unix_ms(1_100)));
        assert_eq!(import(Some(&known), &answered, &context(3)), None);
    }

    /// The newest checkpoint counts, even if it was removed.
    #[test]
    fn an_older_checkpoint_is_replaced() {
        let own = import(None, &of(vec![attempt(1, 7, Phase::Lapsed)]), &context(2)).unwrap();
        let merged = Import { checkpoint: None, ..of(Vec::new()) };
        assert_eq!(import(Some(&own), &Import { is_newer_checkpoint: false, ..merged.clone() }, &context(3)), None);
        assert_eq!(import(Some(&own), &merged, &context(3)).unwrap().checkpoint, None);
    }

    /// Two calls read the merged record at the same time, and the first has stored a checkpoint since.
    #[test]
    fn an_outdated_import_keeps_a_newer_checkpoint() {
        let old = import(None, &of(vec![attempt(1, 7, IN_PROGRESS)]), &context(1)).unwrap();
        let merged = Import { checkpoint: None, ..of(Vec::new()) };
        assert_eq!(import(Some(&old), &merged, &context(3)).unwrap().checkpoint, None);
        let checkpoint = Checkpoint::new("paid".into(), [2].into());
        let place = CommandKind::Checkpoint { token: attempt(1, 7, IN_PROGRESS).token, checkpoint };
        let own = decide(Some(&old), &KeyCommand { epoch: Epoch(3), kind: place }, &context(3)).record.unwrap();
        assert_eq!(import(Some(&own), &merged, &context(3)), None);
    }

    #[test]
    fn an_answered_key_imports_no_grant() {
        let (token, envelope) = (attempt(1, 3, IN_PROGRESS).token, Digest([1; 32]));
        let mut own = import(None, &of(vec![attempt(1, 3, IN_PROGRESS)]), &context(2)).unwrap();
        own.attempts[0].phase = Phase::Completed { envelopes: vec![envelope], late: false };
        let (completed_at, expires_at) = (LogTime::default(), LogTime::from_unix_ms(9));
        own.answer = Some(StoredAnswer { token, envelope, completed_at, expires_at, lag_ms: 0 });
        assert_eq!(import(Some(&own), &of(vec![attempt(1, 7, IN_PROGRESS)]), &context(2)), None);
        assert_eq!(import(Some(&own), &of(vec![attempt(1, 3, Phase::Released)]), &context(2)), None);
    }
}
