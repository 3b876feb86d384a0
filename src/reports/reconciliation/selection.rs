//! Decides which rows of an export are effects. Providers also list declined payments, fees and trailers.
//!
//! Both mistakes do harm: a declined row that is kept tells its caller for good that it has paid, and a paid row that is
//! skipped is charged again. Any column may say which a row is, in any language or code. So the operator selects the rows,
//! and a file with columns that nothing reads is refused until they have.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use super::cells::Cells;
use super::effects::excerpt;
use super::rows::column_name;
use crate::base::humanize::{amount, count, listed, shell_word};
use crate::base::limits;

/// In `--keep`, every value that is not skipped. By itself, every row.
const OTHERS: &str = "*";

/// The argument of `--keep` or `--skip`: `Status=Paid,Refunded`, or `*` with an empty name of the column.
#[derive(Clone, Debug)]
pub(crate) struct ColumnValues {
    column: String,
    values: BTreeSet<String>,
}

/// The operator's choices, and the rows that they have met.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The columns of the choices.
    columns: BTreeMap<String, Column>,
    /// The operator has said that every row is an effect.
    keeps_all: bool,
    /// The names of all other columns. Reports are passed on, so they have no values of those, which may be personal.
    unread: BTreeSet<String>,
    skips_keyless: bool,
    keyless_rows: u64,
}

#[derive(Debug, Default)]
struct Column {
    keep: BTreeSet<String>,
    skip: BTreeSet<String>,
    is_in_file: bool,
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
        if text == OTHERS {
            return Ok(Self { column: String::new(), values: BTreeSet::from([OTHERS.to_owned()]) });
        }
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
            match column.is_empty() {
                true => selection.keeps_all = true,
                false => selection.column(column).keep.extend(values.iter().cloned()),
            }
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

    /// Counts a row that `--skip` names, and returns whether it is one.
    pub(super) fn skip(&mut self, cells: &Cells<'_>) -> Result<bool, String> {
        let mut is_skipped = false;
        for (name, column) in &mut self.columns {
            let value = cells.text(name)?;
            column.is_in_file |= value.is_some();
            is_skipped |= column.skip(&value.unwrap_or_default());
        }
        Ok(is_skipped)
    }

    /// Whether `--skip` names any value.
    pub(super) fn has_skips(&self) -> bool {
        self.columns.values().any(|column| !column.skip.is_empty())
    }

    /// Notes the columns of an effect's row that are not in `read`. One of them may be a status.
    pub(super) fn survey(&mut self, cells: &Cells<'_>, read: &[&str]) {
        for name in cells.names().filter(|name| !name.is_empty() && !read.contains(&name.as_str())) {
            if self.unread.len() < limits::MAX_SURVEYED_COLUMNS && !self.unread.contains(name) {
                self.unread.insert(name.clone());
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

    /// Counts the values of a row that is taken for an effect.
    pub(super) fn keep(&mut self, cells: &Cells<'_>) -> Result<(), String> {
        for (name, column) in &mut self.columns {
            let value = cells.text(name)?.unwrap_or_default().to_lowercase();
            if column.keep.contains(&value) || column.keep.contains(OTHERS) || self.keeps_all {
                column.kept.add(value);
            } else {
                column.unchosen.add(value);
            }
        }
        Ok(())
    }

    /// What the operator has to decide before the file can be used.
    pub(super) fn problems(&self) -> Vec<String> {
        if self.columns.is_empty() && !self.keeps_all && !self.unread.is_empty() {
            return vec![format!(
                "the file has further columns, which may say that a row is no effect, such as a declined payment: {}. \
                 Name the rows with --keep COLUMN=VALUE,VALUE and --skip COLUMN=VALUE,VALUE; `--keep COLUMN=` lists the \
                 values of a column. If every row is an effect, set --keep '*'",
                listed(self.unread.iter().map(|name| excerpt(name)))
            )];
        }
        self.columns.iter().filter_map(|(name, column)| column.problem(name, self.keeps_all)).collect()
    }

    /// What was kept and skipped, for the report.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for (name, Column { kept, skipped, .. }) in &self.columns {
            for (what, tally) in [("Effects", kept), ("Skipped rows", skipped)] {
                notes.extend(tally.list().map(|values| format!("{what} by {name}: {values}.")));
            }
        }
        if self.has_skipped_keyless() {
            let rows = count(self.keyless_rows);
            notes.push(format!("Skipped rows without a key: {rows}. A request that caused one is not protected."));
        }
        notes
    }

    fn column(&mut self, name: &str) -> &mut Column {
        self.columns.entry(name.to_owned()).or_default()
    }
}

impl Column {
    fn problem(&self, name: &str, keeps_all: bool) -> Option<String> {
        let has_rows = [&self.kept, &self.skipped, &self.unchosen].iter().any(|tally| !tally.rows.is_empty());
        if has_rows && !self.is_in_file {
            return Some(format!("no row has `{name}`: check --keep and --skip"));
        }
        let flag = shell_word(&format!("{name}=VALUE,VALUE"));
        if let Some(values) = self.unchosen.list() {
            return Some(format!(
                "`{name}` has {values}: name the values of requests that had no effect with --skip {flag}, and all \
                 others, also refunded and pending ones, with --keep {flag}"
            ));
        }
        // `*` would keep the rows of a misspelt value. A text with commas is also there as its parts.
        let is_unused = |value: &&String| {
            !value.contains(',')
                && !self.skipped.rows.keys().any(|met| met.split(',').any(|part| part.trim() == *value))
        };
        let may_be_misspelt = (keeps_all || self.keep.contains(OTHERS)) && self.skipped.others == 0;
        let (unused, kept) = (self.skip.iter().find(is_unused).filter(|_| may_be_misspelt)?, self.kept.list()?);
        Some(format!(
            "no row has {} in `{name}`, and * would keep {kept}: correct --skip, or name the values with --keep {flag}",
            excerpt(unused)
        ))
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
