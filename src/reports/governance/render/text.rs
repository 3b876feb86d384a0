//! A report for a terminal. Columns without values are omitted. Where a table is too wide, its sentences and commands
//! stand below their row.

use std::borrow::Cow;

use super::{printable, readable};
use crate::reports::governance::Document;
use crate::reports::governance::document::{Cell, Table};

/// The width up to which a table has all columns side by side, in characters.
const LINE_WIDTH: usize = 120;
/// The width from which a column may stand below the others.
const PROSE_WIDTH: usize = 40;
/// The first columns say what a row is about, and never stand below it.
const SUBJECT_COLUMNS: usize = 2;
const SEPARATOR: &str = "  ";

/// A column that has values.
struct Layout {
    at: usize,
    title: &'static str,
    width: usize,
    has_numbers: bool,
}

pub(super) fn write(document: &Document, tables: &[Table]) -> String {
    let made_at = Cell::Time(document.made_at_unix_ms);
    let mut lines = vec![format!("{}, as of {}", printable(&document.title), readable(&made_at))];
    lines.extend(document.notes.iter().map(|note| printable(note).into_owned()));
    for table in tables {
        lines.extend([String::new(), format!("== {}", printable(&table.title))]);
        lines.extend(table.notes.iter().map(|note| printable(note).into_owned()));
        match table.rows.is_empty() {
            true => lines.extend(table.notes.is_empty().then(|| "None.".to_owned())),
            false => push_rows(table, &mut lines),
        }
    }
    lines.join("\n") + "\n"
}

fn push_rows(table: &Table, lines: &mut Vec<String>) {
    let columns = layout(table);
    let is_wide = columns.iter().map(|column| column.width + SEPARATOR.len()).sum::<usize>() > LINE_WIDTH;
    let (below, beside): (Vec<Layout>, Vec<Layout>) =
        columns.into_iter().partition(|column| is_wide && column.at >= SUBJECT_COLUMNS && column.width >= PROSE_WIDTH);
    lines.push(line(&beside, |column| column.title.into()));
    for row in &table.rows {
        let value = |column: &Layout| row.get(column.at).map(readable).filter(|text| !text.is_empty());
        lines.push(line(&beside, |column| value(column).unwrap_or(Cow::Borrowed("-"))));
        lines.extend(below.iter().filter_map(|column| Some(format!("    {}: {}", column.title, value(column)?))));
    }
}

fn layout(table: &Table) -> Vec<Layout> {
    let columns = table.columns.iter().enumerate().filter_map(|(at, column)| {
        let widths = table.rows.iter().filter_map(|row| row.get(at)).map(|cell| readable(cell).chars().count());
        let width = widths.max().filter(|width| *width > 0)?.max(column.title.chars().count());
        Some(Layout { at, title: column.title, width, has_numbers: table.has_numbers_in(at) })
    });
    columns.collect()
}

fn line<'a>(columns: &[Layout], text: impl Fn(&Layout) -> Cow<'a, str>) -> String {
    let padded = columns.iter().map(|column| match (text(column), column.width) {
        (text, width) if column.has_numbers => format!("{text:>width$}"),
        (text, width) => format!("{text:<width$}"),
    });
    padded.collect::<Vec<_>>().join(SEPARATOR).trim_end().to_owned()
}
