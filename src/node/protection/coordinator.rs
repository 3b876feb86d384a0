//! On the leader of the group that has the cluster configuration: adopts a root key that all nodes have, gives tenants
//! their keys, and moves a cleanup on when all nodes have finished its stage. It keeps no state, so any leader continues.

use std::sync::Arc;

use super::{POLL, StepError};
use crate::cluster_config::protection::{Progress, ProtectionChange, Stage};
use crate::limits;
use crate::region::admin::protection::{own_command, own_signature};
use crate::router::Router;
use crate::router::cluster::Cluster;
use crate::router::protection::NodeProtection;
use crate::state_machine::GroupState;

pub(super) async fn run(router: Router, cluster: Arc<Cluster>) {
    loop {
        tokio::time::sleep(POLL).await;
        let group = router.region().protection().config_group();
        if group.leader().leads
            && group.cluster_config().version.has_data_protection()
            && let Err(error) = step(&router, &cluster).await
        {
            tracing::debug!(%error, "a change of keys or cleanups failed: it is tried again");
        }
    }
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
    if wanted.is_some_and(|id| nodes.iter().all(|node| node.report.is_some_and(|it| it.root_key_id == Some(id.0))))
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
