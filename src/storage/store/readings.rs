//! The last readings of what only the disk or RocksDB can tell. While the disk stands still, asking either of them blocks.
//! Status and metrics are needed most at that time, so they show these readings.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::last_backup::BackupRecord;
use super::{GroupSizes, GroupStore, Store};
use crate::base::ids::GroupId;
use crate::base::platform;

#[derive(Default)]
pub(super) struct Readings {
    values: Mutex<Values>,
    /// Held during a reading of the contents, so that a disk that hangs blocks one thread, and not one for each scrape.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
pub(super) struct Values {
    /// `None` if the file system does not report them.
    free_bytes: Option<u64>,
    sizes: BTreeMap<GroupId, GroupSizes>,
    pub(super) backup: BackupRecord,
}

impl Readings {
    pub(super) fn values(&self) -> MutexGuard<'_, Values> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store {
    /// Reads the free bytes of the disk again, and returns them. Blocks.
    pub(crate) fn read_free_bytes(&self) -> Option<u64> {
        let free_bytes = self.free_bytes().ok();
        self.inner.readings.values().free_bytes = free_bytes;
        free_bytes
    }

    /// Reads the sizes of all groups and the record of backups again. The reading goes on if the caller leaves.
    pub(crate) async fn refresh_contents(self: Arc<Self>) {
        let turn = Arc::clone(&self.inner.readings.turn).lock_owned().await;
        let _panic_is_logged = platform::run_blocking(move || {
            self.read_contents();
            drop(turn);
        })
        .await;
    }

    /// Blocks.
    pub(super) fn read_contents(&self) {
        // Sizes that RocksDB does not return count as 0. Its errors show elsewhere.
        let sizes = self.groups.keys().map(|id| (*id, self.group(*id).sizes().unwrap_or_default())).collect();
        self.inner.readings.values().sizes = sizes;
        self.read_backup_record();
    }
}

impl GroupStore {
    /// [`Self::sizes`] at the last reading.
    pub(crate) fn last_sizes(&self) -> GroupSizes {
        self.inner.readings.values().sizes.get(&self.id()).copied().unwrap_or_default()
    }

    /// The group's equal share of the free disk space beyond `reserved_bytes`, at the last reading. Negative if less is free.
    pub(crate) fn last_free_share_bytes(&self, reserved_bytes: u64) -> Option<i128> {
        self.inner.readings.values().free_bytes.map(|free_bytes| self.share_of(free_bytes, reserved_bytes))
    }
}
