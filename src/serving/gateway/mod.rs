//! The gateway: a reverse proxy with the tower layer, which protects services without changes to them.
//! docs/guides/gateway.md describes its behaviour.
//!
//! Reading order: [`settings`] with `validation`; `handler` (validates and routes a request), `proxy` (the service
//! inside the layer) with `upstream_client`, `tunnel` and `cors`; `config_snapshot` (the current configuration) and
//! `reload`; `dry_run` (checks settings without a start). Pure functions: `route_table` with `route`,
//! `default_endpoint` and `load_balancer`, `effective_rules`, `retry_budget`, `header_filter`, `execution_headers`,
//! `recent_failures`, `warnings`, `after_failure`. `body` has the body types, and `upstream_timer` measures the upstream's time.
//! `disposition_header` reads what an upstream chooses for a key, and `caller` names the caller of a request.
//! `credentials` reads certificates and the access token, also when a route is created; `store_client` uses them.
//!
//! Not included: admission of clients other than by certificate, changes of bodies, and decisions about keys, which the
//! store makes.

mod admin;
mod after_failure;
mod body;
mod caller;
mod config_snapshot;
mod cors;
mod credentials;
mod deadline;
mod default_endpoint;
mod disposition_header;
pub(crate) mod dry_run;
mod effective_rules;
mod execution_headers;
mod first_request;
mod handler;
mod header_filter;
mod load_balancer;
mod proxy;
mod recent_failures;
#[cfg(test)]
mod reference_docs;
mod reload;
mod retry_budget;
mod route;
mod route_keys;
mod route_table;
pub mod settings;
mod store_client;
mod tunnel;
mod upstream_client;
mod upstream_timer;
mod validation;
mod warnings;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use holdfast_client::client::{Client, codes};
use holdfast_client::http::{MAX_BODY_BYTES, Stage, Status};
use holdfast_client::layer::ClientCertificate;
use holdfast_client::layer::{Builder, IdempotencyLayer, Verdict};
use http::Method;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch as flag;
use tokio::task::JoinSet;

use self::admin::Admin;
use self::caller::Caller;
use self::config_snapshot::CurrentConfig;
use self::cors::PermissionCache;
use self::credentials::StoreCredentials;
use self::handler::{GatewayState, Handler, RunningRequests};
use self::proxy::{Proxy, RequestContext};
use self::reload::PolicyFetcher;
use self::settings::{InvalidSettings, Settings};
use self::tunnel::Tunnels;
use crate::base::ids::EndpointName;
use crate::base::telemetry::{LogThrottle, metrics};
use crate::base::tls::{PortTls, TlsMode};
use crate::rules::policy::endpoint_names::without_user_data;
use crate::serving::server::{self, ConnectionLimits};

pub(crate) use self::default_endpoint::endpoint_for;
pub(crate) use self::warnings::warnings;

/// Maximum number of connections to the admin listener.
const MAX_ADMIN_CONNECTIONS: usize = 64;
/// How long a start waits for the policies. Trying the nodes of all regions could outlast a liveness probe.
const FIRST_POLICIES_TIMEOUT: Duration = Duration::from_secs(15);
/// Shortest time between two log messages about refused credentials, a refused tenant, or unprotected requests.
const LOG_WINDOW: Duration = Duration::from_secs(10);
/// Shortest time between two log messages about failed traffic reports.
const REPORT_LOG_WINDOW: Duration = Duration::from_secs(600);

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GatewayError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] InvalidSettings),
    /// An address cannot be listened on.
    #[error("cannot listen on {address}: {source}: stop the process that uses it, or choose another address")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// The signal handler cannot be installed.
    #[error("cannot listen for SIGHUP: {0}")]
    Signals(std::io::Error),
}

/// The configuration that a gateway starts with.
#[derive(Clone, Debug)]
pub(crate) struct GatewayConfig {
    /// The settings.
    pub settings: Settings,
    /// The settings file and its text. The gateway reloads it when it changes.
    pub file: Option<(PathBuf, String)>,
    /// Values from the command line, which take precedence over the settings.
    pub overrides: Overrides,
}

/// Values from the command line, which take precedence over the settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overrides {
    /// Address for clients.
    pub listen: Option<SocketAddr>,
    /// Address of the admin listener.
    pub admin_listen: Option<SocketAddr>,
    /// The store's nodes.
    pub nodes: Option<Vec<String>>,
    /// Whether the store runs in this process, where it needs neither TLS nor a token.
    pub is_embedded: bool,
}

impl Overrides {
    /// Returns the settings with these values applied.
    fn apply(&self, settings: Settings) -> Settings {
        Settings {
            listen: self.listen.unwrap_or(settings.listen),
            admin_listen: self.admin_listen.unwrap_or(settings.admin_listen),
            nodes: self.nodes.clone().unwrap_or(settings.nodes),
            store_tls: settings.store_tls.filter(|_| !self.is_embedded),
            token_file: settings.token_file.filter(|_| !self.is_embedded),
            ..settings
        }
    }
}

/// A running gateway.
pub(crate) struct Gateway {
    address: SocketAddr,
    scheme: &'static str,
    admin_address: SocketAddr,
    shared: Arc<GatewayState>,
    stop: flag::Sender<bool>,
    servers: JoinSet<()>,
    watchers: JoinSet<()>,
}

impl GatewayConfig {
    /// Creates a configuration with a single route, which forwards all requests to these addresses.
    #[must_use]
    pub(crate) fn catch_all(upstream: Vec<String>) -> Self {
        Self { settings: Settings::catch_all(upstream), file: None, overrides: Overrides::default() }
    }

    /// Reads the settings from a file.
    ///
    /// # Errors
    /// If the file cannot be read, or a setting is invalid.
    pub(crate) fn from_file(path: PathBuf) -> Result<Self, InvalidSettings> {
        let (text, settings) = reload::read_settings(&path)?;
        Ok(Self { settings, file: Some((path, text)), overrides: Overrides::default() })
    }
}

impl Gateway {
    /// Starts a gateway, on the socket of a process manager if there is one: connections wait there during a restart. The
    /// store may be unavailable at that time.
    ///
    /// # Errors
    /// If a setting is invalid, or an address is in use.
    pub(crate) async fn start(
        start: GatewayConfig,
        inherited: Option<std::net::TcpListener>,
    ) -> Result<Self, GatewayError> {
        let GatewayConfig { settings, file, overrides } = start;
        let settings = overrides.apply(settings);
        let tls = credentials::listener_tls(&settings)?;
        let credentials = StoreCredentials::load(&settings.cluster())?;
        let scheme = if tls.mode() == TlsMode::Off { "http" } else { "https" };
        let has_inherited_socket = inherited.is_some();
        let (listener, address) = match inherited {
            Some(socket) => adopt(socket, settings.listen)?,
            None => bind(settings.listen).await?,
        };
        let (admin_listener, admin_address) = bind(settings.admin_listen).await?;
        let store = Arc::new(PolicyFetcher::new(&settings, &credentials)?);
        let drain = settings.drain();
        let max_tunnels = settings.max_tunnels;
        let bounds = ConnectionLimits::for_clients(settings.max_connections);
        let client = store_client::connect(&settings, &credentials)?;
        let (proxy, layer) = (Proxy::new(&settings), build_layer(&settings, client.clone())?);
        let views = Arc::new(CurrentConfig::new(settings)?);
        if tokio::time::timeout(FIRST_POLICIES_TIMEOUT, store.refresh(&views)).await.is_err() {
            tracing::warn!("starting without the store's policies: every endpoint has severity high, and fails closed");
        }

        let mut watchers = JoinSet::new();
        watchers.spawn(reload::refresh_policies(Arc::clone(&store), Arc::clone(&views)).boxed());
        watchers.spawn(reload::check_upstreams(proxy.upstreams.clone(), Arc::clone(&views)).boxed());
        if let Some((path, text)) = file {
            let hangup = signal(SignalKind::hangup()).map_err(GatewayError::Signals)?;
            let fetcher = Arc::clone(&store);
            let set_nodes =
                move |settings: &Settings| store_client::set_nodes(&client, &fetcher, settings, &credentials);
            watchers.spawn(reload::watch_file(path, text, Arc::clone(&views), overrides, hangup, set_nodes).boxed());
        }

        let (stop, mut stopping) = flag::channel(false);
        let mut servers = JoinSet::new();
        let (tunnels, recent) = (Tunnels::new(max_tunnels), Mutex::default());
        let shared = Arc::new(GatewayState {
            config: views,
            layer,
            proxy,
            tunnels,
            recent_failures: recent,
            cors_permissions: PermissionCache::default(),
            scheme_warning: Once::new(),
            running: has_inherited_socket.then(RunningRequests::default),
        });
        let (front_state, mut front_stop) = (Arc::clone(&shared), stopping.clone());
        let admin_state = Arc::clone(&shared);
        servers.spawn(async move {
            let front = |remote: &server::Remote| Handler {
                state: Arc::clone(&front_state),
                peer: remote.address.ip(),
                is_tls: remote.is_tls,
                certificate: (remote.certificate_subject.as_ref())
                    .map(|subject| ClientCertificate::new(format!("{subject:?} {:?}", remote.certificate_names))),
            };
            let mut connections = server::accept(listener, tls, front, bounds, &mut front_stop).await;
            server::drain(&mut connections, drain).await;
        });
        servers.spawn(async move {
            let admin = Admin { shared: admin_state, store };
            let bounds = ConnectionLimits::for_clients(MAX_ADMIN_CONNECTIONS);
            let mut connections =
                server::accept(admin_listener, PortTls::off("gateway_admin"), |_| admin.clone(), bounds, &mut stopping)
                    .await;
            connections.shutdown().await;
        });
        Ok(Self { address, scheme, admin_address, shared, stop, servers, watchers })
    }

    /// Returns the address for clients.
    #[must_use]
    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns `https` if clients can use TLS, else `http`.
    #[must_use]
    pub(crate) fn scheme(&self) -> &'static str {
        self.scheme
    }

    /// Returns the address of the admin listener.
    #[must_use]
    pub(crate) fn admin_addr(&self) -> SocketAddr {
        self.admin_address
    }

    /// Returns the configured nodes of the store.
    #[must_use]
    pub(crate) fn nodes(&self) -> Vec<String> {
        self.shared.config.snapshot().settings.nodes.clone()
    }

    /// Returns the names of the routes, with their upstreams.
    #[must_use]
    pub(crate) fn routes(&self) -> Vec<(String, Vec<String>)> {
        self.shared.config.snapshot().table.upstreams()
    }

    /// The arguments of `curl` for a request that a route protects, for the start's banner.
    pub(crate) fn first_request(&self) -> Option<String> {
        let origin = format!("{}://{}", self.scheme(), self.local_addr());
        first_request::curl_arguments(&self.shared.config.snapshot(), &origin)
    }

    /// Says what happens to a retry after the upstream has failed, for the start's banner.
    #[must_use]
    pub(crate) fn after_failure(&self) -> String {
        after_failure::describe(&self.shared.config.snapshot())
    }

    /// Shuts down gracefully: stops accepting requests and waits for those in flight (up to `drain`), then for
    /// executions whose callers have gone (up to `settle`, plus 2 s to extend the leases of those that are aborted, and
    /// to send the last traffic report), then closes WebSockets.
    pub(crate) async fn shutdown(mut self) {
        if let Some(running) = &self.shared.running {
            // New connections wait from the last accept until the next process starts. Without this step, one slow payment
            // would delay them all by its remaining time.
            let drain = self.shared.config.snapshot().settings.drain();
            let _drained_below = tokio::time::timeout(drain, running.until_present_ones_end()).await;
        }
        // An error means that the servers have already ended.
        let _ = self.stop.send(true);
        while self.servers.join_next().await.is_some() {}
        let config = self.shared.config.snapshot();
        let (drain, settle) = (config.settings.drain(), config.settings.settle.duration());
        tracing::debug!(?drain, "no request is in flight");
        let open = self.shared.layer.settle_within(settle).await;
        if open > 0 {
            tracing::warn!(
                open,
                ?settle,
                "stopping with unfinished executions: their leases expire, and the policy's on_lapse applies"
            );
        }
        self.shared.tunnels.close_all().await;
        self.watchers.shutdown().await;
    }
}

/// Builds the layer from the settings.
fn build_layer(settings: &Settings, client: Client) -> Result<IdempotencyLayer, InvalidSettings> {
    let method = |text: &String| {
        text.parse::<Method>()
            .map_err(|_| InvalidSettings(format!("protect: {text:?} is not a method: write one such as POST")))
    };
    if settings.max_held_bytes < MAX_BODY_BYTES {
        let held = settings.max_held_bytes;
        return Err(InvalidSettings(format!(
            "max_held_bytes = {held}: write at least {MAX_BODY_BYTES}, enough for one request"
        )));
    }
    let methods = settings.protect.iter().map(method).collect::<Result<Vec<_>, _>>()?;
    let refusals = Mutex::new(LogThrottle::new(LOG_WINDOW));
    let unprotected = Mutex::new(LogThrottle::new(LOG_WINDOW));
    let failed_reports = Mutex::new(LogThrottle::new(REPORT_LOG_WINDOW));
    let builder: Builder = IdempotencyLayer::builder(client)
        .tenant(settings.tenant.as_str())
        .methods(methods)
        .pages(settings.pages.as_str())
        .compare_in_store()
        .rules_follow_store()
        .max_buffered_bytes(settings.max_held_bytes)
        .report_traffic(settings.report_traffic)
        .report_period(settings.report_period.duration())
        .on_report_error(move |error| {
            if let Some(count) = failed_reports.lock().unwrap_or_else(PoisonError::into_inner).count() {
                tracing::info!(%error, count, "cannot report traffic: requests are not affected");
            }
        })
        .on_verdict(move |event| {
            if let Some(error) = event.error.filter(|error| codes::is_access_denied(error.code()))
                && let Some(count) = refusals.lock().unwrap_or_else(PoisonError::into_inner).count()
            {
                tracing::error!(%error, count, "the store refuses the gateway's credentials: check token_file");
            }
            if let Some(error) = event.error.filter(|error| matches!(error.code(), "tenant-closed" | "tenant-unknown"))
                && let Some(count) = refusals.lock().unwrap_or_else(PoisonError::into_inner).count()
            {
                tracing::error!(%error, count, "the store refuses the gateway's tenant");
            }
            if let Some(error) = event.error.filter(|_| event.verdict == Verdict::Answered(Status::Unprotected))
                && let Some(count) = unprotected.lock().unwrap_or_else(PoisonError::into_inner).count()
            {
                let endpoint = event.endpoint;
                tracing::warn!(%error, count, endpoint, "failing open: requests run unprotected, and their retries run again");
            }
            if event.stage == Stage::Observe {
                let (endpoint, verdict) = (event.endpoint, event.verdict.as_str());
                let stored = EndpointName::parse(endpoint).ok().and_then(|name| without_user_data(&name, |_| ()));
                let endpoint = stored.as_ref().map_or(endpoint, EndpointName::as_str);
                metrics::count_gateway_observed(endpoint, verdict);
                if let Verdict::Refused(_) = event.verdict {
                    // The request is executed anyway. The log shows which endpoints and keys would be affected by
                    // protection.
                    tracing::info!(endpoint, verdict, "an observed request would be refused");
                }
            }
        })
        .caller_of(|parts| match parts.extensions.get()? {
            Caller::Named(name) => Some(name.clone()),
            Caller::Anonymous | Caller::Unknown => None,
        })
        // The handler adds a `RequestContext` to every request.
        .endpoint_of(|parts| request_context(parts).map(|context| context.endpoint.clone()).unwrap_or_default())
        .rules_of(|subject| request_context(subject.parts).map(|context| context.rules()).unwrap_or_default());
    Ok(builder.build())
}

fn request_context(parts: &http::request::Parts) -> Option<&Arc<RequestContext>> {
    parts.extensions.get()
}

/// Takes over a listening socket, which has to have the address in the settings.
fn adopt(socket: std::net::TcpListener, address: SocketAddr) -> Result<(TcpListener, SocketAddr), GatewayError> {
    let listening = |source| GatewayError::Listen { address, source };
    let local = socket.local_addr().map_err(listening)?;
    if local != address {
        return Err(InvalidSettings(format!(
            "listen is {address}, and systemd passes a socket on {local}: write the same address in ListenStream= of holdfast-gateway.socket"
        )).into());
    }
    socket.set_nonblocking(true).map_err(listening)?;
    Ok((TcpListener::from_std(socket).map_err(listening)?, local))
}

async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), GatewayError> {
    let listening = |source| GatewayError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(listening)?;
    let local = listener.local_addr().map_err(listening)?;
    Ok((listener, local))
}
