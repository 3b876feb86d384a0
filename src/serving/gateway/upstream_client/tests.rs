//! Tests with real sockets: what is known after a failure, and when connections are reused.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::base::time::Span;

const LIMIT: Duration = Duration::from_secs(20);
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

fn upstreams(idle_timeout_ms: u64) -> UpstreamClient {
    UpstreamClient::new(&Settings { idle_timeout: Span::from_ms(idle_timeout_ms), ..Settings::default() }, None)
}

fn request(address: SocketAddr, body: impl Into<Bytes>) -> Request<AnyBody> {
    let body = Full::new(body.into()).map_err(|never| match never {}).boxed_unsync();
    Request::post(format!("http://{address}/")).body(body).expect("valid request")
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("free port");
    let address = listener.local_addr().expect("local address");
    (listener, address)
}

async fn accept(listener: &TcpListener) -> TcpStream {
    listener.accept().await.expect("connection").0
}

/// Reads until the data ends with `end`, then sends the answer.
async fn answer(stream: &mut TcpStream, end: &[u8], answer: &str) {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end) {
        assert!(stream.read_buf(&mut bytes).await.expect("readable request") > 0, "the connection ended");
    }
    stream.write_all(answer.as_bytes()).await.expect("answer is written");
}

/// Lets the connection's task return it to the pool.
async fn put_back() {
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
}

async fn send(upstreams: &UpstreamClient, request: Request<AnyBody>) -> Result<Response<AnyBody>, SendError> {
    upstreams.send(request, LIMIT).await.expect("result within the time limit")
}

#[tokio::test]
async fn a_connection_is_used_again_unless_it_was_closed_or_is_idle_for_too_long() {
    let (listener, address) = listen().await;
    let (patient, hasty) = (upstreams(60_000), upstreams(1));
    let (sent, mut first) = tokio::join!(send(&patient, request(address, "a")), async {
        let mut stream = accept(&listener).await;
        answer(&mut stream, b"a", OK).await;
        stream
    });
    assert_eq!(sent.expect("response").status(), StatusCode::OK);
    put_back().await;
    let (again, ()) = tokio::join!(send(&patient, request(address, "b")), answer(&mut first, b"b", OK));
    assert_eq!(again.expect("response").status(), StatusCode::OK);
    // The upstream closes the connection. The runtime has one thread and polls this test before the connection's task,
    // so the request is assigned to a connection whose task reads the end before it writes, and is then sent on another
    // one.
    put_back().await;
    drop(first);
    tokio::task::yield_now().await;
    let (sent, ()) = tokio::join!(send(&patient, request(address, "c")), async {
        answer(&mut accept(&listener).await, b"c", OK).await;
    });
    assert_eq!(sent.expect("response").status(), StatusCode::OK);

    for body in ["d", "e"] {
        let (sent, mut stream) = tokio::join!(send(&hasty, request(address, body)), async {
            let mut stream = accept(&listener).await;
            answer(&mut stream, body.as_bytes(), OK).await;
            stream
        });
        assert_eq!(sent.expect("response").status(), StatusCode::OK);
        let closed = tokio::time::timeout(LIMIT, stream.read_u8()).await.expect("closed within the time limit");
        assert!(closed.is_err(), "it is closed when it is idle for too long");
    }
}

#[tokio::test]
async fn a_connection_that_is_refused_sent_nothing_and_one_that_breaks_may_have() {
    let upstreams = upstreams(60_000);
    let (listener, address) = listen().await;
    let (broken, ()) = tokio::join!(send(&upstreams, request(address, "a")), async {
        answer(&mut accept(&listener).await, b"a", "HTTP/1.1 20").await;
    });
    assert!(matches!(broken, Err(SendError::Broken(_))), "all of it was written");
    drop(listener);
    assert!(send(&upstreams, request(address, "a")).await.is_err_and(|error| error.is_connect()));
}

#[tokio::test]
async fn a_response_that_cannot_be_read_keeps_its_status() {
    let upstreams = upstreams(60_000);
    let (listener, address) = listen().await;
    for (head, expected) in [
        ("HTTP/1.1 201 Created\r\nlocation: /1\r\ncontent-ty", Defect::Unreadable),
        (
            "HTTP/1.1 201 Created\r\nlocation: /1\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nab",
            Defect::Unreadable,
        ),
        ("HTTP/1.0 201 Created\r\nlocation: /1\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n", Defect::Unreadable),
        ("HTTP/1.1 201 Created\r\nlocation: /1\r\nno header\r\ncontent-length: 0\r\n\r\n", Defect::InvalidLine),
    ] {
        let (sent, ()) = tokio::join!(send(&upstreams, request(address, "a")), async {
            answer(&mut accept(&listener).await, b"a", head).await;
        });
        let sent = sent.expect("response");
        assert_eq!(sent.status(), StatusCode::CREATED, "{head}");
        assert_eq!(sent.headers().get("location").map(http::HeaderValue::as_bytes), Some(&b"/1"[..]), "{head}");
        assert_eq!(sent.extensions().get::<Defects>(), Some(&Defects([expected].into())), "{head}");
    }
}

/// Both sides may disagree on where the body of such a response ends.
#[tokio::test]
async fn a_connection_with_an_invalid_line_is_not_used_again() {
    let upstreams = upstreams(60_000);
    let (listener, address) = listen().await;
    let mut open = Vec::new();
    for _ in 0..2 {
        let (sent, stream) = tokio::join!(send(&upstreams, request(address, "a")), async {
            let mut stream = accept(&listener).await;
            answer(&mut stream, b"a", "HTTP/1.1 200 OK\r\nno header\r\ncontent-length: 0\r\n\r\n").await;
            stream
        });
        assert_eq!(sent.expect("response").status(), StatusCode::OK);
        open.push(stream);
    }
}

/// An upstream that refuses an upload by its head closes the connection without reading the rest. In this test that
/// happens between a read and the next write, which fails.
#[tokio::test]
async fn the_response_to_an_upload_that_was_cut_off_is_read() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("free port");
    let address = listener.local_addr().expect("local address");
    let (refuse, refusing) = std::sync::mpsc::sync_channel::<()>(0);
    let (refused, closed) = std::sync::mpsc::sync_channel::<()>(1);
    let upstream = std::thread::Builder::new().spawn(move || {
        let (mut stream, _) = listener.accept().expect("connection");
        refusing.recv().expect("first part of the upload");
        stream.read_exact(&mut [0]).expect("first byte");
        let refusal = "HTTP/1.1 413 Content Too Large\r\nconnection: close\r\ncontent-length: 9\r\n\r\ntoo large";
        stream.write_all(refusal.as_bytes()).expect("answer is written");
        drop(stream);
        refused.send(()).expect("upload continues");
    });
    let part = || Ok::<_, BoxError>(Frame::data(Bytes::from(vec![b'x'; 100_000])));
    let rest = async move {
        // The first part is written in the meantime.
        tokio::task::yield_now().await;
        refuse.send(())?;
        closed.recv()?;
        part()
    };
    let parts = stream::iter([part()]).chain(stream::once(rest));
    let request = Request::post(format!("http://{address}/")).body(StreamBody::new(parts).boxed_unsync());
    let sent = send(&upstreams(60_000), request.expect("valid request")).await.expect("response");
    assert_eq!(sent.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(sent.into_body().collect().await.expect("complete body").to_bytes(), "too large");
    upstream.expect("started thread").join().expect("thread ends without a panic");
}

/// Nothing is written on a connection that is established after the lease has expired.
#[tokio::test]
async fn nothing_is_written_once_the_lease_is_over() {
    for version in [Version::HTTP_11, Version::HTTP_2] {
        let (_listener, address) = listen().await;
        let mut request = request(address, "a");
        *request.version_mut() = version;
        let sent = upstreams(60_000).send_try(request, &Arc::default(), LIMIT, Box::pin(std::future::ready(()))).await;
        assert!(matches!(sent, TryOutcome::Finished(Err(SendError::LeaseExpired))), "{version:?}");
    }
}

#[tokio::test]
async fn a_name_that_is_not_found_in_time_sent_nothing() {
    let upstreams = UpstreamClient::new(&Settings { connect_timeout: Span::from_ms(0), ..Settings::default() }, None);
    let request = Request::post("http://localhost:1/").body(AnyBody::default()).expect("valid request");
    assert!(send(&upstreams, request).await.is_err_and(|error| error.is_connect()));
}

#[tokio::test]
async fn the_upstream_s_time_begins_with_the_connection() {
    for version in [Version::HTTP_11, Version::HTTP_2] {
        let (_listener, address) = listen().await;
        let mut request = request(address, "a");
        *request.version_mut() = version;
        let (timer, limit) = (Arc::default(), Duration::from_millis(50));
        let never = Box::pin(std::future::pending());
        let upstreams = upstreams(60_000);
        let sending = upstreams.send_try(request, &timer, limit, never);
        let sent = tokio::time::timeout(LIMIT, sending).await.expect("result within the time limit");
        assert!(matches!(sent, TryOutcome::TimedOut(_)), "{version:?}");
    }
}
