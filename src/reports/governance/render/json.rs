//! A report as JSON. Tables and the members of rows keep their order.

use serde::{Serialize, Serializer};

use super::{rfc3339, rounded};
use crate::reports::governance::Document;
use crate::reports::governance::document::{Cell, Column, Table};

/// The version of the JSON. New tables and columns do not change it.
pub(crate) const VERSION: u32 = 1;

#[derive(Serialize)]
struct JsonDocument<'a> {
    version: u32,
    kind: &'a str,
    title: &'a str,
    made_at: String,
    has_failed: bool,
    notes: &'a [String],
    #[serde(serialize_with = "tables_by_id")]
    tables: &'a [Table],
}

#[derive(Serialize)]
struct JsonTable<'a> {
    title: &'a str,
    notes: &'a [String],
    rows: Vec<JsonRow<'a>>,
}

struct JsonRow<'a>(&'a [Column], &'a [Cell]);

pub(super) fn write(document: &Document, tables: &[Table]) -> String {
    let Document { kind, title, made_at_unix_ms, notes, has_failed, tables: _ } = document;
    let made_at = rfc3339(*made_at_unix_ms);
    let json = JsonDocument { version: VERSION, kind, title, made_at, has_failed: *has_failed, notes, tables };
    // Serializing fails only for maps whose keys are no texts.
    serde_json::to_string_pretty(&json).unwrap_or_default() + "\n"
}

fn tables_by_id<S: Serializer>(tables: &[Table], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(tables.iter().map(|table| {
        let rows = table.rows.iter().map(|row| JsonRow(table.columns, row)).collect();
        (table.id, JsonTable { title: &table.title, notes: &table.notes, rows })
    }))
}

impl Serialize for JsonRow<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|column| column.id).zip(self.1))
    }
}

impl Serialize for Cell {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Empty => serializer.serialize_none(),
            Self::Text(text) | Self::Command(text) => serializer.serialize_str(text),
            Self::Name { id, .. } => serializer.serialize_str(id),
            Self::Count(number) | Self::Duration(number) => serializer.serialize_u64(*number),
            Self::Bytes(bytes) => serializer.serialize_i64(*bytes),
            Self::Percent(percent) => serializer.serialize_f64(rounded(*percent)),
            Self::Time(unix_ms) => serializer.serialize_str(&rfc3339(*unix_ms)),
            Self::Outcome(outcome) => serializer.serialize_str(outcome.as_str()),
        }
    }
}
