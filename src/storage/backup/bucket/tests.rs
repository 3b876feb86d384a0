//! Runs that overlap or are killed, on the crate's store in memory. `tests/governance` has a real server.

use std::fs;

use object_store::memory::InMemory;
use tokio::runtime::Runtime;

use super::*;
use crate::storage::backup::{ArchiveWriter, FORMAT, Manifest, check};

const PATIENT: i64 = limits::BUCKET_RUN_IDLE_MS;

fn bucket() -> (Bucket, Runtime) {
    let runtime = Runtime::new().unwrap();
    (Bucket { store: Arc::new(InMemory::new()), url: "s3://b".to_owned(), runtime: runtime.handle().clone() }, runtime)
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
