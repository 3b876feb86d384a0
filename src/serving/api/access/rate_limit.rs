//! Limits the rate of what a caller can cause before it is authenticated. Each key has a rate of its own, so that one
//! caller does not use up that of another.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::limits;

/// The events of this much time may come at once.
const BURST: Duration = Duration::from_secs(1);
/// A key that stays above its rate owes at most this much time, so it recovers soon after it stops.
const MAX_DEBT: Duration = Duration::from_secs(3);

/// A leaky bucket for each key.
pub(crate) struct RateLimit<K> {
    /// The time in which one event drains.
    interval: Duration,
    empty_at: Mutex<BTreeMap<K, Monotonic>>,
}

impl<K: Ord> RateLimit<K> {
    pub(crate) fn per_second(events: u32) -> Self {
        Self { interval: Duration::from_secs(1) / events, empty_at: Mutex::default() }
    }

    /// Counts an event if the rate of its key allows it, and returns whether it does.
    pub(crate) fn admit(&self, key: K, now: Monotonic) -> bool {
        let is_allowed = !self.is_reached(&key, now);
        if is_allowed {
            self.count(key, now);
        }
        is_allowed
    }

    /// Whether one more event would exceed the rate of a key.
    pub(super) fn is_reached(&self, key: &K, now: Monotonic) -> bool {
        self.buckets().get(key).is_some_and(|empty_at| empty_at.since(now) + self.interval > BURST)
    }

    /// Counts an event, also one above the rate.
    pub(super) fn count(&self, key: K, now: Monotonic) {
        let mut buckets = self.buckets();
        if buckets.len() >= limits::MAX_RATE_LIMITED_CALLERS {
            // Each key gets one more burst. Refusing new keys would lock out callers that have done nothing.
            buckets.clear();
        }
        let empty_at = buckets.entry(key).or_insert(now);
        *empty_at = now.plus((empty_at.since(now) + self.interval).min(MAX_DEBT));
    }

    fn buckets(&self) -> MutexGuard<'_, BTreeMap<K, Monotonic>> {
        self.empty_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Monotonic {
        Monotonic::at(Duration::from_millis(ms))
    }

    #[test]
    fn each_key_gets_a_burst_and_then_its_rate() {
        let limit = RateLimit::per_second(10);
        for key in ["a", "b"] {
            assert_eq!((0..100).filter(|_| limit.admit(key, at(0))).count(), 10);
        }
        assert_eq!((1..=5_000).filter(|ms| limit.admit("a", at(*ms))).count(), 50);
    }

    #[test]
    fn a_key_recovers_soon_after_any_number_of_events() {
        let limit = RateLimit::per_second(10);
        for _ in 0..1_000 {
            limit.count("a", at(0));
        }
        assert!(limit.is_reached(&"a", at(2_000)));
        assert!(!limit.is_reached(&"a", at(2_100)));
    }

    #[test]
    fn many_keys_neither_fill_memory_nor_keep_a_new_one_out() {
        let limit = RateLimit::per_second(1);
        assert!((0..=limits::MAX_RATE_LIMITED_CALLERS).all(|key| limit.admit(key, at(0))));
        assert!(limit.buckets().len() <= limits::MAX_RATE_LIMITED_CALLERS);
    }
}
