//! Converts outcomes of the region into protobuf responses. From here on the response is the only form of an outcome:
//! the node that serves a call converts it once, and every other node passes the response on. Every outcome is matched
//! by name, so that the compiler finds a missing one.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::http::Quota;
use holdfast_client::proto::v1;

use crate::base::ids::FencingToken;
use crate::base::time::LogTime;
use crate::region::calls::{
    ClaimOutcome, ClientGrant, CompleteOutcome, Envelope, GrantOutcome, KeyDetails, KeyLocation, Located, Replay,
    ReserveOutcome, ResolveOutcome,
};
use crate::region::failure::LONGEST_RETRY;
use crate::rules::policy::response_filter::COOKIE_HEADERS;
use crate::rules::reservation::delivery::Keeping;
use crate::rules::reservation::record::{Checkpoint, EventKind, HistoryEvent, RecordState};
use crate::rules::reservation::reply::{CompletionResult, Limit};
use crate::storage::codec::pb;

pub(super) fn reserve_response(located: Located<ReserveOutcome>) -> v1::ReserveResponse {
    use v1::reserve_response::Outcome;
    let outcome = match located.outcome {
        ReserveOutcome::Granted(grant) => Outcome::Granted(granted(*grant)),
        ReserveOutcome::Replay(stored) => Outcome::Replay(replay(*stored)),
        ReserveOutcome::Mismatch => Outcome::Mismatch(v1::Mismatch {}),
        ReserveOutcome::OtherCaller { advice } => {
            Outcome::OtherCaller(v1::OtherCaller { advice, digest_fields: Vec::new() })
        }
        ReserveOutcome::NeedsDigest(digest_fields) => {
            Outcome::OtherCaller(v1::OtherCaller { advice: String::new(), digest_fields })
        }
        ReserveOutcome::InProgress { retry_after } => {
            Outcome::InProgress(v1::InProgress { retry_after_ms: millis(retry_after) })
        }
        ReserveOutcome::OutcomeUnknown { attempt, checkpoint: left } => {
            Outcome::OutcomeUnknown(v1::OutcomeUnknown { attempt, checkpoint: left.map(checkpoint) })
        }
        ReserveOutcome::InDoubt { retry_after } => {
            Outcome::InDoubt(v1::InDoubt { retry_after_ms: millis(retry_after) })
        }
        ReserveOutcome::Superseded { epoch } => Outcome::Superseded(v1::Superseded { epoch: epoch.0 }),
        ReserveOutcome::Expired => Outcome::Expired(v1::Expired {}),
        ReserveOutcome::Limited { limit, quota, retry_after } => Outcome::Limited(limited(limit, quota, retry_after)),
    };
    v1::ReserveResponse { outcome: Some(outcome), epoch: Some(epoch(&located.location)) }
}

pub(super) fn complete_response(located: Located<CompleteOutcome>) -> v1::CompleteResponse {
    let recorded = match located.outcome.recorded {
        CompletionResult::Answer => v1::Recorded::Answer,
        CompletionResult::Repeated => v1::Recorded::Repeated,
        CompletionResult::Late => v1::Recorded::Late,
    };
    let outcome = v1::complete_response::Outcome::Completed(v1::Completed {
        recorded: recorded.into(),
        expires_at_unix_ms: located.outcome.expires_at.unix_ms(),
    });
    v1::CompleteResponse { outcome: Some(outcome), epoch: Some(epoch(&located.location)) }
}

pub(super) fn release_response(located: Located<GrantOutcome>) -> v1::ReleaseResponse {
    use v1::release_response::Outcome;
    let outcome = match located.outcome {
        GrantOutcome::Done => Outcome::Released(v1::Released {}),
        GrantOutcome::StaleToken(state) => Outcome::StaleToken(stale_token(state)),
    };
    v1::ReleaseResponse { outcome: Some(outcome), epoch: Some(epoch(&located.location)) }
}

pub(super) fn extend_response(located: Located<GrantOutcome>, lease_ms: u32) -> v1::ExtendResponse {
    use v1::extend_response::Outcome;
    let outcome = match located.outcome {
        GrantOutcome::Done => Outcome::Extended(v1::Extended { lease_ms }),
        GrantOutcome::StaleToken(state) => Outcome::StaleToken(stale_token(state)),
    };
    v1::ExtendResponse { outcome: Some(outcome), epoch: Some(epoch(&located.location)) }
}

pub(super) fn checkpoint_response(located: Located<GrantOutcome>) -> v1::CheckpointResponse {
    use v1::checkpoint_response::Outcome;
    let outcome = match located.outcome {
        GrantOutcome::Done => Outcome::Checkpointed(v1::Checkpointed {}),
        GrantOutcome::StaleToken(state) => Outcome::StaleToken(stale_token(state)),
    };
    v1::CheckpointResponse { outcome: Some(outcome), epoch: Some(epoch(&located.location)) }
}

pub(super) fn keep_response(Located { outcome, location }: Located<Keeping>) -> v1::KeepResponse {
    let (kept, acknowledge) = (outcome != Keeping::NotKept, outcome == Keeping::Acknowledged);
    v1::KeepResponse { kept, acknowledge, epoch: Some(epoch(&location)) }
}

pub(super) fn delivery(pb::Delivery { method, path, headers, body }: pb::Delivery) -> v1::Request {
    let headers = headers.into_iter().map(|pb::Header { name, value }| v1::Header { name, value }).collect();
    v1::Request { method, path, headers, body, partial: false }
}

pub(super) fn lookup_response(located: Located<Option<KeyDetails>>) -> v1::LookupResponse {
    v1::LookupResponse { record: located.outcome.map(record), epoch: Some(epoch(&located.location)) }
}

pub(super) fn claim_response(located: Located<ClaimOutcome>) -> v1::ClaimResponse {
    use v1::claim_response::Outcome;
    let outcome = match located.outcome {
        ClaimOutcome::Claimed(grant) => Outcome::Claimed(v1::Claimed {
            endpoint: grant.endpoint.as_str().to_owned(),
            fingerprint_version: grant.fingerprint.version,
            fingerprint: Bytes::copy_from_slice(&grant.fingerprint.digest),
            grant: Some(granted(*grant)),
        }),
        ClaimOutcome::NotClaimable(state) => Outcome::NotClaimable(v1::NotClaimable { state: key_state(state) }),
        ClaimOutcome::Limited(limit) => Outcome::Limited(limited(limit, None, LONGEST_RETRY)),
    };
    v1::ClaimResponse { outcome: Some(outcome), epoch: Some(epoch(&located.location)) }
}

pub(super) fn resolve_response(located: Located<ResolveOutcome>) -> v1::ResolveResponse {
    use v1::resolve_response::Outcome;
    let outcome = match located.outcome {
        ResolveOutcome::Resolved(state) => Outcome::Resolved(v1::Resolved { state: key_state(state) }),
        ResolveOutcome::StaleToken(state) => Outcome::StaleToken(stale_token(state)),
    };
    v1::ResolveResponse { outcome: Some(outcome), epoch: Some(epoch(&located.location)) }
}

pub(crate) fn epoch(place: &KeyLocation) -> v1::Epoch {
    v1::Epoch {
        home: place.home.as_str().to_owned(),
        partition: u32::from(place.partition.0),
        epoch: place.epoch.0,
        position: place.position,
        leader: place.leader.unwrap_or_default(),
    }
}

pub(crate) fn envelope(envelope: Envelope) -> v1::Envelope {
    let headers = envelope.headers.into_iter().map(|(name, value)| v1::Header { name, value }).collect();
    v1::Envelope { status: u32::from(envelope.status), headers, body: envelope.body }
}

/// An envelope for any answer but a replay. Stored cookies are credentials, so their values are hidden.
pub(crate) fn redacted_envelope(stored: Envelope) -> v1::Envelope {
    let mut message = envelope(stored);
    for header in message.headers.iter_mut().filter(|header| COOKIE_HEADERS.contains(&header.name.as_str())) {
        header.value = Bytes::from_static(b"(hidden)");
    }
    message
}

pub(super) fn checkpoint(checkpoint: Checkpoint) -> v1::CheckpointData {
    v1::CheckpointData { name: checkpoint.name.into(), data: Bytes::from(checkpoint.data) }
}

pub(crate) fn fencing(token: FencingToken) -> v1::FencingToken {
    v1::FencingToken { epoch: token.epoch.0, sequence: token.sequence }
}

/// A duration in whole milliseconds, rounded up.
pub(crate) fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX)
}

fn granted(grant: ClientGrant) -> v1::Granted {
    v1::Granted {
        token: grant.token,
        fencing: Some(fencing(grant.fencing)),
        start_within_ms: grant.start_within_ms,
        finish_within_ms: grant.finish_within_ms,
        lease_ms: grant.lease_ms,
        attempt: grant.attempt,
        checkpoint: grant.checkpoint.map(checkpoint),
        possible_duplicate: grant.possible_duplicate,
        repeated: grant.repeated,
        holds: grant.holds,
    }
}

fn replay(replay: Replay) -> v1::Replay {
    v1::Replay {
        envelope: Some(envelope(replay.envelope)),
        completed_at_unix_ms: replay.completed_at.unix_ms(),
        expires_at_unix_ms: replay.expires_at.unix_ms(),
        fencing: Some(fencing(replay.fencing)),
    }
}

fn record(found: KeyDetails) -> v1::Record {
    let (path, correlation_id) = found.request.texts();
    v1::Record {
        path: path.to_owned(),
        correlation_id: correlation_id.to_owned(),
        began_at_unix_ms: found.began_at.map_or(0, LogTime::unix_ms),
        cause: found.cause.unwrap_or_default(),
        revision: found.revision,
        delivery: found.delivery.map(delivery).map(Box::new),
        acknowledged: found.is_acknowledged,
        other_caller: found.other_caller.unwrap_or_default(),
        check: found.check.unwrap_or_default(),
        dated: found.is_dated,
        state: key_state(found.state),
        endpoint: found.endpoint.as_str().to_owned(),
        fingerprint_version: found.fingerprint_version,
        fingerprint: found.fingerprint,
        fencing: found.fencing.map(fencing),
        attempt: found.attempt,
        lease_ms: found.lease_ms,
        retention_ms: found.retention_ms,
        completed_at_unix_ms: found.completed_at.map_or(0, LogTime::unix_ms),
        expires_at_unix_ms: found.expires_at.map_or(0, LogTime::unix_ms),
        checkpoint: found.checkpoint.map(checkpoint),
        envelope: found.envelope.map(redacted_envelope),
        history: found.history.into_iter().map(event).collect(),
        history_dropped: found.history_dropped,
    }
}

fn event(event: HistoryEvent) -> v1::Event {
    let kind = match event.kind {
        EventKind::Granted => "granted",
        EventKind::Completed => "completed",
        EventKind::Late => "late",
        EventKind::Released => "released",
        EventKind::Extended => "extended",
        EventKind::Checkpointed => "checkpointed",
        EventKind::Lapsed => "lapsed",
        EventKind::Voided => "voided",
        EventKind::Claimed => "claimed",
        EventKind::Resolved => "resolved",
        EventKind::Adopted => "adopted",
        EventKind::Presumed => "presumed",
        EventKind::Kept => "kept",
        EventKind::Undecided => "undecided",
    };
    v1::Event {
        at_unix_ms: event.at.unix_ms(),
        kind: kind.to_owned(),
        fencing: Some(fencing(event.token)),
        detail: event.detail.into(),
    }
}

fn limited(limit: Limit, quota: Option<Quota>, retry_after: Duration) -> v1::Limited {
    v1::Limited {
        limit: limit_name(limit).to_owned(),
        retry_after_ms: millis(retry_after),
        quota: quota.map(|quota| quota.amount),
        window_s: quota.and_then(|quota| quota.window_s),
    }
}

const fn limit_name(limit: Limit) -> &'static str {
    match limit {
        Limit::Attempts => "attempts",
        Limit::TenantKeys => "tenant-keys",
        Limit::TenantBytes => "tenant-bytes",
        Limit::EndpointKeys => "endpoint-keys",
        Limit::EndpointBytes => "endpoint-bytes",
        Limit::Endpoints => "endpoints",
        Limit::TenantRate => "tenant-rate",
        Limit::ClientRate => "client-rate",
        Limit::EndpointRate => "endpoint-rate",
        Limit::EndpointClientRate => "endpoint-client-rate",
        Limit::EndpointScopeRate => "endpoint-scope-rate",
        Limit::Paused => "paused",
    }
}

fn stale_token(state: RecordState) -> v1::StaleToken {
    v1::StaleToken { state: key_state(state) }
}

/// The state of a key, as the number that messages have.
pub(crate) fn key_state(state: RecordState) -> i32 {
    let state = match state {
        RecordState::Absent => v1::KeyState::Absent,
        RecordState::InProgress => v1::KeyState::Held,
        RecordState::Lapsed => v1::KeyState::Lapsed,
        RecordState::OutcomeUnknown => v1::KeyState::OutcomeUnknown,
        RecordState::Released => v1::KeyState::Released,
        RecordState::Completed => v1::KeyState::Completed,
    };
    state.into()
}
#[cfg(test)]
mod tests {
    use holdfast_client::http::Refusal;

    use super::*;

    /// The tower layer distinguishes rates and quotas by name only.
    #[test]
    fn the_name_of_a_limit_distinguishes_rates_from_quotas() {
        for limit in Limit::ALL {
            let expected = match limit {
                Limit::TenantKeys
                | Limit::TenantBytes
                | Limit::EndpointKeys
                | Limit::EndpointBytes
                | Limit::Endpoints => "quota-exceeded",
                Limit::Attempts
                | Limit::TenantRate
                | Limit::ClientRate
                | Limit::EndpointRate
                | Limit::EndpointClientRate
                | Limit::EndpointScopeRate
                | Limit::Paused => "rate-limited",
            };
            assert_eq!(Refusal::limited(limit_name(limit).to_owned(), None, 0).code(), expected);
        }
    }
}
