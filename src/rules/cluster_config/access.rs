//! Roles, their permissions, and the reasons for which a caller is refused. `api/access` has the permission that each
//! method needs.

use std::fmt;
use std::str::FromStr;

/// What the holder of a credential does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Reserves, completes and looks up keys of its tenants.
    Service,
    /// A service that also claims keys of unknown outcome and compensates conflicts.
    Worker,
    /// Reads status, lists and metrics, but no stored response.
    Viewer,
    /// May do everything.
    Operator,
    /// Makes backups, and nothing else.
    Backup,
}

/// What a method needs of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Reads what a client needs to address its calls: nodes and epochs.
    Discover,
    /// Reads the policies.
    ReadPolicies,
    /// Reserves keys, reads their stored responses, and reports traffic.
    UseKeys,
    /// Continues or ends a grant, whose token the caller has.
    FinishGrant,
    /// Claims keys of unknown outcome; takes and closes conflicts.
    Recover,
    /// Lists and watches conflicts.
    ListConflicts,
    /// Reads status, lists and metrics.
    View,
    /// Makes backups.
    BackUp,
    /// Changes the cluster, and decides on outcomes.
    Operate,
}

/// Why a caller is refused. No message depends on whether a tenant or a key exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AccessRefusal {
    /// The request has neither a token nor a client certificate.
    #[error("the request has no credentials: send the header `authorization: Bearer TOKEN`, or a client certificate")]
    NoCredentials,
    /// The header `authorization` has no access token.
    #[error(
        "the header authorization is malformed: send it once, as `Bearer hfat_` and 43 more characters, or with a JWT"
    )]
    Malformed,
    /// The cluster does not have the token.
    #[error(
        "the access token is unknown or revoked: if it has worked and was not revoked, the cluster has lost data and needs \
         `holdfast restore`. Otherwise `holdfast ctl token create` makes a new one"
    )]
    UnknownToken,
    /// No name of the client certificate has a role.
    #[error("no name in the client certificate has a role: send a token, or run `holdfast ctl token bind`")]
    UnknownCertificate,
    /// The JWT is not valid.
    #[error(transparent)]
    Jwt(JwtRefusal),
    /// The JWT is valid, and has no role.
    #[error("neither the subject nor a group of the JWT has a role: `holdfast ctl token bind` gives one")]
    UnknownSubject,
    /// The credential has expired.
    #[error("the credential has expired: `holdfast ctl token create` makes a new one")]
    Expired,
    /// The role lacks the permission.
    #[error("the role {0} does not allow this call: use a credential with another role")]
    Role(Role),
    /// The credential is for other tenants.
    #[error("the credential is not valid for this tenant: `holdfast ctl token list` shows its tenants")]
    Tenant,
    /// The cluster is closed, and has the credential from its backup.
    #[error(
        "the cluster was restored, and this credential may have been revoked after its backup: on the machine of the node, \
         with --address unix:DATA_DIR/admin.sock, run `holdfast ctl token create` for another, or `holdfast ctl accept-loss`"
    )]
    Restored,
    /// A browser calls a node that requires no credentials, under a name that may be another site's.
    #[error("browsers are not served under this host name: use an address or localhost, or add it to console_hosts")]
    ForeignPage,
}

/// Why a JWT is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JwtRefusal {
    /// It cannot be parsed, is too long, or lacks a claim.
    #[error("the JWT is malformed: send one of up to 16 KiB with the claims iss, aud, sub and exp")]
    Malformed,
    /// The node does not trust its issuer.
    #[error("the issuer of the JWT is unknown: its claim iss has to be a url in the node's issuers_file")]
    Issuer,
    /// It is meant for another recipient.
    #[error("the JWT is for another audience: request one for the audience in the node's issuers_file")]
    Audience,
    /// It is unsigned, or signed with a shared secret or an unknown algorithm.
    #[error("the algorithm of the JWT is not accepted: have it signed with RSA, ES256, ES384 or EdDSA")]
    Algorithm,
    /// Its signature is wrong, or its key has been removed.
    #[error("no current key of its issuer has signed the JWT: request a new one")]
    Key,
    /// No key that the node has fits, and the issuer may have others by now.
    #[error("the node lacks the key of the JWT, and cannot read those of its issuer: see the node's log")]
    KeysUnavailable,
    /// No key that the node has fits, and its sender has had that refusal too often to wait for the issuer again.
    #[error("no known key fits the JWT, or many like it from this address: request a new one, or see the node's log")]
    KeyRepeatedly,
    /// Its `nbf` is in the future.
    #[error("the JWT is not valid yet: check the clocks of the node and the issuer")]
    NotYetValid,
    /// Its `exp` has passed.
    #[error("the JWT has expired: request a new one")]
    Expired,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 5] = [Self::Service, Self::Worker, Self::Viewer, Self::Operator, Self::Backup];

    /// The name under which the role is stored and shown.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Worker => "worker",
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Backup => "backup",
        }
    }

    /// Whether a credential of this role can be limited to some tenants.
    #[must_use]
    pub(crate) const fn has_tenants(self) -> bool {
        matches!(self, Self::Service | Self::Worker)
    }

    /// Whether reads of stored data are audited for this role. For a service they are its ordinary work.
    #[must_use]
    pub(crate) const fn has_audited_reads(self) -> bool {
        !matches!(self, Self::Service | Self::Worker)
    }

    /// Whether the role has a permission.
    #[must_use]
    pub const fn has(self, permission: Permission) -> bool {
        use Role::{Backup, Operator, Service, Viewer, Worker};
        match permission {
            Permission::Discover | Permission::ReadPolicies => matches!(self, Service | Worker | Viewer | Operator),
            Permission::UseKeys | Permission::FinishGrant => matches!(self, Service | Worker | Operator),
            Permission::Recover => matches!(self, Worker | Operator),
            Permission::ListConflicts => matches!(self, Worker | Viewer | Operator),
            Permission::View => matches!(self, Viewer | Operator),
            Permission::BackUp => matches!(self, Backup | Operator),
            Permission::Operate => matches!(self, Operator),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|role| role.as_str() == text);
        found.ok_or_else(|| format!("{text:?} is not a role: write one of {}", Self::ALL.map(Self::as_str).join(", ")))
    }
}

impl Permission {
    /// Whether a credential keeps the permission for [`crate::base::limits::CREDENTIAL_GRACE_MS`] after it has expired. An
    /// effect that ran has to be recorded, or its retry would run it again.
    #[must_use]
    pub(crate) const fn outlasts_expiry(self) -> bool {
        matches!(self, Self::Discover | Self::FinishGrant)
    }
}

impl AccessRefusal {
    /// Whether the call is not allowed, although no credential is missing or invalid.
    #[must_use]
    pub(crate) const fn is_forbidden(self) -> bool {
        matches!(self, Self::Role(_) | Self::Tenant | Self::Restored | Self::ForeignPage)
    }
}
