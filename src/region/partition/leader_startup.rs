//! Startup of a partition's leader: applies everything that was committed before, opens the first epochs and creates
//! the cluster key if there are none, and starts all running leases again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::JoinSet;

use crate::base::clock;
use crate::base::ids::{Epoch, HomeId, PartitionId};
use crate::base::platform;
use crate::base::time::LogTime;
use crate::consensus::raft::ProposeError;
use crate::region::Region;
use crate::region::admin::protection::own_command;
use crate::region::homes::controller::HomeController;
use crate::region::homes::shipper::StreamKind;
use crate::region::keys::voter;
use crate::region::leader::grant_leases::GrantLeases;
use crate::region::leader::{PartitionLeader, TermGuard, run_while_leading};
use crate::region::partition::Partition;
use crate::region::partition::{doubt_watch, maintenance};
use crate::rules::cluster_config::protection::ProtectionChange;
use crate::rules::reservation::Record;
use crate::storage::codec::batch::LogOperation;
use crate::storage::store::StoreError;

/// Maximum wait for the global group to accept a cluster key.
const CLUSTER_KEY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for the global group: a round trip between regions and some more. It is short, since that group may
/// have no leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(400);

/// When a startup that failed is tried again, if leadership has not changed by then.
const RETRY: Duration = Duration::from_millis(100);

/// How often a leader checks whether the cluster has a new home.
const HOMES_POLL: Duration = Duration::from_secs(1);

/// Why a partition is not served yet.
#[derive(Debug, thiserror::Error)]
enum StartupError {
    /// A proposal failed. Temporary.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// A new log has no time yet: the clocks of a majority are not known.
    #[error("log time is not known yet: this node has not received the clocks of a majority of the voters")]
    NoLogTime,
    /// The partition replicates to other regions, and this node was started without global groups.
    #[error("the cluster has several regions now, and this node was started without global groups: restart it")]
    NoGlobalGroups,
    /// The system has no randomness for a cluster key.
    #[error("cannot generate a cluster key: {0}")]
    Secret(std::io::Error),
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Region {
    /// Serves a partition whenever this node leads it, for as long as the node runs.
    pub(crate) async fn serve_when_leading(self: Arc<Self>, partition: Partition) {
        run_while_leading(partition.group.leadership(), |term| self.lead(&partition, term)).await;
    }

    /// Serves a partition in one term, until it is dropped. Returns only if the partition has stopped on this node.
    async fn lead(self: &Arc<Self>, partition: &Partition, term: u64) {
        let (leader, _term) = loop {
            match self.prepare_to_serve(partition, term).await {
                Ok(prepared) => break prepared,
                Err(error @ (StartupError::Store(_) | StartupError::NoGlobalGroups)) => {
                    return partition.group.stop_serving(&error.to_string());
                }
                Err(error @ (StartupError::Propose(_) | StartupError::NoLogTime | StartupError::Secret(_))) => {
                    tracing::debug!(partition = %partition.id(), term, %error, "a partition is not served yet");
                    if partition.group.stop_reason().is_some() {
                        return;
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
        };
        partition.slot.serve(&leader);
        tracing::info!(partition = %partition.id(), term, held = partition.keys_in_progress(), "serving a partition");
        let mut tasks = JoinSet::new();
        tasks
            .spawn(maintenance::lapse_leases(partition.clone(), Arc::clone(&leader), Arc::clone(&self.config)).boxed());
        let (accepts_clock_jump, turn) = (self.settings.accept_clock_jump, Arc::clone(&self.sweep_permit));
        tasks.spawn(maintenance::maintain(partition.clone(), accepts_clock_jump, turn).boxed());
        if let Some(view) = &partition.global_view {
            tasks.spawn(voter::clean_up_votes(partition.clone(), Arc::clone(view), Arc::clone(&leader)).boxed());
            tasks.spawn(doubt_watch::watch(partition.clone(), Arc::clone(view), Arc::clone(&leader)).boxed());
        }
        let mut homes = BTreeSet::new();
        loop {
            // A region that is added brings a home.
            for controller in self.home_controllers(partition, &leader) {
                if homes.insert(controller.home.clone()) {
                    tasks.spawn(controller.clone().ship(StreamKind::Epochs).boxed());
                    tasks.spawn(controller.clone().ship_local().boxed());
                    tasks.spawn(controller.run().boxed());
                }
            }
            match tokio::time::timeout(clock::until_beat(HOMES_POLL), tasks.join_next()).await {
                Ok(None) => return,
                Ok(Some(Err(error))) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Ok(Some(_)) | Err(_) => {}
            }
        }
    }

    /// The controllers of the partition's homes, one for each. The region with the home's name is preferred, then the
    /// others in their configured order. The home of an added region begins with that region alone: the others add
    /// themselves.
    pub(crate) fn home_controllers(&self, partition: &Partition, leader: &Arc<PartitionLeader>) -> Vec<HomeController> {
        let Some(view) = &partition.global_view else { return Vec::new() };
        let controller = |home: &HomeId| {
            let is_added = !self.config.homes.hashed().contains(home);
            let mut order = if is_added { vec![home.region()] } else { self.settings.regions.clone() };
            order.sort_by_key(|region| region.as_str() != home.as_str());
            let (global_view, policies) = (Arc::clone(view), Arc::clone(&self.config.policies));
            let (partition, leader, home) = (partition.clone(), Arc::clone(leader), home.clone());
            HomeController { partition, leader, global_view, policies, home, order }
        };
        self.config.homes.all().iter().map(controller).collect()
    }

    async fn prepare_to_serve<'a>(
        &self,
        partition: &'a Partition,
        term: u64,
    ) -> Result<(Arc<PartitionLeader>, TermGuard<'a>), StartupError> {
        partition.catch_up().await?;
        partition.wait_for_log_time().await?;
        partition.sync_global_view().await;
        let has_streams = partition.group.state().has_streams();
        if has_streams && partition.global_view.is_none() {
            return Err(StartupError::NoGlobalGroups);
        }
        // In a multi-region cluster the acting region's controller opens the epoch.
        for home in self.config.homes.hashed().iter().filter(|_| partition.global_view.is_none()) {
            if partition.group.open_epoch(home).is_none() {
                let open = LogOperation::Open {
                    home: home.clone(),
                    epoch: Epoch::FIRST,
                    incarnation: 1,
                    hides_until: LogTime::default(),
                };
                partition.group.propose(open).await?;
            }
        }
        if partition.id() == PartitionId(0) {
            self.set_version(partition).await?;
            if self.config.client.group().state().cluster_keys.is_empty() {
                self.create_first_keys(partition).await?;
            }
            self.keys.refresh_cluster_keys();
        }
        let leader = PartitionLeader::new(term);
        let guard = partition.slot.begin(&leader);
        let (restarting, leases) = (partition.clone(), Arc::clone(&leader));
        let restarted = platform::run_blocking(move || restarting.restart_leases(&leases.grant_leases)).await;
        restarted.map_err(|error| StoreError::Disk(error.to_string()))??;
        Ok((leader, guard))
    }

    /// Creates the first cluster key. With a root key the keyring comes before it, so that nothing is ever stored in
    /// plaintext. If several regions propose keys, the first entry counts.
    async fn create_first_keys(&self, first: &Partition) -> Result<(), StartupError> {
        let keyring =
            self.protection().rotation().map_err(|error| StartupError::Secret(std::io::Error::other(error)))?;
        let keyring = keyring.filter(|change| {
            change.expected_last_key_id == 0 && change.root.as_ref().is_some_and(|root| root.first_cluster_key == 1)
        });
        let keyring = keyring.map(|change| LogOperation::Config(Box::new(own_command(ProtectionChange::Keys(change)))));
        let secret = (self.settings.generate_secret)().map_err(StartupError::Secret)?;
        for operation in
            keyring.into_iter().chain([LogOperation::RotateClusterKey { key_id: 1, secret, signature: None }])
        {
            match &first.global_view {
                None => drop(first.group.propose(operation).await?),
                Some(view) => {
                    let until = clock::monotonic().plus(CLUSTER_KEY_TIMEOUT);
                    view.global.propose(first.id(), Some(operation), until).await?;
                }
            }
        }
        Ok(())
    }
}

impl Partition {
    /// Waits until everything that was committed before this node led is applied, by committing an entry of its own.
    async fn catch_up(&self) -> Result<(), ProposeError> {
        self.group.propose(LogOperation::Tick).await?;
        Ok(())
    }

    /// Waits until this node has applied what the global group has committed, since the previous leader may have
    /// replayed it (R7). If that group has no leader or is not reached in time, the startup continues with what is
    /// applied here.
    async fn sync_global_view(&self) {
        let Some(view) = self.global_view.as_ref().filter(|view| view.global.is_initialized()) else { return };
        let applied = view.global.propose(self.id(), None, clock::monotonic().plus(CATCH_UP_TIMEOUT));
        if !matches!(tokio::time::timeout(CATCH_UP_TIMEOUT, applied).await, Ok(Ok(_))) {
            tracing::debug!(partition = %self.id(), "serving without the latest state of the global group");
        }
    }

    /// Makes sure that log time has begun. A record that is completed before would expire as soon as it does.
    async fn wait_for_log_time(&self) -> Result<(), StartupError> {
        if self.group.state().log_time == LogTime::default() {
            self.group.propose(LogOperation::Tick).await?;
        }
        if self.group.state().log_time == LogTime::default() { Err(StartupError::NoLogTime) } else { Ok(()) }
    }

    /// Starts the leases of the grants that were made before this node led.
    fn restart_leases(&self, leases: &GrantLeases) -> Result<(), StoreError> {
        let now = clock::monotonic();
        for key in self.group.store().keys_in_progress()? {
            if let Some(holding) = self.group.record(&key)?.as_ref().and_then(Record::active_grant) {
                leases.load(key, holding, now);
            }
        }
        leases.finish_loading();
        Ok(())
    }
}
