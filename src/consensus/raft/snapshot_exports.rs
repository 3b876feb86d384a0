//! The snapshots that a group offers to followers. One is pinned when openraft asks for it, written when it is about to
//! be sent, and kept for a while, so that an interrupted transfer continues with the same bytes.
//!
//! Deliberately absent: the transfer (`snapshot_sender`), and the snapshot that only allows the log to be purged, which
//! is a flush (`snapshot_builder`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use openraft::storage::SnapshotMeta;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::base::platform;
use crate::consensus::raft::snapshot_followers::SnapshotFollowers;
use crate::consensus::raft::types::{Leader, Members, NodeId, entry_id_from, stored_members_from};
use crate::storage::store::{Export, GroupStore, PinnedState, StoreError};

/// openraft's metadata of a snapshot.
pub(super) type Meta = SnapshotMeta<Leader, Members>;

const IDLE: Duration = Duration::from_millis(limits::EXPORT_IDLE_MS);

/// The snapshots of one group for its followers.
pub(super) struct SnapshotExports {
    store: GroupStore,
    retained: Mutex<RetainedSnapshots>,
    /// The number of followers that a snapshot is being sent to.
    sending: AtomicU64,
    started: AtomicBool,
}

#[derive(Default)]
struct RetainedSnapshots {
    /// The newest pinned snapshot, while it is in use.
    newest: Weak<OutgoingSnapshot>,
    /// The newest written snapshot, and when it was last requested or sent.
    written: Option<(Arc<OutgoingSnapshot>, Monotonic)>,
    followers: SnapshotFollowers,
}

/// A snapshot for followers.
pub(super) struct OutgoingSnapshot {
    meta: Meta,
    /// Unique among the snapshots of this node.
    id: String,
    exports: Weak<SnapshotExports>,
    stage: Mutex<ExportStage>,
    cancelled: Arc<AtomicBool>,
}

enum ExportStage {
    Pinned(Box<PinnedState>),
    Written(Arc<Export>),
    Failed(StoreError),
}

impl fmt::Debug for OutgoingSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outgoing").field("id", &self.id).field("meta", &self.meta).finish_non_exhaustive()
    }
}

impl OutgoingSnapshot {
    pub(super) fn meta(&self) -> &Meta {
        &self.meta
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Registers a transfer to a follower. `None` if the group is stopping.
    pub(super) fn begin_transfer(&self, follower: NodeId) -> Option<TransferGuard> {
        self.exports.upgrade().map(|exports| {
            exports.sending.fetch_add(1, Ordering::Relaxed);
            TransferGuard { exports, follower }
        })
    }

    fn last_index(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.index)
    }

    /// Returns the files, and writes them first if necessary: one caller writes, the others wait. The write completes,
    /// and the files are kept, even if all callers are cancelled.
    pub(super) async fn export(self: &Arc<Self>) -> Result<Arc<Export>, StoreError> {
        let stopping = || StoreError::Disk("the node is stopping".to_owned());
        let exports = self.exports.upgrade().ok_or_else(stopping)?;
        let permit = exports.store.wait_export_permit().await.ok_or_else(stopping)?;
        let outgoing = Arc::clone(self);
        let written = platform::run_blocking(move || {
            let _permit = permit;
            let export = outgoing.write()?;
            exports.lock_retained().written = Some((outgoing, clock::monotonic()));
            Ok(export)
        });
        written.await.map_err(|error| StoreError::Disk(error.to_string()))?
    }

    fn write(&self) -> Result<Arc<Export>, StoreError> {
        let mut stage = self.stage.lock().unwrap_or_else(PoisonError::into_inner);
        // The stage that remains if writing panics.
        let failed = ExportStage::Failed(StoreError::Disk("the export was interrupted".to_owned()));
        let result = match std::mem::replace(&mut *stage, failed) {
            ExportStage::Pinned(pinned) => pinned.export(Arc::clone(&self.cancelled)).map(Arc::new),
            ExportStage::Written(export) => Ok(export),
            ExportStage::Failed(error) => Err(error),
        };
        *stage = match &result {
            Ok(export) => ExportStage::Written(Arc::clone(export)),
            Err(error) => ExportStage::Failed(error.clone()),
        };
        result
    }

    fn has_failed(&self) -> bool {
        // If the lock is taken, the snapshot is being written and has not failed.
        self.stage.try_lock().is_ok_and(|stage| matches!(*stage, ExportStage::Failed(_)))
    }
}

/// Keeps the log for the follower of a running transfer. Once it is dropped, `SnapshotFollowers` does.
pub(super) struct TransferGuard {
    exports: Arc<SnapshotExports>,
    follower: NodeId,
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        let now = clock::monotonic();
        let mut retained = self.exports.lock_retained();
        retained.followers.add(self.follower, now);
        // However long the transfer took, a retry finds the same files.
        if let Some((_, used)) = &mut retained.written {
            *used = now;
        }
        self.exports.sending.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SnapshotExports {
    pub(super) fn new(store: GroupStore) -> Arc<Self> {
        Arc::new(Self {
            store,
            retained: Mutex::default(),
            sending: AtomicU64::new(0),
            started: AtomicBool::new(false),
        })
    }

    fn lock_retained(&self) -> MutexGuard<'_, RetainedSnapshots> {
        self.retained.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the group as running: from now on, snapshots may be sent.
    pub(super) fn start(&self) {
        self.started.store(true, Ordering::Relaxed);
    }

    pub(super) fn started(&self) -> bool {
        self.started.load(Ordering::Relaxed)
    }

    /// Returns a snapshot from which the log continues: an existing one, or the current state. `None` before the first
    /// entry is applied. `purged` is the index of the last purged entry.
    pub(super) async fn current(self: &Arc<Self>, purged: u64) -> Result<Option<Arc<OutgoingSnapshot>>, StoreError> {
        if let Some(found) = self.reusable(purged) {
            return Ok(Some(found));
        }
        let store = self.store.clone();
        // Entries that are not synced here stay out of it. To wait for them would hold up all applying.
        let pinned = platform::run_blocking(move || store.pin());
        let Some(pinned) = pinned.await.map_err(|error| StoreError::Disk(error.to_string()))?? else { return Ok(None) };
        let state = pinned.state();
        let last_log_id = state.applied.as_ref().map(entry_id_from);
        let Some(last) = last_log_id else { return Ok(None) };
        let last_membership = stored_members_from(state.membership.clone())?;
        let outgoing = Arc::new(OutgoingSnapshot {
            meta: Meta { last_log_id, last_membership },
            id: format!("{}-{}-{}", last.leader_id.term, last.index, clock::wall_unix_ms()),
            exports: Arc::downgrade(self),
            stage: Mutex::new(ExportStage::Pinned(Box::new(pinned))),
            cancelled: Arc::default(),
        });
        self.lock_retained().newest = Arc::downgrade(&outgoing);
        Ok(Some(outgoing))
    }

    fn reusable(&self, purged: u64) -> Option<Arc<OutgoingSnapshot>> {
        let is_usable = |outgoing: &Arc<OutgoingSnapshot>| outgoing.last_index() >= purged && !outgoing.has_failed();
        let mut held = self.lock_retained();
        if let Some((written, used)) = held.written.as_mut().filter(|(written, _)| is_usable(written)) {
            *used = clock::monotonic();
            return Some(Arc::clone(written));
        }
        held.newest.upgrade().filter(is_usable)
    }

    pub(super) fn is_sending(&self) -> bool {
        self.sending.load(Ordering::Relaxed) > 0
    }

    /// Whether a follower receives a snapshot, or catches up after one and lacks the entry `index`.
    pub(super) fn need_entry(&self, index: u64, matched: &BTreeMap<NodeId, u64>) -> bool {
        self.is_sending() || self.lock_retained().followers.need(index, matched, clock::monotonic())
    }

    /// Deletes a written snapshot that was not requested for a while, or from which the log does not continue any more.
    pub(super) async fn delete_stale(&self, purged: u64) {
        let old = {
            let mut held = self.lock_retained();
            let now = clock::monotonic();
            held.written.take_if(|(written, used)| {
                Arc::strong_count(written) == 1 && (written.last_index() < purged || now.since(*used) > IDLE)
            })
        };
        if let Some(old) = old {
            // Deleting files blocks. The store logs failures.
            let _ = platform::run_blocking(move || drop(old)).await;
        }
    }

    /// Aborts a write in progress, because the group is stopping.
    pub(super) fn close(&self) {
        let mut held = self.lock_retained();
        if let Some(newest) = held.newest.upgrade() {
            newest.cancelled.store(true, Ordering::Relaxed);
        }
        held.written = None;
    }
}
