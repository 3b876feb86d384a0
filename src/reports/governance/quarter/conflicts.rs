//! Are more keys reused for another request, and by which client versions? In JSON and CSV these are `conflicts`.

use std::collections::BTreeMap;

use super::comparison::{Answer, Comparison, Shares};
use crate::reports::governance::document::{Cell, Column, Table};
use crate::reports::governance::judgement::Share;
use crate::reports::governance::subject::{Subject, compared};
use crate::rules::traffic::ClientCounts;

const ENDPOINTS: &[Column] = &[
    Column::new("tenant", "tenant"),
    Column::new("endpoint", "endpoint"),
    Column::new("conflicts", "reused keys"),
    Column::new("percent", "share"),
    Column::new("before_percent", "before"),
    Column::new("change_points", "change"),
    Column::new("trend", "trend"),
];

const CLIENTS: &[Column] = &[
    Column::new("client_version", "client version"),
    Column::new("conflicts", "reused keys"),
    Column::new("percent", "share"),
    Column::new("before_percent", "before"),
    Column::new("change_points", "change"),
    Column::new("trend", "trend"),
];

pub(super) fn answer(comparison: &Comparison<'_>) -> Answer {
    let mut endpoints: Vec<_> =
        comparison.shares(|counts| Share { part: counts.conflicts(), whole: compared(counts) }).collect();
    let shares = Shares::total(&endpoints);
    Shares::rank(&mut endpoints);
    let clients = clients(comparison);
    let text = match clients.first().filter(|(_, worst)| worst.now.part > 0) {
        _ if shares.now.whole == 0 => "Not measured: no request with a key was reported.".to_owned(),
        None => format!("{} reused a key.", shares.now),
        Some((version, worst)) => {
            format!("{} reused a key. Most came from {}: {}.", shares.now, client_name(version), worst.now)
        }
    };

    let numbers = |shares: Shares| std::iter::once(Cell::Count(shares.now.part)).chain(comparison.cells(shares));
    let endpoint = |(subject, shares): (&Subject<'_>, Shares)| {
        Cell::endpoint(&subject.id).into_iter().chain(numbers(shares)).collect()
    };
    let client = |(version, shares): (&str, Shares)| {
        let version = if version.is_empty() { Cell::Empty } else { Cell::text(version) };
        std::iter::once(version).chain(numbers(shares)).collect()
    };
    let tables = vec![
        Table::new("conflicts", "Are more keys reused?", ENDPOINTS, endpoints.into_iter().map(endpoint).collect()),
        Table::new("clients", "With which client versions?", CLIENTS, clients.into_iter().map(client).collect()),
    ];
    Answer { question: "conflicts", measure: "requests that reuse a key", shares, text, tables }
}

/// The name of a client version in a sentence.
pub(super) const fn client_name(version: &str) -> &str {
    if version.is_empty() { "clients without a version" } else { version }
}

/// The client versions that reuse keys, over all endpoints, the one with the most first.
fn clients<'a>(comparison: &'a Comparison<'_>) -> Vec<(&'a str, Shares)> {
    let share = |of: &ClientCounts| Share { part: of.conflicts, whole: of.requests.saturating_sub(of.without_key) };
    let mut clients: BTreeMap<&str, Shares> = BTreeMap::new();
    for (subject, before) in &comparison.endpoints {
        for (version, counts) in &subject.counts.clients {
            let shares = clients.entry(version).or_default();
            shares.now = shares.now.plus(share(counts));
        }
        for (version, counts) in &before.clients {
            let shares = clients.entry(version).or_default();
            shares.before = shares.before.plus(share(counts));
        }
    }
    let mut clients = clients.into_iter().collect();
    Shares::rank(&mut clients);
    clients
}
