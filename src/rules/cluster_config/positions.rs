//! The positions that clients remember, and send back as `seen`.
//!
//! A position is one number, so clients of every release keep it. From version 17 of the cluster on it shows more than the
//! index of an entry: it counts from an origin that other clusters and partitions do not have, and it ends with a mark of
//! the entry: of its log time, and from version 18 on of the time at which its term began. A log that went back and has grown again has other marks.
//!
//! Positions stay below 2⁵³, which JavaScript represents exactly.

use crate::base::ids::PartitionId;
use crate::base::time::LogTime;

/// The bits of a mark. One lost position in 64 has the mark of the entry that has replaced it.
const MARK_BITS: u32 = 6;
/// How far beyond its last entry a position can be this log's own: 2³⁴ entries. Of the positions of other clusters, one in
/// 4,000 is there.
const REACH: u64 = 1 << 40;
/// More than a loss has: 2³¹ entries.
const STEP: u64 = REACH / 8;
/// No log without an origin gets as far as the lowest one.
const LOWEST: u64 = 1 << 44;
const SPAN: u64 = 1 << 52;

/// What the positions of a cluster count from. Before version 17 there is none, and a position is an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PositionOrigin(pub u64);

/// What a position stands for in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// It is from before this origin, or of another log, and below all positions of this one.
    Earlier,
    /// An entry of this log, with its mark if positions have one.
    Entry { index: u64, mark: Option<u8> },
    /// It is of another log, or of an origin that this node has not applied yet.
    Foreign,
}

/// The mark of an entry after which the log had this time.
pub(crate) const fn mark_of(time: LogTime) -> u8 {
    scatter(time).to_be_bytes()[0] >> (8 - MARK_BITS)
}

/// The mark of an entry whose term began at this time. The marks of two such terms agree only by chance, for each index anew.
pub(crate) const fn mark_in_term(began_unix_ms: u64, index: u64) -> u8 {
    let term = scatter(LogTime::from_unix_ms(began_unix_ms));
    mark_of(LogTime::from_unix_ms((term ^ (term >> 32)).wrapping_mul(index.wrapping_mul(2) | 1)))
}

/// Fibonacci hashing: times that are close give unrelated high bits.
const fn scatter(time: LogTime) -> u64 {
    time.unix_ms().wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl PositionOrigin {
    /// The origin of a cluster that gets one at this time.
    pub(super) const fn first(now: LogTime) -> Self {
        Self(LOWEST + (scatter(now) >> 12))
    }

    /// The origin after an accepted loss. The lost positions are below it, so clients replace theirs. Its own are within
    /// reach of this one, so a second return to the same snapshot is noticed.
    pub(super) const fn after_loss(self) -> Self {
        Self(self.0.saturating_add(STEP))
    }

    /// The origin after a restore at this time. It is out of reach of another restore from the same backup.
    pub(super) const fn after_restore(self, at: LogTime) -> Self {
        let next = self.0.saturating_add(REACH).saturating_add(scatter(at) >> 16);
        if next < SPAN + SPAN / 4 { Self(next) } else { Self::first(at) }
    }

    /// Whether positions tell this cluster from others.
    pub(crate) const fn exists(self) -> bool {
        self.0 > 0
    }

    /// Whether a position is of a cluster that has an origin.
    pub(crate) const fn is_in(position: u64) -> bool {
        position >= LOWEST
    }

    /// Whether a position is of a cluster with another origin, which an accepted loss does not explain.
    pub(crate) fn is_of_other_cluster(self, partition: PartitionId, position: u64, known_index: u64) -> bool {
        self.exists() && Self::is_in(position) && self.position(partition, known_index, 0).abs_diff(position) > REACH
    }

    /// The position of an entry with this mark.
    pub(crate) fn position(self, partition: PartitionId, index: u64, mark: u8) -> u64 {
        match self.exists() {
            true => self.of(partition).saturating_add(index << MARK_BITS | u64::from(mark)),
            false => index,
        }
    }

    /// Reads a position, for a log that has an entry at `known_index`.
    pub(crate) fn read(self, partition: PartitionId, position: u64, known_index: u64) -> Seen {
        if !self.exists() {
            return if Self::is_in(position) { Seen::Foreign } else { Seen::Entry { index: position, mark: None } };
        }
        match position.checked_sub(self.of(partition)) {
            None => Seen::Earlier,
            Some(offset) if offset.saturating_sub(known_index << MARK_BITS) > REACH => Seen::Foreign,
            Some(offset) => {
                Seen::Entry { index: offset >> MARK_BITS, mark: u8::try_from(offset % (1 << MARK_BITS)).ok() }
            }
        }
    }

    fn of(self, partition: PartitionId) -> u64 {
        self.0.saturating_add(u64::from(partition.0 % 256) * 2 * REACH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: PartitionId = PartitionId(0);

    fn times() -> impl Iterator<Item = LogTime> {
        (0..2_000).map(|step| LogTime::from_unix_ms(1_800_000_000_000 + step * 997))
    }

    #[test]
    fn a_position_is_read_as_it_was_made_and_only_by_its_own_log() {
        for (now, later) in times().zip(times().skip(1)) {
            let origin = PositionOrigin::first(now);
            let position = origin.position(FIRST, 900, mark_of(now));
            assert_eq!(origin.read(FIRST, position, 5), Seen::Entry { index: 900, mark: Some(mark_of(now)) });
            assert!(position < origin.position(FIRST, 901, mark_of(later)));
            assert_eq!(origin.read(PartitionId(1), position, 5), Seen::Earlier);
            assert_eq!(origin.read(FIRST, origin.position(PartitionId(1), 900, mark_of(now)), 5), Seen::Foreign);
            assert_eq!(origin.read(FIRST, 900, 5), Seen::Earlier, "of a cluster before version 17");
            assert_eq!(PositionOrigin::default().read(FIRST, position, 5), Seen::Foreign);
            assert!(!matches!(PositionOrigin::first(later).read(FIRST, position, 5), Seen::Entry { .. }));
        }
    }

    #[test]
    fn lost_positions_end_with_the_origin_and_all_fit_into_a_double() {
        let mut origin = PositionOrigin::first(LogTime::default());
        for now in times() {
            let (lost, accepted) = (origin.position(FIRST, 1_000_000_000, mark_of(now)), origin.after_loss());
            assert_eq!(accepted.read(FIRST, lost, 5), Seen::Earlier);
            assert!(matches!(origin.read(FIRST, accepted.position(FIRST, 9, mark_of(now)), 5), Seen::Entry { .. }));
            origin = origin.after_restore(now).after_loss();
            assert!(!matches!(origin.read(FIRST, lost, 5), Seen::Entry { .. }));
            assert!(origin.position(PartitionId(1_023), 1 << 44, mark_of(now)) < 1 << 53);
        }
    }
}
