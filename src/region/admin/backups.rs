//! What a backup of this node needs from the region: positions that make sure that nothing is missing, and a copy of the
//! data directory.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::try_join_all;

use crate::clock::{self, Monotonic};
use crate::cluster_config::regions::{RegionState, is_created};
use crate::ids::{PartitionId, RegionName};
use crate::platform;
use crate::region::Region;
use crate::region::failure::{Cause, Failure, LONGEST_RETRY, from_propose_error, storage_failure, unexpected_reply};
use crate::store::LiveCopy;

impl Region {
    /// Whether only backups protect the cluster from the loss of a region.
    #[must_use]
    pub fn needs_backups(&self) -> bool {
        self.regions().values().filter(|region| region.state != RegionState::Removed).count() <= 1
    }

    /// Whether the cluster can be restored from the data of this node. It cannot while it gets its second region.
    #[must_use]
    pub fn is_restorable(&self) -> bool {
        let (regions, members) = (self.regions(), self.global_members().nodes);
        let first = self.settings.regions.first().map(RegionName::as_str);
        (self.is_single_region() && self.cluster_config().regions.is_empty())
            || self.settings.regions.len() > 1
            || members.values().any(|at| !at.region.is_empty() && Some(at.region.as_str()) != first)
            || regions.values().any(|region| region.state == RegionState::Removed && is_created(region))
    }

    /// Waits until this node has applied everything that the global groups had committed, if there are any.
    ///
    /// # Errors
    /// When no majority of the regions answers before `until`.
    pub async fn catch_up_global_groups(&self, until: Monotonic) -> Result<(), Failure> {
        let Some(global) = self.global() else { return Ok(()) };
        let reads = self.partition_count().all().map(|partition| global.propose(partition, None, until));
        try_join_all(reads).await.map(drop).map_err(from_propose_error)
    }

    /// Returns a log position of a partition that includes every operation that was answered before this call, if this
    /// node leads it; `until` bounds the wait for that.
    ///
    /// # Errors
    /// When this node does not lead, or no majority answers. Nothing was done.
    pub async fn latest_position(&self, partition: PartitionId, until: Monotonic) -> Result<u64, Failure> {
        let partition = self.partition_by_id(partition)?;
        let _leader = partition.wait_for_leader(until).await?;
        partition.group.confirm_read().await.map_err(from_propose_error)?;
        Ok(partition.group.position())
    }

    /// Waits until this node has applied a partition's log up to `position`.
    ///
    /// # Errors
    /// When it has not at `until`, or the partition has stopped here.
    pub async fn wait_applied(&self, partition: PartitionId, position: u64, until: Monotonic) -> Result<(), Failure> {
        let partition = self.partition_by_id(partition)?;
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

    /// Copies this node's data directory. `None` if another copy exists, or cannot be made at the moment.
    ///
    /// # Errors
    /// When the disk fails, or is nearly full.
    pub async fn copy_data(&self) -> Result<Option<LiveCopy>, Failure> {
        let store = Arc::clone(&self.store);
        let copied = platform::run_blocking(move || store.copy_live()).await;
        copied.map_err(|panicked| unexpected_reply(&panicked))?.map_err(|error| storage_failure(&error))
    }

    /// Records that the backup which began at this time is stored and verified.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn confirm_backup(&self, created_unix_ms: u64) -> Result<(), Failure> {
        let (store, created_unix_ms) = (Arc::clone(&self.store), created_unix_ms.min(clock::wall_unix_ms()));
        let written = platform::run_blocking(move || store.set_last_backup(created_unix_ms)).await;
        written.map_err(|panicked| unexpected_reply(&panicked))?.map_err(|error| storage_failure(&error))
    }

    /// The age of the last confirmed backup of this node, if the cluster has backups. Blocks.
    #[must_use]
    pub fn backup_age_ms(&self) -> Option<u64> {
        let created = self.store.last_backup().filter(|_| self.is_restorable())?;
        Some(clock::wall_unix_ms().saturating_sub(created))
    }

    /// Free bytes on the data disk below which no grant is made.
    #[must_use]
    pub const fn min_free_disk_bytes(&self) -> u64 {
        self.settings.min_free_disk_bytes
    }

    /// Fails if the data disk is nearly full.
    ///
    /// # Errors
    /// [`Failure::DiskLow`].
    pub fn check_free_disk(&self) -> Result<(), Failure> {
        let free_bytes = self.free_disk_bytes.load(Ordering::Relaxed);
        let least_bytes = self.settings.min_free_disk_bytes;
        if free_bytes < least_bytes { Err(Failure::DiskLow { free_bytes, least_bytes }) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::fixture::{Fixture, grant_operation, in_ms, open_operation, test_deadline};

    #[tokio::test]
    async fn a_node_that_is_behind_says_so() {
        let (first, node) = (PartitionId(0), Fixture::sole_voter().await);
        let position = node.region.latest_position(first, test_deadline()).await.unwrap();
        node.region.wait_applied(first, position, test_deadline()).await.unwrap();
        let behind = node.region.wait_applied(first, position + 1_000, in_ms(20)).await;
        assert!(behind.is_err_and(|failure| failure.to_string().contains("use another node")));
    }

    #[tokio::test]
    async fn only_the_leader_knows_the_latest_position() {
        let node = Fixture::follower(vec![open_operation(), grant_operation("a")]).await;
        let refused = node.region.latest_position(PartitionId(0), in_ms(20)).await;
        assert!(matches!(refused, Err(Failure::NotLeader { leader: Some(2) })), "{refused:?}");
    }

    #[tokio::test]
    async fn a_cluster_is_not_restorable_while_it_gets_its_second_region() {
        assert!(Fixture::extensible(1).await.region.is_restorable());
        assert!(!Fixture::with_second_region().await.region.is_restorable());
    }
}
