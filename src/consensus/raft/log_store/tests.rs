//! Tests what the log returns while it is written, truncated and purged.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::stream;
use openraft::EntryPayload;
use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine as _};
use openraft::vote::RaftLeaderId as _;
use tempfile::TempDir;

use super::*;
use crate::base::clock::Monotonic;
use crate::base::ids::{Epoch, HomeId};
use crate::base::time::LogTime;
use crate::consensus::raft::entry_applier::EntryApplier;
use crate::consensus::raft::log_thread::ManualLogWriter;
use crate::consensus::raft::tests::cluster::{open_store, region};
use crate::consensus::raft::types::{Leader, LoggedBatch, Members, encode_entry, entry_id_to};
use crate::consensus::state_machine::ApplyHooks;
use crate::storage::codec::batch::{Batch, LogOperation};
use crate::storage::store::{LogBatch, Store};

const PARTITION: GroupId = GroupId(0);

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Leader::new(term, 1).to_committed(), index)
}

fn blank(term: u64, index: u64) -> LogEntry {
    LogEntry { log_id: id(term, index), payload: EntryPayload::Blank }
}

/// An entry of about `bytes` bytes.
fn large(term: u64, index: u64, bytes: usize) -> LogEntry {
    let home = HomeId::parse("a-home-of-a-long-name").unwrap();
    let open = LogOperation::Open { home, epoch: Epoch(1), incarnation: 1, hides_until: LogTime::default() };
    let operations = vec![open; bytes / 29];
    LogEntry {
        log_id: id(term, index),
        payload: EntryPayload::Normal(LoggedBatch::new(Batch { clock_unix_ms: 1, is_dated: false, operations })),
    }
}

fn ids(entries: &[LogEntry]) -> Vec<(u64, u64)> {
    entries.iter().map(|entry| (entry.log_id.leader_id.term, entry.log_id.index)).collect()
}

/// Runs a future that does not wait for the disk.
fn now<F: Future>(future: F) -> F::Output {
    let Poll::Ready(output) = poll_once(&mut pin!(future)) else { panic!("the future waits") };
    output
}

fn poll_once<F: Future>(future: &mut std::pin::Pin<&mut F>) -> Poll<F::Output> {
    future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

fn append(log: &mut GroupLog, entries: Vec<LogEntry>) {
    now(log.append(entries, IOFlushed::noop())).unwrap();
}

fn get(log: &mut GroupLog, range: Range<u64>) -> Vec<(u64, u64)> {
    ids(&now(log.try_get_log_entries(range)).unwrap())
}

struct ManualLog {
    _directory: TempDir,
    thread: ManualLogWriter,
    log: GroupLog,
}

/// A log that is written to the disk only when the test requests it.
fn manual_log() -> ManualLog {
    let directory = TempDir::new().unwrap();
    let (thread, handle) = ManualLogWriter::new(open_store(directory.path()).log());
    let log = GroupLog::open(PARTITION, handle, SyncedLogEnd::default()).unwrap();
    ManualLog { _directory: directory, thread, log }
}

#[test]
fn a_sync_from_before_a_truncation_marks_no_later_entry_durable() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, vec![blank(1, 0), blank(1, 1), blank(1, 2), blank(1, 3)]);
    let mut other = log.clone();
    let mut truncation = pin!(other.truncate_after(Some(id(1, 0))));
    assert!(poll_once(&mut truncation).is_pending());
    // Too large to stay in memory once it is durable and applied.
    append(&mut log, vec![large(2, 1, limits::LOG_TAIL_BYTES + 1_000)]);
    thread.write_one();
    // A majority has the entry: it is committed and applied before it is durable here.
    log.mark_applied(1);
    assert_eq!(get(&mut log, 0..9), [(1, 0), (2, 1)], "the disk has another entry 1");
    thread.write_one();
    assert!(matches!(poll_once(&mut truncation), Poll::Ready(Ok(()))));
    assert_eq!(get(&mut log, 0..9), [(1, 0), (2, 1)], "the disk has no entry 1");
    thread.write_one();
    assert_eq!(log.tail().entries.len(), 0, "the entry is on the disk now");
    assert_eq!(get(&mut log, 0..9), [(1, 0), (2, 1)]);
}

#[test]
fn waiting_for_a_sync_ends_when_the_entry_is_on_the_disk() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, vec![blank(1, 0)]);
    append(&mut log, vec![blank(1, 1)]);
    let other = log.clone();
    let (mut first, mut second) = (pin!(other.wait_synced(0)), pin!(other.wait_synced(1)));
    assert!(poll_once(&mut first).is_pending() && poll_once(&mut second).is_pending());
    thread.write_one();
    assert!(matches!(poll_once(&mut first), Poll::Ready(Ok(()))));
    assert!(poll_once(&mut second).is_pending());
    thread.write_one();
    assert!(matches!(poll_once(&mut second), Poll::Ready(Ok(()))));
    now(log.wait_synced(7)).unwrap();
}

fn applier_with_manual_log(store: &Store) -> (ManualLogWriter, GroupLog, EntryApplier) {
    let (thread, handle) = ManualLogWriter::new(store.log());
    let log = GroupLog::open(PARTITION, handle, store.group(PARTITION).synced_log_end().clone()).unwrap();
    let hooks = ApplyHooks { before: Box::new(|_| ()), after: Box::new(|_| ()), state_replaced: Box::new(|| ()) };
    let applier = EntryApplier::open(store.group(PARTITION), hooks, log.clone(), region(), Default::default()).unwrap();
    (thread, log, applier)
}

#[tokio::test]
async fn a_committed_entry_is_applied_at_once_and_flushed_or_marked_only_after_its_sync() {
    let directory = TempDir::new().unwrap();
    let store = open_store(directory.path());
    let (group, (mut thread, mut log, mut machine)) = (store.group(PARTITION), applier_with_manual_log(&store));
    machine.exports.start();
    let members = Members::new_with_defaults(vec![[1, 2, 3].into()], []);
    let entry = LogEntry { log_id: id(1, 0), payload: EntryPayload::Membership(members) };
    append(&mut log, vec![entry.clone()]);
    // Two other nodes have the entry, so it is committed.
    now(machine.apply(stream::iter([Ok((entry, None))]))).unwrap();
    let applied = Some(entry_id_to(&id(1, 0)));
    assert_eq!(group.state().unwrap().and_then(|state| state.applied), applied);

    let flushed = || group.pin().unwrap().and_then(|pinned| pinned.state().applied);
    let mut builder = machine.get_snapshot_builder().await;
    let mut snapshot = pin!(builder.build_snapshot());
    assert!(poll_once(&mut snapshot).is_pending());
    assert_eq!((flushed(), store.log().commit_marks().get(PARTITION)), (None, None));
    thread.write_one();
    thread.write_one();
    snapshot.await.unwrap();
    assert_eq!((flushed(), store.log().commit_marks().get(PARTITION)), (applied, applied));
}

#[test]
fn a_change_of_the_configuration_is_applied_only_after_its_sync() {
    let directory = TempDir::new().unwrap();
    let store = open_store(directory.path());
    let (group, (mut thread, mut log, mut machine)) = (store.group(PARTITION), applier_with_manual_log(&store));
    let batch = Batch { clock_unix_ms: 1, is_dated: false, operations: vec![LogOperation::ForgetKeyring] };
    let entry = LogEntry { log_id: id(1, 0), payload: EntryPayload::Normal(LoggedBatch::new(batch)) };
    append(&mut log, vec![entry.clone()]);
    let mut applying = pin!(machine.apply(stream::iter([Ok((entry, None))])));
    assert!(poll_once(&mut applying).is_pending());
    assert_eq!(group.state().unwrap(), None);
    thread.write_one();
    assert!(matches!(poll_once(&mut applying), Poll::Ready(Ok(()))));
}

#[test]
fn entries_written_before_a_truncation_or_purge_are_evicted_after_it() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, vec![blank(1, 0), large(1, 1, limits::LOG_TAIL_BYTES + 1_000), blank(1, 2)]);
    log.mark_applied(1);
    let mut other = log.clone();
    let mut truncation = pin!(other.truncate_after(Some(id(1, 1))));
    assert!(poll_once(&mut truncation).is_pending());
    thread.write_one();
    thread.write_one();
    assert!(matches!(poll_once(&mut truncation), Poll::Ready(Ok(()))));
    assert_eq!(log.tail().entries.len(), 0);
    append(&mut log, vec![large(2, 2, limits::LOG_TAIL_BYTES + 1_000)]);
    log.mark_applied(2);
    now(log.purge(id(1, 1))).unwrap();
    thread.write_one();
    thread.write_one();
    assert_eq!(log.tail().entries.len(), 0);
    assert_eq!(get(&mut log, 0..9), [(2, 2)]);
}

#[test]
fn nothing_that_is_not_durable_leaves_memory() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, vec![large(1, 0, limits::LOG_TAIL_BYTES + 1_000)]);
    log.mark_applied(0);
    assert_eq!(get(&mut log, 0..9), [(1, 0)], "only memory has the entry");
    thread.write_one();
    assert_eq!(log.tail().entries.len(), 0);
    assert_eq!(get(&mut log, 0..9), [(1, 0)]);
}

#[test]
fn a_purge_does_not_wait_for_the_disk() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, vec![blank(1, 0), blank(1, 1)]);
    now(log.purge(id(1, 0))).unwrap();
    let mut purged = pin!(log.wait_purged());
    thread.write_one();
    assert!(poll_once(&mut purged).is_pending());
    thread.write_one();
    assert!(matches!(poll_once(&mut purged), Poll::Ready(Ok(()))));
    assert_eq!(log.log.store.first_index(PARTITION).unwrap(), 1);
}

#[test]
fn a_limited_read_fits_a_message_and_is_never_empty() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let read =
        |log: &mut GroupLog, start, end| ids(&runtime.block_on(log.limited_get_log_entries(start, end)).unwrap());
    append(&mut log, (0..40).map(|index| large(1, index, 100_000)).chain([large(1, 40, 2 * READ_BYTES)]).collect());
    let from_memory = read(&mut log, 0, 41);
    thread.write_one();
    log.mark_applied(40);
    assert_eq!(log.tail().entries.len(), 0);
    assert_eq!(read(&mut log, 0, 41), from_memory);
    let size = encode_entry(&large(1, 0, 100_000)).len();
    assert_eq!(from_memory.len(), READ_BYTES / size + 1, "up to the first entry that exceeds the limit");
    assert_eq!(read(&mut log, 40, 41), [(1, 40)], "a larger entry is returned alone");
    assert_eq!(read(&mut log, 39, 41), [(1, 39), (1, 40)]);
    assert_eq!(read(&mut log, 5, 6), [(1, 5)]);
    assert_eq!(read(&mut log, 5, 5), []);
}

/// A closed replication stream may read entries that were purged. openraft stops the group on any error of that read.
#[test]
fn a_replication_stream_that_reads_purged_entries_gets_none() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, (0..10).map(|index| blank(1, index)).collect());
    now(log.purge(id(1, 4))).unwrap();
    for _ in 0..2 {
        // Once the purge is requested, and again when it is done.
        assert_eq!(ids(&now(log.limited_get_log_entries(5, 7)).unwrap()), [(1, 5), (1, 6)]);
        assert_eq!(get(&mut log, 0..7), [(1, 5), (1, 6)]);
        thread.write_one();
    }
    now(log.purge(id(3, 20))).unwrap();
    assert_eq!(now(log.limited_get_log_entries(9, 10)).unwrap(), []);
    assert_eq!(log.log_bounds().last, Some(id(3, 20)), "as after a snapshot that is ahead of the log");
    append(&mut log, vec![blank(3, 21)]);
    assert_eq!(get(&mut log, 0..100), [(3, 21)]);
}

/// The write that installs a snapshot also purges the log on the disk. openraft purges the log in memory afterwards.
#[test]
fn a_log_that_an_install_purged_on_the_disk_alone_is_not_damaged() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, (0..6).map(|index| large(1, index, limits::LOG_TAIL_BYTES / 2)).collect());
    thread.write_one();
    log.mark_applied(5);
    assert!(log.tail().memory_start() > 3, "the first entries are only on the disk");
    let mut batch = LogBatch::default();
    batch.purge(PARTITION, 2, codec::encode_message(&entry_id_to(&id(1, 2))));
    log.log.store.write(batch).unwrap();
    assert_eq!(get(&mut log, 0..4), [(1, 3)]);
}

#[test]
fn a_truncation_after_the_end_removes_nothing() {
    let ManualLog { mut log, thread: _thread, _directory } = manual_log();
    append(&mut log, vec![blank(1, 0), blank(1, 1)]);
    now(log.truncate_after(Some(id(1, 5)))).unwrap();
    assert_eq!(log.log_bounds().last, Some(id(1, 1)));
    assert_eq!(now(log.limited_get_log_entries(2, 4)).unwrap(), [], "there are no such entries yet");
}

#[test]
fn a_hole_is_damage() {
    let directory = TempDir::new().unwrap();
    let store = open_store(directory.path()).log();
    let mut batch = LogBatch::default();
    for index in [0, 1, 3, 4] {
        batch.put_entry(PARTITION, index, encode_entry(&blank(1, index)));
    }
    store.write(batch).unwrap();
    let (mut thread, handle) = ManualLogWriter::new(store);
    let mut log = GroupLog::open(PARTITION, handle, SyncedLogEnd::default()).unwrap();
    let error = |log: &mut GroupLog, range| now(log.try_get_log_entries::<Range<u64>>(range)).unwrap_err().to_string();
    assert!(error(&mut log, 0..5).contains("no entry 2"));
    assert!(error(&mut log, 2..4).contains("no entry 2"), "it is the first of the range");
    assert!(error(&mut log, 1..3).contains("no entry 2"), "it is the last of the range");
    assert_eq!(get(&mut log, 3..9), [(1, 3), (1, 4)]);
    append(&mut log, vec![blank(1, 5)]);
    assert!(error(&mut log, 2..6).contains("no entry 2"), "the last entry is in memory");
    thread.write_one();
    assert!(error(&mut log, 2..6).contains("no entry 2"));
}

#[test]
fn a_vote_that_was_saved_is_read() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    let vote = |term| Vote { leader_id: Leader::new(term, 1), committed: false };
    for term in [1, 2] {
        let mut other = log.clone();
        let vote = vote(term);
        let mut saving = pin!(other.save_vote(&vote));
        assert!(poll_once(&mut saving).is_pending(), "the vote is not on the disk yet");
        thread.write_one();
        assert!(matches!(poll_once(&mut saving), Poll::Ready(Ok(()))));
        assert_eq!(now(log.read_vote()).unwrap(), Some(vote));
    }
    drop(log);
}

#[test]
fn a_read_returns_one_version_of_the_log() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    append(&mut log, (0..4).map(|index| blank(1, index)).collect());
    thread.write_one();
    // After a restart, entries that may still be truncated are not in memory.
    let mut log = GroupLog::open(PARTITION, log.log.clone(), SyncedLogEnd::default()).unwrap();
    append(&mut log, (4..6).map(|index| blank(1, index)).collect());
    thread.write_one();
    assert_eq!(log.tail().memory_start(), 4, "some entries are only on the disk, others in memory");
    let reader = log.clone();
    // The log is truncated and written again between the reads: the entries from memory do not match those on the disk.
    let mut times = 0;
    let read = reader.read_interrupted(0, 9, usize::MAX, || {
        times += 1;
        if times > 1 {
            return;
        }
        let mut other = log.clone();
        let mut truncation = pin!(other.truncate_after(Some(id(1, 1))));
        assert!(poll_once(&mut truncation).is_pending());
        append(&mut log, (2..5).map(|index| blank(2, index)).collect());
        thread.write_one();
        thread.write_one();
        assert!(matches!(poll_once(&mut truncation), Poll::Ready(Ok(()))));
    });
    assert_eq!(ids(&read.unwrap()), [(1, 0), (1, 1), (2, 2), (2, 3), (2, 4)]);
    assert_eq!(times, 2);
    // The log is purged between the reads: purged entries are not a gap.
    let mut times = 0;
    let read = reader.read_interrupted(0, 9, usize::MAX, || {
        times += 1;
        if times > 1 {
            return;
        }
        now(log.purge(id(1, 0))).unwrap();
        thread.write_one();
    });
    assert_eq!(ids(&read.unwrap()), [(1, 1), (2, 2), (2, 3), (2, 4)]);
    assert_eq!(times, 2);
}

#[test]
fn applied_entries_are_kept_in_encoded_form_only() {
    let ManualLog { mut log, thread: _thread, _directory } = manual_log();
    let entries = vec![large(1, 0, 100), blank(1, 1), large(1, 2, 100)];
    append(&mut log, entries.clone());
    log.mark_applied(1);
    let decoded: Vec<bool> = log.tail().entries.iter().map(|cached| cached.decoded.is_some()).collect();
    assert_eq!(decoded, [false, false, true]);
    assert_eq!(now(log.limited_get_log_entries(0, 9)).unwrap(), entries, "a lagging follower may need them");
    log.mark_applied(2);
    assert!(log.tail().entries.iter().all(|cached| cached.decoded.is_none()));
}

#[test]
fn a_batch_is_written_once_for_the_disk_and_every_peer() {
    let ManualLog { mut log, thread: _thread, _directory } = manual_log();
    append(&mut log, vec![large(1, 0, 100)]);
    let to_disk = log.tail().entries[0].written.clone();
    let to_peer = encode_entry(&now(log.limited_get_log_entries(0, 1)).unwrap()[0]);
    assert_eq!(to_peer.as_ptr(), to_disk.as_ptr());
    // The follower writes the entry to its disk as received.
    let mut received = decode_entry(to_peer.clone()).unwrap();
    assert_eq!(encode_and_keep(&mut received).as_ptr(), to_peer.as_ptr());
}

/// Regions measure the failover delay from this time, and a process cannot use the monotonic clock of another one.
#[test]
fn an_entry_keeps_its_receive_time_until_another_process_reads_it() {
    let ManualLog { mut thread, mut log, _directory } = manual_log();
    let before = Monotonic::at(Duration::ZERO);
    let batch = LoggedBatch::new(Batch { clock_unix_ms: 1, is_dated: false, operations: vec![LogOperation::Tick] });
    let payload = EntryPayload::Normal(LoggedBatch { received_at: before, ..batch });
    append(&mut log, vec![LogEntry { log_id: id(1, 0), payload }]);
    thread.write_one();
    let received_at = |mut log: GroupLog| {
        let entries = now(log.try_get_log_entries(0..1)).unwrap();
        let EntryPayload::Normal(batch) = &entries[0].payload else { panic!("the entry is not a batch") };
        batch.received_at
    };
    assert_eq!(received_at(log.clone()), before);
    let reopened = GroupLog::open(PARTITION, log.log.clone(), SyncedLogEnd::default()).unwrap();
    assert!(received_at(reopened) > before);
}

#[test]
fn writes_that_would_break_the_log_are_refused() {
    let ManualLog { mut log, thread: _thread, _directory } = manual_log();
    append(&mut log, vec![blank(1, 0), blank(1, 1)]);
    log.mark_applied(1);
    log.tail().vote = Some(Vote::new(2, 1));
    let refusals = [
        (now(log.truncate_after(Some(id(1, 0)))), "an applied entry is never truncated"),
        (now(log.append([blank(1, 3)], IOFlushed::noop())), "the log has no gaps"),
        (now(log.save_vote(&Vote::new(1, 1))), "a vote never goes back"),
    ];
    for (result, invariant) in refusals {
        assert!(result.is_err_and(|error| error.to_string().contains(invariant)), "{invariant}");
    }
    assert_eq!(get(&mut log, 0..9), [(1, 0), (1, 1)]);
}
