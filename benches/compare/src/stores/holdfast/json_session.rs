//! A session in JSON, as the clients for Python, TypeScript and Java use it under load. Unlike them, it holds no call
//! back for the node's limits: the node refuses what it cannot take, or stops reading.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

pub(super) struct JsonSession {
    shared: Arc<Shared>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    calls: Mutex<Calls>,
    has_unsent: Notify,
}

#[derive(Default)]
struct Calls {
    last_id: u64,
    unsent: String,
    callers: HashMap<u64, oneshot::Sender<Value>>,
    has_ended: bool,
}

impl JsonSession {
    pub(super) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (reader, mut writer) = stream.into_split();
        let head = format!("GET /v1/session HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\n");
        writer.write_all(format!("{head}upgrade: holdfast-session\r\n\r\n").as_bytes()).await?;
        let mut lines = BufReader::with_capacity(64 * 1024, reader).lines();
        let status = lines.next_line().await?.unwrap_or_default();
        ensure!(status.starts_with("HTTP/1.1 101"), "the node offers no session in JSON: {status}");
        while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}

        let (shared, mut task) = (Arc::<Shared>::default(), JoinSet::new());
        let session = Arc::clone(&shared);
        task.spawn(async move {
            let _callers_see_the_end = tokio::try_join!(session.read(lines), session.write(writer));
            *session.calls() = Calls { has_ended: true, ..Calls::default() };
        });
        Ok(Self { shared, _task: task })
    }

    pub(super) fn has_ended(&self) -> bool {
        self.shared.calls().has_ended
    }

    /// Returns the line of the answer, which the node sends within `time_limit`.
    pub(super) async fn call(&self, method: &str, body: &str, time_limit: Duration) -> Result<Value> {
        let (caller, answer) = oneshot::channel();
        {
            let mut calls = self.shared.calls();
            ensure!(!calls.has_ended, "the session has ended");
            calls.last_id += 1;
            let (id, ms) = (calls.last_id, time_limit.as_millis());
            calls.unsent += &format!("{{\"id\":{id},\"method\":\"{method}\",\"timeout_ms\":{ms},\"body\":{body}}}\n");
            calls.callers.insert(id, caller);
        }
        self.shared.has_unsent.notify_one();
        answer.await.context("the session has ended")
    }
}

impl Shared {
    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read(&self, mut lines: Lines<BufReader<OwnedReadHalf>>) -> Result<()> {
        loop {
            let answer: Value = serde_json::from_str(&lines.next_line().await?.context("the node has closed")?)?;
            let caller = answer.get("id").and_then(Value::as_u64).and_then(|id| self.calls().callers.remove(&id));
            let _may_have_left = caller.map(|caller| caller.send(answer));
        }
    }

    async fn write(&self, mut writer: OwnedWriteHalf) -> Result<()> {
        loop {
            self.has_unsent.notified().await;
            let unsent = std::mem::take(&mut self.calls().unsent);
            writer.write_all(unsent.as_bytes()).await?;
        }
    }
}
