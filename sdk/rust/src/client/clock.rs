//! The client's clocks. Leases are counted on a clock that includes suspend: a machine that slept must not execute a
//! grant that expired meanwhile. `std::time::Instant` does not count suspend on Linux and macOS.

use std::time::Duration;

/// A reading of the clock of leases. Comparable within one process only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(Duration);

impl Moment {
    /// The current reading.
    pub(crate) fn now() -> Self {
        Self(system::elapsed())
    }

    /// A reading at a given distance from the clock's start, for tests.
    #[cfg(test)]
    pub(crate) const fn at(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// This moment plus a duration.
    pub(crate) fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }

    /// This moment less a duration.
    pub(crate) fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }

    /// The time from `earlier` to this moment; zero if `earlier` is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch, for the time in a new key. 0 if the clock is before 1970.
pub(crate) fn wall_unix_ms() -> u64 {
    u64::try_from(system::since_unix_epoch().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(unix)]
mod system {
    use std::time::Duration;

    use rustix::time::{ClockId, clock_gettime};

    #[cfg(any(target_os = "linux", target_os = "android"))]
    const WITH_SUSPEND: ClockId = ClockId::Boottime;
    /// On macOS this clock counts suspend.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const WITH_SUSPEND: ClockId = ClockId::Monotonic;

    pub(super) fn elapsed() -> Duration {
        clock_gettime(WITH_SUSPEND).try_into().unwrap_or_default()
    }

    pub(super) fn since_unix_epoch() -> Duration {
        clock_gettime(ClockId::Realtime).try_into().unwrap_or_default()
    }
}

#[cfg(windows)]
#[expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "this is the client's only reader of clocks")]
mod system {
    use std::sync::LazyLock;
    use std::time::{Duration, Instant, SystemTime};

    /// `Instant` reads the performance counter, which counts suspend.
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);

    pub(super) fn elapsed() -> Duration {
        START.elapsed()
    }

    pub(super) fn since_unix_epoch() -> Duration {
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }
}
