//! Writes a report as text, Markdown, JSON or CSV. In each of them, a text from users stays text: it moves no cursor,
//! and is no markup and no formula.

mod csv;
mod json;
mod markdown;
#[cfg(test)]
mod reference_docs;
#[cfg(test)]
mod tests;
mod text;

use std::borrow::Cow;
use std::str::FromStr;

use chrono::{DateTime, SecondsFormat};

pub(crate) use self::markdown::markdown_text;
use super::Document;
use super::document::{Cell, Table};
use crate::base::humanize;
use crate::base::time::Span;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Aligned columns, for a terminal.
    Text,
    /// CommonMark, with the tables of GitHub.
    Markdown,
    /// JSON, as `docs/reference/governance.schema.json` describes it.
    Json,
    /// One table, as in RFC 4180.
    Csv,
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(Self::Text),
            "markdown" => Ok(Self::Markdown),
            "json" => Ok(Self::Json),
            "csv" => Ok(Self::Csv),
            _ => Err(format!("{text:?} is no format: use text, markdown, json or csv")),
        }
    }
}

/// Writes a report, or only its table with the id `table`. CSV has the first table by default.
///
/// # Errors
/// If it has no such table. The message names those that it has.
pub(crate) fn render(document: &Document, format: Format, table: Option<&str>) -> Result<String, String> {
    let tables = match table {
        None => document.tables.as_slice(),
        Some(id) => std::slice::from_ref(find_table(document, id)?),
    };
    Ok(match format {
        Format::Text => text::write(document, tables),
        Format::Markdown => markdown::write(document, tables),
        Format::Json => json::write(document, tables),
        Format::Csv => tables.first().map(csv::write).unwrap_or_default(),
    })
}

/// A cell as people read it. Empty if it has no value.
#[must_use]
pub(crate) fn readable(cell: &Cell) -> Cow<'_, str> {
    match cell {
        Cell::Empty => Cow::Borrowed(""),
        Cell::Text(text) | Cell::Command(text) => printable(text),
        Cell::Name { title, .. } => Cow::Borrowed(title),
        Cell::Count(count) => humanize::count(*count).into(),
        Cell::Bytes(bytes) => {
            format!("{}{}", if *bytes < 0 { "-" } else { "" }, humanize::bytes(bytes.unsigned_abs())).into()
        }
        Cell::Percent(percent) => format!("{} %", rounded(*percent)).into(),
        Cell::Duration(ms) => Span::from_ms(*ms).to_string().into(),
        Cell::Time(unix_ms) => time(*unix_ms).format("%Y-%m-%d %H:%M UTC").to_string().into(),
        Cell::Outcome(outcome) => Cow::Borrowed(outcome.as_str()),
    }
}

/// A text on one line, with escapes in place of the characters that control a terminal or the direction of writing.
#[must_use]
pub(crate) fn printable(text: &str) -> Cow<'_, str> {
    let is_control = |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }
    text.chars().map(|c| if is_control(c) { c.escape_default().to_string() } else { c.to_string() }).collect()
}

fn find_table<'a>(document: &'a Document, id: &str) -> Result<&'a Table, String> {
    document.tables.iter().find(|table| table.id == id).ok_or_else(|| {
        let ids: Vec<&str> = document.tables.iter().map(|table| table.id).collect();
        format!("this report has no table {id:?}: use one of {}", ids.join(", "))
    })
}

/// A percentage with two decimals. Only nothing is 0, and only everything is 100.
fn rounded(percent: f64) -> f64 {
    let hundredths = (percent.abs() * 100.0).round();
    let hundredths =
        if percent.abs() > 0.0 && percent.abs() < 100.0 { hundredths.clamp(1.0, 9_999.0) } else { hundredths };
    if percent < 0.0 { -hundredths / 100.0 } else { hundredths / 100.0 }
}

fn time(unix_ms: u64) -> DateTime<chrono::Utc> {
    i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default()
}

fn rfc3339(unix_ms: u64) -> String {
    time(unix_ms).to_rfc3339_opts(SecondsFormat::Secs, true)
}
