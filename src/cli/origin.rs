//! Sends a request on an HTTP/1.1 connection of its own. It never resends one and follows no redirect, so that a command
//! can count the effects, and credentials reach only the hosts that the user has named.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::tls::{ALPN_HTTP1, ConnectError, Socket, TlsConnector};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tower::ServiceExt as _;

use crate::base::clock;
use crate::base::limits::MAX_DRILL_RESPONSE_BYTES;

/// Time limit of a connection, and again of its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of a response: above the gateway's default `upstream_timeout`.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// The scheme, host and port of a service.
#[derive(Clone, Debug)]
pub(super) struct Origin(Uri);

/// An open connection, for one request.
pub(super) struct Connection(Box<dyn Socket>);

/// A whole response. It has no `Debug`, because it may have secrets.
#[derive(Clone, Default)]
pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// Without the time for connecting.
    pub(super) took: Duration,
}

/// A request, without its origin.
#[derive(Clone, Copy)]
pub(super) struct Message<'a> {
    pub(super) method: &'a Method,
    /// Path and query.
    pub(super) target: &'a str,
    pub(super) headers: &'a HeaderMap,
    pub(super) body: &'a Bytes,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoResponse {
    #[error("{0}")]
    Unavailable(String),
    /// This machine does not trust the certificate of the service.
    #[error("{0}")]
    Untrusted(String),
}

impl Origin {
    pub(super) fn of(uri: &Uri) -> Result<Self, String> {
        match (uri.scheme_str(), uri.authority()) {
            (_, Some(host)) if host.as_str().contains('@') => {
                Err("the URL has a user: write the header Authorization".to_owned())
            }
            (Some(scheme @ ("http" | "https")), Some(host)) => {
                format!("{scheme}://{host}").parse().map(Self).map_err(|error| error.to_string())
            }
            _ => Err("the URL has to begin with http://HOST or https://HOST".to_owned()),
        }
    }

    /// The value of the header `Host`.
    pub(super) fn host(&self) -> HeaderValue {
        self.0.authority().and_then(|host| host.as_str().parse().ok()).expect("an origin has a host of visible ASCII")
    }

    pub(super) async fn connect(&self, tls: &TlsConnector) -> Result<Connection, NoResponse> {
        let unreachable = |why: &dyn fmt::Display| NoResponse::Unavailable(format!("cannot reach {self}: {why}"));
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let stream =
            tcp.oneshot(self.0.clone()).await.map_err(|error| unreachable(&anyhow::Error::new(error).root_cause()))?;
        if self.0.scheme_str() == Some("http") {
            return Ok(Connection(Box::new(stream.into_inner())));
        }
        match tokio::time::timeout(CONNECT_TIMEOUT, tls.handshake(stream.into_inner(), &self.0, ALPN_HTTP1)).await {
            Ok(Ok(stream)) => Ok(Connection(Box::new(stream))),
            Ok(Err(error @ ConnectError::UnknownIssuer)) => {
                Err(NoResponse::Untrusted(format!("{self}: {error}: set SSL_CERT_FILE to a file with its CA")))
            }
            Ok(Err(error)) => Err(unreachable(&error)),
            Err(_) => Err(unreachable(&"the TLS handshake has timed out")),
        }
    }
}

impl FromStr for Origin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let uri = text.parse::<Uri>().ok().filter(|uri| uri.path() == "/" && uri.query().is_none());
        Self::of(&uri.ok_or("write http://HOST:PORT or https://HOST:PORT, without a path")?)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.to_string().trim_end_matches('/'))
    }
}

impl Connection {
    /// Sends a request and reads its response. Dropping the future closes the connection, as a caller does that gives up.
    pub(super) async fn send(self, request: Message<'_>) -> Result<Response, NoResponse> {
        let lost = |why: &dyn fmt::Display| {
            NoResponse::Unavailable(format!("the request may have run, and has no whole response: {why}"))
        };
        match tokio::time::timeout(RESPONSE_TIMEOUT, self.exchange(request)).await {
            Ok(result) => result.map_err(|error| lost(&error)),
            Err(_) => Err(lost(&format!("{} s have passed", RESPONSE_TIMEOUT.as_secs()))),
        }
    }

    async fn exchange(self, request: Message<'_>) -> Result<Response, Box<dyn std::error::Error + Send + Sync>> {
        let mut sent = http::Request::builder()
            .method(request.method)
            .uri(request.target)
            .body(Full::new(request.body.clone()))?;
        sent.headers_mut().clone_from(request.headers);
        // hyper omits a length of 0, and some servers refuse a POST without one.
        sent.headers_mut().insert(header::CONTENT_LENGTH, request.body.len().into());
        let begun = clock::monotonic();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(self.0)).await?;
        let exchange = async move {
            let (head, body) = sender.send_request(sent).await?.into_parts();
            let body = Limited::new(body, MAX_DRILL_RESPONSE_BYTES).collect().await?.to_bytes();
            Ok(Response { status: head.status, headers: head.headers, body, took: clock::monotonic().since(begun) })
        };
        // The connection ends when the sender is dropped. Its errors are those of the exchange too.
        tokio::join!(exchange, connection).0
    }
}
