//! Decides which rows of an export are effects. Providers also list declined payments, fees and trailers.
//!
//! Both mistakes do harm: a declined row that is kept tells its caller for good that it has paid, and a paid row that is
//! skipped is charged again. So only the operator selects rows. The words below can stop a run, but never drop a row.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use super::cells::Cells;
use super::effects::excerpt;
use super::rows::column_name;
use crate::base::humanize::{amount, count, shell_word};
use crate::base::limits;

/// In `--keep`, every value that is not skipped and shows no failure.
const OTHERS: &str = "*";
/// The names of status columns, without separators. `Card CVC Status` is none: it also fails for paid charges.
const STATUS_NAMES: [&str; 10] =
    ["status", "statuscode", "state", "result", "resultcode", "outcome", "type", "paid", "success", "statut"];
/// What may stand before such a name.
const SUBJECTS: [&str; 9] =
    ["payment", "paymentintent", "transaction", "charge", "order", "refund", "payout", "transfer", "record"];
/// Parts of the values that show a failure, as in `processor_declined`.
const FAILURE_STEMS: [&str; 18] = [
    "fail",
    "declin",
    "denied",
    "refus",
    "reject",
    "cancel",
    "void",
    "error",
    "expired",
    "blocked",
    "unpaid",
    "unsuccessful",
    "incomplete",
    "abandoned",
    "requires_",
    "rjct",
    "abgelehnt",
    "fehlgeschlagen",
];
/// Values with which a payment has succeeded, even if an earlier try under its id has failed.
const SUCCESS_VALUES: [&str; 11] = [
    "true",
    "yes",
    "paid",
    "approved",
    "succeeded",
    "success",
    "successful",
    "completed",
    "captured",
    "settled",
    "refunded",
];
/// Whole values that show a failure.
const FAILURE_VALUES: [&str; 2] = ["false", "402"];

/// The argument of `--keep` or `--skip`: `Status=Paid,Refunded`.
#[derive(Clone, Debug)]
pub(crate) struct ColumnValues {
    column: String,
    values: BTreeSet<String>,
}

/// The operator's choices, and the rows that they have met.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The columns of the choices, and the status columns of the file.
    columns: BTreeMap<String, Column>,
    /// The values of all other columns in the rows that are effects; `None` once a column has too many.
    overview: BTreeMap<String, Option<Tally>>,
    skips_keyless: bool,
    keyless_rows: u64,
}

#[derive(Debug, Default)]
struct Column {
    keep: BTreeSet<String>,
    skip: BTreeSet<String>,
    is_status: bool,
    is_in_file: bool,
    has_failure: bool,
    kept: Tally,
    skipped: Tally,
    unchosen: Tally,
}

/// Rows by their value in one column.
#[derive(Debug, Default)]
struct Tally {
    rows: BTreeMap<String, u64>,
    /// Rows with further values. A column of ids would otherwise fill the memory.
    others: u64,
}

impl FromStr for ColumnValues {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_once('=').filter(|(column, _)| !column.trim().is_empty());
        let (column, values) = parts.ok_or("write a column and its values, such as Status=Failed,Canceled")?;
        // The whole text counts too, or a value with a comma could not be named.
        let values = values.split(',').chain([values]).map(|value| value.trim().to_lowercase()).collect();
        Ok(Self { column: column_name(column), values })
    }
}

impl Selection {
    /// Combines the flags. Refuses a value that is both kept and skipped.
    pub(crate) fn new(keep: &[ColumnValues], skip: &[ColumnValues], skips_keyless: bool) -> Result<Self, String> {
        let mut selection = Self { skips_keyless, ..Self::default() };
        for ColumnValues { column, values } in keep {
            selection.column(column).keep.extend(values.iter().cloned());
        }
        for ColumnValues { column: name, values } in skip {
            let column = selection.column(name);
            if values.contains(OTHERS) {
                return Err("--skip takes no *, because a skipped effect can run again: name each value".to_owned());
            }
            if let Some(value) = column.keep.intersection(values).next() {
                return Err(format!("--keep and --skip both have {} for `{name}`: remove one", excerpt(value)));
            }
            column.skip.extend(values.iter().cloned());
        }
        Ok(selection)
    }

    /// Notes the status columns among those of a header or an object.
    pub(super) fn find_status_columns<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        for name in names.filter(|name| is_status(name)) {
            self.column(name);
        }
    }

    /// Counts a row that `--skip` names, and returns whether it is one.
    pub(super) fn skip(&mut self, cells: &Cells<'_>) -> Result<bool, String> {
        let mut is_skipped = false;
        for (name, column) in self.columns.iter_mut().filter(|(_, column)| column.has_choices()) {
            let value = cells.text(name)?;
            column.is_in_file |= value.is_some();
            is_skipped = is_skipped || column.skip(&value.unwrap_or_default());
        }
        Ok(is_skipped)
    }

    /// Whether a row that `--skip` names says that its effect has failed, and is no mere fee or refund.
    pub(super) fn skips_as_failed(&self, cells: &Cells<'_>) -> bool {
        self.columns.iter().any(|(name, column)| {
            let value = cells.text(name).ok().flatten().unwrap_or_default().to_lowercase();
            // A refund that has failed leaves its payment as it is.
            column.skip.contains(&value) && is_failure(name, &value) && !value.contains("refund")
        })
    }

    /// Whether a kept row plainly shows a success, and is no mere step of a payment whose failure is in a skipped row.
    /// `None` if no row is skipped.
    pub(super) fn shows_success(&self, cells: &Cells<'_>) -> Option<bool> {
        let mut names =
            self.columns.iter().filter(|(_, column)| !column.skip.is_empty()).map(|(name, _)| name).peekable();
        let value = |name: &String| cells.text(name).ok().flatten().unwrap_or_default().to_lowercase();
        names.peek().is_some().then(|| names.any(|name| SUCCESS_VALUES.contains(&value(name).as_str())))
    }

    /// Counts the values of an effect's row in the columns that are not `ids`. A status under an unknown name then
    /// shows in the report.
    pub(super) fn survey(&mut self, cells: &Cells<'_>, ids: &[String]) {
        for (name, value) in cells.all().filter(|(name, _)| !self.columns.contains_key(*name) && !ids.contains(name)) {
            if !self.overview.contains_key(name) && self.overview.len() < limits::MAX_SURVEYED_COLUMNS {
                self.overview.insert(name.clone(), Some(Tally::default()));
            }
            if let Some(known) = self.overview.get_mut(name)
                && let Some(tally) = known
            {
                tally.add(value.trim_matches('"').to_lowercase());
                // Reports are passed on, so they must not have texts of people, addresses or account numbers.
                let has_number = value.as_bytes().windows(4).any(|bytes| bytes.iter().all(u8::is_ascii_digit));
                let is_personal = value.len() > limits::MAX_SURVEYED_VALUE_BYTES || value.contains('@') || has_number;
                known.take_if(|tally| tally.others > 0 || is_personal);
            }
        }
    }

    /// Like [`Self::skip`] for a row of which only one cell is certain.
    pub(super) fn skip_by(&mut self, name: &str, value: &str) -> bool {
        self.columns.get_mut(name).is_some_and(|column| column.skip(value))
    }

    /// Counts a row without a key, and returns whether it may be skipped.
    pub(super) fn skip_keyless(&mut self) -> bool {
        self.keyless_rows += u64::from(self.skips_keyless);
        self.skips_keyless
    }

    pub(super) const fn has_skipped_keyless(&self) -> bool {
        self.keyless_rows > 0
    }

    /// Counts the values of a row that is taken for an effect. A row whose own response is a failure may show one,
    /// because no retry is told that it succeeded.
    pub(super) fn keep(&mut self, cells: &Cells<'_>, has_failure_response: bool) -> Result<(), String> {
        for (name, column) in &mut self.columns {
            let value = cells.text(name)?.unwrap_or_default().to_lowercase();
            // Stripe's `outcome` is an object, whose member names would pass for failures.
            if value.starts_with(['{', '[']) && !column.has_choices() {
                continue;
            }
            let shows_failure = column.is_status && !has_failure_response && is_failure(name, &value);
            column.has_failure |= shows_failure;
            if column.keep.contains(&value) || (column.keep.contains(OTHERS) && !shows_failure) {
                column.kept.add(value);
            } else {
                column.unchosen.add(value);
            }
        }
        Ok(())
    }

    /// What the operator has to decide before the file can be used.
    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        self.columns.iter().filter_map(|(name, column)| {
            let has_rows = [&column.kept, &column.skipped, &column.unchosen].iter().any(|tally| !tally.rows.is_empty());
            if column.has_choices() && has_rows && !column.is_in_file {
                return Some(format!("no row has `{name}`: check --keep and --skip"));
            }
            // All values need a choice, because the column may have failures under words that are not known here.
            let values = column.unchosen.list().filter(|_| column.has_failure || column.has_choices())?;
            let flag = shell_word(&format!("{name}=VALUE,VALUE"));
            Some(format!(
                "`{name}` has {values}: name the values of requests that had no effect with --skip {flag}, and all \
                 others, also refunded and pending ones, with --keep {flag}"
            ))
        })
    }

    /// What was kept and skipped, for the report.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for (name, Column { kept, unchosen, skipped, .. }) in &self.columns {
            for (what, tally) in [("Effects", kept), ("Effects", unchosen), ("Skipped rows", skipped)] {
                notes.extend(tally.list().map(|values| format!("{what} by {name}: {values}.")));
            }
        }
        // A column without a repeated value has ids or personal data, and one with a single value selects nothing.
        let is_telling = |tally: &&Tally| tally.rows.len() > 1 && tally.rows.values().any(|rows| *rows > 1);
        for (name, tally) in &self.overview {
            let values = tally.as_ref().filter(is_telling).and_then(Tally::list);
            notes.extend(values.map(|values| format!("Effects by {}: {values}.", excerpt(name))));
        }
        if self.has_skipped_keyless() {
            let rows = count(self.keyless_rows);
            notes.push(format!("Skipped rows without a key: {rows}. A request that caused one is not protected."));
        }
        notes
    }

    fn column(&mut self, name: &str) -> &mut Column {
        self.columns
            .entry(name.to_owned())
            .or_insert_with(|| Column { is_status: is_status(name), ..Column::default() })
    }
}

impl Column {
    fn has_choices(&self) -> bool {
        !self.keep.is_empty() || !self.skip.is_empty()
    }

    fn skip(&mut self, value: &str) -> bool {
        let value = value.to_lowercase();
        let is_skipped = self.skip.contains(&value);
        if is_skipped {
            self.skipped.add(value);
        }
        is_skipped
    }
}

impl Tally {
    fn add(&mut self, value: String) {
        if self.rows.len() < limits::MAX_SHOWN_VALUES || self.rows.contains_key(&value) {
            *self.rows.entry(value).or_default() += 1;
        } else {
            self.others += 1;
        }
    }

    /// Such as `"failed" in 3 rows, "paid" in 1 row`. `None` without rows.
    fn list(&self) -> Option<String> {
        let named = self.rows.iter().map(|(value, rows)| (excerpt(value), *rows));
        let all = named.chain((self.others > 0).then(|| ("other values".to_owned(), self.others)));
        let parts: Vec<String> = all.map(|(value, rows)| format!("{value} in {}", amount(rows, "row"))).collect();
        (!parts.is_empty()).then(|| parts.join(", "))
    }
}

fn is_status(name: &str) -> bool {
    let letters: String = name.chars().filter(|character| character.is_alphanumeric()).collect();
    let mut subjects = STATUS_NAMES.iter().filter_map(|status| letters.strip_suffix(*status));
    subjects.any(|subject| subject.is_empty() || SUBJECTS.contains(&subject))
}

/// Judges a value in lower case. A missed failure is sealed as paid for good, while a false alarm costs one `--keep`. So a
/// stem counts wherever it stands, unless a value of two words denies it or names a fee. `cancelled_no_fee` is a failure.
fn is_failure(column: &str, value: &str) -> bool {
    match Vec::from_iter(value.split([' ', '_', '-'])).as_slice() {
        // `NO` is also a country.
        ["no"] => column != "state",
        ["no" | "not" | "without", _] | [_, "fee" | "fees"] => false,
        _ => FAILURE_VALUES.contains(&value) || FAILURE_STEMS.iter().any(|stem| value.contains(stem)),
    }
}
