//! The state of the cluster configuration: policy revisions, fingerprint selections, tenants, regions and common
//! limits.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::base::ids::{Digest, HomeId, PolicyName, TenantId};
use crate::base::time::LogTime;
use crate::rules::cluster_config::command::{PolicySource, Signature, TenantLimits};
use crate::rules::cluster_config::credentials::CredentialSet;
use crate::rules::cluster_config::losses::Losses;
use crate::rules::cluster_config::protection::Protection;
use crate::rules::cluster_config::regions::{Failover, Regions};
use crate::rules::cluster_config::registration::RegistrationSwitches;
use crate::rules::cluster_config::replication_limits::ReplicationLimits;
use crate::rules::cluster_config::tenant_move::TenantMove;
use crate::rules::cluster_config::version::ClusterVersion;

/// A policy revision, without its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    /// When it was created.
    pub created_at: LogTime,
    /// Who created it, and why.
    pub signature: Signature,
    /// Its policies.
    pub policies: BTreeMap<PolicyName, RevisionPolicy>,
}

/// One policy of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionPolicy {
    /// SHA-256 of its contents.
    pub digest: Digest,
    /// The number of its selection.
    pub selection: u32,
}

/// A tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenant {
    /// The home of its untagged keys until they are registered. `None` selects it by hash of the key. Never changes.
    pub home: Option<HomeId>,
    /// When it was created.
    pub created_at: LogTime,
    /// Whether it is closed, so that it gets no new keys.
    pub closed: bool,
    /// Its limits.
    pub limits: TenantLimits,
    /// Its last move to or from another cluster, finished or not.
    pub last_move: Option<TenantMove>,
}

/// Which tenants may have keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AllowedTenants {
    /// Only registered ones.
    #[default]
    Registered,
    /// Any. An unregistered tenant has no limits of its own.
    Any,
}

impl AllowedTenants {
    /// Converts the flag that a data directory stores.
    #[must_use]
    pub const fn of(registered: bool) -> Self {
        if registered { Self::Registered } else { Self::Any }
    }

    /// Whether only registered tenants may have keys.
    #[must_use]
    pub const fn registered(self) -> bool {
        match self {
            Self::Registered => true,
            Self::Any => false,
        }
    }
}

impl fmt::Display for AllowedTenants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.registered() { "registered" } else { "any" })
    }
}

impl FromStr for AllowedTenants {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "registered" => Ok(Self::Registered),
            "any" => Ok(Self::Any),
            _ => Err(format!("{text:?} is neither registered (made by `holdfast ctl tenant create`) nor any")),
        }
    }
}

/// The cluster configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The revisions, by number from 1. Revision 0 has no policies.
    pub revisions: BTreeMap<u32, Arc<Revision>>,
    /// The files of the current revision.
    pub sources: Arc<[PolicySource]>,
    /// The selections, by number, as canonical JSON. The built-in one is not included.
    pub selections: BTreeMap<u32, String>,
    /// The tenants.
    pub tenants: BTreeMap<TenantId, Tenant>,
    /// Who may call.
    pub credentials: Arc<CredentialSet>,
    /// The registered regions. Empty until the first change: then the regions are those that the cluster was created
    /// with.
    pub regions: Regions,
    /// The failover mode.
    pub failover: Failover,
    /// The limits for home leases and replication lag.
    pub replication_limits: ReplicationLimits,
    /// The active version.
    pub version: ClusterVersion,
    /// Whose untagged keys are registered.
    pub registration: RegistrationSwitches,
    /// Wrapped keys, and erasures.
    pub protection: Arc<Protection>,
    /// What is known of lost keys.
    pub losses: Losses,
}

impl ClusterConfig {
    /// The current revision; 0 before the first.
    #[must_use]
    pub fn revision(&self) -> u32 {
        self.revisions.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// The policies of the current revision.
    #[must_use]
    pub fn policies(&self) -> BTreeMap<PolicyName, RevisionPolicy> {
        self.revisions.last_key_value().map(|(_, last)| last.policies.clone()).unwrap_or_default()
    }
}
