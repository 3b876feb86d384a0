//! Writes the file of an incident. Of a stored response it shows only the status, and of a checkpoint only the name.

use holdfast_client::proto::v1;
use serde_json::Value;

use super::facts::{Audit, Clients, Facts, KeyFacts, Part, PolicyThen};
use super::findings::{Finding, Kind};
use super::scenario;
use crate::base::limits;
use crate::base::time::Span;
use crate::cli::ctl::record_format::{self, fencing};
use crate::cli::output::rfc3339;
use crate::reports::governance::render::markdown_text;
use crate::rules::policy::document::value_text;

/// Returns the whole file.
pub(super) fn write(facts: &Facts, findings: &[Finding<'_>], scenarios: &[String]) -> String {
    let finding = |found: &Finding<'_>| [found.of.key.to_string(), found.kind.as_str().to_owned(), found.text.clone()];
    let mut blocks = vec![
        format!("# Incident of tenant {}", markdown_text(facts.tenant.as_str())),
        format!("Read from the store at {}. Grants are named `epoch.sequence`.", rfc3339(facts.read_at_unix_ms)),
        "## What stands out".to_owned(),
        table(["key", "finding", "what the store saw"], findings.iter().map(finding), ""),
    ];
    for key in &facts.keys {
        blocks.push(format!("## Key {}", markdown_text(key.key.as_str())));
        blocks.push(known(&key.lookup, |found| lookup(key, found, &facts.homes)));
    }
    blocks.push("## Client versions".to_owned());
    blocks
        .push("A record does not store its client. These are all clients of the endpoints, from the inventory.".into());
    for (endpoint, part) in &facts.clients {
        blocks.extend([format!("### {}", markdown_text(endpoint)), known(part, clients)]);
    }
    if facts.clients.is_empty() {
        blocks.push("Unknown: no record names an endpoint.".to_owned());
    }
    blocks.extend(["## Open conflicts".to_owned(), known(&facts.conflicts, |open| conflicts(open))]);
    blocks.extend(["## Drills and other audit entries".to_owned(), known(&facts.audit, audit)]);
    blocks.extend(["## Scenario".to_owned(), regression_test(findings, scenarios)]);
    blocks.join("\n\n") + "\n"
}

fn lookup(key: &KeyFacts, found: &v1::LookupResponse, homes: &Part<Vec<v1::HomeStatus>>) -> String {
    let mut blocks = Vec::new();
    match &found.record {
        None => blocks.push("The store has no record.".to_owned()),
        Some(record) => blocks.extend([summary(record), "### History".to_owned(), history(record)]),
    }
    for (then, title) in key.policies.iter().zip(["### Policy at the first event", "### Policy at the last event"]) {
        blocks.extend([title.to_owned(), known(then, policy)]);
    }
    if let Some(place) = &found.epoch {
        let v1::Epoch { home, partition, epoch, .. } = place;
        blocks.push("### Epochs".to_owned());
        blocks.push(format!("The home {} is in epoch {epoch} in partition {partition}.", markdown_text(home)));
        blocks.push(known(homes, |homes| epochs(place, homes)));
    }
    blocks.join("\n\n")
}

fn summary(record: &v1::Record) -> String {
    let rows = [
        ("endpoint", Some(record.endpoint.clone())),
        ("state", Some(record_format::state_text(record.state).to_owned())),
        ("grant", Some(format!("{}, attempt {}", fencing(record.fencing.as_ref()), record.attempt))),
        ("stored status", record.envelope.as_ref().map(|envelope| envelope.status.to_string())),
        ("checkpoint", record.checkpoint.as_ref().map(|checkpoint| checkpoint.name.clone())),
        ("lease", Some(Span::from_ms(record.lease_ms.into()).to_string())),
        ("retention", Some(Span::from_ms(record.retention_ms).to_string())),
        ("expires", (record.expires_at_unix_ms > 0).then(|| rfc3339(record.expires_at_unix_ms))),
    ];
    table(["field", "value"], rows.into_iter().filter_map(|(field, value)| Some([field.to_owned(), value?])), "")
}

fn history(record: &v1::Record) -> String {
    let row = |event: &v1::Event| {
        [rfc3339(event.at_unix_ms), event.kind.clone(), fencing(event.fencing.as_ref()), event.detail.clone()]
    };
    table(["time", "event", "grant", "detail"], record.history.iter().map(row), "Unknown: the record has no events.")
}

fn policy(then: &PolicyThen) -> String {
    let v1::Revision { revision, made_at_unix_ms, actor, reason, .. } = &then.revision;
    let revision = match revision {
        0 => "none was applied yet".to_owned(),
        _ => format!("{revision}, applied at {} by {actor}: {reason}", rfc3339(*made_at_unix_ms)),
    };
    let name = then.name.as_ref().map_or("none: the defaults that the node has now", |name| name.as_str());
    let values = then.complete.document.values().into_iter().filter(|(_, value)| !value.is_null());
    let rows = [("revision", revision), ("policy", name.to_owned())].into_iter();
    let rows = rows.chain(values.map(|(field, value)| (field, value_text(&value))));
    table(["field", "value"], rows.map(|(field, value)| [field.to_owned(), value]), "")
}

fn epochs(place: &v1::Epoch, homes: &[v1::HomeStatus]) -> String {
    let home = homes.iter().filter(|home| home.home == place.home && home.partition == place.partition);
    let rows = home.flat_map(|home| {
        let ended = home.ended.iter().map(|ended| {
            let lost = if ended.lost { ", declared lost" } else { "" };
            [
                ended.epoch.to_string(),
                ended.region.clone(),
                format!("ended at {}{lost}", rfc3339(ended.ended_at_unix_ms)),
            ]
        });
        ended.chain([[home.epoch.to_string(), home.acting.clone(), "current".to_owned()]])
    });
    table(["epoch", "acting region", "state"], rows, "No other region acts for it.")
}

fn clients(clients: &Clients) -> String {
    let row = |row: &Value| {
        ["client_version", "requests", "without_key", "retries", "conflicts"]
            .map(|column| row.get(column).map(value_text).unwrap_or_default())
    };
    let heads = ["client version", "requests", "without a key", "retries", "reused keys"];
    let none = "Unknown: no gateway or middleware has reported requests. They report once a minute.";
    format!("Days up to and including today: {}.\n\n{}", clients.days, table(heads, clients.rows.iter().map(row), none))
}

fn conflicts(open: &[v1::Conflict]) -> String {
    let row = |conflict: &v1::Conflict| {
        let statuses: Vec<String> = conflict.ran.iter().map(|envelope| envelope.status.to_string()).collect();
        [
            conflict.key.clone(),
            conflict.id.clone(),
            rfc3339(conflict.found_at_unix_ms),
            fencing(conflict.fencing.as_ref()),
            if statuses.is_empty() { "unknown".to_owned() } else { statuses.join(", ") },
            conflict.worker.clone(),
        ]
    };
    let none = "None. A single-region cluster records no conflicts.";
    table(["key", "id", "found", "other grant", "its status", "taken by"], open.iter().map(row), none)
}

fn audit(audit: &Audit) -> String {
    let drill = audit.last_drill.as_ref().map_or_else(
        || "none in the audit log".to_owned(),
        |drill| format!("{}, {}", rfc3339(drill.at_unix_ms), markdown_text(&drill.target)),
    );
    let row = |entry: &v1::AuditEntry| {
        let v1::AuditEntry { at_unix_ms, action, target, detail, actor, reason, .. } = entry.clone();
        [rfc3339(at_unix_ms), action, target, detail, actor, reason]
    };
    let omitted = match audit.omitted {
        0 => String::new(),
        count => format!(" {count} more are omitted: `holdfast ctl audit` shows them."),
    };
    format!(
        "The last drill before the first event: {drill}.\n\n\
         Entries that this region has within {} of an event, or of now if there is none, except those on single \
         keys and backups.{omitted}\n\n{}",
        Span::from_ms(limits::INCIDENT_AUDIT_WINDOW_MS),
        table(["time", "action", "target", "detail", "actor", "reason"], audit.entries.iter().map(row), "None.")
    )
}

fn regression_test(findings: &[Finding<'_>], scenarios: &[String]) -> String {
    if scenarios.is_empty() {
        return "None: no history shows a cause that the conformance suite can repeat.".to_owned();
    }
    let assumption = match findings.iter().any(|found| found.kind == Kind::Released) {
        true => "\n\nThe status of a released attempt is not stored. If a log has it, write it into `each`.",
        false => "",
    };
    format!(
        "Each scenario repeats a finding, and expects one effect. `sdk/conformance/check incident FILE TARGET` runs \
         them under the policy of that time; with `--policies`, under other policy files.{assumption}\n\n```json\n{}```",
        scenario::group(scenarios)
    )
}

/// Writes a part, or why it is unknown.
fn known<T>(part: &Part<T>, write: impl FnOnce(&T) -> String) -> String {
    part.as_ref().map_or_else(|why| format!("Unknown: {}", markdown_text(why)), write)
}

/// Writes a table whose cells are plain text, or `if_empty`.
fn table<const N: usize>(heads: [&str; N], rows: impl Iterator<Item = [String; N]>, if_empty: &str) -> String {
    let rows: String = rows.map(|row| format!("\n| {} |", row.map(|cell| markdown_text(&cell)).join(" | "))).collect();
    if rows.is_empty() {
        return if_empty.to_owned();
    }
    format!("| {} |\n|{}{rows}", heads.join(" | "), "---|".repeat(N))
}
