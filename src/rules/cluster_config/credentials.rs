//! Credentials: access tokens, and names in client certificates and JWTs, each with a role. The cluster keeps the
//! SHA-256 of a token, never the token.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::base::ids::{CertificateName, ClaimValue, CredentialName, Digest, IssuerName, TenantId};
use crate::base::limits;
use crate::rules::cluster_config::access::{AccessRefusal, Permission, Role};

/// The start of every access token, by which secret scanners find one.
const TOKEN_PREFIX: &str = "hfat_";
/// Characters after the prefix: 32 bytes in base64url.
const TOKEN_CHARACTERS: usize = 43;

/// A caller that the cluster knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// Its name in lists and in the audit log.
    pub name: CredentialName,
    /// What the caller presents.
    pub proof: Proof,
    /// What it may do.
    pub role: Role,
    /// Whose keys it may use.
    pub tenants: TenantScope,
    /// When it expires, by the wall clock of the node that is called. `None`: never.
    pub expires_at_unix_ms: Option<u64>,
}

/// What identifies a caller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proof {
    /// The SHA-256 of an access token. Comparing digests reveals nothing about a token, so it need not take constant
    /// time.
    Token(Digest),
    /// A name in a verified client certificate.
    Certificate(CertificateName),
    /// The subject of a verified JWT.
    Subject(IssuedName),
    /// A group in a verified JWT.
    Group(IssuedName),
}

/// A name in the JWTs of one issuer. Another issuer may give the same name to another caller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IssuedName {
    /// The issuer.
    pub issuer: IssuerName,
    /// The subject or group.
    pub name: ClaimValue,
}

/// The tenants of a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TenantScope {
    /// Every tenant, future ones too.
    All,
    /// Only these.
    Only(BTreeSet<TenantId>),
}

/// All credentials. No two have the same name or the same proof.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialSet {
    by_name: BTreeMap<CredentialName, Arc<Credential>>,
    by_proof: BTreeMap<Proof, Arc<Credential>>,
}

/// The access token that consists of these random bytes.
#[must_use]
pub(crate) fn format_token(random: &[u8; 32]) -> String {
    format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(random))
}

impl Proof {
    /// The proof of a caller that presents this access token. `None` if it does not have the form of one.
    #[must_use]
    pub(crate) fn from_token(token: &str) -> Option<Self> {
        let random = token.strip_prefix(TOKEN_PREFIX)?;
        let is_base64url = random.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        (random.len() == TOKEN_CHARACTERS && is_base64url).then(|| Self::Token(Digest::of(token.as_bytes())))
    }
}

impl Credential {
    /// Decides whether the credential allows a call, on the keys of `tenant` if the call names one.
    ///
    /// # Errors
    /// The first that applies: it has expired; its role lacks the permission; it is for other tenants.
    pub(crate) fn authorize(
        &self,
        permission: Permission,
        tenant: Option<&str>,
        now_unix_ms: u64,
    ) -> Result<(), AccessRefusal> {
        let grace_ms = if permission.outlasts_expiry() { limits::CREDENTIAL_GRACE_MS } else { 0 };
        if self.is_expired_for(grace_ms, now_unix_ms) {
            return Err(AccessRefusal::Expired);
        }
        if !self.role.has(permission) {
            return Err(AccessRefusal::Role(self.role));
        }
        if tenant.is_some_and(|tenant| !self.tenants.contains(tenant)) {
            return Err(AccessRefusal::Tenant);
        }
        Ok(())
    }

    /// Whether it expired at least `duration_ms` ago.
    #[must_use]
    pub(crate) fn is_expired_for(&self, duration_ms: u64, now_unix_ms: u64) -> bool {
        self.expires_at_unix_ms.is_some_and(|at| at.saturating_add(duration_ms) <= now_unix_ms)
    }
}

impl TenantScope {
    fn contains(&self, tenant: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(tenants) => tenants.iter().any(|own| own.as_str() == tenant),
        }
    }

    /// The tenants that are named: none for [`TenantScope::All`].
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        match self {
            Self::All => Vec::new(),
            Self::Only(tenants) => tenants.iter().map(ToString::to_string).collect(),
        }
    }
}

impl fmt::Display for TenantScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all tenants"),
            Self::Only(_) => write!(f, "tenants {}", self.names().join(", ")),
        }
    }
}

impl CredentialSet {
    /// The credential of this name.
    #[must_use]
    pub(crate) fn named(&self, name: &CredentialName) -> Option<&Arc<Credential>> {
        self.by_name.get(name)
    }

    /// The credential with this proof.
    #[must_use]
    pub(crate) fn proved_by(&self, proof: &Proof) -> Option<&Arc<Credential>> {
        self.by_proof.get(proof)
    }

    /// The credentials in the order of their names: those after `name`, or all.
    pub(crate) fn after(&self, name: Option<&CredentialName>) -> impl Iterator<Item = &Arc<Credential>> {
        let from = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_name.range((from, Bound::Unbounded)).map(|(_, credential)| credential)
    }

    /// The seconds until each credential expires, negative after that. Without those that never do, and those that can
    /// no longer finish a grant.
    pub(crate) fn remaining_s(&self, now_unix_ms: u64) -> impl Iterator<Item = (&CredentialName, i64)> {
        let current =
            self.by_name.values().filter(move |one| !one.is_expired_for(limits::CREDENTIAL_GRACE_MS, now_unix_ms));
        let seconds = |unix_ms: u64| (unix_ms / 1_000).cast_signed();
        current.filter_map(move |one| Some((&one.name, seconds(one.expires_at_unix_ms?) - seconds(now_unix_ms))))
    }

    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Adds a credential whose name and proof are new.
    pub(super) fn insert(&mut self, credential: Credential) {
        let credential = Arc::new(credential);
        self.by_proof.insert(credential.proof.clone(), Arc::clone(&credential));
        self.by_name.insert(credential.name.clone(), credential);
    }

    pub(super) fn remove(&mut self, name: &CredentialName) -> Option<Arc<Credential>> {
        let removed = self.by_name.remove(name)?;
        self.by_proof.remove(&removed.proof)
    }
}

impl FromIterator<Credential> for CredentialSet {
    fn from_iter<I: IntoIterator<Item = Credential>>(credentials: I) -> Self {
        let mut set = Self::default();
        credentials.into_iter().for_each(|credential| set.insert(credential));
        set
    }
}
