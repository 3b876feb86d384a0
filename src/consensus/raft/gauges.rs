//! The gauges of a group, read for each scrape.

use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver as _};

use crate::consensus::raft::group::Group;
use crate::consensus::raft::types::NodeId;

/// The gauges of a group at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Gauges {
    /// On a leader: the number of entries that each other member lacks.
    pub lag: Vec<(NodeId, u64)>,
    /// On a leader with other voters: the time since a majority last acknowledged it.
    pub quorum_ack_age: Option<Duration>,
    /// Operations that wait for a batch.
    pub queued_operations: usize,
    /// Bytes of operations that wait or are in flight.
    pub queued_bytes: usize,
}

impl Group {
    /// Reads the gauges.
    #[must_use]
    pub(crate) fn gauges(&self) -> Gauges {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or_default();
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        let lag = others.map(|(id, matched)| (*id, last.saturating_sub(matched.as_ref().map_or(0, |id| id.index))));
        let is_sole_voter = metrics.membership_config.membership().voter_ids().count() == 1;
        let acknowledged = metrics.last_quorum_acked.as_ref().filter(|_| !is_sole_voter);
        Gauges {
            lag: lag.collect(),
            quorum_ack_age: acknowledged.map(|at| at.elapsed()),
            queued_operations: self.batcher.queued_operations(),
            queued_bytes: self.batcher.queued_bytes(),
        }
    }
}
