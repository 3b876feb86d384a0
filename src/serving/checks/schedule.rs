//! Decides which held key of one endpoint is asked about next, and when. Times are those of one monotonic clock.
//!
//! New keys go first, so that keys on which the check keeps failing delay no others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::limits;

/// What has become of a key's turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    Answered,
    /// There was no answer, for this reason.
    Silent(String),
    /// No question can be sent yet, as while the key is in doubt. That says nothing about the check.
    Postponed,
    /// No question was sent: the key has changed, or is served by another node.
    Skipped,
}

/// The questions of one endpoint on this node.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    new: VecDeque<String>,
    in_flight: BTreeSet<String>,
    /// The last pause of each key without an answer.
    pauses: BTreeMap<String, Duration>,
    /// Those of them that are not in flight, by the end of their pause.
    due: BTreeSet<(Monotonic, String)>,
    /// Questions without an answer since the last one with an answer.
    silences: u32,
    reason: String,
    /// No question is sent before this.
    next_at: Option<Monotonic>,
}

impl Schedule {
    /// Whether all keys of the last scan have had their turn.
    pub(super) fn needs_keys(&self) -> bool {
        self.new.is_empty()
    }

    /// Adds the keys that a scan has found, except those that are known.
    pub(super) fn add(&mut self, keys: impl Iterator<Item = String>) {
        self.new.extend(keys.filter(|key| !self.in_flight.contains(key) && !self.pauses.contains_key(key)));
    }

    /// When the next question may be sent. `None` until a turn has ended or keys were added.
    pub(super) fn ready_at(&self, now: Monotonic) -> Option<Monotonic> {
        let key_at = if self.new.is_empty() { self.due.first()?.0 } else { now };
        (self.in_flight.len() < limits::MAX_QUESTIONS_OF_ENDPOINT).then(|| key_at.max(self.next_at.unwrap_or(now)))
    }

    /// Begins the turn of a key, if one is ready. `interval` is the time between this node's questions.
    pub(super) fn begin(&mut self, interval: Duration, now: Monotonic) -> Option<String> {
        self.ready_at(now).filter(|at| *at <= now)?;
        let key = self.new.pop_front().or_else(|| self.due.pop_first().map(|(_, key)| key))?;
        // Timers fire late. Counting from the planned time makes up for that, but not for a time without keys.
        let planned = self.next_at.filter(|at| now.since(*at) < 10 * interval).unwrap_or(now);
        self.next_at =
            Some(if self.silence().is_some() { now.plus(limits::CHECK_PERIOD) } else { planned.plus(interval) });
        self.in_flight.insert(key.clone());
        Some(key)
    }

    pub(super) fn end(&mut self, key: String, turn: Turn, now: Monotonic) {
        self.in_flight.remove(&key);
        let last_pause = self.pauses.remove(&key);
        match turn {
            Turn::Answered if self.silence().is_some() => (self.silences, self.next_at) = (0, None),
            Turn::Answered => self.silences = 0,
            Turn::Skipped => self.next_at = None,
            Turn::Silent(reason) => {
                (self.silences, self.reason) = (self.silences.saturating_add(1), reason);
                self.pause(key, last_pause, now);
            }
            Turn::Postponed => self.pause(key, last_pause, now),
        }
    }

    fn pause(&mut self, key: String, last: Option<Duration>, now: Monotonic) {
        if self.pauses.len() < limits::MAX_SILENT_KEYS {
            let pause = last.map_or(limits::CHECK_PERIOD, |last| limits::LONGEST_CHECK_PAUSE.min(2 * last));
            self.pauses.insert(key.clone(), pause);
            self.due.insert((now.plus(pause), key));
        }
    }

    /// Why the last question had no answer, if the check counts as silent.
    pub(super) fn silence(&self) -> Option<&str> {
        (self.silences >= limits::SILENCES_BEFORE_SLOWING).then_some(&self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = limits::QUESTION_INTERVAL;

    fn keys(name: &str, count: usize) -> impl Iterator<Item = String> {
        (0..count).map(move |number| format!("{name}{number}"))
    }

    /// Runs a schedule whose turns take no time. Returns each question with its time in milliseconds.
    fn run(schedule: &mut Schedule, (from, to): (u64, u64), turn: impl Fn(&str) -> Turn) -> Vec<(u64, String)> {
        let mut asked = Vec::new();
        for ms in from..to {
            let now = Monotonic::at(Duration::from_millis(ms));
            while let Some(key) = schedule.begin(INTERVAL, now) {
                schedule.end(key.clone(), turn(&key), now);
                asked.push((ms, key));
            }
        }
        asked
    }

    fn silent(_: &str) -> Turn {
        Turn::Silent("down".to_owned())
    }

    #[test]
    fn the_pauses_of_a_key_grow_to_a_minute_although_every_scan_finds_it() {
        for (turn, silence) in [(silent(""), Some("down")), (Turn::Postponed, None)] {
            let (mut schedule, mut seconds) = (Schedule::default(), Vec::new());
            for second in 0..200 {
                schedule.add(keys("a", 1));
                let asked = run(&mut schedule, (second * 1_000, (second + 1) * 1_000), |_| turn.clone());
                seconds.extend(asked.iter().map(|_| second));
            }
            assert_eq!(seconds, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
            assert_eq!(schedule.silence(), silence);
        }
    }

    #[test]
    fn a_failed_service_gets_one_question_a_second_and_its_backlog_after_the_first_answer() {
        let mut schedule = Schedule::default();
        schedule.add(keys("a", 1_000));
        assert_eq!(run(&mut schedule, (0, 10_000), silent).len(), 3 + 10);
        let asked = run(&mut schedule, (10_000, 20_000), |_| Turn::Answered);
        assert_eq!(asked.len(), 1_000);
        assert_eq!(asked[999].0 - asked[1].0, 998 * 2, "500 a second");
        assert_eq!(schedule.silence(), None);
    }

    #[test]
    fn keys_on_which_the_check_fails_do_not_delay_a_new_one() {
        let mut schedule = Schedule::default();
        schedule.add(keys("bad", 100));
        run(&mut schedule, (0, 300_000), silent);
        schedule.add(keys("good", 1));
        assert_eq!(run(&mut schedule, (300_000, 301_000), silent)[0].1, "good0");
    }

    #[test]
    fn a_check_that_hangs_has_a_bounded_number_of_questions() {
        let mut schedule = Schedule::default();
        schedule.add(keys("a", 100));
        let begun = (0..100).filter_map(|second| schedule.begin(INTERVAL, Monotonic::at(Duration::from_secs(second))));
        assert_eq!(begun.count(), limits::MAX_QUESTIONS_OF_ENDPOINT);
    }
}
