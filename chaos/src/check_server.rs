//! The HTTP side of a service's check (docs/guides/checks.md). Its caller decides the answers. It verifies no signature:
//! `tests/deploy` does that with another project's library.

use std::net::IpAddr;
use std::path::PathBuf;

use axum::http::StatusCode;
use axum::{Json, Router, routing};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::harness::{self, TestFolder};

const SECRET: &str = "whsec_dGhlIHNlY3JldCBvZiBhIGNoZWNrIGluIGEgdGVzdCE=";

/// The members of a question that tests use.
#[derive(Clone, Debug, Deserialize)]
pub struct Question {
    pub tenant: String,
    pub key: String,
    pub fencing_token: String,
}

/// What a check says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// With the body of a response of the status 201.
    Executed(String),
    NotExecuted,
    /// A 503, as while the service's database is down.
    Unavailable,
}

/// The file for `--checks-file`. It is empty at first, because a check has no address before the nodes' network exists.
#[derive(Debug)]
pub struct ChecksFile(TestFolder);

/// A check that has its port.
#[derive(Debug)]
pub struct CheckServer {
    listener: TcpListener,
    url: String,
}

impl ChecksFile {
    pub fn new() -> anyhow::Result<Self> {
        let file = Self(TestFolder::new()?);
        file.replace("")?;
        Ok(file)
    }

    pub fn path(&self) -> PathBuf {
        self.0.root().join("checks.toml")
    }

    /// Running nodes never read half of it.
    fn replace(&self, text: &str) -> std::io::Result<()> {
        let new = self.path().with_extension("new");
        std::fs::write(&new, text)?;
        std::fs::rename(new, self.path())
    }
}

impl CheckServer {
    /// Takes a free port, and allows its URL in `file` for the keys of `tenant`.
    pub async fn bind(address: IpAddr, file: &ChecksFile, tenant: &str) -> anyhow::Result<Self> {
        let listener = TcpListener::bind((address, 0)).await?;
        let url = format!("http://{}/check", listener.local_addr()?);
        file.replace(&format!("[[check]]\nurl = \"{url}\"\ntenants = [\"{tenant}\"]\nsecret = \"{SECRET}\"\n"))?;
        Ok(Self { listener, url })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Answers questions until the future is dropped.
    pub async fn serve<F>(self, answer: impl Fn(Question) -> F + Clone + Send + Sync + 'static)
    where
        F: Future<Output = Answer> + Send,
    {
        let handler = move |Json(question): Json<Question>| async move { answer(question).await.into_response() };
        if let Err(error) = axum::serve(self.listener, Router::new().route("/check", routing::post(handler))).await {
            harness::report(&format!("the check has stopped: {error}"));
        }
    }
}

impl Answer {
    fn into_response(self) -> Result<Json<Value>, StatusCode> {
        match self {
            Self::Executed(body) => {
                Ok(Json(json!({ "verdict": "executed", "response": { "status": 201, "body": body } })))
            }
            Self::NotExecuted => Ok(Json(json!({ "verdict": "not_executed" }))),
            Self::Unavailable => Err(StatusCode::SERVICE_UNAVAILABLE),
        }
    }
}
