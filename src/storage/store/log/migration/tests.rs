//! Migrations between random writes, interrupted at every step.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::*;
use crate::base::ids::PartitionCount;
use crate::storage::codec::pb;
use crate::storage::store::StoreSettings;
use crate::storage::store::log::model::{GROUPS, Model};

fn open(path: &Path) -> Result<Store, StoreError> {
    let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 8 << 20 };
    let identity = pb::Identity { cluster_id: "c".to_owned(), ..pb::Identity::default() };
    Store::open(path, &settings, PartitionCount::new(3).unwrap(), identity).map(|(store, _)| store)
}

fn content(store: &Store) -> Model {
    let log = store.log();
    Model::read(|id| (log.vote(id).unwrap(), log.purged(id).unwrap(), log.entries(id, 0, u64::MAX).unwrap()))
}

/// A store whose groups each take several steps to copy.
fn filled(path: &Path) -> (Store, Model) {
    let (store, mut model, mut batch) = (open(path).unwrap(), Model::default(), LogBatch::default());
    for group in GROUPS {
        batch.put_vote(group, vec![1]);
        batch.purge(group, 4, vec![2]);
        (5..15).for_each(|index| batch.put_entry(group, index, vec![index as u8; limits::LOG_COPY_BYTES / 4]));
    }
    model.apply(&batch);
    store.log().write(batch).unwrap();
    (store, model)
}

#[test]
fn a_migration_that_ends_at_any_step_loses_nothing() {
    for last_step in 0.. {
        let directory = tempfile::tempdir().unwrap();
        let ((store, mut model), mut random, mut steps) = (filled(directory.path()), SmallRng::seed_from_u64(3), 0..);
        let mut between = || {
            for _ in 0..3 {
                let batch = model.random_batch(&mut random, 2_000);
                model.apply(&batch);
                store.log().write(batch).unwrap();
            }
            if steps.next() == Some(last_step) {
                // As in a crash, no error handling runs.
                resume_unwind(Box::new(()));
            }
        };
        let ended = catch_unwind(AssertUnwindSafe(|| store.migrate_log_in_steps(&mut between)));
        assert!(ended.is_err_and(|cause| cause.is::<()>()), "step {last_step}");
        assert!(content(&store) == model, "step {last_step}");
        let is_committed = store.log().has_segments();
        drop(store);

        let store = open(directory.path()).unwrap();
        assert_eq!(directory.path().join("log/manifest").exists(), is_committed);
        assert!(content(&store) == model, "after step {last_step} and a restart");
        store.migrate_log().unwrap();
        assert!(store.log().has_segments() && content(&store) == model, "after step {last_step} and a migration");
        assert_eq!(store.log().0.family.get(GROUPS[0], Slot::Vote), Ok(None));
        if is_committed {
            assert!(last_step > 6, "only {last_step} steps");
            break;
        }
    }
}

#[test]
fn a_failure_of_the_segments_ends_the_migration_and_fails_no_write() {
    let directory = tempfile::tempdir().unwrap();
    let ((store, mut model), mut steps) = (filled(directory.path()), 0..);
    let failed = store.migrate_log_in_steps(&mut || {
        if steps.next() == Some(1) {
            // The entry needs a new segment, which cannot be created.
            let (segments, away) = (directory.path().join(DIRECTORY), directory.path().join("away"));
            fs::rename(&segments, &away).unwrap();
            let mut batch = LogBatch::default();
            batch.put_entry(GROUPS[0], 15, vec![1; 3 << 20]);
            model.apply(&batch);
            store.log().write(batch).unwrap();
            fs::rename(&away, &segments).unwrap();
        }
    });
    assert!(failed.is_err() && !store.log().has_segments());
    store.migrate_log().unwrap();
    assert!(content(&store) == model);
}

#[test]
fn no_write_succeeds_after_a_failed_commit() {
    let directory = tempfile::tempdir().unwrap();
    let (store, model) = filled(directory.path());
    fs::create_dir(directory.path().join("identity.new")).unwrap();
    assert!(store.migrate_log().is_err());
    fs::remove_dir(directory.path().join("identity.new")).unwrap();
    assert!(store.log().write(LogBatch::default()).is_err() && store.migrate_log().is_err());
    drop(store);
    assert!(content(&open(directory.path()).unwrap()) == model);
}

#[test]
fn a_migrated_directory_without_its_log_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    filled(directory.path()).0.migrate_log().unwrap();
    assert_eq!(fs::read(directory.path().join("identity")).unwrap()[0], 5, "earlier programs refuse this format");
    fs::remove_dir_all(directory.path().join(DIRECTORY)).unwrap();
    assert!(matches!(open(directory.path()), Err(StoreError::Damaged(_))));
}

#[test]
fn files_of_an_operator_in_the_directory_of_the_log_stay() {
    let directory = tempfile::tempdir().unwrap();
    let (model, own) = (filled(directory.path()).1, directory.path().join("log/holdfast.log"));
    fs::create_dir(directory.path().join(DIRECTORY)).unwrap();
    fs::write(&own, "started").unwrap();
    open(directory.path()).unwrap().migrate_log().unwrap();
    assert!(content(&open(directory.path()).unwrap()) == model && own.exists());
}
