//! Counts spans, on nodes and gateways.

use std::sync::OnceLock;

use super::catalog;
use super::exposition::Page;
use super::instruments::Counter;

/// Exported and dropped spans. Not set in a process that exports none.
static SPANS: OnceLock<[Counter; 2]> = OnceLock::new();

/// Counts spans that the collector took, or that were dropped.
pub(crate) fn count_spans(spans: usize, is_exported: bool) {
    let [exported, dropped] = SPANS.get_or_init(|| [const { Counter::new() }; 2]);
    (if is_exported { exported } else { dropped }).add(u64::try_from(spans).unwrap_or(u64::MAX));
}

pub(super) fn write(page: &mut Page) {
    let mut samples = page.metric(&catalog::SPANS);
    for (outcome, counter) in ["exported", "dropped"].iter().zip(SPANS.get().into_iter().flatten()) {
        samples.value(&[outcome], counter.get());
    }
}
