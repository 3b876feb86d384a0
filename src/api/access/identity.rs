//! What a request presents to say who sends it: a token, a client certificate, or the socket that it came through.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use http::{HeaderMap, HeaderValue, header};

use crate::cluster_config::access::{AccessRefusal, Role};
use crate::cluster_config::credentials::{Credential, CredentialSet, Proof, TenantScope};
use crate::ids::{CertificateName, CredentialName, Digest};
use crate::server::Remote;

/// The name in the audit log of callers on the Unix socket. No credential can have it.
pub(in crate::api) const ADMIN_SOCKET: &str = "admin.sock";

/// Where a connection comes from.
#[derive(Clone, Debug)]
pub(in crate::api) enum Origin {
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
        let mut values = headers.get_all(header::AUTHORIZATION).iter();
        match (values.next().map(parse_bearer), values.next()) {
            (None, _) if certificate.is_empty() => Self::Missing(AccessRefusal::NoCredentials),
            (None, _) => Self::Certificate(Arc::clone(certificate)),
            (Some(Some(proof)), None) => Self::Token(proof),
            (Some(_), _) => Self::Missing(AccessRefusal::Malformed),
        }
    }

    /// The sender's credential. Of a certificate, the first name that has one counts.
    pub(super) fn credential<'a>(&self, known: &'a CredentialSet) -> Result<&'a Credential, AccessRefusal> {
        let find = |proof| known.proved_by(proof).map(Arc::as_ref);
        match self {
            Self::AdminSocket => Ok(&LOCAL_OPERATOR),
            Self::Token(proof) => find(proof).ok_or(AccessRefusal::UnknownToken),
            Self::Certificate(names) => names.iter().find_map(find).ok_or(AccessRefusal::UnknownCertificate),
            Self::Missing(refusal) => Err(*refusal),
        }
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

/// Parses `Bearer TOKEN` (RFC 6750 section 2.1).
fn parse_bearer(value: &HeaderValue) -> Option<Proof> {
    let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
    Proof::from_token(token.trim()).filter(|_| scheme.eq_ignore_ascii_case("bearer"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::cluster_config::credentials::format_token;

    /// The token of a request with these `authorization` headers, on a connection with a client certificate.
    fn token_of(values: &[&str]) -> Option<Proof> {
        let certificate = [Proof::Certificate(CertificateName::parse("proxy.example").unwrap())].into();
        let origin = Origin::Network { address: ([127, 0, 0, 1], 1).into(), certificate };
        let headers = values.iter().map(|value| (header::AUTHORIZATION, value.parse().unwrap())).collect();
        match Identity::of(&origin, &headers) {
            Identity::Token(proof) => Some(proof),
            Identity::Missing(_) => None,
            other @ (Identity::AdminSocket | Identity::Certificate(_)) => panic!("the header is ignored: {other:?}"),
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
