//! The layer in nested routers of axum, and several receivers of one webhook event.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use axum::Router;
use hmac::{Hmac, KeyInit as _, Mac as _};
use holdfast_client::client::Client;
use holdfast_client::http::{KeySource, Rules, WebhookSender};
use holdfast_client::layer::{Builder, IdempotencyLayer};
use http::Request;
use sha2::Sha256;
use tower::ServiceExt as _;

use super::{Bench, count, full, post, ran};
use crate::fake::Region;

fn counting_route(path: &str, runs: &Arc<AtomicUsize>) -> Router {
    let runs = Arc::clone(runs);
    let handler = move || std::future::ready(runs.fetch_add(1, Ordering::SeqCst).to_string());
    Router::new().route(path, axum::routing::post(handler))
}

fn receiver(client: &Client) -> anyhow::Result<Builder> {
    let source = KeySource::webhook(WebhookSender::GitHub, &["secret"])?;
    Ok(IdempotencyLayer::builder(client.clone()).rules(Rules::default().with_key_source(source)))
}

#[tokio::test]
async fn receivers_with_one_secret_each_run_an_event_once_and_need_a_name() -> anyhow::Result<()> {
    let (_region, nodes) = Region::start(1)?;
    let client = Client::builder().nodes(nodes.iter().map(|node| node.address.to_string())).connect().await?;
    let unnamed = receiver(&client)?;
    ensure!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| unnamed.build())).is_err());

    let (runs, mac) = (count(), Hmac::<Sha256>::new_from_slice(b"secret")?.chain_update("{}").finalize().into_bytes());
    for name in ["billing", "mail", "billing", "mail"] {
        let app = counting_route("/webhook", &runs).layer(receiver(&client)?.endpoint(name).build());
        let request = Request::post("/webhook")
            .header("x-github-delivery", "1")
            .header("x-hub-signature-256", format!("sha256={}", hex::encode(mac)));
        ensure!(app.oneshot(request.body(full("{}"))?).await?.status() == 200);
    }
    ensure!(ran(&runs) == 2);
    Ok(())
}

#[tokio::test]
async fn of_two_layers_with_the_same_tenant_and_key_the_outer_one_applies() -> anyhow::Result<()> {
    let bench = Bench::new(Rules::default().with_wait(Duration::ZERO)).await?;
    let runs = count();
    let inner = counting_route("/charges", &runs).layer(bench.layer.clone());
    let app = Router::new().nest("/v1", inner).layer(bench.layer.clone());
    for _ in 0..2 {
        ensure!(app.clone().oneshot(post("k", "{}")).await?.status() == 200);
    }
    ensure!(bench.take_results().await == "executed replayed" && ran(&runs) == 1);
    Ok(())
}
