//! Presume: records a grant that an unreachable region may have made (R22). From then on the key is like any whose
//! holder reports nothing: it lapses, and then its terms decide.
//!
//! The real token is unknown, so the grant has the [presumed token](FencingToken::presumed) of its epoch. No client
//! ever gets that token. `multi_region::doubt` decides when a grant is presumed.

use crate::base::ids::{EndpointName, Epoch, FencingToken, Fingerprint};
use crate::base::time::LogTime;
use crate::rules::reservation::command::KeyContext;
use crate::rules::reservation::record::{Attempt, EventKind, GrantTerms, Phase, Record};
use crate::rules::reservation::reply::{KeyDecision, KeyReply};
use crate::rules::reservation::settle::set_idle_expiry;

/// The digest of an intent for several different requests. No request has it.
const UNKNOWN_REQUEST: &[u8] = b"holdfast unknown request";

/// What a region was about to grant when it asked for votes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The endpoint.
    pub endpoint: EndpointName,
    /// The terms of the grant.
    pub terms: GrantTerms,
    /// The region's log time when it asked, which is before the grant.
    pub at: LogTime,
}

impl Intent {
    /// The intent that stands for both, in whatever order they arrive. Of two different requests it is unknown which
    /// was granted, so it is for neither.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let unknown = || Fingerprint { version: 0, selection: 0, digest: UNKNOWN_REQUEST.into(), owner: None };
        Self {
            fingerprint: if self.fingerprint == other.fingerprint { self.fingerprint } else { unknown() },
            endpoint: self.endpoint.max(other.endpoint),
            terms: self.terms.strongest(other.terms),
            at: self.at.min(other.at),
        }
    }
}

/// Records a grant that an ended epoch may have made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Presume {
    /// The epoch.
    pub epoch: Epoch,
    /// What it was about to grant.
    pub intent: Intent,
    /// Whether the holder may still work. The grant then gets a whole lease, unless the record has another grant that
    /// may have executed.
    pub may_run: bool,
}

/// Whether a grant shows that the hidden grants of `epoch` were taken into account: it is their presumed one, or later.
#[must_use]
pub(crate) fn accounts_for(grant: FencingToken, epoch: Epoch) -> bool {
    grant.epoch > epoch || grant == FencingToken::presumed(epoch)
}

/// Whether a presumed grant, or its claim, is for one of several requests. None is a mismatch without an answer.
pub(super) fn is_for_unknown_request(attempt: &Attempt) -> bool {
    *attempt.fingerprint.digest == *UNKNOWN_REQUEST
}

/// Adds the presumed grant, unless the key is answered or the record accounts for its epoch.
pub(super) fn presume(record: Option<&Record>, presume: &Presume, context: &KeyContext) -> KeyDecision {
    let Presume { epoch, intent, may_run } = presume;
    let new = || Record::with_attempts(intent.endpoint.clone(), intent.terms, Vec::with_capacity(1));
    let mut next = record.cloned().unwrap_or_else(new);
    if next.is_answered() || next.attempts.iter().any(|attempt| accounts_for(attempt.token, *epoch)) {
        return KeyDecision::unchanged(KeyReply::Ignored);
    }
    let token = FencingToken::presumed(*epoch);
    let place = next.attempts.partition_point(|attempt| attempt.token < token);
    let number = next.attempts.iter().take(place).next_back().map_or(1, |before| before.number.saturating_add(1));
    let is_free = next.state().is_free();
    // As in an import the lease is not the first, so `Void` cannot revoke the grant.
    let in_progress = Phase::InProgress { lease_ms: intent.terms.lease_ms, lease_revision: 1 };
    let phase = if *may_run && is_free { in_progress } else { Phase::Lapsed };
    let fingerprint = intent.fingerprint.clone();
    next.attempts.insert(place, Attempt { token, number, fingerprint, nonce: None, flagged: false, phase });
    if is_free {
        next.endpoint = intent.endpoint.clone();
    }
    next.terms = intent.terms.at_least(next.terms);
    // Workers and reconciliations take the first event for the time from which the key can have had an effect.
    let at = if next.history.is_empty() { intent.at.min(context.date()) } else { context.date() };
    next.add_event(at, EventKind::Presumed, token, "");
    next.set_position(context);
    set_idle_expiry(&mut next, context);
    KeyDecision::changed(KeyReply::Presumed, next)
}
