//! Reads pages of metrics from files, or from nodes over HTTP.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use holdfast_client::client::codes;
use holdfast_client::tls::{ALPN_HTTP1, ConnectError, Socket};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper::rt::Executor as _;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tower::ServiceExt as _;

use crate::base::clock;
use crate::base::files;
use crate::base::limits;
use crate::cli::client::{Credentials, access_advice, connect_error};
use crate::cli::ctl::plan::prometheus_text::MetricsPage;
use crate::cli::exit::CommandError;
use crate::cli::output;

/// The source of a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MetricSource {
    /// The metrics URL of a node.
    Node(Uri),
    /// A file with a saved page.
    File(PathBuf),
}

impl FromStr for MetricSource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not the metrics page of a node: write http://HOST:PORT/metrics, or a file");
        let has_port = text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let (scheme, rest) = match text.split_once("://") {
            Some(parts) => parts,
            None if has_port => ("http", text),
            None => return Ok(Self::File(PathBuf::from(text))),
        };
        if !matches!(scheme, "http" | "https") {
            return Err(format!("{scheme}:// is not supported: write http://HOST:PORT/metrics, or https://"));
        }
        let path = if rest.trim_end_matches('/').contains('/') { "" } else { "/metrics" };
        let uri: Uri = format!("{scheme}://{}{path}", rest.trim_end_matches('/')).parse().map_err(|_| wrong())?;
        match uri.authority() {
            Some(authority) if !authority.host().is_empty() => Ok(Self::Node(uri)),
            Some(_) | None => Err(wrong()),
        }
    }
}

impl std::fmt::Display for MetricSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(uri) => write!(f, "{uri}"),
            Self::File(path) => write!(f, "{}", path.display()),
        }
    }
}

/// A page with its source and time.
#[derive(Clone, Debug)]
pub(super) struct MetricSample {
    /// The source.
    pub(super) source: String,
    /// When it was fetched, in milliseconds since the Unix epoch; `None` for a file.
    pub(super) at_unix_ms: Option<u64>,
    /// The content.
    pub(super) page: MetricsPage,
}

/// Reads all pages, and those of nodes once more after `over`.
///
/// # Errors
/// When a node cannot be reached, or a page is invalid.
pub(super) fn fetch_all(
    places: &[MetricSource],
    over: Option<Duration>,
    credentials: &Credentials,
) -> Result<Vec<MetricSample>, CommandError> {
    let most = limits::MAX_METRICS_PAGES;
    if places.len() > most {
        return Err(CommandError::usage(anyhow!(
            "{} metrics pages: pass at most {most}, those of one region",
            places.len()
        )));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start")?;
    runtime.block_on(async {
        let mut looks = Vec::new();
        for place in places {
            looks.push(fetch(place, credentials).await?);
        }
        let nodes: Vec<&MetricSource> = places.iter().filter(|place| matches!(place, MetricSource::Node(_))).collect();
        let Some(over) = over else { return Ok(looks) };
        if nodes.is_empty() {
            return Err(CommandError::usage(anyhow!(
                "--over samples nodes, and there are only files: pass two files of each node instead"
            )));
        }
        output::emit_stderr(&format!("holdfast: taking the second sample in {} s", over.as_secs()));
        tokio::time::sleep(over).await;
        for place in nodes {
            looks.push(fetch(place, credentials).await?);
        }
        Ok(looks)
    })
}

async fn fetch(place: &MetricSource, credentials: &Credentials) -> Result<MetricSample, CommandError> {
    let (text, at_unix_ms) = match place {
        MetricSource::File(path) => {
            let most = u64::try_from(limits::MAX_METRICS_PAGE_BYTES).unwrap_or(u64::MAX);
            (files::read_text(path, most).map_err(CommandError::usage)?, None)
        }
        MetricSource::Node(uri) => {
            let timeout = Duration::from_millis(limits::METRICS_TIMEOUT_MS);
            let late = |_| CommandError::unavailable(anyhow!("{uri} did not respond within {} s", timeout.as_secs()));
            let text = tokio::time::timeout(timeout, http_get(uri, credentials)).await.map_err(late)??;
            (text, Some(clock::wall_unix_ms()))
        }
    };
    let page = MetricsPage::parse(&text)
        .map_err(|why| CommandError::from(anyhow!("{place}: {why}: is it the metrics page of a node?")))?;
    Ok(MetricSample { source: place.to_string(), at_unix_ms, page })
}

/// Fetches a page over HTTP.
async fn http_get(uri: &Uri, credentials: &Credentials) -> Result<String, CommandError> {
    let answer = send_get(uri, credentials)
        .await
        .map_err(|error| connect_error(uri, &error, "start it, or correct the address"))?;
    let status = answer.status();
    if status != StatusCode::OK {
        let advice = match status {
            StatusCode::UNAUTHORIZED => access_advice(codes::UNAUTHENTICATED),
            StatusCode::FORBIDDEN => access_advice(codes::FORBIDDEN),
            StatusCode::BAD_REQUEST => ": if the node requires TLS, write https://",
            _ => ": pass a page such as http://127.0.0.1:7400/metrics",
        };
        return Err(anyhow!("{uri} returned {status}{advice}").into());
    }
    let body = Limited::new(answer.into_body(), limits::MAX_METRICS_PAGE_BYTES).collect().await;
    let body = body.map_err(|error| anyhow!("cannot read the whole page at {uri}: {error}"))?.to_bytes();
    String::from_utf8(body.into()).map_err(|_| anyhow!("the page at {uri} is not text").into())
}

async fn send_get(uri: &Uri, credentials: &Credentials) -> anyhow::Result<Response<Incoming>> {
    let is_https = uri.scheme() == Some(&Scheme::HTTPS);
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let stream = tcp.oneshot(uri.clone()).await?.into_inner();
    let socket: Box<dyn Socket> = match is_https {
        true => Box::new(credentials.connector().handshake(stream, uri, ALPN_HTTP1).await?),
        false => Box::new(stream),
    };
    let mut request = Request::get(uri.path_and_query().map_or("/", PathAndQuery::as_str))
        .header(header::HOST, uri.authority().map_or("", Authority::as_str))
        .body(Empty::<Bytes>::new())?;
    // The health port of a node with TLS is plaintext, and needs no token.
    if is_https || !credentials.has_tls() {
        request.headers_mut().extend(credentials.auth.headers());
    }
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    TokioExecutor::new().execute(connection);
    sender.send_request(request).await.map_err(|error| {
        let error = anyhow::Error::new(error);
        let refusal = error.chain().find_map(|cause| ConnectError::refused_certificate(cause.downcast_ref()?));
        refusal.map_or(error, Into::into)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places() {
        for (text, expected) in [
            ("http://127.0.0.1:7400", "http://127.0.0.1:7400/metrics"),
            ("http://127.0.0.1:7400/", "http://127.0.0.1:7400/metrics"),
            ("http://node-1.eu/metrics", "http://node-1.eu/metrics"),
            ("127.0.0.1:7400", "http://127.0.0.1:7400/metrics"),
            ("http://[::1]:7400/m?x=1", "http://[::1]:7400/m?x=1"),
            ("https://a:1", "https://a:1/metrics"),
            ("pages/before.txt", "pages/before.txt"),
        ] {
            assert_eq!(text.parse::<MetricSource>().map(|place| place.to_string()), Ok(expected.to_owned()));
        }
        for bad in ["ftp://a", "http://", "http:///metrics", "http://a b/"] {
            assert!(bad.parse::<MetricSource>().is_err(), "{bad}");
        }
    }
}
