//! The server that the conformance suite tests the tower layer with. sdk/conformance/README.md describes its
//! configuration and its routes. It has no logic of its own: the suite's driver scripts every response.

mod driver;
mod gzip;
mod handlers;
mod mount;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use holdfast_client::client::{Client, OnDrop};
use holdfast_client::saga::Saga;
use holdfast_client::tls::ClientTls;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use self::driver::Driver;
use self::mount::MountOptions;

/// How long a stop waits for open connections, and then for executions whose callers have gone.
const STOP_LIMIT: Duration = Duration::from_secs(10);

#[derive(serde::Deserialize)]
struct Config {
    port: u16,
    nodes: Vec<String>,
    #[serde(default)]
    elsewhere: Vec<String>,
    ca_file: Option<String>,
    token_file: Option<String>,
    driver: String,
    tenant: String,
    recover_every_ms: Option<u64>,
    mounts: BTreeMap<String, MountOptions>,
}

/// What all routes share.
#[derive(Clone)]
struct App {
    client: Client,
    driver: Driver,
    saga: Saga,
    default_tenant: String,
}

impl App {
    /// Returns the tenant of a request. A real service derives it from the authenticated caller.
    fn tenant(&self, headers: &HeaderMap) -> Option<String> {
        match headers.get("conformance-tenant").and_then(|value| value.to_str().ok()) {
            None => Some(self.default_tenant.clone()),
            Some("-") => None,
            Some(tenant) => Some(tenant.to_owned()),
        }
    }

    async fn recover(&self, tenant: &str) -> (StatusCode, String) {
        let worker = format!("tower-{}", std::process::id());
        match self.client.recover(tenant, std::slice::from_ref(&self.saga), &worker).await {
            Ok(recovered) => (StatusCode::OK, format!("{recovered:?}")),
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        }
    }

    async fn recover_periodically(self, pause: Duration) {
        loop {
            let _next_pass_repeats = self.recover(&self.default_tenant).await;
            tokio::time::sleep(pause).await;
        }
    }
}

async fn recover(State(app): State<App>, headers: HeaderMap) -> (StatusCode, String) {
    app.recover(&app.tenant(&headers).unwrap_or_default()).await
}

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let path = std::env::args().nth(1).context("usage: conformance CONFIG")?;
    let config: Config = serde_json::from_slice(&std::fs::read(&path).with_context(|| path.clone())?)?;
    let mut builder = Client::builder().nodes(config.nodes).fallback_nodes(config.elsewhere);
    if let Some((ca_file, token_file)) = config.ca_file.zip(config.token_file) {
        builder = builder.tls(ClientTls::default().ca_file(ca_file)).token_file(token_file);
    }
    let client = builder.on_drop(OnDrop::ReleaseUnstarted).connect_lazy()?;
    let driver = Driver::new(config.driver);
    let saga = handlers::order_saga(driver.clone())?;
    let app = App { client, driver, saga, default_tenant: config.tenant };

    let mut router = Router::new()
        .route("/ready", get(async || ()))
        .route("/bare", post(handlers::bare))
        .route("/recover", post(recover));
    let mut layers = Vec::new();
    for (name, options) in config.mounts {
        let (routes, layer) = mount::mount(&app, &name, options)?;
        router = router.merge(routes);
        layers.push(layer);
    }
    let mut background = JoinSet::new();
    if let Some(pause_ms) = config.recover_every_ms {
        background.spawn(app.clone().recover_periodically(Duration::from_millis(pause_ms)));
    }
    serve_until_stopped(config.port, router.with_state(app)).await?;
    futures_util::future::join_all(layers.iter().map(|layer| layer.settle_within(STOP_LIMIT))).await;
    Ok(())
}

/// Serves until SIGTERM, and until the open connections have ended.
async fn serve_until_stopped(port: u16, router: Router) -> anyhow::Result<()> {
    use axum::serve::ListenerExt as _;
    let (mut stop, mut deadline) = (signal(SignalKind::terminate())?, signal(SignalKind::terminate())?);
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    let serving = axum::serve(listener, router).with_graceful_shutdown(async move {
        stop.recv().await;
    });
    let limit = async {
        deadline.recv().await;
        tokio::time::sleep(STOP_LIMIT).await;
    };
    tokio::select! {
        served = serving => Ok(served?),
        () = limit => Ok(()),
    }
}
