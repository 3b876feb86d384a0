//! The decisions of `holdfast reconcile --seal`, which keeps every key of a file from running again.
//!
//! | the key is | step |
//! |---|---|
//! | completed | none |
//! | absent or released | seal it: reserve it with the fingerprint of a seal, and complete that grant |
//! | in progress | wait for the end of its lease, which began anew when the restored node started |
//! | lapsed, or its outcome is unknown | record the response for its request |
//! | unfinished with a checkpoint, or of another endpoint | report it |
//!
//! Unlike those of a plan, these seals do not end with Resolve. Each Resolve is an entry of the audit log, and one lost
//! hour would displace the entries from which erasures are listed. A run resolves one *marker* key in their place.

use std::collections::BTreeSet;

use super::key_forms::KeyForm;
use super::record::{Found, Grant, KeyRecord};
use crate::base::humanize::duration;
use crate::base::limits;
use crate::rules::reservation::record::RecordState;

/// The beginning of a marker key.
pub(crate) const MARKER_PREFIX: &str = "holdfast-seal.";

/// A key that was looked up.
#[derive(Clone, Debug)]
pub(crate) struct Standing {
    /// Its record.
    pub found: Found,
    /// The length of its lease.
    pub lease_ms: u32,
    /// How long its response is kept from its completion on.
    pub kept_ms: u64,
}

/// What to do next for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SealStep {
    /// Nothing: no retry runs.
    Done,
    /// Reserve it with the fingerprint of a seal, and complete it.
    Seal,
    /// Resolve this grant as executed.
    Resolve(Grant),
    /// Claim it, and complete it.
    Claim,
    /// Look it up again later, for this reason.
    Wait(String),
    /// Report that it stays unprotected, for this reason.
    Report(String),
}

/// What the lookups of all keys of a file have shown, before anything is changed.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    endpoint: String,
    policy_retention_ms: u64,
    /// The forms of the keys that requests to the endpoint have had. Seals prove nothing: an earlier run may have made
    /// them from the same wrong file.
    common_forms: BTreeSet<KeyForm>,
    longest_kept_ms: u64,
    unfinished: usize,
    /// Whether the file has an effect that the backup knew nothing of. A seal counts, or a second run would be refused.
    has_lost_key: bool,
    example: Option<String>,
    other_endpoint: Option<String>,
}

impl Standing {
    /// A key that is absent, or was released before a restore.
    pub(crate) const FREE: Self = Self { found: Found::Nothing, lease_ms: 0, kept_ms: 0 };
}

impl Survey {
    /// Begins the survey of an endpoint whose policy has this retention.
    #[must_use]
    pub(crate) fn new(endpoint: &str, policy_retention_ms: u64) -> Self {
        Self { endpoint: endpoint.to_owned(), policy_retention_ms, ..Self::default() }
    }

    /// Notes a key of the file.
    pub(crate) fn add(&mut self, key: &str, standing: &Standing) {
        self.example.get_or_insert_with(|| key.to_owned());
        self.has_lost_key |=
            !matches!(&standing.found, Found::Record(record) if !record.is_seal && !record.state.is_free());
        let Found::Record(record @ KeyRecord { is_seal: false, .. }) = &standing.found else { return };
        if record.endpoint != self.endpoint {
            self.other_endpoint.get_or_insert_with(|| record.endpoint.clone());
            return;
        }
        self.common_forms.insert(KeyForm::of(key));
        self.longest_kept_ms = self.longest_kept_ms.max(standing.kept_ms);
        self.unfinished += usize::from(record.state != RecordState::Completed);
    }

    /// Whether the file has a key that a request to the endpoint has had.
    #[must_use]
    pub(crate) fn has_common_key(&self) -> bool {
        !self.common_forms.is_empty()
    }

    /// Takes the operator's word that the endpoint stores keys of this key's form.
    pub(crate) fn confirm(&mut self, key: &str) {
        self.common_forms.insert(KeyForm::of(key));
    }

    /// Whether the file has an effect that the backup knew nothing of. All keys have to be added before.
    pub(crate) const fn has_lost_key(&self) -> bool {
        self.has_lost_key
    }

    /// Why the file may have no common key, and what to do. `stored` is any key of the endpoint, if one was found.
    #[must_use]
    pub(crate) fn likely_cause(&self, stored: Option<&str>) -> String {
        const EARLIER: &str = "let the export begin before the backup";
        match (&self.example, &self.other_endpoint, stored) {
            (None, _, _) => format!("the file has no effects: {EARLIER}"),
            (Some(_), Some(other), _) => format!("the store has keys of the file under {other:?}: check --endpoint"),
            (Some(example), None, Some(stored)) => {
                let cause = KeyForm::of(example).difference(KeyForm::of(stored)).map_or_else(
                    || format!("{EARLIER}, or check --key-column, --key-name and the scopes"),
                    str::to_owned,
                );
                format!("{cause} (the file has {example}, the store {stored})")
            }
            (Some(example), None, None) => format!(
                "check --tenant and --endpoint, {EARLIER}, and check that {example} is a key as the store had it, \
                 with its scope and no child key"
            ),
        }
    }

    /// The retention to request, if callers request more than the policy gives. A webhook keeps its events for 31 days,
    /// so a seal with the 3 days of its policy would let a later delivery run.
    #[must_use]
    pub(crate) fn retention_ms(&self) -> Option<u64> {
        // The retention of a tagged key counts from its own time, which is ahead if its client's clock is.
        let is_longer = self.longest_kept_ms > self.policy_retention_ms.saturating_add(limits::TARGET_CLOCK_SKEW_MS);
        is_longer.then_some(self.longest_kept_ms.min(*limits::RETENTION_MS.end()))
    }

    /// The next step for a key. All keys have to be added before.
    #[must_use]
    pub(crate) fn next(&self, standing: &Standing) -> SealStep {
        let record = match &standing.found {
            Found::Record(record) => record,
            Found::Nothing => return SealStep::Seal,
            Found::InDoubt(grant) => return SealStep::Resolve(*grant),
            Found::Unanswered(why) => return SealStep::Report(why.clone()),
        };
        // A verdict is signed, and is compared with what the service reports later. But it cannot set a retention.
        let may_resolve = self.retention_ms().is_none() && self.unfinished <= limits::MAX_REPORTED_CHANGES;
        match record.state {
            RecordState::Completed => SealStep::Done,
            _ if record.has_checkpoint => {
                SealStep::Report("it has a checkpoint, so later steps may be missing: recover or resolve it".to_owned())
            }
            RecordState::Absent | RecordState::Released => SealStep::Seal,
            _ if record.endpoint != self.endpoint => {
                SealStep::Report(format!("it is unfinished under {:?}: seal with that --endpoint", record.endpoint))
            }
            RecordState::InProgress if record.is_seal => SealStep::Seal,
            RecordState::InProgress if standing.lease_ms > limits::MAX_AWAITED_LEASE_MS => SealStep::Report(format!(
                "it is in progress: run the command again when its lease of {} has ended",
                duration(standing.lease_ms.into())
            )),
            RecordState::InProgress => SealStep::Wait("the lease of an attempt has not ended".to_owned()),
            RecordState::Lapsed | RecordState::OutcomeUnknown if may_resolve && !record.is_seal => {
                SealStep::Resolve(record.grant)
            }
            RecordState::Lapsed | RecordState::OutcomeUnknown => SealStep::Claim,
        }
    }

    /// Why a key of the file is probably not the one that its retry has. All keys have to be added before.
    #[must_use]
    pub(crate) fn doubt(&self, key: &str) -> Option<&'static str> {
        KeyForm::of(key).unlike(&self.common_forms)
    }
}
