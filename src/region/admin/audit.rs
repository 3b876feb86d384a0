//! Reads the audit logs, as this node has applied them.

use crate::base::ids::PartitionId;
use crate::consensus::raft::Group;
use crate::region::Region;
use crate::region::failure::{Failure, unexpected_reply};
use crate::rules::cluster_config::audit::AuditEntry;

/// The audit logs of the partitions.
#[derive(Clone, Copy)]
pub struct AuditLogs<'a> {
    pub(in crate::region) region: &'a Region,
}

impl<'a> AuditLogs<'a> {
    /// Returns entries of a partition's audit log from `from` on, as applied by this node. The number after the last
    /// partition selects the decisions of the global group, of which a single-region cluster has none. `None` if there
    /// is no such partition.
    ///
    /// # Errors
    /// When stored data cannot be read.
    pub(crate) fn entries(
        self,
        partition: PartitionId,
        from: u64,
        limit: usize,
    ) -> Result<Option<Vec<AuditEntry>>, Failure> {
        let Some(group) = self.group_of(partition) else {
            return Ok((usize::from(partition.0) == self.region.partitions.len()).then(Vec::new));
        };
        group.store().audit(from, limit).map(Some).map_err(|error| {
            group.stop_serving(&error.to_string());
            unexpected_reply(&error)
        })
    }

    /// The number that the next entry of a partition's audit log gets. Partitions are numbered as for [`Self::entries`].
    #[must_use]
    pub(crate) fn next_number(self, partition: PartitionId) -> u64 {
        self.group_of(partition).map_or(0, |group| group.state().next_audit)
    }

    fn group_of(self, partition: PartitionId) -> Option<&'a Group> {
        match usize::from(partition.0) == self.region.partitions.len() {
            true => Some(self.region.global.as_ref()?.replica(PartitionId(0))?.group()),
            false => self.region.group(partition),
        }
    }
}
