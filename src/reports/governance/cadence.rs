//! Which reviews are due. Each is due one period after it last passed, not on a day of the calendar.

use super::document::{Cell, Column, Outcome, Table};
use super::evidence::{Exercise, ExerciseKind};
use super::{Document, Evidence};
use crate::rules::traffic::Day;

/// The name of each periodic review, what counts as it, and its period in days. That of the failover drill is the
/// time for which it counts for level L4.
const PERIODS: [(&str, ExerciseKind, u64); 3] = [
    ("policy", ExerciseKind::PolicyReview, 31),
    ("trend", ExerciseKind::TrendReview, 92),
    ("failover", ExerciseKind::FailoverDrill, 180),
];

const COLUMNS: &[Column] = &[
    Column::new("review", "review"),
    Column::new("result", "result"),
    Column::new("period_ms", "every"),
    Column::new("last_held_at", "last held"),
    Column::new("actor", "by"),
    Column::new("due_at", "due"),
    Column::new("command", "sign it with"),
];

/// When a periodic review is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline<'a> {
    /// The name of the review.
    pub review: &'static str,
    /// Its period.
    pub period_ms: u64,
    /// The latest one that has passed.
    pub last: Option<&'a Exercise>,
    /// The last moment at which it is not overdue. `None` while the audit log is empty.
    pub due_unix_ms: Option<u64>,
}

/// The deadline of each periodic review. One that never passed is counted from the oldest audit entry.
#[must_use]
pub(crate) fn deadlines<'a>(
    exercises: &(impl Iterator<Item = &'a Exercise> + Clone),
    first_audit_unix_ms: Option<u64>,
) -> [Deadline<'a>; 3] {
    PERIODS.map(|(review, kind, days)| {
        let passed = exercises.clone().filter(|exercise| exercise.kind == kind && exercise.has_passed);
        let (last, period_ms) = (passed.max_by_key(|exercise| exercise.at_unix_ms), days * Day::MS);
        let since_unix_ms = last.map(|exercise| exercise.at_unix_ms).or(first_audit_unix_ms);
        Deadline { review, period_ms, last, due_unix_ms: since_unix_ms.map(|since| since.saturating_add(period_ms)) }
    })
}

/// The deadlines as a report, which has failed if a review is overdue.
#[must_use]
pub(crate) fn report(evidence: &Evidence) -> Document {
    let now_unix_ms = evidence.now_unix_ms;
    let deadlines = deadlines(&evidence.exercises.iter(), evidence.first_audit_unix_ms);
    let overdue = deadlines.iter().filter(|deadline| deadline.outcome(now_unix_ms) == Outcome::Fail);
    let overdue: Vec<&str> = overdue.map(|deadline| deadline.review).collect();
    let has_failed = !overdue.is_empty();
    let result = if has_failed { format!("Overdue: {}.", overdue.join(", ")) } else { "No review is overdue.".into() };
    let mut notes = vec![result];
    if deadlines.iter().any(|deadline| deadline.last.is_none()) {
        notes.push("A review that was never held is due one period after the oldest entry of the audit log.".into());
    }
    let table = Table {
        id: "reviews",
        title: "Reviews".to_owned(),
        notes: vec!["A drill with --failover that passes needs no signature. What has failed does not count.".into()],
        columns: COLUMNS,
        rows: deadlines.iter().map(|deadline| deadline.row(now_unix_ms)).collect(),
    };
    let title = "Due reviews".to_owned();
    Document { kind: "due", title, made_at_unix_ms: now_unix_ms, notes, tables: vec![table], has_failed }
}

impl Deadline<'_> {
    fn outcome(&self, now_unix_ms: u64) -> Outcome {
        match (self.due_unix_ms, self.last) {
            (Some(due_unix_ms), _) if due_unix_ms < now_unix_ms => Outcome::Fail,
            (_, Some(_)) => Outcome::Pass,
            (_, None) => Outcome::NotMeasured,
        }
    }

    fn row(&self, now_unix_ms: u64) -> Vec<Cell> {
        vec![
            Cell::text(self.review),
            Cell::Outcome(self.outcome(now_unix_ms)),
            Cell::Duration(self.period_ms),
            self.last.map_or(Cell::Empty, |last| Cell::Time(last.at_unix_ms)),
            self.last.map_or(Cell::Empty, |last| Cell::text(last.actor.as_str())),
            self.due_unix_ms.map_or(Cell::Empty, Cell::Time),
            Cell::Command(format!("holdfast governance done {} --reason TEXT", self.review)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::ExerciseKind::{Drill, FailoverDrill, IncidentRehearsal, PolicyReview, TrendReview};
    use super::Outcome::{Fail, NotMeasured, Pass};
    use super::*;
    use crate::reports::governance::exercises::REVIEWS;

    fn held(kind: ExerciseKind, day: u64, has_passed: bool) -> Exercise {
        Exercise { kind, at_unix_ms: day * Day::MS, has_passed, actor: String::new(), finding: String::new() }
    }

    /// The outcomes of policy, trend and failover, with an audit log that begins at 0.
    fn outcomes(exercises: &[Exercise], now_unix_ms: u64) -> [Outcome; 3] {
        deadlines(&exercises.iter(), Some(0)).map(|deadline| deadline.outcome(now_unix_ms))
    }

    #[test]
    fn nothing_is_due_while_the_audit_log_is_empty() {
        for deadline in deadlines(&std::iter::empty(), None) {
            assert_eq!((deadline.due_unix_ms, deadline.outcome(u64::MAX)), (None, NotMeasured));
        }
    }

    #[test]
    fn a_review_that_was_never_held_is_overdue_one_period_after_the_first_entry() {
        assert_eq!(outcomes(&[], 31 * Day::MS), [NotMeasured; 3]);
        assert_eq!(outcomes(&[], 31 * Day::MS + 1), [Fail, NotMeasured, NotMeasured]);
        assert_eq!(outcomes(&[], 92 * Day::MS + 1), [Fail, Fail, NotMeasured]);
        assert_eq!(outcomes(&[], 180 * Day::MS + 1), [Fail; 3]);
    }

    #[test]
    fn each_review_moves_its_own_deadline() {
        for (kind, expected) in [
            (PolicyReview, [Pass, Fail, Fail]),
            (TrendReview, [Fail, Pass, Fail]),
            (FailoverDrill, [Fail, Fail, Pass]),
            (Drill, [Fail; 3]),
            (IncidentRehearsal, [Fail; 3]),
        ] {
            assert_eq!(outcomes(&[held(kind, 1, true), held(kind, 190, true)], 200 * Day::MS), expected, "{kind:?}");
        }
    }

    #[test]
    fn a_failed_drill_neither_counts_nor_cancels_an_earlier_one() {
        let drills = [held(FailoverDrill, 10, true), held(FailoverDrill, 100, false)];
        assert_eq!(outcomes(&drills, 190 * Day::MS)[2], Pass);
        assert_eq!(outcomes(&drills, 190 * Day::MS + 1)[2], Fail);
    }

    #[test]
    fn every_periodic_review_can_be_signed_by_its_name() {
        assert!(PERIODS.iter().all(|(review, kind, _)| REVIEWS.contains(&(*review, *kind))));
    }
}
