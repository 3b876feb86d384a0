//! Keeps a node that has started from being ready until it has what the others committed without it. Only then can it
//! stand in for the next node that a rolling restart stops.

use std::time::Duration;

use futures_util::future::join_all;

use crate::base::clock;
use crate::consensus::global_groups::{GlobalGroups, Replica};
use crate::region::Region;
use crate::router::{self, Router};

/// Pause after a try that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long one try in a global group may take.
const GLOBAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Catches up with the leader of each group, and ends the state that the caller has set.
pub(super) async fn run(router: Router) {
    let region = router.region();
    while !region.config().is_recovered() && region.all_groups().all(|group| group.stop_reason().is_none()) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    for group in region.groups() {
        while group.stop_reason().is_none() {
            let until = router::call_deadline(clock::monotonic(), None, Duration::ZERO);
            if router.catch_up_partition(group.partition(), until).await.is_ok() {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
    // A region that gets a second one creates its global groups only after all of its nodes have been restarted.
    let is_expanding = region.expansion().was_single_region() && region.expansion().global_founders().is_empty();
    if let Some(global) = region.global().filter(|_| !is_expanding) {
        join_all(global.replicas().map(|replica| catch_up_globally(region, global, replica))).await;
    }
    region.health().set_catching_up(false);
}

/// Returns once a replica has caught up, or cannot: a region that is cut off is ready, because it replays what it has.
async fn catch_up_globally(region: &Region, global: &GlobalGroups, replica: &Replica) {
    let group = replica.group();
    while group.stop_reason().is_none() && region.health().missing_majority().is_none() {
        let until = clock::monotonic().plus(GLOBAL_TIMEOUT);
        if global.propose(group.partition(), None, until).await.is_ok() {
            return;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
