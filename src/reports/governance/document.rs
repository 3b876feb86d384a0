//! A report as tables of typed cells, so that every output format and the console show the same.

use crate::rules::traffic::EndpointId;

/// A report.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Document {
    /// The command that makes it: `inventory`, `check`, `maturity`, `report` or `due`.
    pub kind: &'static str,
    /// Its heading.
    pub title: String,
    /// When its facts were read.
    pub made_at_unix_ms: u64,
    /// Sentences on the whole report: its result, its period, what is missing in it.
    pub notes: Vec<String>,
    /// Its tables. A kind always has the same ones, also if they are empty. CSV shows the first by default.
    pub tables: Vec<Table>,
    /// Whether the command exits with 1.
    pub has_failed: bool,
}

/// A table of a report.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Table {
    /// Its name in JSON and for `--table`, in snake case. Never changes.
    pub id: &'static str,
    /// Its heading.
    pub title: String,
    /// Sentences that stand before it.
    pub notes: Vec<String>,
    /// Its columns.
    pub columns: &'static [Column],
    /// Its rows, with one cell for each column.
    pub rows: Vec<Vec<Cell>>,
}

/// A column of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Column {
    /// Its name in JSON and CSV, in snake case, with the unit last. Never changes.
    pub id: &'static str,
    /// Its heading for people.
    pub title: &'static str,
}

/// A value in a table.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Cell {
    /// No value: it does not apply, or is not measured. Never stands for zero.
    Empty,
    /// A text. It may come from users.
    Text(String),
    /// A name that programs read as `id`, and people as `title`.
    Name {
        /// In JSON and CSV. Never changes.
        id: &'static str,
        /// For people.
        title: &'static str,
    },
    /// A command line, whose arguments are quoted for a shell.
    Command(String),
    /// A number of things.
    Count(u64),
    /// A size in bytes, or its change.
    Bytes(i64),
    /// A percentage, or its change in points.
    Percent(f64),
    /// A duration in milliseconds.
    Duration(u64),
    /// A moment, in milliseconds since the Unix epoch.
    Time(u64),
    /// The result of a check.
    Outcome(Outcome),
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    /// The evidence contradicts the requirement.
    Fail,
    /// There is no evidence. This is not a pass.
    NotMeasured,
    /// The policy waives the requirement until a date.
    Exempt,
    /// The evidence shows that the requirement holds.
    Pass,
}

impl Table {
    /// A table without notes.
    #[must_use]
    pub(crate) fn new(id: &'static str, title: &str, columns: &'static [Column], rows: Vec<Vec<Cell>>) -> Self {
        Self { id, title: title.to_owned(), notes: Vec::new(), columns, rows }
    }

    /// Whether the column with this index has numbers, which are aligned to the right.
    #[must_use]
    pub(crate) fn has_numbers_in(&self, column: usize) -> bool {
        let mut cells = self.rows.iter().filter_map(|row| row.get(column));
        cells.any(|cell| matches!(cell, Cell::Count(_) | Cell::Bytes(_) | Cell::Percent(_) | Cell::Duration(_)))
    }
}

impl Column {
    /// A column with this id and title.
    #[must_use]
    pub(crate) const fn new(id: &'static str, title: &'static str) -> Self {
        Self { id, title }
    }
}

impl Cell {
    /// A text.
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    /// The share of `part` in `whole`. Empty if `whole` is zero.
    #[must_use]
    pub(crate) fn share(part: u64, whole: u64) -> Self {
        if whole == 0 { Self::Empty } else { Self::Percent(100.0 * part as f64 / whole as f64) }
    }

    /// The tenant and the name of an endpoint.
    #[must_use]
    pub(crate) fn endpoint(id: &EndpointId) -> [Self; 2] {
        [id.tenant.as_ref().map_or(Self::Empty, |tenant| Self::text(tenant.as_str())), Self::text(id.endpoint.as_str())]
    }
}

impl Outcome {
    /// The word in all formats.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Fail => "fail",
            Self::NotMeasured => "not measured",
            Self::Exempt => "exempt",
            Self::Pass => "pass",
        }
    }
}
