//! Decides the switches to registration.

use crate::base::ids::TenantId;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::decide::{AuditRecord, ConfigDecision, ConfigReply, ConfigWrite};
use crate::rules::cluster_config::registration::RegistrationSwitches;
use crate::rules::cluster_config::state::ClusterConfig;

/// Switches one tenant to registration, or all that have no home. A repeated switch changes nothing.
pub(super) fn enable(state: &ClusterConfig, tenant: Option<&TenantId>) -> ConfigDecision {
    let switches = &state.registration;
    let (registration, target) = match tenant.map(|name| (name, state.tenants.get(name))) {
        None if switches.is_enabled() => return ConfigDecision::unchanged(ConfigReply::Done),
        None => (RegistrationSwitches::enabled([]), "tenants without a home".to_owned()),
        Some((name, None)) => {
            let why = format!("there is no tenant {name}: `holdfast ctl tenant list` shows all tenants");
            return ConfigDecision::unchanged(ConfigReply::Refused { why });
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::HomeId;
    use crate::base::time::LogTime;
    use crate::rules::cluster_config::command::TenantLimits;
    use crate::rules::cluster_config::version::ClusterVersion;
    use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature, decide};

    fn after(state: &mut ClusterConfig, actor: &str, kind: ConfigChange) -> ConfigReply {
        let command = ConfigCommand { signature: Signature { actor: actor.into(), reason: "".into() }, kind };
        let decision = decide(state, &command, LogTime::default());
        *state = decision.state.unwrap_or_else(|| state.clone());
        decision.reply
    }

    #[test]
    fn only_a_new_cluster_registers_keys_by_itself() {
        for (actor, version, is_enabled) in [("", 12, true), ("", 11, false), ("ada", 12, false)] {
            let mut state = ClusterConfig::default();
            after(&mut state, actor, ConfigChange::SetVersion(ClusterVersion(version)));
            assert_eq!(state.registration.is_enabled(), is_enabled, "{actor:?} sets version {version}");
        }
    }

    #[test]
    fn a_tenant_with_a_home_is_switched_once_and_after_the_others() {
        let (mut state, acme) = (ClusterConfig::default(), TenantId::parse("acme").unwrap());
        let enable = |tenant: Option<&TenantId>| ConfigChange::EnableRegistration { tenant: tenant.cloned() };
        let is_refused = |reply| matches!(reply, ConfigReply::Refused { .. });
        assert!(is_refused(after(&mut state, "ada", enable(Some(&acme)))), "there is no such tenant");
        let (home, limits) = (HomeId::parse("eu").ok(), TenantLimits::default());
        after(&mut state, "ada", ConfigChange::CreateTenant { name: acme.clone(), home, limits });
        assert!(is_refused(after(&mut state, "ada", enable(Some(&acme)))));
        for (tenant, since) in [(None, None), (None, None), (Some(&acme), Some(2)), (Some(&acme), Some(2))] {
            assert_eq!(after(&mut state, "ada", enable(tenant)), ConfigReply::Done);
            assert_eq!(state.registration.since(&acme, true), since);
            assert_eq!(state.registration.revision(), since.unwrap_or(1));
        }
    }
}
