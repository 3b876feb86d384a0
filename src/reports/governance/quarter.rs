//! The quarterly report: four questions, each beside the quarter before, and the checklist for production.
//!
//! Both quarters are judged by today's policies, so that they can be compared.

mod comparison;
mod conflicts;
mod exercises;
mod keys;
mod period;
mod production;
mod retention;

use self::comparison::{Answer, Comparison, MIN_TREND_DAYS};
pub(crate) use self::period::Quarter;
use super::document::{Cell, Column, Table};
use super::subject::{self, Subject};
use super::{Document, Evidence};
use crate::rules::traffic::TrafficSummary;

const QUESTIONS: &[Column] = &[
    Column::new("question", "question"),
    Column::new("measure", "measure"),
    Column::new("percent", "share"),
    Column::new("before_percent", "before"),
    Column::new("change_points", "change"),
    Column::new("trend", "trend"),
    Column::new("answer", "answer"),
];

/// The report on a quarter, whose traffic is that of `evidence`. `before` is the traffic of the quarter before it.
#[must_use]
pub(crate) fn report(evidence: &Evidence, quarter: Quarter, before: &TrafficSummary) -> Document {
    let subjects = Subject::all(evidence);
    let production = production::table(evidence, &subjects);
    let comparison = Comparison::new(evidence, subjects, before);
    let answers = [
        keys::answer(&comparison),
        conflicts::answer(&comparison),
        retention::answer(&comparison),
        exercises::answer(&evidence.exercises, quarter),
    ];
    let row = |answer: &Answer| {
        // To people, a conflict is a double execution.
        let title = if answer.question == "conflicts" { "reuse" } else { answer.question };
        let cells = [Cell::Name { id: answer.question, title }, Cell::text(answer.measure)]
            .into_iter()
            .chain(comparison.cells(answer.shares));
        cells.chain([Cell::text(&answer.text)]).collect()
    };
    let mut tables = vec![Table::new("questions", "Four questions", QUESTIONS, answers.iter().map(row).collect())];
    tables.extend(answers.into_iter().flat_map(|answer| answer.tables));
    tables.push(production);

    let mut notes = Vec::new();
    for (quarter, traffic) in [(quarter, &evidence.traffic), (quarter.previous(), before)] {
        notes.extend(subject::coverage(traffic).into_iter().map(|note| format!("{quarter}: {note}")));
    }
    if !comparison.has_trends {
        notes.push(format!("Not enough data for trends: each quarter needs reports on {MIN_TREND_DAYS} days."));
    }
    notes.push("Policies, severities and stored bytes are today's, for both quarters.".to_owned());
    Document {
        kind: "report",
        title: format!(
            "Report on {} in {quarter}, beside {}",
            subject::scope_name(&evidence.scope),
            quarter.previous()
        ),
        made_at_unix_ms: evidence.now_unix_ms,
        notes,
        tables,
        has_failed: false,
    }
}
