//! Counters and histograms. Recording a value takes a few atomic additions and no allocation.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::catalog::Buckets;

/// A number that only grows.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Creates a counter at zero.
    #[must_use]
    pub(crate) const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Adds one.
    pub(crate) fn increment(&self) {
        self.add(1);
    }

    /// Adds `more`.
    pub(crate) fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// The current value.
    #[must_use]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Maximum number of buckets in a histogram, including the one for all larger values.
const MAX_BUCKETS: usize = 18;

/// Distribution of values over buckets. Durations are stored in nanoseconds.
#[derive(Debug)]
pub(crate) struct Histogram {
    buckets: Buckets,
    counts: [AtomicU64; MAX_BUCKETS],
    sum: AtomicU64,
}

impl Histogram {
    /// Creates an empty histogram.
    #[must_use]
    pub(crate) const fn new(buckets: Buckets) -> Self {
        assert!(buckets.bounds().len() < MAX_BUCKETS, "the last bucket counts all larger values");
        Self { buckets, counts: [const { AtomicU64::new(0) }; MAX_BUCKETS], sum: AtomicU64::new(0) }
    }

    /// Records a duration.
    pub(crate) fn observe_duration(&self, duration: Duration) {
        self.observe(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Records a size or a count.
    pub(crate) fn observe_size(&self, size: usize) {
        self.observe(u64::try_from(size).unwrap_or(u64::MAX));
    }

    fn observe(&self, value: u64) {
        let at = self.buckets.bounds().partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get(at) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// The buckets.
    pub(super) fn buckets(&self) -> Buckets {
        self.buckets
    }

    /// Number of values in each bucket, in the order of the bounds. The last one has all larger values.
    pub(super) fn counts(&self) -> impl Iterator<Item = u64> + '_ {
        let used = self.buckets.bounds().len().saturating_add(1);
        self.counts.iter().take(used).map(|count| count.load(Ordering::Relaxed))
    }

    /// The sum of all values.
    pub(super) fn sum(&self) -> u64 {
        self.sum.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_on_a_bound_is_in_its_bucket() {
        let histogram = Histogram::new(Buckets::Sizes(&[1, 10]));
        for size in [0, 1, 2, 10, 11, usize::MAX] {
            histogram.observe_size(size);
        }
        assert_eq!(histogram.counts().collect::<Vec<_>>(), [2, 2, 2]);
    }

    #[test]
    fn durations_are_summed_in_nanoseconds() {
        let histogram = Histogram::new(Buckets::Durations(&[1_000, 2_000]));
        histogram.observe_duration(Duration::from_nanos(1_500));
        histogram.observe_duration(Duration::from_secs(1));
        assert_eq!(histogram.counts().collect::<Vec<_>>(), [0, 1, 1]);
        assert_eq!(histogram.sum(), 1_000_001_500);
    }
}
