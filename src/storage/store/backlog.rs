//! Counts what a node keeps in memory only because its disk has not taken it yet: log entries that are not synced, and
//! sealed tables of rows. One count serves all groups, since they share the disk and any of them may have all the load.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The bytes that wait for the disk. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskBacklog(Arc<AtomicUsize>);

/// Bytes that count until this is dropped.
#[derive(Debug)]
pub(crate) struct WaitingBytes {
    backlog: DiskBacklog,
    bytes: usize,
}

impl DiskBacklog {
    pub(crate) fn add(&self, bytes: usize) -> WaitingBytes {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        WaitingBytes { backlog: self.clone(), bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for WaitingBytes {
    fn drop(&mut self) {
        self.backlog.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
