//! The processes of one store, with their ports on loopback and their temporary folder.

use std::cell::RefCell;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::delay;

/// The time that a server has to start, or to stop.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How much of a failed server's output an error shows.
const OUTPUT_LINES: usize = 8;

/// The proxy before a node has the node's port on this address, so that a hosts file can select one of the two.
const PROXY_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// In a cluster of nine nodes.
pub(crate) const NODES_PER_REGION: usize = 3;

/// Dropping it ends the processes, then removes the folder.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    processes: RefCell<Vec<Process>>,
    _proxies: JoinSet<()>,
    dir: TempDir,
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
    /// Its address for peers that have a [`Cluster::hosts_file`].
    pub(crate) fn named_peer(&self) -> String {
        format!("{}:{}", self.host(), self.peer.port())
    }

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
        // The listeners stay open until all ports are selected, so that the ports differ.
        let mut listeners = Vec::new();
        let mut free_address = || listeners.push_mut(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?).local_addr();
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
                proxies.spawn(delay::serve(proxy, peer_listen, round_trip));
            }
            nodes.push(Node { id, api: free_address()?, peer, peer_listen, data_dir });
        }
        Ok(Self { nodes, processes: RefCell::default(), _proxies: proxies, dir })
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

    /// Writes the file by which one of nine nodes reaches its own region directly, and the others through their proxies.
    pub(crate) fn hosts_file(&self, node: &Node) -> Result<PathBuf> {
        let region = |node: &Node| (node.id - 1) / NODES_PER_REGION;
        let mut hosts = String::new();
        for other in &self.nodes {
            let address = if region(other) == region(node) { other.peer_listen } else { other.peer };
            hosts += &format!("{} {}\n", address.ip(), other.host());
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

    /// Kills the node at a position of `nodes`.
    pub(crate) fn kill(&self, index: usize) -> Result<()> {
        self.processes.borrow_mut().get_mut(index).context("the node does not run")?.signal(Signal::KILL)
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
