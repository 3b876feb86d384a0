//! Takes the snapshots of a group, and shortens its log behind them. Entries that a member still lacks go to the archive,
//! as far as `log_retention` allows.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::RaftMetrics;

use crate::base::limits;
use crate::base::platform;
use crate::consensus::raft::ProposeError;
use crate::consensus::raft::group::Group;
use crate::consensus::raft::types::Types;

/// How far the log of a group is compacted.
#[derive(Debug, Default)]
pub(super) struct CompactionProgress {
    /// Bytes that had been appended to the log when the last snapshot was taken.
    snapshot_at: AtomicU64,
    /// The last entry of the snapshot up to which the log was purged last.
    purged_snapshot: AtomicU64,
    /// Held while the archive changes.
    turn: tokio::sync::Mutex<()>,
}

impl Group {
    /// Takes a snapshot of the applied state and returns its last entry. The log is purged up to it soon after.
    ///
    /// # Errors
    /// If the group has stopped; indefinite if the snapshot is not complete in time, since it may still be.
    pub async fn snapshot(&self) -> Result<u64, ProposeError> {
        // openraft's metrics may not show the last applied entries yet.
        let wanted = self.position();
        self.trigger_snapshot().await?;
        let timeout = Some(Duration::from_millis(limits::SNAPSHOT_TIMEOUT_MS));
        let taken = |metrics: &RaftMetrics<Types>| metrics.snapshot.is_some_and(|id| id.index >= wanted);
        let waited = self.raft.wait(timeout).metrics(taken, "a snapshot").await;
        let metrics = waited.map_err(|error| ProposeError::Indefinite(error.to_string()))?;
        Ok(metrics.snapshot.map_or(0, |id| id.index))
    }

    /// Removes the entries up to an applied one from the segments of the log, and deletes the snapshots from before it.
    /// If a member lacks them they stay in the archive, until [`Self::purge_through`].
    ///
    /// # Errors
    /// If the group has stopped, or is not done in time.
    pub(crate) async fn retire_through(&self, index: u64) -> Result<(), ProposeError> {
        if index > self.progress().purged_index {
            self.snapshot().await?;
            let turn = self.compaction.turn.lock().await;
            let is_archived = self.is_needed(index) && self.archive_through(index).await;
            drop(turn);
            if !is_archived {
                return self.purge_through(index).await;
            }
        }
        self.forget_through(index).await
    }

    /// Purges the log and its archive up to an applied entry, and deletes the snapshots from before it. A follower that
    /// lacks the entry gets a new snapshot.
    ///
    /// # Errors
    /// If the group has stopped, the receiver of a snapshot still needs the entry, or is not done in time.
    pub async fn purge_through(&self, index: u64) -> Result<(), ProposeError> {
        let last = self.log.archive.neighbours(index).map_or(index, |file| file.end - 1);
        while last > self.progress().purged_index {
            if self.is_needed_after_snapshot(last) {
                return Err(ProposeError::Definite("a follower catches up from a snapshot".to_owned()));
            }
            // A leader postpones a purge while it sends the entries. If it is replaced meanwhile, only the next snapshot
            // resumes the purge.
            let term = self.progress().term;
            self.snapshot().await?;
            self.trigger_purge(last).await?;
            let timeout = Some(Duration::from_millis(limits::SNAPSHOT_TIMEOUT_MS));
            let purged = |metrics: &RaftMetrics<Types>| {
                metrics.purged.is_some_and(|id| id.index >= last) || metrics.current_term != term
            };
            let waited = self.raft.wait(timeout).metrics(purged, "a purge").await;
            waited.map_err(|error| ProposeError::Indefinite(error.to_string()))?;
        }
        let _turn = self.compaction.turn.lock().await;
        self.trim_archive().await?;
        if self.log.archive.indexes().is_some_and(|archived| archived.start <= index) {
            return Err(ProposeError::Definite("the entry was archived meanwhile".to_owned()));
        }
        self.forget_through(index).await
    }

    /// Waits until the purged entries have left the log on the disk, and deletes the snapshots from before an entry.
    async fn forget_through(&self, index: u64) -> Result<(), ProposeError> {
        self.log.wait_purged().await.map_err(|error| ProposeError::Definite(error.to_string()))?;
        self.exports.delete_stale(index.saturating_add(1)).await;
        self.delete_received().await;
        Ok(())
    }

    /// Triggers a snapshot. The log is purged later.
    async fn trigger_snapshot(&self) -> Result<(), ProposeError> {
        let (total, _, _) = self.log.bytes(0);
        self.compaction.snapshot_at.store(total, Ordering::Relaxed);
        self.raft.trigger().snapshot().await.map_err(|fatal| ProposeError::Definite(fatal.to_string()))
    }

    /// Takes a snapshot if the log has grown enough since the last one, and purges the log behind a snapshot that was
    /// taken.
    ///
    /// # Errors
    /// If the group has stopped.
    pub(crate) async fn snapshot_if_due(&self) -> Result<(), ProposeError> {
        let progress = self.progress();
        self.exports.delete_stale(progress.purged_index).await;
        self.observe_log();
        self.shorten_log().await?;
        let entries = progress.applied_index.saturating_sub(progress.snapshot_index);
        let (total, _, _) = self.log.bytes(0);
        let growth = total.saturating_sub(self.compaction.snapshot_at.load(Ordering::Relaxed));
        if growth < limits::SNAPSHOT_LOG_BYTES && entries < limits::SNAPSHOT_LOG_ENTRIES {
            return Ok(());
        }
        self.delete_received().await;
        self.trigger_snapshot().await
    }

    /// Archives or purges the entries behind a new snapshot, and purges those of the archive that are not needed or
    /// exceed the budget.
    async fn shorten_log(&self) -> Result<(), ProposeError> {
        let _turn = self.compaction.turn.lock().await;
        self.trim_archive().await?;
        if let Some(last) = self.take_covered_entries() {
            let is_kept = self.is_needed(last) && self.log_budget_for(last) > limits::RETAINED_LOG_BYTES;
            if !(is_kept && self.archive_through(last).await) {
                return self.trigger_purge(last).await;
            }
        }
        let Some(last) = self.log.archive.indexes().map(|archived| archived.end - 1) else { return Ok(()) };
        if !self.is_needed(last) {
            return self.trigger_purge(last).await;
        }
        let (_, recent_bytes, _) = self.log.bytes(0);
        let excess = self.log.archive.last_beyond(self.log_budget_for(last).saturating_sub(recent_bytes));
        // A member that is always a little behind needs the end of the archive for ever, but not its beginning.
        let first_lacked = self.log.archive.neighbours(self.retention.shared_index() + 1);
        let delivered =
            first_lacked.and_then(|file| file.start.checked_sub(1)).filter(|index| *index > self.log.purged_index());
        match excess.max(delivered) {
            Some(index) => self.trigger_purge(index).await,
            None => Ok(()),
        }
    }

    /// The last entry that leaves the segments behind a snapshot, once for each snapshot.
    fn take_covered_entries(&self) -> Option<u64> {
        let progress = self.progress();
        let covered = progress.snapshot_index;
        if self.compaction.purged_snapshot.fetch_max(covered, Ordering::Relaxed) >= covered {
            return None;
        }
        let (_, _, purgeable) = self.log.bytes(limits::RETAINED_LOG_BYTES);
        let last = if self.members().nodes.len() > 1 { purgeable?.min(covered) } else { covered };
        (last > progress.purged_index).then_some(last)
    }

    /// Returns whether the entries are in the archive.
    async fn archive_through(&self, index: u64) -> bool {
        let Err(error) = self.log.archive_through(index).await else { return true };
        tracing::warn!(group = %self.id(), %error, "the log cannot be archived: a member that lacks it gets a snapshot");
        false
    }

    async fn trim_archive(&self) -> Result<(), ProposeError> {
        self.log.trim_archive().await.map_err(|error| ProposeError::Definite(error.to_string()))
    }

    async fn trigger_purge(&self, index: u64) -> Result<(), ProposeError> {
        // openraft purges no further than its snapshot.
        self.retention.record_purge_target(index.min(self.progress().snapshot_index));
        self.raft.trigger().purge_log(index).await.map_err(|fatal| ProposeError::Definite(fatal.to_string()))
    }

    /// Deletes a partly received snapshot. A group whose log has grown this much follows its leader and does not need
    /// it.
    async fn delete_received(&self) {
        let Some(permit) = self.try_receive_permit() else { return };
        let store = self.store().clone();
        let deleted = platform::run_blocking(move || {
            let _permit = permit;
            store.delete_received()
        });
        if let Ok(Err(error)) = deleted.await {
            tracing::warn!(group = %self.id(), %error, "a partly received snapshot was not deleted");
        }
    }
}
