//! The processes of one store, with their ports on loopback and their temporary folder.

use std::cell::RefCell;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::delay;
use crate::disk::Disk;
use crate::program;

/// The time that a server has to start, or to stop.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How much of a failed server's output an error shows.
const OUTPUT_LINES: usize = 8;

/// The proxy before a node has the node's port on this address, so that a hosts file can select one of the two.
const PROXY_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// In a cluster of nine nodes.
pub(crate) const NODES_PER_REGION: usize = 3;

/// Dropping it ends the processes, then unmounts the disks, then removes the folder.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    processes: RefCell<Vec<Process>>,
    /// One for each node after [`Self::mount_disks`].
    pub(crate) disks: Vec<Disk>,
    links: Vec<Link>,
    proxies: JoinSet<()>,
    dir: TempDir,
}

/// The proxy through which one node connects to another. Both are positions in [`Cluster::nodes`].
struct Link {
    from: usize,
    to: usize,
    host: Ipv4Addr,
    round_trip: watch::Sender<Duration>,
}

pub(crate) struct Node {
    /// Counts from 1.
    pub(crate) id: usize,
    pub(crate) api: SocketAddr,
    /// Where other nodes reach it.
    pub(crate) peer: SocketAddr,
    /// Another address than `peer` if a proxy is between them.
    pub(crate) peer_listen: SocketAddr,
    pub(crate) data_dir: PathBuf,
}

impl Node {
    fn host(&self) -> String {
        format!("node{}.test", self.id)
    }
}

impl Cluster {
    /// Selects free ports and creates empty data directories. With a round trip, the nodes are that far from each other.
    pub(crate) async fn new(node_count: usize, round_trip: Option<Duration>) -> Result<Self> {
        let dir = TempDir::with_prefix("holdfast-compare-")?;
        // PostgreSQL may run as another user.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711))?;
        let (mut nodes, mut proxies) = (Vec::new(), JoinSet::new());
        for id in 1..=node_count {
            let data_dir = dir.path().join(format!("node{id}"));
            fs::create_dir(&data_dir)?;
            fs::set_permissions(&data_dir, fs::Permissions::from_mode(0o700))?;
            let peer_listen = free_address()?;
            let mut peer = peer_listen;
            if let Some(round_trip) = round_trip {
                let proxy = tokio::net::TcpListener::bind((PROXY_HOST, peer_listen.port())).await?;
                peer = proxy.local_addr()?;
                proxies.spawn(delay::serve(proxy, peer_listen, watch::channel(round_trip).1));
            }
            nodes.push(Node { id, api: free_address()?, peer, peer_listen, data_dir });
        }
        Ok(Self { nodes, processes: RefCell::default(), disks: Vec::new(), links: Vec::new(), proxies, dir })
    }

    /// Gives each node a disk of its own, or none of them. The nodes must not run yet.
    pub(crate) fn mount_disks(&mut self) -> Result<()> {
        self.disks = self.nodes.iter().map(|node| Disk::mount(&node.data_dir)).collect::<Result<_>>()?;
        Ok(())
    }

    /// Puts a proxy without delay between any two nodes. They must not run yet.
    pub(crate) async fn add_links(&mut self) -> Result<()> {
        for from in 0..self.nodes.len() {
            let host = Ipv4Addr::from_bits(PROXY_HOST.to_bits() + u32::try_from(from)?);
            for (to, node) in self.nodes.iter().enumerate().filter(|(to, _)| *to != from) {
                let proxy = tokio::net::TcpListener::bind((host, node.peer_listen.port())).await?;
                let round_trip = watch::Sender::new(Duration::ZERO);
                self.proxies.spawn(delay::serve(proxy, node.peer_listen, round_trip.subscribe()));
                self.links.push(Link { from, to, host, round_trip });
            }
        }
        Ok(())
    }

    /// Delays the links from and to the node at a position of `nodes`.
    pub(crate) fn slow_down_links(&self, index: usize, round_trip: Duration) {
        for link in self.links.iter().filter(|link| link.from == index || link.to == index) {
            link.round_trip.send_replace(round_trip);
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn first_node(&self) -> &Node {
        self.nodes.first().expect("every store has a node")
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.borrow().iter().map(|process| process.child.id()).collect()
    }

    /// The one address that a node has for all its peers. It is a name if they reach the node in different ways.
    pub(crate) fn peer_address(&self, node: &Node) -> String {
        if self.has_names() { format!("{}:{}", node.host(), node.peer.port()) } else { node.peer.to_string() }
    }

    /// The command of a node that calls the [`Self::peer_address`] of others.
    pub(crate) fn member_command(&self, node: &Node, program: &Path, arguments: &str) -> Result<Command> {
        match self.has_names() {
            true => program::command_with_hosts(program, arguments, &self.hosts_file(node)?),
            false => Ok(program::command(program, arguments)),
        }
    }

    fn has_names(&self) -> bool {
        self.nodes.len() > NODES_PER_REGION || !self.links.is_empty()
    }

    /// Writes the file by which a node reaches its own region directly or over its links, and the others through their
    /// proxies.
    fn hosts_file(&self, node: &Node) -> Result<PathBuf> {
        let region = |node: &Node| (node.id - 1) / NODES_PER_REGION;
        let mut hosts = String::new();
        for other in &self.nodes {
            let address = if region(other) == region(node) { other.peer_listen } else { other.peer };
            let link = self.links.iter().find(|link| (link.from + 1, link.to + 1) == (node.id, other.id));
            hosts += &format!("{} {}\n", link.map_or(address.ip(), |link| link.host.into()), other.host());
        }
        let file = node.data_dir.with_extension("hosts");
        fs::write(&file, hosts)?;
        Ok(file)
    }

    /// Starts a node in its data directory. `kill_signal` has to end it and its children at once.
    pub(crate) fn spawn(&self, node: &Node, command: &mut Command, kill_signal: Signal) -> Result<()> {
        let output = node.data_dir.with_extension("out");
        let file = File::create(&output)?;
        // In a process group of its own, it does not receive the terminal's Ctrl-C.
        command.current_dir(&node.data_dir).stdout(file.try_clone()?).stderr(file).process_group(0);
        let child = command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?;
        self.processes.borrow_mut().push(Process { child, kill_signal, output });
        Ok(())
    }

    /// Repeats an attempt until it succeeds, a server exits, or the time for a start is over.
    pub(crate) async fn retry<T>(&self, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let start = Instant::now();
        loop {
            self.check_alive()?;
            let result = timeout(TIMEOUT, attempt()).await.context("the store does not respond")?;
            if result.is_ok() || start.elapsed() > TIMEOUT {
                return result.context("the store is not ready");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails with the end of a server's output if it has exited.
    pub(crate) fn check_alive(&self) -> Result<()> {
        for process in self.processes.borrow_mut().iter_mut() {
            if let Some(status) = process.child.try_wait()? {
                let output = fs::read_to_string(&process.output)?;
                let lines: Vec<_> = output.lines().collect();
                let end = lines.rchunks(OUTPUT_LINES).next().unwrap_or_default();
                bail!("a server ended with {status}:\n{}", end.join("\n"));
            }
        }
        Ok(())
    }

    /// Sends a signal to the node at a position of `nodes`.
    pub(crate) fn signal(&self, index: usize, signal: Signal) -> Result<()> {
        self.processes.borrow_mut().get_mut(index).context("the node does not run")?.signal(signal)
    }

    /// Stops the first node cleanly, so that its data directory has what it held in memory.
    pub(crate) async fn stop_first_node(&mut self) -> Result<()> {
        let process = self.processes.get_mut().first_mut().context("no node runs")?;
        process.signal(Signal::INT)?;
        let start = Instant::now();
        while process.child.try_wait()?.is_none() {
            ensure!(start.elapsed() < TIMEOUT, "a server does not stop within {TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
        // etcd ends by raising the signal again.
        let status = process.child.wait()?;
        ensure!(status.success() || status.signal() == Some(Signal::INT.as_raw()), "a server stopped with {status}");
        Ok(())
    }
}

/// Returns a free address on loopback, another one each time. Its port is below the range from which the system
/// chooses. Otherwise a server that listens on port 0 could take it before the node that it is meant for starts.
fn free_address() -> Result<SocketAddr> {
    const FIRST: u32 = 10_000;
    const PORTS: u32 = 2_000;
    static TRIED: AtomicU32 = AtomicU32::new(0);
    for _ in 0..PORTS {
        // Processes that run side by side begin at different ports.
        let offset = std::process::id() % PORTS * 61 + TRIED.fetch_add(1, Ordering::Relaxed);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, u16::try_from(FIRST + offset % PORTS)?));
        if TcpListener::bind(address).is_ok() {
            return Ok(address);
        }
    }
    bail!("no port from {FIRST} to {} is free", FIRST + PORTS - 1)
}

struct Process {
    child: Child,
    kill_signal: Signal,
    output: PathBuf,
}

impl Process {
    fn signal(&mut self, signal: Signal) -> Result<()> {
        // The pid of a reaped child may belong to another process.
        if self.child.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.child), signal)?;
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.signal(self.kill_signal).is_ok() {
            let _ = self.child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[tokio::test]
    async fn no_other_socket_can_be_given_the_port_of_a_node() {
        let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
        let first_ephemeral: u16 = range.split_whitespace().next().unwrap().parse().unwrap();
        let clusters = [Cluster::new(9, None).await.unwrap(), Cluster::new(9, None).await.unwrap()];

        let nodes = clusters.iter().flat_map(|cluster| &cluster.nodes);
        let ports: HashSet<_> = nodes.flat_map(|node| [node.api.port(), node.peer_listen.port()]).collect();
        assert_eq!(ports.len(), 2 * 9 * 2);
        assert!(ports.iter().all(|port| *port < first_ephemeral), "{ports:?}");
    }
}
