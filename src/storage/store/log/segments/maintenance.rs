//! Prepares the next segment, and reclaims the oldest ones.
//!
//! Only the oldest segment is ever removed, so a deletion is never lost before the values that it deletes. Its live
//! values are written again at the end of the log first. That happens when they are few, or when the log is too large:
//! entries of busy groups are purged soon anyway.

use std::num::NonZeroU64;
use std::sync::Arc;

use super::file::{PAGE_SECTORS, Segment, sync_directory};
use super::index::Location;
use super::record::SECTOR_BYTES;
use super::{ListedSegment, SharedLog};
use crate::base::ids::GroupId;
use crate::base::limits;
use crate::storage::store::log::batch::{LogBatch, Slot};
use crate::storage::store::log::lock;
use crate::storage::store::{StoreError, free_bytes};

/// A segment is nearly empty if at most one part in this number is live.
const NEARLY_EMPTY: u64 = 64;

/// Segments that are not a part of the log.
#[derive(Default)]
pub(super) struct UnusedSegments {
    /// Reclaimed segments of full size.
    spare: Vec<Segment>,
    /// The next segment, if writing the manifest failed. It may be listed on the disk, so it must stay as it is.
    pending: Option<Segment>,
}

type LiveValue = (GroupId, Slot, Location);

impl SharedLog {
    /// Does everything that is due. After an error of the disk, the next call tries again.
    pub(super) fn maintain(&self) {
        let _turn = lock(&self.maintenance);
        // Independent of each other: on a full disk, reclaiming makes room for the next segment.
        for result in [self.prepare_next(), self.reclaim(), self.delete_spares()] {
            let Err(error) = result else { continue };
            tracing::warn!(%error, "cannot prepare or reclaim a segment of the log");
            if matches!(error, StoreError::Damaged(_)) {
                // The segment can never be reclaimed, so the log would grow without a limit.
                lock(&self.writer).failure.get_or_insert(error);
            }
        }
    }

    /// Continues the log in a new file, and reclaims all before it without recycling them. The unused part of a recycled
    /// file has purged entries, so the prepared segment is skipped too.
    pub(super) fn scrub(&self) -> Result<(), StoreError> {
        let _turn = lock(&self.maintenance);
        let mut unused = lock(&self.unused);
        unused.spare.drain(..).try_for_each(|spare| spare.delete())?;
        let has_pending = unused.pending.is_some();
        let last = lock(&self.contents).segments.values().next_back().map(|listed| Arc::clone(&listed.file));
        drop(unused);
        let Some(last) = last else { return Ok(()) };
        let last = if has_pending { self.segment_after(&last, 0)? } else { last };
        let new = self.segment_after(&last, 0)?;
        let mut writer = lock(&self.writer);
        if writer.segment.number < new.number {
            (writer.segment, writer.position) = (new, 0);
        }
        drop(writer);
        let old: Vec<_> = lock(&self.contents).segments.range(..=last.number).map(|(number, _)| *number).collect();
        old.iter().try_for_each(|segment| self.rewrite(*segment, self.live_values(*segment)))?;
        // A log that ever had an entry has a vote, so the new segment is active now.
        let active = lock(&self.contents).active;
        old.into_iter().filter(|segment| *segment < active).try_for_each(|oldest| self.remove_oldest(oldest, false))?;
        self.prepare_next()
    }

    /// Returns the segment after `previous`. If there is none, adds one with at least `min_sectors`.
    pub(super) fn segment_after(&self, previous: &Segment, min_sectors: usize) -> Result<Arc<Segment>, StoreError> {
        let number = previous.number.saturating_add(1);
        let listed = || lock(&self.contents).segments.range(number..).next().map(|(_, next)| Arc::clone(&next.file));
        if let Some(next) = listed() {
            return Ok(next);
        }
        let mut unused = lock(&self.unused);
        if let Some(next) = listed() {
            return Ok(next);
        }
        let next = if let Some(pending) = unused.pending.take() {
            pending
        } else if let Some(spare) = unused.spare.pop_if(|spare| spare.sectors >= min_sectors) {
            spare.recycle(&self.directory, number)?
        } else {
            let sectors = (2 * previous.sectors).min(self.settings.full_bytes as usize / SECTOR_BYTES);
            Segment::create(&self.directory, number, sectors.max(min_sectors.next_multiple_of(PAGE_SECTORS)))?
        };
        let mut manifest = lock(&self.contents).manifest();
        manifest.segments.push((number, next.sectors));
        if let Err(error) = sync_directory(&self.directory).and_then(|()| manifest.write(&self.directory)) {
            unused.pending = Some(next);
            return Err(error);
        }
        let file = Arc::new(next);
        let listed = ListedSegment { file: Arc::clone(&file), records_end: manifest.records.end };
        lock(&self.contents).segments.insert(number, listed);
        Ok(file)
    }

    fn prepare_next(&self) -> Result<(), StoreError> {
        let contents = lock(&self.contents);
        let active = Arc::clone(&contents.segment(contents.active).file);
        drop(contents);
        self.segment_after(&active, 0).map(drop)
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        let contents = lock(&self.contents);
        let full: Vec<NonZeroU64> = contents.segments.range(..contents.active).map(|(number, _)| *number).collect();
        drop(contents);
        for oldest in full {
            let live = self.live_values(oldest);
            if self.is_closing() || !self.should_reclaim(oldest, &live, self.is_disk_low()?) {
                break;
            }
            self.rewrite(oldest, live)?;
            self.remove_oldest(oldest, true)?;
            self.prepare_next()?;
        }
        Ok(())
    }

    pub(super) fn live_values(&self, segment: NonZeroU64) -> Vec<LiveValue> {
        let groups = lock(&self.contents).index.group_ids();
        let mut live = Vec::new();
        for group in groups {
            // Locked for one group at a time, because writers wait for it.
            let contents = lock(&self.contents);
            let values = contents.index.group(group).values().filter(|(_, location)| location.segment == segment);
            live.extend(values.map(|(slot, location)| (group, slot, location)));
            drop(contents);
            std::thread::yield_now();
        }
        live
    }

    fn should_reclaim(&self, oldest: NonZeroU64, live: &[LiveValue], is_disk_low: bool) -> bool {
        let live_bytes: u64 = live.iter().map(|(_, _, location)| location.stored_bytes()).sum();
        let contents = lock(&self.contents);
        live_bytes <= contents.segment(oldest).file.bytes() / NEARLY_EMPTY
            || contents.file_bytes() > self.settings.max_bytes(contents.index.bytes(), is_disk_low)
    }

    /// Writes values of a segment again, except those that were replaced or deleted meanwhile.
    pub(super) fn rewrite(&self, segment: NonZeroU64, live: Vec<LiveValue>) -> Result<(), StoreError> {
        let contents = lock(&self.contents);
        let (file, first_record) = (Arc::clone(&contents.segment(segment).file), contents.records.start);
        drop(contents);
        let part_bytes = (limits::LOG_COPY_BYTES as u64).min(self.settings.full_bytes / 8);
        let mut live = live.into_iter().peekable();
        while live.peek().is_some() {
            let (mut part, mut bytes) = (Vec::new(), 0);
            while let Some((group, slot, location)) = live.next_if(|_| bytes < part_bytes) {
                part.push((group, slot, location, file.read_value(location.extent, first_record)?));
                bytes += location.stored_bytes();
            }
            // On a full disk this fails, and the values may still fit into the active segment.
            let _ = self.prepare_next();
            // The index changes only under this lock.
            let mut writer = lock(&self.writer);
            let mut batch = LogBatch::default();
            for (group, slot, location, value) in part {
                if lock(&self.contents).index.group(group).get(slot) == Some(location) {
                    batch.put(group, slot, value);
                }
            }
            self.append(&mut writer, &batch)?;
        }
        Ok(())
    }

    fn remove_oldest(&self, oldest: NonZeroU64, recycles: bool) -> Result<(), StoreError> {
        let mut unused = lock(&self.unused);
        let contents = lock(&self.contents);
        let mut manifest = contents.manifest();
        manifest.segments.retain(|(number, _)| *number != oldest);
        // A segment has no records if the next one was too large for it.
        manifest.records.start = manifest.records.start.max(contents.segment(oldest).records_end);
        drop(contents);
        manifest.write(&self.directory)?;
        let mut contents = lock(&self.contents);
        contents.records.start = manifest.records.start;
        let Some(removed) = contents.segments.remove(&oldest) else { return Ok(()) };
        drop(contents);
        match Arc::try_unwrap(removed.file) {
            Ok(file) if recycles && file.bytes() == self.settings.full_bytes => unused.spare.push(file),
            Ok(file) => file.delete()?,
            // It is being read, so it must not be overwritten.
            Err(file) => file.delete()?,
        }
        Ok(())
    }

    fn is_disk_low(&self) -> Result<bool, StoreError> {
        Ok(free_bytes(&self.directory)? < self.settings.min_free_bytes)
    }

    /// Deletes spare segments while the log is too large with them, or the disk is nearly full.
    fn delete_spares(&self) -> Result<(), StoreError> {
        loop {
            let is_disk_low = self.is_disk_low()?;
            let (mut unused, contents) = (lock(&self.unused), lock(&self.contents));
            let bytes = contents.file_bytes() + unused.spare.iter().map(Segment::bytes).sum::<u64>();
            let is_too_large =
                bytes > self.settings.max_bytes(contents.index.bytes(), is_disk_low) + self.settings.full_bytes;
            let Some(spare) = unused.spare.pop_if(|_| is_disk_low || is_too_large) else { return Ok(()) };
            drop((unused, contents));
            spare.delete()?;
        }
    }
}
