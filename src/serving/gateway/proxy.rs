//! The service inside the layer: forwards a request to its upstream and retries where that is safe. Reports the fate of
//! the key to the layer, which cannot know whether anything of a failed request was written.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use holdfast_client::http::{Disposition, Interruption, ProblemContext, Refusal, Rules, Stage, TriedBefore, grpc};
use holdfast_client::layer::{Execution, LateResponse, LayerBody, UpstreamRetries};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, RETRY_AFTER};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use rand::TryRng as _;
use tokio::sync::Semaphore;
use tower::Service;

use super::body::{self, AnyBody, ClientBody, IdleTimeoutBody, RepeatableBody};
use super::config_snapshot::ConfigSnapshot;
use super::header_filter::{self, Hop};
use super::retry_budget::{FailedTry, RetryDecision, TryFailure};
use super::route::{InFlightSlot, Route};
use super::settings::Settings;
use super::upstream_client::{
    Defect, Defects, Granted, LeaseExpiry, PendingResponse, SendError, TryOutcome, UpstreamClient,
};
use super::{deadline, disposition_header, execution_headers};
use crate::base::clock::monotonic;
use crate::base::telemetry::metrics;

/// Time limit for buffering a request that may be sent again; the same as the layer's limit for a request that it
/// compares.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Headers that can contain a key.
pub(super) const KEY_HEADERS: [&str; 2] = ["idempotency-key", "repeatability-request-id"];
/// When a client may retry if nothing was written, in milliseconds.
pub(super) const RETRY_AFTER_MS: u64 = 1_000;
/// Maximum number of addresses that a request of the gateway's own is sent to.
const MAX_OWN_TRIES: usize = 2;

/// A validated request with its route and configuration.
#[derive(Debug)]
pub(super) struct RequestContext {
    pub(super) config: Arc<ConfigSnapshot>,
    pub(super) route: Arc<Route>,
    pub(super) endpoint: String,
    /// The policy of the request's path holds its key.
    pub(super) path_holds: bool,
    pub(super) hop: Hop,
    /// For the correlation and trace ids of a write. The store gets that id before the upstream does.
    pub(super) random: Option<[u8; 24]>,
}

/// The service inside the layer.
#[derive(Clone)]
pub(super) struct Proxy {
    pub(super) upstreams: UpstreamClient,
    /// Memory budget for requests that may be sent again, in bytes.
    buffer_budget: Arc<Semaphore>,
}

/// A request to an upstream, for one or more tries.
struct UpstreamRequest {
    context: Arc<RequestContext>,
    head: Parts,
    /// Buffered only if the upstream executes the request once, however often it is sent.
    body: RepeatableBody,
    /// Memory budget for the part of the body that is kept while an HTTP/2 upstream may still refuse the request.
    keep_budget: Option<Arc<Semaphore>>,
    /// The execution, if the request is protected.
    execution: Option<Execution>,
    /// Counts the tries after the first, for the traffic reports.
    retries: Option<UpstreamRetries>,
}

/// A request without a response in time.
struct NoResponse {
    /// The response to the client.
    refusal: Refusal,
    /// What happens to the key.
    fate: Disposition,
    /// The late response, if it may still arrive, and whether an earlier try may have been executed.
    late_response: Option<(PendingResponse, bool)>,
    /// Nothing was sent, because every address fails its health check.
    is_unhealthy: bool,
    /// The client's body has broken off.
    is_client_failure: bool,
}

impl Proxy {
    pub(super) fn new(settings: &Settings) -> Self {
        let room = settings.max_held_bytes.min(Semaphore::MAX_PERMITS);
        Self { upstreams: UpstreamClient::new(settings, None), buffer_budget: Arc::new(Semaphore::new(room)) }
    }

    async fn forward(self, request: Request<LayerBody<ClientBody>>) -> Response<AnyBody> {
        let (mut parts, body) = request.into_parts();
        let Some(context) = parts.extensions.remove::<Arc<RequestContext>>() else {
            return refusal_response(&Refusal::RouteUnknown, "", false, Disposition::Released);
        };
        let (route, settings) = (Arc::clone(&context.route), &context.config.settings);
        let is_grpc = grpc::is_grpc(&parts.headers);
        let Some(place) = route.try_enter() else {
            let refusal = Refusal::GatewayOverloaded { retry_after_ms: RETRY_AFTER_MS };
            return refusal_response(&refusal, &settings.pages, is_grpc, Disposition::Released);
        };
        header_filter::prepare_for_upstream(&mut parts.headers, &context.hop, settings.forwarded);
        let execution = parts.extensions.remove::<Execution>();
        if let Some(execution) = execution.as_ref().filter(|_| settings.propagate) {
            execution_headers::add_execution_headers(
                &mut parts.headers,
                execution,
                context.random.unwrap_or_else(random_bytes),
            );
            execution_headers::set_idempotency_key(&mut parts.headers, &route, !body.is_end_stream());
        }
        // An upstream that stores keys can detect a repeated request only by its key.
        let has_key = KEY_HEADERS.iter().any(|name| parts.headers.contains_key(*name));
        let idempotent = route.settings.upstream_idempotent && (has_key || parts.method.is_idempotent());
        if body.is_end_stream() && [Method::POST, Method::PUT, Method::PATCH].contains(&parts.method) {
            parts.headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        let body = body.boxed_unsync();
        let load = match idempotent {
            true => RepeatableBody::buffered(body, &self.buffer_budget, BUFFER_TIMEOUT).await,
            false => Ok(RepeatableBody::streamed(body)),
        };
        let load = match load {
            Ok(load) => load,
            Err(refusal) => return refusal_response(&refusal, &settings.pages, is_grpc, Disposition::Released),
        };
        let is_protected = execution.is_some();
        let retries = parts.extensions.remove();
        parts.version = context.hop.upstream_version;
        // Removes extensions that the HTTP server added.
        parts.extensions = http::Extensions::new();
        if is_protected {
            parts.extensions.insert(Granted);
            deadline::apply(&route, &mut parts.headers);
        }
        let outgoing = UpstreamRequest {
            context: Arc::clone(&context),
            head: parts,
            body: load,
            keep_budget: route.settings.http2.then(|| Arc::clone(&self.buffer_budget)),
            execution,
            retries,
        };
        match outgoing.send_with_retries(route.client(&self.upstreams)).await {
            Ok((response, tried_before)) => context.client_response(response, tried_before, place),
            Err(NoResponse { is_unhealthy: true, .. }) if !is_grpc => unhealthy_response(&settings.pages),
            Err(NoResponse { refusal, fate, late_response: coming, is_client_failure, .. }) => {
                let mut response = refusal_response(&refusal, &settings.pages, is_grpc, fate);
                response.extensions_mut().insert(route.grace());
                // The layer reports a broken upload by itself.
                if !is_client_failure {
                    let interruption = if coming.is_some() { Interruption::Timeout } else { Interruption::Disconnect };
                    response.extensions_mut().insert(interruption);
                }
                // A late response is recorded for retries, which need a key.
                if let Some((coming, tried_before)) = coming.filter(|_| is_protected) {
                    let context = Arc::clone(&context);
                    response.extensions_mut().insert(LateResponse::new(async move {
                        let late = coming.await.ok().filter(|late| late.status() != StatusCode::SWITCHING_PROTOCOLS)?;
                        Some(context.client_response(late, tried_before, place))
                    }));
                }
                response
            }
        }
    }
}

impl RequestContext {
    /// Returns the rules of the request.
    pub(super) fn rules(&self) -> Arc<Rules> {
        self.config.rules(&self.route, &self.endpoint, self.path_holds)
    }

    /// Directs a request to one address of the upstream, with the client's host if the route keeps it.
    pub(super) fn to_address(&self, at: usize, mut request: Request<AnyBody>) -> Option<Request<AnyBody>> {
        let path = request.uri().path_and_query()?.clone();
        *request.uri_mut() = self.route.load_balancer.target(at, path)?;
        // Without this header, the HTTP client derives it from the target.
        request.headers_mut().remove(HOST);
        if self.route.settings.keep_host && request.version() != Version::HTTP_2 && !self.hop.host.is_empty() {
            request.headers_mut().insert(HOST, HeaderValue::try_from(self.hop.host.as_str()).ok()?);
        }
        Some(request)
    }

    /// Sends a request of the gateway's own, which has no body and no effect. `None` if it gets no response.
    pub(super) async fn ask_upstream(
        &self,
        upstreams: &UpstreamClient,
        method: Method,
        target: &PathAndQuery,
        mut headers: HeaderMap,
        limit: Duration,
    ) -> Option<Response<AnyBody>> {
        let Self { route, hop, config, .. } = self;
        // The request counts towards the route's limit.
        let _place = route.try_enter()?;
        header_filter::prepare_for_upstream(&mut headers, hop, config.settings.forwarded);
        let mut tried = Vec::new();
        while tried.len() < MAX_OWN_TRIES {
            let at = route.load_balancer.pick(&tried, monotonic());
            tried.push(at);
            let mut request = Request::new(body::empty());
            (*request.method_mut(), *request.uri_mut()) = (method.clone(), target.clone().into());
            (*request.version_mut(), *request.headers_mut()) = (hop.upstream_version, headers.clone());
            match upstreams.send(self.to_address(at, request)?, limit).await? {
                Ok(response) => return Some(response),
                Err(error) if error.is_connect() => route.load_balancer.record_connect_failure(at, monotonic()),
                Err(_) => return None,
            }
        }
        None
    }

    /// Converts the response of an upstream into that for the client. `place` is held until the response is complete.
    fn client_response(
        &self,
        response: Response<AnyBody>,
        tried_before: bool,
        place: InFlightSlot,
    ) -> Response<AnyBody> {
        let (mut parts, body) = response.into_parts();
        let Defects(defects) = parts.extensions.remove().unwrap_or_default();
        self.report_defects(&defects);
        let chosen = disposition_header::read(&parts.headers, &self.route.name);
        header_filter::remove_hop_by_hop(&mut parts.headers);
        // The version belongs to one connection (RFC 9110 section 2.5); the server sets that of the client's
        // connection.
        parts.version = Version::HTTP_11;
        // Removes extensions that the HTTP client added.
        parts.extensions = http::Extensions::new();
        if let Some(chosen) = chosen {
            parts.extensions.insert(chosen);
        }
        if tried_before {
            parts.extensions.insert(TriedBefore);
        }
        parts.extensions.insert(self.route.grace());
        let idle = self.config.settings.body_idle.duration();
        let idle = (!is_event_stream(&parts.headers)).then_some(idle);
        Response::from_parts(parts, IdleTimeoutBody::new(body, idle, Some(place)).boxed_unsync())
    }

    /// Counts and logs the defects of a response. Only the first one of a route is a warning, because such a service
    /// usually repeats it in each response.
    fn report_defects(&self, defects: &BTreeSet<Defect>) {
        if defects.is_empty() {
            return;
        }
        let (route, names) = (&self.route.name, defects.iter().map(|defect| defect.name()).collect::<Vec<_>>());
        for name in &names {
            metrics::count_response_defect(route, name);
        }
        if self.route.record_defect() {
            tracing::warn!(route, defects = ?names, "a response violates HTTP: it was repaired, or parts were removed");
        } else {
            tracing::debug!(route, defects = ?names, "a response violates HTTP");
        }
    }
}

impl UpstreamRequest {
    /// Sends the request until there is a response or no further try is allowed. Also returns whether an earlier try
    /// may have been executed.
    async fn send_with_retries(self, upstreams: &UpstreamClient) -> Result<(Response<AnyBody>, bool), NoResponse> {
        let route = &self.context.route;
        let limit = route.settings.upstream_timeout.duration();
        let (mut tried, mut sent) = (Vec::new(), false);
        route.record_first_try();
        loop {
            // The lease has expired, so another attempt may have begun: nothing more is sent.
            if self.execution.as_ref().is_some_and(|execution| execution.remaining().is_zero()) {
                return Err(self.no_response(TryFailure::Unsent, sent, limit));
            }
            let Some(at) = self.next_address(&tried) else {
                return Err(NoResponse { is_unhealthy: !sent, ..self.no_response(TryFailure::Unsent, sent, limit) });
            };
            tried.push(at);
            let timer = Arc::default();
            let request = Request::from_parts(self.head.clone(), self.body.for_try(&timer, self.keep_budget.as_ref()));
            let Some(mut request) = self.context.to_address(at, request) else {
                return Err(self.no_response(TryFailure::Unsent, sent, limit));
            };
            route.apply_spelling(request.extensions_mut()).await;
            metrics::count_upstream_try(&route.name, tried.len() > 1);
            if let Some(retries) = self.retries.as_ref().filter(|_| tried.len() > 1) {
                retries.increment();
            }
            let mut is_client_failure = false;
            let (failed, answer) = match upstreams.send_try(request, &timer, limit, self.lease_expiry()).await {
                TryOutcome::Finished(Ok(response)) => {
                    route.load_balancer.record_connect(at);
                    match self.failure_in(&response) {
                        None => {
                            self.body.discard_kept();
                            return Ok((response, sent));
                        }
                        // A switch of protocols that was not requested; the response is unusable.
                        Some(TryFailure::Broken) => (TryFailure::Broken, None),
                        Some(failed) => (failed, Some(response)),
                    }
                }
                TryOutcome::Finished(Err(error)) => {
                    tracing::debug!(route = route.name, error = %error_chain(&error), "an upstream failed");
                    let failed = match error {
                        // The lease has expired, so another attempt may have begun.
                        SendError::LeaseExpired => return Err(self.no_response(TryFailure::Unsent, sent, limit)),
                        SendError::Connect(_) => {
                            route.load_balancer.record_connect_failure(at, monotonic());
                            TryFailure::Unsent
                        }
                        SendError::NotProcessed(_) => TryFailure::Unsent,
                        SendError::RequestBody(_) => {
                            is_client_failure = true;
                            TryFailure::Broken
                        }
                        SendError::Broken(_) => TryFailure::Broken,
                    };
                    (failed, None)
                }
                TryOutcome::TimedOut(coming) => {
                    self.body.discard_kept();
                    metrics::count_upstream_failure(&route.name, TryFailure::TimedOut.label());
                    return Err(NoResponse {
                        late_response: Some((coming, sent)),
                        ..self.no_response(TryFailure::TimedOut, sent, limit)
                    });
                }
            };
            let sent_before = sent;
            sent |= failed != TryFailure::Unsent;
            metrics::count_upstream_failure(&route.name, if is_client_failure { "request" } else { failed.label() });
            let failed_try = FailedTry {
                failure: failed,
                tries: u32::try_from(tried.len()).unwrap_or(u32::MAX),
                is_idempotent: self.body.is_buffered(),
                is_resendable: self.body.is_resendable(),
                random: random_fraction(),
            };
            let next = route.decide_retry(&failed_try, monotonic());
            match (next, answer) {
                (RetryDecision::Retry(pause), _) => tokio::time::sleep(pause).await,
                (RetryDecision::Stop | RetryDecision::Exhausted, answer) => {
                    if next == RetryDecision::Exhausted {
                        metrics::count_retry_budget_exhausted(&route.name);
                    }
                    let answer = answer.map(|answer| (answer, sent_before));
                    // An earlier try may have delivered the whole request.
                    let is_client_failure = is_client_failure && !sent_before;
                    return answer
                        .ok_or_else(|| NoResponse { is_client_failure, ..self.no_response(failed, sent, limit) });
                }
            }
        }
    }

    /// A protected request never goes to an address that fails its health check, because a failure there would be final.
    /// Any other request has no key to lose, so a wrong check does not stop it.
    fn next_address(&self, tried: &[usize]) -> Option<usize> {
        let (addresses, now) = (&self.context.route.load_balancer, monotonic());
        if self.execution.is_none() {
            return Some(addresses.pick(tried, now));
        }
        let is_observed = || self.context.rules().stage() <= Stage::Observe;
        addresses.pick_healthy(tried, now).or_else(|| is_observed().then(|| addresses.pick(tried, now)))
    }

    /// Resolves when the lease expires; never for an unprotected request.
    fn lease_expiry(&self) -> LeaseExpiry {
        let Some(execution) = self.execution.clone() else { return Box::pin(std::future::pending()) };
        Box::pin(async move {
            while !execution.remaining().is_zero() {
                tokio::time::sleep(execution.remaining()).await;
            }
        })
    }

    /// Returns the failure if this response permits a retry or is unusable.
    fn failure_in(&self, response: &Response<AnyBody>) -> Option<TryFailure> {
        let forbids_retry = || {
            let chosen = disposition_header::read(response.headers(), &self.context.route.name);
            matches!(chosen, Some(Disposition::Stored | Disposition::Lapses))
        };
        match response.status() {
            // The switch was not requested, so it is unknown what follows on this connection.
            StatusCode::SWITCHING_PROTOCOLS => Some(TryFailure::Broken),
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
                if self.body.is_buffered() && !forbids_retry() =>
            {
                Some(TryFailure::ErrorStatus(retry_after(response.headers())))
            }
            _ => None,
        }
    }

    /// Returns the response to the client and the fate of the key. If any try has written something, the request may
    /// have been executed.
    fn no_response(&self, failed: TryFailure, sent: bool, limit: Duration) -> NoResponse {
        let (refusal, fate) = match failed {
            TryFailure::Unsent if !sent => {
                (Refusal::UpstreamUnreachable { retry_after_ms: RETRY_AFTER_MS }, Disposition::Released)
            }
            TryFailure::TimedOut => {
                let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
                (Refusal::UpstreamTimeout { limit_ms }, Disposition::Lapses)
            }
            TryFailure::Unsent | TryFailure::Broken | TryFailure::ErrorStatus(_) => {
                (Refusal::UpstreamBroken, Disposition::Lapses)
            }
        };
        NoResponse { refusal, fate, late_response: None, is_unhealthy: false, is_client_failure: false }
    }
}

impl Service<Request<LayerBody<ClientBody>>> for Proxy {
    type Response = Response<AnyBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<AnyBody>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<LayerBody<ClientBody>>) -> Self::Future {
        let proxy = self.clone();
        Box::pin(async move { Ok(proxy.forward(request).await) })
    }
}

/// Converts a refusal into a response, with the fate of the key for the layer.
pub(super) fn refusal_response(refusal: &Refusal, pages: &str, is_grpc: bool, fate: Disposition) -> Response<AnyBody> {
    let rules = Rules::default();
    let about = ProblemContext { rules: &rules, epoch: None, pages };
    let answer = if is_grpc { refusal.grpc_response(&about) } else { refusal.http_response(&about) };
    let mut response = Response::new(body::full(answer.body));
    *response.status_mut() = answer.status;
    *response.headers_mut() = answer.headers;
    response.extensions_mut().insert(fate);
    response.extensions_mut().insert(GatewayErrorCode(refusal.code()));
    response
}

/// The refusal for an upstream whose addresses all fail their health check. It keeps the code `upstream-unreachable`, which
/// clients know as "not executed".
fn unhealthy_response(pages: &str) -> Response<AnyBody> {
    let (refusal, rules) = (Refusal::UpstreamUnreachable { retry_after_ms: RETRY_AFTER_MS }, Rules::default());
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let problem = refusal.http_response(&ProblemContext { rules: &rules, epoch: None, pages }).body;
    let mut problem: serde_json::Map<_, _> = serde_json::from_slice(&problem).unwrap_or_default();
    let detail =
        "the service behind this gateway fails its health check. The request was not executed: retry with the same key";
    problem.extend([("status".to_owned(), status.as_u16().into()), ("detail".to_owned(), detail.into())]);
    let mut response = refusal_response(&refusal, pages, false, Disposition::Released);
    *response.status_mut() = status;
    response.map(|_| body::full(serde_json::Value::from(problem).to_string().into()))
}

/// Response extension: the error code of a response that the gateway created.
#[derive(Clone, Copy, Debug)]
pub(super) struct GatewayErrorCode(pub(super) &'static str);

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(deeper) = cause {
        text.push_str(": ");
        text.push_str(&deeper.to_string());
        cause = deeper.source();
    }
    text
}

/// Reads `Retry-After` in seconds (RFC 9110 section 10.2.3). Dates are ignored, because clocks differ.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

fn is_event_stream(headers: &HeaderMap) -> bool {
    let is = |value: &HeaderValue| value.as_bytes().to_ascii_lowercase().starts_with(b"text/event-stream");
    headers.get(CONTENT_TYPE).is_some_and(is)
}

/// Returns random bytes of the system, or zeroes if there are none. Only trace identifiers depend on them.
pub(super) fn random_bytes() -> [u8; 24] {
    let mut bytes = [0; 24];
    let _zeroes = rand::rngs::SysRng.try_fill_bytes(&mut bytes);
    bytes
}

/// Returns a random number from 0 to 1.
fn random_fraction() -> f64 {
    rand::rngs::SysRng.try_next_u32().map_or(0.5, |number| f64::from(number) / f64::from(u32::MAX))
}
