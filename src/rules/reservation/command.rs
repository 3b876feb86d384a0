//! Commands on one key, and the context from the log entry that they are decided in.

use crate::base::ids::{Digest, EndpointName, Epoch, FencingToken, Fingerprint, Nonce};
use crate::base::time::LogTime;
use crate::rules::reservation::check::CheckAnswer;
use crate::rules::reservation::correct::Correction;
use crate::rules::reservation::delivery::Keep;
use crate::rules::reservation::pause::Worker;
use crate::rules::reservation::presume::Presume;
use crate::rules::reservation::record::{Checkpoint, GrantTerms};
use crate::rules::reservation::story::RequestDetails;

/// Whether older epochs may have granted the key, as the leader read it (R6). In a single-region cluster this is
/// [`Doubt::Settled`], unless the region was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// Every epoch from the key epoch up to the current one is settled.
    Settled,
    /// An epoch is declared lost: a grant is flagged.
    Lost,
    /// An epoch is unsettled and the endpoint fails closed: no grant.
    UnsettledFailClosed,
    /// An epoch is unsettled and the endpoint fails open: a grant is flagged.
    UnsettledFailOpen,
}

/// Requests a grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserve {
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The endpoint.
    pub endpoint: EndpointName,
    /// The terms of the endpoint's policy.
    pub terms: GrantTerms,
    /// The nonce of the attempt.
    pub nonce: Option<Nonce>,
    /// Whether older epochs may have granted the key.
    pub doubt: Doubt,
    /// The last token that the proposer read. A grant is a compare-and-set on it.
    pub expected_token: Option<FencingToken>,
    /// Begins the story of the key. `None` before version 17 of the cluster.
    pub request: Option<RequestDetails>,
    /// The worker in that story. `None` before version 18 of the cluster.
    pub worker: Option<Worker>,
}

/// Records the outcome of a grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Complete {
    /// The token of the grant.
    pub token: FencingToken,
    /// The fingerprint in the token's claims. With the claims, a grant can be adopted that the record does not have.
    pub fingerprint: Fingerprint,
    /// The endpoint in the claims.
    pub endpoint: EndpointName,
    /// The nonce in the claims.
    pub nonce: Option<Nonce>,
    /// The terms of the record if the grant is adopted.
    pub terms: GrantTerms,
    /// The digest of the response envelope.
    pub envelope: Digest,
    /// Extends the retention of the key, in milliseconds. A shorter one than that of its terms is ignored.
    pub retention_ms: Option<u64>,
    /// Whether the merged record has a completion of the key. This one is then late, even if the regional record has
    /// none. Always `false` in a single-region cluster.
    pub answered_elsewhere: bool,
    /// The cause, if the response is a failure whose work may have happened. From version 17 of the cluster.
    pub failure: Option<Box<str>>,
}

/// An operator's verdict on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyVerdict {
    /// The request was executed. Contains the digest of the answer.
    Executed(Digest),
    /// Nothing was executed.
    NotExecuted,
}

/// The states in which a Claim takes a key. Each scope includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimScope {
    /// The outcome is unknown. The only scope in version 10 of a cluster.
    OutcomeUnknown,
    /// The lease expired, whatever `on_lapse` says.
    Lapsed,
    /// The key was released with a checkpoint: its operation is done in part.
    Unfinished,
}

/// The kinds of commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// Requests a grant.
    Reserve(Box<Reserve>),
    /// Records the outcome of a grant.
    Complete(Box<Complete>),
    /// Releases a grant.
    Release {
        /// The token of the grant.
        token: FencingToken,
    },
    /// Restarts the lease of a grant.
    Extend {
        /// The token of the grant.
        token: FencingToken,
        /// The new lease in milliseconds.
        lease_ms: u32,
        /// Why the attempt has ended without an outcome, if it has. From version 17 of the cluster.
        cause: Option<Box<str>>,
        /// None of the attempt's work goes on. From version 18 of the cluster.
        has_ended: bool,
    },
    /// Stores a checkpoint.
    Checkpoint {
        /// The token of the grant.
        token: FencingToken,
        /// The checkpoint.
        checkpoint: Checkpoint,
    },
    /// Takes over a key whose attempt ended without an outcome.
    Claim {
        /// The states in which the key is taken.
        scope: ClaimScope,
        /// The nonce of the attempt.
        nonce: Option<Nonce>,
        /// The lease of the new grant in milliseconds. `None` selects that of the key's terms.
        lease_ms: Option<u32>,
        /// The name of the worker.
        worker: Box<str>,
    },
    /// Records an operator's verdict on a key whose outcome is unknown.
    Resolve {
        /// The last token that the operator saw.
        token: FencingToken,
        /// The verdict.
        verdict: KeyVerdict,
        /// The operator.
        actor: Box<str>,
        /// The reason.
        reason: Box<str>,
    },
    /// Ends a lease that has expired on the leader's monotonic clock.
    Lapse {
        /// The token of the grant.
        token: FencingToken,
        /// The number of the expired lease.
        lease_revision: u32,
    },
    /// Revokes a grant that was returned to no client.
    Void {
        /// The token of the grant.
        token: FencingToken,
    },
    /// Records a grant that an ended epoch may have made. From version 13 of the cluster.
    Presume(Box<Presume>),
    /// Replaces a stored failure or a verdict. From version 17 of the cluster.
    Correct(Box<Correction>),
    /// Stores the delivery of a webhook. From version 18 of the cluster.
    Keep(Box<Keep>),
    /// Records the answer of a check. From version 18 of the cluster.
    Check(Box<CheckAnswer>),
}

impl CommandKind {
    /// Whether the command can make a new grant.
    pub(crate) const fn may_grant(&self) -> bool {
        matches!(self, Self::Reserve(_) | Self::Claim { .. })
    }

    /// The token of the grant that the command is about, if it names one.
    #[must_use]
    pub fn token(&self) -> Option<FencingToken> {
        match self {
            Self::Reserve(_) | Self::Claim { .. } | Self::Keep(_) => None,
            Self::Complete(complete) => Some(complete.token),
            Self::Check(answer) => Some(answer.token),
            Self::Correct(correction) => Some(correction.attempt.token),
            Self::Presume(presume) => Some(FencingToken::presumed(presume.epoch)),
            Self::Release { token }
            | Self::Extend { token, .. }
            | Self::Checkpoint { token, .. }
            | Self::Resolve { token, .. }
            | Self::Lapse { token, .. }
            | Self::Void { token } => Some(*token),
        }
    }
}

/// A command on one key, bound to an epoch of its home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyCommand {
    /// The epoch that it was proposed in. It is void in any other. 0 for a `local` grant, which needs no open epoch.
    pub epoch: Epoch,
    /// The command itself.
    pub kind: CommandKind,
}

/// Facts that the key itself contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyFacts {
    /// The key epoch, at least 1.
    pub mint_epoch: Epoch,
    /// When a tagged key was made, in milliseconds since the Unix epoch. `None` for an untagged key.
    pub time_ms: Option<u64>,
}

/// The context of a decision, from the log entry and the partition's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyContext {
    /// The epoch of the key's home that is open in this region, if any. 0 for a command on a `local` grant.
    pub open_epoch: Option<Epoch>,
    /// The next position of the epoch's stream. A grant takes it as its sequence.
    pub next_position: u64,
    /// Log time.
    pub now: LogTime,
    /// The leader's clock, if the entry is dated. It decides no grant and no expiry.
    pub clock: Option<LogTime>,
    /// Facts that the key itself contains.
    pub key: KeyFacts,
    /// The horizon of the endpoint, in milliseconds since the Unix epoch.
    pub horizon_ms: Option<u64>,
}

impl KeyContext {
    /// The time of the entry for people. Log time is behind it while a jump of the clock is not accepted.
    pub(crate) fn date(&self) -> LogTime {
        self.clock.unwrap_or(self.now)
    }

    /// How far log time is behind that, in milliseconds.
    pub(crate) fn lag_ms(&self) -> u64 {
        self.date().unix_ms().saturating_sub(self.now.unix_ms())
    }
}
