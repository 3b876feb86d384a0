//! The calls and answers of a session in JSON. A call has the body of a single request, and its answer is the response
//! that the single request would get, so that a client needs one parser for both.

use std::borrow::Cow;

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::endings::{EndAnswer, EndRequest, WithdrawAnswer};
use super::responses::{
    CheckpointAnswer, ClaimAnswer, CompleteAnswer, ExtendAnswer, KeepAnswer, KeyAnswer, PeekAnswer, ReleaseAnswer,
    ReserveAnswer, ResolveAnswer,
};
use super::strict_json::{JsonObject, WholeNumber};
use super::{KeyResponse, epoch_text, extract, requests};
use crate::router::Router;
use crate::serving::api::decode;
use crate::serving::api::error::{ApiError, Code, Problem};
use crate::serving::api::session::Malformed;

/// A line of a client.
#[derive(Deserialize)]
struct CallLine<'a> {
    id: u64,
    #[serde(borrow)]
    method: Cow<'a, str>,
    timeout_ms: Option<WholeNumber<u32>>,
    traceparent: Option<String>,
    #[serde(borrow)]
    body: &'a RawValue,
}

/// The only member that is read of a malformed line.
#[derive(Deserialize)]
struct CallId {
    id: u64,
}

/// The body of a lookup, which a single request has in its path.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LookupRequest {
    tenant: String,
    key: String,
}

/// A line with the answer to a call, or with the reason why the session ends.
#[derive(Serialize)]
pub(in crate::serving::api) struct AnswerLine {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    status: u16,
    headers: Headers,
    body: AnswerBody,
}

#[derive(Default, Serialize)]
struct Headers {
    #[serde(rename = "holdfast-epoch", skip_serializing_if = "Option::is_none")]
    epoch: Option<String>,
    #[serde(rename = "holdfast-position", skip_serializing_if = "Option::is_none")]
    position: Option<String>,
    #[serde(rename = "holdfast-leader", skip_serializing_if = "Option::is_none")]
    leader: Option<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum AnswerBody {
    Reserve(ReserveAnswer),
    End(EndAnswer),
    Withdraw(WithdrawAnswer),
    Complete(CompleteAnswer),
    Release(ReleaseAnswer),
    Extend(ExtendAnswer),
    Checkpoint(CheckpointAnswer),
    Lookup(Box<KeyAnswer>),
    Peek(PeekAnswer),
    Keep(KeepAnswer),
    Claim(ClaimAnswer),
    Resolve(ResolveAnswer),
    Problem(Problem),
}

/// Parses a line into the call of a gRPC session.
pub(in crate::serving::api) fn parse_call(line: &[u8]) -> Result<v1::SessionCall, Malformed> {
    let JsonObject(CallLine { id, method, timeout_ms, traceparent, body }) =
        serde_json::from_slice(line).map_err(|error| Malformed {
            id: serde_json::from_slice(line).ok().map(|JsonObject(CallId { id })| id),
            error: ApiError::Body(format!("the line is not an object with id, method and body: {error}")),
        })?;
    let call = parse_body(&method, body.get().as_bytes()).map_err(|error| Malformed { id: Some(id), error })?;
    let timeout_ms = timeout_ms.map_or(0, |WholeNumber(ms)| ms);
    Ok(v1::SessionCall { id, timeout_ms, traceparent: traceparent.unwrap_or_default(), call: Some(call) })
}

impl AnswerLine {
    /// `lookup` is the call, if it was one. A key without a record is a failure, as in a single request.
    pub(in crate::serving::api) fn of_outcome(
        id: u64,
        answer: Answer,
        lookup: Option<&v1::LookupRequest>,
        router: &Router,
    ) -> Result<Self, ApiError> {
        use AnswerBody as Body;
        let (body, epoch) = match answer {
            Answer::Reserve(of) => (of.outcome.and_then(ReserveAnswer::from_outcome).map(Body::Reserve), of.epoch),
            Answer::End(of) => (of.outcome.and_then(EndAnswer::from_outcome).map(Body::End), of.epoch),
            Answer::Withdraw(of) => (Some(Body::Withdraw(WithdrawAnswer { completed: of.completed })), of.epoch),
            Answer::Complete(of) => (of.outcome.and_then(CompleteAnswer::from_outcome).map(Body::Complete), of.epoch),
            Answer::Release(of) => (of.outcome.and_then(ReleaseAnswer::from_outcome).map(Body::Release), of.epoch),
            Answer::Extend(of) => (of.outcome.and_then(ExtendAnswer::from_outcome).map(Body::Extend), of.epoch),
            Answer::Checkpoint(of) => {
                (of.outcome.and_then(CheckpointAnswer::from_outcome).map(Body::Checkpoint), of.epoch)
            }
            Answer::Peek(of) => (of.outcome.and_then(PeekAnswer::from_outcome).map(Body::Peek), of.epoch),
            Answer::Keep(of) => (Some(Body::Keep(KeepAnswer { kept: of.kept, acknowledge: of.acknowledge })), of.epoch),
            Answer::Claim(of) => (of.outcome.and_then(ClaimAnswer::from_outcome).map(Body::Claim), of.epoch),
            Answer::Resolve(of) => (of.outcome.and_then(ResolveAnswer::from_outcome).map(Body::Resolve), of.epoch),
            Answer::Lookup(of) => {
                let call = decode::lookup(lookup.ok_or(ApiError::ResponseIncomplete)?)?;
                (
                    KeyAnswer::from_record(&call.0, of.record.ok_or(ApiError::KeyUnknown)?)
                        .map(Box::new)
                        .map(Body::Lookup),
                    of.epoch,
                )
            }
            Answer::Failure(_) => (None, None),
        };
        let KeyResponse { answer: body, epoch, leader } = KeyResponse::new(body, epoch, router)?;
        let headers = Headers { epoch: Some(epoch_text(&epoch)), position: Some(epoch.position.to_string()), leader };
        Ok(Self { id: Some(id), status: 200, headers, body })
    }

    /// Without an id, the failure is that of the session.
    pub(in crate::serving::api) fn of_failure(id: Option<u64>, error: &ApiError) -> Self {
        let problem = error.to_problem();
        let headers = Headers { leader: error.leader().map(|leader| leader.api.clone()), ..Headers::default() };
        Self { id, status: problem.status, headers, body: AnswerBody::Problem(problem) }
    }
}

fn parse_body(method: &str, body: &[u8]) -> Result<Call, ApiError> {
    fn call<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
        extract::parse_object(body, false, &mut Vec::new())
    }
    Ok(match method {
        "reserve" => Call::Reserve(call::<requests::ReserveRequest>(body)?.into_message()?),
        "end" => Call::End(Box::new(call::<EndRequest>(body)?.into_message()?)),
        "withdraw" => Call::Withdraw(call::<requests::ReserveRequest>(body)?.into_message()?),
        "complete" => Call::Complete(call::<requests::CompleteRequest>(body)?.into_message()?),
        "release" => Call::Release(call::<requests::ReleaseRequest>(body)?.into_message()?),
        "extend" => Call::Extend(call::<requests::ExtendRequest>(body)?.into_message()),
        "checkpoint" => Call::Checkpoint(call::<requests::CheckpointRequest>(body)?.into_message()?),
        "peek" => Call::Peek(call::<requests::ReserveRequest>(body)?.into_message()?),
        "keep" => Call::Keep(Box::new(call::<requests::KeepRequest>(body)?.into_message()?)),
        "claim" => Call::Claim(call::<requests::ClaimRequest>(body)?.into_message()?),
        "lookup" => call(body).map(|LookupRequest { tenant, key }| Call::Lookup(v1::LookupRequest { tenant, key }))?,
        // An operator's decision: unknown members are refused.
        "resolve" => Call::Resolve(
            extract::parse_object::<requests::ResolveRequest>(body, true, &mut Vec::new())?.into_message()?,
        ),
        _ => {
            let detail = "the methods are reserve, end, withdraw, complete, release, extend, checkpoint, keep, claim, resolve, lookup and peek";
            return Err(ApiError::Input { code: Code::InputInvalid, field: "method", detail: detail.to_owned() });
        }
    })
}
