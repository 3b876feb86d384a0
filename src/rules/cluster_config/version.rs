//! The version of a cluster: which operations and rules its nodes use.
//!
//! The active version is part of the cluster configuration, so that it changes at one position of a log. A cluster at
//! [`ClusterVersion::LAST_RELEASE`] keeps it until an operator raises it, and until then each node can return to the last
//! release. An earlier cluster raises itself. docs/internals/formats.md lists what each version adds.

use std::fmt;

/// The version of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of a cluster whose configuration names none.
    pub const FIRST: Self = Self(10);
    /// The version of the last release: the only earlier one in which this program serves.
    pub const LAST_RELEASE: Self = Self(17);
    /// The newest version that this program knows.
    pub const NEWEST: Self = Self(18);

    /// Whether positions have an origin. The log of an old cluster may still have an entry that sets an earlier version.
    pub(crate) const fn has_losses(self) -> bool {
        self.0 >= 17
    }

    /// Whether every node dates events by the leader's clock, and not by log time.
    pub(crate) const fn has_dates(self) -> bool {
        self.0 >= 18
    }

    /// Whether every node reads an owner with one digest for each credential.
    pub(crate) const fn has_owner_fields(self) -> bool {
        self.0 >= 18
    }

    /// Whether every node reads `caller_ignores` and `check` in a policy. Only a check leads to its commands and notes.
    pub(crate) const fn has_new_policy_fields(self) -> bool {
        self.0 >= 18
    }

    /// Whether every node stores the delivery of a webhook, and the worker of an attempt.
    pub(crate) const fn keeps_work(self) -> bool {
        self.0 >= 18
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
