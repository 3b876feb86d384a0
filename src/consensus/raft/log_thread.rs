//! One thread writes the logs of all groups: it takes a request, drains the queue, writes everything in one batch,
//! syncs once, and notifies the callers. There is no timer: requests that arrive during a sync form the next batch.
//!
//! Requests reach the disk in their order, which Raft needs for votes and entries. After the first error nothing is
//! written any more, because the content of the disk is unknown.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use openraft::storage::IOFlushed;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::base::clock;
use crate::base::ids::GroupId;
use crate::base::limits;
use crate::base::platform::{self, DedicatedTask};
use crate::base::telemetry::metrics;
use crate::consensus::raft::sync_times::SyncTimes;
use crate::consensus::raft::types::Types;
use crate::storage::codec::{self, pb};
use crate::storage::store::{LogBatch, LogStore, StoreError};

/// Maximum number of queued requests: two for each entry that the groups commit in the seconds of a stalled disk.
const QUEUE: usize = 131_072;

/// A write that a group requests.
pub(super) enum LogWrite {
    Entries { entries: Vec<(u64, Bytes)>, flushed: IOFlushed<Types>, durable: DurableCallback },
    Vote { bytes: Vec<u8>, done: ResultSender },
    Truncate { from: u64, done: ResultSender },
    Purge { id: pb::LogId, done: DurableCallback },
    // The commit mark, which has to wait until the entries before it are synced.
    Committed(pb::LogId),
}

/// Called once, when the entries are on disk or with the reason why they are not.
pub(super) type DurableCallback = Box<dyn FnOnce(Result<(), &str>) + Send>;
/// Receives the result of a request.
pub(super) type ResultSender = oneshot::Sender<io::Result<()>>;

/// A request of one group.
pub(super) struct Request {
    group: GroupId,
    write: LogWrite,
}

/// Sends requests to the log thread. Cheap to clone.
#[derive(Clone)]
pub struct LogHandle {
    requests: mpsc::Sender<Request>,
    /// For reading the log.
    pub(super) store: LogStore,
    /// Lets one group at a time write to its archive.
    pub(super) archiving: Arc<Semaphore>,
    failure: Arc<OnceLock<String>>,
    pub(super) times: SyncTimes,
}

impl LogHandle {
    /// The error after which nothing is written any more, if there was one. It affects every group of the node.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    pub(super) async fn send(&self, group: GroupId, write: LogWrite) -> io::Result<()> {
        self.requests.send(Request { group, write }).await.map_err(|_| thread_stopped())
    }
}

fn thread_stopped() -> io::Error {
    io::Error::other("the log thread has stopped")
}

/// The running thread. It ends when every handle is dropped.
pub(crate) struct LogThread(DedicatedTask);

impl LogThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the system cannot start a thread.
    pub(crate) fn start(store: LogStore) -> io::Result<(Self, LogHandle)> {
        let (requests, queue) = mpsc::channel(QUEUE);
        let writer = store.clone();
        let broken: Arc<OnceLock<String>> = Arc::default();
        let times = SyncTimes::default();
        let thread = DedicatedTask::start("holdfast-log", run(writer, queue, Arc::clone(&broken), times.clone()))?;
        let archiving = Arc::new(Semaphore::new(1));
        Ok((Self(thread), LogHandle { requests, store, archiving, failure: broken, times }))
    }

    /// Waits until all queued requests are written. Every [`LogHandle`] must be dropped before.
    pub(crate) async fn join(self) {
        if !self.0.join().await {
            tracing::error!("the log thread panicked");
        }
    }
}

/// The callbacks of a request, to be run once its batch is synced.
enum RequestCallback {
    Entries { flushed: IOFlushed<Types>, durable: DurableCallback },
    Purged(DurableCallback),
    Done(ResultSender),
}

/// The requests that share one sync.
#[derive(Default)]
struct Round {
    batch: LogBatch,
    /// Whether the batch has anything. Commit marks alone are written without a sync.
    needs_sync: bool,
    entries: usize,
    bytes: usize,
    /// The first entry of each group in the batch.
    first_indexes: BTreeMap<GroupId, u64>,
    /// The commit marks for entries of earlier rounds, which need not wait for this sync, and those for the batch.
    marks_before: BTreeMap<GroupId, pb::LogId>,
    marks_after: BTreeMap<GroupId, pb::LogId>,
    callbacks: Vec<RequestCallback>,
    /// A read for one of the requests has failed.
    failure: Option<StoreError>,
}

async fn run(store: LogStore, mut queue: mpsc::Receiver<Request>, broken: Arc<OnceLock<String>>, times: SyncTimes) {
    while let Some(first) = queue.recv().await {
        times.begin(clock::monotonic());
        let mut round = Round::default();
        round.add(first, &store);
        while round.bytes < limits::MAX_SYNC_BYTES {
            let Ok(next) = queue.try_recv() else { break };
            round.add(next, &store);
        }
        if round.needs_sync {
            platform::simulate_sync_delay().await;
            round.write(&store, &broken);
            times.end(clock::monotonic());
        } else {
            round.write(&store, &broken);
            times.discard();
        }
    }
}

impl Round {
    fn add(&mut self, Request { group, write }: Request, store: &LogStore) {
        self.needs_sync |= !matches!(write, LogWrite::Committed(_));
        match write {
            LogWrite::Entries { entries, flushed, durable } => {
                self.entries = self.entries.saturating_add(entries.len());
                for (index, entry) in entries {
                    self.first_indexes.entry(group).and_modify(|first| *first = index.min(*first)).or_insert(index);
                    self.bytes = self.bytes.saturating_add(entry.len());
                    self.batch.put_entry(group, index, entry);
                }
                self.callbacks.push(RequestCallback::Entries { flushed, durable });
            }
            LogWrite::Vote { bytes, done } => {
                self.bytes = self.bytes.saturating_add(bytes.len());
                self.batch.put_vote(group, bytes);
                self.callbacks.push(RequestCallback::Done(done));
            }
            LogWrite::Truncate { from, done } => {
                self.batch.truncate(group, from);
                self.callbacks.push(RequestCallback::Done(done));
            }
            LogWrite::Purge { id, done } => {
                // The archive or an installed snapshot may have purged the disk further, which must not be taken back.
                match store.purged_id(group).map(|stored| stored.filter(|stored| stored.index > id.index).unwrap_or(id))
                {
                    Ok(id) => self.batch.purge(group, id.index, codec::encode_message(&id)),
                    Err(error) => self.failure = Some(error),
                }
                self.callbacks.push(RequestCallback::Purged(done));
            }
            LogWrite::Committed(id) => {
                let is_in_batch = self.first_indexes.get(&group).is_some_and(|first| *first <= id.index);
                (if is_in_batch { &mut self.marks_after } else { &mut self.marks_before }).insert(group, id);
            }
        }
    }

    /// Writes the batch and the marks, and notifies the callers of all its requests.
    fn write(self, store: &LogStore, broken: &OnceLock<String>) {
        let Self { batch, needs_sync, entries, bytes, marks_before, marks_after, callbacks, failure, .. } = self;
        let set = |marks: BTreeMap<GroupId, pb::LogId>| {
            let synced = marks.into_iter().filter(|_| broken.get().is_none());
            synced.for_each(|(group, id)| store.commit_marks().set(group, id));
        };
        set(marks_before);
        if needs_sync && broken.get().is_none() {
            let begun = clock::monotonic();
            match failure.map_or_else(|| store.write(batch), Err) {
                Ok(()) => metrics::count_log_sync(entries, bytes, clock::monotonic().since(begun)),
                Err(error) => {
                    tracing::error!(%error, "the log cannot be written: this node stops serving");
                    // Only the first error is kept.
                    let _ = broken.set(error.to_string());
                }
            }
        }
        // Newest first: openraft takes its completion as that of all earlier ones, which then do not wake it. With the
        // oldest first, it would sleep for a millisecond before it handles the next one.
        for callback in callbacks.into_iter().rev() {
            notify_caller(callback, broken.get().map(String::as_str));
        }
        set(marks_after);
    }
}

fn notify_caller(callback: RequestCallback, broken: Option<&str>) {
    let result = || broken.map_or(Ok(()), |reason| Err(io::Error::other(reason.to_owned())));
    match callback {
        RequestCallback::Entries { flushed, durable } => {
            durable(broken.map_or(Ok(()), Err));
            flushed.io_completed(result());
        }
        RequestCallback::Purged(done) => done(broken.map_or(Ok(()), Err)),
        RequestCallback::Done(done) => {
            // The caller may have been cancelled.
            let _ = done.send(result());
        }
    }
}

/// Replaces the thread in tests: writes one request at a time, when the test calls it.
#[cfg(test)]
pub(super) struct ManualLogWriter {
    handle: LogHandle,
    queue: mpsc::Receiver<Request>,
}

#[cfg(test)]
impl ManualLogWriter {
    pub(super) fn new(store: LogStore) -> (Self, LogHandle) {
        let (requests, queue) = mpsc::channel(QUEUE);
        let archiving = Arc::new(Semaphore::new(1));
        let handle = LogHandle { requests, store, archiving, failure: Arc::default(), times: SyncTimes::default() };
        (Self { handle: handle.clone(), queue }, handle)
    }

    /// Writes the oldest request and notifies its caller.
    pub(super) fn write_one(&mut self) {
        let request = self.queue.try_recv().expect("a queued request");
        let mut round = Round::default();
        round.add(request, &self.handle.store);
        round.write(&self.handle.store, &self.handle.failure);
    }
}
