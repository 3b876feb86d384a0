//! Limits of the audit of reads and backups, each with its unit and its reason.

/// The period in which a node counts the reads of a caller, in milliseconds.
pub(crate) const READ_AUDIT_PERIOD_MS: u64 = 86_400_000;
/// Reads in that period that get an audit entry each: more than a person makes, or a backup every 15 minutes. A caller
/// that never stops reading at three nodes needs ten months to fill the audit log, and a drill has to stay for six.
pub(crate) const MAX_SINGLY_AUDITED_READS: u64 = 100;
/// Callers whose reads a node counts. Beyond that it forgets a count, which causes more entries, never fewer.
pub(crate) const MAX_COUNTED_READERS: usize = 10_000;
/// How long a read waits for its audit entry, in milliseconds: an election in the global group, and a commit.
pub(crate) const READ_AUDIT_TIMEOUT_MS: u64 = 5_000;
/// The same for a Reserve or a Claim, behind which a request waits: a commit across the longest round trip on earth.
pub(crate) const RESERVE_AUDIT_TIMEOUT_MS: u64 = 1_000;
