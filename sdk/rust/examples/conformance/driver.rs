//! Calls the driver of the suite, without retries.

use anyhow::ensure;
use axum::http::Request;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde::de::DeserializeOwned;

#[derive(Clone)]
pub(crate) struct Driver {
    url: String,
    http: Client<HttpConnector, Full<Bytes>>,
}

impl Driver {
    pub(crate) fn new(url: String) -> Self {
        // Without a pool, no call meets a connection that the driver has just closed.
        Self { url, http: Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build_http() }
    }

    /// Reports an execution or a step, and returns the driver's script.
    pub(crate) async fn report<T: DeserializeOwned>(
        &self,
        path: &str,
        report: &serde_json::Value,
    ) -> anyhow::Result<T> {
        let request = Request::post(format!("{}{path}", self.url)).header("content-type", "application/json");
        Ok(serde_json::from_slice(&self.send(request.body(report.to_string().into())?).await?)?)
    }

    /// Waits until the driver answers.
    pub(crate) async fn wait(&self, path: &str) -> anyhow::Result<()> {
        self.send(Request::get(format!("{}{path}", self.url)).body(Full::default())?).await.map(drop)
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> anyhow::Result<Bytes> {
        let response = self.http.request(request).await?;
        ensure!(response.status().is_success(), "the driver answered {}", response.status());
        Ok(response.into_body().collect().await?.to_bytes())
    }
}
