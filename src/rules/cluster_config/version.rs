//! The version of a cluster: which operations and rules its nodes use.
//!
//! Each program knows the versions from [`ClusterVersion::FIRST`] to [`ClusterVersion::NEWEST`]. The active one is part
//! of the cluster configuration, so that it changes at one position of a log. An operator raises it once every node runs
//! a program that knows it; until then each node can return to the program before.
//!
//! | version | since | adds |
//! |---|---|---|
//! | 10 | 0.1.0 | |
//! | 11 | 0.2.0 | fingerprints of version 2, unless the settings name another; credentials; log segments; signed reviews; claims of lapsed and released keys; audit entries of the console; reports of traffic |
//! | 12 | 0.3.0 | the role and the audit action `backup`; registration of untagged keys; home leases below 9 s; restores of several regions; scoped keys; response filters; roles for JWTs; encryption and erasure |
//! | 13 | 0.4.0 | an accepted jump of the clock shortens no retention; presumed grants; the time of an erasure in its audit entry; moves of tenants |
//! | 14 | 0.5.0 | ended records are stored by their expiry; policies that store cookies |
//! | 15 | 0.6.0 | a saga's checkpoints have an order |
//! | 16 | 0.8.0 | policies that name the client's header, or limit the rate of a scope |
//! | 17 | 0.10.0 | a key belongs to its caller; an unfinished saga does not expire; the story of a key; corrections; a loss of keys waits for an operator; log time advances after a jump of the clock |

use std::fmt;

/// The version of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of a cluster whose configuration names none.
    pub const FIRST: Self = Self(10);
    /// The first version with encryption and erasure.
    pub(crate) const DATA_PROTECTION: Self = Self(12);
    /// The first version whose nodes store ended records by their expiry.
    pub const RECORDS_BY_EXPIRY: Self = Self(14);
    /// The newest version that this program knows.
    pub const NEWEST: Self = Self(17);

    /// Whether nodes keep their Raft log in segment files.
    #[must_use]
    pub const fn has_log_segments(self) -> bool {
        self.0 >= 11
    }

    /// Whether the fingerprints of new keys have version 2.
    #[must_use]
    pub(crate) const fn has_new_fingerprints(self) -> bool {
        self.0 >= 11
    }

    /// Whether every node fingerprints requests of which only the beginning is sent.
    #[must_use]
    pub(crate) const fn has_partial_requests(self) -> bool {
        self.0 >= 11
    }

    /// Whether every node parses the fields `callers` and `exempt` of a policy.
    #[must_use]
    pub(crate) const fn has_governance_fields(self) -> bool {
        self.0 >= 11
    }

    /// Whether every node parses and applies the fields of a policy that keep parts of a response out of the store.
    #[must_use]
    pub(crate) const fn has_response_filters(self) -> bool {
        self.0 >= 12
    }

    /// Whether every node parses a policy that stores `set-cookie`.
    #[must_use]
    pub(crate) const fn has_stored_cookies(self) -> bool {
        self.0 >= 14
    }

    /// Whether every node stores the stage of a saga, and ignores a checkpoint of an earlier one.
    #[must_use]
    pub(crate) const fn has_saga_stages(self) -> bool {
        self.0 >= 15
    }

    /// Whether every node parses the fields `client_header` and `limits.keys_per_second_per_scope` of a policy.
    pub(crate) const fn has_caller_fields(self) -> bool {
        self.0 >= 16
    }

    /// Whether every node stores the caller that a key belongs to.
    pub(crate) const fn has_owners(self) -> bool {
        self.0 >= 17
    }

    /// Whether every node stores the story of a key, and applies the correction of its answer.
    pub(crate) const fn has_stories(self) -> bool {
        self.0 >= 17
    }

    /// Whether every node knows the origin of positions, and the losses that wait for an operator.
    pub(crate) const fn has_losses(self) -> bool {
        self.0 >= 17
    }

    /// Whether every node lets log time advance while a jump of the clock is not accepted.
    pub(crate) const fn follows_elapsed_time(self) -> bool {
        self.0 >= 17
    }

    /// Whether every node keeps the key of an unfinished saga beyond its retention.
    pub(crate) const fn keeps_sagas(self) -> bool {
        self.0 >= 17
    }

    /// Whether a Claim may take keys whose outcome is not unknown.
    #[must_use]
    pub(crate) const fn has_claim_scopes(self) -> bool {
        self.0 >= 11
    }

    /// Whether the audit log may have the actions of the console, and reads of stored data.
    #[must_use]
    pub(crate) const fn has_console_audit(self) -> bool {
        self.0 >= 11
    }

    /// Whether the audit log may have signed reviews.
    #[must_use]
    pub(crate) const fn has_reviews(self) -> bool {
        self.0 >= 11
    }

    /// Whether the log may have reports of traffic.
    #[must_use]
    pub(crate) const fn has_traffic(self) -> bool {
        self.0 >= 11
    }

    /// Whether the log may have commands on credentials.
    #[must_use]
    pub(crate) const fn has_credentials(self) -> bool {
        self.0 >= 11
    }

    /// Whether a credential may be for a subject or a group in JWTs.
    #[must_use]
    pub(crate) const fn has_jwt_credentials(self) -> bool {
        self.0 >= 12
    }

    /// Whether untagged keys may be registered, and their records name their homes.
    #[must_use]
    pub(crate) const fn has_registration(self) -> bool {
        self.0 >= 12
    }

    /// Whether every node parses keys that have a scope.
    #[must_use]
    pub(crate) const fn has_scoped_keys(self) -> bool {
        self.0 >= 12
    }

    /// Whether every node parses `backup` as a role and as an audit action.
    #[must_use]
    pub(crate) const fn has_backup_role(self) -> bool {
        self.0 >= 12
    }

    /// Whether responses and checkpoints may be encrypted and erased.
    #[must_use]
    pub(crate) const fn has_data_protection(self) -> bool {
        self.0 >= Self::DATA_PROTECTION.0
    }

    /// Whether the audit entry of an erasure has the time up to which it reaches.
    #[must_use]
    pub(crate) const fn has_erasure_times(self) -> bool {
        self.0 >= 13
    }

    /// Whether groups store accepted jumps of the clock, so that the skipped time shortens no retention.
    #[must_use]
    pub(crate) const fn has_clock_jumps(self) -> bool {
        self.0 >= 13
    }

    /// Whether votes say what they are for, so that the grants of a lost region can be presumed.
    #[must_use]
    pub(crate) const fn has_presumed_grants(self) -> bool {
        self.0 >= 13
    }

    /// Whether every node stores the move of a tenant, and refuses callers by it.
    #[must_use]
    pub(crate) const fn has_tenant_moves(self) -> bool {
        self.0 >= 13
    }

    /// Whether a home lease may be shorter than 9 s.
    #[must_use]
    pub(crate) const fn has_short_leases(self) -> bool {
        self.0 >= 12
    }

    /// Whether the global groups know of restores, so that a restored cluster may have several regions.
    #[must_use]
    pub(crate) const fn has_global_restores(self) -> bool {
        self.0 >= 12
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
