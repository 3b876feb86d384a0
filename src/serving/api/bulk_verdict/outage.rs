//! Finds the keys for which "nothing ran in this period" may be false.
//!
//! An operator's period begins a little before the trouble. A request that began then may have charged, and have failed at
//! its second statement, with the same 500 as all later ones. The store does not know when the trouble began, but it had
//! begun when the first failure was reported. So a request counts only if another one of its endpoint had just failed.

use std::collections::BTreeMap;

use holdfast_client::proto::v1;

use super::selection::SelectedKey;
use crate::base::limits::OUTAGE_EVIDENCE_MS;

/// The failures of a period.
#[derive(Debug)]
pub(super) struct Outage {
    /// For each endpoint and second, when its first failure was reported, in milliseconds since the Unix epoch.
    failures: BTreeMap<String, BTreeMap<u64, u64>>,
    /// The operator has selected keys by their cause, and so has judged that.
    is_cause_chosen: bool,
}

/// Why a request may have run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// It may have been running when the trouble began.
    WasRunning,
    /// Its service has reported no failure, so nothing shows where it has stopped.
    NoFailure,
}

impl Outage {
    /// `cause` is that of the operator's filter.
    pub(super) fn new(cause: &str) -> Self {
        let is_cause_chosen = !["", "status"].iter().any(|broad| cause.trim().eq_ignore_ascii_case(broad));
        Self { failures: BTreeMap::new(), is_cause_chosen }
    }

    /// Takes a listed key as evidence of the trouble.
    pub(super) fn note(&mut self, key: &v1::KeySummary) {
        let at = key.failed_at_unix_ms;
        if at > 0 && is_failure_of_service(&key.cause) {
            let first = self.failures.entry(key.endpoint.clone()).or_default().entry(at / 1_000).or_insert(at);
            *first = at.min(*first);
        }
    }

    /// Why the key must not be released, by the failures so far. More of them only remove doubts.
    pub(super) fn doubt(&self, key: &SelectedKey) -> Option<Doubt> {
        if !is_failure_of_service(&key.cause) {
            return (!self.is_cause_chosen).then_some(Doubt::NoFailure);
        }
        let began_at = key.began_at_unix_ms;
        let seconds = began_at.saturating_sub(*OUTAGE_EVIDENCE_MS.end()) / 1_000..=began_at / 1_000;
        let mut failures = self.failures.get(&*key.endpoint).into_iter().flat_map(|all| all.range(seconds.clone()));
        let follows_failure = failures.any(|(_, at)| OUTAGE_EVIDENCE_MS.contains(&began_at.saturating_sub(*at)));
        (!follows_failure).then_some(Doubt::WasRunning)
    }
}

impl Doubt {
    pub(super) fn reason(self, cause: &str) -> String {
        match self {
            Self::WasRunning => {
                "it may have been running when the trouble began: no other request had just failed".to_owned()
            }
            Self::NoFailure => format!("its cause is {cause:?}, so it may have run on or crashed after its effect"),
        }
    }
}

/// A 408, 502 or 504 comes from timeout middleware or a proxy, which has not seen the handler's end.
fn is_failure_of_service(cause: &str) -> bool {
    match cause.split_once(' ').unwrap_or((cause, "")) {
        ("status", status) => !["408", "502", "504"].contains(&status),
        (kind, _) => kind == "exception",
    }
}
