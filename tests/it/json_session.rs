//! Sessions in JSON on a real process: they answer as single requests do, and end without losing an answer.

use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use futures_util::future::select_all;
use holdfast::base::limits;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::api_hostile::at;
use crate::harness::{self, STOP_DEADLINE, TestFolder};
use crate::http;

/// A session without a client library.
pub(crate) struct JsonSession(BufReader<TcpStream>);

impl JsonSession {
    pub(crate) async fn open(address: SocketAddr, token: Option<&str>) -> anyhow::Result<Self> {
        let mut session = Self(BufReader::new(TcpStream::connect(address).await?));
        let authorization = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
        let upgrade = format!("connection: upgrade\r\nupgrade: other/2, holdfast-session\r\n{authorization}");
        session.write(&format!("GET /v1/session HTTP/1.1\r\nhost: {address}\r\n{upgrade}\r\n")).await?;
        let status = session.line().await?;
        ensure!(status.starts_with("HTTP/1.1 101"), "{status}");
        while !session.line().await?.trim().is_empty() {}
        assert_eq!(session.next().await?, Some(json!({ "max_in_flight": 1024, "max_new_calls": 896 })));
        Ok(session)
    }

    /// Makes one call, and returns the line of its answer.
    pub(crate) async fn call(&mut self, method: &str, body: &Value) -> anyhow::Result<Value> {
        self.write(&line(1, method, body)).await?;
        self.next().await?.context("the session ended")
    }

    /// `None` once the node has closed.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<Value>> {
        let line = self.line().await?;
        Ok(if line.is_empty() { None } else { Some(serde_json::from_str(&line)?) })
    }

    async fn write(&mut self, text: &str) -> anyhow::Result<()> {
        Ok(self.0.write_all(text.as_bytes()).await?)
    }

    async fn line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        timeout(STOP_DEADLINE, self.0.read_line(&mut line)).await.context("no answer")??;
        Ok(line)
    }
}

pub(crate) fn reserve(key: &str, nonce: &str) -> Value {
    json!({ "tenant": "acme", "key": key, "endpoint": "POST /pay", "fingerprint": "ab".repeat(32), "nonce": nonce })
}

fn line(id: u64, method: &str, body: &Value) -> String {
    format!("{}\n", json!({ "id": id, "method": method, "body": body }))
}

/// A Reserve that waits for the attempt of the nonce `a1`.
fn waiting(key: &str) -> Value {
    let mut call = reserve(key, "a2");
    call.as_object_mut().expect("a call is an object").insert("wait_ms".to_owned(), 10_000.into());
    call
}

fn lookup(key: &str) -> Value {
    json!({ "tenant": "acme", "key": key })
}

#[tokio::test]
async fn every_method_is_answered_like_its_single_request() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let (address, mut session) = (node.address(), JsonSession::open(node.address(), None).await?);
    let granted = session.call("reserve", &reserve("k", "a1")).await?;
    let token = granted.pointer("/body/token").context("no grant")?;
    let with = |member: &str, value: Value| json!({ "tenant": "acme", "key": "k", "token": token, member: value });
    let envelope = json!({ "status": 201, "headers": [], "body_base64": "b2s=" });
    for (method, body, status) in [
        ("checkpoint", with("checkpoint", json!({ "name": "paid", "data_base64": "" })), 200),
        ("complete", with("envelope", envelope), 200),
        ("reserve", reserve("k", "a2"), 200),
        ("peek", reserve("k", "a2"), 200),
        ("peek", reserve("absent", "a2"), 200),
        ("extend", with("lease_ms", 60_000.into()), 200),
        ("release", with("later_member", 1.into()), 200),
        ("claim", json!({ "tenant": "acme", "key": "k", "worker": "w", "nonce": "a3" }), 200),
        ("resolve", json!({ "tenant": "acme", "key": "k", "unknown": 1 }), 400),
        ("reserve", reserve("", "a1"), 400),
        ("lookup", lookup("k"), 200),
        ("lookup", lookup("absent"), 404),
    ] {
        // From its second time on, each of these calls gets the same response.
        session.call(method, &body).await?;
        let answer = session.call(method, &body).await?;
        let single = match method {
            "lookup" => {
                http::get(address, &format!("/v1/keys/acme/{}", at(&body, "key").as_str().context("no key")?)).await?
            }
            _ => http::post(address, &format!("/v1/{method}"), &body).await?,
        };
        assert_eq!((at(&answer, "status"), single.status), (&json!(status), status), "{method}: {answer}");
        assert_eq!(at(&answer, "body"), &single.json()?, "{method}");
        let header = |name| at(at(&answer, "headers"), name).as_str();
        assert_eq!(header("holdfast-epoch"), single.header("holdfast-epoch"), "{method}");
        assert_eq!(header("holdfast-position").is_some(), status == 200, "{method}");
    }

    let through_a_proxy = http::get(address, "/v1/session").await?;
    assert_eq!((through_a_proxy.status, through_a_proxy.code().as_str()), (400, "input-invalid"));
    for (path, allowed) in [("/v1/session", "GET"), ("/v1/topology", "GET,HEAD")] {
        let refused = http::post(address, path, &json!({})).await?;
        assert_eq!((refused.status, refused.header("allow")), (405, Some(allowed)), "{path}");
    }
    node.stop().await
}

#[tokio::test]
async fn a_malformed_call_fails_alone_unless_it_has_no_id() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let too_long = "x".repeat(limits::MAX_HTTP_BODY_BYTES + 100_000);
    for (ending, code) in [("[1]\n", "body-invalid"), (too_long.as_str(), "body-too-large")] {
        let mut session = JsonSession::open(node.address(), None).await?;
        for (call, code) in [
            (r#"{"id":7,"method":"steal","body":{}}"#, "input-invalid"),
            (r#"{"id":7,"method":"lookup"}"#, "body-invalid"),
            (r#"{"id":7,"method":"lookup","body":["acme","k"]}"#, "body-invalid"),
            (
                "\r\n{\"id\":7,\"later\":1,\"method\":\"lookup\",\"body\":{\"tenant\":\"acme\",\"key\":\"k\"}}\r",
                "key-unknown",
            ),
        ] {
            session.write(&format!("{call}\n")).await?;
            let answer = session.next().await?.context("the session ended")?;
            assert_eq!((at(&answer, "id"), answer.pointer("/body/code")), (&json!(7), Some(&json!(code))), "{call}");
        }
        session.write(&(line(8, "reserve", &reserve(code, "a1")) + ending)).await?;
        let (answer, reason) = (session.next().await?.unwrap_or_default(), session.next().await?.unwrap_or_default());
        assert_eq!(answer.pointer("/body/outcome"), Some(&json!("granted")), "{answer}");
        assert_eq!((reason.get("id"), reason.pointer("/body/code")), (None, Some(&json!(code))));
        assert_eq!(session.next().await?, None);
    }
    node.stop().await
}

#[tokio::test]
async fn a_call_ends_at_its_timeout_and_a_shutdown_answers_the_others() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    let mut session = JsonSession::open(node.address(), None).await?;
    session.call("reserve", &reserve("k", "a1")).await?;
    let hurried = json!({ "id": 3, "method": "reserve", "timeout_ms": 50, "body": waiting("k") });
    session.write(&format!("{}{hurried}\n", line(2, "reserve", &waiting("k")))).await?;
    assert_eq!(session.next().await?.map(|answer| at(&answer, "id").clone()), Some(json!(3)));

    node.signal(Signal::TERM)?;
    assert_eq!(session.next().await?, Some(json!({ "closing": true })));
    let answer = session.next().await?.context("the waiting call got no answer")?;
    assert_eq!((at(&answer, "id"), answer.pointer("/body/retryable")), (&json!(2), Some(&json!(true))), "{answer}");
    assert_eq!(at(&session.call("lookup", &lookup("k")).await?, "status"), 200, "a call that was on its way is served");
    drop(session);
    ensure!(node.wait(STOP_DEADLINE).await?.success());
    Ok(())
}

#[tokio::test]
async fn a_full_port_closes_its_oldest_idle_connection_and_no_session() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().server().flag("--tenants", "any").flag("--max-connections", 4).run().await?;
    let address = node.address();
    let mut session = JsonSession::open(address, None).await?;
    let mut left_open = Vec::new();
    for number in 0..20 {
        let mut client = TcpStream::connect(address).await?;
        client.write_all(b"GET /v1/epochs HTTP/1.1\r\nhost: a\r\n\r\n").await?;
        ensure!(timeout(STOP_DEADLINE, client.read(&mut [0; 16])).await?? > 0, "client {number} was refused");
        left_open.push(client);
    }
    let oldest = left_open.first_mut().context("no client")?;
    timeout(STOP_DEADLINE, oldest.read_to_end(&mut Vec::new())).await??;
    assert_eq!(at(&session.call("lookup", &lookup("k")).await?, "status"), 404);

    drop(left_open);
    let mut sessions = vec![session];
    while sessions.len() < 4 {
        let open = async || Ok(JsonSession::open(address, None).await.ok());
        sessions.push(harness::until("the connections have left", STOP_DEADLINE, open).await?);
    }
    ensure!(JsonSession::open(address, None).await.is_err(), "sessions count as connections");
    drop(sessions);
    node.stop().await
}

#[tokio::test]
async fn unfinished_lines_count_towards_the_memory_of_unfinished_bodies() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    // The limit has room for 128 of them.
    let unfinished = " ".repeat(limits::MAX_HTTP_BODY_BYTES);
    let mut stalled = Vec::new();
    for _ in 0..130 {
        let mut session = JsonSession::open(node.address(), None).await?;
        session.write(&unfinished).await?;
        stalled.push(session);
    }
    let (reason, ..) = select_all(stalled.iter_mut().map(|session| Box::pin(session.next()))).await;
    assert_eq!(reason?.unwrap_or_default().pointer("/body/code"), Some(&json!("overloaded")));

    drop(stalled);
    let is_served = async || {
        let mut session = JsonSession::open(node.address(), None).await?;
        session.write(unfinished.get(1_000..).context("the line is short")?).await?;
        Ok(session.call("lookup", &lookup("k")).await?.get("id").map(drop))
    };
    harness::until("the memory is free again", STOP_DEADLINE, is_served).await?;
    node.stop().await
}
