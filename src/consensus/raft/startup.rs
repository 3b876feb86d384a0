//! Starts the groups of a node, together or one at a time.

use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::base::ids::GroupId;
use crate::base::limits;
use crate::consensus::peers::Peers;
use crate::consensus::raft::group::{Group, GroupSettings};
use crate::consensus::raft::log_thread::LogHandle;
use crate::consensus::state_machine::ApplyHooks;
use crate::storage::store::{GroupStore, StoreError};

impl Group {
    /// Starts groups, several at a time, and returns them in the same order. One after the other, each would wait alone for
    /// its syncs, and for the reads of the entries that it applies again.
    ///
    /// # Errors
    /// If the disk fails, stored data is damaged, or a group does not start.
    pub(crate) async fn start_all(
        groups: Vec<(GroupStore, ApplyHooks)>,
        settings: &GroupSettings,
        log: &LogHandle,
        peers: &Arc<Peers>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Vec<Self>, StoreError> {
        let (tasks, turns) = (&Mutex::new(tasks), &Semaphore::new(limits::MAX_STARTING_GROUPS));
        let start = |(store, hooks): (GroupStore, ApplyHooks)| async move {
            let _turn = turns.acquire().await;
            Self::start_beside_others(store.id(), settings, store, log.clone(), hooks, Arc::clone(peers), tasks).await
        };
        let starting = join_all(groups.into_iter().map(start));
        starting.await.into_iter().collect()
    }

    /// Starts one group from its data on disk. Does not wait for a leader: see [`Group::leadership`]. `tasks` owns the
    /// background tasks.
    ///
    /// # Errors
    /// If the disk fails, or stored data is damaged.
    pub async fn start(
        id: GroupId,
        settings: &GroupSettings,
        store: GroupStore,
        log: LogHandle,
        hooks: ApplyHooks,
        peers: Arc<Peers>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, StoreError> {
        Self::start_beside_others(id, settings, store, log, hooks, peers, &Mutex::new(tasks)).await
    }
}
