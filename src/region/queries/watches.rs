//! Waits for the outcomes of a tenant's keys, in the feeds of all partitions on this node.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{PartitionId, TenantId};
use crate::base::limits;
use crate::base::telemetry::metrics::Overload;
use crate::consensus::state_machine::PositionGone;
use crate::region::failure::{Cause, Failure, RETRY, overloaded};
use crate::region::queries::lists::KeyQueries;
use crate::rules::reservation::summary::KeySummary;

/// How often a waiting call reads the feeds. Waking it for every log entry would cost calls on keys more.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A position in the logs of all partitions of a region. As text: hexadecimal numbers, separated by dots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WatchPosition {
    /// Identifies the logs: those of another region, or from before a restore, have other entries at the same indexes.
    logs: u64,
    /// The last entry of each partition that the caller has the events of.
    indexes: Vec<u64>,
}

impl WatchPosition {
    /// The partitions in which this position is later than another one in the same logs, with its index there.
    pub(crate) fn ahead_of<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (PartitionId, u64)> + 'a {
        let pairs = (0..).map(PartitionId).zip(self.indexes.iter().zip(&other.indexes));
        let ahead = pairs.filter(|(_, (own, others))| self.logs == other.logs && own > others);
        ahead.map(|(partition, (own, _))| (partition, *own))
    }
}

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.logs)?;
        self.indexes.iter().try_for_each(|index| write!(f, ".{index:x}"))
    }
}

impl FromStr for WatchPosition {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (logs, indexes) = text.split_once('.').unwrap_or((text, ""));
        let number = |text| u64::from_str_radix(text, 16);
        Ok(Self { logs: number(logs)?, indexes: indexes.split('.').map(number).collect::<Result<_, _>>()? })
    }
}

/// Why a watch has no result.
#[derive(Debug)]
pub(crate) enum WatchError {
    /// This node lacks events after the position.
    Gone,
    /// This node cannot serve the call now.
    Failed(Failure),
}

impl KeyQueries<'_> {
    /// The position after everything that this node has applied.
    #[must_use]
    pub(crate) fn watch_position(self) -> WatchPosition {
        let restores =
            self.region.groups().map(|group| group.state().homes.values().map(|home| home.epochs.incarnation).max());
        let restores = restores.flatten().fold(0, u64::wrapping_add);
        let name = format!("{} {} {restores}", self.region.settings.group.cluster_id, self.region.settings.region);
        let indexes = self.region.groups().map(|group| group.feed().position()).collect();
        WatchPosition { logs: crc32c::crc32c(name.as_bytes()).into(), indexes }
    }

    /// Returns a tenant's outcomes after `position`, and advances it. If there are none, waits for one until `until`,
    /// or until `is_ending` is true.
    ///
    /// # Errors
    /// If events are missing, too many calls wait, or there are none and this node may be cut off from a leader.
    pub(crate) async fn watch(
        self,
        tenant: &TenantId,
        position: &mut WatchPosition,
        until: Monotonic,
        is_ending: impl Fn() -> bool,
    ) -> Result<Vec<KeySummary>, WatchError> {
        let _permit =
            self.region.watch_permits.try_acquire().map_err(|_| WatchError::Failed(overloaded(Overload::Watches)))?;
        let own = self.watch_position();
        if position.logs != own.logs || position.indexes.len() != own.indexes.len() {
            return Err(WatchError::Gone);
        }
        loop {
            let (events, is_behind) = self.read_feeds(tenant, position).map_err(|PositionGone| WatchError::Gone)?;
            let left = until.since(clock::monotonic());
            if !events.is_empty() || is_ending() {
                return Ok(events);
            }
            if left.is_zero() {
                // Without a leader this node gets no entries, so it does not know that nothing has happened.
                let cut_off = self.region.health().problems().map(|why| Cause::other(why, RETRY).definite());
                return cut_off.map_or(Ok(events), |failure| Err(WatchError::Failed(failure)));
            }
            match is_behind {
                true => tokio::task::yield_now().await,
                false => tokio::time::sleep(POLL_INTERVAL.min(left)).await,
            }
        }
    }

    /// Reads each feed once. Returns the events, and whether a feed has more.
    fn read_feeds(
        self,
        tenant: &TenantId,
        position: &mut WatchPosition,
    ) -> Result<(Vec<KeySummary>, bool), PositionGone> {
        // The first partition varies with the position, so that a slow caller does not fall behind in the last ones only.
        let sum = position.indexes.iter().fold(0_u64, |sum, index| sum.wrapping_add(*index));
        let mut feeds: Vec<_> = self.region.groups().map(|group| group.feed()).zip(&mut position.indexes).collect();
        let first = crc32c::crc32c(&sum.to_be_bytes()) as usize % feeds.len();
        feeds.rotate_left(first);
        let (mut events, mut is_behind) = (Vec::new(), false);
        for (feed, index) in feeds {
            let newest = feed.position();
            *index = feed.read(tenant, *index, limits::MAX_WATCH_EVENTS, &mut events)?;
            is_behind |= *index < newest;
        }
        Ok((events, is_behind))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(30), ..ProptestConfig::default() })]

        #[test]
        fn a_position_survives_its_text(logs: u64, indexes in prop::collection::vec(any::<u64>(), 1..20)) {
            let position = WatchPosition { logs, indexes };
            prop_assert_eq!(position.to_string().parse(), Ok(position));
        }

        #[test]
        fn any_text_is_refused_or_has_a_partition(text in "[0-9a-g.+ä-]{0,24}") {
            let has_partition = text.parse::<WatchPosition>().ok().is_none_or(|position| !position.indexes.is_empty());
            prop_assert!(has_partition);
        }
    }
}
