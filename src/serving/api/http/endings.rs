//! End and Withdraw in HTTP/JSON: their bodies, handlers and answers.

use axum::extract::{Request, State};
use holdfast_client::proto::v1;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::requests::{self, Envelope, WorkKind, number};
use super::responses::{KeyState, Replay, convert};
use super::schemas::{Key, Sha256Hex, Tenant, Token};
use super::sender::Sender;
use super::strict_json::{JsonObject, WholeNumber};
use super::{AppState, CallResponses, KeyResponse, KeyResult, default_deadline, extract};
use crate::base::clock;
use crate::serving::api::access::Caller;
use crate::serving::api::error::{ApiError, Code};
use crate::serving::api::key_reads::KeyRead;
use crate::serving::api::{decode, end_call};

/// Facts about an attempt that has ended, and what its program has stated.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct EndRequest {
    /// The tenant.
    #[schema(value_type = Tenant)]
    tenant: String,
    /// The idempotency key.
    #[schema(value_type = Key)]
    key: String,
    /// The token of the grant, as Reserve returned it.
    #[schema(value_type = Token)]
    token: String,
    /// As in the Reserve.
    kind: Option<WorkKind>,
    /// The response as a retry would get it, without credentials. Omit it if there is none, as after a job has thrown.
    #[schema(value_type = Option<Envelope>)]
    response: Option<JsonObject<Envelope>>,
    /// `[name, value]` pairs of the response's headers that `response` lacks, without credentials. The store reads the first
    /// 128, and keeps none.
    #[schema(value_type = Option<Vec<super::schemas::ResponseHeader>>)]
    other_headers: Option<Vec<(String, String)>>,
    /// Why a retry cannot get the body. Only the outcome is stored then.
    unavailable: Option<Unavailable>,
    /// With `unavailable`: the SHA-256 of the body in hex, if all of it was read.
    #[schema(value_type = Option<Sha256Hex>)]
    body_sha256: Option<String>,
    /// The type of the exception that the work has thrown, without its message. `response` is what stands for it.
    exception: Option<String>,
    /// Why the attempt has not reached its end.
    interruption: Option<Interruption>,
    /// The statuses that the work has got from other services. A response with one of them may have been passed on.
    #[schema(value_type = Option<Vec<u16>>, max_items = 500)]
    received_statuses: Option<Vec<WholeNumber<u32>>>,
    /// The work may still be running. No retry runs before the lease ends then, unless the program or the response invites it.
    may_continue: Option<bool>,
    /// The lease from now on if the key is left to lapse, in milliseconds. The default is that of the policy.
    #[schema(value_type = Option<u32>, maximum = 4_294_967_295_u64)]
    lease_ms: Option<WholeNumber<u32>>,
    /// An earlier try under this grant may have been executed, so the key is never released.
    tried_before: Option<bool>,
    /// A receipt or a saga can still give the key its true response, so no failure is stored.
    recoverable: Option<bool>,
    /// What the program states about this attempt.
    disposition: Option<Disposition>,
    /// What it states about every 5xx. A policy that has chosen `hold` overrules `release`.
    on_failure: Option<OnFailure>,
    /// Its own list of the statuses to store. The default is that of the policy.
    #[schema(value_type = Option<Vec<u16>>, max_items = 500)]
    statuses: Option<Vec<WholeNumber<u32>>>,
    /// The conventions of its callers, such as `stripe`.
    profile: Option<String>,
    /// How long to keep the response, in milliseconds. The default is that of the policy.
    #[schema(value_type = Option<u64>, minimum = 1_000, maximum = 34_560_000_000_u64)]
    retention_ms: Option<WholeNumber<u64>>,
    /// As in the Reserve. Not needed with a 2xx.
    #[schema(value_type = Option<Sender>)]
    sender: Option<JsonObject<Sender>>,
    /// The path of the Reserve's request, without the query. Not needed with a 2xx.
    path: Option<String>,
}

/// The body or the request is too long, or the response is a stream.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum Unavailable {
    SizeExceeded,
    Streaming,
}

/// The work has exceeded its time limit, its response has broken off, or its request has.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Interruption {
    Timeout,
    Disconnect,
    Upload,
}

/// The response is final, nothing was executed, or the outcome is unknown.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Disposition {
    Stored,
    Released,
    Lapses,
}

/// No 5xx follows an effect, or a 5xx counts as a crash.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum OnFailure {
    Release,
    Lapse,
}

/// What the store has decided.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum EndAnswer {
    /// Every retry gets this response.
    Stored {
        /// When the record may be removed, at the earliest.
        expires_at_unix_ms: u64,
        /// It is a failure whose work may have happened.
        outcome_unknown: bool,
        /// Why only the outcome is stored.
        #[serde(skip_serializing_if = "Option::is_none")]
        unavailable: Option<String>,
    },
    /// The next attempt may run now.
    Released,
    /// The key is held when its lease ends, unless a response follows.
    Held {
        /// Why. Absent if the program has left the completion to others.
        #[serde(skip_serializing_if = "Option::is_none")]
        cause: Option<String>,
    },
    /// The next attempt runs when the lease ends, flagged.
    Lapses {
        /// Why. Absent if the program has left the completion to others.
        #[serde(skip_serializing_if = "Option::is_none")]
        cause: Option<String>,
    },
    /// Another response was stored first. This one is kept as evidence of a second execution.
    Late {
        /// What every retry gets, and so should this attempt's caller.
        #[serde(skip_serializing_if = "Option::is_none")]
        first: Option<Replay>,
    },
    /// The token is no longer the key's current one.
    StaleToken {
        /// The state of the key.
        state: KeyState,
    },
}

/// The answer to a Withdraw.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct WithdrawAnswer {
    /// The key is completed, so no send of that Reserve will be granted. Otherwise one may still arrive.
    pub(super) completed: bool,
}

/// Reports how an attempt has ended.
///
/// The store decides whether its response is stored, its key is released, or its outcome is unknown. It may be sent again.
#[utoipa::path(post, path = "/v1/end", tag = "reservations", request_body = EndRequest, responses(CallResponses<EndAnswer>))]
pub(super) async fn end(State(app): AppState, caller: Caller, request: Request) -> KeyResult<EndAnswer> {
    let received = clock::monotonic();
    let body: EndRequest = extract::parse_call(request).await?;
    let message = caller.authorize(body.into_message()?)?;
    let read = KeyRead::new(&caller, &message.tenant, &message.key);
    let call = decode::end(message, app.max_envelope_body_bytes)?;
    let response = end_call::end(&app.router, call, default_deadline(received)).await?;
    read.audit(&app.router, &response).await?;
    KeyResponse::new(response.outcome.and_then(EndAnswer::from_outcome), response.epoch, &app.router)
}

/// Releases the grant of a Reserve that the client has given up, if there is one.
///
/// The body is that of the Reserve, with its nonce.
#[utoipa::path(post, path = "/v1/withdraw", tag = "reservations", request_body = requests::ReserveRequest,
    responses(CallResponses<WithdrawAnswer>))]
pub(super) async fn withdraw(State(app): AppState, caller: Caller, request: Request) -> KeyResult<WithdrawAnswer> {
    let received = clock::monotonic();
    let body: requests::ReserveRequest = extract::parse_call(request).await?;
    let input = decode::reserve(caller.authorize(body.into_message()?)?, received)?;
    let v1::WithdrawResponse { completed, epoch } =
        crate::serving::api::withdraw::withdraw(&app.router, input, None).await?;
    KeyResponse::new(Some(WithdrawAnswer { completed }), epoch, &app.router)
}

impl EndRequest {
    pub(super) fn into_message(self) -> Result<v1::EndRequest, ApiError> {
        let numbers = |list: Option<Vec<WholeNumber<u32>>>| list.into_iter().flatten().map(number).collect();
        Ok(v1::EndRequest {
            tenant: self.tenant,
            key: self.key,
            token: self.token,
            kind: WorkKind::into_message(self.kind),
            response: self.response.map(|JsonObject(envelope)| envelope.into_message()).transpose()?,
            other_headers: requests::headers(
                self.other_headers.unwrap_or_default(),
                Code::EnvelopeInvalid,
                "other_headers",
            )?,
            unavailable: match self.unavailable {
                None => String::new(),
                Some(Unavailable::SizeExceeded) => "size-exceeded".to_owned(),
                Some(Unavailable::Streaming) => "streaming".to_owned(),
            },
            body_sha256: requests::hex(&self.body_sha256.unwrap_or_default(), Code::InputInvalid, "body_sha256")?,
            exception: self.exception.unwrap_or_default(),
            interruption: i32::from(match self.interruption {
                None => v1::Interruption::Unspecified,
                Some(Interruption::Timeout) => v1::Interruption::Timeout,
                Some(Interruption::Disconnect) => v1::Interruption::Disconnect,
                Some(Interruption::Upload) => v1::Interruption::Upload,
            }),
            received_statuses: numbers(self.received_statuses),
            may_continue: self.may_continue.unwrap_or_default(),
            lease_ms: self.lease_ms.map(number),
            tried_before: self.tried_before.unwrap_or_default(),
            recoverable: self.recoverable.unwrap_or_default(),
            disposition: i32::from(match self.disposition {
                None => v1::Disposition::Unspecified,
                Some(Disposition::Stored) => v1::Disposition::Stored,
                Some(Disposition::Released) => v1::Disposition::Released,
                Some(Disposition::Lapses) => v1::Disposition::Lapses,
            }),
            on_failure: i32::from(match self.on_failure {
                None => v1::OnFailure::Unspecified,
                Some(OnFailure::Release) => v1::OnFailure::Release,
                Some(OnFailure::Lapse) => v1::OnFailure::Lapse,
            }),
            statuses: numbers(self.statuses),
            profile: self.profile.unwrap_or_default(),
            retention_ms: self.retention_ms.map(number),
            sender: self.sender.map(|JsonObject(sender)| sender.into_message()).transpose()?,
            path: self.path.unwrap_or_default(),
        })
    }
}

impl EndAnswer {
    pub(super) fn from_outcome(outcome: v1::end_response::Outcome) -> Option<Self> {
        use v1::end_response::Outcome;
        let text = |text: String| (!text.is_empty()).then_some(text);
        Some(match outcome {
            Outcome::Stored(v1::Stored { expires_at_unix_ms, outcome_unknown, unavailable }) => {
                Self::Stored { expires_at_unix_ms, outcome_unknown, unavailable: text(unavailable) }
            }
            Outcome::Released(_) => Self::Released,
            Outcome::Held(held) => Self::Held { cause: text(held.cause) },
            Outcome::Lapses(lapses) => Self::Lapses { cause: text(lapses.cause) },
            Outcome::Late(late) => Self::Late { first: late.first.and_then(convert::replay) },
            Outcome::StaleToken(stale) => Self::StaleToken { state: convert::key_state(stale.state())? },
        })
    }
}
