//! Decides the switches to registration.

use crate::cluster_config::audit::AuditAction;
use crate::cluster_config::decide::{AuditRecord, ConfigDecision, ConfigReply, ConfigWrite};
use crate::cluster_config::registration::RegistrationSwitches;
use crate::cluster_config::state::ClusterConfig;
use crate::ids::TenantId;

/// Switches one tenant to registration, or all that have no home. A repeated switch changes nothing.
pub(super) fn enable(state: &ClusterConfig, tenant: Option<&TenantId>) -> ConfigDecision {
    let switches = &state.registration;
    let (registration, target) = match tenant.map(|name| (name, state.tenants.get(name))) {
        None if switches.is_enabled() => return ConfigDecision::unchanged(ConfigReply::Done),
        None => (RegistrationSwitches::enabled([]), "tenants without a home".to_owned()),
        Some((_, None)) => return ConfigDecision::unchanged(ConfigReply::TenantUnknown),
        Some(_) if !switches.is_enabled() => {
            let why = "the cluster does not register keys yet: run the command without a tenant first".to_owned();
            return ConfigDecision::unchanged(ConfigReply::Refused { why });
        }
        Some((name, Some(known))) if switches.since(name, known.home.is_some()).is_some() => {
            return ConfigDecision::unchanged(ConfigReply::Done);
        }
        Some((name, Some(_))) => (switches.clone().with_tenant(name.clone()), format!("tenant {name}")),
    };
    ConfigDecision {
        reply: ConfigReply::Done,
        state: Some(ClusterConfig { registration, ..state.clone() }),
        writes: vec![ConfigWrite::Registration],
        audit: Some(AuditRecord { action: AuditAction::EnableRegistration, target, detail: String::new() }),
    }
}
