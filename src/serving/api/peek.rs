//! Serves a Peek: tells a client whose Reserve has failed whether its request would be a duplicate.
//!
//! The client asks when things go wrong, so the answer must not depend on a leader or a commit. This node's replica
//! gives it. A lookup confirms it if that is possible in time, because a replica that lags would call a completed key unused.

use std::time::Duration;

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::peek_response::Outcome;
use holdfast_client::proto::v1::reserve_response::Outcome as Reserved;

use super::decode::ParsedReserve;
use super::error::{ApiError, Code};
use super::reserve_call;
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{FencingToken, RecordKey};
use crate::base::limits;
use crate::region::calls::LookupCall;
use crate::router::Router;
use crate::router::proto_convert::{epoch, fencing, key_state};

/// The state of a key, and who says so.
struct Reading {
    state: v1::KeyState,
    /// The key is in progress under the grant of the Reserve that the client has given up.
    is_own_grant: bool,
    is_confirmed: bool,
    epoch: Option<v1::Epoch>,
}

/// Replays a completed key, or says whether the key is in use. Grants nothing.
pub(super) async fn peek(router: &Router, mut input: ParsedReserve) -> Result<v1::PeekResponse, ApiError> {
    if router.region().cluster_config().losses.is_closed {
        return Ok(v1::PeekResponse { outcome: Some(Outcome::InUse(v1::InUse {})), epoch: None });
    }
    let (ParsedReserve::WithDigest(call) | ParsedReserve::WithRequest { call, .. }) = &mut input;
    // With `only_compares`, a key that expires just now is refused, and not granted.
    (call.wait, call.seen_position, call.only_compares) = (Duration::ZERO, None, true);
    let patience = Duration::from_millis(limits::PEEK_CONFIRMATION_MS);
    let until = call.received.plus(patience);
    let applied = router.region().keys().read_applied(call, until).await;
    let own_grant = applied.as_ref().ok().and_then(|applied| applied.outcome.own_grant);
    let applied = applied.map(|applied| Reading {
        state: key_state(applied.outcome.state).try_into().unwrap_or_default(),
        is_own_grant: own_grant.is_some(),
        is_confirmed: false,
        epoch: Some(epoch(&applied.location)),
    });
    let Reading { state, is_own_grant, is_confirmed, epoch } = match applied {
        Ok(completed @ Reading { state: v1::KeyState::Completed, .. }) => completed,
        applied => match confirm(router, &call.key, own_grant, until).await? {
            Some(confirmed) => confirmed,
            None => applied?,
        },
    };
    let unused = |released| {
        let healthy = router.region().health().problems().is_none();
        Outcome::Unused(v1::Unused { confirmed: is_confirmed, healthy, released })
    };
    let outcome = match state {
        v1::KeyState::Absent => unused(false),
        v1::KeyState::Released => unused(true),
        v1::KeyState::Held if is_own_grant => unused(true),
        v1::KeyState::Completed => replay(router, input, patience).await,
        v1::KeyState::Held | v1::KeyState::Lapsed | v1::KeyState::OutcomeUnknown | v1::KeyState::Unspecified => {
            Outcome::InUse(v1::InUse {})
        }
    };
    Ok(v1::PeekResponse { outcome: Some(outcome), epoch })
}

/// Asks the key's leader. `None` if it cannot say by `until`.
async fn confirm(
    router: &Router,
    key: &RecordKey,
    own_grant: Option<FencingToken>,
    until: Monotonic,
) -> Result<Option<Reading>, ApiError> {
    // In an outage, every request would otherwise wait for the whole limit.
    if !router.region().health().is_served(router.region().partition_of(key)) {
        return Ok(None);
    }
    let call = LookupCall(key.clone());
    match tokio::time::timeout(until.since(clock::monotonic()), router.call(&call, until)).await {
        Ok(Ok(v1::LookupResponse { record, epoch })) => Ok(Some(Reading {
            state: record.as_ref().map_or(v1::KeyState::Absent, v1::Record::state),
            is_own_grant: record
                .is_some_and(|record| own_grant.is_some_and(|own| record.fencing == Some(fencing(own)))),
            is_confirmed: true,
            epoch,
        })),
        Ok(Err(failed)) => {
            // Other failures come from a store that works: it is overloaded, refuses the tenant, or may have lost the key.
            let error = ApiError::from(failed);
            if matches!(error.code(), Code::StoreUnavailable | Code::OutcomeIndefinite) { Ok(None) } else { Err(error) }
        }
        Err(_elapsed) => Ok(None),
    }
}

/// No failure is passed on: the client could take it for a node that has no response, and execute the key again.
async fn replay(router: &Router, input: ParsedReserve, timeout: Duration) -> Outcome {
    match reserve_call::reserve(router, input, Some(timeout)).await.map(|response| response.outcome) {
        Ok(Some(Reserved::Replay(replay))) => Outcome::Replay(replay),
        Ok(Some(Reserved::Mismatch(mismatch))) => Outcome::Mismatch(mismatch),
        Ok(Some(Reserved::OtherCaller(other))) if other.digest_fields.is_empty() => Outcome::OtherCaller(other),
        Ok(_) | Err(_) => Outcome::InUse(v1::InUse {}),
    }
}
