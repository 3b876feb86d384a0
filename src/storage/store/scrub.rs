//! Writes the files of a data directory anew, so that none has the bytes of a payload or secret that was replaced or
//! removed. RocksDB and the log keep such bytes for an unlimited time otherwise. All functions but one block.
//!
//! A group is compacted in steps, each a range of keys. The pauses between them leave the machine to calls, and the
//! background threads to ordinary compactions. Of the rows that are ordered by expiry, only those with `marks` are compacted.

mod marks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, WriteBatch};
use tokio::task::JoinError;

use self::marks::{KeyRange, ScrubMarks};
use super::options::BLOB_GC_AGE_CUTOFF;
use super::{GroupStore, Store, StoreError};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{GroupId, PartitionId};
use crate::base::{limits, platform};
use crate::storage::codec::{self, keys, pb};

/// A moment before which a scrub leaves nothing outdated.
#[derive(Clone, Debug)]
pub(crate) struct ScrubPoint {
    /// RocksDB's sequence number.
    sequence: u64,
    /// The folders of the snapshots and backups that were in transfer.
    transfers: Vec<PathBuf>,
    /// For each group, how many writes had left outdated bytes.
    outdating_writes: BTreeMap<GroupId, u64>,
    marks: BTreeMap<GroupId, ScrubMarks>,
    /// From then on the scrub makes no pauses.
    paced_until: Monotonic,
}

impl ScrubPoint {
    /// Lets the scrub pause between its steps, for this long from now. Without it, the scrub runs at full speed.
    #[must_use]
    pub(crate) fn paced_for(self, time: Duration) -> Self {
        Self { paced_until: clock::monotonic().plus(time), ..self }
    }
}

/// What the scrubs of one process share.
#[derive(Default)]
pub(super) struct Scrubs {
    /// For each group that was scrubbed, how many of its outdating writes that covered. Locked during a scrub.
    covered: Mutex<BTreeMap<GroupId, u64>>,
    is_closed: Mutex<bool>,
    closing: Condvar,
}

impl Scrubs {
    /// Ends all pauses, calls `cancel` to end the compactions, and waits for a running scrub.
    pub(super) fn close(&self, cancel: impl FnOnce()) {
        *self.is_closed.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.closing.notify_all();
        cancel();
        drop(self.covered.lock());
    }

    fn is_closed(&self) -> bool {
        *self.is_closed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Pauses after a step. On simulated time no step takes time, so there is no pause.
    fn pause(&self, took: Duration, paced_until: Monotonic) {
        let pause = took.saturating_mul(limits::SCRUB_PAUSE_FACTOR).min(paced_until.since(clock::monotonic()));
        // On a simulated clock, which stands still here, even a wait of no time would never end.
        if pause.is_zero() {
            return;
        }
        let is_closed = self.is_closed.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.closing.wait_timeout_while(is_closed, pause, |is_closed| !*is_closed));
    }
}

/// Why files are not scrubbed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScrubError {
    /// Earlier data is still read.
    #[error("a snapshot or backup from before is still in transfer")]
    InTransfer,
    /// RocksDB reports no reason.
    #[error("the compaction of {0} did not finish")]
    Unfinished(String),
    /// The disk fails or is too full.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Store {
    /// The present moment.
    ///
    /// # Errors
    /// If the disk fails.
    #[cfg(test)]
    pub(crate) fn scrub_point(&self) -> Result<ScrubPoint, StoreError> {
        self.finish_scrub_point(self.begin_scrub_point()?)
    }

    /// The present moment while the groups run, whose last writes may still wait for the log.
    pub(crate) async fn running_scrub_point(self: &Arc<Self>) -> Result<ScrubPoint, StoreError> {
        let ended = |error: JoinError| StoreError::Disk(error.to_string());
        let before = Arc::clone(self);
        let point = platform::run_blocking(move || before.begin_scrub_point()).await.map_err(ended)??;
        self.when_synced(move |store| store.finish_scrub_point(point)).await
    }

    /// Counts the writes that a scrub has to cover.
    fn begin_scrub_point(&self) -> Result<ScrubPoint, StoreError> {
        let counts = self.groups.iter().map(|(id, family)| (*id, family.outdating_writes.load(Ordering::SeqCst)));
        let outdating_writes = counts.collect();
        let marks = self.groups.keys().map(|id| Ok((*id, self.group(*id).scrub_marks()?)));
        let marks = marks.collect::<Result<_, StoreError>>()?;
        Ok(ScrubPoint { sequence: 0, transfers: Vec::new(), outdating_writes, marks, paced_until: clock::monotonic() })
    }

    /// Moves the counted writes to RocksDB, so that the sequence number includes all of them.
    fn finish_scrub_point(&self, counted: ScrubPoint) -> Result<ScrubPoint, StoreError> {
        self.groups.keys().try_for_each(|group| self.group(*group).write_back())?;
        let sequence = self.inner.db.latest_sequence_number();
        Ok(ScrubPoint { sequence, transfers: self.inner.snapshots.transfers()?, ..counted })
    }

    /// Moves the log to new segments, and compacts every group that may have outdated payloads.
    ///
    /// # Errors
    /// If outdated bytes from before `point` may be left. A later call tries again.
    pub(crate) fn scrub(&self, point: &ScrubPoint) -> Result<(), ScrubError> {
        let mut covered = self.scrubs.covered.lock().unwrap_or_else(PoisonError::into_inner);
        let oldest = self.inner.db.property_int_value("rocksdb.oldest-snapshot-sequence").map_err(StoreError::from)?;
        let is_pinned = oldest.is_some_and(|oldest| (1..point.sequence).contains(&oldest));
        if is_pinned || point.transfers.iter().any(|folder| folder.exists()) {
            return Err(ScrubError::InTransfer);
        }
        let mut due = point.outdating_writes.clone();
        // Partition 0 has the cluster keys in a row that every batch replaces.
        due.retain(|id, writes| id.partition() == PartitionId(0) || covered.get(id) != Some(&*writes));
        // Before any work, so that retries on a full disk cost nothing.
        for id in due.keys() {
            let sizes = self.group(*id).sizes()?;
            let tables = sizes.table_bytes.min(limits::SCRUB_FREE_DISK_BYTES);
            self.inner.require_free_space(tables.saturating_add(sizes.blob_bytes))?;
        }
        tracing::info!(groups = due.len(), "a scrub begins");
        self.inner.log.scrub()?;
        for (id, writes) in due {
            let group = self.group(id);
            let marks = point.marks.get(&id);
            group.rewrite(marks, limits::SCRUB_STEP_BYTES, |took| self.scrubs.pause(took, point.paced_until))?;
            // RocksDB skips steps without a word once it closes, and other compactions may have replaced their tables.
            if self.scrubs.is_closed() {
                return Err(ScrubError::Unfinished(format!("group {id}")));
            }
            marks.map_or(Ok(()), |marks| group.remove_scrub_marks(marks))?;
            covered.insert(id, writes);
        }
        Ok(())
    }

    /// The last scrub that was finished.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn last_scrub(&self) -> Result<Option<pb::Scrub>, StoreError> {
        Ok(self.inner.db.get(keys::SCRUB)?.map(|bytes| codec::decode_message("a scrub", bytes)).transpose()?)
    }

    /// Records a scrub. The flush also ends RocksDB's write-ahead log, which may have the entries of a converted log.
    ///
    /// # Errors
    /// If the disk fails, or the store is closed.
    pub fn set_last_scrub(&self, scrub: &pb::Scrub) -> Result<(), StoreError> {
        let _running = self.scrubs.covered.lock().unwrap_or_else(PoisonError::into_inner);
        if self.scrubs.is_closed() {
            return Err(StoreError::Disk("the node is stopping".to_owned()));
        }
        self.inner.db.put(keys::SCRUB, codec::encode_message(scrub))?;
        self.inner.db.flush_wal(true)?;
        Ok(self.inner.db.flush()?)
    }
}

impl GroupStore {
    /// Replaces every table and blob file that may have outdated payloads, about `step_bytes` of tables at a time.
    /// Without `marks` that is all of them. Calls `pause` with the duration of each step.
    fn rewrite(
        &self,
        marks: Option<&ScrubMarks>,
        step_bytes: u64,
        mut pause: impl FnMut(Duration),
    ) -> Result<(), ScrubError> {
        self.flush()?;
        let has_blobs = self.sizes()?.blob_bytes > 0;
        let ranges = match marks.filter(|_| !has_blobs) {
            Some(marks) => marks.ranges(&self.tables()?)?,
            None => vec![KeyRange::all()],
        };
        self.reach_all_levels(&ranges)?;
        let affected = self.tables()?.into_iter().filter(|table| ranges.iter().any(|range| range.overlaps(table)));
        let before: BTreeSet<_> = affected.map(|table| table.name).collect();
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let mut compact = |ranges: &[KeyRange], options: &CompactOptions| {
            let step_ends = self.step_ends(step_bytes)?;
            for range in ranges {
                let mut first = range.first.clone();
                for last in step_ends.range(range.first.clone()..range.last.clone()).chain([&range.last]) {
                    let began = clock::monotonic();
                    self.inner.db.compact_range_cf_opt(&self.family()?, Some(&first), Some(last), options);
                    pause(clock::monotonic().since(began));
                    first = [last.as_slice(), &[0]].concat();
                }
            }
            Ok::<(), StoreError>(())
        };
        compact(&ranges, &options)?;
        // In the last level RocksDB may stop at a table that the same step has written, and leave those behind it.
        let skipped = self.tables()?.into_iter().filter(|table| before.contains(&table.name));
        let skipped = skipped.filter_map(|table| Some(KeyRange { first: table.start_key?, last: table.end_key? }));
        compact(&Vec::from_iter(skipped), &options)?;
        if has_blobs {
            // A blob file is deleted only when all of its live values have been moved. That takes a second pass: a step
            // also moves values beyond its range, which only a later step of the first pass finds outdated.
            options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
            self.set_blob_cutoff(1.0)?;
            compact(&ranges, &options)?;
            self.set_blob_cutoff(BLOB_GC_AGE_CUTOFF)?;
        }
        match self.table_names()?.intersection(&before).next() {
            Some(table) => Err(ScrubError::Unfinished(table.clone())),
            None => Ok(()),
        }
    }

    /// RocksDB begins to compact a range at the first level that has a row in it. A table above that which spans the
    /// range would stay, and look like a failure. So each inner range gets the deletion of a row that never exists.
    fn reach_all_levels(&self, ranges: &[KeyRange]) -> Result<(), StoreError> {
        let [_, inner @ .., _] = ranges else { return Ok(()) };
        // They change no state, so they need not wait behind the recent rows.
        let (family, mut deletions) = (self.family()?, WriteBatch::default());
        inner.iter().for_each(|range| deletions.delete_cf(&family, &range.first));
        self.write_to_memtable(deletions)?;
        self.flush()
    }

    /// Keys that divide the tables into ranges of about `step_bytes`.
    fn step_ends(&self, step_bytes: u64) -> Result<BTreeSet<Vec<u8>>, StoreError> {
        let mut tables = self.tables()?;
        tables.sort_by(|one, other| one.end_key.cmp(&other.end_key));
        let mut ends = BTreeSet::new();
        let mut bytes = 0;
        for table in tables {
            bytes += table.size as u64;
            if bytes >= step_bytes {
                ends.extend(table.end_key);
                bytes = 0;
            }
        }
        Ok(ends)
    }

    fn set_blob_cutoff(&self, share: f64) -> Result<(), StoreError> {
        let options = [("blob_garbage_collection_age_cutoff", &*share.to_string())];
        Ok(self.inner.db.set_options_cf(&self.family()?, &options)?)
    }

    fn table_names(&self) -> Result<BTreeSet<String>, StoreError> {
        Ok(self.tables()?.into_iter().map(|table| table.name).collect())
    }

    pub(super) fn tables(&self) -> Result<Vec<LiveFile>, StoreError> {
        let family = keys::family(self.id(), self.current.generation());
        Ok(self.inner.db.live_files()?.into_iter().filter(|file| file.column_family_name == family).collect())
    }
}
