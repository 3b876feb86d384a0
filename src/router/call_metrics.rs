//! Metrics and spans of calls. A call is counted on the node that its client uses; the node that leads the partition counts it
//! only as forwarded.

use holdfast_client::keys::OBSERVED_PREFIX;
use holdfast_client::proto::v1::session_answer::Answer;

use super::call::{Call, Subject};
use super::key_response::KeyResponse;
use crate::base::clock::{self, Monotonic};
use crate::base::peer_proto::v1::ForwardAnswer;
use crate::base::telemetry::metrics::{self, Direction, Forwarded, Outcome, ReserveLabels};
use crate::base::telemetry::traces::Span;
use crate::consensus::peers::forward_stream::ForwardError;
use crate::region::Region;
use crate::region::failure::{CallError, Certainty, Failure};

/// Counts a client's call by its result, and ends its span.
pub(super) fn count_call<C: Call<Answer: KeyResponse>>(
    region: &Region,
    call: &C,
    begun: Monotonic,
    span: Option<Span>,
    answered: &Result<C::Answer, CallError>,
) {
    let outcome = match answered {
        // The router returns complete responses only.
        Ok(response) => response.outcome().unwrap_or(Outcome::FailedIndefinite),
        Err(failed) => match certainty(&failed.failure) {
            Certainty::Definite => Outcome::FailedDefinite,
            Certainty::Indefinite => Outcome::FailedIndefinite,
        },
    };
    let reserve = call.reserve();
    let waits = reserve.is_some_and(|call| !call.wait.is_zero());
    metrics::count_call(C::Answer::METHOD, waits, outcome, clock::monotonic().since(begun));
    if let Some(call) = reserve {
        let (tenant, endpoint, client_version) = (&call.key.tenant, &call.endpoint, call.client_version.as_str());
        let severity = region.config().severity_of(tenant, endpoint).as_str();
        let tenant = if region.config().knows_tenant(tenant) { tenant.as_str() } else { metrics::OTHER };
        let (labels, key) = (ReserveLabels { tenant, endpoint, severity, client_version }, call.key.key.as_str());
        metrics::count_reserve(labels, outcome);
        if answered.is_ok() {
            region.config().track_policies(call, begun);
        }
        if let Some(retry) = answered.as_ref().ok().and_then(KeyResponse::retry)
            && !key.starts_with(OBSERVED_PREFIX)
        {
            metrics::count_retry(labels, key, retry);
        }
    }
    if let Some(mut span) = span {
        if let Subject::Key(key) = call.subject() {
            span = span.with("holdfast.tenant", key.tenant.as_str().to_owned());
        }
        if let Some(call) = reserve {
            span = span.with("holdfast.endpoint", call.endpoint.as_str().to_owned());
        }
        span.end(outcome.as_str(), answered.is_err());
    }
}

/// Counts a call that this node forwarded, and ends its span.
pub(super) fn count_sent(begun: Monotonic, span: Option<Span>, answered: &Result<ForwardAnswer, ForwardError>) {
    let outcome = match answered {
        Err(ForwardError::NotSent | ForwardError::Full) => Forwarded::Definite,
        Err(ForwardError::Lost) => Forwarded::Indefinite,
        Ok(answer) if answer.not_leader.is_some() || !answer.acting_region.is_empty() => Forwarded::NotLeader,
        Ok(answer) if answer.operated.is_some() => Forwarded::Answered,
        Ok(answer) => match answer.answer.as_ref().and_then(|answer| answer.answer.as_ref()) {
            Some(Answer::Failure(failure)) if failure.definite => Forwarded::Definite,
            None | Some(Answer::Failure(_)) => Forwarded::Indefinite,
            Some(_) => Forwarded::Answered,
        },
    };
    count_forwarded(Direction::Sent, begun, span, outcome);
}

/// Counts a call that another node forwarded to this one, and ends its span.
pub(super) fn count_received<T>(begun: Monotonic, span: Option<Span>, served: &Result<T, Failure>) {
    let outcome = match served {
        Ok(_) => Forwarded::Answered,
        Err(Failure::NotLeader { .. } | Failure::OtherRegion { .. }) => Forwarded::NotLeader,
        Err(failure) => match certainty(failure) {
            Certainty::Definite => Forwarded::Definite,
            Certainty::Indefinite => Forwarded::Indefinite,
        },
    };
    count_forwarded(Direction::Received, begun, span, outcome);
}

fn count_forwarded(direction: Direction, begun: Monotonic, span: Option<Span>, outcome: Forwarded) {
    metrics::count_forwarded(direction, outcome, clock::monotonic().since(begun));
    if let Some(span) = span {
        span.end(outcome.as_str(), matches!(outcome, Forwarded::Definite | Forwarded::Indefinite));
    }
}

fn certainty(failure: &Failure) -> Certainty {
    match failure {
        Failure::FromLeader { certainty, .. } | Failure::Unavailable { certainty, .. } => *certainty,
        Failure::Invalid(_)
        | Failure::Overloaded { .. }
        | Failure::DiskLow { .. }
        | Failure::OtherMethod(_)
        | Failure::NotComparable { .. }
        | Failure::GrantUnknown
        | Failure::OtherRegion { .. }
        | Failure::NotLeader { .. } => Certainty::Definite,
    }
}
