//! Keeps an accepted jump of the clock from counting toward deadlines that were set before it.
//!
//! While log time is held, a completion gets its expiry from that old time, and the accepted clock may be wrong. So
//! records expire, and lost epochs stop hiding keys, by the *expiry time*. It stays behind log time by the skipped time
//! until it has passed the last deadline from before the jump.

use crate::base::limits;
use crate::base::time::LogTime;
use crate::storage::codec::pb;

/// The accepted jumps of a group, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClockJumps(pub(super) Vec<pb::ClockJump>);

impl ClockJumps {
    /// Records that log time jumps from `before` to `after`, and that no deadline so far is after `last_deadline`.
    pub(super) fn add(&mut self, before: LogTime, after: LogTime, last_deadline: LogTime) {
        let skipped_ms = after.unix_ms().saturating_sub(before.unix_ms());
        if skipped_ms <= limits::MAX_CLOCK_JUMP_MS {
            return;
        }
        self.0.retain(|jump| time_without(jump, before).is_some());
        self.0.iter_mut().for_each(|jump| jump.skipped_ms = jump.skipped_ms.saturating_add(skipped_ms));
        let last_deadline_unix_ms = last_deadline.unix_ms();
        match self.0.get_mut(limits::MAX_CLOCK_JUMPS - 1) {
            Some(last) => last.last_deadline_unix_ms = last.last_deadline_unix_ms.max(last_deadline_unix_ms),
            None => self.0.push(pb::ClockJump { skipped_ms, last_deadline_unix_ms }),
        }
    }

    /// The expiry time at a log time.
    pub(super) fn expiry_time(&self, now: LogTime) -> LogTime {
        self.0.iter().find_map(|jump| time_without(jump, now)).unwrap_or(now)
    }
}

/// Log time without what was skipped since a jump. `None` once that has passed the deadlines from before the jump.
fn time_without(jump: &pb::ClockJump, now: LogTime) -> Option<LogTime> {
    let unix_ms = now.unix_ms().saturating_sub(jump.skipped_ms);
    (unix_ms <= jump.last_deadline_unix_ms).then_some(LogTime::from_unix_ms(unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(hours: u64) -> LogTime {
        LogTime::from_unix_ms(hours * 3_600_000)
    }

    #[test]
    fn skipped_time_counts_toward_no_earlier_deadline() {
        let mut jumps = ClockJumps::default();
        jumps.add(at(10), at(100), at(30));
        assert_eq!([100, 120, 121].map(|now| jumps.expiry_time(at(now))), [10, 30, 121].map(at));
        jumps.add(at(105), at(200), at(125));
        assert_eq!([200, 215, 216, 221].map(|now| jumps.expiry_time(at(now))), [15, 30, 121, 221].map(at));
    }

    #[test]
    fn a_machine_that_is_off_every_night_keeps_a_bounded_delay() {
        for retention in [24, 2_400] {
            let mut jumps = ClockJumps::default();
            for evening in (1..=2_000).map(|day| 24 * day) {
                jumps.add(at(evening - 16), at(evening), at(evening - 16 + retention));
                assert!(jumps.0.len() <= limits::MAX_CLOCK_JUMPS);
            }
            assert!(jumps.expiry_time(at(48_000)) >= at(48_000 - 10 * retention), "{retention}");
        }
    }
}
