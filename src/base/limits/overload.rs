//! Limits on delay under load, each with its unit and its reason.

/// How long new grants of the lowest severity may wait in queues, in milliseconds. Each higher severity gets as much
/// more, so critical ones get 400 ms: enough for large batches, and far below the timeouts of votes and clients.
pub(crate) const GRANT_DELAY_STEP_MS: u64 = 100;
/// Grants of the lowest severity that a region may always have in the making, shared among its partitions. Each higher
/// severity gets as many more. With so few, a delay comes from a fault and not from load.
pub const ASSURED_GRANTS_STEP: usize = 48;
/// New calls in flight on one session, unless the node is behind. The other places are for the calls of grants, whose
/// leases would expire behind a storm of Reserves.
pub(crate) const MAX_NEW_CALLS_PER_SESSION: u32 = super::MAX_CALLS_PER_SESSION - super::MAX_CALLS_PER_SESSION / 8;
/// New calls that every session may have in flight, beyond its share. They let a small session gain on large ones.
pub(crate) const MIN_NEW_CALLS_PER_SESSION: u32 = 2;
/// For how long the calls that a node which is behind takes from its sessions keep it busy, in milliseconds: the delay
/// that critical grants may have.
pub(crate) const SESSION_DELAY_MS: u64 = 4 * GRANT_DELAY_STEP_MS;
/// Grants in a second that a node shares among its smaller tenants in any overload: a small part of what any machine does.
pub(crate) const MIN_SHARED_GRANTS: u32 = 100;
/// The percentage of new grants that are delayed, and the period at which it then writes batches, in milliseconds. Each
/// period divides the next one and the beat, so that nodes with different periods still write at the same moments.
pub(crate) const SHEDDING_BATCH_PERIODS: [(u64, u64); 2] = [(5, 25), (20, 50)];
/// That percentage is of at least this many calls: a few delays are no overload.
pub(crate) const SHEDDING_SAMPLE_CALLS: u64 = 100;
/// How late a node's tasks have to run before it refuses replays too, in milliseconds: its leases are then in danger.
pub(crate) const SATURATED_DELAY_MS: u64 = 250;
/// How many times in a row they have to: fewer may be a pause of the process.
pub(crate) const SATURATED_BEATS: u32 = 3;
/// A commit within a region that takes this long shows a busy node, in milliseconds: twice the sync of a slow volume.
pub(crate) const BUSY_COMMIT_MS: u64 = 25;
/// Small batches are written beside each other while commits take at most this long, in milliseconds: a sync and a round
/// trip between zones.
pub(crate) const PIPELINED_COMMIT_MS: u64 = 5;
/// Operations below which a batch is small: its entry costs more than they do.
pub(crate) const SMALL_BATCH_OPERATIONS: usize = 16;
/// Connections that wait to be accepted. Clients over HTTP/1.1 open many at once when a node is slow, and one that finds
/// no room tries again only after a second.
pub(crate) const LISTEN_BACKLOG: u32 = 4_096;
/// Reads of the disk that one tenant's calls may have running, or as many as the node has cores. Three fill a volume of
/// 3,000 requests a second and 1 ms. More would only lengthen its queue, in which the syncs of the log wait too.
pub(crate) const MIN_DISK_READS: usize = 4;
/// All tenants together may have this many times as many, so that one tenant never takes them all.
pub(crate) const DISK_READS_FACTOR: usize = 2;
/// How long a call waits for its turn to read the disk, in milliseconds. After 3 s its client would take the node for
/// dead, and bring the same load to the next one.
pub(crate) const MAX_DISK_READ_WAIT_MS: u64 = 2_000;
/// How long a disk counts as hanging after a read that has hung, in milliseconds. A follower hardly reads, so only leading
/// shows whether the disk has recovered, and each failed try costs seconds. A single read stays below the alert's 5 minutes.
pub(crate) const HUNG_READ_PAUSE_MS: u64 = 240_000;
/// Bytes of rows and log entries that wait for a node's disk, unless its write buffers are smaller: about six seconds of
/// 10,000 orders a second. Beyond it, calls wait for the disk.
pub(crate) const MAX_DISK_BACKLOG_BYTES: usize = 128 * 1024 * 1024;
/// They also take at most one part in this number of what a memory limit leaves beside the caches.
pub(crate) const DISK_BACKLOG_DIVISOR: usize = 8;
/// Syncs of the log that usually take this long make a disk slow, in milliseconds: ten times those of a modest volume.
pub(crate) const SLOW_SYNC_MS: u64 = 100;
/// They also have to take this many times as long as on a majority of the voters, or no other leader would be faster.
pub(crate) const SLOW_SYNC_FACTOR: u64 = 8;
/// A voter whose acknowledgements usually take this long is slow, in milliseconds, if the same factor applies: several
/// times a sync and the longest round trip between zones.
pub(crate) const SLOW_ACKNOWLEDGEMENT_MS: u64 = 50;
/// How late a node's tasks have to run before it paces replays, in milliseconds. An order waits that long dozens of times.
pub(crate) const BUSY_DELAY_MS: u64 = 10;
/// For how many beats it then paces them, which is ten seconds. Pacing itself ends the delay, so a prompt beat does not
/// show that the storm is over.
pub(crate) const PACED_BEATS: u32 = 40;
/// The replays of one tenant that a busy node returns in a round of its tasks, for each core.
pub(crate) const PACED_REPLAYS_PER_CORE: usize = 4;
/// The longest time from the receipt of a call until a paced replay is returned, in milliseconds. Clients wait for 3 s.
pub(crate) const MAX_PACED_REPLAY_MS: u64 = 1_500;
/// Bytes of the bodies of all replays that wait for their turns. Further ones are returned at once.
pub(crate) const PACED_REPLAY_BYTES: usize = 64 * 1024 * 1024;
/// The handshakes of clients get one in this many parts of the processor time of a node whose tasks run [`BUSY_DELAY_MS`]
/// late. It needs the rest to keep its leaders and to serve the open connections, whose timeouts would cause further handshakes.
pub(crate) const BUSY_HANDSHAKE_DIVISOR: u32 = 16;
/// For how long the share is saved while it is not used, in milliseconds, so that a service which starts opens its
/// connections at once.
pub(crate) const HANDSHAKE_SAVINGS_MS: u64 = 500;
/// The most that one step of a handshake counts, in milliseconds: the period in which Linux throttles a container. A
/// longer step was a pause of the process, after which clients need new connections.
pub(crate) const MAX_HANDSHAKE_STEP_MS: u64 = 100;
/// How long a handshake waits for its turn, in milliseconds. The clients give up after 2 or 3 s.
pub(crate) const MAX_HANDSHAKE_WAIT_MS: u64 = 5_000;
/// A wait that shows a storm of handshakes, in milliseconds: half of the time that clients allow for connecting.
pub(crate) const DELAYED_HANDSHAKE_MS: u64 = 1_000;
/// How long a Peek waits for the key's leader before this node's replica answers alone, in milliseconds: a few round trips
/// between regions, and a third of the time that a client gives the call.
pub(crate) const PEEK_CONFIRMATION_MS: u64 = 1_000;
/// How long a node keeps an idle HTTP/1.1 connection or session in JSON, in milliseconds. Clients use one for 30 s, and
/// a call on a connection that is just being closed would fail as indefinite.
pub(crate) const IDLE_CONNECTION_MS: u64 = 35_000;
