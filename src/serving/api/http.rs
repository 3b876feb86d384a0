//! The HTTP/JSON API: the same calls as gRPC, for clients without gRPC. `/openapi.json` describes it.
//!
//! An outcome is a 200 whose `outcome` names it; a failure is `application/problem+json`. Deliberately absent: the
//! status codes that a protected service returns to its own clients. The gateway and the layer produce those.

mod base64_text;
mod conflicts;
mod endings;
mod error_pages;
mod extract;
pub(super) mod fuzz;
mod openapi;
mod queries;
#[cfg(test)]
mod reference_docs;
mod requests;
mod responses;
mod schemas;
mod sender;
pub(super) mod session_messages;
mod strict_json;
mod traffic;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use futures_util::FutureExt as _;
use holdfast_client::proto::v1;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use serde::Serialize;
use tonic::codegen::BoxFuture;
use utoipa::{IntoResponses, ToSchema};

use self::responses::{
    CheckpointAnswer, ClaimAnswer, ClockAnswer, ClusterKeyAnswer, CompleteAnswer, Epoch, EpochsAnswer, ExtendAnswer,
    KeepAnswer, KeyAnswer, PeekAnswer, ReleaseAnswer, ReserveAnswer, ResolveAnswer, StatusAnswer, TopologyAnswer,
};
use super::access::Caller;
use super::error::{ApiError, Code, LEADER_HEADER, Problem};
use super::key_reads::KeyRead;
use super::queries::QueryService;
use super::{config, refusals, reserve_call};
use super::{decode, is_grpc, metrics_page};
use crate::base::clock::{self, Monotonic};
use crate::base::time::LogTime;
use crate::router::{self, Router};
use crate::rules::cluster_config::Signature;

/// Response header with the epoch in which a key's response was determined: `<home>/<partition>=<epoch>`.
const EPOCH_HEADER: HeaderName = HeaderName::from_static("holdfast-epoch");

/// Response header with the applied log position of the key's partition. A later Reserve can send it as `seen`.
const POSITION_HEADER: HeaderName = HeaderName::from_static("holdfast-position");

/// The index of the error pages.
const ERROR_INDEX: &str = include_str!("../../../docs/reference/errors/README.md");

/// State that the handlers share.
struct HttpState {
    router: Router,
    queries: QueryService,
    max_envelope_body_bytes: usize,
    openapi: Bytes,
}

type AppState = State<Arc<HttpState>>;
type KeyResult<T> = Result<KeyResponse<T>, ApiError>;

/// The handlers of HTTP/JSON.
pub(super) struct JsonCalls(Arc<HttpState>);

impl JsonCalls {
    pub(super) fn new(queries: QueryService, max_envelope_body_bytes: usize) -> Self {
        let router = queries.router.clone();
        Self(Arc::new(HttpState { router, queries, max_envelope_body_bytes, openapi: openapi::document() }))
    }

    /// Serves the calls of every order without the route table. Returns any other request.
    pub(super) fn serve_directly(&self, request: Request) -> Result<BoxFuture<Response, Infallible>, Request> {
        let app = State(Arc::clone(&self.0));
        match (request.method(), request.uri().path()) {
            (&Method::POST, "/v1/reserve") => {
                let handler = |request: Request| reserve(app, Caller::of(request.extensions()), request);
                Ok(Box::pin(extract::add_ignored_header(request, handler).map(Ok)))
            }
            (&Method::POST, "/v1/end") => {
                let handler = |request: Request| endings::end(app, Caller::of(request.extensions()), request);
                Ok(Box::pin(extract::add_ignored_header(request, handler).map(Ok)))
            }
            (&Method::POST, "/v1/complete") => {
                let handler = |request: Request| complete(app, Caller::of(request.extensions()), request);
                Ok(Box::pin(extract::add_ignored_header(request, handler).map(Ok)))
            }
            _ => Err(request),
        }
    }
}

/// The routes of HTTP/JSON, with responses for unknown paths and methods.
pub(super) fn routes(calls: &JsonCalls) -> axum::Router {
    axum::Router::new()
        .route("/v1/reserve", post(reserve))
        .route("/v1/end", post(endings::end))
        .route("/v1/withdraw", post(endings::withdraw))
        .route("/v1/complete", post(complete))
        .route("/v1/release", post(release))
        .route("/v1/extend", post(extend))
        .route("/v1/checkpoint", post(checkpoint))
        .route("/v1/keep", post(keep))
        .route("/v1/peek", post(peek))
        .route("/v1/claim", post(claim))
        .route("/v1/resolve", post(resolve))
        .route("/v1/keys/{tenant}/{key}", get(lookup))
        .route("/v1/keys/{tenant}", get(queries::list_keys))
        .route("/v1/watch", get(queries::watch_keys))
        .route("/v1/contract", get(queries::contract))
        .route("/v1/conflicts", get(conflicts::list_conflicts))
        .route("/v1/conflicts/take", post(conflicts::take_conflict))
        .route("/v1/conflicts/close", post(conflicts::close_conflict))
        .route("/v1/traffic", post(traffic::report_traffic))
        .route("/v1/epochs", get(epochs))
        .route("/v1/topology", get(topology))
        .route("/v1/status", get(status))
        .route("/v1/admin/rotate-cluster-key", post(rotate_cluster_key))
        .route("/v1/admin/accept-clock", post(accept_clock))
        .route("/healthz", get(healthz))
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(document))
        .route("/errors", get(error_index))
        .route("/errors/{code}", get(error_page))
        .method_not_allowed_fallback(method_not_allowed)
        .fallback(path_unknown)
        .layer(from_fn(|request: Request, next: Next| {
            extract::add_ignored_header(request, |request| next.run(request))
        }))
        .with_state(Arc::clone(&calls.0))
}

/// Deadline of a call without a timeout of its own.
fn default_deadline(received: Monotonic) -> Monotonic {
    router::call_deadline(received, None, Duration::ZERO)
}

/// The signature of a decision whose request has neither an actor nor a reason.
fn signature(caller: &Caller) -> Result<Signature, ApiError> {
    let mut signature = v1::Signature::default();
    caller.attribute(&mut signature.actor);
    config::optional_signature(Some(signature))
}

/// A response about a key, with the epoch and the position at which it was determined.
struct KeyResponse<T> {
    answer: T,
    epoch: v1::Epoch,
    /// Address of the leader's API, if another node leads.
    leader: Option<String>,
}

impl<T> KeyResponse<T> {
    fn new(answer: Option<T>, epoch: Option<v1::Epoch>, router: &Router) -> KeyResult<T> {
        let (Some(answer), Some(epoch)) = (answer, epoch) else { return Err(ApiError::ResponseIncomplete) };
        let region = router.region();
        let is_known_and_other = epoch.leader > 0 && epoch.leader != region.node_id();
        let leader = is_known_and_other.then(|| region.leader_node(epoch.leader).api);
        Ok(Self { answer, epoch, leader })
    }
}

/// The value of [`EPOCH_HEADER`].
fn epoch_text(v1::Epoch { home, partition, epoch, .. }: &v1::Epoch) -> String {
    format!("{home}/{partition}={epoch}")
}

impl<T: Serialize> IntoResponse for KeyResponse<T> {
    fn into_response(self) -> Response {
        let mut response = Json(self.answer).into_response();
        let headers = response.headers_mut();
        if let Ok(value) = HeaderValue::try_from(epoch_text(&self.epoch)) {
            headers.insert(EPOCH_HEADER, value);
        }
        headers.insert(POSITION_HEADER, HeaderValue::from(self.epoch.position));
        if let Some(Ok(address)) = self.leader.map(HeaderValue::try_from) {
            headers.insert(LEADER_HEADER, address);
        }
        response
    }
}

/// Documents the responses to a call on a key.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "only `/openapi.json` uses it")]
enum CallResponses<T: ToSchema> {
    /// The outcome
    #[response(status = 200, headers(
        ("Holdfast-Epoch" = String, description = "<home>/<partition>=<epoch>"),
        ("Holdfast-Position" = u64, description = "Applied position in the partition's log: a later `seen`"),
        ("Holdfast-Leader" = String, description = "Address of the partition's leader, if that is another node"),
        ("Holdfast-Ignored" = String, description = "Names of unknown request members, which were ignored"),
    ))]
    Outcome(T),
    /// Not executed
    #[response(status = "4XX", content_type = "application/problem+json")]
    Refused(Problem),
    /// The call may have been executed unless `definite` is true
    #[response(status = "5XX", content_type = "application/problem+json")]
    Failed(Problem),
}

/// Requests the permission to execute.
///
/// Call it before the side effect. A resend of the same attempt has the same nonce.
#[utoipa::path(post, path = "/v1/reserve", tag = "reservations", request_body = requests::ReserveRequest,
    responses(CallResponses<ReserveAnswer>))]
async fn reserve(State(app): AppState, caller: Caller, request: Request) -> KeyResult<ReserveAnswer> {
    let received = clock::monotonic();
    let body: requests::ReserveRequest = extract::parse_call(request).await?;
    let message = caller.authorize(body.into_message()?)?;
    let read = KeyRead::new(&caller, &message.tenant, &message.key);
    let input = decode::reserve(message, received)?;
    let response = reserve_call::reserve(&app.router, input, None).await?;
    read.audit(&app.router, &response).await?;
    KeyResponse::new(response.outcome.and_then(ReserveAnswer::from_outcome), response.epoch, &app.router)
}

/// Replays a completed key, or says whether the key is in use.
///
/// For a client whose Reserve has failed, before it executes the request without protection. The body is that of the
/// Reserve. Any node answers within a second, also without a majority, and grants nothing.
#[utoipa::path(post, path = "/v1/peek", tag = "reservations", request_body = requests::ReserveRequest,
    responses(CallResponses<PeekAnswer>))]
async fn peek(State(app): AppState, caller: Caller, request: Request) -> KeyResult<PeekAnswer> {
    let received = clock::monotonic();
    let body: requests::ReserveRequest = extract::parse_call(request).await?;
    let message = caller.authorize(body.into_message()?)?;
    let read = KeyRead::new(&caller, &message.tenant, &message.key);
    let response = super::peek::peek(&app.router, decode::reserve(message, received)?).await?;
    read.audit(&app.router, &response).await?;
    KeyResponse::new(response.outcome.and_then(PeekAnswer::from_outcome), response.epoch, &app.router)
}

/// Stores the response that retries get.
///
/// Idempotent for the same token and envelope. A completion with a stale token is recorded, never refused.
#[utoipa::path(post, path = "/v1/complete", tag = "reservations", request_body = requests::CompleteRequest,
    responses(CallResponses<CompleteAnswer>))]
async fn complete(State(app): AppState, caller: Caller, request: Request) -> KeyResult<CompleteAnswer> {
    let received = clock::monotonic();
    let body: requests::CompleteRequest = extract::parse_call(request).await?;
    let call = decode::complete(caller.authorize(body.into_message()?)?, app.max_envelope_body_bytes)?;
    let response = app.router.call(&call, default_deadline(received)).await?;
    KeyResponse::new(response.outcome.and_then(CompleteAnswer::from_outcome), response.epoch, &app.router)
}

/// Releases a grant.
///
/// For an attempt that executed nothing. The next attempt may execute.
#[utoipa::path(post, path = "/v1/release", tag = "reservations", request_body = requests::ReleaseRequest,
    responses(CallResponses<ReleaseAnswer>))]
async fn release(State(app): AppState, caller: Caller, request: Request) -> KeyResult<ReleaseAnswer> {
    let received = clock::monotonic();
    let body: requests::ReleaseRequest = extract::parse_call(request).await?;
    let (call, refusal) = decode::release(caller.authorize(body.into_message()?)?, app.max_envelope_body_bytes)?;
    let response = refusals::release(&app.router, call, refusal, default_deadline(received)).await?;
    KeyResponse::new(response.outcome.and_then(ReleaseAnswer::from_outcome), response.epoch, &app.router)
}

/// Restarts the lease of a grant.
#[utoipa::path(post, path = "/v1/extend", tag = "reservations", request_body = requests::ExtendRequest,
    responses(CallResponses<ExtendAnswer>))]
async fn extend(State(app): AppState, caller: Caller, request: Request) -> KeyResult<ExtendAnswer> {
    let received = clock::monotonic();
    let body: requests::ExtendRequest = extract::parse_call(request).await?;
    let call = decode::extend(caller.authorize(body.into_message())?)?;
    let response = app.router.call(&call, default_deadline(received)).await?;
    KeyResponse::new(response.outcome.and_then(ExtendAnswer::from_outcome), response.epoch, &app.router)
}

/// Stores a named recovery point with a grant.
#[utoipa::path(post, path = "/v1/checkpoint", tag = "reservations", request_body = requests::CheckpointRequest,
    responses(CallResponses<CheckpointAnswer>))]
async fn checkpoint(State(app): AppState, caller: Caller, request: Request) -> KeyResult<CheckpointAnswer> {
    let received = clock::monotonic();
    let body: requests::CheckpointRequest = extract::parse_call(request).await?;
    let call = decode::checkpoint(caller.authorize(body.into_message()?)?)?;
    let response = app.router.call(&call, default_deadline(received)).await?;
    KeyResponse::new(response.outcome.and_then(CheckpointAnswer::from_outcome), response.epoch, &app.router)
}

/// Keeps the delivery of a webhook that has not completed its key.
///
/// The event then outlasts the retries of its sender. The call executes nothing, and may be sent again.
#[utoipa::path(post, path = "/v1/keep", tag = "reservations", request_body = requests::KeepRequest,
    responses(CallResponses<KeepAnswer>))]
async fn keep(State(app): AppState, caller: Caller, request: Request) -> KeyResult<KeepAnswer> {
    let received = clock::monotonic();
    let body: requests::KeepRequest = extract::parse_call(request).await?;
    let call = decode::keep(caller.authorize(body.into_message()?)?, received)?;
    let v1::KeepResponse { kept, acknowledge, epoch } = app.router.call(&call, default_deadline(received)).await?;
    KeyResponse::new(Some(KeepAnswer { kept, acknowledge }), epoch, &app.router)
}

/// Claims a key whose outcome is unknown, with its checkpoint.
///
/// A lapsed key can be claimed too.
#[utoipa::path(post, path = "/v1/claim", tag = "reservations", request_body = requests::ClaimRequest,
    responses(CallResponses<ClaimAnswer>))]
async fn claim(State(app): AppState, caller: Caller, request: Request) -> KeyResult<ClaimAnswer> {
    let received = clock::monotonic();
    let body: requests::ClaimRequest = extract::parse_call(request).await?;
    let message = caller.authorize(body.into_message()?)?;
    let read = KeyRead::new(&caller, &message.tenant, &message.key);
    let call = decode::claim(message, received)?;
    let response = app.router.call(&call, default_deadline(received)).await?;
    read.audit(&app.router, &response).await?;
    KeyResponse::new(response.outcome.and_then(ClaimAnswer::from_outcome), response.epoch, &app.router)
}

/// Records an operator's verdict on a key whose outcome is unknown.
#[utoipa::path(post, path = "/v1/resolve", tag = "reservations", request_body = requests::ResolveRequest, responses(
    (status = 200, description = "The outcome", body = ResolveAnswer,
        headers(
            ("Holdfast-Epoch" = String, description = "<home>/<partition>=<epoch>"),
            ("Holdfast-Position" = u64, description = "Applied position in the partition's log: a later `seen`"),
            ("Holdfast-Leader" = String, description = "Address of the partition's leader, if that is another node"),
        )),
    (status = "4XX", description = "Not executed", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "The call may have been executed unless `definite` is true", body = Problem,
        content_type = "application/problem+json"),
))]
async fn resolve(State(app): AppState, caller: Caller, request: Request) -> KeyResult<ResolveAnswer> {
    let received = clock::monotonic();
    let body: requests::ResolveRequest = extract::parse_decision(request).await?;
    let mut message = caller.authorize(body.into_message()?)?;
    caller.attribute(&mut message.actor);
    let call = decode::resolve(message, app.max_envelope_body_bytes)?;
    let response = app.router.call(&call, default_deadline(received)).await?;
    KeyResponse::new(response.outcome.and_then(ResolveAnswer::from_outcome), response.epoch, &app.router)
}

/// Returns the record of a key, with its history.
#[utoipa::path(get, path = "/v1/keys/{tenant}/{key}", tag = "reservations",
    params(
        ("tenant" = schemas::Tenant, Path, description = "The tenant of the key"),
        ("key" = schemas::Key, Path, description = "The idempotency key, percent-encoded"),
    ),
    responses(
        (status = 200, description = "The record", body = KeyAnswer,
            headers(
            ("Holdfast-Epoch" = String, description = "<home>/<partition>=<epoch>"),
            ("Holdfast-Position" = u64, description = "Applied position in the partition's log: a later `seen`"),
            ("Holdfast-Leader" = String, description = "Address of the partition's leader, if that is another node"),
        )),
        (status = "4XX", description = "Key or tenant is invalid, or it is unknown whether the key was granted",
            body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "There is no record", body = Problem,
            content_type = "application/problem+json"),
        (status = "5XX", description = "The record is unavailable", body = Problem, content_type = "application/problem+json"),
    ),
)]
async fn lookup(
    State(app): AppState,
    caller: Caller,
    path: Result<Path<(String, String)>, PathRejection>,
) -> KeyResult<KeyAnswer> {
    let Path((tenant, key)) = path.map_err(|rejection| ApiError::Input {
        code: Code::KeyInvalid,
        field: "key",
        detail: format!("tenant and key are not percent-encoded text: {}", rejection.body_text()),
    })?;
    let read = KeyRead::new(&caller, &tenant, &key);
    let call = decode::lookup(&caller.authorize(v1::LookupRequest { tenant, key })?)?;
    let response = app.router.call(&call, default_deadline(clock::monotonic())).await?;
    read.audit(&app.router, &response).await?;
    let record = response.record.ok_or(ApiError::KeyUnknown)?;
    KeyResponse::new(KeyAnswer::from_record(&call.0, record), response.epoch, &app.router)
}

/// Returns the epoch of every home in every partition, and the number of partitions.
#[utoipa::path(get, path = "/v1/epochs", tag = "reservations", responses(
    (status = 200, description = "The epochs", body = EpochsAnswer),
))]
async fn epochs(State(app): AppState) -> Json<EpochsAnswer> {
    let epochs = app.router.region().epochs().iter().map(Epoch::from).collect();
    Json(EpochsAnswer { partitions: app.router.region().partition_count().get().get(), epochs })
}

/// Returns the nodes of the region, and the leader of each partition.
///
/// Any node answers any call. A call that is sent to the leader saves a hop.
#[utoipa::path(get, path = "/v1/topology", tag = "reservations", responses(
    (status = 200, description = "The topology", body = TopologyAnswer),
))]
async fn topology(State(app): AppState) -> Json<TopologyAnswer> {
    let region = app.router.region();
    Json(TopologyAnswer::new(region.topology(), region.health().problems().is_none()))
}

/// Returns the status of this node and its groups.
#[utoipa::path(get, path = "/v1/status", tag = "admin", responses(
    (status = 200, description = "The status", body = StatusAnswer),
))]
async fn status(State(app): AppState) -> Json<StatusAnswer> {
    Json(super::status::with_held_keys(app.router.region()).into())
}

/// Creates a new cluster key for tokens.
///
/// The previous key stays valid until the next rotation, which is refused for an hour unless `end_running` is true.
/// The body may be `{}`.
#[utoipa::path(post, path = "/v1/admin/rotate-cluster-key", tag = "admin", request_body = requests::RotateClusterKeyRequest, responses(
    (status = 200, description = "The number of the new key", body = ClusterKeyAnswer),
    (status = "4XX", description = "Not executed", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "Not rotated, or unknown", body = Problem, content_type = "application/problem+json"),
))]
async fn rotate_cluster_key(
    State(app): AppState,
    caller: Caller,
    request: Request,
) -> Result<Json<ClusterKeyAnswer>, ApiError> {
    let requests::RotateClusterKeyRequest { end_running } = extract::parse_decision(request).await?;
    let key_id = app.router.rotate_cluster_key(signature(&caller)?, end_running).await?;
    Ok(Json(ClusterKeyAnswer { key_id }))
}

/// Accepts a clock that is more than an hour ahead of log time.
///
/// The body is `{}`.
#[utoipa::path(post, path = "/v1/admin/accept-clock", tag = "admin", request_body = requests::Empty, responses(
    (status = 200, description = "The new log time", body = ClockAnswer),
    (status = "4XX", description = "Not executed", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "Not accepted, or unknown", body = Problem, content_type = "application/problem+json"),
))]
async fn accept_clock(State(app): AppState, caller: Caller, request: Request) -> Result<Json<ClockAnswer>, ApiError> {
    let requests::Empty {} = extract::parse_decision(request).await?;
    let log_times = app.router.accept_clock(&signature(&caller)?).await?;
    Ok(Json(ClockAnswer { log_time_unix_ms: log_times.into_iter().map(LogTime::unix_ms).collect() }))
}

/// Checks whether this node serves every partition or reaches its leader.
#[utoipa::path(get, path = "/healthz", tag = "admin", responses(
    (status = 200, description = "Every partition can be served", body = String, content_type = "text/plain"),
    (status = 503, description = "The partitions that cannot be served, and why", body = String, content_type = "text/plain"),
))]
async fn healthz(State(app): AppState) -> (StatusCode, String) {
    match app.router.region().health().problems() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

/// Returns the metrics of this node, for Prometheus.
#[utoipa::path(get, path = "/metrics", tag = "admin", responses(
    (status = 200, description = "Text format 0.0.4", body = String, content_type = "text/plain"),
))]
async fn metrics(State(app): AppState) -> Response {
    metrics_page::metrics_page(Some(Arc::clone(app.router.region()))).await
}

/// Returns this document.
#[utoipa::path(get, path = "/openapi.json", tag = "docs", responses(
    (status = 200, description = "OpenAPI 3.1", content_type = "application/json"),
))]
async fn document(State(app): AppState) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], app.openapi.clone()).into_response()
}

/// Returns the index of error codes.
#[utoipa::path(get, path = "/errors", tag = "docs", responses(
    (status = 200, description = "Markdown", body = String, content_type = "text/markdown"),
))]
async fn error_index() -> Response {
    markdown(ERROR_INDEX)
}

/// Returns the documentation page of an error code.
#[utoipa::path(get, path = "/errors/{code}", tag = "docs",
    params(("code" = String, Path, description = "The `code` of a problem")),
    responses(
        (status = 200, description = "Markdown", body = String, content_type = "text/markdown"),
        (status = 404, description = "Unknown code", body = Problem, content_type = "application/problem+json"),
    ),
)]
async fn error_page(uri: Uri, path: Result<Path<String>, PathRejection>) -> Result<Response, ApiError> {
    let page = path.ok().and_then(|Path(text)| {
        // The pages link to each other by file name.
        let code = text.strip_suffix(".md").unwrap_or(&text);
        let own = Code::parse(code).map(|code| code.facts().page);
        own.or_else(|| error_pages::find(code))
    });
    Ok(markdown(page.ok_or_else(|| ApiError::PathUnknown { path: uri.path().to_owned() })?))
}

fn markdown(text: &'static str) -> Response {
    ([(header::CONTENT_TYPE, "text/markdown; charset=utf-8")], Body::from(text)).into_response()
}

async fn method_not_allowed(request: Request) -> Response {
    let method = request.method().to_string();
    refuse(request, ApiError::MethodNotAllowed { method }).await
}

async fn path_unknown(request: Request) -> Response {
    let path = request.uri().path().to_owned();
    refuse(request, ApiError::PathUnknown { path }).await
}

/// Responds to a request that no handler reads: with a status to gRPC, else with a problem.
pub(super) async fn refuse(request: Request, error: ApiError) -> Response {
    if is_grpc(request.headers()) {
        return error.to_status().into_http();
    }
    let (head, body) = request.into_parts();
    extract::discard(&head.headers, body).await;
    error.into_response()
}
