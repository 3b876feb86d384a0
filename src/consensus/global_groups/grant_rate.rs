//! Rate of `global` grants in a partition, by region. The region that leads the global group commits such a grant after
//! one round trip, any other after two, so the leader is placed by these rates.
//!
//! Each region counts its own grants and sends the rate with every renewal of a home lease. A new leader has all rates
//! after a second.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::ids::RegionName;

/// Length of a counting period. The rate covers the current period and the one before.
const PERIOD: Duration = Duration::from_secs(120);
/// The rate is computed over at least this time. A longer pause between two readings restarts the count.
const MIN_TIME: Duration = Duration::from_secs(5);
const HOUR_S: u64 = 3_600;

/// The recent rate of `global` grants, here and in each region.
#[derive(Debug)]
pub(crate) struct GrantRates {
    since: Monotonic,
    /// The time of the last reading.
    read_at: Monotonic,
    count_grant: u64,
    /// The grants of the previous period, and its length.
    previous: (u64, Duration),
    /// The last rate that each region sent, in grants an hour.
    by_region: BTreeMap<RegionName, u64>,
}

impl GrantRates {
    /// Starts without any rates.
    pub(super) fn new(now: Monotonic) -> Self {
        Self { since: now, read_at: now, count_grant: 0, previous: (0, Duration::ZERO), by_region: BTreeMap::new() }
    }

    /// Counts a grant that is made here.
    pub(crate) fn count_grant(&mut self) {
        self.count_grant = self.count_grant.saturating_add(1);
    }

    /// The current rate here, in grants an hour. To be read often while this node serves the partition.
    pub(super) fn per_hour(&mut self, now: Monotonic) -> u64 {
        if now.since(self.read_at) > MIN_TIME {
            // Another node of the region served the partition meanwhile, so the old count is outdated.
            (self.since, self.count_grant, self.previous) = (now, 0, (0, Duration::ZERO));
        }
        self.read_at = now;
        let passed = now.since(self.since);
        if passed >= PERIOD {
            (self.previous, self.since, self.count_grant) = ((self.count_grant, passed), now, 0);
        }
        let (granted, time) = self.previous;
        let counted = time.saturating_add(now.since(self.since)).max(MIN_TIME);
        granted.saturating_add(self.count_grant).saturating_mul(HOUR_S) / counted.as_secs().max(1)
    }

    /// Stores the rate that a region sent.
    pub(super) fn set_region_rate(&mut self, region: &RegionName, an_hour: u64) {
        self.by_region.insert(region.clone(), an_hour);
    }

    /// The last rate that a region sent, in grants an hour.
    #[must_use]
    pub(crate) fn region_rate(&self, region: &RegionName) -> u64 {
        self.by_region.get(region).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_grants_give_a_rate_per_hour() {
        let at = |seconds| Monotonic::at(Duration::from_secs(seconds));
        let mut demand = GrantRates::new(at(0));
        let grant = |demand: &mut GrantRates, seconds: std::ops::Range<u64>| {
            for second in seconds {
                demand.count_grant();
                demand.per_hour(at(second));
            }
        };
        assert_eq!(demand.per_hour(at(0)), 0);
        grant(&mut demand, 0..10);
        assert_eq!(demand.per_hour(at(10)), 3_600, "one a second");
        grant(&mut demand, 10..200);
        assert_eq!(demand.per_hour(at(200)), 3_600, "the same in a later period");
        (200..600).for_each(|second| assert!(demand.per_hour(at(second)) <= 3_600));
        assert_eq!(demand.per_hour(at(600)), 0, "no grants for over two periods");

        demand.count_grant();
        assert_eq!(demand.per_hour(at(5_000)), 0, "another node served until now");
        grant(&mut demand, 5_000..5_010);
        assert_eq!(demand.per_hour(at(5_010)), 3_600);

        assert_eq!(demand.per_hour(at(5_100)), 0, "no grants since");
        grant(&mut demand, 5_100..5_110);
        assert_eq!(demand.per_hour(at(5_110)), 3_600, "it is not less for the time in which others counted");
    }
}
