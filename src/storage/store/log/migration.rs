//! Moves the log from its column family into segments, while the node serves.
//!
//! New batches are written to both formats, and existing entries are copied in small parts between them. The commit
//! point is the replacement of the file `identity`. A start before it deletes the segments, and one after it clears the
//! column family.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use super::batch::{LogBatch, Slot};
use super::segments::{SegmentLog, SegmentSettings};
use super::{DIRECTORY, LogStore};
use crate::base::ids::GroupId;
use crate::base::limits;
use crate::storage::store::{Store, StoreError, identity};

/// Where batches are written besides the column family.
#[derive(Default)]
pub(super) enum Mirror {
    /// No migration is running.
    #[default]
    Off,
    /// The segments of a running migration.
    On(Arc<SegmentLog>),
    /// The formats may differ, so the running migration must not commit.
    Failed(StoreError),
    /// The commit failed. It is unknown which format the next start reads, so no write succeeds any more.
    InDoubt(StoreError),
    /// The store is closed.
    Cancelled,
}

impl Mirror {
    /// Repeats a write to the column family, whose result is `written`. Returns the result for the writer.
    pub(super) fn follow(&mut self, batch: &LogBatch, written: Result<(), StoreError>) -> Result<(), StoreError> {
        match self {
            Self::On(segments) => {
                if let Err(error) = written.clone().and_then(|()| segments.write(batch)) {
                    *self = Self::Failed(error);
                }
                written
            }
            Self::InDoubt(error) => Err(error.clone()),
            Self::Off | Self::Failed(_) | Self::Cancelled => written,
        }
    }

    pub(super) fn cancel(&mut self) {
        if !self.is_final() {
            *self = Self::Cancelled;
        }
    }

    fn is_final(&self) -> bool {
        matches!(self, Self::InDoubt(_) | Self::Cancelled)
    }

    /// Fails if a migration must not continue.
    fn check(&self) -> Result<(), StoreError> {
        match self {
            Self::Off | Self::On(_) => Ok(()),
            Self::Failed(error) | Self::InDoubt(error) => Err(error.clone()),
            Self::Cancelled => Err(StoreError::Disk("the store was closed during the migration of its log".to_owned())),
        }
    }
}

impl Store {
    /// Moves the log into segment files, unless it is there. Programs from before cluster version 11 cannot open the
    /// directory afterwards. Blocks until it is done; other threads can use the log meanwhile.
    ///
    /// # Errors
    /// If the disk fails, or has no room for a copy of the log. The call can be repeated.
    pub(crate) fn migrate_log(&self) -> Result<(), StoreError> {
        self.migrate_log_in_steps(&mut || ())
    }

    /// Like `migrate_log`; calls `between` wherever other threads can write.
    fn migrate_log_in_steps(&self, between: &mut dyn FnMut()) -> Result<(), StoreError> {
        let log = &self.inner.log;
        let _format = log.hold_format();
        if log.has_segments() {
            return Ok(());
        }
        log.lock_mirror().check()?;
        let needed = self.groups.keys().map(|group| log.bytes(*group)).sum::<u64>() + 4 * limits::LOG_SEGMENT_BYTES;
        let free = self.free_bytes()?;
        if free < needed {
            return Err(StoreError::Disk(format!("{free} bytes are free, and a copy of the log needs {needed}")));
        }
        if let Err(error) = self.copy_and_commit(between) {
            let mut mirror = log.lock_mirror();
            if !mirror.is_final() {
                *mirror = Mirror::Off;
                drop(mirror);
                SegmentLog::delete(&self.inner.path.join(DIRECTORY))?;
            }
            return Err(error);
        }
        between();
        log.0.family.clear(&self.inner.options)
    }

    fn copy_and_commit(&self, between: &mut dyn FnMut()) -> Result<(), StoreError> {
        let (log, path) = (&self.inner.log, &self.inner.path);
        let settings = SegmentSettings::for_groups(self.groups.len());
        let segments = Arc::new(SegmentLog::create(&path.join(DIRECTORY), settings)?);
        between();
        {
            let mut mirror = log.lock_mirror();
            mirror.check()?;
            *mirror = Mirror::On(Arc::clone(&segments));
        }
        for group in self.groups.keys() {
            // Later entries are written to both formats.
            let end = log.0.family.last_entry(*group)?.map_or(0, |(index, _)| index.saturating_add(1));
            let mut rest = Some(0..end);
            while let Some(range) = rest {
                rest = log.copy_part(&segments, *group, range)?;
                between();
            }
        }
        segments.record_end()?;
        let mut mirror = log.lock_mirror();
        mirror.check()?;
        identity::set_log_segments(path).inspect_err(|error| *mirror = Mirror::InDoubt(error.clone()))?;
        log.0.segments.get_or_init(|| segments);
        *mirror = Mirror::Off;
        Ok(())
    }
}

impl LogStore {
    /// Copies the first entries in a range, and the group's other values. Returns the rest of the range.
    fn copy_part(
        &self,
        segments: &SegmentLog,
        group: GroupId,
        range: Range<u64>,
    ) -> Result<Option<Range<u64>>, StoreError> {
        // Locked from the read to the write, so that nothing is copied that was replaced or deleted in between.
        let mirror = self.lock_mirror();
        mirror.check()?;
        let entries = self.0.family.entries(group, range.clone(), limits::LOG_COPY_BYTES)?;
        let rest = entries.last().map(|(index, _)| index + 1..range.end).filter(|rest| !rest.is_empty());
        let mut batch = LogBatch::default();
        for (index, entry) in entries {
            batch.put_entry(group, index, entry);
        }
        for slot in [Slot::Vote, Slot::Purged] {
            if let Some(value) = self.0.family.get(group, slot)? {
                batch.put(group, slot, value);
            }
        }
        segments.write(&batch)?;
        Ok(rest)
    }
}
