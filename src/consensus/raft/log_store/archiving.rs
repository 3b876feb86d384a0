//! Moves the oldest entries of a log to its archive. For openraft they stay a part of the log, and the log on the disk
//! counts them as purged.

use std::io;
use std::sync::Arc;

use super::GroupLog;
use crate::base::ids::GroupId;
use crate::base::{limits, platform};
use crate::consensus::raft::log_thread::{DurableCallback, LogWrite};
use crate::consensus::raft::types::{EntryId, decode_entry_id, entry_id_to};
use crate::storage::store::{LogArchive, StoreError};

/// The last entry that openraft has to take as purged, if `purged` is that of the log on the disk. It is the first one of
/// the archive, because the id of the one before is not known. An archive that does not fit is deleted.
pub(super) fn last_purged(
    group: GroupId,
    archive: &LogArchive,
    purged: Option<EntryId>,
) -> Result<Option<EntryId>, StoreError> {
    let Some(indexes) = archive.indexes() else { return Ok(purged) };
    let id_of = |index: u64| decode_entry_id(archive.entries(index..index + 1).ok()?.pop()?.1).ok();
    if let Some(first) = id_of(indexes.start).filter(|_| id_of(indexes.end - 1) == purged) {
        return Ok(Some(first));
    }
    tracing::warn!(%group, "the archive of the log is damaged, and is deleted: check the disk");
    archive.delete_through(u64::MAX)?;
    Ok(purged)
}

impl GroupLog {
    /// Moves the entries up to `index` to the archive. The flushed state has to include them.
    pub(in crate::consensus::raft) async fn archive_through(&self, index: u64) -> io::Result<()> {
        let _turn = self.log.archiving.acquire().await;
        self.wait_purged().await?;
        let mut last = None;
        loop {
            let log = self.clone();
            let written = platform::run_blocking(move || log.write_archive_file(index)).await?;
            let Some(id) = written.map_err(io::Error::other)? else { break };
            last = Some(id);
        }
        if let Some(id) = last {
            self.request_purge(id, Box::new(|_| ())).await?;
        }
        self.wait_purged().await
    }

    /// Deletes the files of the archive whose entries are purged.
    pub(in crate::consensus::raft) async fn trim_archive(&self) -> io::Result<()> {
        let (log, purged) = (self.clone(), self.purged_index());
        let oldest = self.archive.indexes().and_then(|indexes| self.archive.neighbours(indexes.start));
        if oldest.is_none_or(|oldest| oldest.end - 1 > purged) {
            return Ok(());
        }
        platform::run_blocking(move || log.archive.delete_through(purged)).await?.map_err(io::Error::other)
    }

    /// Has the log on the disk purged. `done` is called once that and all earlier writes are synced.
    pub(super) async fn request_purge(&self, id: EntryId, done: DurableCallback) -> io::Result<()> {
        let turn = Arc::clone(&self.purging).lock_owned().await;
        self.tail().size.purge(id.index);
        let done = Box::new(move |written: Result<(), &str>| {
            done(written);
            drop(turn);
        });
        self.log.send(self.group, LogWrite::Purge { id: entry_id_to(&id), done }).await
    }

    /// Waits until the disk has every purge that was requested.
    pub(in crate::consensus::raft) async fn wait_purged(&self) -> io::Result<()> {
        drop(self.purging.lock().await);
        self.failure().map_or(Ok(()), |reason| Err(io::Error::other(reason.to_owned())))
    }

    /// Copies the next entries, at most up to `index`, into a file. Returns the last of them, if there are any. Blocks.
    fn write_archive_file(&self, index: u64) -> Result<Option<EntryId>, StoreError> {
        let store = &self.log.store;
        let first = store.first_index(self.group)?.max(self.archive.indexes().map_or(0, |indexes| indexes.end));
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for next in first..=index {
            // The installation of a snapshot may purge the log meanwhile.
            let Some((_, entry)) = store.entries(self.group, next, next + 1)?.pop() else { break };
            bytes += entry.len();
            entries.push(entry);
            if bytes >= limits::LOG_ARCHIVE_FILE_BYTES {
                break;
            }
        }
        let Some(last) = entries.last().cloned().map(decode_entry_id).transpose()? else { return Ok(None) };
        self.archive.append(first, &entries)?;
        Ok(Some(last))
    }
}
