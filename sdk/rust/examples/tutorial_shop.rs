//! The shop of docs/guides/tutorial.md: charges a card at the bank, once for each user and key.

mod bank;

use axum::http::{StatusCode, request::Parts};
use axum::routing::post;
use axum::{Extension, Json, Router};
use holdfast_client::client::Client;
use holdfast_client::layer::{Execution, IdempotencyLayer};
use serde_json::{Value, json};

#[derive(serde::Deserialize)]
struct Order {
    cents: u64,
}

/// A real service takes the user from its authentication, which runs before the layer.
fn user_of(request: &Parts) -> Option<String> {
    Some(request.headers.get("x-user-id")?.to_str().ok()?.to_owned())
}

async fn charge(
    Extension(execution): Extension<Execution>,
    Json(order): Json<Order>,
) -> Result<(StatusCode, Json<Value>), StatusCode> {
    let token = execution.fencing().to_string();
    let charge = json!({"reference": execution.key(), "token": token, "cents": order.cents});
    // The bank may have charged, so a retry gets this 500 too, and does not run.
    let charged = bank::post("/charges", charge).await.or(Err(StatusCode::INTERNAL_SERVER_ERROR))?;
    Ok((StatusCode::CREATED, Json(charged)))
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its address")]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder().nodes(["127.0.0.1:7400"]).connect().await?;
    let layer = IdempotencyLayer::builder(client).tenant("shop").scope_of(user_of).follow_policies().build();
    let router = Router::new().route("/charges", post(charge)).layer(layer);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
    println!("the shop listens on 127.0.0.1:8080");
    Ok(axum::serve(listener, router).await?)
}
