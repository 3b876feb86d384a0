//! The only place that reads clocks. Leases, timeouts and latencies use [`monotonic`], which includes suspend. The wall
//! clock advances log time, serves for timestamps, and lets the periodic work of all nodes begin on the same [`beat()`].

mod beat;
mod pacer;

use std::fmt;
use std::time::Duration;

use tokio::sync::Notify;

pub(crate) use self::beat::until_beat;
pub use self::beat::{BEAT, beat};
pub use self::pacer::Pacer;
use crate::base::platform;

/// The longest time between two looks of [`wait_until`].
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// A reading of this machine's monotonic clock (`CLOCK_BOOTTIME`). Comparable within one process only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Monotonic(Duration);

impl Monotonic {
    /// A reading at the given time after the clock's start, which is the boot of the machine.
    #[must_use]
    pub const fn at(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// This reading plus a duration.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }

    /// The time from `earlier` to this reading. Zero if this reading is before it.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for Monotonic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

/// The current reading of the monotonic clock, which includes suspend.
#[must_use]
pub fn monotonic() -> Monotonic {
    if let Some(machine) = platform::simulated_machine() {
        return Monotonic(machine.uptime());
    }
    Monotonic(read(rustix::time::ClockId::Boottime))
}

/// The processor time that this thread has used. Work takes no time in a simulation.
pub(crate) fn thread_time() -> Duration {
    if platform::simulated_machine().is_some() { Duration::ZERO } else { read(rustix::time::ClockId::ThreadCPUTime) }
}

fn read(clock: rustix::time::ClockId) -> Duration {
    let now = rustix::time::clock_gettime(clock);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or_default(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// Calls `find` now and after every notification until it returns a value, at the latest at `deadline`. Some changes
/// come without a notification, so it is also called twice a second.
pub(crate) async fn wait_until<T>(
    notify: &Notify,
    deadline: Monotonic,
    mut find: impl FnMut() -> Option<T>,
) -> Option<T> {
    loop {
        let mut notified = std::pin::pin!(notify.notified());
        // Registered before the state is read, so that no change in between is missed.
        notified.as_mut().enable();
        if let Some(found) = find() {
            return Some(found);
        }
        let left = deadline.since(monotonic());
        if left.is_zero() {
            return None;
        }
        let _ = tokio::time::timeout(left.min(LONGEST_PAUSE), notified).await;
    }
}

/// The wall clock, in milliseconds since the Unix epoch. 0 for a clock that is set before it.
///
/// Read through libc, so that a test can give one of several processes another clock.
#[must_use]
pub fn wall_unix_ms() -> u64 {
    u64::try_from(wall_since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// The wall clock with its full precision.
#[must_use]
#[expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the only place that reads the wall clock")]
pub(crate) fn wall_since_epoch() -> Duration {
    std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default()
}
