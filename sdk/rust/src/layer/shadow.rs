//! Shadow mode ([`Stage::Observe`](crate::http::Stage)): the request is executed as without the layer, while a
//! background task determines what protection would have done. It uses a key of its own, so the real key is unused when
//! the endpoint becomes protected, and nothing is replayed from this stage.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::request::Parts;
use http::{Request, Response};
use http_body::Body;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;
use tower_service::Service;

use super::Verdict;
use super::body::{BodyCopy, BodyObserver, LayerBody};
use super::comparison::{ComparedLength, ComparedRequest, ReserveInput};
use super::completion::status_of;
use super::ending::Ending;
use super::protected_request::refusal_of;
use super::service::{Endpoint, trace_context};
use crate::client::clock::Moment;
use crate::client::lease_keepalive::with_keepalive;
use crate::client::{Envelope, Grant, Outcome};
use crate::http::{KeyHeader, Refusal, Status, Unavailable, grpc};
use crate::keys::{IdempotencyKey, OBSERVED_PREFIX};
use crate::trace;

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
    let (sender, ending) = oneshot::channel();
    match seen {
        Err(refusal) => endpoint.report(Verdict::Refused(refusal.code()), None),
        Ok(key) => {
            let (watch, copied) = BodyObserver::copying(endpoint.rules.max_request_bytes());
            let head = (copy_head(&parts), endpoint.caller(&parts));
            let background = Arc::clone(&endpoint);
            let watching = async move {
                let verdict = shadow_verdict(&background, key, head, copied, ending).await;
                background.report(verdict, None);
            };
            if endpoint.shared.observed_tasks.spawn(trace::scope(trace_context(&parts), watching)) {
                body = body.observed_by(watch);
            } else {
                endpoint.report(Verdict::Unseen, None);
            }
        }
    }
    let (head, body) = inner.call(Request::from_parts(parts, body)).await?.into_parts();
    let _unwatched = sender.send(ending_of(&endpoint, &head));
    Ok(Response::from_parts(head, LayerBody::unbuffered(body)))
}

/// The ending as far as the head of a response shows it.
fn ending_of(endpoint: &Endpoint, head: &http::response::Parts) -> Ending {
    let mut ending =
        Ending::new(&endpoint.rules, Moment::now().plus(endpoint.rules.work_limit())).stated(&head.extensions);
    ending.set_response(Envelope::new(head.status.as_u16(), Bytes::new()), head, None);
    Unavailable::SizeExceeded.as_str().clone_into(&mut ending.facts.unavailable);
    ending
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
    (parts, caller): (Parts, Option<String>),
    copied: oneshot::Receiver<BodyCopy>,
    ending: oneshot::Receiver<Ending>,
) -> Verdict {
    let refused = |refusal: &Refusal| Verdict::Refused(refusal.code());
    let Some(tenant) = endpoint.tenant.clone() else { return refused(&Refusal::TenantMissing) };
    let Ok(BodyCopy { body, is_truncated: cut }) = copied.await else { return Verdict::Unseen };
    let first = if endpoint.is_grpc { grpc::first_message(&body).unwrap_or(body.len()) } else { body.len() };
    let length = if cut && !endpoint.is_grpc { ComparedLength::First } else { ComparedLength::Whole };
    let compared = ComparedRequest::new(&parts, body.slice(..first), length);
    let Some(observed) = shadow_key(&key) else { return Verdict::Unseen };
    let mut question = ReserveInput::new(tenant, key, compared, caller, &endpoint.rules);
    question.key.key = observed;
    let outcome = match question.reserve(endpoint, Duration::ZERO).await {
        Ok(response) => response.outcome,
        Err(error) => return refused(&refusal_of(&error)),
    };
    match outcome {
        Outcome::Granted(grant) => follow_grant(&grant, endpoint.rules.work_limit(), ending).await,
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
async fn follow_grant(grant: &Grant, work_limit: Duration, ending: oneshot::Receiver<Ending>) -> Verdict {
    if grant.start().is_err() {
        return Verdict::Unseen;
    }
    let until = Moment::now().plus(work_limit);
    let Ok(ending) = with_keepalive(grant, until, ending).await else { return Verdict::Died };
    grant
        .end(&ending.facts, ending.grace())
        .await
        .map_or(Verdict::Unseen, |decided| Verdict::Answered(status_of(Some(&decided))))
}

/// Returns the key that represents an observed one. It contains a digest, so its length is valid, and no client uses it
/// by chance.
fn shadow_key(key: &KeyHeader) -> Option<IdempotencyKey> {
    let digest = hex::encode(Sha256::digest(key.key.as_str()));
    IdempotencyKey::parse(&format!("{OBSERVED_PREFIX}{digest}")).ok()
}
