use futures_util::FutureExt as _;
use tempfile::TempDir;

use super::*;
use crate::base::ids::{GroupId, PartitionCount};
use crate::storage::codec::{self, keys, pb};
use crate::storage::store::{GroupBatch, StoreSettings};

const SETTINGS: StoreSettings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 4 << 20 };

fn open(directory: &TempDir) -> (Store, GroupStore) {
    let identity = pb::Identity { cluster_id: "c".to_owned(), disk: "d".to_owned(), ..pb::Identity::default() };
    let identity = crate::storage::store::read_identity(directory.path()).unwrap().unwrap_or(identity);
    let (store, _) = Store::open(directory.path(), &SETTINGS, PartitionCount::new(2).unwrap(), identity).unwrap();
    let group = store.group(GroupId(0));
    (store, group)
}

/// The sync of an applied entry.
struct PendingSync(SyncedLogEnd, u64);

impl PendingSync {
    fn confirm(self) {
        self.0.advance(self.1 + 1);
    }
}

/// Applies an entry that fills a table, before its sync.
fn apply_unsynced(group: &GroupStore, index: u8) -> PendingSync {
    group.expect_sync(index.into());
    let pending = PendingSync(group.synced_log_end().clone(), index.into());
    let applied = Some(pb::LogId { term: 1, node_id: 1, index: index.into() });
    let mut batch = GroupBatch::default();
    batch.put([u8::MAX, index], vec![index; group.inner.recent_bytes]);
    batch.put(keys::STATE, codec::encode_message(&pb::GroupState { applied, ..pb::GroupState::default() }));
    group.write_without_stall(batch).unwrap();
    pending
}

fn index_of(state: Option<pb::GroupState>) -> Option<u64> {
    Some(state?.applied?.index)
}

#[test]
fn no_way_into_rocksdb_overtakes_the_log() {
    let directory = TempDir::new().unwrap();
    let (store, group) = open(&directory);
    apply_unsynced(&group, 1).confirm();
    let pending = apply_unsynced(&group, 2);
    assert_eq!(index_of(group.state().unwrap()), Some(2), "readers do not wait for the sync");
    let ways: [(&str, &dyn Fn()); 6] = [
        ("write", &|| group.write(GroupBatch::default()).unwrap()),
        ("flush", &|| group.flush().unwrap()),
        ("export", &|| drop(group.pin().unwrap())),
        ("backup", &|| drop(store.copy_live().unwrap())),
        ("scrub", &|| store.scrub(&store.scrub_point().unwrap()).unwrap()),
        ("close", &|| store.close(true).unwrap()),
    ];
    for (way, take) in ways {
        take();
        assert_eq!(index_of(group.stored_state().unwrap()), Some(1), "{way}");
    }
    drop((pending, group, store));
    assert!(!open(&directory).1.was_clean(), "entry 2 was applied, and is missing");
}

#[tokio::test]
async fn a_seal_waits_for_the_entries_before_it_and_for_no_later_one() {
    let directory = TempDir::new().unwrap();
    let (_store, group) = open(&directory);
    let first = apply_unsynced(&group, 1);
    let mut sealing = Box::pin(group.seal());
    assert_eq!((&mut sealing).now_or_never(), None);
    let second = apply_unsynced(&group, 2);
    first.confirm();
    sealing.await.unwrap();
    group.flush().unwrap();
    assert_eq!(index_of(group.stored_state().unwrap()), Some(1));
    second.0.fail(StoreError::Disk("no space".to_owned()));
    assert!(group.seal().await.is_err() && group.wait_for_room().await.is_err(), "the log has failed");
}

#[tokio::test]
async fn a_copy_has_all_that_was_applied_or_fails() {
    // The log of either group fails before the copy is requested, while it waits, or never.
    for (group, fails_at) in [0, 1].into_iter().flat_map(|group| [0, 1, 2].map(|step| (GroupId(group), step))) {
        let directory = TempDir::new().unwrap();
        let store = Arc::new(open(&directory).0);
        let (group, failure) = (store.group(group), StoreError::Disk("no space".to_owned()));
        let pending = apply_unsynced(&group, 1);
        if fails_at == 0 {
            pending.0.fail(failure.clone());
        }
        let mut copying = Box::pin(store.copy_applied());
        let copied = match (&mut copying).now_or_never() {
            Some(copied) => copied,
            None if fails_at == 1 => (pending.0.fail(failure.clone()), copying.await).1,
            None => (pending.confirm(), copying.await).1,
        };
        assert_eq!(copied.map(|copy| copy.is_some()), if fails_at == 2 { Ok(true) } else { Err(failure) });
        assert_eq!(index_of(group.stored_state().unwrap()), (fails_at == 2).then_some(1));
        let others = [store.running_scrub_point().await.map(drop), group.persist().await, group.flush()];
        assert!(others.iter().all(|result| result.is_ok() == (fails_at == 2)), "{others:?}");
    }
}

#[tokio::test]
async fn all_groups_wait_for_the_disk_once_the_backlog_of_the_node_is_full() {
    let directory = TempDir::new().unwrap();
    let (store, group) = open(&directory);
    let (backlog, mut pending) = (store.log().backlog().clone(), Vec::new());
    for index in 1.. {
        pending.push(apply_unsynced(&group, index));
        let has_room = group.has_room().unwrap();
        assert_eq!(group.wait_for_room().now_or_never().is_some(), has_room);
        if !has_room {
            break;
        }
    }
    let most_bytes = SETTINGS.write_buffer_bytes;
    assert!((most_bytes..most_bytes + 2 * group.inner.recent_bytes).contains(&backlog.bytes()));
    let other = store.group(GroupId(1));
    assert_eq!(other.has_room(), Ok(true), "nothing of it waits");
    pending.push(apply_unsynced(&other, 1));
    assert_eq!(other.wait_for_room().now_or_never(), None);

    pending.into_iter().for_each(PendingSync::confirm);
    group.wait_for_room().await.unwrap();
    assert!(backlog.bytes() <= most_bytes);
    for group in [group, other] {
        let emptied = async {
            while group.current.recent().has_changes() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = group.clone().write_back_continually() => panic!("the disk works"),
            () = emptied => {}
        }
    }
}

#[tokio::test]
async fn a_write_stall_blocks_no_thread_of_the_runtime() {
    let directory = TempDir::new().unwrap();
    let (_store, group) = open(&directory);
    let stop_at = |tables| {
        let option = [("level0_stop_writes_trigger", tables)];
        group.inner.db.set_options_cf(&group.family().unwrap(), &option).unwrap();
    };
    apply_unsynced(&group, 1).confirm();
    group.flush().unwrap();
    stop_at("1");
    apply_unsynced(&group, 2).confirm();
    let mut writing = Box::pin(group.wait_and_write_oldest());
    assert_eq!((&mut writing).now_or_never(), None);
    while group.current.write_back.try_lock().is_ok() {
        tokio::task::yield_now().await;
    }
    apply_unsynced(&group, 3).confirm();
    assert_eq!(group.wait_for_room().now_or_never(), Some(Ok(())));
    stop_at("36");
    writing.await.unwrap();
    assert_eq!(index_of(group.stored_state().unwrap()), Some(2));
    assert!((1..=3).all(|index| group.has_row(&[u8::MAX, index]).unwrap()));
}
