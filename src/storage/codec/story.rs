//! Encodes and decodes the story of a key, and its retracted completions.

use std::num::NonZeroU32;

use bytes::Bytes;

use crate::base::time::LogTime;
use crate::rules::reservation::check::{Note, NoteKind};
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::pause::Worker;
use crate::rules::reservation::story::{Ending, RequestDetails, Story};
use crate::storage::codec::record::{digest_from, digest_to, token_from, token_to};
use crate::storage::codec::{CodecError, pb, wire};

pub(super) fn story_to(story: &Story) -> pb::Story {
    pb::Story {
        began_at_unix_ms: story.began_at.unix_ms(),
        dated_at_unix_ms: story.dated_at.map_or(0, LogTime::unix_ms),
        cause: story.cause.to_string(),
        request: Some(request_to(&story.request)),
        worker: worker_to(story.worker),
        note: story.note.map(note_to),
        ending: match &story.ending {
            Ending::Open => None,
            Ending::Failure(envelope) => Some(pb::story::Ending::Failure(digest_to(envelope))),
            Ending::Verdict(envelope) => Some(pb::story::Ending::Verdict(digest_to(envelope))),
        },
    }
}

pub(super) fn story_from(story: Option<pb::Story>, what: &'static str) -> Result<Option<Box<Story>>, CodecError> {
    let Some(story) = story else { return Ok(None) };
    Ok(Some(Box::new(Story {
        began_at: LogTime::from_unix_ms(story.began_at_unix_ms),
        dated_at: (story.dated_at_unix_ms > 0).then_some(LogTime::from_unix_ms(story.dated_at_unix_ms)),
        cause: story.cause.into(),
        request: story.request.map(request_from).unwrap_or_default(),
        worker: worker_from(story.worker),
        note: story.note.map(|note| note_from(note, what)).transpose()?,
        ending: match story.ending {
            None => Ending::Open,
            Some(pb::story::Ending::Failure(envelope)) => Ending::Failure(digest_from(&envelope, what)?),
            Some(pb::story::Ending::Verdict(envelope)) => Ending::Verdict(digest_from(&envelope, what)?),
        },
    })))
}

/// Writes the bytes of [`story_to`] without building the message, because every grant has a story.
pub(super) fn write_story(to: &mut Vec<u8>, field: u8, story: &Story) {
    wire::nested(to, field, |to| {
        wire::number(to, 1, story.began_at.unix_ms());
        wire::bytes(to, 2, story.cause.as_bytes());
        write_request(to, 3, &story.request);
        match &story.ending {
            Ending::Open => {}
            Ending::Failure(envelope) => wire::bytes(to, 4, &envelope.0),
            Ending::Verdict(envelope) => wire::bytes(to, 5, &envelope.0),
        }
        wire::number(to, 6, worker_to(story.worker).into());
        wire::number(to, 7, story.dated_at.map_or(0, LogTime::unix_ms));
        if let Some(note) = story.note {
            wire::bytes(to, 8, &prost::Message::encode_to_vec(&note_to(note)));
        }
    });
}

fn note_to(note: Note) -> pb::CheckNote {
    let kind = match note.kind {
        NoteKind::Ended => 1,
        NoteKind::Undecided => 2,
        NoteKind::Cleared => 3,
    };
    pb::CheckNote { at: Some(token_to(note.at)), kind }
}

fn note_from(note: pb::CheckNote, what: &'static str) -> Result<Note, CodecError> {
    let kind = match note.kind {
        1 => NoteKind::Ended,
        2 => NoteKind::Undecided,
        3 => NoteKind::Cleared,
        _ => return Err(CodecError::Field { what, field: "note" }),
    };
    Ok(Note { at: token_from(note.at, what)?, kind })
}

pub(super) fn worker_to(worker: Option<Worker>) -> u32 {
    worker.map_or(0, |worker| worker.0.get())
}

pub(super) fn worker_from(number: u32) -> Option<Worker> {
    NonZeroU32::new(number).map(Worker)
}

pub(super) fn write_request(to: &mut Vec<u8>, field: u8, request: &RequestDetails) {
    wire::nested(to, field, |to| {
        wire::bytes(to, 1, &request.data);
        wire::number(to, 2, request.is_protected.into());
    });
}

pub(super) fn request_to(request: &RequestDetails) -> pb::RequestDetails {
    pb::RequestDetails { data: Bytes::copy_from_slice(&request.data), protected: request.is_protected }
}

pub(super) fn request_from(request: pb::RequestDetails) -> RequestDetails {
    RequestDetails { data: request.data.as_ref().into(), is_protected: request.protected }
}

pub(super) fn retraction_to(retraction: &Retraction) -> pb::Retraction {
    pb::Retraction { token: Some(token_to(retraction.token)), envelope_digest: digest_to(&retraction.envelope) }
}

pub(super) fn retractions_from(all: Vec<pb::Retraction>, what: &'static str) -> Result<Vec<Retraction>, CodecError> {
    let parse = |one: pb::Retraction| {
        Ok(Retraction { token: token_from(one.token, what)?, envelope: digest_from(&one.envelope_digest, what)? })
    };
    all.into_iter().map(parse).collect()
}
