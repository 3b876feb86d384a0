//! Data directories that released versions wrote: each key is replayed, through the gateway and the tower layer alike.
//!
//! `tests/released` has a directory of each released version. Its keys were reserved with the programs of that version:
//! through the gateway (`gateway-…`) and through a service with the layer (`layer-…`), with the requests below.
//! For 0.9.0 the gateway has reserved both.
//! `RELEASE=<version>` adds the directory that this program writes.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast_client::client::Client;
use holdfast_client::layer::{IdempotencyLayer, LayerBody, Verdict};
use http_body_util::{BodyExt as _, Full};
use tower::{Layer as _, ServiceExt as _};

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use crate::harness::TestFolder;
use crate::http::{self, DEADLINE};
use crate::markers::{files_with, root_key, until_done};
use crate::personal_data::{ctl, server};
use crate::released_clusters::{archive_of, unpack};
use crate::restore::{accept_loss, restore};

const TENANT: &str = "shop";
const ENDPOINT: &str = "POST /v1/accounts/{account}/charges";

/// The requests: the end of the key, the target, the content type and the body.
const REQUESTS: [(&str, &str, &str, &str); 4] = [
    ("json", "/v1/accounts/acme/charges", "application/json", r#"{"cents":1999,"note":"a"}"#),
    ("query", "/v1/accounts/acme/charges?source=web&retry=1", "application/json", r#"{"cents":5}"#),
    ("fraction", "/v1/accounts/other/charges", "application/json; charset=utf-8", r#"{"rate":1.50,"cents":7}"#),
    ("exact", "/v1/accounts/acme/charges", "application/json", r#"{"cents":8,"account":1234567890123456789}"#),
];

const RELEASES: [&str; 10] =
    ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_every_release_are_replayed() -> anyhow::Result<()> {
    for release in RELEASES {
        let place = unpack(&archive_of(release))?;
        let mut node = place.start().run().await?;
        let version = match release {
            "0.10.0" => ClusterVersion(17),
            _ => ClusterVersion::NEWEST,
        };
        ensure!(ctl(&node, "upgrade", 0)?.contains(&format!("active version: {version}")), "{release}");
        ensure!(send_requests(&place, node.address(), true).await.context(release)? == 0, "{release} runs again");
        ctl(&node, "upgrade finish --actor ada --reason test", 0)?;
        node.kill()?;
        let node = place.start().run().await?;
        ensure!(send_requests(&place, node.address(), true).await.context(release)? == 0, "{release} runs again");
        node.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_every_release_is_restored() -> anyhow::Result<()> {
    for release in RELEASES {
        let place = unpack(&archive_of(release))?;
        restore(place.data(), &[]).await.context(release)?;
        let node = place.start().run().await?;
        accept_loss(node.address()).await?;
        ensure!(send_requests(&place, node.address(), true).await.context(release)? == 0, "{release} runs again");
        node.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn this_version_writes_a_directory_for_its_release() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    ensure!(send_requests(&place, node.address(), false).await? == 2 * REQUESTS.len(), "each request is executed");
    node.stop().await?;

    let archive = std::env::var("RELEASE").map_or_else(|_| place.root().join("data.tar.gz"), |name| archive_of(&name));
    ensure!(!archive.exists(), "{} is frozen", archive.display());
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--exclude=LOG*", "-czf"]);
    ensure!(tar.arg(&archive).arg("-C").arg(place.data()).arg(".").status()?.success(), "{tar:?} failed");

    let place = unpack(&archive)?;
    let node = place.start().run().await?;
    ensure!(send_requests(&place, node.address(), true).await? == 0, "nothing is executed again");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_of_version_0_2_0_are_encrypted_in_the_background() -> anyhow::Result<()> {
    let place = unpack(&archive_of("0.2.0"))?;
    let in_plaintext = || files_with(place.data(), ["text/plain".repeat(2), "charged ".repeat(2)]);
    ensure!(!in_plaintext()?.is_empty(), "the search finds the responses");
    let node = server(&place, &root_key('a'))?.run().await?;
    until_done(node.address(), 1).await?;
    ensure!(in_plaintext()?.is_empty(), "{}", in_plaintext()?);
    ensure!(send_requests(&place, node.address(), true).await? == 0, "nothing is executed again");
    ensure!(ctl(&node, "audit", 0)?.contains("rotate-cluster-key"), "tokens are signed with a wrapped key");

    ctl(&node, "data erase shop --all-keys --actor ada --reason test", 0)?;
    let refused = send_requests(&place, node.address(), true).await.err().context("an erased key is replayed")?;
    ensure!(refused.to_string().contains("status: 409"), "{refused}");
    node.stop().await
}

/// Sends each request the way that its key names, or, for `replays`, both ways. Returns the number of executions.
async fn send_requests(place: &TestFolder, node: SocketAddr, replays: bool) -> anyhow::Result<usize> {
    let upstream = Upstream::start(|_, request| {
        let body = format!("charged {}", request.header("idempotency-key").unwrap_or_default());
        Behaviour::Answer(answer("201 Created", &["content-type: text/plain"], &body))
    });
    let (upstream, settings) = (upstream.await?, place.root().join("gateway.toml"));
    let text = format!(
        "nodes = [\"{node}\"]\ntenant = \"{TENANT}\"\n[[route]]\npath = \"/v1/accounts/{{account}}/charges\"\n\
         upstream = [\"http://{}\"]\n",
        upstream.address
    );
    std::fs::write(&settings, text)?;
    let gateway = Gateway::start(place, &["--config", &settings.to_string_lossy()]).await?;
    let client = Client::builder().nodes([node.to_string()]).connect_lazy()?;
    let layer = IdempotencyLayer::builder(client).tenant(TENANT).endpoint_of(|_| ENDPOINT.to_owned()).build();
    let runs = Arc::new(AtomicUsize::new(0));

    for origin in ["gateway", "layer"] {
        for (name, target, content_type, body) in REQUESTS {
            let (key, stored) = (format!("{origin}-{name}"), format!("charged {origin}-{name}"));
            if replays || origin == "gateway" {
                let head = format!(
                    "POST {target} HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\nidempotency-key: {key}\r\n\
                     content-type: {content_type}\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                );
                let response = http::send_raw(gateway.address, head.as_bytes(), DEADLINE).await?;
                let is_replayed = response.header("idempotent-replayed") == Some("true");
                ensure!(is_replayed == replays, "{key} through the gateway: {response:?}");
                ensure!((response.status, &response.body[..]) == (201, stored.as_bytes()), "{key}: {response:?}");
            }
            if replays || origin == "layer" {
                let (runs, charged) = (Arc::clone(&runs), Bytes::from(stored.clone()));
                let service = tower::service_fn(move |_: ::http::Request<LayerBody<Full<Bytes>>>| {
                    runs.fetch_add(1, Ordering::SeqCst);
                    let mut response = ::http::Response::new(Full::new(charged.clone()));
                    *response.status_mut() = ::http::StatusCode::CREATED;
                    async { Ok::<_, std::convert::Infallible>(response) }
                });
                let request =
                    ::http::Request::post(target).header("idempotency-key", &key).header("host", "shop.example");
                let request = request.header("content-type", content_type);
                let response = layer.layer(service).oneshot(request.body(Full::new(Bytes::from(body)))?).await?;
                let verdict = response.extensions().get::<Verdict>().context("no verdict")?.as_str().to_owned();
                let body = response.into_body().collect().await.map_err(|_| anyhow::anyhow!("no body"))?.to_bytes();
                ensure!((verdict == "replayed") == replays && body == stored, "{key} through the layer: {verdict}");
            }
        }
    }
    gateway.stop().await?;
    Ok(upstream.effects() + runs.load(Ordering::SeqCst))
}
