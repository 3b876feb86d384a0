//! Counts what a node has noticed that could otherwise have led to a silent duplicate. Each kind has an alert.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::catalog;
use super::exposition::Page;
use super::instruments::Counter;
use crate::base::clock::{self, Monotonic};
use crate::base::platform;

/// For how long a hazard is a finding, as in its alert.
const RECENT: Duration = Duration::from_secs(3_600);

/// What a node has noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hazard {
    /// Another node was started on a data directory that it must not run on.
    OutdatedNode,
    /// A state that the rules exclude.
    BrokenInvariant,
    /// A service has reported another outcome than an operator had recorded.
    ContradictedVerdict,
}

static OUTDATED_NODES: Counter = Counter::new();
static BROKEN_INVARIANTS: Counter = Counter::new();
static CONTRADICTED_VERDICTS: Counter = Counter::new();

/// Counts a hazard.
pub(crate) fn count_hazard(hazard: Hazard) {
    match hazard {
        Hazard::OutdatedNode => OUTDATED_NODES.increment(),
        Hazard::BrokenInvariant => BROKEN_INVARIANTS.increment(),
        Hazard::ContradictedVerdict => CONTRADICTED_VERDICTS.increment(),
    }
    // Simulated nodes share a process, and each would report the hazards of all.
    if platform::simulated_machine().is_none() {
        *last_counted(hazard) = Some(clock::monotonic());
    }
}

/// Whether a hazard was counted in the last hour.
#[must_use]
pub(crate) fn is_recent_hazard(hazard: Hazard) -> bool {
    last_counted(hazard).is_some_and(|at| clock::monotonic().since(at) < RECENT)
}

fn last_counted(hazard: Hazard) -> MutexGuard<'static, Option<Monotonic>> {
    static OUTDATED_NODE: Mutex<Option<Monotonic>> = Mutex::new(None);
    static BROKEN_INVARIANT: Mutex<Option<Monotonic>> = Mutex::new(None);
    static CONTRADICTED_VERDICT: Mutex<Option<Monotonic>> = Mutex::new(None);
    let last = match hazard {
        Hazard::OutdatedNode => &OUTDATED_NODE,
        Hazard::BrokenInvariant => &BROKEN_INVARIANT,
        Hazard::ContradictedVerdict => &CONTRADICTED_VERDICT,
    };
    last.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn write(page: &mut Page) {
    let mut samples = page.metric(&catalog::HAZARDS);
    samples.value(&[&"outdated_node"], OUTDATED_NODES.get());
    samples.value(&[&"broken_invariant"], BROKEN_INVARIANTS.get());
    samples.value(&[&"contradicted_verdict"], CONTRADICTED_VERDICTS.get());
}
