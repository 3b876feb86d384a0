//! Moves a home as an operator does, and says why a move has not ended.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::base::limits::FAILBACK_AFTER_MS;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::{clock, harness};

/// Actor and reason of all operator commands.
pub(crate) const SIGNATURE_FLAGS: [&str; 4] = ["--actor", "chaos", "--reason", "a drill"];
/// Deadline for a move once all regions serve.
const DEADLINE: Duration = Duration::from_secs(150);
/// How long each request waits. Another move may have replaced it by then, so it is requested again.
const WAIT: &str = "15s";
/// A new leader requests no home for this long, and most faults leave new leaders. A move that is reported earlier would
/// look stuck although it waits by design.
const HOLD_OFF: Duration = Duration::from_millis(FAILBACK_AFTER_MS);
/// What nodes log when a move has to wait again: a new leader in the preferred region, or a failed step with its cause.
const SETBACKS: [&str; 2] = ["serving a partition", "the switchover of a home failed"];

pub(crate) fn move_command<'a>(home: &'a str, to: &'a str) -> Vec<&'a str> {
    [&["home", "move", home, "--to", to, "--wait", WAIT][..], &SIGNATURE_FLAGS].concat()
}

/// Moves a home to a region. A late move is reported with the state of each partition, and what has delayed it.
pub(crate) async fn move_home(cluster: &mut Cluster, home: &str, to: &str) -> anyhow::Result<()> {
    let (began, earlier) = (clock::now(), setbacks(cluster));
    let node = *cluster.running().first().context("no node is running")?;
    while let Err(error) = cluster.ctl(node, &move_command(home, to)).await {
        let waited = clock::now().saturating_sub(began);
        if waited > HOLD_OFF {
            let since: Vec<String> = setbacks(cluster).into_iter().filter(|line| !earlier.contains(line)).collect();
            let why = format!(
                "home {home} has not moved after {waited:.0?}: {error:#}\nnew leaders and failed switchovers in that time: {}\n{}",
                since.len(),
                since.join("\n")
            );
            ensure!(waited < DEADLINE, "{why}");
            harness::report(&why);
        }
        sleep(Duration::from_secs(1)).await;
    }
    harness::report(&format!("home {home} has moved to {to} after {:.1?}", clock::now().saturating_sub(began)));
    Ok(())
}

fn setbacks(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for region in cluster.regions() {
        for node in cluster.nodes_of(region) {
            let output = cluster.process(node).map(harness::Node::output).unwrap_or_default();
            let lines = output.lines().filter(|line| SETBACKS.iter().any(|text| line.contains(text)));
            found.extend(lines.map(|line| format!("node {node} of {region}: {line}")));
        }
    }
    found
}
