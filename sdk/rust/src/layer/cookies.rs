//! Stores and replays the cookies of a response, if the rules name `set-cookie`. They are credentials, so they are stored
//! under a reserved name, which other readers of an envelope drop and the store hides from operators.

use bytes::Bytes;
use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue};
use sha2::{Digest as _, Sha256};

use super::comparison::ReserveInput;
use super::service::Endpoint;
use crate::client::Envelope;
use crate::http::Rules;

/// The request headers that decide who gets stored cookies. Stored envelopes have their digest, so the list cannot change.
const CREDENTIALS: [&str; 4] = ["authorization", "cookie", "x-api-key", "api-key"];
const COOKIE: &str = "holdfast-cookie";
const OWNER: &str = "holdfast-cookie-owner";

/// Adds the cookies among the headers of a response to its envelope.
pub(super) fn add(envelope: Envelope, headers: &HeaderMap, rules: &Rules, request: &ReserveInput) -> Envelope {
    if !headers.contains_key(SET_COOKIE) || !rules.stores_header(&SET_COOKIE) {
        return envelope;
    }
    let cookies = headers.get_all(SET_COOKIE).iter().map(|value| Bytes::copy_from_slice(value.as_bytes()));
    cookies.fold(envelope.header(OWNER, named_owner(request).unwrap_or_else(|| owner(request))), |envelope, cookie| {
        envelope.header(COOKIE, cookie)
    })
}

/// Returns the stored cookies, if this request may have them.
pub(super) fn replayed(endpoint: &Endpoint, request: &ReserveInput, envelope: &Envelope) -> Vec<HeaderValue> {
    let Some((_, stored_owner)) = envelope.headers.iter().find(|(name, _)| name == OWNER) else { return Vec::new() };
    if *stored_owner != owner(request) && named_owner(request).is_none_or(|own| *stored_owner != own) {
        endpoint.shared.warnings.withheld_cookies(&endpoint.name);
        return Vec::new();
    }
    let cookies = envelope.headers.iter().filter(|(name, _)| name == COOKIE);
    cookies.filter_map(|(_, value)| HeaderValue::from_bytes(value).ok()).collect()
}

/// Identifies a caller that the service has named, whose credentials may differ in a retry.
fn named_owner(request: &ReserveInput) -> Option<String> {
    let id = request.caller.as_ref().filter(|_| !request.key.key.is_scoped())?;
    Some(hex::encode(Sha256::digest(format!("{}\ncaller\n{id}", request.key.key))))
}

/// Identifies the caller: by the scope in its key, or else by its credentials.
fn owner(request: &ReserveInput) -> String {
    let key = &request.key.key;
    let mut digest = Sha256::new_with_prefix(key.as_str());
    for name in CREDENTIALS.into_iter().filter(|_| !key.is_scoped()) {
        let lines: Vec<&[u8]> = request.compared.headers().get_all(name).iter().map(HeaderValue::as_bytes).collect();
        digest.update(b"\n");
        digest.update(lines.join(b"; ".as_slice()));
    }
    hex::encode(digest.finalize())
}
