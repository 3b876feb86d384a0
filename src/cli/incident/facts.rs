//! Reads what a node knows of an incident. Each part is read alone, so that one failure hides no other part.

use std::collections::BTreeMap;

use anyhow::Context as _;
use holdfast_client::proto::v1;
use serde_json::Value;

use crate::base::ids::{EndpointName, IdempotencyKey, PolicyName, TenantId};
use crate::base::{clock, limits};
use crate::cli::client::NodeConnection;
use crate::cli::ctl::audit::MergedEntries;
use crate::cli::ctl::conflicts;
use crate::cli::ctl::policy::fetched_policies::FetchedPolicies;
use crate::cli::ctl::policy::revisions;
use crate::cli::exit::CommandError;
use crate::cli::governance;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::policy::document::CompletePolicy;
use crate::rules::traffic::Day;

/// A part of the facts, or why it could not be read.
pub(super) type Part<T> = Result<T, String>;

/// What a node knows of some keys.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) tenant: TenantId,
    pub(super) read_at_unix_ms: u64,
    pub(super) keys: Vec<KeyFacts>,
    /// The client versions of each endpoint of the keys.
    pub(super) clients: BTreeMap<String, Part<Clients>>,
    /// Empty in a single-region cluster.
    pub(super) homes: Part<Vec<v1::HomeStatus>>,
    /// The open conflicts of the keys.
    pub(super) conflicts: Part<Vec<v1::Conflict>>,
    pub(super) audit: Part<Audit>,
}

/// What a node knows of one key.
#[derive(Debug)]
pub(super) struct KeyFacts {
    pub(super) key: IdempotencyKey,
    pub(super) lookup: Part<v1::LookupResponse>,
    /// The policy at the first event of the record, and that at its last one if it is of another revision.
    pub(super) policies: Vec<Part<PolicyThen>>,
}

/// The policy of an endpoint at some time.
#[derive(Debug)]
pub(super) struct PolicyThen {
    pub(super) revision: v1::Revision,
    /// `None`: no policy named the endpoint.
    pub(super) name: Option<PolicyName>,
    pub(super) complete: CompletePolicy,
}

/// The rows of the inventory's table `clients` for one endpoint.
#[derive(Debug)]
pub(super) struct Clients {
    /// The number of days that the rows cover, up to and including today.
    pub(super) days: u32,
    pub(super) rows: Vec<Value>,
}

/// The audit entries around the events of the keys.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// Oldest first.
    pub(super) entries: Vec<v1::AuditEntry>,
    /// The number of entries beyond the limit, which are farther from the events than all others.
    pub(super) omitted: u64,
    /// The last drill before the first event, however old it is.
    pub(super) last_drill: Option<v1::AuditEntry>,
}

impl Facts {
    /// Names the parts that could not be read.
    pub(super) fn unknown_parts(&self) -> Vec<&'static str> {
        let parts = [
            ("records", self.keys.iter().any(|key| key.lookup.is_err())),
            ("policies", self.keys.iter().flat_map(|key| &key.policies).any(Result::is_err)),
            ("client versions", self.clients.values().any(Result::is_err)),
            ("epochs", self.homes.is_err()),
            ("conflicts", self.conflicts.is_err()),
            ("audit entries", self.audit.is_err()),
        ];
        parts.into_iter().filter_map(|(name, is_unknown)| is_unknown.then_some(name)).collect()
    }
}

impl KeyFacts {
    /// The record, if there is one and it could be read.
    pub(super) fn record(&self) -> Option<&v1::Record> {
        self.lookup.as_ref().ok()?.record.as_ref()
    }
}

/// Reads all parts.
pub(super) async fn read(node: &NodeConnection, tenant: TenantId, names: Vec<IdempotencyKey>) -> Facts {
    let read_at_unix_ms = clock::wall_unix_ms();
    let revisions = part(revisions::fetch(node).await);
    let mut keys = Vec::new();
    for key in names {
        keys.push(read_key(node, &tenant, key, &revisions).await);
    }
    let records = || keys.iter().filter_map(KeyFacts::record);
    let mut times: Vec<u64> = records().flat_map(|record| &record.history).map(|event| event.at_unix_ms).collect();
    if times.is_empty() {
        times.push(read_at_unix_ms);
    }
    let first_ms = times.iter().copied().min().unwrap_or(read_at_unix_ms);
    let days = (Day::of(read_at_unix_ms).0.saturating_sub(Day::of(first_ms).0) + 1).min(*limits::REPORT_DAYS.end());
    let mut clients = BTreeMap::new();
    for v1::Record { endpoint, .. } in records() {
        if !clients.contains_key(endpoint) {
            clients.insert(endpoint.clone(), part(read_clients(node, &tenant, endpoint, days).await));
        }
    }
    let homes = part(node.response(node.admin().homes(v1::HomesRequest {}).await)).map(|response| response.homes);
    let mut conflicts = part(conflicts::fetch(node).await);
    if let Ok(all) = &mut conflicts {
        all.retain(|one| one.tenant == tenant.as_str() && keys.iter().any(|facts| facts.key.as_str() == one.key));
    }
    let audit = part(read_audit(node, &times).await);
    Facts { tenant, read_at_unix_ms, keys, clients, homes, conflicts, audit }
}

/// Returns the number of the revision that was active at a time. `revisions` are those that are kept, newest first.
pub(super) fn revision_at(revisions: &[v1::Revision], at_unix_ms: u64) -> Part<u32> {
    match (revisions.iter().find(|one| one.made_at_unix_ms <= at_unix_ms), revisions.last()) {
        (Some(active), _) => Ok(active.revision),
        (None, Some(oldest)) if oldest.revision > 1 => {
            Err(format!("the revisions before {} are no longer kept", oldest.revision))
        }
        (None, _) => Ok(0),
    }
}

async fn read_key(
    node: &NodeConnection,
    tenant: &TenantId,
    key: IdempotencyKey,
    revisions: &Part<Vec<v1::Revision>>,
) -> KeyFacts {
    let request = v1::LookupRequest { tenant: tenant.to_string(), key: key.to_string() };
    let lookup = part(node.response(node.reservations().lookup(request).await));
    let mut policies = Vec::new();
    if let Ok(v1::LookupResponse { record: Some(record), .. }) = &lookup {
        let ends = record.history.first().into_iter().chain(record.history.last());
        let mut numbers: Vec<Part<u32>> =
            ends.map(|event| revision_at(revisions.as_ref()?, event.at_unix_ms)).collect();
        numbers.dedup();
        for number in numbers {
            policies.push(match number {
                Ok(number) => part(read_policy(node, tenant, &record.endpoint, number).await),
                Err(why) => Err(why),
            });
        }
    }
    KeyFacts { key, lookup, policies }
}

async fn read_policy(
    node: &NodeConnection,
    tenant: &TenantId,
    endpoint: &str,
    revision: u32,
) -> Result<PolicyThen, CommandError> {
    let endpoint = EndpointName::parse(endpoint).context("the record has an invalid endpoint")?;
    let FetchedPolicies { revision, set, .. } = FetchedPolicies::fetch(node, Some(revision)).await?;
    let found = set.find(Some(tenant), &endpoint);
    Ok(PolicyThen { revision, name: found.map(|(name, _)| name.clone()), complete: set.complete_policy(found).clone() })
}

async fn read_clients(
    node: &NodeConnection,
    tenant: &TenantId,
    endpoint: &str,
    days: u32,
) -> Result<Clients, CommandError> {
    let request = v1::GetReportRequest {
        kind: "inventory".to_owned(),
        format: "json".to_owned(),
        table: "clients".to_owned(),
        tenant: tenant.to_string(),
        endpoint: endpoint.to_owned(),
        days: Some(days),
        ..v1::GetReportRequest::default()
    };
    let json = governance::fetch(node, request).await?.text;
    let report: Value = serde_json::from_str(&json).context("the inventory is not JSON")?;
    let rows = report.pointer("/tables/clients/rows").and_then(Value::as_array);
    Ok(Clients { days, rows: rows.context("the inventory has no table of clients")?.clone() })
}

/// Reads the entries that are nearest to one of `times`.
async fn read_audit(node: &NodeConnection, times: &[u64]) -> Result<Audit, CommandError> {
    let (mut audit, mut nearest) = (Audit::default(), BTreeMap::new());
    let mut entries = MergedEntries::start(node, &BTreeMap::new()).await?;
    while let Some(entry) = entries.next().await? {
        let action = AuditAction::parse(&entry.action);
        if action == Some(AuditAction::Drill) && times.iter().all(|at| entry.at_unix_ms <= *at) {
            audit.last_drill = Some(entry.clone());
        }
        // These name keys, also those of other tenants. Decisions on the incident's keys are in their histories.
        let names_a_key = matches!(action, Some(AuditAction::ResolveKey | AuditAction::ShowResponse));
        let distance_ms = times.iter().map(|at| at.abs_diff(entry.at_unix_ms)).min().unwrap_or(u64::MAX);
        if names_a_key || action == Some(AuditAction::Backup) || distance_ms > limits::INCIDENT_AUDIT_WINDOW_MS {
            continue;
        }
        nearest.insert((distance_ms, entry.partition, entry.sequence), entry);
        if nearest.len() > limits::MAX_INCIDENT_AUDIT_ENTRIES {
            nearest.pop_last();
            audit.omitted += 1;
        }
    }
    audit.entries = nearest.into_values().collect();
    audit.entries.sort_by_key(|entry| (entry.at_unix_ms, entry.partition, entry.sequence));
    Ok(audit)
}

fn part<T>(read: Result<T, CommandError>) -> Part<T> {
    read.map_err(|error| error.line())
}
