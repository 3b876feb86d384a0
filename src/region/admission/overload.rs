//! Refuses work by measured delay ([ADR 0039](../../../docs/internals/adr/0039-overload.md)).
//!
//! Every completion, extension and vote follows from a grant. So [`GrantGate`] limits only new grants, and thereby keeps
//! the queues short for all other work. [`Saturation`] refuses replays too, if that is not enough. [`Shedding`]
//! makes the admitted work cheaper meanwhile.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::limits;
use crate::rules::policy::Severity;

/// The time over which the rate of grants is averaged, in seconds.
const RATE_WINDOW_S: f64 = 1.0;
/// No grant is refused before one has waited for this fraction of the allowed delay.
const EVIDENCE_DIVISOR: u32 = 3;

/// The grants that the leader of a partition has admitted and not committed yet.
#[derive(Debug, Default)]
pub(crate) struct GrantGate(Mutex<Admitted>);

#[derive(Debug, Default)]
struct Admitted {
    /// When each was admitted, from the oldest on. `None` for those that have left before it.
    entered_at: VecDeque<Option<Monotonic>>,
    /// The number of the first of them.
    first: usize,
    running: usize,
    /// Grants per second, at the time of the last one.
    rate: Option<(f64, Monotonic)>,
}

/// The place of an admitted grant. It is free again when this is dropped.
#[derive(Debug)]
pub(crate) struct GrantPermit {
    gate: Arc<GrantGate>,
    number: usize,
    /// Whether a grant of the lowest severity would have been refused in its place.
    pub(crate) is_delayed: bool,
}

impl GrantGate {
    /// Admits a grant, unless those before it are delayed and would, at the recent rate, delay it for longer than its
    /// severity allows. The region has `partitions` gates. `round_trip` is what a grant takes without any queue.
    pub(crate) fn enter(
        self: &Arc<Self>,
        severity: Severity,
        partitions: usize,
        round_trip: impl FnOnce() -> Duration,
        now: Monotonic,
    ) -> Option<GrantPermit> {
        let steps: u8 = match severity {
            Severity::Low => 1,
            Severity::Medium => 2,
            Severity::High => 3,
            Severity::Critical => 4,
        };
        let round_trip = LazyCell::new(round_trip);
        let mut admitted = self.admitted();
        let is_full = |steps: u8| {
            let assured = limits::ASSURED_GRANTS_STEP.div_ceil(partitions) * usize::from(steps);
            let allowed = Duration::from_millis(limits::GRANT_DELAY_STEP_MS) * u32::from(steps);
            admitted.running >= assured && admitted.would_exceed(allowed, *round_trip, now)
        };
        let is_delayed = is_full(1);
        if is_delayed && is_full(steps) {
            return None;
        }
        Some(self.add(&mut admitted, is_delayed, now))
    }

    /// Admits a grant whatever the delay is.
    pub(crate) fn enter_anyway(self: &Arc<Self>, now: Monotonic) -> GrantPermit {
        self.add(&mut self.admitted(), true, now)
    }

    fn add(self: &Arc<Self>, admitted: &mut Admitted, is_delayed: bool, now: Monotonic) -> GrantPermit {
        let number = admitted.first + admitted.entered_at.len();
        admitted.entered_at.push_back(Some(now));
        admitted.running += 1;
        GrantPermit { gate: Arc::clone(self), number, is_delayed }
    }

    fn admitted(&self) -> MutexGuard<'_, Admitted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Admitted {
    /// The rate shows what a partition can do only while grants wait. Before that, a burst is admitted whole.
    fn would_exceed(&self, allowed: Duration, round_trip: Duration, now: Monotonic) -> bool {
        let oldest = self.entered_at.front().copied().flatten().unwrap_or(now);
        let is_delayed = now.since(oldest) > round_trip + allowed / EVIDENCE_DIVISOR;
        is_delayed && self.running as f64 >= self.rate_at(now) * (round_trip + allowed).as_secs_f64()
    }

    fn rate_at(&self, now: Monotonic) -> f64 {
        self.rate.map_or(0.0, |(rate, at)| rate * (-now.since(at).as_secs_f64() / RATE_WINDOW_S).exp())
    }
}

impl GrantPermit {
    /// Counts the grant as committed. One that fails or is abandoned does not add to the rate.
    pub(crate) fn committed(self, now: Monotonic) {
        let mut admitted = self.gate.admitted();
        admitted.rate = Some((admitted.rate_at(now) + RATE_WINDOW_S.recip(), now));
    }
}

impl Drop for GrantPermit {
    fn drop(&mut self) {
        let mut admitted = self.gate.admitted();
        let place = self.number - admitted.first;
        *admitted.entered_at.get_mut(place).expect("a place is kept until its permit is dropped") = None;
        admitted.running -= 1;
        while admitted.entered_at.pop_front_if(|at| at.is_none()).is_some() {
            admitted.first += 1;
        }
    }
}

/// The share of new grants that the gates of a node delay or refuse.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    prompt: AtomicU32,
    delayed: AtomicU32,
}

impl Shedding {
    /// Counts the decision of a gate.
    pub(crate) fn count(&self, is_prompt: bool) {
        let counter = if is_prompt { &self.prompt } else { &self.delayed };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// The period at which partitions write their batches until the next beat, on which this is called again. Zero if
    /// they write at once. Each call forgets a quarter of the counts, so they are those of about a second.
    pub(crate) fn next_batch_period(&self) -> Duration {
        let [prompt, delayed] = [&self.prompt, &self.delayed].map(|counter| {
            let count = counter.load(Ordering::Relaxed);
            counter.fetch_sub(count.div_ceil(4), Ordering::Relaxed);
            u64::from(count)
        });
        let percent = 100 * delayed / (prompt + delayed).max(limits::SHEDDING_SAMPLE_CALLS);
        let reached = limits::SHEDDING_BATCH_PERIODS.into_iter().rfind(|(from_percent, _)| percent >= *from_percent);
        reached.map_or(Duration::ZERO, |(_, period_ms)| Duration::from_millis(period_ms))
    }
}

/// For how many beats in a row the node's tasks have run far too late.
#[derive(Debug, Default)]
pub(crate) struct Saturation(AtomicU32);

impl Saturation {
    /// Records how late a task was continued on a beat.
    pub(crate) fn record(&self, late: Duration) {
        let is_late = late >= Duration::from_millis(limits::SATURATED_DELAY_MS);
        let beats = if is_late { self.0.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        self.0.store(beats, Ordering::Relaxed);
    }

    /// Whether Reserves are refused before their key is read.
    pub(crate) fn is_reached(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= limits::SATURATED_BEATS
    }
}

#[cfg(test)]
mod tests;
