//! Which endpoints lack keys where their severity asks for them?

use super::comparison::{Answer, Comparison, Shares};
use crate::reports::governance::document::{Cell, Column, Table};
use crate::reports::governance::judgement::Share;
use crate::reports::governance::subject::{Subject, amount};

const COLUMNS: &[Column] = &[
    Column::new("tenant", "tenant"),
    Column::new("endpoint", "endpoint"),
    Column::new("severity", "severity"),
    Column::new("without_key", "without key"),
    Column::new("unprotected", "unprotected"),
    Column::new("repeated_without_key", "repeated"),
    Column::new("percent", "share"),
    Column::new("before_percent", "before"),
    Column::new("change_points", "change"),
    Column::new("trend", "trend"),
];

pub(super) fn answer(comparison: &Comparison<'_>) -> Answer {
    let keyless = comparison.shares(|counts| Share { part: counts.without_key, whole: counts.requests() });
    let mut endpoints: Vec<_> = keyless.filter(|(subject, _)| subject.needs_keys()).collect();
    let shares = Shares::total(&endpoints);
    let unreported = endpoints.iter().filter(|(subject, _)| !subject.is_reported()).count() as u64;
    Shares::rank(&mut endpoints);

    let lacking = endpoints.iter().filter(|(_, shares)| shares.now.part > 0).count() as u64;
    let mut text = match endpoints.first().filter(|_| lacking > 0) {
        None if shares.now.whole == 0 => {
            "Not measured: no request to a critical or high endpoint was reported.".to_owned()
        }
        None => "Every request to a critical or high endpoint had a key.".to_owned(),
        Some((subject, worst)) => format!(
            "Keys were missing at {}. Worst: {}, in {}.",
            amount(lacking, "critical or high endpoint"),
            subject.label(),
            worst.now
        ),
    };
    if unreported > 0 && shares.now.whole > 0 {
        text += &format!(" Not measured: {} without reports.", amount(unreported, "critical or high endpoint"));
    }
    let row = |(subject, shares): (&Subject<'_>, Shares)| {
        let counts = [subject.counts.without_key, subject.counts.unprotected, subject.counts.repeated_without_key];
        let cells = Cell::endpoint(&subject.id).into_iter().chain([Cell::text(subject.contract.severity.as_str())]);
        cells.chain(counts.map(Cell::Count)).chain(comparison.cells(shares)).collect()
    };
    let title = "Which endpoints lack keys where their severity asks for them?";
    let tables = vec![Table::new("keys", title, COLUMNS, endpoints.into_iter().map(row).collect())];
    Answer { question: "keys", measure: "requests without a key", shares, text, tables }
}
