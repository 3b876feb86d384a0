//! What other callers do with their streams to an HTTP/2 upstream has no effect on a payment.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use h2::server::SendResponse;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::file;
use super::process::Gateway;
use crate::harness::{TestFolder, until};
use crate::http::DEADLINE;

const MAX_STREAMS: u32 = 5;
const MAX_CONNECTIONS: usize = 4;
const ROOM: usize = MAX_CONNECTIONS * MAX_STREAMS as usize;

/// What the service counts and waits for.
struct Shop {
    connections: AtomicUsize,
    charges: AtomicUsize,
    /// A permit lets one charge respond.
    answers: Semaphore,
    /// Streams of rows that have ended.
    exports: AtomicUsize,
}

/// What the service does with a connection beyond its limit.
#[derive(Clone, Copy, Debug)]
enum Surplus {
    Closed,
    /// As in the queue of a listener that does not accept.
    Unread,
}

async fn start(answers: usize) -> anyhow::Result<(Arc<Shop>, SocketAddr, JoinSet<()>)> {
    start_with_limit(answers, MAX_CONNECTIONS, Surplus::Closed).await
}

async fn start_with_limit(
    answers: usize,
    limit: usize,
    surplus: Surplus,
) -> anyhow::Result<(Arc<Shop>, SocketAddr, JoinSet<()>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (connections, charges, exports) = Default::default();
    let shop = Arc::new(Shop { connections, charges, answers: Semaphore::new(answers), exports });
    let (address, serving, mut task) = (listener.local_addr()?, Arc::clone(&shop), JoinSet::new());
    task.spawn(async move {
        let (mut connections, mut unread) = (JoinSet::new(), Vec::new());
        while let Ok((stream, _)) = listener.accept().await {
            if serving.connections.fetch_add(1, Ordering::SeqCst) < limit {
                connections.spawn(serve(stream, Arc::clone(&serving)));
            } else if matches!(surplus, Surplus::Unread) {
                unread.push(stream);
            }
        }
    });
    Ok((shop, address, task))
}

async fn serve(stream: TcpStream, shop: Arc<Shop>) -> anyhow::Result<()> {
    let mut connection = h2::server::Builder::new().max_concurrent_streams(MAX_STREAMS).handshake(stream).await?;
    let mut streams = JoinSet::new();
    while let Some(next) = connection.accept().await {
        let (request, respond) = next?;
        streams.spawn(respond_to(request, respond, Arc::clone(&shop)));
    }
    Ok(())
}

async fn respond_to(
    request: http::Request<h2::RecvStream>,
    mut respond: SendResponse<Bytes>,
    shop: Arc<Shop>,
) -> anyhow::Result<()> {
    let head = |kind: &str| http::Response::builder().header("content-type", kind).body(());
    match request.uri().path() {
        "/events" => {
            let _open = respond.send_response(head("text/event-stream")?, false)?;
            std::future::pending().await
        }
        // More empty frames than the gateway's HTTP library accepts: like too many small ones, they end the connection.
        "/rows" => {
            let mut rows = respond.send_response(head("text/csv")?, false)?;
            (0..1_000).try_for_each(|_| rows.send_data(Bytes::new(), false))?;
            shop.exports.fetch_add(1, Ordering::SeqCst);
            std::future::pending().await
        }
        _ => {
            shop.charges.fetch_add(1, Ordering::SeqCst);
            shop.answers.acquire().await?.forget();
            Ok(respond.send_response(head("text/plain")?, false)?.send_data("paid".into(), true)?)
        }
    }
}

async fn get(gateway: &Gateway, path: &str) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(gateway.address).await?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\r\n").as_bytes()).await?;
    Ok(stream)
}

async fn pay(gateway: &Gateway, key: usize) -> anyhow::Result<()> {
    let paid = gateway.charge(&format!("order-{key}"), "{}").await?;
    ensure!(paid.body == b"paid"[..] && paid.header("idempotency-status") == Some("executed"), "{paid:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_ends_its_connection_ends_no_payment() -> anyhow::Result<()> {
    let (place, (shop, address, _task)) = (TestFolder::new()?, start(0).await?);
    let gateway = Gateway::configured(&place, &file(address, "http2 = true"), &[]).await?;
    let export = async {
        until("the payments run", DEADLINE, async || Ok((shop.charges.load(Ordering::SeqCst) == 3).then_some(())))
            .await?;
        let mut rows = get(&gateway, "/rows").await?;
        let _cut_off = tokio::time::timeout(DEADLINE, rows.read_to_end(&mut Vec::new())).await?;
        ensure!(shop.exports.load(Ordering::SeqCst) == 1);
        shop.answers.add_permits(3);
        Ok(())
    };
    tokio::try_join!(try_join_all((0..3).map(|key| pay(&gateway, key))), export)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payments_pass_while_open_streams_use_up_the_upstream_s_limit() -> anyhow::Result<()> {
    let (place, (shop, address, _task)) = (TestFolder::new()?, start(10).await?);
    let gateway = Gateway::configured(&place, &file(address, "http2 = true\nupstream_timeout = '5s'"), &[]).await?;
    let mut open = Vec::new();
    for _ in 0..MAX_STREAMS {
        let mut events = get(&gateway, "/events").await?;
        tokio::time::timeout(DEADLINE, events.read_u8()).await??;
        open.push(events);
    }
    for key in 0..10 {
        pay(&gateway, key).await?;
    }
    let connections = shop.connections.load(Ordering::SeqCst);
    ensure!(connections == 2, "payments that follow each other need one connection, and there are {connections}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payments_wait_for_a_place_if_the_upstream_refuses_further_connections() -> anyhow::Result<()> {
    let (place, (shop, address, _task)) = (TestFolder::new()?, start(0).await?);
    let gateway = Gateway::configured(&place, &file(address, "http2 = true\nretry.attempts = 1"), &[]).await?;
    let answer = async {
        let has_refused = || shop.connections.load(Ordering::SeqCst) > MAX_CONNECTIONS;
        until("a connection is refused", DEADLINE, async || Ok(has_refused().then_some(()))).await?;
        shop.answers.add_permits(2 * ROOM);
        Ok(())
    };
    tokio::try_join!(try_join_all((0..2 * ROOM).map(|key| pay(&gateway, key))), answer)?;
    ensure!(shop.charges.load(Ordering::SeqCst) == 2 * ROOM);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payments_share_the_only_connection_that_an_upstream_accepts() -> anyhow::Result<()> {
    for surplus in [Surplus::Closed, Surplus::Unread] {
        let (place, (shop, address, _task)) = (TestFolder::new()?, start_with_limit(ROOM, 1, surplus).await?);
        let gateway = Gateway::configured(&place, &file(address, "http2 = true\nretry.attempts = 1"), &[]).await?;
        let mut events = get(&gateway, "/events").await?;
        tokio::time::timeout(DEADLINE, events.read_u8()).await??;
        try_join_all((0..ROOM).map(|key| pay(&gateway, key))).await.with_context(|| format!("{surplus:?}"))?;
        ensure!(shop.charges.load(Ordering::SeqCst) == ROOM);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_payment_that_gets_no_place_in_time_is_released() -> anyhow::Result<()> {
    let (place, (shop, address, _task)) = (TestFolder::new()?, start(0).await?);
    let impatient = format!("path = '/v1/charges'\nupstream = ['http://{address}']\nupstream_timeout = '300ms'");
    let routes = format!("http2 = true\n[[route]]\nhttp2 = true\n{impatient}");
    let gateway = Gateway::configured(&place, &file(address, &routes), &[]).await?;
    let mut open = Vec::new();
    for key in 0..ROOM {
        let mut stream = TcpStream::connect(gateway.address).await?;
        stream
            .write_all(format!("POST /slow HTTP/1.1\r\nhost: shop\r\nidempotency-key: {key}\r\n\r\n").as_bytes())
            .await?;
        open.push(stream);
    }
    until("the payments run", DEADLINE, async || Ok((shop.charges.load(Ordering::SeqCst) == ROOM).then_some(())))
        .await?;
    let refused = gateway.charge("one-more", "{}").await?;
    ensure!((refused.status, refused.header("idempotency-status")) == (502, Some("released")), "{refused:?}");
    Ok(())
}
