//! The log of one Raft group: all entries on the disk, the newest also in memory, the oldest possibly in an archive.
//!
//! An appended entry can be read at once and becomes durable later. Replication and apply read from memory. An entry
//! stays in memory until it is durable and applied.

mod archiving;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

use crate::base::ids::GroupId;
use crate::base::telemetry::traces::{Span, SpanKind};
use crate::base::{limits, platform};
use crate::consensus::raft::log_size::LogSize;
use crate::consensus::raft::log_thread::{DurableCallback, LogHandle, LogWrite, ResultSender};
use crate::consensus::raft::sync_times::SyncTimes;
use crate::consensus::raft::types::{
    EntryId, LogEntry, Types, Vote, decode_entry, decode_entry_id, decode_vote, encode_and_keep, encode_vote,
    entry_id_from,
};
use crate::consensus::state_machine::require_invariant;
use crate::rules::reservation::invariants::Invariant;
use crate::storage::codec::{self, pb};
use crate::storage::store::{LogArchive, LogStore, StoreError, SyncedLogEnd};

/// Maximum bytes of entries that one limited read returns: a message to a follower must stay below the transport's
/// limit.
const READ_BYTES: usize = 1024 * 1024;
/// The most entries that are read from the disk at a time. A read begins with one, because those beyond the end of a
/// limited read are wasted.
const READ_ENTRIES: u64 = 16;

/// An entry in memory.
#[derive(Clone)]
struct CachedEntry {
    id: EntryId,
    /// `None` once the entry is applied: afterwards only followers that lag need it, and it is decoded from `written`
    /// again.
    decoded: Option<LogEntry>,
    written: Bytes,
}

impl CachedEntry {
    /// Its size, with a share for the requests that a small entry causes.
    fn memory_bytes(&self) -> usize {
        self.written.len().saturating_add(limits::MIN_LOG_ENTRY_BYTES)
    }
}

/// The newest entries, and the state of the whole log.
#[derive(Default)]
struct LogTail {
    /// Consecutive entries. The last one is the last of the log.
    entries: VecDeque<CachedEntry>,
    bytes: usize,
    /// It changes only while the tail is locked, unless it fails.
    synced: SyncedLogEnd,
    /// All entries before this index are applied.
    applied: u64,
    vote: Option<Vote>,
    purged: Option<EntryId>,
    /// The first index that the log has or can have.
    first: u64,
    last: Option<EntryId>,
    /// Number of truncations and purges. If it changes during a read, the entries from the disk may not match those
    /// from memory.
    version: u64,
    /// Without the archive.
    size: LogSize,
}

impl LogTail {
    /// The index after the last entry.
    fn end(&self) -> u64 {
        self.last.map_or(0, |id| id.index.saturating_add(1))
    }

    /// The first index in memory, or the end of the log if there is none.
    fn memory_start(&self) -> u64 {
        self.entries.front().map_or_else(|| self.end(), |cached| cached.id.index)
    }

    /// The number of entries in memory before an index.
    fn offset_in_memory(&self, index: u64) -> usize {
        usize::try_from(index.saturating_sub(self.memory_start())).unwrap_or(usize::MAX)
    }

    fn evict(&mut self) {
        while self.bytes > limits::LOG_TAIL_BYTES {
            let droppable = self.synced.get().unwrap_or_default().min(self.applied);
            match self.entries.front() {
                Some(cached) if cached.id.index < droppable => {}
                Some(_) | None => return,
            }
            if let Some(cached) = self.entries.pop_front() {
                self.bytes = self.bytes.saturating_sub(cached.written.len());
            }
        }
    }

    fn drop_from(&mut self, from: u64) {
        while self.entries.back().is_some_and(|cached| cached.id.index >= from) {
            if let Some(cached) = self.entries.pop_back() {
                self.bytes = self.bytes.saturating_sub(cached.written.len());
            }
        }
    }

    fn drop_until(&mut self, index: u64) {
        while self.entries.front().is_some_and(|cached| cached.id.index <= index) {
            if let Some(cached) = self.entries.pop_front() {
                self.bytes = self.bytes.saturating_sub(cached.written.len());
            }
        }
    }
}

/// The first and last position of a log on the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogBounds {
    /// The last entry that was purged.
    pub(super) purged: Option<EntryId>,
    /// The last entry.
    pub(super) last: Option<EntryId>,
}

impl LogBounds {
    pub(super) fn read(group: GroupId, store: &LogStore) -> Result<Self, StoreError> {
        let purged = match store.purged(group)? {
            Some(bytes) => {
                Some(entry_id_from(&codec::decode_message::<pb::LogId>("the last purged entry's id", bytes)?))
            }
            None => None,
        };
        let last = store.last_entry(group)?.map(decode_entry_id).transpose()?;
        // Entries that a snapshot covers may have been written again during its installation, if the purge that would
        // have removed them did not follow.
        let last = last.filter(|last| purged.is_none_or(|purged: EntryId| purged.index < last.index)).or(purged);
        Ok(Self { purged, last })
    }

    /// Checks that the log matches the applied state. The state is flushed only after its entries were synced, so a log
    /// that ends before the state has lost entries. The log is purged only after the state that covers it was flushed,
    /// or together with the installation of a snapshot, so a log that begins after the state has lost the entries in
    /// between.
    pub(super) fn check_applied(self, id: GroupId, applied: Option<EntryId>) -> Result<(), StoreError> {
        let index = |id: Option<EntryId>| id.map_or(0, |id| id.index);
        if applied > self.last {
            return Err(StoreError::Damaged(format!(
                "group {id}: the log ends at entry {}, but entry {} was applied: acknowledged entries are missing",
                index(self.last),
                index(applied)
            )));
        }
        if index(self.purged) > index(applied) {
            return Err(StoreError::Damaged(format!(
                "group {id}: the log begins after entry {}, but the state ends at {}: entries in between are missing",
                index(self.purged),
                index(applied)
            )));
        }
        Ok(())
    }
}

/// The part of a read that comes from memory, and the range that has to be read from the disk.
struct ReadPlan {
    from_disk: Range<u64>,
    from_memory: Vec<CachedEntry>,
    version: u64,
}

/// Handle of one group's log. Clones share the log.
#[derive(Clone)]
pub(super) struct GroupLog {
    group: GroupId,
    log: LogHandle,
    tail: Arc<Mutex<LogTail>>,
    pub(super) archive: Arc<LogArchive>,
    /// Held from the request of a purge until the disk has it, so that its last purged entry never goes back.
    pub(super) purging: Arc<tokio::sync::Mutex<()>>,
}

impl GroupLog {
    /// Reads the state of the log from the disk, and keeps `synced` up to date.
    pub(super) fn open(group: GroupId, log: LogHandle, synced: SyncedLogEnd) -> Result<Self, StoreError> {
        let store: &LogStore = &log.store;
        let vote = store.vote(group)?.map(decode_vote).transpose()?;
        let LogBounds { purged, last } = LogBounds::read(group, store)?;
        let first = purged.map_or(0, |id| id.index.saturating_add(1));
        let mut tail = LogTail { vote, purged, first, last, synced, ..LogTail::default() };
        tail.synced.cut(tail.end());
        tail.synced.advance(tail.end());
        let least_bytes = tail.end().saturating_sub(first).saturating_mul(limits::MIN_LOG_ENTRY_BYTES as u64);
        tail.size = LogSize::estimate(first, tail.end(), store.bytes(group).max(least_bytes));
        let archive = Arc::new(store.open_archive(group)?);
        tail.purged = archiving::last_purged(group, &archive, purged)?;
        tail.first = tail.purged.map_or(0, |id| id.index.saturating_add(1));
        let tail = Arc::new(Mutex::new(tail));
        Ok(Self { group, log, tail, archive, purging: Arc::default() })
    }

    fn tail(&self) -> MutexGuard<'_, LogTail> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks an invariant of the log. openraft stops the group on the error.
    fn require(&self, holds: bool, invariant: Invariant) -> io::Result<()> {
        require_invariant(self.group, holds, invariant).map_err(io::Error::other)
    }

    /// How long the writes of the node's log take.
    pub(super) fn sync_times(&self) -> &SyncTimes {
        &self.log.times
    }

    /// The reason why the log accepts no more writes, if there is one.
    pub(super) fn failure(&self) -> Option<&str> {
        self.log.failure()
    }

    /// The last purged entry and the last entry.
    pub(super) fn log_bounds(&self) -> LogBounds {
        let tail = self.tail();
        LogBounds { purged: tail.purged, last: tail.last }
    }

    /// The last vote that was saved.
    pub(super) fn vote(&self) -> Option<Vote> {
        self.tail().vote
    }

    /// The index of the last purged entry.
    pub(super) fn purged_index(&self) -> u64 {
        self.tail().purged.map_or(0, |id| id.index)
    }

    /// Returns the number of bytes appended so far, the number that the log has, and the index up to which it may be
    /// purged so that `keep` bytes remain.
    pub(super) fn bytes(&self, keep: u64) -> (u64, u64, Option<u64>) {
        let tail = self.tail();
        (tail.size.total(), tail.size.current_bytes(), tail.size.purgeable(keep))
    }

    /// The size of the entries in memory, which include all that are not applied.
    pub(super) fn memory_bytes(&self) -> usize {
        self.tail().bytes
    }

    /// Marks an entry as committed once it is synced, so that this is known after a crash. It does not wait for that.
    pub(super) async fn mark_committed(&self, id: pb::LogId) -> io::Result<()> {
        self.log.send(self.group, LogWrite::Committed(id)).await
    }

    /// Records that the entries up to an index are applied.
    pub(super) fn mark_applied(&self, index: u64) {
        let mut tail = self.tail();
        let earlier = tail.offset_in_memory(tail.applied);
        let newly = tail.entries.iter_mut().skip(earlier).take_while(|cached| cached.id.index <= index);
        let applied: Vec<LogEntry> = newly.filter_map(|cached| cached.decoded.take()).collect();
        tail.applied = tail.applied.max(index.saturating_add(1));
        tail.evict();
        drop(tail);
        // Dropped here, while the entries are still in the processor's cache, and after the lock is released.
        drop(applied);
    }

    /// Whether an entry of the log is on the disk. It can be committed before that, when a majority has it.
    pub(super) fn is_synced(&self, index: u64) -> bool {
        let tail = self.tail();
        index < tail.synced.get().unwrap_or_default() || index >= tail.end()
    }

    /// Waits until it is.
    pub(super) async fn wait_synced(&self, index: u64) -> io::Result<()> {
        if self.is_synced(index) {
            return Ok(());
        }
        let synced = self.tail().synced.clone();
        synced.reach(index.saturating_add(1)).await.map_err(io::Error::other)
    }

    async fn write(&self, write: impl FnOnce(ResultSender) -> LogWrite) -> io::Result<()> {
        let (done, result) = oneshot::channel();
        self.log.send(self.group, write(done)).await?;
        result.await.map_err(|_| io::Error::other("the log thread has stopped"))?
    }

    /// Returns the callback that marks the entries before an index as durable. It does nothing if the log was truncated
    /// or purged since they were submitted: some of the indexes may then have other entries, which are not durable. A
    /// later report covers the rest.
    fn durable_callback(&self, before: u64, cuts: u64) -> DurableCallback {
        let tail = Arc::clone(&self.tail);
        Box::new(move |written| {
            let mut tail = tail.lock().unwrap_or_else(PoisonError::into_inner);
            match written {
                Err(reason) => tail.synced.fail(StoreError::Disk(reason.to_owned())),
                Ok(()) if tail.version == cuts => {
                    tail.synced.advance(before);
                    tail.evict();
                }
                Ok(()) => {}
            }
        })
    }

    /// Copies the part of a range that is in memory, and determines what has to be read from the disk.
    fn plan_read(&self, start: u64, end: u64) -> ReadPlan {
        let tail = self.tail();
        let (start, end) = (start.max(tail.first), end.min(tail.end()));
        let in_memory = tail.memory_start().min(end);
        let from_memory =
            tail.entries.iter().skip(tail.offset_in_memory(start)).take_while(|cached| cached.id.index < end);
        ReadPlan { from_disk: start..in_memory, from_memory: from_memory.cloned().collect(), version: tail.version }
    }

    /// Reads the entries from `start` up to `end`, exclusive, that the log has. Stops after `max_bytes`, but returns at
    /// least the first entry. All of them were in the log at the same time.
    pub(super) fn read(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<LogEntry>> {
        self.read_interrupted(start, end, max_bytes, || ())
    }

    /// Like `read`; calls `meanwhile` between the reads from memory and from the disk.
    fn read_interrupted(
        &self,
        start: u64,
        end: u64,
        max_bytes: usize,
        mut meanwhile: impl FnMut(),
    ) -> io::Result<Vec<LogEntry>> {
        loop {
            let plan = self.plan_read(start, end);
            let cuts = plan.version;
            meanwhile();
            let read = self.execute_read(plan, max_bytes);
            // After a truncation or purge in between, the result may mix two versions of the log, or look damaged.
            if self.tail().version == cuts {
                return read;
            }
        }
    }

    /// The consecutive entries at the start of a range that the disk has. The archive is read last, since entries move
    /// there.
    fn stored_entries(&self, range: Range<u64>) -> Result<Vec<Vec<u8>>, StoreError> {
        let mut found = self.log.store.entries(self.group, range.start, range.end)?;
        if found.first().is_none_or(|(index, _)| *index != range.start) {
            found = self.archive.entries(range.clone())?;
        }
        Ok(range.zip(found).map_while(|(expected, (index, entry))| (index == expected).then_some(entry)).collect())
    }

    fn execute_read(&self, plan: ReadPlan, max_bytes: usize) -> io::Result<Vec<LogEntry>> {
        let mut entries = Vec::new();
        let mut bytes = 0_usize;
        let Range { start: mut next, end } = plan.from_disk;
        while next < end {
            let until = next.saturating_add((entries.len() as u64).clamp(1, READ_ENTRIES)).min(end);
            let found = self.stored_entries(next..until).map_err(io::Error::other)?;
            if found.is_empty() {
                // The installation of a snapshot purges the log on the disk first, and in memory afterwards.
                let first = self.log.store.first_index(self.group).map_err(io::Error::other)?;
                if first <= next {
                    return Err(io::Error::other(format!("the log has no entry {next}, but has later ones")));
                }
                (entries, bytes, next) = (Vec::new(), 0, first);
            }
            for stored in found {
                next = next.saturating_add(1);
                bytes = bytes.saturating_add(stored.len());
                entries.push(decode_entry(stored).map_err(io::Error::other)?);
                if bytes > max_bytes {
                    return Ok(entries);
                }
            }
        }
        for CachedEntry { decoded, written, .. } in plan.from_memory {
            if bytes > max_bytes {
                break;
            }
            bytes = bytes.saturating_add(written.len());
            entries.push(decoded.map_or_else(|| decode_entry(written), Ok).map_err(io::Error::other)?);
        }
        Ok(entries)
    }
}

fn range_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<Types> for GroupLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let (start, end) = range_bounds(&range);
        self.read(start, end, usize::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.tail().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let plan = self.plan_read(start, end);
        if plan.from_disk.is_empty() {
            return self.execute_read(plan, READ_BYTES);
        }
        // The page cache may lack the entries, and the disk may stand still.
        let log = self.clone();
        platform::run_blocking(move || log.read(start, end, READ_BYTES)).await?
    }
}

impl RaftLogStorage<Types> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let tail = self.tail();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    /// openraft applies the log up to the result before the group starts. Its `save_committed` is not used, because it
    /// may name an entry that is not on this disk yet.
    async fn read_committed(&mut self) -> io::Result<Option<EntryId>> {
        let Some(mark) = self.log.store.commit_marks().get(self.group) else { return Ok(None) };
        let found = self.read(mark.index, mark.index.saturating_add(1), usize::MAX)?;
        Ok(found.first().map(|entry| entry.log_id).filter(|id| *id == entry_id_from(&mark)))
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // A node that took a vote back could help to elect two leaders in one term.
        self.require(self.vote().is_none_or(|saved| saved <= *vote), "a vote never goes back")?;
        let bytes = encode_vote(vote);
        self.write(|done| LogWrite::Vote { bytes, done }).await?;
        self.tail().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + Send,
        I::IntoIter: Send,
    {
        let mut spans = Vec::new();
        let write = |mut entry: LogEntry| {
            if let EntryPayload::Normal(batch) = &mut entry.payload {
                spans.extend(
                    batch.traces.drain(..).filter_map(|commit| Span::below(commit, "sync", SpanKind::Internal)),
                );
            }
            let written = encode_and_keep(&mut entry);
            CachedEntry { id: entry.log_id, decoded: Some(entry), written }
        };
        let entries: Vec<CachedEntry> = entries.into_iter().map(write).collect();
        let writes = entries.iter().map(|cached| (cached.id.index, cached.written.clone())).collect();
        let waiting = self.log.store.backlog().add(entries.iter().map(CachedEntry::memory_bytes).sum());
        let durable = {
            let mut tail = self.tail();
            for cached in entries {
                let (id, bytes) = (cached.id, cached.written.len());
                // Entries in memory are found by their offset from the first one.
                self.require(tail.last == tail.purged || id.index == tail.end(), "the log has no gaps")?;
                if tail.last == tail.purged {
                    tail.first = id.index;
                }
                tail.bytes = tail.bytes.saturating_add(bytes);
                tail.size.add(id.index, bytes.max(limits::MIN_LOG_ENTRY_BYTES));
                tail.last = Some(id);
                tail.entries.push_back(cached);
            }
            self.durable_callback(tail.end(), tail.version)
        };
        let durable = Box::new(move |written: Result<(), &str>| {
            drop(waiting);
            spans.into_iter().for_each(|span| span.end_step(written.is_ok()));
            durable(written);
        });
        self.log.send(self.group, LogWrite::Entries { entries: writes, flushed, durable }).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<EntryId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index.saturating_add(1));
        let cuts = {
            let mut tail = self.tail();
            if from >= tail.end() {
                return Ok(());
            }
            self.require(from >= tail.applied, "an applied entry is never truncated")?;
            tail.drop_from(from);
            tail.size.truncate(from);
            tail.synced.cut(from);
            tail.last = last_log_id.or(tail.purged);
            tail.version = tail.version.saturating_add(1);
            tail.version
        };
        self.write(|done| LogWrite::Truncate { from, done }).await?;
        // Writes are in order, so all earlier ones are on the disk too.
        self.durable_callback(from, cuts)(Ok(()));
        Ok(())
    }

    /// Returns before the disk is purged, because openraft handles no proposal and sends no heartbeat meanwhile.
    async fn purge(&mut self, log_id: EntryId) -> io::Result<()> {
        let (end, cuts) = {
            let mut tail = self.tail();
            tail.purged = Some(log_id);
            tail.first = log_id.index.saturating_add(1);
            if log_id.index >= tail.end() {
                tail.last = Some(log_id);
            }
            tail.drop_until(log_id.index);
            tail.version = tail.version.saturating_add(1);
            (tail.end(), tail.version)
        };
        // Writes are in order, so all earlier ones are on the disk then too.
        self.request_purge(log_id, self.durable_callback(end, cuts)).await
    }
}

#[cfg(test)]
mod tests;
