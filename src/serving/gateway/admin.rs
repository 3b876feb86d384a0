//! Admin listener of the gateway: serves `/healthz` and `/metrics`.

use std::convert::Infallible;
use std::future::Ready;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::Service;

use super::handler::GatewayState;
use super::reload::PolicyFetcher;
use crate::base::clock::monotonic;
use crate::base::telemetry::metrics::{self, GatewayGauges, Page, RouteGauges};

/// Serves one connection to the admin listener.
#[derive(Clone)]
pub(super) struct Admin {
    pub(super) shared: Arc<GatewayState>,
    pub(super) store: Arc<PolicyFetcher>,
}

impl Service<Request<Incoming>> for Admin {
    type Response = Response<Full<Bytes>>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Full<Bytes>>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        std::future::ready(Ok(self.respond(request.method(), request.uri().path())))
    }
}

impl Admin {
    fn respond(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        let is_read = [Method::GET, Method::HEAD].contains(method);
        let (kind, text) = match path {
            "/healthz" if is_read => ("application/json", self.health()),
            "/metrics" if is_read => (metrics::CONTENT_TYPE, self.metrics()),
            "/healthz" | "/metrics" => {
                let mut response = empty(StatusCode::METHOD_NOT_ALLOWED);
                response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
                return response;
            }
            _ => return empty(StatusCode::NOT_FOUND),
        };
        let mut response = Response::new(Full::from(text));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }

    fn gauges(&self) -> GatewayGauges {
        let (view, now) = (self.shared.config.snapshot(), monotonic());
        let routes = view.table.routes().iter();
        GatewayGauges {
            routes: routes
                .map(|route| RouteGauges {
                    route: route.name.clone(),
                    in_flight: route.in_flight(),
                    addresses: route.load_balancer.availability(now),
                })
                .collect(),
            held_bytes: self.shared.layer.buffered_bytes(),
            tunnels: self.shared.tunnels.open_count(),
            store_reachable: self.store.is_reachable(),
            policy_revision: view.policies.revision,
        }
    }

    /// Returns the health report. The status is always `ok`, because the gateway is serving; the state of its
    /// dependencies is included, but does not affect the status.
    fn health(&self) -> String {
        let GatewayGauges { routes, store_reachable, policy_revision, held_bytes: _, tunnels: _ } = self.gauges();
        let address = |(address, serves): (String, bool)| serde_json::json!({ "address": address, "serves": serves });
        let route = |RouteGauges { route, in_flight, addresses }: RouteGauges| {
            let addresses: Vec<_> = addresses.into_iter().map(address).collect();
            serde_json::json!({ "route": route, "in_flight": in_flight, "addresses": addresses })
        };
        let routes: Vec<_> = routes.into_iter().map(route).collect();
        let store = serde_json::json!({ "reachable": store_reachable, "policy_revision": policy_revision });
        serde_json::json!({ "status": "ok", "store": store, "routes": routes }).to_string()
    }

    fn metrics(&self) -> String {
        let mut page = Page::default();
        metrics::write_gateway(&mut page, &self.gauges());
        page.finish()
    }
}

fn empty(status: StatusCode) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = status;
    response
}
