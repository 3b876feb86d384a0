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

use super::Verdict;
use super::body::{BodyObserver, LayerBody, RequestProgress, StreamEnd};
use super::buffering::{self, BufferLimits};
use super::comparison::ReserveInput;
use super::completion_retry::{CompletionResult, CompletionRetry, is_too_large};
use super::execution::ReceivedStatuses;
use super::late_response::LateResponse;
use super::protected_request::CallerResult;
use super::service::Endpoint;
use super::{cookies, redirect};
use crate::client::clock::Moment;
use crate::client::lease_keepalive::{SHORTEST_LEASE, extend_to, report_cause, with_keepalive};
use crate::client::{Envelope, Error, Grant, UpdateOutcome};
use crate::http::{
    Disposition, Ending, Grace, Interruption, OnLapse, REQUEST_SHA256, Refusal, Reply, ResponseHeaders, Rules, Status,
    TriedBefore, Unavailable, encode_outcome, encode_response, grpc, is_unknown_outcome, mark_unknown_outcome,
    web_status_fields,
};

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
    pub(super) received: Arc<ReceivedStatuses>,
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
        let interruption = parts.extensions.remove::<Interruption>();
        let is_grpc = grpc::is_grpc(&parts.headers) && parts.status.is_success();
        // The response is no answer to the whole request, which the caller sends next, and the part that was read may
        // have had effects. But a size limit in front of the layer also breaks the body, and every retry gets its 413.
        let is_broken = !is_grpc && self.progress.is_broken() && parts.status != StatusCode::PAYLOAD_TOO_LARGE;
        let ending = match chosen {
            Some(chosen) => Some(chosen),
            None if self.is_saga_unfinished() => Some(Ending::Lapses),
            None if is_broken => Some(Ending::of_broken_request(&self.endpoint.rules)),
            // The status of a call that does not fail at once follows its body.
            None if is_call(&parts) && grpc::status(&parts.headers).is_none() => None,
            None => Some(self.ending(&parts, None, None)),
        };
        match ending {
            None | Some(Ending::Stored | Ending::StoredFailure | Ending::Refused) => {
                self.buffer_and_store(parts, body, chosen, is_grpc, caller).await;
            }
            Some(ending @ (Ending::Released | Ending::Failed)) => {
                self.release_and_respond(ending, parts, LayerBody::unbuffered(body), caller).await;
            }
            Some(Ending::Lapses) => {
                let kept = Moment::now().plus(self.grace);
                let interruption = interruption.or(is_broken.then_some(Interruption::Disconnect));
                let cause = self.cause(interruption, parts.status, chosen);
                self.lapse_and_respond(parts, LayerBody::unbuffered(body), (cause, chosen.is_some()), caller).await;
                let left = kept.since(Moment::now());
                let response = tokio::time::timeout(left, late?.response()).await.ok()??;
                return Some((self, response));
            }
        }
        None
    }

    /// Finishes an execution that has ended with an error or a panic, and passes that on.
    pub(super) async fn fail<R: Body, E>(self, failure: CallerResult<R, E>, caller: ResponseSender<R, E>) {
        let Endpoint { shared, rules, .. } = &*self.endpoint;
        self.endpoint.report(Verdict::Died, None);
        if self.progress.is_broken() || self.is_saga_unfinished() || Ending::of_exception(rules) == Ending::Lapses {
            let cause = match &failure {
                _ if self.progress.is_broken() => Interruption::Disconnect.as_str().to_owned(),
                Err(_) => "exception panic".to_owned(),
                Ok(_) => format!("exception {}", std::any::type_name::<E>()),
            };
            let reporting = report_cause(&self.grant, &cause, Duration::ZERO);
            let _lapses_without_it = tokio::time::timeout(shared.record_limit, reporting).await;
            self.keep_delivery().await;
            return drop(caller.send(failure));
        }
        let problem = self.endpoint.problem(&Refusal::HandlerFailed, &Refusal::HandlerFailed.detail(), false, None);
        let response = crate::http::Response {
            status: problem.status,
            headers: problem.headers,
            body: problem.body,
            trailers: None,
        };
        let recording = CompletionRetry::new(&self, Unavailable::SizeExceeded);
        let mut recording = std::pin::pin!(recording.run(mark_unknown_outcome(encode_response(&response, rules))));
        let is_late = tokio::time::timeout(shared.record_limit, recording.as_mut()).await.is_err();
        drop(caller.send(failure));
        if is_late {
            let _lapses = recording.await;
        }
    }

    /// Why the attempt has no outcome. `None` if the application only leaves its completion to others, or to its retry.
    fn cause(&self, interruption: Option<Interruption>, status: StatusCode, chosen: Option<Ending>) -> Option<String> {
        let is_left = status.as_u16() < 400 && (chosen.is_some() || self.is_saga_unfinished());
        let by_status = (!is_left).then(|| format!("status {}", status.as_u16()));
        interruption.map(|interruption| interruption.as_str().to_owned()).or(by_status)
    }

    fn is_saga_unfinished(&self) -> bool {
        self.grant.is_saga_unfinished.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The ending by the status of a response. `body` and `trailers` have that of a call, if they are at hand.
    fn ending(&self, parts: &Parts, body: Option<&[u8]>, trailers: Option<&HeaderMap>) -> Ending {
        let web_fields = || web_status_fields(&parts.headers, body).filter(|_| parts.status == StatusCode::OK);
        let mut reply = if grpc::is_grpc(&parts.headers) && parts.status.is_success() {
            let trailers = trailers.filter(|trailers| grpc::status(trailers).is_some());
            let follows_message = trailers.is_some() && body.is_none_or(|body| !body.is_empty());
            Reply::of_call(trailers.unwrap_or(&parts.headers), follows_message)
        } else if let Some((fields, follows_message)) = web_fields() {
            Reply::of_call(&fields, follows_message)
        } else {
            Reply::of_response(parts.status, &parts.headers)
        };
        reply.has_run |= self.received.contains(reply.status);
        Ending::of(reply, self.question.has_credentials(), &self.endpoint.rules)
    }

    /// Adds to an envelope what a retry has to know about the request and its ending.
    fn annotate(&self, envelope: Envelope, ending: Ending) -> Envelope {
        let envelope = if ending == Ending::StoredFailure { mark_unknown_outcome(envelope) } else { envelope };
        match self.progress.sha256() {
            Some(sha256) => envelope.header(REQUEST_SHA256, hex::encode(sha256)),
            None => envelope,
        }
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
                self.finish_buffered((parts, memory.attach(body), trailers), chosen, caller).await
            }
            buffering::BufferedResponse::Longer { held, rest } => {
                let body = LayerBody::partly_buffered(memory.attach(held), rest);
                self.stream((parts, body), Unavailable::SizeExceeded, chosen, caller).await;
            }
            buffering::BufferedResponse::Streaming { held, rest } => {
                let body = LayerBody::partly_buffered(memory.attach(held), rest);
                self.stream((parts, body), Unavailable::Streaming, chosen, caller).await;
            }
            // The caller gets the partial body, as without the layer.
            buffering::BufferedResponse::Broken { held, error } => {
                let body = LayerBody::truncated(memory.attach(held), error);
                if chosen == Some(Ending::Stored) {
                    let outcome = encode_outcome(parts.status, Unavailable::Streaming, None);
                    return self.record(Some(Unavailable::Streaming), outcome, parts, body, caller).await;
                }
                // A handler may send its head before its effect, so the status proves nothing.
                let cause = self.cause(Some(Interruption::Disconnect), parts.status, chosen);
                self.lapse_and_respond(parts, body, (cause, true), caller).await;
            }
        }
    }

    /// Finishes a response that is completely in memory.
    async fn finish_buffered<R, E>(
        self,
        (parts, body, trailers): (Parts, Bytes, Option<HeaderMap>),
        chosen: Option<Ending>,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        let ending = chosen.unwrap_or_else(|| self.ending(&parts, Some(&body), trailers.as_ref()));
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
        let (envelope, body) = (self.annotate(envelope, ending), LayerBody::buffered(body, trailers));
        match ending {
            Ending::Stored | Ending::StoredFailure => self.record(unavailable, envelope, parts, body, caller).await,
            Ending::Refused => {
                let status = self.refuse(envelope).await;
                self.respond(status, parts, body, caller);
            }
            Ending::Released | Ending::Failed => self.release_and_respond(ending, parts, body, caller).await,
            Ending::Lapses => {
                let cause = self.cause(None, parts.status, chosen);
                self.lapse_and_respond(parts, body, (cause, chosen.is_some()), caller).await;
            }
        }
    }

    /// Streams a response, and records its outcome when it has ended. A handler may send its head before its effect, so
    /// the outcome is unknown if the body breaks off, or is cancelled because its caller has left.
    async fn stream<R, E>(
        self,
        (mut parts, body): (Parts, LayerBody<R>),
        why: Unavailable,
        chosen: Option<Ending>,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        let (head, (watch, ended)) = (parts.clone(), BodyObserver::of_response());
        // A handler that knows the length of its response has finished its work.
        let has_length = body.size_hint().exact().is_some() || head.headers.contains_key(header::CONTENT_LENGTH);
        let is_failure = chosen.is_none() && !is_call(&head) && self.ending(&head, None, None) == Ending::StoredFailure;
        self.add_headers(Status::Executed, None, Some(why), is_failure, &mut parts);
        // If the caller has gone, this drops the response now instead of after the wait for its end.
        drop(caller.send(Ok(Ok(Response::from_parts(parts, body.observed_by(watch))))));
        let is_done = chosen.is_some() || (has_length && why == Unavailable::SizeExceeded);
        // A request that is done is recorded while its lease runs, however slowly its caller reads.
        let patience = if is_done { self.until.since(Moment::now()) } else { Duration::MAX };
        let ended = tokio::time::timeout(patience, with_keepalive(&self.grant, self.until, ended)).await;
        let (ending, sha256) = match ended.ok().and_then(Result::ok) {
            Some(StreamEnd::Whole { sha256, trailers }) => (self.ending(&head, None, trailers.as_ref()), Some(sha256)),
            None if is_done => (self.ending(&head, None, None), None),
            Some(StreamEnd::Broken) | None => (Ending::Lapses, None),
        };
        let interruption = (sha256.is_none() && ending == Ending::Lapses).then_some(Interruption::Disconnect);
        let ending = chosen.unwrap_or(ending);
        let outcome = self.annotate(encode_outcome(head.status, why, sha256), ending);
        let (status, error) = match ending {
            Ending::Stored | Ending::StoredFailure => match CompletionRetry::new(&self, why).run(outcome).await {
                Ok(_) => (Status::Executed, None),
                Err(error) => (Status::Unrecorded, error),
            },
            Ending::Refused => (self.refuse(outcome).await, None),
            Ending::Released | Ending::Failed => (self.release(ending).await, None),
            Ending::Lapses => {
                self.let_lapse(self.cause(interruption, head.status, chosen).as_deref(), true).await;
                (Status::Unknown, None)
            }
        };
        self.endpoint.report(Verdict::Answered(status), error.as_ref());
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
        let (limit, is_failure) = (self.endpoint.shared.record_limit, is_unknown_outcome(&envelope));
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
                self.add_headers(Status::Unrecorded, None, unavailable, is_failure, &mut parts);
                drop(caller.send(Ok(Ok(Response::from_parts(parts, body)))));
                let error = recording.await.err().flatten();
                return self.endpoint.report(Verdict::Answered(Status::Unrecorded), error.as_ref());
            }
        };
        let (expires, unavailable) = recorded.map_or((None, unavailable), |(at, unavailable)| (Some(at), unavailable));
        self.add_headers(status, expires, unavailable, is_failure, &mut parts);
        let _gone = caller.send(Ok(Ok(Response::from_parts(parts, body))));
    }

    /// Releases the key before it answers, so that an immediate retry is granted.
    async fn release_and_respond<R, E>(
        self,
        ending: Ending,
        parts: Parts,
        body: LayerBody<R>,
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        let remembering = redirect::remember(&self.endpoint, &self.question, &parts);
        let remembering = tokio::time::timeout(self.endpoint.shared.record_limit, Box::pin(remembering));
        let (status, _remembered) = join(self.release(ending), remembering).await;
        self.respond(status, parts, body, caller);
    }

    /// Returns a response that is not the answer of its key.
    fn respond<R: Body, E>(&self, status: Status, mut parts: Parts, body: LayerBody<R>, caller: ResponseSender<R, E>) {
        self.endpoint.report(Verdict::Answered(status), None);
        self.add_headers(status, None, None, false, &mut parts);
        let _gone = caller.send(Ok(Ok(Response::from_parts(parts, body))));
    }

    /// Releases the key, and has the store keep the response for the credentials that got it.
    async fn refuse(&self, envelope: Envelope) -> Status {
        let Some(caller) = self.question.caller.filter(|_| !self.may_have_executed) else {
            return self.release(Ending::Released).await;
        };
        let status = StatusCode::from_u16(envelope.status).unwrap_or_default();
        let refusing = async {
            match self.grant.release_with(Some((caller.digest, envelope))).await {
                Err(error) if is_too_large(&error) => {
                    let outcome = encode_outcome(status, Unavailable::SizeExceeded, None);
                    self.grant.release_with(Some((caller.digest, outcome))).await
                }
                released => released,
            }
        };
        self.status_after(Box::pin(refusing)).await
    }

    async fn release(&self, ending: Ending) -> Status {
        if self.may_have_executed {
            let lapsing = self.let_lapse(Some(Interruption::Disconnect.as_str()), true);
            let _lapses_earlier = tokio::time::timeout(self.endpoint.shared.record_limit, lapsing).await;
            return Status::Unknown;
        }
        let releasing = match ending == Ending::Failed {
            true => Either::Left(end_as_failed(&self.grant, &self.endpoint.rules)),
            false => Either::Right(self.grant.release()),
        };
        self.status_after(releasing).await
    }

    async fn status_after(&self, releasing: impl Future<Output = Result<UpdateOutcome, Error>>) -> Status {
        let released = tokio::time::timeout(self.endpoint.shared.record_limit, releasing).await;
        self.keep_delivery().await;
        match released {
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
        (cause, may_still_work): (Option<String>, bool),
        caller: ResponseSender<R, E>,
    ) where
        R: Body,
    {
        self.endpoint.report(Verdict::Answered(Status::Unknown), None);
        self.add_headers(Status::Unknown, None, None, false, &mut parts);
        let response = Response::from_parts(parts, body);
        let mut outlasting = std::pin::pin!(self.let_lapse(cause.as_deref(), may_still_work));
        let extended = tokio::time::timeout(self.endpoint.shared.record_limit, outlasting.as_mut()).await;
        let _gone = caller.send(Ok(Ok(response)));
        if extended.is_err() {
            outlasting.await;
        }
    }

    /// Reports the cause, and extends the lease for the grace period if the work may continue, limited by the work limit.
    async fn let_lapse(&self, cause: Option<&str>, may_still_work: bool) {
        let grace = if may_still_work { self.grace.min(self.until.since(Moment::now())) } else { Duration::ZERO };
        match cause {
            Some(cause) => Box::pin(report_cause(&self.grant, cause, grace)).await,
            None => extend_to(&self.grant, grace).await,
        }
        self.keep_delivery().await;
    }

    /// Called when the attempt has ended without completing its key, and the store knows that.
    async fn keep_delivery(&self) {
        Box::pin(self.question.keep_delivery(&self.endpoint)).await;
    }

    fn add_headers(
        &self,
        status: Status,
        expires_at_unix_ms: Option<u64>,
        unavailable: Option<Unavailable>,
        is_outcome_unknown: bool,
        parts: &mut Parts,
    ) {
        let (key, profile, epoch) = (&self.question.key, self.endpoint.rules.profile(), self.epoch.as_deref());
        ResponseHeaders { status, key, profile, expires_at_unix_ms, epoch, unavailable, is_outcome_unknown }
            .write(&mut parts.headers);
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

/// Returns true for the response to a call of gRPC or gRPC-Web, whose failures have the HTTP status 200 too.
fn is_call(parts: &Parts) -> bool {
    (grpc::is_grpc(&parts.headers) && parts.status.is_success())
        || (grpc::web_format(&parts.headers).is_some() && parts.status == StatusCode::OK)
}

/// Returns true for server-sent events, which are streamed without waiting for their end.
fn is_event_stream(headers: &HeaderMap) -> bool {
    let is = |value: &HeaderValue| value.as_bytes().to_ascii_lowercase().starts_with(b"text/event-stream");
    headers.get(header::CONTENT_TYPE).is_some_and(is)
}
