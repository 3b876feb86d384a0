//! Keeps a response that is final only for the credentials that got it: a 401, or a 402 or 403 with a challenge.
//!
//! Such a status may be a provider's, passed on after a charge, so the same credentials must not run again. But a fresh
//! token has to run under the same key, and the answer of a key never changes. So the key is released, and the response
//! completes a second key, which is derived from the key and the credentials. The host name is not
//! part of it, or a retry in another region would run.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;
use sha2::{Digest as _, Sha256};

use super::error::ApiError;
use crate::base::clock::Monotonic;
use crate::base::ids::{CallerDigest, FingerprintMethod, IdempotencyKey, Nonce, RecordKey};
use crate::region::calls::{CompleteCall, Envelope, GrantCall, LookupCall, ReleaseCall, ReserveCall};
use crate::region::failure::{CallError, Failure};
use crate::router::Router;
use crate::rules::caller::Difference;
use crate::rules::policy::response_filter::COOKIE_HEADERS;

/// A response, and the caller for whom it is final.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) envelope: Envelope,
    pub(super) caller: CallerDigest,
}

/// Releases a grant. A refusal is stored first, or a retry that waits for the key would run.
pub(super) async fn release(
    router: &Router,
    call: ReleaseCall,
    refusal: Option<Refusal>,
    until: Monotonic,
) -> Result<v1::ReleaseResponse, ApiError> {
    if let Some(refusal) = refusal {
        Box::pin(store(router, &call.0, refusal, until)).await?;
    }
    Ok(router.call(&call, until).await?)
}

/// Looks for an earlier refusal of a caller who has just been granted the key. If there is one, the grant is released, and
/// the returned outcome takes its place.
pub(super) async fn recall(
    router: &Router,
    call: &ReserveCall,
    token: &str,
    until: Monotonic,
) -> Result<Option<Outcome>, ApiError> {
    let Some(caller) = &call.caller else { return Ok(None) };
    let grant = GrantCall { key: call.key.clone(), token: token.to_owned() };
    let mut found = None;
    for digest in caller.refusal_digests() {
        // The grant is also released if the lookup fails: nobody would execute it, and its key would be held.
        found = find(router, &grant, digest, call.is_shared || caller.ignores_host(), until).await.transpose();
        if found.is_some() {
            break;
        }
    }
    let Some(found) = found else { return Ok(None) };
    router.call(&ReleaseCall(grant), until).await.map_err(into_indefinite)?;
    found.map(Some)
}

async fn store(router: &Router, grant: &GrantCall, refusal: Refusal, until: Monotonic) -> Result<(), ApiError> {
    let Refusal { mut envelope, caller } = refusal;
    // The refusal is read by a lookup, which hides cookies.
    envelope.headers.retain(|(name, _)| !COOKIE_HEADERS.contains(&name.as_str()));
    let claims = router.region().keys().verify_token(&grant.key, &grant.token, until).await?;
    let reserve = ReserveCall {
        fingerprint: FingerprintMethod::OPAQUE
            .fingerprint(fingerprint_of_refusal(&claims.fingerprint.digest, caller).into()),
        caller: None,
        nonce: claims.nonce.clone().or_else(|| Nonce::parse(&caller.0).ok()),
        ..ReserveCall::of_grant(key_of_refusal(&grant.key, caller), &claims)
    };
    let (key, token) = match router.call(&reserve, until).await?.outcome {
        Some(Outcome::Granted(granted)) => (reserve.key, granted.token),
        Some(Outcome::Replay(_)) => return Ok(()),
        // There is no room for a second key, so the response becomes final for every caller.
        _ => (grant.key.clone(), grant.token.clone()),
    };
    router.call(&CompleteCall { key, token, envelope, retention_ms: None, claims: None }, until).await?;
    Ok(())
}

async fn find(
    router: &Router,
    grant: &GrantCall,
    caller: CallerDigest,
    is_for_all_hosts: bool,
    until: Monotonic,
) -> Result<Option<Outcome>, ApiError> {
    let record = match router.call(&LookupCall(key_of_refusal(&grant.key, caller)), until).await {
        // For days after a restore, every absent key has this answer. The grant is flagged then.
        Err(CallError { failure: Failure::GrantUnknown, .. }) => None,
        found => found?.record,
    };
    let Some(record) = record.filter(|record| record.envelope.is_some()) else { return Ok(None) };
    let claims = router.region().keys().verify_token(&grant.key, &grant.token, until).await?;
    let v1::Record { fingerprint, envelope, completed_at_unix_ms, expires_at_unix_ms, fencing, .. } = record;
    Ok(Some(if !is_for_all_hosts && !fingerprint.ends_with(&caller.of_host()) {
        Outcome::OtherCaller(v1::OtherCaller { advice: Difference::OF_HOST.advice(), digest_fields: Vec::new() })
    } else if fingerprint.starts_with(&Sha256::digest(&claims.fingerprint.digest)) {
        Outcome::Replay(v1::Replay { envelope, completed_at_unix_ms, expires_at_unix_ms, fencing })
    } else {
        Outcome::Mismatch(v1::Mismatch {})
    }))
}

/// The digest of the request, then that of the host name.
fn fingerprint_of_refusal(request: &[u8], caller: CallerDigest) -> Vec<u8> {
    Sha256::digest(request).into_iter().chain(caller.of_host()).collect()
}

/// The key keeps its scope, so that an erasure of the scope covers the refusal.
fn key_of_refusal(refused: &RecordKey, caller: CallerDigest) -> RecordKey {
    let child = refused.key.child(&format!("refusal {:024x}", caller.of_credentials()));
    let scoped = refused.key.scope_prefix().and_then(|scope| IdempotencyKey::parse(&format!("{scope}{child}")).ok());
    RecordKey { tenant: refused.tenant.clone(), key: scoped.unwrap_or(child) }
}

/// The Reserve has made a grant, so its failure must not say that nothing was done.
pub(super) fn into_indefinite(error: CallError) -> CallError {
    CallError { failure: error.failure.into_indefinite(), ..error }
}
