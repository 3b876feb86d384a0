//! The last response of a connection reaches a client that still sends. Nodes share this code with the gateway.

use std::sync::Arc;

use anyhow::ensure;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::code;
use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use crate::harness::{TestFolder, until};
use crate::http::{self, DEADLINE, HttpResponse};

/// More than the socket buffers of both sides.
const UPLOAD_BYTES: usize = 24 * 1024 * 1024;
/// More than the client's socket buffer, and less than the gateway's.
const RESPONSE_BYTES: usize = 12_000;
const RECEIVE_BUFFER_BYTES: u32 = 2_048;

/// The connection preface with empty settings, and `GET http://a/` on stream 1 (RFC 9113).
const HTTP2_REQUEST: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\
    \0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x01\x01a";
const WINDOW_UPDATE: &[u8] = b"\0\0\x04\x08\0\0\0\0\0\0\0\x10\0";
/// The head of the answer to a ping.
const PING_ACK: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0";
const DATA: u8 = 0;
const PING: u8 = 6;

/// Sends a whole request before it reads, as Python's `http.client` does.
async fn upload(gateway: &Gateway, key: &str) -> anyhow::Result<HttpResponse> {
    let head = format!(
        "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\nidempotency-key: {key}\r\ncontent-length: {UPLOAD_BYTES}\r\n\r\n"
    );
    let mut stream = TcpStream::connect(gateway.address).await?;
    timeout(DEADLINE, stream.write_all(&[head.as_bytes(), &vec![b'x'; UPLOAD_BYTES]].concat())).await??;
    let mut response = Vec::new();
    timeout(DEADLINE, stream.read_to_end(&mut response)).await??;
    http::parse(&response)
}

/// Reads an HTTP/2 frame. Returns its type and its payload.
async fn frame(stream: &mut TcpStream) -> anyhow::Result<(u8, Vec<u8>)> {
    let mut head = [0; 9];
    timeout(DEADLINE, stream.read_exact(&mut head)).await??;
    let [high, middle, low, kind, ..] = head;
    let mut payload = vec![0; usize::try_from(u32::from_be_bytes([0, high, middle, low]))?];
    timeout(DEADLINE, stream.read_exact(&mut payload)).await??;
    Ok((kind, payload))
}

/// Whether the other side has shut down its socket, with bytes that this side has not received yet.
fn has_peer_shut_down(stream: &TcpStream) -> anyhow::Result<bool> {
    const FIN_WAIT1: &str = "04";
    let (theirs, ours) = (stream.peer_addr()?.port(), stream.local_addr()?.port());
    let row = format!(":{theirs:04X} 0100007F:{ours:04X} {FIN_WAIT1} ");
    Ok(std::fs::read_to_string("/proc/net/tcp")?.contains(&row))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retry_of_a_long_upload_learns_that_it_was_executed() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    ensure!(upload(&gateway, "order-1").await?.status == 201);
    let retry = upload(&gateway, "order-1").await?;
    ensure!(code(&retry) == "replay-unavailable", "{retry:?}");
    let invalid = upload(&gateway, &"k".repeat(2_000)).await?;
    ensure!(code(&invalid) == "key-invalid" && upstream.effects() == 1, "{invalid:?}");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_client_of_http_2_gets_its_whole_response_at_a_shutdown() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let may_answer = Arc::new(Semaphore::new(0));
    let (permit, response) = (Arc::clone(&may_answer), answer("200 OK", &[], &"x".repeat(RESPONSE_BYTES)));
    let upstream = Upstream::start(move |_, _| Behaviour::AnswerWhen(Arc::clone(&permit), response.clone())).await?;
    let mut gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    let mut client = socket.connect(gateway.address).await?;
    client.write_all(HTTP2_REQUEST).await?;
    until("it arrived", DEADLINE, async || Ok((upstream.effects() == 1).then_some(()))).await?;

    gateway.signal(Signal::TERM)?;
    let ping = loop {
        if let (PING, payload) = frame(&mut client).await? {
            break payload;
        }
    };
    client.write_all(&[PING_ACK, &ping].concat()).await?;
    may_answer.add_permits(1);
    until("the response is written", DEADLINE, async || Ok(has_peer_shut_down(&client)?.then_some(()))).await?;

    let mut received = 0;
    while received < RESPONSE_BYTES {
        client.write_all(WINDOW_UPDATE).await?;
        if let (DATA, payload) = frame(&mut client).await? {
            received += payload.len();
        }
    }
    drop(client);
    ensure!(gateway.ended().await?.success(), "{}", gateway.output());
    Ok(())
}
