//! What stands out in the histories of keys.
//!
//! The store sees grants and reports, not effects. A finding therefore says how a second execution was possible;
//! whether each execution had an effect is known only to the target of the effect.

use holdfast_client::proto::v1;

use super::facts::{Facts, KeyFacts};
use crate::base::time::Span;
use crate::cli::ctl::record_format::{self, fencing};
use crate::cli::output::rfc3339;

/// Something that stands out for one key.
#[derive(Debug)]
pub(super) struct Finding<'a> {
    pub(super) of: &'a KeyFacts,
    pub(super) kind: Kind,
    /// Sentences of plain text.
    pub(super) text: String,
}

/// The kinds of findings. docs/operations/duplicate-write.md has the cause and the remedy of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// The key was granted again after an attempt that never reported.
    Lapsed,
    /// The key was granted again while an attempt was still working.
    Overtaken,
    /// That attempt never extended its lease.
    NotExtended,
    /// The key was granted again after a release.
    Released,
    /// A worker claimed the key, or an attempt continued from a checkpoint.
    Resumed,
    /// The key was granted again after an operator's verdict.
    Resolved,
    /// A completion arrived after the stored one.
    Late,
    /// The key has grants of several epochs.
    Epochs,
    /// The key has an open conflict.
    Conflict,
    /// Another key has the same fingerprint.
    SameRequest,
    /// The outcome of the last attempt is not known.
    Unfinished,
    /// Older events were removed.
    HistoryCut,
    /// The store has no record.
    NoRecord,
    /// The record could not be read.
    Unknown,
    /// Nothing else stands out.
    Nothing,
}

impl Kind {
    /// The name in the file and in JSON.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Lapsed => "lapsed",
            Self::Overtaken => "overtaken",
            Self::NotExtended => "not-extended",
            Self::Released => "released",
            Self::Resumed => "resumed",
            Self::Resolved => "resolved",
            Self::Late => "late",
            Self::Epochs => "epochs",
            Self::Conflict => "conflict",
            Self::SameRequest => "same-request",
            Self::Unfinished => "unfinished",
            Self::HistoryCut => "history-cut",
            Self::NoRecord => "no-record",
            Self::Unknown => "unknown",
            Self::Nothing => "nothing",
        }
    }
}

/// Returns the findings of all keys, at least one for each.
pub(super) fn find(facts: &Facts) -> Vec<Finding<'_>> {
    let mut findings = Vec::new();
    for of in &facts.keys {
        let mut found = match &of.lookup {
            Err(_) => vec![(Kind::Unknown, "The record could not be read.".to_owned())],
            Ok(v1::LookupResponse { record: None, .. }) => {
                let text = "The store has no record. No request with this key and tenant was protected, or its record \
                            has expired or was lost with a region or in a restore.";
                vec![(Kind::NoRecord, text.to_owned())]
            }
            Ok(v1::LookupResponse { record: Some(record), .. }) => in_record(record),
        };
        found.extend(same_request(of, &facts.keys));
        let conflicts = facts.conflicts.iter().flatten().filter(|conflict| conflict.key == of.key.as_str());
        found.extend(conflicts.map(|conflict| (Kind::Conflict, format!("The conflict {} is open.", conflict.id))));
        if found.is_empty() {
            let text = "The record shows one attempt at most. A second effect came from a request with another key \
                        or none, from one before this record began, or from within the attempt.";
            found.push((Kind::Nothing, text.to_owned()));
        }
        findings.extend(found.into_iter().map(|(kind, text)| Finding { of, kind, text }));
    }
    findings
}

fn in_record(record: &v1::Record) -> Vec<(Kind, String)> {
    // No client received a voided grant.
    let events: Vec<&v1::Event> = record.history.iter().filter(|event| !has(record, event, &["voided"])).collect();
    let (mut found, mut ended) = (Vec::new(), None);
    for &event in &events {
        let (grant, at) = (fencing(event.fencing.as_ref()), rfc3339(event.at_unix_ms));
        match event.kind.as_str() {
            "lapsed" | "released" | "resolved" => ended = Some(event),
            "granted" => found.extend(ended.take().map(|end| granted_again(record, end, event)).unwrap_or_default()),
            "claimed" => {
                let text = format!("A worker claimed the key at {at}, as grant {grant}. It may have repeated a step.");
                found.push((Kind::Resumed, text));
            }
            "late" => {
                let text = format!("Grant {grant} reported a completion at {at}, after another one was stored.");
                found.push((Kind::Late, text));
            }
            _ => {}
        }
    }
    let epochs = || events.iter().filter_map(|event| event.fencing).map(|token| token.epoch);
    if let Some((first, last)) = epochs().min().zip(epochs().max()).filter(|(first, last)| first != last) {
        let text = format!("The key has grants of the epochs {first} to {last}: a new epoch began between them.");
        found.push((Kind::Epochs, text));
    }
    if matches!(record.state(), v1::KeyState::Held | v1::KeyState::Lapsed | v1::KeyState::OutcomeUnknown) {
        let text = format!("The key is {}: its last attempt may have run.", record_format::state_text(record.state));
        found.push((Kind::Unfinished, text));
    }
    if record.history_dropped > 0 {
        let (dropped, attempt) = (record.history_dropped, record.attempt);
        let text = format!("{dropped} older events are no longer kept. The record is that of attempt {attempt}.");
        found.push((Kind::HistoryCut, text));
    }
    found
}

/// Explains a grant by the event that ended the attempt before it.
fn granted_again(record: &v1::Record, end: &v1::Event, grant: &v1::Event) -> Vec<(Kind, String)> {
    let (first, at) = (fencing(end.fencing.as_ref()), rfc3339(end.at_unix_ms));
    let pause = Span::from_ms(grant.at_unix_ms.saturating_sub(end.at_unix_ms));
    let again = format!("{pause} later the key was granted again, as {}", fencing(grant.fencing.as_ref()));
    if end.kind == "resolved" {
        return vec![(Kind::Resolved, format!("An operator resolved the key as not executed at {at}. {again}."))];
    }
    if has(record, end, &["checkpointed"]) {
        let text = format!("Grant {first} ended at {at} with a checkpoint. {again}. It may have repeated a step.");
        return vec![(Kind::Resumed, text)];
    }
    if end.kind == "released" {
        let text = format!("Grant {first} was released at {at}. {again}. If the first had its effect, there are two.");
        return vec![(Kind::Released, text)];
    }
    let lapsed = format!("The lease of grant {first} expired at {at}. {again}.");
    if !has(record, end, &["completed", "late"]) {
        return vec![(Kind::Lapsed, format!("{lapsed} The first reported no outcome, and may have had its effect."))];
    }
    let mut found = vec![(Kind::Overtaken, format!("{lapsed} The first was still working, and completed afterwards."))];
    if record.history_dropped == 0 && !has(record, end, &["extended"]) {
        found.push((Kind::NotExtended, format!("Grant {first} worked longer than its lease, and never extended it.")));
    }
    found
}

/// Whether the grant of an event also has an event of one of these kinds.
fn has(record: &v1::Record, event: &v1::Event, kinds: &[&str]) -> bool {
    record.history.iter().any(|other| other.fencing == event.fencing && kinds.contains(&other.kind.as_str()))
}

fn same_request(of: &KeyFacts, all: &[KeyFacts]) -> Option<(Kind, String)> {
    fn request(facts: &KeyFacts) -> Option<(&str, u32, &[u8])> {
        facts.record().map(|record| (record.endpoint.as_str(), record.fingerprint_version, &*record.fingerprint))
    }
    let own = request(of)?;
    let others = all.iter().filter(|other| other.key != of.key && request(other) == Some(own));
    let others = others.map(|other| other.key.as_str()).collect::<Vec<_>>().join(", ");
    let text = format!("The same request was also sent under {others}. A retry with a new key is executed again.");
    (!others.is_empty()).then_some((Kind::SameRequest, text))
}
