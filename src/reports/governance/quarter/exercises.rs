//! What did drills and rehearsals find? They concern the cluster, so the answer is the same in every scope.

use super::Quarter;
use super::comparison::{Answer, Shares};
use crate::base::{humanize, limits};
use crate::reports::governance::document::{Cell, Column, Outcome, Table};
use crate::reports::governance::evidence::{Exercise, ExerciseKind};
use crate::reports::governance::judgement::Share;
use crate::reports::governance::subject::amount;
use crate::rules::traffic::Day;

const KINDS: [(ExerciseKind, &str); 3] = [
    (ExerciseKind::Drill, "drill"),
    (ExerciseKind::FailoverDrill, "failover drill"),
    (ExerciseKind::IncidentRehearsal, "incident rehearsal"),
];

const EXERCISES: &[Column] = &[
    Column::new("kind", "kind"),
    Column::new("held", "held"),
    Column::new("failed", "failed"),
    Column::new("before_held", "held before"),
    Column::new("before_failed", "failed before"),
];

const FINDINGS: &[Column] = &[
    Column::new("at", "time"),
    Column::new("kind", "kind"),
    Column::new("outcome", "outcome"),
    Column::new("actor", "by"),
    Column::new("finding", "finding"),
];

pub(super) fn answer(exercises: &[Exercise], quarter: Quarter) -> Answer {
    let [now, before] = [quarter, quarter.previous()].map(|quarter| {
        let days = quarter.days();
        exercises.iter().filter(|exercise| days.contains(&Day::of(exercise.at_unix_ms))).collect::<Vec<_>>()
    });
    let failed = |exercises: &[&Exercise], kind: ExerciseKind| -> Share {
        let those = exercises.iter().filter(|exercise| exercise.kind == kind);
        those.map(|exercise| Share { part: u64::from(!exercise.has_passed), whole: 1 }).sum()
    };
    let kinds = KINDS.map(|(kind, name)| (name, Shares { now: failed(&now, kind), before: failed(&before, kind) }));
    let shares = Shares::total(&kinds);
    let text = match shares.now.whole {
        0 => "Not measured: no drill or rehearsal was held.".to_owned(),
        _ => {
            let [drills, failovers, rehearsals] = kinds.map(|(name, shares)| amount(shares.now.whole, name));
            format!("{drills}, {failovers} and {rehearsals} were held; {} failed.", humanize::count(shares.now.part))
        }
    };
    let rows = kinds.map(|(name, Shares { now, before })| {
        let counts = [now.whole, now.part, before.whole, before.part].map(Cell::Count);
        std::iter::once(Cell::text(name)).chain(counts).collect()
    });
    let held = Table::new("exercises", "Which drills and rehearsals were held?", EXERCISES, rows.into());
    let measure = "drills and rehearsals that failed";
    Answer { question: "exercises", measure, shares, text, tables: vec![held, findings(&now)] }
}

/// The findings, the newest first. A plain drill that passed has none.
fn findings(exercises: &[&Exercise]) -> Table {
    let found = exercises.iter().rev().filter(|exercise| exercise.kind != ExerciseKind::Drill || !exercise.has_passed);
    let mut rows = found.filter_map(|exercise| {
        let (_, name) = KINDS.into_iter().find(|(kind, _)| *kind == exercise.kind)?;
        let outcome = Cell::Outcome(if exercise.has_passed { Outcome::Pass } else { Outcome::Fail });
        let (actor, finding) = (Cell::text(&exercise.actor), Cell::text(&exercise.finding));
        Some(vec![Cell::Time(exercise.at_unix_ms), Cell::text(name), outcome, actor, finding])
    });
    let shown = rows.by_ref().take(limits::MAX_REPORTED_FINDINGS).collect();
    let mut table = Table::new("findings", "What did they find?", FINDINGS, shown);
    let omitted = rows.count() as u64;
    table.notes.extend(
        (omitted > 0).then(|| format!("Omitted: {}. See `holdfast ctl audit`.", amount(omitted, "older finding"))),
    );
    table
}
