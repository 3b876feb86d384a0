//! Runs the nodes of one or several regions as processes: `holdfast server`, each with its own data directory and a
//! fixed address, in a network namespace if the machine allows it.
//!
//! Faults and other operations on the nodes are recorded with their times, and a failed check prints them beside the
//! calls of the clients. Queries to the nodes are in `queries`.

mod queries;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;
use tokio::sync::watch;

use crate::clock;
use crate::harness::{self, Node, NodeCommand, STOP_DEADLINE, TestFolder};
use crate::netns::{Network, NodeAddresses};
use crate::workload::Target;

/// Few partitions, so that faults hit each of them often.
pub const PARTITIONS: u16 = 4;
/// Deadline for the regions to serve, which means that every partition has a leader that all running nodes agree on. It
/// allows for several elections, and for a returning node to catch up.
pub const SERVING_DEADLINE: Duration = Duration::from_secs(60);
/// Bytes of each node's output, from its end, that a failed test prints.
const MAX_PRINTED_BYTES: usize = 12 * 1024;
/// The cluster id of all test clusters.
pub const CLUSTER_ID: &str = "it";

/// How a cluster is started.
#[derive(Clone, Debug, Default)]
pub struct ClusterConfig {
    /// Flags of every node.
    flags: Vec<(String, String)>,
    /// Wrapper programs, by the number of the node that runs under them.
    under: BTreeMap<u64, Vec<String>>,
    /// The program of every node at first. Default: the binary under test.
    program: Option<PathBuf>,
    /// The region of each node. Empty if there is one region.
    regions: BTreeMap<u64, &'static str>,
    /// Round-trip time between two regions; zero for none.
    round_trip: Duration,
}

impl ClusterConfig {
    /// Adds a flag to every node.
    pub fn flag(mut self, name: &str, value: impl ToString) -> Self {
        self.flags.push((name.to_owned(), value.to_string()));
        self
    }

    /// Starts every node with another program than the one under test.
    pub fn program(self, program: &Path) -> Self {
        Self { program: Some(program.to_owned()), ..self }
    }

    /// Creates three regions with one node each.
    pub fn one_node_each(self, regions: [&'static str; 3]) -> Self {
        self.with_regions(regions, 1)
    }

    /// Sets the round-trip time between regions.
    pub fn with_round_trip(self, round_trip: Duration) -> Self {
        Self { round_trip, ..self }
    }

    /// Creates three regions with `each` nodes, numbered in the order of the regions.
    pub fn with_regions(mut self, regions: [&'static str; 3], each: usize) -> Self {
        let nodes = regions.iter().flat_map(|region| std::iter::repeat_n(*region, each));
        self.regions = (1..).zip(nodes).collect();
        self
    }

    /// Number of homes, counted in each partition: one for each region. 0 if there is one region.
    fn homes(&self) -> usize {
        self.regions.values().collect::<BTreeSet<_>>().len() * usize::from(PARTITIONS)
    }

    /// Runs a node under another program, whose process has to become the node's.
    pub fn under(mut self, node: u64, wrapper: Vec<String>) -> Self {
        self.under.insert(node, wrapper);
        self
    }
}

/// A node, running or not.
struct Member {
    addresses: NodeAddresses,
    start: NodeCommand,
    process: Option<Node>,
    paused: bool,
}

/// A cluster. Dropping it kills the processes and removes the network.
pub struct Cluster {
    members: BTreeMap<u64, Member>,
    config: ClusterConfig,
    /// Number of homes, counted in each partition. It never changes.
    homes: usize,
    network: Network,
    target: watch::Sender<Target>,
    events: Vec<(u64, String)>,
    /// Output of the processes that have ended.
    outputs: Vec<(u64, String)>,
    place: TestFolder,
    created_at: Duration,
}

/// Runs a test on a new cluster of three nodes, or as many as `config` has. If it fails, the nodes' output and the
/// recorded operations are printed.
pub async fn with_cluster(
    config: ClusterConfig,
    test: impl AsyncFnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut cluster = Cluster::create(config)?;
    let mut verdict = cluster.until_serving(SERVING_DEADLINE).await;
    if verdict.is_ok() {
        verdict = test(&mut cluster).await;
    }
    verdict = verdict.and_then(|()| cluster.no_panic());
    if verdict.is_err() {
        cluster.print_report();
    }
    verdict
}

fn node_count(config: &ClusterConfig) -> u64 {
    config.regions.keys().last().copied().unwrap_or(3)
}

impl Cluster {
    /// Starts nodes 1 to 3, or as many as the regions have.
    fn create(config: ClusterConfig) -> anyhow::Result<Self> {
        let (target, _) = watch::channel(Target::new());
        let mut cluster = Self {
            members: BTreeMap::new(),
            homes: config.homes(),
            config,
            network: Network::new()?,
            target,
            events: Vec::new(),
            outputs: Vec::new(),
            place: TestFolder::new()?,
            created_at: clock::now(),
        };
        let mut spots = BTreeMap::new();
        let last = node_count(&cluster.config);
        for node in 1..=last {
            spots.insert(node, cluster.network.add_node(node)?);
        }
        if !cluster.config.round_trip.is_zero() {
            cluster.network.add_latency(&cluster.config.regions, cluster.config.round_trip)?;
        }
        let mut file = region_file(CLUSTER_ID, PARTITIONS, &spots)?;
        for (node, region) in &cluster.config.regions {
            file = file.replace(&format!("id = {node}\n"), &format!("id = {node}\nregion = \"{region}\"\n"));
        }
        std::fs::write(cluster.region_file(), file)?;
        for (node, spot) in spots {
            let start = cluster.start_command_for(node, spot, Some(&cluster.region_file()))?;
            cluster.members.insert(node, Member { addresses: spot, start, process: None, paused: false });
            cluster.start(node)?;
        }
        cluster.publish();
        Ok(cluster)
    }

    fn region_file(&self) -> PathBuf {
        self.place.root().join("region.toml")
    }

    /// The folder of all files of the run.
    pub fn root(&self) -> &Path {
        self.place.root()
    }

    /// The data directory of a node.
    pub fn data_dir(&self, node: u64) -> PathBuf {
        self.place.root().join(format!("node-{node}"))
    }

    fn start_command_for(
        &self,
        node: u64,
        spot: NodeAddresses,
        region_file: Option<&Path>,
    ) -> anyhow::Result<NodeCommand> {
        let data_dir = self.data_dir(node);
        if !data_dir.is_dir() {
            std::fs::create_dir(&data_dir)?;
        }
        let mut wrapper = self.network.wrapper(node);
        wrapper.extend(self.config.under.get(&node).cloned().unwrap_or_default());
        let mut start = NodeCommand::member(&data_dir, spot.api)
            .flag("--node-id", node)
            .flag("--peer-listen", spot.peer)
            .switch("--insecure")
            .wrapped_by(wrapper);
        if let Some(region_file) = region_file {
            start = start.flag("--region-file", region_file.display());
        }
        for (name, value) in &self.config.flags {
            start = start.flag(name, value);
        }
        if let Some(program) = &self.config.program {
            start = start.program(program);
        }
        Ok(start)
    }

    /// Adds a node that is to join the cluster, without starting it.
    pub fn add(&mut self, node: u64) -> anyhow::Result<()> {
        self.add_with(node, Some(&self.region_file()))
    }

    /// Like [`Cluster::add`], with a region file of its own.
    pub fn add_with_region_file(&mut self, node: u64, region_file: &Path) -> anyhow::Result<()> {
        self.add_with(node, Some(region_file))
    }

    fn add_with(&mut self, node: u64, region_file: Option<&Path>) -> anyhow::Result<()> {
        let members: Vec<String> = self.members.values().map(|member| member.addresses.peer.to_string()).collect();
        let spot = self.network.add_node(node)?;
        let start = self.start_command_for(node, spot, region_file)?.flag("--join", members.join(","));
        self.members.insert(node, Member { addresses: spot, start, process: None, paused: false });
        Ok(())
    }

    /// Like [`Cluster::add`], for a node of `region`, which may be a new one. The node gets no region file.
    pub fn add_to(&mut self, node: u64, region: &'static str) -> anyhow::Result<()> {
        self.add_with(node, None)?;
        self.config.regions.insert(node, region);
        if !self.config.round_trip.is_zero() {
            self.network.add_latency(&self.config.regions, self.config.round_trip)?;
        }
        let member = self.member_mut(node)?;
        member.start = member.start.clone().flag("--region", region);
        Ok(())
    }

    /// Waits until a node ends without a signal. Returns its output.
    pub async fn until_exited(&mut self, node: u64) -> anyhow::Result<String> {
        let process = self.member_mut(node)?.process.as_mut().with_context(|| format!("node {node} is not running"))?;
        process.wait(SERVING_DEADLINE).await?;
        let output = process.output();
        self.member_mut(node)?.process = None;
        self.outputs.push((node, output.clone()));
        self.note(format!("node {node} exited unexpectedly"));
        Ok(output)
    }

    fn region_of(&self, node: u64) -> &'static str {
        self.config.regions.get(&node).copied().unwrap_or("local")
    }

    /// Whether there are several regions.
    pub fn has_several_regions(&self) -> bool {
        !self.config.regions.is_empty()
    }

    /// The command that starts a node, for tests that change it.
    pub fn start_command(&self, node: u64) -> anyhow::Result<NodeCommand> {
        Ok(self.member(node)?.start.clone())
    }

    /// The nodes that clients use: all that run, or will run again.
    pub fn target(&self) -> watch::Receiver<Target> {
        self.target.subscribe()
    }

    fn publish(&self) {
        self.target.send_replace(self.members.iter().map(|(node, member)| (*node, member.addresses.api)).collect());
    }

    /// Removes a stopped node from the cluster, so that clients no longer use it.
    pub fn remove_member(&mut self, node: u64) -> anyhow::Result<()> {
        ensure!(self.member(node)?.process.is_none(), "node {node} is still running");
        self.members.remove(&node);
        self.publish();
        Ok(())
    }

    /// The recorded operations on nodes, with their times.
    pub fn events(&self) -> &[(u64, String)] {
        &self.events
    }

    /// Records an operation on nodes.
    pub fn note(&mut self, event: String) {
        self.events.push((clock::now_ns(), event));
    }

    fn member(&self, node: u64) -> anyhow::Result<&Member> {
        self.members.get(&node).with_context(|| format!("node {node} does not exist"))
    }

    fn member_mut(&mut self, node: u64) -> anyhow::Result<&mut Member> {
        self.members.get_mut(&node).with_context(|| format!("node {node} does not exist"))
    }

    /// The process of a node.
    pub fn process(&self, node: u64) -> anyhow::Result<&Node> {
        self.member(node)?.process.as_ref().with_context(|| format!("node {node} is not running"))
    }

    /// The addresses of a node.
    pub fn addresses(&self, node: u64) -> anyhow::Result<NodeAddresses> {
        Ok(self.member(node)?.addresses)
    }

    /// The address at which nodes reach the test's own process.
    pub fn own_address(&self) -> IpAddr {
        self.network.own_address()
    }

    /// Starts a node without waiting until it serves, which may need other nodes.
    pub fn start(&mut self, node: u64) -> anyhow::Result<()> {
        self.note(format!("node {node} is started"));
        let member = self.member_mut(node)?;
        ensure!(member.process.is_none(), "node {node} is already running");
        member.process = Some(member.start.spawn()?);
        self.publish();
        Ok(())
    }

    /// Sets the program with which a stopped node starts from now on.
    pub fn set_program(&mut self, node: u64, program: &Path) -> anyhow::Result<()> {
        self.note(format!("node {node} gets the program {}", program.display()));
        let member = self.member_mut(node)?;
        member.start = member.start.clone().program(program);
        Ok(())
    }

    /// Like [`Cluster::start`], but this time under another program, whose process has to become the node's.
    pub fn start_under(&mut self, node: u64, wrapper: &[String]) -> anyhow::Result<()> {
        self.note(format!("node {node} is started under {}", wrapper.join(" ")));
        let wrapper = self.network.wrapper(node).into_iter().chain(wrapper.iter().cloned()).collect();
        let member = self.member_mut(node)?;
        ensure!(member.process.is_none(), "node {node} is already running");
        member.process = Some(member.start.clone().wrapped_by(wrapper).spawn()?);
        self.publish();
        Ok(())
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self, node: u64) -> anyhow::Result<()> {
        self.check_running(node)?;
        let member = self.member_mut(node)?;
        let mut process = member.process.take().with_context(|| format!("node {node} is not running"))?;
        member.paused = false;
        process.kill()?;
        self.outputs.push((node, process.output()));
        self.note(format!("node {node} was killed"));
        Ok(())
    }

    /// Like [`Cluster::kill`], for a node that may have ended already.
    pub fn reap(&mut self, node: u64) -> anyhow::Result<()> {
        if self.check_running(node).is_ok() {
            return self.kill(node);
        }
        let process = self.member_mut(node)?.process.take().with_context(|| format!("node {node} is not running"))?;
        self.outputs.push((node, process.output()));
        self.note(format!("node {node} had exited"));
        Ok(())
    }

    /// Sends SIGTERM, and waits until the process has ended.
    pub async fn terminate(&mut self, node: u64) -> anyhow::Result<()> {
        self.check_running(node)?;
        self.note(format!("node {node} gets SIGTERM"));
        let process = self.member_mut(node)?.process.as_mut().with_context(|| format!("node {node} is not running"))?;
        process.signal(Signal::TERM)?;
        let status = process.wait(STOP_DEADLINE).await?;
        let output = process.output();
        ensure!(status.success(), "node {node} ended with {status} after SIGTERM");
        self.member_mut(node)?.process = None;
        self.outputs.push((node, output));
        self.note(format!("node {node} has stopped"));
        Ok(())
    }

    /// Sends SIGSTOP: the process is paused, its connections stay open.
    pub fn pause(&mut self, node: u64) -> anyhow::Result<()> {
        self.check_running(node)?;
        self.process(node)?.pause()?;
        self.member_mut(node)?.paused = true;
        self.note(format!("node {node} is paused"));
        Ok(())
    }

    /// Sends SIGCONT.
    pub fn resume(&mut self, node: u64) -> anyhow::Result<()> {
        self.process(node)?.signal(Signal::CONT)?;
        self.member_mut(node)?.paused = false;
        self.note(format!("node {node} is resumed"));
        Ok(())
    }

    /// Drops everything that `from` sends to `to`.
    pub fn cut(&mut self, from: u64, to: u64) -> anyhow::Result<()> {
        self.network.cut(from, to)?;
        self.note(format!("packets from node {from} to node {to} are dropped"));
        Ok(())
    }

    /// Drops `in_a_hundred` percent of the packets that a node sends; 0 ends the loss.
    pub fn drop_packets(&mut self, node: u64, in_a_hundred: u32) -> anyhow::Result<()> {
        match in_a_hundred {
            0 => self.network.stop_packet_loss(node)?,
            some => self.network.drop_packets(node, some)?,
        }
        self.note(format!("{in_a_hundred} % of the packets of node {node} are dropped"));
        Ok(())
    }

    /// Limits the bandwidth between these nodes and those of other regions: each chunk occupies the link for `busy`.
    pub fn limit_bandwidth(&mut self, nodes: &[u64], busy: Duration) {
        for other in self.nodes().into_iter().filter(|other| !nodes.contains(other)) {
            nodes.iter().for_each(|node| self.network.limit_bandwidth((*node, other), busy));
        }
        self.note(format!("each chunk between nodes {nodes:?} and the others takes {busy:?}"));
    }

    /// Restores all links that were cut.
    pub fn repair_network(&mut self) -> anyhow::Result<()> {
        self.network.repair()?;
        self.note("the network is repaired".to_owned());
        Ok(())
    }

    /// All nodes, running or not.
    pub fn nodes(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    /// The regions, in the order of their nodes.
    pub fn regions(&self) -> Vec<&'static str> {
        let mut regions = Vec::new();
        for region in self.members.keys().map(|node| self.region_of(*node)) {
            if !regions.contains(&region) {
                regions.push(region);
            }
        }
        regions
    }

    /// The nodes of a region, running or not.
    pub fn nodes_of(&self, region: &str) -> Vec<u64> {
        self.members.keys().copied().filter(|node| self.region_of(*node) == region).collect()
    }

    /// Copies the output of all processes to `folder`, and writes the recorded operations to `events.log` there.
    pub fn keep_logs(&self, folder: &Path) -> anyhow::Result<()> {
        for entry in std::fs::read_dir(self.place.root())? {
            let path = entry?.path();
            if let (Some(name), true) = (path.file_name(), path.extension().is_some_and(|kind| kind == "log")) {
                std::fs::copy(&path, folder.join(name))?;
            }
        }
        std::fs::write(folder.join("events.log"), self.event_log())?;
        Ok(())
    }

    /// The recorded operations, one a line, in milliseconds of the monotonic clock. The last line has the wall-clock
    /// time, to relate them to the nodes' logs.
    fn event_log(&self) -> String {
        let now = (clock::now_ns(), format!("it is {} ms since the Unix epoch", clock::wall_unix_ms()));
        let all = self.events.iter().chain([&now]);
        all.map(|(at_ns, event)| format!("  {:>9} {event}\n", at_ns / 1_000_000)).collect()
    }

    /// The nodes that run and are not paused.
    pub fn running(&self) -> Vec<u64> {
        let awake = |(node, member): (&u64, &Member)| (member.process.is_some() && !member.paused).then_some(*node);
        self.members.iter().filter_map(awake).collect()
    }

    /// # Errors
    /// If the node's process has ended without a signal from the test.
    fn check_running(&mut self, node: u64) -> anyhow::Result<()> {
        if let Some(process) = self.member_mut(node)?.process.as_mut()
            && let Some(status) = process.exit_status()?
        {
            bail!("node {node} exited with {status}:\n{}", process.output());
        }
        Ok(())
    }

    /// # Errors
    /// If a thread of any node has panicked, also of one that has ended.
    pub fn no_panic(&self) -> anyhow::Result<()> {
        let running = self.members.iter().filter_map(|(node, member)| Some((*node, member.process.as_ref()?.output())));
        for (node, output) in running.chain(self.outputs.iter().cloned()) {
            ensure!(!harness::panicked(&output), "a thread of node {node} panicked:\n{output}");
        }
        Ok(())
    }

    /// Runs `holdfast ctl` against a node. Returns its output.
    ///
    /// # Errors
    /// If the command fails, with its output.
    pub async fn ctl(&mut self, node: u64, words: &[&str]) -> anyhow::Result<String> {
        self.note(format!("ctl {}", words.join(" ")));
        let address = format!("http://{}", self.addresses(node)?.api);
        let mut command = Command::new(harness::binary()?);
        command.args(["ctl", "--address", &address]).args(words).env("NO_COLOR", "1").stdin(Stdio::null());
        let run = tokio::task::spawn_blocking(move || command.output()).await??;
        let text = format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
        ensure!(run.status.success(), "ctl {} ended with {}: {text}", words.join(" "), run.status);
        self.note(format!("ctl {} is done", words.join(" ")));
        Ok(text)
    }

    /// Prints the recorded operations, and the end of each node's output.
    fn print_report(&self) {
        harness::report(&format!("--- operations on the nodes\n{}", self.event_log()));
        let latest: BTreeSet<u64> = self.members.keys().copied().collect();
        for node in latest {
            let running = self.members.get(&node).and_then(|member| member.process.as_ref()).map(Node::output);
            let ended = self.outputs.iter().rev().find(|(of, _)| *of == node).map(|(_, output)| output.clone());
            for (name, output) in [("the previous process", ended), ("the running process", running)] {
                let Some(output) = output else { continue };
                let from = output.len().saturating_sub(MAX_PRINTED_BYTES);
                let from = (from..output.len()).find(|at| output.is_char_boundary(*at)).unwrap_or(output.len());
                harness::report(&format!("--- node {node}, {name}:\n{}", output.get(from..).unwrap_or_default()));
            }
        }
    }
}

/// The region file for these nodes.
pub fn region_file(cluster_id: &str, partitions: u16, nodes: &BTreeMap<u64, NodeAddresses>) -> anyhow::Result<String> {
    let mut file =
        format!("cluster_id = \"{cluster_id}\"\nregion = \"local\"\npartitions = {partitions}\ntenants = \"any\"\n");
    for (node, spot) in nodes {
        write!(file, "\n[[node]]\nid = {node}\npeer = \"{}\"\napi = \"{}\"\n", spot.peer, spot.api)?;
    }
    Ok(file)
}
