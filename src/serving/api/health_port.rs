//! The health port: `/livez`, `/readyz` and `/metrics` over plain HTTP, from the start of the process to its end.
//!
//! It has its own thread and runtime, so that it responds while those of the node are busy or blocked. Deliberately
//! absent: checks of other nodes and of a majority. Without them, an outage of other nodes does not make an orchestrator
//! restart this one, or stop the replays of completed keys.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use http::StatusCode;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{self, Handle};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::metrics_page;
use crate::base::limits;
use crate::region::Region;

/// Pause when the system cannot provide a socket.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often to check that the node's runtime runs tasks.
const RUNTIME_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The state of a node, as the health port reports it.
pub struct NodeHealth {
    region: OnceLock<Weak<Region>>,
    /// What the node does instead of taking calls. `None` if it takes them.
    busy_with: Mutex<Option<&'static str>>,
    /// For how long the node's runtime has run no task.
    blocked_seconds: AtomicU64,
}

impl Default for NodeHealth {
    fn default() -> Self {
        let busy_with = Mutex::new(Some("starting"));
        Self { region: OnceLock::new(), busy_with, blocked_seconds: AtomicU64::new(0) }
    }
}

impl NodeHealth {
    /// Sets what the node does instead of taking calls. `None`: it takes them.
    pub(crate) fn set_busy_with(&self, activity: Option<&'static str>) {
        *self.busy_with.lock().unwrap_or_else(PoisonError::into_inner) = activity;
    }

    /// Adds the groups, once they have started. A stopping node waits until they are dropped, so they are not kept.
    pub(crate) fn set_region(&self, region: &Arc<Region>) {
        // Called once, by the node that reports to this value.
        let _ = self.region.set(Arc::downgrade(region));
    }

    /// The groups of the node, while they run.
    #[must_use]
    pub fn region(&self) -> Option<Arc<Region>> {
        self.region.get()?.upgrade()
    }

    /// Why the node is not ready for calls, if it is not.
    fn readiness_problem(&self) -> Option<String> {
        let busy_with = *self.busy_with.lock().unwrap_or_else(PoisonError::into_inner);
        match (busy_with, self.region()) {
            (Some(activity), _) => Some(activity.to_owned()),
            (None, Some(region)) => region.health().readiness_problem(),
            (None, None) => Some("stopped".to_owned()),
        }
    }

    /// Why the process should be restarted, if it should.
    fn liveness_problem(&self) -> Option<String> {
        let blocked = self.blocked_seconds.load(Ordering::Relaxed);
        if blocked >= limits::MAX_RUNTIME_BLOCK_SECONDS {
            return Some(format!("the node's runtime has run no task for {blocked} s"));
        }
        let write = self.region()?.health().log_write_duration().as_secs();
        (write >= limits::MAX_LOG_WRITE_SECONDS).then(|| format!("the log thread has been writing for {write} s"))
    }
}

/// Serves the port until the process ends. `node_runtime` is the runtime to watch. Returns the bound address.
///
/// # Errors
/// If the address cannot be bound, or the system cannot start a thread.
pub fn start(
    address: SocketAddr,
    has_metrics: bool,
    node: Arc<NodeHealth>,
    node_runtime: Handle,
) -> io::Result<SocketAddr> {
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    let bound = listener.local_addr()?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _inside = runtime.enter();
        TcpListener::from_std(listener)?
    };
    let serve = async move {
        tokio::join!(accept(listener, has_metrics, Arc::clone(&node)), watch_runtime(node_runtime, &node))
    };
    // Not joined: the port has to respond until the process ends.
    std::thread::Builder::new().name("holdfast-health".to_owned()).spawn(move || runtime.block_on(serve))?;
    Ok(bound)
}

/// Accepts connections forever. If too many are open, the oldest one is closed: slow clients must not keep out a prober.
async fn accept(listener: TcpListener, has_metrics: bool, node: Arc<NodeHealth>) {
    let routes = axum::Router::new().route("/livez", get(livez)).route("/readyz", get(readyz));
    let routes = if has_metrics { routes.route("/metrics", get(metrics)) } else { routes };
    let routes = routes.with_state(node);
    let mut connections = JoinSet::new();
    let mut open: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        open.retain(|connection| !connection.is_finished());
        if open.len() >= limits::MAX_HEALTH_CONNECTIONS
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        open.push_back(connections.spawn(serve(stream, routes.clone())));
    }
}

/// Serves one request, and closes the connection.
async fn serve(stream: TcpStream, routes: axum::Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .max_buf_size(limits::MAX_HEALTH_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes));
    // An error or a timeout concerns this client only.
    let _ended = timeout(Duration::from_millis(limits::HEALTH_REQUEST_MS), connection).await;
}

/// Gives the node's runtime an empty task every second, and counts the seconds that it waits. They are counted, not
/// measured, so that a process that was suspended is not reported as blocked when it continues.
async fn watch_runtime(node_runtime: Handle, node: &NodeHealth) {
    loop {
        let task = node_runtime.spawn(async {});
        sleep(RUNTIME_CHECK_PERIOD).await;
        while !task.is_finished() {
            node.blocked_seconds.fetch_add(RUNTIME_CHECK_PERIOD.as_secs(), Ordering::Relaxed);
            sleep(RUNTIME_CHECK_PERIOD).await;
        }
        node.blocked_seconds.store(0, Ordering::Relaxed);
    }
}

fn report(problem: Option<String>) -> (StatusCode, String) {
    match problem {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

async fn livez(State(node): State<Arc<NodeHealth>>) -> (StatusCode, String) {
    report(node.liveness_problem())
}

async fn readyz(State(node): State<Arc<NodeHealth>>) -> (StatusCode, String) {
    report(node.readiness_problem())
}

async fn metrics(State(node): State<Arc<NodeHealth>>) -> Response {
    metrics_page::metrics_page(node.region()).await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_blocked_runtime_is_reported_until_it_continues() {
        let runtime = runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (release, blocked) = std::sync::mpsc::sync_channel::<()>(0);
        runtime.spawn(async move { blocked.recv() });
        let node = NodeHealth::default();
        let mut watch = pin!(watch_runtime(runtime.handle().clone(), &node));
        let reports = async |is_blocked: bool| {
            while node.liveness_problem().is_some() != is_blocked {
                sleep(RUNTIME_CHECK_PERIOD).await;
            }
        };
        tokio::select! { () = &mut watch => {}, () = reports(true) => {} }
        drop(release);
        tokio::select! { () = &mut watch => {}, () = reports(false) => {} }
        runtime.shutdown_background();
    }
}
