//! Opens connections to upstreams, with TLS or without. After a failure here, the upstream has received no request.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use holdfast_client::tls::{ALPN_HTTP2, ConnectError, Socket, TlsConnector, exchange_prefaces};
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::{GaiAddrs, GaiResolver, Name};
use tower::{Service, ServiceExt as _};

use crate::base::telemetry::LogThrottle;
use crate::serving::gateway::body::BoxError;

/// TCP keep-alive: time until the first probe of a silent connection, interval, and number of lost probes. Without it,
/// a request on a connection that a firewall has dropped would wait until its timeout, and a stream of events forever.
///
/// HTTP/2 pings are not used: gRPC servers close a connection that sends them more often than every five minutes
/// (`too_many_pings`), and with it all its calls.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;
/// Shortest time between two warnings about the handshakes of one route.
const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Connects to upstreams.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    tcp: HttpConnector<TimedResolver>,
    tls: Option<TlsConnector>,
    /// Time limit of each step: name resolution, TCP, TLS.
    limit: Duration,
    failed_handshakes: Arc<Mutex<LogThrottle>>,
}

impl Connector {
    pub(super) fn new(limit: Duration, tls: Option<TlsConnector>) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(TimedResolver { system: GaiResolver::new(), limit });
        tcp.set_connect_timeout(Some(limit));
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(KEEPALIVE));
        tcp.set_keepalive_interval(Some(KEEPALIVE));
        tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
        // Without TLS, an `https://` target is an error.
        tcp.enforce_http(tls.is_none());
        Self { tcp, tls, limit, failed_handshakes: Arc::new(Mutex::new(LogThrottle::new(LOG_WINDOW))) }
    }

    pub(super) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Opens a connection for the HTTP version that has the name `protocol` in ALPN.
    pub(super) async fn connect(&self, target: &Uri, protocol: &[u8]) -> Result<Box<dyn Socket>, BoxError> {
        let stream = self.tcp.clone().oneshot(target.clone()).await?.into_inner();
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        let handshake = tokio::time::timeout(self.limit, tls.handshake(stream, target, protocol)).await;
        let handshake = handshake.map_err(|_| self.handshake_error(target, "it took longer than connect_timeout"))?;
        let stream = handshake.map_err(|error| self.handshake_error(target, error))?;
        if protocol != ALPN_HTTP2 {
            return Ok(Box::new(stream));
        }
        if stream.get_ref().1.alpn_protocol() != Some(ALPN_HTTP2) {
            return Err(self.handshake_error(target, "the upstream does not offer HTTP/2: set http2 = false"));
        }
        exchange_prefaces(stream)
            .await
            .map_err(|error| self.handshake_error(target, ConnectError::from_handshake(error)))
    }

    /// Logs a failed handshake, which usually needs an operator, and returns its error.
    pub(super) fn handshake_error(&self, target: &Uri, error: impl Into<BoxError>) -> BoxError {
        let (upstream, error) = (target.authority().map(http::uri::Authority::as_str), error.into());
        if let Some(count) = self.failed_handshakes.lock().unwrap_or_else(PoisonError::into_inner).count() {
            tracing::warn!(upstream, %error, count, "the TLS handshake with an upstream failed: check [route.tls]");
        }
        error
    }
}

/// The system's resolver with a time limit, since its own is far longer. If it fails, nothing was sent.
#[derive(Clone, Debug)]
struct TimedResolver {
    system: GaiResolver,
    limit: Duration,
}

impl Service<Name> for TimedResolver {
    type Response = GaiAddrs;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<GaiAddrs, BoxError>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let finding = tokio::time::timeout(self.limit, self.system.call(name));
        Box::pin(async move { Ok(finding.await??) })
    }
}
