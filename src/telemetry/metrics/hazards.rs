//! Counts what a node has noticed that could otherwise have led to a silent duplicate. Each kind has an alert.

use super::catalog;
use super::exposition::Page;
use super::instruments::Counter;

/// What a node has noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hazard {
    /// Another node was started on a data directory that it must not run on.
    OutdatedNode,
    /// A state that the rules exclude.
    BrokenInvariant,
}

static OUTDATED_NODES: Counter = Counter::new();
static BROKEN_INVARIANTS: Counter = Counter::new();

/// Counts a hazard.
pub fn count_hazard(hazard: Hazard) {
    match hazard {
        Hazard::OutdatedNode => OUTDATED_NODES.increment(),
        Hazard::BrokenInvariant => BROKEN_INVARIANTS.increment(),
    }
}

pub(super) fn write(page: &mut Page) {
    let mut samples = page.metric(&catalog::HAZARDS);
    samples.value(&[&"outdated_node"], OUTDATED_NODES.get());
    samples.value(&[&"broken_invariant"], BROKEN_INVARIANTS.get());
}
