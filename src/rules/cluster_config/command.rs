//! Commands that change the cluster configuration.

use crate::base::ids::{CredentialName, Digest, HomeId, PolicyName, RegionName, TenantId};
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::credentials::Credential;
use crate::rules::cluster_config::losses::LossChange;
use crate::rules::cluster_config::protection::ProtectionChange;
use crate::rules::cluster_config::regions::{self, Failover, Regions};
use crate::rules::cluster_config::replication_limits::ReplicationLimitChanges;
use crate::rules::cluster_config::tenant_move::TenantMove;
use crate::rules::cluster_config::version::ClusterVersion;

/// Who decided something, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Signature {
    /// The person or program that decided.
    pub actor: Box<str>,
    /// The reason.
    pub reason: Box<str>,
}

/// A policy file, as it was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicySource {
    /// Its name, for messages.
    pub name: String,
    /// Its contents, in TOML.
    pub text: String,
}

/// The parsed policy, as far as the cluster configuration needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicySummary {
    /// Its name.
    pub name: PolicyName,
    /// SHA-256 of its contents.
    pub digest: Digest,
    /// The parts of a request that its fingerprints cover, as canonical JSON
    /// ([`crate::rules::cluster_config::fingerprint_selection::SelectionSpec`]).
    pub selection: String,
}

/// The limits of a tenant. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantLimits {
    /// The maximum number of stored keys.
    pub max_keys: Option<u64>,
    /// The maximum number of stored bytes, including responses.
    pub max_bytes: Option<u64>,
    /// New keys per second.
    pub keys_per_second: Option<u64>,
    /// New keys per second of one client.
    pub keys_per_second_per_client: Option<u64>,
}

/// The change of one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LimitChange {
    /// Keeps the limit.
    #[default]
    Keep,
    /// Removes the limit.
    Clear,
    /// Sets the limit.
    Set(u64),
}

/// Changes of a tenant's limits. Each limit changes separately, so that concurrent changes of different limits do not
/// undo each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitChanges {
    /// The maximum number of stored keys.
    pub max_keys: LimitChange,
    /// The maximum number of stored bytes, including responses.
    pub max_bytes: LimitChange,
    /// New keys per second.
    pub keys_per_second: LimitChange,
    /// New keys per second of one client.
    pub keys_per_second_per_client: LimitChange,
}

impl LimitChange {
    /// The limit after the change.
    const fn after(self, limit: Option<u64>) -> Option<u64> {
        match self {
            Self::Keep => limit,
            Self::Clear => None,
            Self::Set(most) => Some(most),
        }
    }
}

impl LimitChanges {
    /// The changes that replace all limits by these.
    #[must_use]
    pub fn replacing_all(limits: TenantLimits) -> Self {
        let one = |limit: Option<u64>| limit.map_or(LimitChange::Clear, LimitChange::Set);
        Self {
            max_keys: one(limits.max_keys),
            max_bytes: one(limits.max_bytes),
            keys_per_second: one(limits.keys_per_second),
            keys_per_second_per_client: one(limits.keys_per_second_per_client),
        }
    }

    /// The limits after the changes.
    #[must_use]
    pub const fn after(&self, limits: &TenantLimits) -> TenantLimits {
        TenantLimits {
            max_keys: self.max_keys.after(limits.max_keys),
            max_bytes: self.max_bytes.after(limits.max_bytes),
            keys_per_second: self.keys_per_second.after(limits.keys_per_second),
            keys_per_second_per_client: self.keys_per_second_per_client.after(limits.keys_per_second_per_client),
        }
    }
}

/// The kind of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigChange {
    /// Replaces all policies. The proposer has parsed and checked them.
    SetPolicies {
        /// The revision that the new policies were compared with.
        expected: u32,
        /// The policy files.
        sources: Vec<PolicySource>,
        /// The parsed policies.
        policies: Vec<PolicySummary>,
    },
    /// Creates a tenant.
    CreateTenant {
        /// Its name.
        name: TenantId,
        /// The home of its untagged keys. `None` selects the home by hash of the key.
        home: Option<HomeId>,
        /// Its limits.
        limits: TenantLimits,
    },
    /// Changes the limits of a tenant, or closes or reopens it.
    ChangeTenant {
        /// Its name.
        name: TenantId,
        /// Whether the tenant is closed, so that it gets no new keys. `None` keeps the current value.
        closed: Option<bool>,
        /// The changes of its limits.
        limits: LimitChanges,
    },
    /// Makes this cluster the primary or the secondary of a tenant.
    MoveTenant {
        /// Its name.
        name: TenantId,
        /// The part of this cluster.
        part: TenantMove,
    },
    /// Adds, drains or removes a region.
    ChangeRegion {
        /// Its name.
        name: RegionName,
        /// The change.
        change: regions::RegionChange,
        /// The regions that the cluster was created with, as the proposer has them. They are stored with the first
        /// change.
        made: Regions,
    },
    /// Sets the failover mode.
    SetFailover(Failover),
    /// Changes the limits for home leases and replication lag.
    SetBounds(ReplicationLimitChanges),
    /// Raises the active version. The proposer has checked that every node knows it. Without an actor it is the
    /// initial version of a new cluster, which is not audited.
    SetVersion(ClusterVersion),
    /// Adds a credential.
    CreateCredential(Credential),
    /// Removes a credential.
    RevokeCredential(CredentialName),
    /// Switches untagged keys to registration. The proposer has checked that the cluster's version has it.
    EnableRegistration {
        /// A tenant with a home. `None`: all tenants without one.
        tenant: Option<TenantId>,
    },
    /// Changes data keys or cleanups.
    Protection(ProtectionChange),
    /// Records or accepts a loss of keys.
    Loss(LossChange),
    /// Adds an audit entry for a decision that was made by other means.
    Note {
        /// What was done.
        action: AuditAction,
        /// The subject.
        target: String,
    },
}

/// A command with its author.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigCommand {
    /// Who decided, and why.
    pub signature: Signature,
    /// The command.
    pub kind: ConfigChange,
}

impl ConfigCommand {
    /// Approximate size in a log entry, in bytes.
    #[must_use]
    pub(crate) fn weight(&self) -> usize {
        let kind = match &self.kind {
            ConfigChange::SetPolicies { sources, policies, .. } => {
                let texts = sources.iter().map(|source| source.name.len() + source.text.len());
                let read = policies.iter().map(|policy| policy.selection.len() + 128);
                texts.chain(read).sum()
            }
            ConfigChange::ChangeRegion { made, .. } => made.len() * 128 + 256,
            ConfigChange::Note { target, .. } => target.len() + 128,
            ConfigChange::CreateCredential(credential) => credential.tenants.names().concat().len() + 1_024,
            ConfigChange::Protection(ProtectionChange::Keys(keys)) => (keys.kept.len() + keys.added.len() + 1) * 128,
            ConfigChange::CreateTenant { .. }
            | ConfigChange::Protection(_)
            | ConfigChange::RevokeCredential(_)
            | ConfigChange::ChangeTenant { .. }
            | ConfigChange::MoveTenant { .. }
            | ConfigChange::Loss(_)
            | ConfigChange::SetFailover(_)
            | ConfigChange::SetBounds(_)
            | ConfigChange::EnableRegistration { .. }
            | ConfigChange::SetVersion(_) => 256,
        };
        kind + self.signature.actor.len() + self.signature.reason.len() + 64
    }
}
