//! On the leader of the group that has the cluster configuration: adopts a root key that all nodes have, gives tenants
//! their keys, and moves a cleanup on when all nodes have finished its stage. It keeps no state, so any leader continues.
//! A node that lacks the root key logs what it waits for, whether it leads or not.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{POLL, StepError};
use crate::base::humanize::listed;
use crate::base::limits;
use crate::consensus::state_machine::GroupState;
use crate::region::admin::protection::{own_command, own_signature};
use crate::router::Router;
use crate::router::cluster::Cluster;
use crate::router::protection::NodeProtection;
use crate::rules::cluster_config::protection::{Progress, ProtectionChange, RootKeyId, Stage};

/// The nodes that are not known to have a new root key as their first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct AwaitedNodes {
    /// They have another key, or none.
    differing: BTreeSet<u64>,
    /// They do not reply.
    silent: BTreeSet<u64>,
}

impl AwaitedNodes {
    fn of(wanted: RootKeyId, nodes: &[NodeProtection]) -> Self {
        let differs = |node: &&NodeProtection| node.report.is_some_and(|report| report.root_key_id != Some(wanted.0));
        Self {
            differing: nodes.iter().filter(differs).map(|node| node.node_id).collect(),
            silent: nodes.iter().filter(|node| node.report.is_none()).map(|node| node.node_id).collect(),
        }
    }

    /// Whether the new key may be adopted. While the old one works, nothing is gained by locking a node out. Without it
    /// nothing is granted, so a majority goes on, unless a node that runs differs: that one may still have the old key.
    fn permit_change(&self, is_lost: bool, voters: &BTreeSet<u64>) -> bool {
        let has_majority = voters.difference(&self.silent).count() > voters.len() / 2;
        self.differing.is_empty() && (self.silent.is_empty() || is_lost && has_majority)
    }
}

pub(super) async fn run(router: Router, cluster: Arc<Cluster>) {
    let protection = router.region().protection();
    let mut logged = AwaitedNodes::default();
    loop {
        tokio::time::sleep(POLL).await;
        let group = protection.config_group();
        let coordinates = group.leader().leads;
        if coordinates && let Err(error) = step(&router, &cluster).await {
            tracing::debug!(%error, "a change of keys or cleanups failed: it is tried again");
        }
        if coordinates || protection.require_root_key().is_err() {
            log_awaited_nodes(&router, &cluster, &mut logged).await;
        }
    }
}

/// Logs the nodes for which this node's first root key waits, if they are others than the last time.
async fn log_awaited_nodes(router: &Router, cluster: &Cluster, logged: &mut AwaitedNodes) {
    let protection = router.region().protection();
    let wanted = protection.root_keys().first().filter(|first| Some(*first) != protection.active_root_key());
    let Some(root_key) = wanted else { return };
    let awaited = AwaitedNodes::of(root_key, &cluster.protection_reports().await);
    if awaited != *logged && awaited != AwaitedNodes::default() {
        let nodes_without_it = listed(&awaited.differing);
        let silent_nodes = listed(&awaited.silent);
        match protection.require_root_key() {
            Ok(()) => {
                tracing::warn!(%root_key, nodes_without_it, silent_nodes, "the new root key is not used until all nodes have it")
            }
            Err(why) => {
                tracing::error!(%root_key, nodes_without_it, silent_nodes, %why, "nothing is granted until the new root key is used")
            }
        }
    }
    *logged = awaited;
}

async fn step(router: &Router, cluster: &Cluster) -> Result<(), StepError> {
    let protection = router.region().protection();
    let (state, active) = (protection.config_group().state(), protection.active_root_key());
    let propose = |change| router.change_config(own_command(change));
    if active.is_some()
        && let Some(change) = protection.missing_keys()?
    {
        propose(ProtectionChange::Keys(change)).await?;
    }
    if is_cluster_key_due(&state) {
        router.rotate_cluster_key(own_signature(), false).await?;
    }
    let cleanups = &state.cluster_config.protection;
    let unfinished: Vec<_> = cleanups.cleanups.values().filter(|cleanup| cleanup.stage < Stage::Done).collect();
    // The next rotation waits for the running one, unless that cannot end without its root key.
    let may_rotate = !cleanups.is_rotating() || active.is_some_and(|id| protection.root_keys().is_lost(id));
    let wanted = protection.root_keys().first().filter(|first| Some(*first) != active && may_rotate);
    if wanted.is_none() && unfinished.is_empty() {
        return Ok(());
    }
    let nodes = cluster.protection_reports().await;
    let least = |of: fn(Progress) -> u64| nodes.iter().map(NodeProtection::progress).map(of).min().unwrap_or_default();
    let progress =
        Progress { rewritten_round: least(|at| at.rewritten_round), scrubbed_round: least(|at| at.scrubbed_round) };
    if unfinished.iter().any(|cleanup| cleanup.is_passed_by(progress)) {
        propose(ProtectionChange::Advance(progress)).await?;
    }
    let is_lost = protection.require_root_key().is_err();
    let voters = protection.config_group().members().voters;
    if wanted.is_some_and(|id| AwaitedNodes::of(id, &nodes).permit_change(is_lost, &voters))
        && protection.active_root_key() == active
        && let Some(change) = protection.rotation()?
    {
        propose(ProtectionChange::Keys(change)).await?;
    }
    Ok(())
}

/// Whether a cluster key from before encryption is valid, and can be replaced or dropped now.
fn is_cluster_key_due(state: &GroupState) -> bool {
    let Some(keyring) = &state.cluster_config.protection.keyring else { return false };
    let first = keyring.root.first_cluster_key;
    match state.cluster_keys.as_ref() {
        [] => false,
        [only] => only.id < first,
        [current, previous, ..] => {
            previous.id < first && state.log_time >= current.created_at.plus_ms(limits::PLAIN_CLUSTER_KEY_MS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lost_root_key_is_replaced_without_a_silent_minority() {
        let permit = |differing: &[u64], silent: &[u64]| {
            let awaited = AwaitedNodes {
                differing: differing.iter().copied().collect(),
                silent: silent.iter().copied().collect(),
            };
            [false, true].map(|is_lost| awaited.permit_change(is_lost, &BTreeSet::from([1, 2, 3])))
        };
        assert_eq!(permit(&[], &[]), [true, true]);
        assert_eq!(permit(&[], &[3, 4]), [false, true], "node 4 is a learner");
        assert_eq!(permit(&[], &[2, 3]), [false, false]);
        assert_eq!(permit(&[3], &[]), [false, false]);
    }
}
