//! HTTP/2 client for upstreams. Granted requests and all others have separate connections, and each kind gets a further one
//! when the upstream's limit of streams is reached.
//!
//! Streams of one connection share its fate. The HTTP library closes a connection on which too many small frames are
//! unread, and its own pool holds a request back, unnoticed, while the connection is full. Either would leave the outcome
//! of a payment unknown because of another caller's download. A connection for each payment would exceed the limit of
//! connections that some upstreams have. While an upstream accepts no further connection, both kinds share those that it has
//! accepted: otherwise one open stream would keep every payment out.

use std::collections::HashMap;
use std::error::Error;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either, Shared, select};
use holdfast_client::tls::{ALPN_HTTP2, Socket};
use http::uri::Authority;
use http::{Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper::client::conn::http2::{self, Builder, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::sync::Notify;

use super::{Connector, LeaseExpiry, SendError};
use crate::base::clock::{Monotonic, monotonic};
use crate::base::limits::MAX_RESPONSE_HEAD_BYTES;
use crate::serving::gateway::body::{AnyBody, BoxError};
use crate::serving::gateway::upstream_timer::UpstreamTimer;

/// Bytes of a response that an upstream may send ahead of its reader. This bounds the memory of a slow reader, and also what
/// a download gets in each round trip.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// The largest window of HTTP/2, so that slow readers neither stall the other streams of a connection nor exhaust the
/// library's budget for small frames, which is half of it.
const CONNECTION_WINDOW: u32 = u32::MAX / 2;
/// The limit of streams until the upstream has stated its own. The library reports no event for that, so this is a number
/// that upstreams do not choose.
const ASSUMED_STREAMS: usize = 97;
/// How long to wait for that limit. An upstream that waits for a request first is then used with the assumed one.
const SETTINGS_WAIT: Duration = Duration::from_secs(1);

/// Request extension: the request has a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::serving::gateway) struct Granted;

/// Client for all upstreams that use HTTP/2.
#[derive(Clone)]
pub(super) struct Http2Client {
    connector: Connector,
    idle_timeout: Duration,
    /// False if no connection may be idle. Each request then opens its own.
    shares: bool,
    pools: Arc<Mutex<HashMap<Authority, Pool>>>,
}

/// `None` once the connection has ended.
type Driver = Option<http2::Connection<TokioIo<Box<dyn Socket>>, AnyBody, TokioExecutor>>;
type Kind = Option<Granted>;
/// All requests of a kind that find no room wait for one new connection, and share its failure.
type Opening = Shared<BoxFuture<'static, Result<Weak<Connection>, Arc<BoxError>>>>;

#[derive(Default)]
struct Pool {
    connections: Vec<Arc<Connection>>,
    openings: HashMap<Kind, Opening>,
    /// Whether the last opening has failed. Requests then take any place, and do not wait for the next one.
    is_refused: bool,
    /// Wakes one request for which the upstream has refused a further connection.
    freed: Arc<Notify>,
}

struct Connection {
    kind: Kind,
    /// Whether the upstream has stated its limit of streams before the first request.
    has_greeted: bool,
    sender: SendRequest<AnyBody>,
    /// A task of its own polls it. Only it knows the upstream's limit.
    driver: Arc<Mutex<Driver>>,
    usage: Mutex<Usage>,
}

struct Usage {
    streams: usize,
    /// When its last stream ended. Before the first, the requests that wait for it have time to arrive.
    last_ended: Monotonic,
}

/// The place of one request on a connection, until its response is dropped.
struct Stream {
    connection: Arc<Connection>,
    freed: Arc<Notify>,
}

impl Http2Client {
    pub(super) fn new(connector: Connector, idle_timeout: Duration, max_idle: usize) -> Self {
        Self { connector, idle_timeout, shares: max_idle > 0, pools: Arc::default() }
    }

    /// Sends a request. `timer` starts with the connection, and nothing is written if `lease_expiry` resolves before
    /// that. It waits up to `limit` for a place on a full connection.
    ///
    /// # Errors
    /// If there is no response.
    pub(super) async fn send(
        self,
        mut request: Request<AnyBody>,
        timer: Arc<UpstreamTimer>,
        limit: Duration,
        mut lease_expiry: LeaseExpiry,
    ) -> Result<Response<AnyBody>, SendError> {
        let target = request.uri().clone();
        let authority = target.authority().ok_or_else(|| SendError::Connect("the target has no address".into()))?;
        let kind = request.extensions().get().copied();
        loop {
            let place = pin!(self.stream(authority, kind, &target, limit));
            let (stream, is_new) = match select(place, &mut lease_expiry).await {
                Either::Left((stream, _)) => stream?,
                Either::Right(_) => return Err(SendError::LeaseExpired),
            };
            timer.connected();
            match stream.connection.sender.clone().try_send_request(request).await {
                Ok(response) => {
                    let keeping_its_place = move |error| {
                        let _until_the_body_is_dropped = &stream;
                        BoxError::from(error)
                    };
                    return Ok(response.map(|body| body.map_err(keeping_its_place).boxed_unsync()));
                }
                Err(mut failed) => match failed.take_message() {
                    // The upstream had closed the connection. The loop ends, because each iteration removes one.
                    Some(unsent) if !is_new => request = unsent,
                    Some(_) => return Err(SendError::NotProcessed(failed.into_error().into())),
                    None => return Err(classify(failed.into_error())),
                },
            }
        }
    }

    /// Returns a place on a connection, and whether the request has waited for a new connection.
    async fn stream(
        &self,
        authority: &Authority,
        kind: Kind,
        target: &Uri,
        limit: Duration,
    ) -> Result<(Stream, bool), SendError> {
        if !self.shares {
            let connection = self.connect(kind, target).await.map_err(SendError::Connect)?;
            return Ok((Stream::begin(&connection, &Arc::default()), true));
        }
        let (begun, mut is_new, mut refusal) = (monotonic(), false, None);
        loop {
            let awaited = {
                let mut pools = lock(&self.pools);
                let Pool { connections, openings, is_refused, freed } = pools.entry(authority.clone()).or_default();
                connections.retain(|connection| connection.is_usable(self.idle_timeout));
                let mut with_room = connections.iter().filter(|connection| connection.has_room());
                if let Some(own) = with_room.clone().find(|connection| connection.kind == kind) {
                    return Ok((Stream::begin(own, freed), is_new));
                }
                let mut opening = || {
                    openings.entry(kind).or_insert_with(|| self.open(authority.clone(), kind, target.clone())).clone()
                };
                if *is_refused && let Some(other) = with_room.next() {
                    // The kinds are apart again as soon as the upstream accepts a connection.
                    drop(opening());
                    return Ok((Stream::begin(other, freed), false));
                }
                match refusal.take() {
                    None => Either::Left(opening()),
                    Some(error) if connections.is_empty() => {
                        // No stream is left whose end would wake them.
                        freed.notify_waiters();
                        return Err(error);
                    }
                    // An upstream that limits its connections still serves a burst, one request after another.
                    Some(error) => Either::Right((Arc::clone(freed).notified_owned(), error)),
                }
            };
            match awaited {
                Either::Left(opening) => {
                    refusal = opened(opening).await.err();
                    is_new = refusal.is_none();
                }
                Either::Right((freed, error)) => {
                    tokio::time::timeout(limit.saturating_sub(monotonic().since(begun)), freed).await.or(Err(error))?;
                }
            }
        }
    }

    /// Adds a connection to a pool in the background, and removes it when it has been idle for too long.
    fn open(&self, authority: Authority, kind: Kind, target: Uri) -> Opening {
        let (client, pools, own_authority) = (self.clone(), Arc::downgrade(&self.pools), authority.clone());
        let opening = async move {
            let connected = client.connect(kind, &target).await;
            let mut pools = lock(&client.pools);
            let pool = pools.entry(own_authority).or_default();
            let added = connected.and_then(|connection| pool.add(connection));
            pool.openings.remove(&kind);
            pool.is_refused = added.is_err();
            added.map_err(Arc::new)
        };
        let (opening, idle_timeout) = (opening.boxed().shared(), self.idle_timeout);
        let opened = opening.clone();
        TokioExecutor::new().execute(async move {
            let connection = opened.await.unwrap_or_default();
            while connection.strong_count() > 0 {
                tokio::time::sleep(idle_timeout.max(SETTINGS_WAIT)).await;
                let Some(pools) = pools.upgrade() else { return };
                if let Some(pool) = lock(&pools).get_mut(&authority) {
                    pool.connections.retain(|connection| connection.is_usable(idle_timeout));
                }
            }
        });
        opening
    }

    async fn connect(&self, kind: Kind, target: &Uri) -> Result<Arc<Connection>, BoxError> {
        let socket = self.connector.connect(target, ALPN_HTTP2).await?;
        let handshake = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .initial_max_send_streams(ASSUMED_STREAMS)
            .max_header_list_size(u32::try_from(MAX_RESPONSE_HEAD_BYTES).unwrap_or(u32::MAX))
            .handshake(TokioIo::new(socket));
        let (sender, driver) = handshake.await?;
        let driver = Arc::new(Mutex::new(Some(driver)));
        let polled = Arc::clone(&driver);
        TokioExecutor::new().execute(async move {
            let ended = std::future::poll_fn(|context| {
                lock(&polled).as_mut().map_or(Poll::Ready(Ok(())), |driver| driver.poll_unpin(context))
            });
            let ended = ended.await;
            // Only this closes the sender, and returns the requests that are still in its queue.
            *lock(&polled) = None;
            if let Err(error) = ended {
                tracing::debug!(%error, "a connection to an upstream ended with an error");
            }
        });
        // A request that is written before the upstream has accepted the connection would have an unknown outcome if it
        // does not.
        let begun = monotonic();
        let limit = || max_streams(&driver);
        while limit() == ASSUMED_STREAMS && monotonic().since(begun) < SETTINGS_WAIT {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if limit() == 0 {
            return Err("the upstream accepts no request on a new connection".into());
        }
        Ok(Arc::new(Connection {
            kind,
            has_greeted: limit() != ASSUMED_STREAMS,
            sender,
            driver,
            usage: Mutex::new(Usage { streams: 0, last_ended: monotonic().plus(SETTINGS_WAIT) }),
        }))
    }
}

impl std::fmt::Debug for Http2Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Http2Client").finish_non_exhaustive()
    }
}

impl Pool {
    /// Refuses a silent connection to an upstream that greets. It is in the queue of a listener that is at its limit, and a
    /// payment that is written there would time out with an unknown outcome.
    fn add(&mut self, connection: Arc<Connection>) -> Result<Weak<Connection>, BoxError> {
        let greets = self.connections.iter().any(|other| other.has_greeted && !other.sender.is_closed());
        if greets && !connection.has_greeted {
            return Err("the upstream has not accepted a further connection".into());
        }
        let added = Arc::downgrade(&connection);
        self.connections.push(connection);
        Ok(added)
    }
}

impl Connection {
    /// An upstream may close a connection that was idle for longer while a request is on its way.
    fn is_usable(&self, idle_timeout: Duration) -> bool {
        let usage = lock(&self.usage);
        !self.sender.is_closed() && (usage.streams > 0 || monotonic().since(usage.last_ended) < idle_timeout)
    }

    fn has_room(&self) -> bool {
        let limit = max_streams(&self.driver);
        lock(&self.usage).streams < limit
    }
}

impl Stream {
    fn begin(connection: &Arc<Connection>, freed: &Arc<Notify>) -> Self {
        lock(&connection.usage).streams += 1;
        Self { connection: Arc::clone(connection), freed: Arc::clone(freed) }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut usage = lock(&self.connection.usage);
        *usage = Usage { streams: usage.streams - 1, last_ended: monotonic() };
        self.freed.notify_one();
    }
}

/// The failure of a connection that several requests have waited for.
#[derive(Debug)]
struct SharedError(Arc<BoxError>);

impl std::fmt::Display for SharedError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for SharedError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()
    }
}

/// Waits for a new connection. One that has closed already is a failure: otherwise an upstream that closes every
/// connection at once would be called in a loop.
async fn opened(opening: Opening) -> Result<(), SendError> {
    let connection = opening.await.map_err(|error| SendError::Connect(SharedError(error).into()))?;
    if connection.upgrade().is_none_or(|connection| connection.sender.is_closed()) {
        return Err(SendError::NotProcessed("the upstream has closed the new connection".into()));
    }
    Ok(())
}

fn max_streams(driver: &Mutex<Driver>) -> usize {
    lock(driver).as_ref().map_or(0, http2::Connection::current_max_send_streams)
}

/// What the failure of a request on an open connection says about its execution.
fn classify(error: hyper::Error) -> SendError {
    // Only refusals by the upstream count. The HTTP library also resets streams itself, for example if a response is too
    // large, and that request was executed.
    let is_refused = |error: &h2::Error| {
        error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
    };
    if has_cause(&error, hyper::Error::is_canceled) || has_cause(&error, is_refused) {
        return SendError::NotProcessed(error.into());
    }
    if has_cause(&error, hyper::Error::is_user) {
        return SendError::RequestBody(error.into());
    }
    SendError::Broken(error.into())
}

/// Returns true if an error or one of its causes has type `E` and satisfies `is`.
fn has_cause<E: Error + 'static>(error: &(dyn Error + 'static), is: impl Fn(&E) -> bool) -> bool {
    std::iter::successors(Some(error), |error| (*error).source()).any(|cause| cause.downcast_ref().is_some_and(&is))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
