//! Converts protobuf responses and the state of the node into HTTP/JSON responses. Every outcome is matched by name, so
//! that the compiler finds a missing one. `None` if a message is incomplete, which the router does not return.

use holdfast_client::proto::v1;

use super::{
    Checkpoint, CheckpointAnswer, ClaimAnswer, Claimed, CompleteAnswer, Delivery, Envelope, Epoch, Event, ExtendAnswer,
    FencingToken, Granted, GroupStatus, KeyAnswer, KeyState, PeekAnswer, Recorded, ReleaseAnswer, Replay,
    ReserveAnswer, ResolveAnswer, StatusAnswer, TopologyAnswer, TopologyNode,
};
use crate::base::ids::RecordKey;
use crate::base::telemetry;
use crate::region::Topology;
use crate::region::admin::status;
use crate::region::calls::KeyLocation;
use crate::serving::api::encode::group_state;
use crate::serving::api::http::base64_text::Encoded;

impl ReserveAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::reserve_response::Outcome) -> Option<Self> {
        use v1::reserve_response::Outcome;
        Some(match outcome {
            Outcome::Granted(grant) => Self::Granted(granted(grant)?),
            Outcome::Replay(stored) => Self::Replay(replay(stored)?),
            Outcome::Mismatch(_) => Self::Mismatch,
            Outcome::OtherCaller(v1::OtherCaller { advice, digest_fields }) => Self::OtherCaller {
                advice: (!advice.is_empty()).then_some(advice),
                digest_fields: (!digest_fields.is_empty()).then_some(digest_fields),
            },
            Outcome::InProgress(in_progress) => Self::InProgress { retry_after_ms: in_progress.retry_after_ms },
            Outcome::OutcomeUnknown(unknown) => {
                Self::OutcomeUnknown { attempt: unknown.attempt, checkpoint: unknown.checkpoint.map(checkpoint) }
            }
            Outcome::InDoubt(doubt) => Self::InDoubt { retry_after_ms: doubt.retry_after_ms },
            Outcome::Superseded(superseded) => Self::Superseded { epoch: superseded.epoch },
            Outcome::Expired(_) => Self::Expired,
            Outcome::Limited(v1::Limited { limit, retry_after_ms, quota, window_s }) => {
                Self::Limited { limit, retry_after_ms, quota, window_s }
            }
        })
    }
}

pub(in crate::serving::api::http) fn replay(replay: v1::Replay) -> Option<Replay> {
    Some(Replay {
        envelope: envelope(replay.envelope?)?,
        completed_at_unix_ms: replay.completed_at_unix_ms,
        expires_at_unix_ms: replay.expires_at_unix_ms,
        fencing: fencing(replay.fencing?),
        fencing_token: fencing_text(replay.fencing?),
    })
}

impl PeekAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::peek_response::Outcome) -> Option<Self> {
        use v1::peek_response::Outcome;
        Some(match outcome {
            Outcome::Replay(stored) => Self::Replay(replay(stored)?),
            Outcome::Mismatch(_) => Self::Mismatch,
            Outcome::OtherCaller(_) => Self::OtherCaller,
            Outcome::InUse(_) => Self::InUse,
            Outcome::Unused(v1::Unused { confirmed, healthy, released }) => {
                Self::Unused { confirmed, healthy, released }
            }
        })
    }
}

impl CompleteAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::complete_response::Outcome) -> Option<Self> {
        let v1::complete_response::Outcome::Completed(completed) = outcome;
        let recorded = match completed.recorded() {
            v1::Recorded::Unspecified => return None,
            v1::Recorded::Answer => Recorded::Answer,
            v1::Recorded::Repeated => Recorded::Repeated,
            v1::Recorded::Late => Recorded::Late,
        };
        Some(Self::Completed { recorded, expires_at_unix_ms: completed.expires_at_unix_ms })
    }
}

impl ReleaseAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::release_response::Outcome) -> Option<Self> {
        use v1::release_response::Outcome;
        Some(match outcome {
            Outcome::Released(_) => Self::Released,
            Outcome::StaleToken(stale) => Self::StaleToken { state: key_state(stale.state())? },
        })
    }
}

impl ExtendAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::extend_response::Outcome) -> Option<Self> {
        use v1::extend_response::Outcome;
        Some(match outcome {
            Outcome::Extended(v1::Extended { lease_ms }) => Self::Extended { lease_ms },
            Outcome::StaleToken(stale) => Self::StaleToken { state: key_state(stale.state())? },
        })
    }
}

impl CheckpointAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::checkpoint_response::Outcome) -> Option<Self> {
        use v1::checkpoint_response::Outcome;
        Some(match outcome {
            Outcome::Checkpointed(_) => Self::Checkpointed,
            Outcome::StaleToken(stale) => Self::StaleToken { state: key_state(stale.state())? },
        })
    }
}

impl ClaimAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::claim_response::Outcome) -> Option<Self> {
        use v1::claim_response::Outcome;
        Some(match outcome {
            Outcome::Claimed(claimed) => Self::Claimed(Claimed {
                grant: granted(claimed.grant?)?,
                endpoint: claimed.endpoint,
                fingerprint_version: claimed.fingerprint_version,
                fingerprint: hex::encode(&claimed.fingerprint),
            }),
            Outcome::NotClaimable(not) => Self::NotClaimable { state: key_state(not.state())? },
            Outcome::Limited(v1::Limited { limit, retry_after_ms, .. }) => Self::Limited { limit, retry_after_ms },
        })
    }
}

impl ResolveAnswer {
    pub(in crate::serving::api::http) fn from_outcome(outcome: v1::resolve_response::Outcome) -> Option<Self> {
        use v1::resolve_response::Outcome;
        Some(match outcome {
            Outcome::Resolved(resolved) => Self::Resolved { state: key_state(resolved.state())? },
            Outcome::StaleToken(stale) => Self::StaleToken { state: key_state(stale.state())? },
        })
    }
}

impl KeyAnswer {
    pub(in crate::serving::api::http) fn from_record(key: &RecordKey, record: v1::Record) -> Option<Self> {
        Some(Self {
            tenant: key.tenant.as_str().to_owned(),
            key: key.key.as_str().to_owned(),
            state: key_state(record.state())?,
            endpoint: record.endpoint,
            fingerprint_version: record.fingerprint_version,
            fingerprint: hex::encode(&record.fingerprint),
            fencing: record.fencing.map(fencing),
            fencing_token: record.fencing.map(fencing_text),
            attempt: record.attempt,
            lease_ms: record.lease_ms,
            retention_ms: record.retention_ms,
            envelope: record.envelope.and_then(envelope),
            completed_at_unix_ms: nonzero(record.completed_at_unix_ms),
            expires_at_unix_ms: nonzero(record.expires_at_unix_ms),
            checkpoint: record.checkpoint.map(checkpoint),
            history: record.history.into_iter().map(event).collect::<Option<_>>()?,
            history_dropped: record.history_dropped,
            began_at_unix_ms: nonzero(record.began_at_unix_ms),
            cause: nonempty(record.cause),
            path: nonempty(record.path),
            correlation_id: nonempty(record.correlation_id),
            revision: record.revision,
            delivery: record.delivery.map(|kept| delivery(*kept)),
            acknowledged: record.acknowledged.then_some(true),
            other_caller: (!record.other_caller.is_empty()).then_some(record.other_caller),
        })
    }
}

fn granted(grant: v1::Granted) -> Option<Granted> {
    Some(Granted {
        token: grant.token,
        fencing: fencing(grant.fencing?),
        fencing_token: fencing_text(grant.fencing?),
        start_within_ms: grant.start_within_ms,
        finish_within_ms: grant.finish_within_ms,
        lease_ms: grant.lease_ms,
        attempt: grant.attempt,
        checkpoint: grant.checkpoint.map(checkpoint),
        possible_duplicate: grant.possible_duplicate,
        repeated: grant.repeated,
        holds: grant.holds,
    })
}

pub(in crate::serving::api::http) fn envelope(envelope: v1::Envelope) -> Option<Envelope> {
    let status = u16::try_from(envelope.status).ok()?;
    Some(Envelope { status, headers: pairs(envelope.headers), body_base64: Encoded(envelope.body) })
}

fn delivery(v1::Request { method, path, headers, body, .. }: v1::Request) -> Delivery {
    Delivery { method, path, headers: pairs(headers), body_base64: Encoded(body) }
}

fn pairs(headers: Vec<v1::Header>) -> Vec<(String, String)> {
    headers.into_iter().map(|header| (header.name, latin1(&header.value))).collect()
}

pub(in crate::serving::api::http) fn fencing(token: v1::FencingToken) -> FencingToken {
    FencingToken { epoch: token.epoch, sequence: token.sequence }
}

pub(in crate::serving::api::http) fn fencing_text(token: v1::FencingToken) -> String {
    format!("{}.{}", token.epoch, token.sequence)
}

/// A text in a message, where the empty one means none.
pub(in crate::serving::api::http) fn nonempty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

fn checkpoint(checkpoint: v1::CheckpointData) -> Checkpoint {
    Checkpoint { name: checkpoint.name, data_base64: Encoded(checkpoint.data) }
}

pub(in crate::serving::api::http) fn key_state(state: v1::KeyState) -> Option<KeyState> {
    match state {
        v1::KeyState::Unspecified => None,
        v1::KeyState::Absent => Some(KeyState::Absent),
        v1::KeyState::Held => Some(KeyState::Held),
        v1::KeyState::Lapsed => Some(KeyState::Lapsed),
        v1::KeyState::OutcomeUnknown => Some(KeyState::OutcomeUnknown),
        v1::KeyState::Released => Some(KeyState::Released),
        v1::KeyState::Completed => Some(KeyState::Completed),
    }
}

fn event(event: v1::Event) -> Option<Event> {
    let v1::Event { at_unix_ms, kind, fencing: token, detail } = event;
    Some(Event { at_unix_ms, kind, fencing: fencing(token?), fencing_token: fencing_text(token?), detail })
}

/// A time in a message, where 0 means none.
pub(in crate::serving::api::http) fn nonzero(unix_ms: u64) -> Option<u64> {
    (unix_ms > 0).then_some(unix_ms)
}

impl From<&KeyLocation> for Epoch {
    fn from(place: &KeyLocation) -> Self {
        Self {
            home: place.home.as_str().to_owned(),
            partition: place.partition.0,
            epoch: place.epoch.0,
            position: place.position,
            leader: place.leader,
        }
    }
}

impl TopologyAnswer {
    pub(in crate::serving::api::http) fn new(topology: Topology, healthy: bool) -> Self {
        let nodes = topology.nodes.into_iter().map(|(node_id, address)| TopologyNode { node_id, address });
        Self { partitions: topology.leaders.len(), nodes: nodes.collect(), leaders: topology.leaders, healthy }
    }
}

impl From<status::Status> for StatusAnswer {
    fn from(status: status::Status) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION"),
            commit: telemetry::commit(),
            cluster_id: status.cluster_id,
            node_id: status.node_id,
            region: status.region.as_str().to_owned(),
            partitions: status.partitions,
            groups: status.groups.into_iter().map(GroupStatus::from).collect(),
            free_disk_bytes: status.free_disk_bytes,
            refusing: status.refusing,
            health: status.health.into(),
        }
    }
}

impl From<status::GroupStatus> for GroupStatus {
    fn from(group: status::GroupStatus) -> Self {
        let (state, reason) = group_state(&group.state);
        Self {
            partition: group.partition.0,
            state,
            reason: reason.to_owned(),
            role: group.role.name(),
            leader_node_id: group.leader,
            term: group.term,
            last_log_index: group.last_log_index,
            applied_index: group.applied_index,
            snapshot_index: group.snapshot_index,
            purged_index: group.purged_index,
            log_time_unix_ms: group.log_time.unix_ms(),
            clock_held: group.clock_held,
            keys_in_progress: group.keys_in_progress,
        }
    }
}

/// The value of a header, with one character for each byte, so that no byte is lost.
fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}
