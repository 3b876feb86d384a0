//! Converts the state of the node and of its region into gRPC messages. Responses of calls on keys come from the router
//! as messages.

use std::time::Duration;

use holdfast_client::proto::v1;

use crate::base::limits;
use crate::base::telemetry;
use crate::region::Topology;
use crate::region::admin::homes::{HomeStatus, StreamStatus};
use crate::region::admin::status::{GroupState, GroupStatus, Status};
use crate::rules::multi_region::state::UnsettledEpoch;

pub(super) fn status(status: Status) -> v1::StatusResponse {
    v1::StatusResponse {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: status.cluster_id,
        node_id: status.node_id,
        region: status.region.as_str().to_owned(),
        partitions: u32::from(status.partitions),
        groups: status.groups.into_iter().map(group).collect(),
        free_disk_bytes: status.free_disk_bytes,
        refusing: status.refusing.unwrap_or_default(),
        commit: telemetry::commit().to_owned(),
        health: Some(super::health::encode(status.health)),
        ..v1::StatusResponse::default()
    }
}

/// A group's state in one word, and why it stopped if it did.
pub(super) fn group_state(state: &GroupState) -> (&'static str, &str) {
    match state {
        GroupState::Serving => ("serving", ""),
        GroupState::Stopped(reason) => ("stopped", reason),
    }
}

/// The nodes of the region, and the leader of each partition.
pub(super) fn topology(topology: Topology, is_healthy: bool) -> v1::TopologyResponse {
    let nodes = topology.nodes.into_iter().map(|(node_id, address)| v1::TopologyNode { node_id, address });
    v1::TopologyResponse {
        partitions: u32::try_from(topology.leaders.len()).unwrap_or(u32::MAX),
        nodes: nodes.collect(),
        leaders: topology.leaders.into_iter().map(Option::unwrap_or_default).collect(),
        healthy: Some(is_healthy),
    }
}

/// Status of a home in one partition.
pub(crate) fn home(status: HomeStatus) -> v1::HomeStatus {
    let HomeStatus {
        name,
        partition,
        home,
        lease_left,
        lease_expired_for,
        replication_lag: unshipped,
        revision,
        is_consistency_changing: is_changing,
    } = status;
    let (unshipped, age) = unshipped.unwrap_or_default();
    let ended = |ended: &UnsettledEpoch| v1::EndedEpoch {
        epoch: ended.epoch.0,
        region: ended.region.to_string(),
        lost: ended.lost.is_some(),
        ended_at_unix_ms: ended.ended_at.unix_ms(),
        global: home.is_wholly_global(ended.epoch),
    };
    v1::HomeStatus {
        home: name.to_string(),
        partition: u32::from(partition.0),
        acting: home.acting.to_string(),
        epoch: home.epoch.0,
        ended: home.ended.iter().map(ended).collect(),
        lease_left_ms: long_millis(lease_left),
        unshipped,
        unshipped_ms: long_millis(age),
        global: home.global_since.is_some(),
        policy_revision: revision,
        changing: is_changing,
        lease_over_ms: long_millis(lease_expired_for),
    }
}

/// The streams of all partitions, as many as fit one response.
pub(super) fn streams(all: Vec<StreamStatus>) -> v1::StreamsResponse {
    let more = all.len() > limits::MAX_STREAMS_LISTED;
    let stream = |StreamStatus { id, partition, merged: known, written, is_sealed }| v1::StreamStatus {
        home: id.home.to_string(),
        partition: u32::from(partition.0),
        epoch: id.epoch.0,
        region: id.region.to_string(),
        known,
        written,
        sealed: is_sealed,
    };
    v1::StreamsResponse { streams: all.into_iter().take(limits::MAX_STREAMS_LISTED).map(stream).collect(), more }
}

fn long_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn group(group: GroupStatus) -> v1::GroupStatus {
    let (state, reason) = group_state(&group.state);
    v1::GroupStatus {
        partition: u32::from(group.partition.0),
        state: state.to_owned(),
        reason: reason.to_owned(),
        term: group.term,
        last_log_index: group.last_log_index,
        applied_index: group.applied_index,
        snapshot_index: group.snapshot_index,
        purged_index: group.purged_index,
        log_time_unix_ms: group.log_time.unix_ms(),
        clock_held: group.clock_held,
        keys_in_progress: group.keys_in_progress,
        role: group.role.name().to_owned(),
        leader_node_id: group.leader.unwrap_or_default(),
    }
}
