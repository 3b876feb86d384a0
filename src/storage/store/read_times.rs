//! Notices reads of the disk that hang. They run on threads of their own, so the node keeps sending heartbeats, and no
//! follower would replace it.
//!
//! Only the read of one key is timed, and not the wait for its turn. A storm of replays fills the queue of any disk, and would
//! follow the leader from node to node.
//!
//! Time is counted in the beats on which the node has run. By a clock, every read during a pause of the process would hang.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::BEAT;
use crate::base::limits;

const STALL: Duration = Duration::from_millis(limits::DISK_STALL_MS);
const PAUSE: Duration = Duration::from_millis(limits::HUNG_READ_PAUSE_MS);

/// The reads of a node. Clones share them.
#[derive(Clone, Default)]
pub(super) struct ReadTimes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The beats so far.
    now: Duration,
    /// When each running read began. Each has a thread, so they are few.
    running: Vec<Duration>,
    /// The end and the duration of the last read that has hung.
    last_hung: Option<(Duration, Duration)>,
}

/// A read that runs until this is dropped.
pub(crate) struct RunningRead {
    times: ReadTimes,
    begun: Duration,
}

impl ReadTimes {
    pub(super) fn begin(&self) -> RunningRead {
        let mut state = self.state();
        let begun = state.now;
        state.running.push(begun);
        RunningRead { times: self.clone(), begun }
    }

    pub(super) fn count_beat(&self) {
        self.state().now += BEAT;
    }

    pub(super) fn hung(&self) -> Option<Duration> {
        let state = self.state();
        let oldest = state.running.iter().map(|begun| state.now - *begun).max().filter(|so_far| *so_far > STALL);
        oldest.max(state.last_hung.filter(|(ended, _)| state.now - *ended < PAUSE).map(|(_, took)| took))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for RunningRead {
    fn drop(&mut self) {
        let mut state = self.times.state();
        if let Some(at) = state.running.iter().position(|other| *other == self.begun) {
            state.running.swap_remove(at);
        }
        let took = state.now - self.begun;
        if took > STALL {
            state.last_hung = Some((state.now, took));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_for(times: &ReadTimes, time: Duration) {
        (0..time.as_millis() / BEAT.as_millis()).for_each(|_| times.count_beat());
    }

    #[test]
    fn a_read_counts_from_the_limit_until_a_while_after_its_end() {
        let times = ReadTimes::default();
        let (prompt, hung) = (times.begin(), times.begin());
        run_for(&times, STALL);
        drop(prompt);
        assert_eq!(times.hung(), None);
        run_for(&times, STALL);
        assert_eq!(times.hung(), Some(2 * STALL));
        drop(hung);
        run_for(&times, PAUSE - BEAT);
        assert_eq!(times.hung(), Some(2 * STALL));
        times.count_beat();
        assert_eq!(times.hung(), None);
    }
}
