//! One thread writes the logs of all groups: it takes a request, drains the queue, writes everything in one batch,
//! syncs once, and notifies the callers. There is no timer: requests that arrive during a sync form the next batch.
//!
//! Requests reach the disk in their order, which Raft needs for votes and entries. After the first error nothing is
//! written any more, because the content of the disk is unknown.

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
use crate::storage::store::{LogBatch, LogStore};

/// Maximum number of queued requests: far more than all groups have in flight together.
const QUEUE: usize = 16_384;

/// A write that a group requests.
pub(super) enum LogWrite {
    Entries { entries: Vec<(u64, Bytes)>, flushed: IOFlushed<Types>, durable: DurableCallback },
    Vote { bytes: Vec<u8>, done: ResultSender },
    Truncate { from: u64, done: ResultSender },
    Purge { index: u64, log_id: Vec<u8>, done: ResultSender },
}

/// Called once with whether the entries are on disk.
pub(super) type DurableCallback = Box<dyn FnOnce(bool) + Send>;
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
pub struct LogThread(DedicatedTask);

impl LogThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the system cannot start a thread.
    pub fn start(store: LogStore) -> io::Result<(Self, LogHandle)> {
        let (requests, queue) = mpsc::channel(QUEUE);
        let writer = store.clone();
        let broken: Arc<OnceLock<String>> = Arc::default();
        let times = SyncTimes::default();
        let thread = DedicatedTask::start("holdfast-log", run(writer, queue, Arc::clone(&broken), times.clone()))?;
        let archiving = Arc::new(Semaphore::new(1));
        Ok((Self(thread), LogHandle { requests, store, archiving, failure: broken, times }))
    }

    /// Waits until all queued requests are written. Every [`LogHandle`] must be dropped before.
    pub async fn join(self) {
        if !self.0.join().await {
            tracing::error!("the log thread panicked");
        }
    }
}

/// The callbacks of a request, to be run once its batch is synced.
enum RequestCallback {
    Entries { count: usize, flushed: IOFlushed<Types>, durable: DurableCallback },
    Done(ResultSender),
}

/// The number of log entries in a batch.
fn count_entries(callbacks: &[RequestCallback]) -> usize {
    let counts = callbacks.iter().map(|callback| match callback {
        RequestCallback::Entries { count, .. } => *count,
        RequestCallback::Done(_) => 0,
    });
    counts.sum()
}

async fn run(store: LogStore, mut queue: mpsc::Receiver<Request>, broken: Arc<OnceLock<String>>, times: SyncTimes) {
    while let Some(first) = queue.recv().await {
        let mut batch = LogBatch::default();
        let mut callbacks = Vec::new();
        let mut bytes = add_to_batch(first, &mut batch, &mut callbacks);
        while bytes < limits::MAX_SYNC_BYTES {
            let Ok(next) = queue.try_recv() else { break };
            bytes = bytes.saturating_add(add_to_batch(next, &mut batch, &mut callbacks));
        }
        times.begin(clock::monotonic());
        platform::simulate_sync_delay().await;
        write(&store, batch, bytes, callbacks, &broken);
        times.end(clock::monotonic());
    }
}

/// Writes a batch and notifies the callers of all its requests.
fn write(store: &LogStore, batch: LogBatch, bytes: usize, callbacks: Vec<RequestCallback>, broken: &OnceLock<String>) {
    if broken.get().is_none() {
        let begun = clock::monotonic();
        match store.write(batch) {
            Ok(()) => metrics::count_log_sync(count_entries(&callbacks), bytes, clock::monotonic().since(begun)),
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
}

/// Adds a request to the batch and returns its size in bytes.
fn add_to_batch(request: Request, batch: &mut LogBatch, callbacks: &mut Vec<RequestCallback>) -> usize {
    let group = request.group;
    match request.write {
        LogWrite::Entries { entries, flushed, durable } => {
            let (count, mut bytes) = (entries.len(), 0_usize);
            for (index, entry) in entries {
                bytes = bytes.saturating_add(entry.len());
                batch.put_entry(group, index, entry);
            }
            callbacks.push(RequestCallback::Entries { count, flushed, durable });
            bytes
        }
        LogWrite::Vote { bytes, done } => {
            let len = bytes.len();
            batch.put_vote(group, bytes);
            callbacks.push(RequestCallback::Done(done));
            len
        }
        LogWrite::Truncate { from, done } => {
            batch.truncate(group, from);
            callbacks.push(RequestCallback::Done(done));
            0
        }
        LogWrite::Purge { index, log_id, done } => {
            batch.purge(group, index, log_id);
            callbacks.push(RequestCallback::Done(done));
            0
        }
    }
}

fn notify_caller(callback: RequestCallback, broken: Option<&str>) {
    let result = || broken.map_or(Ok(()), |reason| Err(io::Error::other(reason.to_owned())));
    match callback {
        RequestCallback::Entries { flushed, durable, .. } => {
            durable(broken.is_none());
            flushed.io_completed(result());
        }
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
        let (mut batch, mut callbacks) = (LogBatch::default(), Vec::new());
        let bytes = add_to_batch(request, &mut batch, &mut callbacks);
        write(&self.handle.store, batch, bytes, callbacks, &self.handle.failure);
    }
}
