//! Calls the bank of docs/guides/tutorial.md.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

/// Posts JSON once, and returns the JSON of a success. After an error nobody knows what the bank has done.
pub(crate) async fn post(path: &str, body: Value) -> anyhow::Result<Value> {
    let request = http::Request::post(format!("http://127.0.0.1:8082{path}"));
    let request = request.header("content-type", "application/json").body(Full::<Bytes>::from(body.to_string()))?;
    let call = async {
        let response = Client::builder(TokioExecutor::new()).build_http().request(request).await?;
        ensure!(response.status().is_success(), "the bank answers {}", response.status());
        Ok(serde_json::from_slice(&response.into_body().collect().await?.to_bytes())?)
    };
    tokio::time::timeout(Duration::from_secs(60), call).await?
}
