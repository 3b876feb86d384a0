//! Encodes and decodes the cluster configuration, audit entries and usage.

use bytes::Bytes;

use crate::base::ids::{HomeId, PolicyName, RegionName, TenantId};
use crate::base::time::LogTime;
use crate::rules::cluster_config::audit::{AuditAction, AuditEntry};
use crate::rules::cluster_config::command::{
    ConfigChange, ConfigCommand, LimitChange, LimitChanges, PolicySource, PolicySummary, Signature, TenantLimits,
};
use crate::rules::cluster_config::regions::{self, Failover, RegionEntry, RegionState, Regions};
use crate::rules::cluster_config::replication_limits::{ReplicationLimitChanges, ReplicationLimits};
use crate::rules::cluster_config::state::{Revision, RevisionPolicy, Tenant};
use crate::rules::cluster_config::tenant_move::TenantMove;
use crate::rules::cluster_config::usage::Usage;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::storage::codec::record::{digest_from, digest_to};
use crate::storage::codec::{
    CodecError, credentials, decode_message, encode_message, losses, pb, protection, registration, required,
};

const COMMAND: &str = "a configuration command";
const REVISION: &str = "a policy revision";
const TENANT: &str = "a tenant";
const REGION: &str = "a region";
const AUDIT: &str = "an audit entry";

pub(crate) fn signature_to(signature: &Signature) -> pb::Signature {
    pb::Signature { actor: signature.actor.to_string(), reason: signature.reason.to_string() }
}

pub(crate) fn signature_from(signature: pb::Signature) -> Signature {
    Signature { actor: signature.actor.into(), reason: signature.reason.into() }
}

pub(crate) fn command_to(command: &ConfigCommand) -> pb::ControlCommand {
    use pb::control_command::Kind as To;
    let kind = match &command.kind {
        ConfigChange::SetPolicies { expected, sources, policies } => To::SetPolicies(pb::SetPolicies {
            expected_revision: *expected,
            sources: sources.iter().map(source_to).collect(),
            policies: policies.iter().map(summary_to).collect(),
        }),
        ConfigChange::CreateTenant { name, home, limits } => {
            let (made_at, limits) = (LogTime::default(), *limits);
            let tenant = Tenant { home: home.clone(), created_at: made_at, closed: false, limits, last_move: None };
            To::PutTenant(pb::PutTenant { create: true, tenant: Some(tenant_to(name, &tenant)) })
        }
        ConfigChange::ChangeTenant { name, closed, limits } => To::ChangeTenant(pb::ChangeTenant {
            name: name.as_str().to_owned(),
            closed: *closed,
            all_limits: None,
            limits: (*limits != LimitChanges::default()).then(|| changes_to(limits)),
        }),
        ConfigChange::MoveTenant { name, part } => {
            To::MoveTenant(pb::MoveTenant { name: name.to_string(), part: Some(move_to(part)) })
        }
        ConfigChange::ChangeRegion { name, change, made } => To::ChangeRegion(change_region_to(name, change, made)),
        ConfigChange::SetFailover(failover) => To::SetFailover(failover_to(*failover)),
        ConfigChange::SetBounds(changes) => To::SetBounds(pb::BoundChanges {
            home_lease_ms: changes.home_lease_ms,
            max_unshipped_changes: changes.max_unshipped_changes,
            max_unshipped_age_ms: changes.max_unshipped_age_ms,
        }),
        ConfigChange::SetVersion(version) => To::SetVersion(pb::ActiveVersion { number: version.0 }),
        ConfigChange::CreateCredential(credential) => To::CreateCredential(credentials::credential_to(credential)),
        ConfigChange::RevokeCredential(name) => To::RevokeCredential(name.to_string()),
        ConfigChange::EnableRegistration { tenant } => {
            To::EnableRegistration(pb::EnableRegistration { tenant: tenant.as_ref().map(ToString::to_string) })
        }
        ConfigChange::Protection(change) => To::Protection(protection::change_to(change)),
        ConfigChange::Loss(change) => To::Loss(losses::change_to(change)),
        ConfigChange::Note { action, target } => {
            To::Note(pb::Note { action: action.as_str().to_owned(), target: target.clone() })
        }
    };
    pb::ControlCommand { signature: Some(signature_to(&command.signature)), kind: Some(kind) }
}

pub(crate) fn command_from(command: pb::ControlCommand) -> Result<ConfigCommand, CodecError> {
    use pb::control_command::Kind as From;
    let kind = match required(command.kind, COMMAND, "kind")? {
        From::SetPolicies(set) => ConfigChange::SetPolicies {
            expected: set.expected_revision,
            sources: set.sources.into_iter().map(source_from).collect(),
            policies: set.policies.into_iter().map(summary_from).collect::<Result<_, _>>()?,
        },
        From::PutTenant(put) => {
            let (name, tenant) = tenant_from(required(put.tenant, COMMAND, "tenant")?)?;
            match put.create {
                true => ConfigChange::CreateTenant { name, home: tenant.home, limits: tenant.limits },
                false => ConfigChange::ChangeTenant {
                    name,
                    closed: Some(tenant.closed),
                    limits: LimitChanges::replacing_all(tenant.limits),
                },
            }
        }
        From::MoveTenant(pb::MoveTenant { name, part }) => ConfigChange::MoveTenant {
            name: TenantId::parse(&name).map_err(|_| CodecError::Field { what: COMMAND, field: "name" })?,
            part: move_from(required(part, COMMAND, "part")?),
        },
        From::ChangeTenant(change) => ConfigChange::ChangeTenant {
            name: TenantId::parse(&change.name).map_err(|_| CodecError::Field { what: COMMAND, field: "name" })?,
            closed: change.closed,
            limits: match (change.limits, change.all_limits) {
                (Some(changes), _) => changes_from(changes),
                (None, Some(all)) => LimitChanges::replacing_all(limits_from(all)),
                (None, None) => LimitChanges::default(),
            },
        },
        From::ChangeRegion(changed) => change_region_from(changed)?,
        From::SetFailover(failover) => ConfigChange::SetFailover(failover_from(failover)),
        From::SetBounds(changes) => ConfigChange::SetBounds(ReplicationLimitChanges {
            home_lease_ms: changes.home_lease_ms,
            max_unshipped_changes: changes.max_unshipped_changes,
            max_unshipped_age_ms: changes.max_unshipped_age_ms,
        }),
        From::SetVersion(version) => ConfigChange::SetVersion(ClusterVersion(version.number)),
        From::CreateCredential(message) => ConfigChange::CreateCredential(credentials::credential_from(message)?),
        From::RevokeCredential(name) => ConfigChange::RevokeCredential(credentials::name_from(&name)?),
        From::EnableRegistration(enable) => ConfigChange::EnableRegistration {
            tenant: enable.tenant.as_deref().map(registration::tenant_from).transpose()?,
        },
        From::Protection(change) => ConfigChange::Protection(protection::change_from(change)?),
        From::Loss(change) => ConfigChange::Loss(losses::change_from(change)?),
        From::Note(note) => ConfigChange::Note { action: action_from(&note.action, COMMAND)?, target: note.target },
    };
    Ok(ConfigCommand { signature: signature_from(command.signature.unwrap_or_default()), kind })
}

fn source_to(source: &PolicySource) -> pb::PolicySource {
    pb::PolicySource { name: source.name.clone(), text: source.text.clone() }
}

fn source_from(source: pb::PolicySource) -> PolicySource {
    PolicySource { name: source.name, text: source.text }
}

fn summary_to(summary: &PolicySummary) -> pb::PolicySummary {
    pb::PolicySummary {
        name: summary.name.to_string(),
        digest: digest_to(&summary.digest),
        selection: summary.selection.clone(),
    }
}

fn summary_from(summary: pb::PolicySummary) -> Result<PolicySummary, CodecError> {
    Ok(PolicySummary {
        name: policy_name(&summary.name, COMMAND)?,
        digest: digest_from(&summary.digest, COMMAND)?,
        selection: summary.selection,
    })
}

fn policy_name(text: &str, what: &'static str) -> Result<PolicyName, CodecError> {
    PolicyName::parse(text).map_err(|_| CodecError::Field { what, field: "policy" })
}

fn action_from(text: &str, what: &'static str) -> Result<AuditAction, CodecError> {
    AuditAction::parse(text).ok_or(CodecError::Field { what, field: "action" })
}

/// Encodes a policy revision with its files.
#[must_use]
pub fn encode_revision(number: u32, revision: &Revision, sources: &[PolicySource]) -> Vec<u8> {
    let policies = revision.policies.iter().map(|(name, known)| pb::KnownPolicy {
        name: name.to_string(),
        digest: digest_to(&known.digest),
        selection: known.selection,
    });
    encode_message(&pb::PolicyRevision {
        revision: number,
        made_at_unix_ms: revision.created_at.unix_ms(),
        signature: Some(signature_to(&revision.signature)),
        sources: sources.iter().map(source_to).collect(),
        policies: policies.collect(),
    })
}

/// Decodes a policy revision with its files.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_revision(bytes: Bytes) -> Result<(u32, Revision, Vec<PolicySource>), CodecError> {
    let message: pb::PolicyRevision = decode_message(REVISION, bytes)?;
    let known = |policy: pb::KnownPolicy| {
        let digest = digest_from(&policy.digest, REVISION)?;
        Ok((policy_name(&policy.name, REVISION)?, RevisionPolicy { digest, selection: policy.selection }))
    };
    let revision = Revision {
        created_at: LogTime::from_unix_ms(message.made_at_unix_ms),
        signature: signature_from(message.signature.unwrap_or_default()),
        policies: message.policies.into_iter().map(known).collect::<Result<_, CodecError>>()?,
    };
    Ok((message.revision, revision, message.sources.into_iter().map(source_from).collect()))
}

/// Encodes a selection.
#[must_use]
pub fn encode_selection(selection: u32, spec: &str) -> Vec<u8> {
    encode_message(&pb::StoredSelection { selection, spec: spec.to_owned() })
}

/// Decodes a selection.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_selection(bytes: Bytes) -> Result<(u32, String), CodecError> {
    let message: pb::StoredSelection = decode_message("a selection", bytes)?;
    Ok((message.selection, message.spec))
}

/// Encodes a tenant.
#[must_use]
pub fn encode_tenant(name: &TenantId, tenant: &Tenant) -> Vec<u8> {
    encode_message(&tenant_to(name, tenant))
}

/// Decodes a tenant.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_tenant(bytes: Bytes) -> Result<(TenantId, Tenant), CodecError> {
    tenant_from(decode_message(TENANT, bytes)?)
}

fn limits_to(limits: TenantLimits) -> pb::TenantLimits {
    let TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client } = limits;
    pb::TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client }
}

fn limits_from(limits: pb::TenantLimits) -> TenantLimits {
    let pb::TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client } = limits;
    TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client }
}

fn changes_to(changes: &LimitChanges) -> pb::TenantLimitChanges {
    let one = |change: LimitChange| match change {
        LimitChange::Keep => None,
        LimitChange::Clear => Some(pb::LimitChange { most: None }),
        LimitChange::Set(most) => Some(pb::LimitChange { most: Some(most) }),
    };
    pb::TenantLimitChanges {
        max_keys: one(changes.max_keys),
        max_bytes: one(changes.max_bytes),
        keys_per_second: one(changes.keys_per_second),
        keys_per_second_per_client: one(changes.keys_per_second_per_client),
    }
}

fn changes_from(changes: pb::TenantLimitChanges) -> LimitChanges {
    let one = |change: Option<pb::LimitChange>| {
        change.map_or(LimitChange::Keep, |change| change.most.map_or(LimitChange::Clear, LimitChange::Set))
    };
    LimitChanges {
        max_keys: one(changes.max_keys),
        max_bytes: one(changes.max_bytes),
        keys_per_second: one(changes.keys_per_second),
        keys_per_second_per_client: one(changes.keys_per_second_per_client),
    }
}

fn tenant_to(name: &TenantId, tenant: &Tenant) -> pb::Tenant {
    pb::Tenant {
        name: name.as_str().to_owned(),
        home: tenant.home.as_ref().map(ToString::to_string).unwrap_or_default(),
        made_at_unix_ms: tenant.created_at.unix_ms(),
        closed: tenant.closed,
        limits: Some(limits_to(tenant.limits)),
        last_move: tenant.last_move.as_ref().map(move_to),
    }
}

fn tenant_from(tenant: pb::Tenant) -> Result<(TenantId, Tenant), CodecError> {
    let refused = |field| CodecError::Field { what: TENANT, field };
    let home = match tenant.home.is_empty() {
        true => None,
        false => Some(HomeId::parse(&tenant.home).map_err(|_| refused("home"))?),
    };
    let made = Tenant {
        home,
        created_at: LogTime::from_unix_ms(tenant.made_at_unix_ms),
        closed: tenant.closed,
        limits: limits_from(tenant.limits.unwrap_or_default()),
        last_move: tenant.last_move.map(move_from),
    };
    Ok((TenantId::parse(&tenant.name).map_err(|_| refused("name"))?, made))
}

fn move_to(part: &TenantMove) -> pb::TenantMove {
    pb::TenantMove {
        id: part.id,
        primary: part.is_primary,
        other_cluster: part.other_cluster.clone(),
        revision: part.revision,
    }
}

fn move_from(part: pb::TenantMove) -> TenantMove {
    TenantMove { id: part.id, is_primary: part.primary, other_cluster: part.other_cluster, revision: part.revision }
}

fn change_region_to(name: &RegionName, change: &regions::RegionChange, made: &Regions) -> pb::ChangeRegion {
    use pb::change_region::Change as To;
    let change = match change {
        regions::RegionChange::Add { founders, is_witness } => {
            To::Add(pb::AddRegion { founders: founders.iter().copied().collect(), witness: *is_witness })
        }
        regions::RegionChange::Create { disk } => To::Found(disk.clone()),
        regions::RegionChange::Drain => To::Drain(pb::Blank {}),
        regions::RegionChange::DeclareLost => To::GiveUp(pb::Blank {}),
        regions::RegionChange::Survive => To::Survive(pb::Blank {}),
        regions::RegionChange::Remove { nodes } => {
            To::Remove(pb::RemoveRegion { nodes: nodes.iter().copied().collect() })
        }
    };
    let made = made.iter().map(|(name, region)| region_to(name, region)).collect();
    pb::ChangeRegion { name: name.as_str().to_owned(), change: Some(change), made }
}

fn change_region_from(message: pb::ChangeRegion) -> Result<ConfigChange, CodecError> {
    use pb::change_region::Change as From;
    let change = match required(message.change, COMMAND, "change")? {
        From::Add(add) => {
            regions::RegionChange::Add { founders: add.founders.into_iter().collect(), is_witness: add.witness }
        }
        From::Found(disk) => regions::RegionChange::Create { disk },
        From::Drain(pb::Blank {}) => regions::RegionChange::Drain,
        From::GiveUp(pb::Blank {}) => regions::RegionChange::DeclareLost,
        From::Survive(pb::Blank {}) => regions::RegionChange::Survive,
        From::Remove(remove) => regions::RegionChange::Remove { nodes: remove.nodes.into_iter().collect() },
    };
    let made = message.made.into_iter().map(region_from).collect::<Result<_, _>>()?;
    Ok(ConfigChange::ChangeRegion { name: region_name(&message.name)?, change, made })
}

fn region_name(text: &str) -> Result<RegionName, CodecError> {
    RegionName::parse(text).map_err(|_| CodecError::Field { what: REGION, field: "name" })
}

pub(crate) fn region_to(name: &RegionName, region: &RegionEntry) -> pb::RegisteredRegion {
    let standing = match region.state {
        RegionState::Active => pb::RegionStanding::Serves,
        RegionState::Draining => pb::RegionStanding::Drains,
        RegionState::Removed => pb::RegionStanding::Removed,
    };
    pb::RegisteredRegion {
        name: name.as_str().to_owned(),
        standing: standing.into(),
        witness: region.is_witness,
        founders: region.founders.iter().copied().collect(),
        made_on: region.created_on.clone(),
        given_up: region.is_declared_lost,
    }
}

pub(crate) fn region_from(message: pb::RegisteredRegion) -> Result<(RegionName, RegionEntry), CodecError> {
    let standing = match message.standing() {
        pb::RegionStanding::Serves => RegionState::Active,
        pb::RegionStanding::Drains => RegionState::Draining,
        pb::RegionStanding::Removed => RegionState::Removed,
        pb::RegionStanding::Unspecified => return Err(CodecError::Field { what: REGION, field: "standing" }),
    };
    let pb::RegisteredRegion { name, witness, founders, made_on, given_up, .. } = message;
    let founders = founders.into_iter().collect();
    let region =
        RegionEntry { state: standing, is_witness: witness, founders, created_on: made_on, is_declared_lost: given_up };
    Ok((region_name(&name)?, region))
}

/// Encodes a registered region.
#[must_use]
pub fn encode_region(name: &RegionName, region: &RegionEntry) -> Vec<u8> {
    encode_message(&region_to(name, region))
}

/// Decodes a registered region.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_region(bytes: Bytes) -> Result<(RegionName, RegionEntry), CodecError> {
    region_from(decode_message(REGION, bytes)?)
}

fn failover_to(failover: Failover) -> pb::Failover {
    pb::Failover { manual: failover == Failover::Manual }
}

fn failover_from(pb::Failover { manual }: pb::Failover) -> Failover {
    if manual { Failover::Manual } else { Failover::Automatic }
}

/// Encodes the failover mode.
#[must_use]
pub fn encode_failover(failover: Failover) -> Vec<u8> {
    encode_message(&failover_to(failover))
}

/// Decodes the failover mode.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_failover(bytes: Bytes) -> Result<Failover, CodecError> {
    Ok(failover_from(decode_message("the failover mode", bytes)?))
}

/// Encodes the limits for home leases and replication lag.
#[must_use]
pub fn encode_replication_limits(bounds: ReplicationLimits) -> Vec<u8> {
    let ReplicationLimits { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms } = bounds;
    encode_message(&pb::Bounds { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms })
}

/// Decodes the limits for home leases and replication lag.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_replication_limits(bytes: Bytes) -> Result<ReplicationLimits, CodecError> {
    let pb::Bounds { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms } =
        decode_message("the replication limits", bytes)?;
    Ok(ReplicationLimits { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms })
}

/// Encodes the active version.
#[must_use]
pub fn encode_version(version: ClusterVersion) -> Vec<u8> {
    encode_message(&pb::ActiveVersion { number: version.0 })
}

/// Decodes the active version.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_version(bytes: Bytes) -> Result<ClusterVersion, CodecError> {
    let pb::ActiveVersion { number } = decode_message("the active version", bytes)?;
    Ok(ClusterVersion(number))
}

/// Encodes an audit entry.
#[must_use]
pub fn encode_audit(entry: &AuditEntry) -> Vec<u8> {
    encode_message(&pb::AuditEntry {
        sequence: entry.sequence,
        at_unix_ms: entry.at.unix_ms(),
        signature: Some(signature_to(&entry.signature)),
        action: entry.action.as_str().to_owned(),
        target: entry.target.clone(),
        detail: entry.detail.clone(),
    })
}

/// Decodes an audit entry.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_audit(bytes: Bytes) -> Result<AuditEntry, CodecError> {
    let message: pb::AuditEntry = decode_message(AUDIT, bytes)?;
    Ok(AuditEntry {
        sequence: message.sequence,
        at: LogTime::from_unix_ms(message.at_unix_ms),
        signature: signature_from(message.signature.unwrap_or_default()),
        action: action_from(&message.action, AUDIT)?,
        target: message.target,
        detail: message.detail,
    })
}

/// Encodes the usage of an endpoint.
#[must_use]
pub fn encode_usage(usage: Usage) -> Vec<u8> {
    encode_message(&pb::Usage { keys: usage.keys, bytes: usage.bytes })
}

/// Decodes the usage of an endpoint.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_usage(bytes: Bytes) -> Result<Usage, CodecError> {
    let message: pb::Usage = decode_message("the usage of an endpoint", bytes)?;
    Ok(Usage { keys: message.keys, bytes: message.bytes })
}
