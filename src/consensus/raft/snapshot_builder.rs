//! The kinds of snapshots, and the one that only allows the log to be purged: it flushes the column family and copies
//! nothing.

use std::io;
use std::sync::Arc;

use openraft::storage::{RaftSnapshotBuilder, Snapshot};

use crate::consensus::raft::snapshot_exports::{Meta, OutgoingSnapshot};
use crate::consensus::raft::snapshot_receiver::ReceivedSnapshot;
use crate::consensus::raft::types::{Leader, Members, Types};
use crate::storage::store::GroupStore;

/// A snapshot of a group.
#[derive(Debug)]
pub(super) enum SnapshotData {
    /// The flushed column family. The log up to it may be purged; nothing is copied.
    Flushed,
    /// For a follower that needs entries that are purged.
    Outgoing(Arc<OutgoingSnapshot>),
    /// Received from the leader, complete.
    Received(Box<ReceivedSnapshot>),
}

/// Makes the state up to a position durable, so that the log up to it may be purged.
pub(super) struct FlushBuilder {
    pub(super) store: GroupStore,
    pub(super) meta: Meta,
}

/// A snapshot as openraft's type.
pub(super) type GroupSnapshot = Snapshot<Leader, Members, SnapshotData>;

impl RaftSnapshotBuilder<Types> for FlushBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<GroupSnapshot> {
        self.store.persist().await.map_err(io::Error::other)?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotData::Flushed })
    }
}
