//! `holdfast gateway`: the reverse proxy, with an external store or one in the same process.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use holdfast_client::proto::v1::{self, admin_client::AdminClient};

use crate::base::telemetry::traces::{Source, TraceSettings};
use crate::base::telemetry::{self, LogFormat};
use crate::cli::dev::{DevData, shell_word};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::node_process::{Signals, node_start_error, run_server, start_traces};
use crate::cli::output;
use crate::cli::settings::Settings;
use crate::cli::trace_flags::TraceFlags;
use crate::node::settings::NodeSettings;
use crate::node::{ADMIN_SOCKET, Node, socket_address};
use crate::rules::policy::Severity;
use crate::serving::api::health_port::NodeHealth;
use crate::serving::console::ConsoleMode;
use crate::serving::gateway::dry_run::{self, ValidatedSettings};
use crate::serving::gateway::{self, GatewayConfig, GatewayError, Overrides};
use crate::storage::store;

/// Flags of `holdfast gateway`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast init --data-dir ./holdfast-data
  holdfast gateway --embedded --upstream http://127.0.0.1:9000 --data-dir ./holdfast-data
  holdfast gateway --config /etc/holdfast/gateway.toml
  holdfast gateway --config gateway.toml --embedded --data-dir ./holdfast-data
  holdfast gateway --config gateway.toml --check

The gateway applies changes of the settings file while it runs; SIGHUP makes it read the file at once.
SIGTERM or Ctrl-C stops the gateway when requests in flight have completed; a second one stops it at once.")]
#[command(override_usage = "\
holdfast gateway --upstream <URL> [OPTIONS]
       holdfast gateway --config <FILE> [OPTIONS]")]
#[command(group = clap::ArgGroup::new("routes").args(["config", "upstream"]).required(true))]
pub(crate) struct Gateway {
    /// Settings file, in TOML. docs/reference/gateway.md describes every setting
    #[arg(long, env = "HOLDFAST_GATEWAY_CONFIG", hide_env_values = true, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Upstream of all requests, in place of a settings file. Several addresses, separated by commas, are used in turn
    #[arg(long, value_name = "URL", value_delimiter = ',', conflicts_with = "config")]
    upstream: Vec<String>,

    /// Run a single-node store in this process, in place of the nodes in the settings. Only this user can reach it, on the socket in --data-dir
    #[arg(long)]
    embedded: bool,

    /// Nodes of the store, separated by commas, in place of those in the settings
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', conflicts_with = "embedded")]
    nodes: Vec<String>,

    /// Address and port for clients, in place of those in the settings. Port 0 selects a free port
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,

    /// Address and port of `/healthz` and `/metrics`, in place of those in the settings. Port 0 selects a free port
    #[arg(long, value_name = "ADDRESS:PORT")]
    admin_listen: Option<SocketAddr>,

    /// Data directory of the embedded store, which requires it. `holdfast init` creates the store
    #[arg(long, value_name = "DIR", requires = "embedded")]
    data_dir: Option<PathBuf>,

    /// Address and port of the embedded store for `holdfast ctl`, its console and its metrics, such as 127.0.0.1:7400. It
    /// has no login, so the address has to be a loopback address
    #[arg(long, value_name = "ADDRESS:PORT", requires = "embedded")]
    store_listen: Option<SocketAddr>,

    /// How bad a double execution is, for the embedded store: critical, high, medium or low
    #[arg(long, value_name = "CLASS", default_value_t = Severity::High, requires = "embedded")]
    severity: Severity,

    /// File with the checks that the embedded store may call, in TOML
    #[arg(long, value_name = "FILE", requires = "embedded")]
    checks_file: Option<PathBuf>,

    /// Only check the settings: exits with 0 and prints the routes, or exits with 2 and prints all errors. Opens no
    /// port and no connection
    #[arg(long)]
    check: bool,

    /// Fingerprint version of new keys, for the embedded store: 1 or 2. Without it: 2
    #[arg(long, value_name = "VERSION", requires = "embedded")]
    fingerprint_version: Option<u64>,

    /// Filter of the log on stderr: a level, or levels by module
    #[arg(
        long,
        value_name = "FILTER",
        default_value = "warn,openraft=error,holdfast::gateway=info,holdfast::cli=info"
    )]
    log: String,

    #[command(flatten)]
    traces: TraceFlags,
}

/// Runs the gateway until it ends.
pub(crate) fn run(flags: Gateway) -> Result<Exit, CommandError> {
    let log = flags.log.parse().map_err(CommandError::usage)?;
    let traces = flags.traces.settings()?;
    if flags.check {
        return check(&flags);
    }
    if flags.embedded && flags.data_dir.is_none() {
        return Err(CommandError::usage(anyhow::anyhow!(
            "--embedded needs a place for its keys, or every retry would run again after a restart: add --data-dir holdfast-data"
        )));
    }
    flags.data_dir.as_deref().map(require_store).transpose()?;
    if flags.store_listen.is_some_and(|address| !address.ip().is_loopback()) {
        return Err(CommandError::usage(anyhow::anyhow!(
            "--store-listen would show every stored response to other machines: name a loopback address such as \
             127.0.0.1:7400, and reach it with `ssh -L`"
        )));
    }
    // Before any thread starts, because it removes its variables from the environment.
    let socket = listenfd::ListenFd::from_env().take_tcp_listener(0).ok().flatten();
    let mut start = match &flags.config {
        Some(path) => GatewayConfig::from_file(path.clone()).map_err(CommandError::usage)?,
        None => GatewayConfig::catch_all(flags.upstream.clone()),
    };
    telemetry::init(log, LogFormat::Text).map_err(anyhow::Error::new)?;
    start.overrides = overrides(&flags);
    warn_of_ignored_nodes(&flags);
    let embedded = flags.embedded.then(|| {
        let settings = Settings {
            listen: Some(flags.store_listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0)))),
            console: Some(if flags.store_listen.is_some() { ConsoleMode::Act } else { ConsoleMode::Off }.to_string()),
            severity: Some(flags.severity.to_string()),
            fingerprint_version: flags.fingerprint_version,
            checks_file: flags.checks_file.clone(),
            // Nobody could raise a lower limit here, so only routes and policies limit the responses.
            max_envelope_body_bytes: Some(crate::base::limits::MAX_ENVELOPE_BODY_BYTES as u64),
            ..Settings::default()
        };
        let has_client_port = flags.store_listen.is_some();
        DevData::open(flags.data_dir, settings)
            .map(|(data, resolved)| (data, NodeSettings { has_client_port, ..resolved.node }))
    });
    let (data, node) = embedded.transpose()?.unzip();
    run_server(serve(start, socket, node, data.as_ref(), traces))
}

/// An empty directory may be a volume that is missing. A store that was created in its place would grant every key again.
fn require_store(data_dir: &Path) -> Result<(), CommandError> {
    store::require_no_foreign_files(data_dir).map_err(|why| CommandError::usage(anyhow::anyhow!(why)))?;
    if store::has_store(data_dir) || store::may_create_cluster(data_dir) {
        return Ok(());
    }
    let path = shell_word(data_dir);
    Err(CommandError::usage(anyhow::anyhow!(
        "there is no store in {path}. If this gateway has had one, mount its volume or correct --data-dir: an empty store \
         would run every retry again. Only for a new store, first run `holdfast init --data-dir {path}`"
    )))
}

fn overrides(flags: &Gateway) -> Overrides {
    let nodes = (!flags.nodes.is_empty()).then(|| flags.nodes.clone());
    Overrides { listen: flags.listen, admin_listen: flags.admin_listen, nodes, is_embedded: flags.embedded }
}

/// Warns if the file of a cluster's gateway is used with `--embedded`. That is allowed, to try the file.
fn warn_of_ignored_nodes(flags: &Gateway) {
    if let Some(path) = flags.config.as_ref().filter(|_| flags.embedded)
        && let Ok(GatewayConfig { file: Some((_, text)), .. }) = GatewayConfig::from_file(path.clone())
        && text.parse::<toml::Table>().is_ok_and(|file| file.contains_key("nodes"))
    {
        output::emit_stderr(&format!(
            "holdfast: warning: --embedded ignores the nodes in {}. This gateway has neither their keys nor their policies, \
             so a retry of what another gateway has executed RUNS AGAIN, without a flag. Use it only to try the file",
            path.display()
        ));
    }
}

/// Checks the settings without a start.
fn check(flags: &Gateway) -> Result<Exit, CommandError> {
    // Creating connections to the store needs a runtime. It never runs, so none is opened.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _inside = runtime.enter();
    let checked = match &flags.config {
        Some(path) => dry_run::check_file(path, &overrides(flags)),
        None => {
            dry_run::check_settings(gateway::settings::Settings::catch_all(flags.upstream.clone()), &overrides(flags))
        }
    };
    let ValidatedSettings { settings, routes } =
        checked.map_err(|mistakes| CommandError::invalid_settings(&mistakes))?;
    warn_of_ignored_nodes(flags);
    for warning in gateway::warnings(&settings) {
        output::emit_stderr(&format!("holdfast: warning: {warning}"));
    }
    let store = if flags.embedded { "in this process".to_owned() } else { settings.nodes.join(", ") };
    let count = if routes.len() == 1 { "1 route".to_owned() } else { format!("{} routes", routes.len()) };
    output::emit(&format!(
        "the settings are valid; nothing was started\nclients    {}\noperators  {}\nstore      {store}\n{count}\n{}",
        settings.listen,
        settings.admin_listen,
        routes_text(&routes),
    ))?;
    Ok(Exit::Ok)
}

fn routes_text(routes: &[(String, Vec<String>)]) -> String {
    routes.iter().map(|(route, upstreams)| format!("  {route} -> {}\n", upstreams.join(", "))).collect()
}

/// Runs the gateway. `embedded` and `data` are the settings of the store in this process, and its data directory.
async fn serve(
    mut start: GatewayConfig,
    socket: Option<TcpListener>,
    embedded: Option<NodeSettings>,
    data: Option<&DevData>,
    traces: Option<TraceSettings>,
) -> Result<Exit, CommandError> {
    let mut signals = Signals::new()?;
    let exporter = start_traces(traces, Source::Gateway);
    let tenant = start.settings.tenant.clone();
    let socket_dir = embedded.as_ref().filter(|store| !store.has_client_port).map(|store| store.data_dir.clone());
    let starting = async {
        let node = match embedded {
            Some(settings) => Some(Node::start(settings, &NodeHealth::default()).await.map_err(node_start_error)?),
            None => None,
        };
        let gateway = async {
            let (store_socket, directory) = socket_dir.as_deref().map(socket_address).transpose()?.unzip();
            if let Some(node) = &node {
                let url = store_socket
                    .map_or_else(|| format!("http://{}", node.local_addr()), |path| format!("unix://{path}"));
                finish_upgrade(&url).await.context("the embedded store cannot upgrade its data")?;
                start.overrides.nodes = Some(vec![url]);
            }
            Ok((gateway::Gateway::start(start, socket).await.map_err(gateway_start_error)?, directory))
        };
        match gateway.await {
            Ok(gateway) => Ok((node, gateway)),
            Err(error) => {
                stop_store(node).await;
                Err::<_, CommandError>(error)
            }
        }
    };
    let Some(started) = signals.unless_signaled(starting).await else { return Ok(Exit::Ok) };
    let (node, (gateway, _directory_of_socket)) = started?;
    let store = match data {
        Some(data) => format!("in this process, {data}"),
        None => format!("at {}", gateway.nodes().join(", ")),
    };
    let commands = node
        .as_ref()
        .map(|node| resolve_commands(node.local_addr(), socket_dir.as_deref(), &tenant))
        .unwrap_or_default();
    output::emit(&welcome(&gateway, &store, &commands))?;
    let stopped = signals.unless_signaled(store_stopped(node.as_ref())).await;
    let ending = async {
        gateway.shutdown().await;
        stop_store(node).await;
        if let Some(exporter) = exporter {
            exporter.shutdown().await;
        }
    };
    signals.shut_down(ending).await;
    match stopped {
        None => Ok(Exit::Ok),
        Some(why) => Err(anyhow::anyhow!("the embedded store stopped permanently: {why}").into()),
    }
}

/// Activates the newest version of a cluster. An embedded store has no other nodes to wait for, and no operator who
/// would do it, so it would otherwise keep the rules of the release that created it.
async fn finish_upgrade(url: &str) -> anyhow::Result<()> {
    let endpoint = tonic::transport::Endpoint::from_shared(url.to_owned())?;
    let mut admin = AdminClient::new(endpoint.origin(http::Uri::from_static("http://localhost")).connect().await?);
    let versions = admin.upgrade(v1::UpgradeRequest {}).await?.into_inner();
    if versions.active_version < versions.newest_version {
        let signature = v1::Signature { actor: "gateway".to_owned(), reason: "a newer program has started".to_owned() };
        admin.finish_upgrade(v1::FinishUpgradeRequest { signature: Some(signature) }).await?;
    }
    Ok(())
}

async fn stop_store(node: Option<Node>) {
    if let Some(node) = node {
        node.shutdown().await;
    }
}

/// Returns why the embedded store stopped; never returns if there is none.
async fn store_stopped(node: Option<&Node>) -> String {
    match node {
        Some(node) => node.stopped().await,
        None => std::future::pending().await,
    }
}

fn gateway_start_error(error: GatewayError) -> CommandError {
    let exit = match &error {
        GatewayError::Settings(_) => Exit::Usage,
        GatewayError::Listen { .. } | GatewayError::Signals(_) => Exit::Failed,
    };
    CommandError { exit, error: error.into() }
}

/// The commands for held keys in an embedded store, which has either a socket in `socket_dir` or the port `store`.
fn resolve_commands(store: SocketAddr, socket_dir: Option<&Path>, tenant: &str) -> String {
    let (address, console) = match socket_dir {
        None => (
            format!("http://{store}"),
            format!("The console is at http://{store}/console/, and the store's metrics are at http://{store}/metrics"),
        ),
        Some(data_dir) => (
            format!("unix:{}", shell_word(&data_dir.join(ADMIN_SOCKET))),
            "For a console, and for metrics that alert you to held keys, add --store-listen 127.0.0.1:7400".to_owned(),
        ),
    };
    let key = format!("holdfast ctl --address {address} key");
    format!(
        "\
List the keys that are running or held. Check at the service whether one was executed, and record that:

  {key} list {tenant} --state in_progress
  {key} list {tenant} --state outcome_unknown
  {key} resolve {tenant} KEY --executed-status 201 --body-file FILE --reason WHY
  {key} resolve {tenant} KEY --not-executed --reason WHY

With a check, the store asks the service by itself: see docs/guides/checks.md
{console}

"
    )
}

/// The text that is printed after the start.
fn welcome(gateway: &gateway::Gateway, store: &str, commands: &str) -> String {
    let routes = routes_text(&gateway.routes());
    let promise = "A request with an Idempotency-Key is executed once, and every retry gets the first response";
    let first_request = gateway.first_request().map(|request| format!("{promise}:\n\n  curl -i {request}\n\n"));
    format!(
        "\
holdfast {version} gateway serves HTTP/1.1 and HTTP/2 on {address}
health and metrics on {admin}
store {store}

{routes}
{first_request}{after_failure}
{commands}Press Ctrl-C to stop.
",
        version = env!("CARGO_PKG_VERSION"),
        after_failure = gateway.after_failure(),
        first_request = first_request.unwrap_or_default(),
        address = gateway.local_addr(),
        admin = gateway.admin_addr(),
    )
}
