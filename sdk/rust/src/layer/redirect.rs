//! Repeats a redirect to a retry. After a 307 or 308 the client sends its key to another address, and the key is bound
//! to the request there. A retry begins at the first address again, and would be refused as another request. So the
//! redirect is stored under a child key, and returned in place of that refusal.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::LOCATION;
use http::response::Parts;

use super::comparison::{NOT_COMPARABLE, ReserveInput};
use super::service::Endpoint;
use crate::client::{Error, Outcome, Replay, ReserveResponse, codes};
use crate::http::{Response, encode_response};
use crate::proto::v1::KeyState;

/// Stores a response without its content, if it is such a redirect. If that fails, a retry is refused.
pub(super) async fn remember(endpoint: &Arc<Endpoint>, input: &ReserveInput, head: &Parts) {
    let Some(location) = head.headers.get(LOCATION).filter(|_| is_redirect(head.status.as_u16())) else { return };
    let Ok(ReserveResponse { outcome: Outcome::Granted(grant), .. }) =
        of_redirect(input).reserve(endpoint, Duration::ZERO).await
    else {
        return;
    };
    let response = Response { status: head.status, headers: head.headers.clone(), body: Bytes::new(), trailers: None };
    let mut envelope = encode_response(&response, &endpoint.rules);
    envelope.headers.retain(|(name, _)| !name.starts_with("content-") && name != LOCATION.as_str());
    let envelope = envelope.header(LOCATION.as_str(), Bytes::copy_from_slice(location.as_bytes()));
    let _lapses = match endpoint.rules.retention() {
        Some(retention) => grant.complete_for(envelope, retention).await,
        None => grant.complete(envelope).await,
    };
}

/// Returns whether a Reserve found its key bound to another request, which may be the one that followed a redirect.
pub(super) fn is_of_another_request(reserved: &Result<ReserveResponse, Error>) -> bool {
    match reserved {
        Ok(response) => matches!(response.outcome, Outcome::Mismatch),
        Err(error) => matches!(error.code(), NOT_COMPARABLE | codes::OTHER_CALLER),
    }
}

/// Returns the replay of the redirect that this request got earlier, if it got one.
pub(super) async fn recall(endpoint: &Arc<Endpoint>, input: &ReserveInput) -> Result<Option<ReserveResponse>, Error> {
    let input = of_redirect(input);
    // A Reserve alone would leave a record for each reused key.
    let record = match endpoint.shared.client.lookup(&input.tenant, input.key.key.as_str()).await {
        // For days after a restore, every absent key has this answer. There is no redirect to replay, and the request
        // is refused either way: the error would only turn its 409 into a 500.
        Err(error) if error.code() == "grant-unknown" => None,
        found => found?,
    };
    if record.is_none_or(|record| record.state() != KeyState::Completed) {
        return Ok(None);
    }
    let response = input.reserve(endpoint, Duration::ZERO).await?;
    if let Outcome::Granted(grant) = &response.outcome {
        let _lapses = grant.release().await;
    }
    let is_repeated =
        matches!(&response.outcome, Outcome::Replay(Replay { envelope, .. }) if is_redirect(envelope.status));
    Ok(is_repeated.then_some(response))
}

fn is_redirect(status: u16) -> bool {
    matches!(status, 307 | 308)
}

/// The same request under the key of its redirect.
fn of_redirect(input: &ReserveInput) -> ReserveInput {
    input.under_internal_key(input.key.key.child(&format!("redirect {}", input.compared.path())))
}
