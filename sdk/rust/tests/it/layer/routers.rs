//! The layer in nested routers of axum, and several receivers of one webhook event.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::Router;
use hmac::{Hmac, KeyInit as _, Mac as _};
use holdfast_client::client::Client;
use holdfast_client::http::{KeySource, Rules, WebhookSender};
use holdfast_client::keys::IdempotencyKey;
use holdfast_client::layer::IdempotencyLayer;
use holdfast_client::proto::v1;
use http::Request;
use sha2::Sha256;
use tower::ServiceExt as _;

use super::{Bench, count, full, post, ran};
use crate::fake::{Node, Region};

fn counting_route(path: &str, runs: &Arc<AtomicUsize>) -> Router {
    let runs = Arc::clone(runs);
    let handler = move || std::future::ready(runs.fetch_add(1, Ordering::SeqCst).to_string());
    Router::new().route(path, axum::routing::post(handler))
}

/// Receivers at `/0/webhook`, `/1/webhook` and so on, whose secret is their number.
async fn receivers(nodes: &[Node], runs: &Arc<AtomicUsize>) -> anyhow::Result<Router> {
    let client = Client::builder().nodes(nodes.iter().map(|node| node.address.to_string())).connect().await?;
    let mut app = Router::new();
    for number in 0..9 {
        let source = KeySource::webhook(WebhookSender::GitHub, &[number.to_string()])?;
        let layer = IdempotencyLayer::builder(client.clone()).rules(Rules::default().with_key_source(source)).build();
        app = app.nest(&format!("/{number}"), counting_route("/webhook", runs).layer(layer));
    }
    Ok(app)
}

async fn deliver(app: &Router, receiver: u8) -> anyhow::Result<u16> {
    let mac = Hmac::<Sha256>::new_from_slice(receiver.to_string().as_bytes())?.chain_update("{}").finalize();
    let request = Request::post(format!("/{receiver}/webhook"))
        .header("x-github-delivery", "1")
        .header("x-hub-signature-256", format!("sha256={}", crate::hex(&mac.into_bytes())));
    Ok(app.clone().oneshot(request.body(full("{}"))?).await?.status().as_u16())
}

#[tokio::test]
async fn eight_nested_receivers_run_an_event_once_each_and_a_ninth_is_refused() -> anyhow::Result<()> {
    let (_region, nodes) = Region::start(1)?;
    let runs = count();
    let app = receivers(&nodes, &runs).await?;
    for receiver in (0..8).chain(0..8) {
        ensure!(deliver(&app, receiver).await? == 200);
    }
    ensure!(deliver(&app, 8).await? == 409 && ran(&runs) == 8);
    Ok(())
}

#[tokio::test]
async fn an_event_does_not_run_before_its_owner_is_recorded() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(1)?;
    let runs = count();
    let app = receivers(&nodes, &runs).await?;
    let key = IdempotencyKey::parse("github:1")?.scoped("POST /webhook").context("no scope")?;
    let in_doubt = v1::reserve_response::Outcome::InDoubt(v1::InDoubt { retry_after_ms: 500 });
    region.force_outcome(key.child("holdfast receiver").as_str(), in_doubt);
    ensure!(deliver(&app, 0).await? == 503 && ran(&runs) == 0 && region.releases() == 1);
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
