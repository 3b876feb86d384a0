//! When the next round of the global sweep begins, and where in the expiry index.

use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::time::LogTime;

/// Pause between two rounds of sweeping: this long for each record that was read and stays, within the two bounds
/// below.
const PAUSE_PER_KEPT_RECORD: Duration = Duration::from_millis(10);
const MIN_SWEEP_PAUSE: Duration = Duration::from_secs(1);
const MAX_SWEEP_PAUSE: Duration = Duration::from_secs(60);
/// Between two rounds over the whole index lies this many times the reading time of one, up to the maximum below.
const WHOLE_ROUND_FACTOR: u32 = 100;
const MAX_WHOLE_ROUND_PAUSE: Duration = Duration::from_secs(600);
/// The other rounds begin this long before the end of the last one, in milliseconds: time for the regional sweep.
const ROUND_OVERLAP_MS: u64 = 10_000;

/// The progress of the sweep in one term.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SweepCursor {
    /// The expiry time at which the next page begins.
    pub(super) from: LogTime,
    /// The number of the home's records that this round has read, and that stay.
    pub(super) kept: u32,
    /// How long this round has read.
    pub(super) read_for: Duration,
    /// When the next round begins. Set when one has ended.
    pub(super) resume_at: Option<Monotonic>,
    /// When the whole index is read again. `None` while this round reads it.
    whole_at: Option<Monotonic>,
}

impl SweepCursor {
    /// Ends a round that has read up to `expired_until`. A record may enter the index long after its expiry, so rounds
    /// return to its beginning. They do so rarely if that is slow: it has the tombstones of all removed records.
    pub(super) fn next_round(self, expired_until: LogTime, now: Monotonic) -> Self {
        let resume_at =
            now.plus(PAUSE_PER_KEPT_RECORD.saturating_mul(self.kept).clamp(MIN_SWEEP_PAUSE, MAX_SWEEP_PAUSE));
        let whole_pause = self.read_for.saturating_mul(WHOLE_ROUND_FACTOR).min(MAX_WHOLE_ROUND_PAUSE);
        let whole_at = self.whole_at.unwrap_or_else(|| now.plus(whole_pause));
        let whole = Self { resume_at: Some(resume_at), ..Self::default() };
        if whole_at <= resume_at {
            return whole;
        }
        let from = LogTime::from_unix_ms(expired_until.unix_ms().saturating_sub(ROUND_OVERLAP_MS));
        Self { from, whole_at: Some(whole_at), ..whole }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_index_is_read_the_more_rarely_the_longer_that_takes() {
        let expired_until = LogTime::from_unix_ms(1_000_000);
        for (read_for_ms, expected_s) in [(1, 1), (300, 30), (60_000, 600)] {
            let mut round = SweepCursor { read_for: Duration::from_millis(read_for_ms), ..SweepCursor::default() };
            let whole_after_s = (1..1_000).find(|second| {
                round = round.next_round(expired_until, Monotonic::at(Duration::from_secs(*second)));
                assert!(round.from < expired_until);
                round.from == LogTime::default()
            });
            assert_eq!(whole_after_s, Some(expected_s));
        }
    }
}
