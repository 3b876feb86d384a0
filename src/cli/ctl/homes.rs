//! `holdfast ctl homes` and `home`: shows the acting region of each home, and moves homes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_client::proto::v1;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::base::time::Span;
use crate::base::{clock, limits};
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::ctl::registration::{exposure_document, exposure_text};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// Polling interval while a home moves.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for the response of each other node of the region.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Commands for one home.
#[derive(Debug, clap::Subcommand)]
pub(super) enum HomeCommand {
    /// Move a home to another region, which becomes its preferred region.
    ///
    /// Calls wait for a few round trips between the regions. None is refused, and no key is in doubt. If the acting
    /// region is lost, the new one takes over once the home lease has expired. The preferred region takes the home back
    /// when it returns after a loss.
    Move {
        /// Name of the home
        home: String,

        /// Region that is to act for the home
        #[arg(long, value_name = "REGION")]
        to: String,

        /// How long to wait for the move, such as 90s. If it takes longer, it continues without the command
        #[arg(long, value_name = "DURATION", default_value = "60s")]
        wait: Span,

        #[command(flatten)]
        signed: SignatureArgs,
    },
    /// Make every key of a home `global`, or leave that to the policies.
    ///
    /// Grants and outcomes of a `global` key are committed by a majority of the regions before they are returned. That
    /// takes a round trip between regions, and no key is in doubt when a region is lost.
    Consistency {
        /// Name of the home
        home: String,

        /// `global`: every key; `policy`: the keys of endpoints whose policy says so
        #[arg(value_name = "global|policy")]
        what: ConsistencyScope,

        #[command(flatten)]
        signed: SignatureArgs,
    },
}

/// Which keys are `global`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ConsistencyScope {
    /// Every key is `global`
    Global,
    /// The policy of each endpoint decides
    Policy,
}

/// Changes a home.
pub(super) async fn run(node: &NodeConnection, output: Output, command: HomeCommand) -> Result<Exit, CommandError> {
    match command {
        HomeCommand::Move { home, to, wait, signed } => {
            let signature = Some(signed.signature()?);
            let request = v1::MoveHomeRequest { signature, home: home.clone(), region: to.clone() };
            node.response(node.admin().move_home(request).await)?;
            wait_for_move(node, output, (&home, &to), wait).await
        }
        HomeCommand::Consistency { home, what, signed } => {
            let (signature, global) = (Some(signed.signature()?), what == ConsistencyScope::Global);
            let request = v1::SetHomeConsistencyRequest { signature, home: home.clone(), global };
            node.response(node.admin().set_home_consistency(request).await)?;
            let text = match what {
                ConsistencyScope::Global => format!("every key of home {home} is now global\n"),
                ConsistencyScope::Policy => format!("policies now set the consistency of home {home}\n"),
            };
            output.print(&text, &json!({ "home": home, "global": global }))
        }
    }
}

/// Waits until all partitions of a home have moved to a region. Exits with 1 if they have not in time.
async fn wait_for_move(
    node: &NodeConnection,
    output: Output,
    (home, to): (&str, &str),
    wait: Span,
) -> Result<Exit, CommandError> {
    let until = clock::monotonic().plus(Duration::from_millis(wait.ms()));
    let homes = loop {
        let mut homes = node.response(node.admin().homes(v1::HomesRequest {}).await)?.homes;
        homes.retain(|status| status.home == home);
        if homes.iter().all(|status| status.acting == to) || clock::monotonic() >= until {
            break homes;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let remaining = homes.iter().filter(|status| status.acting != to).count();
    let text = match remaining {
        0 => format!("region {to} now acts for home {home}\n"),
        _ => format!(
            "{}{remaining} partitions have not moved yet. They move when region {to} is reachable, no older epoch is \
             in doubt, and the home lease of a lost region has expired\n\
             a partition that has a new leader in {to}, as after a restart, waits {} s first\n",
            text(&homes),
            limits::FAILBACK_AFTER_MS / 1_000
        ),
    };
    output.print(&text, &json!({ "homes": homes_document(&homes) }))?;
    Ok(if remaining == 0 { Exit::Ok } else { Exit::Failed })
}

/// Prints the acting region of each home. Exits with 1 if keys are in doubt, or a home has no lease.
pub(super) async fn show(node: &NodeConnection, output: Output) -> Result<Exit, CommandError> {
    let v1::HomesResponse { mut homes, exposure, remote_leases } =
        node.response(node.admin().homes(v1::HomesRequest {}).await)?;
    add_remote_leases(&mut homes, &remote_leases);
    let homes = complete_homes(node, homes).await?;
    if homes.is_empty() && has_several_regions(node).await? {
        let text = "this node knows no acting region yet: the cluster is starting, or the node has reached no majority of \
            the regions since its start. See `holdfast ctl status`\n";
        output.print(text, &json!({ "homes": [], "exposure": null }))?;
        return Ok(Exit::Failed);
    }
    let note = exposure.as_ref().map(exposure_text).unwrap_or_default();
    let document = json!({ "homes": homes_document(&homes), "exposure": exposure.as_ref().map(exposure_document) });
    output.print(&format!("{}{note}", text(&homes)), &document)?;
    Ok(if homes.iter().any(needs_attention) { Exit::Failed } else { Exit::Ok })
}

/// Whether the cluster was created with several regions, or a second one has joined.
async fn has_several_regions(node: &NodeConnection) -> Result<bool, CommandError> {
    let regions = node.response(node.admin().regions(v1::RegionsRequest {}).await)?.regions;
    let is_member =
        |region: &&v1::RegionStatus| region.state() == v1::RegionState::Serves && region.missing_ids.is_empty();
    Ok(regions.iter().filter(is_member).count() > 1)
}

fn add_remote_leases(homes: &mut [v1::HomeStatus], leases: &[v1::RemoteLease]) {
    for status in homes {
        if let Some(lease) =
            leases.iter().find(|lease| lease.partition == status.partition && lease.home == status.home)
        {
            status.lease_left_ms = lease.lease_left_ms;
            status.unshipped = lease.unshipped;
            status.unshipped_ms = lease.unshipped_ms;
        }
    }
}

fn needs_attention(home: &v1::HomeStatus) -> bool {
    has_no_lease(home) || home.ended.iter().any(|ended| !ended.lost)
}

/// Completes one node's reports on the homes. The remaining lease and the replication lag are known only to the leader
/// of the partition in the acting region, so all nodes of the region are queried.
async fn complete_homes(
    node: &NodeConnection,
    mut reports: Vec<v1::HomeStatus>,
) -> Result<Vec<v1::HomeStatus>, CommandError> {
    let mut queries = JoinSet::new();
    for other in node.response(node.reservations().topology(v1::TopologyRequest {}).await)?.nodes {
        queries.spawn(fetch_homes_of_node(node.clone(), other.address));
    }
    while let Some(more) = queries.join_next().await {
        reports.extend(more.unwrap_or_default());
    }
    let mut all = BTreeMap::new();
    for status in reports {
        let known = all.entry((status.partition, status.home.clone())).or_insert_with(|| status.clone());
        if completeness(&status) > completeness(known) {
            *known = status;
        }
    }
    Ok(all.into_values().collect())
}

/// Returns the status of the homes as one node reports it; empty, with a warning, if it does not.
async fn fetch_homes_of_node(first: NodeConnection, address: String) -> Vec<v1::HomeStatus> {
    let query = async {
        let node = first.open_other(&address, NODE_TIMEOUT).await.ok()?;
        Some(node.admin().homes(v1::HomesRequest {}).await.ok()?.into_inner().homes)
    };
    timeout(NODE_TIMEOUT, query).await.ok().flatten().unwrap_or_else(|| {
        output::emit_stderr(&format!("warning: the node at {address} is unreachable or refuses this caller: leases and lag of the partitions that it leads may be missing"));
        Vec::new()
    })
}

/// Orders the reports of two nodes on a home: the greater one is more complete.
fn completeness(home: &v1::HomeStatus) -> (u64, u64, u64, Reverse<u64>) {
    (home.epoch, home.lease_left_ms, home.unshipped, Reverse(home.lease_over_ms))
}

/// Whether no region holds the lease of a home, as far as this region knows.
fn has_no_lease(home: &v1::HomeStatus) -> bool {
    home.lease_left_ms == 0 && home.lease_over_ms > 0
}

fn homes_document(homes: &[v1::HomeStatus]) -> serde_json::Value {
    let ended = |ended: &v1::EndedEpoch| json!({ "epoch": ended.epoch, "region": ended.region, "lost": ended.lost });
    let home = |home: &v1::HomeStatus| {
        json!({
            "home": home.home,
            "partition": home.partition,
            "acting": home.acting,
            "epoch": home.epoch,
            "ended": home.ended.iter().map(ended).collect::<Vec<_>>(),
            "lease_left_ms": home.lease_left_ms,
            "lease_over_ms": home.lease_over_ms,
            "unshipped": home.unshipped,
            "unshipped_ms": home.unshipped_ms,
            "global": home.global,
            "policy_revision": home.policy_revision,
            "changing": home.changing,
        })
    };
    homes.iter().map(home).collect()
}

fn text(homes: &[v1::HomeStatus]) -> String {
    if homes.is_empty() {
        return "the cluster has a single region, which acts for every home\n".to_owned();
    }
    let rows = homes.iter().map(|home| {
        let ended = |ended: &v1::EndedEpoch| {
            let note = if ended.lost { ", declared lost" } else { "" };
            format!("epoch {} of {}{note}", ended.epoch, ended.region)
        };
        let lease_left = match home.lease_left_ms {
            0 if has_no_lease(home) => format!("none for {} ms", home.lease_over_ms),
            0 => "-".to_owned(),
            left_ms => format!("{left_ms} ms"),
        };
        let unshipped = match home.unshipped {
            // The node that has the number was not reached.
            0 if home.lease_left_ms == 0 => "-".to_owned(),
            0 => "0".to_owned(),
            changes => format!("{changes} for {} ms", home.unshipped_ms),
        };
        [
            home.home.clone(),
            home.partition.to_string(),
            home.acting.clone(),
            home.epoch.to_string(),
            lease_left,
            unshipped,
            home.ended.iter().map(ended).collect::<Vec<_>>().join("; "),
        ]
    });
    let table = output::table(["home", "partition", "acting", "epoch", "lease left", "unshipped", "in doubt"], rows);
    match homes.iter().filter(|home| home.changing).count() {
        0 => table,
        changing => format!(
            "{table}\n{changing} of these change the consistency of endpoints in the next epoch, once no key is in \
             doubt\n"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_home_without_a_lease_is_reported_unless_another_node_knows_of_one() {
        let without = v1::HomeStatus { lease_over_ms: 4_000, ..v1::HomeStatus::default() };
        let held_elsewhere = v1::HomeStatus::default();
        assert!(needs_attention(&without) && !needs_attention(&held_elsewhere));
        assert!(completeness(&held_elsewhere) > completeness(&without));
        assert!(text(&[without]).contains("none for 4000 ms"));
    }
}
