//! Compares an operator's verdict on a key with what its service has reported, in this region or another.
//!
//! A verdict stays in force whatever becomes known, because retries may have received it. Only an operator corrects it. This module changes no state.

use std::collections::BTreeSet;

use crate::base::ids::{Digest, FencingToken};
use crate::rules::multi_region::{Home, MergedRecord};
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::record::{EventKind, HistoryEvent, Phase, Record, StoredAnswer};

/// What speaks against a verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The verdict was "not executed", and one of the grants that it released was completed.
    Executed,
    /// The verdict was "executed", and the region in doubt has returned without a grant that may have run.
    NotExecuted,
    /// The verdict was "executed", and other responses were reported.
    OtherResponses {
        /// The response of the verdict.
        verdict: StoredAnswer,
        /// The others.
        reported: BTreeSet<Digest>,
    },
}

/// Returns the token of the first verdict in a regional record that something speaks against, and what that is. `home` is
/// that of the merged record, and has to be read before it.
#[must_use]
pub(crate) fn evidence(
    own: &Record,
    merged: Option<&MergedRecord>,
    home: Option<&Home>,
) -> Option<(FencingToken, Evidence)> {
    let completions = completions(own, merged);
    let answering =
        own.history.iter().rposition(|event| [EventKind::Resolved, EventKind::Completed].contains(&event.kind));
    // A correction has the token of the verdict that it replaces.
    let is_in_force = |(place, event): &(usize, &HistoryEvent)| {
        let replaces = |later: &HistoryEvent| later.kind == EventKind::Resolved && later.token == event.token;
        event.kind == EventKind::Resolved && !own.history.iter().skip(place + 1).any(replaces)
    };
    let mut verdicts = own.history.iter().enumerate().filter(is_in_force);
    verdicts.find_map(|(place, &HistoryEvent { token, .. })| {
        let Some(verdict) = own.answer.filter(|_| Some(place) == answering) else {
            let was_released =
                |grant: FencingToken| grant <= token || token.is_presumed() && grant.epoch == token.epoch;
            return completions.iter().any(|(grant, _)| was_released(*grant)).then_some((token, Evidence::Executed));
        };
        let reported: BTreeSet<Digest> =
            completions.iter().map(|(_, envelope)| *envelope).filter(|other| *other != verdict.envelope).collect();
        if !reported.is_empty() {
            return Some((token, Evidence::OtherResponses { verdict, reported }));
        }
        is_unexecuted(own, verdict.token, merged?, home?).then_some((token, Evidence::NotExecuted))
    })
}

/// Adds a history to the record of an answer from another region, if that answer is a verdict on a key in doubt or has
/// displaced this region's own: the events of this region, and the answer.
#[must_use]
pub(crate) fn with_history(mut answered: Record, own: Option<Record>) -> Record {
    let is_displacing = own.as_ref().is_some_and(|own| own.answer.is_some());
    let Some(answer) = answered.answer.filter(|answer| is_displacing || answer.token.is_presumed()) else {
        return answered;
    };
    if let Some(own) = own {
        answered.history = own.history;
        answered.history_dropped = own.history_dropped;
    }
    let kind = if answer.token.is_presumed() { EventKind::Resolved } else { EventKind::Completed };
    answered.add_event(answer.dates().0, kind, answer.token, "in another region; retries get this response");
    answered.history.sort_by_key(|event| event.at);
    answered
}

/// The completed grants with their responses. The tokens of `local` grants in other regions cannot be compared with a
/// verdict's, and the conflict ledger has those.
fn completions(own: &Record, merged: Option<&MergedRecord>) -> Vec<(FencingToken, Digest)> {
    let replicated = merged.into_iter().flat_map(MergedRecord::completions).filter(|(name, _)| name.region.is_none());
    let mut all: Vec<_> = replicated.map(|(name, completion)| (name.fencing, completion.envelope)).collect();
    for attempt in &own.attempts {
        if let Phase::Completed { envelopes, .. } = &attempt.phase {
            all.extend(envelopes.iter().map(|envelope| (attempt.token, *envelope)));
        }
    }
    // The merged record has a corrected failure until the correction is replicated.
    all.retain(|(token, envelope)| !own.retracted.contains(&Retraction { token: *token, envelope: *envelope }));
    all
}

/// Whether all grants of the key are known by now, and none but the presumed one of the verdict may have run.
fn is_unexecuted(own: &Record, verdict: FencingToken, merged: &MergedRecord, home: &Home) -> bool {
    // A lost epoch that is retired looks settled, but leaves a horizon.
    let first_ms = own.history.first().map(|event| event.at.unix_ms());
    let is_all_known = home.is_settled(verdict.epoch) && home.horizon_ms < first_ms && merged.not_kept.is_empty();
    let may_have_run = merged.attempts.iter().any(|one| one.token.fencing != verdict && one.may_have_run());
    verdict.is_presumed() && is_all_known && !may_have_run
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{
        EndpointName, Epoch, FingerprintMethod, HomeId, IdempotencyKey, RecordKey, RegionName, TenantId,
    };
    use crate::base::time::LogTime;
    use crate::rules::multi_region::DecisionLimits;
    use crate::rules::multi_region::backfill::mutations_from_record;
    use crate::rules::policy::Severity;
    use crate::rules::reservation::record::Attempt;

    #[test]
    fn a_corrected_failure_that_is_still_merged_contradicts_nothing() {
        let (token, envelope, at) =
            (FencingToken { epoch: Epoch::FIRST, sequence: 1 }, Digest([5; 32]), LogTime::default());
        let record = |phase| {
            let fingerprint = FingerprintMethod::OPAQUE.fingerprint([1].into());
            let attempt = Attempt { token, number: 1, fingerprint, nonce: None, flagged: false, phase };
            Record::with_attempts(EndpointName::parse("pay").unwrap(), Severity::High.terms(), vec![attempt])
        };
        let mut failed = record(Phase::Completed { envelopes: vec![envelope], late: false });
        failed.answer = Some(StoredAnswer { token, envelope, completed_at: at, lag_ms: 0, expires_at: at });
        let key = RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse("k").unwrap() };
        let mut merged = MergedRecord::new(HomeId::parse("eu").unwrap());
        let changes = mutations_from_record(&key, &failed, Epoch::FIRST, &RegionName::parse("eu").unwrap());
        for attempt in changes.into_iter().flat_map(|change| change.attempts) {
            assert!(merged.merge_attempt(attempt, &DecisionLimits::STANDARD).is_empty());
        }
        let mut own = record(Phase::Released);
        own.add_event(at, EventKind::Resolved, token, "ada: the database was down");
        assert_eq!(evidence(&own, Some(&merged), None), Some((token, Evidence::Executed)));
        own.retracted.push(Retraction { token, envelope });
        assert_eq!(evidence(&own, Some(&merged), None), None);
    }
}
