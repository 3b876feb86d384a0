//! Runs that overlap or are killed, on the crate's store in memory. `tests/governance` has a real server.

use std::fs;

use object_store::memory::InMemory;
use tokio::runtime::Runtime;

use super::prune::Pruned;
use super::*;
use crate::storage::backup::partial::{TAIL_BYTES, table_id};
use crate::storage::backup::{ArchiveWriter, FORMAT, Manifest, check, header};

const PATIENT: i64 = limits::BUCKET_RUN_IDLE_MS;

fn bucket() -> (Bucket, Runtime) {
    let runtime = Runtime::new().unwrap();
    (Bucket::new(Arc::new(InMemory::new()), "s3://b", runtime.handle().clone()), runtime)
}

fn begin(bucket: &Bucket, unix_ms: u64) -> BackupRun {
    BackupRun::begin(bucket.clone(), unix_ms, 7).unwrap()
}

/// The archive of a cluster with a table of 20 bytes for each letter. Names and sizes of the tables always repeat.
fn archive(run: &BackupRun, cluster: &str, tables: &str) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("db")).unwrap();
    fs::write(dir.path().join("identity"), "").unwrap();
    for (number, letter) in tables.char_indices() {
        fs::write(dir.path().join(format!("db/{number}.sst")), format!("session.identity = {letter}")).unwrap();
    }
    let manifest = Manifest {
        format: FORMAT,
        program: "0.5.0".to_owned(),
        cluster_id: cluster.to_owned(),
        region: "eu".to_owned(),
        node_id: 1,
        created_unix_ms: 1,
        positions: vec![1],
        files: Vec::new(),
        protection: None,
    };
    let mut writer = ArchiveWriter::new(dir.path(), manifest).unwrap();
    writer.omit(run.known_tables());
    writer.next_chunk().unwrap().unwrap()
}

/// Finishes a run that keeps one backup. Returns the number of tables that it has sent.
fn finish(run: BackupRun, cluster: &str, tables: &str, idle_ms: i64) -> (u64, Pruned) {
    let sent = run.store(archive(&run, cluster, tables).as_slice()).unwrap().sent_bytes / 20;
    (sent, run.prune(cluster, 1, idle_ms).unwrap())
}

/// Verifies every backup, and returns the letters of all stored tables.
fn stored(bucket: &Bucket) -> String {
    bucket.backups().unwrap().iter().for_each(|backup| drop(check(bucket.archive(backup).unwrap()).unwrap()));
    let objects = bucket.list(DATA).unwrap();
    objects.iter().map(|object| char::from(bucket.read(object.location.as_ref()).unwrap()[19])).collect()
}

#[test]
fn only_new_tables_are_sent_and_only_needed_ones_stay() {
    let (bucket, _runtime) = bucket();
    finish(begin(&bucket, 1), "other", "z", PATIENT);
    assert_eq!(finish(begin(&bucket, 3), "pay", "ab", PATIENT).0, 2);
    // The clock was set back.
    assert_eq!(finish(begin(&bucket, 2), "pay", "bc", PATIENT), (1, Pruned { backups: 1, deferred_by: None }));
    assert_eq!(stored(&bucket), "zcb");
}

#[test]
fn a_running_backup_keeps_the_tables_that_it_counts_on() {
    let (bucket, _runtime) = bucket();
    finish(begin(&bucket, 1), "pay", "a", PATIENT);
    let slow = begin(&bucket, 2);
    assert!(finish(begin(&bucket, 3), "pay", "b", PATIENT).1.deferred_by.is_some());
    assert_eq!(finish(slow, "pay", "ac", PATIENT).0, 1);
    assert_eq!(stored(&bucket), "acb", "the newer backup stays too");
}

#[test]
fn a_run_that_was_taken_for_killed_fails_and_leaves_nothing() {
    let (bucket, _runtime) = bucket();
    finish(begin(&bucket, 1), "pay", "a", PATIENT);
    let frozen = begin(&bucket, 2);
    finish(begin(&bucket, 3), "pay", "b", 0);
    assert!(matches!(frozen.store(archive(&frozen, "pay", "ac").as_slice()), Err(BucketError::Revoked)));
    finish(begin(&bucket, 4), "pay", "b", PATIENT);
    assert_eq!(stored(&bucket), "b");
}

#[test]
fn a_cut_or_changed_archive_is_no_backup() {
    let (bucket, _runtime) = bucket();
    let run = begin(&bucket, 1);
    let mut whole = archive(&run, "pay", "ab");
    assert!(check(whole.as_slice()).is_err(), "a partial archive cannot be restored");
    assert!((0..3_200).step_by(64).all(|length| run.store(&whole[..length]).is_err()));
    whole[512] ^= 1;
    assert!(run.store(whole.as_slice()).is_err() && bucket.backups().unwrap().is_empty());
}

#[test]
fn the_whole_tables_of_an_archive_that_broke_off_are_reused() {
    // A table takes 1,024 bytes of the archive, with its header and its padding.
    for (length, left) in [(520, 3), (1_024, 2), (1_540, 2), (2_048, 1), (3_072, 0)] {
        let (bucket, _runtime) = bucket();
        let run = begin(&bucket, 1);
        assert!(run.store(&archive(&run, "pay", "abc")[..length]).is_err());
        drop(run);
        assert_eq!(finish(begin(&bucket, 2), "pay", "abc", PATIENT).0, left, "{length}");
        assert_eq!(stored(&bucket), "abc");
        assert!(bucket.list(SENT).unwrap().is_empty());
    }
}

#[test]
fn a_table_whose_end_spans_two_objects_gets_the_id_that_the_node_computes() {
    let (bucket, _runtime) = bucket();
    let mut table = vec![7; limits::BUCKET_OBJECT_BYTES as usize - 5];
    table.extend(b"session.identity");
    let bytes = table.len() as u64;
    let head = header("db/1.sst", bytes).unwrap();
    assert!(begin(&bucket, 1).store([head.as_bytes().as_slice(), table.as_slice()].concat().as_slice()).is_err());
    let id = table_id("db/1.sst", bytes, &table[(bytes - TAIL_BYTES) as usize..]).unwrap();
    assert_eq!(begin(&bucket, 2).known_tables(), [id]);
}

#[test]
fn tables_that_differ_from_the_manifest_are_not_reused() {
    let (bucket, _runtime) = bucket();
    let run = begin(&bucket, 1);
    let mut changed = archive(&run, "pay", "ab");
    changed[512 + 19] ^= 1;
    assert!(run.store(changed.as_slice()).is_err());
    assert!(begin(&bucket, 2).known_tables().is_empty());
}

#[test]
fn runs_that_are_killed_one_after_the_other_leave_a_bounded_rest() {
    let (bucket, _runtime) = bucket();
    finish(begin(&bucket, 1), "pay", "A", PATIENT);
    for (unix_ms, table) in (2..).zip('a'..='z') {
        let run = begin(&bucket, unix_ms);
        assert!(run.store(&archive(&run, "pay", &table.to_string())[..1_024]).is_err());
        std::mem::forget(run);
        assert!(stored(&bucket).len() <= limits::MAX_UNFINISHED_BACKUPS + 2, "{}", stored(&bucket));
    }
    assert_eq!(finish(begin(&bucket, 99), "pay", "Axyz", 0).0, 0);
    assert_eq!(stored(&bucket), "Axyz");
}

#[test]
fn no_backup_relies_on_a_table_that_was_overwritten_before_or_during_its_run() {
    let (bucket, runtime) = bucket();
    finish(begin(&bucket, 1), "pay", "ab", PATIENT);
    let run = begin(&bucket, 2);
    // The second one gets the bytes that it had, as in a copy of the bucket.
    for object in bucket.list(DATA).unwrap() {
        runtime.block_on(bucket.put_verified(object.location.as_ref(), "session.identity = b".into())).unwrap();
    }
    assert!(matches!(run.store(archive(&run, "pay", "ab").as_slice()), Err(BucketError::Damaged(_))));
    drop(run);
    assert_eq!(finish(begin(&bucket, 3), "pay", "ab", PATIENT).0, 1);
    assert_eq!(stored(&bucket), "ba");
}

#[test]
fn an_overwritten_table_is_found_behind_a_newer_index_without_an_origin() {
    let (bucket, runtime) = bucket();
    finish(begin(&bucket, 1), "pay", "a", PATIENT);
    let table = bucket.list(DATA).unwrap().remove(0).location;
    runtime.block_on(bucket.put_verified(table.as_ref(), "session.identity = b".into())).unwrap();
    let name = bucket.backups().unwrap().remove(0);
    let bytes = bucket.read(&name).unwrap();
    runtime.block_on(bucket.put_verified(&name, bytes)).unwrap();
    assert!(begin(&bucket, 2).known_tables().is_empty());
}

#[test]
fn receipts_are_ignored_while_another_run_may_be_pruning() {
    let (bucket, _runtime) = bucket();
    let broken = begin(&bucket, 1);
    assert!(broken.store(&archive(&broken, "pay", "a")[..1_024]).is_err());
    let pruning = begin(&bucket, 2);
    pruning.store(archive(&pruning, "pay", "b").as_slice()).unwrap();
    assert_eq!(begin(&bucket, 3).known_tables().len(), 1);
    drop(pruning);
    assert_eq!(begin(&bucket, 4).known_tables().len(), 2);
}

#[test]
fn an_index_keeps_its_format_and_a_damaged_one_stops_pruning() {
    let (bucket, runtime) = bucket();
    finish(begin(&bucket, 1), "pay", "a", PATIENT);
    let name = "holdfast-19700101T000000.001Z-00000007.json";
    let text = String::from_utf8(bucket.read(name).unwrap().into()).unwrap();
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/output/bucket-index-v1.json");
    if std::env::var_os("REWRITE").is_some() && !fs::exists(golden).unwrap() {
        fs::write(golden, format!("{text}\n")).unwrap();
    }
    assert_eq!(text, fs::read_to_string(golden).unwrap().trim_end());
    runtime.block_on(bucket.put_verified(name, text.replace("0.sst", "1.sst").into())).unwrap();
    let run = begin(&bucket, 2);
    run.store(archive(&run, "pay", "b").as_slice()).unwrap();
    assert!(matches!(run.prune("pay", 9, PATIENT), Err(BucketError::Damaged(_))));
    assert_eq!(bucket.list(DATA).unwrap().len(), 2);
}

#[test]
fn other_urls_are_refused() {
    let (_, runtime) = bucket();
    for url in ["s3://", "s3://user:secret@b/x", "s3://b//x//y", "az://c/x?sig=secret", "https://b/x", "file:///x"] {
        assert!(matches!(Bucket::open(url, runtime.handle().clone()), Err(BucketError::Url)), "{url}");
    }
}
