//! Formats replies and records for the golden scripts.

use std::fmt::Write as _;

use holdfast::base::ids::Digest;
use holdfast::rules::reservation::record::{Attempt, Checkpoint, EventKind, HistoryEvent, Phase, RecordState};
use holdfast::rules::reservation::reply::{CompletionResult, Grant};
use holdfast::rules::reservation::sweep::SweepDecision;
use holdfast::rules::reservation::{KeyReply, Record};

use crate::world::Applied;

/// The reply on one line, then the changes.
pub(crate) fn applied(applied: &Applied) -> String {
    let mut text = reply(&applied.decision.reply);
    text.push('\n');
    match &applied.decision.record {
        None => text.push_str("  unchanged\n"),
        Some(after) => {
            text.push_str(&record(after));
            events_since(applied.before.as_ref(), after).for_each(|one| text.push_str(&event(one)));
        }
    }
    if let Some(digest) = applied.decision.envelope {
        let _ = writeln!(text, "  stores envelope {}", envelope(digest));
    }
    text
}

pub(crate) fn reply(reply: &KeyReply) -> String {
    match reply {
        KeyReply::Granted(grant) => format!("granted {}", granted(grant)),
        KeyReply::Claimed(grant) => format!("claimed {}", granted(grant)),
        KeyReply::Replay(answer) => format!(
            "replay {} of {} completed at {} until {}",
            envelope(answer.envelope),
            answer.token,
            answer.completed_at.unix_ms(),
            answer.expires_at.unix_ms()
        ),
        KeyReply::Mismatch => "mismatch".to_owned(),
        KeyReply::OtherCaller => "other-caller".to_owned(),
        KeyReply::OtherMethod(method) => format!("other-method v{}/{}", method.version, method.selection),
        KeyReply::InProgress => "in-progress".to_owned(),
        KeyReply::OutcomeUnknown { attempt, checkpoint } => {
            format!("outcome-unknown attempt={attempt}{}", left(checkpoint.as_ref()))
        }
        KeyReply::InDoubt => "in-doubt".to_owned(),
        KeyReply::Superseded { epoch } => format!("superseded epoch={epoch}"),
        KeyReply::Expired => "expired".to_owned(),
        KeyReply::Limited(limit) => format!("limited {limit:?}").to_lowercase(),
        KeyReply::Raced => "raced".to_owned(),
        KeyReply::Void { open: Some(epoch) } => format!("void open={epoch}"),
        KeyReply::Void { open: None } => "void nothing-open".to_owned(),
        KeyReply::Completed { recorded, expires_at } => {
            let how = match recorded {
                CompletionResult::Answer => "answer",
                CompletionResult::Repeated => "repeated",
                CompletionResult::Late => "late",
            };
            format!("completed {how} until {}", expires_at.unix_ms())
        }
        KeyReply::Released => "released".to_owned(),
        KeyReply::Extended { lease_ms } => format!("extended lease={lease_ms}"),
        KeyReply::Checkpointed => "checkpointed".to_owned(),
        KeyReply::Kept(keeping) => format!("delivery {keeping:?}").to_lowercase(),
        KeyReply::NotClaimable(at) => format!("not-claimable {}", state(*at)),
        KeyReply::Resolved(to) => format!("resolved {}", state(*to)),
        KeyReply::StaleToken(at) => format!("stale-token {}", state(*at)),
        KeyReply::Lapsed => "lapsed".to_owned(),
        KeyReply::Voided => "voided".to_owned(),
        KeyReply::Presumed => "presumed".to_owned(),
        KeyReply::Ignored => "ignored".to_owned(),
    }
}

fn granted(grant: &Grant) -> String {
    format!(
        "{} attempt={} lease={}/{} policy={} fp={} endpoint={}{}{}{}",
        grant.token,
        grant.attempt,
        grant.lease_ms,
        grant.lease_revision,
        grant.policy_revision,
        ascii(&grant.fingerprint.digest),
        grant.endpoint,
        left(grant.checkpoint.as_ref()),
        if grant.possible_duplicate { " possible-duplicate" } else { "" },
        if grant.repeated { " repeated" } else { "" },
    )
}

fn left(checkpoint: Option<&Checkpoint>) -> String {
    checkpoint.map(|left| format!(" checkpoint={}:{}", left.name, ascii(&left.data))).unwrap_or_default()
}

/// A record without its history. Of more than eight attempts, it shows the first three and the last two.
pub(crate) fn record(record: &Record) -> String {
    let expiry = match record.expires_at() {
        Some(at) => format!("until {}", at.unix_ms()),
        None => "for good".to_owned(),
    };
    let mut text = format!(
        "  {} position={} kept {expiry}{}{}\n",
        state(record.state()),
        record.position,
        match record.answer {
            Some(is) => format!(" answer={} of {}", envelope(is.envelope), is.token),
            None if record.answered_elsewhere => " answered elsewhere".to_owned(),
            None => String::new(),
        },
        left(record.checkpoint.as_ref()),
    );
    if let Some(kept) = &record.delivery {
        let acknowledged = if kept.is_acknowledged { " acknowledged" } else { "" };
        let _ = writeln!(text, "  delivery {} since {}{acknowledged}", ascii(&kept.data), kept.since.unix_ms());
    }
    let shown = record.attempts.len();
    for (place, one) in record.attempts.iter().enumerate() {
        match (shown > 8, place) {
            (true, 3) => {
                let _ = writeln!(text, "  … {} more", shown - 5);
            }
            (true, place) if place > 3 && place + 2 < shown => {}
            (_, _) => text.push_str(&attempt(one)),
        }
    }
    text
}

fn attempt(attempt: &Attempt) -> String {
    let phase = match &attempt.phase {
        Phase::InProgress { lease_ms, lease_revision } => format!("held lease={lease_ms}/{lease_revision}"),
        Phase::Lapsed => "lapsed".to_owned(),
        Phase::Released => "released".to_owned(),
        Phase::Completed { envelopes, late } => {
            let names: Vec<String> = envelopes.iter().copied().map(envelope).collect();
            format!("completed {}{}", names.join(","), if *late { " late" } else { "" })
        }
    };
    format!(
        "  #{} {} {phase} fp={}{}{}\n",
        attempt.number,
        attempt.token,
        ascii(&attempt.fingerprint.digest),
        attempt.nonce.as_ref().map(|nonce| format!(" nonce={}", ascii(nonce.as_bytes()))).unwrap_or_default(),
        if attempt.flagged { " flagged" } else { "" },
    )
}

/// The events that a decision added.
pub(crate) fn events_since<'a>(before: Option<&Record>, after: &'a Record) -> impl Iterator<Item = &'a HistoryEvent> {
    let known = before.map_or(0, |before| before.history_dropped + before.history.len() as u64);
    let kept_known = usize::try_from(known.saturating_sub(after.history_dropped)).unwrap_or(usize::MAX);
    after.history.iter().skip(kept_known)
}

pub(crate) fn event(event: &HistoryEvent) -> String {
    let kind = match event.kind {
        EventKind::Granted => "granted",
        EventKind::Completed => "completed",
        EventKind::Late => "late",
        EventKind::Released => "released",
        EventKind::Extended => "extended",
        EventKind::Checkpointed => "checkpointed",
        EventKind::Lapsed => "lapsed",
        EventKind::Voided => "voided",
        EventKind::Claimed => "claimed",
        EventKind::Resolved => "resolved",
        EventKind::Adopted => "adopted",
        EventKind::Presumed => "presumed",
        EventKind::Kept => "kept",
        EventKind::Undecided => "undecided",
    };
    let detail = if event.detail.is_empty() { String::new() } else { format!(" ({})", event.detail) };
    format!("  + {kind} {} at {}{detail}\n", event.token, event.at.unix_ms())
}

pub(crate) fn swept(swept: SweepDecision) -> String {
    match swept {
        SweepDecision::Keep => "stays".to_owned(),
        SweepDecision::Remove { raise_horizon_ms: None } => "goes".to_owned(),
        SweepDecision::Remove { raise_horizon_ms: Some(time) } => format!("goes and raises the horizon to {time}"),
    }
}

fn state(state: RecordState) -> &'static str {
    match state {
        RecordState::Absent => "absent",
        RecordState::InProgress => "held",
        RecordState::Lapsed => "lapsed",
        RecordState::OutcomeUnknown => "outcome-unknown",
        RecordState::Released => "released",
        RecordState::Completed => "completed",
    }
}

fn envelope(digest: Digest) -> String {
    let name: Vec<u8> = digest.0.into_iter().take_while(|byte| *byte != 0).collect();
    ascii(&name)
}

fn ascii(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}
