//! Generates docs/reference/governance.schema.json from the reports of a new cluster, which have all tables and columns.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::json::VERSION;
use crate::base::golden_files;
use crate::reports::governance::document::Table;
use crate::reports::governance::evidence::Scope;
use crate::reports::governance::quarter::{self, Quarter};
use crate::reports::governance::{Document, Evidence, cadence, checklist, inventory, maturity};
use crate::rules::cluster_config::registration::Exposure;
use crate::rules::policy::set::PolicySet;
use crate::rules::traffic::{Day, TrafficSummary};

fn reports() -> [Document; 5] {
    let evidence = Evidence {
        now_unix_ms: Day(20_000).start_unix_ms(),
        scope: Scope::default(),
        policies: PolicySet::parse(&[]).unwrap(),
        traffic: TrafficSummary::default(),
        stored: BTreeMap::new(),
        listed: BTreeMap::new(),
        oldest_conflicts_unix_ms: None,
        scraped_at_unix_ms: None,
        exercises: Vec::new(),
        first_audit_unix_ms: None,
        exposure: Exposure::default(),
    };
    [
        inventory::report(&evidence),
        checklist::report(&evidence),
        maturity::report(&evidence),
        quarter::report(&evidence, Quarter::of(Day(20_000)), &evidence.traffic),
        cadence::report(&evidence),
    ]
}

/// The columns that the rows of each table of one kind of report have.
fn columns_of(report: &Document) -> Value {
    let table = |table: &Table| {
        let columns: Vec<&str> = table.columns.iter().map(|column| column.id).collect();
        let rows = json!({ "items": { "required": columns } });
        (table.id.to_owned(), json!({ "title": table.title, "properties": { "rows": rows } }))
    };
    let tables: Map<String, Value> = report.tables.iter().map(table).collect();
    json!({
        "if": { "properties": { "kind": { "const": report.kind } } },
        "then": { "properties": { "tables": { "properties": tables } } },
    })
}

fn schema() -> Value {
    let notes = json!({ "description": "Sentences for people", "type": "array", "items": { "type": "string" } });
    let row = json!({
        "description": "Values by column. null is not measured, or does not apply. Times are RFC 3339 in UTC",
        "type": "object",
        "patternProperties": {
            "_(ms|bytes)$": { "type": ["integer", "null"] },
            "_percent$": { "type": ["number", "null"] },
            "_at$": { "type": ["string", "null"], "format": "date-time" },
        },
        "additionalProperties": { "type": ["string", "number", "null"] },
    });
    let table = json!({
        "type": "object",
        "required": ["title", "notes", "rows"],
        "properties": { "title": { "type": "string" }, "notes": notes, "rows": { "type": "array", "items": row } },
    });
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "A report of holdfast governance or holdfast reconcile",
        "type": "object",
        "required": ["version", "kind", "title", "made_at", "has_failed", "notes", "tables"],
        "properties": {
            "version": { "description": "New tables and columns do not change it", "const": VERSION },
            "kind": { "description": "The command that made the report", "type": "string" },
            "title": { "type": "string" },
            "made_at": { "type": "string", "format": "date-time" },
            "has_failed": { "description": "Whether the command exits with 1", "type": "boolean" },
            "notes": notes,
            "tables": { "description": "Tables by id; one with --table", "type": "object", "additionalProperties": table },
        },
        "allOf": reports().iter().map(columns_of).collect::<Vec<_>>(),
    })
}

#[test]
fn governance_reference_schema() -> anyhow::Result<()> {
    golden_files::check("docs/reference/governance.schema.json", &format!("{:#}\n", schema()))
}
