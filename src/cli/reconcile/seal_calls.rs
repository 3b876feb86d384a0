//! The calls of `--seal` on one key. Each is made once; `seal` repeats those that may succeed later.

use holdfast_client::proto::v1;
use tonic::{Code, Status};

use super::store::{Store, envelope, is_of_request, refusal};
use crate::base::limits;
use crate::cli::client::error_code;
use crate::cli::exit::CommandError;
use crate::reports::reconciliation::effects::Response;
use crate::reports::reconciliation::record::Grant;
use crate::reports::reconciliation::sealing::Standing;
use crate::rules::cluster_config::losses::SEAL_NONCE;

/// Pages of the list that are searched for an example of a key. Each reads a bounded number of records.
const EXAMPLE_PAGES: usize = 4;
const BOUND: &str = "it is bound to a request: it was released with a checkpoint, or a caller has just retried it";

/// Why a key is not finished.
pub(super) enum Setback {
    /// It may be later. The call may have had its effect, so the key has to be looked up again.
    Later(String),
    /// It stays unprotected.
    Refused(String),
    /// No key can be.
    Fatal(CommandError),
}

impl Setback {
    fn changed() -> Self {
        Self::Later("a key has just changed".to_owned())
    }

    /// A rate lets every key through in the end, and a quota does not.
    fn limited(limited: &v1::Limited) -> Self {
        let why = format!("the limit {} is reached: raise it", limited.limit);
        if limited.window_s.is_some() { Self::Later(why) } else { Self::Refused(why) }
    }
}

pub(super) async fn look_up(store: &Store, key: &str) -> Result<Standing, Setback> {
    let request = v1::LookupRequest { tenant: store.tenant.clone(), key: key.to_owned() };
    let found = match store.node.reservations().lookup(request).await {
        Err(status) if error_code(&status) == "grant-unknown" => return Ok(Standing::FREE),
        answer => response(store, answer)?,
    };
    let Some(record) = &found.record else { return Ok(Standing::FREE) };
    let is_completed = record.state() == v1::KeyState::Completed;
    let kept_ms = if is_completed { record.expires_at_unix_ms.saturating_sub(record.completed_at_unix_ms) } else { 0 };
    let lease_ms = record.lease_ms;
    Ok(Standing { found: store.found(key, found), lease_ms, kept_ms })
}

/// Reserves a key with the fingerprint of a seal, and returns the token. `None` if no retry can run anyway.
pub(super) async fn reserve(store: &Store, key: &str, lease_ms: u32) -> Result<Option<String>, Setback> {
    use v1::reserve_response::Outcome;
    let request = v1::ReserveRequest { nonce: SEAL_NONCE.into(), lease_ms: Some(lease_ms), ..store.seal_request(key) };
    let reserved = match store.node.reservations().reserve(request).await {
        Err(status) if error_code(&status) == "request-not-comparable" => {
            return Err(Setback::Refused(BOUND.to_owned()));
        }
        answer => response(store, answer)?,
    };
    match reserved.outcome {
        Some(Outcome::Granted(grant)) => Ok(Some(grant.token)),
        Some(Outcome::Replay(_) | Outcome::Expired(_)) => Ok(None),
        Some(Outcome::InProgress(_) | Outcome::OutcomeUnknown(_)) => Err(Setback::changed()),
        Some(Outcome::Mismatch(_) | Outcome::OtherCaller(_)) => Err(Setback::Refused(BOUND.to_owned())),
        Some(Outcome::Limited(limited)) => Err(Setback::limited(&limited)),
        Some(Outcome::InDoubt(_) | Outcome::Superseded(_)) | None => {
            Err(Setback::Refused("it cannot be granted now: see `holdfast ctl doubt`".to_owned()))
        }
    }
}

/// Claims a key whose lease has expired, and returns the token.
pub(super) async fn claim(store: &Store, key: &str, actor: &str) -> Result<String, Setback> {
    use v1::claim_response::Outcome;
    let request = v1::ClaimRequest {
        tenant: store.tenant.clone(),
        key: key.to_owned(),
        worker: actor.to_owned(),
        nonce: SEAL_NONCE.into(),
        lease_ms: Some(limits::BULK_SEAL_LEASE_MS),
        include_released: false,
    };
    match response(store, store.node.reservations().claim(request).await)?.outcome {
        Some(Outcome::Claimed(claimed)) => claimed.grant.map(|grant| grant.token).ok_or_else(Setback::changed),
        Some(Outcome::Limited(_)) => Err(Setback::Refused("it has had too many attempts: resolve it".to_owned())),
        Some(Outcome::NotClaimable(_)) | None => Err(Setback::changed()),
    }
}

pub(super) async fn complete(
    store: &Store,
    key: &str,
    token: String,
    answer: &Response,
    retention_ms: Option<u64>,
) -> Result<(), Setback> {
    let (tenant, key) = (store.tenant.clone(), key.to_owned());
    let request = v1::CompleteRequest { tenant, key, token, envelope: Some(envelope(answer)), retention_ms };
    response(store, store.node.reservations().complete(request).await)?.outcome.map(|_| ()).ok_or_else(Setback::changed)
}

pub(super) async fn resolve(
    store: &Store,
    key: &str,
    grant: Grant,
    answer: &Response,
    signature: &v1::Signature,
) -> Result<(), Setback> {
    let request = store.resolve_request(key, grant, Some(answer), signature);
    match response(store, store.node.reservations().resolve(request).await)?.outcome {
        Some(v1::resolve_response::Outcome::Resolved(_)) => Ok(()),
        Some(v1::resolve_response::Outcome::StaleToken(_)) | None => Err(Setback::changed()),
    }
}

/// Any key of the endpoint, if the beginning of the tenant's list has one. It only improves an error message.
pub(super) async fn example_key(store: &Store) -> Option<String> {
    let (tenant, endpoint) = (store.tenant.clone(), store.endpoint.clone());
    let mut request = v1::ListKeysRequest { tenant, endpoint, ..v1::ListKeysRequest::default() };
    for _ in 0..EXAMPLE_PAGES {
        let page = store.node.queries().list_keys(request.clone()).await.ok()?.into_inner();
        let key = page.keys.into_iter().map(|listed| listed.key).find(|key| is_of_request(key));
        if key.is_some() || page.next.is_empty() {
            return key;
        }
        request.after = page.next;
    }
    None
}

fn response<T>(store: &Store, answer: Result<tonic::Response<T>, Status>) -> Result<T, Setback> {
    if let Err(status) = &answer {
        if matches!(status.code(), Code::InvalidArgument | Code::FailedPrecondition) {
            return Err(Setback::Refused(refusal(status)));
        }
        // The last two are a call that has timed out, and a broken connection.
        if matches!(
            status.code(),
            Code::ResourceExhausted | Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
        ) {
            return Err(Setback::Later(refusal(status)));
        }
    }
    store.node.response(answer).map_err(Setback::Fatal)
}
