//! Limits how often a repeated event is logged.

use std::time::Duration;

use crate::base::clock::{Monotonic, monotonic};

/// Counts a repeated event, which is logged at most once in a period.
#[derive(Debug)]
pub(crate) struct LogThrottle {
    period: Duration,
    count: u64,
    logged_at: Option<Monotonic>,
}

impl LogThrottle {
    /// `period` is the shortest time between two messages.
    #[must_use]
    pub(crate) const fn new(period: Duration) -> Self {
        Self { period, count: 0, logged_at: None }
    }

    /// Counts an event. If a message is due, returns the number of events since the last one.
    pub(crate) fn count(&mut self) -> Option<u64> {
        self.count = self.count.saturating_add(1);
        let now = monotonic();
        if self.logged_at.is_some_and(|at| now.since(at) < self.period) {
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_event_is_logged_once_per_period() {
        let mut repeated = LogThrottle::new(Duration::from_secs(600));
        assert_eq!(repeated.count(), Some(1));
        assert_eq!(repeated.count(), None);
        assert_eq!(repeated.count(), None);
        repeated.logged_at = None;
        assert_eq!(repeated.count(), Some(3));
    }
}
