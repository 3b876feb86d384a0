//! The keys of a scan, for work that takes fewer at a time than a scan reads, and that repeats what has failed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use super::{RecordScan, StoreError};
use crate::base::ids::RecordKey;
use crate::base::limits;

/// Pages that one call reads in search of keys: some 50 ms of a network volume.
const MAX_PAGES: usize = 8;

/// Keys that stay at the front until they are done. Clones share them, so that a blocking thread can read the next ones.
#[derive(Clone)]
pub(crate) struct KeyQueue(Arc<Mutex<(RecordScan, VecDeque<RecordKey>)>>);

impl KeyQueue {
    /// Queues the keys that the scan will return.
    #[must_use]
    pub(crate) fn new(scan: RecordScan) -> Self {
        Self(Arc::new(Mutex::new((scan, VecDeque::new()))))
    }

    /// Up to `limit` of the first keys, which may be none. `None` if all are done. Blocks on the disk.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn front(&self, limit: usize) -> Result<Option<Vec<RecordKey>>, StoreError> {
        let (scan, keys) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..MAX_PAGES {
            if keys.len() >= limit {
                break;
            }
            match scan.next_page(limits::SCAN_PAGE_ROWS)? {
                Some(page) => {
                    // A log entry that rewrote a key twice would count the change of its size twice.
                    let mut queued: BTreeSet<_> = keys.iter().cloned().collect();
                    keys.extend(page.into_iter().map(|(key, _)| key).filter(|key| queued.insert(key.clone())));
                }
                None if keys.is_empty() => return Ok(None),
                None => break,
            }
        }
        Ok(Some(keys.iter().take(limit).cloned().collect()))
    }

    /// Removes the first `count` keys.
    pub(crate) fn mark_done(&self, count: usize) {
        let (_, keys) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        keys.drain(..count.min(keys.len()));
    }
}
