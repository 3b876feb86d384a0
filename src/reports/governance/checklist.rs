//! Six rows for each endpoint. `rows` judges each of them; this file applies exemptions and builds the report.

mod rows;

use std::collections::BTreeMap;

use super::document::{Cell, Column, Outcome, Table};
use super::judgement::Judgement;
use super::remedy::PolicyEdits;
use super::subject::{self, Subject, amount};
use super::{Document, Evidence};
use crate::base::humanize;
use crate::base::ids::PolicyName;
use crate::rules::policy::exemption::{ChecklistRow, Validity};
use crate::rules::policy::lint::{Finding, lint_contract};

const ROWS: &[Column] = &[
    Column::new("tenant", "tenant"),
    Column::new("endpoint", "endpoint"),
    Column::new("severity", "severity"),
    Column::new("row", "row"),
    Column::new("outcome", "outcome"),
    Column::new("evidence", "evidence"),
    Column::new("fix", "fix"),
    Column::new("command", "command"),
];

const EXEMPTIONS: &[Column] = &[
    Column::new("policy", "policy"),
    Column::new("row", "row"),
    Column::new("until", "until"),
    Column::new("state", "state"),
    Column::new("reason", "reason"),
];

/// Judges the checklists of endpoints.
pub(super) struct Checker<'a> {
    now_unix_ms: u64,
    findings: BTreeMap<&'a PolicyName, Vec<Finding>>,
    pub(super) edits: PolicyEdits,
}

/// Six rows for each endpoint. Endpoints with a row that fails come first, then the worst severity.
#[must_use]
pub(crate) fn report(evidence: &Evidence) -> Document {
    let (checker, subjects) = (Checker::new(evidence), Subject::all(evidence));
    let mut checked: Vec<_> = subjects.iter().map(|subject| (subject, checker.check(subject))).collect();
    let worst = |results: &[(ChecklistRow, Judgement)]| results.iter().map(|(_, result)| result.outcome).min();
    checked.sort_by_key(|(subject, results)| (worst(results), subject.contract.severity));
    let count = |outcome| checked.iter().filter(|(_, results)| worst(results) == Some(outcome)).count() as u64;
    let has_failed = count(Outcome::Fail) > 0;
    let [failed, not_measured, exempt, passed] =
        [Outcome::Fail, Outcome::NotMeasured, Outcome::Exempt, Outcome::Pass].map(count).map(humanize::count);
    let summary = match subjects.len() as u64 {
        0 => "No endpoint is known, so nothing is measured.".to_owned(),
        all => format!(
            "{}, by worst row: {failed} fail, {not_measured} not measured, {exempt} exempt, {passed} pass.",
            amount(all, "endpoint")
        ),
    };
    let mut rows = Vec::with_capacity(checked.len() * ChecklistRow::ALL.len());
    for (subject, results) in checked {
        for (row, result) in results {
            let about = [subject.contract.severity.as_str(), row.as_str()].map(Cell::text);
            rows.push(Cell::endpoint(&subject.id).into_iter().chain(about).chain(result.into_cells()).collect());
        }
    }
    let rows = Table::new("rows", "Six rows for each endpoint", ROWS, rows);
    let notes =
        std::iter::once(summary).chain(exposed(&subjects, evidence)).chain(subject::coverage(&evidence.traffic));
    Document {
        kind: "check",
        title: "Checklist".to_owned(),
        made_at_unix_ms: evidence.now_unix_ms,
        notes: notes.collect(),
        tables: vec![rows, exemptions(&subjects, evidence.now_unix_ms)],
        has_failed,
    }
}

/// The note on critical endpoints whose new keys would be refused if a region were lost now. It fails no row: a fixed
/// home is a valid choice.
fn exposed(subjects: &[Subject<'_>], evidence: &Evidence) -> Option<String> {
    let is_exposed = |subject: &&Subject<'_>| {
        subject.contract.is_stopped_by_doubt() && evidence.exposure.includes(subject.id.tenant.as_ref())
    };
    let name = |Subject { id, .. }: &Subject<'_>| match &id.tenant {
        Some(tenant) => format!("{} of {tenant}", id.endpoint),
        None => id.endpoint.to_string(),
    };
    let names: Vec<String> = subjects.iter().filter(is_exposed).map(name).collect();
    (!names.is_empty()).then(|| {
        format!(
            "If a region were lost now, these critical endpoints would refuse new untagged keys: {}. \
             `holdfast ctl registration enable` ends that.",
            humanize::first_of(&names)
        )
    })
}

impl<'a> Checker<'a> {
    pub(super) fn new(evidence: &'a Evidence) -> Self {
        let policies = evidence.policies.policies().iter();
        let findings = policies.map(|(name, policy)| (name, lint_contract(name, policy))).collect();
        Self { now_unix_ms: evidence.now_unix_ms, findings, edits: PolicyEdits::new(&evidence.policies) }
    }

    /// The checklist of an endpoint.
    pub(super) fn check(&self, subject: &Subject<'_>) -> [(ChecklistRow, Judgement); 6] {
        let findings = subject.rule.and_then(|rule| self.findings.get(rule.name));
        let facts = rows::Facts { subject, findings: findings.map_or(&[], Vec::as_slice), edits: &self.edits };
        ChecklistRow::ALL.map(|row| (row, self.with_exemption(subject, row, facts.judge(row))))
    }

    fn with_exemption(&self, subject: &Subject<'_>, row: ChecklistRow, result: Judgement) -> Judgement {
        let exemption = subject.fields.exempt.as_ref().and_then(|exemptions| exemptions.get(&row));
        let Some(exemption) = exemption.filter(|_| !result.is_met()) else { return result };
        let (until, found) = (exemption.until, &result.evidence);
        let (outcome, evidence) = match exemption.validity(self.now_unix_ms) {
            Validity::Valid => (Outcome::Exempt, format!("{found}; exempt until {until}: {}", exemption.reason)),
            Validity::Ended => (result.outcome, format!("{found}; the exemption ended on {until}")),
            Validity::TooLong => {
                (result.outcome, format!("{found}; the exemption does not count, as {until} is over a year away"))
            }
        };
        Judgement { outcome, evidence, ..result }
    }
}

/// The exemptions in the policies of these endpoints, the earliest end first.
fn exemptions(subjects: &[Subject<'_>], now_unix_ms: u64) -> Table {
    let rules = subjects.iter().filter_map(|subject| subject.rule);
    let policies: BTreeMap<_, _> = rules.map(|rule| (rule.name, &rule.policy.document.exempt)).collect();
    let mut all = Vec::new();
    for (name, exemptions) in policies {
        all.extend(exemptions.iter().flatten().map(|(row, exemption)| (name, row, exemption)));
    }
    all.sort_by_key(|(_, _, exemption)| exemption.until);
    let rows = all.into_iter().map(|(name, row, exemption)| {
        let state = match exemption.validity(now_unix_ms) {
            Validity::Valid => "valid",
            Validity::Ended => "ended",
            Validity::TooLong => "too long",
        };
        [name.as_str(), row.as_str(), &exemption.until.to_string(), state, &exemption.reason].map(Cell::text).into()
    });
    Table::new("exemptions", "Exemptions", EXEMPTIONS, rows.collect())
}
