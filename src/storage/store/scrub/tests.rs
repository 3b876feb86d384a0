//! Scrubs real stores, and searches their files.

use std::path::Path;

use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::base::ids::PartitionCount;
use crate::reports::capacity::key_footprint::KeyFootprint;
use crate::storage::store::fixture::write_blobs;
use crate::storage::store::{GroupBatch, StoreSettings};

fn open(path: &Path) -> Store {
    let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 8 << 20 };
    Store::open(path, &settings, PartitionCount::new(2).unwrap(), pb::Identity::default()).unwrap().0
}

fn write(group: &GroupStore, change: impl FnOnce(&mut GroupBatch)) {
    let mut batch = GroupBatch::default();
    change(&mut batch);
    group.write(batch).unwrap();
}

/// Scrubs the store. Returns whether that has replaced the tables of a group.
fn rewrites(store: &Store, group: &GroupStore) -> bool {
    group.flush().unwrap();
    // The flush may start an ordinary compaction, which replaces tables too.
    group.inner.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
    let before = group.table_names().unwrap();
    store.scrub(&store.scrub_point().unwrap()).unwrap();
    group.table_names().unwrap() != before
}

#[test]
fn a_group_is_rewritten_only_if_it_may_have_outdated_payloads() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let group = store.group(GroupId(1));
    let add = |group: &GroupStore, name| {
        let life = KeyFootprint::example(name, 10);
        write(group, |batch| {
            batch.put_record(&life.key, None, &life.held);
            batch.put_record(&life.key, Some(&life.held), &life.completed);
            batch.put_new_envelope(&life.key, &life.digest, &life.envelope);
        });
        life
    };
    add(&group, "first");
    assert!(rewrites(&store, &group), "an earlier process may have removed something");
    let life = add(&group, "second");
    assert!(!rewrites(&store, &group), "keys were only added");
    let changes: [&dyn Fn(&mut GroupBatch); 4] = [
        &|batch| batch.put_envelope(&life.key, &life.digest, "erased"),
        &|batch| batch.remove_record(&life.key, &life.completed),
        &|batch| batch.put("any other", "row"),
        &|batch| batch.remove_outbox("mutation"),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let earlier = store.scrub_point().unwrap();
        write(&group, change);
        store.scrub(&earlier).unwrap();
        assert!(rewrites(&store, &group), "change {number}");
        assert!(!rewrites(&store, &group), "change {number} is scrubbed");
    }
    let first = store.group(GroupId(0));
    add(&first, "third");
    assert!(rewrites(&store, &first), "its state has the cluster keys");
}

#[test]
fn steps_between_writes_leave_no_removed_value_and_every_other() {
    for value_bytes in [100, 4_096] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let group = store.group(GroupId(1));
        write_blobs(&group, true);
        let mut random = rand::rngs::StdRng::seed_from_u64(60);
        let values: Vec<Vec<u8>> = (0..40).map(|_| (0..value_bytes).map(|_| random.random()).collect()).collect();
        let value = |key: u8| &values[usize::from(key)];
        for table in 0..8 {
            let keys = table * 5..table * 5 + 5;
            write(&group, |batch| keys.clone().for_each(|key| batch.put([key], value(key))));
            group.flush().unwrap();
            group.inner.db.compact_range_cf(&group.family().unwrap(), Some([keys.start]), Some([keys.end]));
        }
        write_blobs(&group, false);
        write(&group, |batch| (0..40).step_by(3).for_each(|key| batch.delete([key])));
        let mut steps = 0;
        let between = |_| {
            steps += 1;
            write(&group, |batch| batch.put([steps, 7], "new"));
        };
        group.rewrite(None, 1, between).unwrap();
        assert!(steps >= 8, "{steps}");
        store.close(true).unwrap();
        let files = std::fs::read_dir(dir.path().join("db")).unwrap().map(|file| file.unwrap().path());
        let files = files.filter(|path| path.extension().is_some_and(|kind| kind == "sst" || kind == "blob"));
        let bytes: Vec<u8> = files.flat_map(|path| std::fs::read(path).unwrap()).collect();
        for key in 0..40 {
            let is_found = bytes.windows(16).any(|part| *part == value(key)[40..56]);
            assert_eq!(is_found, !key.is_multiple_of(3), "key {key} of {value_bytes} bytes");
        }
    }
}

#[test]
fn a_pause_follows_the_work_and_ends_with_the_pacing_or_the_store() {
    let hour = Duration::from_secs(3_600);
    let moment = Duration::from_millis(10);
    let scrubs = Scrubs::default();
    let began = clock::monotonic();
    scrubs.pause(moment, began.plus(hour));
    assert!(clock::monotonic().since(began) >= moment * limits::SCRUB_PAUSE_FACTOR);
    scrubs.pause(hour, began);
    std::thread::scope(|scope| {
        scope.spawn(|| scrubs.pause(hour, began.plus(hour)));
        scrubs.close(|| {});
    });
    assert!(clock::monotonic() < began.plus(hour));
}
