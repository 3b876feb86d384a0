//! Cluster-wide limits: the length of home leases, and the allowed replication lag.

use std::fmt;
use std::ops::RangeInclusive;

use crate::base::limits;
use crate::rules::cluster_config::version::ClusterVersion;

/// The limits for every home, in each of its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationLimits {
    /// The length of a home lease, in milliseconds. Between distant regions a short one is extended.
    pub home_lease_ms: u32,
    /// The allowed number of mutations that are not replicated.
    pub max_unshipped_changes: u64,
    /// The allowed age of the oldest mutation that is not replicated, in milliseconds. At least the home lease:
    /// otherwise a disconnected region would refuse new keys before another one may take over.
    pub max_unshipped_age_ms: u64,
}

impl Default for ReplicationLimits {
    fn default() -> Self {
        Self {
            home_lease_ms: limits::DEFAULT_HOME_LEASE_MS,
            max_unshipped_changes: limits::DEFAULT_UNSHIPPED_CHANGES,
            max_unshipped_age_ms: limits::DEFAULT_UNSHIPPED_AGE_MS,
        }
    }
}

/// Changes of the limits. `None` keeps a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationLimitChanges {
    /// See [`ReplicationLimits`].
    pub home_lease_ms: Option<u32>,
    /// See [`ReplicationLimits`].
    pub max_unshipped_changes: Option<u64>,
    /// See [`ReplicationLimits`].
    pub max_unshipped_age_ms: Option<u64>,
}

/// The error for a limit outside its range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} may be {least} to {most}, and not {got}")]
pub struct LimitOutOfRange {
    name: &'static str,
    got: u64,
    least: u64,
    most: u64,
}

fn check_range<T: Into<u64> + Copy>(
    name: &'static str,
    got: T,
    range: &RangeInclusive<T>,
) -> Result<(), LimitOutOfRange> {
    let (got, least, most) = (got.into(), (*range.start()).into(), (*range.end()).into());
    if (least..=most).contains(&got) { Ok(()) } else { Err(LimitOutOfRange { name, got, least, most }) }
}

impl ReplicationLimits {
    /// The limits after a change. A longer home lease also raises the allowed age of mutations, unless the change sets
    /// that.
    ///
    /// # Errors
    /// If a limit is outside its range.
    pub fn after(self, changes: &ReplicationLimitChanges, version: ClusterVersion) -> Result<Self, LimitOutOfRange> {
        let home_lease_ms = changes.home_lease_ms.unwrap_or(self.home_lease_ms);
        let as_long = u64::from(home_lease_ms);
        let after = Self {
            home_lease_ms,
            max_unshipped_changes: changes.max_unshipped_changes.unwrap_or(self.max_unshipped_changes),
            max_unshipped_age_ms: changes.max_unshipped_age_ms.unwrap_or(self.max_unshipped_age_ms.max(as_long)),
        };
        // An entry from before version 12 has to be refused as it was then.
        let least = if version.0 >= 12 { *limits::HOME_LEASE_MS.start() } else { limits::LONG_HOME_LEASE_MS };
        check_range("home_lease_ms", home_lease_ms, &(least..=*limits::HOME_LEASE_MS.end()))?;
        check_range("max_unshipped_changes", after.max_unshipped_changes, &limits::UNSHIPPED_CHANGES)?;
        check_range(
            "max_unshipped_age_ms",
            after.max_unshipped_age_ms,
            &(as_long..=u64::from(*limits::HOME_LEASE_MS.end())),
        )?;
        Ok(after)
    }
}

impl fmt::Display for ReplicationLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms } = self;
        write!(
            f,
            "home_lease_ms {home_lease_ms}, max_unshipped_changes {max_unshipped_changes}, max_unshipped_age_ms {max_unshipped_age_ms}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEWEST: ClusterVersion = ClusterVersion::NEWEST;

    #[test]
    fn unnamed_limits_stay_and_all_are_within_their_range() {
        let lease = |ms| ReplicationLimitChanges { home_lease_ms: Some(ms), ..ReplicationLimitChanges::default() };
        let (least, most) = (*limits::HOME_LEASE_MS.start(), *limits::HOME_LEASE_MS.end());
        let longest = ReplicationLimits::default().after(&lease(most), NEWEST).unwrap();
        assert_eq!(
            longest,
            ReplicationLimits {
                home_lease_ms: most,
                max_unshipped_age_ms: most.into(),
                ..ReplicationLimits::default()
            }
        );
        let few = ReplicationLimitChanges { max_unshipped_changes: Some(2_000), ..ReplicationLimitChanges::default() };
        assert_eq!(longest.after(&few, NEWEST), Ok(ReplicationLimits { max_unshipped_changes: 2_000, ..longest }));
        let outside = longest.after(&lease(least - 1), NEWEST).unwrap_err();
        assert_eq!(outside.to_string(), format!("home_lease_ms may be {least} to {most}, and not {}", least - 1));
        assert!(longest.after(&lease(least), NEWEST).is_ok());
        let old = longest.after(&lease(least), ClusterVersion(11)).unwrap_err();
        assert_eq!(old.to_string(), "home_lease_ms may be 9000 to 300000, and not 2000");
        let none = ReplicationLimitChanges { max_unshipped_changes: Some(0), ..ReplicationLimitChanges::default() };
        assert!(longest.after(&none, NEWEST).is_err(), "nothing could be granted");
        let hurried =
            ReplicationLimitChanges { max_unshipped_age_ms: Some(20_000), ..ReplicationLimitChanges::default() };
        assert!(longest.after(&hurried, NEWEST).is_err(), "it would refuse keys while no other region may grant them");
        assert_eq!(
            ReplicationLimits::default().after(&hurried, NEWEST),
            Ok(ReplicationLimits { max_unshipped_age_ms: 20_000, ..ReplicationLimits::default() })
        );
    }
}
