//! Encodes and decodes credentials.

use bytes::Bytes;

use crate::base::ids::{CertificateName, ClaimValue, CredentialName, IssuerName, TenantId};
use crate::rules::cluster_config::credentials::{Credential, IssuedName, Proof, TenantScope};
use crate::storage::codec::record::{digest_from, digest_to};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

const WHAT: &str = "a credential";

/// Encodes a credential.
#[must_use]
pub fn encode(credential: &Credential) -> Vec<u8> {
    encode_message(&credential_to(credential))
}

/// Decodes a credential.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode(bytes: Bytes) -> Result<Credential, CodecError> {
    credential_from(decode_message(WHAT, bytes)?)
}

pub(super) fn credential_to(credential: &Credential) -> pb::Credential {
    pb::Credential {
        name: credential.name.to_string(),
        role: credential.role.to_string(),
        tenants: credential.tenants.names(),
        all_tenants: credential.tenants == TenantScope::All,
        expires_at_unix_ms: credential.expires_at_unix_ms,
        proof: Some(match &credential.proof {
            Proof::Token(digest) => pb::credential::Proof::TokenSha256(digest_to(digest)),
            Proof::Certificate(name) => pb::credential::Proof::CertificateName(name.to_string()),
            Proof::Subject(subject) => pb::credential::Proof::Subject(issued_name_to(subject)),
            Proof::Group(group) => pb::credential::Proof::Group(issued_name_to(group)),
        }),
    }
}

pub(super) fn credential_from(message: pb::Credential) -> Result<Credential, CodecError> {
    let named = message.tenants.iter().map(|name| TenantId::parse(name).ok()).collect();
    Ok(Credential {
        name: name_from(&message.name)?,
        role: required(message.role.parse().ok(), WHAT, "role")?,
        tenants: if message.all_tenants {
            TenantScope::All
        } else {
            TenantScope::Only(required(named, WHAT, "tenants")?)
        },
        expires_at_unix_ms: message.expires_at_unix_ms,
        proof: match required(message.proof, WHAT, "proof")? {
            pb::credential::Proof::TokenSha256(digest) => Proof::Token(digest_from(&digest, WHAT)?),
            pb::credential::Proof::CertificateName(name) => {
                Proof::Certificate(required(CertificateName::parse(&name).ok(), WHAT, "certificate name")?)
            }
            pb::credential::Proof::Subject(subject) => Proof::Subject(issued_name_from(&subject)?),
            pb::credential::Proof::Group(group) => Proof::Group(issued_name_from(&group)?),
        },
    })
}

pub(super) fn name_from(text: &str) -> Result<CredentialName, CodecError> {
    required(CredentialName::parse(text).ok(), WHAT, "name")
}

fn issued_name_to(issued: &IssuedName) -> pb::IssuedName {
    pb::IssuedName { issuer: issued.issuer.to_string(), name: issued.name.to_string() }
}

fn issued_name_from(message: &pb::IssuedName) -> Result<IssuedName, CodecError> {
    Ok(IssuedName {
        issuer: required(IssuerName::parse(&message.issuer).ok(), WHAT, "issuer")?,
        name: required(ClaimValue::parse(&message.name).ok(), WHAT, "subject or group")?,
    })
}
