//! A node's replica of one partition's global group.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{HomeId, RecordKey};
use crate::base::time::LogTime;
use crate::consensus::global_groups::{GrantRates, Preview};
use crate::consensus::raft::Group;
use crate::consensus::state_machine::ApplyHooks;
use crate::rules::multi_region::MergedRecord;
use crate::rules::multi_region::conflicts::{LedgerEntry, Task, TaskId};
use crate::rules::multi_region::state::{Home, HomeConsistency, MergedStream, StreamId};
use crate::rules::multi_region::storage::RowReader as _;
use crate::storage::store::{GlobalRows, StoreError};

/// How long a waiting reader sleeps at the most before it checks again.
const APPLY_POLL: Duration = Duration::from_millis(500);

/// A node's replica of one partition's global group. Cheap to clone.
#[derive(Clone)]
pub struct Replica {
    group: Group,
    rows: GlobalRows,
    notifier: Arc<Notify>,
    grant_rates: Arc<Mutex<GrantRates>>,
    pub(super) preview: Arc<RwLock<Option<Arc<Preview>>>>,
}

/// The hooks of a group, and a notifier for every applied entry.
pub(super) fn hooks() -> (ApplyHooks, Arc<Notify>) {
    let changed: Arc<Notify> = Arc::default();
    let (after, replaced) = (Arc::clone(&changed), Arc::clone(&changed));
    let hooks = ApplyHooks {
        before: Box::new(|_| ()),
        after: Box::new(move |_| after.notify_waiters()),
        state_replaced: Box::new(move || replaced.notify_waiters()),
    };
    (hooks, changed)
}

impl Replica {
    pub(super) fn new(group: Group, changed: Arc<Notify>) -> Self {
        let rows = group.store().global();
        let demand = Arc::new(Mutex::new(GrantRates::new(clock::monotonic())));
        Self { group, rows, notifier: changed, grant_rates: demand, preview: Arc::default() }
    }

    /// The group.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// The rates of `global` grants, by region.
    pub(crate) fn grant_rates(&self) -> MutexGuard<'_, GrantRates> {
        self.grant_rates.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A home, as this node has applied it.
    #[must_use]
    pub(crate) fn home(&self, name: &HomeId) -> Option<Home> {
        self.group.homes().get(name).cloned()
    }

    /// The merged record of a key. If the home is read first, everything that it calls settled is in the record.
    ///
    /// # Errors
    /// If the disk fails or its data is damaged.
    pub(crate) fn record(&self, key: &RecordKey) -> Result<Option<MergedRecord>, StoreError> {
        self.rows.record(key)
    }

    /// The consistency levels of a home's endpoints.
    ///
    /// # Errors
    /// If the disk fails or its data is damaged.
    pub(crate) fn consistency(&self, home: &HomeId) -> Result<HomeConsistency, StoreError> {
        Ok(self.rows.consistency(home)?.unwrap_or_default())
    }

    /// How far a stream is merged.
    ///
    /// # Errors
    /// If the disk fails or its data is damaged.
    pub(crate) fn stream(&self, id: &StreamId) -> Result<MergedStream, StoreError> {
        Ok(self.rows.stream(id)?.unwrap_or_else(|| id.empty()))
    }

    /// How far each stream is merged. Streams without any merged mutation are omitted.
    ///
    /// # Errors
    /// If the disk fails or its data is damaged.
    pub(crate) fn streams(&self) -> Result<Vec<(StreamId, MergedStream)>, StoreError> {
        self.rows.streams()
    }

    /// Open compensation tasks, the oldest first: at most `limit` of those after the given one.
    ///
    /// # Errors
    /// If the disk fails or its data is damaged.
    pub(crate) fn open_tasks(
        &self,
        after: Option<(LogTime, TaskId)>,
        limit: usize,
    ) -> Result<Vec<(TaskId, Task)>, StoreError> {
        self.rows.open_tasks(after, limit)
    }

    /// A compensation task.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn task(&self, id: TaskId) -> Result<Option<Task>, StoreError> {
        self.rows.task(id)
    }

    /// Entries of the conflict ledger from a number on, at most `limit`.
    ///
    /// # Errors
    /// If the disk fails or its data is damaged.
    pub(crate) fn ledger(&self, from: u64, limit: usize) -> Result<Vec<LedgerEntry>, StoreError> {
        self.rows.ledger(from, limit)
    }

    /// The notifier for every applied entry.
    #[must_use]
    pub(crate) fn applied_notify(&self) -> &Arc<Notify> {
        &self.notifier
    }

    /// Waits until this node has applied the group's log up to a position. Returns whether it did in time.
    pub(crate) async fn wait_applied(&self, position: u64, until: Monotonic) -> bool {
        loop {
            let mut notified = std::pin::pin!(self.notifier.notified());
            // Registered before the position is read, so that no change in between is missed.
            notified.as_mut().enable();
            if self.group.position() >= position {
                return true;
            }
            let left = until.since(clock::monotonic());
            if left.is_zero() {
                return false;
            }
            let _ = tokio::time::timeout(left.min(APPLY_POLL), notified).await;
        }
    }
}
