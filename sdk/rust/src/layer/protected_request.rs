//! Runs a protected request, from the store's outcome to its end. It runs in a task of its own, so that an execution
//! continues and its outcome is recorded even if the caller disconnects.

use std::any::Any;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body::Body;
use tokio::sync::oneshot;
use tower_service::Service;

use super::body::{LayerBody, RequestProgress};
use super::comparison::ReserveInput;
use super::completion::ExecutedRequest;
use super::execution::CURRENT;
use super::in_flight::RunningExecution;
use super::service::{Endpoint, OVERLOAD_RETRY_MS};
use super::{Execution, Verdict, cookies};
use crate::client::clock::Moment;
use crate::client::lease_keepalive::with_keepalive;
use crate::client::{Certainty, Error, Grant, Outcome, Replay, ReserveResponse, codes};
use crate::http::{
    REQUEST_SHA256, Refusal, ResponseHeaders, Status, Stored, Unavailable, decode_envelope, is_unknown_outcome,
};

/// The result for the caller: the response, the service's error, or the panic of the application.
pub(super) type CallerResult<R, E> = Result<Result<Response<LayerBody<R>>, E>, Box<dyn Any + Send>>;

/// Minimum time before a retry after a failure of the store.
const MIN_RETRY_AFTER: Duration = Duration::from_secs(1);

const OUTCOME: HeaderName = HeaderName::from_static("idempotency-outcome");
const HINT: HeaderName = HeaderName::from_static("idempotency-hint");
/// A limiter's 429 looks like that of a provider after a charge, so only its owner can make it invite a retry.
const FINAL_429: &str = "a 429 is final for its key unless it has Retry-After: let the rate limiter send that header";

/// The detail for a sealed key. It names no status, since that of a seal was never sent by the service.
const SEALED: &str = "a request with this key was executed, and an operator sealed the key because its response was \
    lost: do not send it again, and ask the service for the result";

/// The detail for a reused key of a gRPC call. Protobuf has no canonical form, so this may be a correct retry, and the
/// usual advice to take a new key would execute it twice.
const OTHER_BYTES: &str = "the key was used for a message with other bytes. If this is a retry, the message was \
    serialized differently, as happens with map fields: send the first bytes again, or serialize deterministically. \
    With a new key the operation may be executed twice";

/// A buffered request, ready to be reserved and executed.
pub(super) struct ProtectedRequest<S, B: Body> {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) input: ReserveInput,
    pub(super) inner: S,
    pub(super) request: Request<LayerBody<B>>,
    pub(super) unavailable: Option<Unavailable>,
    pub(super) passed: Arc<RequestProgress>,
}

impl<S, B, R> ProtectedRequest<S, B>
where
    S: Service<Request<LayerBody<B>>, Response = Response<R>>,
    S::Future: Send,
    B: Body<Data: Buf>,
    R: Body<Data: Buf> + 'static,
{
    /// Reserves the key, executes the request if it is granted, records the outcome, and answers the caller.
    pub(super) async fn run(mut self, answer: oneshot::Sender<CallerResult<R, S::Error>>) {
        let reserved = self.input.reserve_first(&self.endpoint, self.endpoint.rules.wait()).await;
        let ReserveResponse { outcome, epoch, .. } = match reserved {
            Ok(response) => response,
            Err(error) => return self.handle_store_error(&error, answer).await,
        };
        let epoch = epoch.map(|epoch| epoch.to_string());
        if let Outcome::Replay(replay) = &outcome {
            self.endpoint.note_replay(replay);
        }
        if let Outcome::Replay(replay) = &outcome
            && let Some((_, first)) = replay.envelope.headers.iter().find(|(name, _)| name == REQUEST_SHA256)
            && let Some(refusal) = Box::pin(self.compare_rest(first)).await
        {
            return self.refuse(&refusal, None, epoch.as_deref(), answer);
        }
        let is_sealed = matches!(&outcome, Outcome::Replay(replay) if is_seal(replay));
        let has_failed = matches!(&outcome, Outcome::Replay(replay) if is_unknown_outcome(&replay.envelope));
        let is_postponed =
            matches!(outcome, Outcome::InProgress { .. } | Outcome::OutcomeUnknown { .. } | Outcome::Limited { .. });
        let refusal = match outcome {
            Outcome::Granted(grant) => return self.execute(grant, epoch, answer).await,
            Outcome::Replay(replay) => match replay_response(&self.endpoint, &self.input, replay, epoch.as_deref()) {
                Ok(response) => {
                    self.endpoint.report(Verdict::Answered(Status::Replayed), None);
                    let _gone = answer.send(Ok(Ok(response)));
                    return;
                }
                Err(refusal @ Refusal::ReplayUnavailable { .. }) if is_sealed => {
                    self.endpoint.report(Verdict::Refused(refusal.code()), None);
                    let response = self.endpoint.refusal_response(&refusal, SEALED, true, epoch.as_deref());
                    let _gone = answer.send(Ok(Ok(response)));
                    return;
                }
                Err(refusal @ Refusal::ReplayUnavailable { status, .. }) => {
                    let mut response = self.refusal_response(&refusal, None, epoch.as_deref());
                    if has_failed {
                        response.headers_mut().insert(OUTCOME, HeaderValue::from_static("unknown"));
                    } else if status == StatusCode::TOO_MANY_REQUESTS {
                        response.headers_mut().insert(HINT, HeaderValue::from_static(FINAL_429));
                    }
                    return drop(answer.send(Ok(Ok(response))));
                }
                Err(refusal) => refusal,
            },
            Outcome::Mismatch => Refusal::KeyReused,
            Outcome::InProgress { retry_after } => Refusal::InProgress { retry_after_ms: millis(retry_after) },
            Outcome::OutcomeUnknown { attempt, checkpoint: _ } => Refusal::OutcomeUnknown { attempt },
            Outcome::InDoubt { retry_after } => Refusal::InDoubt { retry_after_ms: millis(retry_after) },
            Outcome::Superseded { epoch } => Refusal::Superseded { epoch },
            Outcome::Expired => Refusal::KeyExpired,
            Outcome::Limited { limit, quota, retry_after } => Refusal::limited(limit, quota, millis(retry_after)),
        };
        let mut response = self.refusal_response(&refusal, None, epoch.as_deref());
        if is_postponed && Box::pin(self.input.keep_delivery(&self.endpoint)).await {
            response = acknowledgement(response);
        }
        let _gone = answer.send(Ok(Ok(response)));
    }

    /// Reads a long request to its end, because the store has compared only its beginning. Returns its refusal unless it
    /// has the `first` request's digest.
    async fn compare_rest(&mut self, first: &[u8]) -> Option<Refusal> {
        let mut body = Pin::new(self.request.body_mut());
        let reading = async {
            while poll_fn(|context| body.as_mut().poll_frame(context)).await.is_some_and(|frame| frame.is_ok()) {}
        };
        let _read_or_late = tokio::time::timeout(self.endpoint.rules.work_limit(), reading).await;
        match self.passed.sha256() {
            Some(own) => (hex::encode(own).as_bytes() != first).then_some(Refusal::KeyReused),
            None => (!self.passed.is_complete()).then_some(Refusal::RequestUnreadable),
        }
    }

    fn refuse(
        &self,
        refusal: &Refusal,
        cause: Option<&Error>,
        epoch: Option<&str>,
        answer: oneshot::Sender<CallerResult<R, S::Error>>,
    ) {
        let _gone = answer.send(Ok(Ok(self.refusal_response(refusal, cause, epoch))));
    }

    /// Reports a refusal, and returns its response.
    fn refusal_response(
        &self,
        refusal: &Refusal,
        cause: Option<&Error>,
        epoch: Option<&str>,
    ) -> Response<LayerBody<R>> {
        self.endpoint.report(Verdict::Refused(refusal.code()), cause);
        let detail = if let Refusal::ReplayUnavailable { status, .. } = refusal
            && self.unavailable == Some(Unavailable::SizeExceeded)
        {
            format!(
                "the request was executed with status {}, and is longer than max_request_bytes, so its response was \
                 not stored: do not send it again",
                status.as_u16()
            )
        } else if *refusal == Refusal::KeyReused && self.endpoint.is_protobuf {
            OTHER_BYTES.to_owned()
        } else {
            refusal.detail_under(&self.endpoint.rules)
        };
        self.endpoint.refusal_response(refusal, &detail, false, epoch)
    }

    /// Handles a failed Reserve call: executes the request unprotected, or refuses it.
    async fn handle_store_error(mut self, error: &Error, answer: oneshot::Sender<CallerResult<R, S::Error>>) {
        let refusal = refusal_of(error);
        if refusal == Refusal::OtherCaller {
            self.endpoint.shared.warnings.other_caller(&self.endpoint.name, error.message());
        }
        let is_refused = !matches!(refusal, Refusal::StoreUnavailable { .. });
        if !is_refused && answer.is_closed() {
            return self.endpoint.report(Verdict::CallerGone, Some(error));
        }
        if !error.is_gate_open() {
            return self.refuse(&refusal, Some(error), None, answer);
        }
        self.endpoint.note(|facts| facts.is_unprotected = true);
        let answered = AssertUnwindSafe(async { self.inner.call(self.request).await }).catch_unwind().await;
        self.endpoint.report(Verdict::Answered(Status::Unprotected), Some(error));
        let mark = ResponseHeaders {
            status: Status::Unprotected,
            key: &self.input.key,
            profile: self.endpoint.rules.profile(),
            expires_at_unix_ms: None,
            epoch: None,
            unavailable: None,
            is_outcome_unknown: false,
        };
        let _gone = answer.send(answered.map(|answered| {
            answered.map(|response| {
                let mut response = response.map(LayerBody::unbuffered);
                mark.write(response.headers_mut());
                response.extensions_mut().insert(Verdict::Answered(Status::Unprotected));
                response
            })
        }));
    }

    async fn execute(
        mut self,
        grant: Grant,
        epoch: Option<String>,
        answer: oneshot::Sender<CallerResult<R, S::Error>>,
    ) {
        if answer.is_closed() {
            // Nothing was executed. If the release fails, the lease expires.
            let _lapses = grant.release().await;
            return self.endpoint.report(Verdict::CallerGone, None);
        }
        if grant.start().is_err() {
            let _lapses = grant.release().await;
            let detail = "the grant arrived after its start deadline".to_owned();
            let refusal = Refusal::StoreUnavailable { detail, retry_after_ms: 0 };
            return self.refuse(&refusal, None, epoch.as_deref(), answer);
        }
        // An execution that is aborted reports no verdict.
        self.endpoint.note(|facts| facts.verdict = Some(Verdict::Died));
        let grant = Arc::new(grant);
        let until = Moment::now().plus(self.endpoint.rules.work_limit());
        let shared = Arc::clone(&self.endpoint.shared);
        if let Some(check) = &shared.hold_check {
            check.begin(&self.endpoint, &self.input);
        }
        let left_work = self.endpoint.rules.work_after_stop();
        let _standing = shared.in_flight.register(RunningExecution {
            grant: Arc::clone(&grant),
            until,
            work_after_stop: left_work,
        });
        let received = Arc::default();
        self.request.extensions_mut().insert(Execution { grant: Arc::clone(&grant), received: Arc::clone(&received) });
        let execution = CURRENT.scope(Arc::clone(&received), async { self.inner.call(self.request).await });
        let execution = AssertUnwindSafe(execution).catch_unwind();
        // Also while the rest of an upload stalls: a retry would run, and the handler could still get that rest.
        let result = with_keepalive(&grant, until, execution).await;
        let Self { endpoint, input: question, unavailable, passed, .. } = self;
        let executed =
            ExecutedRequest { endpoint, question, grant, until, epoch, unavailable, progress: passed, received };
        match result {
            Ok(Ok(response)) => {
                if let Some(late) = executed.finish(response, answer).await {
                    // The caller already has its answer. If the late response reports another late one, that is
                    // ignored.
                    let (no_caller, _) = oneshot::channel::<CallerResult<R, S::Error>>();
                    let _later = executed.finish(late, no_caller).await;
                }
            }
            Ok(Err(failed)) => Box::pin(executed.fail(Ok(Err(failed)), answer)).await,
            Err(panic) => Box::pin(executed.fail(Err(panic), answer)).await,
        }
    }
}

/// Turns the refusal of a delivery into the answer for an event that the store has taken over.
fn acknowledgement<R: Body>(refusal: Response<LayerBody<R>>) -> Response<LayerBody<R>> {
    let mut response = Response::new(LayerBody::buffered(Bytes::new(), None));
    *response.extensions_mut() = refusal.into_parts().0.extensions;
    response.headers_mut().insert("idempotency-status", HeaderValue::from_static("kept"));
    response
}

/// Whether `holdfast reconcile` has completed the key without knowing its request.
fn is_seal(replay: &Replay) -> bool {
    replay.envelope.headers.iter().any(|(name, value)| name == "holdfast-withheld" && value == "sealed")
}

/// Decodes a stored response and marks it as a replay.
pub(super) fn replay_response<R: Body>(
    endpoint: &Endpoint,
    question: &ReserveInput,
    replay: Replay,
    epoch: Option<&str>,
) -> Result<Response<LayerBody<R>>, Refusal> {
    let cookies = cookies::replayed(endpoint, question, &replay.envelope);
    let is_outcome_unknown = is_unknown_outcome(&replay.envelope);
    let (stored, unavailable) = match decode_envelope(replay.envelope) {
        Some(Stored::Whole(stored)) => (*stored, None),
        // A sender needs only the status, and would repeat a refused delivery for days.
        Some(Stored::Outcome { status, why, .. })
            if status.is_success() && endpoint.rules.key_source().is_webhook() =>
        {
            (crate::http::Response { status, headers: HeaderMap::new(), body: Bytes::new(), trailers: None }, Some(why))
        }
        Some(Stored::Outcome { status, why, sha256 }) => {
            return Err(Refusal::ReplayUnavailable { why, status, sha256 });
        }
        None => {
            let detail = "the response that is stored for the key is not a valid http response".to_owned();
            return Err(Refusal::StoreRefused { detail });
        }
    };
    let mut memory = endpoint.shared.responses.register();
    if !memory.reserve(stored.body.len()) {
        return Err(Refusal::GatewayOverloaded { retry_after_ms: OVERLOAD_RETRY_MS });
    }
    let announced = stored.trailers.as_ref().filter(|_| !endpoint.is_grpc).and_then(trailer_header);
    let mut response = Response::new(LayerBody::buffered(memory.attach(stored.body), stored.trailers));
    *response.status_mut() = stored.status;
    *response.headers_mut() = stored.headers;
    response.headers_mut().extend(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
    // `Trailer` belongs to one connection and is not stored, so it is built from the stored trailers.
    response.headers_mut().extend(announced.map(|names| (header::TRAILER, names)));
    let mark = ResponseHeaders {
        status: Status::Replayed,
        key: &question.key,
        profile: endpoint.rules.profile(),
        expires_at_unix_ms: Some(replay.expires_at_unix_ms),
        epoch,
        unavailable,
        is_outcome_unknown,
    };
    mark.write(response.headers_mut());
    if stored.status == StatusCode::TOO_MANY_REQUESTS && !is_outcome_unknown {
        response.headers_mut().insert(HINT, HeaderValue::from_static(FINAL_429));
    }
    response.extensions_mut().insert(Verdict::Answered(Status::Replayed));
    Ok(response)
}

/// Returns the value of the header `Trailer` (RFC 9110 section 6.6.2). In HTTP/1.1 only announced trailers are sent.
fn trailer_header(trailers: &HeaderMap) -> Option<HeaderValue> {
    let names: Vec<&str> = trailers.keys().map(HeaderName::as_str).collect();
    HeaderValue::try_from(names.join(", ")).ok().filter(|_| !names.is_empty())
}

/// Converts an error of the store into a refusal. Internal details, such as addresses and settings, are omitted; they
/// are reported to the operator only.
pub(super) fn refusal_of(error: &Error) -> Refusal {
    let code = error.code();
    if code == "key-invalid" {
        return Refusal::KeyInvalid { detail: error.message().to_owned() };
    }
    if code == codes::OTHER_CALLER {
        return Refusal::OtherCaller;
    }
    if code == codes::NOT_COMPARABLE {
        return Refusal::NotComparable;
    }
    if code == codes::CLIENT_OVERLOADED {
        // This is a limit of the local client; the store may be available.
        return Refusal::GatewayOverloaded { retry_after_ms: OVERLOAD_RETRY_MS };
    }
    let is_the_services =
        error.retry_after().is_none() && error.certainty() == Certainty::Definite && code != codes::UNREACHABLE;
    // Refused credentials are no outage, even if an earlier send of the call had no response.
    if is_the_services || codes::is_access_denied(code) {
        return Refusal::StoreRefused { detail: code.to_owned() };
    }
    let retry_after = error.retry_after().unwrap_or_default().max(MIN_RETRY_AFTER);
    let detail = match code {
        codes::OVERLOADED => "the store is overloaded".to_owned(),
        codes::STATUS_FOREIGN => format!("something other than the store answered ({code})"),
        _ => format!("the store did not respond ({code})"),
    };
    Refusal::StoreUnavailable { detail, retry_after_ms: millis(retry_after) }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
