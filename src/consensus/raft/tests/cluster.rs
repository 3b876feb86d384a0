//! Nodes with one group each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use futures_util::future::select_all;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::faulty_service::{Faults, Service};
use crate::base::ids::{Epoch, GroupId, HomeId, PartitionCount, RegionName};
use crate::base::peer_proto::v1;
use crate::base::peer_proto::v1::peer_server::PeerServer;
use crate::base::time::LogTime;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, Group, GroupSettings, LogThread, ProposeError};
use crate::consensus::state_machine::{ApplyHooks, OperationReply};
use crate::storage::codec::batch::LogOperation;
use crate::storage::codec::pb;
use crate::storage::store::{Store, StoreSettings};

const PARTITION: GroupId = GroupId(0);
/// Longer than any operation takes on a busy machine. Only a failing test waits this long.
pub(super) const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// A node, running or not.
pub(super) struct Node {
    pub(super) id: u64,
    group_id: GroupId,
    pub(super) at: Address,
    directory: TempDir,
    running: Option<Running>,
}

struct Running {
    runtime: Runtime,
    group: Group,
    log: LogThread,
    store: Store,
}

/// Nodes of one cluster.
pub(super) struct Cluster {
    group_id: GroupId,
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) faults: Faults,
    /// The runtime on which the tests wait.
    runtime: Runtime,
}

/// A loopback address that belongs to this process, so that no other test takes it while its node is down.
fn free_address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(11_000);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, 128 + high, middle, low], NEXT_PORT.fetch_add(1, Ordering::Relaxed)))
}

/// The region of every node in these tests.
pub(in crate::consensus::raft) fn region() -> RegionName {
    RegionName::parse("eu").unwrap()
}

pub(in crate::consensus::raft) fn open_store(directory: &Path) -> Store {
    let settings = StoreSettings { block_cache_bytes: 1024 * 1024, write_buffer_bytes: 4 * 1024 * 1024 };
    let regions = vec!["eu".to_owned(), "us".to_owned()];
    let identity =
        pb::Identity { cluster_id: "c".into(), node_id: 1, partitions: 1, regions, ..pb::Identity::default() };
    let (store, _) = Store::open(directory, &settings, PartitionCount::new(1).unwrap(), identity).unwrap();
    store
}

impl Node {
    fn new(id: u64, group_id: GroupId) -> Self {
        let at = Address { peer: free_address().to_string(), disk: format!("disk{id}"), ..Address::default() };
        Self { id, group_id, at, directory: TempDir::new().unwrap(), running: None }
    }

    pub(super) fn group(&self) -> &Group {
        &self.running.as_ref().expect("the node runs").group
    }

    fn start(&mut self, founders: BTreeMap<u64, Address>, faults: &Faults) {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let peers = Peers::new(self.at.node(self.id), v1::Facts { cluster_id: "c".into(), ..v1::Facts::default() });
        let store = open_store(self.directory.path());
        let (log, handle) = LogThread::start(store.log()).unwrap();
        let settings = GroupSettings {
            node_id: self.id,
            cluster_id: "c".into(),
            region: region(),
            founders,
            min_free_disk_bytes: 0,
        };
        let hooks = ApplyHooks { before: Box::new(|_| ()), after: Box::new(|_| ()), state_replaced: Box::new(|| ()) };
        let faults = faults.subscribe();
        let address: SocketAddr = self.at.peer.parse().unwrap();
        let group = runtime.block_on(async {
            let mut tasks = JoinSet::new();
            let state = store.group(self.group_id);
            let started = Group::start(self.group_id, &settings, state, handle, hooks, Arc::clone(&peers), &mut tasks);
            let group = started.await.unwrap();
            let listener = tokio::net::TcpListener::bind(address).await.unwrap();
            let service = PeerServer::new(Service { peers, group: group.clone(), faults });
            tasks.spawn(async move {
                let served = Server::builder().add_service(service).serve_with_incoming(TcpIncoming::from(listener));
                served.await.unwrap();
            });
            tasks.detach_all();
            group
        });
        self.running = Some(Running { runtime, group, log, store });
    }

    /// Stops the node at once, without a clean shutdown.
    fn kill(&mut self) {
        drop(self.end());
    }

    /// Stops the node with a clean shutdown.
    fn stop(&mut self) {
        let is_recovered = self.group().is_recovered();
        self.end().close(is_recovered).unwrap();
    }

    fn end(&mut self) -> Store {
        let Running { runtime, group, log, store } = self.running.take().expect("the node runs");
        runtime.shutdown_timeout(WAIT_LIMIT);
        drop(group);
        Builder::new_current_thread().build().unwrap().block_on(log.join());
        store
    }
}

impl Drop for Node {
    /// The database must be closed before the process ends.
    fn drop(&mut self) {
        if self.running.is_some() && !std::thread::panicking() {
            self.kill();
        }
    }
}

impl Cluster {
    /// Starts nodes 1 to `founders` as one cluster.
    pub(super) fn create(founders: u64) -> Self {
        Self::create_group(PARTITION, founders)
    }

    /// Like `create`, for another group.
    pub(super) fn create_group(group_id: GroupId, founders: u64) -> Self {
        let faults = Faults::default();
        let mut nodes: BTreeMap<u64, Node> = (1..=founders).map(|id| (id, Node::new(id, group_id))).collect();
        let members: BTreeMap<u64, Address> = nodes.iter().map(|(id, node)| (*id, node.at.clone())).collect();
        for (id, node) in &mut nodes {
            // One node initializes the cluster; the others learn its members from it.
            node.start(if *id == 1 { members.clone() } else { BTreeMap::new() }, &faults);
        }
        let waits = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Self { group_id, nodes, faults, runtime: waits }
    }

    /// Starts one more node, which is not a member yet.
    pub(super) fn add(&mut self, id: u64) -> Address {
        let mut node = Node::new(id, self.group_id);
        node.start(BTreeMap::new(), &self.faults);
        let at = node.at.clone();
        self.nodes.insert(id, node);
        at
    }

    pub(super) fn kill(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().kill();
    }

    pub(super) fn stop(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().stop();
    }

    pub(super) fn start(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().start(BTreeMap::new(), &self.faults);
    }

    pub(super) fn group(&self, id: u64) -> &Group {
        self.nodes[&id].group()
    }

    /// Cuts every link between these nodes and the others.
    pub(super) fn isolate(&self, isolated: &[u64]) {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let pairs = ids.iter().flat_map(|from| ids.iter().map(|to| (*from, *to)));
        let cut = pairs.filter(|(from, to)| isolated.contains(from) != isolated.contains(to)).collect();
        self.faults.send_replace(cut);
    }

    pub(super) fn heal(&self) {
        self.faults.send_replace(BTreeSet::new());
    }

    /// Waits for a future, up to a time limit.
    pub(super) fn wait<F: Future>(&self, what: &str, future: F) -> F::Output {
        self.runtime.block_on(async { timeout(WAIT_LIMIT, future).await }).unwrap_or_else(|_| panic!("timeout: {what}"))
    }

    /// Waits until one of the nodes leads.
    pub(super) fn leader(&self, among: &[u64]) -> u64 {
        self.wait("a leader", async {
            let waiting = among.iter().map(|id| {
                let mut leadership = self.group(*id).leadership();
                Box::pin(async move {
                    leadership.wait_for(|now| now.leads).await.unwrap();
                    *id
                })
            });
            select_all(waiting).await.0
        })
    }

    /// Opens an epoch of a home on the node that leads. Returns that node.
    pub(super) fn write(&self, among: &[u64], epoch: u64) -> u64 {
        loop {
            let leader = self.leader(among);
            match self.propose(leader, epoch) {
                Ok(reply) => {
                    assert_eq!(reply, OperationReply::Done);
                    return leader;
                }
                Err(ProposeError::NotLeader { .. } | ProposeError::Indefinite(_)) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    pub(super) fn propose(&self, id: u64, epoch: u64) -> Result<OperationReply, ProposeError> {
        self.wait("an outcome", self.group(id).propose(open(epoch)))
    }

    /// Waits until a node has applied an epoch of the home.
    pub(super) fn wait_applied(&self, id: u64, epoch: u64) {
        let group = self.group(id);
        self.wait(&format!("epoch {epoch} at node {id}"), async {
            let mut applied = group.raft.watch_apply_progress();
            while group.open_epoch(&home()) < Some(Epoch(epoch)) {
                applied.changed().await.unwrap();
            }
        });
        self.assert_applied(id, epoch);
    }

    /// Waits until a node has applied a membership with these voters.
    pub(super) fn wait_voters(&self, id: u64, voters: &BTreeSet<u64>) {
        self.wait("the voters", async {
            while self.group(id).members().voters != *voters {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
    }

    pub(super) fn assert_applied(&self, id: u64, epoch: u64) {
        assert_eq!(self.group(id).open_epoch(&home()), Some(Epoch(epoch)), "node {id}");
    }

    /// Copies the files that a node would leave if it crashed now while idle.
    pub(super) fn crashed_copy(&self, id: u64) -> TempDir {
        // A node applies an entry before it has synced and marked it, unless it is the only one.
        let Running { group, store, .. } = self.nodes[&id].running.as_ref().expect("the node runs");
        let applied = group.state().applied.map(|applied| applied.index);
        self.wait("the commit mark", async {
            while self.nodes.len() > 1 && store.log().commit_marks().get(self.group_id).map(|id| id.index) < applied {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let copy = TempDir::new().unwrap();
        copy_all(self.nodes[&id].directory.path(), copy.path());
        copy
    }

    /// Restarts a node on another directory.
    pub(super) fn restart_from(&mut self, id: u64, directory: TempDir) {
        self.kill(id);
        self.nodes.get_mut(&id).unwrap().directory = directory;
        self.start(id);
    }
}

fn copy_all(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            std::fs::create_dir(&to).unwrap();
            copy_all(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), &to).unwrap();
        }
    }
}

pub(super) fn home() -> HomeId {
    HomeId::parse("eu").unwrap()
}

pub(super) fn open(epoch: u64) -> LogOperation {
    LogOperation::Open { home: home(), epoch: Epoch(epoch), incarnation: 1, hides_until: LogTime::default() }
}
