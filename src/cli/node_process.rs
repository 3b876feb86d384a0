//! Runs a node until a signal or a fatal error. `dev` and `server` share it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::base::limits;
use crate::base::platform;
use crate::base::telemetry::traces::{Exporter, Source, TraceSettings};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::settings::resolve::ProcessSettings;
use crate::node::creation::wait_for_init;
use crate::node::settings::NodeSettings;
use crate::node::{Node, NodeError};
use crate::serving::api::health_port::{self, NodeHealth};
use crate::storage::store::StoreError;

/// How long a shutdown may take besides lingering and draining.
const SHUTDOWN_MARGIN: Duration = Duration::from_millis(limits::SHUTDOWN_MARGIN_MS);
/// How often freed memory goes back to the system. A busy node soon needs it again, and pays for each page.
const TRIM_PERIOD: Duration = Duration::from_secs(30);

/// When a node with an empty data directory creates a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Creation {
    AtOnce,
    AfterInit,
}

/// Starts the health port and a node, calls `announce` with the node, and serves.
///
/// The first SIGTERM or SIGINT makes `/readyz` fail. The node serves clients for the linger time of the settings, and
/// then shuts down cleanly: running requests may end within the drain time. A second signal ends the process at once,
/// with code 130. Acknowledged data is on disk in both cases.
///
/// # Errors
/// When the node cannot start, or stopped because of a fatal error.
pub(crate) fn serve(
    settings: NodeSettings,
    process: ProcessSettings,
    creation: Creation,
    announce: impl FnOnce(&Node) -> Result<(), CommandError>,
) -> Result<Exit, CommandError> {
    run_server(run(settings, process, creation, announce))
}

/// Runs a server on threads of its own, and raises the limit of open files as far as the system allows.
///
/// # Errors
/// When the system cannot create threads, or the server fails.
pub(crate) fn run_server(server: impl Future<Output = Result<Exit, CommandError>>) -> Result<Exit, CommandError> {
    if let Err(error) = platform::raise_open_file_limit() {
        tracing::warn!(%error, "cannot raise the limit of open files: connections may fail below max_connections");
    }
    platform::limit_heaps();
    let runtime = tokio::runtime::Builder::new_multi_thread().thread_name("holdfast").enable_all().build();
    let runtime = runtime.context("cannot start the threads of the node")?;
    let mut background = JoinSet::new();
    background.spawn_on(return_freed_memory(), runtime.handle());
    let ended = runtime.block_on(server);
    // If a signal ended the start, it may still be opening the store. That is safe to interrupt, so it is not awaited.
    runtime.shutdown_background();
    ended
}

async fn return_freed_memory() {
    loop {
        sleep(TRIM_PERIOD).await;
        let _ended_with_the_runtime = platform::run_blocking(platform::return_freed_memory).await;
    }
}

async fn run(
    mut settings: NodeSettings,
    process: ProcessSettings,
    creation: Creation,
    announce: impl FnOnce(&Node) -> Result<(), CommandError>,
) -> Result<Exit, CommandError> {
    let mut signals = Signals::new()?;
    let health = start_health_port(&process)?;
    if let Some(effect) = &process.insecure_warning {
        tracing::warn!(effect, "insecure is set");
    }
    if let Some(command) = &process.root_key_command {
        health.set_busy_with(Some("starting: waiting for root_key_command to print the root key"));
        let Some(keys) = signals.unless_signaled(command.wait_for_keys()).await else { return Ok(Exit::Ok) };
        settings.root_keys = keys.map_err(CommandError::usage)?;
        health.set_busy_with(Some("starting"));
    }
    let shutdown_limit = process.linger + settings.drain + SHUTDOWN_MARGIN;
    let starting = async {
        let settings = match creation {
            Creation::AtOnce => settings,
            Creation::AfterInit => wait_for_init(settings, &health).await?,
        };
        Node::start(settings, &health).await
    };
    let Some(node) = signals.unless_signaled(starting).await else { return Ok(Exit::Ok) };
    let node = node.map_err(node_start_error)?;
    let exporter =
        start_traces(process.traces, Source::Node { region: node.region().as_str(), node_id: node.node_id() });
    announce(&node)?;
    let stopped = signals.unless_signaled(node.stopped()).await;
    if let Some(why) = &stopped {
        tracing::error!(why, "the node stopped permanently");
    }
    health.set_busy_with(Some("shutting down"));
    let ending = async {
        // A node that has stopped serves no client, so it does not linger.
        let _stopped = timeout(process.linger, node.stopped()).await;
        node.shutdown().await;
        if let Some(exporter) = exporter {
            exporter.shutdown().await;
        }
    };
    signals.shut_down(end_within(shutdown_limit, ending)).await;
    match stopped {
        None => Ok(Exit::Ok),
        Some(why) => Err(anyhow::anyhow!("the node stopped permanently: {why}").into()),
    }
}

/// Starts to export traces, if they have a collector. A server also runs if that fails.
pub(crate) fn start_traces(settings: Option<TraceSettings>, source: Source<'_>) -> Option<Exporter> {
    Exporter::start(settings?, source).inspect_err(|error| tracing::warn!(%error, "serving without traces")).ok()
}

/// Starts the health port. Without it, the node starts only if the address is the default one.
fn start_health_port(process: &ProcessSettings) -> Result<Arc<NodeHealth>, CommandError> {
    let health = Arc::new(NodeHealth::default());
    let Some(address) = process.health_listen else {
        tracing::warn!("no health port, because a node has its default address: set health_listen");
        return Ok(health);
    };
    match health_port::start(address, process.health_metrics, Arc::clone(&health), Handle::current()) {
        Ok(bound) => tracing::info!(health_listen = %bound, "the health port responds"),
        Err(source) if process.requires_health_port => {
            return Err(node_start_error(NodeError::Listen { address, source }));
        }
        Err(error) => {
            tracing::warn!(health_listen = %address, %error, "no health port at its default address: set health_listen");
        }
    }
    Ok(health)
}

/// Waits for a shutdown. Ends the process if it takes longer than `limit`, before a supervisor does.
async fn end_within(limit: Duration, ending: impl Future<Output = ()>) {
    if timeout(limit, ending).await.is_err() {
        tracing::warn!(
            ?limit,
            "the shutdown takes too long: stopping at once, and the next start recovers from the log"
        );
        end_process(Exit::Ok);
    }
}

/// Converts an error of the start. A data directory or region that was created with other settings is a usage error;
/// all others are failures.
pub(crate) fn node_start_error(error: NodeError) -> CommandError {
    let exit = match &error {
        NodeError::Store(StoreError::Identity { .. })
        | NodeError::SettingsDiffer { .. }
        | NodeError::OldProgram { .. } => Exit::Usage,
        NodeError::Store(
            StoreError::InUse { .. } | StoreError::Damaged(_) | StoreError::Broken(_) | StoreError::Disk(_),
        )
        | NodeError::Listen { .. }
        | NodeError::AdminSocket { .. }
        | NodeError::Thread(_)
        | NodeError::Refused(_) => Exit::Failed,
    };
    CommandError { exit, error: error.into() }
}

/// Ends the process at once, because of a second signal.
pub(crate) fn exit_interrupted(signal: &str) {
    tracing::warn!(signal, "second signal: stopping at once");
    end_process(Exit::Interrupted);
}

/// Ends the process at once. Exit handlers of libraries are skipped: RocksDB's threads still run, and the handlers
/// would abort the process.
fn end_process(exit: Exit) {
    crate::base::telemetry::flush();
    signal_hook::low_level::exit(i32::from(exit.code()))
}

/// The signals that end a server.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Registers for the signals.
    ///
    /// # Errors
    /// When the system refuses it.
    pub(crate) fn new() -> Result<Self, CommandError> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    /// Waits for the next signal and returns its name.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }

    /// Returns the result of a task; `None` if a signal arrives first.
    pub(crate) async fn unless_signaled<T>(&mut self, task: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = task => Some(done),
            signal = self.next() => {
                tracing::info!(signal, "shutting down after requests in flight have completed");
                None
            }
        }
    }

    /// Waits for the end of a shutdown. A signal meanwhile ends the process at once.
    pub(crate) async fn shut_down(&mut self, ending: impl Future<Output = ()>) {
        tokio::select! {
            () = ending => tracing::info!("shut down"),
            signal = self.next() => exit_interrupted(signal),
        }
    }
}
