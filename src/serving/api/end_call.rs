//! Serves an End: has `rules::ending` decide, and makes the calls that this takes. Any node does so, because the token has
//! what the rule needs of the grant.

use holdfast_client::http::OUTCOME_MARK;
use holdfast_client::keys::OBSERVED_PREFIX;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::end_response::Outcome;
use holdfast_client::proto::v1::{extend_response, release_response, reserve_response};

use super::decode::ParsedEnd;
use super::error::ApiError;
use super::redirects;
use super::refusals::{self, Refusal};
use crate::base::clock::Monotonic;
use crate::base::limits;
use crate::region::calls::{CompleteCall, ExtendCall, GrantCall, ReleaseCall, ReserveCall};
use crate::router::Router;
use crate::rules::caller::Caller;
use crate::rules::ending::statuses::NamedStatuses;
use crate::rules::ending::{self, AfterFailure, Credentials, Ending, Terms};
use crate::storage::codec::token::Claims;

/// Decides what happens to the key, and records that.
pub(super) async fn end(router: &Router, mut call: ParsedEnd, until: Monotonic) -> Result<v1::EndResponse, ApiError> {
    let claims = router.region().keys().verify_token(&call.grant.key, &call.grant.token, until).await?;
    let (ending, lease) = decide(router, &mut call, &claims)?;
    let ending = match ending {
        // An observed key only counts what would have happened, so it leaves no other key and no failure behind.
        Ending::Refused | Ending::Failed if is_observed(&call) => Ending::Released,
        Ending::Failed if claims.is_crowded => Ending::Released,
        ending @ (Ending::Stored
        | Ending::StoredFailure
        | Ending::Refused
        | Ending::Released
        | Ending::Failed
        | Ending::Lapses) => ending,
    };
    // The futures of all but the usual ending are boxed, or every call would have their size.
    match ending {
        Ending::Stored => store(router, call, claims, false, until).await,
        Ending::StoredFailure => Box::pin(store(router, call, claims, true, until)).await,
        Ending::Refused => Box::pin(release(router, call, &claims, true, until)).await,
        Ending::Released => Box::pin(release(router, call, &claims, false, until)).await,
        Ending::Failed => Box::pin(let_lapse(router, call, None, claims.after_failure, until)).await,
        Ending::Lapses => Box::pin(let_lapse(router, call, Some(lease), claims.after_failure, until)).await,
    }
}

/// The rest of the lease of a key that lapses.
#[derive(Clone, Copy, Default)]
struct LastLease {
    lease_ms: u32,
    /// The endpoint's check is asked when it has ended.
    has_check: bool,
}

/// Returns the ending, and the lease of a key that lapses.
fn decide(router: &Router, call: &mut ParsedEnd, claims: &Claims) -> Result<(Ending, LastLease), ApiError> {
    let may_be_held = claims.after_failure != AfterFailure::Repeated && !is_observed(call);
    let (config, after_failure) = (router.region().config(), claims.after_failure);
    let decided = config.with_effective_policy(&call.grant.key.tenant, &claims.endpoint, |policy, _| {
        if let Some(sender) = &mut call.sender {
            sender.ignored.clone_from(&policy.contract.caller_ignores);
            call.facts.credentials = match sender.named {
                Some(_) => Credentials::Accepted,
                None if sender.has_credentials() => Credentials::Sent,
                None => Credentials::None,
            };
        }
        let terms = Terms { after_failure, statuses: &policy.contract.statuses };
        let has_check = may_be_held && policy.contract.check.is_some();
        call.facts.is_recoverable |= has_check;
        let lease_ms = call.lease_ms.unwrap_or(policy.terms.lease_ms);
        (ending::decide(&call.facts, terms), LastLease { lease_ms, has_check })
    });
    // Policies that cannot be read never refuse a success. Any other response waits for them.
    decided.or_else(|unreadable| {
        let is_success = call.facts.reply.is_some_and(|reply| reply.status < 300);
        let ending = ending::decide(&call.facts, Terms { after_failure, statuses: &NamedStatuses::default() });
        if is_success && ending == Ending::Stored { Ok((ending, LastLease::default())) } else { Err(unreadable.into()) }
    })
}

fn is_observed(call: &ParsedEnd) -> bool {
    call.grant.key.key.as_str().starts_with(OBSERVED_PREFIX)
}

async fn store(
    router: &Router,
    call: ParsedEnd,
    claims: Claims,
    outcome_unknown: bool,
    until: Monotonic,
) -> Result<v1::EndResponse, ApiError> {
    let is_observed = is_observed(&call);
    let mut envelope = call.envelope.ok_or(ApiError::ResponseIncomplete)?;
    if is_observed {
        envelope.status = 200;
    } else if outcome_unknown {
        envelope.headers.push((OUTCOME_MARK.0.to_owned(), OUTCOME_MARK.1.into()));
    }
    let (GrantCall { key, token }, retention_ms) = (call.grant, call.retention_ms.filter(|_| !is_observed));
    let complete = CompleteCall { key, token, envelope, retention_ms, claims: Some(claims) };
    let v1::CompleteResponse { outcome, epoch } = router.call(&complete, until).await?;
    let v1::complete_response::Outcome::Completed(completed) = outcome.ok_or(ApiError::ResponseIncomplete)?;
    let outcome = if completed.recorded() == v1::Recorded::Late {
        Outcome::Late(v1::Late { first: Box::pin(first_response(router, &complete, until)).await })
    } else {
        let unavailable = call.unavailable.map(|why| why.as_str().to_owned()).unwrap_or_default();
        Outcome::Stored(v1::Stored { expires_at_unix_ms: completed.expires_at_unix_ms, outcome_unknown, unavailable })
    };
    Ok(v1::EndResponse { outcome: Some(outcome), epoch })
}

/// The response that a retry of the late attempt would get. It may be another caller's, if the key was free in between.
async fn first_response(router: &Router, late: &CompleteCall, until: Monotonic) -> Option<v1::Replay> {
    let retry = ReserveCall {
        only_compares: true,
        nonce: None,
        ..ReserveCall::of_grant(late.key.clone(), late.claims.as_ref()?)
    };
    if let reserve_response::Outcome::Replay(first) = router.call(&retry, until).await.ok()?.outcome? {
        Some(first)
    } else {
        None
    }
}

/// `keeps_refusal`: the same credentials get the response again.
async fn release(
    router: &Router,
    call: ParsedEnd,
    claims: &Claims,
    keeps_refusal: bool,
    until: Monotonic,
) -> Result<v1::EndResponse, ApiError> {
    if let Some(redirect) = call.redirect.clone().filter(|_| call.sender.is_some() && !is_observed(&call)) {
        redirects::remember(router, &call, claims, redirect, until).await;
    }
    let ParsedEnd { grant, sender, envelope, .. } = call;
    let caller = sender.filter(|_| keeps_refusal).map(|sender| {
        let is_joint = !router.region().cluster_config().version.has_owner_fields();
        let joint = is_joint.then(|| sender.as_digest(grant.key.key.as_str()).ok()).flatten();
        joint.map_or_else(|| Caller::Sender(Box::new(sender)), |digest| Caller::Known(digest.into()))
    });
    let digest = caller.and_then(|caller| caller.refusal_digests().first().copied());
    let refusal = envelope.zip(digest).map(|(envelope, caller)| Refusal { envelope, caller });
    let v1::ReleaseResponse { outcome, epoch } = refusals::release(router, ReleaseCall(grant), refusal, until).await?;
    let outcome = outcome.map(|outcome| match outcome {
        release_response::Outcome::Released(released) => Outcome::Released(released),
        release_response::Outcome::StaleToken(stale) => Outcome::StaleToken(stale),
    });
    Ok(v1::EndResponse { outcome, epoch })
}

/// Without `lease` the lease ends at once. A release would state that nothing was executed, and the retry would lack its flag.
async fn let_lapse(
    router: &Router,
    call: ParsedEnd,
    lease: Option<LastLease>,
    after_failure: AfterFailure,
    until: Monotonic,
) -> Result<v1::EndResponse, ApiError> {
    let cause: String =
        ending::cause(&call.facts).unwrap_or_default().chars().take(limits::MAX_STORY_TEXT_BYTES).collect();
    let is_held = after_failure == AfterFailure::Held || (after_failure == AfterFailure::Stored && !is_observed(&call));
    let extend = ExtendCall {
        grant: call.grant,
        lease_ms: lease.map_or(*limits::LEASE_MS.start(), |lease| lease.lease_ms),
        has_ended: lease.is_some_and(|lease| lease.has_check) && ending::has_ended(&call.facts),
        cause: (!cause.is_empty()).then(|| cause.as_str().into()),
    };
    let v1::ExtendResponse { outcome, epoch } = router.call(&extend, until).await?;
    let outcome = outcome.map(|outcome| match outcome {
        // A lease that has ended already, as for a resend, leaves the key as this call would.
        extend_response::Outcome::StaleToken(stale)
            if !matches!(stale.state(), v1::KeyState::Lapsed | v1::KeyState::OutcomeUnknown) =>
        {
            Outcome::StaleToken(stale)
        }
        _ if lease.is_none() => Outcome::Released(v1::Released {}),
        _ if is_held => Outcome::Held(v1::Unsettled { cause }),
        extend_response::Outcome::Extended(_) | extend_response::Outcome::StaleToken(_) => {
            Outcome::Lapses(v1::Unsettled { cause })
        }
    });
    Ok(v1::EndResponse { outcome, epoch })
}
