//! How long the writes of a node's log take, each with its sync.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;

/// The writes of which the median is taken. With syncs of a second, it shows during the third.
const SAMPLES: usize = 5;

/// The durations of the last writes. Clones share them.
#[derive(Clone, Default)]
pub(super) struct SyncTimes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// When the current write began, if there is one.
    begun: Option<Monotonic>,
    /// The newest first.
    last: [Duration; SAMPLES],
}

impl SyncTimes {
    pub(super) fn begin(&self, now: Monotonic) {
        self.state().begun = Some(now);
    }

    pub(super) fn end(&self, now: Monotonic) {
        let mut state = self.state();
        state.last.rotate_right(1);
        state.last[0] = now.since(state.begun.take().unwrap_or(now));
    }

    /// Ends a write that needed no sync, and so says nothing about the usual duration.
    pub(super) fn discard(&self) {
        self.state().begun = None;
    }

    /// How long the current write has been running.
    pub(super) fn current(&self, now: Monotonic) -> Duration {
        now.since(self.state().begun.unwrap_or(now))
    }

    /// The median of the last writes. Every volume has a slow sync now and then, which must not move leaders.
    /// The running write will replace the oldest, so it counts as soon as it has taken longer than that.
    pub(super) fn usual(&self, now: Monotonic) -> Duration {
        let state = self.state();
        let mut last = state.last;
        let [.., oldest] = &mut last;
        *oldest = now.since(state.begun.unwrap_or(now)).max(*oldest);
        *last.select_nth_unstable(SAMPLES / 2).1
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_slow_writes_are_not_usual_but_a_third_is_before_it_ends() {
        let (times, at) = (SyncTimes::default(), |ms| Monotonic::at(Duration::from_millis(ms)));
        for begun in [0, 1_000] {
            times.begin(at(begun));
            times.end(at(begun + 1_000));
        }
        assert_eq!(times.usual(at(2_000)), Duration::ZERO);
        times.begin(at(2_000));
        assert_eq!(times.usual(at(2_300)), Duration::from_millis(300));
    }
}
