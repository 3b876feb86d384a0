//! Notices reads of the disk that hang. They run on threads of their own, so the node keeps sending heartbeats, and no
//! follower would replace it.
//!
//! Only the read of one key is timed, and not the wait for its turn. A storm of replays fills the queue of any disk, and would
//! follow the leader from node to node.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;

const STALL: Duration = Duration::from_millis(limits::DISK_STALL_MS);
const PAUSE: Duration = Duration::from_millis(limits::HUNG_READ_PAUSE_MS);

/// The reads of a node. Clones share them.
#[derive(Clone, Default)]
pub(super) struct ReadTimes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// When each running read began. Each has a thread, so they are few.
    running: Vec<Monotonic>,
    /// The end and the duration of the last read that has hung.
    last_hung: Option<(Monotonic, Duration)>,
}

/// A read that runs until this is dropped.
pub(crate) struct RunningRead {
    times: ReadTimes,
    begun: Monotonic,
}

impl ReadTimes {
    pub(super) fn begin(&self) -> RunningRead {
        let begun = clock::monotonic();
        self.state().running.push(begun);
        RunningRead { times: self.clone(), begun }
    }

    pub(super) fn hung(&self) -> Option<Duration> {
        self.state().hung(clock::monotonic())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for RunningRead {
    fn drop(&mut self) {
        self.times.state().end(self.begun, clock::monotonic());
    }
}

impl State {
    fn end(&mut self, begun: Monotonic, now: Monotonic) {
        if let Some(at) = self.running.iter().position(|other| *other == begun) {
            self.running.swap_remove(at);
        }
        if now.since(begun) > STALL {
            self.last_hung = Some((now, now.since(begun)));
        }
    }

    fn hung(&self, now: Monotonic) -> Option<Duration> {
        let oldest = self.running.iter().map(|begun| now.since(*begun)).max().filter(|so_far| *so_far > STALL);
        oldest.max(self.last_hung.filter(|(ended, _)| now.since(*ended) < PAUSE).map(|(_, took)| took))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_counts_from_the_limit_until_a_while_after_its_end() {
        let (at, begun) = (Monotonic::at, Monotonic::at(Duration::ZERO));
        let mut state = State { running: vec![begun, begun], last_hung: None };
        state.end(begun, at(STALL));
        assert_eq!([state.hung(at(STALL)), state.hung(at(2 * STALL))], [None, Some(2 * STALL)]);
        state.end(begun, at(2 * STALL));
        assert_eq!([state.hung(at(STALL + PAUSE)), state.hung(at(2 * STALL + PAUSE))], [Some(2 * STALL), None]);
    }
}
