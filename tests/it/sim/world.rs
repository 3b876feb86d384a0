//! A cluster in one thread: a host for each node with its disk, and one more for the test with its clients.
//!
//! The test gets a [`World`], through which it crashes and starts nodes. It breaks links between hosts with turmoil's
//! own functions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::future::LocalBoxFuture;
use holdfast::base::limits::RETENTION_MS;
use holdfast::node::Node;
use holdfast::node::restore::RestoreSource;
use holdfast::node::settings::{ClusterSource, JoinSettings, NodeSettings};
use holdfast::rules::cluster_config::erasures::ErasureList;
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::cluster_config::{ConfigChange, ConfigCommand, ConfigReply, Signature};
use holdfast::rules::policy::Severity;
use holdfast::serving::api::health_port::NodeHealth;
use rand::RngExt as _;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use turmoil::Sim;

use super::node_settings::{plan, settings, spots};
use super::trace::Trace;
use super::{disk, environment};
use crate::rng::SeededRng;
use crate::workload::Target;
use crate::{clock, harness};

/// Maximum duration of a simulation, in simulated time.
const LONGEST: Duration = Duration::from_secs(3_600);
/// The host of the test.
const TEST: &str = "test";
/// Timeout of a change of the cluster configuration.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(5);

/// The shape of a simulated cluster.
#[derive(Clone, Debug)]
pub(crate) struct Setting {
    pub(crate) seed: u64,
    /// The region of each node, by number from 1 on.
    pub(crate) regions: Vec<&'static str>,
    /// The number of nodes that create the cluster, the first ones. The others join it when a test starts them.
    pub(crate) founders: usize,
    /// The node whose region is a witness.
    pub(crate) witness: Option<u64>,
    pub(crate) partitions: u16,
    pub(crate) severity: Severity,
    /// Services set no option. Otherwise they say `repeatable`.
    pub(crate) is_plain: bool,
    /// Latency of a message between two regions, in milliseconds.
    pub(crate) apart_ms: Range<u64>,
    /// The version that the cluster is created with. One before the last release is raised at once, as after a conversion.
    pub(crate) version: ClusterVersion,
    /// Only a registered tenant can have a home.
    pub(crate) tenants: AllowedTenants,
    /// Whether the nodes have a root key.
    pub(crate) encrypts: bool,
    pub(crate) scrub_interval: Duration,
}

/// Latency between regions of one continent.
pub(crate) const REGION_LATENCY_MS: Range<u64> = 10..50;

impl Setting {
    /// A cluster of the newest version that all nodes create, with one partition and endpoints of high severity.
    pub(crate) fn new(seed: u64, regions: &[&'static str]) -> Self {
        Self {
            seed,
            regions: regions.to_vec(),
            founders: regions.len(),
            witness: None,
            partitions: 1,
            severity: Severity::High,
            is_plain: false,
            apart_ms: REGION_LATENCY_MS,
            version: ClusterVersion::NEWEST,
            tenants: AllowedTenants::Any,
            encrypts: false,
            scrub_interval: 12 * LONGEST,
        }
    }

    /// The severity whose promises are checked. With no policy and no option, a key is held as under `critical`.
    pub(crate) fn acts_as(&self) -> Severity {
        if self.is_plain && self.severity == Severity::High { Severity::Critical } else { self.severity }
    }

    /// Whether there are several regions.
    pub(crate) fn has_several_regions(&self) -> bool {
        self.regions.iter().any(|region| Some(region) != self.regions.first())
    }

    /// The nodes of this node's region, if there are several regions; otherwise only this node.
    pub(crate) fn nodes_of_same_region(&self, node: u64) -> Vec<u64> {
        let nodes = || (1..).zip(&self.regions);
        let region = nodes().find(|(one, _)| *one == node).map(|(_, region)| region);
        let is_in = |(one, other): &(u64, &&str)| *one == node || self.has_several_regions() && Some(*other) == region;
        nodes().filter(is_in).map(|(one, _)| one).collect()
    }

    /// The regions that create the cluster, except a witness. Each is also the name of a home.
    pub(crate) fn homes(&self) -> Vec<&'static str> {
        let nodes = (1..).zip(self.regions.iter().copied()).take(self.founders);
        let mut homes: Vec<_> = nodes.filter(|(node, _)| self.witness != Some(*node)).map(|(_, home)| home).collect();
        homes.dedup();
        homes
    }
}

/// Orders of the test, each with a channel that reports when it is done.
type Orders = Rc<RefCell<Vec<(Command, oneshot::Sender<()>)>>>;

/// A change of hosts or the network that code inside the simulation cannot make itself.
enum Command {
    Crash(Vec<u64>),
    Start(Vec<u64>),
    /// Saves what a power cut would leave of the disks now.
    Keep(Vec<u64>),
    /// Cuts the power, and resets the disks to what was saved.
    Forget(Vec<u64>),
    /// Restores the region from the disk of a node, and repeats the erasures of these lists.
    Restore(u64, Vec<ErasureList>),
    /// Loses this share of messages. Each loss also drops all that is in flight between the same two hosts, so their
    /// connections break.
    Lose(f64),
    /// Sets the latency of the messages between a node and these others.
    Delay(u64, Vec<u64>, Duration),
}

/// The latest process of a node.
struct Process {
    runtime: Handle,
    health: Rc<NodeHealth>,
    /// Tells it to stop in order.
    stop: Rc<Notify>,
    /// Why it has ended, unless it lost power.
    end: Option<String>,
}

/// A running cluster, as the test sees it. Clones share it.
#[derive(Clone)]
pub(crate) struct World {
    place: PathBuf,
    orders: Orders,
    events: Rc<RefCell<Vec<(u64, String)>>>,
    nodes: Rc<BTreeMap<u64, SocketAddr>>,
    processes: Rc<RefCell<BTreeMap<u64, Process>>>,
    /// Nodes that leave the cluster, or have left it.
    retired: Rc<RefCell<BTreeSet<u64>>>,
    /// Nodes that may fail to start, or stop by themselves, although clients use them.
    suspects: Rc<RefCell<BTreeSet<u64>>>,
    /// What each node starts with next.
    settings: Rc<RefCell<BTreeMap<u64, NodeSettings>>>,
    target: watch::Sender<Target>,
    pub(crate) setting: Rc<Setting>,
}

impl World {
    /// The nodes that a workload uses: those that were ever started, except retired ones.
    pub(crate) fn target(&self) -> watch::Receiver<Target> {
        self.target.subscribe()
    }

    /// All nodes, except retired ones.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = u64> {
        self.nodes.keys().copied().filter(|node| !self.retired.borrow().contains(node))
    }

    /// Takes a node from the clients, and allows it to stop by itself.
    pub(crate) fn retire(&self, node: u64) {
        self.note(format!("node {node} is retired"));
        self.retired.borrow_mut().insert(node);
        self.target.send_modify(|target| target.retain(|(other, _)| *other != node));
    }

    /// Gives a retired node back to the services.
    pub(crate) fn employ(&self, node: u64) {
        self.retired.borrow_mut().remove(&node);
    }

    /// Allows a node to fail until [`World::until_refused`].
    pub(crate) fn expect_refusal(&self, node: u64) {
        self.suspects.borrow_mut().insert(node);
    }

    /// Waits until a node has refused to start or has stopped by itself, for a reason that contains `words`.
    pub(crate) async fn until_refused(&self, node: u64, words: &str) -> anyhow::Result<()> {
        let why = self.until_ended(node).await?;
        ensure!(why.contains(words), "node {node} has ended without {words:?}: {why}");
        self.suspects.borrow_mut().remove(&node);
        fs::create_dir_all(self.disk(node))?;
        self.crash(&[node]).await;
        Ok(())
    }

    /// Changes the settings of a node's next start.
    pub(crate) fn change_settings(&self, node: u64, change: impl FnOnce(&mut NodeSettings)) {
        self.settings.borrow_mut().entry(node).and_modify(change);
    }

    /// Lets a node join at this member from its next start on.
    pub(crate) fn join_at(&self, node: u64, member: u64) -> anyhow::Result<()> {
        let peer =
            self.settings.borrow().get(&member).and_then(|member| member.peer_listen).context("no such member")?;
        let join = JoinSettings { addresses: vec![peer.to_string()], ..JoinSettings::default() };
        self.change_settings(node, |settings| settings.cluster_source = ClusterSource::Join(join));
        Ok(())
    }

    /// Proposes a change of the cluster configuration inside a running node.
    pub(crate) async fn configure(&self, node: u64, kind: ConfigChange) -> anyhow::Result<ConfigReply> {
        self.note(format!("{kind:?}"));
        let command = ConfigCommand { signature: signature(), kind };
        let mut proposal = JoinSet::new();
        if let Some(Process { runtime, health, .. }) = self.processes.borrow().get(&node)
            && let Some(region) = health.region()
        {
            let until = || holdfast::base::clock::monotonic().plus(CONFIG_TIMEOUT);
            proposal.spawn_on(async move { region.config().change(command, until()).await }, runtime);
        }
        let reply = proposal.join_next().await.with_context(|| format!("node {node} does not run"))??;
        reply.map_err(|failure| anyhow!("{failure:?}"))
    }

    /// The groups and services of a node that runs.
    pub(crate) fn running(&self, node: u64) -> Option<std::sync::Arc<holdfast::region::Region>> {
        self.processes.borrow().get(&node)?.health.region()
    }

    /// A node's data directory.
    pub(crate) fn disk(&self, node: u64) -> PathBuf {
        self.place.join(host(node))
    }

    /// The copy of a node's data directory that [`World::keep`] has made.
    pub(crate) fn kept_disk(&self, node: u64) -> PathBuf {
        backup_path(&self.place, &host(node))
    }

    /// A node's region.
    pub(crate) fn region(&self, node: u64) -> Option<&'static str> {
        self.setting.regions.get(usize::try_from(node).ok()?.checked_sub(1)?).copied()
    }

    /// The address of a node's API.
    pub(crate) fn api(&self, node: u64) -> anyhow::Result<SocketAddr> {
        self.nodes.get(&node).copied().with_context(|| format!("node {node} does not exist"))
    }

    /// The recorded operations on nodes, with their times.
    pub(crate) fn events(&self) -> Vec<(u64, String)> {
        self.events.borrow().clone()
    }

    /// Records an operation on nodes.
    pub(crate) fn note(&self, event: String) {
        tracing::info!(target: "holdfast::sim", event);
        self.events.borrow_mut().push((clock::now_ns(), event));
    }

    /// Cuts the power of nodes, all at the same moment.
    pub(crate) async fn crash(&self, nodes: &[u64]) {
        self.note(format!("{nodes:?} lose power"));
        self.order(Command::Crash(nodes.to_vec())).await;
    }

    /// Stops a node in order, as SIGTERM does.
    pub(crate) async fn stop(&self, node: u64) -> anyhow::Result<()> {
        self.note(format!("node {node} is stopped"));
        self.processes.borrow().get(&node).context("no such process")?.stop.notify_one();
        self.until_ended(node).await?;
        self.order(Command::Crash(vec![node])).await;
        Ok(())
    }

    /// Waits until a node that is stopped or retired has ended. Returns the reason.
    pub(crate) async fn until_ended(&self, node: u64) -> anyhow::Result<String> {
        let end = async || Ok(self.processes.borrow().get(&node).and_then(|process| process.end.clone()));
        harness::until(&format!("node {node} ends"), harness::STOP_DEADLINE, end).await
    }

    /// Starts nodes with what is on their disks.
    pub(crate) async fn start(&self, nodes: &[u64]) {
        self.note(format!("{nodes:?} start"));
        for node in nodes {
            self.processes.borrow_mut().entry(*node).and_modify(|process| process.end = None);
        }
        self.order(Command::Start(nodes.to_vec())).await;
    }

    /// Saves the disks of nodes for [`World::forget`].
    pub(crate) async fn keep(&self, nodes: &[u64]) {
        self.order(Command::Keep(nodes.to_vec())).await;
    }

    /// Cuts the power of nodes. Their disks lose everything since [`World::keep`], even if it was synced.
    pub(crate) async fn forget(&self, nodes: &[u64]) {
        self.note(format!("{nodes:?} lose power, and what they synced"));
        self.order(Command::Forget(nodes.to_vec())).await;
    }

    /// Restores the region from the disk of a stopped node. The other nodes never start again.
    pub(crate) async fn restore(&self, node: u64) {
        self.restore_with(node, Vec::new()).await;
    }

    /// The same, and repeats the erasures of some lists.
    pub(crate) async fn restore_with(&self, node: u64, erasures: Vec<ErasureList>) {
        self.note(format!("the region is restored from node {node}"));
        self.order(Command::Restore(node, erasures)).await;
    }

    /// Loses this share of all messages from now on.
    pub(crate) async fn lose(&self, part: f64) {
        self.order(Command::Lose(part)).await;
    }

    /// Lets every message between a node and the others of its region take this long from now on.
    pub(crate) async fn delay(&self, node: u64, latency: Duration) {
        let others = self.nodes().filter(|other| *other != node && self.region(*other) == self.region(node));
        self.order(Command::Delay(node, others.collect(), latency)).await;
    }

    /// Changes every link between these nodes and the others.
    pub(crate) fn links(&self, nodes: &[u64], change: fn(String, String)) {
        for other in self.nodes().filter(|other| !nodes.contains(other)) {
            nodes.iter().for_each(|one| change(host(*one), host(other)));
        }
    }

    async fn order(&self, order: Command) {
        let (done, wait) = oneshot::channel();
        self.orders.borrow_mut().push((order, done));
        // There is no reply only if the simulation has failed.
        let _ = wait.await;
    }
}

/// The name of a node's host.
pub(crate) fn host(node: u64) -> String {
    format!("node-{node}")
}

/// The result of a simulation.
pub(crate) struct SimulationResult<T> {
    pub(crate) digest: u64,
    /// Its duration in simulated time.
    pub(crate) simulated: Duration,
    /// The result of the test.
    pub(crate) result: T,
}

/// Runs a test on a cluster, in a thread and a simulation of its own. An error contains the last lines of the nodes'
/// logs.
pub(super) fn run<T, F>(setting: Setting, trace: Trace, test: F) -> anyhow::Result<SimulationResult<T>>
where
    T: Send + 'static,
    F: AsyncFnOnce(World) -> anyhow::Result<T> + Send + 'static,
{
    // Values that a process creates once and keeps take from the random sequence of its first simulation, which
    // therefore differs from later ones.
    static IS_FIRST: AtomicBool = AtomicBool::new(true);
    if IS_FIRST.swap(false, Ordering::Relaxed) {
        run_in_thread(super::region(1), Trace::default(), Box::new(|world| Box::pin(super::warm_up(world))))?;
    }
    run_in_thread(setting, trace, Box::new(|world| Box::pin(test(world))))
}

/// A test, boxed so that the simulation is compiled once for all of them.
type Test<T> = Box<dyn FnOnce(World) -> LocalBoxFuture<'static, anyhow::Result<T>> + Send>;

fn run_in_thread<T: Send + 'static>(
    setting: Setting,
    trace: Trace,
    test: Test<T>,
) -> anyhow::Result<SimulationResult<T>> {
    // In memory if possible, because nothing has to outlast the simulation. Not made in its thread: names repeat there,
    // and those that killed tests left behind make `tempfile` take from the random sequence.
    let memory = Some(PathBuf::from("/dev/shm")).filter(|memory| memory.is_dir()).unwrap_or_else(std::env::temp_dir);
    let place = tempfile::Builder::new().prefix("holdfast-sim-").tempdir_in(memory)?;
    let thread = std::thread::Builder::new().name(format!("sim-{}", setting.seed)).stack_size(16 * 1024 * 1024);
    let simulation = thread.spawn(move || {
        // The simulation has its own time. Tests beside it that measure real time go first.
        let _ = rustix::process::nice(10);
        environment::reset(setting.seed);
        align_task_ids();
        tracing::subscriber::with_default(trace.clone(), || match simulate(setting, place.path(), test) {
            Ok((result, simulated)) => Ok(SimulationResult { digest: trace.digest(), simulated, result }),
            Err(error) => Err(error.context(format!("the logs end so:\n{}", trace.lines()))),
        })
    })?;
    simulation.join().map_err(|_| anyhow!("a task panicked"))?
}

/// Lets the first task of every simulation begin in the same list. tokio numbers the tasks of a process, keeps them in
/// a few lists by number, and ends a node's tasks list by list. So a node that loses power always ends in the same
/// order.
fn align_task_ids() {
    const LISTS: u64 = 64;
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().build() else { return };
    let next = || runtime.spawn(async {}).id().to_string().parse::<u64>();
    while next().is_ok_and(|id| id % LISTS != 0) {}
}

fn simulate<T: 'static>(setting: Setting, place: &Path, test: Test<T>) -> anyhow::Result<(T, Duration)> {
    let mut random = SeededRng::new(setting.seed);
    let mut sim = turmoil::Builder::new()
        .rng_seed(setting.seed)
        .enable_random_order()
        // Each peer tries to connect once a second, and a held link delivers all tries at once. turmoil panics if they
        // exceed this backlog, where a kernel would drop them.
        .tcp_capacity(32 * (setting.regions.len().max(3) - 1))
        .simulation_duration(LONGEST)
        .min_message_latency(Duration::ZERO)
        .max_message_latency(Duration::from_millis(3))
        .build();
    let spots = spots(&sim, &setting)?;
    let plan = plan(&spots, &setting)?;
    let nodes = spots.iter().map(|spot| Ok((spot.node_id, spot.api.parse()?)));
    let world = World {
        place: place.to_owned(),
        orders: Rc::default(),
        events: Rc::default(),
        nodes: Rc::new(nodes.collect::<anyhow::Result<_>>()?),
        processes: Rc::default(),
        retired: Rc::default(),
        suspects: Rc::default(),
        settings: Rc::default(),
        target: watch::Sender::default(),
        setting: Rc::new(setting),
    };
    let setting = &world.setting;
    for spot in &spots {
        let settings = settings(&plan, spot, place.join(host(spot.node_id)), setting)?;
        // Two nodes' clocks differ by up to a thousandth, which is what leases allow for.
        let millionths = SeededRng::new(setting.seed ^ (spot.node_id << 32)).random_range(-500..=500);
        let number = spot.node_id;
        world.settings.borrow_mut().insert(number, settings);
        let world = world.clone();
        sim.host(host(spot.node_id), move || {
            environment::drift(millionths);
            environment::name_host(host(number));
            node(number, world.clone())
        });
        if !plan.founders.contains(spot) {
            sim.crash(host(spot.node_id));
        }
    }
    if setting.has_several_regions() {
        set_region_latency(&sim, setting, &mut random);
    }
    let verdict = Rc::new(Cell::new(None));
    let (result, of_test) = (Rc::clone(&verdict), world.clone());
    sim.client(TEST, async move {
        result.set(Some(test(of_test).await));
        Ok(())
    });
    loop {
        environment::at(sim.elapsed());
        let is_over = sim.step().map_err(|error| anyhow!("{error}"))?;
        for (order, done) in world.orders.take() {
            execute_command(&mut sim, place, order, &mut random)?;
            // The test may have stopped waiting.
            let _ = done.send(());
        }
        if is_over {
            let result = verdict.take().context("the test has no verdict")??;
            return Ok((result, sim.elapsed()));
        }
    }
}

fn execute_command(sim: &mut Sim<'_>, place: &Path, order: Command, random: &mut SeededRng) -> anyhow::Result<()> {
    match order {
        Command::Crash(nodes) => crash(sim, place, &nodes, random)?,
        Command::Start(nodes) => nodes.into_iter().for_each(|node| sim.bounce(host(node))),
        Command::Keep(nodes) => {
            for name in nodes.into_iter().map(host) {
                disk::cut(&place.join(&name), &backup_path(place, &name), random.random())?;
            }
        }
        Command::Forget(nodes) => {
            for name in nodes.into_iter().map(host) {
                let data = place.join(&name);
                sim.crash(name.as_str());
                fs::remove_dir_all(&data)?;
                fs::rename(backup_path(place, &name), &data)?;
            }
        }
        Command::Restore(node, erasures) => {
            let mut source = RestoreSource::open(&place.join(host(node)))?;
            erasures.into_iter().try_for_each(|list| source.add_erasures(list))?;
            source.restore(*RETENTION_MS.end(), signature())?;
        }
        Command::Lose(part) => sim.set_fail_rate(part),
        Command::Delay(node, others, latency) => {
            others.into_iter().for_each(|other| sim.set_link_latency(host(node), host(other), latency));
        }
    }
    Ok(())
}

fn signature() -> Signature {
    Signature { actor: "me".into(), reason: "a test".into() }
}

/// The folder with the saved disk of a host.
fn backup_path(place: &Path, name: &str) -> PathBuf {
    place.join(format!("{name}-kept"))
}

/// Sets the latency between regions, the same in both directions.
fn set_region_latency(sim: &Sim<'_>, setting: &Setting, random: &mut SeededRng) {
    let nodes: Vec<(u64, &str)> = (1..).zip(setting.regions.iter().copied()).collect();
    for (one, here) in &nodes {
        for (other, _) in nodes.iter().filter(|(other, there)| other > one && there != here) {
            let takes = Duration::from_millis(random.random_range(setting.apart_ms.clone()));
            sim.set_link_latency(host(*one), host(*other), takes);
        }
    }
}

/// Cuts the power. The disks are copied first, so they have nothing that programs write while they end.
fn crash(sim: &mut Sim<'_>, place: &Path, nodes: &[u64], random: &mut SeededRng) -> anyhow::Result<()> {
    for node in nodes {
        let name = host(*node);
        let (data, left) = (place.join(&name), place.join(format!("{name}-left")));
        disk::cut(&data, &left, random.random()).with_context(|| format!("the disk of {name}"))?;
        sim.crash(name);
        fs::remove_dir_all(&data)?;
        fs::rename(&left, &data)?;
    }
    Ok(())
}

async fn node(number: u64, world: World) -> turmoil::Result {
    let settings = world.settings.borrow().get(&number).cloned().ok_or("a node without settings")?;
    let health = Rc::new(NodeHealth::default());
    let stop = Rc::new(Notify::new());
    let process = Process { runtime: Handle::current(), health: Rc::clone(&health), stop: Rc::clone(&stop), end: None };
    if world.processes.borrow_mut().insert(number, process).is_none() {
        world.target.send_modify(|target| target.push((number, settings.listen)));
    }
    let why = match serve(settings, &health, &stop).await {
        Ok(()) => "it was stopped".to_owned(),
        Err(why) if world.retired.borrow().contains(&number) || world.suspects.borrow().contains(&number) => why,
        Err(why) => return Err(format!("node {number} stopped: {why}").into()),
    };
    world.processes.borrow_mut().entry(number).and_modify(|process| process.end = Some(why));
    // The machine stays up, so the node's last tasks end and its files are closed.
    std::future::pending().await
}

/// Runs a node until `stop`. Fails with the reason if it does not start, or stops by itself.
async fn serve(settings: NodeSettings, health: &NodeHealth, stop: &Notify) -> Result<(), String> {
    let node = Node::start(settings, health).await.map_err(|error| error.to_string())?;
    let ended = tokio::select! {
        why = node.stopped() => Err(why),
        () = stop.notified() => Ok(()),
    };
    node.shutdown().await;
    ended
}
