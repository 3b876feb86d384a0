//! Response bodies of HTTP/JSON. Every outcome of a call is a response with status 200, whose member `outcome` names
//! it.

pub(super) mod convert;

use serde::Serialize;
use utoipa::ToSchema;

use crate::serving::api::health::HealthAnswer;
use crate::serving::api::http::base64_text::Encoded;

/// The outcome of Reserve.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum ReserveAnswer {
    /// Execute the request.
    Granted(Granted),
    /// The request was executed before. Return the stored response.
    Replay(Replay),
    /// The key was used for another request.
    Mismatch,
    /// The key belongs to another caller, whose request may have been executed.
    OtherCaller {
        /// For the log of the service, and never for its caller: which headers or cookies differ, and how to mend that.
        #[serde(skip_serializing_if = "Option::is_none")]
        advice: Option<String>,
        /// The store cannot tell yet, because the key has one digest for all credentials, as until version 17 of the cluster.
        /// Send the Reserve again, with the `joint_digest` of these fields.
        #[serde(skip_serializing_if = "Option::is_none")]
        digest_fields: Option<Vec<String>>,
    },
    /// Another attempt is in flight.
    InProgress {
        /// Retry after this time, in milliseconds.
        retry_after_ms: u32,
    },
    /// The lease of an attempt expired, and the policy holds the key: reconcile, then claim or resolve it.
    OutcomeUnknown {
        /// The number of that attempt.
        attempt: u32,
        /// Its last checkpoint.
        #[serde(skip_serializing_if = "Option::is_none")]
        checkpoint: Option<Checkpoint>,
    },
    /// An unsettled epoch may have granted the key.
    InDoubt {
        /// Retry after this time, in milliseconds.
        retry_after_ms: u32,
    },
    /// The key is from a later epoch than this region knows: retry in another region.
    Superseded {
        /// The epoch that the region knows.
        epoch: u64,
    },
    /// The key is too old: records of its age were removed.
    Expired,
    /// A limit refuses new grants.
    Limited {
        /// The name of the limit.
        limit: String,
        /// Retry after this time, in milliseconds.
        retry_after_ms: u32,
        /// The number of keys that it allows, if it counts keys.
        #[serde(skip_serializing_if = "Option::is_none")]
        quota: Option<u64>,
        /// The time window of `quota`, in seconds. Absent if the limit has none.
        #[serde(skip_serializing_if = "Option::is_none")]
        window_s: Option<u64>,
    },
}

/// The outcome of a Peek.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum PeekAnswer {
    /// The request was executed before. Return the stored response.
    Replay(Replay),
    /// The key is completed, with another request.
    Mismatch,
    /// The key is completed, and belongs to another caller.
    OtherCaller,
    /// An attempt may have been executed, and this node has no response to return.
    InUse,
    /// The node knows of no attempt that may have been executed.
    Unused {
        /// The key's leader has confirmed it. Otherwise another node may have the response.
        confirmed: bool,
        /// Whether `/healthz` of this node succeeds.
        healthy: bool,
        /// The key has a record.
        released: bool,
    },
}

/// The response of an earlier execution.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Replay {
    /// The stored response, byte for byte.
    envelope: Envelope,
    /// When it was recorded.
    completed_at_unix_ms: u64,
    /// When the record may be removed, at the earliest.
    expires_at_unix_ms: u64,
    /// The grant that it completed.
    fencing: FencingToken,
    /// The same as text, `<epoch>.<sequence>`, for languages whose numbers have less than 64 bits.
    fencing_token: String,
}

/// The permission to execute.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Granted {
    /// Identifies the grant in later calls.
    token: String,
    /// For the target of a side effect, which can refuse a lower one.
    fencing: FencingToken,
    /// The same as text, `<epoch>.<sequence>`, for languages whose numbers have less than 64 bits.
    fencing_token: String,
    /// Start within this time after sending the request, or drop the grant. In milliseconds.
    start_within_ms: u32,
    /// Complete or extend within this time after sending the request. In milliseconds.
    finish_within_ms: u32,
    /// The lease of the grant, in milliseconds. Extend with this value restarts the whole lease.
    lease_ms: u32,
    /// The number of the attempt, from 1.
    attempt: u32,
    /// The last checkpoint of earlier attempts.
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint: Option<Checkpoint>,
    /// An earlier attempt may have executed the request: reconcile first.
    possible_duplicate: bool,
    /// The same grant was returned before, for the same nonce.
    repeated: bool,
    /// If this attempt ends without an outcome, the key is held: no retry runs until it is resolved.
    holds: bool,
}

/// A response.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Envelope {
    /// The HTTP status.
    status: u16,
    /// `[name, value]` pairs in the order they were sent. One character of a value is one byte (ISO 8859-1).
    headers: Vec<(String, String)>,
    /// The body, base64 with padding.
    #[schema(value_type = String)]
    body_base64: Encoded,
}

/// Strictly increasing per key, by epoch, then sequence.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub(super) struct FencingToken {
    /// The epoch of the key's home.
    epoch: u64,
    /// The position in the epoch's stream.
    sequence: u64,
}

/// A named recovery point.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Checkpoint {
    /// The name of the completed step.
    name: String,
    /// Data for the next attempt, base64 with padding.
    #[schema(value_type = String)]
    data_base64: Encoded,
}

/// The state of a key.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum KeyState {
    /// There is no record.
    Absent,
    /// In progress: granted, and the lease is running. A key that a policy holds is `outcome_unknown`.
    Held,
    /// The lease expired, and the policy allows another grant.
    Lapsed,
    /// The lease expired, and the policy holds the key.
    OutcomeUnknown,
    /// Released without an execution.
    Released,
    /// Completed with a response.
    Completed,
}

/// The outcome of Complete.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum CompleteAnswer {
    /// The completion is recorded.
    Completed {
        /// How it was recorded.
        recorded: Recorded,
        /// When the record may be removed, at the earliest.
        expires_at_unix_ms: u64,
    },
}

/// How a completion was recorded.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Recorded {
    /// Every retry gets this response.
    Answer,
    /// The same token and envelope were recorded before.
    Repeated,
    /// The key was completed with another response before. This one is kept as evidence of a second execution.
    Late,
}

/// The outcome of Release.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum ReleaseAnswer {
    /// The grant is released.
    Released,
    /// The token is no longer the key's current one.
    StaleToken {
        /// The state of the key.
        state: KeyState,
    },
}

/// The outcome of Extend.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum ExtendAnswer {
    /// The lease was restarted.
    Extended {
        /// The lease from the time when the request was sent, in milliseconds.
        lease_ms: u32,
    },
    /// The token is no longer the key's current one.
    StaleToken {
        /// The state of the key.
        state: KeyState,
    },
}

/// The outcome of Checkpoint.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum CheckpointAnswer {
    /// The recovery point is stored.
    Checkpointed,
    /// The token is no longer the key's current one.
    StaleToken {
        /// The state of the key.
        state: KeyState,
    },
}

/// The outcome of Claim.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum ClaimAnswer {
    /// The caller holds the key now.
    Claimed(Claimed),
    /// The key is in no state that the call claims.
    NotClaimable {
        /// The state of the key.
        state: KeyState,
    },
    /// A limit refuses new grants.
    Limited {
        /// The name of the limit.
        limit: String,
        /// Retry after this time, in milliseconds.
        retry_after_ms: u32,
    },
}

/// A claimed key.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Claimed {
    #[serde(flatten)]
    grant: Granted,
    /// The endpoint of the last grant.
    endpoint: String,
    /// 0 if the caller computed the fingerprint, else the version of its definition.
    fingerprint_version: u32,
    /// The request's fingerprint, in hex.
    fingerprint: String,
}

/// The outcome of Resolve.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(super) enum ResolveAnswer {
    /// The verdict is recorded.
    Resolved {
        /// The new state of the key.
        state: KeyState,
    },
    /// The fencing token is not the key's last one, or the key's outcome is not unknown.
    StaleToken {
        /// The state of the key.
        state: KeyState,
    },
}

/// The record of a key.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct KeyAnswer {
    /// The tenant.
    tenant: String,
    /// The idempotency key.
    key: String,
    /// The state of the key.
    state: KeyState,
    /// The endpoint of the last grant.
    endpoint: String,
    /// 0 if the caller computed the fingerprint, else the version of its definition.
    fingerprint_version: u32,
    /// The request's fingerprint, in hex.
    fingerprint: String,
    /// The grant that completed the key, else the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    fencing: Option<FencingToken>,
    /// The same as text, `<epoch>.<sequence>`, for languages whose numbers have less than 64 bits.
    #[serde(skip_serializing_if = "Option::is_none")]
    fencing_token: Option<String>,
    /// The number of that attempt.
    attempt: u32,
    /// The lease of the grant, in milliseconds.
    lease_ms: u32,
    /// How long the record is kept after completion, in milliseconds.
    retention_ms: u64,
    /// The last checkpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint: Option<Checkpoint>,
    /// The stored response of a completed key.
    #[serde(skip_serializing_if = "Option::is_none")]
    envelope: Option<Envelope>,
    /// When it was recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    completed_at_unix_ms: Option<u64>,
    /// When the record may be removed, at the earliest.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_unix_ms: Option<u64>,
    /// The events of the key, oldest first.
    history: Vec<Event>,
    /// Number of older events that were removed from the history.
    history_dropped: u64,
    /// When the last request began.
    #[serde(skip_serializing_if = "Option::is_none")]
    began_at_unix_ms: Option<u64>,
    /// Why it has no outcome or has failed: as in Extend, or `silence` if its service has reported nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<String>,
    /// Its method and path, unless they are the name of the endpoint. Absent once the key has a response.
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    /// As in Reserve. Absent once the key has a response.
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_id: Option<String>,
    /// Present if an operator may correct the outcome, because it is an error or a verdict.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u32>,
    /// The delivery that is kept for the event of a webhook.
    #[serde(skip_serializing_if = "Option::is_none")]
    delivery: Option<Delivery>,
    /// Present and true if the event's sender has got a 2xx, and will not deliver it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    acknowledged: Option<bool>,
    /// Why the last request that was refused as another caller's differed, and how to mend that.
    #[serde(skip_serializing_if = "Option::is_none")]
    other_caller: Option<String>,
}

/// The delivery of a webhook. All members are empty if it was erased.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Delivery {
    /// The method.
    method: String,
    /// The path with its query.
    path: String,
    /// `[name, value]` pairs. One character of a value is one byte (ISO 8859-1).
    headers: Vec<(String, String)>,
    /// The body, base64 with padding.
    #[schema(value_type = String)]
    body_base64: Encoded,
}

/// What has become of a delivery.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct KeepAnswer {
    /// The store has a delivery of the event, until its key is completed.
    pub(super) kept: bool,
    /// Answer the sender with 200: the key has been held for an hour, and the store has taken the event over.
    pub(super) acknowledge: bool,
}

/// An event in a key's history.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Event {
    /// When it happened.
    at_unix_ms: u64,
    /// The kind of event.
    kind: String,
    /// The grant that it concerns.
    fencing: FencingToken,
    /// The same as text, `<epoch>.<sequence>`, for languages whose numbers have less than 64 bits.
    fencing_token: String,
    /// Actor and reason, name of the checkpoint, or the worker that claimed the key. Empty for most kinds.
    detail: String,
}

/// The epoch of every home in every partition.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct EpochsAnswer {
    /// Number of partitions.
    pub(super) partitions: u16,
    /// One for each home and partition.
    pub(super) epochs: Vec<Epoch>,
}

/// An epoch.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Epoch {
    home: String,
    partition: u16,
    epoch: u64,
    /// Log position that this node has applied.
    position: u64,
    /// The leader of the partition, if this node knows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<u64>,
}

/// The nodes of the region, and the leader of each partition.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct TopologyAnswer {
    /// Number of partitions.
    partitions: usize,
    /// The members, by number.
    nodes: Vec<TopologyNode>,
    /// The node number of each partition's leader, by partition. Null if it is unknown.
    leaders: Vec<Option<u64>>,
    /// Whether `/healthz` of the answering node succeeds.
    #[schema(required = false)]
    healthy: bool,
}

/// A node of the region.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct TopologyNode {
    /// The number of the node.
    node_id: u64,
    /// The address of its API. Empty if it is unknown.
    address: String,
}

/// The status of a node.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct StatusAnswer {
    /// The node's version.
    #[schema(value_type = String)]
    version: &'static str,
    /// The git commit that the node was built from, or `unknown`.
    #[schema(value_type = String)]
    commit: &'static str,
    /// The ID of the cluster, which never changes.
    cluster_id: String,
    /// The number of the node.
    node_id: u64,
    /// Its region.
    region: String,
    /// Number of partitions of the cluster.
    partitions: u16,
    /// The groups of the node, by partition.
    groups: Vec<GroupStatus>,
    /// Free bytes on the data disk.
    free_disk_bytes: u64,
    /// Why some or all new keys are refused at this node, or its disk is too full to grant any.
    #[serde(skip_serializing_if = "Option::is_none")]
    refusing: Option<String>,
    /// The health of the cluster, as this node sees it.
    health: HealthAnswer,
}

/// The status of a group.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct GroupStatus {
    /// Its partition.
    partition: u16,
    /// `serving` or `stopped`.
    #[schema(value_type = String)]
    state: &'static str,
    /// Why it stopped, and what to do.
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// The role of this node: `leader`, `follower`, `learner`, `candidate` or `stopped`.
    #[schema(value_type = String)]
    role: &'static str,
    /// The number of the leader's node, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_node_id: Option<u64>,
    /// The Raft term.
    term: u64,
    /// Index of the last log entry.
    last_log_index: u64,
    /// Index of the last applied entry.
    applied_index: u64,
    /// Index of the last entry in a snapshot.
    snapshot_index: u64,
    /// Index of the last purged entry.
    purged_index: u64,
    /// Log time.
    log_time_unix_ms: u64,
    /// The clock is over an hour ahead of log time, and no operator has accepted it.
    clock_held: bool,
    /// Number of keys in progress.
    keys_in_progress: u64,
}

/// A new cluster key.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ClusterKeyAnswer {
    /// The number of the key.
    pub(super) key_id: u32,
}

/// Log time after a clock was accepted.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ClockAnswer {
    /// The log time of each partition, by partition.
    pub(super) log_time_unix_ms: Vec<u64>,
}
