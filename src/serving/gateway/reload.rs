//! Background tasks that keep the configuration up to date: they fetch the store's policies, check the health of
//! upstreams, and reload the settings file.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_client::client::BearerAuth;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::tls::GrpcConnector;
use http::uri::PathAndQuery;
use http::{Method, Request, StatusCode, Version};
use tokio::signal::unix::Signal;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

use super::config_snapshot::{CurrentConfig, StorePolicies};
use super::credentials::StoreCredentials;
use super::route::Route;
use super::settings::{InvalidSettings, Settings};
use super::upstream_client::UpstreamClient;
use super::{Overrides, body};
use crate::base::{files, limits};

/// Time limit for fetching the policies from a node, including the connection.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest pause between health checks while a route has no healthy address, so that refusals end soon after a restart.
const RECOVERY_CHECK_PERIOD: Duration = Duration::from_secs(1);
/// Maximum size of the response with all policy files, including space for their names.
const MAX_POLICIES_BYTES: usize = 2 * limits::MAX_POLICY_FILE_BYTES;
/// How often the settings file is checked for changes.
const FILE_PERIOD: Duration = Duration::from_secs(1);
/// Maximum size of a settings file, in bytes.
const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// Time limit of a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches policies from the store's nodes.
pub(super) struct PolicyFetcher {
    nodes: Mutex<Vec<AdminClient<InterceptedService<Channel, BearerAuth>>>>,
    is_reachable: AtomicBool,
}

impl PolicyFetcher {
    /// Creates the clients for the nodes of all regions.
    ///
    /// # Errors
    /// If an address is invalid, or there is none.
    pub(super) fn new(settings: &Settings, credentials: &StoreCredentials) -> Result<Self, InvalidSettings> {
        let (nodes, tls) = ([&settings.nodes[..], &settings.elsewhere].concat(), credentials.connector());
        let scheme = if tls.is_some() { "https" } else { "http" };
        let node = |text: &String| {
            let url = if text.contains("://") { text.clone() } else { format!("{scheme}://{text}") };
            let endpoint =
                Endpoint::from_shared(url).map_err(|error| InvalidSettings(format!("nodes: {text:?}: {error}")))?;
            let endpoint = endpoint.connect_timeout(POLICIES_TIMEOUT).timeout(POLICIES_TIMEOUT);
            let channel = match text.starts_with("unix://") {
                true => endpoint.origin(http::Uri::from_static("http://localhost")).connect_lazy(),
                false => {
                    endpoint.connect_with_connector_lazy(GrpcConnector::new(tls.clone()).tcp_timeout(POLICIES_TIMEOUT))
                }
            };
            Ok(AdminClient::with_interceptor(channel, credentials.auth.clone())
                .max_decoding_message_size(MAX_POLICIES_BYTES))
        };
        if nodes.is_empty() {
            return Err(InvalidSettings("nodes: is empty: write at least one node of the store".to_owned()));
        }
        Ok(Self {
            nodes: Mutex::new(nodes.iter().map(node).collect::<Result<_, InvalidSettings>>()?),
            is_reachable: AtomicBool::new(false),
        })
    }

    /// Fetches from the nodes of `other` from now on.
    pub(super) fn take_nodes(&self, other: Self) {
        *self.nodes.lock().unwrap_or_else(PoisonError::into_inner) =
            other.nodes.into_inner().unwrap_or_else(PoisonError::into_inner);
    }

    /// Returns true if the last fetch succeeded.
    pub(super) fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed)
    }

    async fn fetch(&self) -> Result<v1::GetPoliciesResponse, String> {
        let mut failed = String::new();
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for mut node in nodes {
            let call = node.get_policies(v1::GetPoliciesRequest { revision: None });
            match tokio::time::timeout(POLICIES_TIMEOUT, call).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => failed = status.message().to_owned(),
                Err(_) => failed = format!("no response within {POLICIES_TIMEOUT:?}"),
            }
        }
        Err(failed)
    }

    /// Fetches the policies once, and applies them if they have changed.
    pub(super) async fn refresh(&self, views: &CurrentConfig) {
        let known = Arc::clone(&views.snapshot().policies);
        match self.fetch().await {
            Ok(answer) => {
                if !self.is_reachable.swap(true, Ordering::Relaxed) {
                    tracing::info!("fetched the policies of the store");
                }
                if known.are_in(&answer) {
                    return;
                }
                match StorePolicies::parse(answer, &known) {
                    Ok(policies) => {
                        tracing::info!(revision = policies.revision, "applied the policies of the store");
                        views.set_policies(policies);
                    }
                    Err(error) => {
                        tracing::error!(%error, "cannot parse the store's policies: the previous ones stay in effect")
                    }
                }
            }
            Err(error) if self.is_reachable.swap(false, Ordering::Relaxed) => {
                tracing::warn!(error, "cannot fetch the store's policies: the previous ones stay in effect");
            }
            Err(error) if known.revision.is_none() => {
                tracing::warn!(
                    error,
                    "cannot fetch the store's policies: every endpoint has severity high, and fails closed"
                );
            }
            Err(error) => tracing::debug!(error, "cannot fetch the store's policies"),
        }
    }
}

/// Fetches the policies periodically.
pub(super) async fn refresh_policies(store: Arc<PolicyFetcher>, views: Arc<CurrentConfig>) {
    loop {
        tokio::time::sleep(views.snapshot().settings.policies_every.duration()).await;
        store.refresh(&views).await;
    }
}

/// Checks the health of all upstreams with a `health_path` periodically.
pub(super) async fn check_upstreams(upstreams: UpstreamClient, views: Arc<CurrentConfig>) {
    loop {
        let view = views.snapshot();
        let checked = view.table.routes().iter().filter(|route| route.settings.health_path.is_some());
        futures_util::future::join_all(checked.map(|route| check_route(route.client(&upstreams), route))).await;
        let period = view.settings.health_every.duration();
        let is_refusing = view.table.routes().iter().any(|route| route.load_balancer.is_unhealthy());
        tokio::time::sleep(if is_refusing { period.min(RECOVERY_CHECK_PERIOD) } else { period }).await;
    }
}

async fn check_route(upstreams: &UpstreamClient, route: &Route) {
    let path = route.settings.health_path.as_deref().and_then(|path| PathAndQuery::try_from(path).ok());
    let Some(path) = path else { return };
    let addresses = route.load_balancer.availability(crate::base::clock::monotonic());
    let check = async |at: usize| {
        let mut request = Request::new(body::empty());
        let Some(target) = route.load_balancer.target(at, path.clone()) else { return };
        (*request.method_mut(), *request.uri_mut()) = (Method::GET, target);
        *request.version_mut() = if route.settings.http2 { Version::HTTP_2 } else { Version::HTTP_11 };
        let response = upstreams.send(request, HEALTH_TIMEOUT).await;
        let status = response.and_then(Result::ok).map(|response| response.status());
        route.load_balancer.record_check(at, status.as_ref().is_some_and(StatusCode::is_success));
    };
    let was_unhealthy = route.load_balancer.is_unhealthy();
    futures_util::future::join_all((0..addresses.len()).map(check)).await;
    match (was_unhealthy, route.load_balancer.is_unhealthy()) {
        (false, true) => tracing::warn!(
            route = route.name,
            health_path = path.as_str(),
            "every address of an upstream fails its health check: protected requests get 503"
        ),
        (true, false) => tracing::info!(route = route.name, "an upstream passes its health check again"),
        (false, false) | (true, true) => {}
    }
}

/// Reads and parses a settings file.
///
/// # Errors
/// If the file cannot be read, or a setting is invalid.
pub(super) fn read_settings(path: &Path) -> Result<(String, Settings), InvalidSettings> {
    let text = read_text(path)?;
    let settings = parse_settings(path, &text)?;
    Ok((text, settings))
}

/// Reads the text of a settings file.
pub(super) fn read_text(path: &Path) -> Result<String, InvalidSettings> {
    files::read_text(path, MAX_FILE_BYTES).map_err(|error| InvalidSettings(error.to_string()))
}

fn parse_settings(path: &Path, text: &str) -> Result<Settings, InvalidSettings> {
    Settings::parse(&path.display().to_string(), text)
}

/// Reloads a settings file when its text changes, and at once on SIGHUP. An invalid file is rejected, and the current
/// settings are kept.
///
/// The text is compared instead of size and time, because a mounted configuration can be replaced by one with the same
/// size and time.
pub(super) async fn watch_file(
    path: PathBuf,
    seen: String,
    views: Arc<CurrentConfig>,
    overrides: Overrides,
    mut hangup: Signal,
    set_nodes: impl Fn(&Settings) -> Result<(), InvalidSettings>,
) {
    let mut seen = Ok(seen);
    loop {
        let is_signalled = tokio::select! {
            _ = hangup.recv() => true,
            () = tokio::time::sleep(FILE_PERIOD) => false,
        };
        let read = path.clone();
        let found = tokio::task::spawn_blocking(move || read_text(&read)).await;
        let found = found.unwrap_or_else(|error| Err(InvalidSettings(error.to_string())));
        if found == seen && !is_signalled {
            continue;
        }
        seen.clone_from(&found);
        let settings = found.and_then(|text| parse_settings(&path, &text));
        match settings.and_then(|settings| views.reload(overrides.apply(settings), &set_nodes)) {
            Ok(()) => {
                let routes = views.snapshot().table.routes().len();
                tracing::info!(file = %path.display(), routes, "applied the changed settings");
            }
            Err(error) => {
                let file = path.display();
                tracing::error!(%file, %error, "rejected the changed settings: the previous ones stay in effect");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{File, FileTimes};

    use tokio::signal::unix::{SignalKind, signal};
    use tokio::task::JoinSet;

    use super::*;

    fn write(path: &Path, route: &str) -> std::io::Result<()> {
        std::fs::write(path, format!("[[route]]\npath = \"{route}\"\nupstream = [\"http://127.0.0.1:1\"]\n"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_file_of_the_same_size_and_time_is_reloaded() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("gateway.toml");
        write(&path, "/a")?;
        let time = FileTimes::new().set_modified(std::fs::metadata(&path)?.modified()?);
        let (seen, settings) = read_settings(&path).expect("valid file");
        let views = Arc::new(CurrentConfig::new(settings).expect("valid view"));
        let hangup = signal(SignalKind::hangup())?;
        let mut following = JoinSet::new();
        following.spawn(watch_file(path.clone(), seen, Arc::clone(&views), Overrides::default(), hangup, |_| Ok(())));
        for route in ["/b", "/c"] {
            write(&path, route)?;
            File::options().write(true).open(&path)?.set_times(time)?;
            let is_followed = async {
                while views.snapshot().settings.route.iter().all(|known| known.path != route) {
                    tokio::time::sleep(FILE_PERIOD).await;
                }
            };
            let in_time = tokio::time::timeout(60 * FILE_PERIOD, is_followed).await;
            assert!(in_time.is_ok(), "the change to {route} is not applied");
        }
        following.shutdown().await;
        Ok(())
    }
}
