//! The shop of docs/guides/tutorial.md: charges a card at the bank, once for each user and key.

mod bank;

use std::time::UNIX_EPOCH;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, request::Parts};
use axum::routing::post;
use axum::{Extension, Json, Router};
use holdfast_client::client::Client;
use holdfast_client::http::{Admission, ComparedBody, KeySource, RequestHead, Rules, WebhookSender, admit_with_body};
use holdfast_client::layer::{Execution, IdempotencyLayer};
use serde_json::{Value, json};

#[derive(serde::Deserialize)]
struct Order {
    cents: u64,
}

#[derive(serde::Deserialize)]
struct Question {
    key: String,
    fencing_token: String,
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
    // The bank may have charged, so the key is held until the check answers.
    let charged = bank::post("/charges", charge).await.or(Err(StatusCode::INTERNAL_SERVER_ERROR))?;
    Ok((StatusCode::CREATED, Json(charged)))
}

/// Tells the store whether a held key has charged.
async fn check(State(signed): State<Rules>, headers: HeaderMap, body: Bytes) -> Result<Json<Value>, StatusCode> {
    let question = verify(&signed, &headers, &body).ok_or(StatusCode::UNAUTHORIZED)?;
    let inquiry = json!({"reference": question.key, "token": question.fencing_token});
    let found = bank::post("/inquiries", inquiry).await.unwrap_or_default();
    let response = json!({"status": 201, "body": {"charge": found.get("charge")}});
    match found.get("state").and_then(Value::as_str) {
        Some("charged") => Ok(Json(json!({"verdict": "executed", "response": response}))),
        Some("cancelled") => Ok(Json(json!({"verdict": "not_executed"}))),
        _ => Err(StatusCode::SERVICE_UNAVAILABLE),
    }
}

/// Returns the question if its signature and its time are valid. The SDK verifies it as it does a webhook.
fn verify(signed: &Rules, headers: &HeaderMap, body: &[u8]) -> Option<Question> {
    let now_unix_ms = UNIX_EPOCH.elapsed().ok()?.as_millis().try_into().ok()?;
    let head = RequestHead { method: &Method::POST, headers, method_is_protected: true, now_unix_ms };
    let Admission::Protect(_) = admit_with_body(&head, ComparedBody::Whole(body), signed) else { return None };
    serde_json::from_slice(body).ok()
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its address")]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder().nodes(["127.0.0.1:7400"]).connect().await?;
    let layer = IdempotencyLayer::builder(client).tenant("shop").scope_of(user_of).follow_policies().build();
    let webhook = KeySource::webhook(WebhookSender::Standard, &[std::env::var("CHECK_SECRET")?])?;
    let check = post(check).with_state(Rules::default().with_key_source(webhook));
    let router = Router::new().route("/charges", post(charge)).layer(layer).route("/check", check);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
    println!("the shop listens on 127.0.0.1:8080");
    Ok(axum::serve(listener, router).await?)
}
