//! The first fault of a run: the loss of a region, staged so that it has every case that a verdict requires.
//!
//! A region that is killed at a random moment has replicated all but its last milliseconds, and clients repeat those
//! completions in the next region. So a run could end without a completion in a tail, or without a conflict.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use crate::cluster::{Cluster, SERVING_DEADLINE};
use crate::home_moves::move_home;
use crate::payments::PaymentsWorkload;
use crate::region_fault::RegionFault;
use crate::region_nemesis::InjectedFault;
use crate::{clock, harness};

/// How often the region is cut off at most. On a busy machine its home lease can end before it completes an order.
const CUTS: u32 = 3;
/// How long the region stays away at most: several home leases.
const FAILOVER_DEADLINE: Duration = Duration::from_secs(60);

/// Cuts a region off, lets it complete some orders, and kills it. It returns when the callers of those orders have met
/// the next region, and `has_failed_over`. `seed` selects the region.
///
/// # Errors
/// If the regions do not recover, or a node ends unexpectedly.
pub(crate) async fn inject(
    cluster: &mut Cluster,
    payments: &Arc<PaymentsWorkload>,
    seed: u64,
    has_failed_over: impl Fn() -> bool,
) -> anyhow::Result<InjectedFault> {
    let regions = cluster.regions();
    let number = usize::try_from(seed % regions.len().max(1) as u64)?;
    let target = *regions.get(number).context("the cluster has no region")?;
    let (inside, from_ns) = (cluster.nodes_of(target), clock::now_ns());
    let addresses = inside.iter().map(|node| Ok(cluster.addresses(*node)?.api)).collect::<anyhow::Result<Vec<_>>>()?;
    let what = format!("KillRegion, {target}, with an unreplicated tail");
    harness::report(&format!("first: {what}"));
    cluster.note(what);
    for _ in 0..CUTS {
        for other in cluster.nodes().into_iter().filter(|node| !inside.contains(node)) {
            inside.iter().try_for_each(|node| cluster.cut(*node, other))?;
        }
        if payments.complete_tail(number, &addresses).await? {
            break;
        }
        cluster.repair_network()?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        move_home(cluster, target, target).await?;
    }
    inside.iter().try_for_each(|node| cluster.kill(*node))?;
    payments.retry_tail((number + 1) % regions.len());
    let is_met = async || Ok((payments.has_met_tail() && has_failed_over()).then_some(()));
    // The report names a case that did not occur.
    let _met = harness::until("the next region has met the tail", FAILOVER_DEADLINE, is_met).await;
    // A repaired link delivers what it has held back, also for a sender that is dead. That may be the whole tail.
    cluster.repair_network()?;
    inside.iter().try_for_each(|node| cluster.start(*node))?;
    let injected = InjectedFault { fault: RegionFault::KillRegion, target, from_ns, to_ns: clock::now_ns() };
    cluster.until_serving(SERVING_DEADLINE).await.context("after the first loss of a region")?;
    Ok(injected)
}
