//! Finishes an execution: buffers its response, reports the ending, and answers the caller as the store has decided.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::Body;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;

use super::body::{BodyObserver, LayerBody, RequestProgress, StreamEnd};
use super::buffering::{self, BufferLimits, BufferedResponse};
use super::comparison::ReserveInput;
use super::ending::Ending;
use super::execution::ReceivedStatuses;
use super::late_response::LateResponse;
use super::protected_request::{CallerResult, replay_response};
use super::service::Endpoint;
use super::{Verdict, cookies};
use crate::client::clock::Moment;
use crate::client::lease_keepalive::with_keepalive;
use crate::client::{Error, Grant, Replay};
use crate::http::{REQUEST_SHA256, Refusal, ResponseHeaders, Status, Unavailable, encode_response, grpc};
use crate::proto::v1;
use crate::proto::v1::end_response::Outcome;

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
}

/// The channel to the waiting caller.
type ResponseSender<R, E> = oneshot::Sender<CallerResult<R, E>>;

/// What is known of the body of a response.
enum Content<'a> {
    Whole(&'a Bytes),
    /// Why it is not at hand, and its digest if all of it has passed.
    Unavailable(Unavailable, Option<[u8; 32]>),
}

impl ExecutedRequest {
    /// Finishes the execution with this response. Returns a late response, if the application reported a timeout and
    /// its upstream responded afterwards.
    pub(super) async fn finish<R, E>(&self, response: Response<R>, caller: ResponseSender<R, E>) -> Option<Response<R>>
    where
        R: Body<Data: Buf> + 'static,
    {
        let (mut parts, body) = response.into_parts();
        let late = parts.extensions.remove::<LateResponse<R>>();
        let mut ending = self.ending(&parts.extensions);
        if !ending.is_unstored() {
            self.buffer_and_end(ending, parts, body, caller).await;
            return None;
        }
        let kept = Moment::now().plus(ending.grace());
        self.describe(&mut ending, &parts, Content::Unavailable(Unavailable::Streaming, None), None);
        self.end_and_respond(ending, parts, LayerBody::unbuffered(body), caller).await;
        tokio::time::timeout(kept.since(Moment::now()), late?.response()).await.ok()?
    }

    /// Finishes an execution that has ended with an error or a panic, and passes that on.
    pub(super) async fn fail<R: Body, E>(self, failure: CallerResult<R, E>, caller: ResponseSender<R, E>) {
        self.endpoint.report(Verdict::Died, None);
        let mut ending = self.ending(&http::Extensions::new());
        ending.facts.exception = if failure.is_err() { "panic" } else { std::any::type_name::<E>() }.to_owned();
        // An error stops no task that the handler has spawned.
        ending.facts.may_continue = true;
        let problem = self.endpoint.problem(&Refusal::HandlerFailed, &Refusal::HandlerFailed.detail(), false, None);
        let (mut head, ()) = Response::new(()).into_parts();
        (head.status, head.headers) = (problem.status, problem.headers);
        self.describe(&mut ending, &head, Content::Whole(&problem.body), None);
        let mut reporting = std::pin::pin!(self.report(ending));
        let is_late = tokio::time::timeout(self.endpoint.shared.record_limit, reporting.as_mut()).await.is_err();
        drop(caller.send(failure));
        if is_late {
            let _lapses = reporting.await;
        }
    }

    /// The facts that do not depend on the response.
    fn ending(&self, stated: &http::Extensions) -> Ending {
        let mut ending = Ending::new(&self.endpoint.rules, self.until).stated(stated);
        let facts = &mut ending.facts;
        // No response may complete the key of an unfinished saga, or the saga would never resume.
        if self.grant.is_saga_unfinished.load(std::sync::atomic::Ordering::Relaxed)
            && facts.disposition() == v1::Disposition::Unspecified
        {
            facts.set_disposition(v1::Disposition::Lapses);
        }
        if self.progress.is_broken() && facts.interruption() == v1::Interruption::Unspecified {
            facts.set_interruption(v1::Interruption::Upload);
        }
        ending
    }

    /// Adds the response to the facts.
    fn describe(&self, ending: &mut Ending, head: &Parts, content: Content<'_>, trailers: Option<&HeaderMap>) {
        let Endpoint { shared, name, rules, .. } = &*self.endpoint;
        let of_request = self.unavailable.or_else(|| self.progress.has_continued().then_some(Unavailable::Streaming));
        let (body, unavailable, sha256) = match content {
            Content::Whole(body) => (body.clone(), of_request, of_request.map(|_| Sha256::digest(body).into())),
            Content::Unavailable(why, sha256) => (Bytes::new(), Some(why), sha256),
        };
        let response = crate::http::Response {
            status: head.status,
            headers: head.headers.clone(),
            body,
            trailers: trailers.cloned(),
        };
        let mut stored = encode_response(&response, rules);
        if unavailable.is_none() {
            shared.warnings.check_stored_headers(name, &head.headers, rules);
            stored = cookies::add(stored, &head.headers, rules, &self.question);
        }
        if let Some(sha256) = self.progress.sha256() {
            stored = stored.header(REQUEST_SHA256, hex::encode(sha256));
        }
        ending.set_response(stored, head, trailers);
        let facts = &mut ending.facts;
        facts.unavailable = unavailable.map(|why| why.as_str().to_owned()).unwrap_or_default();
        facts.body_sha256 = sha256.map(Bytes::from_owner).unwrap_or_default();
        facts.received_statuses = self.received.statuses();
        if !head.status.is_success() {
            self.question.path_for_store(&self.endpoint).clone_into(&mut facts.path);
        }
    }

    async fn buffer_and_end<R, E>(&self, mut ending: Ending, parts: Parts, body: R, caller: ResponseSender<R, E>)
    where
        R: Body<Data: Buf>,
    {
        let most = self.endpoint.rules.max_response_bytes();
        let is_grpc = grpc::is_grpc(&parts.headers) && parts.status.is_success();
        let limits = BufferLimits { most, silence: self.endpoint.shared.buffer_idle_timeout, is_grpc };
        let mut memory = self.endpoint.shared.responses.register();
        let held = if is_event_stream(&parts.headers) {
            BufferedResponse::Streaming { held: Bytes::new(), rest: Box::pin(body) }
        } else {
            let buffering = buffering::buffer_response(body, limits, &mut memory, || self.progress.is_complete());
            with_keepalive(&self.grant, self.until, buffering).await
        };
        let (why, body) = match held {
            BufferedResponse::Whole { body, trailers } => {
                let body = memory.attach(body);
                self.describe(&mut ending, &parts, Content::Whole(&body), trailers.as_ref());
                return self.end_and_respond(ending, parts, LayerBody::buffered(body, trailers), caller).await;
            }
            BufferedResponse::Longer { held, rest } => {
                (Unavailable::SizeExceeded, LayerBody::partly_buffered(memory.attach(held), rest))
            }
            BufferedResponse::Streaming { held, rest } => {
                (Unavailable::Streaming, LayerBody::partly_buffered(memory.attach(held), rest))
            }
            // The caller gets the partial body, as without the layer.
            BufferedResponse::Broken { held, error } => {
                ending.facts.set_interruption(v1::Interruption::Disconnect);
                (Unavailable::Streaming, LayerBody::truncated(memory.attach(held), error))
            }
        };
        if parts.status.is_success() && ending.facts.interruption() != v1::Interruption::Disconnect {
            return self.stream(ending, (parts, body), why, caller).await;
        }
        self.describe(&mut ending, &parts, Content::Unavailable(why, None), None);
        self.end_and_respond(ending, parts, body, caller).await;
    }

    /// Streams a response, and reports its ending afterwards. A handler may send its head before its effect, so the
    /// outcome is unknown if the body breaks off, or is cancelled because its caller has left.
    async fn stream<R: Body, E>(
        &self,
        mut ending: Ending,
        (mut parts, body): (Parts, LayerBody<R>),
        why: Unavailable,
        caller: ResponseSender<R, E>,
    ) {
        let (head, (watch, ended)) = (parts.clone(), BodyObserver::of_response());
        // A handler that knows the length of its response has finished its work.
        let has_length = body.size_hint().exact().is_some() || head.headers.contains_key(header::CONTENT_LENGTH);
        let stored = v1::Stored { unavailable: why.as_str().to_owned(), ..Default::default() };
        self.add_headers(Status::Executed, Some(&stored), &mut parts);
        // If the caller has gone, this drops the response now instead of after the wait for its end.
        drop(caller.send(Ok(Ok(Response::from_parts(parts, body.observed_by(watch))))));
        let is_done =
            ending.facts.disposition() == v1::Disposition::Stored || (has_length && why == Unavailable::SizeExceeded);
        // A request that is done is recorded while its lease runs, however slowly its caller reads.
        let patience = if is_done { self.until.since(Moment::now()) } else { Duration::MAX };
        let ended = tokio::time::timeout(patience, with_keepalive(&self.grant, self.until, ended)).await;
        let (sha256, trailers) = match ended.ok().and_then(Result::ok) {
            Some(StreamEnd::Whole { sha256, trailers }) => (Some(sha256), trailers),
            None if is_done => (None, None),
            Some(StreamEnd::Broken) | None => {
                ending.facts.set_interruption(v1::Interruption::Disconnect);
                (None, None)
            }
        };
        self.describe(&mut ending, &head, Content::Unavailable(why, sha256), trailers.as_ref());
        let decided = self.report(ending).await;
        self.endpoint.report(Verdict::Answered(status_of(decided.as_ref().ok())), decided.as_ref().err());
    }

    /// Answers when the store has decided, so that an immediate retry finds the key that way, or when the time limit has passed.
    async fn end_and_respond<R: Body, E>(
        &self,
        ending: Ending,
        mut parts: Parts,
        body: LayerBody<R>,
        caller: ResponseSender<R, E>,
    ) {
        let mut reporting = std::pin::pin!(ending.report(&self.grant));
        let Ok(decided) = tokio::time::timeout(self.endpoint.shared.record_limit, reporting.as_mut()).await else {
            self.add_headers(Status::Unrecorded, None, &mut parts);
            drop(caller.send(Ok(Ok(Response::from_parts(parts, body)))));
            let decided = reporting.await;
            self.keep_delivery_after(&decided).await;
            return self.endpoint.report(Verdict::Answered(Status::Unrecorded), decided.as_ref().err());
        };
        self.keep_delivery_after(&decided).await;
        let status = status_of(decided.as_ref().ok());
        if let Ok(Outcome::Late(v1::Late { first: Some(first) })) = &decided
            && let Some(first) = Replay::from_message(first.clone())
            && let Ok(response) = replay_response(&self.endpoint, &self.question, first, self.epoch.as_deref())
        {
            // Another execution was recorded first. This caller gets that response, like all others.
            self.endpoint.report(Verdict::Answered(Status::Replayed), None);
            return drop(caller.send(Ok(Ok(response))));
        }
        self.endpoint.report(Verdict::Answered(status), decided.as_ref().err());
        let stored = if let Ok(Outcome::Stored(stored)) = &decided { Some(stored) } else { None };
        self.add_headers(status, stored, &mut parts);
        drop(caller.send(Ok(Ok(Response::from_parts(parts, body)))));
    }

    async fn report(&self, ending: Ending) -> Result<Outcome, Error> {
        let decided = ending.report(&self.grant).await;
        self.keep_delivery_after(&decided).await;
        decided
    }

    /// Has the store keep a webhook that has not completed its key.
    async fn keep_delivery_after(&self, decided: &Result<Outcome, Error>) {
        if matches!(status_of(decided.as_ref().ok()), Status::Released | Status::Unknown) {
            Box::pin(self.question.keep_delivery(&self.endpoint)).await;
        }
    }

    fn add_headers(&self, status: Status, stored: Option<&v1::Stored>, parts: &mut Parts) {
        ResponseHeaders {
            status,
            key: &self.question.key,
            profile: self.endpoint.rules.profile(),
            expires_at_unix_ms: stored.map(|stored| stored.expires_at_unix_ms).filter(|at| *at > 0),
            epoch: self.epoch.as_deref(),
            unavailable: stored.and_then(|stored| Unavailable::parse(stored.unavailable.as_bytes())),
            is_outcome_unknown: stored.is_some_and(|stored| stored.outcome_unknown),
        }
        .write(&mut parts.headers);
        parts.extensions.insert(Verdict::Answered(status));
    }
}

/// What the caller is told of the store's decision.
pub(super) const fn status_of(decided: Option<&Outcome>) -> Status {
    match decided {
        Some(Outcome::Stored(_)) => Status::Executed,
        Some(Outcome::Released(_)) => Status::Released,
        Some(Outcome::Held(_) | Outcome::Lapses(_) | Outcome::StaleToken(_)) => Status::Unknown,
        Some(Outcome::Late(_)) | None => Status::Unrecorded,
    }
}

/// Returns true for server-sent events, which are streamed without waiting for their end.
fn is_event_stream(headers: &HeaderMap) -> bool {
    let is = |value: &HeaderValue| value.as_bytes().to_ascii_lowercase().starts_with(b"text/event-stream");
    headers.get(header::CONTENT_TYPE).is_some_and(is)
}
