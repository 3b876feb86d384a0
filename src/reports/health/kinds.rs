//! The kinds of findings, each with its alert in `deploy/prometheus` and its runbook.

/// Something that needs an operator.
#[derive(Clone, Debug)]
pub struct Finding {
    /// Its kind, which has its runbook.
    pub kind: &'static Kind,
    /// What is wrong.
    pub summary: String,
    /// What it means for requests, and what to do.
    pub advice: &'static str,
}

/// A kind of finding.
#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    /// Its name in the API and in metrics.
    pub name: &'static str,
    /// Whether its alert pages an operator. The others can wait until working hours.
    pub is_urgent: bool,
    /// The name of its alert. Empty if it has none.
    pub alert: &'static str,
    /// The file in `docs/operations`, without its extension.
    pub runbook: &'static str,
}

const PAGE: bool = true;
const TICKET: bool = false;

macro_rules! kinds {
    ($(#[$doc:meta])* $list:ident: $($kind:ident = $name:literal $urgent:ident $alert:literal $runbook:literal;)*) => {
        $(pub(crate) const $kind: Kind = Kind { name: $name, is_urgent: $urgent, alert: $alert, runbook: $runbook };)*
        $(#[$doc])*
        pub(crate) const $list: &[Kind] = &[$($kind),*];
    };
}

kinds! {
    /// The kinds of a judgement, worst first. A cause stands before its symptoms.
    OF_CLUSTER:
    ENTRIES_LOST = "entries_lost" PAGE "HoldfastEntriesLost" "outdated-data";
    WENT_BACK = "went_back" PAGE "HoldfastWentBack" "outdated-data";
    CLOSED = "closed" PAGE "HoldfastClosed" "restore";
    OUTDATED_NODE = "outdated_node" PAGE "HoldfastOutdatedNode" "outdated-data";
    BROKEN_INVARIANT = "broken_invariant" PAGE "HoldfastInvariantBroken" "stopped-partition";
    CERTIFICATE_EXPIRED = "certificate_expired" PAGE "HoldfastCertificateExpired" "certificates";
    ISOLATED = "isolated" PAGE "HoldfastNodeDown" "unreachable-node";
    REGION_DOWN = "region_down" PAGE "HoldfastNodeDown" "lost-region";
    MAJORITY_DOWN = "majority_down" PAGE "HoldfastNodeDown" "lost-majority";
    PARTITION_STOPPED = "partition_stopped" PAGE "HoldfastPartitionStopped" "stopped-partition";
    DISK_LOW = "disk_low" PAGE "HoldfastDiskLow" "full-disk";
    NO_LEADER = "no_leader" PAGE "HoldfastNoLeader" "unreachable-node";
    LEADER_CUT_OFF = "leader_cut_off" PAGE "HoldfastLeaderCutOff" "unreachable-node";
    NO_HOME_LEASE = "no_home_lease" PAGE "HoldfastHomeWithoutLease" "no-home-lease";
    KEYS_IN_DOUBT = "keys_in_doubt" PAGE "HoldfastKeysInDoubt" "lost-region";
    NODE_DOWN = "node_down" PAGE "HoldfastNodeDown" "unreachable-node";
    NEW_KEYS_REFUSED = "new_keys_refused" PAGE "HoldfastNewKeysRefused" "health";
    NOT_ENCRYPTED = "not_encrypted" PAGE "HoldfastNotEncrypted" "health";
    POLICY_OVERRIDDEN = "policy_overridden" PAGE "HoldfastPolicyOverridden" "health";
    DISK_SLOW = "disk_slow" TICKET "HoldfastDiskSlow" "slow-node";
    NODE_SLOW = "node_slow" TICKET "HoldfastNodeSlow" "slow-node";
    HANDSHAKE_STORM = "handshake_storm" TICKET "HoldfastHandshakeStorm" "slow-node";
    NO_REDUNDANCY = "no_redundancy" TICKET "HoldfastNoRedundancy" "health";
    KEYS_FLAGGED = "keys_flagged" TICKET "" "restore";
    POLICY_UNMATCHED = "policy_unmatched" TICKET "" "health";
    SEVERITY_DIFFERS = "severity_differs" TICKET "HoldfastNotInForce" "health";
    CHANGE_PENDING = "change_pending" TICKET "HoldfastNotInForce" "health";
    PEER_UNREACHABLE = "peer_unreachable" TICKET "HoldfastPeerUnreachable" "unreachable-node";
    REGIONS_BEHIND = "regions_behind" TICKET "HoldfastRegionsBehind" "regions-behind";
    REPLICATION_LAG = "replication_lag" TICKET "HoldfastReplicationLag" "slow-node";
    CLOCK_HELD = "clock_held" TICKET "HoldfastClockHeld" "held-clock";
    PARTITIONS_FULL = "partitions_full" TICKET "" "full-disk";
    TLS_FILES = "tls_files_invalid" TICKET "HoldfastTlsFilesInvalid" "certificates";
    CERTIFICATE = "certificate_expires" TICKET "HoldfastCertificateExpires" "certificates";
    TOKEN = "token_expires" TICKET "HoldfastAccessTokenExpires" "certificates";
}

kinds! {
    /// The kinds that the console adds from its history of calls and its reading of the audit log, worst first.
    OF_USE:
    OUTCOMES_UNKNOWN = "outcomes_unknown" PAGE "HoldfastOutcomesUnknown" "unknown-outcomes";
    INDEFINITE = "indefinite_failures" PAGE "HoldfastIndefiniteFailures" "slow-node";
    FAILURES_STORED = "failures_stored" TICKET "" "unknown-outcomes";
    WORK_PAUSED = "work_paused" TICKET "HoldfastWorkPaused" "unknown-outcomes";
    CHECK_SILENT = "check_silent" TICKET "" "unknown-outcomes";
    EVENTS_KEPT = "events_kept" TICKET "HoldfastEventsKept" "unknown-outcomes";
    SAGAS_UNFINISHED = "sagas_unfinished" TICKET "HoldfastSagasUnfinished" "unknown-outcomes";
    CONFLICTS = "conflicts_open" TICKET "HoldfastConflictsOpen" "conflicts";
    VERDICT_CONTRADICTED = "verdict_contradicted" TICKET "HoldfastVerdictContradicted" "unknown-outcomes";
    OVERLOADED = "overloaded" TICKET "HoldfastOverloaded" "slow-node";
    KEYS_REUSED = "keys_reused" TICKET "HoldfastKeysReused" "reused-keys";
    OTHER_CALLERS = "other_callers" TICKET "HoldfastOtherCallers" "reused-keys";
    QUOTA_NEAR = "quota_near" TICKET "HoldfastQuotaNear" "quota";
    BACKUP_OLD = "backup_old" TICKET "HoldfastBackupOld" "old-backup";
}

/// The findings of one kind that are reported.
pub(crate) const MAX_OF_A_KIND: usize = 5;

impl Kind {
    /// The key by which findings are sorted, worst first.
    #[must_use]
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        (!self.is_urgent, OF_CLUSTER.iter().chain(OF_USE).position(|kind| kind == self))
    }

    /// The path of its runbook in the repository.
    #[must_use]
    pub(crate) fn runbook_path(&self) -> String {
        format!("docs/operations/{}.md", self.runbook)
    }
}
