//! Background work of a global group: advances log time, takes snapshots, prunes the conflict ledger, checks the
//! group's health.

use std::time::Duration;

use super::Replica;
use crate::base::clock;
use crate::rules::multi_region::{self, GlobalCommand};
use crate::storage::codec::batch::{GlobalOperation, LogOperation};

/// How often a group is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often log time advances in a group without entries, in milliseconds.
const IDLE_TICK_MS: u64 = 60_000;

/// How often old ledger entries are removed, in bounded batches.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3_600);

/// Maintains one group until it stops.
pub(super) async fn maintain(replica: Replica) {
    let group = replica.group();
    let mut prune_at = clock::monotonic().plus(PRUNE_INTERVAL);
    loop {
        clock::beat(CHECK_INTERVAL).await;
        group.stop_if_failed();
        if group.stop_reason().is_some() {
            return;
        }
        let idle_ms = clock::wall_unix_ms().saturating_sub(group.state().log_time.unix_ms());
        if group.leader().leads
            && idle_ms > IDLE_TICK_MS
            && let Err(error) = group.propose(LogOperation::Tick).await
        {
            tracing::debug!(group = %group.id(), %error, "log time was not advanced: it is tried again");
        }
        if group.leader().leads && clock::monotonic() >= prune_at {
            prune_at = clock::monotonic().plus(PRUNE_INTERVAL);
            let command = GlobalCommand::Prune { count: multi_region::DecisionLimits::STANDARD.swept };
            let operation = LogOperation::Global(Box::new(GlobalOperation { command, envelopes: Vec::new() }));
            if let Err(error) = group.propose(operation).await {
                tracing::debug!(group = %group.id(), %error, "the ledger was not pruned: it is tried again later");
            }
        }
        if let Err(error) = group.snapshot_if_due().await {
            tracing::debug!(group = %group.id(), %error, "no snapshot was taken");
        }
    }
}
