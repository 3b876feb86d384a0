//! Starts, connects and stops the parts of a node: store, log thread, peers, region, API. Owns all tasks and stops them
//! in order.
//!
//! | file | subject |
//! |---|---|
//! | [`settings`] | the settings of a node |
//! | `identity` | the identity of its data directory |
//! | `runs` | refuses a directory that went back in time or runs twice |
//! | `creation` | waits for `holdfast init` before a cluster is created |
//! | `bootstrap`, `join`, `member_search` | creates a cluster, or joins one; finds members at new addresses |
//! | `region_bootstrap`, `expansion` | adds a region to a cluster; prepares a single-region cluster for a second one |
//! | `leader_balancer`, `peer_monitor` | distributes Raft leaders; monitors the other members |
//! | `catch_up`, `only_voter` | keeps a node from being ready until it has caught up; finds out whether it needs other nodes |
//! | `protection`, `verdict_watch` | encrypts and erases in the background; reports contradicted verdicts |
//! | `upgrade` | refuses data and members of other versions; records the version of the cluster |
//! | `hello` | asks other nodes for their identity and state |
//! | `ports`, `admin_socket` | when each port begins to listen; the Unix socket in the data directory |
//! | [`restore`], [`reinstatement`] | restores a region from one data directory; takes a mistaken restore back |

mod admin_socket;
mod bootstrap;
mod catch_up;
pub(crate) mod creation;
mod expansion;
mod hello;
mod identity;
mod join;
mod leader_balancer;
mod leader_fitness;
mod member_search;
mod only_voter;
mod peer_monitor;
mod ports;
mod protection;
mod region_bootstrap;
pub mod reinstatement;
mod rejoin;
pub mod restore;
mod runs;
pub mod settings;
mod stopped_tenants;
mod upgrade;
mod verdict_watch;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::watch as signal;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub(crate) use self::admin_socket::ADMIN_SOCKET;
pub(crate) use self::admin_socket::socket_address;
use self::ports::{ClientPort, Ports};
use self::runs::NodeRun;
use crate::base::ids::{GroupId, PartitionCount, RegionName};
use crate::base::peer_proto::v1;
use crate::base::platform;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, GroupSettings, LogThread, NodeId};
use crate::node::settings::{ClusterSource, Founder, NodeSettings};
use crate::region::{Region, RegionSettings};
use crate::router::Router;
use crate::router::cluster::Cluster;
use crate::rules::cluster_config::state::AllowedTenants;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::serving::api::health_port::NodeHealth;
use crate::serving::api::{self, ApiListeners, ApiSettings};
use crate::serving::checks;
use crate::serving::console::{self, ConsoleSettings};
use crate::serving::issuers::Issuers;
use crate::storage::codec::pb;
use crate::storage::store::{self, Store, StoreError, StoreResources, StoreSettings};

/// How long the only node of a region waits for other nodes before it serves clients.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether every group has stopped.
const STOPPED_PERIOD: Duration = Duration::from_millis(250);

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The address cannot be bound.
    #[error("cannot listen on {address}: {source}: stop the process that uses it, or choose another address")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The Unix socket in the data directory cannot be created.
    #[error("cannot listen on {}: {source}: choose a data directory that can have a Unix socket. An embedded store can use --store-listen instead", path.display())]
    AdminSocket {
        /// The path of the socket.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The operating system cannot start a thread.
    #[error("cannot start the log thread: {0}")]
    Thread(std::io::Error),
    /// A setting that must be equal on all nodes differs.
    #[error("this node has {what} = {here}, and the one at {peer} has {there}: correct the settings of one of them")]
    SettingsDiffer {
        /// The name of the setting.
        what: &'static str,
        /// The value on this node.
        here: String,
        /// The value on the other node.
        there: String,
        /// The address of the other node.
        peer: String,
    },
    /// The data is of a cluster version that this program does not know.
    #[error(
        "the cluster that {path} belongs to has version {active}, and this program knows versions up to {newest}: start a later program", path = path.display()
    )]
    OldProgram {
        /// The data directory.
        path: PathBuf,
        /// The active version of the cluster.
        active: ClusterVersion,
        /// The newest version that this program knows.
        newest: ClusterVersion,
    },
    /// The node must not run in this region: the reason, and what to do.
    #[error("{0}")]
    Refused(String),
}

/// A running node.
pub struct Node {
    address: SocketAddr,
    name: RegionName,
    data_dir: PathBuf,
    cluster: Arc<Cluster>,
    region: Arc<Region>,
    store: Arc<Store>,
    run: NodeRun,
    log: LogThread,
    tasks: JoinSet<()>,
    api: JoinSet<()>,
    peer_service: JoinSet<()>,
    stop_api: signal::Sender<bool>,
    stop_peers: signal::Sender<bool>,
    api_ended: signal::Receiver<bool>,
    refused: signal::Receiver<Option<String>>,
}

/// A node that replies to its peers and has no groups yet.
struct StartingNode {
    client_port: ClientPort,
    identity: pb::Identity,
    store: Arc<Store>,
    cluster: Arc<Cluster>,
    peer_service: JoinSet<()>,
    stop_peers: signal::Sender<bool>,
    /// The voters to create the groups with, if they are known already.
    founders: Option<BTreeMap<NodeId, Address>>,
}

impl Node {
    /// Starts a node: opens its data, starts the peer service, joins or creates its cluster, applies the rest of the
    /// log, and serves clients last. Reports its progress to `health`.
    ///
    /// # Errors
    /// If the data directory cannot be opened or belongs to another node, an address is in use, or the region refuses
    /// the node.
    pub async fn start(settings: NodeSettings, health: &NodeHealth) -> Result<Self, NodeError> {
        let found = store::read_identity(&settings.data_dir)?;
        let configured = settings.node_id;
        let settings = rejoin::returning_settings(&settings, found.as_ref(), health).await.unwrap_or(settings);
        let StartingNode { client_port, identity, store, cluster, peer_service, stop_peers, founders } =
            StartingNode::begin(&settings, configured, health).await?;
        let run = NodeRun::begin(cluster.peers(), &store).await?;
        let (mut admin_socket, socket_file) = admin_socket::bind(&settings)?.unzip();
        let new = !cluster.is_created() && founders.is_none();
        let founders = match founders {
            Some(founders) => founders,
            None if new => {
                health.set_busy_with(Some("starting: waiting for the other nodes that create the cluster"));
                agree_on_voters(&settings, cluster.peers()).await?
            }
            None => BTreeMap::new(),
        };
        run.require_accepted().await?;
        health.set_busy_with(Some("starting: applying the log"));
        store_founders(&settings, &founders).await?;
        let (log, handle) = LogThread::start(store.log()).map_err(NodeError::Thread)?;
        let mut tasks = JoinSet::new();
        let region_settings = region_settings(&settings, &identity, founders)?;
        let name = region_settings.region.clone();
        let peers = Arc::clone(cluster.peers());
        let region = Region::start(region_settings, Arc::clone(&store), &handle, peers, &mut tasks).await?;
        drop(handle);
        // Before peers and probes see the groups run: a caller who has learned that from them must not be refused.
        let (address, listener) = (client_port.address, client_port.listen(&mut admin_socket)?);
        tasks.spawn(run.clone().watch(Arc::clone(&region)).boxed());
        cluster.set_region(&region);
        health.set_region(&region);
        store_founders(&settings, &BTreeMap::new()).await?;
        let router = Router::new(Arc::clone(&region), Arc::clone(cluster.peers()));
        let refused = start_tasks(&cluster, &router, &store, &settings, new, &mut tasks);
        tasks.spawn(reinstatement::audit(run.clone(), router.clone()).boxed());
        tasks.spawn(stopped_tenants::record(router.clone()).boxed());
        if configured != settings.node_id {
            tasks.spawn(rejoin::take_vote(Arc::clone(&cluster), configured).boxed());
        }
        let is_alone = only_voter::votes_alone(&region, settings.node_id).await;
        if is_alone {
            // The node may lack records that only other regions have. It then waits without a limit, so that the
            // problem is visible.
            let limit = if region.is_single_region() { Duration::MAX } else { READY_TIMEOUT };
            if let Ok(ready) = timeout(limit, region.wait_until_serving()).await {
                run.require_accepted().await?;
                ready?;
            }
            protection::wait_for_restored_erasures(&region).await;
            upgrade::record_version(&cluster, &settings.data_dir, region.cluster_config().version).await;
        }
        if !is_alone || region.global().is_some() {
            region.health().set_catching_up(true);
            tasks.spawn(catch_up::run(router.clone()).boxed());
        }
        if let Some(why) = protection::missing_root_key(&router).await {
            return Err(NodeError::Refused(why));
        }

        let (stop_api, stop) = signal::channel(false);
        let api_settings = ApiSettings {
            max_envelope_body_bytes: settings.max_envelope_body_bytes,
            max_connections: settings.max_connections,
            drain: settings.drain,
            auth: settings.auth,
        };
        let (ended, api_ended) = signal::channel(false);
        let mut api = JoinSet::new();
        let listeners = ApiListeners { clients: listener, tls: settings.tls, admin_socket };
        let console = ConsoleSettings {
            mode: settings.console,
            hosts: settings.console_hosts.clone(),
            generate_secret: identity::secret,
        };
        let issuers = Issuers::start(&settings.issuers, Some(&settings.data_dir), &mut tasks);
        let provider = issuers.login_provider();
        let start_pages = |services, tasks: &mut _| console::start(services, console, provider, tasks);
        let serve = api::serve(
            listeners,
            router,
            Arc::clone(&cluster),
            (api_settings, settings.console_hosts),
            issuers,
            start_pages,
            stop,
        );
        api.spawn(async move {
            serve.await;
            drop(socket_file);
            // If the task panics, the dropped sender signals the end as well.
            ended.send_replace(true);
        });
        health.set_busy_with(None);
        Ok(Self {
            address,
            name,
            data_dir: settings.data_dir,
            cluster,
            region,
            store,
            run,
            log,
            tasks,
            api,
            peer_service,
            stop_api,
            stop_peers,
            api_ended,
            refused,
        })
    }

    /// The address on which the node listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Its number. After a lost disk, that is not the configured one.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.region.node_id()
    }

    /// The name of its region.
    #[must_use]
    pub fn region(&self) -> &RegionName {
        &self.name
    }

    /// Waits until every group has stopped, the API has ended, or the region refuses the node. Returns the reason.
    /// While one group still runs, the node continues.
    pub async fn stopped(&self) -> String {
        loop {
            if *self.api_ended.borrow() || self.api_ended.has_changed().is_err() {
                return "the API no longer listens".to_owned();
            }
            if let Some(reason) = self.refused.borrow().clone().or_else(|| self.region.stopped()) {
                return reason;
            }
            tokio::time::sleep(STOPPED_PERIOD).await;
        }
    }

    /// Stops the node in order: transfers its leaders, drains client requests, then ends background tasks, the peer
    /// service, the groups and the log thread. Flushes the store last, so that the next start has nothing to recover.
    pub async fn shutdown(mut self) {
        self.cluster.stop();
        expansion::store_expansion(&self.cluster, &self.region, &self.data_dir).await;
        leader_balancer::transfer_all(&self.cluster).await;
        // Fails only if the API has ended already.
        let _ = self.stop_api.send(true);
        while self.api.join_next().await.is_some() {}
        self.tasks.shutdown().await;
        // Stopped before the groups, since a stopped group answers messages of peers with errors.
        let _ = self.stop_peers.send(true);
        while self.peer_service.join_next().await.is_some() {}
        self.run.end().await;
        drop(self.run);
        let (broken, is_whole) = (self.region.stopped().is_some(), self.region.is_recovered());
        self.region.shutdown().await;
        drop(self.region);
        self.log.join().await;
        let store = self.store;
        // A backup has ended with the API. Another thread deletes its copy, and the exit would interrupt that.
        store.wait_for_no_copy().await;
        let closed = platform::run_blocking(move || if broken { Ok(()) } else { store.close(is_whole) });
        match closed.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the store was not flushed: the next start recovers from the log"),
            Err(error) => tracing::error!(%error, "closing the store panicked"),
        }
    }
}

impl StartingNode {
    async fn begin(settings: &NodeSettings, configured: NodeId, health: &NodeHealth) -> Result<Self, NodeError> {
        // Bound first, so that a second process on the address of a running node fails before it recovers anything.
        let Ports { clients: client_port, peers: peer_port } = match settings.has_client_port {
            true => Ports::bind(settings.listen, settings.peer_listen)?,
            false => Ports::none(settings.listen),
        };
        let found = store::read_identity(&settings.data_dir)?;
        if found.as_ref().is_some_and(|found| found.restoring) {
            let path = settings.data_dir.display();
            return Err(NodeError::Refused(format!(
                "the restore of {path} was interrupted: run `holdfast restore` again, and then start the node"
            )));
        }
        if let Some(found) = &found {
            upgrade::check_directory(&settings.data_dir, found)?;
            upgrade::check_members_have_stopped(settings, found).await?;
            store::check_unrepaired(&settings.data_dir)?;
        }
        let learned = match (&settings.cluster_source, &found) {
            (ClusterSource::Join(join), None) => {
                health.set_busy_with(Some("starting: waiting for a member of the cluster that this node joins"));
                Some(join::learn_settings(join, settings.node_id, &settings.peer_tls).await?)
            }
            (ClusterSource::Join(_), Some(_)) | (ClusterSource::SingleNode(_) | ClusterSource::RegionFile(_), _) => {
                None
            }
        };
        let expected = identity::expected_identity(settings, found.as_ref(), learned.as_ref())?;
        let configured_node_id = if configured == settings.node_id { 0 } else { configured };
        let expected = pb::Identity { configured_node_id, ..expected };
        health.set_busy_with(Some("starting: opening the data directory"));
        let (store, identity) = open_store(settings, expected).await?;
        let me = v1::Node {
            node_id: settings.node_id,
            peer: advertised(settings.peer_advertise.as_ref(), peer_port.as_ref().map(|(_, address)| *address)),
            api: advertised(settings.advertise.as_ref(), settings.has_client_port.then_some(client_port.address)),
            disk: identity.disk.clone(),
            region: identity.region.clone(),
        };
        let made = has_raft_state(&store, &identity)?;
        let founders = founders(&me, &settings.cluster_source, found.as_ref(), made);
        let runs = runs::load(&store, &identity)?;
        if found.is_none() {
            runs.set_newness(runs::newness(&settings.cluster_source));
        }
        let peers = Peers::with_runs(me, identity::facts(&identity), settings.peer_tls.clone(), runs);
        let cluster = Cluster::new(peers, made || founders.is_some());
        cluster.set_may_create(store::may_create_cluster(&settings.data_dir));
        let (stop_peers, stop) = signal::channel(false);
        let mut peer_service = JoinSet::new();
        if let Some((peer_listener, _)) = peer_port {
            peer_service.spawn(api::serve_peers(peer_listener, Arc::clone(&cluster), stop));
        }
        Ok(Self { client_port, identity, store, cluster, peer_service, stop_peers, founders })
    }
}

/// The voters to create the groups with, if the data directory or the settings determine them.
fn founders(
    me: &v1::Node,
    origin: &ClusterSource,
    found: Option<&pb::Identity>,
    made: bool,
) -> Option<BTreeMap<NodeId, Address>> {
    let begun = found.map(|found| found.founders.as_slice()).unwrap_or_default();
    if !begun.is_empty() {
        return Some(begun.iter().map(|node| (node.node_id, node.into())).collect());
    }
    // A data directory without a name was created by a version that had only single-node clusters, possibly
    // incompletely.
    let nameless = found.is_some_and(|found| found.disk.is_empty());
    let is_single = matches!(origin, ClusterSource::SingleNode(_)) && (!made || nameless);
    is_single.then(|| BTreeMap::from([(me.node_id, me.into())]))
}

/// Queries the other founders of a new node until it may create its groups, or need not. Returns the voters to create
/// them with.
async fn agree_on_voters(settings: &NodeSettings, peers: &Peers) -> Result<BTreeMap<NodeId, Address>, NodeError> {
    if !settings.all_founders().is_empty() {
        bootstrap::check_all_regions(peers, settings.all_founders()).await?;
    }
    bootstrap::agree_on_voters(peers, &settings.founders()).await
}

/// Stores the voters that the groups are being created with, so that a restart after a crash continues with the same
/// ones.
async fn store_founders(settings: &NodeSettings, founders: &BTreeMap<NodeId, Address>) -> Result<(), NodeError> {
    let path = settings.data_dir.clone();
    let founders: Vec<pb::NodeAddress> = founders.iter().map(|(node_id, at)| at.stored(*node_id)).collect();
    let write = platform::run_blocking(move || {
        if store::read_identity(&path)?.is_some_and(|identity| identity.founders == founders) {
            return Ok(());
        }
        store::set_founders(&path, founders)
    });
    Ok(write.await.map_err(|error| StoreError::Disk(error.to_string()))??)
}

/// Starts the background tasks of a cluster member. The receiver gets the reason if the region refuses the node.
fn start_tasks(
    cluster: &Arc<Cluster>,
    router: &Router,
    store: &Arc<Store>,
    settings: &NodeSettings,
    new: bool,
    tasks: &mut JoinSet<()>,
) -> signal::Receiver<Option<String>> {
    let (refuse, refused) = signal::channel(None);
    tasks.spawn(leader_balancer::balance_leaders(Arc::clone(cluster)).boxed());
    let (publish_replies, replies) = signal::channel(peer_monitor::Replies::new());
    tasks.spawn(peer_monitor::monitor_other_regions(Arc::clone(cluster), publish_replies).boxed());
    tasks.spawn(expansion::expand(Arc::clone(cluster), settings.data_dir.clone()).boxed());
    if store::may_create_cluster(&settings.data_dir) {
        tasks.spawn(creation::withdraw_permission(Arc::clone(cluster), settings.data_dir.clone()).boxed());
    }
    if settings.peer_listen.is_some() {
        tasks.spawn(join::announce(Arc::clone(cluster), settings.cluster_source.clone()).boxed());
        tasks.spawn(peer_monitor::ping_voters(Arc::clone(cluster)).boxed());
    }
    if !settings.all_founders().is_empty() {
        tasks.spawn(bootstrap::create_global_groups(Arc::clone(cluster), settings.all_founders().to_vec()).boxed());
    }
    let (known, sender) = (Arc::clone(cluster), refuse.clone());
    tasks.spawn(async move {
        sender.send_replace(Some(peer_monitor::monitor_members(known).await));
    });
    let (follow, sender) = (upgrade::follow_version(Arc::clone(cluster), settings.data_dir.clone()), refuse.clone());
    tasks.spawn(async move {
        sender.send_replace(Some(follow.await));
    });
    let (known, sender) = (Arc::clone(cluster), refuse.clone());
    tasks.spawn(async move {
        sender.send_replace(Some(region_bootstrap::wait_for_removal(known, replies).await));
    });
    tasks.spawn(verdict_watch::run(router.clone()).boxed());
    tasks.spawn(checks::run(router.clone(), settings.checks_file.clone(), settings.max_envelope_body_bytes).boxed());
    protection::start(router, cluster, store, settings.scrub_interval, tasks);
    let (missing, sender) = (protection::wait_for_missing_root_key(router.clone()), refuse.clone());
    tasks.spawn(async move {
        sender.send_replace(Some(missing.await));
    });
    let (known, founders): (_, Vec<Founder>) = (Arc::clone(cluster), settings.founders());
    match &settings.cluster_source {
        ClusterSource::Join(join) => {
            let addresses = join.addresses.clone();
            tasks.spawn(region_bootstrap::bootstrap_region(Arc::clone(cluster)).boxed());
            tasks.spawn(async move {
                if let Some(why) = join::join_groups(known, addresses).await {
                    refuse.send_replace(Some(why));
                }
            });
        }
        ClusterSource::RegionFile(_) if new => {
            tasks.spawn(async move {
                if let Some(why) = bootstrap::wait_for_membership(known, founders).await {
                    refuse.send_replace(Some(why));
                }
            });
        }
        ClusterSource::RegionFile(_) | ClusterSource::SingleNode(_) => {}
    }
    refused
}

/// The address under which others reach a listener: the configured one, else the bound one. Empty if that is a wildcard
/// address.
fn advertised(configured: Option<&String>, bound: Option<SocketAddr>) -> String {
    let listens = bound.filter(|address| !address.ip().is_unspecified()).map(|address| address.to_string());
    configured.cloned().or(listens).unwrap_or_default()
}

/// Whether the node has been in a cluster: whether any group has a vote, an entry or state.
fn has_raft_state(store: &Store, identity: &pb::Identity) -> Result<bool, StoreError> {
    let log = store.log();
    for group in partitions(identity)?.all().map(GroupId::regional) {
        let logged = log.vote(group)?.is_some() || log.last_entry(group)?.is_some();
        if logged || log.purged(group)?.is_some() || store.group(group).state()?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn partitions(identity: &pb::Identity) -> Result<PartitionCount, StoreError> {
    let count = u16::try_from(identity.partitions).ok().and_then(PartitionCount::new);
    count.ok_or_else(|| StoreError::Damaged(format!("the identity has {} partitions", identity.partitions)))
}

fn region_settings(
    settings: &NodeSettings,
    identity: &pb::Identity,
    founders: BTreeMap<NodeId, Address>,
) -> Result<RegionSettings, StoreError> {
    let name = |text: &String| RegionName::parse(text).map_err(|error| StoreError::Damaged(error.to_string()));
    Ok(RegionSettings {
        region: name(&identity.region)?,
        homes: identity.homes.iter().map(|home| Ok(name(home)?.home())).collect::<Result<_, StoreError>>()?,
        partitions: partitions(identity)?,
        tenants: AllowedTenants::of(identity.registered_tenants),
        default_severity: settings.severity,
        fingerprint_version: settings.fingerprint_version,
        first_version: settings.first_version,
        scrub_interval: settings.scrub_interval,
        accept_clock_jump: settings.accept_clock_jump,
        root_keys: settings.root_keys.clone(),
        generate_secret: identity::secret,
        regions: identity.regions.iter().map(name).collect::<Result<_, _>>()?,
        group: GroupSettings {
            node_id: settings.node_id,
            cluster_id: identity.cluster_id.clone(),
            region: name(&identity.region)?,
            founders,
            min_free_disk_bytes: settings.min_free_disk_bytes,
        },
    })
}

/// Opens the store. Returns it with the identity of its directory.
async fn open_store(settings: &NodeSettings, expected: pb::Identity) -> Result<(Arc<Store>, pb::Identity), StoreError> {
    let store_settings = StoreSettings {
        block_cache_bytes: settings.block_cache_bytes,
        write_buffer_bytes: settings.write_buffer_bytes,
    };
    let spare_files = platform::open_file_limit().saturating_sub(settings.max_connections as u64);
    let memory = platform::Machine::detect().memory;
    let resources = StoreResources::new(settings.background_threads, spare_files).with_memory(memory);
    let (path, partitions) = (settings.data_dir.clone(), partitions(&expected)?);
    let opened =
        platform::run_blocking(move || Store::open_with(&path, &store_settings, resources, partitions, expected));
    let (store, identity) = opened.await.map_err(|error| StoreError::Disk(error.to_string()))??;
    Ok((Arc::new(store), identity))
}
