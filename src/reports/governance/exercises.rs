//! Drills and reviews in the audit log: how their entries are worded, and what a node remembers of them.

use std::collections::VecDeque;

use super::evidence::{Exercise, ExerciseKind};
use crate::rules::cluster_config::audit::{AuditAction, AuditEntry};

/// The endpoint of the keys that `holdfast drill` leaves in its tenant.
pub(crate) const DRILL_ENDPOINT: &str = "POST /drill";
/// Ends the verdict of a drill whose step `failover` has passed. Drills of version 0.1.0 never say so.
pub(crate) const WITH_FAILOVER: &str = ", with failover";

/// What an operator can sign, by its name in commands, metrics and the audit log.
pub(crate) const REVIEWS: [(&str, ExerciseKind); 4] = [
    ("policy", ExerciseKind::PolicyReview),
    ("trend", ExerciseKind::TrendReview),
    ("failover", ExerciseKind::FailoverDrill),
    ("incident", ExerciseKind::IncidentRehearsal),
];

/// The drills and reviews of one audit log, so that each entry is read once. It forgets what the log has removed, so
/// all replicas agree whenever they started.
#[derive(Debug, Default)]
pub(crate) struct ExerciseLog {
    /// Number and time of the oldest entry.
    oldest: Option<(u64, u64)>,
    /// The number of the first entry that was not read.
    next: u64,
    entries: VecDeque<Recorded>,
}

#[derive(Debug)]
struct Recorded {
    sequence: u64,
    /// The tenant that a drill used.
    tenant: Option<String>,
    exercise: Exercise,
}

/// The target of a drill's audit entry.
#[must_use]
pub(crate) fn drill_target(tenant: &str, verdict: &str) -> String {
    format!("tenant {tenant}, {verdict}")
}

/// The target of a review's audit entry.
#[must_use]
pub(crate) fn review_target(review: &str, has_passed: bool) -> String {
    if has_passed { review.to_owned() } else { format!("{review}, failed") }
}

impl ExerciseLog {
    /// The number from which to look for the log's oldest entry.
    #[must_use]
    pub(crate) fn oldest_sequence(&self) -> u64 {
        self.oldest.map_or(1, |(sequence, _)| sequence)
    }

    /// The time of the log's oldest entry.
    #[must_use]
    pub(crate) fn oldest_unix_ms(&self) -> Option<u64> {
        self.oldest.map(|(_, at_unix_ms)| at_unix_ms)
    }

    /// The number from which to read on.
    #[must_use]
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next.max(self.oldest_sequence())
    }

    /// Forgets what precedes the log's oldest entry.
    pub(crate) fn set_oldest(&mut self, oldest: &AuditEntry) {
        self.oldest = Some((oldest.sequence, oldest.at.unix_ms()));
        self.entries.drain(..self.entries.partition_point(|entry| entry.sequence < oldest.sequence));
    }

    /// Adds the next entry, of any action.
    pub(crate) fn push(&mut self, entry: &AuditEntry) {
        self.next = entry.sequence.saturating_add(1);
        self.entries.extend(parse(entry));
    }

    /// The drills and reviews, oldest first.
    pub(crate) fn exercises(&self) -> impl Iterator<Item = &Exercise> + Clone {
        self.entries.iter().map(|entry| &entry.exercise)
    }

    /// The tenant of each drill.
    pub(crate) fn drill_tenants(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().filter_map(|entry| entry.tenant.as_deref())
    }
}

fn parse(entry: &AuditEntry) -> Option<Recorded> {
    let (kind, has_passed, finding, tenant) = if entry.action == AuditAction::Drill {
        let (tenant, verdict) = entry.target.strip_prefix("tenant ")?.split_once(", ")?;
        // A verdict also names the steps that did not pass, and `failover` is the last step.
        let kind = if verdict.ends_with(" failover") { ExerciseKind::FailoverDrill } else { ExerciseKind::Drill };
        (kind, verdict.trim_end_matches(WITH_FAILOVER) == "passed", verdict, Some(tenant.to_owned()))
    } else if entry.action == AuditAction::SignReview {
        let (review, kind) = REVIEWS.into_iter().find(|(name, _)| entry.target.split(',').next() == Some(*name))?;
        (kind, entry.target == review, &*entry.signature.reason, None)
    } else {
        return None;
    };
    let (at_unix_ms, actor) = (entry.at.unix_ms(), entry.signature.actor.to_string());
    let exercise = Exercise { kind, at_unix_ms, has_passed, actor, finding: finding.to_owned() };
    Some(Recorded { sequence: entry.sequence, tenant, exercise })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::ExerciseKind::{Drill, FailoverDrill};
    use super::*;
    use crate::base::time::LogTime;
    use crate::rules::cluster_config::Signature;

    fn entry(sequence: u64, action: AuditAction, target: String) -> AuditEntry {
        let signature = Signature { actor: "operator".into(), reason: "ticket 7".into() };
        let at = LogTime::from_unix_ms(sequence * 1_000);
        AuditEntry { sequence, at, signature, action, target, detail: String::new() }
    }

    fn exercise(action: AuditAction, target: String) -> Option<(ExerciseKind, bool, String)> {
        let Exercise { kind, has_passed, finding, .. } = parse(&entry(1, action, target))?.exercise;
        Some((kind, has_passed, finding))
    }

    #[test]
    fn a_failover_drill_has_passed_only_if_every_step_has() {
        for (verdict, kind, has_passed) in [
            ("passed", Drill, true),
            ("passed, with failover", FailoverDrill, true),
            ("failed: replay", Drill, false),
            ("failed: replay, with failover", FailoverDrill, false),
            ("failed: replay, failover", FailoverDrill, false),
            ("not-judged: ready", Drill, false),
            ("not-judged: failover", FailoverDrill, false),
            ("passed, or so", Drill, false),
        ] {
            let found = exercise(AuditAction::Drill, drill_target("failover", verdict));
            assert_eq!(found, Some((kind, has_passed, verdict.to_owned())));
        }
    }

    #[test]
    fn reviews_are_read_as_they_were_signed() {
        for ((review, kind), has_passed) in REVIEWS.into_iter().flat_map(|one| [(one, true), (one, false)]) {
            let found = exercise(AuditAction::SignReview, review_target(review, has_passed));
            assert_eq!(found, Some((kind, has_passed, "ticket 7".to_owned())));
        }
        assert_eq!(exercise(AuditAction::SignReview, "budget".to_owned()), None);
        assert_eq!(exercise(AuditAction::CreateTenant, "policy".to_owned()), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(33),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_node_that_read_along_agrees_with_one_that_starts_late(
            verdicts in prop::collection::vec(prop::option::of("passed|[a-z:, -]{1,20}|\\PC{1,9}"), 1..40),
            kept in 1_usize..10,
        ) {
            let audit: Vec<AuditEntry> = (1..).zip(verdicts).map(|(sequence, verdict)| match verdict {
                Some(verdict) => entry(sequence, AuditAction::Drill, drill_target("drill", &verdict)),
                None => entry(sequence, AuditAction::CreateTenant, "shop".to_owned()),
            }).collect();
            let (mut along, mut late) = (ExerciseLog::default(), ExerciseLog::default());
            for (at, entry) in audit.iter().enumerate() {
                along.set_oldest(&audit[(at + 1).saturating_sub(kept)]);
                prop_assert_eq!(along.next_sequence(), entry.sequence);
                along.push(entry);
            }
            let left = &audit[audit.len().saturating_sub(kept)..];
            late.set_oldest(&left[0]);
            left.iter().for_each(|entry| late.push(entry));
            prop_assert!(along.exercises().eq(late.exercises()));
            prop_assert_eq!(along.oldest_unix_ms(), late.oldest_unix_ms());
            let drills = left.iter().filter(|entry| entry.action == AuditAction::Drill).count();
            prop_assert_eq!(late.drill_tenants().filter(|tenant| *tenant == "drill").count(), drills);
        }
    }
}
