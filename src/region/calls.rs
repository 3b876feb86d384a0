//! Calls that a region serves, and their outcomes, as parsed domain types. The router and the API use them.

use std::time::Duration;

use bytes::Bytes;

use holdfast_client::http::{Quota, is_outcome_mark};

use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, Epoch, FencingToken, Fingerprint, HomeId, Nonce, PartitionId, RecordKey};
use crate::base::time::LogTime;
use crate::rules::caller::{Caller, Judgement};
use crate::rules::reservation::record::{Checkpoint, HistoryEvent, Record, RecordState};
use crate::rules::reservation::reply::{CompletionResult, Limit};
use crate::rules::reservation::story::RequestDetails;
use crate::storage::codec::pb;
use crate::storage::codec::token::Claims;

/// A response envelope: the first response, which every retry gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    /// HTTP status, 100-599.
    pub status: u16,
    /// Headers in the order in which they were sent.
    pub headers: Vec<(String, Bytes)>,
    /// The body.
    pub body: Bytes,
}

impl Envelope {
    /// Converts the envelope into the stored message.
    #[must_use]
    pub(crate) fn to_stored(&self) -> pb::Envelope {
        pb::Envelope {
            status: u32::from(self.status),
            headers: self
                .headers
                .iter()
                .map(|(name, value)| pb::Header { name: name.clone(), value: value.clone() })
                .collect(),
            body: self.body.clone(),
        }
    }

    /// The cause for the story of its key, if the response is a failure whose work may have happened. A failed gRPC call has
    /// the status 200, and only the mark of its middleware.
    pub(crate) fn failure(&self) -> Option<Box<str>> {
        let is_marked = self.headers.iter().any(|(name, value)| is_outcome_mark(name, value));
        match self.status {
            ..400 => is_marked.then(|| "status".into()),
            status => (is_marked || status >= 500).then(|| format!("status {status}").into()),
        }
    }

    /// Converts a stored message into an envelope.
    #[must_use]
    pub(crate) fn from_stored(stored: pb::Envelope) -> Self {
        Self {
            status: u16::try_from(stored.status).unwrap_or_default(),
            headers: stored.headers.into_iter().map(|header| (header.name, header.value)).collect(),
            body: stored.body,
        }
    }
}

/// Requests the permission to execute.
#[derive(Clone, Debug)]
pub struct ReserveCall {
    /// The key.
    pub key: RecordKey,
    /// Name of the endpoint, which selects the policy.
    pub endpoint: EndpointName,
    /// Method and path of the request, if they are known and are not that name. Their policy may apply instead.
    /// `(job)` for a job.
    pub path: Option<EndpointName>,
    /// The id under which the service logs the request. Empty if it is not known.
    pub correlation_id: String,
    /// Fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// Who has sent the request, if middleware says so.
    pub caller: Option<Caller>,
    /// The key belongs to no caller.
    pub is_shared: bool,
    /// The program says that its work is safe to repeat.
    pub is_repeatable: bool,
    /// The name of the process that would execute a job or a signed webhook. Empty for work that is never paused.
    pub worker: String,
    /// Random name of the attempt.
    pub nonce: Option<Nonce>,
    /// Overrides the policy's lease, in milliseconds.
    pub lease_ms: Option<u32>,
    /// How long the call waits while another attempt is in flight.
    pub wait: Duration,
    /// When the request reached this node.
    pub received: Monotonic,
    /// The largest log position of the key's partition that the caller has seen. The response reflects at least this
    /// position.
    pub seen_position: Option<u64>,
    /// Name and version that the client reports, such as `acme-pay/2.3.1`. Used in metrics.
    pub client_version: String,
    /// The node that received the call got no response from any node of the acting region.
    pub is_region_unreachable: bool,
    /// The fingerprint is labelled with the method of an earlier grant, to be compared with it. A key that is no longer
    /// bound to that request is not granted: the new grant would have a fingerprint with a wrong method.
    pub only_compares: bool,
}

impl ReserveCall {
    /// The request of a grant once more, under this key. It stands for no effect, so its key is never held by default.
    pub(crate) fn of_grant(key: RecordKey, claims: &Claims) -> Self {
        Self {
            key,
            endpoint: claims.endpoint.clone(),
            path: None,
            correlation_id: String::new(),
            fingerprint: Fingerprint { owner: None, ..claims.fingerprint.clone() },
            caller: claims.fingerprint.owner.clone().map(Caller::Known),
            is_shared: false,
            is_repeatable: true,
            worker: String::new(),
            // The same in a resend of the call that makes it, which then gets the same grant.
            nonce: claims.nonce.clone(),
            lease_ms: None,
            wait: Duration::ZERO,
            received: crate::base::clock::monotonic(),
            seen_position: None,
            client_version: String::new(),
            is_region_unreachable: false,
            only_compares: false,
        }
    }

    /// How the caller compares with the owner of a key. `None` if one of them is nobody.
    pub(crate) fn judge_caller(&self, record: &Record) -> Option<Judgement> {
        let owner = record.deciding_attempt()?.fingerprint.owner.as_ref()?;
        self.caller.as_ref().filter(|_| !self.is_shared).map(|caller| caller.judge(self.key.key.as_str(), owner))
    }

    /// The fingerprint with its owner, for a command. The caller of the key gets the owner that the key has.
    pub(crate) fn owned_fingerprint(&self, record: Option<&Record>) -> Fingerprint {
        let owner = match record.filter(|record| self.judge_caller(record) == Some(Judgement::Same)) {
            Some(record) => record.deciding_attempt().and_then(|attempt| attempt.fingerprint.owner.clone()),
            None => self.caller.as_ref().filter(|_| !self.is_shared).map(Caller::owner),
        };
        Fingerprint { owner, ..self.fingerprint.clone() }
    }
}

/// Records the response of an execution.
#[derive(Clone, Debug)]
pub(crate) struct CompleteCall {
    /// The key.
    pub key: RecordKey,
    /// Text of the grant's token.
    pub token: String,
    /// The response to store.
    pub envelope: Envelope,
    /// Extends the policy's retention, in milliseconds.
    pub retention_ms: Option<u64>,
    /// The claims of the token, if this node has verified it already.
    pub claims: Option<Claims>,
}

/// Reports the delivery of a webhook that has not completed its key.
#[derive(Clone, Debug)]
pub(crate) struct KeepCall {
    /// The Reserve of the delivery.
    pub reserve: ReserveCall,
    /// The client has verified the sender's signature.
    pub is_signed: bool,
    /// The delivery.
    pub delivery: pb::Delivery,
}

/// Identifies a grant.
#[derive(Clone, Debug)]
pub(crate) struct GrantCall {
    /// The key.
    pub key: RecordKey,
    /// Text of the grant's token.
    pub token: String,
}

/// Releases a grant.
#[derive(Clone, Debug)]
pub(crate) struct ReleaseCall(pub GrantCall);

/// Restarts a grant's lease.
#[derive(Clone, Debug)]
pub(crate) struct ExtendCall {
    /// The grant.
    pub grant: GrantCall,
    /// The new lease, in milliseconds.
    pub lease_ms: u32,
    /// Why the attempt has ended without an outcome, if it has.
    pub cause: Option<Box<str>>,
    /// None of the attempt's work goes on, so the answer of a check about it is final.
    pub has_ended: bool,
}

/// Stores a checkpoint with a grant.
#[derive(Clone, Debug)]
pub(crate) struct CheckpointCall {
    /// The grant.
    pub grant: GrantCall,
    /// The checkpoint.
    pub checkpoint: Checkpoint,
}

/// Reads the state of a key.
#[derive(Clone, Debug)]
pub(crate) struct LookupCall(pub RecordKey);

/// Claims a key whose attempt ended without an outcome.
#[derive(Clone, Debug)]
pub(crate) struct ClaimCall {
    /// The key.
    pub key: RecordKey,
    /// Name of the worker that claims the key.
    pub worker: String,
    /// Random name of the attempt.
    pub nonce: Option<Nonce>,
    /// Whether a key that was released with a checkpoint is claimed too.
    pub include_released: bool,
    /// Lease of the new grant, in milliseconds. `None`: the lease of the previous grant.
    pub lease_ms: Option<u32>,
    /// When the request reached this node.
    pub received: Monotonic,
}

/// Records an operator's verdict on a key whose outcome is unknown.
#[derive(Clone, Debug)]
pub(crate) struct ResolveCall {
    /// The key.
    pub key: RecordKey,
    /// Fencing token that the operator inspected.
    pub fencing: FencingToken,
    /// The verdict.
    pub verdict: OperatorVerdict,
    /// Name of the operator.
    pub actor: String,
    /// Reason for the verdict.
    pub reason: String,
    /// The revision of the stored failure or the verdict that this one corrects.
    pub corrects: Option<u32>,
}

/// A grant as the client receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientGrant {
    /// Text of the token, with claims and MAC.
    pub token: String,
    /// The fencing token.
    pub fencing: FencingToken,
    /// Execution has to start within this time, counted from when the request was sent, in milliseconds.
    pub start_within_ms: u32,
    /// The client has to complete or extend within this time, counted from the same moment, in milliseconds.
    pub finish_within_ms: u32,
    /// The lease of the grant, in milliseconds.
    pub lease_ms: u32,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// Checkpoint that an earlier attempt stored.
    pub checkpoint: Option<Checkpoint>,
    /// An earlier attempt may have executed.
    pub possible_duplicate: bool,
    /// If the grant lapses, the key is held.
    pub holds: bool,
    /// The same grant was returned before, for the same nonce.
    pub repeated: bool,
    /// Fingerprint of the request that the grant is for.
    pub fingerprint: Fingerprint,
    /// Endpoint that the grant is for.
    pub endpoint: EndpointName,
}

/// Outcome of Reserve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReserveOutcome {
    /// The client has to execute the request.
    Granted(Box<ClientGrant>),
    /// The key is completed: the stored response.
    Replay(Box<Replay>),
    /// The key was used for another request.
    Mismatch,
    /// The key belongs to another caller.
    OtherCaller {
        /// What has differed, and how to mend that.
        advice: String,
    },
    /// The client has to send the call again, with one digest of these fields.
    NeedsDigest(Vec<String>),
    /// Another attempt is in flight.
    InProgress {
        /// When to retry.
        retry_after: Duration,
    },
    /// The lease of an attempt expired, and the policy holds the key.
    OutcomeUnknown {
        /// Number of the attempt.
        attempt: u32,
        /// Checkpoint that the attempt stored.
        checkpoint: Option<Checkpoint>,
    },
    /// An unsettled epoch may have granted the key.
    InDoubt {
        /// When to retry.
        retry_after: Duration,
    },
    /// The key epoch is later than the epoch of this region.
    Superseded {
        /// The region's epoch.
        epoch: Epoch,
    },
    /// The key's time is at or below the horizon of its endpoint.
    Expired,
    /// A limit refuses new grants.
    Limited {
        /// The limit.
        limit: Limit,
        /// Number of keys that the limit allows, if it counts keys.
        quota: Option<Quota>,
        /// When to retry.
        retry_after: Duration,
    },
}

/// A stored response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replay {
    /// The response envelope.
    pub envelope: Envelope,
    /// When the key was completed.
    pub completed_at: LogTime,
    /// When the record expires.
    pub expires_at: LogTime,
    /// Fencing token of the completed grant.
    pub fencing: FencingToken,
}

/// Home, partition and epoch of a key, with the state of the node that answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLocation {
    /// The key's home.
    pub home: HomeId,
    /// The key's partition.
    pub partition: PartitionId,
    /// The home's epoch in that partition.
    pub epoch: Epoch,
    /// Position up to which the answering node had applied the partition's log.
    pub position: u64,
    /// The node that leads the partition, as far as the answering node knows.
    pub leader: Option<u64>,
}

/// An outcome with the place of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Located<T> {
    /// The outcome.
    pub outcome: T,
    /// Home, partition and epoch of the key.
    pub location: KeyLocation,
}

/// Outcome of Complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompleteOutcome {
    /// How the completion was recorded.
    pub recorded: CompletionResult,
    /// When the record expires.
    pub expires_at: LogTime,
}

/// Outcome of a call that changes a running grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrantOutcome {
    /// The change is committed.
    Done,
    /// The token is not the key's current one. The key is in this state.
    StaleToken(RecordState),
}

/// Outcome of Claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClaimOutcome {
    /// The caller holds the key.
    Claimed(Box<ClientGrant>),
    /// The key is in this state, which the call does not claim.
    NotClaimable(RecordState),
    /// A limit refuses new grants.
    Limited(Limit),
}

/// An operator's verdict on an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperatorVerdict {
    /// The attempt was executed, with this response.
    Executed(Envelope),
    /// The attempt was not executed.
    NotExecuted,
}

/// Outcome of Resolve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResolveOutcome {
    /// The verdict is recorded. The key is in this state.
    Resolved(RecordState),
    /// The key has another last token, or no unknown outcome. It is in this state.
    StaleToken(RecordState),
}

/// The record of a key. For a completed key, fingerprint, fencing token, attempt and lease are those of the completed
/// grant, else those of the last grant.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct KeyDetails {
    /// State of the key.
    pub state: RecordState,
    /// The endpoint of the last grant.
    pub endpoint: EndpointName,
    /// 0: a digest that the caller computed. 1 and 2: the version of the fingerprint.
    pub fingerprint_version: u32,
    /// Digest of the request.
    pub fingerprint: Bytes,
    /// Fencing token of the grant.
    pub fencing: Option<FencingToken>,
    /// Number of the attempt.
    pub attempt: u32,
    /// Lease of the grant, in milliseconds.
    pub lease_ms: u32,
    /// How long the record is kept after completion, in milliseconds.
    pub retention_ms: u64,
    /// The last checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// The stored response of a completed key.
    pub envelope: Option<Envelope>,
    /// When the key was completed.
    pub completed_at: Option<LogTime>,
    /// When the record expires.
    pub expires_at: Option<LogTime>,
    /// Events of the key, oldest first.
    pub history: Vec<HistoryEvent>,
    /// Number of older events that are no longer stored.
    pub history_dropped: u64,
    /// When the last request began.
    pub began_at: Option<LogTime>,
    /// That is known to be the real time.
    pub is_dated: bool,
    /// Why it has no outcome, or has failed.
    pub cause: Option<String>,
    /// Its path and correlation id, not protected.
    pub request: RequestDetails,
    /// See [`Record::revision`].
    pub revision: Option<u32>,
    /// The kept delivery of a webhook, not protected. Empty if it is erased.
    pub delivery: Option<pb::Delivery>,
    /// The sender of that delivery has got a 2xx.
    pub is_acknowledged: bool,
    /// The advice on the last request that this node has refused as another caller's.
    pub other_caller: Option<String>,
    /// The URL of the endpoint's check, while the key is in progress or held.
    pub check: Option<String>,
}

impl KeyDetails {
    /// Builds the view of a record, with the envelope of its answer and without its delivery.
    #[must_use]
    pub(crate) fn from_record(record: Record, envelope: Option<Envelope>) -> Self {
        let answered = record.answer.and_then(|answer| record.attempts.iter().find(|one| one.token == answer.token));
        let shown = answered.or_else(|| record.last());
        Self {
            state: record.state(),
            fingerprint_version: shown.map_or(0, |attempt| attempt.fingerprint.version),
            fingerprint: shown.map_or_else(Bytes::new, |attempt| Bytes::copy_from_slice(&attempt.fingerprint.digest)),
            fencing: shown.map(|attempt| attempt.token),
            attempt: shown.map_or(0, |attempt| attempt.number),
            lease_ms: record.active_grant().map_or(record.terms.lease_ms, |holding| holding.lease_ms),
            retention_ms: record.terms.retention_ms,
            completed_at: record.answer.map(|answer| answer.dates().0),
            expires_at: record.expiry_date(),
            is_dated: record.dated_at().is_some(),
            began_at: record.began_at(),
            cause: record.cause().map(str::to_owned),
            revision: record.revision_beside(envelope.as_ref().map(|envelope| envelope.status)),
            other_caller: None,
            check: None,
            delivery: None,
            is_acknowledged: record.delivery.as_ref().is_some_and(|delivery| delivery.is_acknowledged),
            request: record.story.map(|story| story.request).unwrap_or_default(),
            endpoint: record.endpoint,
            checkpoint: record.checkpoint,
            envelope,
            history: record.history,
            history_dropped: record.history_dropped,
        }
    }
}
