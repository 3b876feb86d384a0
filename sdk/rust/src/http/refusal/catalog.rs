//! Constant properties of each refusal: codes, titles, statuses and advice.

use http::StatusCode;
use tonic::Code;

use super::{Refusal, Rules};

/// The constant properties of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    /// The stable error code.
    pub code: &'static str,
    /// A short description.
    pub title: &'static str,
    /// The HTTP status of the default profile.
    pub status: StatusCode,
    /// The gRPC code.
    pub grpc: Code,
    /// Whether to retry the same request soon. `false` does not mean that it has failed: after `outcome-unknown`, a later
    /// retry gets the outcome once that is recorded.
    pub retryable: bool,
    /// The value of `Stripe-Should-Retry`; `None` if the status is sufficient.
    pub should_retry: Option<bool>,
    /// Whether OASIS clients get `Repeatability-Result: rejected`.
    pub rejected: bool,
}

/// Creates a row without advice.
const fn row(code: &'static str, title: &'static str, status: StatusCode, grpc: Code, retryable: bool) -> Facts {
    Facts { code, title, status, grpc, retryable, should_retry: None, rejected: false }
}

impl Facts {
    /// Sets `Stripe-Should-Retry`, where the status alone would mislead a client.
    const fn with_should_retry(self, should_retry: bool) -> Self {
        Self { should_retry: Some(should_retry), ..self }
    }

    const fn rejected(self) -> Self {
        Self { rejected: true, ..self }
    }
}

impl Refusal {
    /// All codes.
    pub const CODES: [&str; 26] = [
        "key-missing",
        "key-invalid",
        "tenant-missing",
        "request-unreadable",
        "request-timeout",
        "other-caller",
        "handler-failed",
        "key-reused",
        "request-not-comparable",
        "in-progress",
        "outcome-unknown",
        "in-doubt",
        "superseded",
        "store-unavailable",
        "store-refused",
        "key-expired",
        "rate-limited",
        "quota-exceeded",
        "replay-unavailable",
        "route-unknown",
        "request-refused",
        "tunnel-refused",
        "upstream-unreachable",
        "upstream-timeout",
        "upstream-broken",
        "gateway-overloaded",
    ];

    /// Returns the properties at an endpoint. At a webhook [`Refusal::RequestRefused`] is `signature-invalid`, which has
    /// no variant of its own because programs match this enum exhaustively.
    #[must_use]
    pub fn facts_under(&self, rules: &Rules) -> Facts {
        match matches!(self, Self::RequestRefused { .. }) && rules.key_source().as_webhook().is_some() {
            true => {
                Facts { code: "signature-invalid", title: "The signature of the webhook is not valid", ..self.facts() }
            }
            false => self.facts(),
        }
    }

    /// Returns the constant properties of the refusal.
    #[must_use]
    pub const fn facts(&self) -> Facts {
        use StatusCode as S;
        match self {
            Self::KeyMissing => {
                row("key-missing", "The idempotency key is missing", S::BAD_REQUEST, Code::InvalidArgument, false)
                    .rejected()
            }
            Self::KeyInvalid { .. } => {
                row("key-invalid", "The idempotency key is not valid", S::BAD_REQUEST, Code::InvalidArgument, false)
                    .rejected()
            }
            Self::TenantMissing => row(
                "tenant-missing",
                "The tenant of the request is unknown",
                S::UNAUTHORIZED,
                Code::Unauthenticated,
                false,
            ),
            Self::RequestUnreadable => {
                row("request-unreadable", "The request cannot be read", S::BAD_REQUEST, Code::InvalidArgument, true)
            }
            Self::RequestTimeout { .. } => row(
                "request-timeout",
                "The request did not arrive in time",
                S::REQUEST_TIMEOUT,
                Code::DeadlineExceeded,
                true,
            ),
            Self::OtherCaller => {
                let (code, title) = ("other-caller", "The idempotency key was used by another caller");
                row(code, title, S::CONFLICT, Code::FailedPrecondition, false).with_should_retry(false)
            }
            Self::HandlerFailed => {
                let (code, title) = ("handler-failed", "The service has failed to execute the request");
                row(code, title, S::INTERNAL_SERVER_ERROR, Code::Internal, false).with_should_retry(false)
            }
            Self::KeyReused => {
                let (code, title) = ("key-reused", "The idempotency key was used for another request");
                row(code, title, S::CONFLICT, Code::InvalidArgument, false).with_should_retry(false).rejected()
            }
            Self::NotComparable => {
                let (code, title) =
                    ("request-not-comparable", "The request cannot be compared with the key's first one");
                row(code, title, S::CONFLICT, Code::FailedPrecondition, false).with_should_retry(false)
            }
            Self::InProgress { .. } => {
                row("in-progress", "The same request is being executed", S::CONFLICT, Code::Aborted, true)
                    .with_should_retry(true)
            }
            Self::OutcomeUnknown { .. } => {
                let (code, title) = ("outcome-unknown", "It is not known whether an earlier attempt was executed");
                row(code, title, S::CONFLICT, Code::FailedPrecondition, false).with_should_retry(false)
            }
            Self::InDoubt { .. } => {
                let (code, title) = ("in-doubt", "A failed region may have executed the request");
                row(code, title, S::SERVICE_UNAVAILABLE, Code::Unavailable, true)
            }
            Self::Superseded { .. } => {
                row("superseded", "This region is behind", S::SERVICE_UNAVAILABLE, Code::Unavailable, true)
            }
            Self::StoreUnavailable { .. } => {
                row("store-unavailable", "The store is not available", S::SERVICE_UNAVAILABLE, Code::Unavailable, true)
            }
            Self::StoreRefused { .. } => {
                let (code, title) = ("store-refused", "The store rejects the call of the service");
                row(code, title, S::INTERNAL_SERVER_ERROR, Code::Internal, false).with_should_retry(false)
            }
            Self::KeyExpired => {
                let (code, title) = ("key-expired", "The idempotency key is older than the retention");
                row(code, title, S::BAD_REQUEST, Code::FailedPrecondition, false).rejected()
            }
            Self::RateLimited(_) => {
                let (code, title) = ("rate-limited", "Too many new keys at a time");
                row(code, title, S::TOO_MANY_REQUESTS, Code::ResourceExhausted, true)
            }
            Self::QuotaExceeded(_) => {
                let (code, title) = ("quota-exceeded", "A quota of stored keys is used up");
                row(code, title, S::TOO_MANY_REQUESTS, Code::ResourceExhausted, true)
            }
            Self::ReplayUnavailable { .. } => {
                let (code, title) = ("replay-unavailable", "The request was executed, and its response is not stored");
                row(code, title, S::CONFLICT, Code::FailedPrecondition, false).with_should_retry(false)
            }
            Self::RouteUnknown => {
                row("route-unknown", "No route matches the request", S::NOT_FOUND, Code::Unimplemented, false)
            }
            Self::RequestRefused { .. } => row(
                "request-refused",
                "The head of the request is refused",
                S::BAD_REQUEST,
                Code::InvalidArgument,
                false,
            ),
            Self::TunnelRefused => {
                row("tunnel-refused", "Tunnels are not supported", S::METHOD_NOT_ALLOWED, Code::Unimplemented, false)
            }
            Self::UpstreamUnreachable { .. } => {
                let (code, title) = ("upstream-unreachable", "The service does not accept connections");
                row(code, title, S::BAD_GATEWAY, Code::Unavailable, true).with_should_retry(true)
            }
            Self::UpstreamTimeout { .. } => {
                let (code, title) = ("upstream-timeout", "The service did not respond in time");
                row(code, title, S::GATEWAY_TIMEOUT, Code::DeadlineExceeded, true).with_should_retry(true)
            }
            Self::UpstreamBroken => {
                let (code, title) = ("upstream-broken", "The connection to the service was lost");
                row(code, title, S::BAD_GATEWAY, Code::Unavailable, true).with_should_retry(true)
            }
            Self::GatewayOverloaded { .. } => {
                let (code, title) = ("gateway-overloaded", "The service has too many requests");
                row(code, title, S::SERVICE_UNAVAILABLE, Code::ResourceExhausted, true)
            }
        }
    }
}
