//! Fingerprint v1: a digest that decides whether two requests with one idempotency key are the same request.
//!
//! Design rules: the same bytes always give the same fingerprint, two requests that differ in what the selection covers
//! never share one, and no request is refused because of its form. A body that cannot be compared by its meaning safely
//! is compared by its bytes; at worst, a retry then counts as another request.
//!
//! # Definition
//!
//! The fingerprint is SHA-256 over the following fields, concatenated. `count` is 8 bytes, big endian, and `field(x)`
//! is the length of x in bytes as a `count`, then x.
//!
//! ```text
//! "holdfast-fingerprint-v1"          23 ASCII bytes
//! field(method)                      as it was sent: methods are case-sensitive
//! field(endpoint name)               the policy's name of the endpoint
//! count(selected headers)
//!   for each, in the byte order of the names, each name once:
//!   field(name)                      in lower case
//!   count(lines)                     0 if absent, which differs from an empty value
//!   field(value) …                   of every line with that name, in the order of the request
//! body kind                          1 byte
//! field(body)                        what the kind says
//! ```
//!
//! Blanks (space, tab) at the ends of a header value are removed. Of `content-type` only the essence counts: the text
//! before the first `;`, without blanks at its ends, ASCII letters in lower case.
//!
//! | kind | when | body |
//! |---|---|---|
//! | 0 | the body is empty, whatever its type | nothing |
//! | 1 | its type is not JSON | its bytes |
//! | 2 | JSON | canonical form (RFC 8785) of what the selection takes |
//! | 3 | JSON by its type, and without a safe canonical form | its bytes, whole |
//! | 4 | JSON, and the selection is `Only` with members of which the body has none | canonical form of all of it |
//!
//! The type is JSON if the request has exactly one `content-type` line and its essence is `application/json`, or has a
//! `/` and ends with `+json`; whether `content-type` is a selected header does not matter. A body has no safe canonical
//! form if
//!
//! * it is not one JSON text (RFC 8259) in UTF-8 without byte order mark, or an escape in it is half a surrogate pair;
//! * an object in it has two members of one name: parsers differ in which one they use;
//! * its arrays and objects are nested more than 64 deep (`[]` is 1 deep);
//! * a number that the selection takes does not survive IEEE 754 double precision: the canonical text does not have
//!   exactly the value that was sent. RFC 8785 alone would make 9007199254740993 equal to 9007199254740992, and both
//!   could be a payment's amount. `1`, `1.0`, `1e0` are one number, and so are `0` and `-0`. `0.1` survives, and so
//!   does every number of up to 15 significant digits between 1e-300 and 1e300.
//!
//! # Selected members
//!
//! JSON Pointers (RFC 6901) name them: see [`Members`]. Each pointer is matched from the root: in an object, a token is
//! a member's name; in an array, a decimal index. A pointer that leads nowhere names nothing.
//!
//! * `Without`: every named value is removed, as if it were absent; everything else stays.
//! * `Only`: every named value stays whole. An object or array on the way to a named value stays, without what is not
//!   named in it; any other value on the way stays as it is. Everything else is removed. If no pointer leads anywhere,
//!   kind 4 applies, so that a misspelt pointer does not make all requests equal.
//!
//! `vectors/fingerprint-v1.json` has examples with every byte that is hashed, for other implementations.
//!
//! [`v2`] defines the next version, which also compares compressed bodies, multipart bodies, forms, queries and numbers
//! of any precision by their meaning.
//!
//! Not included: what is stored with a fingerprint (its version and the selection's revision), the limit on a body's
//! size (set by the caller; time and memory here are linear in it), and, in version 1, content codings (a compressed
//! body counts by its bytes, with `content-encoding` as a header to select).

mod canonical_json;
mod multipart;
mod parameters;
mod selection;
pub mod v2;

use std::borrow::Cow;

use sha2::{Digest, Sha256};

use crate::keys::trim_blanks;

pub use self::parameters::{MAX_PARAMETERS, Parameters, ParametersError};
pub use self::selection::{FingerprintError, MAX_HEADERS, MAX_MEMBERS, Members, Pointer, Selection};
pub use self::v2::{FINGERPRINT_VERSION_2, fingerprint_v2, has_several_encodings};

/// Version number of [`fingerprint_v1`], stored with each fingerprint.
pub const FINGERPRINT_VERSION: u32 = 1;

/// Maximum nesting depth of arrays and objects in a JSON body that is compared in canonical form; deeper ones are
/// compared by their bytes. It bounds the recursion, and no known API comes near it.
pub const MAX_JSON_DEPTH: usize = 64;

const DOMAIN: &[u8; 23] = b"holdfast-fingerprint-v1";
const PARTIAL_DOMAIN: &[u8] = b"holdfast-compared-first-v1";
const CONTENT_TYPE: &str = "content-type";

/// The request that a fingerprint is computed of.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The HTTP method as it was sent.
    pub method: &'a str,
    /// The policy's name of the endpoint. If requests of one endpoint differ in their path or query only, add the
    /// target as a header `:path`, and select that.
    pub endpoint: &'a str,
    /// Every header line in the order it was sent, as (name in any case, value). Values are bytes: they need not be
    /// UTF-8. The caller may add pseudo-headers (`:path`, `:authority`) as HTTP/2 has them.
    pub headers: &'a [(&'a str, &'a [u8])],
    /// The whole body; empty if there is none.
    pub body: &'a [u8],
}

/// Omits the headers, which may have credentials.
impl std::fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Request")
            .field("method", &self.method)
            .field("endpoint", &self.endpoint)
            .finish_non_exhaustive()
    }
}

/// The form in which a body is hashed. The discriminants are part of the hash and never change. Version 1 uses the
/// first five.
#[derive(Clone, Copy)]
enum BodyKind {
    Empty = 0,
    Bytes = 1,
    Json = 2,
    UnsafeJson = 3,
    JsonWhole = 4,
    Multipart = 5,
    Form = 6,
    Coded = 7,
}

/// Computes the fingerprint of `request` under `selection`, as defined above. It never fails: a selection is validated
/// when it is created.
#[must_use]
pub fn fingerprint_v1(request: &Request<'_>, selection: &Selection) -> [u8; 32] {
    let mut hash = Sha256::new();
    hash.update(DOMAIN);
    hash_head(&mut hash, request, selection, header_value);
    hash_body(&mut hash, request, selection.members());
    hash.finalize().into()
}

/// Computes the fingerprint of a request of which only the beginning is known, from the fingerprint of that beginning
/// in any version: SHA-256 over `holdfast-compared-first-v1` and it. So it never equals that of a whole request.
#[must_use]
pub fn partial_fingerprint(beginning: [u8; 32]) -> [u8; 32] {
    Sha256::new().chain_update(PARTIAL_DOMAIN).chain_update(beginning).finalize().into()
}

/// Hashes method, endpoint and selected headers, which follow the domain and precede the body. `value_of` normalizes
/// the value of a header.
fn hash_head<'a>(
    hash: &mut Sha256,
    request: &Request<'a>,
    selection: &Selection,
    value_of: impl Fn(&str, &'a [u8]) -> Cow<'a, [u8]>,
) {
    hash_field(hash, request.method.as_bytes());
    hash_field(hash, request.endpoint.as_bytes());
    hash_count(hash, selection.headers().len());
    for name in selection.headers() {
        hash_field(hash, name.as_bytes());
        hash_count(hash, lines(request, name).count());
        for value in lines(request, name) {
            hash_field(hash, &value_of(name, value));
        }
    }
}

/// Returns a header's value without blanks at its ends; for the content type only the essence.
fn header_value<'a>(name: &str, value: &'a [u8]) -> Cow<'a, [u8]> {
    if name == CONTENT_TYPE { Cow::Owned(essence(value)) } else { Cow::Borrowed(trim_blanks(value)) }
}

fn hash_body(hash: &mut Sha256, request: &Request<'_>, members: &Members) {
    let body = request.body;
    if body.is_empty() {
        return hash_kind_and_body(hash, BodyKind::Empty, body);
    }
    if !content_type(request).is_some_and(|value| is_json(&essence(value))) {
        return hash_kind_and_body(hash, BodyKind::Bytes, body);
    }
    match canonical_json::canonicalize(body, members, canonical_json::Numbers::Double) {
        Some(canonical_json::Canonical { text, whole: false }) => hash_kind_and_body(hash, BodyKind::Json, &text),
        Some(canonical_json::Canonical { text, whole: true }) => hash_kind_and_body(hash, BodyKind::JsonWhole, &text),
        None => hash_kind_and_body(hash, BodyKind::UnsafeJson, body),
    }
}

fn hash_kind_and_body(hash: &mut Sha256, kind: BodyKind, body: &[u8]) {
    hash.update([kind as u8]);
    hash_field(hash, body);
}

fn hash_field(hash: &mut Sha256, field: &[u8]) {
    hash_count(hash, field.len());
    hash.update(field);
}

fn hash_count(hash: &mut Sha256, count: usize) {
    hash.update((count as u64).to_be_bytes());
}

fn lines<'a>(request: &Request<'a>, name: &str) -> impl Iterator<Item = &'a [u8]> {
    request.headers.iter().filter(move |(line, _)| line.eq_ignore_ascii_case(name)).map(|(_, value)| *value)
}

/// Returns the value of the content type. `None` if there are several such lines, because servers differ in which one
/// they use.
fn content_type<'a>(request: &Request<'a>) -> Option<&'a [u8]> {
    let mut types = lines(request, CONTENT_TYPE);
    types.next().filter(|_| types.next().is_none())
}

fn is_json(essence: &[u8]) -> bool {
    essence == b"application/json" || (essence.contains(&b'/') && essence.ends_with(b"+json"))
}

/// The media type without its parameters, in lower case.
fn essence(content_type: &[u8]) -> Vec<u8> {
    let end = content_type.iter().position(|byte| *byte == b';').unwrap_or(content_type.len());
    trim_blanks(content_type.get(..end).unwrap_or_default()).to_ascii_lowercase()
}
