//! The gRPC service that creates, revokes and lists credentials. It never sees a token, only its SHA-256.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::create_credential_request::Proof as ProofMessage;
use holdfast_client::proto::v1::credentials_server::{Credentials, CredentialsServer};
use tonic::{Request, Response};

use super::access::{ADMIN_SOCKET, signed};
use super::config::{commit_change, default_deadline, optional_signature};
use super::decode;
use super::error::{ApiError, Code};
use super::grpc::{GrpcResult, Services};
use crate::base::ids::{CertificateName, ClaimValue, CredentialName, Digest, IssuerName};
use crate::base::time::Span;
use crate::base::{clock, limits};
use crate::rules::cluster_config::ConfigChange;
use crate::rules::cluster_config::access::Role;
use crate::rules::cluster_config::credentials::{Credential, IssuedName, Proof, TenantScope};
use crate::serving::issuers::Issuers;

pub(super) struct CredentialService {
    services: Services,
    /// The names in this node's issuers file.
    issuers: Vec<String>,
}

pub(super) fn server(services: Services, issuers: &Issuers) -> CredentialsServer<CredentialService> {
    CredentialsServer::new(CredentialService { services, issuers: issuers.names() })
}

#[tonic::async_trait]
impl Credentials for CredentialService {
    async fn create_credential(
        &self,
        request: Request<v1::CreateCredentialRequest>,
    ) -> GrpcResult<v1::CreateCredentialResponse> {
        let request = signed(request);
        let new = parse_credential(&request, clock::wall_unix_ms())?;
        commit(&self.services, request.signature, ConfigChange::CreateCredential(new.clone())).await?;
        // After a resend, the stored one has the expiry that counts.
        let config = self.services.router.region().cluster_config();
        let stored = config.credentials.proved_by(&new.proof).map_or(&new, AsRef::as_ref);
        let warning = unknown_issuer_warning(&new.proof, &self.issuers).unwrap_or_default();
        Ok(Response::new(v1::CreateCredentialResponse { credential: Some(message(stored)), warning }))
    }

    async fn revoke_credential(
        &self,
        request: Request<v1::RevokeCredentialRequest>,
    ) -> GrpcResult<v1::RevokeCredentialResponse> {
        let v1::RevokeCredentialRequest { signature, name } = signed(request);
        commit(&self.services, signature, ConfigChange::RevokeCredential(parse_name("name", &name)?)).await?;
        Ok(Response::new(v1::RevokeCredentialResponse {}))
    }

    async fn list_credentials(
        &self,
        request: Request<v1::ListCredentialsRequest>,
    ) -> GrpcResult<v1::ListCredentialsResponse> {
        let after = Some(request.into_inner().after).filter(|name| !name.is_empty());
        let after = after.map(|name| parse_name("after", &name)).transpose()?;
        self.services.router.catch_up_config(default_deadline()).await.map_err(ApiError::from)?;
        let config = self.services.router.region().cluster_config();
        let mut rest = config.credentials.after(after.as_ref());
        let credentials = rest.by_ref().take(limits::MAX_CREDENTIALS_PAGE).map(|one| message(one)).collect();
        Ok(Response::new(v1::ListCredentialsResponse { credentials, more: rest.next().is_some() }))
    }
}

async fn commit(services: &Services, signature: Option<v1::Signature>, change: ConfigChange) -> Result<(), ApiError> {
    let signature = optional_signature(signature)?;
    services.router.catch_up_config(default_deadline()).await?;
    commit_change(services, signature, change).await
}

/// An unknown issuer is not refused: roles may be given before the nodes restart with a new issuers file.
fn unknown_issuer_warning(proof: &Proof, known: &[String]) -> Option<String> {
    let (Proof::Subject(IssuedName { issuer, .. }) | Proof::Group(IssuedName { issuer, .. })) = proof else {
        return None;
    };
    let listed = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    known.iter().all(|name| name != issuer.as_str()).then(|| {
        format!(
            "the node has no issuer {issuer} (it has {listed}), so no JWT gets this role: add the issuer to \
             issuers_file, or revoke the credential and bind it again"
        )
    })
}

fn invalid(field: &'static str, detail: impl ToString) -> ApiError {
    ApiError::Input { code: Code::InputInvalid, field, detail: detail.to_string() }
}

fn parse_name(field: &'static str, name: &str) -> Result<CredentialName, ApiError> {
    if name == ADMIN_SOCKET {
        return Err(invalid(field, format!("{name} stands for the socket in the data directory: use another name")));
    }
    CredentialName::parse(name).map_err(|error| invalid(field, error))
}

fn parse_credential(request: &v1::CreateCredentialRequest, now_unix_ms: u64) -> Result<Credential, ApiError> {
    let role: Role = request.role.parse().map_err(|error| invalid("role", error))?;
    let proof = match &request.proof {
        None => {
            return Err(invalid(
                "proof",
                "the proof is missing: send token_sha256, certificate_name, subject or group",
            ));
        }
        Some(ProofMessage::TokenSha256(digest)) => {
            let wrong = |_| invalid("token_sha256", format!("the digest has {} bytes: send 32", digest.len()));
            Proof::Token(Digest(digest.as_ref().try_into().map_err(wrong)?))
        }
        Some(ProofMessage::CertificateName(name)) => {
            // DNS names of certificates are compared in lower case, URIs as they are.
            let name = if name.contains(':') { name.clone() } else { name.to_ascii_lowercase() };
            Proof::Certificate(CertificateName::parse(&name).map_err(|error| invalid("certificate_name", error))?)
        }
        Some(ProofMessage::Subject(subject)) => Proof::Subject(parse_issued_name("subject", subject)?),
        Some(ProofMessage::Group(group)) => Proof::Group(parse_issued_name("group", group)?),
    };
    let expires_at_unix_ms = match (request.lifetime_ms, &proof) {
        (Some(ms), _) if limits::CREDENTIAL_LIFETIME_MS.contains(&ms) => Some(now_unix_ms.saturating_add(ms)),
        (None, Proof::Certificate(_) | Proof::Subject(_) | Proof::Group(_)) => None,
        (Some(_), _) | (None, Proof::Token(_)) => {
            let (least, most) = limits::CREDENTIAL_LIFETIME_MS.into_inner();
            let detail = format!("the lifetime has to be {} to {}", Span::from_ms(least), Span::from_ms(most));
            return Err(invalid("lifetime_ms", detail));
        }
    };
    let tenants = parse_tenants(role, &request.tenants, request.all_tenants)?;
    Ok(Credential { name: parse_name("name", &request.name)?, proof, role, tenants, expires_at_unix_ms })
}

fn parse_issued_name(field: &'static str, message: &v1::IssuedName) -> Result<IssuedName, ApiError> {
    Ok(IssuedName {
        issuer: IssuerName::parse(&message.issuer).map_err(|error| invalid(field, error))?,
        name: ClaimValue::parse(&message.name).map_err(|error| invalid(field, error))?,
    })
}

fn parse_tenants(role: Role, named: &[String], all: bool) -> Result<TenantScope, ApiError> {
    let most = limits::MAX_TENANTS_PER_CREDENTIAL;
    let mistake = match named.len() {
        0 if all || !role.has_tenants() => return Ok(TenantScope::All),
        0 => format!("the role {role} needs tenants: name them (--tenant), or allow all (--all-tenants)"),
        _ if !role.has_tenants() => format!("the role {role} cannot be limited to tenants: omit them"),
        _ if all => "tenants are named, and all are allowed: send one of the two".to_owned(),
        count if count > most => format!("{count} tenants are named: name up to {most}, or allow all"),
        _ => return named.iter().map(|name| decode::tenant(name)).collect::<Result<_, _>>().map(TenantScope::Only),
    };
    Err(invalid("tenants", mistake))
}

fn message(credential: &Credential) -> v1::Credential {
    let issued = |one: &IssuedName| Some(v1::IssuedName { issuer: one.issuer.to_string(), name: one.name.to_string() });
    let (certificate_name, subject, group) = match &credential.proof {
        Proof::Token(_) => (String::new(), None, None),
        Proof::Certificate(name) => (name.to_string(), None, None),
        Proof::Subject(subject) => (String::new(), issued(subject), None),
        Proof::Group(group) => (String::new(), None, issued(group)),
    };
    v1::Credential {
        name: credential.name.to_string(),
        role: credential.role.to_string(),
        tenants: credential.tenants.names(),
        all_tenants: credential.tenants == TenantScope::All,
        certificate_name,
        subject,
        group,
        expires_at_unix_ms: credential.expires_at_unix_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_never_gets_more_than_was_asked_for() {
        let refused_field = |change: fn(&mut v1::CreateCredentialRequest)| {
            let mut request = v1::CreateCredentialRequest {
                name: "shop".to_owned(),
                role: "service".to_owned(),
                tenants: vec!["acme".to_owned()],
                proof: Some(ProofMessage::TokenSha256(vec![7; 32].into())),
                lifetime_ms: Some(*limits::CREDENTIAL_LIFETIME_MS.end()),
                ..Default::default()
            };
            change(&mut request);
            parse_credential(&request, 0).err().and_then(|error| error.field())
        };
        assert_eq!(refused_field(|_| {}), None);
        assert_eq!(refused_field(|it| it.tenants.clear()), Some("tenants"));
        assert_eq!(refused_field(|it| it.all_tenants = true), Some("tenants"));
        assert_eq!(refused_field(|it| it.role = "operator".to_owned()), Some("tenants"));
        assert_eq!(refused_field(|it| it.tenants = (0..65).map(|n| n.to_string()).collect()), Some("tenants"));
        assert_eq!(refused_field(|it| it.role.clear()), Some("role"));
        assert_eq!(refused_field(|it| it.lifetime_ms = None), Some("lifetime_ms"));
        assert_eq!(refused_field(|it| it.lifetime_ms = it.lifetime_ms.map(|ms| ms + 1)), Some("lifetime_ms"));
        assert_eq!(refused_field(|it| it.name = ADMIN_SOCKET.to_owned()), Some("name"));
        assert_eq!(refused_field(|it| it.proof = None), Some("proof"));
    }
}
