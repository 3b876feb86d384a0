//! Request handler of the gateway: validates the head of a request, selects its route, and calls the layer.

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Once, PoisonError};

use holdfast_client::http::{Disposition, Refusal, grpc, product};
use holdfast_client::layer::ClientCertificate;
use holdfast_client::layer::{IdempotencyLayer, UpstreamRetries, Verdict};
use holdfast_client::trace::{TRACEPARENT, TraceContext};
use http::{Method, Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::Service;
use tokio::sync::watch;
use tower::{Layer as _, ServiceExt as _};

use super::body::{self, AnyBody, ClientBody};
use super::caller::Caller;
use super::config_snapshot::{ConfigSnapshot, CurrentConfig};
use super::cors::{CrossOriginRequest, PermissionCache};
use super::header_filter::{self, Hop};
use super::proxy::{GatewayErrorCode, KEY_HEADERS, Proxy, RETRY_AFTER_MS, RequestContext, refusal_response};
use super::recent_failures::{KeyDigest, RecentFailures};
use super::tunnel::{self, Tunnels};
use crate::base::clock::{Monotonic, monotonic};
use crate::base::telemetry::metrics;
use crate::base::telemetry::traces::Span;

/// State that all requests share.
pub(super) struct GatewayState {
    pub(super) config: Arc<CurrentConfig>,
    pub(super) layer: IdempotencyLayer,
    pub(super) proxy: Proxy,
    pub(super) tunnels: Tunnels,
    pub(super) recent_failures: Mutex<RecentFailures>,
    pub(super) cors_permissions: PermissionCache,
    /// Any caller can cause this warning, so it is logged once.
    pub(super) scheme_warning: Once,
    /// Only if the socket outlives this process.
    pub(super) running: Option<RunningRequests>,
}

/// Lets a shutdown wait for the requests that have no response yet, while further ones are served.
#[derive(Default)]
pub(super) struct RunningRequests(Mutex<watch::Sender<()>>);

impl RunningRequests {
    /// Waits for the requests that are running now.
    pub(super) async fn until_present_ones_end(&self) {
        let present = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        present.closed().await;
    }

    /// A request counts as running until the result is dropped.
    fn enter(&self) -> watch::Receiver<()> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).subscribe()
    }
}

/// Serves the connections of one client.
#[derive(Clone)]
pub(super) struct Handler {
    pub(super) state: Arc<GatewayState>,
    pub(super) peer: IpAddr,
    pub(super) is_tls: bool,
    pub(super) certificate: Option<ClientCertificate>,
}

impl Service<Request<Incoming>> for Handler {
    type Response = Response<AnyBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<AnyBody>, Infallible>> + Send>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let handler = self.clone();
        Box::pin(async move { Ok(handle(handler, request).await) })
    }
}

async fn handle(handler: Handler, mut request: Request<Incoming>) -> Response<AnyBody> {
    let Handler { state: shared, peer, is_tls, certificate } = handler;
    if header_filter::is_server_check(request.method(), request.version(), request.uri(), request.headers()) {
        // The request checks the gateway itself. It is not forwarded, because a healthy service may refuse this method.
        return Response::new(body::empty());
    }
    let view = shared.config.snapshot();
    let context = match route_request(&view, peer, is_tls, &request) {
        Ok(context) => Arc::new(context),
        Err(refusal) => {
            metrics::count_gateway_refusal(refusal.code());
            let is_grpc = grpc::is_grpc(request.headers());
            return refusal_response(&refusal, &view.settings.pages, is_grpc, Disposition::Released);
        }
    };
    if header_filter::contradicts_arrived_scheme(request.headers(), &context.hop, view.settings.forwarded) {
        shared.scheme_warning.call_once(|| {
            tracing::warn!(
                %peer,
                "the upstream gets another scheme in Forwarded than arrived in X-Forwarded-Proto, and Rack and Spring believe \
                 Forwarded: write forwarded = \"off\" if this peer is your proxy, or \"replace\" if callers connect directly"
            );
        });
    }
    header_filter::remove_reserved(request.headers_mut());
    header_filter::join_cookies(request.headers_mut());
    let script = CrossOriginRequest::from_request(&request);
    let watched = RequestObserver::new(&shared, &context, &mut request);
    let upstreams = context.route.client(&shared.proxy.upstreams);
    let is_websocket = header_filter::is_websocket_handshake(request.method(), request.headers());
    if is_websocket && request.version() == Version::HTTP_11 {
        if let Some(refusal) = tunnel::handshake_refusal(&context, &request) {
            return watched.finish(refusal_response(&refusal, &view.settings.pages, false, Disposition::Released));
        }
        let response = shared.tunnels.upgrade(upstreams, &context, request).await;
        return watched.finish(response);
    }
    let _running = shared.running.as_ref().map(RunningRequests::enter);
    request.extensions_mut().insert(Arc::clone(&context));
    request.extensions_mut().insert(UpstreamRetries::default());
    if let Some(random) = context.random {
        request.extensions_mut().insert(super::execution_headers::correlation_id(random));
    }
    if let Some(certificate) = certificate {
        request.extensions_mut().insert(certificate);
    }
    let idle = view.settings.body_idle.duration();
    let (mut head, body) = request.into_parts();
    let is_grpc = grpc::is_grpc(&head.headers);
    let mut is_caller_unknown = false;
    if let Some(source) = &context.route.caller {
        let caller = Box::pin(source.name(upstreams, &context, &head)).await;
        is_caller_unknown = caller == Caller::Unknown;
        head.extensions.insert(caller);
    }
    let request = Request::from_parts(head, ClientBody::new(body, idle));
    let service = shared.layer.layer(shared.proxy.clone());
    let mut response = match service.oneshot(request).await {
        Ok(response) => response.map(BodyExt::boxed_unsync),
        Err(never) => match never {},
    };
    if is_caller_unknown && response.extensions().get() == Some(&Verdict::Refused(Refusal::OtherCaller.code())) {
        // It may be the key's owner with a new token, who must not give up or take a new key.
        let refusal = Refusal::UpstreamUnreachable { retry_after_ms: RETRY_AFTER_MS };
        response = refusal_response(&refusal, &view.settings.pages, is_grpc, Disposition::Released);
    }
    if let Some(script) = script {
        shared.cors_permissions.add_to_response(upstreams, &context, &script, &mut response).await;
    }
    watched.context.route.apply_spelling(response.extensions_mut()).await;
    watched.finish(response)
}

/// Validates a request and selects its route.
fn route_request(
    view: &Arc<ConfigSnapshot>,
    peer: IpAddr,
    is_tls: bool,
    request: &Request<Incoming>,
) -> Result<RequestContext, Refusal> {
    if request.method() == Method::CONNECT {
        return Err(Refusal::TunnelRefused);
    }
    let refused = |refused: header_filter::InvalidHead| Refusal::RequestRefused { detail: refused.to_string() };
    let host = header_filter::validated_host(request.version(), request.uri(), request.headers()).map_err(refused)?;
    let route = view.table.find(&host, request.method(), request.uri()).ok_or(Refusal::RouteUnknown)?;
    let endpoint = route.endpoint(request.method(), request.uri().path());
    let path_holds = view.path_holds(route, &endpoint, request.method().as_str(), request.uri().path());
    let onward = if route.settings.http2 { Version::HTTP_2 } else { Version::HTTP_11 };
    let random = (view.settings.propagate && !request.method().is_safe()).then(super::proxy::random_bytes);
    let hop = Hop { client: peer, is_tls, host, version: request.version(), upstream_version: onward };
    Ok(RequestContext { config: Arc::clone(view), route: Arc::clone(route), endpoint, path_holds, hop, random })
}

/// Counts a request in the metrics and ends its span, when it is answered or when its caller disconnects.
struct RequestObserver {
    state: Arc<GatewayState>,
    context: Arc<RequestContext>,
    started: Monotonic,
    client_version: String,
    key_digest: Option<KeyDigest>,
    span: Option<Span>,
    is_answered: bool,
}

impl RequestObserver {
    /// Also puts the gateway's span into `traceparent`, so that the store and the service continue below it.
    fn new(shared: &Arc<GatewayState>, context: &Arc<RequestContext>, request: &mut Request<Incoming>) -> Self {
        // Reads have no rules, and their many endpoints would displace those of writes from the cache.
        let rules = (!request.method().is_safe()).then(|| context.rules());
        let headers = request.headers_mut();
        metrics::add_gateway_in_flight(1);
        let caller = TraceContext::from_headers(headers);
        let (span, own) = Span::entry("request", caller);
        if let Some(own) = own.filter(|_| own != caller).and_then(|own| own.to_string().parse().ok()) {
            headers.insert(TRACEPARENT, own);
        }
        let key = KEY_HEADERS.iter().find_map(|name| headers.get(*name));
        Self {
            state: Arc::clone(shared),
            context: Arc::clone(context),
            started: monotonic(),
            client_version: rules.map_or_else(|| product(headers), |rules| rules.client_of(headers)),
            key_digest: key.map(|key| KeyDigest::of(&context.config.settings.tenant, key.as_bytes())),
            span,
            is_answered: false,
        }
    }

    fn finish(mut self, response: Response<AnyBody>) -> Response<AnyBody> {
        self.is_answered = true;
        let failure = response.extensions().get::<GatewayErrorCode>().map(|failure| failure.0);
        let verdict = response.extensions().get::<Verdict>();
        let name = failure.or_else(|| verdict.map(|verdict| verdict.as_str())).unwrap_or("passed");
        self.count(name, failure.is_some() && response.status().is_server_error());
        let Some(gone) = &self.key_digest else { return response };
        let mut recent = self.state.recent_failures.lock().unwrap_or_else(PoisonError::into_inner);
        match (failure, name) {
            (Some("upstream-timeout" | "upstream-broken"), _) => recent.insert(gone),
            (None, "executed" | "replayed") if recent.remove(gone) => metrics::count_gateway_retry_success(),
            (Some(_) | None, _) => {}
        }
        drop(recent);
        response
    }

    fn count(&mut self, verdict: &'static str, is_error: bool) {
        let RequestContext { config, route, endpoint, .. } = &*self.context;
        metrics::count_gateway_request(&route.name, &self.client_version, verdict, monotonic().since(self.started));
        if let Some(span) = self.span.take() {
            let span = span.with("holdfast.tenant", config.settings.tenant.clone());
            span.with("holdfast.endpoint", endpoint.clone()).end(verdict, is_error);
        }
    }
}

impl Drop for RequestObserver {
    fn drop(&mut self) {
        metrics::add_gateway_in_flight(-1);
        if self.is_answered {
            return;
        }
        self.count("caller-gone", false);
        if let Some(gone) = &self.key_digest {
            self.state.recent_failures.lock().unwrap_or_else(PoisonError::into_inner).insert(gone);
        }
    }
}
