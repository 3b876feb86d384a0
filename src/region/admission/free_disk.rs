//! Keeps the last of the data disk for the outcomes of running grants.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::region::failure::Failure;
use crate::storage::store::Store;

/// The free space on the data disk, as it was last measured.
pub struct FreeDisk {
    free_bytes: AtomicU64,
    least_bytes: u64,
}

impl FreeDisk {
    pub(crate) const fn new(least_bytes: u64) -> Self {
        Self { free_bytes: AtomicU64::new(u64::MAX), least_bytes }
    }

    /// Blocks while the disk stands still.
    pub(crate) fn measure(&self, store: &Store) {
        // If the file system does not report free space, grants are not refused: a failed write still stops the node.
        self.free_bytes.store(store.read_free_bytes().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Free bytes.
    #[must_use]
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Free bytes under which no grant is made.
    #[must_use]
    pub(crate) const fn least_bytes(&self) -> u64 {
        self.least_bytes
    }

    /// Checks that there is room for new data.
    ///
    /// # Errors
    /// If there is not.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let (free_bytes, least_bytes) = (self.free_bytes(), self.least_bytes);
        if free_bytes < least_bytes { Err(Failure::DiskLow { free_bytes, least_bytes }) } else { Ok(()) }
    }
}
