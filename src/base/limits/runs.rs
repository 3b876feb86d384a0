//! Limits of the check for outdated data directories, each with its unit and its reason.

/// Runs that a node remembers. The first call to a peer names them all, in 8 KB of metadata. A peer that has missed more
/// starts than this cannot check the node.
pub const MAX_RUNS: usize = 256;
/// How long a starting node waits for its members to say what they have seen of it, in milliseconds: a connection with
/// TLS and one call, between distant regions. A start takes this much longer while a member's machine is down.
pub const GREETING_TIMEOUT_MS: u64 = 1_000;
/// How often a node stores how far the logs of its peers have grown, in milliseconds. It takes two syncs. A crash loses
/// what the node has seen since.
pub const SAVE_MARKS_MS: u64 = 5_000;
