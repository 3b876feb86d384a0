//! Reads the responses of calls on keys: whether one is complete, and under which outcome it is counted.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_answer::Answer;

use crate::base::telemetry::metrics::{Method, Outcome, Retry};

/// The response of a call on a key, as its client receives it.
pub(crate) trait KeyResponse: Send {
    /// The method under which the call is counted.
    const METHOD: Method;

    /// The outcome under which the response is counted. `None` if the outcome is incomplete: a part is missing, or has a
    /// value that only a later version knows.
    fn outcome(&self) -> Option<Outcome>;

    /// What the response means for a retry. `None` unless the key had been granted before, and not released.
    fn retry(&self) -> Option<Retry> {
        None
    }
}

impl KeyResponse for v1::ReserveResponse {
    const METHOD: Method = Method::Reserve;

    fn outcome(&self) -> Option<Outcome> {
        use v1::reserve_response::Outcome as Reserved;
        Some(match self.outcome.as_ref()? {
            Reserved::Granted(grant) => granted(grant, Outcome::Granted)?,
            Reserved::Replay(replay) => {
                replay.envelope.as_ref()?;
                replay.fencing.as_ref()?;
                Outcome::Replay
            }
            Reserved::Mismatch(_) => Outcome::Mismatch,
            Reserved::OtherCaller(other) if other.digest_fields.is_empty() => Outcome::OtherCaller,
            Reserved::OtherCaller(_) => Outcome::NeedsDigest,
            Reserved::InProgress(_) => Outcome::InProgress,
            Reserved::OutcomeUnknown(_) => Outcome::Unknown,
            Reserved::InDoubt(_) => Outcome::InDoubt,
            Reserved::Superseded(_) => Outcome::Superseded,
            Reserved::Expired(_) => Outcome::Expired,
            Reserved::Limited(_) => Outcome::Limited,
        })
    }

    fn retry(&self) -> Option<Retry> {
        use v1::reserve_response::Outcome as Reserved;
        match self.outcome.as_ref()? {
            Reserved::Replay(_) => Some(Retry::Replayed),
            Reserved::InProgress(_) => Some(Retry::InProgress),
            Reserved::OutcomeUnknown(_) => Some(Retry::Unknown),
            // A first attempt has the flag if another region may have granted the key, which is not known to be a retry.
            Reserved::Granted(grant) => (grant.possible_duplicate && grant.attempt > 1).then_some(Retry::Flagged),
            Reserved::Mismatch(_)
            | Reserved::OtherCaller(_)
            | Reserved::InDoubt(_)
            | Reserved::Superseded(_)
            | Reserved::Expired(_)
            | Reserved::Limited(_) => None,
        }
    }
}

impl KeyResponse for v1::CompleteResponse {
    const METHOD: Method = Method::Complete;

    fn outcome(&self) -> Option<Outcome> {
        let v1::complete_response::Outcome::Completed(completed) = self.outcome.as_ref()?;
        match completed.recorded() {
            v1::Recorded::Unspecified => None,
            v1::Recorded::Answer => Some(Outcome::Answer),
            v1::Recorded::Repeated => Some(Outcome::Repeated),
            v1::Recorded::Late => Some(Outcome::Late),
        }
    }
}

impl KeyResponse for v1::ReleaseResponse {
    const METHOD: Method = Method::Release;

    fn outcome(&self) -> Option<Outcome> {
        use v1::release_response::Outcome as Released;
        match self.outcome.as_ref()? {
            Released::Released(_) => Some(Outcome::Done),
            Released::StaleToken(stale) => with_state(stale.state(), Outcome::StaleToken),
        }
    }
}

impl KeyResponse for v1::ExtendResponse {
    const METHOD: Method = Method::Extend;

    fn outcome(&self) -> Option<Outcome> {
        use v1::extend_response::Outcome as Extended;
        match self.outcome.as_ref()? {
            Extended::Extended(_) => Some(Outcome::Done),
            Extended::StaleToken(stale) => with_state(stale.state(), Outcome::StaleToken),
        }
    }
}

impl KeyResponse for v1::CheckpointResponse {
    const METHOD: Method = Method::Checkpoint;

    fn outcome(&self) -> Option<Outcome> {
        use v1::checkpoint_response::Outcome as Checkpointed;
        match self.outcome.as_ref()? {
            Checkpointed::Checkpointed(_) => Some(Outcome::Done),
            Checkpointed::StaleToken(stale) => with_state(stale.state(), Outcome::StaleToken),
        }
    }
}

impl KeyResponse for v1::KeepResponse {
    const METHOD: Method = Method::Keep;

    fn outcome(&self) -> Option<Outcome> {
        Some(match self {
            Self { acknowledge: true, .. } => Outcome::Acknowledged,
            Self { kept: true, .. } => Outcome::Kept,
            Self { .. } => Outcome::NotKept,
        })
    }
}

impl KeyResponse for v1::LookupResponse {
    const METHOD: Method = Method::Lookup;

    fn outcome(&self) -> Option<Outcome> {
        match &self.record {
            None => Some(Outcome::Absent),
            Some(record) => with_state(record.state(), Outcome::Found),
        }
    }
}

impl KeyResponse for v1::ClaimResponse {
    const METHOD: Method = Method::Claim;

    fn outcome(&self) -> Option<Outcome> {
        use v1::claim_response::Outcome as Claimed;
        match self.outcome.as_ref()? {
            Claimed::Claimed(claimed) => granted(claimed.grant.as_ref()?, Outcome::Claimed),
            Claimed::NotClaimable(not) => with_state(not.state(), Outcome::NotClaimable),
            Claimed::Limited(_) => Some(Outcome::Limited),
        }
    }
}

impl KeyResponse for v1::ResolveResponse {
    const METHOD: Method = Method::Resolve;

    fn outcome(&self) -> Option<Outcome> {
        use v1::resolve_response::Outcome as Resolved;
        match self.outcome.as_ref()? {
            Resolved::Resolved(resolved) => with_state(resolved.state(), Outcome::Done),
            Resolved::StaleToken(stale) => with_state(stale.state(), Outcome::StaleToken),
        }
    }
}

/// The epoch in which the outcome of an answer was determined. `None` if it is missing, and for a failure.
pub(super) fn epoch_mut(answer: &mut Answer) -> Option<&mut v1::Epoch> {
    let epoch = match answer {
        Answer::Reserve(response) => &mut response.epoch,
        Answer::Complete(response) => &mut response.epoch,
        Answer::Release(response) => &mut response.epoch,
        Answer::Extend(response) => &mut response.epoch,
        Answer::Checkpoint(response) => &mut response.epoch,
        Answer::Lookup(response) => &mut response.epoch,
        Answer::Peek(response) => &mut response.epoch,
        Answer::End(response) => &mut response.epoch,
        Answer::Withdraw(response) => &mut response.epoch,
        Answer::Keep(response) => &mut response.epoch,
        Answer::Claim(response) => &mut response.epoch,
        Answer::Resolve(response) => &mut response.epoch,
        Answer::Failure(_) => return None,
    };
    epoch.as_mut()
}

fn granted(grant: &v1::Granted, first: Outcome) -> Option<Outcome> {
    grant.fencing.as_ref()?;
    Some(if grant.repeated { Outcome::GrantedAgain } else { first })
}

/// The outcome, if the state of the key that it comes with is known.
fn with_state(state: v1::KeyState, outcome: Outcome) -> Option<Outcome> {
    (state != v1::KeyState::Unspecified).then_some(outcome)
}
