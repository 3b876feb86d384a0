//! The endpoints that change something, with their policies and their requests, the busiest first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::document::{Cell, Column, Table};
use super::evidence::{Listed, Scope};
use super::{Document, Evidence};
use crate::base::humanize::count;
use crate::rules::policy::normalize_pattern;
use crate::rules::traffic::{Counts, Day, EndpointId, Gap, OTHER};

const TENANT: Column = Column::new("tenant", "tenant");
const ENDPOINT: Column = Column::new("endpoint", "endpoint");
const REQUESTS: Column = Column::new("requests", "requests");
const WITHOUT_KEY: Column = Column::new("without_key", "without key");

const ENDPOINTS: &[Column] = &[
    TENANT,
    ENDPOINT,
    Column::new("severity", "severity"),
    Column::new("policy", "policy"),
    Column::new("stage", "stage"),
    REQUESTS,
    Column::new("with_key", "with key"),
    WITHOUT_KEY,
    Column::new("repeated_without_key", "repeated without key"),
    Column::new("logged_requests", "in logs"),
    Column::new("stored_keys", "stored keys"),
    Column::new("sources", "sources"),
];
const VERDICTS: &[Column] = &[TENANT, ENDPOINT, Column::new("verdict", "verdict"), REQUESTS];
const CLIENTS: &[Column] = &[
    TENANT,
    ENDPOINT,
    Column::new("client_version", "client version"),
    REQUESTS,
    WITHOUT_KEY,
    Column::new("retries", "retries"),
    Column::new("conflicts", "reused keys"),
];
const GAPS: &[Column] = &[
    Column::new("program", "program"),
    Column::new("last_report_at", "latest report"),
    Column::new("period_ms", "period"),
];

/// What all sources say about one endpoint.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    /// `None`: all endpoints beyond a limit.
    pub(super) id: Option<EndpointId>,
    /// `None`: it was not reported.
    pub(super) counts: Option<&'a Counts>,
    pub(super) stored_keys: u64,
    /// Logs name no tenant, so of the entries with one name only the busiest has the logged requests.
    pub(super) listed: Listed,
}

/// The inventory, with the tables `endpoints`, `verdicts`, `clients` and `gaps`. It never fails.
#[must_use]
pub(crate) fn report(evidence: &Evidence) -> Document {
    let mut entries = entries(evidence);
    let other = other_entry(evidence);
    let notes = notes(evidence, &entries, other.is_some());
    // What is beyond a limit has no tenant and no name, so it is part of no narrower scope.
    entries.extend(other.filter(|_| evidence.scope == Scope::default()));

    let mut endpoints =
        Table::new("endpoints", "Endpoints", ENDPOINTS, entries.iter().map(|entry| entry.row(evidence)).collect());
    if entries.iter().any(|entry| entry.listed.logged_requests > 0) {
        let note = "Access logs name no tenant: an endpoint's logged requests are in the row of its busiest tenant. \
                    They may be the same as the reported ones, and are not added to them.";
        endpoints.notes.push(note.to_owned());
    }
    let tables = vec![
        endpoints,
        Table::new("verdicts", "Verdicts", VERDICTS, entries.iter().flat_map(Entry::verdict_rows).collect()),
        Table::new("clients", "Client versions", CLIENTS, entries.iter().flat_map(Entry::client_rows).collect()),
        Table::new("gaps", "Reporters that became silent", GAPS, evidence.traffic.gaps.iter().map(gap_row).collect()),
    ];
    Document {
        kind: "inventory",
        title: "Inventory of endpoints".to_owned(),
        made_at_unix_ms: evidence.now_unix_ms,
        notes,
        tables,
        has_failed: false,
    }
}

/// The endpoints in scope, the busiest first.
pub(super) fn entries(evidence: &Evidence) -> Vec<Entry<'_>> {
    let entry = |id: EndpointId| Entry {
        counts: evidence.traffic.endpoints.get(&id),
        stored_keys: evidence.stored.get(&id).map_or(0, |stored| stored.keys),
        listed: Listed::default(),
        id: Some(id),
    };
    let mut entries: Vec<Entry<'_>> = evidence.endpoints().into_iter().map(entry).collect();
    entries.sort_by_key(|entry| Reverse(entry.activity()));

    let mut by_form = BTreeMap::<String, Listed>::new();
    for (name, listed) in &evidence.listed {
        by_form.entry(normalize_pattern(name.as_str())).or_default().add(*listed);
    }
    for entry in &mut entries {
        if let Some(listed) = by_form.get_mut(&normalize_pattern(entry.name())) {
            entry.listed = Listed { logged_requests: std::mem::take(&mut listed.logged_requests), ..*listed };
        }
    }
    entries.sort_by_key(|entry| Reverse(entry.activity()));
    entries
}

impl Entry<'_> {
    /// Its requests, reported or logged. A log and a reporter may have seen the same ones, so they are not added.
    fn requests(&self) -> u64 {
        self.counts.map_or(0, Counts::requests).max(self.listed.logged_requests)
    }

    fn activity(&self) -> (u64, u64) {
        (self.requests(), self.stored_keys)
    }

    fn name(&self) -> &str {
        self.id.as_ref().map_or(OTHER, |id| id.endpoint.as_str())
    }

    /// A row that begins with the tenant and the endpoint.
    fn row_with(&self, cells: impl IntoIterator<Item = Cell>) -> Vec<Cell> {
        let first = self.id.as_ref().map_or_else(|| [Cell::Empty, Cell::text(OTHER)], Cell::endpoint);
        first.into_iter().chain(cells).collect()
    }

    fn row(&self, evidence: &Evidence) -> Vec<Cell> {
        let policy = self.id.as_ref().map_or([const { Cell::Empty }; 3], |id| policy_cells(evidence, id));
        // Without a comparison it is unknown whether requests without a key were repeated.
        let compared = self.counts.filter(|counts| counts.without_key == 0 || counts.compared_without_key > 0);
        let numbers = [
            self.counts.map(Counts::requests),
            self.counts.map(|counts| counts.with_key),
            self.counts.map(|counts| counts.without_key),
            compared.map(|counts| counts.repeated_without_key),
            // The logs may be those of other services.
            Some(self.listed.logged_requests).filter(|requests| *requests > 0),
            self.id.as_ref().map(|_| self.stored_keys),
        ];
        let sources = [
            self.counts.map(|_| "reports"),
            (self.stored_keys > 0).then_some("store"),
            self.listed.in_openapi.then_some("openapi"),
            (self.listed.logged_requests > 0).then_some("log"),
        ];
        let sources = Cell::text(sources.into_iter().flatten().collect::<Vec<_>>().join(", "));
        let numbers = numbers.map(|number| number.map_or(Cell::Empty, Cell::Count));
        self.row_with(policy.into_iter().chain(numbers).chain([sources]))
    }

    fn verdict_rows(&self) -> Vec<Vec<Cell>> {
        let mut verdicts: Vec<_> = self.counts.iter().flat_map(|counts| &counts.verdicts).collect();
        verdicts.sort_by_key(|(_, requests)| Reverse(**requests));
        verdicts.into_iter().map(|(name, requests)| self.row_with([Cell::text(name), Cell::Count(*requests)])).collect()
    }

    fn client_rows(&self) -> Vec<Vec<Cell>> {
        let mut clients: Vec<_> = self.counts.iter().flat_map(|counts| &counts.clients).collect();
        clients.sort_by_key(|(_, client)| Reverse(client.requests));
        let rows = clients.into_iter().map(|(version, client)| {
            let version = if version.is_empty() { Cell::Empty } else { Cell::text(version) };
            let numbers = [client.requests, client.without_key, client.retries, client.conflicts].map(Cell::Count);
            self.row_with([version].into_iter().chain(numbers))
        });
        rows.collect()
    }
}

/// The entry of the endpoints beyond a limit, if there are any.
fn other_entry(evidence: &Evidence) -> Option<Entry<'_>> {
    let counts = Some(&evidence.traffic.other).filter(|counts| counts.requests() > 0);
    let listed = evidence.listed.iter().find(|(name, _)| name.as_str() == OTHER).map(|(_, listed)| *listed);
    let entry = Entry { id: None, counts, stored_keys: 0, listed: listed.unwrap_or_default() };
    (counts.is_some() || listed.is_some()).then_some(entry)
}

/// Severity, name of the policy, and stage.
fn policy_cells(evidence: &Evidence, id: &EndpointId) -> [Cell; 3] {
    let policy = evidence.policies.find(id.tenant.as_ref(), &id.endpoint);
    let contract = &evidence.policies.complete_policy(policy).contract;
    let name = policy.map_or(Cell::Empty, |(name, _)| Cell::text(name.as_str()));
    [Cell::text(contract.severity.as_str()), name, Cell::text(contract.stage.as_str())]
}

fn gap_row(gap: &Gap) -> Vec<Cell> {
    vec![Cell::text(&gap.program), Cell::Time(gap.last_report_unix_ms), Cell::Duration(gap.period_ms.into())]
}

/// The period, the totals, and what is missing.
fn notes(evidence: &Evidence, entries: &[Entry<'_>], has_other_endpoints: bool) -> Vec<String> {
    let traffic = &evidence.traffic;
    let period =
        format!("from {} to {} (UTC)", date(traffic.days.start), date(Day(traffic.days.end.0.saturating_sub(1))));
    let ids = entries.iter().filter_map(|entry| entry.id.as_ref());
    let without_policy = ids.filter(|id| evidence.policies.find(id.tenant.as_ref(), &id.endpoint).is_none()).count();
    let unreported = entries.iter().filter(|entry| entry.counts.is_none()).count();
    let [all, without_policy, unreported] = [entries.len(), without_policy, unreported].map(|n| count(n as u64));
    let mut notes = vec![format!("Endpoints: {all}. Without a policy: {without_policy}. Not reported: {unreported}.")];

    notes.push(match traffic.days_with_reports {
        0 => format!(
            "No gateway or middleware has reported {period}. They report once a minute. To list endpoints without \
             them, use --openapi FILE or --access-log FILE."
        ),
        days => format!("Requests are those reported {period}. Reports arrived on {days} of these days."),
    });
    if has_other_endpoints {
        notes.push(format!(
            "Some endpoints are not listed, because there were too many or their names were invalid. The whole \
             inventory counts them as {OTHER}. If names contain identifiers, name the endpoints after their routes."
        ));
    }
    let mut reported = entries.iter().filter_map(|entry| entry.counts);
    if reported.any(|counts| counts.clients.contains_key(OTHER) || counts.verdicts.contains_key(OTHER)) {
        notes.push(format!("Client versions and verdicts beyond the limit of an endpoint are counted as {OTHER}."));
    }
    if !traffic.gaps.is_empty() {
        notes.push(format!(
            "Reporters that became silent without a shutdown: {}. What each counted after its latest report is \
             missing: at most one minute of counts, unless it could not reach the store.",
            count(traffic.gaps.len() as u64)
        ));
    }
    notes
}

fn date(day: Day) -> chrono::NaiveDate {
    chrono::NaiveDate::from_epoch_days(day.0.cast_signed()).unwrap_or_default()
}

#[cfg(test)]
pub(super) mod tests;
