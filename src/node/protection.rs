//! The background work of encryption and erasure (docs/internals/adr/0035-encryption-and-erasure.md).
//!
//! | file | subject |
//! |---|---|
//! | `coordinator` | on one node: makes keys, and moves cleanups to their next stage |
//! | `rewriter` | on every node: replaces the payloads in its groups |
//! | `scrubber` | on every node: removes outdated bytes from its files |

mod coordinator;
mod rewriter;
mod scrubber;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::JoinSet;

use crate::base::clock;
use crate::consensus::raft::Group;
use crate::region::Region;
use crate::router::cluster::Cluster;
use crate::router::{self, Router};
use crate::storage::store::Store;

/// How often the tasks look for work, and repeat a step that failed.
const POLL: Duration = Duration::from_millis(500);

/// Why a step has to be repeated. It is only logged.
type StepError = Box<dyn std::error::Error + Send + Sync>;

pub(super) fn start(
    router: &Router,
    cluster: &Arc<Cluster>,
    store: &Arc<Store>,
    scrub_interval: Duration,
    tasks: &mut JoinSet<()>,
) {
    tasks.spawn(coordinator::run(router.clone(), Arc::clone(cluster)).boxed());
    tasks.spawn(rewriter::run(router.clone()).boxed());
    tasks.spawn(scrubber::run(router.clone(), Arc::clone(store), scrub_interval).boxed());
}

/// Waits until a node that needs no other has applied its configuration. The erasures that a restore repeats are at the
/// end of that log, and must hold before the first replay.
pub(super) async fn wait_for_restored_erasures(region: &Region) {
    let runs_alone =
        |group: &Group| group.stop_reason().is_none() && group.members().voters.iter().eq([&region.node_id()]);
    while !region.config().is_recovered() && region.all_groups().all(runs_alone) {
        tokio::time::sleep(POLL).await;
    }
}

/// Why the node must not run, if it lacks the root key of its cluster.
pub(super) async fn missing_root_key(router: &Router) -> Option<String> {
    let protection = router.region().protection();
    let missing = || protection.active_root_key().filter(|id| !protection.root_keys().knows(*id));
    // A node that is behind may see a root key that the cluster has replaced.
    if missing().is_some() && protection.root_keys().first().is_some() {
        router.catch_up_config(router::call_deadline(clock::monotonic(), None, Duration::ZERO)).await.ok()?;
    }
    missing().map(|id| {
        format!(
            "the cluster's data is encrypted with root key {id}, which this node does not have: provide it with \
             root_key_file or root_key_command. If it is lost for good, see docs/guides/personal-data.md"
        )
    })
}

/// Waits until that is so.
pub(super) async fn wait_for_missing_root_key(router: Router) -> String {
    loop {
        tokio::time::sleep(POLL).await;
        if let Some(why) = missing_root_key(&router).await {
            return why;
        }
    }
}
