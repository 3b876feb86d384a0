//! The clocks of tests. All times in a history come from the monotonic one.

use std::time::Duration;

use holdfast::base::clock::{Monotonic, monotonic};

/// The monotonic clock, which is the same for all threads.
pub fn now() -> Duration {
    monotonic().since(Monotonic::at(Duration::ZERO))
}

/// [`now`] in nanoseconds. The order of two values is their order in real time.
pub fn now_ns() -> u64 {
    u64::try_from(now().as_nanos()).unwrap_or(u64::MAX)
}

/// Wall-clock time in milliseconds since the Unix epoch, for tagged keys.
pub fn wall_unix_ms() -> u64 {
    holdfast::base::clock::wall_unix_ms()
}
