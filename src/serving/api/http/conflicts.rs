//! Conflicts in HTTP/JSON: one list across all partitions, and the calls of a worker that compensates them.

use axum::Json;
use axum::extract::{Request, State};
use holdfast_client::proto::v1;
use http::Uri;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::responses::convert::{envelope, fencing, fencing_text, nonempty};
use super::responses::{Envelope, FencingToken};
use super::{AppState, extract, schemas};
use crate::rules::cluster_config::access::Permission;
use crate::serving::api::access::{Attempt, Caller};
use crate::serving::api::error::{ApiError, Problem};
use crate::serving::api::queries::invalid_cursor;
use crate::serving::api::{conflicts, decode};

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ConflictsQuery {
    /// Only conflicts of this tenant. The default is all that the caller may see.
    #[param(value_type = Option<schemas::Tenant>)]
    tenant: Option<String>,
    /// `next` of the previous page.
    after: Option<String>,
}

/// A page of open conflicts.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ConflictsAnswer {
    /// Up to 64. A page that is not the last one may be empty.
    conflicts: Vec<Conflict>,
    /// The `after` of the next page. Absent in the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// A grant that was executed, or may have been, and whose response is not the one that retries get.
#[derive(Debug, Serialize, ToSchema)]
struct Conflict {
    /// Its permanent name: the idempotency key for its compensation.
    id: String,
    tenant: String,
    key: String,
    endpoint: String,
    /// When it was found.
    found_at_unix_ms: u64,
    /// The grant. Absent if the key had more grants than a record keeps: an operator has to check it.
    #[serde(skip_serializing_if = "Option::is_none")]
    fencing: Option<FencingToken>,
    /// The same as text, `<epoch>.<sequence>`.
    #[serde(skip_serializing_if = "Option::is_none")]
    fencing_token: Option<String>,
    /// The responses of the grant. Empty if it is unknown whether it was executed.
    ran: Vec<Envelope>,
    /// The response that retries get.
    #[serde(skip_serializing_if = "Option::is_none")]
    answer: Option<Envelope>,
    /// The worker that has taken the conflict.
    #[serde(skip_serializing_if = "Option::is_none")]
    worker: Option<String>,
}

/// Assigns a conflict to a worker.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TakeConflictRequest {
    /// The conflict.
    id: String,
    /// The worker that takes it.
    #[schema(value_type = schemas::Actor)]
    worker: String,
    /// The worker that had taken it and does not handle it.
    #[schema(value_type = Option<schemas::Actor>)]
    instead_of: Option<String>,
}

/// Closes a conflict.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct CloseConflictRequest {
    /// The conflict.
    id: String,
    /// Whether an effect was undone. False: there was none.
    compensated: bool,
    /// The worker that has taken it.
    #[schema(value_type = schemas::Actor)]
    worker: String,
    /// How it was handled, for the audit log.
    #[schema(value_type = schemas::Reason)]
    reason: String,
}

/// The change is recorded.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Done {}

/// Returns a page of the open conflicts. A single-region cluster has none.
#[utoipa::path(get, path = "/v1/conflicts", tag = "conflicts", params(ConflictsQuery), responses(
    (status = 200, description = "The page", body = ConflictsAnswer),
    (status = "4XX", description = "The query is refused", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "This node cannot answer now", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn list_conflicts(
    State(app): AppState,
    caller: Caller,
    uri: Uri,
) -> Result<Json<ConflictsAnswer>, ApiError> {
    let ConflictsQuery { tenant, after } = extract::parse_query(&uri)?;
    if let Some(tenant) = &tenant {
        caller.check(Attempt { tenant: Some(tenant), ..Attempt::new(Permission::ListConflicts) })?;
        decode::tenant(tenant)?;
    }
    let mut after = after.and_then(nonempty).map(|text| parse_cursor(&text).ok_or_else(invalid_cursor)).transpose()?;
    let first = after.as_ref().map_or(0, |last| last.partition);
    for partition in first..app.router.region().partition_count().get().get().into() {
        let request = v1::ConflictsRequest { partition, after: after.take() };
        let mut page = conflicts::list(&app.router, &caller, request).await?.conflicts;
        let Some(next) = page.last().map(format_cursor) else { continue };
        page.retain(|conflict| tenant.as_ref().is_none_or(|tenant| *tenant == conflict.tenant));
        let conflicts = page.into_iter().map(conflict).collect::<Option<_>>().ok_or(ApiError::ResponseIncomplete)?;
        return Ok(Json(ConflictsAnswer { conflicts, next: Some(next) }));
    }
    Ok(Json(ConflictsAnswer { conflicts: Vec::new(), next: None }))
}

/// Assigns a conflict to a worker, so that no other one compensates it too.
///
/// The same worker may repeat the call.
#[utoipa::path(post, path = "/v1/conflicts/take", tag = "conflicts", request_body = TakeConflictRequest, responses(
    (status = 200, description = "The worker has the conflict", body = Done),
    (status = "4XX", description = "Not executed", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "The call may have been executed unless `definite` is true", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn take_conflict(
    State(app): AppState,
    caller: Caller,
    request: Request,
) -> Result<Json<Done>, ApiError> {
    let TakeConflictRequest { id, worker, instead_of } = extract::parse_decision(request).await?;
    let instead_of = instead_of.map(|other| decode::actor("instead_of", other)).transpose()?.unwrap_or_default();
    conflicts::take(&app.router, &caller, v1::TakeConflictRequest { id, worker, instead_of }).await?;
    Ok(Json(Done {}))
}

/// Closes a conflict that the worker has taken.
#[utoipa::path(post, path = "/v1/conflicts/close", tag = "conflicts", request_body = CloseConflictRequest, responses(
    (status = 200, description = "The conflict is closed", body = Done),
    (status = "4XX", description = "Not executed", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "The call may have been executed unless `definite` is true", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn close_conflict(
    State(app): AppState,
    caller: Caller,
    request: Request,
) -> Result<Json<Done>, ApiError> {
    let CloseConflictRequest { id, compensated, worker, reason } = extract::parse_decision(request).await?;
    let signature = Some(v1::Signature { actor: decode::actor("worker", worker)?, reason });
    conflicts::close(&app.router, &caller, v1::CloseConflictRequest { id, compensated, signature }).await?;
    Ok(Json(Done {}))
}

/// A cursor: `<id>.<found at>` of the last conflict. The id begins with the partition.
fn format_cursor(last: &v1::Conflict) -> String {
    format!("{}.{}", last.id, last.found_at_unix_ms)
}

fn parse_cursor(text: &str) -> Option<v1::Conflict> {
    let (id, found_at) = text.split_once('.')?;
    let (partition, found_at_unix_ms) = (id.split_once('-')?.0.parse().ok()?, found_at.parse().ok()?);
    Some(v1::Conflict { id: id.to_owned(), partition, found_at_unix_ms, ..v1::Conflict::default() })
}

fn conflict(message: v1::Conflict) -> Option<Conflict> {
    Some(Conflict {
        id: message.id,
        tenant: message.tenant,
        key: message.key,
        endpoint: message.endpoint,
        found_at_unix_ms: message.found_at_unix_ms,
        fencing: message.fencing.map(fencing),
        fencing_token: message.fencing.map(fencing_text),
        ran: message.ran.into_iter().map(envelope).collect::<Option<_>>()?,
        answer: message.answer.and_then(envelope),
        worker: nonempty(message.worker),
    })
}
