//! Reports the verdicts of operators that a service has contradicted: in the audit log, the node's log and a metric.
//!
//! The conflict ledger cannot have them, because a worker would compensate the only execution. The leader of a partition
//! in the region that recorded a verdict checks it for as long as the record exists.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::ids::PartitionId;
use crate::base::telemetry::metrics::{self, Hazard};
use crate::base::{clock, platform};
use crate::consensus::raft::Group;
use crate::region::admin::verdicts::{Contradiction, ResolvedKeys};
use crate::router::{self, Router};

/// How often the next keys are checked.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Why the check of a partition begins anew. It is only logged.
type StepError = Box<dyn std::error::Error + Send + Sync>;

/// Watches the verdicts of the partitions that this node leads, for as long as it runs.
pub(super) async fn run(router: Router) {
    let mut watched: BTreeMap<PartitionId, ResolvedKeys> = BTreeMap::new();
    loop {
        clock::beat(CHECK_PERIOD).await;
        let led: Vec<_> = router.region().groups().filter(|group| group.leader().leads).map(Group::partition).collect();
        let mut before = std::mem::take(&mut watched);
        for partition in led {
            match step(&router, partition, before.remove(&partition).unwrap_or_default()).await {
                Ok(keys) => {
                    watched.insert(partition, keys);
                }
                Err(error) => tracing::debug!(%partition, %error, "the verdicts were not checked: it is tried again"),
            }
        }
    }
}

async fn step(router: &Router, partition: PartitionId, mut keys: ResolvedKeys) -> Result<ResolvedKeys, StepError> {
    if !keys.has_work(router.region(), partition) {
        return Ok(keys);
    }
    let reader = router.clone();
    let checked = platform::run_blocking(move || keys.step(reader.region(), partition).map(|found| (keys, found)));
    let (keys, found) = checked.await??;
    if !found.is_empty() {
        report(router, found).await?;
    }
    Ok(keys)
}

async fn report(router: &Router, found: Vec<Contradiction>) -> Result<(), StepError> {
    // An earlier leader may have reported them.
    router.catch_up_config(router::call_deadline(clock::monotonic(), None, Duration::ZERO)).await?;
    let reader = router.clone();
    for contradiction in platform::run_blocking(move || Contradiction::unreported(reader.region(), found)).await?? {
        // The alert comes first: an entry may be committed although its call fails, and is then not reported again.
        if contradiction.is_other_outcome {
            metrics::count_hazard(Hazard::ContradictedVerdict);
            tracing::warn!("a service has contradicted an operator's verdict: see docs/operations/unknown-outcomes.md");
        }
        router.change_config(contradiction.into_note()).await?;
    }
    Ok(())
}
