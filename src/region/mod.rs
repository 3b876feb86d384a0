//! This node's part of a region: its partitions, their leases, the cluster keys that sign tokens, and maintenance
//! tasks.
//!
//! [`calls`] has the types of calls and outcomes. `serving_state` says whether this node serves a partition, and
//! `leader_startup` prepares a new leader to serve. `key_calls` and `partition` handle calls on one key. `grant_leases`
//! and `key_watchers` follow the changes that the state machine applies. `maintenance` runs the periodic tasks.
//! docs/ARCHITECTURE.md lists all files.

pub mod admin;
mod admission;
pub mod calls;
mod config;
pub mod failure;
#[cfg(test)]
pub(crate) mod fixture;
mod homes;
mod keys;
mod leader;
mod partition;
pub mod queries;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;

use crate::clock::{self, Monotonic};
use crate::cluster_config::Signature;
use crate::cluster_config::state::AllowedTenants;
use crate::cluster_config::version::ClusterVersion;
use crate::codec::batch::LogOperation;
use crate::global_groups::{GlobalGroups, Replica};
use crate::ids::{Epoch, GroupId, HomeId, PartitionCount, PartitionId, RegionName};
use crate::limits;
use crate::peers::Peers;
use crate::policy::Severity;
use crate::raft::{Group, GroupSettings, LogHandle, NodeId};
use crate::region::admin::evidence::ReportState;
use crate::region::admin::status::{GroupState, GroupStatus, Role, Status};
use crate::region::admission::client_anomalies::AnomalyDetector;
use crate::region::admission::fair_share::FairSemaphore;
use crate::region::admission::quotas::Admission;
use crate::region::admission::rate_limit::KeyRateLimiter;
use crate::region::calls::KeyLocation;
use crate::region::config::client::ConfigClient;
use crate::region::config::home_resolver::HomeResolver;
use crate::region::config::policy_cache::PolicyCache;
use crate::region::failure::{Failure, InvalidInput, config_being_copied, from_propose_error, unexpected_reply};
use crate::region::keys::token_signer::TokenSigner;
use crate::region::leader::LeaderSlot;
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::region::partition::remote_voters::RemoteVoters;
use crate::store::{Store, StoreError};
use crate::time::LogTime;

/// How often a start checks whether a partition has stopped.
const STOP_POLL: Duration = Duration::from_millis(200);

/// Settings of a region.
#[derive(Clone, Debug)]
pub struct RegionSettings {
    /// The region's name.
    pub region: RegionName,
    /// The homes with which the cluster was created.
    pub homes: Vec<HomeId>,
    /// Number of partitions of the cluster.
    pub partitions: PartitionCount,
    /// The regions with which the cluster was created. Empty if this node has no replicas of global groups.
    pub regions: Vec<RegionName>,
    /// Which tenants may have keys.
    pub tenants: AllowedTenants,
    /// The severity whose defaults apply to endpoints that no policy names.
    pub default_severity: Severity,
    /// Version of the fingerprints that are computed for new keys: 1 or 2. `None` follows the cluster's version.
    pub fingerprint_version: Option<u32>,
    /// The newest version with which this node lets a new cluster start.
    pub initial_version: ClusterVersion,
    /// Free bytes on the data disk under which no grant is made.
    pub min_free_disk_bytes: u64,
    /// Accept a clock that jumped ahead by over an hour, without an operator.
    pub accept_clock_jump: bool,
    /// Generates the secret of a cluster key. Randomness is passed in.
    pub generate_secret: fn() -> std::io::Result<[u8; 32]>,
    /// Settings of the Raft groups.
    pub group: GroupSettings,
}

impl RegionSettings {
    /// The last epoch in which the region was the only one, if the cluster was created with it alone: no other region
    /// could take over from it.
    fn single_region_until(&self) -> Option<Epoch> {
        self.regions.iter().all(|region| *region == self.region).then_some(Epoch::FIRST)
    }
}

/// This node's part of a region.
pub struct Region {
    settings: RegionSettings,
    homes: Arc<HomeResolver>,
    config_client: ConfigClient,
    /// `None` if this node has no replicas of global groups.
    global: Option<Arc<GlobalGroups>>,
    /// The cluster has further regions by now, but this node has no replicas for the global groups.
    is_excluded: AtomicBool,
    /// This node lacks entries that were committed while it did not run.
    is_catching_up: AtomicBool,
    policies: Arc<PolicyCache>,
    admission: Admission,
    rates: KeyRateLimiter,
    anomaly_detector: AnomalyDetector,
    /// Limits the node to one sweep at a time, over all partitions.
    sweep_permit: Arc<Semaphore>,
    /// When the node may read for a list of keys again. Locked while it does.
    next_list_read: Arc<Mutex<Monotonic>>,
    watch_permits: Semaphore,
    reports: ReportState,
    partitions: Vec<Partition>,
    tokens: TokenSigner,
    store: Arc<Store>,
    free_disk_bytes: AtomicU64,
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
        let homes = Arc::new(homes);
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
        for id in settings.partitions.all() {
            let slot: Arc<LeaderSlot> = Arc::default();
            let group = Group::start(
                GroupId::regional(id),
                &settings.group,
                store.group(GroupId::regional(id)),
                log.clone(),
                slot.hooks(),
                Arc::clone(&peers),
                tasks,
            )
            .await?;
            let me = (&settings.region, settings.single_region_until());
            let global_view = global.as_ref().and_then(|global| GlobalView::new(global, id, me, &voters));
            let (wait_permits, homes) = (Arc::clone(&waiting), Arc::clone(&homes));
            partitions.push(Partition { group, slot, wait_permits, homes, global_view });
        }
        let first = partitions.first().ok_or_else(|| StoreError::Damaged("a cluster has no partitions".to_owned()))?;
        let config_client = ConfigClient::new(first);
        homes.set_config_owner(&config_client.owner);
        let policies = Arc::new(PolicyCache::new(settings.default_severity));
        let free_disk_bytes = AtomicU64::new(u64::MAX);
        let region = Arc::new(Self {
            settings,
            homes,
            config_client,
            global,
            is_excluded: AtomicBool::new(false),
            is_catching_up: AtomicBool::new(false),
            policies,
            admission: Admission::default(),
            rates: KeyRateLimiter::default(),
            anomaly_detector: AnomalyDetector::default(),
            sweep_permit: Arc::new(Semaphore::new(1)),
            next_list_read: Arc::new(Mutex::new(clock::monotonic())),
            watch_permits: Semaphore::new(limits::MAX_WATCHES),
            reports: ReportState::default(),
            partitions,
            tokens: TokenSigner::default(),
            store,
            free_disk_bytes,
            peers,
        });
        region.update_free_disk();
        for partition in &region.partitions {
            tasks.spawn(Arc::clone(&region).serve_when_leading(partition.clone()));
            tasks.spawn(partition.clone().take_snapshots());
        }
        tasks.spawn(Arc::clone(&region).monitor());
        Ok(region)
    }

    /// Waits until this node serves every partition. For a node that is the only voter of its partitions.
    ///
    /// # Errors
    /// When a partition stops before it is served.
    pub async fn wait_until_serving(&self) -> Result<(), StoreError> {
        for partition in &self.partitions {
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

    fn partitions(&self) -> &[Partition] {
        &self.partitions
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

    fn update_free_disk(&self) {
        // If the file system does not report free space, grants are not refused: a failed write still stops the node.
        let free = self.store.free_bytes().unwrap_or(u64::MAX);
        self.free_disk_bytes.store(free, Ordering::Relaxed);
    }

    /// Number of partitions of the cluster.
    #[must_use]
    pub fn partition_count(&self) -> PartitionCount {
        self.settings.partitions
    }

    /// The current epoch of every home in every partition.
    #[must_use]
    pub fn epochs(&self) -> Vec<KeyLocation> {
        let homes = self.homes.all();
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

    /// Status of this node and its groups.
    #[must_use]
    pub fn status(&self) -> Status {
        let free_disk_bytes = self.free_disk_bytes.load(Ordering::Relaxed);
        let least = self.settings.min_free_disk_bytes;
        Status {
            cluster_id: self.settings.group.cluster_id.clone(),
            node_id: self.settings.group.node_id,
            region: self.settings.region.clone(),
            partitions: self.settings.partitions.get().get(),
            groups: self.partitions.iter().map(|one| group_status(self.settings.group.node_id, one)).collect(),
            free_disk_bytes,
            refusing: (free_disk_bytes < least)
                .then(|| Failure::DiskLow { free_bytes: free_disk_bytes, least_bytes: least }.to_string()),
        }
    }

    /// Why this node has stopped serving, once every partition has stopped.
    #[must_use]
    pub fn stopped(&self) -> Option<String> {
        let reasons: Option<Vec<&str>> =
            self.partitions.iter().map(|partition| partition.group.stop_reason()).collect();
        reasons?.first().map(|reason| (*reason).to_owned())
    }

    /// Rotates the cluster key, if this node leads the first partition; `until` bounds the wait for that. `end_running`
    /// allows the rotation even if running grants may have tokens of the key that is removed. Returns the number of the
    /// new key.
    ///
    /// # Errors
    /// When there is no outcome; the failure says whether that is definite.
    pub async fn rotate_cluster_key(
        &self,
        signature: &Signature,
        end_running: bool,
        until: Monotonic,
    ) -> Result<u32, Failure> {
        // Apply all earlier decisions first, so that no other key gets the same number.
        let position = self.config_client.latest_position(until).await?;
        self.wait_config_applied(position, until).await?;
        let state = self.config_client.group().state();
        if let [current, _goes, ..] = state.cluster_keys.as_ref()
            && !end_running
        {
            // Measured in log time, as the key's creation is: while log time is held, the key stays new.
            let age_ms = state.log_time.unix_ms().saturating_sub(current.created_at.unix_ms());
            if age_ms < u64::from(*limits::LEASE_MS.end()) {
                return Err(Failure::Invalid(InvalidInput::ClusterKeyIsNew { age_ms }));
            }
        }
        self.tokens.update_keys(&state.cluster_keys);
        let key_id = self.tokens.current_key().unwrap_or_default().saturating_add(1);
        let secret = (self.settings.generate_secret)().map_err(|error| unexpected_reply(&error))?;
        let rotate = LogOperation::RotateClusterKey { key_id, secret, signature: Some(signature.clone()) };
        self.config_client.propose_internal(rotate, until).await?;
        let state = self.config_client.group().state();
        if state.cluster_keys.iter().all(|key| key.id != key_id) {
            return Err(config_being_copied());
        }
        self.tokens.update_keys(&state.cluster_keys);
        Ok(key_id)
    }

    /// Lets the log time of a partition follow this node's clock, if this node leads it; `until` bounds the wait for
    /// that.
    ///
    /// # Errors
    /// When there is no outcome; the failure says whether that is definite.
    pub async fn accept_clock(
        &self,
        partition: PartitionId,
        signature: &Signature,
        until: Monotonic,
    ) -> Result<LogTime, Failure> {
        let partition = self.partitions.get(usize::from(partition.0)).ok_or_else(|| unexpected_reply(&partition))?;
        let _leader = partition.wait_for_leader(until).await?;
        let (up_to_unix_ms, signature) = (clock::wall_unix_ms(), Some(signature.clone()));
        partition.propose(LogOperation::AcceptClock { up_to_unix_ms, signature }).await?;
        if let Some(global) = self.global.as_ref().filter(|_| !self.is_single_region()) {
            let accept = LogOperation::AcceptClock { up_to_unix_ms, signature: None };
            let accepted = global.propose(partition.id(), Some(accept), until).await;
            accepted.map_err(|error| from_propose_error(error).into_indefinite())?;
        }
        Ok(partition.group.state().log_time)
    }

    /// Whether every group has applied again what it had applied when this node started.
    #[must_use]
    pub fn is_recovered(&self) -> bool {
        let global = self.global.iter().flat_map(|global| global.replicas()).map(Replica::group);
        self.partitions.iter().map(|partition| &partition.group).chain(global).all(Group::is_recovered)
    }

    /// Stops every group. Acknowledged writes are already on the disk.
    pub async fn shutdown(&self) {
        for partition in &self.partitions {
            partition.group.shutdown().await;
        }
        if let Some(global) = &self.global {
            global.shutdown().await;
        }
    }
}

fn group_status(node_id: NodeId, partition: &Partition) -> GroupStatus {
    let progress = partition.group.progress();
    let (state, now) = (partition.group.state(), partition.group.leader());
    GroupStatus {
        partition: partition.id(),
        role: Role::of(node_id, now, &partition.group.members(), partition.group.stop_reason().is_some()),
        leader: now.leader,
        state: partition
            .group
            .stop_reason()
            .map_or(GroupState::Serving, |reason| GroupState::Stopped(reason.to_owned())),
        term: progress.term,
        last_log_index: progress.last_log_index,
        applied_index: progress.applied_index,
        snapshot_index: progress.snapshot_index,
        purged_index: progress.purged_index,
        log_time: state.log_time,
        clock_held: partition.is_clock_held(),
        held_keys: u64::try_from(partition.held_keys()).unwrap_or(u64::MAX),
    }
}
