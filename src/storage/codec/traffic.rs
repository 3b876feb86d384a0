//! Encodes and decodes reports of traffic, and the rows with their sums.

use bytes::Bytes;

use crate::base::ids::{EndpointName, ReporterId, TenantId};
use crate::base::time::LogTime;
use crate::rules::traffic::{ClientCounts, Counts, Day, EndpointId, Report, Reporter, TrafficState};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

const REPORT: &str = "a traffic report";
const COUNTS: &str = "the traffic of an endpoint";

/// Converts a report into its message.
#[must_use]
pub(crate) fn report_to(report: &Report) -> pb::TrafficReport {
    let endpoint_to = |(id, counts): (&Option<EndpointId>, &Counts)| pb::ReportedEndpoint {
        tenant: id.as_ref().and_then(|id| id.tenant.as_ref()).map(ToString::to_string).unwrap_or_default(),
        endpoint: id.as_ref().map(|id| id.endpoint.to_string()).unwrap_or_default(),
        counts: Some(counts_to(counts)),
    };
    pb::TrafficReport {
        reporter: report.reporter.to_string(),
        program: report.program.clone(),
        sequence: report.sequence,
        period_ms: report.period_ms,
        last: report.is_last,
        endpoints: report.endpoints.iter().map(endpoint_to).collect(),
    }
}

/// Converts a message into a report.
///
/// # Errors
/// If it is damaged.
pub(crate) fn report_from(message: pb::TrafficReport) -> Result<Report, CodecError> {
    let pb::TrafficReport { reporter, program, sequence, period_ms, last, endpoints } = message;
    let reporter = required(ReporterId::parse(&reporter).ok(), REPORT, "reporter")?;
    let endpoints = endpoints.into_iter().map(endpoint_from).collect::<Result<_, _>>()?;
    Ok(Report { reporter, program, sequence, period_ms, is_last: last, endpoints })
}

/// Encodes the counts of an endpoint on one day.
#[must_use]
pub fn encode_counts(counts: &Counts) -> Vec<u8> {
    encode_message(&counts_to(counts))
}

/// Decodes them.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_counts(bytes: Bytes) -> Result<Counts, CodecError> {
    counts_from(decode_message(COUNTS, bytes)?)
}

/// Encodes a reporter.
#[must_use]
pub fn encode_reporter(reporter: &Reporter) -> Vec<u8> {
    encode_message(&pb::TrafficReporter {
        program: reporter.program.clone(),
        sequence: reporter.sequence,
        period_ms: reporter.period_ms,
        last: reporter.is_finished,
        reported_at_unix_ms: reporter.reported_at.unix_ms(),
    })
}

/// Decodes a reporter.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_reporter(bytes: Bytes) -> Result<Reporter, CodecError> {
    let pb::TrafficReporter { program, sequence, period_ms, last, reported_at_unix_ms } =
        decode_message("a reporter", bytes)?;
    let reported_at = LogTime::from_unix_ms(reported_at_unix_ms);
    Ok(Reporter { program, sequence, period_ms, is_finished: last, reported_at })
}

/// Encodes the state.
#[must_use]
pub fn encode_state(state: TrafficState) -> Vec<u8> {
    let TrafficState { first_day: Day(first_day), last_day: Day(last_day), endpoints, reporters } = state;
    encode_message(&pb::TrafficState { first_day, last_day, endpoints, reporters })
}

/// Decodes the state.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_state(bytes: Bytes) -> Result<TrafficState, CodecError> {
    let pb::TrafficState { first_day, last_day, endpoints, reporters } = decode_message("the state of traffic", bytes)?;
    Ok(TrafficState { first_day: Day(first_day), last_day: Day(last_day), endpoints, reporters })
}

fn endpoint_from(message: pb::ReportedEndpoint) -> Result<(Option<EndpointId>, Counts), CodecError> {
    let pb::ReportedEndpoint { tenant, endpoint, counts } = message;
    let counts = counts_from(required(counts, REPORT, "counts")?)?;
    if endpoint.is_empty() {
        return Ok((None, counts));
    }
    let tenant = (!tenant.is_empty()).then(|| required(TenantId::parse(&tenant).ok(), REPORT, "tenant")).transpose()?;
    let endpoint = required(EndpointName::parse(&endpoint).ok(), REPORT, "endpoint")?;
    Ok((Some(EndpointId { tenant, endpoint }), counts))
}

fn counts_to(counts: &Counts) -> pb::TrafficCounts {
    let verdict_to =
        |(verdict, requests): (&String, &u64)| pb::VerdictCount { verdict: verdict.clone(), requests: *requests };
    let client_to = |(version, client): (&String, &ClientCounts)| {
        let ClientCounts { requests, without_key, retries, conflicts } = *client;
        pb::ClientCounts { client_version: version.clone(), requests, without_key, retries, conflicts }
    };
    let ages = counts.replay_ages.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
    pb::TrafficCounts {
        with_key: counts.with_key,
        without_key: counts.without_key,
        unprotected: counts.unprotected,
        compared_without_key: counts.compared_without_key,
        repeated_without_key: counts.repeated_without_key,
        child_keys: counts.child_keys,
        upstream_retries: counts.upstream_retries,
        verdicts: counts.verdicts.iter().map(verdict_to).collect(),
        clients: counts.clients.iter().map(client_to).collect(),
        replay_ages: counts.replay_ages.into_iter().take(ages).collect(),
    }
}

fn counts_from(message: pb::TrafficCounts) -> Result<Counts, CodecError> {
    let client_from = |pb::ClientCounts { client_version, requests, without_key, retries, conflicts }| {
        (client_version, ClientCounts { requests, without_key, retries, conflicts })
    };
    Ok(Counts {
        with_key: message.with_key,
        without_key: message.without_key,
        unprotected: message.unprotected,
        compared_without_key: message.compared_without_key,
        repeated_without_key: message.repeated_without_key,
        child_keys: message.child_keys,
        upstream_retries: message.upstream_retries,
        verdicts: message.verdicts.into_iter().map(|count| (count.verdict, count.requests)).collect(),
        clients: message.clients.into_iter().map(client_from).collect(),
        replay_ages: required(Counts::pad_replay_ages(&message.replay_ages), COUNTS, "replay ages")?,
    })
}
