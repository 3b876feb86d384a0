//! What a backup of this node needs from the region: whether it can be restored, and a copy of the data directory.

use std::sync::Arc;

use futures_util::future::try_join_all;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{PartitionId, RegionName};
use crate::base::platform;
use crate::region::Region;
use crate::region::failure::{Failure, from_propose_error, storage_failure, unexpected_reply};
use crate::rules::cluster_config::positions::PositionOrigin;
use crate::rules::cluster_config::regions::{RegionState, is_created};
use crate::storage::backup::BackupOrigin;
use crate::storage::store::{self, LiveCopy};

/// Backups of this node.
#[derive(Clone, Copy)]
pub(crate) struct Backups<'a> {
    pub(in crate::region) region: &'a Region,
}

impl Backups<'_> {
    /// Whether only backups protect the cluster from the loss of a region.
    #[must_use]
    pub(crate) fn are_needed(self) -> bool {
        self.region.registry().regions().values().filter(|region| region.state != RegionState::Removed).count() <= 1
    }

    /// Whether the cluster can be restored from the data of this node. It cannot while it gets its second region.
    #[must_use]
    pub(crate) fn is_restorable(self) -> bool {
        let (regions, members) = (self.region.registry().regions(), self.region.registry().global_members().nodes);
        let first = self.region.settings.regions.first().map(RegionName::as_str);
        (self.region.is_single_region() && self.region.cluster_config().regions.is_empty())
            || self.region.settings.regions.len() > 1
            || members.values().any(|at| !at.region.is_empty() && Some(at.region.as_str()) != first)
            || regions.values().any(|region| region.state == RegionState::Removed && is_created(region))
    }

    /// Waits until this node has applied everything that the global groups had committed, if there are any.
    ///
    /// # Errors
    /// When no majority of the regions answers before `until`.
    pub(crate) async fn catch_up_global_groups(self, until: Monotonic) -> Result<(), Failure> {
        let Some(global) = self.region.global() else { return Ok(()) };
        let reads = self.region.partition_count().all().map(|partition| global.propose(partition, None, until));
        try_join_all(reads).await.map(drop).map_err(from_propose_error)
    }

    /// Copies this node's data directory. `None` if another copy exists, or cannot be made at the moment.
    ///
    /// # Errors
    /// When the disk fails, or is nearly full.
    pub(crate) async fn copy_data(self) -> Result<Option<LiveCopy>, Failure> {
        self.region.store.copy_applied().await.map_err(|error| storage_failure(&error))
    }

    /// What tells this copy from one of another cluster with the same id.
    pub(crate) fn origin(self, copy: &LiveCopy) -> Result<BackupOrigin, Failure> {
        let identity = store::read_identity(copy.path()).map_err(|error| storage_failure(&error))?;
        let groups = self.region.all_groups().filter(|group| group.partition() == PartitionId(0));
        let keys: Vec<_> = groups.flat_map(|group| group.state().cluster_keys.to_vec()).collect();
        let tracker = self.region.peers.runs();
        let log_end = tracker.mark().map_or(0, |mark| mark.log_end);
        let (disk, positions_from) = (identity.unwrap_or_default().disk, self.region.cluster_config().losses.origin.0);
        Ok(BackupOrigin::new(&keys, &disk, &tracker.to_stored().runs, log_end, positions_from))
    }

    /// Stops every tenant, because an earlier backup has keys that this node has lost. Does nothing if the positions no longer
    /// have that origin: then an operator has accepted the loss.
    pub(crate) fn report_loss(self, origin: PositionOrigin) {
        if origin.exists() && origin == self.region.cluster_config().losses.origin {
            let tenants = self.region.usage().by_tenant().into_keys().map(|tenant| (origin, tenant));
            self.region.keys().clients_ahead.unrecorded.send_modify(|stopped| stopped.extend(tenants));
        }
    }

    /// Records that a backup is being tried, so that its failure raises the alert.
    pub(crate) async fn announce(self) -> Result<(), Failure> {
        let store = Arc::clone(&self.region.store);
        let written = platform::run_blocking(move || store.expect_backups()).await;
        written.map_err(|panicked| unexpected_reply(&panicked))?.map_err(|error| storage_failure(&error))
    }

    /// Whether an operator has to learn that there is no backup: the cluster needs them, or one was tried.
    pub(crate) fn are_expected(self) -> bool {
        self.are_needed() || (self.is_restorable() && self.region.store.backup_record().is_expected)
    }

    /// Records that the backup which began at this time is stored and verified.
    ///
    /// # Errors
    /// When the disk fails.
    pub(crate) async fn confirm(self, created_unix_ms: u64) -> Result<(), Failure> {
        let (store, created_unix_ms) = (Arc::clone(&self.region.store), created_unix_ms.min(clock::wall_unix_ms()));
        let written = platform::run_blocking(move || store.set_last_backup(created_unix_ms)).await;
        written.map_err(|panicked| unexpected_reply(&panicked))?.map_err(|error| storage_failure(&error))
    }

    /// The age of the last confirmed backup of this node, if the cluster has backups.
    #[must_use]
    pub(crate) fn age_ms(self) -> Option<u64> {
        let created = self.region.store.backup_record().last_unix_ms.filter(|_| self.is_restorable())?;
        Some(clock::wall_unix_ms().saturating_sub(created))
    }
}

#[cfg(test)]
mod tests {
    use crate::region::fixture::Fixture;

    #[tokio::test]
    async fn a_cluster_is_not_restorable_while_it_gets_its_second_region() {
        assert!(Fixture::extensible(1).await.region.backups().is_restorable());
        assert!(!Fixture::with_second_region().await.region.backups().is_restorable());
    }
}
