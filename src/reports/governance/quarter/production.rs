//! The checklist for production: policies are written down, retry budgets are kept, the replay rate can be seen.

use std::collections::BTreeMap;

use super::conflicts::client_name;
use crate::reports::governance::Evidence;
use crate::reports::governance::document::{Cell, Column, Table};
use crate::reports::governance::judgement::{Judgement, Share};
use crate::reports::governance::remedy::{self, Remedy};
use crate::reports::governance::subject::{Subject, amount};

/// Retries for each hundred first attempts: the default budget of the Rust client.
const CLIENT_BUDGET_PERCENT: u8 = 20;
/// The same for a gateway: the default of a route's `retry.budget_ratio`.
const GATEWAY_BUDGET_PERCENT: u8 = 10;
/// Retries that are allowed besides the share. Both budgets also allow some retries per second, whatever the load.
const FREE_RETRIES: u64 = 10;

const COLUMNS: &[Column] = &[
    Column::new("item", "item"),
    Column::new("outcome", "outcome"),
    Column::new("evidence", "evidence"),
    Column::new("fix", "fix"),
    Column::new("command", "command"),
];

pub(super) fn table(evidence: &Evidence, subjects: &[Subject<'_>]) -> Table {
    let mut scraping = Judgement::of_scraping(evidence);
    scraping.evidence += "; whether a dashboard shows their replay rate cannot be measured";
    let items = [
        ("policies_written", policies_written(subjects)),
        ("client_retry_budget", client_budget(subjects)),
        ("gateway_retry_budget", gateway_budget(subjects)),
        ("replay_rate_scraped", scraping),
    ];
    let rows = items.map(|(item, result)| std::iter::once(Cell::text(item)).chain(result.into_cells()).collect());
    Table::new("production", "Production checklist", COLUMNS, rows.into())
}

fn policies_written(subjects: &[Subject<'_>]) -> Judgement {
    let remedy = || remedy::draft_policies("add a policy to your files");
    let results = subjects.iter().map(|subject| match subject.rule {
        Some(_) => (subject, Judgement::pass("")),
        None => (subject, Judgement::fail("it has no policy", remedy())),
    });
    Judgement::of_all(results, "endpoint", remedy::report_traffic)
}

/// A client has one budget for all endpoints, so each version is judged over all of them.
fn client_budget(subjects: &[Subject<'_>]) -> Judgement {
    let mut versions: BTreeMap<&str, Share> = BTreeMap::new();
    for (version, counts) in subjects.iter().flat_map(|subject| &subject.counts.clients) {
        let retries = versions.entry(version).or_default();
        *retries = retries.plus(Share { part: counts.retries, whole: counts.requests.saturating_sub(counts.retries) });
    }
    let over = versions.iter().filter(|(_, retries)| exceeds(**retries, CLIENT_BUDGET_PERCENT));
    match over.max_by_key(|(_, retries)| retries.part) {
        None if versions.is_empty() => Judgement::unreported(),
        None => Judgement::pass(format!(
            "{} retried within {CLIENT_BUDGET_PERCENT} % of first attempts",
            amount(versions.len() as u64, "client version")
        )),
        Some((version, retries)) => Judgement::fail(
            format!("{}: {}", client_name(version), describe(*retries, CLIENT_BUDGET_PERCENT)),
            Remedy::new("give this client a retry budget and backoff", "holdfast governance inventory --table clients"),
        ),
    }
}

/// A gateway has one budget for each route, whatever the tenant.
fn gateway_budget(subjects: &[Subject<'_>]) -> Judgement {
    let mut routes: BTreeMap<&str, Share> = BTreeMap::new();
    for subject in subjects.iter().filter(|subject| subject.is_reported()) {
        let retries = routes.entry(subject.id.endpoint.as_str()).or_default();
        *retries = retries.plus(Share { part: subject.counts.upstream_retries, whole: subject.counts.requests() });
    }
    let over = routes.iter().filter(|(_, retries)| exceeds(**retries, GATEWAY_BUDGET_PERCENT));
    match over.max_by_key(|(_, retries)| retries.part) {
        None if routes.is_empty() => Judgement::unreported(),
        None => Judgement::pass(format!(
            "gateways retried within {GATEWAY_BUDGET_PERCENT} % of first attempts at {}",
            amount(routes.len() as u64, "endpoint")
        )),
        Some((endpoint, retries)) => Judgement::fail(
            format!("{endpoint}: {}", describe(*retries, GATEWAY_BUDGET_PERCENT)),
            Remedy::new(
                "repair the upstream, or lower retry.budget_ratio and retry.budget_per_second of its route",
                "systemctl reload holdfast-gateway",
            ),
        ),
    }
}

/// Whether the retries for some first attempts are over a budget.
fn exceeds(retries: Share, budget_percent: u8) -> bool {
    u128::from(retries.part.saturating_sub(FREE_RETRIES)) * 100 > u128::from(retries.whole) * u128::from(budget_percent)
}

fn describe(retries: Share, budget_percent: u8) -> String {
    let (count, first) = (crate::base::humanize::count(retries.part), amount(retries.whole, "first attempt"));
    format!("{count} retries for {first}, over the budget of {budget_percent} %")
}
