//! Why a call has no outcome, whether it can have had an effect, and when to retry.

use std::time::Duration;

use crate::base::ids::{Epoch, FingerprintMethod, HomeId, PartitionId, RegionName};
use crate::base::telemetry::metrics::{self, Overload};
use crate::consensus::raft::ProposeError;
use crate::rules::cluster_config::tenant_move::MoveRefusal;
use crate::storage::store::StoreError;

/// Retry time after a failure that may be temporary.
pub(super) const RETRY: Duration = Duration::from_millis(500);
/// Longest retry time while another attempt is in flight, and after a failure that lasts.
pub(crate) const LONGEST_RETRY: Duration = Duration::from_secs(5);

/// The node that leads a partition, with the address that clients use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaderNode {
    /// Number of the node.
    pub node_id: u64,
    /// Address of its public API. Empty if the node has not published one.
    pub api: String,
}

/// Whether a failed call can have had an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// Nothing was done, and nothing will be.
    Definite,
    /// The call may have been executed, or may still be: the client keeps the key and resends with the same nonce.
    Indefinite,
}

/// Why a call has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The input is invalid in a way that only the store can detect.
    #[error("{0}")]
    Invalid(#[from] InvalidInput),
    /// A queue or another resource of the node is full. Nothing was done.
    #[error("the node is overloaded: retry later")]
    Overloaded {
        /// When to retry.
        retry_after: Duration,
    },
    /// The data disk is nearly full, so no new grant is made. Nothing was done.
    #[error("the data disk has {free_bytes} bytes free, under the {least_bytes} that new grants need: free some space")]
    DiskLow {
        /// Free bytes on the data disk.
        free_bytes: u64,
        /// Free bytes that new grants need.
        least_bytes: u64,
    },
    /// Another node leads the key's partition, or none does. Nothing was done.
    #[error("{}", not_leader(*.leader))]
    NotLeader {
        /// Number of the leader, if it is known.
        leader: Option<u64>,
    },
    /// Another region acts for the key's home, or granted the key as `local`. Nothing was done here.
    #[error("region {region} serves the key now: call that region")]
    OtherRegion {
        /// The other region.
        region: RegionName,
    },
    /// The key was reserved with another fingerprint method. The request has to be fingerprinted with that method
    /// before the two can be compared. Nothing was done.
    #[error("the key was reserved with {0}")]
    OtherMethod(FingerprintMethod),
    /// The key was reserved with a fingerprint that cannot be compared with the one of this request, so it is unknown
    /// whether the requests are the same. Nothing was done.
    #[error(
        "the key was reserved with {granted}, which cannot be compared with this request: send all attempts of a \
         request in one way, as a digest or as the request itself"
    )]
    NotComparable {
        /// Method of the key's fingerprint.
        granted: FingerprintMethod,
    },
    /// No attempt is recorded that may have executed, and an epoch that may have granted the key is lost. Whether it
    /// did can no longer be determined. Nothing was done.
    #[error(
        "a region that was declared lost, was restored or has forgotten entries may have granted the key: whether it did \
         cannot be determined"
    )]
    GrantUnknown,
    /// A failure that the leader of the key's partition returned.
    #[error("{message}")]
    FromLeader {
        /// Stable error code, documented in docs/reference/errors.
        code: String,
        /// Message of the leader.
        message: String,
        /// Whether the call can have had an effect.
        certainty: Certainty,
        /// When to retry, if a retry can help.
        retry_after: Option<Duration>,
    },
    /// The partition cannot serve the call at the moment, or its outcome is unknown.
    #[error("{cause}")]
    Unavailable {
        /// Whether the call can have had an effect.
        certainty: Certainty,
        /// The cause, and what to do.
        cause: Cause,
    },
}

impl Failure {
    /// Marks the failure as indefinite, because an earlier step of the same call has taken effect.
    pub(crate) fn into_indefinite(mut self) -> Self {
        if let Self::Unavailable { certainty, .. } = &mut self {
            *certainty = Certainty::Indefinite;
        }
        self
    }
}

/// Why a partition cannot serve a call, or why the outcome of a call is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// The partition has stopped on this node.
    #[error("partition {partition} has stopped: {reason}")]
    Stopped {
        /// The partition.
        partition: PartitionId,
        /// Why, and what to do.
        reason: String,
    },
    /// This node begins to lead the partition.
    #[error("this node is starting to serve partition {0}: retry")]
    Starting(PartitionId),
    /// This node has not yet applied what others know.
    #[error("this node does not know {0} yet: retry")]
    NotApplied(String),
    /// This node lacks much of what other regions have committed.
    #[error("this node is catching up with the other regions: retry, in another region if possible")]
    CatchingUp,
    /// This node has crashed, and has not applied its log again.
    #[error("this node has restarted, and does not know yet which entries of its log are committed: retry")]
    NotRecovered,
    /// The key's home has begun another epoch while the call was handled.
    #[error("the key's home has changed its epoch (open here: {}): retry", epoch_name(*.open))]
    EpochChanged {
        /// The epoch that is open in this region.
        open: Option<Epoch>,
    },
    /// No region acts for the home yet.
    #[error("the regions have not agreed on an acting region for home {0} yet: retry")]
    Unassigned(HomeId),
    /// The region may not grant keys of the home.
    #[error("this region has no valid lease of home {0}: a renewal needs a majority of the regions")]
    NoHomeLease(HomeId),
    /// Other regions lack too many of this region's decisions.
    #[error("{changes} changes of home {home} are not replicated yet, the oldest for {age_ms} ms: retry when they are")]
    ReplicationLag {
        /// The home.
        home: HomeId,
        /// The number of mutations that are not replicated.
        changes: u64,
        /// The age of the oldest.
        age_ms: u128,
    },
    /// The outcome depends on a region that cannot be reached.
    #[error("{0}")]
    RegionUnreachable(String),
    /// The change is committed, but a response needs it to be replicated.
    #[error("the change is committed, but not replicated to all regions yet: retry with the same key")]
    NotReplicated,
    /// A grant was committed and may not be returned.
    #[error("{0}: retry with the same key")]
    GrantNotReturned(&'static str),
    /// Any other cause that may pass.
    #[error("{reason}")]
    Other {
        /// The cause, and what to do.
        reason: String,
        /// When to retry.
        retry_after: Duration,
    },
}

impl Cause {
    /// A cause without a type of its own.
    pub(crate) fn other(reason: impl Into<String>, retry_after: Duration) -> Self {
        Self::Other { reason: reason.into(), retry_after }
    }

    /// The failure of a call that had no effect, and will have none.
    #[must_use]
    pub(crate) const fn definite(self) -> Failure {
        Failure::Unavailable { certainty: Certainty::Definite, cause: self }
    }

    /// The failure of a call that may have had an effect.
    #[must_use]
    pub(crate) const fn indefinite(self) -> Failure {
        Failure::Unavailable { certainty: Certainty::Indefinite, cause: self }
    }

    /// When to retry.
    #[must_use]
    pub(crate) const fn retry_after(&self) -> Duration {
        match self {
            Self::NotReplicated | Self::GrantNotReturned(_) => Duration::from_millis(100),
            Self::NotApplied(_) | Self::NotRecovered => Duration::from_millis(200),
            Self::Starting(_)
            | Self::CatchingUp
            | Self::EpochChanged { .. }
            | Self::Unassigned(_)
            | Self::NoHomeLease(_)
            | Self::ReplicationLag { .. } => RETRY,
            Self::Stopped { .. } | Self::RegionUnreachable(_) => LONGEST_RETRY,
            Self::Other { retry_after, .. } => *retry_after,
        }
    }
}

fn epoch_name(epoch: Option<Epoch>) -> String {
    epoch.map_or_else(|| "none".to_owned(), |epoch| epoch.to_string())
}

fn not_leader(leader: Option<u64>) -> String {
    match leader {
        Some(node_id) => format!("node {node_id} leads the key's partition: call that node"),
        None => "the key's partition has no known leader: retry, since an election takes a second or two".to_owned(),
    }
}

pub(super) fn from_propose_error(error: ProposeError) -> Failure {
    match error {
        ProposeError::Overloaded => Failure::Overloaded { retry_after: RETRY },
        ProposeError::NotLeader { leader } => Failure::NotLeader { leader },
        ProposeError::Definite(reason) => Cause::other(reason, RETRY).definite(),
        ProposeError::Indefinite(reason) => Cause::other(reason, RETRY).indefinite(),
    }
}

/// A read from the disk failed. Nothing was done.
pub(super) fn storage_failure(error: &StoreError) -> Failure {
    Cause::other(error.to_string(), LONGEST_RETRY).definite()
}

/// The state machine returned a reply of the wrong kind, which is a bug. Logs it.
pub(crate) fn unexpected_reply(reply: &impl std::fmt::Debug) -> Failure {
    tracing::error!(?reply, "a command got a reply of the wrong kind");
    Cause::other("the store's reply does not fit the request: please report this", LONGEST_RETRY).indefinite()
}

pub(super) fn overloaded(limit: Overload) -> Failure {
    metrics::count_overload(limit);
    Failure::Overloaded { retry_after: RETRY }
}

/// The cluster configuration is being moved to the global group. Nothing was done.
pub(super) fn config_being_copied() -> Failure {
    Cause::other("tenants and policies are being copied to all regions, which takes some seconds: retry", RETRY)
        .definite()
}

/// A failure, with the leader of the key's partition if that is another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{failure}")]
pub(crate) struct CallError {
    /// The failure.
    pub failure: Failure,
    /// The node to call instead.
    pub leader: Option<LeaderNode>,
}

/// Why the input is invalid, as detected by the region.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidInput {
    /// The token does not parse, or its MAC is wrong.
    #[error("the token is not valid in this cluster: {0}")]
    Token(String),
    /// The token was made for another key.
    #[error("the token is for another tenant or key")]
    TokenForAnotherKey,
    /// The tenant does not exist.
    #[error(
        "tenant {tenant} does not exist: if it did before, the cluster has lost data and needs `holdfast restore`. \
         Otherwise an operator creates it with `holdfast ctl tenant create {tenant}`"
    )]
    TenantUnknown {
        /// The tenant.
        tenant: String,
    },
    /// The tenant is closed: it gets no new keys.
    #[error("tenant {tenant} is closed: it gets no new keys, and its existing keys are still served")]
    TenantClosed {
        /// The tenant.
        tenant: String,
    },
    /// The tenant is closed for this caller, because of a move.
    #[error("tenant {tenant} {refusal}")]
    TenantMove {
        /// The tenant.
        tenant: String,
        /// Why.
        refusal: MoveRefusal,
    },
    /// The policies are invalid.
    #[error("{0}")]
    Policies(String),
    /// The tenant's settings are invalid.
    #[error("{0}")]
    Tenant(String),
    /// The cluster key was rotated recently, and running grants may have tokens of the previous one.
    #[error(
        "the cluster key was rotated {age_ms} ms ago, perhaps by an earlier attempt of this command. Another rotation \
         invalidates the tokens of the previous key, which running grants may have: to accept that, use --end-running"
    )]
    ClusterKeyIsNew {
        /// Age of the current cluster key, in milliseconds.
        age_ms: u64,
    },
    /// The key has the most corrections that a record keeps.
    #[error("the outcome of this key was corrected {0} times, which is the limit: it stays until the key expires")]
    Corrections(usize),
    /// The key names a home that this cluster does not have.
    #[error("the key names the home {home:?}; this cluster has {known}")]
    UnknownHome {
        /// The key's home.
        home: String,
        /// The homes of the cluster.
        known: String,
    },
    /// The key's time is too far ahead of log time.
    #[error(
        "the key's time is {ahead_ms} ms ahead of the store's log time; at most {most_ms} ms are accepted: check the \
         clock that made the key, and `holdfast ctl status` for a clock jump"
    )]
    KeyTimeAhead {
        /// How far ahead, in milliseconds.
        ahead_ms: u64,
        /// How far ahead it may be, in milliseconds.
        most_ms: u64,
    },
}
