//! The API of the cluster configuration: policies, tenants, home moves, the audit log.

mod apply_policies;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Bound;
use std::time::Duration;

use holdfast_client::proto::v1;
use prost::Message as _;

use super::access::Caller;
use super::decode;
use super::error::{ApiError, Code};
use super::grpc::Services;
use super::regions;
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{EndpointName, HomeId, PartitionId, RegionName, TenantId};
use crate::base::limits;
use crate::region::failure::{self, Cause, Failure, InvalidInput};
use crate::router;
use crate::rules::cluster_config::ConfigReply;
use crate::rules::cluster_config::access::Permission;
use crate::rules::cluster_config::audit::{AuditAction, AuditEntry};
use crate::rules::cluster_config::command::{
    ConfigChange, ConfigCommand, LimitChange, LimitChanges, Signature, TenantLimits,
};
use crate::rules::cluster_config::regions::RegionState;
use crate::rules::cluster_config::state::{Revision, Tenant};
use crate::rules::cluster_config::tenant_move::TenantMove;
use crate::rules::cluster_config::usage::Usage;
use crate::rules::policy::excerpt;

/// Actor and reason in the audit log if the request has none.
const NOT_GIVEN: &str = "(not given)";

fn invalid_request(invalid: InvalidInput) -> ApiError {
    ApiError::from(Failure::Invalid(invalid))
}

pub(crate) fn default_deadline() -> Monotonic {
    router::call_deadline(clock::monotonic(), None, Duration::ZERO)
}

/// Parses actor and reason. Both are required.
pub(crate) fn required_signature(signature: Option<v1::Signature>) -> Result<Signature, ApiError> {
    let v1::Signature { actor, reason } = signature.unwrap_or_default();
    decode::signature(actor, reason)
}

pub(super) use apply_policies::apply;

/// Parses actor and reason. Both are optional.
pub(super) fn optional_signature(signature: Option<v1::Signature>) -> Result<Signature, ApiError> {
    let or_unsaid = |text: String| if text.is_empty() { NOT_GIVEN.to_owned() } else { text };
    let v1::Signature { actor, reason } = signature.unwrap_or_default();
    decode::signature(or_unsaid(actor), or_unsaid(reason))
}

/// Finds a name in a list.
fn find_name<T: Clone + Display>(field: &'static str, name: &str, names: &[T]) -> Result<T, ApiError> {
    let found = names.iter().find(|one| one.to_string() == name).cloned();
    found.ok_or_else(|| {
        let known: BTreeSet<String> = names.iter().map(T::to_string).collect();
        let detail = match known.is_empty() {
            true => "the cluster has a single region, which acts for every home".to_owned(),
            false => format!("{name:?} is unknown: use one of {}", Vec::from_iter(known).join(", ")),
        };
        ApiError::Input { code: Code::InputInvalid, field, detail }
    })
}

/// Makes a region the preferred one of a home.
pub(crate) async fn move_home(
    services: &Services,
    signature: Option<v1::Signature>,
    (home, to): (&str, &str),
) -> Result<(), ApiError> {
    let (signature, this_region) = (required_signature(signature)?, services.router.region());
    let homes = this_region.homes().statuses();
    let region = find_name("region", to, homes.first().map_or(&[], |status| &status.home.order))?;
    let names: Vec<HomeId> = homes.into_iter().map(|status| status.name).collect();
    let home = find_name("home", home, &names)?;
    let result = this_region.homes().prefer_region(&home, &region, default_deadline()).await.map_err(ApiError::from);
    // Written to the audit log even if only a part is done. The call does not fail if that write fails.
    if let Err(error) =
        write_audit_entry(services, signature, AuditAction::MoveHome, format!("home {home} to region {region}")).await
    {
        tracing::warn!(%error, "cannot write a home's move to the audit log");
    }
    result
}

/// Makes every key of a home `global`, or returns to the consistency of the policies.
pub(super) async fn set_home_consistency(
    services: &Services,
    signature: Option<v1::Signature>,
    home: &str,
    is_global: bool,
) -> Result<(), ApiError> {
    let (signature, this_region) = (required_signature(signature)?, services.router.region());
    let names: Vec<HomeId> = this_region.homes().statuses().into_iter().map(|status| status.name).collect();
    let home = find_name("home", home, &names)?;
    let result = this_region.homes().set_global(&home, is_global, default_deadline()).await.map_err(ApiError::from);
    let target = format!("home {home}, {}", if is_global { "global" } else { "as policies say" });
    // Written to the audit log even if only a part is done. The call does not fail if that write fails.
    if let Err(error) = write_audit_entry(services, signature, AuditAction::SetHomeConsistency, target).await {
        tracing::warn!(%error, "cannot write a home's consistency to the audit log");
    }
    result
}

/// Declares a region lost.
pub(super) async fn declare_lost(
    services: &Services,
    signature: Option<v1::Signature>,
    region: &str,
) -> Result<v1::DeclareLostResponse, ApiError> {
    let (signature, message) = (required_signature(signature.clone())?, signature);
    services.router.catch_up_config(default_deadline()).await?;
    let this_region = services.router.region();
    let all = this_region.registry().regions();
    let names: Vec<RegionName> = all.keys().cloned().collect();
    let region = find_name("region", region, &names)?;
    let drains = all.get(&region).is_some_and(|region| region.state == RegionState::Draining);
    let epochs =
        this_region.homes().declare_lost(&region, &signature, default_deadline()).await.map_err(ApiError::from);
    // Recorded even if only a part is done. The call does not fail if that write fails: `remove` asks for the
    // declaration again.
    let recorded = match drains && epochs.is_ok() {
        true => regions::record_region_lost(services, message, region).await,
        false => write_audit_entry(services, signature, AuditAction::DeclareLost, format!("region {region}")).await,
    };
    if let Err(error) = recorded {
        tracing::warn!(%error, "cannot record that a region was declared lost");
    }
    Ok(v1::DeclareLostResponse { epochs: u32::try_from(epochs?).unwrap_or(u32::MAX) })
}

/// Returns a revision of the policies with its files. A caller that is limited to some tenants gets their part.
pub(super) async fn policies(
    services: &Services,
    caller: &Caller,
    request: v1::GetPoliciesRequest,
) -> Result<v1::GetPoliciesResponse, ApiError> {
    services.router.catch_up_config(default_deadline()).await?;
    let region = services.router.region();
    let current = region.cluster_config().revision();
    let number = request.revision.unwrap_or(current);
    let unnamed_severity = region.config().unnamed_severity().to_string();
    if number == 0 {
        let revision = Some(v1::Revision::default());
        return Ok(v1::GetPoliciesResponse { revision, sources: Vec::new(), unnamed_severity });
    }
    let Some((revision, sources)) = region.config().revision(number)? else {
        let detail = format!("there is no revision {number}: `holdfast ctl policy list` shows those that are kept");
        return Err(ApiError::Input { code: Code::InputInvalid, field: "revision", detail });
    };
    let sources = sources.into_iter().map(|source| v1::PolicySource { name: source.name, text: source.text }).collect();
    let all =
        v1::GetPoliciesResponse { revision: Some(revision_message(number, &revision)), sources, unnamed_severity };
    // No tenant has the empty name.
    if caller.may(Permission::ReadPolicies, "") { Ok(all) } else { own_policies(caller, all) }
}

/// The policies of a caller's tenants, as one file. Names of files, comments and the signature may name others.
fn own_policies(caller: &Caller, all: v1::GetPoliciesResponse) -> Result<v1::GetPoliciesResponse, ApiError> {
    let texts = all.sources.iter().map(|source| source.text.as_str());
    let own = excerpt::for_tenants(texts, |tenant| caller.may(Permission::ReadPolicies, tenant))
        .map_err(|error| failure::unexpected_reply(&error))?;
    let (policies, actor, reason) = (own.keys().cloned().collect(), String::new(), String::new());
    let revision = all.revision.map(|revision| v1::Revision { policies, actor, reason, ..revision });
    let text = toml::Table::from_iter([("policy".to_owned(), own.into())]).to_string();
    let sources = vec![v1::PolicySource { name: "own-tenants.toml".to_owned(), text }];
    Ok(v1::GetPoliciesResponse { revision, sources, unnamed_severity: all.unnamed_severity })
}

/// Lists the revisions of the policies.
pub(super) async fn revisions(
    services: &Services,
    request: v1::ListRevisionsRequest,
) -> Result<v1::ListRevisionsResponse, ApiError> {
    services.router.catch_up_config(default_deadline()).await?;
    let config = services.router.region().cluster_config();
    let before = request.before.map_or(Bound::Unbounded, Bound::Excluded);
    let all = config.revisions.range((Bound::Unbounded, before)).rev();
    let (revisions, more) = revisions_page(all.map(|(number, revision)| revision_message(*number, revision)));
    Ok(v1::ListRevisionsResponse { revisions, more })
}

/// As many revisions as fit one response, and whether there are more.
fn revisions_page(all: impl Iterator<Item = v1::Revision>) -> (Vec<v1::Revision>, bool) {
    let (mut bytes, mut page) = (0_usize, Vec::new());
    for revision in all {
        bytes = bytes.saturating_add(revision.encoded_len());
        if bytes > limits::MAX_REVISIONS_PAGE_BYTES && !page.is_empty() {
            return (page, true);
        }
        page.push(revision);
    }
    (page, false)
}

fn revision_message(number: u32, revision: &Revision) -> v1::Revision {
    v1::Revision {
        revision: number,
        made_at_unix_ms: revision.created_at.unix_ms(),
        actor: revision.signature.actor.to_string(),
        reason: revision.signature.reason.to_string(),
        policies: revision.policies.keys().map(ToString::to_string).collect(),
    }
}

/// Creates a tenant.
pub(super) async fn create_tenant(
    services: &Services,
    request: v1::CreateTenantRequest,
) -> Result<v1::TenantResponse, ApiError> {
    let v1::CreateTenantRequest { signature, tenant, home, limits } = request;
    let signature = required_signature(signature)?;
    let name = decode::tenant(&tenant)?;
    let home = match home.is_empty() {
        true => None,
        false => {
            let parsed =
                HomeId::parse(&home).map_err(|error| invalid_request(InvalidInput::Tenant(error.to_string())))?;
            services.router.region().config().check_tenant_home(&parsed).map_err(invalid_request)?;
            Some(parsed)
        }
    };
    let limits = parse_limits(limits.unwrap_or_default())?;
    propose_tenant_change(services, signature, &name, ConfigChange::CreateTenant { name: name.clone(), home, limits })
        .await
}

/// Changes the limits of a tenant, closes it, or opens it again.
pub(super) async fn change_tenant(
    services: &Services,
    request: v1::ChangeTenantRequest,
) -> Result<v1::TenantResponse, ApiError> {
    let v1::ChangeTenantRequest { signature, tenant, limits, closed } = request;
    let signature = required_signature(signature)?;
    let name = decode::tenant(&tenant)?;
    let limits = parse_limit_changes(limits.unwrap_or_default())?;
    let kind = ConfigChange::ChangeTenant { name: name.clone(), closed, limits };
    propose_tenant_change(services, signature, &name, kind).await
}

/// Makes this cluster the primary or the secondary of a tenant.
pub(super) async fn move_tenant(
    services: &Services,
    request: v1::MoveTenantRequest,
) -> Result<v1::TenantResponse, ApiError> {
    let v1::MoveTenantRequest { signature, tenant, part } = request;
    let signature = required_signature(signature)?;
    let name = decode::tenant(&tenant)?;
    let part = parse_move(part.unwrap_or_default())?;
    services.router.catch_up_config(default_deadline()).await?;
    propose_tenant_change(services, signature, &name, ConfigChange::MoveTenant { name: name.clone(), part }).await
}

fn parse_move(part: v1::TenantMove) -> Result<TenantMove, ApiError> {
    let v1::TenantMove { id, primary, other_cluster, revision } = part;
    if !limits::CLUSTER_ID_BYTES.contains(&other_cluster.len()) || other_cluster.contains(char::is_control) {
        let detail = "other_cluster is invalid: send the cluster_id from the status of the other cluster".to_owned();
        return Err(ApiError::Input { code: Code::InputInvalid, field: "part", detail });
    }
    Ok(TenantMove { id, is_primary: primary, other_cluster, revision })
}

async fn propose_tenant_change(
    services: &Services,
    signature: Signature,
    name: &TenantId,
    kind: ConfigChange,
) -> Result<v1::TenantResponse, ApiError> {
    let (reply, is_known) = services.router.change_config(ConfigCommand { signature, kind }).await?;
    match reply {
        ConfigReply::Tenant => {
            // `None`: the change is committed, but this node has not applied it yet.
            let config = services.router.region().cluster_config();
            let decided = config.tenants.get(name).filter(|_| is_known);
            let tenant = decided.map(|tenant| tenant_message(services, name, tenant, false));
            Ok(v1::TenantResponse { tenant })
        }
        ConfigReply::TenantExists => Err(invalid_request(InvalidInput::Tenant(format!(
            "tenant {name} already exists with another home or other limits: see `holdfast ctl tenant show {name}`"
        )))),
        ConfigReply::TenantUnknown => {
            Err(invalid_request(InvalidInput::TenantUnknown { tenant: name.as_str().to_owned() }))
        }
        ConfigReply::LimitReached { what, most } => {
            Err(invalid_request(InvalidInput::Tenant(format!("there are already {most} {what}, which is the maximum"))))
        }
        ConfigReply::Refused { why } => Err(invalid_request(InvalidInput::Tenant(why))),
        other @ (ConfigReply::OtherRevision { .. }
        | ConfigReply::Policies { .. }
        | ConfigReply::Done
        | ConfigReply::Noted) => Err(unexpected_reply(&other)),
    }
}

fn parse_limit_changes(changes: v1::TenantLimitChanges) -> Result<LimitChanges, ApiError> {
    let one = |change: Option<v1::LimitChange>| {
        change.map_or(LimitChange::Keep, |change| change.most.map_or(LimitChange::Clear, LimitChange::Set))
    };
    let v1::TenantLimitChanges { max_keys, max_bytes, keys_per_second, keys_per_second_per_client } = changes;
    let most = |change: Option<v1::LimitChange>| change.and_then(|change| change.most);
    // Checks the new limits as when a tenant is created.
    parse_limits(v1::TenantLimits {
        max_keys: most(max_keys),
        max_bytes: most(max_bytes),
        keys_per_second: most(keys_per_second),
        keys_per_second_per_client: most(keys_per_second_per_client),
    })?;
    Ok(LimitChanges {
        max_keys: one(max_keys),
        max_bytes: one(max_bytes),
        keys_per_second: one(keys_per_second),
        keys_per_second_per_client: one(keys_per_second_per_client),
    })
}

fn parse_limits(limits: v1::TenantLimits) -> Result<TenantLimits, ApiError> {
    let v1::TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client } = limits;
    let within = [
        ("max_keys", max_keys, limits::QUOTA_KEYS),
        ("max_bytes", max_bytes, limits::QUOTA_BYTES),
        ("keys_per_second", keys_per_second, limits::KEYS_PER_SECOND),
        ("keys_per_second_per_client", keys_per_second_per_client, limits::KEYS_PER_SECOND),
    ];
    for (field, value, bounds) in within {
        if let Some(value) = value.filter(|value| !bounds.contains(value)) {
            let detail = format!("{field} is {value}: send {} to {}", bounds.start(), bounds.end());
            return Err(ApiError::Input { code: Code::InputInvalid, field, detail });
        }
    }
    Ok(TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client })
}

/// Lists the tenants with their usage. For a single tenant, also by endpoint.
pub(super) async fn tenants(
    services: &Services,
    request: v1::ListTenantsRequest,
) -> Result<v1::ListTenantsResponse, ApiError> {
    services.router.catch_up_config(default_deadline()).await?;
    let region = services.router.region();
    let config = region.cluster_config();
    let registered_only = region.config().registered_only();
    if request.tenant.is_empty() {
        let tenants =
            config.tenants.iter().map(|(name, tenant)| tenant_message(services, name, tenant, false)).collect();
        return Ok(v1::ListTenantsResponse { tenants, registered_only });
    }
    let name = decode::tenant(&request.tenant)?;
    let Some(tenant) = config.tenants.get(&name) else {
        return Err(invalid_request(InvalidInput::TenantUnknown { tenant: request.tenant }));
    };
    Ok(v1::ListTenantsResponse { tenants: vec![tenant_message(services, &name, tenant, true)], registered_only })
}

fn tenant_message(services: &Services, name: &TenantId, tenant: &Tenant, with_endpoints: bool) -> v1::Tenant {
    let TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client } = tenant.limits;
    let region = services.router.region();
    let (total, switches) = (region.usage().of_tenant(name), &region.cluster_config().registration);
    let by_endpoint = if with_endpoints { region.usage().by_endpoint(name) } else { BTreeMap::new() };
    v1::Tenant {
        tenant: name.as_str().to_owned(),
        home: tenant.home.as_ref().map(ToString::to_string).unwrap_or_default(),
        made_at_unix_ms: tenant.created_at.unix_ms(),
        closed: tenant.closed,
        limits: Some(v1::TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client }),
        keys: total.keys,
        bytes: total.bytes,
        endpoints: largest_endpoints(by_endpoint),
        registered: !region.is_single_region() && switches.since(name, tenant.home.is_some()).is_some(),
        last_move: tenant.last_move.clone().map(|part| v1::TenantMove {
            id: part.id,
            primary: part.is_primary,
            other_cluster: part.other_cluster,
            revision: part.revision,
        }),
    }
}

/// The endpoints with the highest usage, sorted by name.
fn largest_endpoints(usages: BTreeMap<EndpointName, Usage>) -> Vec<v1::EndpointUsage> {
    let mut usages: Vec<(EndpointName, Usage)> = usages.into_iter().collect();
    if usages.len() > limits::MAX_ENDPOINTS_LISTED {
        usages.sort_by_key(|(_, usage)| Reverse((usage.bytes, usage.keys)));
        usages.truncate(limits::MAX_ENDPOINTS_LISTED);
        usages.sort_by(|a, b| a.0.cmp(&b.0));
    }
    let listed = usages.into_iter().map(|(endpoint, usage)| v1::EndpointUsage {
        endpoint: endpoint.as_str().to_owned(),
        keys: usage.keys,
        bytes: usage.bytes,
    });
    listed.collect()
}

/// Returns a page of a partition's audit log.
pub(super) fn audit(services: &Services, request: v1::AuditRequest) -> Result<v1::AuditResponse, ApiError> {
    let region = services.router.region();
    let no_partition = || ApiError::Input {
        code: Code::InputInvalid,
        field: "partition",
        detail: format!("there is no partition {}: see `holdfast ctl status`", request.partition),
    };
    let partition = u16::try_from(request.partition).map(PartitionId).map_err(|_| no_partition())?;
    let entries =
        region.audit().entries(partition, request.from.max(1), limits::MAX_AUDIT_PAGE)?.ok_or_else(no_partition)?;
    let is_full = entries.len() >= limits::MAX_AUDIT_PAGE;
    let next = entries.last().filter(|_| is_full).map_or(0, |last| last.sequence.saturating_add(1));
    let entries = entries.into_iter().map(|entry| audit_entry_message(request.partition, entry)).collect();
    Ok(v1::AuditResponse { entries, next })
}

pub(super) fn audit_entry_message(partition: u32, entry: AuditEntry) -> v1::AuditEntry {
    v1::AuditEntry {
        partition,
        sequence: entry.sequence,
        at_unix_ms: entry.at.unix_ms(),
        actor: entry.signature.actor.to_string(),
        reason: entry.signature.reason.to_string(),
        action: entry.action.as_str().to_owned(),
        target: entry.target,
        detail: entry.detail,
    }
}

/// Commits a change of regions, credentials or common settings.
pub(super) async fn commit_change(
    services: &Services,
    signature: Signature,
    kind: ConfigChange,
) -> Result<(), ApiError> {
    match services.router.change_config(ConfigCommand { signature, kind }).await?.0 {
        ConfigReply::Done => Ok(()),
        ConfigReply::Refused { why } => Err(ApiError::ChangeRefused(why)),
        other @ (ConfigReply::OtherRevision { .. }
        | ConfigReply::Policies { .. }
        | ConfigReply::LimitReached { .. }
        | ConfigReply::TenantExists
        | ConfigReply::TenantUnknown
        | ConfigReply::Tenant
        | ConfigReply::Noted) => Err(unexpected_reply(&other)),
    }
}

/// Records an action in the audit log that does not change the cluster configuration.
pub(crate) async fn write_audit_entry(
    services: &Services,
    signature: Signature,
    action: AuditAction,
    target: String,
) -> Result<(), ApiError> {
    services.router.change_config(ConfigCommand { signature, kind: ConfigChange::Note { action, target } }).await?;
    Ok(())
}

pub(super) fn unexpected_reply(reply: &ConfigReply) -> ApiError {
    tracing::error!(?reply, "a configuration command got a reply of another kind");
    let reason = "the store's reply does not match the request: please report this";
    ApiError::from(Cause::other(reason, Duration::from_secs(5)).indefinite())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(number: u64) -> EndpointName {
        EndpointName::parse(&format!("e{number:05}")).expect("an endpoint of a test")
    }

    #[test]
    fn a_page_of_revisions_has_a_limited_size() {
        let revision = |number| v1::Revision { revision: number, reason: "x".repeat(1_000), ..v1::Revision::default() };
        let (listed, more) = revisions_page((1..=3_000).rev().map(revision));
        assert!(more && (900..=limits::MAX_REVISIONS_PAGE_BYTES / 1_000).contains(&listed.len()), "{}", listed.len());
        assert_eq!(listed.first().map(|first| first.revision), Some(3_000));
        let large =
            v1::Revision { reason: "x".repeat(2 * limits::MAX_REVISIONS_PAGE_BYTES), ..v1::Revision::default() };
        let (listed, more) = revisions_page([large.clone(), large].into_iter());
        assert_eq!((listed.len(), more), (1, true), "at least one");
        let (listed, more) = revisions_page([revision(1)].into_iter());
        assert_eq!((listed.len(), more), (1, false));
    }

    #[test]
    fn the_endpoints_with_the_highest_usage_are_listed() {
        let most = u64::try_from(limits::MAX_ENDPOINTS_LISTED).expect("a count");
        let usages = |count: u64| (0..count).map(|at| (endpoint(at), Usage { keys: 1, bytes: at })).collect();
        assert_eq!(largest_endpoints(usages(most)).len(), limits::MAX_ENDPOINTS_LISTED);
        let listed = largest_endpoints(usages(most + 10));
        assert_eq!(listed.len(), limits::MAX_ENDPOINTS_LISTED);
        assert_eq!(
            listed.first().map(|first| first.bytes),
            Some(10),
            "the smallest are omitted, and names are in order"
        );
    }
}
