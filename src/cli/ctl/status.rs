//! `holdfast ctl status`.

use holdfast_client::proto::v1;
use serde_json::json;

use crate::base::humanize;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::health;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// Flags of `holdfast ctl status`.
#[derive(Debug, clap::Args)]
pub(super) struct Status {
    /// Also exit with 1 if any finding is urgent, such as a held key or a node that is down
    #[arg(long)]
    fail_if_urgent: bool,
}

/// Prints the status of the node. Exits with 1 unless it judges itself as well.
pub(super) async fn run(node: &NodeConnection, output: Output, flags: Status) -> Result<Exit, CommandError> {
    let status = node.response(node.admin().status(v1::StatusRequest::default()).await)?;
    let mut text = text(&status);
    if !status.unused_policies.is_empty() {
        text += &unused_policies_note(&humanize::first_of(&status.unused_policies));
    }
    if let Some(limit) = status.max_envelope_body_bytes.filter(|_| !status.capped_policies.is_empty()) {
        text += &format!("\nnote: {}\n", capped_policies_text(&humanize::first_of(&status.capped_policies), limit));
    }
    output.print(&text, &document(&status))?;
    let is_urgent = status.health.iter().flat_map(|health| &health.findings).any(|finding| finding.urgent);
    Ok(if is_healthy(&status) && !(flags.fail_if_urgent && is_urgent) { Exit::Ok } else { Exit::Failed })
}

fn is_healthy(status: &v1::StatusResponse) -> bool {
    status.health.as_ref().is_some_and(|health| health.well)
}

fn text(status: &v1::StatusResponse) -> String {
    let mut summary = health::summary(status);
    if let Some(absence) = status.max_absence_s.map(|seconds| humanize::duration(seconds.saturating_mul(1_000))) {
        summary += &format!("absence      at this load, a member that returns within {absence} needs no snapshot\n");
    }
    let mut text = format!(
        "node         {} in region {}\nversion      {}\ncommit       {}\ncluster      {}\nfree disk    {}\n{summary}\n",
        status.node_id,
        status.region,
        status.version,
        if status.commit.is_empty() { "unknown" } else { &status.commit },
        status.cluster_id,
        output::bytes(status.free_disk_bytes),
    );
    let heads = [
        "partition",
        "state",
        "role",
        "leader",
        "term",
        "last",
        "applied",
        "snapshot",
        "purged",
        "in progress",
        "log time",
    ];
    let rows = status.groups.iter().map(|group| {
        [
            group.partition.to_string(),
            group.state.clone(),
            group.role.clone(),
            leader(group).map_or_else(|| "-".to_owned(), |leader| leader.to_string()),
            group.term.to_string(),
            group.last_log_index.to_string(),
            group.applied_index.to_string(),
            group.snapshot_index.to_string(),
            group.purged_index.to_string(),
            group.keys_in_progress.to_string(),
            output::rfc3339(group.log_time_unix_ms),
        ]
    });
    text.push_str(&output::table(heads, rows));
    for group in &status.groups {
        if !group.reason.is_empty() {
            text.push_str(&format!("\npartition {}: {}\n", group.partition, group.reason));
        }
        if group.clock_held {
            text.push_str(&format!(
                "\npartition {}: the clock is over an hour ahead of log time, so records expire late: if the data is an older \
                 copy, it has lost keys and needs `holdfast restore`. Otherwise check the clock, then \
                 run `holdfast ctl clock accept`\n",
                group.partition
            ));
        }
    }
    text + &health::findings(status)
}

fn unused_policies_note(names: &str) -> String {
    format!(
        "\nnote: No request has got these policies, which hold keys, since they were applied or the nodes started: {names}\n  \
         That is normal for a new policy or a rare endpoint. Otherwise see docs/guides/policies.md#check-what-requests-get\n"
    )
}

/// Says that the limit of a node wins over that of these policies.
pub(super) fn capped_policies_text(names: &str, limit: u64) -> String {
    format!(
        "This node stores bodies of up to {limit} bytes, but response.max_body_bytes allows more in these policies: {names}\n  \
         The retries of a larger response get replay-unavailable. Raise the setting max_envelope_body_bytes on every node"
    )
}

/// The leader, if the node knows it.
fn leader(group: &v1::GroupStatus) -> Option<u64> {
    (group.leader_node_id > 0).then_some(group.leader_node_id)
}

fn document(status: &v1::StatusResponse) -> serde_json::Value {
    let groups: Vec<_> = status.groups.iter().map(group_document).collect();
    json!({
        "version": status.version,
        "commit": (!status.commit.is_empty()).then_some(&status.commit),
        "cluster_id": status.cluster_id,
        "node_id": status.node_id,
        "region": status.region,
        "partitions": status.partitions,
        "free_disk_bytes": status.free_disk_bytes,
        "refusing": (!status.refusing.is_empty()).then_some(&status.refusing),
        "max_absence_s": status.max_absence_s,
        "well": is_healthy(status),
        "health": health::document(status),
        "groups": groups,
    })
}

fn group_document(group: &v1::GroupStatus) -> serde_json::Value {
    json!({
        "partition": group.partition,
        "state": group.state,
        "role": group.role,
        "leader": leader(group),
        "reason": (!group.reason.is_empty()).then_some(&group.reason),
        "term": group.term,
        "last_log_index": group.last_log_index,
        "applied_index": group.applied_index,
        "snapshot_index": group.snapshot_index,
        "purged_index": group.purged_index,
        "log_time_unix_ms": group.log_time_unix_ms,
        "clock_held": group.clock_held,
        "keys_in_progress": group.keys_in_progress,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status() -> v1::StatusResponse {
        let serving = v1::GroupStatus { state: "serving".to_owned(), applied_index: 7, ..v1::GroupStatus::default() };
        v1::StatusResponse { node_id: 3, region: "eu".to_owned(), groups: vec![serving], ..Default::default() }
    }

    #[test]
    fn the_state_of_each_group_is_shown() {
        let mut stopped = status();
        let reason = "restore the file".to_owned();
        stopped.groups.push(v1::GroupStatus {
            partition: 1,
            state: "stopped".to_owned(),
            reason,
            ..Default::default()
        });
        assert!(text(&stopped).contains("partition 1: restore the file"));
        let mut held = status();
        held.groups.iter_mut().for_each(|group| group.clock_held = true);
        assert!(text(&held).contains("ctl clock accept"));
        assert_eq!(document(&held)["groups"][0]["applied_index"], 7);
        let mut led = status();
        led.groups.iter_mut().for_each(|group| (group.role, group.leader_node_id) = ("follower".to_owned(), 2));
        assert_eq!(document(&led)["groups"][0]["leader"], 2);
        assert!(text(&led).contains("follower"));
    }
}
