//! Three nodes behind a prober that asks `/readyz`, as a load balancer or Kubernetes does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

use crate::client::Client;
use crate::clock;
use crate::cluster::{self, Cluster, ClusterConfig, SERVING_DEADLINE};
use crate::harness;
use crate::http;
use crate::key_calls::{self, ReserveCall};
use crate::netns;
use crate::payload;

/// The health port of every node, in its own network namespace.
const HEALTH_PORT: u16 = 7_002;
/// How often the prober asks each node.
const PROBE_PERIODS: [Duration; 3] = [Duration::from_millis(100), Duration::from_millis(400), Duration::from_secs(1)];
/// How long a probe may take, as in Kubernetes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node serves after SIGTERM: longer than the longest period with a probe.
const LINGER_MS: u64 = 2_500;
const CLIENTS: u64 = 12;
/// Pause of a client between two calls.
const PAUSE: Duration = Duration::from_millis(10);
/// How long a majority is gone.
const OUTAGE: Duration = Duration::from_secs(8);

fn config(linger_ms: u64) -> ClusterConfig {
    ClusterConfig::default().flag("--health-listen", format!("0.0.0.0:{HEALTH_PORT}")).flag("--linger-ms", linger_ms)
}

fn health_address(cluster: &Cluster, node: u64) -> anyhow::Result<SocketAddr> {
    Ok(SocketAddr::new(cluster.addresses(node)?.api.ip(), HEALTH_PORT))
}

async fn is_ok(health: SocketAddr, path: &str) -> bool {
    let answer = timeout(PROBE_TIMEOUT, http::get(health, path)).await;
    matches!(answer, Ok(Ok(answer)) if answer.status == 200)
}

/// Probers of all nodes, and clients that call only nodes that are ready.
struct ProbedClients {
    ready: watch::Sender<BTreeSet<u64>>,
    end: watch::Sender<bool>,
    probers: JoinSet<()>,
    clients: JoinSet<anyhow::Result<CallCounts>>,
}

/// The calls of one client.
#[derive(Debug, Default)]
struct CallCounts {
    granted: u64,
    /// Responses that ask for a retry, because a partition changes its leader.
    unavailable: u64,
}

impl ProbedClients {
    fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let (ready, end) = (watch::channel(BTreeSet::new()).0, watch::channel(false).0);
        let (mut probers, mut clients, mut apis) = (JoinSet::new(), JoinSet::new(), BTreeMap::new());
        for (node, period) in cluster.nodes().into_iter().zip(PROBE_PERIODS) {
            apis.insert(node, cluster.addresses(node)?.api);
            let (health, ready) = (health_address(cluster, node)?, ready.clone());
            probers.spawn(async move {
                let mut period = interval(period);
                loop {
                    period.tick().await;
                    let is_ready = is_ok(health, "/readyz").await;
                    ready.send_if_modified(|nodes| if is_ready { nodes.insert(node) } else { nodes.remove(&node) });
                }
            });
        }
        for number in 0..CLIENTS {
            clients.spawn(call_ready_nodes(number, apis.clone(), ready.subscribe(), end.subscribe()));
        }
        Ok(Self { ready, end, probers, clients })
    }

    /// Waits until the prober has seen that a node is ready.
    async fn until_ready(&self, node: u64) -> anyhow::Result<()> {
        let mut ready = self.ready.subscribe();
        let seen = timeout(SERVING_DEADLINE, ready.wait_for(|nodes| nodes.contains(&node))).await;
        seen.with_context(|| format!("node {node} is not ready"))??;
        Ok(())
    }

    async fn stop(mut self) -> anyhow::Result<CallCounts> {
        self.end.send_replace(true);
        let mut all = CallCounts::default();
        while let Some(counts) = self.clients.join_next().await {
            let CallCounts { granted, unavailable } = counts??;
            (all.granted, all.unavailable) = (all.granted + granted, all.unavailable + unavailable);
        }
        self.probers.shutdown().await;
        Ok(all)
    }
}

/// Reserves new keys, each on another ready node and on a new connection.
///
/// # Errors
/// If a connection is refused, or breaks without a response.
async fn call_ready_nodes(
    client: u64,
    apis: BTreeMap<u64, SocketAddr>,
    ready: watch::Receiver<BTreeSet<u64>>,
    end: watch::Receiver<bool>,
) -> anyhow::Result<CallCounts> {
    let mut counts = CallCounts::default();
    for call in 0_usize.. {
        if *end.borrow() {
            break;
        }
        let nodes = ready.borrow().clone();
        if let Some(node) = nodes.iter().cycle().nth(call % 3)
            && let Some(api) = apis.get(node)
        {
            match ReserveCall::new(&format!("probed-{client}-{call}"), 1).send(&Client::http(*api)).await {
                Ok(_) => counts.granted += 1,
                Err(failure) if failure.code.is_empty() => {
                    anyhow::bail!("no response from node {node}, which was ready: {failure:?}")
                }
                Err(_) => counts.unavailable += 1,
            }
        }
        sleep(PAUSE).await;
    }
    Ok(counts)
}

/// Restarts each node as soon as the prober has seen that the previous one is ready. Returns the calls of the clients.
async fn restart_all(cluster: &mut Cluster) -> anyhow::Result<CallCounts> {
    let clients = ProbedClients::start(cluster)?;
    for node in cluster.nodes() {
        clients.until_ready(node).await?;
    }
    for node in cluster.nodes() {
        cluster.terminate(node).await?;
        cluster.start(node)?;
        clients.until_ready(node).await?;
    }
    clients.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_refuses_no_connection_of_clients_behind_a_prober() -> anyhow::Result<()> {
    if !netns::available()? {
        return Ok(());
    }
    cluster::with_cluster(config(LINGER_MS), async |cluster| {
        let counts = restart_all(cluster).await?;
        harness::report(&format!("{counts:?}"));
        // More are unavailable if elections are slow, as on a busy machine.
        ensure!(counts.granted > 500 && counts.unavailable < counts.granted / 10, "{counts:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_behind_a_prober_notice_a_node_that_stops_between_two_probes() -> anyhow::Result<()> {
    if !netns::available()? {
        return Ok(());
    }
    cluster::with_cluster(config(0), async |cluster| {
        let mut clients = ProbedClients::start(cluster)?;
        clients.until_ready(1).await?;
        clients.probers.shutdown().await;
        cluster.terminate(1).await?;
        let first = timeout(SERVING_DEADLINE, clients.clients.join_next()).await.context("no client noticed it")?;
        let found = first.context("no client")??.map_err(|error| format!("{error:#}"));
        ensure!(found.as_ref().is_err_and(|error| error.contains("no response from node")), "{found:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_majority_fails_no_probe() -> anyhow::Result<()> {
    if !netns::available()? {
        return Ok(());
    }
    cluster::with_cluster(config(0), async |cluster| {
        let (left, api) = (health_address(cluster, 1)?, cluster.addresses(1)?.api);
        let client = Client::http(api);
        let grant = ReserveCall::new("completed-before", 1).granted(&client).await?;
        key_calls::complete(&client, "completed-before", &grant, &payload::envelope(1, 100)).await?;
        cluster.until_caught_up().await?;
        cluster.kill(2)?;
        cluster.kill(3)?;
        let end = clock::now() + OUTAGE;
        while clock::now() < end {
            for path in ["/livez", "/readyz"] {
                ensure!(is_ok(left, path).await, "{path} fails without a majority");
            }
            sleep(PROBE_PERIODS[0]).await;
        }
        ensure!(http::get(api, "/healthz").await?.status == 503, "the majority is gone");
        ReserveCall::new("completed-before", 2).replayed(&client).await?;

        // If a power cut takes the commit marks, only a majority knows which entries the node had applied.
        cluster.kill(1)?;
        std::fs::write(cluster.data_dir(1).join("committed"), [])?;
        cluster.start(1)?;
        harness::until("node 1 has started", SERVING_DEADLINE, async || {
            Ok(http::get(left, "/readyz").await.ok().filter(|answer| !answer.body.starts_with(b"starting")))
        })
        .await?;
        sleep(PROBE_PERIODS[2]).await;
        let (ready, is_alive) = (http::get(left, "/readyz").await?, is_ok(left, "/livez").await);
        let why = String::from_utf8(ready.body)?;
        ensure!(is_alive && ready.status == 503 && why.contains("applying"), "{}: {why}", ready.status);
        cluster.start(2)?;
        harness::until("node 1 is ready", SERVING_DEADLINE, async || Ok(is_ok(left, "/readyz").await.then_some(())))
            .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_is_ready_when_it_has_what_it_missed() -> anyhow::Result<()> {
    if !netns::available()? {
        return Ok(());
    }
    cluster::with_cluster(config(0), async |cluster| {
        let health = health_address(cluster, 1)?;
        let is_ready = async || Ok(is_ok(health, "/readyz").await.then_some(()));
        // A new cluster serves before each node has applied the members of the global groups.
        harness::until("node 1 is ready", SERVING_DEADLINE, is_ready).await?;
        cluster.until_caught_up().await?;
        cluster.terminate(1).await?;
        let other = Client::http(cluster.addresses(2)?.api);
        let grant = async || Ok(ReserveCall::new("missed", 1).granted(&other).await.ok());
        let grant = harness::until("the others grant a key", SERVING_DEADLINE, grant).await?;
        key_calls::complete(&other, "missed", &grant, &payload::envelope(1, 100)).await?;
        cluster.pause(2)?;
        cluster.pause(3)?;
        cluster.start(1)?;
        let why = harness::until("node 1 has started", SERVING_DEADLINE, async || {
            let why = http::get(health, "/readyz").await.ok().map(|answer| String::from_utf8(answer.body));
            Ok(why.transpose()?.filter(|why| !why.starts_with("starting")))
        });
        let why = why.await?;
        ensure!(why.contains("catching up"), "{why}");
        cluster.resume(2)?;
        cluster.resume(3)?;
        harness::until("node 1 is ready again", SERVING_DEADLINE, is_ready).await?;
        cluster.kill(2)?;
        cluster.kill(3)?;
        ReserveCall::new("missed", 2).replayed(&Client::http(cluster.addresses(1)?.api)).await.map(drop)
    })
    .await
}
