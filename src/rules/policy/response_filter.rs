//! Removes from a response what its policy keeps out of the store: members of a JSON body, headers, or everything but
//! the status.
//!
//! Does not decompress bodies or look into strings, and does not apply to checkpoints.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_client::client::Envelope;
use holdfast_client::fingerprint::Pointer;
use holdfast_client::http::{Unavailable, encode_outcome};
use http::StatusCode;
use serde::Deserialize;
use serde_json::value::RawValue;

/// The header of an outcome that says why the store has no response. Released clients know no other reasons than
/// those of [`Unavailable`].
pub(crate) const WITHHELD: &str = "holdfast-withheld";

/// The headers in which middleware stores a cookie, and the digest of the credentials of the caller who may get it.
pub(crate) const COOKIE_HEADERS: [&str; 2] = ["holdfast-cookie", "holdfast-cookie-owner"];

/// Clients store a trailer as a header with this prefix.
const TRAILER_PREFIX: &str = "holdfast-trailer-";
/// The digest of a body that the client did not store.
const BODY_SHA256: &str = "holdfast-body-sha256";
/// Headers that are computed from the body. They are wrong for a filtered one, and confirm a guess of what it lacks.
const BODY_HEADERS: [&str; 8] = [
    "content-digest",
    "content-length",
    "content-md5",
    "digest",
    "etag",
    "repr-digest",
    "signature",
    "signature-input",
];
/// The token of a pointer that matches every element and member.
const ANY: &str = "*";
/// The white space of JSON.
const BLANKS: [char; 4] = [' ', '\t', '\n', '\r'];

/// What the store omits of an endpoint's responses. The default omits nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseFilter {
    /// Whether only the status is stored.
    pub outcome_only: bool,
    /// Omitted members of a JSON body.
    pub members: Vec<Pointer>,
    /// Omitted headers and trailers, in lower case.
    pub headers: BTreeSet<String>,
}

impl ResponseFilter {
    /// Whether every response is stored as it is.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        !self.may_withhold() && self.headers.is_empty()
    }

    /// Whether the outcome may be stored in place of a response.
    #[must_use]
    pub(crate) fn may_withhold(&self) -> bool {
        self.outcome_only || !self.members.is_empty()
    }

    /// Returns what is stored of a response: only its outcome, if members cannot be removed with certainty.
    #[must_use]
    pub fn apply(&self, mut envelope: Envelope) -> Envelope {
        if self.outcome_only {
            return outcome(envelope.status);
        }
        let Some(body) = self.filtered_body(&envelope) else { return outcome(envelope.status) };
        let is_changed = body.len() != envelope.body.len();
        envelope.headers.retain(|(name, _)| {
            let name = name.to_ascii_lowercase();
            let name = name.strip_prefix(TRAILER_PREFIX).unwrap_or(&name);
            let is_omitted = self.headers.contains(name)
                || (COOKIE_HEADERS.contains(&name) && self.headers.contains("set-cookie"))
                || (is_changed && BODY_HEADERS.contains(&name))
                || (name == BODY_SHA256 && !self.members.is_empty());
            !is_omitted
        });
        Envelope { body, ..envelope }
    }

    /// The body without the members; `None` if it is not plain JSON. Its type need not say JSON: jobs often store none.
    fn filtered_body(&self, envelope: &Envelope) -> Option<Bytes> {
        if self.members.is_empty() {
            return Some(envelope.body.clone());
        }
        // Also without a body: a failed gRPC call has its message in a header.
        if envelope.headers.iter().any(|(name, value)| is_encoding(name, value)) {
            return None;
        }
        if envelope.body.is_empty() {
            return Some(Bytes::new());
        }
        let rest = str::from_utf8(&envelope.body).ok()?;
        let mut copier = JsonCopier { rest, output: String::with_capacity(rest.len()), has_omitted: false };
        copier.copy(&self.members.iter().map(Pointer::tokens).collect::<Vec<_>>())?;
        if !copier.rest.trim_start_matches(BLANKS).is_empty() {
            return None;
        }
        Some(if copier.has_omitted { Bytes::from(copier.output) } else { envelope.body.clone() })
    }
}

/// The envelope that is stored in place of a response with this status. A retry gets `replay-unavailable`.
#[must_use]
pub(crate) fn outcome(status: u16) -> Envelope {
    let outcome = encode_outcome(StatusCode::OK, Unavailable::SizeExceeded, None).header(WITHHELD, "policy");
    Envelope { status, ..outcome }
}

/// The envelope of a key of which only the records of another system show that it was executed.
pub(crate) fn sealed(status: u16) -> Envelope {
    Envelope { status, ..encode_outcome(StatusCode::OK, Unavailable::SizeExceeded, None).header(WITHHELD, "sealed") }
}

/// Whether a header says that the response is compressed, or that of a gRPC call.
fn is_encoding(name: &str, value: &[u8]) -> bool {
    if name.eq_ignore_ascii_case("content-encoding") {
        return !value.trim_ascii().eq_ignore_ascii_case(b"identity");
    }
    name.eq_ignore_ascii_case("content-type")
        && value.trim_ascii().to_ascii_lowercase().starts_with(b"application/grpc")
}

/// Copies JSON in one pass. Names and values keep their spelling and order. `None` means that the text is not JSON.
struct JsonCopier<'a> {
    rest: &'a str,
    output: String,
    has_omitted: bool,
}

impl<'a> JsonCopier<'a> {
    /// Copies the next value, without what the paths name in it. The recursion is no deeper than the longest path.
    fn copy(&mut self, paths: &[&[String]]) -> Option<()> {
        for (open, close) in [('{', '}'), ('[', ']')] {
            if !paths.is_empty() && self.consume(open).is_some() {
                self.output.push(open);
                self.copy_children(paths, close)?;
                self.output.push(close);
                return Some(());
            }
        }
        let value = self.read_value()?;
        self.output.push_str(value);
        Some(())
    }

    /// Copies the members of an object, or the elements of an array, and consumes the closing bracket.
    fn copy_children(&mut self, paths: &[&[String]], close: char) -> Option<()> {
        let (start, mut index) = (self.output.len(), 0_usize);
        while self.consume(close).is_none() {
            if index > 0 {
                self.consume(',')?;
            }
            let (name, token) = if close == '}' {
                let name = self.read_value()?;
                self.consume(':')?;
                (Some(name), serde_json::from_str::<String>(name).ok()?)
            } else {
                (None, index.to_string())
            };
            index += 1;
            let inner: Vec<&[String]> = paths
                .iter()
                .filter_map(|path| path.split_first())
                .filter(|(first, _)| first.as_str() == ANY || **first == token)
                .map(|(_, rest)| rest)
                .collect();
            if inner.iter().any(|path| path.is_empty()) {
                self.read_value()?;
                self.has_omitted = true;
                continue;
            }
            if self.output.len() > start {
                self.output.push(',');
            }
            if let Some(name) = name {
                self.output.extend([name, ":"]);
            }
            self.copy(&inner)?;
        }
        Some(())
    }

    /// Validates the next value, without recursion, and returns its text.
    fn read_value(&mut self) -> Option<&'a str> {
        let text = self.rest.trim_start_matches(BLANKS);
        let value: &'a RawValue = Deserialize::deserialize(&mut serde_json::Deserializer::from_str(text)).ok()?;
        self.rest = text.get(value.get().len()..)?;
        Some(value.get())
    }

    fn consume(&mut self, expected: char) -> Option<()> {
        self.rest = self.rest.trim_start_matches(BLANKS);
        self.rest = self.rest.strip_prefix(expected)?;
        Some(())
    }
}

#[cfg(test)]
mod tests;
