//! Refuses the request of another caller, and remembers why, so that the owner of the service can learn it.
//!
//! Strangers can cause such refusals at will, so they are kept in the leader's memory and never in the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, RecordKey, TenantId};
use crate::base::limits;
use crate::region::calls::{ReserveCall, ReserveOutcome};
use crate::rules::caller::{Difference, Judgement};
use crate::rules::reservation::Record;

/// The last refusals of this node.
#[derive(Default)]
pub(crate) struct OtherCallers(Mutex<Remembered>);

#[derive(Default)]
struct Remembered {
    /// The oldest first.
    refusals: VecDeque<(RecordKey, String)>,
    warned_at: BTreeMap<(TenantId, EndpointName), Monotonic>,
}

/// The outcome of a call whose caller is not known to own the record. An error has a difference that is worth remembering.
pub(super) fn outcome(call: &ReserveCall, record: &Record) -> Result<ReserveOutcome, Difference> {
    match call.judge_caller(record) {
        Some(Judgement::Other(difference)) if difference.is_known() => Err(difference),
        Some(Judgement::NeedsDigest(fields)) => Ok(ReserveOutcome::NeedsDigest(fields)),
        Some(Judgement::NeedsNewerClient) => {
            Ok(ReserveOutcome::InProgress { retry_after: Duration::from_millis(limits::NEWER_CLIENT_RETRY_MS) })
        }
        Some(Judgement::Other(_) | Judgement::Same) | None => {
            Ok(ReserveOutcome::OtherCaller { advice: Difference::default().advice() })
        }
    }
}

impl OtherCallers {
    /// Returns the outcome of such a call, and remembers a refusal.
    pub(super) fn refuse(&self, call: &ReserveCall, record: &Record, now: Monotonic) -> ReserveOutcome {
        outcome(call, record).unwrap_or_else(|difference| {
            let advice = difference.advice();
            self.remembered().add(call, &advice, now);
            ReserveOutcome::OtherCaller { advice }
        })
    }

    /// The advice on the last refusal of a key.
    pub(super) fn of_key(&self, key: &RecordKey) -> Option<String> {
        self.remembered().refusals.iter().rfind(|(refused, _)| refused == key).map(|(_, advice)| advice.clone())
    }

    fn remembered(&self) -> MutexGuard<'_, Remembered> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Remembered {
    fn add(&mut self, call: &ReserveCall, advice: &str, now: Monotonic) {
        if self.refusals.len() >= limits::MAX_REMEMBERED_REFUSALS {
            self.refusals.pop_front();
        }
        self.refusals.push_back((call.key.clone(), advice.to_owned()));
        self.warned_at.retain(|_, at| now.since(*at) < Duration::from_millis(limits::REFUSAL_WARNING_MS));
        let endpoint = (call.key.tenant.clone(), call.endpoint.clone());
        if self.warned_at.len() < limits::MAX_REMEMBERED_REFUSALS && !self.warned_at.contains_key(&endpoint) {
            let (tenant, name) = (endpoint.0.as_str(), endpoint.1.as_str());
            tracing::warn!(tenant, endpoint = name, advice, "a request was refused as another caller's");
            self.warned_at.insert(endpoint, now);
        }
    }
}
