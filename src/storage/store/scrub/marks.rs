//! Remembers where rows that are ordered by expiry were replaced or removed, so that a scrub skips all others.
//!
//! A mark is a row of the group, written in the batch that it stands for, and so it survives a restart. Its value
//! counts these batches: a scrub removes only a mark that has not changed since the scrub's point.

use std::sync::PoisonError;

use bytes::Bytes;
use rocksdb::LiveFile;

use crate::storage::codec::keys::by_expiry;
use crate::storage::store::group::require_parsed;
use crate::storage::store::{GroupBatch, GroupStore, StoreError};

/// The keys of rows from `first` up to and including `last`.
pub(super) struct KeyRange {
    pub(super) first: Vec<u8>,
    pub(super) last: Vec<u8>,
}

/// The marks of a group at one moment.
#[derive(Clone, Debug)]
pub(super) struct ScrubMarks {
    generation: u64,
    rows: Vec<(Vec<u8>, Bytes)>,
}

impl KeyRange {
    pub(super) fn all() -> Self {
        Self { first: vec![0], last: vec![u8::MAX] }
    }

    pub(super) fn overlaps(&self, table: &LiveFile) -> bool {
        table.start_key.as_ref() <= Some(&self.last) && table.end_key.as_ref() >= Some(&self.first)
    }
}

impl ScrubMarks {
    /// The ranges that may have outdated payloads, in ascending order. Those with no whole table between them are
    /// joined, so that a table is not rewritten for each of its marks.
    pub(super) fn ranges(&self, tables: &[LiveFile]) -> Result<Vec<KeyRange>, StoreError> {
        let [first_kind, _] = by_expiry::KINDS;
        let marked = by_expiry::KINDS.into_iter().flat_map(|kind| {
            self.rows.iter().map(move |(mark, _)| require_parsed(by_expiry::marked_range(mark, kind), "a scrub mark"))
        });
        let mut ranges = Vec::new();
        let mut open = KeyRange { last: vec![first_kind], ..KeyRange::all() };
        for range in marked.chain([Ok((by_expiry::scrub_marks().0, KeyRange::all().last))]) {
            let (first, last) = range?;
            let is_between =
                |table: &LiveFile| table.start_key.as_ref() > Some(&open.last) && table.end_key.as_ref() < Some(&first);
            if open.last < first && tables.iter().any(is_between) {
                ranges.push(std::mem::replace(&mut open, KeyRange { first, last }));
            } else {
                open.last = last;
            }
        }
        ranges.push(open);
        Ok(ranges)
    }
}

impl GroupStore {
    pub(in crate::storage::store) fn raise_scrub_mark(
        &self,
        mark: &[u8],
        batch: &mut GroupBatch,
    ) -> Result<(), StoreError> {
        let count = self.read_row(mark, |value| value.try_into().map_or(0, u64::from_be_bytes))?;
        batch.put(mark, count.unwrap_or_default().wrapping_add(1).to_be_bytes());
        Ok(())
    }

    pub(super) fn scrub_marks(&self) -> Result<ScrubMarks, StoreError> {
        let generation = self.current.generation();
        let rows = self.rows(by_expiry::scrub_marks(), usize::MAX, |key, value| Ok((key.to_vec(), value)))?;
        Ok(ScrubMarks { generation, rows })
    }

    pub(super) fn remove_scrub_marks(&self, scrubbed: &ScrubMarks) -> Result<(), StoreError> {
        for (mark, count) in &scrubbed.rows {
            let _writer = self.current.writer.lock().unwrap_or_else(PoisonError::into_inner);
            if self.current.generation() == scrubbed.generation && self.row(mark)?.as_ref() == Some(count) {
                self.current.recent_mut().set(mark, None, false);
            }
        }
        Ok(())
    }
}
