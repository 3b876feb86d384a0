//! One table as CSV (RFC 4180). Every text is quoted, so that a spreadsheet that also splits at `;` or tabs finds no
//! further cell in it.

use std::borrow::Cow;

use super::{rfc3339, rounded};
use crate::reports::governance::document::{Cell, Table};

/// A text for a cell of CSV: with a `'` before it if a spreadsheet would take it for a formula.
#[must_use]
pub(crate) fn csv_text(text: &str) -> Cow<'_, str> {
    if text.starts_with(['=', '+', '-', '@', '\t', '\r']) { format!("'{text}").into() } else { text.into() }
}

pub(super) fn write(table: &Table) -> String {
    let head = table.columns.iter().map(|column| column.id.to_owned()).collect();
    let rows = table.rows.iter().map(|row| row.iter().map(field).collect());
    std::iter::once(head).chain(rows).map(|fields: Vec<String>| fields.join(",") + "\r\n").collect()
}

fn field(cell: &Cell) -> String {
    match cell {
        Cell::Empty => String::new(),
        Cell::Text(text) | Cell::Command(text) => format!("\"{}\"", csv_text(text).replace('"', "\"\"")),
        Cell::Name { id, .. } => format!("\"{id}\""),
        Cell::Count(number) | Cell::Duration(number) => number.to_string(),
        Cell::Bytes(bytes) => bytes.to_string(),
        Cell::Percent(percent) => rounded(*percent).to_string(),
        Cell::Time(unix_ms) => rfc3339(*unix_ms),
        Cell::Outcome(outcome) => outcome.as_str().to_owned(),
    }
}
