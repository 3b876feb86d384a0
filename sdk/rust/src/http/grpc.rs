//! The parts of gRPC over HTTP/2 that the layer interprets: which requests are calls, where a message ends, and what a
//! call's status means for its key.

use http::{HeaderMap, HeaderValue, header};
use tonic::Code;

/// The header or trailer with the status of a call.
pub const STATUS: &str = "grpc-status";

/// The header or trailer that says after how many milliseconds a call may be sent again (gRFC A6).
#[cfg(feature = "tower")]
pub(super) const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Length of the prefix of every message, in bytes: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// Trailers that are stored for every call, besides those that the rules name.
pub(super) const STORED_TRAILERS: [&str; 3] = ["grpc-message", STATUS, "grpc-status-details-bin"];
/// Headers that are stored for every call, because a message cannot be decoded without them.
pub(super) const STORED_HEADERS: [&str; 2] = ["content-type", "grpc-encoding"];

/// Returns true for the headers of a gRPC call or of its response.
#[must_use]
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let is_call = |value: &HeaderValue| {
        let rest = value.as_bytes().strip_prefix(b"application/grpc");
        // gRPC-Web is excluded: it encodes its trailers in the body.
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"+") || rest.starts_with(b";"))
    };
    headers.get(header::CONTENT_TYPE).is_some_and(is_call)
}

/// How the frames of a gRPC-Web body are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WebFormat {
    Binary,
    /// In base64.
    Text,
}

/// Returns the format, if these are the headers of a gRPC-Web call or of its response.
pub(crate) fn web_format(headers: &HeaderMap) -> Option<WebFormat> {
    let name = headers.get(header::CONTENT_TYPE)?.to_str().ok()?.split(['+', ';']).next()?.trim();
    let formats = [("application/grpc-web", WebFormat::Binary), ("application/grpc-web-text", WebFormat::Text)];
    formats.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, format)| format)
}

/// Returns the end of the first message in a partial body, prefix included; `None` if the message is incomplete.
#[must_use]
pub fn first_message(body: &[u8]) -> Option<usize> {
    let [_, a, b, c, d, ..] = body else { return None };
    let length = usize::try_from(u32::from_be_bytes([*a, *b, *c, *d])).ok()?;
    let end = PREFIX_BYTES.checked_add(length)?;
    (body.len() >= end).then_some(end)
}

/// Returns the status of a call from its headers or trailers, if they contain one.
#[must_use]
pub fn status(fields: &HeaderMap) -> Option<Code> {
    fields.get(STATUS).map(|value| Code::from_bytes(value.as_bytes()))
}

/// Returns true if the status in these headers or trailers is a refusal of Holdfast. A handler that passes one on has
/// run: only its call of another service has not.
#[cfg(feature = "tower")]
pub(crate) fn is_passed_on_refusal(fields: &HeaderMap) -> bool {
    use prost::Message as _;
    use tonic_types::RpcStatusExt as _;
    let details = super::single_header(fields, "grpc-status-details-bin").and_then(super::webhook::from_base64);
    let status = details.and_then(|details| tonic_types::Status::decode(details.as_slice()).ok());
    status.and_then(|status| status.get_details_error_info()).is_some_and(|info| info.domain == "holdfast")
}

/// Returns true if these headers or trailers say when to retry. `RetryInfo` does not count: a handler that returns the
/// error of a provider copies that, after its effect.
#[cfg(feature = "tower")]
pub(super) fn invites_retry(fields: &HeaderMap) -> bool {
    super::single_header(fields, PUSHBACK).is_some_and(|ms| ms.trim().parse::<u64>().is_ok())
}

/// The HTTP status that ends a key like this code.
#[cfg(feature = "tower")]
pub(super) const fn http_status(code: Code) -> u16 {
    match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        // Servers refuse an unknown compression with it.
        Code::Unimplemented => 415,
        Code::ResourceExhausted => 429,
        Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_known_by_their_content_type() {
        let is = |value: &'static str| {
            is_grpc(&HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(value))]))
        };
        assert!(is("application/grpc") && is("application/grpc+proto") && is("application/grpc;charset=utf-8"));
        assert!(!is("application/grpc-web") && !is("application/json") && !is_grpc(&HeaderMap::new()));
    }

    #[test]
    fn a_message_ends_where_its_prefix_says() {
        assert_eq!(first_message(b""), None);
        assert_eq!(first_message(&[0, 0, 0, 0]), None);
        assert_eq!(first_message(&[0, 0, 0, 0, 0]), Some(5), "an empty message");
        assert_eq!(first_message(&[0, 0, 0, 0, 2, 7]), None);
        assert_eq!(first_message(&[1, 0, 0, 0, 2, 7, 8, 9]), Some(7));
        assert_eq!(first_message(&[0, 0xff, 0xff, 0xff, 0xff, 0]), None);
    }
}
