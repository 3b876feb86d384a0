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
use crate::reports::health::{Finding, kinds};
use crate::rules::caller::{Difference, Judgement};
use crate::rules::reservation::Record;

/// The last refusals of this node.
#[derive(Default)]
pub(crate) struct OtherCallers(Mutex<Remembered>);

#[derive(Default)]
struct Remembered {
    /// The oldest first.
    refusals: VecDeque<(RecordKey, String)>,
    /// The last warning about each endpoint.
    warnings: BTreeMap<(TenantId, EndpointName), (Monotonic, String)>,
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

    /// One finding for each endpoint with a recent refusal.
    pub(crate) fn findings(&self, now: Monotonic) -> Vec<Finding> {
        let remembered = self.remembered();
        let recent = remembered.warnings.iter().filter(|(_, (at, _))| is_within(limits::REFUSAL_FINDING_MS, *at, now));
        let finding = |((tenant, endpoint), (_, advice)): (&(TenantId, EndpointName), &(Monotonic, String))| Finding {
            kind: &kinds::OTHER_CALLERS,
            summary: format!("A request on {endpoint} of {tenant} was refused as another caller's: {advice}"),
            advice: "It has not run. If it was a correct retry, its caller has not got the response of its first request.",
        };
        recent.take(kinds::MAX_OF_A_KIND).map(finding).collect()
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
        let endpoint = (call.key.tenant.clone(), call.endpoint.clone());
        if self.warnings.get(&endpoint).is_some_and(|(at, _)| is_within(limits::REFUSAL_WARNING_MS, *at, now)) {
            return;
        }
        self.warnings.retain(|_, (at, _)| is_within(limits::REFUSAL_FINDING_MS, *at, now));
        if self.warnings.len() < limits::MAX_REMEMBERED_REFUSALS {
            let (tenant, name) = (endpoint.0.as_str(), endpoint.1.as_str());
            tracing::warn!(tenant, endpoint = name, advice, "a request was refused as another caller's");
            self.warnings.insert(endpoint, (now, advice.to_owned()));
        }
    }
}

fn is_within(period_ms: u64, at: Monotonic, now: Monotonic) -> bool {
    now.since(at) < Duration::from_millis(period_ms)
}
