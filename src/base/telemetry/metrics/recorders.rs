//! Functions that count events, one for each kind, and the page of all counts. Each call takes a few atomic additions;
//! those with a tenant also compute a hash.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use super::exposition::Page;
use super::instruments::{Counter, Histogram};
use super::label_sets::{LABEL_SET_LIMITS, LabelSets};
use super::retries::{self, RETRIES};
use super::security::{self, ACCESS_REFUSALS};
use super::{catalog, process, spans};
use crate::base::ids::{EndpointName, PartitionId, TenantId};
use crate::base::limits;

/// Declares an enum whose variants are the values of a label.
macro_rules! label {
    ($(#[$doc:meta])* $visibility:vis $name:ident { $($(#[$value_doc:meta])* $value:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        $visibility enum $name {
            $($(#[$value_doc])* $value,)*
        }

        impl $name {
            /// Every value.
            pub(crate) const ALL: &[Self] = &[$(Self::$value),*];
            const COUNT: usize = Self::ALL.len();

            /// The text of the label.
            #[must_use]
            pub(crate) const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$value => $text,)*
                }
            }

            /// Index in [`Self::ALL`].
            pub(super) const fn at(self) -> usize {
                self as usize
            }
        }
    };
}

label! {
    /// Method of a call.
    pub Method {
        /// Requests the permission to execute.
        Reserve = "reserve",
        /// Records the response.
        Complete = "complete",
        /// Releases a grant.
        Release = "release",
        /// Restarts the lease.
        Extend = "extend",
        /// Stores a checkpoint.
        Checkpoint = "checkpoint",
        /// Claims a key whose outcome is unknown.
        Claim = "claim",
        /// Records an operator's verdict.
        Resolve = "resolve",
        /// Reads the record of a key.
        Lookup = "lookup",
        /// Keeps the delivery of a webhook.
        Keep = "keep",
    }
}

label! {
    /// Outcome of a call.
    pub Outcome {
        /// A new grant.
        Granted = "granted",
        /// The same grant again, for the same nonce.
        GrantedAgain = "granted_again",
        /// The stored response.
        Replay = "replay",
        /// The key was used for another request.
        Mismatch = "mismatch",
        /// The key belongs to another caller.
        OtherCaller = "other_caller",
        /// The key has one digest for all credentials, and the client has to send that.
        NeedsDigest = "needs_digest",
        /// Another attempt is in flight.
        InProgress = "in_progress",
        /// A lease expired, and the policy holds the key.
        Unknown = "outcome_unknown",
        /// An unsettled epoch may have granted the key.
        InDoubt = "in_doubt",
        /// The key epoch is later than the epoch of the region.
        Superseded = "superseded",
        /// The key's time is at or below the horizon of its endpoint.
        Expired = "expired",
        /// A limit refuses new grants.
        Limited = "limited",
        /// The completion became the key's answer.
        Answer = "answer",
        /// The same completion was recorded before.
        Repeated = "repeated",
        /// Another completion was known: this one is kept as evidence.
        Late = "late",
        /// The change is committed.
        Done = "done",
        /// The token is not the key's current one.
        StaleToken = "stale_token",
        /// The caller holds the key.
        Claimed = "claimed",
        /// The key has no unknown outcome.
        NotClaimable = "not_claimable",
        /// There is a record.
        Found = "found",
        /// There is no record.
        Absent = "absent",
        /// The store has a delivery of the event.
        Kept = "kept",
        /// The store has taken the event over, and its sender gets a 2xx.
        Acknowledged = "acknowledged",
        /// The store has no delivery of the event.
        NotKept = "not_kept",
        /// A failure: nothing was done, and nothing will be.
        FailedDefinite = "failed_definite",
        /// A failure: the call may have been executed, or may still be.
        FailedIndefinite = "failed_indefinite",
    }
}

label! {
    /// The limit that a refused call has reached.
    pub(crate) Overload {
        /// Operations that wait for a batch.
        Operations = "operations",
        /// Bytes of operations that wait or are in flight.
        Bytes = "bytes",
        /// Reads that wait for a confirmation of leadership.
        Reads = "reads",
        /// Keys in progress.
        KeysInProgress = "keys_in_progress",
        /// Reserve calls that wait for a key in progress.
        Waiters = "waiters",
        /// Repetitions of a Reserve, because the key changed before each was committed.
        Races = "races",
        /// Bytes of unfinished messages.
        Messages = "messages",
        /// Calls that watch keys.
        Watches = "watches",
        /// Time for reading lists of keys.
        Lists = "lists",
        /// Reports of `holdfast governance` that run at a time.
        Reports = "reports",
        /// The delay of new grants.
        Delay = "delay",
        /// The delay of all tasks of the node.
        Processors = "processors",
        /// The wait for a read of the disk.
        DiskReads = "disk_reads",
    }
}

label! {
    /// The limit that refused a grant.
    pub Limit {
        /// Grants of the key that may have been executed.
        Attempts = "attempts",
        /// Keys of the tenant.
        TenantKeys = "tenant_keys",
        /// Bytes of the tenant's keys.
        TenantBytes = "tenant_bytes",
        /// Keys of the tenant's endpoint.
        EndpointKeys = "endpoint_keys",
        /// Bytes of the keys of the tenant's endpoint.
        EndpointBytes = "endpoint_bytes",
        /// Endpoints of the tenant.
        Endpoints = "endpoints",
        /// New keys per second of the tenant.
        TenantRate = "tenant_rate",
        /// New keys per second of one client of the tenant.
        ClientRate = "client_rate",
        /// New keys per second of the endpoint.
        EndpointRate = "endpoint_rate",
        /// New keys per second of one client of the endpoint.
        EndpointClientRate = "endpoint_client_rate",
        /// New keys per second of one scope of the endpoint.
        EndpointScopeRate = "endpoint_scope_rate",
        /// The attempts of the worker or the endpoint keep ending as held.
        Paused = "paused",
    }
}

label! {
    /// Direction of a transfer between two nodes, as seen by this node.
    pub(crate) Direction {
        /// From this node.
        Sent = "sent",
        /// To this node.
        Received = "received",
    }
}

label! {
    /// Result of a forwarded call.
    pub(crate) Forwarded {
        /// The call had an outcome.
        Answered = "answered",
        /// A failure: nothing was done, and nothing will be.
        Definite = "definite",
        /// A failure: the call may have been executed, or may still be.
        Indefinite = "indefinite",
        /// The node does not lead the partition: the call was forwarded again.
        NotLeader = "not_leader",
    }
}

label! {
    /// Effect of an applied entry on a record.
    pub Change {
        /// The record was created.
        Created = "created",
        /// The key was completed.
        Completed = "completed",
        /// The record was removed.
        Removed = "removed",
    }
}

impl Method {
    /// The possible outcomes of its calls.
    #[must_use]
    pub const fn outcomes(self) -> &'static [Outcome] {
        use Outcome as O;
        match self {
            Self::Reserve => &[
                O::Granted,
                O::GrantedAgain,
                O::Replay,
                O::Mismatch,
                O::OtherCaller,
                O::NeedsDigest,
                O::InProgress,
                O::Unknown,
                O::InDoubt,
                O::Superseded,
                O::Expired,
                O::Limited,
                O::FailedDefinite,
                O::FailedIndefinite,
            ],
            Self::Complete => &[O::Answer, O::Repeated, O::Late, O::FailedDefinite, O::FailedIndefinite],
            Self::Release | Self::Extend | Self::Checkpoint | Self::Resolve => {
                &[O::Done, O::StaleToken, O::FailedDefinite, O::FailedIndefinite]
            }
            Self::Claim => {
                &[O::Claimed, O::GrantedAgain, O::NotClaimable, O::Limited, O::FailedDefinite, O::FailedIndefinite]
            }
            Self::Keep => &[O::Kept, O::Acknowledged, O::NotKept, O::FailedDefinite, O::FailedIndefinite],
            Self::Lookup => &[O::Found, O::Absent, O::FailedDefinite, O::FailedIndefinite],
        }
    }
}

/// The labels of a Reserve call.
#[derive(Clone, Copy, Debug)]
pub struct ReserveLabels<'a> {
    /// The tenant, or [`OTHER`](super::label_sets::OTHER) if it does not exist: invented names must not use up the
    /// places of others.
    pub tenant: &'a str,
    /// Name of the endpoint.
    pub endpoint: &'a EndpointName,
    /// Severity of the endpoint.
    pub severity: &'static str,
    /// Version that the client reports. Empty if there is none.
    pub client_version: &'a str,
}

const PARTITIONS: usize = *limits::PARTITIONS.end() as usize;

type CounterRow<const N: usize> = [Counter; N];

pub(super) static CALLS: [CounterRow<{ Outcome::COUNT }>; Method::COUNT] =
    [const { [const { Counter::new() }; Outcome::COUNT] }; Method::COUNT];
pub(super) static DURATIONS: [Histogram; Method::COUNT] = [const { Histogram::new(catalog::LATENCIES) }; Method::COUNT];
pub(super) static WAITING_DURATION: Histogram = Histogram::new(catalog::LATENCIES);
pub(super) static OVERLOADS: CounterRow<{ Overload::COUNT }> = [const { Counter::new() }; Overload::COUNT];
static FORWARDED: [CounterRow<{ Forwarded::COUNT }>; Direction::COUNT] =
    [const { [const { Counter::new() }; Forwarded::COUNT] }; Direction::COUNT];
static FORWARD_DURATION: Histogram = Histogram::new(catalog::LATENCIES);
static LEADER_CHANGES: [Counter; PARTITIONS] = [const { Counter::new() }; PARTITIONS];
static BATCH_OPERATIONS: Histogram = Histogram::new(catalog::COUNTS);
static COMMIT_DURATION: Histogram = Histogram::new(catalog::LATENCIES);
static READ_CONFIRM_DURATION: Histogram = Histogram::new(catalog::LATENCIES);
static LOG_SYNC_DURATION: Histogram = Histogram::new(catalog::LATENCIES);
static LOG_SYNC_ENTRIES: Histogram = Histogram::new(catalog::COUNTS);
static LOG_SYNC_BYTES: Histogram = Histogram::new(catalog::BYTES);
static APPLY_DURATION: Histogram = Histogram::new(catalog::LATENCIES);
static APPLIED_OPERATIONS: Counter = Counter::new();
static SNAPSHOTS: [CounterRow<2>; Direction::COUNT] = [const { [const { Counter::new() }; 2] }; Direction::COUNT];
static SNAPSHOT_BYTES: CounterRow<{ Direction::COUNT }> = [const { Counter::new() }; Direction::COUNT];
static SNAPSHOT_DURATION: [Histogram; Direction::COUNT] =
    [const { Histogram::new(catalog::TRANSFER_DURATIONS) }; Direction::COUNT];

/// Tenant, endpoint, severity, client version.
pub(super) static RESERVES: LazyLock<LabelSets<4, { Outcome::COUNT }>> =
    LazyLock::new(|| LabelSets::new(&catalog::RESERVES, [true, true, false, true], LABEL_SET_LIMITS));
/// Tenant, endpoint. The last counter counts bytes.
static RECORDS: LazyLock<LabelSets<2, { Change::COUNT + 1 }>> =
    LazyLock::new(|| LabelSets::new(&catalog::APPLIED_RECORDS, [true, true], LABEL_SET_LIMITS));
/// Tenant.
static LIMITED: LazyLock<LabelSets<1, { Limit::COUNT }>> =
    LazyLock::new(|| LabelSets::new(&catalog::LIMITED, [true], LABEL_SET_LIMITS));
/// Tenant, endpoint. The counters are key storms and modified replays.
static CLIENT_ALARMS: LazyLock<LabelSets<2, 2>> =
    LazyLock::new(|| LabelSets::new(&catalog::KEY_STORMS, [true, true], LABEL_SET_LIMITS));

fn increment<const N: usize>(row: &CounterRow<N>, at: usize) {
    add(row, at, 1);
}

fn add<const N: usize>(row: &CounterRow<N>, at: usize, more: u64) {
    if let Some(counter) = row.get(at) {
        counter.add(more);
    }
}

/// Counts a call and its duration. `waits`: the call was willing to wait for a key in progress.
pub fn count_call(method: Method, waits: bool, outcome: Outcome, took: Duration) {
    if let Some(row) = CALLS.get(method.at()) {
        increment(row, outcome.at());
    }
    if waits {
        WAITING_DURATION.observe_duration(took);
    } else if let Some(histogram) = DURATIONS.get(method.at()) {
        histogram.observe_duration(took);
    }
}

/// Counts a Reserve call by its labels. [`count_call`] has to count it too.
pub fn count_reserve(whose: ReserveLabels<'_>, outcome: Outcome) {
    let ReserveLabels { tenant, endpoint, severity, client_version } = whose;
    RESERVES.add([tenant, endpoint.as_str(), severity, client_version], |counters| increment(counters, outcome.at()));
}

/// Counts a call that was refused because a limit of the node was reached.
pub(crate) fn count_overload(limit: Overload) {
    increment(&OVERLOADS, limit.at());
}

/// Counts a grant that a limit of the tenant or endpoint refused.
pub(crate) fn count_limited(tenant: &TenantId, limit: Limit) {
    LIMITED.add([tenant.as_str()], |counters| increment(counters, limit.at()));
}

/// Counts a key storm: a client seems to use a new key for each retry.
pub(crate) fn count_key_storm(tenant: &TenantId, endpoint: &EndpointName) {
    CLIENT_ALARMS.add([tenant.as_str(), endpoint.as_str()], |[storms, _]| storms.increment());
}

/// Counts an alarm about modified replays: a client sends known keys with other requests.
pub(crate) fn count_modified_replays(tenant: &TenantId, endpoint: &EndpointName) {
    CLIENT_ALARMS.add([tenant.as_str(), endpoint.as_str()], |[_, modified]| modified.increment());
}

/// Counts a forwarded call. `took` is the whole time on the node that forwarded it.
pub(crate) fn count_forwarded(direction: Direction, outcome: Forwarded, took: Duration) {
    if let Some(row) = FORWARDED.get(direction.at()) {
        increment(row, outcome.at());
    }
    match direction {
        Direction::Sent => FORWARD_DURATION.observe_duration(took),
        Direction::Received => {}
    }
}

/// Counts a new leader of a group, or a new term of the same one.
pub(crate) fn count_leader_change(partition: PartitionId) {
    increment(&LEADER_CHANGES, usize::from(partition.0));
}

/// How often the leader of a group has changed.
#[must_use]
pub(crate) fn leader_changes(partition: PartitionId) -> u64 {
    LEADER_CHANGES.get(usize::from(partition.0)).map_or(0, Counter::get)
}

/// Counts a log entry from proposal to apply.
pub(crate) fn count_batch(operations: usize, took: Duration) {
    BATCH_OPERATIONS.observe_size(operations);
    COMMIT_DURATION.observe_duration(took);
}

/// Counts a confirmation of leadership for a read.
pub(crate) fn count_read_confirmation(took: Duration) {
    READ_CONFIRM_DURATION.observe_duration(took);
}

/// Counts a write and sync of the log.
pub(crate) fn count_log_sync(entries: usize, bytes: usize, took: Duration) {
    LOG_SYNC_ENTRIES.observe_size(entries);
    LOG_SYNC_BYTES.observe_size(bytes);
    LOG_SYNC_DURATION.observe_duration(took);
}

/// Counts operations that were applied and written in one batch.
pub(crate) fn count_applied(operations: usize, took: Duration) {
    APPLIED_OPERATIONS.add(u64::try_from(operations).unwrap_or(u64::MAX));
    APPLY_DURATION.observe_duration(took);
}

/// Counts changes of records by applied entries, and the bytes of the envelopes stored with them.
pub fn count_record_changes(
    tenant: &TenantId,
    endpoint: &EndpointName,
    changes: &[(Change, u64)],
    envelope_bytes: u64,
) {
    RECORDS.add([tenant.as_str(), endpoint.as_str()], |counters| {
        for (change, records) in changes {
            add(counters, change.at(), *records);
        }
        add(counters, Change::COUNT, envelope_bytes);
    });
}

/// Counts a snapshot transfer, `whole` if it was completed.
pub(crate) fn count_snapshot(direction: Direction, whole: bool, took: Duration) {
    if let Some(row) = SNAPSHOTS.get(direction.at()) {
        increment(row, usize::from(!whole));
    }
    if let Some(histogram) = SNAPSHOT_DURATION.get(direction.at()) {
        histogram.observe_duration(took);
    }
}

/// Counts transferred bytes of a snapshot.
pub(crate) fn count_snapshot_bytes(direction: Direction, bytes: usize) {
    add(&SNAPSHOT_BYTES, direction.at(), u64::try_from(bytes).unwrap_or(u64::MAX));
}

/// Writes all of these metrics, and those of the process.
pub(crate) fn write(page: &mut Page) {
    write_calls(page);
    write_sets(page);
    super::hazards::write(page);
    write_rows(page, &catalog::OVERLOADS, Overload::ALL.iter().map(|limit| limit.as_str()).zip(&OVERLOADS));
    let mut samples = page.metric(&catalog::FORWARDED_CALLS);
    for (direction, row) in Direction::ALL.iter().zip(&FORWARDED) {
        for (outcome, counter) in Forwarded::ALL.iter().zip(row) {
            samples.value(&[&direction.as_str(), &outcome.as_str()], counter.get());
        }
    }
    let mut samples = page.metric(&catalog::SNAPSHOTS);
    for (direction, row) in Direction::ALL.iter().zip(&SNAPSHOTS) {
        for (outcome, counter) in ["whole", "broken"].iter().zip(row) {
            samples.value(&[&direction.as_str(), outcome], counter.get());
        }
    }
    let directions = || Direction::ALL.iter().map(|direction| direction.as_str());
    write_rows(page, &catalog::SNAPSHOT_BYTES, directions().zip(&SNAPSHOT_BYTES));
    let mut samples = page.metric(&catalog::SNAPSHOT_DURATION);
    for (direction, histogram) in directions().zip(&SNAPSHOT_DURATION) {
        samples.histogram(&[&direction], histogram);
    }
    let plain = [
        (&catalog::FORWARD_DURATION, &FORWARD_DURATION),
        (&catalog::BATCH_OPERATIONS, &BATCH_OPERATIONS),
        (&catalog::COMMIT_DURATION, &COMMIT_DURATION),
        (&catalog::READ_CONFIRM_DURATION, &READ_CONFIRM_DURATION),
        (&catalog::LOG_SYNC_DURATION, &LOG_SYNC_DURATION),
        (&catalog::LOG_SYNC_ENTRIES, &LOG_SYNC_ENTRIES),
        (&catalog::LOG_SYNC_BYTES, &LOG_SYNC_BYTES),
        (&catalog::APPLY_DURATION, &APPLY_DURATION),
    ];
    for (metric, histogram) in plain {
        page.metric(metric).histogram(&[], histogram);
    }
    page.single_sample(&catalog::APPLIED_OPERATIONS, APPLIED_OPERATIONS.get());
    retries::write(page);
    security::write(page);
    spans::write(page);
    process::write(page);
}

fn write_rows<'a>(
    page: &mut Page,
    metric: &'static catalog::Metric,
    rows: impl Iterator<Item = (&'static str, &'a Counter)>,
) {
    let mut samples = page.metric(metric);
    for (label, counter) in rows {
        samples.value(&[&label], counter.get());
    }
}

fn write_calls(page: &mut Page) {
    let mut samples = page.metric(&catalog::CALLS);
    for (method, row) in Method::ALL.iter().zip(&CALLS) {
        // Every possible outcome is on the page from the start, with zero: a rate needs a value before the first event.
        for outcome in method.outcomes() {
            let count = row.get(outcome.at()).map_or(0, Counter::get);
            samples.value(&[&method.as_str(), &outcome.as_str()], count);
        }
    }
    let mut samples = page.metric(&catalog::CALL_DURATION);
    for (method, histogram) in Method::ALL.iter().zip(&DURATIONS) {
        samples.histogram(&[&method.as_str(), &"no"], histogram);
    }
    samples.histogram(&[&Method::Reserve.as_str(), &"yes"], &WAITING_DURATION);
}

fn write_sets(page: &mut Page) {
    let mut samples = page.metric(&catalog::RESERVES);
    RESERVES.for_each(|[tenant, endpoint, severity, version], counters| {
        for (outcome, counter) in Outcome::ALL.iter().zip(counters).filter(|(_, counter)| counter.get() > 0) {
            let labels: [&dyn Display; 5] = [tenant, endpoint, severity, version, &outcome.as_str()];
            samples.value(&labels, counter.get());
        }
    });
    let mut samples = page.metric(&catalog::APPLIED_RECORDS);
    RECORDS.for_each(|[tenant, endpoint], counters| {
        for (change, counter) in Change::ALL.iter().zip(counters) {
            samples.value(&[tenant, endpoint, &change.as_str()], counter.get());
        }
    });
    let mut samples = page.metric(&catalog::APPLIED_ENVELOPE_BYTES);
    RECORDS.for_each(|[tenant, endpoint], counters| {
        samples.value(&[tenant, endpoint], counters.last().map_or(0, Counter::get));
    });
    let mut samples = page.metric(&catalog::LIMITED);
    LIMITED.for_each(|[tenant], counters| {
        for (limit, counter) in Limit::ALL.iter().zip(counters).filter(|(_, counter)| counter.get() > 0) {
            samples.value(&[tenant, &limit.as_str()], counter.get());
        }
    });
    let mut samples = page.metric(&catalog::KEY_STORMS);
    CLIENT_ALARMS.for_each(|[tenant, endpoint], [storms, _]| samples.value(&[tenant, endpoint], storms.get()));
    let mut samples = page.metric(&catalog::MODIFIED_REPLAYS);
    CLIENT_ALARMS.for_each(|[tenant, endpoint], [_, modified]| samples.value(&[tenant, endpoint], modified.get()));
    let metrics = [
        (RESERVES.name(), RESERVES.len(), RESERVES.overflows()),
        (RETRIES.name(), RETRIES.len(), RETRIES.overflows()),
        (RECORDS.name(), RECORDS.len(), RECORDS.overflows()),
        (LIMITED.name(), LIMITED.len(), LIMITED.overflows()),
        (CLIENT_ALARMS.name(), CLIENT_ALARMS.len(), CLIENT_ALARMS.overflows()),
        (ACCESS_REFUSALS.name(), ACCESS_REFUSALS.len(), ACCESS_REFUSALS.overflows()),
    ];
    let mut samples = page.metric(&catalog::LABEL_SETS);
    for (name, sets, _) in metrics {
        samples.value(&[&name], sets);
    }
    let mut samples = page.metric(&catalog::LABEL_SETS_LIMITED);
    for (name, _, limited) in metrics {
        samples.value(&[&name], limited);
    }
}
