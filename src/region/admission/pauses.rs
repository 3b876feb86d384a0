//! The pauses that this node knows, from the attempts that all of its partitions apply. `reservation::pause` has the rules.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::consensus::state_machine::ChangedKey;
use crate::region::calls::ReserveCall;
use crate::rules::reservation::pause::{PausedEndpoint, Pauses, Worker};

/// No two leaders are further apart than this many times [`limits::TRIAL_STAGGER`].
const MAX_STAGGERS: u32 = 8;

/// The recent failures of jobs and signed webhooks in this node's region.
#[derive(Default)]
pub(crate) struct NodePauses(Mutex<Pauses>);

impl NodePauses {
    /// Follows the attempts in a batch that a partition has applied.
    pub(crate) fn observe(&self, changes: &[ChangedKey]) {
        let mut attempts = changes.iter().filter_map(|change| Some((&change.key, change.attempt.as_ref()?))).peekable();
        if attempts.peek().is_some() {
            let (mut pauses, now) = (self.lock(), now());
            attempts.for_each(|(key, attempt)| pauses.observe(key, attempt, now));
        }
    }

    /// Checks that the worker of a call may get a free key. `leads` says of each partition whether this node serves it.
    ///
    /// # Errors
    /// When to ask again.
    pub(crate) fn check(
        &self,
        call: &ReserveCall,
        worker: Worker,
        leads: impl Iterator<Item = bool>,
    ) -> Result<(), Duration> {
        // The first partition that a node leads differs between the nodes.
        let stagger = || {
            let before = (0..MAX_STAGGERS).zip(leads).take_while(|(_, leads)| !leads);
            limits::TRIAL_STAGGER * before.last().map_or(0, |(place, _)| place + 1)
        };
        self.lock().admit((&call.key, &call.endpoint), worker, stagger, now())
    }

    /// Forgets old failures.
    pub(crate) fn forget(&self) {
        self.lock().forget(now());
    }

    /// The endpoints on which work is paused.
    pub(crate) fn paused(&self) -> Vec<PausedEndpoint> {
        self.lock().paused()
    }

    fn lock(&self) -> MutexGuard<'_, Pauses> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn now() -> Duration {
    clock::monotonic().since(Monotonic::at(Duration::ZERO))
}
