//! `holdfast ctl members`: shows and changes the nodes of a region.

use holdfast_client::proto::v1;
use serde_json::json;

use crate::cli::client::{NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::ctl::actor_args::OptionalSignatureArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// What to do about the members. Without a command: show them.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A change is checked for every partition before the first one is changed. If it fails midway, repeat it: it continues \
where it stopped.")]
pub(super) struct Members {
    #[command(subcommand)]
    change: Option<MembersCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum MembersCommand {
    /// Make a learner a voter of every partition, once it has caught up
    Promote {
        /// Number of the learner
        #[arg(value_name = "NODE")]
        node_id: u64,
        #[command(flatten)]
        signed: OptionalSignatureArgs,
    },
    /// Remove a member from every partition
    Remove {
        /// Number of the member
        #[arg(value_name = "NODE")]
        node_id: u64,
        #[command(flatten)]
        signed: OptionalSignatureArgs,
    },
    /// Replace a member by a learner, which becomes a voter, in one step
    Replace {
        /// Number of the member that is removed
        #[arg(value_name = "NODE")]
        node_id: u64,
        /// Number of the learner that becomes a voter
        #[arg(long, value_name = "NODE")]
        with: u64,
        #[command(flatten)]
        signed: OptionalSignatureArgs,
    },
}

/// Changes the members, if requested, and prints them.
pub(super) async fn run(node: &NodeConnection, output: Output, members: Members) -> Result<Exit, CommandError> {
    let Some(change) = members.change.map(request) else {
        let response = list(node).await?;
        return output.print(&text(&response), &document(&response));
    };
    let other = remaining_node(node, change.remove_node_id).await;
    let node = other.as_ref().unwrap_or(node);
    node.response(node.admin().change_members(change).await)?;
    match list(node).await {
        Ok(response) => output.print(&text(&response), &document(&response)),
        Err(_) => output.print(
            "the members are changed, and this node no longer answers: see `holdfast ctl members` at another\n",
            &json!({ "changed": true }),
        ),
    }
}

async fn list(node: &NodeConnection) -> Result<v1::MembersResponse, CommandError> {
    node.response(node.admin().members(v1::MembersRequest {}).await)
}

/// Connects to another voter if `node` is the one to remove: that one stops, and may never learn the new members.
async fn remaining_node(node: &NodeConnection, removed: u64) -> Option<NodeConnection> {
    // The rights of the socket do not apply at another node.
    if removed == 0 || node.address.socket_path().is_some() {
        return None;
    }
    let own = status(node).await.filter(|own| own.node_id == removed)?;
    let members = list(node).await.ok()?.members;
    for member in members.iter().filter(|member| member.node_id != removed && member.reachable && member.voter_of > 0) {
        // Behind a tunnel, the reported address may be that of something else.
        if let Ok(other) = node.open_other(&member.api, super::CHANGE_TIMEOUT).await
            && status(&other).await.is_some_and(|its| its.cluster_id == own.cluster_id && its.node_id == member.node_id)
        {
            return Some(other);
        }
    }
    None
}

async fn status(node: &NodeConnection) -> Option<v1::StatusResponse> {
    let answer = tokio::time::timeout(RESPONSE_TIMEOUT, node.admin().status(v1::StatusRequest::default())).await;
    Some(answer.ok()?.ok()?.into_inner())
}

fn request(change: MembersCommand) -> v1::ChangeMembersRequest {
    let (promote_node_id, remove_node_id, signed) = match change {
        MembersCommand::Promote { node_id, signed } => (node_id, 0, signed),
        MembersCommand::Remove { node_id, signed } => (0, node_id, signed),
        MembersCommand::Replace { node_id, with, signed } => (with, node_id, signed),
    };
    v1::ChangeMembersRequest { promote_node_id, remove_node_id, signature: Some(signed.signature()) }
}

/// The role of a member over all partitions. After a change that stopped midway it is "in between".
fn role(member: &v1::Member, partitions: u32) -> &'static str {
    match (member.voter_of, member.learner_of) {
        (voter, _) if voter == partitions => "voter",
        (0, learner) if learner == partitions => "learner",
        (_, _) => "in between",
    }
}

fn text(response: &v1::MembersResponse) -> String {
    let heads = ["node", "role", "votes in", "learns in", "leads", "behind", "reachable", "api", "peers"];
    let rows = response.members.iter().map(|member| {
        [
            member.node_id.to_string(),
            role(member, response.partitions).to_owned(),
            member.voter_of.to_string(),
            member.learner_of.to_string(),
            member.leader_of.to_string(),
            member.behind.map_or_else(|| "unknown".to_owned(), output::count),
            if member.reachable { "yes" } else { "no" }.to_owned(),
            or_dash(&member.api),
            or_dash(&member.peer),
        ]
    });
    output::table(heads, rows)
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

fn document(response: &v1::MembersResponse) -> serde_json::Value {
    let members = response.members.iter().map(|member| {
        json!({
            "node_id": member.node_id,
            "role": role(member, response.partitions),
            "voter_of": member.voter_of,
            "learner_of": member.learner_of,
            "leader_of": member.leader_of,
            "behind": member.behind,
            "reachable": member.reachable,
            "api": member.api,
            "peer": member.peer,
        })
    });
    json!({ "partitions": response.partitions, "members": members.collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_a_voter_when_it_votes_in_every_partition() {
        let member = |voter_of, learner_of| v1::Member { voter_of, learner_of, ..v1::Member::default() };
        assert_eq!(role(&member(16, 0), 16), "voter");
        assert_eq!(role(&member(0, 16), 16), "learner");
        for between in [member(15, 1), member(0, 3), member(0, 0), member(3, 0)] {
            assert_eq!(role(&between, 16), "in between");
        }
        let members = vec![v1::Member { node_id: 4, behind: Some(12_345), ..member(0, 16) }];
        let response = v1::MembersResponse { partitions: 16, members };
        let table = text(&response);
        assert!(table.contains("learner") && table.contains("12,345") && table.contains("no"), "{table}");
        assert_eq!(document(&response)["members"][0]["behind"], 12_345);
    }

    #[test]
    fn a_replacement_is_one_change() {
        let signed = OptionalSignatureArgs::of("ada", "its disk fails");
        let replace = request(MembersCommand::Replace { node_id: 2, with: 4, signed });
        assert_eq!((replace.promote_node_id, replace.remove_node_id), (4, 2));
        let signature = replace.signature.unwrap_or_default();
        assert_eq!((signature.actor.as_str(), signature.reason.as_str()), ("ada", "its disk fails"));
    }
}
