//! Conversions of a log that takes several records, also after one has failed. tests/it kills real ones at every sync.

use std::fs;

use super::*;
use crate::base::ids::PartitionCount;
use crate::storage::codec::pb;
use crate::storage::store::log::model::{GROUPS, Model};
use crate::storage::store::{Store, StoreSettings};

fn open(path: &Path) -> Result<Store, StoreError> {
    let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 8 << 20 };
    let identity = pb::Identity { cluster_id: "c".to_owned(), regions: vec!["eu".into()], ..pb::Identity::default() };
    Store::open(path, &settings, PartitionCount::new(3).unwrap(), identity).map(|(store, _)| store)
}

fn content(store: &Store) -> Model {
    let log = store.log();
    Model::read(|id| (log.vote(id).unwrap(), log.purged(id).unwrap(), log.entries(id, 0, u64::MAX).unwrap()))
}

/// Makes a directory whose log is in the column family, beside the segments of an interrupted conversion.
fn unconverted(path: &Path) -> Model {
    let (store, mut model, mut batch) = (open(path).unwrap(), Model::default(), LogBatch::default());
    let db = &store.inner.db;
    let put = |key: &[u8], value: &[u8]| db.put_cf(&family(db, keys::LOG_FAMILY).unwrap(), key, value).unwrap();
    for group in GROUPS {
        batch.put_vote(group, vec![1]);
        put(&keys::vote(group), &[1]);
        batch.purge(group, 4, vec![2]);
        put(&keys::purged(group), &[2]);
        for index in 5..15 {
            let entry = vec![index as u8; limits::LOG_COPY_BYTES / 4];
            put(&keys::entry(group, index), &entry);
            batch.put_entry(group, index, entry);
        }
    }
    model.apply(&batch);
    let mut leftover = LogBatch::default();
    leftover.put_entry(GROUPS[0], 15, vec![3]);
    store.log().write(leftover).unwrap();
    identity::update(path, |identity| pb::Identity { log_segments: false, ..identity }).unwrap();
    model
}

#[test]
fn a_conversion_that_fails_at_its_commit_begins_again() {
    let directory = tempfile::tempdir().unwrap();
    let model = unconverted(directory.path());
    fs::create_dir(directory.path().join("identity.new")).unwrap();
    assert!(open(directory.path()).is_err());
    fs::remove_dir(directory.path().join("identity.new")).unwrap();
    for _ in 0..2 {
        let store = open(directory.path()).unwrap();
        assert!(content(&store) == model);
        let db = &store.inner.db;
        assert_eq!(db.iterator_cf(&family(db, keys::LOG_FAMILY).unwrap(), IteratorMode::Start).count(), 0);
    }
}

#[test]
fn a_converted_directory_without_its_log_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    unconverted(directory.path());
    drop(open(directory.path()).unwrap());
    fs::remove_dir_all(directory.path().join(DIRECTORY)).unwrap();
    assert!(matches!(open(directory.path()), Err(StoreError::Damaged(_))));
}

#[test]
fn files_of_an_operator_in_the_directory_of_the_log_stay() {
    let directory = tempfile::tempdir().unwrap();
    let (model, own) = (unconverted(directory.path()), directory.path().join("log/holdfast.log"));
    fs::write(&own, "started").unwrap();
    assert!(content(&open(directory.path()).unwrap()) == model && own.exists());
}
