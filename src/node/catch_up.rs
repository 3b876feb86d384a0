//! Keeps a node that has started from being ready until it has what the others committed without it. Only then can it
//! stand in for the next node that a rolling restart stops.

use std::time::Duration;

use crate::clock;
use crate::cluster_config::version::ClusterVersion;
use crate::router::{self, Router};

/// Pause after a try that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Catches up with the leader of each partition, and ends the state that the caller has set.
pub(super) async fn run(router: Router) {
    let region = router.region();
    // Until then the version of the cluster may be an earlier one.
    while !region.config().is_recovered() && region.all_groups().all(|group| group.stop_reason().is_none()) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    for group in region.groups() {
        // Nodes of 0.1.0 do not tell their position.
        while region.cluster_config().version > ClusterVersion::FIRST && group.stop_reason().is_none() {
            let until = router::call_deadline(clock::monotonic(), None, Duration::ZERO);
            if router.catch_up_partition(group.partition(), until).await.is_ok() {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
    region.health().set_catching_up(false);
}
