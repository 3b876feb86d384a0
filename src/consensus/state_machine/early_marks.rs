//! The marks of the first entries that a replica applies after its start. If it was started on older data, they replace
//! entries whose positions clients remember, with other marks. From version 18 of the cluster, `term_starts` has the marks.

use std::sync::atomic::{AtomicU8, Ordering};

use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::positions::mark_of;

/// Stands for an entry that was not applied here, as after a snapshot. Marks are smaller.
const UNKNOWN: u8 = u8::MAX;

#[derive(Default)]
pub(in crate::consensus) struct EarlyMarks {
    first_index: u64,
    marks: Vec<AtomicU8>,
}

impl EarlyMarks {
    pub(super) fn starting_at(first_index: u64) -> Self {
        Self { first_index, marks: (0..limits::EARLY_MARKS).map(|_| AtomicU8::new(UNKNOWN)).collect() }
    }

    /// Notes the log time after an entry.
    pub(super) fn add(&self, index: u64, time: LogTime) {
        if let Some(mark) = self.place(index) {
            mark.store(mark_of(time), Ordering::Relaxed);
        }
    }

    pub(in crate::consensus) fn get(&self, index: u64) -> Option<u8> {
        self.place(index).map(|mark| mark.load(Ordering::Relaxed)).filter(|mark| *mark != UNKNOWN)
    }

    fn place(&self, index: u64) -> Option<&AtomicU8> {
        self.marks.get(usize::try_from(index.checked_sub(self.first_index)?).ok()?)
    }
}
