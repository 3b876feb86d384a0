//! Raft consensus: the only module that uses openraft. Each partition has one [`Group`]; all groups of a node share one
//! log writer thread.
//!
//! Path of a command: [`Group::propose`] → `batcher` (operations that wait during the last sync form one log entry) →
//! openraft → `log_store` (kept in memory at once, written to disk by `log_thread`) → `entry_applier` → the state machine
//! → the reply. To the other nodes: `network` → `pipeline` → gRPC → `raft_service` → openraft there.
//!
//! Deliberately absent: the meaning of a command (`state_machine`), and the timing of leases (`region`).

mod abridgement;
mod apply_lag;
mod batcher;
mod commit_notices;
mod early_election;
mod entry_applier;
mod entry_compression;
mod gathering;
mod gauges;
mod group;
mod heartbeat;
mod leadership;
mod linearizable_reads;
mod log_compaction;
mod log_retention;
mod log_size;
mod log_store;
mod log_thread;
mod lost_entries;
mod members;
mod network;
mod pipeline;
mod proposal_scope;
mod quorum_recovery;
mod raft_service;
mod recovery;
mod shared_batch;
mod snapshot_builder;
mod snapshot_exports;
mod snapshot_followers;
mod snapshot_receiver;
mod snapshot_sender;
mod startup;
mod sync_times;
#[cfg(test)]
mod tests;
mod timers;
mod types;

pub(crate) use abridgement::{Abridger, Unabridger};
pub(crate) use gauges::Gauges;
pub use group::{Group, Membership};
pub(crate) use group::{GroupSettings, LogProgress};
pub(crate) use leadership::Leadership;
pub(crate) use log_thread::{LogHandle, LogThread};
pub(crate) use proposal_scope::propose_together;
pub(crate) use quorum_recovery::RecoveredGroup;
pub(crate) use quorum_recovery::longest_retention_of;
pub use raft_service::PeerMessageError;
#[doc(hidden)]
pub use raft_service::count_append_entries;
pub(crate) use types::{Address, NodeId};

/// How soon an operation has to enter the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// At once.
    Immediate,
    /// It was sent on a beat, and no call waits for it. It waits for those that more distant nodes have sent on the same
    /// beat, so that all share their messages and syncs.
    Periodic,
}

/// Why a proposal has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Too many operations wait. Nothing was proposed.
    #[error("too many operations are queued")]
    Overloaded,
    /// Nothing was proposed: another node leads the group, or none does.
    #[error("this node does not lead the partition (leader: {leader:?})")]
    NotLeader {
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// Nothing was proposed, for this reason.
    #[error("{0}")]
    Definite(String),
    /// The operation may have been committed, or may still be.
    #[error("{0}")]
    Indefinite(String),
}
