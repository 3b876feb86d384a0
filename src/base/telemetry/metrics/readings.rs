//! The values of counters, for the console. They are the same that the page of metrics shows.

use super::instruments::Counter;
use super::recorders::{CALLS, DURATIONS, OVERLOADS, RESERVES};
use super::retries::RETRIES;
pub(crate) use super::security::{has_expired_certificate, tls_state};
use super::{Method, Outcome};

/// Sums since the start of the process.
#[derive(Clone, Debug)]
pub(crate) struct Totals {
    /// Calls of clients.
    pub calls: u64,
    /// Reserve calls that were not granted because their key had been granted before.
    pub duplicates_prevented: u64,
    /// Refusals because a resource of the node was full.
    pub overloads: u64,
    /// Calls that ended without an outcome, and may have been executed.
    pub indefinite: u64,
    /// Reserve calls, without those that may wait for another attempt: their duration is that of the service.
    /// In the buckets of [`LATENCIES`](super::catalog::LATENCIES).
    pub reserve_durations: Vec<u64>,
}

/// Reads the totals.
#[must_use]
pub(crate) fn totals() -> Totals {
    let mut duplicates_prevented = 0;
    RETRIES.for_each(|_, [prevented, ..]| duplicates_prevented += prevented.get());
    let indefinite = CALLS.iter().filter_map(|row| row.get(Outcome::FailedIndefinite.at()));
    let at_once = DURATIONS.get(Method::Reserve.at()).into_iter().flat_map(|durations| durations.counts());
    Totals {
        calls: CALLS.iter().flatten().map(Counter::get).sum(),
        duplicates_prevented,
        overloads: OVERLOADS.iter().map(Counter::get).sum(),
        indefinite: indefinite.map(Counter::get).sum(),
        reserve_durations: at_once.collect(),
    }
}

/// Calls `read` with the tenant, endpoint and client version of each label set of Reserve calls, and its counts.
pub(crate) fn for_each_client(mut read: impl FnMut([&str; 3], &dyn Fn(Outcome) -> u64)) {
    RESERVES.for_each(|[tenant, endpoint, _, version], counters| {
        read([tenant, endpoint, version], &|outcome| counters.get(outcome.at()).map_or(0, Counter::get));
    });
}
