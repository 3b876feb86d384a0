//! Encodes a record directly to bytes, equal to those of the message [`pb::Record`]. Every node writes a record for
//! each change of its key, and building the message first would copy all parts. Only small messages without nested ones
//! are built.

use crate::base::ids::Epoch;
use crate::rules::reservation::record::{Attempt, Phase, Record};
use crate::storage::codec::delivery::delivery_to;
use crate::storage::codec::record::{checkpoint_to, kind_to, terms_to, token_to};
use crate::storage::codec::story::{retraction_to, write_story};
use crate::storage::codec::wire::{self, bytes, message, nested, number, present};
use crate::storage::codec::{FORMAT, pb};

/// Appends an encoded record to `to`.
pub(crate) fn encode_to(record: &Record, to: &mut Vec<u8>) {
    to.push(FORMAT);
    bytes(to, 1, record.endpoint.as_str().as_bytes());
    message(to, 2, &terms_to(&record.terms));
    for attempt in &record.attempts {
        nested(to, 3, |to| write_attempt(to, attempt));
    }
    if let Some(checkpoint) = &record.checkpoint {
        message(to, 4, &checkpoint_to(checkpoint));
    }
    if let Some(answer) = &record.answer {
        nested(to, 5, |to| {
            message(to, 1, &token_to(answer.token));
            bytes(to, 2, &answer.envelope.0);
            number(to, 3, answer.completed_at.unix_ms());
            number(to, 4, answer.expires_at.unix_ms());
            number(to, 5, answer.lag_ms);
        });
    }
    if let Some(at) = record.idle_expires_at {
        present(to, 6, at.unix_ms());
    }
    for event in &record.history {
        nested(to, 7, |to| {
            number(to, 1, event.at.unix_ms());
            number(to, 2, u64::try_from(i32::from(kind_to(event.kind))).unwrap_or_default());
            message(to, 3, &token_to(event.token));
            bytes(to, 4, event.detail.as_bytes());
        });
    }
    number(to, 8, record.history_dropped);
    number(to, 9, record.position);
    number(to, 10, record.envelope_bytes);
    number(to, 11, record.answered_elsewhere.into());
    // The first epoch is omitted: it is the only one of most single-region clusters.
    number(to, 12, if record.checkpoint_epoch == Epoch::FIRST { 0 } else { record.checkpoint_epoch.0 });
    if let Some(home) = &record.home {
        bytes(to, 13, home.name.as_str().as_bytes());
        number(to, 14, home.is_registered.into());
    }
    if let Some(story) = &record.story {
        write_story(to, 15, story);
    }
    for retraction in &record.retracted {
        prost::encoding::message::encode(16, &retraction_to(retraction), to);
    }
    if let Some(delivery) = &record.delivery {
        prost::encoding::message::encode(17, &delivery_to(delivery), to);
    }
}

fn write_attempt(to: &mut Vec<u8>, attempt: &Attempt) {
    let Attempt { token, number: which, fingerprint, nonce, flagged, phase } = attempt;
    message(to, 1, &token_to(*token));
    number(to, 2, (*which).into());
    wire::fingerprint(to, 3, fingerprint);
    wire::nonce(to, 4, nonce.as_ref());
    number(to, 5, (*flagged).into());
    match phase {
        Phase::InProgress { lease_ms, lease_revision } => {
            message(to, 6, &pb::InProgress { lease_ms: *lease_ms, lease_revision: *lease_revision });
        }
        Phase::Lapsed => message(to, 7, &pb::Blank {}),
        Phase::Released => message(to, 8, &pb::Blank {}),
        Phase::Completed { envelopes, late } => nested(to, 9, |to| {
            for digest in envelopes {
                bytes(to, 1, &digest.0);
            }
            number(to, 2, (*late).into());
        }),
    }
}
