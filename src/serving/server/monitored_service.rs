//! Wraps the service of a connection, so that stalled streams and idle connections are noticed.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{Join, Map, Ready, join, ready};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::{Body, Incoming};
use hyper::service::Service;

use super::idle::{Activity, Responding};
use super::stalled_streams::{self, MonitoredBody};

pub(super) struct MonitoredService<S> {
    pub(super) service: S,
    pub(super) activity: Arc<Activity>,
}

/// What the response needs to know of its request.
pub(super) struct Requested {
    is_head: bool,
    /// `None` in HTTP/2, where other streams may still run.
    activity: Option<Arc<Activity>>,
}

type Served<B> = Result<Response<B>, Infallible>;

impl<S, B: Body> Service<Request<Incoming>> for MonitoredService<S>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
{
    type Response = Response<MonitoredBody<B>>;
    type Error = Infallible;
    type Future = Map<Join<S::Future, Ready<Requested>>, fn((Served<B>, Requested)) -> Served<MonitoredBody<B>>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let activity = (request.version() < Version::HTTP_2).then(|| Arc::clone(&self.activity));
        activity.iter().for_each(|activity| activity.begin());
        let requested = Requested { is_head: request.method() == Method::HEAD, activity };
        join(self.service.call(request), ready(requested)).map(monitor)
    }
}

fn monitor<B: Body>((Ok(response), requested): (Served<B>, Requested)) -> Served<MonitoredBody<B>> {
    let mut response = if requested.is_head {
        stalled_streams::monitor_head_response(response)
    } else {
        stalled_streams::monitor_response(response)
    };
    // An upgraded connection has no further request to wait for.
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.body_mut().responding = requested.activity.map(Responding);
    }
    Ok(response)
}
