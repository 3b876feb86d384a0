//! Moves the log of a cluster with version 10 from its column family into segments, before the node uses it. The column
//! family of a new directory is empty, and so is its first segment.
//!
//! The commit point is the replacement of the file `identity`. A start before it begins again, and one after it clears the
//! column family.

#[cfg(test)]
mod tests;

use std::path::Path;

use rocksdb::{Direction, IteratorMode, ReadOptions};

use super::DIRECTORY;
use super::batch::{LogBatch, Slot};
use super::segments::{SegmentLog, SegmentSettings};
use crate::base::ids::GroupId;
use crate::base::limits;
use crate::storage::codec::keys;
use crate::storage::store::column_families::family;
use crate::storage::store::options::SharedOptions;
use crate::storage::store::{Database, StoreError, identity};

/// Writes the segments of a data directory anew, and makes them its log.
pub(super) fn convert(path: &Path, db: &Database, groups: &[GroupId]) -> Result<SegmentLog, StoreError> {
    let directory = path.join(DIRECTORY);
    SegmentLog::delete(&directory)?;
    let segments = SegmentLog::create(&directory, SegmentSettings::for_groups(groups.len()))?;
    groups.iter().try_for_each(|group| copy_group(db, *group, &segments))?;
    segments.record_end()?;
    identity::set_log_segments(path)?;
    Ok(segments)
}

/// Empties the column family, and frees its disk space.
pub(super) fn clear_family(db: &Database, options: &SharedOptions) -> Result<(), StoreError> {
    if db.iterator_cf(&family(db, keys::LOG_FAMILY)?, IteratorMode::Start).next().is_none() {
        return Ok(());
    }
    db.drop_cf(keys::LOG_FAMILY)?;
    db.create_cf(keys::LOG_FAMILY, &options.default_family())?;
    // RocksDB keeps its write-ahead logs, with the entries, while the default family has unflushed rows in them.
    Ok(db.flush()?)
}

fn copy_group(db: &Database, group: GroupId, segments: &SegmentLog) -> Result<(), StoreError> {
    let log = family(db, keys::LOG_FAMILY)?;
    let (mut batch, mut bytes) = (LogBatch::default(), 0);
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(keys::entries_end(group).to_vec());
    for row in db.iterator_cf_opt(&log, options, IteratorMode::From(&keys::entry(group, 0), Direction::Forward)) {
        let (key, entry) = row?;
        let damaged = || StoreError::Damaged(format!("the log has a key of {} bytes", key.len()));
        bytes += entry.len();
        batch.put_entry(group, keys::entry_index(&key).ok_or_else(damaged)?, entry.into_vec());
        if bytes >= limits::LOG_COPY_BYTES {
            segments.write(&std::mem::take(&mut batch))?;
            bytes = 0;
        }
    }
    for (slot, key) in [(Slot::Vote, keys::vote(group)), (Slot::Purged, keys::purged(group))] {
        if let Some(value) = db.get_cf(&log, key)? {
            batch.put(group, slot, value);
        }
    }
    if batch.changes.is_empty() { Ok(()) } else { segments.write(&batch) }
}
