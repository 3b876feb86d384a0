//! Decides a committed command from the current cluster configuration and the log entry alone.

mod credentials;
mod protection;
mod registration;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::{CredentialName, HomeId, PolicyName, RegionName, TenantId};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::command::{
    ConfigChange, ConfigCommand, LimitChanges, PolicySource, PolicySummary, TenantLimits,
};
use crate::rules::cluster_config::fingerprint_selection::{BUILT_IN, SelectionSpec};
use crate::rules::cluster_config::losses::LossChange;
use crate::rules::cluster_config::positions::PositionOrigin;
use crate::rules::cluster_config::regions::{self, Failover, Regions};
use crate::rules::cluster_config::registration::RegistrationSwitches;
use crate::rules::cluster_config::replication_limits::ReplicationLimitChanges;
use crate::rules::cluster_config::state::{ClusterConfig, Revision, RevisionPolicy, Tenant};
use crate::rules::cluster_config::tenant_move::TenantMove;
use crate::rules::cluster_config::version::ClusterVersion;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigReply {
    /// Another revision replaced the expected one. The policies have to be compared again.
    OtherRevision {
        /// The current revision.
        current: u32,
    },
    /// The policies are active under this number. It is the previous one if nothing changed.
    Policies {
        /// The revision.
        revision: u32,
    },
    /// A limit is reached.
    LimitReached {
        /// What is limited.
        what: String,
        /// The limit.
        most: usize,
    },
    /// A tenant of this name exists with another home, other limits, or closed.
    TenantExists,
    /// There is no such tenant.
    TenantUnknown,
    /// The tenant is as requested.
    Tenant,
    /// The regions, the credentials or the common settings of all nodes are as requested.
    Done,
    /// The change of a region, a credential, a move or a common setting is refused.
    Refused {
        /// Why, and what to do.
        why: String,
    },
    /// The audit entry is written.
    Noted,
}

/// A part of the changed state that has to be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigWrite {
    /// A new revision, with its files.
    Revision(u32),
    /// A revision that is removed, since it is older than any grant that could refer to it, or beyond the limit.
    RevisionRemoved(u32),
    /// A new selection.
    Selection(u32),
    /// A new or changed tenant.
    Tenant(TenantId),
    /// A new or removed credential.
    Credential(CredentialName),
    /// A new or changed region.
    Region(RegionName),
    /// The failover mode.
    Failover,
    /// The limits for home leases and replication lag.
    Bounds,
    /// The active version.
    Version,
    /// The switches to registration.
    Registration,
    /// The wrapped keys.
    Keyring,
    /// A new, changed or removed cleanup.
    Cleanup(u64),
    /// What is known of lost keys.
    Losses,
}

/// The contents of an audit entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditRecord {
    /// What was done.
    pub action: AuditAction,
    /// The subject.
    pub target: String,
    /// Further details.
    pub detail: String,
}

/// The result of a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigDecision {
    /// The reply.
    pub reply: ConfigReply,
    /// The new state, if it changed.
    pub state: Option<ClusterConfig>,
    /// The parts of it that have to be stored.
    pub writes: Vec<ConfigWrite>,
    /// The audit entry, if there is one.
    pub audit: Option<AuditRecord>,
}

impl ConfigDecision {
    const fn unchanged(reply: ConfigReply) -> Self {
        Self { reply, state: None, writes: Vec::new(), audit: None }
    }
}

/// Decides a command, with the same result on every replica.
#[must_use]
pub fn decide(state: &ClusterConfig, command: &ConfigCommand, now: LogTime) -> ConfigDecision {
    decide_dated(state, command, now, now)
}

/// Like [`decide`]. New revisions and tenants show the time `date`.
pub(crate) fn decide_dated(
    state: &ClusterConfig,
    command: &ConfigCommand,
    now: LogTime,
    date: LogTime,
) -> ConfigDecision {
    match &command.kind {
        ConfigChange::SetPolicies { expected, sources, policies } => {
            set_policies(state, command, *expected, &NewPolicies { sources, policies }, (now, date))
        }
        ConfigChange::CreateTenant { name, home, limits } => create_tenant(state, name, home.as_ref(), *limits, date),
        ConfigChange::ChangeTenant { name, closed, limits } => change_tenant(state, name, *closed, limits),
        ConfigChange::MoveTenant { name, part } => move_tenant(state, name, part),
        ConfigChange::ChangeRegion { name, change, made } => change_region(state, name, change, made),
        ConfigChange::SetFailover(failover) => set_failover(state, *failover),
        ConfigChange::SetBounds(changes) => set_bounds(state, changes),
        ConfigChange::SetVersion(version) => set_version(state, *version, !command.signature.actor.is_empty(), now),
        ConfigChange::CreateCredential(credential) => {
            let mut decision = credentials::create(state, credential, now);
            if let Some(next) = decision.state.as_mut().filter(|next| next.losses.is_closed) {
                next.losses.trusted.insert(credential.name.clone());
                decision.writes.push(ConfigWrite::Losses);
            }
            decision
        }
        ConfigChange::Loss(change) => change_losses(state, change),
        ConfigChange::RevokeCredential(name) => credentials::revoke(state, name),
        ConfigChange::EnableRegistration { tenant } => registration::enable(state, tenant.as_ref()),
        ConfigChange::Protection(change) => protection::decide(state, change, now),
        ConfigChange::Note { action, target } => ConfigDecision {
            audit: Some(AuditRecord { action: *action, target: target.clone(), detail: String::new() }),
            ..ConfigDecision::unchanged(ConfigReply::Noted)
        },
    }
}

struct NewPolicies<'a> {
    sources: &'a [PolicySource],
    policies: &'a [PolicySummary],
}

fn set_policies(
    state: &ClusterConfig,
    command: &ConfigCommand,
    expected: u32,
    files: &NewPolicies<'_>,
    (now, date): (LogTime, LogTime),
) -> ConfigDecision {
    let current = state.revision();
    let before = state.policies();
    if current != expected {
        // A resend of a command that succeeded: the current policies are the requested ones.
        return ConfigDecision::unchanged(match current > 0 && *state.sources == *files.sources {
            true => ConfigReply::Policies { revision: current },
            false => ConfigReply::OtherRevision { current },
        });
    }
    let (mut next, mut writes, mut after) = (state.clone(), Vec::new(), BTreeMap::new());
    for PolicySummary { name, digest, selection } in files.policies {
        let Some(selection) = selection_number(&mut next, selection, &mut writes) else {
            return ConfigDecision::unchanged(ConfigReply::LimitReached {
                what: "selections".to_owned(),
                most: limits::MAX_SELECTIONS,
            });
        };
        after.insert(name.clone(), RevisionPolicy { digest: *digest, selection });
    }
    if after == before && *next.sources == *files.sources {
        return ConfigDecision::unchanged(ConfigReply::Policies { revision: current });
    }
    let Some(revision) = current.checked_add(1) else {
        return ConfigDecision::unchanged(ConfigReply::LimitReached { what: "revisions".to_owned(), most: usize::MAX });
    };
    let detail = describe_policy_changes(&before, &after);
    let signature = command.signature.clone();
    next.revisions.insert(revision, Arc::new(Revision { created_at: date.max(now), signature, policies: after }));
    next.sources = files.sources.into();
    writes.push(ConfigWrite::Revision(revision));
    remove_old_revisions(&mut next, now, &mut writes);
    let audited = AuditRecord { action: AuditAction::SetPolicies, target: format!("revision {revision}"), detail };
    ConfigDecision { reply: ConfigReply::Policies { revision }, state: Some(next), writes, audit: Some(audited) }
}

/// The number of a selection. Assigns a new one if it has none. `None` if the limit is reached.
fn selection_number(state: &mut ClusterConfig, text: &str, writes: &mut Vec<ConfigWrite>) -> Option<u32> {
    if text == SelectionSpec::built_in().to_json() {
        return Some(BUILT_IN);
    }
    if let Some((number, _)) = state.selections.iter().find(|(_, known)| known.as_str() == text) {
        return Some(*number);
    }
    if state.selections.len() >= limits::MAX_SELECTIONS {
        return None;
    }
    let number = state.selections.last_key_value().map_or(BUILT_IN, |(last, _)| *last).checked_add(1)?;
    state.selections.insert(number, text.to_owned());
    writes.push(ConfigWrite::Selection(number));
    Some(number)
}

/// Removes revisions that no stored key can refer to any more, and the oldest ones beyond the limit.
fn remove_old_revisions(state: &mut ClusterConfig, now: LogTime, writes: &mut Vec<ConfigWrite>) {
    let over = state.revisions.len().saturating_sub(limits::MAX_POLICY_REVISIONS);
    // Each revision is active until the next one is created.
    let ends = state.revisions.values().skip(1).map(|next| next.created_at.plus_ms(*limits::RETENTION_MS.end()));
    let past = state.revisions.keys().zip(ends).enumerate().filter(|(at, (_, end))| *at < over || *end < now);
    let gone: Vec<u32> = past.map(|(_, (number, _))| *number).collect();
    for number in gone {
        state.revisions.remove(&number);
        writes.push(ConfigWrite::RevisionRemoved(number));
    }
}

fn describe_policy_changes(
    before: &BTreeMap<PolicyName, RevisionPolicy>,
    after: &BTreeMap<PolicyName, RevisionPolicy>,
) -> String {
    let named = |what: &str, names: Vec<&PolicyName>| {
        let names: Vec<&str> = names.into_iter().map(PolicyName::as_str).collect();
        (!names.is_empty()).then(|| format!("{what} {}", names.join(", ")))
    };
    let added = after.keys().filter(|name| !before.contains_key(*name)).collect();
    let removed = before.keys().filter(|name| !after.contains_key(*name)).collect();
    let changed = after.iter().filter(|(name, now)| before.get(*name).is_some_and(|was| was.digest != now.digest));
    let parts =
        [named("added", added), named("changed", changed.map(|(name, _)| name).collect()), named("removed", removed)];
    let mut text = parts.into_iter().flatten().collect::<Vec<_>>().join("; ");
    if text.len() > limits::MAX_AUDIT_DETAIL_BYTES {
        let end = (0..=limits::MAX_AUDIT_DETAIL_BYTES).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
    text
}

fn create_tenant(
    state: &ClusterConfig,
    name: &TenantId,
    home: Option<&HomeId>,
    limits: TenantLimits,
    now: LogTime,
) -> ConfigDecision {
    let tenant = Tenant { home: home.cloned(), created_at: now, closed: false, limits, last_move: None };
    match state.tenants.get(name) {
        // A resend.
        Some(known) if known.home == tenant.home && known.limits == limits && !known.closed => {
            return ConfigDecision::unchanged(ConfigReply::Tenant);
        }
        Some(_) => return ConfigDecision::unchanged(ConfigReply::TenantExists),
        None => {}
    }
    if state.tenants.len() >= limits::MAX_TENANTS {
        return ConfigDecision::unchanged(ConfigReply::LimitReached {
            what: "tenants".to_owned(),
            most: limits::MAX_TENANTS,
        });
    }
    let at_home = home.map_or_else(String::new, |home| format!("home {home}"));
    put_tenant(state, name, tenant, AuditAction::CreateTenant, [at_home, describe_limits(limits)])
}

fn change_tenant(
    state: &ClusterConfig,
    name: &TenantId,
    closed: Option<bool>,
    changes: &LimitChanges,
) -> ConfigDecision {
    let Some(known) = state.tenants.get(name) else { return ConfigDecision::unchanged(ConfigReply::TenantUnknown) };
    let (closed, limits) = (closed.unwrap_or(known.closed), changes.after(&known.limits));
    let tenant = Tenant { closed, limits, ..known.clone() };
    if tenant == *known {
        return ConfigDecision::unchanged(ConfigReply::Tenant);
    }
    let action = match (known.closed, closed) {
        (false, true) => AuditAction::CloseTenant,
        (true, false) => AuditAction::ReopenTenant,
        (true, true) | (false, false) => AuditAction::SetTenantLimits,
    };
    let detail = describe_limit_changes(known.limits, limits);
    put_tenant(state, name, tenant, action, [String::new(), detail])
}

fn move_tenant(state: &ClusterConfig, name: &TenantId, part: &TenantMove) -> ConfigDecision {
    let Some(known) = state.tenants.get(name) else { return ConfigDecision::unchanged(ConfigReply::TenantUnknown) };
    if known.last_move.as_ref() == Some(part) {
        return ConfigDecision::unchanged(ConfigReply::Tenant);
    }
    let current = known.last_move.as_ref().map_or(0, |last| last.revision);
    if part.revision.checked_sub(1) != Some(current) {
        let why = format!(
            "another command has changed the move of tenant {name} since this one began: see `holdfast ctl tenant \
             list` in both clusters before you repeat it"
        );
        return ConfigDecision::unchanged(ConfigReply::Refused { why });
    }
    let tenant = Tenant { last_move: Some(part.clone()), ..known.clone() };
    put_tenant(state, name, tenant, AuditAction::MoveTenant, [String::new(), part.to_string()])
}

fn put_tenant(
    state: &ClusterConfig,
    name: &TenantId,
    tenant: Tenant,
    action: AuditAction,
    detail: [String; 2],
) -> ConfigDecision {
    let mut next = state.clone();
    next.tenants.insert(name.clone(), tenant);
    let detail = detail.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ");
    let audited = AuditRecord { action, target: format!("tenant {name}"), detail };
    let writes = vec![ConfigWrite::Tenant(name.clone())];
    ConfigDecision { reply: ConfigReply::Tenant, state: Some(next), writes, audit: Some(audited) }
}

fn change_region(
    state: &ClusterConfig,
    name: &RegionName,
    change: &regions::RegionChange,
    made: &Regions,
) -> ConfigDecision {
    let after = match regions::change(&state.regions, made, name, change) {
        Ok(Some(after)) => after,
        Ok(None) => return ConfigDecision::unchanged(ConfigReply::Done),
        Err(refused) => return ConfigDecision::unchanged(ConfigReply::Refused { why: refused.to_string() }),
    };
    let changed = after.iter().filter(|(name, region)| state.regions.get(name) != Some(region));
    let writes = changed.map(|(name, _)| ConfigWrite::Region(name.clone())).collect();
    let is_others = *change == regions::RegionChange::Survive;
    let target = if is_others { format!("every region but {name}") } else { format!("region {name}") };
    let action = match change {
        regions::RegionChange::Add { .. } | regions::RegionChange::Create { .. } => AuditAction::AddRegion,
        regions::RegionChange::Drain => AuditAction::DrainRegion,
        regions::RegionChange::DeclareLost => AuditAction::DeclareLost,
        regions::RegionChange::Remove { .. } | regions::RegionChange::Survive => AuditAction::RemoveRegion,
    };
    let audited = Some(AuditRecord { action, target, detail: String::new() });
    ConfigDecision {
        reply: ConfigReply::Done,
        state: Some(ClusterConfig { regions: after, ..state.clone() }),
        writes,
        audit: audited,
    }
}

fn change_losses(state: &ClusterConfig, change: &LossChange) -> ConfigDecision {
    let Some((losses, target)) = state.losses.after(change) else {
        return ConfigDecision::unchanged(ConfigReply::Done);
    };
    let audit =
        (!target.is_empty()).then_some(AuditRecord { action: AuditAction::DeclareLost, target, detail: String::new() });
    let state = Some(ClusterConfig { losses, ..state.clone() });
    ConfigDecision { reply: ConfigReply::Done, state, writes: vec![ConfigWrite::Losses], audit }
}

fn set_failover(state: &ClusterConfig, failover: Failover) -> ConfigDecision {
    if state.failover == failover {
        return ConfigDecision::unchanged(ConfigReply::Done);
    }
    let target = format!("failover {}", failover.as_str());
    let audited = Some(AuditRecord { action: AuditAction::SetFailover, target, detail: String::new() });
    let state = Some(ClusterConfig { failover, ..state.clone() });
    ConfigDecision { reply: ConfigReply::Done, state, writes: vec![ConfigWrite::Failover], audit: audited }
}

fn set_bounds(state: &ClusterConfig, changes: &ReplicationLimitChanges) -> ConfigDecision {
    let bounds = match state.replication_limits.after(changes, state.version) {
        Ok(bounds) if bounds == state.replication_limits => return ConfigDecision::unchanged(ConfigReply::Done),
        Ok(bounds) => bounds,
        Err(outside) => return ConfigDecision::unchanged(ConfigReply::Refused { why: outside.to_string() }),
    };
    let audited =
        Some(AuditRecord { action: AuditAction::SetBounds, target: "bounds".to_owned(), detail: bounds.to_string() });
    let state = Some(ClusterConfig { replication_limits: bounds, ..state.clone() });
    ConfigDecision { reply: ConfigReply::Done, state, writes: vec![ConfigWrite::Bounds], audit: audited }
}

fn set_version(state: &ClusterConfig, version: ClusterVersion, is_upgrade: bool, now: LogTime) -> ConfigDecision {
    if version <= state.version {
        return ConfigDecision::unchanged(ConfigReply::Done);
    }
    let (target, detail) = (format!("version {version}"), format!("{} -> {version}", state.version));
    let (mut next, mut writes) = (ClusterConfig { version, ..state.clone() }, vec![ConfigWrite::Version]);
    // A new cluster registers keys from the start. One that is upgraded keeps its latency and its lease until an
    // operator decides. The log of a cluster that was created before version 12 has to lead to the same state as then.
    let has_new_defaults = !is_upgrade && version >= ClusterVersion(12);
    if has_new_defaults {
        next.registration = RegistrationSwitches::enabled([]);
        writes.push(ConfigWrite::Registration);
    }
    if version.has_losses() && !next.losses.origin.exists() {
        next.losses.origin = PositionOrigin::first(now);
        writes.push(ConfigWrite::Losses);
    }
    if has_new_defaults {
        next.replication_limits.home_lease_ms = *limits::HOME_LEASE_MS.start();
        writes.push(ConfigWrite::Bounds);
    }
    ConfigDecision {
        reply: ConfigReply::Done,
        state: Some(next),
        writes,
        audit: is_upgrade.then_some(AuditRecord { action: AuditAction::FinishUpgrade, target, detail }),
    }
}

fn named_limits(limits: TenantLimits) -> [(&'static str, Option<u64>); 4] {
    let TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client } = limits;
    [
        ("max_keys", max_keys),
        ("max_bytes", max_bytes),
        ("keys_per_second", keys_per_second),
        ("keys_per_second_per_client", keys_per_second_per_client),
    ]
}

fn describe_limits(limits: TenantLimits) -> String {
    let parts =
        named_limits(limits).into_iter().filter_map(|(name, value)| value.map(|value| format!("{name} {value}")));
    let text = parts.collect::<Vec<_>>().join(", ");
    if text.is_empty() { "no limits".to_owned() } else { text }
}

/// The limits that changed, with their old and new values.
fn describe_limit_changes(before: TenantLimits, now: TenantLimits) -> String {
    let shown = |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());
    let pairs = named_limits(before).into_iter().zip(named_limits(now));
    let parts = pairs.filter(|((_, before), (_, now))| before != now);
    let parts = parts.map(|((name, before), (_, now))| format!("{name} {} -> {}", shown(before), shown(now)));
    parts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
