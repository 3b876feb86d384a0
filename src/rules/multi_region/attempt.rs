//! State of a key's grants as replicated in streams: each grant with its phase and its reported outcomes.
//!
//! This state only grows. [`merge`](super::merge) joins two states of one grant, in any order.

use std::fmt;

use crate::base::ids::{Digest, EndpointName, Epoch, FencingToken, Fingerprint, Nonce, RegionName};
use crate::base::time::LogTime;
use crate::rules::reservation::record::{Checkpoint, GrantTerms};

/// The epoch of `local` grants, whose stream never ends (R17). The epochs of homes begin at 1.
pub const LOCAL_EPOCH: Epoch = Epoch(0);

/// Which region may grant a key, and how its grants are ordered with those of other regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantScope {
    /// The region that acts for the key's home in this epoch.
    Epoch(Epoch),
    /// Each region that receives a request, without asking others (R17).
    Local,
}

impl GrantScope {
    /// The epoch in tokens and commands.
    #[must_use]
    pub const fn epoch(self) -> Epoch {
        match self {
            Self::Epoch(epoch) => epoch,
            Self::Local => LOCAL_EPOCH,
        }
    }

    /// The scope of a token or command with this epoch.
    #[must_use]
    pub fn of(epoch: Epoch) -> Self {
        if epoch == LOCAL_EPOCH { Self::Local } else { Self::Epoch(epoch) }
    }
}

/// The name of a grant, unique across all regions. From epoch 1 on the fencing token is enough, since one region acts
/// in an epoch. `local` grants of two regions may have the same fencing token, so their name includes the region (R17).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantName {
    /// The fencing token, which the target of a side effect compares.
    pub fencing: FencingToken,
    /// The region that made a `local` grant. In a merged record also the home of a grant that is not of the record's
    /// home (R21). `None` for all others.
    pub region: Option<RegionName>,
}

impl GrantName {
    /// The name of a grant that the given region made.
    #[must_use]
    pub fn new(fencing: FencingToken, region: &RegionName) -> Self {
        Self { fencing, region: (fencing.epoch == LOCAL_EPOCH).then(|| region.clone()) }
    }

    /// Whether the name is well-formed in a stream: it has a region if and only if the grant is `local`.
    #[must_use]
    pub(crate) fn is_valid(&self) -> bool {
        (self.fencing.epoch == LOCAL_EPOCH) == self.region.is_some()
    }
}

impl fmt::Display for GrantName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.region {
            None => write!(f, "{}", self.fencing),
            Some(region) => write!(f, "{}@{region}", self.fencing),
        }
    }
}

/// Where a mutation committed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitPosition {
    /// The epoch of its stream; [`LOCAL_EPOCH`] for the stream of `local` grants.
    pub epoch: Epoch,
    /// Its position in the stream.
    pub position: u64,
    /// The region.
    pub region: RegionName,
}

/// An outcome that was reported for a grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The digest of the response envelope.
    pub envelope: Digest,
    /// Where it was recorded, which may be another region or epoch than that of the grant (R10).
    pub commit: CommitPosition,
    /// Whether another completion of the key was known there when it committed. The region that records it decides this
    /// once; the order of merging does not change it.
    pub late: bool,
    /// Time of the completion, in the region's log time.
    pub completed_at: LogTime,
    /// How far that was behind the real time, in milliseconds.
    pub lag_ms: u64,
}

/// The phase of a grant. The merge keeps the later one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicatedPhase {
    /// In progress: the request may be executing.
    InProgress {
        /// The lease in milliseconds. It starts again where the record is imported (R7).
        lease_ms: u32,
        /// The number of this lease, counted for the grant.
        lease_revision: u32,
    },
    /// The lease expired; the request may have been executed.
    Lapsed,
    /// The request was not executed.
    Released,
    /// The request was executed. At least one completion, one for each envelope, the best first
    /// ([`merge`](super::merge)).
    Completed(Vec<Completion>),
}

/// The known state of one grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicatedAttempt {
    /// Its name.
    pub token: GrantName,
    /// The attempt number, as the granting region counted it.
    pub number: u32,
    /// The endpoint that it was granted for.
    pub endpoint: EndpointName,
    /// The terms of the grant. Includes the longer retention that a completion asked for.
    pub terms: GrantTerms,
    /// The request.
    pub fingerprint: Fingerprint,
    /// The random name of the attempt. Not part of the grant's identity.
    pub nonce: Option<Nonce>,
    /// Whether the grant was returned with `possible_duplicate`. Only the mutation that made the grant sets it; later
    /// ones leave it `None`, which counts as not flagged.
    pub flagged: Option<bool>,
    /// Its phase.
    pub phase: ReplicatedPhase,
}

impl ReplicatedAttempt {
    /// The outcomes reported for it.
    #[must_use]
    pub fn completions(&self) -> &[Completion] {
        match &self.phase {
            ReplicatedPhase::Completed(completions) => completions,
            ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed | ReplicatedPhase::Released => &[],
        }
    }

    /// Whether the grant was returned with `possible_duplicate`.
    #[must_use]
    pub fn is_flagged(&self) -> bool {
        self.flagged == Some(true)
    }

    /// Whether the request may have been executed.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        match self.phase {
            ReplicatedPhase::InProgress { .. } | ReplicatedPhase::Lapsed | ReplicatedPhase::Completed(_) => true,
            ReplicatedPhase::Released => false,
        }
    }

    /// Whether the grant is in progress: the request may be executing now.
    #[must_use]
    pub fn is_in_progress(&self) -> bool {
        match self.phase {
            ReplicatedPhase::InProgress { .. } => true,
            ReplicatedPhase::Lapsed | ReplicatedPhase::Released | ReplicatedPhase::Completed(_) => false,
        }
    }
}

/// The last change of a key's recovery point, and where it committed: a checkpoint was stored, or an operator recorded
/// that nothing was executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointUpdate {
    /// Where it committed. The highest commit wins.
    pub commit: CommitPosition,
    /// The recovery point; `None` if it was removed.
    pub checkpoint: Option<Checkpoint>,
}
