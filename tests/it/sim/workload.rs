//! The workload of the process tests on a simulated cluster: every call of the API at random, and the check of their
//! history.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::operator;
use super::world::World;
use crate::harness;
use crate::history::OnLapse;
use crate::key_calls::AGREEMENT_TIMEOUT;
use crate::workload::Workload;
use crate::workload_run::{OutcomeCounts, check_with_conflicts, request_every_key};

/// Concurrent clients for each node that the cluster was created with.
const WORKERS_PER_NODE: u64 = 2;

/// Runs a workload during `meanwhile`, at whose end all its nodes have to run, and checks its history.
pub(super) async fn under_workload(
    world: &World,
    meanwhile: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<OutcomeCounts> {
    let workload = run_workload(world, meanwhile).await?;
    check_workload(world, &workload).await
}

/// Runs a workload during `meanwhile`, and returns it with its history.
pub(super) async fn run_workload(
    world: &World,
    meanwhile: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Arc<Workload>> {
    let setting = &world.setting;
    let on_lapse = if setting.severity == Severity::Critical { OnLapse::Hold } else { OnLapse::Regrant };
    let (end, over) = watch::channel(false);
    let workload = Workload::new(setting.seed, on_lapse, world.target(), over, setting.has_several_regions());
    let mut workers = JoinSet::new();
    for number in 0..WORKERS_PER_NODE * u64::try_from(setting.founders)? {
        workers.spawn(workload.worker(number).run());
    }
    meanwhile.await?;
    end.send_replace(true);
    workers.join_all().await;
    Ok(workload)
}

/// Requests every key of a workload once more, and checks its history.
pub(super) async fn check_workload(world: &World, workload: &Arc<Workload>) -> anyhow::Result<OutcomeCounts> {
    let nodes: Vec<u64> = world.target().borrow().iter().map(|(node, _)| *node).collect();
    let mut conflicts = BTreeSet::new();
    if world.setting.has_several_regions() {
        until_replicated(world, &nodes).await?;
    }
    request_every_key(workload).await?;
    if let Some(node) = nodes.first().filter(|_| world.setting.has_several_regions()) {
        conflicts.extend(operator::conflicts(world, *node).await?.into_iter().map(|conflict| conflict.key));
    }
    workload.add_events(&world.events());
    Ok(check_with_conflicts(workload, world.setting.seed, &conflicts, &[])?)
}

/// Waits until these nodes agree on the epochs of all homes, and have nothing to replicate and no key in doubt.
async fn until_replicated(world: &World, nodes: &[u64]) -> anyhow::Result<()> {
    let is_open = |home: &api::HomeStatus| home.unshipped > 0 || !home.ended.is_empty();
    harness::until("all regions have replicated their changes", AGREEMENT_TIMEOUT, async || {
        let mut epochs = BTreeSet::new();
        for node in nodes {
            match operator::homes(world, *node).await {
                Ok(homes) if !homes.iter().any(is_open) => {
                    epochs.insert(Vec::from_iter(homes.into_iter().map(|home| (home.home, home.partition, home.epoch))))
                }
                _ => return Ok(None),
            };
        }
        Ok((epochs.len() == 1).then_some(()))
    })
    .await
}
