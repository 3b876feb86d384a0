//! Responses of the layer that do not come from the application: code, status, headers and advice for the client. HTTP
//! clients get `application/problem+json` (RFC 9457), gRPC clients a status with the same data in its details.
//!
//! docs/reference/errors has a page for each code; a test compares them.

mod catalog;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

use super::profile::{Profile, RESULT};
use super::response_headers::{EPOCH, SHOULD_RETRY};
use super::rules::Rules;
use super::seconds_up;
use super::stored_response::Unavailable;

pub use self::catalog::Facts;

/// Why a request gets no response of the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The endpoint requires a key, and the request has none.
    KeyMissing,
    /// The key's header is malformed, too long or repeated, or the store rejects the key.
    KeyInvalid {
        /// Description of the problem.
        detail: String,
    },
    /// The request has no tenant, or lacks its scope.
    TenantMissing,
    /// The body of the request broke off.
    RequestUnreadable,
    /// The body of the request did not arrive in time.
    RequestTimeout {
        /// The time limit, in milliseconds.
        limit_ms: u64,
    },
    /// The key was used for another request.
    KeyReused,
    /// The key belongs to other credentials or another host name.
    OtherCaller,
    /// The application has failed without a response. Its retries get this in place of one.
    HandlerFailed,
    /// The key was granted for a fingerprint that cannot be compared with this request.
    NotComparable,
    /// The key is still being executed after the wait.
    InProgress {
        /// When to retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// An earlier attempt may have been executed; its outcome is unknown.
    OutcomeUnknown {
        /// The number of that attempt, from 1.
        attempt: u32,
    },
    /// A failed region may have executed the request.
    InDoubt {
        /// When to retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// The region does not know the key's epoch yet.
    Superseded {
        /// The epoch that the region knows.
        epoch: u64,
    },
    /// The store did not respond, and the endpoint fails closed.
    StoreUnavailable {
        /// The error.
        detail: String,
        /// When to retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// The store rejects the layer's call, because its settings are wrong.
    StoreRefused {
        /// The store's error.
        detail: String,
    },
    /// The key is older than the retention.
    KeyExpired,
    /// A rate limit for new keys is reached.
    RateLimited(Limit),
    /// A quota of stored keys or bytes is reached.
    QuotaExceeded(Limit),
    /// The request was executed, and its response is not stored.
    ReplayUnavailable {
        /// Why it is not stored.
        why: Unavailable,
        /// The status of the response.
        status: StatusCode,
        /// SHA-256 of the body in lower-case if known.
        sha256: Option<String>,
    },
    /// The gateway has no route for the request.
    RouteUnknown,
    /// The gateway rejects the head of the request, or the layer the signature of a webhook.
    RequestRefused {
        /// Description of the problem.
        detail: String,
    },
    /// The gateway does not support `CONNECT`.
    TunnelRefused,
    /// The gateway could not send the request to the upstream: nothing of it was written.
    UpstreamUnreachable {
        /// When to retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// The upstream did not begin its response in time.
    UpstreamTimeout {
        /// The time limit, in milliseconds.
        limit_ms: u64,
    },
    /// The connection to the upstream broke after a part of the request was written.
    UpstreamBroken,
    /// A limit on concurrent requests or on buffered bytes is reached.
    GatewayOverloaded {
        /// When to retry, in milliseconds.
        retry_after_ms: u64,
    },
}

/// A limit that was reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The store's name of the limit.
    pub name: String,
    /// The allowed amount, if known.
    pub quota: Option<Quota>,
    /// When to retry, in milliseconds.
    pub retry_after_ms: u64,
}

/// The amount that a limit allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The allowed number.
    pub amount: u64,
    /// The window in seconds; `None` for a limit on what exists at a time.
    pub window_s: Option<u64>,
}

/// Context that a response needs besides the refusal.
#[derive(Clone, Copy, Debug)]
pub struct ProblemContext<'a> {
    /// The endpoint's rules.
    pub rules: &'a Rules,
    /// `<home>/<partition>=<epoch>`, if the store returned it.
    pub epoch: Option<&'a str>,
    /// URL prefix of the error pages: `type` and `Link` append the code to it.
    pub pages: &'a str,
}

/// A complete response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProblemResponse {
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
/// Default challenge of a 401 (RFC 9110 section 15.5.2). The layer does not know how the service authenticates its
/// callers; a service with another scheme sets it in the builder.
const CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer realm=\"api\"");
/// `Allow` header of a 405 (RFC 9110 section 15.5.6): the methods that a gateway forwards if a route has them.
const PASSED_METHODS: HeaderValue = HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS");

impl Refusal {
    /// Creates the refusal of a new key by a limit. The store's name of the limit decides whether it is a quota, which
    /// only time or an operator frees, or a rate.
    #[must_use]
    pub fn limited(name: String, quota: Option<Quota>, retry_after_ms: u64) -> Self {
        let is_quota = name.ends_with("-keys") || name.ends_with("-bytes") || name == "endpoints";
        let limit = Limit { name, quota, retry_after_ms };
        if is_quota { Self::QuotaExceeded(limit) } else { Self::RateLimited(limit) }
    }

    /// Returns the stable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.facts().code
    }

    /// Returns the HTTP status under these rules.
    #[must_use]
    pub fn status(&self, rules: &Rules) -> StatusCode {
        match self {
            Self::KeyReused => rules.profile().mismatch(),
            Self::InProgress { .. } => rules.in_flight().status(),
            Self::KeyExpired => rules.profile().expired(),
            Self::KeyMissing
            | Self::KeyInvalid { .. }
            | Self::TenantMissing
            | Self::RequestUnreadable
            | Self::RequestTimeout { .. }
            | Self::OtherCaller
            | Self::HandlerFailed
            | Self::NotComparable
            | Self::OutcomeUnknown { .. }
            | Self::InDoubt { .. }
            | Self::Superseded { .. }
            | Self::StoreUnavailable { .. }
            | Self::StoreRefused { .. }
            | Self::RateLimited(_)
            | Self::QuotaExceeded(_)
            | Self::ReplayUnavailable { .. }
            | Self::RouteUnknown
            | Self::RequestRefused { .. }
            | Self::TunnelRefused
            | Self::UpstreamUnreachable { .. }
            | Self::UpstreamTimeout { .. }
            | Self::UpstreamBroken
            | Self::GatewayOverloaded { .. } => self.facts().status,
        }
    }

    /// Returns when to retry, in milliseconds, if a retry may get another response.
    #[must_use]
    pub fn retry_after_ms(&self) -> Option<u64> {
        match self {
            Self::InProgress { retry_after_ms }
            | Self::InDoubt { retry_after_ms }
            | Self::StoreUnavailable { retry_after_ms, .. }
            | Self::UpstreamUnreachable { retry_after_ms }
            | Self::GatewayOverloaded { retry_after_ms } => Some(*retry_after_ms),
            Self::RateLimited(limit) | Self::QuotaExceeded(limit) => Some(limit.retry_after_ms),
            // The client can retry in another region at once.
            Self::Superseded { .. } => Some(0),
            Self::KeyMissing
            | Self::KeyInvalid { .. }
            | Self::TenantMissing
            | Self::RequestUnreadable
            | Self::RequestTimeout { .. }
            | Self::OtherCaller
            | Self::HandlerFailed
            | Self::KeyReused
            | Self::NotComparable
            | Self::OutcomeUnknown { .. }
            | Self::StoreRefused { .. }
            | Self::KeyExpired
            | Self::ReplayUnavailable { .. }
            | Self::RouteUnknown
            | Self::RequestRefused { .. }
            | Self::TunnelRefused
            | Self::UpstreamTimeout { .. }
            | Self::UpstreamBroken => None,
        }
    }

    /// Returns the description of the problem, with advice.
    #[must_use]
    pub fn detail(&self) -> String {
        match self {
            Self::KeyMissing => "this request needs an idempotency key and has none: send a new key for each \
                                 operation, and the same one for its retries"
                .to_owned(),
            Self::KeyInvalid { detail } => detail.clone(),
            Self::TenantMissing => "the tenant of this request is unknown: send it with credentials".to_owned(),
            Self::RequestUnreadable => "the request body ended early: send the request again".to_owned(),
            Self::RequestTimeout { limit_ms } => format!("the request body did not arrive within {limit_ms} ms"),
            Self::OtherCaller => "the key was first used with other credentials or another host name, and that \
                                  request may have been executed: if it was yours, look up its result, and do not \
                                  send it again under a new key"
                .to_owned(),
            Self::HandlerFailed => "the service failed while it executed this request, and the work may have \
                                    happened: look up its result before you send it again under a new key"
                .to_owned(),
            Self::KeyReused => "the key was used for another request: use a new key for a new operation".to_owned(),
            Self::NotComparable => "this request cannot be compared with the first one of its key, so it may be \
                                    another request. It was not executed: send it the same way as the first one"
                .to_owned(),
            Self::InProgress { .. } => {
                "the same request has begun, and its outcome is not known yet: keep the key, and retry with it"
                    .to_owned()
            }
            Self::OutcomeUnknown { attempt } => format!(
                "attempt {attempt} may have been executed, and its outcome is unknown: this is not a failure. Keep the \
                 key, and check for the effect, or wait until the outcome is resolved"
            ),
            Self::InDoubt { .. } => {
                "an earlier request with this key may have been executed by a region that has failed, or before the store \
                 lost data. This request was not executed: retry with the same key until that region returns or is declared \
                 lost, or an operator runs `holdfast ctl accept-loss`. Use a new key only if this operation was never sent before"
                    .to_owned()
            }
            Self::Superseded { epoch } => format!(
                "this region is in epoch {epoch}, which is older than that of the key. The request was not executed: \
                 retry with the same key in another region"
            ),
            Self::StoreUnavailable { detail, .. } => {
                format!("{detail}. The request was not executed: retry with the same key")
            }
            Self::StoreRefused { detail } => format!("the store rejects the call of this service: {detail}"),
            Self::KeyExpired => {
                "the key is older than the retention, so it is unknown whether it was executed before. \
                                 The request was not executed now"
                    .to_owned()
            }
            Self::RateLimited(limit) => format!("the limit {:?} allows no new key now: retry later", limit.name),
            Self::QuotaExceeded(limit) => {
                format!("the quota {:?} is used up: retry later, or request a higher quota", limit.name)
            }
            Self::ReplayUnavailable { why: Unavailable::SizeExceeded, status, .. } => format!(
                "the request was executed with status {}, and its response was too large, is not kept by policy, \
                 or was erased: do not send it again",
                status.as_u16()
            ),
            Self::ReplayUnavailable { why: Unavailable::Streaming, status, .. } => format!(
                "the request was executed with status {}, and its response was streamed, not stored: \
                 do not send it again",
                status.as_u16()
            ),
            Self::RouteUnknown => "no route matches this host, method and path".to_owned(),
            Self::RequestRefused { detail } => detail.clone(),
            Self::TunnelRefused => "this gateway does not support CONNECT".to_owned(),
            Self::UpstreamUnreachable { .. } => {
                "the service behind this gateway does not accept connections. The request was not executed: retry with \
                 the same key"
                    .to_owned()
            }
            Self::UpstreamTimeout { limit_ms } => format!(
                "the service behind this gateway did not respond within {limit_ms} ms, and may have executed the \
                 request: retry with the same key"
            ),
            Self::UpstreamBroken => {
                "the connection to the service behind this gateway was lost, and the request may have been executed: \
                 retry with the same key"
                    .to_owned()
            }
            Self::GatewayOverloaded { .. } => {
                "this gateway has too many requests in progress. The request was not executed: retry later".to_owned()
            }
        }
    }

    /// Returns the HTTP response.
    #[must_use]
    pub fn http_response(&self, about: &ProblemContext<'_>) -> ProblemResponse {
        self.http_response_with(about, &self.detail_under(about.rules), false)
    }

    /// Returns the HTTP response with another description, and with the member `sealed` if `is_sealed` is set.
    pub(crate) fn http_response_with(
        &self,
        about: &ProblemContext<'_>,
        detail: &str,
        is_sealed: bool,
    ) -> ProblemResponse {
        let status = self.status(about.rules);
        let mut headers = self.headers(about);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, CHALLENGE);
        }
        if status == StatusCode::METHOD_NOT_ALLOWED {
            headers.insert(header::ALLOW, PASSED_METHODS);
        }
        ProblemResponse { status, headers, body: Bytes::from(self.problem(status, about, detail, is_sealed)) }
    }

    /// Returns the gRPC response: headers only, including the status.
    #[must_use]
    pub fn grpc_response(&self, about: &ProblemContext<'_>) -> ProblemResponse {
        self.grpc_response_with(about, &self.detail_under(about.rules))
    }

    /// Returns the gRPC response with another description.
    pub(crate) fn grpc_response_with(&self, about: &ProblemContext<'_>, detail: &str) -> ProblemResponse {
        let facts = self.facts_under(about.rules);
        let retryable = [("retryable".to_owned(), facts.retryable.to_string())];
        let mut details = ErrorDetails::with_error_info(facts.code, "holdfast", retryable);
        if let Some(retry_after_ms) = self.retry_after_ms() {
            details.set_retry_info(Some(core::time::Duration::from_millis(retry_after_ms)));
        }
        let status = Status::with_error_details(facts.grpc, detail, details);
        let mut headers = self.headers(about);
        headers.extend(status.into_http::<()>().into_parts().0.headers);
        ProblemResponse { status: StatusCode::OK, headers, body: Bytes::new() }
    }

    pub(crate) fn detail_under(&self, rules: &Rules) -> String {
        match rules.key_source().place().filter(|_| *self == Self::KeyMissing) {
            Some(place) => format!("{}. The key is {place}", self.detail()),
            None => self.detail(),
        }
    }

    fn headers(&self, about: &ProblemContext<'_>) -> HeaderMap {
        let facts = self.facts();
        let mut headers = HeaderMap::new();
        let mut put = |name: HeaderName, value: String| {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(name, value);
            }
        };
        if let Some(retry_after_ms) = self.retry_after_ms() {
            put(header::RETRY_AFTER, seconds_up(retry_after_ms).to_string());
        }
        if let Some(should_retry) = facts.should_retry {
            put(SHOULD_RETRY, should_retry.to_string());
        }
        if let Some(epoch) = about.epoch {
            put(EPOCH, epoch.to_owned());
        }
        if let Some(rejected) = facts.rejected.then_some("rejected").filter(|_| about.rules.profile() == Profile::Oasis)
        {
            put(RESULT, rejected.to_owned());
        }
        match self {
            Self::KeyMissing => put(header::LINK, format!("<{}{}>; rel=\"describedby\"", about.pages, facts.code)),
            Self::RateLimited(limit) | Self::QuotaExceeded(limit) => {
                put(RATE_LIMIT, format!("\"{}\";r=0;t={}", quotable(&limit.name), seconds_up(limit.retry_after_ms)));
                if let Some(Quota { amount, window_s }) = limit.quota {
                    let window = window_s.map(|window_s| format!(";w={window_s}")).unwrap_or_default();
                    put(RATE_LIMIT_POLICY, format!("\"{}\";q={amount}{window}", quotable(&limit.name)));
                }
            }
            Self::KeyInvalid { .. }
            | Self::TenantMissing
            | Self::RequestUnreadable
            | Self::RequestTimeout { .. }
            | Self::OtherCaller
            | Self::HandlerFailed
            | Self::KeyReused
            | Self::NotComparable
            | Self::InProgress { .. }
            | Self::OutcomeUnknown { .. }
            | Self::InDoubt { .. }
            | Self::Superseded { .. }
            | Self::StoreUnavailable { .. }
            | Self::StoreRefused { .. }
            | Self::KeyExpired
            | Self::ReplayUnavailable { .. }
            | Self::RouteUnknown
            | Self::RequestRefused { .. }
            | Self::TunnelRefused
            | Self::UpstreamUnreachable { .. }
            | Self::UpstreamTimeout { .. }
            | Self::UpstreamBroken
            | Self::GatewayOverloaded { .. } => {}
        }
        headers
    }

    fn problem(&self, status: StatusCode, about: &ProblemContext<'_>, detail: &str, is_sealed: bool) -> String {
        let (facts, pages) = (self.facts_under(about.rules), about.pages);
        let mut problem = format!(
            "{{\"type\":{},\"title\":{},\"status\":{},\"detail\":{},\"code\":{},\"retryable\":{}",
            quoted(&format!("{pages}{}", facts.code)),
            quoted(facts.title),
            status.as_u16(),
            quoted(detail),
            quoted(facts.code),
            facts.retryable,
        );
        if let Self::ReplayUnavailable { why, status, sha256 } = self {
            let reason = quoted(why.as_str());
            let sha256 = sha256.as_deref().map_or_else(|| "null".to_owned(), quoted);
            let stored =
                format!(",\"reason\":{reason},\"response\":{{\"status\":{},\"sha256\":{sha256}}}", status.as_u16());
            problem.push_str(&stored);
        }
        if is_sealed {
            problem.push_str(",\"sealed\":true");
        }
        if about.rules.profile() == Profile::Stripe {
            // Stripe's libraries build their exceptions from this member. RFC 9457 allows additional members.
            let (kind, code) = self.stripe_error(status, facts.code);
            let (kind, code, message) = (quoted(kind), quoted(code), quoted(detail));
            problem.push_str(&format!(",\"error\":{{\"type\":{kind},\"code\":{code},\"message\":{message}}}"));
        }
        problem.push('}');
        problem
    }

    /// Returns type and code of the error in Stripe's format.
    fn stripe_error(&self, status: StatusCode, code: &'static str) -> (&'static str, &'static str) {
        if matches!(self, Self::KeyReused) {
            return ("idempotency_error", code);
        }
        if matches!(self, Self::InProgress { .. }) {
            return ("invalid_request_error", "idempotency_key_in_use");
        }
        (if status.is_server_error() { "api_error" } else { "invalid_request_error" }, code)
    }
}

/// Encodes a text as a JSON string (RFC 8259 section 7).
fn quoted(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len().saturating_add(2));
    quoted.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\0'..='\x1f' => {
                // Writing to a string does not fail.
                let _ok = write!(quoted, "\\u{:04x}", u32::from(c));
            }
            plain => quoted.push(plain),
        }
    }
    quoted.push('"');
    quoted
}

/// Removes the characters that would need an escape in a quoted string of a header.
fn quotable(text: &str) -> String {
    text.chars().filter(|c| matches!(c, ' '..='~') && !matches!(c, '"' | '\\')).collect()
}
