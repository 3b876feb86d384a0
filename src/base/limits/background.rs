//! How much of its machine a node uses, and the pace of its background work. Each limit has its unit and its reason.

use std::ops::RangeInclusive;

/// Configurable number of threads that flush and compact tables: at least one for each of the two.
pub const BACKGROUND_THREADS: RangeInclusive<u64> = 2..=64;
/// Tables that stay open. The least fits the usual limit of 1,024 files, and the most are 4 TiB of tables.
pub(crate) const OPEN_TABLES: RangeInclusive<u64> = 512..=65_536;
/// Bytes of memory that a node needs with the smallest default caches. They grow only with the memory beyond it.
pub(crate) const BASE_MEMORY_BYTES: u64 = 1 << 30;
/// A node without a memory limit counts on one part in this number of the machine's memory, so that nine nodes, or one
/// node and other services, fit on a machine.
pub(crate) const SHARED_MEMORY_DIVISOR: u64 = 4;
/// The block cache gets one part in this number of the spare memory. The system caches files in the rest.
pub(crate) const BLOCK_CACHE_DIVISOR: u64 = 4;
/// The write buffers get one part in this number of the spare memory.
pub(crate) const WRITE_BUFFER_DIVISOR: u64 = 16;
/// Bytes of the write buffers that no default exceeds: a node applies their contents again after a crash.
pub(crate) const MAX_DEFAULT_WRITE_BUFFER_BYTES: u64 = 512 << 20;

/// Bytes of tables that a node may always write in a second, for each background thread. The rate rises from there
/// while compaction is behind.
pub(crate) const BASE_TABLE_BYTES_PER_S: u64 = 64 << 20;
/// Bytes of tables that a scrub rewrites in one step. Each step also compacts the newest level, which is up to this
/// large, so smaller steps would mostly repeat that.
pub(crate) const SCRUB_STEP_BYTES: u64 = 256 << 20;
/// Bytes of tables that one compaction of a scrub writes before it frees its input. RocksDB reads up to 1,600 MiB.
pub(crate) const SCRUB_FREE_DISK_BYTES: u64 = 2 << 30;
/// After a step, a scrub pauses this many times as long as the step took.
pub(crate) const SCRUB_PAUSE_FACTOR: u32 = 3;
/// A scrub pauses only during one part in this number of its interval: 3 hours by default, which leaves 9 at full
/// speed within the promised 24.
pub(crate) const SCRUB_PACING_DIVISOR: u32 = 4;
/// Bytes of a snapshot that are written between two syncs. A sync of the log may have to wait for as many.
pub(crate) const SNAPSHOT_STEP_BYTES: u64 = 2 << 20;
/// The longest pause after such a step, in milliseconds: far below the time after which a transfer counts as stalled.
pub(crate) const MAX_SNAPSHOT_PAUSE_MS: u64 = 1_000;
/// Bytes of a snapshot that its receiver checks in a second, at least: an eighth of what a small cloud disk reads.
pub(crate) const MIN_SNAPSHOT_CHECK_BYTES_PER_S: u64 = 16 << 20;
/// The log that is kept for a member may reach one part in this number of the group's size. Beyond that a snapshot is
/// cheaper, because its tables are installed as they are, and entries have to be applied.
pub(crate) const CATCH_UP_LOG_DIVISOR: u64 = 2;
/// That log may take one part in this number of the disk space that is free without it. Snapshots, scrubs and new keys
/// need the rest.
pub(crate) const CATCH_UP_DISK_DIVISOR: u64 = 2;
/// A scrub leaves that log for one part in this number of its interval: 6 hours by default, so that the scrub ends before
/// its alert fires.
pub(crate) const SCRUB_PATIENCE_DIVISOR: u32 = 2;
/// Bytes of entries in one file of a log's archive. They are in memory while it is written.
pub(crate) const LOG_ARCHIVE_FILE_BYTES: usize = 8 << 20;
/// Bytes of a group's entries in memory at which a follower takes no more until it has applied the committed ones. One
/// that catches up may receive them much faster.
pub(crate) const MAX_UNAPPLIED_LOG_BYTES: usize = 4 << 20;

/// The bytes of log that a group keeps for a member, from its size and the disk space that is free for it without them.
#[must_use]
pub(crate) fn catch_up_log_bytes(state_bytes: u64, room_bytes: u64) -> u64 {
    (state_bytes / CATCH_UP_LOG_DIVISOR).min(room_bytes / CATCH_UP_DISK_DIVISOR).max(super::RETAINED_LOG_BYTES)
}
/// Bytes of an answer that is stored in the row of its record. Sweeps and lists would be slow if they read larger ones.
pub(crate) const MAX_INLINE_ANSWER_BYTES: usize = 2 * 1024;
/// After reading for an operator's scan of keys, a node pauses for this multiple of the time that it took.
pub(crate) const SCAN_PAUSE_FACTOR: u32 = 1;
/// Rows that a scan of records reads at a time: enough for RocksDB to read ahead, and about 2 MiB at most.
pub(crate) const SCAN_PAGE_ROWS: usize = 1_000;
/// Keys of moved records that a scan keeps until it has read them, in about 1 MiB. With more, it reads all records by key.
pub(crate) const MAX_SCAN_MOVES: usize = 10_000;
/// Bytes of tables that a scan reads in the time of one random read of a network volume.
pub(crate) const RANDOM_READ_BYTES: u64 = 32 * 1024;
/// Groups that start at the same time. Each has a thread, and the entries in memory that it applies again.
pub(crate) const MAX_STARTING_GROUPS: usize = 8;
/// Tables of new writes at which a group compacts them. Each such compaction rewrites the whole next level.
pub(crate) const LEVEL0_TABLES: u64 = 8;
/// Bytes of that next level.
pub(crate) const BASE_LEVEL_BYTES: u64 = 64 * 1024 * 1024;
/// Bytes that RocksDB accepts in a second for each background thread while compaction is far behind. Slowing writes
/// down early prevents a full stop.
pub(crate) const DELAYED_WRITE_BYTES_PER_S: u64 = 16 * 1024 * 1024;
/// Bytes of one object in a bucket. Each is a single request, so a killed backup leaves no hidden parts of an upload.
pub(crate) const BUCKET_OBJECT_BYTES: u64 = 8 * 1024 * 1024;
/// Objects that are sent or fetched at a time. With their copies they fit the 256 MiB of a backup job.
pub(crate) const BUCKET_REQUESTS: usize = 4;
/// Tables that a backup can skip, so that their ids fit one message: terabytes. Further ones are sent again.
pub(crate) const MAX_KNOWN_TABLES: usize = 50_000;
/// A backup that has stored nothing for this long counts as killed, in milliseconds: less than an hourly schedule, and
/// far more than a node waits for its client.
pub(crate) const BUCKET_RUN_IDLE_MS: i64 = 30 * 60_000;
/// How long a request is repeated while the provider is unavailable, in milliseconds: well below the time after which
/// the backup counts as killed.
pub(crate) const BUCKET_RETRY_MS: u64 = 10 * 60_000;
/// Requests for a few bytes that run at a time: at 30 ms each, they probe the objects of a terabyte in two minutes.
pub(crate) const BUCKET_SMALL_REQUESTS: usize = 32;
/// Unfinished backups whose tables stay in a bucket for the next one: two jobs of Kubernetes with four pods each. With
/// more, the older half is removed, or a job that never finishes would fill the bucket.
pub(crate) const MAX_UNFINISHED_BACKUPS: usize = 8;
/// How often one command continues a transfer that the node has ended: fewer than the unfinished backups that stay.
pub(crate) const MAX_BACKUP_RESUMES: usize = 4;
