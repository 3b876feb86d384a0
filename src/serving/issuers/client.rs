//! HTTP requests to an issuer. They are rare, so each has its own connection. Redirects are not followed.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::tls::{ALPN_HTTP1, ConnectError, Socket, TlsConnector};
use http::uri::{Authority, PathAndQuery};
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpStream;
use tower::ServiceExt as _;

use super::settings::{parse_url, read_secret};
use crate::base::{limits, platform};

/// Time limit of a request, with its connection and its response.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of a connection through the proxy, and of the direct one after it. Both fit into `TIMEOUT`.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(4);

/// The `error` and `error_description` of a provider (RFC 6749 sections 4.1.2.1 and 5.2), as one line of limited length.
pub(crate) fn provider_error(code: &str, description: &str) -> String {
    let text = if description.is_empty() { code.to_owned() } else { format!("{code}: {description}") };
    let lines: Vec<&str> = text.split(char::is_control).filter(|line| !line.is_empty()).collect();
    lines.join(" ").trim_end_matches('.').chars().take(limits::MAX_PROVIDER_ERROR_CHARACTERS).collect()
}

/// Sends GET, or POST if there is a form, and parses the JSON of the response.
pub(super) async fn fetch<T: DeserializeOwned>(
    tls: &TlsConnector,
    url: &str,
    authorization: Option<&str>,
    form: Option<String>,
) -> Result<T, String> {
    let uri = parse_url(url)?;
    let mut request = Request::get(uri.path_and_query().map_or("/", PathAndQuery::as_str))
        .header(header::HOST, uri.authority().map_or("", Authority::as_str))
        .header(header::USER_AGENT, "holdfast")
        .header(header::ACCEPT, "*/*");
    if let Some(authorization) = authorization {
        request = request.header(header::AUTHORIZATION, authorization);
    }
    if form.is_some() {
        request = request.method(Method::POST).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    let request = request.body(Full::new(Bytes::from(form.unwrap_or_default()))).map_err(|error| describe(&error))?;
    let (status, body) = tokio::time::timeout(TIMEOUT, send(tls, &uri, request))
        .await
        .map_err(|_| format!("{url} does not respond in {} s", TIMEOUT.as_secs()))?
        .map_err(|why| format!("cannot read {url}: {why}"))?;
    if status != StatusCode::OK {
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let field = |name: &str| body.get(name).and_then(Value::as_str).unwrap_or_default();
        let error = provider_error(field("error"), field("error_description"));
        let detail = if error.is_empty() { error } else { format!(" ({error})") };
        return Err(format!("{url} responds with {status}{detail}"));
    }
    serde_json::from_slice(&body).map_err(|error| format!("the response of {url} is invalid: {error}"))
}

/// What a file with a secret holds now, if there is one.
pub(super) async fn current_secret(file: Option<PathBuf>) -> Result<Option<String>, String> {
    let Some(file) = file else { return Ok(None) };
    platform::run_blocking(move || read_secret(&file)).await.map_err(|error| describe(&error))?.map(Some)
}

async fn send(tls: &TlsConnector, uri: &Uri, request: Request<Full<Bytes>>) -> Result<(StatusCode, Bytes), String> {
    let socket = connect(tls, uri).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.map_err(|error| describe(&error))?;
    let exchange = async move {
        let (head, body) = sender.send_request(request).await.map_err(|error| describe(&error))?.into_parts();
        let body = Limited::new(body, limits::MAX_ISSUER_RESPONSE_BYTES).collect().await;
        Ok::<_, String>((head.status, body.map_err(|error| error.to_string())?.to_bytes()))
    };
    // The connection ends when the sender is dropped. Its errors are those of the exchange too.
    tokio::join!(exchange, connection).0
}

/// Connects through the proxy if there is one, and directly if that fails: the variable is often set for a whole machine,
/// and names a proxy that does not reach an issuer in the node's own network.
async fn connect(tls: &TlsConnector, uri: &Uri) -> Result<Box<dyn Socket>, String> {
    if uri.scheme_str() != Some("https") {
        return Ok(Box::new(connect_directly(uri, TIMEOUT).await?));
    }
    let Some(proxy) = Matcher::from_env().intercept(uri) else {
        return handshake(tls, uri, connect_directly(uri, TIMEOUT).await?).await;
    };
    let proxy_error = match tokio::time::timeout(ROUTE_TIMEOUT, connect_through(&proxy, tls, uri)).await {
        Ok(Ok(socket)) => return Ok(socket),
        Ok(Err(why)) => format!("through the proxy {}: {why}", proxy.uri()),
        Err(_) => format!("the proxy {} does not connect in {} s", proxy.uri(), ROUTE_TIMEOUT.as_secs()),
    };
    let with_both = |why: String| format!("{proxy_error}; without the proxy: {why}");
    let stream = connect_directly(uri, ROUTE_TIMEOUT).await.map_err(with_both)?;
    handshake(tls, uri, stream).await.map_err(with_both)
}

async fn connect_directly(uri: &Uri, timeout: Duration) -> Result<TcpStream, String> {
    tcp_connector(timeout).oneshot(uri.clone()).await.map(TokioIo::into_inner).map_err(|error| describe(&error))
}

async fn connect_through(proxy: &Intercept, tls: &TlsConnector, uri: &Uri) -> Result<Box<dyn Socket>, String> {
    // The tunnel has no TLS of its own, and would send the password of an `https://` proxy in plaintext.
    if proxy.uri().scheme_str() != Some("http") {
        return Err("only http://[USER:PASSWORD@]HOST:PORT is supported".to_owned());
    }
    let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp_connector(ROUTE_TIMEOUT));
    if let Some(authorization) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(authorization.clone());
    }
    let stream = tunnel.oneshot(uri.clone()).await.map_err(|error| describe(&error))?;
    handshake(tls, uri, stream.into_inner()).await
}

fn tcp_connector(timeout: Duration) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    // Divided among the addresses of the host, so that one that does not respond leaves time for the others.
    tcp.set_connect_timeout(Some(timeout));
    tcp
}

async fn handshake(tls: &TlsConnector, uri: &Uri, stream: TcpStream) -> Result<Box<dyn Socket>, String> {
    match tls.handshake(stream, uri, ALPN_HTTP1).await {
        Ok(socket) => Ok(Box::new(socket)),
        Err(error @ ConnectError::UnknownIssuer) => Err(format!("{error}: put its CA into the issuer's ca_file")),
        Err(error) => Err(describe(&error)),
    }
}

/// An error with its causes.
fn describe(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", describe(cause)))
}
