//! The digest that requests are compared by: fingerprint v1 of the request, or of the part of it that was buffered.

use bytes::Bytes;
use http::{HeaderMap, Method};

use super::sender::is_secret_header;
use super::storable::is_never_stored;
use crate::fingerprint::{Request, Selection, fingerprint_v1, partial_fingerprint};

/// The part of a body that is available when the request is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComparedBody<'a> {
    /// The whole body; for a gRPC call its first message, which is the only one of a unary call.
    Whole(&'a [u8]),
    /// The first bytes of a body that is longer than the buffer limit of the rules. Requests that differ only after
    /// them have the same digest, so their responses are not replayed.
    First(&'a [u8]),
}

/// Limits of a node for the headers of a request: number of lines, bytes of a name, and total bytes of names and
/// values.
const MAX_LINES: usize = 128;
const MAX_NAME_BYTES: usize = 256;
const MAX_BYTES: usize = 32 * 1024;

/// Returns the headers of a request that the store compares itself: all except those of this protocol, and those that
/// belong to one connection, moment or trace, which no selection covers. `None` if they exceed the limits of a node;
/// the request is then digested locally.
///
/// Credentials are included, because a policy may select them.
#[must_use]
pub fn described_headers(headers: &HeaderMap) -> Option<Vec<(String, Bytes)>> {
    describe(headers, |_| true)
}

/// Like [`described_headers`], without secrets such as `Authorization`, `Cookie` and `X-API-Key`.
#[must_use]
pub fn described_headers_without_credentials(headers: &HeaderMap) -> Option<Vec<(String, Bytes)>> {
    describe(headers, |_| false)
}

/// Like [`described_headers`], with only those credentials for whose name `is_sent` returns true.
pub(crate) fn describe(headers: &HeaderMap, is_sent: impl Fn(&str) -> bool) -> Option<Vec<(String, Bytes)>> {
    let counts = |name: &str| !is_never_stored(name) && (!is_secret_header(name) || is_sent(name));
    let lines = headers.iter().filter(|(name, _)| counts(name.as_str()));
    let described: Vec<(String, Bytes)> =
        lines.map(|(name, value)| (name.as_str().to_owned(), Bytes::copy_from_slice(value.as_bytes()))).collect();
    let bytes: usize = described.iter().map(|(name, value)| name.len().saturating_add(value.len())).sum();
    let is_named = described.iter().all(|(name, _)| name.len() <= MAX_NAME_BYTES);
    (is_named && described.len() <= MAX_LINES && bytes <= MAX_BYTES).then_some(described)
}

/// Returns the digest of a request under `selection`, for the store to compare. `target` is path and query as they were
/// sent; a selection names it `:path`.
#[must_use]
pub fn request_digest(
    (method, target): (&Method, &str),
    endpoint: &str,
    headers: &HeaderMap,
    body: ComparedBody<'_>,
    selection: &Selection,
) -> [u8; 32] {
    let lines = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    let headers: Vec<(&str, &[u8])> = lines.chain([(":path", target.as_bytes())]).collect();
    let digest =
        |body| fingerprint_v1(&Request { method: method.as_str(), endpoint, headers: &headers, body }, selection);
    match body {
        ComparedBody::Whole(body) => digest(body),
        ComparedBody::First(first) => partial_fingerprint(digest(first)),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::super::Rules;
    use super::*;

    fn of(target: &str, content_type: &'static str, body: ComparedBody<'_>) -> [u8; 32] {
        let headers = HeaderMap::from_iter([(http::header::CONTENT_TYPE, HeaderValue::from_static(content_type))]);
        request_digest((&Method::POST, target), "POST /v1/charges", &headers, body, Rules::default().selection())
    }

    #[test]
    fn headers_that_a_node_would_refuse_are_compared_locally() {
        let named = |length: usize| {
            let mut headers = HeaderMap::new();
            let name = http::HeaderName::try_from("x".repeat(length)).expect("valid header name");
            headers.insert(name, HeaderValue::from_static("1"));
            described_headers(&headers).is_some()
        };
        assert!(named(256) && !named(257));
    }

    #[test]
    fn equal_requests_have_equal_digests_and_others_do_not() {
        let json = "application/json";
        let base = of("/v1/charges", json, ComparedBody::Whole(br#"{"a":1,"b":2}"#));
        assert_eq!(
            base,
            of("/v1/charges", "application/json; charset=utf-8", ComparedBody::Whole(br#"{ "b":2.0, "a":1 }"#))
        );
        for other in [
            of("/v1/charges", json, ComparedBody::Whole(br#"{"a":1,"b":3}"#)),
            of("/v1/charges?account=7", json, ComparedBody::Whole(br#"{"a":1,"b":2}"#)),
            of("/v1/charges", "text/plain", ComparedBody::Whole(br#"{"a":1,"b":2}"#)),
            of("/v1/charges", json, ComparedBody::First(br#"{"a":1,"b":2}"#)),
            of("/v1/charges", json, ComparedBody::Whole(b"")),
        ] {
            assert_ne!(base, other);
        }
    }

    #[test]
    fn described_headers_are_those_that_a_selection_may_cover() {
        let mut headers = HeaderMap::new();
        for name in ["content-type", "x-account", "authorization", "te", "traceparent", "idempotency-key"] {
            headers.insert(name, HeaderValue::from_static("v"));
        }
        let names = |headers: &HeaderMap| -> Option<Vec<String>> {
            Some(described_headers(headers)?.into_iter().map(|(name, _)| name).collect())
        };
        assert_eq!(names(&headers).unwrap_or_default(), ["content-type", "x-account", "authorization"]);
        headers.append("x-account", HeaderValue::from_static("w"));
        assert_eq!(names(&headers).map(|names| names.len()), Some(4), "a repeated header stays repeated");
        let large = HeaderValue::from_str(&"v".repeat(MAX_BYTES)).expect("valid header value");
        assert_eq!(names(&HeaderMap::from_iter([(http::header::ETAG, large)])), None);
        for _ in 0..MAX_LINES {
            headers.append("x-many", HeaderValue::from_static("v"));
        }
        assert_eq!(names(&headers), None);
    }
}
