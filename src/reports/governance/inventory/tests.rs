//! Tests of the inventory, and the evidence that those of the draft share with them.

use super::*;
use crate::base::ids::{EndpointName, TenantId};
use crate::reports::governance::evidence::Stored;
use crate::rules::cluster_config::registration::Exposure;
use crate::rules::policy::set::{PolicySet, Source};
use crate::rules::traffic::{ClientCounts, TrafficSummary};

pub(in crate::reports::governance) fn name(text: &str) -> EndpointName {
    EndpointName::parse(text).unwrap()
}

pub(in crate::reports::governance) fn id(tenant: &str, endpoint: &str) -> EndpointId {
    EndpointId { tenant: TenantId::parse(tenant).ok(), endpoint: name(endpoint) }
}

/// A cluster with these policies, and with reports of tenant, endpoint, and requests with and without a key.
pub(in crate::reports::governance) fn evidence(policies: &str, reported: &[(&str, &str, u64, u64)]) -> Evidence {
    let endpoints = reported.iter().map(|&(tenant, endpoint, with_key, without_key)| {
        (id(tenant, endpoint), Counts { with_key, without_key, ..Counts::default() })
    });
    let today = Day(20_800);
    Evidence {
        now_unix_ms: today.start_unix_ms(),
        scope: Scope::default(),
        policies: PolicySet::parse(&[Source { name: "active.toml", text: policies }]).unwrap(),
        traffic: TrafficSummary {
            days: today.last_days(30),
            days_with_reports: u32::from(!reported.is_empty()),
            endpoints: endpoints.collect(),
            ..TrafficSummary::default()
        },
        stored: BTreeMap::new(),
        listed: BTreeMap::new(),
        oldest_conflicts_unix_ms: None,
        scraped_at_unix_ms: None,
        exercises: Vec::new(),
        first_audit_unix_ms: None,
        exposure: Exposure::default(),
    }
}

pub(in crate::reports::governance) const IN_OPENAPI: Listed = Listed { in_openapi: true, logged_requests: 0 };

const fn logged(logged_requests: u64) -> Listed {
    Listed { in_openapi: false, logged_requests }
}

/// The rows of a table, with `-` for an empty cell.
fn rows(evidence: &Evidence, table_id: &str) -> Vec<String> {
    let table = report(evidence).tables.into_iter().find(|table| table.id == table_id).unwrap();
    let text = |cell: &Cell| match cell {
        Cell::Empty => "-".to_owned(),
        Cell::Text(text) | Cell::Command(text) => text.clone(),
        Cell::Name { id, .. } => (*id).to_owned(),
        Cell::Count(number) | Cell::Duration(number) | Cell::Time(number) => number.to_string(),
        Cell::Bytes(_) | Cell::Percent(_) | Cell::Outcome(_) => format!("{cell:?}"),
    };
    assert!(table.rows.iter().all(|row| row.len() == table.columns.len()));
    table.rows.iter().map(|row| row.iter().map(text).collect::<Vec<_>>().join("|")).collect()
}

fn has_note(evidence: &Evidence, text: &str) -> bool {
    report(evidence).notes.iter().any(|note| note.contains(text))
}

#[test]
fn the_busiest_endpoint_is_first_and_what_is_not_measured_is_empty() {
    let policy = "[policy.charges]\nendpoints = ['POST /charges']\nseverity = 'critical'\nstage = 'required'";
    let mut evidence = evidence(policy, &[("shop", "POST /charges", 5, 0), ("", "PUT /carts", 1, 8)]);
    evidence.stored.insert(id("shop", "ship"), Stored { keys: 3, bytes: 900 });
    evidence.listed = [(name("DELETE /users"), IN_OPENAPI), (name("POST /mails"), logged(7))].into();
    let expected = [
        "-|PUT /carts|high|-|optional|9|1|8|-|-|0|reports",
        "-|POST /mails|high|-|optional|-|-|-|-|7|0|log",
        "shop|POST /charges|critical|charges|required|5|5|0|0|-|0|reports",
        "shop|ship|high|-|optional|-|-|-|-|-|3|store",
        "-|DELETE /users|high|-|optional|-|-|-|-|-|0|openapi",
    ];
    assert_eq!(rows(&evidence, "endpoints"), expected);
    let notes = [
        "Endpoints: 5. Without a policy: 4. Not reported: 3.",
        "Requests are those reported from 2026-11-14 to 2026-12-13 (UTC). Reports arrived on 1 of these days.",
    ];
    assert_eq!(report(&evidence).notes, notes);
}

#[test]
fn spellings_of_a_listed_endpoint_are_one_row_and_its_logged_requests_count_once() {
    let mut evidence = evidence("", &[("a", "PUT /charges/:id", 1, 0), ("b", "PUT /charges/:id", 2, 0)]);
    evidence.listed = BTreeMap::from([
        (name("PUT /charges/{chargeId}"), IN_OPENAPI),
        (name("PUT /charges/{id}/"), logged(3)),
        (name("PUT /users/{id}"), logged(2)),
        (name("PUT /users/{user}"), IN_OPENAPI),
    ]);
    let expected = [
        "b|PUT /charges/:id|high|-|optional|2|2|0|0|3|0|reports, openapi, log",
        "-|PUT /users/{user}|high|-|optional|-|-|-|-|2|0|openapi, log",
        "a|PUT /charges/:id|high|-|optional|1|1|0|0|-|0|reports, openapi",
    ];
    assert_eq!(rows(&evidence, "endpoints"), expected);
    evidence.scope.endpoint = Some(name("PUT /charges/{chargeId}"));
    assert!(evidence.endpoints().is_empty(), "a reported endpoint must not appear as one without reports");
}

#[test]
fn what_is_beyond_a_limit_is_the_last_row_of_the_whole_inventory_and_a_note() {
    let mut evidence = evidence("", &[("a", "POST /a", 1, 0)]);
    assert!(!has_note(&evidence, OTHER));
    evidence.traffic.other.with_key = 70;
    evidence.listed.insert(name(OTHER), logged(90));
    assert_eq!(rows(&evidence, "endpoints")[1..], ["-|(other)|-|-|-|70|70|0|0|90|-|reports, log"]);
    evidence.scope.tenant = TenantId::parse("a").ok();
    assert_eq!(rows(&evidence, "endpoints").len(), 1);
    assert!(has_note(&evidence, "counts them as (other)"));
}

#[test]
fn verdicts_and_clients_are_ordered_by_their_requests() {
    let mut evidence = evidence("", &[("a", "POST /a", 9, 1)]);
    let counts = evidence.traffic.endpoints.values_mut().next().unwrap();
    counts.verdicts = [("executed".to_owned(), 3), ("replayed".to_owned(), 7)].into();
    let client = |requests| ClientCounts { requests, without_key: 0, retries: 2, conflicts: 1 };
    counts.clients = [(String::new(), client(4)), (OTHER.to_owned(), client(6))].into();
    assert_eq!(rows(&evidence, "verdicts"), ["a|POST /a|replayed|7", "a|POST /a|executed|3"]);
    assert_eq!(rows(&evidence, "clients"), ["a|POST /a|(other)|6|0|2|1", "a|POST /a|-|4|0|2|1"]);
    assert!(has_note(&evidence, "Client versions and verdicts beyond"));
}

#[test]
fn missing_reports_are_explained() {
    let mut evidence = evidence("", &[]);
    assert!(has_note(&evidence, "No gateway or middleware has reported") && !has_note(&evidence, "silent"));
    evidence.traffic.gaps.push(Gap { program: "gateway/1".to_owned(), last_report_unix_ms: 5, period_ms: 60_000 });
    assert!(has_note(&evidence, "at most one minute of counts"));
    assert_eq!(rows(&evidence, "gaps"), ["gateway/1|5|60000"]);
}
