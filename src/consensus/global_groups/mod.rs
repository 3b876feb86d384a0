//! This node's replicas of the global groups, one for each partition, and proposals to them.
//!
//! Every node has a replica, as a voter or as a learner. What is read here may be outdated but never wrong, so callers
//! compare the epoch with their own. Proposals go to the leader of the group.
//!
//! The decisions of the groups are in `home`, what a region does with them is in `region`.

pub(crate) mod config_wire;
mod grant_rate;
mod maintenance;
mod preview;
mod propose;
mod replica;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::task::JoinSet;

pub(crate) use self::grant_rate::GrantRates;
pub(crate) use self::preview::Preview;
pub(crate) use self::replica::Replica;
use crate::base::ids::{GroupId, PartitionCount, PartitionId};
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, Group, GroupSettings, LogHandle, NodeId};
use crate::rules::cluster_config::ClusterConfig;
use crate::storage::store::{Store, StoreError};

/// This node's replicas of the global groups.
pub struct GlobalGroups {
    replicas: Vec<Replica>,
    peers: Arc<Peers>,
}

impl GlobalGroups {
    /// Starts the groups from their data on the disk. They are inactive until they are created.
    /// `tasks` owns the background tasks.
    ///
    /// # Errors
    /// If the disk fails, or stored data is damaged.
    pub(crate) async fn start(
        settings: &GroupSettings,
        partitions: PartitionCount,
        store: &Store,
        log: &LogHandle,
        peers: Arc<Peers>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Arc<Self>, StoreError> {
        let mut replicas = Vec::new();
        let (hooks, changes): (Vec<_>, Vec<_>) = partitions.all().map(|_| replica::hooks()).unzip();
        let groups = partitions.all().map(|id| store.group(GroupId::global(id))).zip(hooks).collect();
        for (group, changed) in Group::start_all(groups, settings, log, &peers, tasks).await?.into_iter().zip(changes) {
            let replica = Replica::new(group, changed);
            tasks.spawn(maintenance::maintain(replica.clone()).boxed());
            tasks.spawn(preview::maintain(replica.clone(), Arc::clone(&peers)).boxed());
            replicas.push(replica);
        }
        Ok(Arc::new(Self { replicas, peers }))
    }

    /// The other nodes.
    #[must_use]
    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Creates the groups with these voters. Existing ones stay as they are, so the call can be repeated after a
    /// failure.
    ///
    /// # Errors
    /// If a group does not accept the voters.
    pub(crate) async fn initialize(&self, members: &BTreeMap<NodeId, Address>) -> Result<(), StoreError> {
        let creating = join_all(self.replicas.iter().map(|replica| replica.group().initialize(members)));
        creating.await.into_iter().collect()
    }

    /// Whether all groups are created, as far as this node has applied their logs.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        self.replicas.iter().all(|replica| !replica.group().members().nodes.is_empty())
    }

    /// The cluster configuration, as this node has applied it.
    #[must_use]
    pub(crate) fn cluster_config(&self) -> Arc<ClusterConfig> {
        self.replicas.first().map(|first| first.group().cluster_config()).unwrap_or_default()
    }

    /// The replica of a partition's global group.
    #[must_use]
    pub fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.replicas.get(usize::from(partition.0))
    }

    /// All replicas, ordered by partition.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter()
    }

    /// Stops the groups.
    pub(crate) async fn shutdown(&self) {
        for replica in &self.replicas {
            replica.group().shutdown().await;
        }
    }
}
