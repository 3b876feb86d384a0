//! Dispatches requests: calls on reservations go directly to their gRPC service or JSON handler, sessions to theirs,
//! everything else to the routes.
//!
//! The direct path matters: at tens of thousands of calls per second, a route table, a boxed body and a layer each cost
//! more than the decision on a call.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::routing::RouterIntoService;
use futures_util::{FutureExt as _, future};
use holdfast_client::proto::v1::reservations_server::ReservationsServer;
use holdfast_client::trace::{self, TraceContext};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Either;
use hyper::body::Incoming;
use tonic::Status;
use tonic::codegen::{BoxFuture, Service};
use tracing::Instrument as _;

use super::access::{Gate, Origin, is_public};
use super::browsers;
use super::error::{ApiError, from_decode_status};
use super::grpc::Services;
use super::http::{JsonCalls, refuse};
use super::request_body::{BufferedBytes, MessageCounter, RequestBody};
use super::session::Sessions;
use crate::rules::cluster_config::access::AccessRefusal;

/// Prefix of the paths of the reservations service.
const RESERVATIONS: &str = "/holdfast.v1.Reservations/";
/// The only path of that service that is not a single call.
const SESSION: &str = "/holdfast.v1.Reservations/Session";
/// The path at which a connection is upgraded to a session in JSON.
const JSON_SESSION: &str = "/v1/session";

/// Present in the head of a response only if the call failed.
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

type GrpcResponse = Response<tonic::body::Body>;
type HttpResponse = Response<axum::body::Body>;
type Body = Either<tonic::body::Body, axum::body::Body>;

/// The handlers, which all connections share.
pub(super) struct Dispatch {
    reservations: ReservationsServer<Services>,
    sessions: Sessions,
    json: JsonCalls,
    routes: RouterIntoService<axum::body::Body>,
    buffered: BufferedBytes,
    /// Bodies of refused and anonymous callers have a limit of their own, so that they take no room from the others.
    untrusted: BufferedBytes,
    /// The names under which browsers may call, besides addresses. `None` where credentials are required, which no page
    /// of another site has.
    browser_hosts: Option<Vec<String>>,
}

/// The service of one connection: dispatches the requests that the gate admits.
pub(super) struct ConnectionService {
    pub(super) dispatch: Arc<Dispatch>,
    /// `None` with `auth = "off"`.
    pub(super) gate: Option<Arc<Gate>>,
    pub(super) origin: Origin,
}

/// Whether a request is gRPC by its content type.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

impl Dispatch {
    pub(super) fn new(
        reservations: ReservationsServer<Services>,
        sessions: Sessions,
        json: JsonCalls,
        routes: axum::Router,
        browser_hosts: Option<Vec<String>>,
    ) -> Self {
        Self {
            reservations,
            sessions,
            json,
            routes: routes.into_service(),
            buffered: BufferedBytes::default(),
            untrusted: BufferedBytes::default(),
            browser_hosts,
        }
    }

    /// Whether a page of another site may have sent a request for what is not public.
    fn is_from_foreign_page(&self, request: &Request<Incoming>) -> bool {
        let (uri, headers) = (request.uri(), request.headers());
        self.browser_hosts.as_ref().is_some_and(|names| {
            browsers::is_from_browser(headers)
                && browsers::own_host(uri, headers, names).is_none()
                && !is_public(uri.path())
        })
    }

    fn refuse(&self, request: Request<Incoming>, error: ApiError) -> impl Future<Output = Response<Body>> + use<> {
        let request = request.map(|incoming| axum::body::Body::new(RequestBody::new(incoming, self.untrusted.clone())));
        async { refuse(request, error).await.map(Either::Right) }
    }

    fn call(&self, request: Request<Incoming>, buffered: &BufferedBytes) -> ResponseFuture {
        if request.uri().path() == SESSION && is_grpc(request.headers()) {
            let messages = MessageCounter::default();
            let body = |incoming| RequestBody::for_stream(incoming, buffered.clone(), messages.clone());
            return ResponseFuture::Grpc(self.sessions.open_grpc(request.map(body), messages.clone()));
        }
        let mut request = request.map(|incoming| RequestBody::new(incoming, buffered.clone()));
        if request.uri().path() == JSON_SESSION {
            return ResponseFuture::Http(match self.sessions.open_json(&mut request, buffered.clone()) {
                Ok(response) => Box::pin(future::ok(response)),
                Err(error) => Box::pin(refuse(request.map(axum::body::Body::new), error).map(allow_get).map(Ok)),
            });
        }
        let context = TraceContext::from_headers(request.headers());
        if request.uri().path().starts_with(RESERVATIONS) && is_grpc(request.headers()) {
            let answer = self.reservations.clone().call(request);
            return ResponseFuture::Grpc(in_trace(context, answer));
        }
        let answer = self.json.serve_directly(request.map(axum::body::Body::new)).unwrap_or_else(|request| {
            let mut routes = self.routes.clone();
            Box::pin(async move { routes.call(request).await })
        });
        ResponseFuture::Http(in_trace(context, answer))
    }
}

/// A 405 has to name the methods of its path (RFC 9110 section 15.5.6). The routes do that for theirs.
fn allow_get(mut response: HttpResponse) -> HttpResponse {
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    }
    response
}

/// Serves a request in the trace of its caller. Every line that is logged meanwhile has the trace id.
fn in_trace<T: 'static>(context: Option<TraceContext>, answer: BoxFuture<T, Infallible>) -> BoxFuture<T, Infallible> {
    let Some(TraceContext { trace_id, .. }) = context else { return answer };
    let log = tracing::error_span!("call", trace_id = format!("{trace_id:032x}"));
    Box::pin(trace::scope(context, answer).instrument(log))
}

impl hyper::service::Service<Request<Incoming>> for ConnectionService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = future::Either<ResponseFuture, BoxFuture<Response<Body>, Infallible>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        if self.dispatch.is_from_foreign_page(&request) {
            let refusal = self.dispatch.refuse(request, AccessRefusal::ForeignPage.into());
            return future::Either::Right(Box::pin(async { Ok(refusal.await) }));
        }
        let Some(gate) = self.gate.clone() else {
            return future::Either::Left(self.dispatch.call(request, &self.dispatch.buffered));
        };
        let (dispatch, origin) = (Arc::clone(&self.dispatch), self.origin.clone());
        future::Either::Right(Box::pin(async move {
            match gate.admit(&origin, request.uri().path(), request.headers()).await {
                Ok(caller) => {
                    let buffered = if caller.is_anonymous() { &dispatch.untrusted } else { &dispatch.buffered };
                    request.extensions_mut().insert(caller);
                    dispatch.call(request, buffered).await
                }
                Err(error) => Ok(dispatch.refuse(request, error).await),
            }
        }))
    }
}

/// A response that is being computed.
pub(super) enum ResponseFuture {
    /// From the reservations service, or from a session.
    Grpc(BoxFuture<GrpcResponse, Infallible>),
    /// From the routes.
    Http(BoxFuture<HttpResponse, Infallible>),
}

impl Future for ResponseFuture {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = match self.get_mut() {
            Self::Grpc(answer) => match ready!(answer.as_mut().poll(context)) {
                Ok(response) => response.map(Either::Left),
                Err(never) => match never {},
            },
            Self::Http(answer) => match ready!(answer.as_mut().poll(context)) {
                Ok(response) => response.map(Either::Right),
                Err(never) => match never {},
            },
        };
        Poll::Ready(Ok(correct_decode_status(response)))
    }
}

/// tonic reports a message that cannot be decoded as an internal error. Replaces that with the error of the client.
fn correct_decode_status(response: Response<Body>) -> Response<Body> {
    if !response.headers().contains_key(GRPC_STATUS) {
        return response;
    }
    let status = Status::from_header_map(response.headers());
    match status.as_ref().and_then(from_decode_status) {
        None => response,
        Some(error) => error.to_status().into_http::<tonic::body::Body>().map(Either::Left),
    }
}
