//! Reports of traffic in HTTP/JSON. The members have the names of the fields in `traffic.proto`.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Request, State};
use holdfast_client::proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use super::conflicts::Done;
use super::schemas::{Reporter, Sequence, Unsigned};
use super::strict_json::{JsonObject, WholeNumber};
use super::{AppState, extract};
use crate::serving::api::access::Caller;
use crate::serving::api::error::{ApiError, Problem};
use crate::serving::api::traffic;

/// What one process has counted since its previous report.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct TrafficReport {
    /// Names one run of one process. Chosen at random.
    #[schema(value_type = Reporter)]
    reporter: String,
    /// The program that reports, such as `holdfast-gateway/0.3.0`.
    #[serde(default)]
    program: String,
    /// The number of the report. One whose number is not above the last one of its reporter has no effect.
    #[schema(value_type = Sequence)]
    sequence: WholeNumber<u64>,
    /// How often the reporter reports. One that is silent for three periods is taken for killed.
    #[schema(value_type = u32, minimum = 100, maximum = 60_000)]
    period_ms: WholeNumber<u32>,
    /// The reporter shuts down, and has no more counts.
    #[serde(default)]
    last: bool,
    /// The counts. A reporter with more endpoints sends several reports.
    #[schema(value_type = Vec<EndpointTraffic>, max_items = 200)]
    #[serde(default)]
    endpoints: Vec<JsonObject<EndpointTraffic>>,
}

/// The requests to one endpoint that changes something.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct EndpointTraffic {
    /// The tenant. One that is invalid, unknown or not the caller's counts as none.
    #[serde(default)]
    tenant: String,
    /// Such as `POST /v1/charges`. An invalid name counts as `(other)`.
    #[serde(default)]
    endpoint: String,
    /// Requests with a header that names a key, valid or not.
    #[schema(value_type = Option<Unsigned>)]
    with_key: Count,
    /// Requests without one.
    #[schema(value_type = Option<Unsigned>)]
    without_key: Count,
    /// Requests that reached the application without a grant.
    #[schema(value_type = Option<Unsigned>)]
    unprotected: Count,
    /// Requests without a key that were compared with earlier ones.
    #[schema(value_type = Option<Unsigned>)]
    compared_without_key: Count,
    /// Those of them that were equal to one.
    #[schema(value_type = Option<Unsigned>)]
    repeated_without_key: Count,
    /// Requests whose key has the form of a child key.
    #[schema(value_type = Option<Unsigned>)]
    child_keys: Count,
    /// Attempts that a gateway sent to its upstream after the first one of a request.
    #[schema(value_type = Option<Unsigned>)]
    upstream_retries: Count,
    /// Requests by result, such as `replayed`. Results beyond 32 count as `(other)`.
    #[schema(value_type = BTreeMap<String, Unsigned>)]
    #[serde(default)]
    verdicts: BTreeMap<String, WholeNumber<u64>>,
    /// Requests by client version. Versions beyond 16 count as `(other)`.
    #[schema(value_type = Vec<ClientTraffic>)]
    #[serde(default)]
    clients: Vec<JsonObject<ClientTraffic>>,
    /// Replays by the time since the key's completion: under 1 min, 10 min, 1 h, 6 h, 1 d, 3 d, 7 d, 30 d, and older.
    #[schema(value_type = Vec<Unsigned>, max_items = 9)]
    #[serde(default)]
    replay_ages: Vec<WholeNumber<u64>>,
}

/// The requests of one client version to an endpoint.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ClientTraffic {
    /// The first product of `User-Agent`, such as `shop/1.4.2`. Empty: unknown.
    #[serde(default)]
    client_version: String,
    /// All of its requests.
    #[schema(value_type = Option<Unsigned>)]
    requests: Count,
    /// Those without a key.
    #[schema(value_type = Option<Unsigned>)]
    without_key: Count,
    /// Those that repeated an earlier one.
    #[schema(value_type = Option<Unsigned>)]
    retries: Count,
    /// Those that reused a key with another payload.
    #[schema(value_type = Option<Unsigned>)]
    conflicts: Count,
}

/// A number of requests. Absent means 0.
type Count = Option<WholeNumber<u64>>;

/// Adds the counts of a gateway or a middleware to those of the current day.
///
/// A report that is sent twice counts once, so a reporter sends it again after any failure that is retryable.
#[utoipa::path(post, path = "/v1/traffic", tag = "traffic", request_body = TrafficReport, responses(
    (status = 200, description = "The report is counted", body = Done),
    (status = "4XX", description = "Not counted", body = Problem, content_type = "application/problem+json"),
    (status = "5XX", description = "The report may have been counted unless `definite` is true", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn report_traffic(
    State(app): AppState,
    caller: Caller,
    request: Request,
) -> Result<Json<Done>, ApiError> {
    let report: TrafficReport = extract::parse_call(request).await?;
    traffic::report(&app.router, &caller, report.into_message()).await?;
    Ok(Json(Done {}))
}

impl TrafficReport {
    pub(super) fn into_message(self) -> v1::ReportTrafficRequest {
        let Self {
            reporter,
            program,
            sequence: WholeNumber(sequence),
            period_ms: WholeNumber(period_ms),
            last,
            endpoints,
        } = self;
        let endpoints = endpoints.into_iter().map(|JsonObject(endpoint)| endpoint.into_message()).collect();
        v1::ReportTrafficRequest { reporter, program, sequence, period_ms, last, endpoints }
    }
}

impl EndpointTraffic {
    fn into_message(self) -> v1::EndpointTraffic {
        v1::EndpointTraffic {
            tenant: self.tenant,
            endpoint: self.endpoint,
            with_key: number(self.with_key),
            without_key: number(self.without_key),
            unprotected: number(self.unprotected),
            compared_without_key: number(self.compared_without_key),
            repeated_without_key: number(self.repeated_without_key),
            child_keys: number(self.child_keys),
            upstream_retries: number(self.upstream_retries),
            verdicts: self.verdicts.into_iter().map(|(verdict, WholeNumber(count))| (verdict, count)).collect(),
            clients: self.clients.into_iter().map(|JsonObject(client)| client.into_message()).collect(),
            replay_ages: self.replay_ages.into_iter().map(|WholeNumber(count)| count).collect(),
        }
    }
}

impl ClientTraffic {
    fn into_message(self) -> v1::ClientTraffic {
        v1::ClientTraffic {
            client_version: self.client_version,
            requests: number(self.requests),
            without_key: number(self.without_key),
            retries: number(self.retries),
            conflicts: number(self.conflicts),
        }
    }
}

fn number(count: Count) -> u64 {
    count.map_or(0, |WholeNumber(count)| count)
}
