//! Adds global groups to a single-region cluster that is to get a second region: the region's voters create them, and
//! they inherit the cluster configuration and the reported traffic.
//!
//! Each home follows on its own, as soon as its group exists. The node decides when each step is due.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::base::clock::Monotonic;
use crate::base::ids::{HomeId, PartitionId};
use crate::base::limits;
use crate::consensus::global_groups::GlobalGroups;
use crate::consensus::raft::{Address, NodeId};
use crate::region::Region;
use crate::region::failure::{Failure, from_propose_error, storage_failure};
use crate::region::partition::Partition;
use crate::rules::multi_region::Home;
use crate::storage::codec::batch::LogOperation;
use crate::storage::store::StoredRow;

/// The way from a single region to several.
#[derive(Clone, Copy)]
pub(crate) struct Expansion<'a> {
    pub(in crate::region) region: &'a Region,
}

impl<'a> Expansion<'a> {
    fn first_partition(self) -> Option<&'a Partition> {
        self.region.partitions.first()
    }

    /// Whether this region was ever the only one.
    #[must_use]
    pub(crate) fn was_single_region(self) -> bool {
        self.region.config.client.owner.was_single_region
    }

    /// Whether a region is being added, and this node has to be restarted before it can take part in the global groups.
    #[must_use]
    pub(crate) fn needs_restart(self) -> bool {
        self.region.global.is_none()
            && (self.region.is_excluded.load(Ordering::Relaxed) || !self.region.cluster_config().regions.is_empty())
    }

    /// Called when another node refers to a global group. If this node has none, it was disconnected while regions were
    /// added, or its disk is from before: it stops serving, since another region may act by now.
    pub(crate) fn stop_if_excluded(self) {
        if self.region.global.is_some() {
            return;
        }
        self.region.is_excluded.store(true, Ordering::Relaxed);
        for group in self.region.groups() {
            group.stop_serving(
                "the cluster has several regions now, and this node was started without global groups: restart it",
            );
        }
    }

    /// Whether the global group decides the cluster configuration, as far as this node has applied it.
    #[must_use]
    pub(crate) fn has_global_config(self) -> bool {
        let group = self.region.config.client.group();
        group.id().is_global() && !group.state().cluster_keys.is_empty()
    }

    /// Whether this node serves partition 0, whose leader executes the steps of this module.
    #[must_use]
    pub(crate) fn leads_first_partition(self) -> bool {
        self.first_partition().is_some_and(|first| first.slot.is_serving())
    }

    /// The voters that create the global groups. Empty if that is not decided, or if the cluster was created with
    /// several regions.
    #[must_use]
    pub(crate) fn global_founders(self) -> BTreeMap<NodeId, Address> {
        let state = self.first_partition().map(|first| first.group.state()).unwrap_or_default();
        state.founders.iter().map(|node| (node.node_id, node.into())).collect()
    }

    /// Lets this region's voters create the global groups. All nodes of the region have to be ready for them.
    ///
    /// # Errors
    /// If this node does not lead partition 0, or there is no outcome.
    pub(crate) async fn start(self, until: Monotonic) -> Result<(), Failure> {
        let Some(first) = self.first_partition() else { return Ok(()) };
        let _leader = first.wait_for_leader(until).await?;
        first.propose(LogOperation::PrepareExpansion).await.map(drop)
    }

    /// Copies traffic and cluster configuration into the global group. The regional group does not change them any more.
    /// The regions come last: they mark the copy as complete.
    ///
    /// # Errors
    /// If there is no outcome. Another call repeats the copy.
    pub(crate) async fn copy_config(self, until: Monotonic) -> Result<(), Failure> {
        let (Some(first), Some(global)) = (self.first_partition(), &self.region.global) else { return Ok(()) };
        let _leader = first.wait_for_leader(until).await?;
        copy_traffic(first, global, until).await?;
        let (rows, regions) = first.read(first.group.store().config_rows())?;
        for rows in split_rows(rows) {
            propose(global, LogOperation::CopyConfig(rows), until).await?;
        }
        for key in first.group.state().cluster_keys.iter().rev() {
            let rotate = LogOperation::RotateClusterKey { key_id: key.id, secret: key.secret, signature: None };
            propose(global, rotate, until).await?;
        }
        propose(global, LogOperation::CopyConfig(regions), until).await
    }

    /// Why no other region can be added yet: the global groups lack grants from the time as a single region. Every rule
    /// between regions depends on these, so a node that does not know yet reports them as missing. `None` if they are
    /// complete.
    #[must_use]
    pub(crate) fn backfill_pending(self) -> Option<String> {
        if self.region.settings.regions.len() > 1 {
            // The cluster was created with several regions.
            return None;
        }
        let is_incomplete = |partition: &&Partition| {
            let known = |home: &HomeId| partition.global_view.as_ref().and_then(|view| view.replica.home(home));
            !self.region.config.homes.hashed().iter().all(|home| known(home).as_ref().is_some_and(is_backfilled))
        };
        let left = self.region.partitions.iter().filter(is_incomplete).count();
        (left > 0 || !self.has_global_config()).then(|| {
            format!(
                "{left} partitions still replicate what was granted while there was one region: wait until they have"
            )
        })
    }
}

/// Whether the global group has everything that was granted of a home while there was one region. That was in its
/// first epoch, in which no home lease is renewed.
fn is_backfilled(home: &Home) -> bool {
    home.renewed_in.is_some() && home.is_settled(home.first_epoch())
}

/// Copies the rows of traffic in the order of their keys. They can be millions, so it skips what an earlier call copied.
async fn copy_traffic(first: &Partition, global: &GlobalGroups, until: Monotonic) -> Result<(), Failure> {
    let Some(target) = global.replica(PartitionId(0)).map(|replica| replica.group().store()) else { return Ok(()) };
    let mut after: Option<Bytes> = None;
    loop {
        let page = first.read(first.group.store().traffic_rows(after.as_deref(), limits::TRAFFIC_ROWS_PER_COPY))?;
        let Some(last) = page.last().map(|(key, _)| key.clone()) else { return Ok(()) };
        if !target.has_row(&last).map_err(|error| storage_failure(&error))? {
            for rows in split_rows(page) {
                propose(global, LogOperation::CopyConfig(rows), until).await?;
            }
        }
        after = Some(last);
        tokio::task::yield_now().await;
    }
}

async fn propose(global: &GlobalGroups, operation: LogOperation, until: Monotonic) -> Result<(), Failure> {
    global.propose(PartitionId(0), Some(operation), until).await.map_err(from_propose_error)?;
    Ok(())
}

/// Splits rows into parts that each fit into one log entry.
fn split_rows(rows: Vec<StoredRow>) -> Vec<Vec<StoredRow>> {
    let (mut parts, mut bytes): (Vec<Vec<StoredRow>>, usize) = (Vec::new(), usize::MAX);
    for row in rows {
        let size = row.0.len().saturating_add(row.1.len());
        bytes = bytes.saturating_add(size);
        match parts.last_mut() {
            Some(part) if bytes <= limits::MAX_BATCH_BYTES => part.push(row),
            Some(_) | None => {
                parts.push(vec![row]);
                bytes = size;
            }
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_go_together_as_far_as_an_entry_has_room() {
        let row = |bytes: usize| (Bytes::new(), Bytes::from(vec![0; bytes]));
        let half = limits::MAX_BATCH_BYTES / 2;
        let parts = |sizes: &[usize]| {
            let parts = split_rows(sizes.iter().copied().map(row).collect());
            parts.into_iter().map(|part| part.len()).collect::<Vec<_>>()
        };
        assert!(parts(&[]).is_empty());
        assert_eq!(parts(&[1, half, half - 1, 1]), [3, 1]);
        assert_eq!(parts(&[1, 3 * half, 1]), [1, 1, 1], "a larger row gets an entry of its own");
    }
}
