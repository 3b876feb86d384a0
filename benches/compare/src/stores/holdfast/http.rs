//! Holdfast over HTTP/1.1 and JSON, as the clients for Python, TypeScript and Java call it: each call goes to the leader
//! of its partition, on a connection that is kept open or in a session. Unlike those clients, this one never sends a call again.

use std::fmt::Write as _;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use holdfast_client::keys::{IdempotencyKey, partition};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use tokio::sync::Mutex;

use super::TENANT;
use super::json_session::JsonSession;
use crate::cluster::Node;
use crate::driver::{Driver, Grant, Overloaded, Request, Reservation};
use crate::peak::RESERVE_LIMIT;

/// The time that the clients give one send.
const SEND_LIMIT: Duration = Duration::from_secs(3);

/// Calls the nodes of one region.
pub(crate) struct HttpDriver {
    client: Client<HttpConnector, Full<Bytes>>,
    addresses: Vec<String>,
    /// One for each address, or none for single requests.
    sessions: Vec<Mutex<Arc<JsonSession>>>,
    partitions: NonZeroU16,
    /// The leader of each partition, as a position in `addresses`. Responses correct it.
    leaders: Vec<AtomicUsize>,
}

impl HttpDriver {
    pub(crate) fn new(nodes: &[Node], partitions: NonZeroU16) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            addresses: nodes.iter().map(|node| node.api.to_string()).collect(),
            sessions: Vec::new(),
            partitions,
            leaders: (0..partitions.get()).map(|_| AtomicUsize::new(0)).collect(),
        }
    }

    pub(crate) async fn with_sessions(nodes: &[Node], partitions: NonZeroU16) -> Result<Self> {
        let mut driver = Self::new(nodes, partitions);
        for node in nodes {
            driver.sessions.push(Mutex::new(Arc::new(JsonSession::open(node.api).await?)));
        }
        Ok(driver)
    }

    /// The session with the node at a position, or with the next node that accepts one.
    async fn session(&self, node: usize) -> Result<Arc<JsonSession>> {
        for (session, address) in self.sessions.iter().zip(&self.addresses).cycle().skip(node).take(self.sessions.len())
        {
            let mut session = session.lock().await;
            if session.has_ended() {
                let Ok(opened) = JsonSession::open(address.parse()?).await else { continue };
                *session = Arc::new(opened);
            }
            return Ok(Arc::clone(&session));
        }
        bail!("no node of the region accepts a session")
    }

    /// `members` follow tenant and key. No text of a call needs escapes, so the callers write them without a library,
    /// whose time would be missing in the server on the same cores.
    async fn call(&self, name: &str, request: &Request, members: String, time_limit: Duration) -> Result<Value> {
        let key = request.key.to_string();
        let partition = partition(TENANT, &IdempotencyKey::parse(&key)?, self.partitions);
        let leader = self.leaders.get(usize::from(partition)).expect("every partition has an entry");
        let body = format!(r#"{{"tenant":"{TENANT}","key":"{key}",{members}}}"#);
        let node = leader.load(Relaxed);
        let (is_success, named, answer) = if !self.sessions.is_empty() {
            let mut line = self.session(node).await?.call(name, &body, time_limit).await?;
            let named =
                line.get("headers").and_then(|headers| headers.get("holdfast-leader")?.as_str()).map(str::to_owned);
            let is_success = line.get("status").is_some_and(|status| status == 200);
            (is_success, named, line.get_mut("body").context("an answer has no body")?.take())
        } else {
            let address = self.addresses.get(node).context("the region has no node")?;
            let request = hyper::Request::post(format!("http://{address}/v1/{name}"))
                .header("content-type", "application/json")
                .body(Full::new(Bytes::from(body)))?;
            let (head, body) = self.client.request(request).await?.into_parts();
            let named = head.headers.get("holdfast-leader").and_then(|named| named.to_str().ok()).map(str::to_owned);
            (head.status.is_success(), named, serde_json::from_slice(&body.collect().await?.to_bytes())?)
        };
        if let Some(position) = self.addresses.iter().position(|address| named.as_ref() == Some(address)) {
            leader.store(position, Relaxed);
        }
        if is_success {
            return Ok(answer);
        }
        match text(&answer, "/code")? {
            "overloaded" => Err(Overloaded.into()),
            code => bail!("{code}: {}", text(&answer, "/detail")?),
        }
    }
}

#[async_trait]
impl Driver for HttpDriver {
    async fn reserve(&self, request: &Request) -> Result<Reservation> {
        let mut fingerprint = String::with_capacity(2 * request.fingerprint.len());
        for byte in request.fingerprint {
            write!(fingerprint, "{byte:02x}")?;
        }
        let nonce = request.token.simple();
        let members = format!(r#""endpoint":"POST /bench","fingerprint":"{fingerprint}","nonce":"{nonce}""#);
        let answer = self.call("reserve", request, members, RESERVE_LIMIT).await?;
        Ok(match text(&answer, "/outcome")? {
            "granted" => Reservation::Granted(Grant::Signed(text(&answer, "/token")?.to_owned())),
            "in_progress" => Reservation::InProgress,
            "replay" => Reservation::Replay(BASE64_STANDARD.decode(text(&answer, "/envelope/body_base64")?)?.into()),
            "mismatch" => Reservation::Mismatch,
            other => bail!("unexpected outcome {other}"),
        })
    }

    async fn complete(&self, request: &Request, grant: &Grant, response: Bytes) -> Result<bool> {
        let Grant::Signed(token) = grant else { bail!("the grant is from another store") };
        let body = BASE64_STANDARD.encode(&response);
        let members = format!(r#""token":"{token}","envelope":{{"status":200,"headers":[],"body_base64":"{body}"}}"#);
        let answer = self.call("complete", request, members, SEND_LIMIT).await?;
        Ok(text(&answer, "/recorded")? == "answer")
    }
}

/// The number of partitions that each node leads, in the topology of the first.
pub(super) async fn count_leaderships(nodes: &[Node]) -> Result<Vec<usize>> {
    let address = nodes.first().context("the region has no node")?.api;
    let client = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
    let response = client.get(format!("http://{address}/v1/topology").parse()?).await?;
    let topology: Value = serde_json::from_slice(&response.collect().await?.to_bytes())?;
    let leaders = topology.get("leaders").and_then(Value::as_array).context("the topology has no leaders")?;
    Ok(nodes.iter().map(|node| leaders.iter().filter(|leader| **leader == node.id).count()).collect())
}

fn text<'a>(document: &'a Value, pointer: &str) -> Result<&'a str> {
    document.pointer(pointer).and_then(Value::as_str).with_context(|| format!("{document} has no text at {pointer}"))
}
