//! All failures of the API, with their gRPC and HTTP status codes.
//!
//! Outcomes are not failures: a mismatch or a key in progress is a normal response. A failure says whether it is
//! *definite*: nothing was done and nothing will be. `docs/reference/errors` has a page for each code, and a test
//! compares the two.

mod reporting;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use holdfast_client::proto::v1;
use http::{HeaderName, HeaderValue, StatusCode, header};
use tonic::{Code as Grpc, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::base::limits;
use crate::region::failure::{CallError, Cause, Certainty, Failure, InvalidInput, LeaderNode};
use crate::router::cluster::ChangeError;
use crate::router::proto_convert::millis;
use crate::rules::cluster_config::access::AccessRefusal;

pub(super) use self::reporting::write_metrics;

/// Value of `ErrorInfo.domain`.
pub(crate) const DOMAIN: &str = "holdfast";

/// Header with the address of the public API of the partition's leader, if that is another node.
pub(super) const LEADER_HEADER: HeaderName = HeaderName::from_static("holdfast-leader");

/// Bytes of an error message: it repeats some of the input, which may be large, and gRPC sends it in a header.
const MAX_MESSAGE_BYTES: usize = 512;

/// Retry time after a failure of unknown duration.
const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Retry time while the disk is nearly full: an operator has to free space first.
const DISK_RETRY_AFTER: Duration = Duration::from_secs(10);

/// Properties of an error code.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    /// The stable code, as in problems and in `ErrorInfo.reason`.
    pub code: &'static str,
    /// The meaning, in a few words.
    pub title: &'static str,
    /// The HTTP status.
    pub http: StatusCode,
    /// The gRPC code.
    pub grpc: Grpc,
    /// The same request may succeed later.
    pub retryable: bool,
    /// Nothing was done, and nothing will be.
    pub definite: bool,
    /// The text of the page in `docs/reference/errors`.
    pub page: &'static str,
}

/// Declares [`Code`] with its properties, so that no code can lack one of them or its page.
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $title:literal, $http:ident, $grpc:ident, retryable $retryable:literal, definite $definite:literal;)*) => {
        /// The stable error codes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $($(#[$doc])* $name,)*
        }

        impl Code {
            /// Every code, in the order in which the index of pages lists them.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Properties of this code.
            #[must_use]
            pub const fn facts(self) -> Facts {
                match self {
                    $(Self::$name => Facts {
                        code: $code,
                        title: $title,
                        http: StatusCode::$http,
                        grpc: Grpc::$grpc,
                        retryable: $retryable,
                        definite: $definite,
                        page: include_str!(concat!("../../../docs/reference/errors/", $code, ".md")),
                    },)*
                }
            }
        }
    };
}

codes! {
    /// The caller has no valid credential.
    Unauthenticated = "unauthenticated", "The caller is not authenticated", UNAUTHORIZED, Unauthenticated, retryable false, definite true;
    /// The caller's credential does not allow the call.
    Forbidden = "forbidden", "The caller may not make this call", FORBIDDEN, PermissionDenied, retryable false, definite true;
    /// The idempotency key is malformed, names an unknown home, or has a time too far ahead.
    KeyInvalid = "key-invalid", "The idempotency key is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The tenant's name is malformed.
    TenantInvalid = "tenant-invalid", "The tenant's name is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The tenant does not exist.
    TenantUnknown = "tenant-unknown", "There is no such tenant", NOT_FOUND, NotFound, retryable false, definite true;
    /// The tenant is closed.
    TenantClosed = "tenant-closed", "The tenant is closed", FORBIDDEN, PermissionDenied, retryable false, definite true;
    /// The tenant cannot be created or changed as requested.
    TenantRefused = "tenant-refused", "The tenant cannot be created or changed in this way", CONFLICT, FailedPrecondition, retryable false, definite true;
    /// The policies are invalid.
    PoliciesRefused = "policies-refused", "The policies are refused", CONFLICT, FailedPrecondition, retryable false, definite true;
    /// The endpoint's name is malformed.
    EndpointInvalid = "endpoint-invalid", "The endpoint's name is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// There is neither a digest nor a request, there are both, or one is malformed.
    FingerprintInvalid = "fingerprint-invalid", "The request's fingerprint is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The nonce is malformed.
    NonceInvalid = "nonce-invalid", "The nonce is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The token belongs to another cluster or key.
    TokenInvalid = "token-invalid", "The token is not valid for this key", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The lease is too short or too long.
    LeaseInvalid = "lease-invalid", "The lease is out of bounds", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The wait is too long.
    WaitInvalid = "wait-invalid", "The wait is out of bounds", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The retention is too short or too long.
    RetentionInvalid = "retention-invalid", "The retention is out of bounds", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The envelope's status or headers are malformed.
    EnvelopeInvalid = "envelope-invalid", "The response envelope is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The envelope's body or headers are too large.
    EnvelopeTooLarge = "envelope-too-large", "The response envelope is too large", PAYLOAD_TOO_LARGE, InvalidArgument, retryable false, definite true;
    /// The checkpoint is malformed or too large.
    CheckpointInvalid = "checkpoint-invalid", "The checkpoint is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The verdict is incomplete or contradicts itself.
    VerdictInvalid = "verdict-invalid", "The verdict is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// Another field is malformed.
    InputInvalid = "input-invalid", "A field is not valid", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The message does not parse.
    BodyInvalid = "body-invalid", "The message cannot be read", BAD_REQUEST, InvalidArgument, retryable false, definite true;
    /// The message is larger than any valid one.
    BodyTooLarge = "body-too-large", "The message is too large", PAYLOAD_TOO_LARGE, InvalidArgument, retryable false, definite true;
    /// The message did not arrive in time.
    BodyTimeout = "body-timeout", "The message did not arrive in time", REQUEST_TIMEOUT, Unavailable, retryable true, definite true;
    /// The message has an unsupported media type.
    ContentTypeUnsupported = "content-type-unsupported", "The content type is not supported", UNSUPPORTED_MEDIA_TYPE, InvalidArgument, retryable false, definite true;
    /// The message is compressed.
    EncodingUnsupported = "unsupported-encoding", "Compressed messages are not supported", UNSUPPORTED_MEDIA_TYPE, Unimplemented, retryable false, definite true;
    /// The path does not exist.
    PathUnknown = "path-unknown", "The path does not exist", NOT_FOUND, Unimplemented, retryable false, definite true;
    /// The path does not support the method.
    MethodNotAllowed = "method-not-allowed", "The path does not support this method", METHOD_NOT_ALLOWED, Unimplemented, retryable false, definite true;
    /// The store has no record of the key.
    KeyUnknown = "key-unknown", "The store has no record of this key", NOT_FOUND, NotFound, retryable false, definite true;
    /// The key was reserved with a fingerprint that cannot be compared with this request.
    RequestNotComparable = "request-not-comparable", "The request cannot be compared with the key's first one", CONFLICT, FailedPrecondition, retryable false, definite true;
    /// A region that was declared lost, or restored, may have granted the key.
    GrantUnknown = "grant-unknown", "It is unknown whether this key was granted", CONFLICT, FailedPrecondition, retryable false, definite true;
    /// The node lacks events after the position of a watch.
    PositionGone = "position-gone", "The events after this position are gone", GONE, FailedPrecondition, retryable false, definite true;
    /// A queue or another resource of the node is full.
    Overloaded = "overloaded", "The node is overloaded", TOO_MANY_REQUESTS, ResourceExhausted, retryable true, definite true;
    /// The data disk is nearly full.
    DiskLow = "disk-low", "The data disk is nearly full", SERVICE_UNAVAILABLE, ResourceExhausted, retryable true, definite true;
    /// The key's partition cannot serve the call. Nothing was done.
    StoreUnavailable = "store-unavailable", "The store is not available", SERVICE_UNAVAILABLE, Unavailable, retryable true, definite true;
    /// A change of members or leaders is refused. Nothing was changed.
    ChangeRefused = "change-refused", "The change is refused", CONFLICT, FailedPrecondition, retryable false, definite true;
    /// No backup can be made now. Nothing was done.
    BackupRefused = "backup-refused", "No backup can be made", CONFLICT, FailedPrecondition, retryable false, definite true;
    /// Whether the call was executed is unknown.
    OutcomeIndefinite = "outcome-indefinite", "It is unknown whether the call was executed", SERVICE_UNAVAILABLE, Unavailable, retryable true, definite false;
}

impl Code {
    /// Parses a code.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.facts().code == text)
    }
}

/// Why a call has no outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// The caller is refused.
    #[error(transparent)]
    Access(#[from] AccessRefusal),
    /// One field is invalid.
    #[error("{detail}")]
    Input {
        /// The code of the error.
        code: Code,
        /// Name of the field, as in the .proto files.
        field: &'static str,
        /// The value that was sent, and what to send instead.
        detail: String,
    },
    /// The message does not parse.
    #[error("{0}")]
    Body(String),
    /// The message is larger than any valid one.
    #[error("the message has more than {most_bytes} bytes")]
    BodyTooLarge {
        /// Bytes of the largest message.
        most_bytes: usize,
    },
    /// The message did not arrive in time.
    #[error("the message did not arrive within {} ms", limits::BODY_TIMEOUT_MS)]
    BodyTimeout,
    /// Unfinished messages use as much memory as they may.
    #[error("the node has reached its limit for unfinished messages")]
    TooManyMessages,
    /// The message has an unsupported media type.
    #[error("the content type is {got:?}: send application/json (curl: -H 'content-type: application/json')")]
    ContentType {
        /// The media type that was sent. Empty if there was none.
        got: String,
    },
    /// The message is compressed.
    #[error("the content encoding is {got:?}: send the message uncompressed")]
    Encoding {
        /// The content coding that was sent.
        got: String,
    },
    /// The path does not exist.
    #[error("the path {path:?} does not exist: /openapi.json lists all paths")]
    PathUnknown {
        /// The requested path.
        path: String,
    },
    /// The path does not support the method.
    #[error("this path does not support the method {method}: the allow header lists those that it supports")]
    MethodNotAllowed {
        /// The method that was sent.
        method: String,
    },
    /// The store has no record of the key.
    #[error("the tenant has no record of this key: it was never granted, or its record was removed")]
    KeyUnknown,
    /// The node lacks events after the position of a watch.
    #[error(
        "this node lacks events after the position: take a new position, list the keys again, and watch from there"
    )]
    PositionGone,
    /// A response lacks a part, although the router checks that it is complete.
    #[error("the response is incomplete: retry with the same key")]
    ResponseIncomplete,
    /// The change of members or leaders is refused.
    #[error("{0}")]
    ChangeRefused(String),
    /// No backup can be made.
    #[error("{0}")]
    BackupRefused(&'static str),
    /// The region returned a failure.
    #[error(transparent)]
    Failure(#[from] CallError),
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        Self::Failure(CallError { failure, leader: None })
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Refused(reason) => Self::ChangeRefused(reason),
            ChangeError::NotLeader { .. } => Self::ChangeRefused(error.to_string()),
            ChangeError::Unknown(_) => Self::from(Cause::other(error.to_string(), DEFAULT_RETRY_AFTER).indefinite()),
        }
    }
}

impl ApiError {
    /// The stable code.
    #[must_use]
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Access(refusal) if refusal.is_forbidden() => Code::Forbidden,
            Self::Access(_) => Code::Unauthenticated,
            Self::Input { code, .. } => *code,
            Self::Body(_) => Code::BodyInvalid,
            Self::BodyTooLarge { .. } => Code::BodyTooLarge,
            Self::BodyTimeout => Code::BodyTimeout,
            Self::TooManyMessages => Code::Overloaded,
            Self::ContentType { .. } => Code::ContentTypeUnsupported,
            Self::Encoding { .. } => Code::EncodingUnsupported,
            Self::PathUnknown { .. } => Code::PathUnknown,
            Self::MethodNotAllowed { .. } => Code::MethodNotAllowed,
            Self::KeyUnknown => Code::KeyUnknown,
            Self::PositionGone => Code::PositionGone,
            Self::ResponseIncomplete => Code::OutcomeIndefinite,
            Self::ChangeRefused(_) => Code::ChangeRefused,
            Self::BackupRefused(_) => Code::BackupRefused,
            Self::Failure(failed) => failure_code(&failed.failure),
        }
    }

    /// The invalid field, as named in the .proto files.
    #[must_use]
    pub(crate) fn field(&self) -> Option<&'static str> {
        match self {
            Self::Input { field, .. } => Some(field),
            Self::Failure(failed) => failure_field(&failed.failure),
            Self::Body(_)
            | Self::BodyTooLarge { .. }
            | Self::BodyTimeout
            | Self::TooManyMessages
            | Self::ResponseIncomplete
            | Self::ContentType { .. }
            | Self::Encoding { .. }
            | Self::PathUnknown { .. }
            | Self::MethodNotAllowed { .. }
            | Self::ChangeRefused(_)
            | Self::BackupRefused(_)
            | Self::Access(_)
            | Self::PositionGone
            | Self::KeyUnknown => None,
        }
    }

    /// When to retry, if a retry can succeed.
    #[must_use]
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Failure(failed) => failure_retry_after(&failed.failure),
            Self::BodyTimeout | Self::TooManyMessages | Self::ResponseIncomplete => Some(DEFAULT_RETRY_AFTER),
            Self::Input { .. }
            | Self::Body(_)
            | Self::BodyTooLarge { .. }
            | Self::ContentType { .. }
            | Self::Encoding { .. }
            | Self::PathUnknown { .. }
            | Self::MethodNotAllowed { .. }
            | Self::ChangeRefused(_)
            | Self::BackupRefused(_)
            | Self::Access(_)
            | Self::PositionGone
            | Self::KeyUnknown => None,
        }
    }

    /// The message that is sent, cut at [`MAX_MESSAGE_BYTES`].
    fn detail(&self) -> String {
        let mut detail = self.to_string();
        if detail.len() > MAX_MESSAGE_BYTES {
            detail.truncate(detail.floor_char_boundary(MAX_MESSAGE_BYTES));
            detail.push('…');
        }
        detail
    }

    /// Converts the failure into a gRPC status with `ErrorInfo`, and `BadRequest` or `RetryInfo` where they apply.
    #[must_use]
    pub(crate) fn to_status(&self) -> Status {
        self.report();
        let facts = self.code().facts();
        let detail = self.detail();
        let definite = if facts.definite { "true" } else { "false" };
        let mut metadata = HashMap::from([("definite".to_owned(), definite.to_owned())]);
        if let Some(leader) = self.leader() {
            metadata.insert("leader".to_owned(), leader.node_id.to_string());
            metadata.insert("leader_address".to_owned(), leader.api.clone());
        }
        let mut details = ErrorDetails::with_error_info(facts.code, DOMAIN, metadata);
        if let Some(field) = self.field() {
            details.add_bad_request_violation(field, detail.as_str());
        }
        if let Some(after) = self.retry_after() {
            details.set_retry_info(Some(after));
        }
        Status::with_error_details(facts.grpc, detail, details)
    }

    /// The leader of the key's partition, if that is another node.
    pub(super) fn leader(&self) -> Option<&LeaderNode> {
        if let Self::Failure(failed) = self { failed.leader.as_ref() } else { None }
    }

    /// Converts the failure into one of many answers on a stream. Does not count or log it: another node may forward
    /// it.
    #[must_use]
    pub(crate) fn to_failure(&self) -> v1::Failure {
        let facts = self.code().facts();
        let message = self.detail();
        v1::Failure {
            code: facts.code.to_owned(),
            message,
            definite: facts.definite,
            retry_after_ms: self.retry_after().map_or(0, millis),
            grpc_code: u32::try_from(i32::from(facts.grpc)).unwrap_or_default(),
            leader: self.leader().map_or(0, |leader| leader.node_id),
        }
    }

    /// Converts the failure into a problem (RFC 9457).
    #[must_use]
    pub(crate) fn to_problem(&self) -> Problem {
        let facts = self.code().facts();
        Problem {
            r#type: format!("/errors/{}", facts.code),
            title: facts.title.to_owned(),
            status: facts.http.as_u16(),
            detail: self.detail(),
            code: facts.code.to_owned(),
            retryable: facts.retryable,
            definite: facts.definite,
            retry_after_ms: self.retry_after().map(millis),
            field: self.field().map(str::to_owned),
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        error.to_status()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let problem = self.to_problem();
        // These two were counted and logged when the body ended: see `BodyError`.
        if !matches!(self, Self::BodyTimeout | Self::TooManyMessages) {
            self.report();
        }
        let body = serde_json::to_vec(&problem).unwrap_or_default();
        let mut response = (self.code().facts().http, body).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if self.code() == Code::Unauthenticated {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"holdfast\""));
        }
        if let Some(after) = self.retry_after() {
            let seconds = u64::try_from(after.as_millis().div_ceil(1_000)).unwrap_or(u64::MAX);
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if let Some(address) = self.leader().and_then(|leader| HeaderValue::try_from(leader.api.as_str()).ok()) {
            headers.insert(LEADER_HEADER, address);
        }
        response
    }
}

/// A failure, as `application/problem+json`.
#[derive(Clone, Debug, serde::Serialize, utoipa::ToSchema)]
pub(crate) struct Problem {
    /// The address of the documentation page of the code on this node.
    #[schema(example = "/errors/key-invalid")]
    pub r#type: String,
    /// A short description of the code.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// What was wrong with this request.
    pub detail: String,
    /// The stable code.
    #[schema(example = "key-invalid")]
    pub code: String,
    /// The same request may succeed later.
    pub retryable: bool,
    /// Nothing was done, and nothing will be.
    pub definite: bool,
    /// When to retry, in milliseconds. Absent if a retry does not help.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u32>,
    /// The invalid field, if the error concerns one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
}

fn failure_code(failure: &Failure) -> Code {
    match failure {
        Failure::Invalid(InvalidInput::Token(_) | InvalidInput::TokenForAnotherKey) => Code::TokenInvalid,
        Failure::Invalid(InvalidInput::UnknownHome { .. } | InvalidInput::KeyTimeAhead { .. }) => Code::KeyInvalid,
        Failure::Invalid(InvalidInput::TenantUnknown { .. }) => Code::TenantUnknown,
        Failure::Invalid(InvalidInput::TenantClosed { .. } | InvalidInput::TenantMove { .. }) => Code::TenantClosed,
        Failure::Invalid(InvalidInput::Tenant(_)) => Code::TenantRefused,
        Failure::Invalid(InvalidInput::Policies(_)) => Code::PoliciesRefused,
        Failure::Invalid(InvalidInput::ClusterKeyIsNew { .. } | InvalidInput::Corrections(_)) => Code::ChangeRefused,
        Failure::OtherMethod(_) | Failure::NotComparable { .. } => Code::RequestNotComparable,
        Failure::GrantUnknown => Code::GrantUnknown,
        Failure::Overloaded { .. } => Code::Overloaded,
        Failure::DiskLow { .. } => Code::DiskLow,
        Failure::NotLeader { .. }
        | Failure::OtherRegion { .. }
        | Failure::Unavailable { certainty: Certainty::Definite, .. } => Code::StoreUnavailable,
        Failure::Unavailable { certainty: Certainty::Indefinite, .. } => Code::OutcomeIndefinite,
        Failure::FromLeader { code, certainty: Certainty::Definite, .. } => {
            let known = Code::parse(code).filter(|code| code.facts().definite);
            known.unwrap_or(Code::StoreUnavailable)
        }
        Failure::FromLeader { certainty: Certainty::Indefinite, .. } => Code::OutcomeIndefinite,
    }
}

fn failure_field(failure: &Failure) -> Option<&'static str> {
    match failure {
        Failure::Invalid(InvalidInput::Token(_) | InvalidInput::TokenForAnotherKey) => Some("token"),
        Failure::Invalid(InvalidInput::UnknownHome { .. } | InvalidInput::KeyTimeAhead { .. }) => Some("key"),
        Failure::Invalid(
            InvalidInput::TenantUnknown { .. }
            | InvalidInput::TenantClosed { .. }
            | InvalidInput::TenantMove { .. }
            | InvalidInput::Tenant(_),
        ) => Some("tenant"),
        Failure::Invalid(InvalidInput::Policies(_)) => Some("sources"),
        // Errors that only the leader detects.
        Failure::FromLeader { .. } if failure_code(failure) == Code::TokenInvalid => Some("token"),
        Failure::FromLeader { .. } if failure_code(failure) == Code::KeyInvalid => Some("key"),
        Failure::FromLeader { .. }
        | Failure::Overloaded { .. }
        | Failure::DiskLow { .. }
        | Failure::NotLeader { .. }
        | Failure::OtherRegion { .. }
        | Failure::OtherMethod(_)
        | Failure::NotComparable { .. }
        | Failure::GrantUnknown
        | Failure::Invalid(InvalidInput::ClusterKeyIsNew { .. } | InvalidInput::Corrections(_))
        | Failure::Unavailable { .. } => None,
    }
}

fn failure_retry_after(failure: &Failure) -> Option<Duration> {
    match failure {
        Failure::Invalid(_) | Failure::GrantUnknown | Failure::OtherMethod(_) | Failure::NotComparable { .. } => None,
        Failure::DiskLow { .. } => Some(DISK_RETRY_AFTER),
        Failure::NotLeader { .. } | Failure::OtherRegion { .. } => Some(DEFAULT_RETRY_AFTER),
        Failure::Overloaded { retry_after } => Some(*retry_after),
        Failure::Unavailable { cause, .. } => Some(cause.retry_after()),
        Failure::FromLeader { retry_after, .. } => {
            failure_code(failure).facts().retryable.then(|| retry_after.unwrap_or(DEFAULT_RETRY_AFTER))
        }
    }
}

/// Converts an error of the gRPC library about a message that cannot be decoded. The library blames the server for
/// those (`INTERNAL`, `OUT_OF_RANGE`, `UNKNOWN`); no handler of this crate returns these codes. `None` for any other
/// status.
pub(super) fn from_decode_status(status: &Status) -> Option<ApiError> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the library's enum: every other code is a handler's own")]
    match status.code() {
        Grpc::Internal | Grpc::Unknown => {
            Some(ApiError::Body(format!("the message cannot be decoded: {}", status.message())))
        }
        Grpc::OutOfRange => Some(ApiError::BodyTooLarge { most_bytes: limits::MAX_GRPC_MESSAGE_BYTES }),
        _ => None,
    }
}
