//! Counts the bytes of a log without reading it.

use std::collections::VecDeque;

/// Granularity at which the bytes of a log are mapped to its entries.
const STEP_BYTES: u64 = 1024 * 1024;

/// Counts the bytes of a log, and roughly where in the log they are.
#[derive(Debug, Default)]
pub(super) struct LogSize {
    total: u64,
    /// Indexes, ascending, each with the number of bytes before it.
    marks: VecDeque<(u64, u64)>,
}

impl LogSize {
    /// Describes an existing log with `bytes` in the entries from `first` up to `end`, exclusive. Assumes entries of
    /// equal size.
    pub(super) fn estimate(first: u64, end: u64, bytes: u64) -> Self {
        let entries = end.saturating_sub(first);
        let steps = bytes.div_euclid(STEP_BYTES).min(entries).max(1);
        let share = |of: u64, step: u64| u64::try_from(u128::from(of) * u128::from(step) / u128::from(steps));
        let mark = |step| Some((first.saturating_add(share(entries, step).ok()?), share(bytes, step).ok()?));
        Self { total: bytes, marks: (0..steps).filter_map(mark).collect() }
    }

    /// Counts an appended entry.
    pub(super) fn add(&mut self, index: u64, bytes: usize) {
        if self.marks.back().is_none_or(|(_, before)| self.total.saturating_sub(*before) >= STEP_BYTES) {
            self.marks.push_back((index, self.total));
        }
        self.total = self.total.saturating_add(u64::try_from(bytes).unwrap_or(u64::MAX));
    }

    /// Removes the marks of truncated entries.
    pub(super) fn truncate(&mut self, from: u64) {
        while self.marks.back().is_some_and(|(index, _)| *index >= from) {
            self.marks.pop_back();
        }
    }

    /// Removes the marks of purged entries, up to and including `upto`.
    pub(super) fn purge(&mut self, upto: u64) {
        while self.marks.get(1).is_some_and(|(index, _)| index.saturating_sub(1) <= upto) {
            self.marks.pop_front();
        }
    }

    /// Bytes ever appended, purged or not. Never decreases.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Approximate size of the log now.
    pub(super) fn current_bytes(&self) -> u64 {
        self.marks.front().map_or(0, |(_, before)| self.total.saturating_sub(*before))
    }

    /// The last entry that is followed by at least `keep` bytes.
    pub(super) fn purgeable(&self, keep: u64) -> Option<u64> {
        let enough = |(_, before): &&(u64, u64)| self.total.saturating_sub(*before) >= keep;
        self.marks.iter().rev().find(enough).and_then(|(index, _)| index.checked_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    #[test]
    fn a_purge_keeps_the_requested_bytes() {
        let mut bytes = LogSize::default();
        assert_eq!((bytes.purgeable(0), bytes.current_bytes()), (None, 0));
        // Entries 10 to 109, each a quarter of `STEP_BYTES`.
        (10..110).for_each(|index| bytes.add(index, MIB / 4));
        assert_eq!((bytes.total(), bytes.current_bytes()), (25 * MIB as u64, 25 * MIB as u64));
        assert_eq!(bytes.purgeable(25 * MIB as u64), Some(9), "all of it");
        assert_eq!(bytes.purgeable(24 * MIB as u64), Some(13));
        assert_eq!(bytes.purgeable(10 * MIB as u64 + 1), Some(65), "at least the requested bytes remain");
        assert_eq!(bytes.purgeable(26 * MIB as u64), None);
        bytes.purge(65);
        assert_eq!((bytes.current_bytes(), bytes.purgeable(11 * MIB as u64)), (11 * MIB as u64, Some(65)));
        bytes.truncate(100);
        assert_eq!(bytes.purgeable(0), Some(97), "the last remaining mark");
        bytes.add(100, 1);
        assert_eq!(bytes.purgeable(0), Some(99));
        assert_eq!(bytes.total(), 25 * MIB as u64 + 1, "the total never decreases");
    }

    #[test]
    fn the_size_of_an_existing_log_is_estimated() {
        let small = LogSize::estimate(7, 9, 300);
        assert_eq!((small.current_bytes(), small.purgeable(300), small.purgeable(301)), (300, Some(6), None));
        assert_eq!(LogSize::estimate(0, 9, 5).purgeable(0), None, "nothing is before the first entry");
        let mut large = LogSize::estimate(1_000, 2_000, 100 * MIB as u64);
        assert_eq!((large.current_bytes(), large.purgeable(32 * MIB as u64)), (100 * MIB as u64, Some(1_679)));
        large.add(2_000, MIB);
        assert_eq!(large.purgeable(32 * MIB as u64), Some(1_689));
        large.purge(1_689);
        assert_eq!(large.current_bytes(), 32 * MIB as u64);
        let (few, none) = (LogSize::estimate(5, 7, 100 * MIB as u64), LogSize::estimate(5, 5, 0));
        assert_eq!((few.purgeable(50 * MIB as u64), few.purgeable(51 * MIB as u64)), (Some(5), Some(4)));
        assert_eq!((none.current_bytes(), none.purgeable(0)), (0, Some(4)));
    }
}
