//! `holdfast ctl upgrade`: shows which program every node runs, and activates the newest version of the cluster.

use holdfast_client::proto::v1;
use serde_json::json;

use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// What to do about the version. Without a command: show it.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
To upgrade a cluster, replace the program node by node. Until `finish`, each node can return to the program before.")]
pub(super) struct Upgrade {
    #[command(subcommand)]
    command: Option<UpgradeCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum UpgradeCommand {
    /// Activate the newest version of the cluster, once the program of every node knows it. There is no way back
    Finish {
        #[command(flatten)]
        signed: SignatureArgs,
    },
}

/// Activates the newest version, if requested, and prints the versions. Exits with 1 if a node has not recorded a newly
/// activated version yet.
pub(super) async fn run(node: &NodeConnection, output: Output, upgrade: Upgrade) -> Result<Exit, CommandError> {
    let (response, finishes) = match upgrade.command {
        None => (node.response(node.admin().upgrade(v1::UpgradeRequest {}).await)?, false),
        Some(UpgradeCommand::Finish { signed }) => {
            let request = v1::FinishUpgradeRequest { signature: Some(signed.signature()?) };
            (node.response(node.admin().finish_upgrade(request).await)?, true)
        }
    };
    let is_recorded = response.nodes.iter().all(|node| node.recorded_version >= response.newest_version);
    let exit = output.print(&text(&response), &document(&response))?;
    Ok(if finishes && !is_recorded { Exit::Failed } else { exit })
}

/// What the operator can do next.
fn next_step(response: &v1::UpgradeResponse) -> String {
    let v1::UpgradeResponse { active_version, newest_version, nodes } = response;
    let count = |of: &dyn Fn(&&v1::NodeVersion) -> bool| nodes.iter().filter(of).count();
    let unready = count(&|node| !node.reachable || node.newest_version < *newest_version);
    let unrecorded = count(&|node| node.recorded_version < *active_version);
    if active_version >= newest_version {
        return match unrecorded {
            0 => "every node has recorded the active version".to_owned(),
            _ => format!(
                "{unrecorded} nodes have not recorded the active version yet: keep their program, and look again"
            ),
        };
    }
    match unready {
        0 => format!("every node knows version {newest_version}: `holdfast ctl upgrade finish` activates it"),
        _ => format!("version {newest_version} can be activated once {unready} more nodes run a program that knows it"),
    }
}

fn text(response: &v1::UpgradeResponse) -> String {
    let heads = ["node", "region", "program", "knows up to", "recorded"];
    let rows = response.nodes.iter().map(|node| {
        let known = |text: String| if node.reachable { text } else { "no reply".to_owned() };
        [
            node.node_id.to_string(),
            node.region.clone(),
            known(node.program.clone()),
            known(node.newest_version.to_string()),
            known(node.recorded_version.to_string()),
        ]
    });
    let table = output::table(heads, rows);
    format!("active version: {}\n{table}\n{}\n", response.active_version, next_step(response))
}

fn document(response: &v1::UpgradeResponse) -> serde_json::Value {
    let nodes = response.nodes.iter().map(|node| {
        json!({
            "node_id": node.node_id,
            "region": node.region,
            "reachable": node.reachable,
            "program": node.program,
            "newest_version": node.newest_version,
            "recorded_version": node.recorded_version,
        })
    });
    json!({
        "active_version": response.active_version,
        "newest_version": response.newest_version,
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_step_follows_from_the_nodes() {
        let node = |newest_version, recorded_version| v1::NodeVersion {
            reachable: newest_version > 0,
            newest_version,
            recorded_version,
            ..v1::NodeVersion::default()
        };
        let step = |active_version, nodes: &[v1::NodeVersion]| {
            next_step(&v1::UpgradeResponse { active_version, newest_version: 11, nodes: nodes.to_vec() })
        };
        assert!(step(10, &[node(11, 10), node(11, 10)]).contains("`holdfast ctl upgrade finish`"));
        assert!(step(10, &[node(11, 10), node(10, 10), node(0, 0)]).contains("2 more nodes"));
        assert!(step(11, &[node(11, 11), node(11, 10)]).contains("1 nodes have not recorded"));
        assert!(step(11, &[node(11, 11)]).contains("every node has recorded"));
    }
}
