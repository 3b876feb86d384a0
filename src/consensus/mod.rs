//! Replication: Raft groups, the state machines that they drive, and the connections to other nodes.

pub(crate) mod global_groups;
pub mod peers;
pub mod raft;
pub(crate) mod state_machine;
