//! Which requests are the same: with values that a client regenerates for each attempt, and through a gateway or a
//! service with the tower layer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_client::client as sdk;
use holdfast_client::http::Rules;
use holdfast_client::layer::{IdempotencyLayer, LayerBody};
use http_body_util::Full;
use tower::{Layer as _, ServiceExt as _};

use super::code;
use super::process::Gateway;
use super::upstream::Upstream;
use crate::client::Client;
use crate::harness::{Node, TestFolder};
use crate::http::{self, DEADLINE, HttpResponse};
use crate::key_calls::{ReserveCall, TENANT};
use crate::policies::apply;

/// Leaves out values that a client regenerates for every attempt.
const POLICY: &str = "[policy.charges]\nendpoints = [\"POST /v1/charges\"]\nseverity = \"high\"\n\
                      [policy.charges.fingerprint]\nleave_out = [\"/sent_at\"]\nleave_out_query = [\"timestamp\", \"signature\"]\n";

/// `{"amount":100,"sent_at":1}`, compressed with gzip.
const COMPRESSED: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\x02\x03\xabVJ\xcc\xcd/\xcd+Q\xb2240\xd0Q*N\xcd+\x89O\x04\xf1j\x01\xd1\xb4\x91\x1b\x1a\0\0\0";
/// `{ "sent_at":2, "amount":100.0 }`, compressed with gzip at another level.
const COMPRESSED_AGAIN: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\x04\x03\xabVP*N\xcd+\x89O,Q\xb22\xd2QPJ\xcc\xcd/\xcd\x03\xb2\r\r\x0c\xf4\x0c\x14j\x01I\xec\x84U\x1f\0\0\0";
/// `{"amount":101,"sent_at":1}`, compressed with gzip.
const COMPRESSED_OTHER: &[u8] =
    b"\x1f\x8b\x08\0\0\0\0\0\x02\x03\xabVJ\xcc\xcd/\xcd+Q\xb2240\xd4Q*N\xcd+\x89O\x04\xf1j\x01\xa7U\x9e\x86\x1a\0\0\0";

const JSON: &str = "content-type: application/json";

/// Starts a gateway that uses this node as its store.
async fn before(place: &TestFolder, node: &Node, upstream: &Upstream) -> anyhow::Result<Gateway> {
    let (store, upstream) = (node.address(), upstream.address);
    let text = format!(
        "nodes = [\"{store}\"]\ntenant = \"{TENANT}\"\n[[route]]\npath = \"/v1/charges\"\nupstream = [\"http://{upstream}\"]\n"
    );
    let path = place.root().join("gateway.toml");
    std::fs::write(&path, text)?;
    Gateway::start(place, &["--config", &path.to_string_lossy()]).await
}

/// Sends a charge with any body.
async fn charge(
    gateway: &Gateway,
    key: &str,
    target: &str,
    lines: &[&str],
    body: &[u8],
) -> anyhow::Result<HttpResponse> {
    let lines: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
    let head = format!(
        "POST {target} HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\nidempotency-key: {key}\r\n{lines}content-length: \
         {}\r\n\r\n",
        body.len()
    );
    http::send_raw(gateway.address, &[head.as_bytes(), body].concat(), DEADLINE).await
}

fn form(boundary: &str, amount: u32) -> (String, Vec<u8>) {
    let part = format!("Content-Disposition: form-data; name=\"amount\"\r\n\r\n{amount}\r\n");
    let body = format!("--{boundary}\r\n{part}--{boundary}--\r\n");
    (format!("content-type: multipart/form-data; boundary={boundary}"), body.into_bytes())
}

/// A request: its target, its header lines and its body.
type Sent = (&'static str, Vec<String>, Vec<u8>);

/// Returns triples of requests: an original, a retry with newly generated values, and a different request.
fn attempts() -> Vec<(&'static str, [Sent; 3])> {
    let target = "/v1/charges";
    let json = |target, body: &str| (target, vec![JSON.to_owned()], body.as_bytes().to_vec());
    let gzip = |body: &[u8]| (target, vec![JSON.to_owned(), "content-encoding: gzip".to_owned()], body.to_vec());
    let form = |boundary, amount| {
        let (line, body) = form(boundary, amount);
        (target, vec![line], body)
    };
    vec![
        ("a form", [form("----a1", 100), form("----b2", 100), form("----b2", 101)]),
        (
            "a number that no double holds",
            [
                json(target, r#"{"account":1234567890123456789,"amount":100,"sent_at":1}"#),
                json(target, r#"{ "sent_at":2, "amount":100, "account":1234567890123456789 }"#),
                json(target, r#"{"account":1234567890123456788,"amount":100,"sent_at":1}"#),
            ],
        ),
        ("a compressed body", [gzip(COMPRESSED), gzip(COMPRESSED_AGAIN), gzip(COMPRESSED_OTHER)]),
        (
            "a signed query",
            [
                json("/v1/charges?to=7&cents=5&timestamp=1&signature=a", "{}"),
                json("/v1/charges?signature=b&cents=5&timestamp=2&to=7", "{}"),
                json("/v1/charges?to=8&cents=5&timestamp=1&signature=a", "{}"),
            ],
        ),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_that_a_client_regenerates_do_not_change_the_request() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().run().await?;
    ensure!(apply(node.address(), 0, POLICY).await? == 1);
    let gateway = before(&place, &node, &upstream).await?;
    for (key, (what, [first, again, other])) in attempts().into_iter().enumerate() {
        let key = format!("key-{key}");
        let send = async |(target, lines, body): Sent| {
            let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
            charge(&gateway, &key, target, &lines, &body).await
        };
        let first = send(first).await?;
        ensure!(first.header("idempotency-status") == Some("executed"), "{what}: {first:?}");
        let again = send(again).await?;
        ensure!(again.header("idempotent-replayed") == Some("true"), "{what}, sent again: {again:?}");
        let other = send(other).await?;
        ensure!(code(&other) == "key-reused", "another request than {what}: {other:?}");
    }
    ensure!(upstream.effects() == attempts().len());
    gateway.stop().await?;
    node.stop().await
}

/// What people try first compares requests as a server does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_embedded_store_compares_bodies_by_their_meaning() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    for body in [r#"{"id":9007199254740993}"#, r#"{ "id": 9007199254740993 }"#] {
        let answer = gateway.charge("key", body).await?;
        ensure!(answer.status == 201 && upstream.effects() == 1, "{answer:?}");
    }
    gateway.stop().await
}

/// Keys stay comparable when the fingerprint version changes, in both directions: each is compared in the version that
/// it was granted with.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_the_fingerprints_version_turns_no_retry_into_another_request() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let body = |spaces: &str| format!("{{\"amount\":{spaces}1}}").into_bytes();
    for (round, version) in [1, 2, 1].into_iter().enumerate() {
        let node = place.start().flag("--fingerprint-version", version).run().await?;
        let gateway = before(&place, &node, &upstream).await?;
        for earlier in 0..round {
            let again = charge(&gateway, &format!("key-{earlier}"), "/v1/charges", &[JSON], &body(" ")).await?;
            ensure!(again.header("idempotent-replayed") == Some("true"), "{earlier} in round {round}: {again:?}");
            let other = charge(&gateway, &format!("key-{earlier}"), "/v1/charges", &[JSON], b"{}").await?;
            ensure!(code(&other) == "key-reused", "{earlier} in round {round}: {other:?}");
        }
        let first = charge(&gateway, &format!("key-{round}"), "/v1/charges", &[JSON], &body("")).await?;
        ensure!(first.header("idempotency-status") == Some("executed"), "{first:?}");
        gateway.stop().await?;
        node.stop().await?;
    }
    ensure!(upstream.effects() == 3);
    Ok(())
}

/// A service behind the tower layer, which counts its executions.
struct Service {
    layer: IdempotencyLayer,
    runs: Arc<AtomicUsize>,
}

impl Service {
    /// Charges under a key. Returns the status of the key, or the code of the refusal.
    async fn charge(&self, key: &str, body: &'static str) -> anyhow::Result<String> {
        let runs = Arc::clone(&self.runs);
        let service = tower::service_fn(move |_: ::http::Request<LayerBody<Full<Bytes>>>| {
            runs.fetch_add(1, Ordering::SeqCst);
            async {
                Ok::<_, std::convert::Infallible>(::http::Response::new(Full::new(Bytes::from_static(b"charged"))))
            }
        });
        let request =
            ::http::Request::post("/v1/charges").header("idempotency-key", key).header("host", "shop.example");
        let request =
            request.header("content-type", "application/json").body(Full::new(Bytes::from_static(body.as_bytes())))?;
        let response = self.layer.layer(service).oneshot(request).await?;
        let verdict = response.extensions().get::<holdfast_client::layer::Verdict>().context("no verdict")?;
        Ok(verdict.as_str().to_owned())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_layer_and_the_gateway_share_keys() -> anyhow::Result<()> {
    for version in [1, 2] {
        let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
        let node = place.start().flag("--fingerprint-version", version).run().await?;
        // The policy leaves out members that the layer's own rules include.
        ensure!(apply(node.address(), 0, POLICY).await? == 1);
        let gateway = before(&place, &node, &upstream).await?;
        let client = sdk::Client::builder().nodes([node.address().to_string()]).connect_lazy()?;
        // With a selection of its own the layer sends digests, as that of 0.1.0 does.
        let rules = Rules::default().with_selection(Rules::default().selection().clone());
        let service = Service {
            layer: IdempotencyLayer::builder(client).tenant(TENANT).rules(rules).build(),
            runs: Arc::default(),
        };
        let sent = async |key: &str, body: &str| charge(&gateway, key, "/v1/charges", &[JSON], body.as_bytes()).await;

        ensure!(service.charge("layer", r#"{"amount":1}"#).await? == "executed");
        let again = sent("layer", r#"{ "amount": 1.0 }"#).await?;
        ensure!(
            again.header("idempotent-replayed") == Some("true") && again.body == b"charged",
            "{version}: {again:?}"
        );
        let other = sent("layer", r#"{"amount":2}"#).await?;
        ensure!(code(&other) == "request-not-comparable" && other.status == 409, "{version}: {other:?}");

        ensure!(sent("gateway", r#"{"amount":1}"#).await?.header("idempotency-status") == Some("executed"));
        let again = service.charge("gateway", r#"{ "amount": 1.0 }"#).await?;
        ensure!(again == "replayed", "{version}: {again}");
        let other = service.charge("gateway", r#"{"amount":2}"#).await?;
        ensure!(other == "key-reused", "the store compares the request itself then: {version}: {other}");

        // A digest in the caller's own format cannot be compared with a request. In both directions, there is neither a
        // replay nor an execution.
        let own = Client::grpc(node.address())?;
        ReserveCall::new("own", 1).endpoint("POST /v1/charges").granted(&own).await?;
        let unknown = sent("own", "{}").await?;
        ensure!(code(&unknown) == "request-not-comparable", "{version}: {unknown:?}");
        ensure!(unknown.header("stripe-should-retry") == Some("false"), "{unknown:?}");
        for client in &Client::both(node.address())? {
            let refused = ReserveCall::new("gateway", 1).endpoint("POST /v1/charges").refused(client).await?;
            ensure!(refused.code == "request-not-comparable" && refused.definite, "{refused:?}");
        }
        ensure!((service.runs.load(Ordering::SeqCst), upstream.effects()) == (1, 1), "each key ran once");
        gateway.stop().await?;
        node.stop().await?;
    }
    Ok(())
}
