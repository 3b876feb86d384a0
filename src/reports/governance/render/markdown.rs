//! A report as Markdown: CommonMark, with the tables of GitHub.

use super::{printable, readable};
use crate::reports::governance::Document;
use crate::reports::governance::document::{Cell, Table};

/// A text for any place in Markdown, which shows it as it is: on one line, without markup and without links.
#[must_use]
pub(crate) fn markdown_text(text: &str) -> String {
    let text = printable(text);
    // Blanks at the beginning of a line would make it code.
    let text = text.trim_start();
    let mut escaped = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let (before, after) = text.split_at(at);
        let is_markup = match character {
            '\\' | '`' | '*' | '_' | '[' | ']' | '<' | '>' | '|' | '&' | '~' | '#' | '$' | '@' => true,
            '-' | '+' | '=' => at == 0,
            ':' => after.starts_with("://"),
            '.' | ')' => before.ends_with("www") || is_list_marker(before, after),
            _ => false,
        };
        escaped.extend(is_markup.then_some('\\').into_iter().chain([character]));
    }
    escaped
}

pub(super) fn write(document: &Document, tables: &[Table]) -> String {
    let made_at = Cell::Time(document.made_at_unix_ms);
    let mut blocks = vec![format!("# {}", markdown_text(&document.title)), format!("As of {}.", readable(&made_at))];
    blocks.extend(document.notes.iter().map(|note| markdown_text(note)));
    for table in tables {
        blocks.push(format!("## {}", markdown_text(&table.title)));
        blocks.extend(table.notes.iter().map(|note| markdown_text(note)));
        match table.rows.is_empty() {
            true => blocks.extend(table.notes.is_empty().then(|| "None.".to_owned())),
            false => blocks.push(grid(table)),
        }
    }
    blocks.join("\n\n") + "\n"
}

/// Whether the first character of `after` ends the number of an item in a list.
fn is_list_marker(before: &str, after: &str) -> bool {
    before.len() < 10
        && before.bytes().all(|byte| byte.is_ascii_digit())
        && matches!(after.as_bytes(), [_] | [_, b' ', ..])
}

fn grid(table: &Table) -> String {
    let head = table.columns.iter().map(|column| markdown_text(column.title)).collect();
    let rule = (0..table.columns.len()).map(|at| if table.has_numbers_in(at) { "--:" } else { "---" }.to_owned());
    let rows = table.rows.iter().map(|row| row.iter().map(cell).collect());
    let lines = [head, rule.collect()].into_iter().chain(rows);
    lines.map(|cells: Vec<String>| format!("| {} |", cells.join(" | "))).collect::<Vec<_>>().join("\n")
}

fn cell(cell: &Cell) -> String {
    let text = readable(cell);
    match cell {
        // Renderers do not agree on these characters in code within a table.
        Cell::Command(_) if !text.contains(['`', '|']) => format!("`{text}`"),
        Cell::Text(_) | Cell::Command(_) => markdown_text(&text),
        Cell::Empty
        | Cell::Name { .. }
        | Cell::Count(_)
        | Cell::Bytes(_)
        | Cell::Percent(_)
        | Cell::Duration(_)
        | Cell::Time(_)
        | Cell::Outcome(_) => text.into_owned(),
    }
}
