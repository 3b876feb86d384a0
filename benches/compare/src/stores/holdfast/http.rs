//! Holdfast over HTTP/1.1 and JSON, as the clients for Python, TypeScript and Java call it: each call goes to the leader
//! of its partition, on a connection that is kept open. Unlike those clients, this one never sends a call again.

use std::fmt::Write as _;
use std::num::NonZeroU16;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use holdfast_client::keys::{IdempotencyKey, partition};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};

use super::TENANT;
use crate::cluster::Node;
use crate::driver::{Driver, Grant, Overloaded, Request, Reservation};

/// Calls the nodes of one region.
pub(crate) struct HttpDriver {
    client: Client<HttpConnector, Full<Bytes>>,
    addresses: Vec<String>,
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
            partitions,
            leaders: (0..partitions.get()).map(|_| AtomicUsize::new(0)).collect(),
        }
    }

    async fn call(&self, name: &str, body: Value) -> Result<Value> {
        let partition = partition(TENANT, &IdempotencyKey::parse(text(&body, "/key")?)?, self.partitions);
        let leader = self.leaders.get(usize::from(partition)).expect("every partition has an entry");
        let address = self.addresses.get(leader.load(Relaxed)).context("the region has no node")?;
        let request = hyper::Request::post(format!("http://{address}/v1/{name}"))
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(serde_json::to_vec(&body)?)))?;
        let (head, body) = self.client.request(request).await?.into_parts();
        if let Some(named) = head.headers.get("holdfast-leader")
            && let Some(position) = self.addresses.iter().position(|address| named.as_bytes() == address.as_bytes())
        {
            leader.store(position, Relaxed);
        }
        let answer: Value = serde_json::from_slice(&body.collect().await?.to_bytes())?;
        if head.status.is_success() {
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
        let body = json!({
            "tenant": TENANT,
            "key": request.key.to_string(),
            "endpoint": "POST /bench",
            "fingerprint": fingerprint,
            "nonce": request.token.simple().to_string(),
        });
        let answer = self.call("reserve", body).await?;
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
        let body = json!({
            "tenant": TENANT,
            "key": request.key.to_string(),
            "token": token,
            "envelope": { "status": 200, "headers": [], "body_base64": BASE64_STANDARD.encode(&response) },
        });
        let answer = self.call("complete", body).await?;
        Ok(text(&answer, "/recorded")? == "answer")
    }
}

fn text<'a>(document: &'a Value, pointer: &str) -> Result<&'a str> {
    document.pointer(pointer).and_then(Value::as_str).with_context(|| format!("{document} has no text at {pointer}"))
}
