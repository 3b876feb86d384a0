//! This node's part of a region. [`Region`] starts and stops its partitions, and hands out the services on them.
//!
//! | folder | subject |
//! |---|---|
//! | [`keys`] | calls on keys, whose types are in [`calls`] and [`failure`] |
//! | [`admission`] | limits on new grants |
//! | [`config`] | the cluster configuration |
//! | [`queries`], [`admin`] | what services and operators read and change besides keys |
//! | `partition`, `leader` | one partition on this node; one term in which the node leads it |
//! | `homes` | epochs, home leases and replication |

pub(crate) mod admin;
pub(crate) mod admission;
pub(crate) mod calls;
pub(crate) mod config;
pub(crate) mod failure;
#[cfg(test)]
pub(crate) mod fixture;
mod homes;
pub mod keys;
mod leader;
mod partition;
pub(crate) mod queries;
mod services;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;

pub(crate) use self::settings::RegionSettings;
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{GroupId, PartitionCount, PartitionId, RecordKey, RegionName};
use crate::base::limits;
use crate::base::peer_proto::v1::ProtectionReport;
use crate::consensus::global_groups::{GlobalGroups, Replica};
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Group, GroupSettings, LogHandle};
use crate::region::admin::evidence::ReportState;
use crate::region::admission::fair_share::FairSemaphore;
use crate::region::calls::KeyLocation;
use crate::region::config::home_resolver::HomeResolver;
use crate::region::config::service::ConfigService;
use crate::region::config::vault_cache::VaultCache;
use crate::region::failure::{Cause, Failure, LONGEST_RETRY, LeaderNode, from_propose_error};
use crate::region::keys::KeyService;
use crate::region::leader::LeaderSlot;
use crate::region::partition::global_view::GlobalView;
use crate::region::partition::remote_voters::RemoteVoters;
use crate::region::partition::{Partition, Partitions};
use crate::storage::store::{Store, StoreError};

/// How often a start checks whether a partition has stopped.
const STOP_POLL: Duration = Duration::from_millis(200);

/// The nodes of the region, and the leaders of its partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// Every member by number, with the address of its public API.
    pub nodes: BTreeMap<u64, String>,
    /// The leader of each partition, in order, as far as this node knows.
    pub leaders: Vec<Option<u64>>,
}

/// This node's part of a region.
pub struct Region {
    settings: RegionSettings,
    keys: KeyService,
    config: Arc<ConfigService>,
    /// `None` if this node has no replicas of global groups.
    global: Option<Arc<GlobalGroups>>,
    /// The cluster has further regions by now, but this node has no replicas for the global groups.
    is_excluded: AtomicBool,
    /// This node lacks entries that were committed while it did not run.
    is_catching_up: AtomicBool,
    /// Limits the node to one sweep at a time, over all partitions.
    sweep_permit: Arc<Semaphore>,
    /// When the node may read for a list of keys again. Locked while it does.
    next_list_read: Arc<Mutex<Monotonic>>,
    watch_permits: Semaphore,
    reports: ReportState,
    protection_report: std::sync::Mutex<ProtectionReport>,
    partitions: Partitions,
    store: Arc<Store>,
    peers: Arc<Peers>,
}

impl Region {
    /// Starts every partition. `tasks` owns the background tasks.
    ///
    /// # Errors
    /// When the disk fails, stored data is damaged, or a group does not start.
    pub async fn start(
        settings: RegionSettings,
        store: Arc<Store>,
        log: &LogHandle,
        peers: Arc<Peers>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Arc<Self>, StoreError> {
        let homes = HomeResolver::new(settings.homes.clone(), settings.tenants)
            .ok_or_else(|| StoreError::Damaged("a cluster needs at least one home".to_owned()))?;
        let (homes, vaults) = (Arc::new(homes), Arc::new(VaultCache::new(settings.root_keys.clone())));
        let waiting = FairSemaphore::new(limits::MAX_WAITERS);
        let global = match settings.regions.is_empty() {
            true => None,
            false => {
                // `node/bootstrap.rs` initializes the groups once the nodes of all regions have replied.
                let group = GroupSettings { founders: BTreeMap::new(), ..settings.group.clone() };
                let peers = Arc::clone(&peers);
                Some(GlobalGroups::start(&group, settings.partitions, &store, log, peers, tasks).await?)
            }
        };
        let (mut partitions, voters) = (Vec::new(), Arc::new(RemoteVoters::new(Arc::clone(&peers))));
        let slots: Vec<Arc<LeaderSlot>> = settings.partitions.all().map(|_| Arc::default()).collect();
        let stores = settings.partitions.all().map(|id| store.group(GroupId::regional(id)));
        let pauses = Arc::<admission::pauses::NodePauses>::default();
        let hooks = slots.iter().map(|slot| {
            let pauses = Arc::clone(&pauses);
            slot.hooks(move |changes| pauses.observe(changes))
        });
        let groups = stores.zip(hooks).collect();
        for (group, slot) in Group::start_all(groups, &settings.group, log, &peers, tasks).await?.into_iter().zip(slots)
        {
            let me = (&settings.region, settings.single_region_until());
            let global_view =
                global.as_ref().and_then(|global| GlobalView::new(global, group.partition(), me, &voters, &homes));
            let (wait_permits, homes) = (Arc::clone(&waiting), Arc::clone(&homes));
            partitions.push(Partition { group, slot, wait_permits, homes, vaults: Arc::clone(&vaults), global_view });
        }
        let first = partitions.first().ok_or_else(|| StoreError::Damaged("a cluster has no partitions".to_owned()))?;
        let config = Arc::new(ConfigService::new(&settings, first));
        let partitions = Partitions { all: partitions.into(), count: settings.partitions };
        let root_key_id = settings.root_keys.first().map(|id| id.0);
        let region = Arc::new(Self {
            keys: KeyService::new(&settings, partitions.clone(), Arc::clone(&config), Arc::clone(&peers), pauses),
            settings,
            config,
            global,
            is_excluded: AtomicBool::new(false),
            is_catching_up: AtomicBool::new(false),
            sweep_permit: Arc::new(Semaphore::new(1)),
            next_list_read: Arc::new(Mutex::new(clock::monotonic())),
            watch_permits: Semaphore::new(limits::MAX_WATCHES),
            reports: ReportState::default(),
            protection_report: ProtectionReport { root_key_id, ..ProtectionReport::default() }.into(),
            partitions,
            store,
            peers,
        });
        region.disk().measure(&region.store);
        for partition in region.partitions.iter() {
            tasks.spawn(Arc::clone(&region).serve_when_leading(partition.clone()).boxed());
            tasks.spawn(partition.clone().take_snapshots().boxed());
        }
        if region.global.is_some() {
            tasks.spawn(voters.keep_streams_open().boxed());
        }
        tasks.spawn(Arc::clone(&region).monitor().boxed());
        tasks.spawn(Arc::clone(&region).monitor_disk().boxed());
        Ok(region)
    }

    /// Waits until this node serves every partition. For a node that is the only voter of its partitions.
    ///
    /// # Errors
    /// When a partition stops before it is served.
    pub(crate) async fn wait_until_serving(&self) -> Result<(), StoreError> {
        for partition in self.partitions.iter() {
            // A partition that stops does not notify, so the state is polled as well.
            while tokio::time::timeout(STOP_POLL, partition.slot.wait_for_leader()).await.is_err() {
                if let Some(reason) = partition.group.stop_reason() {
                    return Err(StoreError::Disk(reason.to_owned()));
                }
            }
        }
        Ok(())
    }

    /// The global groups, if the cluster has them.
    #[must_use]
    pub fn global(&self) -> Option<&Arc<GlobalGroups>> {
        self.global.as_ref()
    }

    /// The regional groups of all partitions, ordered by partition.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.partitions.iter().map(|partition| &partition.group)
    }

    /// The regional groups, and the global ones unless the cluster is single-region.
    pub fn all_groups(&self) -> impl Iterator<Item = &Group> {
        let global = self.global.iter().filter(|_| !self.is_single_region());
        self.groups().chain(global.flat_map(|global| global.replicas().map(Replica::group)))
    }

    /// The regional group of a partition.
    #[must_use]
    pub fn group(&self, partition: PartitionId) -> Option<&Group> {
        self.partitions.get(usize::from(partition.0)).map(|partition| &partition.group)
    }

    /// Number of partitions of the cluster.
    #[must_use]
    pub(crate) fn partition_count(&self) -> PartitionCount {
        self.settings.partitions
    }

    /// The current epoch of every home in every partition.
    #[must_use]
    pub fn epochs(&self) -> Vec<KeyLocation> {
        let homes = self.config.homes.all();
        let places = self.partitions.iter().flat_map(|partition| {
            homes.iter().filter_map(|home| {
                let epoch = match partition.shared_view(home) {
                    None => partition.group.open_epoch(home)?,
                    Some(view) => view.epoch(home)?,
                };
                Some(partition.location(home.clone(), epoch))
            })
        });
        places.collect()
    }

    /// Why this node has stopped serving, once every partition has stopped.
    #[must_use]
    pub fn stopped(&self) -> Option<String> {
        let reasons: Option<Vec<&str>> =
            self.partitions.iter().map(|partition| partition.group.stop_reason()).collect();
        reasons?.first().map(|reason| (*reason).to_owned())
    }

    /// Whether every group has applied again what it had applied when this node started.
    #[must_use]
    pub(crate) fn is_recovered(&self) -> bool {
        let global = self.global.iter().flat_map(|global| global.replicas()).map(Replica::group);
        self.partitions.iter().map(|partition| &partition.group).chain(global).all(Group::is_recovered)
    }

    /// Stops every group. Acknowledged writes are already on the disk.
    pub async fn shutdown(&self) {
        for partition in self.partitions.iter() {
            partition.group.shutdown().await;
        }
        if let Some(global) = &self.global {
            global.shutdown().await;
        }
    }

    /// The name of this region.
    #[must_use]
    pub fn name(&self) -> &RegionName {
        &self.settings.region
    }

    /// The number of this node.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.settings.group.node_id
    }

    /// The nodes of the region, and the leaders of its partitions.
    #[must_use]
    pub fn topology(&self) -> Topology {
        let mut nodes = BTreeMap::new();
        for partition in self.partitions.iter() {
            nodes.extend(partition.group.members().nodes.into_iter().map(|(id, at)| (id, at.api)));
        }
        let leaders = self.partitions.iter().map(|partition| partition.group.leader().leader).collect();
        Topology { nodes, leaders }
    }

    /// A node's number and the address of its public API, for clients.
    #[must_use]
    pub(crate) fn leader_node(&self, node_id: u64) -> LeaderNode {
        LeaderNode { node_id, api: self.peers.node(node_id).map(|node| node.api).unwrap_or_default() }
    }

    /// The nodes of another region that are members of a partition's global group.
    #[must_use]
    pub(crate) fn region_members(&self, partition: PartitionId, region: &RegionName) -> Vec<u64> {
        let members =
            self.global().and_then(|global| global.replica(partition)).map(|replica| replica.group().members());
        let nodes = members.map(|members| members.nodes).unwrap_or_default();
        nodes.into_iter().filter(|(_, at)| at.region == region.as_str()).map(|(node_id, _)| node_id).collect()
    }

    /// Whether there are no global groups, and none are to be created yet.
    #[must_use]
    pub fn is_single_region(&self) -> bool {
        self.expansion().was_single_region() && self.expansion().global_founders().is_empty()
    }

    /// Returns a log position of a partition that includes every operation that was answered before this call, if this
    /// node leads it; `until` bounds the wait for that.
    ///
    /// # Errors
    /// When this node does not lead, or no majority answers. Nothing was done.
    pub(crate) async fn latest_position(&self, partition: PartitionId, until: Monotonic) -> Result<u64, Failure> {
        let partition = self.partitions.by_id(partition)?;
        let _leader = partition.wait_for_leader(until).await?;
        partition.group.confirm_read().await.map_err(from_propose_error)?;
        Ok(partition.group.position())
    }

    /// Waits until this node has applied a partition's log up to `position`.
    ///
    /// # Errors
    /// When it has not at `until`, or the partition has stopped here.
    pub(crate) async fn wait_applied(
        &self,
        partition: PartitionId,
        position: u64,
        until: Monotonic,
    ) -> Result<(), Failure> {
        let partition = self.partitions.by_id(partition)?;
        partition.check_running()?;
        let (applied, group) = (&partition.slot.watchers.applied, &partition.group);
        let caught_up = clock::wait_until(applied, until, || (group.position() >= position).then_some(())).await;
        caught_up.ok_or_else(|| {
            let reason = format!(
                "this node has applied partition {} up to entry {}, and {position} is committed: wait until it has \
                 caught up (`holdfast ctl members`), or use another node",
                partition.id(),
                group.position()
            );
            Cause::other(reason, LONGEST_RETRY).definite()
        })
    }

    /// The partition of a key.
    #[must_use]
    pub(crate) fn partition_of(&self, key: &RecordKey) -> PartitionId {
        self.partitions.id_of(key)
    }

    /// Whether a region acts for a home that may have registered a key, as this node has applied it.
    #[must_use]
    pub(crate) fn may_register_in(&self, key: Option<&RecordKey>, partition: PartitionId, region: &RegionName) -> bool {
        let homes = self.global().and_then(|global| global.replica(partition)).map(|replica| replica.group().homes());
        key.is_some_and(|key| key.time_ms().is_none())
            && homes.is_some_and(|homes| homes.values().any(|home| home.acting == *region && home.voting.is_some()))
    }
}
