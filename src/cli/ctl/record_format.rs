//! Formats records for people, and as JSON for scripts with the names of the HTTP API.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_client::proto::v1;
use serde_json::{Value, json};

use crate::base::humanize;
use crate::cli::output;
use crate::serving::api::queries::{UNDATED, check_note};

/// Maximum bytes of a body in the output for people. `--output json` has the whole body.
const SHOWN_BODY_BYTES: usize = 512;

/// The name of a state, as in the API.
pub(in crate::cli) fn state(state: i32) -> &'static str {
    match v1::KeyState::try_from(state) {
        Ok(v1::KeyState::Absent) => "absent",
        Ok(v1::KeyState::Held) => "held",
        Ok(v1::KeyState::Lapsed) => "lapsed",
        Ok(v1::KeyState::OutcomeUnknown) => "outcome_unknown",
        Ok(v1::KeyState::Released) => "released",
        Ok(v1::KeyState::Completed) => "completed",
        Ok(v1::KeyState::Unspecified) | Err(_) => "unknown to this version of holdfast",
    }
}

/// The name of a state for people, to whom a held key is one whose outcome is unknown.
pub(in crate::cli) fn state_text(number: i32) -> &'static str {
    if number == i32::from(v1::KeyState::Held) { "in_progress" } else { state(number) }
}

/// Formats a fencing token as it is typed.
pub(in crate::cli) fn fencing(token: Option<&v1::FencingToken>) -> String {
    token.map_or_else(|| "none".to_owned(), |token| format!("{}.{}", token.epoch, token.sequence))
}

/// Formats a record for people, with its home if the node returned it.
pub(super) fn record_text(record: &v1::Record, home: Option<&v1::Epoch>) -> String {
    let mut rows: Vec<(&str, String)> = Vec::new();
    if let Some(v1::Epoch { home, partition, epoch, .. }) = home {
        rows.push(("home", format!("{home}, partition {partition}, epoch {epoch}")));
    }
    rows.extend([
        ("state", state_text(record.state).to_owned()),
        ("endpoint", record.endpoint.clone()),
        ("fingerprint", format!("v{} {}", record.fingerprint_version, hex::encode(&record.fingerprint))),
        ("fencing", fencing(record.fencing.as_ref())),
        ("attempt", record.attempt.to_string()),
        ("lease", exact_duration(record.lease_ms.into())),
        ("retention", exact_duration(record.retention_ms)),
    ]);
    let story = [
        ("path", &record.path),
        ("correlation", &record.correlation_id),
        ("cause", &record.cause),
        ("check", &record.check),
        ("other caller", &record.other_caller),
    ];
    rows.extend(story.into_iter().filter(|(_, text)| !text.is_empty()).map(|(name, text)| (name, one_line(text))));
    if let Some(checkpoint) = &record.checkpoint {
        rows.push(("checkpoint", format!("{} ({} bytes)", checkpoint.name, checkpoint.data.len())));
    }
    if let Some(v1::Request { method, path, body, .. }) = record.delivery.as_deref() {
        let what =
            if method.is_empty() { "erased".to_owned() } else { format!("{method} {path} ({} bytes)", body.len()) };
        rows.push((
            "delivery",
            one_line(&what) + if record.acknowledged { ", acknowledged to its sender" } else { "" },
        ));
    }
    let granted_at = last_event_unix_ms(record, &["granted", "claimed"]).unwrap_or(record.began_at_unix_ms);
    let lease_end = lease_end_unix_ms(record).unwrap_or_default();
    for (name, at_unix_ms) in [
        ("granted", granted_at),
        ("lapses", lease_end),
        ("completed", record.completed_at_unix_ms),
        ("expires", record.expires_at_unix_ms),
    ] {
        if at_unix_ms > 0 {
            rows.push((name, output::rfc3339(at_unix_ms)));
        }
    }
    rows.extend(check_note(record).map(|note| ("note", note.to_owned())));
    if !record.dated && !record.cause.is_empty() {
        rows.push(("note", UNDATED.to_owned()));
    }
    if let Some(envelope) = &record.envelope {
        rows.push(("status", envelope.status.to_string()));
        rows.extend(envelope.headers.iter().map(|header| {
            let header = format!("{}: {}", header.name, output::header_text(&header.value));
            ("header", without_control_characters(&header))
        }));
        rows.push(("body", format!("{} bytes", envelope.body.len())));
    }
    let lines: String = rows.iter().map(|(name, value)| format!("{name:<12} {value}\n")).collect();
    lines + &record.envelope.as_ref().map(|envelope| body_text(&envelope.body)).unwrap_or_default()
}

/// When the lease of a key in progress ends. A new leader starts it again, so it can end later.
pub(super) fn lease_end_unix_ms(record: &v1::Record) -> Option<u64> {
    let start = last_event_unix_ms(record, &["granted", "claimed", "extended"])?;
    (record.state() == v1::KeyState::Held).then(|| start.saturating_add(record.lease_ms.into()))
}

fn last_event_unix_ms(record: &v1::Record, kinds: &[&str]) -> Option<u64> {
    record.history.iter().rfind(|event| kinds.contains(&event.kind.as_str())).map(|event| event.at_unix_ms)
}

/// Such as `604800000 ms (7 days)`. The number stays in front for scripts that read it.
fn exact_duration(ms: u64) -> String {
    if ms < 1_000 { format!("{ms} ms") } else { format!("{ms} ms ({})", humanize::duration(ms)) }
}

/// Formats the beginning of a body.
fn body_text(body: &[u8]) -> String {
    let shown = body.get(..SHOWN_BODY_BYTES).unwrap_or(body);
    let mut text = match std::str::from_utf8(shown) {
        Ok("") => String::new(),
        Ok(shown) => format!("\n{}\n", without_control_characters(shown)),
        Err(_) => "\n(not text: see --output json)\n".to_owned(),
    };
    if shown.len() < body.len() {
        text.push_str(&format!("(the first {SHOWN_BODY_BYTES} bytes: see --output json for all)\n"));
    }
    text
}

/// Replaces control characters in stored text, which could otherwise control the operator's terminal.
fn without_control_characters(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && c != '\n' && c != '\t' { '\u{fffd}' } else { c }).collect()
}

/// Replaces control characters and line ends in stored text, for output on one line.
pub(super) fn one_line(text: &str) -> String {
    without_control_characters(text).replace(['\n', '\t'], " ")
}

/// Formats a record's history for people.
pub(super) fn history_text(record: &v1::Record) -> String {
    let mut text = String::new();
    if record.history_dropped > 0 {
        text.push_str(&format!("({} older events are no longer kept)\n", record.history_dropped));
    }
    for event in &record.history {
        let line = format!(
            "{}  {:<12} {:<12} {}",
            output::rfc3339(event.at_unix_ms),
            event.kind,
            fencing(event.fencing.as_ref()),
            without_control_characters(&event.detail).replace('\n', " "),
        );
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats a lookup's response for scripts.
pub(super) fn document(name: &super::key::KeyArgs, found: &v1::LookupResponse) -> Value {
    let epoch = found.epoch.as_ref();
    json!({
        "tenant": name.tenant,
        "key": name.stored_key(),
        "epoch": epoch.map(|epoch| json!({"home": epoch.home, "partition": epoch.partition, "epoch": epoch.epoch})),
        "record": found.record.as_ref().map(record_document),
    })
}

fn record_document(record: &v1::Record) -> Value {
    json!({
        "state": state(record.state),
        "endpoint": record.endpoint,
        "fingerprint_version": record.fingerprint_version,
        "fingerprint": hex::encode(&record.fingerprint),
        "fencing": fencing_document(record.fencing.as_ref()),
        "attempt": record.attempt,
        "lease_ms": record.lease_ms,
        "retention_ms": record.retention_ms,
        "checkpoint": record.checkpoint.as_ref().map(|checkpoint| json!({
            "name": checkpoint.name,
            "data_base64": STANDARD.encode(&checkpoint.data),
        })),
        "envelope": record.envelope.as_ref().map(envelope_document),
        "completed_at_unix_ms": (record.completed_at_unix_ms > 0).then_some(record.completed_at_unix_ms),
        "expires_at_unix_ms": (record.expires_at_unix_ms > 0).then_some(record.expires_at_unix_ms),
        "began_at_unix_ms": (record.began_at_unix_ms > 0).then_some(record.began_at_unix_ms),
        "cause": (!record.cause.is_empty()).then_some(&record.cause),
        "other_caller": (!record.other_caller.is_empty()).then_some(&record.other_caller),
        "path": (!record.path.is_empty()).then_some(&record.path),
        "correlation_id": (!record.correlation_id.is_empty()).then_some(&record.correlation_id),
        "revision": record.revision,
        "delivery": record.delivery.as_ref().map(|delivery| json!({
            "method": delivery.method,
            "path": delivery.path,
            "headers": headers_document(&delivery.headers),
            "body_base64": STANDARD.encode(&delivery.body),
            "acknowledged": record.acknowledged,
        })),
        "history": history_document(record),
        "history_dropped": record.history_dropped,
    })
}

/// Formats a record's history for scripts.
pub(super) fn history_document(record: &v1::Record) -> Value {
    let event = |event: &v1::Event| {
        json!({
            "at_unix_ms": event.at_unix_ms,
            "kind": event.kind,
            "fencing": fencing_document(event.fencing.as_ref()),
            "detail": event.detail,
        })
    };
    record.history.iter().map(event).collect()
}

/// Formats a response for scripts.
pub(super) fn envelope_document(envelope: &v1::Envelope) -> Value {
    let headers = headers_document(&envelope.headers);
    json!({ "status": envelope.status, "headers": headers, "body_base64": STANDARD.encode(&envelope.body) })
}

fn headers_document(headers: &[v1::Header]) -> Value {
    headers.iter().map(|header| json!([header.name, output::header_text(&header.value)])).collect()
}

/// Formats a fencing token for scripts.
pub(super) fn fencing_document(token: Option<&v1::FencingToken>) -> Value {
    token.map_or(Value::Null, |token| json!({ "epoch": token.epoch, "sequence": token.sequence }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> v1::Record {
        let token = Some(v1::FencingToken { epoch: 1, sequence: 42 });
        v1::Record {
            state: v1::KeyState::Completed.into(),
            endpoint: "POST /v1/charges".to_owned(),
            fingerprint: (&[0x0a, 0xff][..]).into(),
            fencing: token,
            attempt: 1,
            envelope: Some(v1::Envelope {
                status: 201,
                headers: vec![v1::Header { name: "x".to_owned(), value: (&b"\x1b[31mred"[..]).into() }],
                body: vec![b'a'; 600].into(),
            }),
            history: vec![v1::Event {
                at_unix_ms: 1,
                kind: "granted".to_owned(),
                fencing: token,
                ..Default::default()
            }],
            history_dropped: 3,
            ..v1::Record::default()
        }
    }

    #[test]
    fn people_see_the_record_and_no_terminal_escapes() {
        let text = record_text(&record(), None);
        for part in ["completed", "v0 0aff", "1.42", "x: \u{fffd}[31mred", "600 bytes", "the first 512 bytes"] {
            assert!(text.contains(part), "{part} in:\n{text}");
        }
        let history = history_text(&record());
        assert!(history.contains("3 older events") && history.contains("granted      1.42"), "{history}");
    }

    #[test]
    fn scripts_get_every_byte() {
        let name = crate::cli::ctl::key::KeyArgs { tenant: "t".to_owned(), key: "k".to_owned(), scope: None };
        let found = v1::LookupResponse { record: Some(record()), epoch: None };
        let document = document(&name, &found);
        assert_eq!(document["record"]["state"], "completed");
        assert_eq!(document["record"]["fencing"], json!({"epoch": 1, "sequence": 42}));
        assert_eq!(document["record"]["envelope"]["headers"], json!([["x", "\u{1b}[31mred"]]));
        let body = document["record"]["envelope"]["body_base64"].as_str().map(|text| STANDARD.decode(text));
        assert_eq!(body, Some(Ok(vec![b'a'; 600])));
    }
}
