//! HTTP/1.1 client for upstreams: one request at a time on each connection, with a pool of idle connections.
//!
//! The pool of the HTTP library does not show which connection a request will use. This one does, so that an
//! `ExchangeRecord` covers exactly one request.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{Either, select};
use holdfast_client::tls::ALPN_HTTP1;
use http::header::HOST;
use http::uri::Authority;
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::recorded_socket::{ExchangeRecord, RecordedSocket};
use super::response_head::{Defect, defects, salvage};
use super::{Connector, LeaseExpiry, SendError};
use crate::base::clock::{Monotonic, monotonic};
use crate::base::limits::{MAX_RESPONSE_HEAD_BYTES, MAX_RESPONSE_HEADERS};
use crate::serving::gateway::body::{self, AnyBody};
use crate::serving::gateway::upstream_timer::UpstreamTimer;

/// Client for all upstreams that use HTTP/1.1.
#[derive(Clone, Debug)]
pub(super) struct Http1Client {
    connector: Connector,
    pool: Arc<ConnectionPool>,
}

#[derive(Debug)]
struct ConnectionPool {
    lock_idle: Mutex<IdleConnections>,
    idle_timeout: Duration,
    /// Maximum number of idle connections to one address.
    max_idle: usize,
}

#[derive(Debug, Default)]
struct IdleConnections {
    connections: HashMap<Authority, Vec<(Connection, Monotonic)>>,
    /// Whether a task that closes expired connections is running.
    is_sweeping: bool,
}

#[derive(Debug)]
struct Connection {
    sender: SendRequest<AnyBody>,
    record: ExchangeRecord,
}

impl Http1Client {
    pub(super) fn new(connector: Connector, idle_timeout: Duration, max_idle: usize) -> Self {
        Self { connector, pool: Arc::new(ConnectionPool { lock_idle: Mutex::default(), idle_timeout, max_idle }) }
    }

    /// Sends a request. `timer` starts with the connection, and nothing is written if `lease_expiry` resolves before
    /// that.
    ///
    /// # Errors
    /// If there is no response, not even a readable status line.
    pub(super) async fn send(
        self,
        mut request: Request<AnyBody>,
        timer: Arc<UpstreamTimer>,
        mut lease_expiry: LeaseExpiry,
    ) -> Result<Response<AnyBody>, SendError> {
        let target = std::mem::take(request.uri_mut());
        let Some(authority) = target.authority().cloned() else {
            return Err(SendError::Connect("the target has no address".into()));
        };
        if let Some(path) = target.path_and_query() {
            *request.uri_mut() = Uri::from(path.clone());
        }
        if !request.headers().contains_key(HOST) {
            let default_port = if self.connector.is_tls() { 443 } else { 80 };
            let host = if authority.port_u16() == Some(default_port) { authority.host() } else { authority.as_str() };
            let host = HeaderValue::try_from(host).map_err(|error| SendError::Connect(error.into()))?;
            request.headers_mut().insert(HOST, host);
        }
        loop {
            let idle = self.pool.take(&authority);
            let was_idle = idle.is_some();
            let mut connection = match idle {
                Some(connection) => connection,
                None => match select(pin!(self.connect(&target)), &mut lease_expiry).await {
                    Either::Left((connection, _)) => connection?,
                    Either::Right(_) => return Err(SendError::LeaseExpired),
                },
            };
            timer.connected();
            connection.record.begin();
            let sent = connection.sender.try_send_request(request).await;
            if let Some(refusal) = connection.record.take_certificate_refusal() {
                return Err(SendError::Connect(self.connector.handshake_error(&target, refusal)));
            }
            match sent {
                Ok(response) => return Ok(self.finish_response(authority, connection, response)),
                Err(mut failed) => match failed.take_message() {
                    // The upstream had closed the idle connection before the request was written. The loop ends,
                    // because each iteration removes one idle connection.
                    Some(unsent) if was_idle => request = unsent,
                    Some(_) => return Err(SendError::NotProcessed(failed.into_error().into())),
                    None => return connection.recover_response(failed.into_error()),
                },
            }
        }
    }

    async fn connect(&self, target: &Uri) -> Result<Connection, SendError> {
        let stream = self.connector.connect(target, ALPN_HTTP1).await.map_err(SendError::Connect)?;
        let record = ExchangeRecord::default();
        let handshake = Builder::new()
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true)
            .ignore_invalid_headers_in_responses(true)
            .max_headers(MAX_RESPONSE_HEADERS)
            .max_header_size(MAX_RESPONSE_HEAD_BYTES)
            .handshake(TokioIo::new(RecordedSocket::new(stream, self.connector.is_tls(), record.clone())));
        let (sender, connection) = handshake.await.map_err(|error| SendError::Connect(error.into()))?;
        TokioExecutor::new().execute(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "a connection to an upstream ended with an error");
            }
        });
        Ok(Connection { sender, record })
    }

    /// Adds the defects to a response. The connection returns to the pool when the body is read.
    fn finish_response(
        &self,
        authority: Authority,
        mut connection: Connection,
        response: Response<hyper::body::Incoming>,
    ) -> Response<AnyBody> {
        let mut response = response.map(|body| body.map_err(Into::into).boxed_unsync());
        let defects = defects(&connection.record.take_received());
        // If a line was removed, both sides may disagree on where the body ends, so the connection is not reused.
        let (is_reusable, pool) = (!defects.0.contains(&Defect::InvalidLine), Arc::clone(&self.pool));
        if is_reusable && connection.sender.is_ready() {
            pool.put(authority, connection);
        } else if is_reusable {
            TokioExecutor::new().execute(async move {
                if connection.sender.ready().await.is_ok() {
                    pool.put(authority, connection);
                }
            });
        }
        response.extensions_mut().insert(defects);
        response
    }
}

impl Connection {
    /// Evaluates an error: returns the readable part of the response, or an error that shows whether the request may
    /// have been executed.
    fn recover_response(self, error: hyper::Error) -> Result<Response<AnyBody>, SendError> {
        if let Some(response) = salvage(&self.record.take_received()) {
            tracing::debug!(%error, "the head of a response is invalid or incomplete: using its status");
            return Ok(response.map(|()| body::empty()));
        }
        Err(match (self.record.is_written(), error.is_user()) {
            (_, true) => SendError::RequestBody(error.into()),
            (false, false) => SendError::NotProcessed(error.into()),
            (true, false) => SendError::Broken(error.into()),
        })
    }
}

impl ConnectionPool {
    /// Takes an idle connection that has not expired. An upstream may close an older one while a request is on its way.
    fn take(&self, authority: &Authority) -> Option<Connection> {
        let (mut idle, now) = (self.lock_idle(), monotonic());
        let connections = idle.connections.get_mut(authority)?;
        // Takes the newest one, so that the others can expire.
        let mut newest_first = std::iter::from_fn(|| connections.pop());
        newest_first
            .find(|(connection, since)| self.is_usable(connection, *since, now))
            .map(|(connection, _)| connection)
    }

    fn put(self: Arc<Self>, authority: Authority, connection: Connection) {
        let mut idle = self.lock_idle();
        let connections = idle.connections.entry(authority).or_default();
        if connections.len() >= self.max_idle {
            return;
        }
        connections.push((connection, monotonic()));
        if !std::mem::replace(&mut idle.is_sweeping, true) {
            TokioExecutor::new().execute(Arc::clone(&self).sweep());
        }
    }

    /// Closes expired connections until the pool is empty.
    async fn sweep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.idle_timeout).await;
            let (mut idle, now) = (self.lock_idle(), monotonic());
            idle.connections.retain(|_, connections| {
                connections.retain(|(connection, since)| self.is_usable(connection, *since, now));
                !connections.is_empty()
            });
            if idle.connections.is_empty() {
                idle.is_sweeping = false;
                return;
            }
        }
    }

    fn is_usable(&self, connection: &Connection, since: Monotonic, now: Monotonic) -> bool {
        !connection.sender.is_closed() && now.since(since) < self.idle_timeout
    }

    fn lock_idle(&self) -> MutexGuard<'_, IdleConnections> {
        self.lock_idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
