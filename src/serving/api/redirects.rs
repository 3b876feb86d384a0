//! Repeats a redirect to a retry. After a 307 or 308 the client sends its key to another address, and the key is bound to
//! the request there. A retry begins at the first address again, and would be refused as another request. So the redirect
//! is stored under a child key, and returned in place of that refusal.

use holdfast_client::proto::v1::reserve_response::Outcome;

use super::decode::ParsedEnd;
use super::error::ApiError;
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, RecordKey};
use crate::region::calls::{CompleteCall, Envelope, LookupCall, ReserveCall};
use crate::region::failure::{CallError, Failure};
use crate::router::Router;
use crate::storage::codec::token::Claims;

/// Stores the redirect of an attempt. If that fails, a retry is refused.
pub(super) async fn remember(router: &Router, call: &ParsedEnd, claims: &Claims, envelope: Envelope, until: Monotonic) {
    let reserve = ReserveCall::of_grant(key_of_redirect(&call.grant.key, &call.path, &claims.endpoint), claims);
    if let Ok(Some(Outcome::Granted(granted))) = router.call(&reserve, until).await.map(|response| response.outcome) {
        let (key, token, retention_ms) = (reserve.key, granted.token, call.retention_ms);
        let _lapses = router.call(&CompleteCall { key, token, envelope, retention_ms, claims: None }, until).await;
    }
}

/// The key under which a redirect of this request is stored, if there is one. `target` is empty for a digest.
pub(super) async fn find(
    router: &Router,
    call: &ReserveCall,
    target: &str,
    until: Monotonic,
) -> Result<Option<RecordKey>, ApiError> {
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    let lookup = LookupCall(key_of_redirect(&call.key, path, &call.endpoint));
    let record = match router.call(&lookup, until).await {
        // For days after a restore, every absent key has this answer. The request is refused either way.
        Err(CallError { failure: Failure::GrantUnknown, .. }) => None,
        found => found?.record,
    };
    Ok(record.and_then(|record| record.envelope).filter(|stored| matches!(stored.status, 307 | 308)).map(|_| lookup.0))
}

/// A client that sends digests keeps its paths to itself. The default name of an endpoint has the path too.
fn key_of_redirect(key: &RecordKey, path: &str, endpoint: &EndpointName) -> RecordKey {
    let name = endpoint.as_str();
    let path = if path.is_empty() { name.split_once(' ').map_or(name, |(_, path)| path) } else { path };
    RecordKey { tenant: key.tenant.clone(), key: key.key.child(&format!("redirect {path}")) }
}
