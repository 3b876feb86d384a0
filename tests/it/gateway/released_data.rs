//! Data directories that released versions wrote: each key is replayed, through the gateway and the tower layer alike.
//!
//! `tests/released` has a directory for each released format. Its keys were reserved with the programs of that version:
//! through the gateway (`gateway-…`) and through a service with the layer (`layer-…`), with the requests below.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_client::client::Client;
use holdfast_client::layer::{IdempotencyLayer, LayerBody, Verdict};
use http_body_util::{BodyExt as _, Full};
use tower::{Layer as _, ServiceExt as _};

use super::process::Gateway;
use super::upstream::Upstream;
use crate::harness::{self, TestFolder};
use crate::http::{self, DEADLINE};

const TENANT: &str = "shop";
const ENDPOINT: &str = "POST /v1/accounts/{account}/charges";

/// The requests: the end of the key, the target, the content type and the body.
const REQUESTS: [(&str, &str, &str, &str); 4] = [
    ("json", "/v1/accounts/acme/charges", "application/json", r#"{"cents":1999,"note":"a"}"#),
    ("query", "/v1/accounts/acme/charges?source=web&retry=1", "application/json", r#"{"cents":5}"#),
    ("fraction", "/v1/accounts/other/charges", "application/json; charset=utf-8", r#"{"rate":1.50,"cents":7}"#),
    ("exact", "/v1/accounts/acme/charges", "application/json", r#"{"cents":8,"account":1234567890123456789}"#),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_version_0_1_0_are_replayed() -> anyhow::Result<()> {
    replay_released_keys(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_version_0_1_0_are_replayed_after_an_upgrade() -> anyhow::Result<()> {
    replay_released_keys(true).await
}

async fn replay_released_keys(upgrades: bool) -> anyhow::Result<()> {
    let _machine = harness::half_machine().await?;
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let archive = Path::new(crate::REPOSITORY).join("tests/released/0.1.0.tar.gz");
    std::fs::create_dir_all(place.data())?;
    let unpacked = Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(place.data()).status()?;
    ensure!(unpacked.success(), "tar cannot unpack {}", archive.display());

    let mut node = place.start().run().await?;
    if upgrades {
        let finish = ["upgrade", "finish", "--actor", "ada", "--reason", "a test"];
        let run = Command::new(harness::binary()?)
            .args(["ctl", "--address", &node.address().to_string()])
            .args(finish)
            .output()?;
        ensure!(run.status.success(), "{run:?}");
        node.kill()?;
        node = place.start().run().await?;
    }
    ensure!(place.data().join("log/manifest").exists() == upgrades, "only an upgrade migrates the log");
    let settings = place.root().join("gateway.toml");
    let text = format!(
        "nodes = [\"{}\"]\ntenant = \"{TENANT}\"\n[[route]]\npath = \"/v1/accounts/{{account}}/charges\"\nupstream = \
         [\"http://{}\"]\n",
        node.address(),
        upstream.address
    );
    std::fs::write(&settings, text)?;
    let gateway = Gateway::start(&place, &["--config", &settings.to_string_lossy()]).await?;
    let client = Client::builder().nodes([node.address().to_string()]).connect_lazy()?;
    let layer = IdempotencyLayer::builder(client).tenant(TENANT).endpoint_of(|_| ENDPOINT.to_owned()).build();
    let runs = Arc::new(AtomicUsize::new(0));

    for origin in ["gateway", "layer"] {
        for (name, target, content_type, body) in REQUESTS {
            let (key, stored) = (format!("{origin}-{name}"), format!("charged {origin}-{name}"));
            let head = format!(
                "POST {target} HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\nidempotency-key: {key}\r\n\
                 content-type: {content_type}\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            let replay = http::send_raw(gateway.address, head.as_bytes(), DEADLINE).await?;
            ensure!(replay.header("idempotent-replayed") == Some("true"), "{key} through the gateway: {replay:?}");
            ensure!((replay.status, &replay.body[..]) == (201, stored.as_bytes()), "{key}: {replay:?}");

            let runs = Arc::clone(&runs);
            let service = tower::service_fn(move |_: ::http::Request<LayerBody<Full<Bytes>>>| {
                runs.fetch_add(1, Ordering::SeqCst);
                async { Ok::<_, std::convert::Infallible>(::http::Response::new(Full::new(Bytes::new()))) }
            });
            let request = ::http::Request::post(target).header("idempotency-key", &key);
            let request =
                request.header("content-type", content_type).body(Full::new(Bytes::from_static(body.as_bytes())))?;
            let response = layer.layer(service).oneshot(request).await?;
            let verdict = response.extensions().get::<Verdict>().context("no verdict")?.as_str().to_owned();
            let body = response.into_body().collect().await.map_err(|_| anyhow::anyhow!("no body"))?.to_bytes();
            ensure!((&*verdict, &body[..]) == ("replayed", stored.as_bytes()), "{key} through the layer: {verdict}");
        }
    }
    ensure!((upstream.effects(), runs.load(Ordering::SeqCst)) == (0, 0), "nothing was executed again");
    gateway.stop().await?;
    node.stop().await
}
