//! Audit entries: who decided what, when and why. `holdfast ctl audit` shows them.

use crate::base::time::LogTime;
use crate::rules::cluster_config::Signature;

/// The kind of an audited decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditAction {
    /// The policies were replaced.
    SetPolicies,
    /// A tenant was created.
    CreateTenant,
    /// The limits of a tenant were changed.
    SetTenantLimits,
    /// A tenant was closed: it gets no new keys.
    CloseTenant,
    /// A closed tenant was reopened.
    ReopenTenant,
    /// The cluster became the primary or the secondary of a tenant.
    MoveTenant,
    /// An operator recorded the outcome of a key.
    ResolveKey,
    /// A new cluster key was added, which signs tokens.
    RotateClusterKey,
    /// A clock that jumped ahead was accepted.
    AcceptClock,
    /// The members of the region were changed.
    ChangeMembers,
    /// A region or its epochs were declared lost.
    DeclareLost,
    /// A home was moved to another region.
    MoveHome,
    /// The consistency of a whole home was changed: whether all of its keys are `global`.
    SetHomeConsistency,
    /// A region was added, or stopped draining.
    AddRegion,
    /// A region was drained: other regions act for its homes.
    DrainRegion,
    /// A region was removed for good.
    RemoveRegion,
    /// The failover mode was changed.
    SetFailover,
    /// The limits for home leases and replication lag were changed.
    SetBounds,
    /// An upgrade was finished: a later version of the cluster is active.
    FinishUpgrade,
    /// A drill verified the deployment.
    Drill,
    /// An access token was created, or a name in client certificates got a role.
    CreateCredential,
    /// A credential was revoked.
    RevokeCredential,
    /// An operator took a conflict in the console.
    TakeConflict,
    /// An operator closed a conflict in the console.
    CloseConflict,
    /// An operator handed the leaders of a region to one node in the console.
    TransferLeaders,
    /// An operator read stored responses or the data of a checkpoint.
    ShowResponse,
    /// A node began to send a backup.
    Backup,
    /// An operator recorded that a review, a failover or the rehearsal of an incident was held.
    SignReview,
    /// Untagged keys were switched to registration.
    EnableRegistration,
    /// Stored responses and checkpoints were erased.
    Erase,
    /// Encryption began, or got new keys.
    RotateDataKeys,
}

/// An audit entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditEntry {
    /// Its number, counted from 1 in each partition.
    pub sequence: u64,
    /// The log time of the decision.
    pub at: LogTime,
    /// Who decided, and why.
    pub signature: Signature,
    /// What was done.
    pub action: AuditAction,
    /// The subject: a revision, a tenant, a key.
    pub target: String,
    /// Further details.
    pub detail: String,
}

impl AuditAction {
    /// All actions.
    pub const ALL: [Self; 31] = [
        Self::SetPolicies,
        Self::CreateTenant,
        Self::SetTenantLimits,
        Self::CloseTenant,
        Self::ReopenTenant,
        Self::MoveTenant,
        Self::ResolveKey,
        Self::RotateClusterKey,
        Self::AcceptClock,
        Self::ChangeMembers,
        Self::DeclareLost,
        Self::MoveHome,
        Self::SetHomeConsistency,
        Self::AddRegion,
        Self::DrainRegion,
        Self::RemoveRegion,
        Self::SetFailover,
        Self::SetBounds,
        Self::FinishUpgrade,
        Self::Drill,
        Self::CreateCredential,
        Self::RevokeCredential,
        Self::TakeConflict,
        Self::CloseConflict,
        Self::TransferLeaders,
        Self::ShowResponse,
        Self::Backup,
        Self::SignReview,
        Self::EnableRegistration,
        Self::Erase,
        Self::RotateDataKeys,
    ];

    /// The name under which the action is stored and shown.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::SetPolicies => "set-policies",
            Self::CreateTenant => "create-tenant",
            Self::SetTenantLimits => "set-tenant-limits",
            Self::CloseTenant => "close-tenant",
            Self::ReopenTenant => "reopen-tenant",
            Self::MoveTenant => "move-tenant",
            Self::ResolveKey => "resolve-key",
            Self::RotateClusterKey => "rotate-cluster-key",
            Self::AcceptClock => "accept-clock",
            Self::ChangeMembers => "change-members",
            Self::DeclareLost => "declare-lost",
            Self::MoveHome => "move-home",
            Self::SetHomeConsistency => "set-home-consistency",
            Self::AddRegion => "add-region",
            Self::DrainRegion => "drain-region",
            Self::RemoveRegion => "remove-region",
            Self::SetFailover => "set-failover",
            Self::SetBounds => "set-bounds",
            Self::FinishUpgrade => "finish-upgrade",
            Self::Drill => "drill",
            Self::CreateCredential => "create-credential",
            Self::RevokeCredential => "revoke-credential",
            Self::TakeConflict => "take-conflict",
            Self::CloseConflict => "close-conflict",
            Self::TransferLeaders => "transfer-leaders",
            Self::ShowResponse => "show-response",
            Self::Backup => "backup",
            Self::SignReview => "sign-review",
            Self::EnableRegistration => "enable-registration",
            Self::Erase => "erase",
            Self::RotateDataKeys => "rotate-data-keys",
        }
    }

    /// Parses the stored name.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|action| action.as_str() == text)
    }
}
