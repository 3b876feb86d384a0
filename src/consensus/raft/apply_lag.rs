//! Whether a follower is behind: it takes long to apply what its leader announces as committed. A number of entries would
//! not say that, because one may have a hundred bytes or a megabyte.

use std::time::Duration;

use crate::base::clock::Monotonic;

/// A follower is behind if it has not applied an entry this long after the announcement.
const LATE_AFTER: Duration = Duration::from_secs(1);

/// Times one announced entry after the other.
#[derive(Default)]
pub(super) struct ApplyLag {
    /// The highest announced index.
    committed: u64,
    /// The entry that is timed, and when it was announced.
    timed: Option<(u64, Monotonic)>,
    /// Whether that entry is late.
    is_late: bool,
    /// Whether the one before was. A follower stays behind until it applies an entry in time.
    was_late: bool,
}

impl ApplyLag {
    /// Records a message of the leader.
    pub(super) fn observe(&mut self, committed: u64, applied: u64, now: Monotonic) {
        match self.timed {
            Some((index, since)) if applied < index => self.is_late = now.since(since) >= LATE_AFTER,
            Some(_) | None => {
                self.was_late = std::mem::take(&mut self.is_late) && applied < self.committed;
                self.timed = Some((self.committed.max(committed), now));
            }
        }
        self.committed = self.committed.max(committed);
    }

    pub(super) fn is_behind(&self, applied: u64) -> bool {
        (self.is_late || self.was_late) && applied < self.committed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a follower is behind after each message: its time in milliseconds, and the committed and applied index.
    fn behind<const N: usize>(messages: [(u64, u64, u64); N]) -> [bool; N] {
        let mut lag = ApplyLag::default();
        messages.map(|(ms, committed, applied)| {
            lag.observe(committed, applied, Monotonic::at(Duration::from_millis(ms)));
            lag.is_behind(applied)
        })
    }

    #[test]
    fn a_follower_is_behind_until_it_applies_an_entry_in_time() {
        let messages = [(0, 100, 1), (1_000, 110, 50), (2_000, 120, 100), (2_500, 125, 120)];
        assert_eq!(behind(messages), [false, true, true, false]);
    }

    #[test]
    fn a_busy_or_silent_leader_puts_no_follower_behind() {
        assert_eq!(behind([(0, 9_000, 1), (900, 18_000, 9_000), (60_000, 18_001, 18_000)]), [false; 3]);
    }
}
