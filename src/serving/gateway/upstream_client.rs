//! HTTP client for upstreams: sends one request on a pooled connection, and returns the response or what is known about
//! the failure.

mod connector;
mod http1;
mod recorded_socket;
mod response_head;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use holdfast_client::tls::TlsConnector;
use http::{Request, Response, Version};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};

use self::connector::Connector;
use self::http1::Http1Client;
use super::body::{AnyBody, BoxError};
use super::settings::Settings;
use super::upstream_timer::UpstreamTimer;
use crate::base::limits::MAX_RESPONSE_HEAD_BYTES;

pub(super) use self::response_head::{Defect, Defects};

/// Resolves when the request must not be written any more.
pub(super) type LeaseExpiry = BoxFuture<'static, ()>;
/// A pending response.
pub(super) type PendingResponse = BoxFuture<'static, Result<Response<AnyBody>, SendError>>;

/// HTTP clients for both versions.
#[derive(Clone, Debug)]
pub(super) struct UpstreamClient {
    http1: Http1Client,
    http2: Client<Connector, AnyBody>,
}

/// The result of one try.
pub(super) enum TryOutcome {
    /// A response, or an error.
    Finished(Result<Response<AnyBody>, SendError>),
    /// The time limit has passed. The response may still arrive.
    TimedOut(PendingResponse),
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The connection or its TLS handshake failed, so the upstream has received no request.
    #[error("no connection to the upstream")]
    Connect(#[source] BoxError),
    /// The lease expired before there was a connection, so nothing was written.
    #[error("the lease expired before the upstream was connected")]
    LeaseExpired,
    /// Nothing was written, or the upstream reported that it did not process the request (RFC 9113 section 8.7).
    #[error("the upstream did not process the request")]
    NotProcessed(#[source] BoxError),
    /// The client's body failed.
    #[error("the body of the request broke off")]
    RequestBody(#[source] BoxError),
    /// The connection broke, and the request may have been executed.
    #[error("the connection to the upstream broke off")]
    Broken(#[source] BoxError),
}

impl SendError {
    /// Returns true if the connection to the upstream failed.
    pub(super) fn is_connect(&self) -> bool {
        match self {
            Self::Connect(_) => true,
            Self::LeaseExpired | Self::NotProcessed(_) | Self::RequestBody(_) | Self::Broken(_) => false,
        }
    }

    fn of_http2(error: legacy::Error) -> Self {
        // Only refusals by the upstream count. The HTTP library also resets streams itself, for example if a response
        // is too large, and that request was executed.
        let is_refused = |error: &h2::Error| {
            error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
        };
        if error.is_connect() {
            return Self::Connect(error.into());
        }
        if has_cause(&error, hyper::Error::is_canceled) || has_cause(&error, is_refused) {
            return Self::NotProcessed(error.into());
        }
        if has_cause(&error, hyper::Error::is_user) {
            return Self::RequestBody(error.into());
        }
        Self::Broken(error.into())
    }
}

impl UpstreamClient {
    /// With `tls` it calls `https://` upstreams, else `http://` ones.
    pub(super) fn new(settings: &Settings, tls: Option<TlsConnector>) -> Self {
        let idle_timeout = settings.idle_timeout.duration();
        let connector = Connector::new(settings.connect_timeout.duration(), tls);
        let two = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .timer(TokioTimer::new())
            .pool_idle_timeout(idle_timeout)
            .pool_max_idle_per_host(settings.max_idle)
            .http2_only(true)
            .http2_max_header_list_size(u32::try_from(MAX_RESPONSE_HEAD_BYTES).unwrap_or(u32::MAX))
            .build(connector.clone());
        Self { http1: Http1Client::new(connector, idle_timeout, settings.max_idle), http2: two }
    }

    /// Sends a request that has no body or belongs to the gateway itself. `None` if the time limit passes.
    pub(super) async fn send(
        &self,
        request: Request<AnyBody>,
        limit: Duration,
    ) -> Option<Result<Response<AnyBody>, SendError>> {
        let (timer, never) = (Arc::default(), Box::pin(std::future::pending()));
        tokio::time::timeout(limit, self.start_sending(request, timer, never)).await.ok()
    }

    /// Sends one try of a client's request. Its body reports to `timer`, which limits the upstream's time to `limit`.
    /// Nothing is written on a connection that is established after `lease_expiry`.
    pub(super) async fn send_try(
        &self,
        request: Request<AnyBody>,
        timer: &Arc<UpstreamTimer>,
        limit: Duration,
        lease_expiry: LeaseExpiry,
    ) -> TryOutcome {
        let mut sending = self.start_sending(request, Arc::clone(timer), lease_expiry);
        match select(&mut sending, pin!(timer.expired(limit))).await {
            Either::Left((ended, _)) => TryOutcome::Finished(ended),
            Either::Right(_) => TryOutcome::TimedOut(sending),
        }
    }

    fn start_sending(
        &self,
        request: Request<AnyBody>,
        timer: Arc<UpstreamTimer>,
        lease_expiry: LeaseExpiry,
    ) -> PendingResponse {
        if request.version() == Version::HTTP_2 {
            Box::pin(http2(self.http2.clone(), request, timer, lease_expiry))
        } else {
            Box::pin(self.http1.clone().send(request, timer, lease_expiry))
        }
    }
}

async fn http2(
    client: Client<Connector, AnyBody>,
    mut request: Request<AnyBody>,
    timer: Arc<UpstreamTimer>,
    lease_expiry: LeaseExpiry,
) -> Result<Response<AnyBody>, SendError> {
    let mut connection = capture_connection(&mut request);
    let mut sending = client.request(request);
    let connected = async {
        drop(connection.wait_for_connection_metadata().await);
        timer.connected();
    };
    let response = match select(&mut sending, select(pin!(connected), lease_expiry)).await {
        Either::Left((response, _)) => response,
        Either::Right((Either::Left(_), _)) => sending.await,
        Either::Right((Either::Right(_), _)) => return Err(SendError::LeaseExpired),
    };
    Ok(response.map_err(SendError::of_http2)?.map(|body| body.map_err(Into::into).boxed_unsync()))
}

/// Returns true if an error or one of its causes has type `E` and satisfies `is`.
fn has_cause<E: std::error::Error + 'static>(error: &legacy::Error, is: impl Fn(&E) -> bool) -> bool {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(deeper) = cause {
        if deeper.downcast_ref::<E>().is_some_and(&is) {
            return true;
        }
        cause = deeper.source();
    }
    false
}
