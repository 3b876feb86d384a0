//! Limits of encryption and erasure, each with its unit and its reason.

use std::ops::RangeInclusive;

/// Time between two scrubs of a node's files, in milliseconds. The most is the default, and leaves half a day for the
/// scrub itself within the promised 24 hours.
pub(crate) const SCRUB_INTERVAL_MS: RangeInclusive<u64> = 1_000..=12 * 3_600_000;
/// Erasures that are not done. Every node has them in memory, and checks each twice.
pub const MAX_UNFINISHED_CLEANUPS: usize = 10_000;
/// Finished cleanups that the status shows. The audit log has the requests of earlier ones.
pub(crate) const KEPT_CLEANUPS: usize = 100;
/// Keys whose payloads one log entry replaces: applying it delays the calls of the partition by a few milliseconds.
pub(crate) const MAX_REWRITTEN_KEYS: usize = 256;
/// Size of the text with the root keys, in bytes: a hundred keys and their comments.
pub(crate) const MAX_ROOT_KEYS_BYTES: u64 = 16 * 1024;
/// How long the command that prints the root keys may run, in milliseconds: a key service with a few retries.
pub(crate) const ROOT_KEY_COMMAND_TIMEOUT_MS: u64 = 30_000;
/// The first and the longest pause before that command is repeated, in milliseconds. A node starts soon after its key
/// service is back, and adds little load to one that struggles.
pub(crate) const ROOT_KEY_RETRY_MS: RangeInclusive<u64> = 500..=10_000;
/// Size of a list of erasures, in bytes: an audit log that is full of erasures of the longest keys.
pub(crate) const MAX_ERASURE_LIST_BYTES: usize = 64 * 1024 * 1024;
/// How long a cluster key from before encryption verifies tokens after it was replaced, in milliseconds. It covers
/// extended grants and late completions.
pub(crate) const PLAIN_CLUSTER_KEY_MS: u64 = 24 * 3_600_000;
