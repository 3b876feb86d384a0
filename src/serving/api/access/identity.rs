//! What a request presents to say who sends it: a token, a JWT, a client certificate, or the socket that it came through.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use http::{HeaderMap, header};

use crate::base::ids::{CertificateName, CredentialName, Digest};
use crate::base::limits;
use crate::rules::cluster_config::access::{AccessRefusal, Permission, Role};
use crate::rules::cluster_config::credentials::{Credential, CredentialSet, Proof, TenantScope};
use crate::serving::issuers::{VerifiedJwt, is_jwt};
use crate::serving::server::Remote;

/// The name in the audit log of callers on the Unix socket. No credential can have it.
pub(in crate::serving::api) const ADMIN_SOCKET: &str = "admin.sock";

/// Where a connection comes from.
#[derive(Clone, Debug)]
pub(in crate::serving::api) enum Origin {
    /// The Unix socket in the data directory, which only the node's user can open.
    AdminSocket,
    /// The network.
    Network {
        address: SocketAddr,
        /// The names in the verified client certificate.
        certificate: Arc<[Proof]>,
    },
}

/// What identifies the sender of a request.
#[derive(Debug)]
pub(super) enum Identity {
    AdminSocket,
    Token(Proof),
    Jwt(Arc<VerifiedJwt>),
    Certificate(Arc<[Proof]>),
    /// Nothing, for this reason.
    Missing(AccessRefusal),
}

impl Origin {
    pub(super) const fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::AdminSocket => None,
            Self::Network { address, .. } => Some(*address),
        }
    }
}

impl From<&Remote> for Origin {
    fn from(remote: &Remote) -> Self {
        let names = remote.certificate_names.iter().filter_map(|name| CertificateName::parse(name).ok());
        Self::Network { address: remote.address, certificate: names.map(Proof::Certificate).collect() }
    }
}

impl Identity {
    /// If the request has the header `authorization`, the certificate does not count: a proxy that forwards a revoked
    /// token must not lend its own role to it.
    pub(super) fn of(origin: &Origin, headers: &HeaderMap) -> Self {
        let Origin::Network { certificate, .. } = origin else { return Self::AdminSocket };
        if headers.contains_key(header::AUTHORIZATION) {
            let proof = bearer_token(headers).and_then(Proof::from_token);
            return proof.map_or(Self::Missing(AccessRefusal::Malformed), Self::Token);
        }
        if certificate.is_empty() {
            Self::Missing(AccessRefusal::NoCredentials)
        } else {
            Self::Certificate(Arc::clone(certificate))
        }
    }

    /// The sender's credential. Of a certificate or a JWT, that of the first name that has one.
    pub(super) fn credential<'a>(&self, known: &'a CredentialSet) -> Result<&'a Credential, AccessRefusal> {
        let find = |proof| known.proved_by(proof).map(Arc::as_ref);
        match self {
            Self::AdminSocket => Ok(&LOCAL_OPERATOR),
            Self::Token(proof) => find(proof).ok_or(AccessRefusal::UnknownToken),
            Self::Certificate(names) => names.iter().find_map(find).ok_or(AccessRefusal::UnknownCertificate),
            Self::Jwt(jwt) => jwt.proofs.iter().find_map(find).ok_or(AccessRefusal::UnknownSubject),
            Self::Missing(refusal) => Err(*refusal),
        }
    }

    /// The sender's JWT, if that identifies it.
    pub(super) fn jwt(&self) -> Option<&VerifiedJwt> {
        if let Self::Jwt(jwt) = self { Some(jwt.as_ref()) } else { None }
    }

    /// Whether the sender's reads of stored data are audited. The roles of a JWT add up, so any of them counts.
    pub(super) fn has_audited_reads(&self, known: &CredentialSet) -> bool {
        let is_audited = |credential: &Credential| credential.role.has_audited_reads();
        match self.jwt() {
            Some(jwt) => jwt.proofs.iter().filter_map(|proof| known.proved_by(proof)).any(|one| is_audited(one)),
            None => self.credential(known).ok().is_some_and(is_audited),
        }
    }

    /// Decides on a call. A JWT may do what the credential of its subject or of any of its groups allows.
    pub(super) fn authorize(
        &self,
        known: &CredentialSet,
        permission: Permission,
        tenant: Option<&str>,
        now_unix_ms: u64,
    ) -> Result<(), AccessRefusal> {
        let Some(jwt) = self.jwt() else { return self.credential(known)?.authorize(permission, tenant, now_unix_ms) };
        let grace_ms = if permission.outlasts_expiry() { limits::CREDENTIAL_GRACE_MS } else { 0 };
        jwt.check(grace_ms, now_unix_ms).map_err(AccessRefusal::Jwt)?;
        let mut first_refusal = None;
        for credential in jwt.proofs.iter().filter_map(|proof| known.proved_by(proof)) {
            let Err(refusal) = credential.authorize(permission, tenant, now_unix_ms) else { return Ok(()) };
            first_refusal = first_refusal.or(Some(refusal));
        }
        Err(first_refusal.unwrap_or(AccessRefusal::UnknownSubject))
    }
}

/// The credential of callers on the Unix socket. It is in no [`CredentialSet`], so nothing is compared with its proof.
static LOCAL_OPERATOR: LazyLock<Credential> = LazyLock::new(|| Credential {
    name: CredentialName::parse(ADMIN_SOCKET).expect("a valid name"),
    proof: Proof::Token(Digest([0; 32])),
    role: Role::Operator,
    tenants: TenantScope::All,
    expires_at_unix_ms: None,
});

/// The JWT of a request, which has to be verified. On the Unix socket none counts.
pub(super) fn presented_jwt<'a>(origin: &Origin, headers: &'a HeaderMap) -> Option<&'a str> {
    bearer_token(headers).filter(|token| is_jwt(token) && matches!(origin, Origin::Network { .. }))
}

/// Parses `Bearer TOKEN` (RFC 6750 section 2.1), if the header is there once.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let (scheme, token) = values.next()?.to_str().ok()?.split_once(' ')?;
    (values.next().is_none() && scheme.eq_ignore_ascii_case("bearer")).then_some(token.trim())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::rules::cluster_config::credentials::format_token;

    /// The token of a request with these `authorization` headers, on a connection with a client certificate.
    fn token_of(values: &[&str]) -> Option<Proof> {
        let certificate = [Proof::Certificate(CertificateName::parse("proxy.example").unwrap())].into();
        let origin = Origin::Network { address: ([127, 0, 0, 1], 1).into(), certificate };
        let headers = values.iter().map(|value| (header::AUTHORIZATION, value.parse().unwrap())).collect();
        match Identity::of(&origin, &headers) {
            Identity::Token(proof) => Some(proof),
            Identity::Missing(_) => None,
            other @ (Identity::AdminSocket | Identity::Jwt(_) | Identity::Certificate(_)) => {
                panic!("the header is ignored: {other:?}")
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(28), ..ProptestConfig::default() })]

        #[test]
        fn only_one_whole_bearer_token_identifies_a_caller(
            random: [u8; 32], scheme in "[Bb][Ee]arer {1,3}", extra in "[!-~]{1,3}", length in 0..48_usize,
        ) {
            let token = format_token(&random);
            let value = format!("{scheme}{token}");
            prop_assert_eq!(token_of(&[&value]), Some(Proof::Token(Digest::of(token.as_bytes()))));
            prop_assert_eq!(token_of(&[&value, &value]), None);
            let cut = format!("{scheme}{}", token.split_at(length).0);
            for wrong in [cut, format!("{value}{extra}"), format!("{extra}{value}"), format!("Basic {token}"), token] {
                prop_assert_eq!(token_of(&[&wrong]), None);
            }
        }
    }
}
