//! Accepts, serves and closes connections. Every task has an owner: the set of connections owns one task for each
//! connection, and a connection owns the tasks of its streams.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{poll_immediate, select};
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::rt::Executor;
use hyper::service::Service;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinError, JoinSet};

use super::idle::{Activity, IdleConnections};
use super::lingering_close;
use super::monitored_service::MonitoredService;
use super::socket::Socket;
use super::stalled_streams;
use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::base::platform::{Listener, Stream};
use crate::base::telemetry::LogThrottle;
use crate::base::telemetry::metrics::PlaintextConnection;
use crate::base::tls::{HandshakeBudget, PortTls, Remote, TlsMode};

/// Shortest time between two log messages about refused connections, or about connections that cannot be accepted.
const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Pause when the system cannot provide a socket, for example because no file descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Bytes of one HTTP/2 frame: large enough to need few frames for a large body, small enough that other streams get
/// their turn.
const FRAME_BYTES: u32 = 64 * 1024;

/// Limits of one kind of connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionLimits {
    /// Maximum number of open connections, including those in their TLS handshake.
    pub connections: usize,
    /// Maximum number of concurrent streams on one connection.
    pub streams: u32,
    /// Maximum number of streams that the peer has reset before they were accepted. One more ends the connection.
    pub pending_resets: usize,
    /// Flow-control window of one stream, in bytes.
    pub stream_window: u32,
    /// Flow-control window of one connection, in bytes.
    pub connection_window: u32,
    /// Interval between keepalive pings.
    pub ping_period: Duration,
    /// How long the peer may take to answer a ping.
    pub ping_timeout: Duration,
    /// Whether HTTP/2 responses have a `date` header. It changes every second, so header compression does not remove it.
    pub sends_date: bool,
}

impl ConnectionLimits {
    /// Limits for connections of clients, of which at most `connections` may be open.
    #[must_use]
    pub(crate) const fn for_clients(connections: usize) -> Self {
        Self {
            connections,
            streams: limits::MAX_STREAMS_PER_CONNECTION,
            pending_resets: limits::MAX_RESETS_PER_CONNECTION,
            // A body of the largest default size fits, so it needs no extra round trip.
            stream_window: 512 * 1024,
            connection_window: 2 * 1024 * 1024,
            ping_period: Duration::from_secs(20),
            ping_timeout: Duration::from_secs(20),
            sends_date: true,
        }
    }
}

/// Who connects to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Callers {
    /// Services, which keep pools of connections to a node.
    StoreClients,
    /// Other nodes, whose handshakes must not wait, or the callers of a gateway, for which handshakes are usual work.
    Others,
}

impl Callers {
    fn handshake_budget(self) -> Option<Arc<HandshakeBudget>> {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        (self == Self::StoreClients).then(|| Arc::new(HandshakeBudget::new(threads)))
    }

    /// How long an HTTP/1.1 connection may take for each request head, including the time for which it is idle.
    const fn head_timeout(self) -> Duration {
        Duration::from_millis(match self {
            Self::StoreClients => limits::IDLE_CONNECTION_MS,
            Self::Others => limits::HEAD_TIMEOUT_MS,
        })
    }
}

/// What the connections of a port have in common.
#[derive(Clone, Copy, Debug)]
struct Port {
    name: &'static str,
    callers: Callers,
    bounds: ConnectionLimits,
}

/// Accepts connections until the shutdown begins. Returns those that are still open; each of them shuts down
/// gracefully. `service` creates the service of a connection after its handshake. A service may upgrade an HTTP/1.1
/// connection, and owns it from then on. The files of `tls` are reloaded meanwhile.
pub(crate) async fn accept<S, B>(
    listener: impl Into<Listener>,
    tls: PortTls,
    service: impl Fn(&Remote) -> S,
    bounds: ConnectionLimits,
    shutdown: &mut watch::Receiver<bool>,
) -> JoinSet<()>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + Unpin + 'static,
{
    accept_from(Callers::Others, listener, tls, service, bounds, shutdown).await
}

/// Like [`accept`], with the limits on handshakes and idle connections that suit the callers.
pub(crate) async fn accept_from<S, B>(
    callers: Callers,
    listener: impl Into<Listener>,
    tls: PortTls,
    service: impl Fn(&Remote) -> S,
    bounds: ConnectionLimits,
    shutdown: &mut watch::Receiver<bool>,
) -> JoinSet<()>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + Unpin + 'static,
{
    let mut listener = listener.into();
    let budget = callers.handshake_budget();
    let mut connections = JoinSet::new();
    let mut handshakes = JoinSet::new();
    let mut oldest_handshakes: VecDeque<(Monotonic, AbortHandle)> = VecDeque::new();
    let mut idle = IdleConnections::default();
    let port = Port { name: tls.port(), callers, bounds };
    let mut reloader = JoinSet::new();
    reloader.spawn(tls.clone().reload_forever());
    let mut refused = LogThrottle::new(LOG_WINDOW);
    let mut failed = LogThrottle::new(LOG_WINDOW);
    loop {
        let accepted = tokio::select! {
            () = shutdown_begun(shutdown) => return connections,
            Some(ended) = connections.join_next() => {
                report_panic(ended);
                continue;
            }
            Some(ended) = handshakes.join_next() => {
                match ended {
                    Ok(Some((stream, remote))) => {
                        connections.spawn(serve(stream, port, service(&remote), idle.add(), shutdown.clone()).boxed());
                    }
                    Ok(None) => {}
                    Err(error) => report_panic(Err(error)),
                }
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        // Only the front: in a storm, a search of all waiting handshakes would cost more than accepting one.
        while oldest_handshakes.pop_front_if(|(_, handshake)| handshake.is_finished()).is_some() {}
        // An idle connection or a handshake makes room, whichever is older, so that a flood of silent sockets closes no
        // connection that is in regular use.
        let is_full = accepted.is_ok()
            && connections.len() + handshakes.len() >= bounds.connections
            && !idle.close_oldest(oldest_handshakes.front().map(|(accepted_at, _)| *accepted_at));
        match accepted {
            Ok((stream, peer)) if is_full && oldest_handshakes.is_empty() => {
                drop(stream);
                if let Some(count) = refused.count() {
                    tracing::warn!(count, most = bounds.connections, %peer, "refusing connections: the maximum number is open");
                }
            }
            Ok((stream, peer)) => {
                // Otherwise silent sockets would keep out callers that have a certificate.
                if let Some((_, oldest)) = oldest_handshakes.pop_front_if(|_| is_full) {
                    oldest.abort();
                }
                if let Err(error) = stream.set_nodelay() {
                    tracing::debug!(%error, "cannot disable Nagle's algorithm: small responses may be delayed");
                }
                if tls.mode() == TlsMode::Off {
                    let service = service(&Remote::plaintext(peer));
                    connections.spawn(serve(stream, port, service, idle.add(), shutdown.clone()).boxed());
                } else {
                    let handshake = handshakes.spawn(tls.clone().accept(stream, peer, budget.clone()).boxed());
                    oldest_handshakes.push_back((clock::monotonic(), handshake));
                }
            }
            Err(error) if is_peer_error(&error) => tracing::debug!(%error, "connection ended before it began"),
            Err(error) => {
                if let Some(count) = failed.count() {
                    tracing::warn!(count, %error, open = connections.len(), "cannot accept connections");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Waits until the connections have ended. Closes those that are open after `timeout`.
pub(crate) async fn drain(connections: &mut JoinSet<()>, timeout: Duration) {
    let all_ended = async {
        while let Some(ended) = connections.join_next().await {
            report_panic(ended);
        }
    };
    if tokio::time::timeout(timeout, all_ended).await.is_err() {
        tracing::warn!(open = connections.len(), "closing connections whose requests are still running");
        connections.shutdown().await;
    }
}

/// Serves one connection until it ends.
async fn serve<S, B>(
    stream: Stream,
    port: Port,
    service: S,
    activity: Arc<Activity>,
    mut shutdown: watch::Receiver<bool>,
) where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + Unpin + 'static,
{
    let _counted = matches!(stream, Stream::Tcp(_)).then(|| PlaintextConnection::count(port.name));
    let (socket, mut half_closed) = Socket::new(stream, Arc::clone(&activity));
    let mut was_idle = false;
    let ended = {
        // When the connection ends, this set is dropped, which aborts the tasks of its streams.
        let streams = Arc::default();
        let builder = builder(StreamExecutor(Arc::downgrade(&streams)), port.bounds, port.callers.head_timeout());
        let service = MonitoredService { service, activity: Arc::clone(&activity) };
        let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(socket), service));
        let (shutting_down, evicted) = (pin!(shutdown_begun(&mut shutdown)), pin!(activity.evicted()));
        tokio::select! {
            biased;
            ended = connection.as_mut() => ended,
            _ = select(shutting_down, evicted) => {
                connection.as_mut().graceful_shutdown();
                // Only an HTTP/1.1 connection without a request ends at once: HTTP/2 waits for the answer to a ping.
                let at_once = poll_immediate(connection.as_mut()).await;
                was_idle = at_once.is_some();
                match at_once {
                    Some(ended) => ended,
                    None => connection.await,
                }
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(error, "connection ended with an error");
    }
    let half_closed = match port.callers {
        // A session in JSON has taken the socket over. It keeps its place among the connections until it ends.
        Callers::StoreClients => half_closed.await.ok(),
        Callers::Others => half_closed.try_recv().ok(),
    };
    // A client's pool notices that an idle connection has ended only at its next use, which would delay the shutdown.
    if let Some(stream) = half_closed
        && !was_idle
    {
        lingering_close::wait_for_client(stream).await;
    }
}

fn builder(
    executor: StreamExecutor,
    bounds: ConnectionLimits,
    head_timeout: Duration,
) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout)
        .max_buf_size(limits::MAX_REQUEST_HEAD_BYTES as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(bounds.streams)
        .max_pending_accept_reset_streams(bounds.pending_resets)
        .max_header_list_size(limits::MAX_REQUEST_HEAD_BYTES)
        .initial_stream_window_size(bounds.stream_window)
        .initial_connection_window_size(bounds.connection_window)
        .max_frame_size(FRAME_BYTES)
        .auto_date_header(bounds.sends_date)
        .keep_alive_interval(bounds.ping_period)
        .keep_alive_timeout(bounds.ping_timeout);
    builder
}

/// Starts the tasks of one connection's streams. It holds a weak reference to their set, which the connection owns: a
/// task that owned its own set would never be dropped.
#[derive(Clone, Debug)]
struct StreamExecutor(Weak<Mutex<JoinSet<()>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let Some(streams) = self.0.upgrade() else { return };
        let mut streams = streams.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(ended) = streams.try_join_next() {
            report_panic(ended);
        }
        streams.spawn(stalled_streams::with_write_timeout(stream, Duration::from_millis(limits::BODY_TIMEOUT_MS)));
    }
}

/// Returns when the shutdown begins, or when its sender is gone.
async fn shutdown_begun(shutdown: &mut watch::Receiver<bool>) {
    // `wait_for` fails if the sender is gone, which counts as a shutdown.
    let _begun = shutdown.wait_for(|begun| *begun).await;
}

fn report_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a request's task panicked");
    }
}

/// Whether an error concerns one connection only, so that the next one can be accepted at once.
fn is_peer_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionRefused
    )
}

#[cfg(test)]
mod tests {
    use http_body_util::Empty;
    use hyper::service::service_fn;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    fn port(callers: Callers) -> Port {
        Port { name: "test", callers, bounds: ConnectionLimits::for_clients(1) }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_does_not_delay_a_shutdown() {
        let (mut client, server) = duplex(1_000);
        let (stop, shutdown) = watch::channel(false);
        let service = service_fn(|_| async { Ok(Response::new(Empty::<Bytes>::new())) });
        let mut connection = JoinSet::new();
        let activity = IdleConnections::default().add();
        connection.spawn(serve(Stream::Other(Box::new(server)), port(Callers::Others), service, activity, shutdown));
        client.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        assert!(client.read(&mut [0; 1_000]).await.unwrap() > 0);
        stop.send(true).unwrap();
        tokio::time::timeout(Duration::from_millis(1), connection.join_all()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_keeps_an_idle_connection_for_longer_than_its_clients() {
        for (callers, is_kept) in [(Callers::StoreClients, true), (Callers::Others, false)] {
            let (mut client, server) = duplex(1_000);
            let (_stop, shutdown) = watch::channel(false);
            let service = service_fn(|_| async { Ok(Response::new(Empty::<Bytes>::new())) });
            let (mut connection, activity) = (JoinSet::new(), IdleConnections::default().add());
            connection.spawn(serve(Stream::Other(Box::new(server)), port(callers), service, activity, shutdown));
            client.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
            let closed = tokio::time::timeout(Duration::from_secs(31), client.read_to_end(&mut Vec::new())).await;
            assert_eq!(closed.is_err(), is_kept, "{callers:?}");
        }
    }

    #[tokio::test]
    async fn the_task_of_a_stream_ends_with_its_connection() {
        let streams = Arc::default();
        let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
        StreamExecutor(Arc::downgrade(&streams)).execute(async move {
            let _kept = sender;
            std::future::pending::<()>().await;
        });
        drop(streams);
        assert!(receiver.await.is_err(), "the task and its sender were dropped");
    }
}
