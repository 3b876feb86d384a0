//! Encodes a response for the store, and decodes it again. An envelope has no fields for trailers, or for the fact that
//! a body was not stored; they are encoded as headers whose names no header of the application can have.

use core::fmt;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::grpc;
use super::rules::Rules;
use super::storable::is_never_stored;
use crate::client::Envelope;

/// A complete response.
#[derive(Clone, PartialEq, Eq)]
pub struct Response {
    /// The status.
    pub status: StatusCode,
    /// The headers, including repeated ones.
    pub headers: HeaderMap,
    /// The body as it was sent, including its compression.
    pub body: Bytes,
    /// The trailers, such as those of a gRPC call.
    pub trailers: Option<HeaderMap>,
}

/// Omits the values of headers, which may have a session cookie.
impl std::fmt::Debug for Response {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Response")
            .field("status", &self.status)
            .field("headers", &self.headers.keys().collect::<Vec<_>>())
            .field("body", &self.body)
            .finish_non_exhaustive()
    }
}

/// Why the body of a response is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Unavailable {
    /// The response exceeds the size that is stored, or the request the size that is compared. The store also gives
    /// this reason for a response that was erased, or that its policy does not keep.
    SizeExceeded,
    /// The response or the request was streamed, so it was never available as a whole.
    Streaming,
}

/// The content of an envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stored {
    /// The response.
    Whole(Box<Response>),
    /// Only the fact that the request was executed, and its status.
    Outcome {
        /// The status of the response.
        status: StatusCode,
        /// Why the response is not stored.
        why: Unavailable,
        /// SHA-256 of the body in lower-case hex, if all of it was read.
        sha256: Option<String>,
    },
}

/// Begins the name under which an envelope has a trailer.
pub const TRAILER_PREFIX: &str = "holdfast-trailer-";
const UNAVAILABLE: &str = "holdfast-replay-unavailable";
const SHA256: &str = "holdfast-body-sha256";
/// The header with which the store marks a failure whose work may have happened.
pub const OUTCOME_MARK: (&str, &str) = ("holdfast-outcome", "unknown");
/// The SHA-256 of a whole request body, of which the store has compared only the beginning.
pub const REQUEST_SHA256: &str = "holdfast-request-sha256";

impl Unavailable {
    /// Returns the value of the header `Idempotency-Replay-Unavailable`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::SizeExceeded => "size-exceeded",
            Self::Streaming => "streaming",
        }
    }

    /// The reverse of [`Unavailable::as_str`].
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        [Self::SizeExceeded, Self::Streaming].into_iter().find(|why| why.as_str().as_bytes() == text)
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Encodes a response: its status, the headers that the rules store, its body and the stored trailers.
#[must_use]
pub fn encode_response(response: &Response, rules: &Rules) -> Envelope {
    let is_call = grpc::is_grpc(&response.headers) || grpc::is_grpc_web(&response.headers);
    let kept = |name: &HeaderName, of_calls: &[&str]| {
        let name_is_kept = rules.stores_header(name) || (is_call && of_calls.contains(&name.as_str()));
        name_is_kept && !is_never_stored(name.as_str())
    };
    let mut envelope = Envelope::new(response.status.as_u16(), response.body.clone());
    for (name, value) in &response.headers {
        // A call that fails at once has its status among the headers.
        if kept(name, &grpc::STORED_HEADERS) || kept(name, &grpc::STORED_TRAILERS) {
            envelope.headers.push((name.as_str().to_owned(), Bytes::copy_from_slice(value.as_bytes())));
        }
    }
    for (name, value) in response.trailers.iter().flatten() {
        if kept(name, &grpc::STORED_TRAILERS) {
            envelope.headers.push((format!("{TRAILER_PREFIX}{name}"), Bytes::copy_from_slice(value.as_bytes())));
        }
    }
    envelope
}

/// Encodes the outcome of a response whose body is not stored. `sha256` is the digest of the body, if all of it was
/// read.
#[must_use]
pub fn encode_outcome(status: StatusCode, why: Unavailable, sha256: Option<[u8; 32]>) -> Envelope {
    let mut envelope = Envelope::new(status.as_u16(), Bytes::new()).header(UNAVAILABLE, why.as_str());
    if let Some(sha256) = sha256 {
        envelope = envelope.header(SHA256, hex::encode(sha256));
    }
    envelope
}

/// Whether an envelope has the [`OUTCOME_MARK`].
#[cfg(feature = "tower")]
pub(crate) fn is_unknown_outcome(envelope: &Envelope) -> bool {
    envelope.headers.iter().any(|(name, value)| is_outcome_mark(name, value))
}

/// Whether a header of an envelope marks it as that of a failure whose work may have happened.
#[must_use]
pub fn is_outcome_mark(name: &str, value: &[u8]) -> bool {
    name == OUTCOME_MARK.0 && value == OUTCOME_MARK.1.as_bytes()
}

/// Decodes an envelope, and drops headers that are never stored, since other clients may have stored them. `None` if it
/// is not a valid HTTP response; no layer stores such an envelope.
#[must_use]
pub fn decode_envelope(envelope: Envelope) -> Option<Stored> {
    let Envelope { status, headers, body } = envelope;
    let status = StatusCode::from_u16(status).ok()?;
    let named = |name: &str| headers.iter().find(|(header, _)| header == name).map(|(_, value)| value);
    if let Some(why) = named(UNAVAILABLE) {
        let why = Unavailable::parse(why)?;
        let sha256 = named(SHA256).map(|text| String::from_utf8_lossy(text).into_owned());
        return Some(Stored::Outcome { status, why, sha256 });
    }
    let mut fields = HeaderMap::new();
    let mut trailers = HeaderMap::new();
    for (name, value) in headers {
        let (into, name) = match name.strip_prefix(TRAILER_PREFIX) {
            Some(trailer) => (&mut trailers, trailer),
            None => (&mut fields, name.as_str()),
        };
        if is_never_stored(name) {
            continue;
        }
        into.append(HeaderName::try_from(name).ok()?, HeaderValue::from_maybe_shared(value).ok()?);
    }
    let trailers = (!trailers.is_empty()).then_some(trailers);
    Some(Stored::Whole(Box::new(Response { status, headers: fields, body, trailers })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in lines {
            map.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        map
    }

    fn back(response: &Response, rules: &Rules) -> Response {
        match decode_envelope(encode_response(response, rules)) {
            Some(Stored::Whole(response)) => *response,
            other => panic!("a response was expected: {other:?}"),
        }
    }

    #[test]
    fn only_stored_parts_are_decoded() {
        let headers = fields(&[
            ("content-type", "application/json"),
            ("link", "</a>; rel=next"),
            ("set-cookie", "session=1"),
            ("link", "</b>; rel=last"),
            ("date", "Sun, 06 Nov 1994 08:49:37 GMT"),
            ("content-encoding", "gzip"),
            ("x-charge", "7"),
            ("holdfast-replay-unavailable", "streaming"),
        ]);
        let body = Bytes::from_static(&[0x1f, 0x8b, 0, 0xff]);
        let response =
            Response { status: StatusCode::CREATED, headers, body, trailers: Some(fields(&[("x-sum", "1")])) };
        let kept = fields(&[
            ("content-type", "application/json"),
            ("link", "</a>; rel=next"),
            ("link", "</b>; rel=last"),
            ("content-encoding", "gzip"),
            ("x-charge", "7"),
        ]);
        let replayed = back(&response, &Rules::default());
        assert_eq!(replayed, Response { headers: kept, ..response.clone() });
        let rules = Rules::default().with_headers(["x-charge", "x-sum"]).expect("headers of the application");
        let replayed = back(&response, &rules);
        // These two are always stored, because the body cannot be read without them.
        let named = [("content-type", "application/json"), ("content-encoding", "gzip"), ("x-charge", "7")];
        assert_eq!(replayed.headers, fields(&named));
        assert_eq!(replayed.trailers, Some(fields(&[("x-sum", "1")])));
    }

    #[test]
    fn a_call_keeps_its_status_in_headers_or_trailers() {
        let headers = fields(&[("content-type", "application/grpc"), ("x-trace", "7")]);
        let trailers = fields(&[("grpc-status", "5"), ("grpc-message", "no%20charge"), ("x-other", "1")]);
        let body = Bytes::from_static(&[0, 0, 0, 0, 0]);
        let response = Response { status: StatusCode::OK, headers, body, trailers: Some(trailers) };
        let rules = Rules::default().with_headers(["location"]).expect("header of the application");
        let replayed = back(&response, &rules);
        assert_eq!(replayed.headers, fields(&[("content-type", "application/grpc")]));
        assert_eq!(replayed.trailers, Some(fields(&[("grpc-status", "5"), ("grpc-message", "no%20charge")])));

        let headers = fields(&[("content-type", "application/grpc"), ("grpc-status", "3")]);
        let at_once = Response { headers, body: Bytes::new(), trailers: None, ..response };
        assert_eq!(back(&at_once, &rules), at_once);
        let no_call = Response { headers: fields(&[("grpc-status", "3")]), ..at_once };
        assert!(back(&no_call, &rules).headers.is_empty());
    }

    #[test]
    fn an_outcome_comes_back_as_one() {
        for why in [Unavailable::SizeExceeded, Unavailable::Streaming] {
            for sha256 in [None, Some([7; 32])] {
                let outcome = decode_envelope(encode_outcome(StatusCode::ACCEPTED, why, sha256));
                let sha256 = sha256.map(hex::encode);
                assert_eq!(outcome, Some(Stored::Outcome { status: StatusCode::ACCEPTED, why, sha256 }));
            }
        }
    }

    #[test]
    fn an_envelope_of_another_client_may_be_no_response() {
        assert_eq!(decode_envelope(Envelope::new(99, "")), None);
        assert_eq!(decode_envelope(Envelope::new(200, "").header("a b", "")), None);
        assert_eq!(decode_envelope(Envelope::new(200, "").header("a", "\n")), None);
        assert_eq!(decode_envelope(Envelope::new(200, "").header(UNAVAILABLE, "later")), None);
    }
}
