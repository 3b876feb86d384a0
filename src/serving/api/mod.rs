//! The servers of the public API: gRPC and HTTP/JSON on one port, over HTTP/1.1 and over HTTP/2 with prior knowledge.
//!
//! `serve` owns the connections. `access` checks the caller, `browsers` keeps pages of other sites away, and `dispatch`
//! sends the request to `grpc`, `session` or `http`. `decode` converts its message into a call. The router returns the
//! gRPC response of the call, `http` converts it into JSON, and [`error`] converts failures.
//! [`health_port`] is a server of its own, for probes.
//!
//! Deliberately absent: compression (a small message could expand to a large one), and all decisions on keys.

pub(crate) mod access;
mod admin;
pub(crate) mod audit_pages;
mod backup;
pub(crate) mod browsers;
pub(crate) mod bulk_verdict;
mod call_runner;
pub(crate) mod config;
pub(crate) mod conflicts;
mod credentials;
pub(crate) mod decode;
mod dispatch;
mod doubt;
pub(crate) mod encode;
mod end_call;
pub(crate) mod error;
mod forward;
pub(crate) mod governance;
pub(crate) mod grpc;
mod health;
pub mod health_port;
mod http;
mod key_reads;
mod losses;
mod metrics_page;
pub(crate) mod node_report;
mod peek;
mod peer_service;
pub(crate) mod protection;
pub(crate) mod queries;
mod redirects;
mod refusals;
pub(crate) mod regions;
pub(crate) mod registration;
mod request_body;
mod reserve_call;
mod session;
mod status;
mod traffic;
mod upgrade;
mod withdraw;

#[doc(hidden)]
pub use self::http::fuzz::refusals;
pub(crate) use self::peer_service::serve as serve_peers;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use holdfast_client::proto::v1::data_protection_server::DataProtectionServer;
use holdfast_client::proto::v1::queries_server::QueriesServer;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};

use self::access::{Gate, Origin};
use self::dispatch::{ConnectionService, Dispatch, is_grpc};
use self::grpc::Services;
use self::queries::QueryService;
use self::session::Sessions;
use crate::base::limits;
use crate::base::platform::Listener;
use crate::base::tls::PortTls;
use crate::router::Router;
use crate::router::cluster::Cluster;
use crate::serving::issuers::Issuers;
use crate::serving::server::{self, Callers, ConnectionLimits};

/// How often the health service checks the node.
const HEALTH_PERIOD: Duration = Duration::from_secs(1);

/// The names that the health service knows: the node, and each of its services.
const HEALTH_NAMES: [&str; 4] = ["", "holdfast.v1.Reservations", "holdfast.v1.Queries", "holdfast.v1.Admin"];

/// Maximum number of connections to the admin socket. They do not count in `max_connections`, so that an operator
/// reaches a node that has no room for clients.
const MAX_ADMIN_CONNECTIONS: usize = 64;

/// Whether callers need a role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuthMode {
    /// Every call is served.
    #[default]
    Off,
    /// Every call is served, and those that `Require` would refuse are counted.
    Observe,
    /// A call is served only if the role of its caller permits it.
    Require,
}

impl FromStr for AuthMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut modes = [Self::Off, Self::Observe, Self::Require].into_iter();
        modes.find(|mode| mode.to_string() == text).ok_or("the modes are off, observe and require")
    }
}

impl fmt::Display for AuthMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Observe => "observe",
            Self::Require => "require",
        })
    }
}

/// The bound sockets of the API.
#[derive(Debug)]
pub(crate) struct ApiListeners {
    /// The port for clients.
    pub clients: Listener,
    /// Its TLS.
    pub tls: PortTls,
    /// The Unix socket in the data directory, unless authentication is off.
    pub admin_socket: Option<Listener>,
}

/// Settings of the API.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ApiSettings {
    /// Bytes of an envelope's body, at most [`limits::MAX_ENVELOPE_BODY_BYTES`].
    pub max_envelope_body_bytes: usize,
    /// Maximum number of open connections. A further one takes the place of an idle one, or is closed at once.
    pub max_connections: usize,
    /// How long running requests may take at a shutdown.
    pub drain: Duration,
    /// Whether callers need a role.
    pub auth: AuthMode,
}

impl Default for ApiSettings {
    fn default() -> Self {
        Self {
            max_envelope_body_bytes: limits::DEFAULT_ENVELOPE_BODY_BYTES,
            max_connections: limits::MAX_CONNECTIONS,
            drain: Duration::from_millis(limits::DEFAULT_DRAIN_MS),
            auth: AuthMode::Off,
        }
    }
}

/// Serves the API on its listeners until `shutdown` is true or its sender is gone. Then accepts no more connections
/// and gives the running requests [`ApiSettings::drain`] to end. Returns when the last connection is closed and
/// `router` is no longer used.
///
/// Browsers may call under `hosts`. `start_pages` returns further routes, and adds their tasks to those of the API.
pub(crate) async fn serve(
    listeners: ApiListeners,
    router: Router,
    cluster: Arc<Cluster>,
    (settings, hosts): (ApiSettings, Vec<String>),
    issuers: Issuers,
    start_pages: impl FnOnce(Services, &mut JoinSet<()>) -> axum::Router,
    mut shutdown: watch::Receiver<bool>,
) {
    let services = Services::new(router.clone(), cluster, settings.max_envelope_body_bytes);
    let (reporter, health) = health_reporter();
    let queries = QueryService { router: router.clone(), shutdown: shutdown.clone() };
    let mut background = JoinSet::new();
    let browser_hosts = (settings.auth != AuthMode::Require).then_some(hosts);
    let json = http::JsonCalls::new(queries.clone(), settings.max_envelope_body_bytes);
    let mut routes = http::routes(&json)
        .merge(start_pages(services.clone(), &mut background))
        .route_service("/holdfast.v1.Queries/{*method}", QueriesServer::new(queries))
        .route_service("/holdfast.v1.Traffic/{*method}", traffic::server(router.clone()))
        .route_service("/holdfast.v1.Admin/{*method}", services.admin())
        .route_service("/holdfast.v1.Credentials/{*method}", credentials::server(services.clone(), &issuers))
        .route_service("/holdfast.v1.DataProtection/{*method}", DataProtectionServer::new(services.clone()))
        .route_service("/holdfast.v1.Governance/{*method}", services.governance())
        .route_service("/grpc.health.v1.Health/{*method}", health);
    match reflection() {
        Ok(reflection) => {
            routes = routes.route_service("/grpc.reflection.v1.ServerReflection/{*method}", reflection);
        }
        Err(error) => tracing::warn!(%error, "serving without reflection: the descriptors cannot be decoded"),
    }
    let sessions = Sessions::new(services.clone(), shutdown.clone());
    let dispatch = Arc::new(Dispatch::new(services.reservations(), sessions.clone(), json, routes, browser_hosts));
    let gate = Gate::new(router.clone(), settings.auth, issuers);
    let service = |origin| ConnectionService { dispatch: Arc::clone(&dispatch), gate: gate.clone(), origin };

    background.spawn(report_health(reporter.clone(), router).boxed());
    let ApiListeners { clients, tls, admin_socket } = listeners;
    let mut admin_shutdown = shutdown.clone();
    let accept_admins = async {
        let Some(socket) = admin_socket else { return JoinSet::new() };
        let bounds = ConnectionLimits::for_clients(MAX_ADMIN_CONNECTIONS);
        server::accept(
            socket,
            PortTls::off("admin_socket"),
            |_| service(Origin::AdminSocket),
            bounds,
            &mut admin_shutdown,
        )
        .await
    };
    let bounds = ConnectionLimits::for_clients(settings.max_connections);
    let accept_clients = server::accept_from(
        Callers::StoreClients,
        clients,
        tls,
        |remote| service(remote.into()),
        bounds,
        &mut shutdown,
    );
    let (mut connections, mut admin_connections) = tokio::join!(accept_clients, accept_admins);
    background.shutdown().await;
    stop_health(reporter).await;
    tokio::join!(
        server::drain(&mut connections, settings.drain),
        server::drain(&mut admin_connections, settings.drain),
        sessions.drain(settings.drain)
    );
}

/// The reflection service (v1) for this package and the health service.
fn reflection() -> Result<
    tonic_reflection::server::v1::ServerReflectionServer<impl tonic_reflection::server::v1::ServerReflection>,
    tonic_reflection::server::Error,
> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(holdfast_client::proto::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
}

/// Keeps the health service in line with `/healthz`. Sets the status only when it changes, because watchers are
/// notified each time.
async fn report_health(reporter: HealthReporter, router: Router) {
    let mut reported = None;
    loop {
        let serving = router.region().health().problems().is_none();
        if reported != Some(serving) {
            let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
            set_health(&reporter, status).await;
            reported = Some(serving);
        }
        tokio::time::sleep(HEALTH_PERIOD).await;
    }
}

async fn set_health(reporter: &HealthReporter, status: ServingStatus) {
    for name in HEALTH_NAMES {
        reporter.set_service_status(name, status).await;
    }
}

/// Reports that the node no longer serves, and ends the streams of watchers, which would outlast the drain.
async fn stop_health(mut reporter: HealthReporter) {
    set_health(&reporter, ServingStatus::NotServing).await;
    for name in HEALTH_NAMES {
        reporter.clear_service_status(name).await;
    }
}
