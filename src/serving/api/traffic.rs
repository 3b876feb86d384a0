//! The service that takes reports of traffic.
//!
//! Only a report that breaks the protocol is refused. Tenants, endpoints and client versions come from the reporter's
//! own clients: an invalid one is replaced, so that no client can make a report fail.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::traffic_server::{Traffic, TrafficServer};
use tonic::{Request, Response};

use super::access::Caller;
use super::error::{ApiError, Code};
use super::grpc::GrpcResult;
use crate::base::ids::{EndpointName, ReporterId, TenantId};
use crate::base::limits;
use crate::router::Router;
use crate::rules::cluster_config::access::Permission;
use crate::rules::traffic::{ClientCounts, Counts, EndpointId, OTHER, Report};

/// Implements the gRPC service.
pub(super) struct TrafficService(Router);

/// The gRPC service.
pub(super) fn server(router: Router) -> TrafficServer<TrafficService> {
    TrafficServer::new(TrafficService(router)).max_decoding_message_size(limits::MAX_GRPC_MESSAGE_BYTES)
}

#[tonic::async_trait]
impl Traffic for TrafficService {
    async fn report_traffic(
        &self,
        request: Request<v1::ReportTrafficRequest>,
    ) -> GrpcResult<v1::ReportTrafficResponse> {
        let caller = Caller::of(request.extensions());
        report(&self.0, &caller, request.into_inner()).await?;
        Ok(Response::new(v1::ReportTrafficResponse {}))
    }
}

/// Stores a report. Counts of a tenant that may have no keys, or not from this caller, are stored without a tenant.
pub(super) async fn report(
    router: &Router,
    caller: &Caller,
    request: v1::ReportTrafficRequest,
) -> Result<(), ApiError> {
    let is_accepted = |tenant: &TenantId| {
        router.region().config().knows_tenant(tenant) && caller.may(Permission::UseKeys, tenant.as_str())
    };
    let report = parse(request, is_accepted, |tenant, name| router.region().config().stored_name(tenant, name))?;
    router.region().config().track_traffic(&report);
    Ok(router.report_traffic(report).await?)
}

/// Validates a report. Rows that end up with the same names are added up.
pub(super) fn parse(
    request: v1::ReportTrafficRequest,
    is_accepted: impl Fn(&TenantId) -> bool,
    stored_name: impl Fn(Option<&TenantId>, &EndpointName) -> Option<EndpointName>,
) -> Result<Report, ApiError> {
    let v1::ReportTrafficRequest { reporter, program, sequence, period_ms, last, endpoints: rows } = request;
    let (least, most) = (limits::MIN_REPORTER_BYTES, limits::MAX_REPORTER_BYTES);
    let Some(reporter) = ReporterId::parse(&reporter).ok().filter(|_| reporter.len() >= least) else {
        let detail = format!("reporter is not valid: send {least} to {most} of A-Z a-z 0-9 _ -, chosen at random");
        return Err(invalid("reporter", detail));
    };
    if sequence == 0 {
        return Err(invalid("sequence", "sequence is 0: number the reports from 1".to_owned()));
    }
    if !limits::REPORT_PERIOD_MS.contains(&period_ms) {
        let (least, most) = limits::REPORT_PERIOD_MS.into_inner();
        return Err(invalid("period_ms", format!("period_ms is {period_ms}: send {least} to {most}")));
    }
    if rows.len() > limits::MAX_REPORT_ENDPOINTS {
        let (got, most) = (rows.len(), limits::MAX_REPORT_ENDPOINTS);
        return Err(invalid(
            "endpoints",
            format!("the report has {got} endpoints: send at most {most} in each report"),
        ));
    }
    let mut endpoints: BTreeMap<Option<EndpointId>, Counts> = BTreeMap::new();
    for row in rows {
        let tenant = TenantId::parse(&row.tenant).ok().filter(&is_accepted);
        let endpoint = EndpointName::parse(&row.endpoint).ok().filter(|name| name.as_str() != OTHER);
        let endpoint = endpoint.map(|name| stored_name(tenant.as_ref(), &name).unwrap_or(name));
        let id = endpoint.map(|endpoint| EndpointId { tenant, endpoint });
        endpoints.entry(id).or_default().add(&counts(row)?, limits::MAX_DAILY_CLIENT_VERSIONS);
    }
    Ok(Report { reporter, program: printable(&program), sequence, period_ms, is_last: last, endpoints })
}

fn counts(row: v1::EndpointTraffic) -> Result<Counts, ApiError> {
    let replay_ages = Counts::pad_replay_ages(&row.replay_ages).ok_or_else(|| {
        invalid("endpoints.replay_ages", format!("replay_ages has {} numbers: send 9", row.replay_ages.len()))
    })?;
    let mut counts = Counts {
        with_key: row.with_key,
        without_key: row.without_key,
        unprotected: row.unprotected,
        compared_without_key: row.compared_without_key,
        repeated_without_key: row.repeated_without_key,
        child_keys: row.child_keys,
        upstream_retries: row.upstream_retries,
        replay_ages,
        ..Counts::default()
    };
    for (verdict, requests) in row.verdicts {
        let sum = counts.verdicts.entry(printable(&verdict)).or_default();
        *sum = sum.saturating_add(requests);
    }
    // A reporter that omits the field must not make its requests look protected.
    let by_verdict = ["no-key", "passed", "unprotected"].map(|verdict| counts.verdict(verdict));
    counts.unprotected = counts.unprotected.max(by_verdict.into_iter().fold(0, u64::saturating_add));
    for v1::ClientTraffic { client_version, requests, without_key, retries, conflicts } in row.clients {
        let client = ClientCounts { requests, without_key, retries, conflicts };
        counts.clients.entry(printable(&client_version)).or_default().add(&client);
    }
    Ok(counts)
}

/// The beginning of a name, with `?` for each character that is not printable ASCII.
fn printable(name: &str) -> String {
    let replace = |character: char| if matches!(character, ' '..='~') { character } else { '?' };
    name.chars().take(limits::MAX_CLIENT_VERSION_BYTES).map(replace).collect()
}

fn invalid(field: &'static str, detail: String) -> ApiError {
    ApiError::Input { code: Code::InputInvalid, field, detail }
}
