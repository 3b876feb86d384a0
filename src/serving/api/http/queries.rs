//! Lists of keys, watches and contracts in HTTP/JSON.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_client::proto::v1;
use http::{HeaderMap, StatusCode, Uri, header};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::responses::convert::{fencing, fencing_text, key_state, nonempty, nonzero};
use super::responses::{FencingToken, KeyState};
use super::{AppState, extract, schemas};
use crate::base::ids::Digest;
use crate::serving::api::access::Caller;
use crate::serving::api::error::{ApiError, Code, Problem};

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ListQuery {
    /// Only keys in this state.
    #[param(inline)]
    state: Option<ListedState>,
    /// Only keys of the endpoint with exactly this name.
    #[param(value_type = Option<schemas::EndpointName>)]
    endpoint: Option<String>,
    /// Only keys with this cause, or whose cause has this first word, such as `timeout`.
    cause: Option<String>,
    /// Only keys whose last request began at this time or later.
    #[param(minimum = 0)]
    since_unix_ms: Option<i64>,
    /// Only keys whose last request began before this time. It has to be later than `since_unix_ms`.
    #[param(minimum = 0)]
    until_unix_ms: Option<i64>,
    /// `next` of the previous page.
    after: Option<String>,
    /// Keys in the page. The default is 100.
    #[param(minimum = 1, maximum = 1_000)]
    limit: Option<u32>,
}

/// A state of keys. `unfinished` is `lapsed`, `outcome_unknown`, or `released` with a checkpoint. `failed` is
/// `completed` with a stored failure. `kept` is any key with the delivery of a webhook. Held keys have the state `outcome_unknown`.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ListedState {
    InProgress,
    Lapsed,
    OutcomeUnknown,
    Released,
    Completed,
    Unfinished,
    Failed,
    Kept,
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct WatchQuery {
    /// The tenant.
    #[param(value_type = schemas::Tenant)]
    tenant: String,
    /// `position` of the previous response, from any node of this region. Without it the call returns the current
    /// position at once.
    after: Option<String>,
    /// How long to wait for an event, in milliseconds. The default is 30,000.
    #[param(maximum = 30_000)]
    wait_ms: Option<u32>,
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ContractQuery {
    /// The tenant.
    #[param(value_type = schemas::Tenant)]
    tenant: String,
    /// The name of the endpoint.
    #[param(min_length = 1, max_length = 256, pattern = "^[ -~]+$", example = "POST /v1/charges")]
    endpoint: String,
}

/// A page of keys.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct KeysAnswer {
    /// A call reads at most 10,000 records, so a page that is not the last one may be short or empty.
    keys: Vec<KeySummary>,
    /// The `after` of the next page. Absent in the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// Outcomes of keys.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct WatchAnswer {
    /// Those of one key are in the order in which they happened.
    events: Vec<KeySummary>,
    /// The `after` of the next call.
    position: String,
}

/// A key without its response.
#[derive(Debug, Serialize, ToSchema)]
struct KeySummary {
    /// The idempotency key.
    key: String,
    /// The state of the key.
    state: KeyState,
    /// The endpoint of the last grant.
    endpoint: String,
    /// The grant that determines the state.
    fencing: FencingToken,
    /// The same as text, `<epoch>.<sequence>`.
    fencing_token: String,
    /// The number of that attempt.
    attempt: u32,
    /// When the key last changed.
    changed_at_unix_ms: u64,
    /// The name of the last checkpoint. Not in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint_name: Option<String>,
    /// When the record may be removed, at the earliest. Not in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_unix_ms: Option<u64>,
    /// When its last request began. Not in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    began_at_unix_ms: Option<u64>,
    /// Why that has no outcome, or has failed. Not in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<String>,
    /// Present if an operator may correct the outcome. Not in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u32>,
    /// Present and true if the key has the delivery of a webhook. Not in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    kept: Option<bool>,
    /// Present if `began_at_unix_ms` is the real time. Otherwise it may be early, so release no key by it. Not in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    dated: Option<bool>,
}

/// The policy of an endpoint, with all defaults resolved. The texts are values of policy fields.
#[derive(Debug, Serialize, ToSchema)]
struct ContractAnswer {
    /// The name of the policy. Absent if none names the endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
    /// The revision of the policies. 0 if none were applied yet.
    revision: u32,
    severity: String,
    stage: String,
    consistency: String,
    fail: String,
    on_lapse: String,
    /// `on_lapse` is `hold` only because nothing else was chosen. Middleware then stores a 5xx, and `repeatable` applies.
    hold_by_default: bool,
    lease_ms: u32,
    retention_ms: u64,
    /// The statuses of responses that are stored. Absent for the default ones: those of the profile apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    statuses: Option<Vec<u32>>,
    /// The response headers that are stored, in lower case. `*` stands for all that can be, except cookies and other credentials.
    headers: Vec<String>,
    /// The largest body that is stored.
    max_body_bytes: u64,
    /// The request headers that the fingerprint covers, in lower case.
    fingerprint_headers: Vec<String>,
    /// If method and path of a request, such as `POST /v1/charges`, begin with one of these, their `hold` may apply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    path_prefixes: Vec<String>,
    /// The request header that names the client and its version, in lower case. Absent for `User-Agent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    client_header: Option<String>,
}

/// Returns a page of a tenant's keys.
///
/// It reflects everything that this region had acknowledged before the call. The order is that of partitions, then keys.
#[utoipa::path(get, path = "/v1/keys/{tenant}", tag = "queries",
    params(("tenant" = schemas::Tenant, Path, description = "The tenant"), ListQuery),
    responses(
    (status = 200, description = "The page", body = KeysAnswer),
    (status = "4XX", description = "The query is refused", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "This node cannot answer now", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn list_keys(
    State(app): AppState,
    caller: Caller,
    path: Result<Path<String>, PathRejection>,
    uri: Uri,
) -> Result<Json<KeysAnswer>, ApiError> {
    let Path(tenant) = path.map_err(|rejection| ApiError::Input {
        code: Code::TenantInvalid,
        field: "tenant",
        detail: format!("tenant is not percent-encoded text: {}", rejection.body_text()),
    })?;
    let ListQuery { state, endpoint, cause, since_unix_ms, until_unix_ms, after, limit } = extract::parse_query(&uri)?;
    let unfinished = matches!(state, Some(ListedState::Unfinished));
    let failed = matches!(state, Some(ListedState::Failed));
    let kept = matches!(state, Some(ListedState::Kept));
    let state = match state {
        None | Some(ListedState::Unfinished | ListedState::Failed | ListedState::Kept) => v1::KeyState::Unspecified,
        Some(ListedState::InProgress) => v1::KeyState::Held,
        Some(ListedState::Lapsed) => v1::KeyState::Lapsed,
        Some(ListedState::OutcomeUnknown) => v1::KeyState::OutcomeUnknown,
        Some(ListedState::Released) => v1::KeyState::Released,
        Some(ListedState::Completed) => v1::KeyState::Completed,
    };
    let (endpoint, after) = (endpoint.unwrap_or_default(), after.unwrap_or_default());
    let moment = |field, unix_ms: Option<i64>| {
        let detail = |_| format!("{field} is negative: send milliseconds since the Unix epoch");
        u64::try_from(unix_ms.unwrap_or_default()).map_err(detail).map_err(|detail| ApiError::Input {
            code: Code::InputInvalid,
            field,
            detail,
        })
    };
    let request = v1::ListKeysRequest {
        tenant,
        state: state.into(),
        unfinished,
        endpoint,
        after,
        limit,
        failed,
        kept,
        cause: cause.unwrap_or_default(),
        since_unix_ms: moment("since_unix_ms", since_unix_ms)?,
        until_unix_ms: moment("until_unix_ms", until_unix_ms)?,
    };
    let page = app.queries.list(&caller, request).await?;
    Ok(Json(KeysAnswer { keys: summaries(page.keys)?, next: nonempty(page.next) }))
}

/// Returns the keys that were completed, were released or lapsed in this region after a position.
///
/// Every event is returned at least once. The call waits if there are none.
#[utoipa::path(get, path = "/v1/watch", tag = "queries", params(WatchQuery), responses(
    (status = 200, description = "The events, possibly none", body = WatchAnswer),
    (status = 410, description = "This node lacks events after the position: list the keys again", body = Problem,
        content_type = "application/problem+json"),
    (status = "4XX", description = "The query is refused", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "This node cannot answer now", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn watch_keys(State(app): AppState, caller: Caller, uri: Uri) -> Result<Json<WatchAnswer>, ApiError> {
    let WatchQuery { tenant, after, wait_ms } = extract::parse_query(&uri)?;
    let request = v1::WatchKeysRequest { tenant, after: after.unwrap_or_default(), wait_ms };
    let v1::WatchKeysResponse { events, position } = app.queries.watch(&caller, request).await?;
    Ok(Json(WatchAnswer { events: summaries(events)?, position }))
}

/// Returns the policy that applies to an endpoint.
#[utoipa::path(get, path = "/v1/contract", tag = "queries", params(ContractQuery), responses(
    (status = 200, description = "The contract", body = ContractAnswer,
        headers(("ETag" = String, description = "For `If-None-Match`. The same on every node"))),
    (status = 304, description = "The contract is the one that `If-None-Match` names"),
    (status = "4XX", description = "The query is refused", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "This node cannot answer now", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn contract(
    State(app): AppState,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let ContractQuery { tenant, endpoint } = extract::parse_query(&uri)?;
    let contract = app.queries.contract(&caller, v1::GetContractRequest { tenant, endpoint })?;
    let answer = ContractAnswer {
        policy: nonempty(contract.policy),
        revision: contract.revision,
        severity: contract.severity,
        stage: contract.stage,
        consistency: contract.consistency,
        fail: contract.fail,
        on_lapse: contract.on_lapse,
        hold_by_default: contract.hold_by_default,
        lease_ms: contract.lease_ms,
        retention_ms: contract.retention_ms,
        statuses: contract.statuses.map(|own| own.statuses),
        headers: contract.headers,
        max_body_bytes: contract.max_body_bytes,
        fingerprint_headers: contract.fingerprint_headers,
        path_prefixes: contract.path_prefixes,
        client_header: nonempty(contract.client_header),
    };
    let digest = Digest::of(&serde_json::to_vec(&answer).unwrap_or_default());
    let etag = format!("\"{}\"", URL_SAFE_NO_PAD.encode(digest.0));
    let known = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|line| line.to_str().ok());
    // The weak comparison of RFC 9110 section 13.1.2.
    let mut known = known.flat_map(|line| line.split(',')).map(|tag| tag.trim().trim_start_matches("W/"));
    let is_known = known.any(|tag| tag == etag || tag == "*");
    let validators = [(header::ETAG, etag), (header::CACHE_CONTROL, "no-cache".to_owned())];
    Ok(match is_known {
        true => (StatusCode::NOT_MODIFIED, validators).into_response(),
        false => (validators, Json(answer)).into_response(),
    })
}

fn summaries(messages: Vec<v1::KeySummary>) -> Result<Vec<KeySummary>, ApiError> {
    let summary = |message: v1::KeySummary| {
        Some(KeySummary {
            state: key_state(message.state())?,
            key: message.key,
            endpoint: message.endpoint,
            fencing: fencing(message.fencing?),
            fencing_token: fencing_text(message.fencing?),
            attempt: message.attempt,
            changed_at_unix_ms: message.changed_at_unix_ms,
            checkpoint_name: nonempty(message.checkpoint_name),
            expires_at_unix_ms: nonzero(message.expires_at_unix_ms),
            began_at_unix_ms: nonzero(message.began_at_unix_ms),
            cause: nonempty(message.cause),
            revision: message.revision,
            kept: message.kept.then_some(true),
            dated: message.dated.then_some(true),
        })
    };
    messages.into_iter().map(summary).collect::<Option<_>>().ok_or(ApiError::ResponseIncomplete)
}
