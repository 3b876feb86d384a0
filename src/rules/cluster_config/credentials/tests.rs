use super::*;
use crate::base::time::LogTime;
use crate::rules::cluster_config::{ClusterConfig, ConfigChange, ConfigCommand, ConfigReply, Signature, decide};

const EXPIRY: u64 = 1_000;
const GRACE_END: u64 = EXPIRY + limits::CREDENTIAL_GRACE_MS;

fn service(name: &str) -> Credential {
    Credential {
        name: CredentialName::parse(name).unwrap(),
        proof: Proof::Token(Digest::of(name.as_bytes())),
        role: Role::Service,
        tenants: TenantScope::Only([TenantId::parse("acme").unwrap()].into()),
        expires_at_unix_ms: Some(EXPIRY),
    }
}

/// Applies a change. Returns the number of rows that it writes, or why it is refused.
fn apply(state: &mut ClusterConfig, kind: ConfigChange, now: u64) -> Result<usize, String> {
    let decision = decide(state, &ConfigCommand { signature: Signature::default(), kind }, LogTime::from_unix_ms(now));
    if let Some(next) = decision.state {
        *state = next;
    }
    if let ConfigReply::Refused { why } = decision.reply { Err(why) } else { Ok(decision.writes.len()) }
}

fn create(state: &mut ClusterConfig, credential: Credential, now: u64) -> Result<usize, String> {
    apply(state, ConfigChange::CreateCredential(credential), now)
}

#[test]
fn an_expired_credential_finishes_grants_of_its_tenants_for_a_day() {
    let decide = |permission, tenant, now| service("a").authorize(permission, Some(tenant), now);
    assert_eq!(decide(Permission::UseKeys, "acme", EXPIRY - 1), Ok(()));
    assert_eq!(decide(Permission::UseKeys, "acme", EXPIRY), Err(AccessRefusal::Expired));
    assert_eq!(decide(Permission::FinishGrant, "acme", GRACE_END - 1), Ok(()));
    assert_eq!(decide(Permission::FinishGrant, "acme", GRACE_END), Err(AccessRefusal::Expired));
    for other in ["acm", "acme2", "ACME", ""] {
        assert_eq!(decide(Permission::FinishGrant, other, EXPIRY), Err(AccessRefusal::Tenant));
    }
}

#[test]
fn names_and_proofs_are_unique_and_a_resend_changes_nothing() {
    let (state, a) = (&mut ClusterConfig::default(), service("a"));
    assert_eq!(create(state, a.clone(), 0), Ok(1));
    assert_eq!(create(state, Credential { expires_at_unix_ms: Some(EXPIRY + 5), ..a.clone() }, 5), Ok(0));
    assert!(create(state, Credential { role: Role::Worker, ..a.clone() }, 5).unwrap_err().contains("is in use"));
    assert!(create(state, Credential { proof: a.proof.clone(), ..service("b") }, 5).unwrap_err().contains("the same"));
    assert_eq!(apply(state, ConfigChange::RevokeCredential(a.name.clone()), 5), Ok(1));
    assert_eq!(*state, ClusterConfig::default());
    assert!(apply(state, ConfigChange::RevokeCredential(a.name), 5).unwrap_err().contains("no credential a"));
}

#[test]
fn credentials_count_against_the_limit_until_their_grace_period_ends() {
    let all = (0..limits::MAX_CREDENTIALS).map(|number| service(&number.to_string())).collect();
    let state = &mut ClusterConfig { credentials: Arc::new(all), ..ClusterConfig::default() };
    assert!(create(state, service("new"), GRACE_END - 1).unwrap_err().contains("maximum"));
    assert_eq!(create(state, service("new"), GRACE_END), Ok(limits::MAX_CREDENTIALS + 1));
    assert_eq!(*state.credentials, CredentialSet::from_iter([service("new")]));
}

#[test]
fn binding_a_certificate_name_again_sets_its_expiry() {
    let (state, proof) =
        (&mut ClusterConfig::default(), Proof::Certificate(CertificateName::parse("a.example").unwrap()));
    for expires_at_unix_ms in [Some(EXPIRY), Some(2 * EXPIRY), None, Some(EXPIRY)] {
        let bound = Credential { proof: proof.clone(), expires_at_unix_ms, ..service("a") };
        assert_eq!(create(state, bound.clone(), 0), Ok(1));
        assert_eq!(*state.credentials, CredentialSet::from_iter([bound]));
    }
}
