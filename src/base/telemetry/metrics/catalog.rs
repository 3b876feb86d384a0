//! All metrics of a node, with their labels and meanings. docs/reference/metrics.md is generated from this table, and a
//! test compares it with the metrics of a running node.
//!
//! Names begin with `holdfast_`, except those that Prometheus defines (`process_…`). They end with the unit, seconds or
//! bytes.

/// Upper bounds of buckets, in ascending order, without the bucket of all larger values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Buckets {
    /// In nanoseconds, but shown in seconds.
    Durations(&'static [u64]),
    /// Counts, or bytes.
    Sizes(&'static [u64]),
}

impl Buckets {
    /// The bounds.
    #[must_use]
    pub(crate) const fn bounds(self) -> &'static [u64] {
        match self {
            Self::Durations(bounds) | Self::Sizes(bounds) => bounds,
        }
    }
}

/// Kind of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Only grows. Begins at zero when the process starts.
    Counter,
    /// Can grow and shrink.
    Gauge,
    /// Distribution of values over buckets.
    Histogram(Buckets),
}

impl Kind {
    /// Name in the text format.
    #[must_use]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram(_) => "histogram",
        }
    }
}

/// A metric.
#[derive(Debug)]
pub struct Metric {
    /// Name of the metric.
    pub name: &'static str,
    /// Kind of the metric.
    pub kind: Kind,
    /// Names of the labels.
    pub labels: &'static [&'static str],
    /// Meaning, in one or a few sentences.
    pub help: &'static str,
}

/// Metrics on one subject.
#[derive(Debug)]
pub(crate) struct Section {
    /// Heading.
    #[cfg_attr(not(test), expect(dead_code, reason = "only the reference pages have it"))]
    pub title: &'static str,
    /// The metrics.
    pub metrics: &'static [&'static Metric],
}

const US: u64 = 1_000;
const MS: u64 = 1_000 * US;
const S: u64 = 1_000 * MS;

/// For calls and what they wait for: 50 µs to 10 s.
pub(crate) const LATENCIES: Buckets = Buckets::Durations(&[
    50 * US,
    100 * US,
    200 * US,
    500 * US,
    MS,
    2 * MS,
    5 * MS,
    10 * MS,
    20 * MS,
    50 * MS,
    100 * MS,
    200 * MS,
    500 * MS,
    S,
    2 * S,
    5 * S,
    10 * S,
]);
/// For snapshot transfers: 100 ms to 30 minutes.
pub(crate) const TRANSFER_DURATIONS: Buckets =
    Buckets::Durations(&[100 * MS, 500 * MS, S, 5 * S, 10 * S, 30 * S, 60 * S, 300 * S, 600 * S, 1_800 * S]);
/// For the number of items in a batch.
pub(crate) const COUNTS: Buckets = Buckets::Sizes(&[1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000]);
/// For the bytes of a batch: 1 KiB to 16 MiB.
pub(crate) const BYTES: Buckets =
    Buckets::Sizes(&[1 << 10, 1 << 12, 1 << 14, 1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24]);

macro_rules! table {
    ($($title:literal { $($name:ident = $kind:expr, $text:literal [$($label:literal)*] $help:literal;)* })*) => {
        $($(#[doc = $help] pub static $name: Metric =
            Metric { name: $text, kind: $kind, labels: &[$($label),*], help: $help };)*)*

        /// All metrics, in sections.
        #[allow(dead_code, reason = "only the reference page reads those of the gateway")]
        pub(crate) static SECTIONS: &[$crate::base::telemetry::metrics::catalog::Section] = &[$($crate::base::telemetry::metrics::catalog::Section { title: $title, metrics: &[$(&$name),*] }),*];
    };
}

use Kind::{Counter, Gauge, Histogram};
pub(super) use table;

table! {
    "Calls" {
        CALLS = Counter, "holdfast_calls_total" ["method" "outcome"]
            "Client calls that this node answered, over any API, by outcome. Calls with invalid input are counted in holdfast_failures_total only; calls whose client disconnected first are in neither.";
        CALL_DURATION = Histogram(LATENCIES), "holdfast_call_duration_seconds" ["method" "waits"]
            "Duration of these calls, from reading the request until the response is known. waits is yes for a Reserve with wait_ms, which may take as long as its client allows.";
        FAILURES = Counter, "holdfast_failures_total" ["code" "definite"]
            "Failures that this node returned to its clients, by code. definite is no if the call may have been executed all the same.";
        RESERVES = Counter, "holdfast_reserves_total" ["tenant" "endpoint" "severity" "client_version" "outcome"]
            "Reserve calls of clients that this node answered, by tenant, endpoint and client version. The number of label sets is limited: further ones are counted as (other). An outcome is shown after its first call.";
        DUPLICATES_PREVENTED = Counter, "holdfast_duplicates_prevented_total" ["tenant" "endpoint" "client_version"]
            "Effects that did not run again: Reserve calls that got replay, in_progress or outcome_unknown, because their key had been granted before. Requests in the stage observe are not counted. The number of label sets is limited.";
        RETRIED_KEYS = Counter, "holdfast_retried_keys_total" ["tenant" "endpoint" "client_version" "result"]
            "Keys that were retried, by result: replayed (the first response), flagged (granted again as a possible duplicate) or unknown. in_progress is no result yet, and a released key has no first response. A node counts each result of a key once, as long as it remembers the key: about 250,000 retried keys. The number of label sets is limited.";
        OVERLOADS = Counter, "holdfast_overloads_total" ["limit"]
            "Refusals because calls would wait too long, or a queue or another resource of the node was full, by the limit that was reached.";
        LIMITED = Counter, "holdfast_limited_total" ["tenant" "limit"]
            "Reserve calls that a limit refused, by limit, counted on the leader of the key's partition. A limit is shown after its first refusal. The number of label sets is limited.";
        KEY_STORMS = Counter, "holdfast_key_storms_total" ["tenant" "endpoint"]
            "Alarms for key storms: a client sends the same requests under new keys, or uses many times as many keys as ever before. At most one per client and minute, on each node. The number of label sets is limited.";
        MODIFIED_REPLAYS = Counter, "holdfast_modified_replay_alarms_total" ["tenant" "endpoint"]
            "Alarms for clients that reused keys for other requests, 20 times or more in a minute. At most one per client and minute, on each node. Each case is counted in holdfast_reserves_total, as mismatch.";
        KEYS_IN_PROGRESS = Gauge, "holdfast_keys_in_progress" ["partition"]
            "Keys whose attempt is running, according to the leader of the partition.";
        KEYS_HELD = Gauge, "holdfast_keys_held" ["tenant" "endpoint"]
            "Held keys: their outcome is unknown, and their retries are refused. Every node reports those of the whole cluster. An endpoint without any has no sample. The number of label sets is limited.";
        OLDEST_HELD_KEY_AGE = Gauge, "holdfast_oldest_held_key_age_seconds" ["tenant" "endpoint"]
            "Time since the request of the oldest of those keys began.";
        EVENTS_KEPT = Gauge, "holdfast_events_kept" ["tenant" "endpoint"]
            "Events of webhooks that have not run, and whose delivery the store keeps. Reported like held keys.";
        OLDEST_KEPT_EVENT_AGE = Gauge, "holdfast_oldest_kept_event_age_seconds" ["tenant" "endpoint"]
            "Time since the first attempt of the oldest of those events began.";
        SAGAS_UNFINISHED = Gauge, "holdfast_sagas_unfinished" ["tenant" "endpoint"]
            "Sagas that no attempt continues, without those whose key is held. Reported like held keys.";
        OLDEST_UNFINISHED_SAGA_AGE = Gauge, "holdfast_oldest_unfinished_saga_age_seconds" ["tenant" "endpoint"]
            "Time since the last request of the oldest of those sagas began.";
        PAUSES = Gauge, "holdfast_pauses" ["tenant" "endpoint"]
            "Paused workers of jobs or signed webhooks, plus 1 if the whole endpoint is paused. Every node reports those of its region. An endpoint without any has no sample.";
        VOTES = Gauge, "holdfast_votes" []
            "Registered keys on which the region has a vote, as applied by this node. A vote stays for about a second, and for longer while its region is lost. Only in multi-region clusters.";
        TENANT_KEYS = Gauge, "holdfast_tenant_keys" ["tenant"]
            "Keys that a tenant has stored in the region, as applied by this node: every node shows the same. Only for registered tenants, the first 1,000 by name.";
        TENANT_BYTES = Gauge, "holdfast_tenant_bytes" ["tenant"]
            "Bytes of these keys, including stored responses.";
        TENANT_MAX_KEYS = Gauge, "holdfast_tenant_max_keys" ["tenant"]
            "Maximum number of keys that a tenant may store. Not shown for a tenant without that limit.";
        TENANT_MAX_BYTES = Gauge, "holdfast_tenant_max_bytes" ["tenant"]
            "Maximum number of bytes that a tenant may store. Not shown for a tenant without that limit.";
        LABEL_SETS = Gauge, "holdfast_label_sets" ["metric"]
            "Label sets in use, for the metrics whose labels clients choose.";
        LABEL_SETS_LIMITED = Counter, "holdfast_label_sets_limited_total" ["metric"]
            "Events that were counted as (other) because the limit of label sets was reached.";
    }
    "Several nodes" {
        PEER_REACHABLE = Gauge, "holdfast_peer_reachable" ["peer"]
            "1 if a message from the other node was received within the last three seconds, else 0.";
        PEER_SLOW = Gauge, "holdfast_peer_slow" ["peer"]
            "1 if a majority of the region's voters finds the other node much slower than the rest, else 0.";
        FORWARDED_CALLS = Counter, "holdfast_forwarded_calls_total" ["direction" "outcome"]
            "Calls that were forwarded to the leader of their partition, counted by the node that sends them and by the one that receives them. A call that is forwarded to several nodes while leaders change is counted each time; not_leader means that the node did not lead the partition.";
        FORWARD_DURATION = Histogram(LATENCIES), "holdfast_forward_duration_seconds" []
            "Duration of a forwarded call, measured by the node that forwarded it.";
    }
    "Several regions" {
        HOME_ACTING = Gauge, "holdfast_home_acting" ["home" "partition" "region"]
            "1 for the acting region of the home, according to this node. A single-region cluster has no metrics of this section.";
        HOME_EPOCH = Gauge, "holdfast_home_epoch" ["home" "partition"]
            "Epoch of the home. It increases when another region takes over.";
        HOME_LEASE = Gauge, "holdfast_home_lease_seconds" ["home" "partition"]
            "Remaining time of the home lease. Only the node that holds the lease reports it; near 0, that node is about to stop granting.";
        HOME_LEASE_OVER = Gauge, "holdfast_home_lease_over_seconds" ["home" "partition"]
            "Time since the last home lease that this node knows of expired, whichever region held it; 0 while a lease is valid. Nodes of every region report it: if it is above 0 on all of them, no region grants new keys.";
        MANUAL_FAILOVER = Gauge, "holdfast_manual_failover" []
            "1 while failover is manual: the homes of a lost region wait until an operator moves them.";
        EPOCHS_IN_DOUBT = Gauge, "holdfast_epochs_in_doubt" ["home" "partition"]
            "Ended epochs whose grants may not all be replicated: keys of that age are in doubt.";
        KEYS_IN_DOUBT = Gauge, "holdfast_keys_in_doubt" ["partition"]
            "Known keys that wait for an unreachable region, as `holdfast ctl doubt` lists them. The leader of the partition in each region counts all of them, every 5 s.";
        UNSHIPPED_CHANGES = Gauge, "holdfast_unshipped_changes" ["home" "partition"]
            "Mutations that are not replicated to other regions yet: as many keys would be in doubt if this region were lost now. Only the node that replicates them reports it.";
        UNSHIPPED_AGE = Gauge, "holdfast_unshipped_age_seconds" ["home" "partition"]
            "Age of the oldest of these mutations.";
        UNSHIPPED_LOCAL_CHANGES = Gauge, "holdfast_unshipped_local_changes" ["home" "partition"]
            "Mutations of local keys that are not replicated to other regions yet: if this region were lost now, other regions would grant as many keys again without the flag. Only the node that replicates them reports it.";
        OPEN_CONFLICTS = Gauge, "holdfast_open_conflicts" ["partition"]
            "Conflicts that are not closed yet: executions beside a key's answer. Counted up to 1,000.";
    }
    "Consensus" {
        RAFT_ROLE = Gauge, "holdfast_raft_role" ["partition" "role"]
            "1 for the role that this node has in the partition's group, 0 for the others.";
        RAFT_LEADER = Gauge, "holdfast_raft_leader_id" ["partition"]
            "Node that leads the group, according to this node; 0 if it knows no leader.";
        RAFT_LEADER_CHANGES = Counter, "holdfast_raft_leader_changes_total" ["partition"]
            "Changes of the group's leader, or of its term, that this node has seen.";
        RAFT_TERM = Gauge, "holdfast_raft_term" ["partition"]
            "Raft term of the group.";
        RAFT_VOTERS = Gauge, "holdfast_raft_voters" ["partition"]
            "Voting members of the group.";
        RAFT_LEARNERS = Gauge, "holdfast_raft_learners" ["partition"]
            "Members of the group that do not vote.";
        RAFT_LAST_LOG = Gauge, "holdfast_raft_last_log_index" ["partition"]
            "Index of the last entry of the log.";
        RAFT_APPLIED = Gauge, "holdfast_raft_applied_index" ["partition"]
            "Index of the last entry that this node has applied.";
        RAFT_SNAPSHOT = Gauge, "holdfast_raft_snapshot_index" ["partition"]
            "Index of the last entry that is included in a snapshot.";
        RAFT_PURGED = Gauge, "holdfast_raft_purged_index" ["partition"]
            "Index of the last entry that was removed from the log.";
        RAFT_LAG = Gauge, "holdfast_raft_replication_lag_entries" ["partition" "peer"]
            "Log entries that another member lacks. Only the leader reports it.";
        RAFT_QUORUM_AGE = Gauge, "holdfast_raft_quorum_ack_age_seconds" ["partition"]
            "Time since a majority last acknowledged this leader. Only the leader of a group with several nodes reports it.";
    }
    "Log and state machine" {
        QUEUED_OPERATIONS = Gauge, "holdfast_queued_operations" ["partition"]
            "Operations that wait for a batch.";
        QUEUED_BYTES = Gauge, "holdfast_queued_bytes" ["partition"]
            "Bytes of operations that wait or are in flight.";
        BATCH_OPERATIONS = Histogram(COUNTS), "holdfast_batch_operations" []
            "Operations in one log entry that this node proposed.";
        COMMIT_DURATION = Histogram(LATENCIES), "holdfast_commit_duration_seconds" []
            "Time from the proposal of a log entry until it is applied, including replication and sync.";
        READ_CONFIRM_DURATION = Histogram(LATENCIES), "holdfast_read_confirm_duration_seconds" []
            "Time that a leader takes to confirm its leadership for reads. All waiting reads share one confirmation.";
        LOG_SYNC_DURATION = Histogram(LATENCIES), "holdfast_log_sync_duration_seconds" []
            "Duration of one write and sync of the log.";
        LOG_SYNC_ENTRIES = Histogram(COUNTS), "holdfast_log_sync_entries" []
            "Log entries of all groups in one sync.";
        LOG_SYNC_BYTES = Histogram(BYTES), "holdfast_log_sync_bytes" []
            "Bytes of log entries in one sync.";
        APPLY_DURATION = Histogram(LATENCIES), "holdfast_apply_duration_seconds" []
            "Time to decide and write the operations that are applied in one batch.";
        APPLIED_OPERATIONS = Counter, "holdfast_applied_operations_total" []
            "Operations that this node has applied.";
        APPLIED_RECORDS = Counter, "holdfast_applied_records_total" ["tenant" "endpoint" "change"]
            "Records that applied entries created, completed or removed on this node. Every member of a group counts them. After a restart, entries that were not flushed are applied and counted again. The number of label sets is limited.";
        APPLIED_ENVELOPE_BYTES = Counter, "holdfast_applied_envelope_bytes_total" ["tenant" "endpoint"]
            "Bytes of response envelopes that applied entries stored on this node. Counted like holdfast_applied_records_total.";
        SNAPSHOTS = Counter, "holdfast_snapshots_total" ["direction" "outcome"]
            "Snapshots of groups that were sent to or received from other nodes.";
        SNAPSHOT_BYTES = Counter, "holdfast_snapshot_bytes_total" ["direction"]
            "Bytes of these snapshots, including those of interrupted transfers.";
        SNAPSHOT_DURATION = Histogram(TRANSFER_DURATIONS), "holdfast_snapshot_duration_seconds" ["direction"]
            "Duration of a snapshot transfer, from the first byte until the snapshot is installed or the transfer has failed.";
    }
    "Health" {
        FINDINGS = Gauge, "holdfast_findings" ["kind"]
            "The findings of each kind that holdfast ctl status shows at this node, at most 5. new_keys_refused is 1 while some or all new keys are refused here.";
        SURVIVES_LOSS = Gauge, "holdfast_survives_loss" ["kind"]
            "1 if new keys would still be granted after the further loss of any one node or region, as kind says. Absent until this node has asked all others.";
    }
    "Storage" {
        PARTITION_SERVING = Gauge, "holdfast_partition_serving" ["partition"]
            "1 while this node serves the partition, 0 once it has stopped, until a restart.";
        HAZARDS = Counter, "holdfast_hazards_total" ["kind"]
            "Findings that could otherwise have led to a silent duplicate. outdated_node counts the messages of other nodes that were started on a data directory that they must not run on. broken_invariant counts the commands that failed and the groups that stopped because of a state that the rules exclude. contradicted_verdict counts the keys whose service has reported another outcome than an operator had recorded.";
        CLOCK_HELD = Gauge, "holdfast_clock_held" ["partition"]
            "1 while the clock is over an hour ahead of log time and no operator has accepted it: records expire late.";
        LOG_TIME = Gauge, "holdfast_log_time_seconds" ["partition"]
            "Log time, in seconds since the Unix epoch.";
        STORE_KEYS = Gauge, "holdfast_store_keys" ["partition"]
            "An estimate of the group's entries, in memory and in RocksDB. A completed record has three: the record, its envelope and its entry in the index of expiry; one in progress has two. Until compaction, replaced entries count too, and each removed marker of a key in progress subtracts one.";
        STORE_LIVE_BYTES = Gauge, "holdfast_store_live_bytes" ["partition"]
            "RocksDB's estimate of the bytes of live data in the group's tables, without blob files.";
        STORE_TABLE_BYTES = Gauge, "holdfast_store_table_bytes" ["partition"]
            "Bytes of the group's table files. Until compaction, they include replaced entries.";
        STORE_BLOB_BYTES = Gauge, "holdfast_store_blob_bytes" ["partition"]
            "Bytes of the group's blob files, in which releases before 0.5.0 have stored large envelopes.";
        STORE_MEMORY_BYTES = Gauge, "holdfast_store_memory_bytes" ["partition"]
            "Bytes of the group's writes that are in memory and in the log, but not in table files yet.";
        FREE_DISK_BYTES = Gauge, "holdfast_free_disk_bytes" []
            "Free bytes on the data disk.";
        LOG_ARCHIVE_BYTES = Gauge, "holdfast_log_archive_bytes" []
            "Bytes of log that this node keeps only for members that are away or catch up.";
        MIN_FREE_DISK_BYTES = Gauge, "holdfast_min_free_disk_bytes" []
            "Free bytes on the data disk below which no new grant is made.";
        BACKUP_AGE = Gauge, "holdfast_backup_age_seconds" []
            "Age of the last backup of this node that holdfast ctl backup --to has stored and verified; +Inf if there is none. That of the cluster is the minimum over its nodes. In a multi-region cluster, only nodes on which one was tried or restored show it.";
        SCRUB_AGE = Gauge, "holdfast_scrub_age_seconds" []
            "Time since the last finished scrub of this node began; +Inf if there is none. Responses that were erased or expired since then may still be in its files.";
    }
    "Governance" {
        REVIEW_DUE = Gauge, "holdfast_review_due_seconds" ["review"]
            "Time until a review is due, as holdfast governance due shows it; negative once it is overdue. review is policy, trend or failover. Not shown while the audit log is empty.";
    }
    "Security" {
        PLAINTEXT_OPEN = Gauge, "holdfast_plaintext_connections" ["port"]
            "Open incoming connections without TLS. port is listen or peer_listen. The mode require is safe once this is 0 on every node and holdfast_plaintext_accepted_total no longer grows.";
        PLAINTEXT_ACCEPTED = Counter, "holdfast_plaintext_accepted_total" ["port"]
            "Accepted connections without TLS, including those that were too short for a scrape to see.";
        TLS_REFUSED = Counter, "holdfast_tls_refused_total" ["port"]
            "Incoming connections whose handshake failed or timed out, and those in plaintext where TLS is required. The log has the reasons.";
        TLS_DELAYED = Counter, "holdfast_tls_handshakes_delayed_total" ["port"]
            "Incoming handshakes that waited for a second or longer, because handshakes had used up their share of the processors. Only the port listen of a node has such a share.";
        TLS_RELOAD_FAILING = Gauge, "holdfast_tls_reload_failing" ["port"]
            "1 while the TLS files of the port cannot be used. The previous ones stay in use, but the node would not start again.";
        CERTIFICATE_REMAINING = Gauge, "holdfast_tls_certificate_remaining_seconds" ["setting"]
            "Time until the first of the certificates in use expires, by the setting that names their file. Negative after that. Divide by 86400 for days.";
        TOKEN_REMAINING = Gauge, "holdfast_access_token_remaining_seconds" ["name"]
            "Time until an access token, or the role of a certificate name, expires. Negative for a day after that, then absent, like that of a revoked one. Every node reports all of them.";
        ACCESS_REFUSED = Counter, "holdfast_access_refused_total" ["tenant" "client_version" "code" "enforced"]
            "Calls whose caller is unauthenticated or lacks the role. enforced is no if auth = observe served the call all the same. The caller chooses tenant and client version: invalid ones, and those beyond the limit of label sets, are counted as (other).";
    }
    "Process" {
        NODE_INFO = Gauge, "holdfast_node_info" ["version" "cluster_id" "region" "node_id"]
            "Always 1. The labels name the program's version and the node.";
        BUILD_INFO = Gauge, "holdfast_build_info" ["version" "commit"]
            "Always 1. The labels name the program's version and the git commit that it was built from.";
        SPANS = Counter, "holdfast_spans_total" ["outcome"]
            "Spans that the collector took (exported), or that were dropped because it was slow or failed. Shown if otlp_endpoint is set, also by a gateway.";
        DROPPED_LOG_LINES = Counter, "holdfast_dropped_log_lines_total" []
            "Log lines that were dropped because stderr did not take them. Also shown by a gateway.";
        PROCESS_CPU = Counter, "process_cpu_seconds_total" []
            "CPU time of all threads, in user and system mode.";
        PROCESS_RSS = Gauge, "process_resident_memory_bytes" []
            "Resident memory.";
        PROCESS_VIRTUAL = Gauge, "process_virtual_memory_bytes" []
            "Virtual memory.";
        PROCESS_THREADS = Gauge, "process_threads" []
            "Threads.";
        PROCESS_OPEN_FDS = Gauge, "process_open_fds" []
            "Open file descriptors.";
        PROCESS_MAX_FDS = Gauge, "process_max_fds" []
            "File descriptors that the process may open.";
        PROCESS_START = Gauge, "process_start_time_seconds" []
            "Start time of the process, in seconds since the Unix epoch.";
    }
}

/// All metrics, in the order of the reference page.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    SECTIONS.iter().flat_map(|section| section.metrics.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_prefixed_and_end_in_their_unit() {
        let mut names: Vec<&str> = all().map(|metric| metric.name).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|two| two[0] != two[1]), "{names:?}");
        for metric in all() {
            let name = metric.name;
            assert!(name.starts_with("holdfast_") || name.starts_with("process_"), "{name}");
            assert_eq!(name.ends_with("_total"), metric.kind == Counter, "{name}");
            if let Histogram(Buckets::Durations(_)) = metric.kind {
                assert!(name.ends_with("_duration_seconds"), "{name}");
            }
            assert!(metric.help.ends_with('.') && metric.help.len() > 5, "{name}: {}", metric.help);
        }
    }

    #[test]
    fn bounds_ascend() {
        for buckets in [LATENCIES, TRANSFER_DURATIONS, COUNTS, BYTES] {
            assert!(buckets.bounds().windows(2).all(|two| two[0] < two[1]), "{buckets:?}");
        }
        assert_eq!(LATENCIES.bounds().first(), Some(&50_000));
        assert_eq!(LATENCIES.bounds().last(), Some(&10_000_000_000));
    }
}
