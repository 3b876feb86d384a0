//! Decides the creation and revocation of credentials.

use std::sync::Arc;

use super::{AuditRecord, ConfigDecision, ConfigReply, ConfigWrite};
use crate::base::ids::CredentialName;
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::ClusterConfig;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::credentials::{Credential, CredentialSet, Proof};

/// Adds a credential, and removes those that no call accepts any more.
pub(super) fn create(state: &ClusterConfig, new: &Credential, now: LogTime) -> ConfigDecision {
    let (mut credentials, mut writes) = (CredentialSet::clone(&state.credentials), Vec::new());
    for old in state.credentials.after(None) {
        if old.is_expired_for(limits::CREDENTIAL_GRACE_MS, now.unix_ms()) {
            credentials.remove(&old.name);
            writes.push(ConfigWrite::Credential(old.name.clone()));
        }
    }
    if let Some(known) = credentials.remove(&new.name) {
        if *known != (Credential { expires_at_unix_ms: known.expires_at_unix_ms, ..new.clone() }) {
            return refused(format!("the name {} is in use: choose another one, or revoke that credential", new.name));
        }
        // The role of a bound name is renewed in this way. For a token it is a resend, which does not prolong it.
        if *known == *new || matches!(new.proof, Proof::Token(_)) {
            return ConfigDecision::unchanged(ConfigReply::Done);
        }
    }
    if let Some(known) = credentials.proved_by(&new.proof) {
        return refused(format!("{} has the same token or bound name: revoke it first", known.name));
    }
    if credentials.len() >= limits::MAX_CREDENTIALS {
        return refused(format!(
            "there are {} credentials, which is the maximum: revoke some",
            limits::MAX_CREDENTIALS
        ));
    }
    credentials.insert(new.clone());
    writes.push(ConfigWrite::Credential(new.name.clone()));
    changed(state, credentials, writes, audit_record(AuditAction::CreateCredential, new))
}

/// Removes a credential. An unknown name is refused, so that a misspelt one does not look like a revocation.
pub(super) fn revoke(state: &ClusterConfig, name: &CredentialName) -> ConfigDecision {
    let mut credentials = CredentialSet::clone(&state.credentials);
    let Some(revoked) = credentials.remove(name) else {
        return refused(format!("there is no credential {name}: `holdfast ctl token list` shows all"));
    };
    let writes = vec![ConfigWrite::Credential(name.clone())];
    changed(state, credentials, writes, audit_record(AuditAction::RevokeCredential, &revoked))
}

fn refused(why: String) -> ConfigDecision {
    ConfigDecision::unchanged(ConfigReply::Refused { why })
}

fn changed(
    state: &ClusterConfig,
    credentials: CredentialSet,
    writes: Vec<ConfigWrite>,
    audit: AuditRecord,
) -> ConfigDecision {
    let state = Some(ClusterConfig { credentials: Arc::new(credentials), ..state.clone() });
    ConfigDecision { reply: ConfigReply::Done, state, writes, audit: Some(audit) }
}

fn audit_record(action: AuditAction, credential: &Credential) -> AuditRecord {
    let Credential { name, proof, role, tenants, .. } = credential;
    let proof = match proof {
        Proof::Token(_) => "token".to_owned(),
        Proof::Certificate(name) => format!("certificate {name}"),
        Proof::Subject(subject) => format!("subject {} of {}", subject.name, subject.issuer),
        Proof::Group(group) => format!("group {} of {}", group.name, group.issuer),
    };
    AuditRecord { action, target: format!("credential {name}"), detail: format!("{proof}; role {role}; {tenants}") }
}
