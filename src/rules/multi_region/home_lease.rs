//! The length of a home lease, and the times that follow from it (R1).
//!
//! A lease has to outlast an election of the global group, or the loss of the region that leads it would stop the other
//! regions too. That takes a number of round trips, so a lease is as long as they need, or as the operator has set if
//! that is longer. Safety does not depend on the measurement: each renewal names its length.

use crate::base::limits;

/// What the length of a lease follows from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseBasis {
    /// The cluster's setting, in milliseconds.
    pub configured_ms: u32,
    /// The round trip to the farthest other region in milliseconds, once it is measured.
    pub round_trip_ms: Option<u32>,
}

impl LeaseBasis {
    /// The length of the next lease, in milliseconds.
    #[must_use]
    pub(crate) fn lease_ms(self) -> u32 {
        self.configured_ms.max(needed_ms(self.round_trip_ms.unwrap_or_default()).min(limits::LONG_HOME_LEASE_MS))
    }

    /// The longest lease that an epoch may have had, in milliseconds. After a longer one a new epoch begins, so that a
    /// failover does not wait for it. A round trip that varies a little begins none.
    #[must_use]
    pub(crate) fn tolerated_ms(self) -> u32 {
        let tolerated_ms = self.round_trip_ms.map_or(u32::MAX, |ms| needed_ms(ms).saturating_mul(3) / 2);
        self.configured_ms.max(tolerated_ms.min(limits::LONG_HOME_LEASE_MS))
    }
}

/// The time from one renewal of a lease to the next, in milliseconds. It has only two values, so that regions whose
/// leases differ still renew at the same moments.
#[must_use]
pub(crate) fn renewal_interval_ms(lease_ms: u32) -> u64 {
    if lease_ms < limits::RARELY_RENEWED_LEASE_MS { limits::HOME_RENEWAL_MS } else { 2 * limits::HOME_RENEWAL_MS }
}

/// How many milliseconds after a renewal was received its lease has expired for certain, on any clock.
#[must_use]
pub(crate) fn expired_after_ms(lease_ms: u32) -> u64 {
    let lease_ms = u64::from(lease_ms);
    let margin_ms = (lease_ms / limits::FAILOVER_MARGIN_DIVISOR).min(limits::MAX_FAILOVER_MARGIN_MS);
    lease_ms.saturating_add(lease_ms / limits::CLOCK_DRIFT_DIVISOR).saturating_add(margin_ms)
}

/// How many milliseconds longer a failover waits while a node of the acting region responds. That region is probably
/// waiting for an election, and a failover would put its keys in doubt. A long lease has this time in it.
#[must_use]
pub(crate) fn grace_ms(lease_ms: u32) -> u64 {
    limits::LONG_HOME_LEASE_MS.saturating_sub(lease_ms).into()
}

fn needed_ms(round_trip_ms: u32) -> u32 {
    round_trip_ms.saturating_mul(limits::HOME_LEASE_ROUND_TRIPS).saturating_add(limits::HOME_LEASE_BASE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn basis(configured_ms: u32, round_trip_ms: Option<u32>) -> LeaseBasis {
        LeaseBasis { configured_ms, round_trip_ms }
    }

    #[test]
    fn a_short_lease_grows_with_the_round_trip() {
        let round_trips = [None, Some(10), Some(80), Some(350), Some(u32::MAX)];
        assert_eq!(round_trips.map(|ms| basis(2_000, ms).lease_ms()), [2_000, 2_000, 2_300, 5_000, 9_000]);
        assert_eq!(round_trips.map(|ms| basis(2_000, ms).tolerated_ms()), [9_000, 2_400, 3_450, 7_500, 9_000]);
        assert_eq!((renewal_interval_ms(2_300), expired_after_ms(2_300), grace_ms(2_300)), (500, 2_429, 6_700));
    }

    #[test]
    fn the_leases_of_older_clusters_and_their_times_are_unchanged() {
        for (lease_ms, round_trip_ms) in [(9_000, None), (10_000, Some(80)), (300_000, Some(5_000))] {
            let basis = basis(lease_ms, round_trip_ms);
            assert_eq!((basis.lease_ms(), basis.tolerated_ms()), (lease_ms, lease_ms));
            assert_eq!((renewal_interval_ms(lease_ms), grace_ms(lease_ms)), (1_000, 0));
            assert_eq!(expired_after_ms(lease_ms), u64::from(lease_ms + lease_ms / 1_000 + 500));
        }
    }
}
