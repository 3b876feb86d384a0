//! The beat: the moments at which periodic work begins ([ADR 0038](../../../docs/internals/adr/0038-the-beat.md)).
//!
//! Work that begins at the same moment shares the wake-ups of the process and the syncs of the log.
//! So periodic tasks do not each count their own time: they wait for the next multiple of their period on the wall
//! clock, which is the same moment on all nodes. The wall clock only shortens a pause and never lengthens it, so a wrong
//! one costs processor time and decides nothing.

use std::time::Duration;

use crate::base::clock;

/// The period of heartbeats and of replication. Other periods are multiples or fractions of it.
pub const BEAT: Duration = Duration::from_millis(250);
/// Timers do not run on the wall clock. One that ends this much before its beat must not wait for the same beat again.
const TIMER_ERROR: Duration = Duration::from_millis(1);

/// Waits for the next multiple of `period`. Returns how late the task was continued.
pub async fn beat(period: Duration) -> Duration {
    let pause = until_beat(period);
    let due = clock::monotonic().plus(pause);
    tokio::time::sleep(pause).await;
    clock::monotonic().since(due)
}

/// The time until the next multiple of `period`: never zero, and at most `period`.
#[must_use]
pub(crate) fn until_beat(period: Duration) -> Duration {
    pause_at(clock::wall_since_epoch(), period)
}

fn pause_at(wall: Duration, period: Duration) -> Duration {
    let passed = Duration::from_nanos_u128(wall.as_nanos() % period.as_nanos());
    let left = period - passed;
    if left <= TIMER_ERROR { period } else { left }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_on_the_next_beat_and_is_never_longer_than_the_period() {
        let pauses = [0, 1, 100, 248, 249, 1_767_225_600_260].map(|ms| pause_at(Duration::from_millis(ms), BEAT));
        assert_eq!(pauses.map(|pause| pause.as_millis()), [250, 249, 150, 2, 250, 240]);
        assert!(pause_at(Duration::MAX, BEAT) <= BEAT);
    }
}
