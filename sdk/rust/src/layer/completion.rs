//! Finishes an execution: stores its response or outcome, releases the key or lets the lease expire, and answers the
//! caller.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::{Either, join};
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::Body;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;
use tonic::Code;

use super::Verdict;
use super::body::{BodyObserver, LayerBody, RequestProgress};
use super::buffering::{self, BufferLimits};
use super::comparison::ReserveInput;
use super::completion_retry::{CompletionResult, CompletionRetry};
use super::late_response::LateResponse;
use super::protected_request::CallerResult;
use super::service::Endpoint;
use super::{cookies, redirect};
use crate::client::clock::Moment;
use crate::client::lease_keepalive::{extend_to, with_keepalive};
use crate::client::{Envelope, Error, Grant, UpdateOutcome};
use crate::http::{
    Disposition, Ending, Grace, OnLapse, ResponseHeaders, Rules, Status, TriedBefore, Unavailable, WebStatus,
    encode_outcome, encode_response, grpc,
};

/// The shortest lease of the store. The attempt of a failed request lapses after it, which flags the next one.
const SHORTEST_LEASE: Duration = Duration::from_millis(50);
/// Failed attempts after this one are released, if they are flagged: a record keeps 64 attempts that lapsed and then
/// refuses further ones, and the earlier ones flag every later grant anyway.
const MAX_LAPSING_ATTEMPT: u32 = 32;

/// An execution whose response has begun.
pub(super) struct ExecutedRequest {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) question: ReserveInput,
    pub(super) grant: Arc<Grant>,
    /// When the layer stops extending the lease.
    pub(super) until: Moment,
    pub(super) epoch: Option<String>,
    pub(super) unavailable: Option<Unavailable>,
    pub(super) progress: Arc<RequestProgress>,
    /// Whether an earlier try of the request may have been executed.
    pub(super) may_have_executed: bool,
    /// How long the requested work may continue after the response.
    pub(super) grace: Duration,
}

/// The channel to the waiting caller.
type ResponseSender<R, E> = oneshot::Sender<CallerResult<R, E>>;

impl ExecutedRequest {
    /// Finishes the execution with this response. Returns a late response, if the application reported a timeout and
    /// its upstream responded afterwards.
    pub(super) async fn finish<R, E>(
        mut self,
        response: Response<R>,
        caller: ResponseSender<R, E>,
    ) -> Option<(Self, Response<R>)>
    where
        R: Body<Data: Buf> + 'static,
    {
        let (mut parts, body) = response.into_parts();
        // The application may decide the disposition of the key, because it can know more than the status shows.
        let chosen = parts.extensions.remove::<Disposition>().map(Ending::from);
        self.may_have_executed = parts.extensions.remove::<TriedBefore>().is_some();
        self.grace = parts.extensions.remove::<Grace>().map(|Grace(grace)| grace).unwrap_or_default();
        let late = parts.extensions.remove::<LateResponse<R>>();
        let is_grpc = grpc::is_grpc(&parts.headers) && parts.status.is_success();
        let ending = match (chosen, is_grpc) {
            (Some(chosen), _) => Some(chosen),
            // The response is no answer to the whole request, which the caller sends next, and the part that was read may
            // have had effects. But a size limit in front of the layer also breaks the body, and every retry gets its 413.
            (None, false) if self.progress.is_broken() && parts.status != StatusCode::PAYLOAD_TOO_LARGE => {
                Some(Ending::of_unknown_effect(&self.endpoint.rules))
            }
            (None, false) if grpc::web_format(&parts.headers).is_some() && parts.status == StatusCode::OK => {
                self.ending_of_web_call(&parts, None)
            }
            (None, false) => Some(Ending::of_status(parts.status, &self.endpoint.rules)),
            // A call that fails at once has its status in the headers, any other call in the trailers.
            (None, true) => grpc::status(&parts.headers).map(|code| match grpc::is_passed_on_refusal(&parts.headers) {
                true => Ending::of_late_code(code, &self.endpoint.rules),
                false => Ending::of_code(code, &self.endpoint.rules),
            }),
        };
        match ending {
            Some(Ending::Stored) | None => self.buffer_and_store(parts, body, chosen, is_grpc, caller).await,
            Some(ending @ (Ending::Released | Ending::Failed)) => {
                self.release_and_respond(ending, parts, LayerBody::unbuffered(body), caller).await;
            }
            Some(Ending::Lapses) => {
                let kept = Moment::now().plus(self.grace);
                self.lapse_and_respond(parts, LayerBody::unbuffered(body), chosen.is_some(), caller).await;
                let left = kept.since(Moment::now());
                let response = tokio::time::timeout(left, late?.response()).await.ok()??;
                return Some((self, response));
            }
        }
        None
    }

    /// Buffers and stores a response, unless the status of a gRPC call requires another disposition.
    async fn buffer_and_store<R, E>(
        self,
        parts: Parts,
        body: R,
        chosen: Option<Ending>,
        is_grpc: bool,
        caller: ResponseSender<R, E>,
    ) where
        R: Body<Data: Buf>,
    {
        let most = self.endpoint.rules.max_response_bytes();
        let limits = BufferLimits { most, silence: self.endpoint.shared.buffer_idle_timeout, is_grpc };
        let passed = Arc::clone(&self.progress);
        let mut memory = self.endpoint.shared.responses.register();
        let held = if is_event_stream(&parts.headers) {
            buffering::BufferedResponse::Streaming { held: Bytes::new(), rest: Box::pin(body) }
        } else {
            let buffering = buffering::buffer_response(body, limits, &mut memory, || passed.is_complete());
            with_keepalive(&self.grant, self.until, buffering).await
        };
        match held {
            buffering::BufferedResponse::Whole { body, trailers } => {
                self.finish_buffered((parts, memory.attach(body), trailers), chosen, is_grpc, caller).await
            }
            buffering::BufferedResponse::Longer { held, rest } => {
                let body = LayerBody::partly_buffered(memory.attach(held), rest);
                self.stream((parts, body), Unavailable::SizeExceeded, chosen, is_grpc, caller).await;
            }
            buffering::BufferedResponse::Streaming { held, rest } if is_grpc => {
                let body = LayerBody::partly_buffered(memory.attach(held), rest);
                self.stream((parts, body), Unavailable::Streaming, chosen, is_grpc, caller).await;
            }
            buffering::BufferedResponse::Streaming { held, rest } => {
                // The stream may never end, so the outcome is recorded before the response begins.
                let outcome = encode_outcome(parts.status, Unavailable::Streaming, None);
                let body = LayerBody::partly_buffered(memory.attach(held), rest);
                self.record(Some(Unavailable::Streaming), outcome, parts, body, caller).await;
            }
            // The status of a gRPC call follows its body, so the outcome is unknown.
            buffering::BufferedResponse::Broken { held, error } if is_grpc => {
                self.lapse_and_respond(parts, LayerBody::truncated(memory.attach(held), error), true, caller).await;
            }
            buffering::BufferedResponse::Broken { held, error } => {
                // The caller gets the partial body, as without the layer. The status is known, so the outcome is
                // recorded.
                let outcome = encode_outcome(parts.status, Unavailable::Streaming, None);
                let body = LayerBody::truncated(memory.attach(held), error);
                self.record(Some(Unavailable::Streaming), outcome, parts, body, caller).await;
            }
        }
    }

    /// Finishes a response that is completely in memory.
    async fn finish_buffered<R, E>(
        self,
        (parts, body, trailers): (Parts, Bytes, Option<HeaderMap>),
        chosen: Option<Ending>,
        is_grpc: bool,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        let ending = match (chosen, is_grpc) {
            (Some(chosen), _) => chosen,
            (None, false) => self.ending_of_web_call(&parts, Some(&body)).unwrap_or(Ending::Stored),
            (None, true) => {
                let code = trailers.as_ref().and_then(grpc::status).or_else(|| grpc::status(&parts.headers));
                // Clients treat a call without a status as failed.
                let code = code.unwrap_or(Code::Unknown);
                match body.is_empty() && !trailers.as_ref().is_some_and(grpc::is_passed_on_refusal) {
                    true => Ending::of_code(code, &self.endpoint.rules),
                    false => Ending::of_late_code(code, &self.endpoint.rules),
                }
            }
        };
        let unavailable = self.unavailable.or_else(|| self.progress.has_continued().then_some(Unavailable::Streaming));
        let envelope = match unavailable {
            None => {
                let (status, headers) = (parts.status, parts.headers.clone());
                let response =
                    crate::http::Response { status, headers, body: body.clone(), trailers: trailers.clone() };
                let Endpoint { shared, name, rules, .. } = &*self.endpoint;
                shared.warnings.check_stored_headers(name, &parts.headers, rules);
                cookies::add(encode_response(&response, rules), &parts.headers, rules, &self.question)
            }
            Some(why) => encode_outcome(parts.status, why, Some(Sha256::digest(&body).into())),
        };
        let body = LayerBody::buffered(body, trailers);
        match ending {
            Ending::Stored => self.record(unavailable, envelope, parts, body, caller).await,
            Ending::Released | Ending::Failed => self.release_and_respond(ending, parts, body, caller).await,
            Ending::Lapses => self.lapse_and_respond(parts, body, chosen.is_some(), caller).await,
        }
    }

    /// The ending of a gRPC-Web call, whose failures have the HTTP status 200 too. `None` for another response, and if
    /// the status is not in the part that is at hand.
    fn ending_of_web_call(&self, parts: &Parts, body: Option<&[u8]>) -> Option<Ending> {
        let status = WebStatus::read(&parts.headers, body).filter(|_| parts.status == StatusCode::OK)?;
        Some(status.ending(&self.endpoint.rules))
    }

    /// Streams a response, and records its outcome when it has ended or its caller has gone.
    async fn stream<R, E>(
        self,
        (mut parts, body): (Parts, LayerBody<R>),
        why: Unavailable,
        chosen: Option<Ending>,
        is_grpc: bool,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        let status = parts.status;
        let (watch, ended) = BodyObserver::of_response();
        self.add_headers(Status::Executed, None, Some(why), &mut parts);
        // If the caller has gone, this drops the response now instead of after the wait for its end.
        drop(caller.send(Ok(Ok(Response::from_parts(parts, body.observed_by(watch))))));
        // The request was executed, even if the client reads its response for longer than the lease is extended.
        let ended =
            tokio::time::timeout(self.until.since(Moment::now()), with_keepalive(&self.grant, self.until, ended)).await;
        let ended = ended.ok().and_then(Result::ok);
        let code = ended.and_then(|ended| ended.code);
        let ending = match (chosen, code, is_grpc) {
            (Some(chosen), _, _) => chosen,
            (None, Some(code), true) => Ending::of_late_code(code, &self.endpoint.rules),
            (None, _, _) => Ending::Stored,
        };
        match ending {
            Ending::Stored => {
                let outcome = encode_outcome(status, why, ended.map(|ended| ended.sha256));
                match CompletionRetry::new(&self, why).run(outcome).await {
                    Ok(_) => self.endpoint.report(Verdict::Answered(Status::Executed), None),
                    Err(error) => self.endpoint.report(Verdict::Answered(Status::Unrecorded), error.as_ref()),
                }
            }
            Ending::Released | Ending::Failed => {
                let released = self.release(ending).await;
                self.endpoint.report(Verdict::Answered(released), None);
            }
            Ending::Lapses => self.endpoint.report(Verdict::Answered(Status::Unknown), None),
        }
    }

    /// Records the outcome, and returns the response when it is recorded or the time limit has passed.
    async fn record<R, E>(
        self,
        unavailable: Option<Unavailable>,
        envelope: Envelope,
        mut parts: Parts,
        body: LayerBody<R>,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        let limit = self.endpoint.shared.record_limit;
        let recording = CompletionRetry::new(&self, unavailable.unwrap_or(Unavailable::SizeExceeded));
        let mut recording = std::pin::pin!(recording.run(envelope));
        let (status, recorded) = match tokio::time::timeout(limit, recording.as_mut()).await {
            Ok(Ok(CompletionResult::Stored { expires_at_unix_ms, unavailable: cut })) => {
                self.endpoint.report(Verdict::Answered(Status::Executed), None);
                (Status::Executed, Some((expires_at_unix_ms, unavailable.or(cut))))
            }
            Ok(Ok(CompletionResult::Other(replay))) => {
                // Another execution was recorded first. This caller gets that response, like all others.
                let epoch = self.epoch.as_deref();
                if let Ok(response) =
                    super::protected_request::replay_response(&self.endpoint, &self.question, *replay, epoch)
                {
                    self.endpoint.report(Verdict::Answered(Status::Replayed), None);
                    let _gone = caller.send(Ok(Ok(response)));
                    return;
                }
                self.endpoint.report(Verdict::Answered(Status::Unrecorded), None);
                (Status::Unrecorded, None)
            }
            Ok(Err(error)) => {
                self.endpoint.report(Verdict::Answered(Status::Unrecorded), error.as_ref());
                (Status::Unrecorded, None)
            }
            Err(_) => {
                self.add_headers(Status::Unrecorded, None, unavailable, &mut parts);
                drop(caller.send(Ok(Ok(Response::from_parts(parts, body)))));
                let error = recording.await.err().flatten();
                return self.endpoint.report(Verdict::Answered(Status::Unrecorded), error.as_ref());
            }
        };
        let (expires, unavailable) = recorded.map_or((None, unavailable), |(at, unavailable)| (Some(at), unavailable));
        self.add_headers(status, expires, unavailable, &mut parts);
        let _gone = caller.send(Ok(Ok(Response::from_parts(parts, body))));
    }

    /// Releases the key before it answers, so that an immediate retry is granted.
    async fn release_and_respond<R, E>(
        self,
        ending: Ending,
        mut parts: Parts,
        body: LayerBody<R>,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        let remembering = redirect::remember(&self.endpoint, &self.question, &parts);
        let remembering = tokio::time::timeout(self.endpoint.shared.record_limit, Box::pin(remembering));
        let (status, _remembered) = join(self.release(ending), remembering).await;
        self.endpoint.report(Verdict::Answered(status), None);
        self.add_headers(status, None, None, &mut parts);
        let _gone = caller.send(Ok(Ok(Response::from_parts(parts, body))));
    }

    async fn release(&self, ending: Ending) -> Status {
        if self.may_have_executed {
            let _lapses_earlier =
                tokio::time::timeout(self.endpoint.shared.record_limit, self.extend_for_grace()).await;
            return Status::Unknown;
        }
        let releasing = match ending == Ending::Failed {
            true => Either::Left(end_as_failed(&self.grant, &self.endpoint.rules)),
            false => Either::Right(self.grant.release()),
        };
        match tokio::time::timeout(self.endpoint.shared.record_limit, releasing).await {
            Ok(Ok(UpdateOutcome::Done)) => Status::Released,
            // The result is unknown; if the key was not released, its lease expires.
            Ok(Ok(UpdateOutcome::Stale(_)) | Err(_)) | Err(_) => Status::Unknown,
        }
    }

    /// Lets the lease expire. If the work may still continue (`may_still_work`), the lease is extended for the grace
    /// period before the caller gets its response, so that an immediate retry finds the key held.
    async fn lapse_and_respond<R, E>(
        &self,
        mut parts: Parts,
        body: LayerBody<R>,
        may_still_work: bool,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        self.endpoint.report(Verdict::Answered(Status::Unknown), None);
        self.add_headers(Status::Unknown, None, None, &mut parts);
        let response = Response::from_parts(parts, body);
        if !may_still_work || self.grace.is_zero() {
            let _gone = caller.send(Ok(Ok(response)));
            return;
        }
        let mut outlasting = std::pin::pin!(self.extend_for_grace());
        let extended = tokio::time::timeout(self.endpoint.shared.record_limit, outlasting.as_mut()).await;
        let _gone = caller.send(Ok(Ok(response)));
        if extended.is_err() {
            outlasting.await;
        }
    }

    /// Extends the lease for the grace period, limited by the work limit.
    async fn extend_for_grace(&self) {
        let grace = self.grace.min(self.until.since(Moment::now()));
        extend_to(&self.grant, grace).await;
    }

    fn add_headers(
        &self,
        status: Status,
        expires_at_unix_ms: Option<u64>,
        unavailable: Option<Unavailable>,
        parts: &mut Parts,
    ) {
        let (key, profile, epoch) = (&self.question.key, self.endpoint.rules.profile(), self.epoch.as_deref());
        ResponseHeaders { status, key, profile, expires_at_unix_ms, epoch, unavailable }.write(&mut parts.headers);
        parts.extensions.insert(Verdict::Answered(status));
    }
}

/// Ends the lease of an attempt that may have had its effect, so that the policy applies to the next one at once.
async fn end_as_failed(grant: &Grant, rules: &Rules) -> Result<UpdateOutcome, Error> {
    let is_flagged_anyway = grant.possible_duplicate() && grant.attempt() > MAX_LAPSING_ATTEMPT;
    match is_flagged_anyway && rules.on_lapse() == OnLapse::Regrant {
        true => grant.release().await,
        false => grant.extend(SHORTEST_LEASE).await,
    }
}

/// Returns true for server-sent events, which are streamed without waiting for their end.
fn is_event_stream(headers: &HeaderMap) -> bool {
    let is = |value: &HeaderValue| value.as_bytes().to_ascii_lowercase().starts_with(b"text/event-stream");
    headers.get(header::CONTENT_TYPE).is_some_and(is)
}
