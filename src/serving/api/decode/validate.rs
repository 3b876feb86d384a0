//! Validation rules for the fields of messages, one function for each.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::proto::v1;

use super::super::error::{ApiError, Code};
use crate::base::ids::{CallerDigest, EndpointName, Fingerprint, IdError, IdempotencyKey, Nonce, RecordKey, TenantId};
use crate::base::limits;
use crate::region::calls::Envelope;
use crate::rules::reservation::record::Checkpoint;
use crate::storage::codec::pb;

/// HTTP statuses (RFC 9110 section 15).
const STATUSES: std::ops::RangeInclusive<u32> = 100..=599;

/// Rules for the headers of one field: its name, the codes of its errors, and whether pseudo-headers of HTTP/2 are
/// allowed.
#[derive(Clone, Copy)]
struct HeaderRules {
    field: &'static str,
    malformed: Code,
    too_large: Code,
    allows_pseudo_headers: bool,
}

const ENVELOPE_HEADERS: HeaderRules = HeaderRules {
    field: "envelope.headers",
    malformed: Code::EnvelopeInvalid,
    too_large: Code::EnvelopeTooLarge,
    allows_pseudo_headers: false,
};

const DELIVERY_HEADERS: HeaderRules = HeaderRules {
    field: "delivery.headers",
    malformed: Code::InputInvalid,
    too_large: Code::InputInvalid,
    allows_pseudo_headers: true,
};

const REQUEST_HEADERS: HeaderRules = HeaderRules {
    field: "request.headers",
    malformed: Code::FingerprintInvalid,
    too_large: Code::FingerprintInvalid,
    allows_pseudo_headers: true,
};

pub(super) fn invalid(code: Code, field: &'static str, detail: impl Into<String>) -> ApiError {
    ApiError::Input { code, field, detail: detail.into() }
}

fn id_error(code: Code, field: &'static str) -> impl Fn(IdError) -> ApiError {
    move |error| invalid(code, field, error.to_string())
}

pub(super) fn tenant(name: &str) -> Result<TenantId, ApiError> {
    TenantId::parse(name).map_err(id_error(Code::TenantInvalid, "tenant"))
}

pub(super) fn record_key(tenant: &str, key: &str) -> Result<RecordKey, ApiError> {
    let tenant = self::tenant(tenant)?;
    let key = IdempotencyKey::parse(key).map_err(|error| invalid(Code::KeyInvalid, "key", error.to_string()))?;
    Ok(RecordKey { tenant, key })
}

pub(super) fn endpoint(name: &str) -> Result<EndpointName, ApiError> {
    EndpointName::parse(name).map_err(id_error(Code::EndpointInvalid, "endpoint"))
}

/// Parses the nonce of an attempt. `None` if it is empty.
pub(super) fn nonce(bytes: &[u8]) -> Result<Option<Nonce>, ApiError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Nonce::parse(bytes).map(Some).map_err(id_error(Code::NonceInvalid, "nonce"))
}

/// Parses the digest of a request's caller. `None` if it is empty.
pub(super) fn caller(bytes: &[u8]) -> Result<Option<CallerDigest>, ApiError> {
    let wrong =
        |_| invalid(Code::InputInvalid, "caller", format!("caller has {} bytes: send 16, or none", bytes.len()));
    (!bytes.is_empty()).then(|| bytes.try_into().map(CallerDigest).map_err(wrong)).transpose()
}

/// Parses a digest that the caller computed.
pub(super) fn client_digest(digest: &Bytes) -> Result<Fingerprint, ApiError> {
    if digest.is_empty() || digest.len() > limits::MAX_FINGERPRINT_BYTES {
        let most = limits::MAX_FINGERPRINT_BYTES;
        let detail = format!("fingerprint has {} bytes: send 1 to {most}", digest.len());
        return Err(invalid(Code::FingerprintInvalid, "fingerprint", detail));
    }
    Ok(Fingerprint { version: 0, selection: 0, digest: digest.as_ref().into(), owner: None })
}

/// Checks the text of a token. The store parses it.
pub(super) fn token(text: String) -> Result<String, ApiError> {
    if text.is_empty() || text.len() > limits::MAX_TOKEN_BYTES {
        let most = limits::MAX_TOKEN_BYTES;
        let detail = format!("token has {} bytes, not 1 to {most}: send the one that reserve returned", text.len());
        return Err(invalid(Code::TokenInvalid, "token", detail));
    }
    if !has_only(text.as_bytes(), |byte| byte.is_ascii_graphic()) {
        let detail = "token has an invalid character: send it exactly as reserve returned it";
        return Err(invalid(Code::TokenInvalid, "token", detail));
    }
    Ok(text)
}

pub(super) fn lease_ms(lease_ms: u32) -> Result<u32, ApiError> {
    if limits::LEASE_MS.contains(&lease_ms) {
        return Ok(lease_ms);
    }
    let (least, most) = (limits::LEASE_MS.start(), limits::LEASE_MS.end());
    let detail = format!("lease_ms is {lease_ms}: send {least} to {most}");
    Err(invalid(Code::LeaseInvalid, "lease_ms", detail))
}

pub(super) fn wait(wait_ms: u32) -> Result<Duration, ApiError> {
    if wait_ms <= limits::MAX_WAIT_MS {
        return Ok(Duration::from_millis(u64::from(wait_ms)));
    }
    let detail = format!("wait_ms is {wait_ms}: send 0 to {}", limits::MAX_WAIT_MS);
    Err(invalid(Code::WaitInvalid, "wait_ms", detail))
}

pub(super) fn retention_ms(retention_ms: u64) -> Result<u64, ApiError> {
    if limits::RETENTION_MS.contains(&retention_ms) {
        return Ok(retention_ms);
    }
    let (least, most) = (limits::RETENTION_MS.start(), limits::RETENTION_MS.end());
    let detail = format!("retention_ms is {retention_ms}: send {least} to {most}");
    Err(invalid(Code::RetentionInvalid, "retention_ms", detail))
}

pub(super) fn client_version(text: &str) -> Result<(), ApiError> {
    if text.len() > limits::MAX_CLIENT_VERSION_BYTES || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        let most = limits::MAX_CLIENT_VERSION_BYTES;
        let detail = format!("client_version is not 0 to {most} visible ascii characters, such as acme-pay/2.3.1");
        return Err(invalid(Code::InputInvalid, "client_version", detail));
    }
    Ok(())
}

/// Makes a text fit for the story of a key: short, and safe to print. It is never refused, because a caller of the service
/// may have chosen it, and it only informs a person.
pub(super) fn story_text(text: String) -> String {
    let is_printable = |character: char| matches!(character, ' '..='~');
    if text.len() <= limits::MAX_STORY_TEXT_BYTES && text.chars().all(is_printable) {
        return text;
    }
    text.chars().take(limits::MAX_STORY_TEXT_BYTES).map(|one| if is_printable(one) { one } else { '?' }).collect()
}

/// Checks a text that is kept in a key's history or in the audit log: one line.
pub(super) fn audit_text(field: &'static str, text: String, most: usize) -> Result<String, ApiError> {
    if text.trim().is_empty() || text.len() > most {
        let detail = format!("{field} has {} bytes: send 1 to {most}, and not only white space", text.len());
        return Err(invalid(Code::InputInvalid, field, detail));
    }
    if text.chars().any(char::is_control) {
        let detail = format!("{field} has a control character: send one line of text");
        return Err(invalid(Code::InputInvalid, field, detail));
    }
    Ok(text)
}

pub(super) fn checkpoint(checkpoint: v1::CheckpointData) -> Result<Checkpoint, ApiError> {
    let v1::CheckpointData { name, data } = checkpoint;
    let refuse = |field, detail: String| Err(invalid(Code::CheckpointInvalid, field, detail));
    if name.is_empty() || name.len() > limits::MAX_CHECKPOINT_NAME_BYTES {
        let most = limits::MAX_CHECKPOINT_NAME_BYTES;
        return refuse("checkpoint.name", format!("checkpoint name has {} bytes: send 1 to {most}", name.len()));
    }
    if name.chars().any(char::is_control) {
        return refuse("checkpoint.name", "checkpoint name has a control character: send one line of text".to_owned());
    }
    if data.len() > limits::MAX_CHECKPOINT_DATA_BYTES {
        let most = limits::MAX_CHECKPOINT_DATA_BYTES;
        return refuse("checkpoint.data", format!("checkpoint data has {} bytes: send at most {most}", data.len()));
    }
    Ok(Checkpoint::new(name.into(), data.as_ref().into()))
}

pub(crate) fn envelope(envelope: v1::Envelope, max_body_bytes: usize) -> Result<Envelope, ApiError> {
    let v1::Envelope { status, headers, body } = envelope;
    let status = if STATUSES.contains(&status) { u16::try_from(status).ok() } else { None };
    let Some(status) = status else {
        let detail = "envelope status is not an http status: send 100 to 599";
        return Err(invalid(Code::EnvelopeInvalid, "envelope.status", detail));
    };
    if body.len() > max_body_bytes {
        let detail = format!(
            "envelope body has {} bytes: this node accepts at most {max_body_bytes}, by its setting max_envelope_body_bytes",
            body.len()
        );
        return Err(invalid(Code::EnvelopeTooLarge, "envelope.body", detail));
    }
    check_headers(&headers, ENVELOPE_HEADERS)?;
    let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
    Ok(Envelope { status, headers, body })
}

/// The worker of a Reserve. Empty for the kinds of work that strangers can make fail, which are never paused.
pub(super) fn worker(kind: i32, name: String) -> Result<String, ApiError> {
    if name.len() > limits::MAX_WORKER_BYTES {
        let detail = format!("worker has {} bytes: send at most {}", name.len(), limits::MAX_WORKER_BYTES);
        return Err(invalid(Code::InputInvalid, "worker", detail));
    }
    Ok(match v1::WorkKind::try_from(kind) {
        Ok(v1::WorkKind::Job | v1::WorkKind::SignedWebhook) => name,
        Ok(v1::WorkKind::Unspecified | v1::WorkKind::UnverifiedWebhook) | Err(_) => String::new(),
    })
}

/// A delivery that can be sent again as it is.
pub(super) fn delivery(delivery: v1::Request) -> Result<pb::Delivery, ApiError> {
    let v1::Request { method, path, headers, body, partial } = delivery;
    let refuse = |field, detail: String| Err(invalid(Code::InputInvalid, field, detail));
    if !is_token(&method) || method.len() > limits::MAX_ENDPOINT_BYTES {
        return refuse("delivery.method", "the method is not an http token: send one such as POST".to_owned());
    }
    let most = limits::MAX_DELIVERY_PATH_BYTES;
    if !path.starts_with('/') || path.len() > most || http::uri::PathAndQuery::try_from(&*path).is_err() {
        return refuse(
            "delivery.path",
            format!("the path is not valid: send it as it came, with at most {most} bytes"),
        );
    }
    let most = limits::MAX_FINGERPRINTED_BODY_BYTES;
    if partial || body.len() > most {
        return refuse(
            "delivery.body",
            format!("the body is too long to be kept: send a whole one of at most {most} bytes"),
        );
    }
    check_headers(&headers, DELIVERY_HEADERS)?;
    // Servers of HTTP/2 list `:path` and the like among the headers. No client can send those as such.
    let headers = headers.into_iter().filter(|header| !header.name.starts_with(':'));
    let headers = headers.map(|v1::Header { name, value }| pb::Header { name, value }).collect();
    Ok(pb::Delivery { method, path, headers, body })
}

pub(super) fn request_headers(headers: &[v1::Header]) -> Result<(), ApiError> {
    check_headers(headers, REQUEST_HEADERS)
}

pub(super) fn fingerprinted_body(body: &[u8]) -> Result<(), ApiError> {
    if body.len() <= limits::MAX_FINGERPRINTED_BODY_BYTES {
        return Ok(());
    }
    let most = limits::MAX_FINGERPRINTED_BODY_BYTES;
    let detail = format!("request body has {} bytes: send at most {most}, or your own fingerprint", body.len());
    Err(invalid(Code::FingerprintInvalid, "request.body", detail))
}

pub(super) fn method(method: &str) -> Result<(), ApiError> {
    if is_token(method) && method.len() <= limits::MAX_ENDPOINT_BYTES {
        return Ok(());
    }
    let detail = "request method is not an http token: send the original method, such as POST";
    Err(invalid(Code::FingerprintInvalid, "request.method", detail))
}

/// The path without its query, for the default name of an endpoint.
pub(super) fn path(target: &str) -> Result<&str, ApiError> {
    let path = target.split(['?', '#']).next().unwrap_or_default();
    if path.starts_with('/') {
        return Ok(path);
    }
    let detail = "request path does not begin with /: send the original path, or set endpoint";
    Err(invalid(Code::FingerprintInvalid, "request.path", detail))
}

fn check_headers(headers: &[v1::Header], rules: HeaderRules) -> Result<(), ApiError> {
    let HeaderRules { field, malformed, too_large, allows_pseudo_headers: pseudo } = rules;
    if headers.len() > limits::MAX_HEADERS {
        let detail = format!("there are {} headers: send at most {}", headers.len(), limits::MAX_HEADERS);
        return Err(invalid(too_large, field, detail));
    }
    let bytes = headers.iter().map(|header| header.name.len().saturating_add(header.value.len()));
    let bytes = bytes.fold(0, usize::saturating_add);
    if bytes > limits::MAX_HEADER_BYTES {
        let most = limits::MAX_HEADER_BYTES;
        return Err(invalid(too_large, field, format!("headers have {bytes} bytes together: send at most {most}")));
    }
    for (at, header) in headers.iter().enumerate() {
        if header.name.len() > limits::MAX_HEADER_NAME_BYTES {
            let most = limits::MAX_HEADER_NAME_BYTES;
            let detail = format!("header {at} has a name of {} bytes: send at most {most}", header.name.len());
            return Err(invalid(too_large, field, detail));
        }
        let name = if pseudo { header.name.strip_prefix(':').unwrap_or(&header.name) } else { &header.name };
        if !is_token(name) {
            let detail = format!("the name of header {at} is not an http token (rfc 9110 section 5.6.2)");
            return Err(invalid(malformed, field, detail));
        }
        if !has_only(&header.value, is_field_byte) {
            let detail = format!("header {at} has a control character in its value, such as cr, lf or nul");
            return Err(invalid(malformed, field, detail));
        }
    }
    Ok(())
}

/// Whether all bytes are allowed. Unlike `all` it does not stop early, so the compiler checks 16 bytes at a time.
fn has_only(bytes: &[u8], is_allowed: impl Fn(u8) -> bool) -> bool {
    bytes.iter().fold(true, |are_allowed, byte| are_allowed & is_allowed(*byte))
}

/// A token of RFC 9110 section 5.6.2.
fn is_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

/// Whether a byte may be in a field value (RFC 9110 section 5.5): visible ASCII, space, tab and obs-text.
fn is_field_byte(byte: u8) -> bool {
    byte == b'\t' || (byte >= b' ' && byte != 0x7f)
}
