//! The slowest recent commit of this node within its region. Such a commit crosses no distance, so it measures load.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;

/// How long a commit is remembered: longer than the interval of the queries that report it.
const MEMORY: Duration = Duration::from_secs(2);

/// The duration of the slowest recent commit, and when it ended.
#[derive(Debug, Default)]
pub(crate) struct CommitDelay(Mutex<Option<(Duration, Monotonic)>>);

impl CommitDelay {
    /// Records a commit that has just ended.
    pub(crate) fn record(&self, took: Duration, now: Monotonic) {
        if took >= self.recent(now) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((took, now));
        }
    }

    /// The duration of the slowest recent commit. Zero if there was none.
    #[must_use]
    pub(crate) fn recent(&self, now: Monotonic) -> Duration {
        let slowest = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slowest.filter(|(_, at)| now.since(*at) < MEMORY).map_or(Duration::ZERO, |(took, _)| took)
    }
}
