//! All limits of the store, with unit and reason. They are constants; the bounds of configurable values are here too.

mod background;
mod callers;
mod checks;
mod console;
mod drill;
mod inventory;
mod issuers;
mod overload;
mod protection;
mod read_audit;
mod reconciliation;
mod registration;
mod runs;
mod setup;
mod traces;
mod traffic;
mod work;

use std::ops::RangeInclusive;

pub use self::background::*;
pub(crate) use self::callers::*;
pub(crate) use self::checks::*;
pub(crate) use self::console::*;
pub(crate) use self::drill::*;
pub(crate) use self::inventory::*;
pub use self::issuers::*;
pub use self::overload::*;
pub use self::protection::*;
pub(crate) use self::read_audit::*;
pub(crate) use self::reconciliation::*;
pub use self::registration::*;
pub use self::runs::*;
pub(crate) use self::setup::*;
pub(crate) use self::traces::*;
pub(crate) use self::traffic::*;
pub(crate) use self::work::*;

/// Bytes of a tenant's name. It is the prefix of every record's key.
pub(crate) const MAX_TENANT_BYTES: usize = 64;
/// Bytes of an endpoint's name, such as `POST /v1/charges`.
pub(crate) const MAX_ENDPOINT_BYTES: usize = 256;
/// Bytes of a fingerprint that the caller computed: 64 holds SHA-512.
pub(crate) const MAX_FINGERPRINT_BYTES: usize = 64;
/// Bytes of a nonce: 16 random bytes are enough.
pub(crate) const MAX_NONCE_BYTES: usize = 64;
/// Bytes of `client_version`, which becomes a metrics label.
pub(crate) const MAX_CLIENT_VERSION_BYTES: usize = 64;
/// Bytes of a token's text: base64 of claims with the longest names and the largest owner.
pub(crate) const MAX_TOKEN_BYTES: usize = 2_048;

/// Bytes of an envelope's body, by default.
pub(crate) const DEFAULT_ENVELOPE_BODY_BYTES: usize = 256 * 1024;
/// Largest configurable size of an envelope's body, in bytes: a log entry has to replicate within a heartbeat on a slow
/// link.
pub(crate) const MAX_ENVELOPE_BODY_BYTES: usize = 1024 * 1024;
/// Headers in an envelope or a fingerprinted request.
pub(crate) const MAX_HEADERS: usize = 128;
/// Bytes of a header's name.
pub(crate) const MAX_HEADER_NAME_BYTES: usize = 256;
/// Unknown members of a JSON call that are ignored: more than later versions will add to one call, and few enough that
/// their names fit a header.
pub(crate) const MAX_IGNORED_MEMBERS: usize = 16;
/// Bytes of all header names and values together.
pub(crate) const MAX_HEADER_BYTES: usize = 32 * 1024;
/// Bytes of a request body that the store fingerprints.
pub(crate) const MAX_FINGERPRINTED_BODY_BYTES: usize = 1024 * 1024;
/// Bytes of one HTTP/JSON request: base64 of the largest body, plus the other members.
pub const MAX_HTTP_BODY_BYTES: usize = 2 * 1024 * 1024;
/// Bytes of one gRPC message: the largest body, plus the other fields.
pub(crate) const MAX_GRPC_MESSAGE_BYTES: usize = MAX_ENVELOPE_BODY_BYTES + 256 * 1024;

/// Bytes of one message between nodes: a batch of entries ends at 1 MiB, but its last entry may exceed that.
pub(crate) const MAX_PEER_MESSAGE_BYTES: usize = 8 * 1024 * 1024;

/// Append requests of one group in flight to one peer: enough to fill a round trip between zones, few enough not to
/// overload a peer that lags.
pub(crate) const MAX_APPENDS_IN_FLIGHT: usize = 32;
/// Bytes of entries of one group in flight to one peer, unless one request alone is larger: the receiver keeps them in
/// memory until they are on its disk.
pub(crate) const MAX_APPEND_BYTES_IN_FLIGHT: usize = 4 * 1024 * 1024;
/// How long a peer may leave appends unanswered before the stream is closed and opened again, in milliseconds: longer
/// than a disk stall, and than the keepalive needs to detect a dead host.
pub(crate) const APPEND_STALL_MS: u64 = 5_000;
/// How long one write of the log may take before this node transfers its leaderships, in milliseconds: longer than a
/// short disk stall. The other nodes can commit meanwhile, but calls on this node get no response.
pub(crate) const DISK_STALL_MS: u64 = 3_000;
/// How long a peer may take to send the first message of a stream, which names its group, in milliseconds.
pub(crate) const STREAM_OPEN_TIMEOUT_MS: u64 = 5_000;
/// Concurrent calls on one connection of a peer: a stream of entries and a heartbeat for each of the most partitions.
pub(crate) const MAX_STREAMS_PER_PEER: u32 = 4_096;
/// Calls on one connection of a peer that it cancelled before this node accepted them. While this node is suspended,
/// a leader may cancel four heartbeats a second in each group, until a keepalive closes the connection
/// after three seconds. The most partitions have 2,048 groups, including the global ones. One more cancelled call ends
/// the connection, with everything on it.
pub(crate) const MAX_RESETS_PER_PEER: usize = 32_768;
/// The same for a client, which may be malicious: the default of h2.
pub(crate) const MAX_RESETS_PER_CONNECTION: usize = 20;
/// Connections of peers: a region has few nodes, and each opens two.
pub(crate) const MAX_PEER_CONNECTIONS: usize = 256;

/// Bytes of a checkpoint's name.
pub(crate) const MAX_CHECKPOINT_NAME_BYTES: usize = 64;
/// Bytes of a checkpoint's data. It is part of the record, which every decision reads.
pub(crate) const MAX_CHECKPOINT_DATA_BYTES: usize = 8 * 1024;
/// Bytes of the name of an operator or a worker.
pub(crate) const MAX_ACTOR_BYTES: usize = 128;
/// Bytes of the reason for a decision.
pub(crate) const MAX_REASON_BYTES: usize = 512;

/// Grants that a record keeps: each may have executed, so none is removed before the record is.
pub const MAX_ATTEMPTS: usize = 64;
/// Envelopes kept for one token. The first is the answer, the others are evidence of further completions.
pub const MAX_ENVELOPES_PER_TOKEN: usize = 4;
/// Events in a record's history. The oldest are removed first.
pub const MAX_HISTORY: usize = 32;

/// Keys in the file of an incident. Each takes a page, and a person reads all of them.
pub(crate) const MAX_INCIDENT_KEYS: usize = 20;
/// How far from an event of its keys the audit entries of an incident may be, in milliseconds: the changes of that day.
pub(crate) const INCIDENT_AUDIT_WINDOW_MS: u64 = 86_400_000;
/// Audit entries in the file of an incident: a day of hourly drills on each side, and as many other entries.
pub(crate) const MAX_INCIDENT_AUDIT_ENTRIES: usize = 100;

/// Lease of a grant, in milliseconds: a scheduling delay could end one under 50 ms, and after a crash one over an hour
/// would hold its key too long.
pub(crate) const LEASE_MS: RangeInclusive<u32> = 50..=3_600_000;
/// How long a completed record is kept, in milliseconds: 1 s to 400 days.
pub const RETENTION_MS: RangeInclusive<u64> = 1_000..=400 * 24 * 3_600_000;
/// How long Reserve may wait for another attempt, in milliseconds.
pub(crate) const MAX_WAIT_MS: u32 = 60_000;
/// How far a tagged key's time may be ahead of log time, in milliseconds: 24 h covers a wrong clock and a wrong time
/// zone.
pub(crate) const MAX_KEY_TIME_AHEAD_MS: u64 = 24 * 3_600_000;
/// How far a clock may be ahead of log time before an operator has to accept it, in milliseconds.
pub(crate) const MAX_CLOCK_JUMP_MS: u64 = 3_600_000;
/// Accepted jumps that a group stores with every write. Further ones extend the last, which keeps records longer.
pub(crate) const MAX_CLOCK_JUMPS: usize = 32;

/// Bytes of a policy's name. It begins every message about the policy.
pub(crate) const MAX_POLICY_NAME_BYTES: usize = 64;
/// Bytes of one policy file: a few hundred bytes for each of the most policies.
pub(crate) const MAX_POLICY_FILE_BYTES: usize = 1024 * 1024;
/// Active policies: one for each endpoint of a large organisation.
pub(crate) const MAX_POLICIES: usize = 1_000;
/// Endpoints and patterns that one policy names.
pub(crate) const MAX_ENDPOINTS_PER_POLICY: usize = 256;
/// Tenants that one policy names.
pub(crate) const MAX_TENANTS_PER_POLICY: usize = 256;
/// Pairs of tenant and endpoint in all policies together: parsing compares each pair with every other.
pub(crate) const MAX_POLICY_TARGETS: usize = 4_096;
/// Months until an exemption from the checklist ends, so that each is reviewed once a year.
pub(crate) const MAX_EXEMPTION_MONTHS: u32 = 12;
/// Statuses and status classes in one list of a policy.
pub(crate) const MAX_POLICY_STATUSES: usize = 64;
/// New keys per second that a policy may allow: a cluster grants fewer than the maximum.
pub(crate) const KEYS_PER_SECOND: RangeInclusive<u64> = 1..=1_000_000;
/// Records that a policy's quota may allow: the disks of the largest cluster hold fewer than the maximum.
pub(crate) const QUOTA_KEYS: RangeInclusive<u64> = 1..=1_000_000_000_000;
/// Bytes of records that a policy's quota may allow: 1 KiB to 1 PiB.
pub(crate) const QUOTA_BYTES: RangeInclusive<u64> = 1_024..=1 << 50;

/// Headers that a policy may include in fingerprints: the maximum of a selection, less the request target, which is
/// always included.
pub(crate) const MAX_FINGERPRINT_HEADERS: usize = holdfast_client::fingerprint::MAX_HEADERS - 1;
/// Stored revisions of the policies: several a week for the longest retention.
pub(crate) const MAX_POLICY_REVISIONS: usize = 1_000;
/// Bytes of revisions in one response: the gRPC message may be four times as large.
pub(crate) const MAX_REVISIONS_PAGE_BYTES: usize = 1024 * 1024;
/// Streams in one response: those of about ten thousand partitions in a healthy cluster, or one megabyte.
pub(crate) const MAX_STREAMS_LISTED: usize = 20_000;
/// Different fingerprint selections, over all revisions: the meaning of a number never changes, so none is removed.
pub(crate) const MAX_SELECTIONS: usize = 4_096;
/// Tenants: each node keeps all of them in memory.
pub(crate) const MAX_TENANTS: usize = 10_000;

/// Length of the id of another cluster, in bytes. It is stored with a tenant, and is part of messages.
pub(crate) const CLUSTER_ID_BYTES: RangeInclusive<usize> = 1..=128;
/// Credentials: each node keeps all of them in memory.
pub(crate) const MAX_CREDENTIALS: usize = 10_000;
/// Tenants that one credential names: every call of its holder searches them.
pub(crate) const MAX_TENANTS_PER_CREDENTIAL: usize = 64;
/// Credentials in one response: with all their tenants they stay below gRPC's usual 4 MiB.
pub(crate) const MAX_CREDENTIALS_PAGE: usize = 500;
/// Bytes of a credential's name: half of an actor in the audit log.
pub(crate) const MAX_CREDENTIAL_NAME_BYTES: usize = 64;
/// Bytes of a name in a client certificate that can have a role: twice those of a DNS name, for URIs.
pub(crate) const MAX_CERTIFICATE_NAME_BYTES: usize = 512;
/// Lifetime of a credential, in milliseconds: up to a year, and a month to replace it.
pub(crate) const CREDENTIAL_LIFETIME_MS: RangeInclusive<u64> = 1_000..=400 * 86_400_000;
/// How long an expired credential may still finish its grants, in milliseconds: far longer than the longest lease.
pub(crate) const CREDENTIAL_GRACE_MS: u64 = 86_400_000;
/// Endpoints of a tenant in one response: those with the highest usage.
pub(crate) const MAX_ENDPOINTS_LISTED: usize = 1_000;
/// Endpoints of one tenant with keys in one partition: their usage is counted in memory.
pub(crate) const MAX_TENANT_ENDPOINTS: usize = 10_000;
/// Answers of one key that operators may retract. Each keeps its response until the key expires.
pub(crate) const MAX_RETRACTIONS: usize = 32;
/// Bytes of the cause of an attempt, and of a correlation id. Longer ones are cut, since they only inform a person.
pub(crate) const MAX_STORY_TEXT_BYTES: usize = 128;
/// Keys that a verdict on many counts before it begins, and that it keeps in memory later: two seconds of listing.
pub(crate) const MAX_BULK_VERDICT_KEYS: usize = 10_000;
/// A failure shows that requests which begin within this time after it have met the trouble from their start, in
/// milliseconds. The lower bound covers the clocks of nodes. Beyond the upper one, the failure may be unrelated.
pub(crate) const OUTAGE_EVIDENCE_MS: RangeInclusive<u64> = 100..=5_000;
/// Calls that such a verdict has in flight: enough to share the syncs of the log, and too few to delay orders.
pub(crate) const BULK_VERDICT_CALLS: usize = 128;
/// Keys that its report names as unchanged. Further ones are counted.
pub(crate) const MAX_SHOWN_LEFT_KEYS: usize = 20;
/// Entries in the audit log of one partition. The oldest are removed first.
pub(crate) const MAX_AUDIT_ENTRIES: u64 = 100_000;
/// Audit entries in one response.
pub(crate) const MAX_AUDIT_PAGE: usize = 1_000;
/// Bytes of the details in an audit entry, besides actor, reason and action.
pub(crate) const MAX_AUDIT_DETAIL_BYTES: usize = 1_024;

/// Bytes of a capacity plan's file: a few hundred bytes for each of the most endpoints.
pub(crate) const MAX_PLAN_FILE_BYTES: u64 = 256 * 1024;
/// Endpoints of a capacity plan.
pub(crate) const MAX_PLAN_ENDPOINTS: usize = 1_000;
/// New keys of an endpoint per day in a capacity plan: the highest rate that a policy may allow, all day.
pub(crate) const PLANNED_KEYS_PER_DAY: RangeInclusive<u64> = 1..=86_400 * *KEYS_PER_SECOND.end();
/// Ratio of the peak rate to the daily mean in a capacity plan: at the maximum, all keys of a day arrive within 90
/// seconds.
pub(crate) const PLANNED_PEAK_RATIO: RangeInclusive<f64> = 1.0..=1_000.0;
/// Replays per key in a capacity plan: polling for a response is not a retry.
pub(crate) const PLANNED_REPLAYS: RangeInclusive<f64> = 0.0..=1_000.0;
/// Compressed size of a response, as a part of its size: less than a hundredth is probably a wrong unit.
pub(crate) const PLANNED_COMPRESSION_RATIO: RangeInclusive<f64> = 0.01..=1.0;
/// Part of a machine's capacity that a plan leaves free.
pub(crate) const PLANNED_HEADROOM: RangeInclusive<f64> = 0.0..=0.9;
/// Growth factor for the partitions of a plan.
pub(crate) const PLANNED_GROWTH: RangeInclusive<f64> = 1.0..=100.0;
/// Bytes of a metrics page: ten thousand series, and the most partitions.
pub(crate) const MAX_METRICS_PAGE_BYTES: usize = 16 * 1024 * 1024;
/// Metrics pages that are read together: two of each node in the largest region, before and after.
pub(crate) const MAX_METRICS_PAGES: usize = 2 * MAX_FOUNDERS;
/// How long a node may take to send its metrics page, in milliseconds: RocksDB computes the size of every group for it.
pub(crate) const METRICS_TIMEOUT_MS: u64 = 10_000;
/// Shortest interval from which a rate is computed, in milliseconds: in a shorter one, a single batch of keys looks
/// like a peak.
pub(crate) const MIN_RATE_WINDOW_MS: u64 = 10_000;

/// Nodes that found a region: each is a voter of every group, and every write waits for a majority of them.
pub(crate) const MAX_FOUNDERS: usize = 9;
/// Partitions of a cluster, fixed when it is created.
pub(crate) const PARTITIONS: RangeInclusive<u16> = 1..=1_024;
/// Partitions of a new cluster, by default. They have room for 120 GiB, and with 16 a busy cluster is half as fast.
pub(crate) const DEFAULT_PARTITIONS: u16 = 4;

/// Records of running grants that a group keeps in memory. With the next limit, that is at most 1 MiB for each group.
pub(crate) const MAX_RUNNING_RECORDS: usize = 512;
/// Bytes of the largest record that is kept in memory. See [`MAX_RUNNING_RECORDS`].
pub(crate) const MAX_RUNNING_RECORD_BYTES: u64 = 2 * 1024;
/// Operations in one log entry: they take about 5 ms to apply.
pub(crate) const MAX_BATCH_OPERATIONS: usize = 1_000;
/// Bytes of one log entry, unless one operation alone is larger.
pub(crate) const MAX_BATCH_BYTES: usize = 256 * 1024;
/// Log entries of one group that are being written at a time: enough to encode one while another is synced, few enough
/// that operations are batched.
pub(crate) const MAX_BATCHES_IN_FLIGHT: usize = 3;
/// The same for global groups, where each write takes a round trip between regions: a decision on a home has an entry
/// of its own.
pub(crate) const MAX_GLOBAL_BATCHES_IN_FLIGHT: usize = 64;
/// Batches of one home's stream in flight to the global group.
pub(crate) const MAX_SHIPMENTS_IN_FLIGHT: usize = 16;
/// Operations of one group that wait for the log. Beyond it the node returns `overloaded`.
pub(crate) const MAX_QUEUED_OPERATIONS: usize = 4_096;
/// Bytes of operations of one group that wait or are in flight. Beyond it the node returns `overloaded`.
pub(crate) const MAX_QUEUED_BYTES: usize = 32 * 1024 * 1024;
/// Bytes of calls that wait for a node that serves them, or are forwarded. Beyond it the node returns `overloaded`.
pub(crate) const MAX_FORWARDING_BYTES: usize = 64 * 1024 * 1024;
/// Bytes that the log thread writes in one sync.
pub(crate) const MAX_SYNC_BYTES: usize = 4 * 1024 * 1024;
/// Bytes of durable and applied entries of one group that are kept in memory, for followers that lag a little.
pub(crate) const LOG_TAIL_BYTES: usize = 1024 * 1024;
/// Size of the first segment of the log. Each further one has twice the size, so a node with little traffic stays small.
pub(crate) const FIRST_LOG_SEGMENT_BYTES: u64 = 256 * 1024;
/// Full size of a segment of the log: several of the largest writes, and quick to prepare.
pub(crate) const LOG_SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// Size that the segments may always have, in percent of their live entries. With less, entries of idle groups would be
/// rewritten more often.
pub(crate) const LOG_SPACE_PERCENT: u64 = 150;
/// Segments beyond that: the oldest and the active one, which are partly used, and the next one.
pub(crate) const EXTRA_LOG_SEGMENTS: u64 = 3;
/// Free disk space below which reclaimed segments are deleted instead of being kept for recycling.
pub(crate) const SPARE_LOG_FREE_DISK_BYTES: u64 = 2 * 1024 * 1024 * 1024;
/// Bytes of entries that are converted or rewritten at a time. Other writes of the log wait meanwhile.
pub(crate) const LOG_COPY_BYTES: usize = 256 * 1024;
/// Bytes that an entry counts at least for the limits on a group's log. This bounds the number of entries, and so the
/// memory of their index.
pub(crate) const MIN_LOG_ENTRY_BYTES: usize = 256;
/// Memory that an entry takes in the index of the log.
pub(crate) const LOG_INDEX_ENTRY_BYTES: u64 = 17;
/// Log bytes after which a group takes a snapshot and purges its log.
pub(crate) const SNAPSHOT_LOG_BYTES: u64 = 64 * 1024 * 1024;
/// Log entries after which a group takes a snapshot and purges its log, however small they are.
pub(crate) const SNAPSHOT_LOG_ENTRIES: u64 = 100_000;
/// Log bytes of a group that are kept after a snapshot: a follower within them gets entries instead of a snapshot.
pub(crate) const RETAINED_LOG_BYTES: u64 = 32 * 1024 * 1024;
/// Log bytes that a group keeps for the receiver of a snapshot, so that it can continue from the log. A large group
/// keeps more: [`CATCH_UP_LOG_DIVISOR`]. Beyond that, disk space is more important.
pub(crate) const MAX_LOG_BYTES_WHILE_SENDING: u64 = 512 * 1024 * 1024;
/// Bytes of one snapshot file: few files for a large group, and little to send again if one is damaged.
pub(crate) const SNAPSHOT_FILE_BYTES: u64 = 64 * 1024 * 1024;
/// Files of one snapshot: 256 GiB, more than a node should store for one group.
pub(crate) const MAX_SNAPSHOT_FILES: usize = 4_096;
/// Bytes of a snapshot in one message: the connection is shared by many streams.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Bytes of a snapshot's name.
pub(crate) const MAX_SNAPSHOT_ID_BYTES: usize = 100;
/// Snapshots that a node exports at a time: each reads a whole group.
pub(crate) const MAX_EXPORTS: usize = 1;
/// Snapshots that a node installs at a time: each writes to the disk to which the log is synced.
pub(crate) const MAX_INSTALLS: usize = 2;
/// How long an export is kept after its last use, in milliseconds: an interrupted transfer continues within seconds, or
/// starts again.
pub(crate) const EXPORT_IDLE_MS: u64 = 120_000;
/// How long either end of a snapshot transfer may be silent before the other aborts it, in milliseconds.
pub(crate) const SNAPSHOT_STALL_MS: u64 = 15_000;
/// How long a receiver may take to check the files that it has, or to install the snapshot, in milliseconds, besides
/// the time to read all of it at [`MIN_SNAPSHOT_CHECK_BYTES_PER_S`].
pub(crate) const SNAPSHOT_INSTALL_MS: u64 = 120_000;
/// Bytes that must remain free on the disk besides a snapshot: the log needs them.
pub(crate) const SNAPSHOT_FREE_DISK_BYTES: u64 = DEFAULT_MIN_FREE_DISK_BYTES;
/// How long a snapshot that an operator requests may take, in milliseconds: it flushes the memory of one group.
pub(crate) const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// Open conflicts that the console counts.
pub(crate) const MAX_COUNTED_CONFLICTS: usize = 1_000;
/// Reports of `holdfast governance` that a node computes or sends at a time: each takes a processor, and its text
/// stays in memory until it is sent.
pub(crate) const MAX_RUNNING_REPORTS: usize = 2;
/// Time in which a client has to read a report. After that another one may run in its place.
pub(crate) const REPORT_SEND_MS: u64 = 60_000;
/// Bytes of a report in one message, far below gRPC's usual 4 MiB.
pub(crate) const REPORT_CHUNK_BYTES: usize = 256 * 1024;
/// Days of traffic in a report: at most those that are kept.
pub(crate) const REPORT_DAYS: RangeInclusive<u32> = 1..=400;
/// Days of traffic in a report by default: what happened since the last monthly review.
pub(crate) const DEFAULT_REPORT_DAYS: u32 = 30;
/// Endpoints from OpenAPI documents and access logs in one report: as many as the traffic may have.
pub(crate) const MAX_LISTED_ENDPOINTS: usize = 10_000;
/// Bytes of a request for a report: all listed endpoints with the longest names, plus the other fields.
pub(crate) const MAX_REPORT_REQUEST_BYTES: usize = MAX_LISTED_ENDPOINTS * (MAX_ENDPOINT_BYTES + 32) + 4_096;
/// Endpoints whose stored keys a report reads. Each adds rows to it, and clients choose their names.
pub(crate) const MAX_STORED_ENDPOINTS: usize = 20_000;
/// Open conflicts that a report reads, each with its record. With more, their age is not measured.
pub(crate) const MAX_REPORTED_CONFLICTS: usize = 10_000;

/// Backups that a node makes at a time: each keeps the tables that are replaced meanwhile.
pub(crate) const MAX_BACKUPS: usize = 1;
/// How often the files are copied again for a backup because the log was purged meanwhile: copying takes a fraction of a
/// second, and a busy group purges its log every few seconds.
pub(crate) const MAX_COPY_ATTEMPTS: u32 = 20;
/// Configurable speed of a backup in bytes per second: a slower one would keep replaced tables for days, and the maximum
/// is faster than any disk.
pub(crate) const BACKUP_SPEED: RangeInclusive<u64> = 1_000_000..=10_000_000_000;
/// Speed of a backup in bytes per second, by default: a tenth of what a small disk reads, which leaves the rest to calls.
pub(crate) const DEFAULT_BACKUP_SPEED: u64 = 50_000_000;
/// Bytes of a backup in one message: few enough for every client, and so many that the pauses between them are longer
/// than the precision of timers.
pub(crate) const BACKUP_CHUNK_BYTES: usize = 1024 * 1024;
/// Messages of a backup that wait for the client, so that the next one is read from the disk meanwhile.
pub(crate) const MAX_WAITING_BACKUP_CHUNKS: usize = 1;
/// How long the client of a backup may read nothing before the backup ends, in milliseconds: the target may be a network
/// drive that hangs for a moment.
pub(crate) const BACKUP_STALL_MS: u64 = 60_000;
/// Bytes of a backup's manifest: half a million files, which are tens of terabytes.
pub(crate) const MAX_BACKUP_MANIFEST_BYTES: usize = 64 * 1024 * 1024;
/// Entries of one group that a node may lag behind and still become a voter or leader: it catches up within seconds,
/// while a group that waits for it commits nothing.
pub(crate) const MAX_LAG_ENTRIES: u64 = 1_000;
/// Records that one `Sweep` entry removes: it is applied between two batches of calls.
pub(crate) const MAX_RECORDS_PER_SWEEP: u32 = 256;

/// Home lease, in milliseconds: it outlasts a pause of a second, and a lost region's homes grant no new keys for at most
/// five minutes. A new cluster has the shortest.
pub(crate) const HOME_LEASE_MS: RangeInclusive<u32> = 2_000..=300_000;
/// The shortest home lease before version 12 of the cluster, and the longest that follows from round trips, in
/// milliseconds. It outlasts the replacement of a global group's leader, however that has failed.
pub(crate) const LONG_HOME_LEASE_MS: u32 = 9_000;
/// The shortest home lease at a distance: this many milliseconds, to notice that the leader of the global group is down,
/// and this many round trips, for the election and the renewals before and after it.
pub(crate) const HOME_LEASE_BASE_MS: u32 = 1_500;
/// See [`HOME_LEASE_BASE_MS`].
pub(crate) const HOME_LEASE_ROUND_TRIPS: u32 = 10;
/// Ended epochs of one home that are neither settled nor retired. They are part of the home's row, which each renewal
/// writes.
pub(crate) const MAX_ENDED_EPOCHS: usize = 128;
/// Regions that may act for one home.
pub(crate) const MAX_HOME_REGIONS: usize = 64;
/// Home lease of a cluster that was created before version 12, unless an operator sets another, in milliseconds.
pub(crate) const DEFAULT_HOME_LEASE_MS: u32 = 10_000;
/// Interval between the renewals of a short home lease, in milliseconds: a quarter of the shortest, and two beats.
pub(crate) const HOME_RENEWAL_MS: u64 = 500;
/// Home leases from this length on are renewed half as often, in milliseconds.
pub(crate) const RARELY_RENEWED_LEASE_MS: u32 = 5_000;
/// Clock drift: a clock may run faster or slower by one part in this number.
pub(crate) const CLOCK_DRIFT_DIVISOR: u64 = 1_000;
/// Margin that a region adds to the lease before a failover, as one part in this number: covers measurements that were
/// delayed.
pub(crate) const FAILOVER_MARGIN_DIVISOR: u64 = 18;
/// Upper bound of that margin, in milliseconds.
pub(crate) const MAX_FAILOVER_MARGIN_MS: u64 = 500;
/// Further wait before a failover for each region that the home prefers to the candidate, in milliseconds.
pub(crate) const FAILOVER_STEP_MS: u64 = 1_000;
/// How long a region serves a partition before it requests the homes for which it is preferred, in milliseconds: an
/// unstable region takes none back.
pub const FAILBACK_AFTER_MS: u64 = 20_000;
/// Largest replication lag of one home in one partition, in mutations, unless an operator sets another: so many keys
/// may be in doubt if the acting region is lost.
pub(crate) const DEFAULT_UNSHIPPED_CHANGES: u64 = 100_000;
/// Bounds of that setting: below one batch of a stream, every burst would stop all grants.
pub(crate) const UNSHIPPED_CHANGES: RangeInclusive<u64> = 1_000..=10_000_000;
/// Largest age of an unreplicated mutation, in milliseconds, unless an operator sets another: longer than an election
/// of a global group.
pub const DEFAULT_UNSHIPPED_AGE_MS: u64 = 10_000;
/// Mutations in one batch of a stream: they take about 5 ms to apply.
pub(crate) const MAX_SHIPMENT_MUTATIONS: usize = 1_000;
/// Bytes of one batch of a stream, unless one mutation alone is larger: a global log entry has to replicate within a
/// heartbeat.
pub(crate) const MAX_SHIPMENT_BYTES: usize = 256 * 1024;
/// Bytes of one mutation of a stream: the largest envelope, a checkpoint, and the most grants of a key, each with its
/// names. A region writes no larger ones; if one were refused, its stream could not continue.
pub(crate) const MAX_MUTATION_BYTES: usize = 2 * 1024 * 1024;
/// Positions of each incarnation in a region's stream of `local` grants: at a hundred thousand per second they last for
/// 89 years.
pub(crate) const POSITIONS_PER_INCARNATION: u64 = 1 << 48;
/// Incarnations of a region's data: each has its own range of positions.
pub(crate) const MAX_INCARNATIONS: u64 = u64::MAX / POSITIONS_PER_INCARNATION;
/// Grants of one key in the merged record: [`MAX_ATTEMPTS`] of four regions. Further ones are entered in the conflict
/// ledger.
pub(crate) const MAX_MERGED_ATTEMPTS: usize = 4 * MAX_ATTEMPTS;
/// Envelopes of one grant in the merged record: [`MAX_ENVELOPES_PER_TOKEN`] of four regions. Further ones are entered
/// in the conflict ledger.
pub(crate) const MAX_MERGED_ENVELOPES: usize = 4 * MAX_ENVELOPES_PER_TOKEN;
/// Grants and envelopes of one key that exceeded these limits and are stored by name only. A key that reaches this
/// limit was executed hundreds of times, and has a compensation task.
pub(crate) const MAX_NAME_ONLY_ENTRIES: usize = 64;
/// Compensation tasks that are read or taken together.
pub(crate) const MAX_TASK_PAGE: usize = 256;
/// How long the conflict ledger keeps an entry, in milliseconds: the longest retention.
pub(crate) const LEDGER_RETENTION_MS: u64 = *RETENTION_MS.end();

/// Bytes of the block cache: under 1 MiB the indexes do not fit. The maximum catches a wrong unit.
pub(crate) const BLOCK_CACHE_BYTES: RangeInclusive<u64> = 1 << 20..=256 << 30;
/// Bytes of the write buffers: under 4 MiB every table is tiny. The maximum catches a wrong unit.
pub(crate) const WRITE_BUFFER_BYTES: RangeInclusive<u64> = 4 << 20..=64 << 30;
/// Bytes of the block cache, by default on a small machine.
pub const DEFAULT_BLOCK_CACHE_BYTES: u64 = 128 * 1024 * 1024;
/// Bytes of the write buffers, by default on a small machine.
pub const DEFAULT_WRITE_BUFFER_BYTES: u64 = 96 * 1024 * 1024;
/// The recent rows of all groups together take one part in this number of the write buffers, in addition to those.
pub(crate) const RECENT_ROWS_DIVISOR: usize = 16;
/// Bytes of one table of recent rows: it stays in the processor's cache, and RocksDB takes it in about a millisecond.
pub(crate) const MAX_RECENT_ROWS_BYTES: usize = 768 * 1024;
/// Bytes of a table's block, the unit of disk reads.
pub(crate) const BLOCK_BYTES: usize = 8 * 1024;
/// Bits per entry in a table's Bloom filter: one in a hundred reads of absent keys reaches the disk.
pub(crate) const FILTER_BITS_PER_ENTRY: f64 = 10.0;

/// Keys in progress at a time in one node, shared among its partitions: each costs [`KEY_IN_PROGRESS_BYTES`].
pub(crate) const MAX_KEYS_IN_PROGRESS: usize = 1_000_000;
/// Bytes of memory for such a key on the partition's leader: its lease, its place in the queue of expiries, its name.
pub(crate) const KEY_IN_PROGRESS_BYTES: u64 = 600;
/// Bytes of one node's recent outcomes, for callers that watch keys: about half a million.
pub(crate) const OUTCOME_FEED_BYTES: usize = 64 * 1024 * 1024;
/// Calls of one node that wait for outcomes. Each reads all new ones, of every tenant.
pub(crate) const MAX_WATCHES: usize = 256;
/// How long such a call may wait, in milliseconds: less than the idle timeout of usual proxies.
pub(crate) const MAX_WATCH_MS: u32 = 30_000;
/// Outcomes from which a response takes no further log entry: with the last entry it stays under 2 MiB.
pub(crate) const MAX_WATCH_EVENTS: usize = 1_000;
/// Keys in a page of a list unless the caller names a number.
pub(crate) const DEFAULT_LIST_KEYS: u32 = 100;
/// Keys that a caller may request in a page: under 1 MiB.
pub(crate) const LIST_KEYS: RangeInclusive<u32> = 1..=1_000;
/// Records that one call reads for a page: some 20 ms.
pub(crate) const MAX_LIST_RECORDS: usize = 10_000;
/// Partitions that one call reads for a page. Each takes a round trip to a majority.
pub(crate) const MAX_LIST_PARTITIONS: usize = 64;
/// After reading for a list, a node pauses for this multiple of the time that it took: lists get a tenth of one core.
pub(crate) const LIST_PAUSE_FACTOR: u32 = 9;
/// Reserve calls of one node that wait for another attempt. Beyond it, and beyond a tenant's share, a call returns at
/// once that the key is in progress.
pub(crate) const MAX_WAITERS: usize = 16_384;
/// A tenant may have this many times as many places as are free, both for waiting calls and keys in progress. A single
/// tenant gets four fifths of them, and there is always a place for a tenant that has none.
pub(crate) const TENANT_SHARE_FACTOR: usize = 4;
/// How often a Reserve is proposed again because another command of the same key was applied first.
pub(crate) const MAX_RESERVE_RETRIES: u32 = 8;
/// How long a proposed operation may have no outcome before the call fails as indefinite, in milliseconds.
pub(crate) const PROPOSE_TIMEOUT_MS: u64 = 10_000;
/// How long a leader may take to confirm its leadership before a read is refused, in milliseconds: a read changes
/// nothing, so the failure is definite.
pub(crate) const READ_TIMEOUT_MS: u64 = 5_000;

/// Timeout of a call unless its caller sets a shorter one, without the wait that it asks for, in milliseconds: a few
/// elections.
pub(crate) const CALL_TIMEOUT_MS: u64 = 10_000;
/// Nodes to which one call is forwarded, one after another, while each responds that it does not lead: covers
/// overlapping elections.
pub(crate) const MAX_FORWARDS: u32 = 8;
/// Calls in flight from one node to another: twice as many as may wait there, so that waiting calls leave room for the
/// others. Beyond it the node returns `overloaded`.
pub(crate) const MAX_FORWARDED_CALLS: usize = 2 * MAX_WAITERS;
/// Calls in one message between nodes: they take about a millisecond to decode.
pub(crate) const MAX_CALLS_PER_FORWARD_MESSAGE: usize = 256;
/// Bytes of calls or responses in one message between nodes, unless one alone is larger.
pub(crate) const MAX_FORWARD_MESSAGE_BYTES: usize = 1024 * 1024;
/// Tenants whose rate of new keys a node counts. A tenant is removed as soon as its allowance is full again, after a
/// second or a few. Beyond the limit, tenants that are not counted yet are not limited.
pub(crate) const MAX_TENANT_RATES: usize = 100_000;
/// Endpoints, clients and scopes of all tenants whose rates of new keys a node counts: each costs about 150 bytes. Beyond the
/// limit, those that are not counted yet are limited by their tenant's rate only.
pub(crate) const MAX_ENDPOINT_AND_CLIENT_RATES: usize = 200_000;
/// Endpoints of one tenant whose rates of new keys a node counts: clients must not use up the places of endpoints.
pub(crate) const MAX_ENDPOINT_RATES_PER_TENANT: usize = 1_000;
/// Clients of one tenant whose rates of new keys a node counts, and each client once more for each of its endpoints: a
/// client that invents names must not use up the places of other tenants.
pub(crate) const MAX_CLIENT_RATES_PER_TENANT: usize = 10_000;
/// Scopes of one tenant whose rates of new keys a node counts. Only those with a new key in the last seconds take a
/// place, so this is not the number of a tenant's users.
pub(crate) const MAX_SCOPE_RATES_PER_TENANT: usize = 50_000;

/// Clients of an endpoint whose use of keys a node monitors, 64 bytes each. A client has one place, so few are monitored
/// at a time.
pub(crate) const MAX_MONITORED_CLIENTS: usize = 16_384;
/// Requests that are compared with later ones to find new keys for retries, 8 bytes each: those of the last half minute
/// on a node that grants 4,000 keys a second.
pub(crate) const MAX_REMEMBERED_REQUESTS: usize = 131_072;

/// Label sets of one metric whose labels clients choose. Each has up to a dozen series, and a scrape of more than about
/// ten thousand series is slow for both sides. Further label sets are counted as `(other)`.
pub(crate) const MAX_LABEL_SETS: usize = 1_000;
/// Label sets of one tenant in such a metric: a client that invents versions must not use up the places of others.
pub(crate) const MAX_LABEL_SETS_PER_TENANT: usize = 100;

/// Configurable number of connections to a node: each costs a file descriptor and [`CONNECTION_BYTES`].
pub(crate) const CONNECTIONS: RangeInclusive<u64> = 1..=65_536;
/// Approximate memory of a connection under load, in bytes.
pub(crate) const CONNECTION_BYTES: u64 = 100 * 1024;
/// Connections to a node, by default.
pub(crate) const MAX_CONNECTIONS: usize = 4_096;
/// Sessions of a node over gRPC, and as many in JSON: each may use as much as the next limits allow.
pub(crate) const MAX_SESSIONS: usize = 1_024;
/// Calls in flight on one session: enough for a busy service, few enough to be answered within one sync.
pub(crate) const MAX_CALLS_PER_SESSION: u32 = 1_024;
/// Bytes of unanswered calls of one session beyond which the node stops reading from it: a few of the largest calls.
pub(crate) const SESSION_UNANSWERED_BYTES: usize = 4 * 1024 * 1024;
/// Bytes of responses that a session's client has not read, beyond which no more calls are started.
pub(crate) const SESSION_UNSENT_BYTES: usize = 4 * 1024 * 1024;
/// Bytes of one message of a session, unless one response alone is larger: an HTTP/2 frame.
pub(crate) const SESSION_FRAME_BYTES: usize = 64 * 1024;
/// Concurrent streams of one HTTP/2 connection.
pub(crate) const MAX_STREAMS_PER_CONNECTION: u32 = 1_024;
/// Bytes of an HTTP request's header block.
pub(crate) const MAX_REQUEST_HEAD_BYTES: u32 = 32 * 1024;
/// Bytes of a response head that the gateway reads from an upstream. Services send long policies, tokens and cookies,
/// and the request behind a refused head was executed already.
pub(crate) const MAX_RESPONSE_HEAD_BYTES: usize = 256 * 1024;
/// Header lines of such a head. The HTTP library reserves memory for each while it parses.
pub(crate) const MAX_RESPONSE_HEADERS: usize = 1_000;
/// How long a client may take to send a request's head, in milliseconds.
pub(crate) const HEAD_TIMEOUT_MS: u64 = 10_000;
/// How long a client may take to send a request's body, in milliseconds.
pub(crate) const BODY_TIMEOUT_MS: u64 = 30_000;
/// How long a socket stays open after its last response while the client neither sends nor closes, in milliseconds:
/// longer than the pauses of an upload on a poor network.
pub(crate) const CLOSE_SILENCE_MS: u64 = 5_000;
/// Open connections to the health port. Beyond it the oldest one is closed.
pub(crate) const MAX_HEALTH_CONNECTIONS: usize = 64;
/// Bytes of the head of a request to the health port: a prober sends a few hundred.
pub(crate) const MAX_HEALTH_HEAD_BYTES: usize = 8 * 1024;
/// How long a connection to the health port may last, in milliseconds: one request, at most for a metrics page.
pub(crate) const HEALTH_REQUEST_MS: u64 = METRICS_TIMEOUT_MS;
/// How long the node's runtime may run no task before `/livez` reports the process as blocked, in seconds: an overload
/// delays tasks for less.
pub(crate) const MAX_RUNTIME_BLOCK_SECONDS: u64 = 10;
/// How long one write of the log may take before `/livez` reports the process as blocked, in seconds: longer than a
/// network volume needs to move to other hardware. A restart would not help before.
pub(crate) const MAX_LOG_WRITE_SECONDS: u64 = 120;
/// How long clients are served after SIGTERM, by default, in milliseconds: probers and load balancers notice meanwhile.
pub(crate) const DEFAULT_LINGER_MS: u64 = 5_000;
/// How long a shutdown may take besides `linger_ms` and `drain_ms`, in milliseconds: hands over leaders, ends groups and
/// flushes the store. With the defaults, that is 45 s in all.
pub const SHUTDOWN_MARGIN_MS: u64 = 30_000;
/// How long running requests may take at a shutdown, by default, in milliseconds.
pub(crate) const DEFAULT_DRAIN_MS: u64 = 10_000;
/// Free bytes on the data disk below which no new grant is made, by default: completions still need space.
pub(crate) const DEFAULT_MIN_FREE_DISK_BYTES: u64 = 256 * 1024 * 1024;

/// Drills and rehearsals whose findings a quarterly report lists. An hourly drill may fail a thousand times.
pub(crate) const MAX_REPORTED_FINDINGS: usize = 100;
/// Policy files, or their folders, that a suggested command names. The command is repeated in many rows.
pub(crate) const MAX_SUGGESTED_FILES: usize = 4;
