//! The reports on a plan that was made, on one that was applied, and on sealing. Each counts all lines and shows the first.

use std::collections::BTreeMap;

use super::decide::Scope;
use super::effects::FileFacts;
use super::plan::{Action, Binding, Finding, Line};
use super::rfc3339;
use crate::base::humanize::{count, shell_word};
use crate::base::limits;
use crate::reports::governance::Document;
use crate::reports::governance::document::{Cell, Column, Table};

const ACTION: Column = Column::new("action", "action");
const KEY: Column = Column::new("key", "key");
const FINDING: Column = Column::new("finding", "finding");
const RESULT: Column = Column::new("result", "result");
const REASON: Column = Column::new("reason", "reason");
const FINDINGS: &[Column] = &[FINDING, ACTION, Column::new("keys", "keys")];
const PLANNED: &[Column] =
    &[ACTION, KEY, FINDING, Column::new("state", "state"), Column::new("effects", "effects"), REASON];
const RESULTS: &[Column] = &[RESULT, Column::new("lines", "lines")];
const APPLIED: &[Column] = &[Column::new("line", "line"), ACTION, KEY, RESULT, REASON];
const SEAL_RESULTS: &[Column] = &[RESULT, Column::new("keys", "keys")];
const UNPROTECTED: &[Column] = &[KEY, REASON];

/// The counts of a comparison.
#[derive(Debug, Default)]
pub(crate) struct Planned {
    /// Keys on which file and store agree.
    pub matches: u64,
    /// Open conflicts of the endpoint.
    pub conflicts: u64,
    /// Whether a region may have granted keys without replicating them.
    pub has_doubt: bool,
    /// The first and the last change of the keys that both file and store have.
    common_ms: Option<(u64, u64)>,
    unprotected: u64,
    findings: BTreeMap<(Finding, Action), u64>,
    /// The first lines of each action.
    shown: BTreeMap<Action, Vec<Vec<Cell>>>,
}

/// What became of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Applied {
    /// This run changed the key.
    Changed,
    /// The key was as the line wants it.
    AlreadyDone,
    /// The line does not hold, for this reason.
    Skipped(String),
}

/// The counts of a run that applies a plan.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Keys that this run changed.
    pub changed: usize,
    /// Lines `complete` and `release` that it has not reached.
    pub waiting: u64,
    /// Lines `compensate` and `look`.
    pub for_people: u64,
    /// Those of them whose key has had an effect, and has no response.
    pub unprotected: u64,
    already_done: u64,
    skipped: u64,
    shown: Vec<Vec<Cell>>,
}

/// The counts of a run of `--seal`.
#[derive(Debug, Default)]
pub(crate) struct SealCounts {
    /// Keys of the file.
    pub keys: u64,
    /// Keys that were completed before this run.
    pub already_done: u64,
    /// Keys that were absent or released.
    pub sealed: u64,
    /// Keys that had a grant without an outcome.
    pub completed: u64,
    unprotected: u64,
    shown: Vec<Vec<Cell>>,
}

impl Planned {
    /// Notes the last change of a key that both file and store have.
    pub(crate) fn add_common_key(&mut self, changed_ms: u64) {
        let (first, last) = self.common_ms.unwrap_or((changed_ms, changed_ms));
        self.common_ms = Some((first.min(changed_ms), last.max(changed_ms)));
    }

    /// Names the common cause of more lines than people can check.
    fn advice(&self) -> impl Iterator<Item = String> + use<> {
        let missing = self.findings.get(&(Finding::NoEffect, Action::Look)).copied().unwrap_or_default();
        let has_unknown = self.findings.keys().any(|(finding, _)| *finding == Finding::UnknownKey);
        let notes = [
            unprotected_note(self.unprotected),
            (has_unknown && self.common_ms.is_none()).then(|| {
                "The file has no key in common with the store. If it has other keys than the endpoint stores, \
                 sealing them protects nothing."
                    .to_owned()
            }),
            self.common_ms.filter(|_| missing > limits::MAX_SHOWN_PLAN_LINES as u64).map(|(first, last)| {
                format!(
                    "The file lacks {} keys of the period. If it covers less, set --from {} --to {}: \
                     its own keys changed in that time.",
                    count(missing),
                    rfc3339(first),
                    rfc3339(last.saturating_add(1))
                )
            }),
        ];
        notes.into_iter().flatten()
    }

    /// Counts a line of the plan.
    pub(crate) fn add(&mut self, line: &Line) {
        *self.findings.entry((line.finding, line.action)).or_default() += 1;
        self.unprotected += u64::from(line.leaves_unprotected());
        let shown = self.shown.entry(line.action).or_default();
        if shown.len() < limits::MAX_SHOWN_PLAN_LINES {
            let cells =
                [line.action.as_str(), &line.key, line.finding.as_str(), &line.state, &line.effects, &line.reason];
            shown.push(cells.map(text).into());
        }
    }

    /// The report. `plan` is the path of the plan.
    #[must_use]
    pub(crate) fn document(
        self,
        binding: &Binding,
        scope: &Scope,
        file: &FileFacts,
        plan: &str,
        now_ms: u64,
    ) -> Document {
        let lines_of =
            |wanted| self.findings.iter().filter(|((_, action), _)| *action == wanted).map(|(_, lines)| lines).sum();
        let (lines, releases): (u64, u64) = (self.findings.values().sum(), lines_of(Action::Release));
        let confirm = if releases > 0 { format!(" --confirm-releases {releases}") } else { String::new() };
        let notes = [
            Some(format!(
                "Period: {}. Rows with an effect: {}. Lines in the plan: {}.",
                scope.period,
                count(file.rows),
                count(lines)
            )),
            Some(match file.complete {
                Some(period) => format!("The file declares itself complete from {period}."),
                None => "The file declares no complete period, so no key is released.".to_owned(),
            }),
            title_note(file),
            footer_note(file),
            (!scope.has_keys)
                .then(|| "The store has no key of this tenant and endpoint: check their spelling.".to_owned()),
            scope
                .is_past_retention
                .then(|| "The period begins before the retention: records may have expired.".to_owned()),
            self.has_doubt
                .then(|| "A region may have granted keys that no other knows: see `holdfast ctl doubt`.".to_owned()),
            (self.conflicts > 0)
                .then(|| format!("Open conflicts: {}. See `holdfast ctl conflicts`.", count(self.conflicts))),
            (releases + lines_of(Action::Complete) > 0).then(|| {
                format!("Read the plan, then: holdfast reconcile --apply {} --reason TEXT{confirm}", shell_word(plan))
            }),
        ];
        let advice = self.advice();
        let found = self.findings.iter().map(|((finding, action), keys)| (finding.as_str(), action.as_str(), *keys));
        let counts = std::iter::once(("matches", "", self.matches)).chain(found);
        let counts =
            counts.map(|(finding, action, keys)| vec![text(finding), text(action), Cell::Count(keys)]).collect();
        let mut shown = table("lines", "Lines", PLANNED, self.shown.into_values().flatten().collect());
        if (shown.rows.len() as u64) < lines {
            shown.notes.push(format!("The first {} of each action. {plan} has all.", limits::MAX_SHOWN_PLAN_LINES));
        }
        Document {
            kind: "reconcile",
            title: format!("Reconciliation of {} for {}", binding.endpoint, binding.tenant),
            made_at_unix_ms: now_ms,
            notes: notes.into_iter().flatten().chain(advice).collect(),
            tables: vec![table("findings", "Findings", FINDINGS, counts), shown],
            has_failed: lines > 0,
        }
    }
}

impl Progress {
    /// Counts a line. Returns the reason of a skipped line that the report has no room for.
    pub(crate) fn add(&mut self, number: u64, line: &Line, applied: Applied) -> Option<String> {
        self.waiting = self.waiting.saturating_sub(1);
        let (result, reason) = match applied {
            Applied::AlreadyDone => {
                self.already_done += 1;
                return None;
            }
            Applied::Changed => {
                self.changed += 1;
                if self.changed > limits::MAX_REPORTED_CHANGES {
                    return None;
                }
                ("changed", String::new())
            }
            Applied::Skipped(reason) => {
                self.skipped += 1;
                if self.skipped > limits::MAX_REPORTED_CHANGES as u64 {
                    return Some(reason);
                }
                ("skipped", reason)
            }
        };
        let cells = [line.action.as_str(), &line.key, result, &reason].map(text);
        self.shown.push(std::iter::once(Cell::Count(number)).chain(cells).collect());
        None
    }

    /// The report.
    #[must_use]
    pub(crate) fn document(self, binding: &Binding, now_ms: u64) -> Document {
        let counts = [
            ("changed", self.changed as u64),
            ("already_done", self.already_done),
            ("skipped", self.skipped),
            ("waiting", self.waiting),
            ("for_people", self.for_people),
        ];
        let most = count(limits::MAX_REPORTED_CHANGES as u64);
        let notes = [
            (self.waiting > 0)
                .then(|| "The run has stopped early. Run the command again for the waiting lines.".to_owned()),
            (self.changed > limits::MAX_REPORTED_CHANGES)
                .then(|| format!("The first {most} changed keys are shown. The audit log has an entry for each key.")),
            (self.for_people > 0)
                .then(|| "Lines with compensate and look are for people, and are never applied.".to_owned()),
            unprotected_note(self.unprotected),
        ];
        let counts = counts.map(|(result, lines)| vec![text(result), Cell::Count(lines)]);
        Document {
            kind: "reconcile-apply",
            title: format!("Plan applied to {} for {}", binding.endpoint, binding.tenant),
            made_at_unix_ms: now_ms,
            notes: notes.into_iter().flatten().collect(),
            tables: vec![
                table("results", "Results", RESULTS, counts.into()),
                table("lines", "Lines", APPLIED, self.shown),
            ],
            has_failed: self.skipped + self.waiting > 0,
        }
    }
}

impl SealCounts {
    /// Counts a key that stays unprotected. Returns whether the report has room to name it.
    pub(crate) fn add_unprotected(&mut self, key: &str, reason: &str) -> bool {
        self.unprotected += 1;
        let has_room = self.shown.len() < limits::MAX_SHOWN_UNPROTECTED;
        if has_room {
            self.shown.push(vec![text(key), text(reason)]);
        }
        has_room
    }

    /// The report. It fails unless every key is known to be protected, and that of a dry run does not say that any is.
    pub(crate) fn report(
        self,
        tenant: &str,
        endpoint: &str,
        file: &FileFacts,
        now_ms: u64,
        is_dry_run: bool,
    ) -> Document {
        let open = self.keys.saturating_sub(self.already_done + self.sealed + self.completed);
        let counts = [
            ("already_done", self.already_done),
            ("sealed", self.sealed),
            ("completed", self.completed),
            ("unprotected", self.unprotected),
            ("waiting", open.saturating_sub(self.unprotected)),
        ];
        let verdict = match open {
            _ if is_dry_run => "Nothing was changed. These would be the results without --dry-run.".to_owned(),
            0 => "No key of the file can run again. An effect that the file lacks is not protected.".to_owned(),
            _ => format!("Keys that can run again: {}. Keep callers out until this command succeeds.", count(open)),
        };
        let counts = counts.map(|(result, keys)| vec![text(result), Cell::Count(keys)]);
        Document {
            kind: "reconcile-seal",
            title: format!("Seals of {endpoint} for {tenant}"),
            made_at_unix_ms: now_ms,
            notes: [Some(verdict), title_note(file), footer_note(file)].into_iter().flatten().collect(),
            tables: vec![
                table("results", "Results", SEAL_RESULTS, counts.into()),
                table("lines", "Unprotected keys", UNPROTECTED, self.shown),
            ],
            has_failed: open > 0,
        }
    }
}

/// The warning of a plan that leaves this number of keys with an effect to people.
#[must_use]
pub(crate) fn unprotected_note(keys: u64) -> Option<String> {
    (keys > 0).then(|| {
        format!(
            "Keys with an effect that the plan does not protect: {}. Their retries may run again: see their lines \
             with look. After a restore, use `holdfast reconcile --seal`.",
            count(keys)
        )
    })
}

fn title_note(file: &FileFacts) -> Option<String> {
    file.last_title.map(|number| format!("Up to line {number}, the file was taken for a title."))
}

fn footer_note(file: &FileFacts) -> Option<String> {
    file.footer.map(|number| format!("From line {number} on, the file was taken for a footer."))
}

fn text(text: &str) -> Cell {
    if text.is_empty() { Cell::Empty } else { Cell::text(text) }
}

fn table(id: &'static str, title: &str, columns: &'static [Column], rows: Vec<Vec<Cell>>) -> Table {
    Table { id, title: title.to_owned(), notes: Vec::new(), columns, rows }
}
