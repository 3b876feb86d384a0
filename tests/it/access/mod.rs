//! Tokens and roles on real nodes: `matrix` calls every method with every role, `tokens` follows tokens on one node, and
//! `cluster` on several. `reads` has the audit of stored data, `jwts` the tokens of an issuer.

pub(crate) mod cluster;
pub(crate) mod jwts;
mod matrix;
mod reads;
mod tokens;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call;
use serde_json::Value;

use crate::client;
use crate::harness::{Node, NodeCommand};
use crate::http::{self, HttpResponse};
use crate::session::RawSession;

/// A gRPC request with an access token.
pub(crate) fn request<T>(message: T, token: Option<&str>) -> anyhow::Result<tonic::Request<T>> {
    let mut request = tonic::Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
    }
    Ok(request)
}

/// Sends `METHOD /path` with a JSON body and an access token.
async fn send(address: SocketAddr, target: &str, body: &Value, token: Option<&str>) -> anyhow::Result<HttpResponse> {
    let authorization = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
    let body = if target.starts_with("GET") { String::new() } else { body.to_string() };
    let head = format!("{target} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{authorization}");
    let request = format!("{head}content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    http::send_raw(address, request.as_bytes(), http::DEADLINE).await
}

async fn session(address: SocketAddr, token: &str) -> anyhow::Result<RawSession> {
    RawSession::with_token(client::channel(address)?, Some(token)).await
}

/// The code with which a call in a session fails, or `ok`.
async fn code(session: &mut RawSession, call: Call) -> anyhow::Result<String> {
    Ok(if let Answer::Failure(failure) = session.call(call).await? { failure.code } else { "ok".to_owned() })
}

/// Runs `holdfast ctl` for the actor `ada`. Returns its stdout.
fn ctl(address: &str, words: &str) -> anyhow::Result<String> {
    let mut command = Command::new(crate::binary());
    let ran =
        command.args(["ctl", "--address", address]).args(words.split(' ')).env("HOLDFAST_ACTOR", "ada").output()?;
    ensure!(ran.status.success(), "ctl {words}: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(String::from_utf8(ran.stdout)?.trim_end().to_owned())
}

/// Runs `holdfast ctl` through the socket in a data directory.
fn admin(data_dir: &Path, words: &str) -> anyhow::Result<String> {
    ctl(&format!("unix:{}/admin.sock", data_dir.display()), words)
}

/// Starts a node with this `auth`. It logs everything.
async fn start(data_dir: &Path, auth: &str) -> anyhow::Result<Node> {
    let command = NodeCommand::new(data_dir).server().flag("--partitions", 1).flag("--auth", auth);
    command.log("trace,openraft=info").run().await
}
