//! Which node of another region to call first for a partition. A call to a node that does not lead costs a round trip
//! between the regions, so the hints follow the nodes' periodic reports, and not only the answers to calls.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::base::ids::{PartitionId, RegionName};
use crate::base::peer_proto::v1::Vitals;

/// The hints by region, and there by partition.
#[derive(Debug, Default)]
pub(crate) struct LeaderHints(Mutex<HashMap<String, HashMap<PartitionId, Hint>>>);

#[derive(Clone, Copy, Debug, Default)]
struct Hint {
    node_id: Option<u64>,
    /// The latest term that a leader has reported. Its repeated reports do not replace what a call has found since.
    term: u64,
}

impl LeaderHints {
    pub(crate) fn get(&self, region: &RegionName, partition: PartitionId) -> Option<u64> {
        self.regions().get(region.as_str())?.get(&partition)?.node_id
    }

    /// Records what a call has found.
    pub(crate) fn set(&self, region: &RegionName, partition: PartitionId, node_id: Option<u64>) {
        if self.get(region, partition) != node_id {
            self.regions().entry(region.to_string()).or_default().entry(partition).or_default().node_id = node_id;
        }
    }

    /// Records the partitions that a node of `region` leads, according to its report.
    pub(super) fn observe(&self, region: String, node_id: u64, vitals: &Vitals) {
        let mut regions = self.regions();
        let hints = regions.entry(region).or_default();
        for (number, partition) in (0..).zip(&vitals.partitions).filter(|(_, partition)| partition.leads) {
            let hint = hints.entry(PartitionId(number)).or_default();
            if partition.term > hint.term {
                *hint = Hint { node_id: Some(node_id), term: partition.term };
            }
        }
    }

    fn regions(&self) -> MutexGuard<'_, HashMap<String, HashMap<PartitionId, Hint>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
