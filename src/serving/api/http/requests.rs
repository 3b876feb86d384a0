//! Request bodies of HTTP/JSON, and their conversion into protobuf messages. Only the encoding of texts is handled here
//! (hex, base64, header values); `decode` validates the fields.
//!
//! A call on a key may have members that are not declared here: [`CallSeed`](super::strict_json::CallSeed) defines how
//! they are treated. They are refused inside `request`, `envelope`, `checkpoint` and `fencing`, because the store would
//! otherwise compare or keep something else than was sent, and in an operator's decisions, which they might restrict.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use holdfast_client::proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use super::base64_text::Decoded;
use super::schemas::{
    Actor, Base64, CallerHex, CheckpointName, ClientVersion, EndpointName, FingerprintHex, Key, Method, NonceHex,
    Reason, RequestHeader, ResponseHeader, Tenant, Token, Unsigned,
};
use super::sender::Sender;
use super::strict_json::{JsonObject, WholeNumber};
use crate::serving::api::error::{ApiError, Code};

/// Requests the permission to execute.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct ReserveRequest {
    /// The tenant: 1-64 of `A-Z a-z 0-9 . _ -`.
    #[schema(value_type = Tenant, example = "acme")]
    tenant: String,
    /// The idempotency key: 1-255 visible ASCII characters.
    #[schema(value_type = Key, example = "order-4711")]
    key: String,
    /// The name of the endpoint. The default is method and path of `request`, else `default`.
    #[schema(value_type = Option<EndpointName>, example = "POST /v1/charges")]
    endpoint: Option<String>,
    /// A digest of the request that the caller computed: 1-64 bytes in hex. Send either this or `request`.
    #[schema(value_type = Option<FingerprintHex>, example = "9f86d081884c7d65")]
    fingerprint: Option<String>,
    /// The request, for the store to fingerprint. Send either this or `fingerprint`.
    #[schema(value_type = Option<FingerprintedRequest>)]
    request: Option<JsonObject<FingerprintedRequest>>,
    /// 1-64 random bytes in hex that name this attempt. Without them, a resend does not get the same grant again.
    #[schema(value_type = Option<NonceHex>, example = "0102030405060708090a0b0c0d0e0f10")]
    nonce: Option<String>,
    /// The version of the client, for metrics, such as `acme-pay/2.3.1`.
    #[schema(value_type = Option<ClientVersion>)]
    client_version: Option<String>,
    /// The lease of the grant, in milliseconds. The default is that of the policy.
    #[schema(value_type = Option<u32>, minimum = 50, maximum = 3_600_000)]
    lease_ms: Option<WholeNumber<u32>>,
    /// How long to wait while another attempt is in flight, in milliseconds. The default is 0.
    #[schema(value_type = Option<u32>, maximum = 60_000)]
    wait_ms: Option<WholeNumber<u32>>,
    /// The largest `position` of the key's partition that the caller has received. The response is no older.
    #[schema(value_type = Option<Unsigned>)]
    seen: Option<WholeNumber<u64>>,
    /// Who has sent the request. The key then belongs to this caller, and any other gets `other_caller`.
    #[schema(value_type = Option<Sender>)]
    sender: Option<JsonObject<Sender>>,
    /// In place of `sender`: one digest of the credentials and the host name of the request, 16 bytes in hex.
    #[schema(value_type = Option<CallerHex>)]
    caller: Option<String>,
    /// The key belongs to no caller, because it has a scope or all callers are one. The sender then only finds its refusal.
    shared: Option<bool>,
    /// The work is safe to repeat: after an attempt without an outcome the key is granted again, flagged. It has no
    /// effect under the severity `critical`, or if the policy has `on_lapse = "hold"` written in it.
    repeatable: Option<bool>,
    /// The id under which the service logs the request: its correlation id, or the id of its trace. A lookup returns it
    /// while the key has no response. The first 128 characters are kept.
    correlation_id: Option<String>,
    /// Who sends the work again if it is refused. Omit it for a request, whose failures may be caused by strangers.
    kind: Option<WorkKind>,
    /// Up to 64 bytes that name the process which would execute a job or a signed webhook. The store then pauses a worker
    /// or an endpoint whose attempts keep ending as held: free keys get `limited`, with the limit `paused`.
    #[schema(max_length = 64)]
    worker: Option<String>,
}

/// A message of a queue, a delivery whose signature the client has verified, or one that only the application verifies.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum WorkKind {
    Job,
    SignedWebhook,
    UnverifiedWebhook,
}

/// Reports the delivery of a webhook that has not completed its key.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct KeepRequest {
    /// The Reserve of the delivery, with `fingerprint` and the `kind` of a webhook.
    #[schema(value_type = ReserveRequest)]
    reserve: JsonObject<ReserveRequest>,
    /// The whole delivery, with the header `host`. Of its credentials it has only the signatures. Its path has to be
    /// valid in a request line, with at most 8 KiB.
    #[schema(value_type = FingerprintedRequest)]
    delivery: JsonObject<FingerprintedRequest>,
}

/// A request for the store to fingerprint.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct FingerprintedRequest {
    /// The original method.
    #[schema(value_type = Method, example = "POST")]
    method: String,
    /// The original path with its query. It is part of the fingerprint, and without the query of the default of
    /// `endpoint`.
    #[schema(example = "/v1/charges")]
    path: String,
    /// `[name, value]` pairs. One character of a value is one byte (ISO 8859-1).
    #[schema(value_type = Vec<RequestHeader>, max_items = 128)]
    #[serde(default)]
    headers: Vec<(String, String)>,
    /// The body, base64 with padding (RFC 4648 section 4).
    #[schema(value_type = Base64)]
    #[serde(default)]
    body_base64: Decoded,
    /// `body_base64` is only the beginning of the body. Such a request never equals one that was sent whole.
    #[serde(default)]
    partial: bool,
}

/// The response to store.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = EnvelopeInput)]
pub(super) struct Envelope {
    /// The HTTP status.
    #[schema(value_type = u32, minimum = 100, maximum = 599, example = 201)]
    status: WholeNumber<u32>,
    /// `[name, value]` pairs in the order they were sent. One character of a value is one byte (ISO 8859-1).
    #[schema(value_type = Vec<ResponseHeader>, max_items = 128)]
    #[serde(default)]
    headers: Vec<(String, String)>,
    /// The body, base64 with padding (RFC 4648 section 4).
    #[schema(value_type = Base64)]
    #[serde(default)]
    body_base64: Decoded,
}

/// Stores the response that retries get.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct CompleteRequest {
    /// The tenant.
    #[schema(value_type = Tenant)]
    tenant: String,
    /// The idempotency key.
    #[schema(value_type = Key)]
    key: String,
    /// The token of the grant, as Reserve returned it.
    #[schema(value_type = Token)]
    token: String,
    /// The response to store.
    #[schema(value_type = Envelope)]
    envelope: JsonObject<Envelope>,
    /// How long to keep it, in milliseconds. The default is that of the policy.
    #[schema(value_type = Option<u64>, minimum = 1_000, maximum = 34_560_000_000_u64)]
    retention_ms: Option<WholeNumber<u64>>,
}

/// Releases a grant of an attempt that executed nothing.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct ReleaseRequest {
    /// The tenant.
    #[schema(value_type = Tenant)]
    tenant: String,
    /// The idempotency key.
    #[schema(value_type = Key)]
    key: String,
    /// The token of the grant.
    #[schema(value_type = Token)]
    token: String,
    /// A response that is final only for the credentials that got it, such as a 401. A later Reserve with the same
    /// `caller` gets it as a replay, and one with another is granted.
    #[schema(value_type = Option<Envelope>)]
    refusal: Option<JsonObject<Envelope>>,
    /// As in the Reserve. Required with `refusal`.
    #[schema(value_type = Option<CallerHex>)]
    caller: Option<String>,
}

/// Restarts the lease of a grant.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct ExtendRequest {
    /// The tenant.
    #[schema(value_type = Tenant)]
    tenant: String,
    /// The idempotency key.
    #[schema(value_type = Key)]
    key: String,
    /// The token of the grant.
    #[schema(value_type = Token)]
    token: String,
    /// The new lease, in milliseconds.
    #[schema(value_type = u32, minimum = 50, maximum = 3_600_000)]
    lease_ms: WholeNumber<u32>,
    /// Set if the attempt has ended without an outcome, and the lease only lets its work finish: `timeout`, `disconnect`,
    /// `exception` and its type, or `status` and its number. The first 128 characters are kept. After `disconnect`,
    /// retries of a key that will be held get `outcome_unknown` at once.
    #[schema(example = "exception TimeoutError")]
    cause: Option<String>,
}

/// Stores a recovery point with a grant.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct CheckpointRequest {
    /// The tenant.
    #[schema(value_type = Tenant)]
    tenant: String,
    /// The idempotency key.
    #[schema(value_type = Key)]
    key: String,
    /// The token of the grant.
    #[schema(value_type = Token)]
    token: String,
    /// The recovery point.
    #[schema(value_type = Checkpoint)]
    checkpoint: JsonObject<Checkpoint>,
}

/// A named recovery point.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CheckpointInput)]
pub(super) struct Checkpoint {
    /// The name of the completed step.
    #[schema(value_type = CheckpointName, example = "card-charged")]
    name: String,
    /// Data for the next attempt: up to 8 KiB, base64 with padding.
    #[schema(value_type = Base64)]
    #[serde(default)]
    data_base64: Decoded,
}

/// Claims a key that is lapsed or whose outcome is unknown.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct ClaimRequest {
    /// The tenant.
    #[schema(value_type = Tenant)]
    tenant: String,
    /// The idempotency key.
    #[schema(value_type = Key)]
    key: String,
    /// The name of the worker that claims the key.
    #[schema(value_type = Actor, example = "recovery-1")]
    worker: String,
    /// 1-64 random bytes in hex that name this attempt.
    #[schema(value_type = Option<NonceHex>)]
    nonce: Option<String>,
    /// The lease, in milliseconds. The default is that of the last grant.
    #[schema(value_type = Option<u32>, minimum = 50, maximum = 3_600_000)]
    lease_ms: Option<WholeNumber<u32>>,
    /// Also claim the key if it was released with a checkpoint.
    #[serde(default)]
    include_released: bool,
}

/// An operator's verdict on a key whose outcome is unknown.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ResolveRequest {
    /// The tenant.
    #[schema(value_type = Tenant)]
    tenant: String,
    /// The idempotency key.
    #[schema(value_type = Key)]
    key: String,
    /// The fencing token of the attempt that the verdict is about.
    #[schema(value_type = FencingToken)]
    fencing: JsonObject<FencingToken>,
    /// The verdict.
    verdict: Verdict,
    /// The response that every retry gets. Only with `executed`.
    #[schema(value_type = Option<Envelope>)]
    envelope: Option<JsonObject<Envelope>>,
    /// The name of the operator.
    #[schema(value_type = Actor)]
    actor: String,
    /// The reason for the verdict.
    #[schema(value_type = Reason)]
    reason: String,
    /// Corrects a stored failure or an earlier verdict: the `revision` of the record that the operator inspected.
    #[schema(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    corrects: Option<WholeNumber<u32>>,
}

/// A fencing token.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = FencingTokenInput)]
pub(super) struct FencingToken {
    /// The epoch of the key's home.
    #[schema(value_type = Unsigned)]
    epoch: WholeNumber<u64>,
    /// The position in the epoch's stream.
    #[schema(value_type = Unsigned)]
    sequence: WholeNumber<u64>,
}

/// Whether an attempt was executed.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    /// The request was executed.
    Executed,
    /// Nothing was executed.
    NotExecuted,
}

/// Creates a new cluster key.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RotateClusterKeyRequest {
    /// Rotate even within an hour of the last rotation. Tokens of running grants may become invalid.
    #[serde(default)]
    pub(super) end_running: bool,
}

/// A request without fields: `{}`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Empty {}

impl ReserveRequest {
    pub(super) fn into_message(self) -> Result<v1::ReserveRequest, ApiError> {
        let kind = match (self.fingerprint, self.request) {
            (Some(_), Some(_)) => {
                let detail = "the call has both fingerprint and request: send one of them";
                return Err(invalid_input(Code::FingerprintInvalid, "fingerprint", detail.to_owned()));
            }
            (None, None) => None,
            (Some(digest), None) => {
                Some(v1::fingerprint::Kind::Digest(hex(&digest, Code::FingerprintInvalid, "fingerprint")?))
            }
            (None, Some(JsonObject(request))) => Some(v1::fingerprint::Kind::Request(request.into_message()?)),
        };
        Ok(v1::ReserveRequest {
            tenant: self.tenant,
            key: self.key,
            endpoint: self.endpoint.unwrap_or_default(),
            fingerprint: Some(v1::Fingerprint { kind }),
            nonce: nonce(self.nonce.as_deref())?,
            client_version: self.client_version.unwrap_or_default(),
            lease_ms: self.lease_ms.map(number),
            wait_ms: self.wait_ms.map(number),
            seen: self.seen.map(number),
            caller: caller(self.caller.as_deref())?,
            shared: self.shared.unwrap_or_default(),
            repeatable: self.repeatable.unwrap_or_default(),
            correlation_id: self.correlation_id.unwrap_or_default(),
            kind: WorkKind::into_message(self.kind),
            sender: self.sender.map(|JsonObject(sender)| sender.into_message()).transpose()?,
            worker: self.worker.unwrap_or_default(),
        })
    }
}

impl WorkKind {
    pub(super) fn into_message(kind: Option<Self>) -> i32 {
        i32::from(match kind {
            None => v1::WorkKind::Unspecified,
            Some(Self::Job) => v1::WorkKind::Job,
            Some(Self::SignedWebhook) => v1::WorkKind::SignedWebhook,
            Some(Self::UnverifiedWebhook) => v1::WorkKind::UnverifiedWebhook,
        })
    }
}

impl KeepRequest {
    pub(super) fn into_message(self) -> Result<v1::KeepRequest, ApiError> {
        let (reserve, delivery) = (self.reserve.0.into_message()?, self.delivery.0.into_message()?);
        Ok(v1::KeepRequest { reserve: Some(reserve), delivery: Some(delivery) })
    }
}

impl FingerprintedRequest {
    fn into_message(self) -> Result<v1::Request, ApiError> {
        Ok(v1::Request {
            method: self.method,
            path: self.path,
            headers: headers(self.headers, Code::FingerprintInvalid, "request.headers")?,
            body: base64(self.body_base64, Code::FingerprintInvalid, "request.body_base64")?,
            partial: self.partial,
        })
    }
}

impl Envelope {
    pub(super) fn into_message(self) -> Result<v1::Envelope, ApiError> {
        Ok(v1::Envelope {
            status: self.status.0,
            headers: headers(self.headers, Code::EnvelopeInvalid, "envelope.headers")?,
            body: base64(self.body_base64, Code::EnvelopeInvalid, "envelope.body_base64")?,
        })
    }
}

impl CompleteRequest {
    pub(super) fn into_message(self) -> Result<v1::CompleteRequest, ApiError> {
        Ok(v1::CompleteRequest {
            tenant: self.tenant,
            key: self.key,
            token: self.token,
            envelope: Some(self.envelope.0.into_message()?),
            retention_ms: self.retention_ms.map(number),
        })
    }
}

impl ReleaseRequest {
    pub(super) fn into_message(self) -> Result<v1::ReleaseRequest, ApiError> {
        Ok(v1::ReleaseRequest {
            tenant: self.tenant,
            key: self.key,
            token: self.token,
            refusal: self.refusal.map(|JsonObject(envelope)| envelope.into_message()).transpose()?,
            caller: caller(self.caller.as_deref())?,
        })
    }
}

impl ExtendRequest {
    pub(super) fn into_message(self) -> v1::ExtendRequest {
        v1::ExtendRequest {
            tenant: self.tenant,
            key: self.key,
            token: self.token,
            lease_ms: self.lease_ms.0,
            cause: self.cause.unwrap_or_default(),
        }
    }
}

impl CheckpointRequest {
    pub(super) fn into_message(self) -> Result<v1::CheckpointRequest, ApiError> {
        let JsonObject(Checkpoint { name, data_base64 }) = self.checkpoint;
        let data = base64(data_base64, Code::CheckpointInvalid, "checkpoint.data_base64")?;
        Ok(v1::CheckpointRequest {
            tenant: self.tenant,
            key: self.key,
            token: self.token,
            checkpoint: Some(v1::CheckpointData { name, data }),
        })
    }
}

impl ClaimRequest {
    pub(super) fn into_message(self) -> Result<v1::ClaimRequest, ApiError> {
        Ok(v1::ClaimRequest {
            tenant: self.tenant,
            key: self.key,
            worker: self.worker,
            nonce: nonce(self.nonce.as_deref())?,
            lease_ms: self.lease_ms.map(number),
            include_released: self.include_released,
        })
    }
}

impl ResolveRequest {
    pub(super) fn into_message(self) -> Result<v1::ResolveRequest, ApiError> {
        let verdict = match (self.verdict, self.envelope) {
            (Verdict::Executed, Some(JsonObject(envelope))) => {
                v1::resolve_request::Verdict::Executed(envelope.into_message()?)
            }
            (Verdict::NotExecuted, None) => v1::resolve_request::Verdict::NotExecuted(v1::NotExecuted {}),
            (Verdict::Executed, None) => {
                let detail = "the verdict is executed, but envelope is missing: send the response that retries get";
                return Err(invalid_input(Code::VerdictInvalid, "envelope", detail.to_owned()));
            }
            (Verdict::NotExecuted, Some(_)) => {
                let detail = "the verdict is not_executed, but the call has an envelope: omit it, or send executed";
                return Err(invalid_input(Code::VerdictInvalid, "envelope", detail.to_owned()));
            }
        };
        let JsonObject(FencingToken { epoch: WholeNumber(epoch), sequence: WholeNumber(sequence) }) = self.fencing;
        Ok(v1::ResolveRequest {
            tenant: self.tenant,
            key: self.key,
            fencing: Some(v1::FencingToken { epoch, sequence }),
            verdict: Some(verdict),
            actor: self.actor,
            reason: self.reason,
            corrects: self.corrects.map(number),
        })
    }
}

fn caller(text: Option<&str>) -> Result<Bytes, ApiError> {
    text.map_or(Ok(Bytes::new()), |text| hex(text, Code::InputInvalid, "caller"))
}

pub(super) fn number<T>(number: WholeNumber<T>) -> T {
    number.0
}

pub(super) fn invalid_input(code: Code, field: &'static str, detail: String) -> ApiError {
    ApiError::Input { code, field, detail }
}

/// Decodes the nonce of an attempt. An empty one is an error: a call without a nonce omits the member.
fn nonce(text: Option<&str>) -> Result<Bytes, ApiError> {
    match text {
        None => Ok(Bytes::new()),
        Some("") => Err(invalid_input(Code::NonceInvalid, "nonce", "nonce is empty: omit it, or send hex".to_owned())),
        Some(text) => hex(text, Code::NonceInvalid, "nonce"),
    }
}

pub(super) fn headers(
    pairs: Vec<(String, String)>,
    code: Code,
    field: &'static str,
) -> Result<Vec<v1::Header>, ApiError> {
    pairs
        .into_iter()
        .enumerate()
        .map(|(at, (name, value))| match latin1(&value) {
            Some(value) => Ok(v1::Header { name, value }),
            None => {
                let detail = format!("header {at} has a character over U+00FF: one character stands for one byte");
                Err(invalid_input(code, field, detail))
            }
        })
        .collect()
}

/// Converts a text into bytes, one for each character. `None` if a character exceeds a byte.
pub(super) fn latin1(text: &str) -> Option<Bytes> {
    if text.is_ascii() {
        return Some(Bytes::copy_from_slice(text.as_bytes()));
    }
    text.chars().map(|character| u8::try_from(u32::from(character)).ok()).collect()
}

fn base64(Decoded(bytes): Decoded, code: Code, field: &'static str) -> Result<Bytes, ApiError> {
    bytes.map_err(|error| {
        let detail = format!("{field} is not base64 of the standard alphabet with padding: {error}");
        invalid_input(code, field, detail)
    })
}

pub(super) fn hex(text: &str, code: Code, field: &'static str) -> Result<Bytes, ApiError> {
    let refuse = || invalid_input(code, field, format!("{field} is not hex: send two of 0-9 a-f A-F for each byte"));
    hex::decode(text).map(Bytes::from).map_err(|_| refuse())
}
