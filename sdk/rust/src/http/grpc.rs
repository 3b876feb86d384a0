//! The parts of gRPC over HTTP/2 that the layer interprets: which requests are calls, and where a message ends.

use http::{HeaderMap, HeaderValue, header};
use tonic::Code;

/// The header or trailer with the status of a call.
pub const STATUS: &str = "grpc-status";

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

/// Returns true for the headers of a gRPC-Web call or of its response.
pub(crate) fn is_grpc_web(headers: &HeaderMap) -> bool {
    let name = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(['+', ';']).next());
    name.is_some_and(|name| {
        ["application/grpc-web", "application/grpc-web-text"]
            .iter()
            .any(|known| known.eq_ignore_ascii_case(name.trim()))
    })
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
