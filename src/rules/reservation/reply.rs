//! The replies to commands, and the changes that a decision makes.

use crate::base::ids::{Digest, EndpointName, Epoch, FencingToken, Fingerprint, FingerprintMethod};
use crate::base::time::LogTime;
use crate::rules::reservation::delivery::Keeping;
use crate::rules::reservation::record::{Checkpoint, Record, RecordState, StoredAnswer};

/// A grant as decided. The region adds the text of the token and the remaining lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token.
    pub token: FencingToken,
    /// The lease in milliseconds.
    pub lease_ms: u32,
    /// The number of the lease within the grant.
    pub lease_revision: u32,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The checkpoint of an earlier attempt.
    pub checkpoint: Option<Checkpoint>,
    /// An earlier attempt may have been executed.
    pub possible_duplicate: bool,
    /// If the grant lapses, the key is held.
    pub holds: bool,
    /// The same nonce already received this grant.
    pub repeated: bool,
    /// The request that was granted.
    pub fingerprint: Fingerprint,
    /// The endpoint of the request.
    pub endpoint: EndpointName,
    /// The revision of the policies that applied.
    pub policy_revision: u32,
}

/// How a completion was recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionResult {
    /// It is the answer that every retry gets.
    Answer,
    /// The same token and envelope were recorded before.
    Repeated,
    /// Another completion was recorded first. This one is evidence, and is stored while its token has fewer envelopes
    /// than [`crate::base::limits::MAX_ENVELOPES_PER_TOKEN`].
    Late,
}

/// Which limit refused a new grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The key has [`crate::base::limits::MAX_ATTEMPTS`] grants that may have been executed.
    Attempts,
    /// The tenant has reached its number of keys.
    TenantKeys,
    /// The tenant's keys have reached their number of bytes.
    TenantBytes,
    /// The tenant's keys of the endpoint have reached the number that its policy allows.
    EndpointKeys,
    /// The tenant's keys of the endpoint have reached the number of bytes that its policy allows.
    EndpointBytes,
    /// The tenant has keys of the maximum number of endpoints that are counted.
    Endpoints,
    /// The tenant exceeds its rate of new keys.
    TenantRate,
    /// A client of the tenant exceeds its rate of new keys.
    ClientRate,
    /// The endpoint exceeds its policy's rate of new keys.
    EndpointRate,
    /// A client exceeds the rate of new keys that the endpoint's policy allows.
    EndpointClientRate,
    /// A scope exceeds the rate of new keys that the endpoint's policy allows.
    EndpointScopeRate,
    /// The attempts of the worker or the endpoint keep ending as held.
    Paused,
}

impl Limit {
    /// All limits.
    pub const ALL: [Self; 12] = [
        Self::Attempts,
        Self::TenantKeys,
        Self::TenantBytes,
        Self::EndpointKeys,
        Self::EndpointBytes,
        Self::Endpoints,
        Self::TenantRate,
        Self::ClientRate,
        Self::EndpointRate,
        Self::EndpointClientRate,
        Self::EndpointScopeRate,
        Self::Paused,
    ];
}

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyReply {
    /// The caller may execute the request.
    Granted(Box<Grant>),
    /// The key is completed, with this answer.
    Replay(StoredAnswer),
    /// The key was used for another request.
    Mismatch,
    /// The key belongs to another caller.
    OtherCaller,
    /// The key's fingerprint was computed with this other method. The caller computes the request's fingerprint with it
    /// and repeats the call.
    OtherMethod(FingerprintMethod),
    /// Another attempt is running.
    InProgress,
    /// The lease of an attempt ended, and the policy holds the key.
    OutcomeUnknown {
        /// The number of the attempt.
        attempt: u32,
        /// Its checkpoint.
        checkpoint: Option<Checkpoint>,
    },
    /// An epoch that is not fully replicated may have granted the key.
    InDoubt,
    /// The key epoch is later than the region's: the region is behind.
    Superseded {
        /// The region's epoch.
        epoch: Epoch,
    },
    /// The key is at or below its endpoint's horizon.
    Expired,
    /// A limit refuses new grants.
    Limited(Limit),
    /// Another command for the key was committed first: the proposer reads the record again and repeats the proposal.
    Raced,
    /// The command's epoch is not open here. Definite: nothing was done.
    Void {
        /// The open epoch, if one is.
        open: Option<Epoch>,
    },
    /// The outcome is recorded.
    Completed {
        /// How it was recorded.
        recorded: CompletionResult,
        /// When the record may be removed.
        expires_at: LogTime,
    },
    /// The grant was released.
    Released,
    /// The lease starts again.
    Extended {
        /// Its length in milliseconds.
        lease_ms: u32,
    },
    /// The checkpoint is stored.
    Checkpointed,
    /// What has become of a delivery.
    Kept(Keeping),
    /// The key was claimed.
    Claimed(Box<Grant>),
    /// The key cannot be claimed, because its outcome is not unknown.
    NotClaimable(RecordState),
    /// The operator's verdict is recorded.
    Resolved(RecordState),
    /// The token is not that of the key's current grant.
    StaleToken(RecordState),
    /// The lease lapsed.
    Lapsed,
    /// A grant that was returned to no client was revoked.
    Voided,
    /// A grant that an ended epoch may have made was recorded.
    Presumed,
    /// An internal command arrived too late and changed nothing.
    Ignored,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyDecision {
    /// The reply.
    pub reply: KeyReply,
    /// The new record, if it changed.
    pub record: Option<Record>,
    /// The envelope to store beside the record, if the command has one.
    pub envelope: Option<Digest>,
}

impl KeyDecision {
    /// A reply without a change.
    #[must_use]
    pub const fn unchanged(reply: KeyReply) -> Self {
        Self { reply, record: None, envelope: None }
    }

    /// A reply with the new record.
    #[must_use]
    pub const fn changed(reply: KeyReply, record: Record) -> Self {
        Self { reply, record: Some(record), envelope: None }
    }
}
