//! WebSockets (RFC 9110 section 7.8): forwarded without protection, and closed when the gateway stops. They may stay
//! open indefinitely, so they have a limit of their own, and do not count as requests in flight after the switch. A
//! handshake that the layer would protect is refused.

use std::sync::{Arc, Mutex, PoisonError};

use holdfast_client::http::{Admission, Disposition, Refusal, RequestHead, admit};
use http::header::{CONNECTION, TE, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::body::{self, AnyBody, IdleTimeoutBody};
use super::header_filter;
use super::proxy::{RequestContext, refusal_response};
use super::upstream_client::UpstreamClient;
use crate::base::clock::{monotonic, wall_unix_ms};

/// The open WebSockets, and their limit.
#[derive(Debug)]
pub(super) struct Tunnels {
    tasks: Mutex<JoinSet<()>>,
    permits: Arc<Semaphore>,
    limit: usize,
}

/// Returns why the endpoint's rules forbid a handshake. Either a required key is missing, or there is a key, which
/// would promise a single execution and a replay; a switched connection can provide neither.
pub(super) fn handshake_refusal(context: &RequestContext, request: &Request<Incoming>) -> Option<Refusal> {
    let config = &context.config;
    let arrived = RequestHead {
        method: request.method(),
        headers: request.headers(),
        method_is_protected: config.settings.protect.iter().any(|method| method == request.method().as_str()),
        now_unix_ms: wall_unix_ms(),
    };
    match admit(&arrived, &context.rules()) {
        Admission::Pass | Admission::Observe(_) => None,
        Admission::Refuse(refusal) => Some(refusal),
        Admission::Protect(_) => {
            let detail =
                "a WebSocket cannot be protected with a key: send it without one, or to a route that is not protected";
            Some(Refusal::RequestRefused { detail: detail.to_owned() })
        }
    }
}

impl Tunnels {
    /// Creates the set with its limit.
    pub(super) fn new(most: usize) -> Self {
        let most = most.min(Semaphore::MAX_PERMITS);
        Self { tasks: Mutex::default(), permits: Arc::new(Semaphore::new(most)), limit: most }
    }

    /// Returns the number of WebSockets that are open or being opened.
    pub(super) fn open_count(&self) -> usize {
        self.limit.saturating_sub(self.permits.available_permits())
    }

    /// Forwards a handshake to the upstream, and connects both sides if it succeeds.
    pub(super) async fn upgrade(
        &self,
        upstreams: &UpstreamClient,
        context: &RequestContext,
        mut request: Request<Incoming>,
    ) -> Response<AnyBody> {
        let (route, settings) = (&context.route, &context.config.settings);
        let refuse = |refusal: Refusal| refusal_response(&refusal, &settings.pages, false, Disposition::Released);
        let overloaded = Refusal::GatewayOverloaded { retry_after_ms: 1_000 };
        let Ok(tunnel) = Arc::clone(&self.permits).try_acquire_owned() else { return refuse(overloaded) };
        let Some(place) = route.try_enter() else { return refuse(overloaded) };
        let Some(protocol) = request.headers().get(UPGRADE).cloned() else { return refuse(Refusal::TunnelRefused) };
        let client = hyper::upgrade::on(&mut request);
        let mut headers = std::mem::take(request.headers_mut());
        header_filter::prepare_for_upstream(&mut headers, &context.hop, settings.forwarded);
        // `TE` would have to be listed in `Connection` too, and a handshake needs no trailers.
        headers.remove(TE);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocol);
        let mut outgoing = Request::new(body::empty());
        (*outgoing.method_mut(), *outgoing.uri_mut()) = (request.method().clone(), request.uri().clone());
        (*outgoing.version_mut(), *outgoing.headers_mut()) = (Version::HTTP_11, headers);
        let at = route.load_balancer.pick(&[], monotonic());
        let Some(outgoing) = context.to_address(at, outgoing) else { return refuse(Refusal::TunnelRefused) };
        let limit = route.settings.upstream_timeout.duration();
        let mut response = match upstreams.send(outgoing, limit).await {
            Some(Ok(response)) => response,
            Some(Err(error)) if error.is_connect() => {
                route.load_balancer.record_connect_failure(at, monotonic());
                return refuse(Refusal::UpstreamUnreachable { retry_after_ms: 1_000 });
            }
            Some(Err(_)) => return refuse(Refusal::UpstreamBroken),
            None => {
                let limit_ms = route.settings.upstream_timeout.ms();
                return refuse(Refusal::UpstreamTimeout { limit_ms });
            }
        };
        let switched = response.headers().get(UPGRADE).cloned();
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            header_filter::remove_hop_by_hop(response.headers_mut());
            let idle = settings.body_idle.duration();
            return response.map(|body| IdleTimeoutBody::new(body, Some(idle), Some(place)).boxed_unsync());
        }
        let upstream = hyper::upgrade::on(&mut response);
        // The request has ended with the upstream's response.
        drop(place);
        let joined = async move {
            let _tunnel = tunnel;
            // If one side fails to switch, both connections are closed.
            let Ok((client, upstream)) = tokio::try_join!(client, upstream) else { return };
            let (mut client, mut upstream) = (TokioIo::new(client), TokioIo::new(upstream));
            if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut upstream).await {
                tracing::debug!(%error, "a WebSocket ended with an error");
            }
        };
        let mut running = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while running.try_join_next().is_some() {}
        running.spawn(joined);
        drop(running);
        let (mut parts, _empty) = response.into_parts();
        header_filter::remove_hop_by_hop(&mut parts.headers);
        parts.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        parts.headers.extend(switched.map(|switched| (UPGRADE, switched)));
        parts.extensions = http::Extensions::new();
        Response::from_parts(parts, body::empty())
    }

    /// Closes all WebSockets.
    pub(super) async fn close_all(&self) {
        let mut running = std::mem::take(&mut *self.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        running.shutdown().await;
    }
}
