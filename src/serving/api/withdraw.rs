//! Serves a Withdraw: releases the grant of a Reserve that its client has given up.
//!
//! The nonce belongs to that call alone, which has returned no grant. So a grant for this nonce was never executed, and
//! releasing it leaves earlier attempts as they are.

use std::time::Duration;

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;

use super::decode::ParsedReserve;
use super::error::{ApiError, Code};
use super::reserve_call;
use crate::base::limits;
use crate::region::calls::{GrantCall, LookupCall, ReleaseCall};
use crate::router::{self, Router};

/// Releases the key if it is in progress under the nonce of this Reserve.
pub(super) async fn withdraw(
    router: &Router,
    mut input: ParsedReserve,
    timeout: Option<Duration>,
) -> Result<v1::WithdrawResponse, ApiError> {
    let (ParsedReserve::WithDigest(call) | ParsedReserve::WithRequest { call, .. }) = &mut input;
    if call.nonce.is_none() {
        let detail = "nonce is missing: only a Reserve with a nonce can be withdrawn".to_owned();
        return Err(ApiError::Input { code: Code::NonceInvalid, field: "nonce", detail });
    }
    call.wait = Duration::ZERO;
    let (key, until) = (call.key.clone(), router::call_deadline(call.received, timeout, Duration::ZERO));
    // Without the lookup, the Reserve would make a grant where there is none.
    let v1::LookupResponse { record, epoch } = router.call(&LookupCall(key.clone()), until).await?;
    let (state, lease_ms) = record.map_or((v1::KeyState::Absent, 0), |record| (record.state(), record.lease_ms));
    // An End lets a failed attempt lapse with the shortest lease. A release before that would cost its retry the flag.
    if state == v1::KeyState::Held
        && lease_ms > *limits::LEASE_MS.start()
        && let Some(Outcome::Granted(granted)) = reserve_call::reserve(router, input, timeout).await?.outcome
    {
        router.call(&ReleaseCall(GrantCall { key, token: granted.token }), until).await?;
    }
    Ok(v1::WithdrawResponse { completed: state == v1::KeyState::Completed, epoch })
}
