//! Shadow mode ([`Stage::Observe`](crate::http::Stage)): the request is executed as without the layer, while a
//! background task determines what protection would have done. It uses a key of its own, so the real key is unused when
//! the endpoint becomes protected, and nothing is replayed from this stage.

use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body::Body;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;
use tower_service::Service;

use super::Verdict;
use super::body::{BodyCopy, BodyObserver, LayerBody};
use super::comparison::{ComparedLength, ComparedRequest, ReserveInput};
use super::protected_request::refusal_of;
use super::service::{Endpoint, trace_context};
use crate::client::clock::Moment;
use crate::client::lease_keepalive::{extend_to, with_keepalive};
use crate::client::{Envelope, Grant, Outcome};
use crate::http::{
    Disposition, Ending, Grace, KeyHeader, Refusal, Reply, Status, TriedBefore, Unavailable, encode_outcome, grpc,
};
use crate::keys::{IdempotencyKey, OBSERVED_PREFIX};
use crate::trace;

/// Receives the disposition when the response has begun.
type DispositionReceiver = oneshot::Receiver<ShadowDisposition>;

/// What the head of a response implies for the key.
#[derive(Clone, Copy, Debug)]
struct ShadowDisposition {
    disposition: Disposition,
    /// How long the application may continue the work after it stopped waiting.
    grace: Duration,
}

/// Executes a request, and reports what protection would have done.
pub(super) async fn observe<S, B, R>(
    endpoint: Arc<Endpoint>,
    seen: Result<KeyHeader, Refusal>,
    mut inner: S,
    request: Request<LayerBody<B>>,
) -> Result<Response<LayerBody<R>>, S::Error>
where
    S: Service<Request<LayerBody<B>>, Response = Response<R>>,
    B: Body<Data: Buf> + Send + 'static,
    R: Body,
{
    let (parts, body) = request.into_parts();
    let mut body = endpoint.unprotected_body(&parts, body);
    let (sender, disposition) = oneshot::channel();
    match seen {
        Err(refusal) => endpoint.report(Verdict::Refused(refusal.code()), None),
        Ok(key) => {
            let (watch, copied) = BodyObserver::copying(endpoint.rules.max_request_bytes());
            let head = copy_head(&parts);
            let background = Arc::clone(&endpoint);
            let watching = async move {
                let verdict = shadow_verdict(&background, key, head, copied, disposition).await;
                background.report(verdict, None);
            };
            if endpoint.shared.observed_tasks.spawn(trace::scope(trace_context(&parts), watching)) {
                body = body.observed_by(watch);
            } else {
                endpoint.report(Verdict::Unseen, None);
            }
        }
    }
    let response = inner.call(Request::from_parts(parts, body)).await?;
    let _unwatched = sender.send(shadow_disposition(&endpoint, &response));
    Ok(response.map(LayerBody::unbuffered))
}

/// Returns the disposition that the key would have, by the same rules as for a protected request.
fn shadow_disposition<R>(endpoint: &Endpoint, response: &Response<R>) -> ShadowDisposition {
    let extensions = response.extensions();
    let grace = extensions.get::<Grace>().map(|Grace(grace)| *grace).unwrap_or_default();
    if let Some(disposition) = extensions.get::<Disposition>() {
        return ShadowDisposition { disposition: *disposition, grace };
    }
    // The status of a call that does not fail at once is not available here; it counts by its HTTP status.
    let reply = match endpoint.is_grpc && grpc::status(response.headers()).is_some() {
        true => Reply::of_call(response.headers(), false),
        false => Reply::of_response(response.status(), response.headers()),
    };
    let (disposition, grace) = match Ending::of(reply, true, &endpoint.rules) {
        Ending::Stored | Ending::StoredFailure => (Disposition::Stored, Duration::ZERO),
        Ending::Lapses => (Disposition::Lapses, Duration::ZERO),
        _ if extensions.get::<TriedBefore>().is_some() => (Disposition::Lapses, grace),
        Ending::Refused | Ending::Released | Ending::Failed => (Disposition::Released, Duration::ZERO),
    };
    ShadowDisposition { disposition, grace }
}

/// Copies the parts of a request that it is compared by.
fn copy_head(parts: &Parts) -> Parts {
    let mut copy = Request::new(());
    (*copy.method_mut(), *copy.uri_mut()) = (parts.method.clone(), parts.uri.clone());
    *copy.headers_mut() = parts.headers.clone();
    copy.into_parts().0
}

async fn shadow_verdict(
    endpoint: &Arc<Endpoint>,
    key: KeyHeader,
    parts: Parts,
    copied: oneshot::Receiver<BodyCopy>,
    disposition: DispositionReceiver,
) -> Verdict {
    let refused = |refusal: &Refusal| Verdict::Refused(refusal.code());
    let Some(tenant) = endpoint.tenant.clone() else { return refused(&Refusal::TenantMissing) };
    let Ok(BodyCopy { body, is_truncated: cut }) = copied.await else { return Verdict::Unseen };
    let first = if endpoint.is_grpc { grpc::first_message(&body).unwrap_or(body.len()) } else { body.len() };
    let length = if cut && !endpoint.is_grpc { ComparedLength::First } else { ComparedLength::Whole };
    let compared = ComparedRequest::new(&parts, body.slice(..first), length);
    let Some(observed) = shadow_key(&key) else { return Verdict::Unseen };
    let question = ReserveInput::new(tenant, key, compared, &endpoint.rules).under_internal_key(observed);
    let outcome = match question.reserve(endpoint, Duration::ZERO).await {
        Ok(response) => response.outcome,
        Err(error) => return refused(&refusal_of(&error)),
    };
    match outcome {
        Outcome::Granted(grant) => follow_grant(&grant, endpoint.rules.work_limit(), disposition).await,
        Outcome::Replay(replay) => {
            endpoint.note_replay(&replay);
            Verdict::Answered(Status::Replayed)
        }
        Outcome::Mismatch => refused(&Refusal::KeyReused),
        Outcome::InProgress { .. } => refused(&Refusal::InProgress { retry_after_ms: 0 }),
        Outcome::OutcomeUnknown { attempt, .. } => refused(&Refusal::OutcomeUnknown { attempt }),
        Outcome::InDoubt { .. } => refused(&Refusal::InDoubt { retry_after_ms: 0 }),
        Outcome::Superseded { epoch } => refused(&Refusal::Superseded { epoch }),
        Outcome::Expired => refused(&Refusal::KeyExpired),
        Outcome::Limited { limit, .. } => refused(&Refusal::limited(limit, None, 0)),
    }
}

/// Handles the grant of the observed key like that of a protected request. If a call to the store fails, the grant
/// lapses, which is harmless for this key.
async fn follow_grant(grant: &Grant, work_limit: Duration, disposition: DispositionReceiver) -> Verdict {
    if grant.start().is_err() {
        return Verdict::Unseen;
    }
    let until = Moment::now().plus(work_limit);
    let Ok(ShadowDisposition { disposition, grace }) = with_keepalive(grant, until, disposition).await else {
        return Verdict::Died;
    };
    match disposition {
        Disposition::Stored => {
            let outcome: Envelope = encode_outcome(StatusCode::OK, Unavailable::SizeExceeded, None);
            let _lapses = grant.complete(outcome).await;
            Verdict::Answered(Status::Executed)
        }
        Disposition::Released => {
            let _lapses = grant.release().await;
            Verdict::Answered(Status::Released)
        }
        Disposition::Lapses => {
            extend_to(grant, grace.min(until.since(Moment::now()))).await;
            Verdict::Answered(Status::Unknown)
        }
    }
}

/// Returns the key that represents an observed one. It contains a digest, so its length is valid, and no client uses it
/// by chance.
fn shadow_key(key: &KeyHeader) -> Option<IdempotencyKey> {
    let digest = hex::encode(Sha256::digest(key.key.as_str()));
    IdempotencyKey::parse(&format!("{OBSERVED_PREFIX}{digest}")).ok()
}
