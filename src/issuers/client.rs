//! HTTP requests to an issuer. They are rare, so each has its own connection. Redirects are not followed.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::tls::{ALPN_HTTP1, Socket, TlsConnector};
use http::uri::{Authority, PathAndQuery};
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::ServiceExt as _;

use super::settings::{parse_url, read_secret};
use crate::{limits, platform};

/// Time limit of a request, with its connection and its response.
const TIMEOUT: Duration = Duration::from_secs(10);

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
        // Such as `invalid_client` (RFC 6749 section 5.2).
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let code = body.get("error").and_then(Value::as_str).map(|code| format!(" ({code:.64})"));
        return Err(format!("{url} responds with {status}{}", code.unwrap_or_default()));
    }
    serde_json::from_slice(&body).map_err(|error| format!("the response of {url} is invalid: {error}"))
}

/// What a file with a secret holds now, if there is one.
pub(super) async fn current_secret(file: Option<PathBuf>) -> Result<Option<String>, String> {
    let Some(file) = file else { return Ok(None) };
    platform::run_blocking(move || read_secret(&file)).await.map_err(|error| describe(&error))?.map(Some)
}

async fn send(tls: &TlsConnector, uri: &Uri, request: Request<Full<Bytes>>) -> Result<(StatusCode, Bytes), String> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    // Divided among the addresses of the host, so that one that does not respond leaves time for the others.
    tcp.set_connect_timeout(Some(TIMEOUT));
    let stream = tcp.oneshot(uri.clone()).await.map_err(|error| describe(&error))?.into_inner();
    let socket: Box<dyn Socket> = if uri.scheme_str() == Some("https") {
        Box::new(tls.handshake(stream, uri, ALPN_HTTP1).await.map_err(|error| describe(&error))?)
    } else {
        Box::new(stream)
    };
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

/// An error with its causes.
fn describe(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", describe(cause)))
}
