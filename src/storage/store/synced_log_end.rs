//! How far a group's log is on the disk. The log sets it, and both the log and the state wait for it.

use tokio::sync::watch;

use super::StoreError;

/// The index before which a group's log is synced, or why the group can store nothing more. Clones share it.
#[derive(Clone)]
pub(crate) struct SyncedLogEnd(watch::Sender<Result<u64, StoreError>>);

impl Default for SyncedLogEnd {
    fn default() -> Self {
        Self(watch::Sender::new(Ok(0)))
    }
}

impl SyncedLogEnd {
    pub(crate) fn get(&self) -> Result<u64, StoreError> {
        self.0.borrow().clone()
    }

    /// Reports that all entries before `end` are on the disk.
    pub(crate) fn advance(&self, end: u64) {
        self.0.send_modify(|synced| synced.iter_mut().for_each(|known| *known = end.max(*known)));
    }

    /// Reports that the entries from `end` on are gone or replaced.
    pub(crate) fn cut(&self, end: u64) {
        self.0.send_modify(|synced| synced.iter_mut().for_each(|known| *known = end.min(*known)));
    }

    /// Keeps the first error.
    pub(crate) fn fail(&self, error: StoreError) {
        self.0.send_modify(|synced| *synced = synced.clone().and(Err(error)));
    }

    /// Waits until all entries before `end` are on the disk.
    pub(crate) async fn reach(&self, end: u64) -> Result<(), StoreError> {
        let is_decided = |synced: &Result<u64, StoreError>| synced.as_ref().map_or(true, |known| *known >= end);
        if !is_decided(&self.0.borrow()) {
            // It fails only without a sender, and this is one.
            let _decided = self.0.subscribe().wait_for(is_decided).await.is_ok();
        }
        self.get().map(drop)
    }
}
