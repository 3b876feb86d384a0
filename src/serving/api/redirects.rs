//! Repeats a redirect to a retry. After a 307 or 308 the client sends its key to another address, and the key is bound to
//! the request there. A retry begins at the first address again, and would be refused as another request. So the redirect
//! is stored under a child key, and returned in place of that refusal. It is also returned if nobody has followed it, because
//! the handler may have had an effect before it redirected.

use holdfast_client::proto::v1::reserve_response::Outcome;
use http::Uri;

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

/// A redirect that is stored.
pub(super) struct Found {
    pub(super) key: RecordKey,
    /// Otherwise it changes only the scheme, the host or the query, and the request that follows it has to run at this path.
    pub(super) leads_to_another_path: bool,
}

/// The redirect of this request, if there is one. `target` is empty for a digest.
pub(super) async fn find(
    router: &Router,
    call: &ReserveCall,
    target: &str,
    until: Monotonic,
) -> Result<Option<Found>, ApiError> {
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    let lookup = LookupCall(key_of_redirect(&call.key, path, &call.endpoint));
    let record = match router.call(&lookup, until).await {
        // For days after a restore, every absent key has this answer. The request is refused either way.
        Err(CallError { failure: Failure::GrantUnknown, .. }) => None,
        found => found?.record,
    };
    let stored = record.and_then(|record| record.envelope).filter(|stored| matches!(stored.status, 307 | 308));
    Ok(stored.map(|stored| {
        let location = stored.headers.iter().find(|header| header.name == "location");
        let location = location.and_then(|header| Uri::try_from(header.value.as_ref()).ok());
        let path = path_of(path, &call.endpoint);
        // The name of an endpoint may be a pattern.
        let is_known = !target.is_empty() || (path.starts_with('/') && !path.contains(['{', ':', '*']));
        let is_other = |location: Uri| is_known && location.path().starts_with('/') && !location.path().ends_with(path);
        Found { key: lookup.0, leads_to_another_path: location.is_some_and(is_other) }
    }))
}

fn key_of_redirect(key: &RecordKey, path: &str, endpoint: &EndpointName) -> RecordKey {
    RecordKey { tenant: key.tenant.clone(), key: key.key.child(&format!("redirect {}", path_of(path, endpoint))) }
}

/// A client that sends digests keeps its paths to itself. The default name of an endpoint has the path too.
fn path_of<'a>(path: &'a str, endpoint: &'a EndpointName) -> &'a str {
    let name = endpoint.as_str();
    if path.is_empty() { name.split_once(' ').map_or(name, |(_, path)| path) } else { path }
}
