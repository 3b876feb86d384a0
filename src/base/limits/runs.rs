//! Limits of the check for outdated data directories, each with its unit and its reason.

/// Runs that a node remembers. The first call to a peer names them all, in 8 KB of metadata. A peer that has missed more
/// starts than this cannot check the node.
pub(crate) const MAX_RUNS: usize = 256;
/// How long a starting node waits for its members to say what they have seen of it, in milliseconds: a connection with
/// TLS and one call, between distant regions. A start takes this much longer while a member's machine is down.
pub(crate) const GREETING_TIMEOUT_MS: u64 = 1_000;
/// How often a node stores how far the logs of its peers have grown, in milliseconds. It takes two syncs. A crash loses
/// what the node has seen since.
pub const SAVE_MARKS_MS: u64 = 5_000;
/// Changes of a group's leader that a node remembers: about 2 KB in the file of runs. A member that has missed more cannot
/// tell whether a snapshot has its committed entries.
pub(crate) const MAX_LEADER_CHANGES: usize = 64;
/// The entries after its start whose marks a replica keeps, in a byte each. Clients that ran before return within seconds.
pub(crate) const EARLY_MARKS: usize = 8_192;
/// The terms whose entries have a known mark. Each start of a region's nodes takes a few, and each is in every write of the state.
pub(crate) const MARKED_TERMS: usize = 16;
/// When a caller retries a key that waits for an operator after a loss, in milliseconds: that takes minutes at least.
pub(crate) const LOSS_RETRY_MS: u64 = 5_000;
