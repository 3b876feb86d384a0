//! HTTP/2 client for upstreams. Unprotected requests share one connection to each address, and a granted request has a
//! connection to itself.
//!
//! Streams of one connection share its fate. The HTTP library closes a connection on which too many small frames are
//! unread, and holds a request back, unnoticed, while the upstream's limit of streams is reached. Either would leave the
//! outcome of a payment unknown because of what another caller does.

use std::error::Error;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use holdfast_client::tls::ALPN_HTTP2;
use http::uri::Authority;
use http::{Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};

use super::pool::{ConnectionPool, PooledConnection};
use super::{Connector, LeaseExpiry, SendError};
use crate::base::limits::MAX_RESPONSE_HEAD_BYTES;
use crate::serving::gateway::body::{AnyBody, BoxError};
use crate::serving::gateway::upstream_timer::UpstreamTimer;

/// Bytes of a response that an upstream may send ahead of its reader. This bounds the memory of a slow reader.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The largest window of HTTP/2, so that slow readers neither stall the other streams of a connection nor exhaust the
/// library's budget for small frames, which is half of it.
const CONNECTION_WINDOW: u32 = u32::MAX / 2;

/// Request extension: the request shares its connection with no other.
#[derive(Clone, Copy, Debug)]
pub(in crate::serving::gateway) struct OwnConnection;

/// Client for all upstreams that use HTTP/2.
#[derive(Clone, Debug)]
pub(super) struct Http2Client {
    shared: Client<Connector, AnyBody>,
    connector: Connector,
    pool: Arc<ConnectionPool<SendRequest<AnyBody>>>,
}

/// The body of a response. At its end the connection returns to the pool; if it is dropped earlier, that is closed.
struct ReturningBody {
    body: Incoming,
    connection: Option<(Authority, SendRequest<AnyBody>)>,
    pool: Arc<ConnectionPool<SendRequest<AnyBody>>>,
}

impl Http2Client {
    pub(super) fn new(connector: Connector, idle_timeout: Duration, max_idle: usize) -> Self {
        let shared = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .timer(TokioTimer::new())
            .pool_idle_timeout(idle_timeout)
            .pool_max_idle_per_host(max_idle)
            .http2_only(true)
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(CONNECTION_WINDOW)
            .http2_max_header_list_size(max_head_bytes())
            .build(connector.clone());
        Self { shared, connector, pool: ConnectionPool::new(idle_timeout, max_idle) }
    }

    /// Sends a request. `timer` starts with the connection, and nothing is written if `lease_expiry` resolves before
    /// that.
    ///
    /// # Errors
    /// If there is no response.
    pub(super) async fn send(
        self,
        request: Request<AnyBody>,
        timer: Arc<UpstreamTimer>,
        lease_expiry: LeaseExpiry,
    ) -> Result<Response<AnyBody>, SendError> {
        match request.extensions().get() {
            Some(OwnConnection) => self.send_alone(request, &timer, lease_expiry).await,
            None => self.send_shared(request, &timer).await,
        }
    }

    async fn send_shared(
        &self,
        mut request: Request<AnyBody>,
        timer: &UpstreamTimer,
    ) -> Result<Response<AnyBody>, SendError> {
        let mut connection = capture_connection(&mut request);
        let mut sending = self.shared.request(request);
        let connected = async {
            drop(connection.wait_for_connection_metadata().await);
            timer.connected();
        };
        let response = match select(&mut sending, pin!(connected)).await {
            Either::Left((response, _)) => response,
            Either::Right(_) => sending.await,
        };
        match response {
            Ok(response) => Ok(response.map(|body| body.map_err(Into::into).boxed_unsync())),
            Err(error) if error.is_connect() => Err(SendError::Connect(error.into())),
            Err(error) => Err(classify(error.into())),
        }
    }

    async fn send_alone(
        self,
        mut request: Request<AnyBody>,
        timer: &UpstreamTimer,
        mut lease_expiry: LeaseExpiry,
    ) -> Result<Response<AnyBody>, SendError> {
        let target = request.uri().clone();
        let authority = target.authority().ok_or_else(|| SendError::Connect("the target has no address".into()))?;
        loop {
            let idle = self.pool.take(authority);
            let was_idle = idle.is_some();
            let mut sender = match idle {
                Some(sender) => sender,
                None => match select(pin!(self.connect(&target)), &mut lease_expiry).await {
                    Either::Left((sender, _)) => sender.map_err(SendError::Connect)?,
                    Either::Right(_) => return Err(SendError::LeaseExpired),
                },
            };
            timer.connected();
            match sender.try_send_request(request).await {
                Ok(response) => {
                    let (connection, pool) = (Some((authority.clone(), sender)), self.pool);
                    return Ok(response.map(|body| ReturningBody { body, connection, pool }.boxed_unsync()));
                }
                Err(mut failed) => match failed.take_message() {
                    // The upstream had closed the idle connection. The loop ends, because each iteration removes one.
                    Some(unsent) if was_idle => request = unsent,
                    Some(_) => return Err(SendError::NotProcessed(failed.into_error().into())),
                    None => return Err(classify(failed.into_error().into())),
                },
            }
        }
    }

    async fn connect(&self, target: &Uri) -> Result<SendRequest<AnyBody>, BoxError> {
        let socket = self.connector.connect(target, ALPN_HTTP2).await?;
        let handshake = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(max_head_bytes())
            .handshake(TokioIo::new(socket));
        let (sender, connection) = handshake.await?;
        TokioExecutor::new().execute(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to an upstream ended with an error");
            }
        });
        Ok(sender)
    }
}

impl PooledConnection for SendRequest<AnyBody> {
    fn is_closed(&self) -> bool {
        Self::is_closed(self)
    }
}

impl ReturningBody {
    fn return_connection(&mut self) {
        if let Some((authority, sender)) = self.connection.take() {
            Arc::clone(&self.pool).put(authority, sender);
        }
    }
}

impl Body for ReturningBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match &frame {
            Some(Ok(frame)) if frame.is_data() => {}
            Some(Ok(_)) | None => self.return_connection(),
            Some(Err(_)) => self.connection = None,
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ReturningBody {
    fn drop(&mut self) {
        // A body that reports its end is not polled again.
        if self.body.is_end_stream() {
            self.return_connection();
        }
    }
}

fn max_head_bytes() -> u32 {
    u32::try_from(MAX_RESPONSE_HEAD_BYTES).unwrap_or(u32::MAX)
}

/// What the failure of a request on an open connection says about its execution.
fn classify(error: BoxError) -> SendError {
    // Only refusals by the upstream count. The HTTP library also resets streams itself, for example if a response is too
    // large, and that request was executed.
    let is_refused = |error: &h2::Error| {
        error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
    };
    if has_cause(&*error, hyper::Error::is_canceled) || has_cause(&*error, is_refused) {
        return SendError::NotProcessed(error);
    }
    if has_cause(&*error, hyper::Error::is_user) {
        return SendError::RequestBody(error);
    }
    SendError::Broken(error)
}

/// Returns true if an error or one of its causes has type `E` and satisfies `is`.
fn has_cause<E: Error + 'static>(error: &(dyn Error + 'static), is: impl Fn(&E) -> bool) -> bool {
    std::iter::successors(Some(error), |error| (*error).source()).any(|cause| cause.downcast_ref().is_some_and(&is))
}
