//! Running executions of a layer. If the process stops before they end, their leases are extended once more.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;

use crate::client::Grant;
use crate::client::clock::Moment;
use crate::client::lease_keepalive::extend_to;

/// Time limit for extending all leases together, so that a stop takes hardly longer than its configured limit.
const EXTEND_TIMEOUT: Duration = Duration::from_secs(2);

/// A running execution.
#[derive(Clone, Debug)]
pub(super) struct RunningExecution {
    pub(super) grant: Arc<Grant>,
    /// When the layer stops extending the lease.
    pub(super) until: Moment,
    /// How long the work may continue after the process has stopped.
    pub(super) work_after_stop: Duration,
}

#[derive(Debug, Default)]
struct ExecutionTable {
    next: u64,
    running: HashMap<u64, RunningExecution>,
}

/// All running executions of a layer.
#[derive(Debug, Default)]
pub(super) struct InFlightExecutions(Mutex<ExecutionTable>);

/// Registers an execution until it is dropped.
pub(super) struct ExecutionGuard<'a> {
    executions: &'a InFlightExecutions,
    number: u64,
}

impl InFlightExecutions {
    fn table(&self) -> MutexGuard<'_, ExecutionTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn register(&self, left: RunningExecution) -> ExecutionGuard<'_> {
        let mut table = self.table();
        table.next = table.next.wrapping_add(1);
        let number = table.next;
        table.running.insert(number, left);
        ExecutionGuard { executions: self, number }
    }

    /// Returns the running executions.
    pub(super) fn running(&self) -> Vec<RunningExecution> {
        self.table().running.values().cloned().collect()
    }
}

impl Drop for ExecutionGuard<'_> {
    fn drop(&mut self) {
        self.executions.table().running.remove(&self.number);
    }
}

/// Extends the leases of aborted executions for as long as their work may continue, because a retry must not run
/// concurrently. No other task may extend them at the same time.
pub(super) async fn extend_leases(left: Vec<RunningExecution>) {
    let now = Moment::now();
    let lasting = left.iter().map(|left| extend_to(&left.grant, left.work_after_stop.min(left.until.since(now))));
    // Leases that are not extended in time expire as before.
    let _in_time = tokio::time::timeout(EXTEND_TIMEOUT, join_all(lasting)).await;
}
