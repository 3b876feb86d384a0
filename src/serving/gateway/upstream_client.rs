//! HTTP client for upstreams: sends one request on a pooled connection, and returns the response or what is known about
//! the failure.

mod connector;
mod http1;
mod http2;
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

use self::connector::Connector;
use self::http1::Http1Client;
use self::http2::Http2Client;
use super::body::{AnyBody, BoxError};
use super::settings::Settings;
use super::upstream_timer::UpstreamTimer;

pub(super) use self::http2::Granted;
pub(super) use self::response_head::{Defect, Defects};

/// Resolves when the request must not be written any more.
pub(super) type LeaseExpiry = BoxFuture<'static, ()>;
/// A pending response.
pub(super) type PendingResponse = BoxFuture<'static, Result<Response<AnyBody>, SendError>>;

/// HTTP clients for both versions.
#[derive(Clone, Debug)]
pub(super) struct UpstreamClient {
    http1: Http1Client,
    http2: Http2Client,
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
}

impl UpstreamClient {
    /// With `tls` it calls `https://` upstreams, else `http://` ones.
    pub(super) fn new(settings: &Settings, tls: Option<TlsConnector>) -> Self {
        let idle_timeout = settings.idle_timeout.duration();
        let connector = Connector::new(settings.connect_timeout.duration(), tls);
        Self {
            http1: Http1Client::new(connector.clone(), idle_timeout, settings.max_idle),
            http2: Http2Client::new(connector, idle_timeout, settings.max_idle),
        }
    }

    /// Sends a request that has no body or belongs to the gateway itself. `None` if the time limit passes.
    pub(super) async fn send(
        &self,
        request: Request<AnyBody>,
        limit: Duration,
    ) -> Option<Result<Response<AnyBody>, SendError>> {
        let (timer, never) = (Arc::default(), Box::pin(std::future::pending()));
        tokio::time::timeout(limit, self.start_sending(request, timer, limit, never)).await.ok()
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
        let mut sending = self.start_sending(request, Arc::clone(timer), limit, lease_expiry);
        match select(&mut sending, pin!(timer.expired(limit))).await {
            Either::Left((ended, _)) => TryOutcome::Finished(ended),
            Either::Right(_) => TryOutcome::TimedOut(sending),
        }
    }

    fn start_sending(
        &self,
        request: Request<AnyBody>,
        timer: Arc<UpstreamTimer>,
        limit: Duration,
        lease_expiry: LeaseExpiry,
    ) -> PendingResponse {
        if request.version() == Version::HTTP_2 {
            Box::pin(self.http2.clone().send(request, timer, limit, lease_expiry))
        } else {
            Box::pin(self.http1.clone().send(request, timer, lease_expiry))
        }
    }
}
