//! Real stores in temporary directories: one installs what another exported, with interruptions at every step.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use rocksdb::{IteratorMode, WriteOptions};

use super::*;
use crate::base::ids::{GroupId, PartitionCount};
use crate::storage::store::{Export, GroupBatch, LogBatch, Store, StoreSettings};

const PARTITION: GroupId = GroupId(1);

fn settings() -> StoreSettings {
    StoreSettings { block_cache_bytes: 8 << 20, write_buffer_bytes: 8 << 20 }
}

pub(super) fn open(path: &Path) -> Result<Store, StoreError> {
    let identity = pb::Identity { cluster_id: "c".to_owned(), partitions: 3, ..pb::Identity::default() };
    Store::open(path, &settings(), PartitionCount::new(3).unwrap(), identity).map(|(store, _)| store)
}

pub(super) fn id(index: u64) -> pb::LogId {
    pb::LogId { term: 2, node_id: 1, index }
}

fn state(index: u64) -> pb::GroupState {
    pb::GroupState { applied: Some(id(index)), log_time_unix_ms: index, ..pb::GroupState::default() }
}

/// Bytes that do not compress and depend on the seed.
fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let step = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    std::iter::repeat_with(step).take(bytes).collect()
}

fn put(group: &GroupStore, key: &[u8], value: &[u8]) {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    let db = &group.inner.db;
    db.put_cf_opt(&group.current.family(db).unwrap(), key, value, &options).unwrap();
}

/// Writes rows of all sizes, some flushed and some in memory, and the state at `index`.
pub(super) fn fill(group: &GroupStore, seed: u64, rows: u64, index: u64) {
    for row in 0..rows {
        let bytes = [0, 40, 700, 5_000, 70_000][usize::try_from(row % 5).unwrap()];
        put(group, &[&[0x20][..], &row.to_be_bytes()].concat(), &noise(seed + row, bytes));
        if row == rows / 2 {
            group.flush().unwrap();
        }
    }
    let mut batch = GroupBatch::default();
    batch.put_state(|bytes| codec::encode_message_to(&state(index), bytes));
    group.write(batch).unwrap();
}

type Rows = Vec<(Box<[u8]>, Box<[u8]>)>;

fn rows(group: &GroupStore) -> Rows {
    let db = &group.inner.db;
    db.iterator_cf(&group.current.family(db).unwrap(), IteratorMode::Start).map(Result::unwrap).collect()
}

fn export(group: &GroupStore) -> Export {
    let pinned = group.pin().unwrap().unwrap();
    pinned.export(Arc::new(AtomicBool::new(false))).unwrap()
}

/// Sends what the receiver lacks, in at most `most` parts of `part` bytes.
fn send(export: &Export, incoming: &mut IncomingSnapshot, part: usize, most: usize) -> Result<(), ReceiveError> {
    for _ in 0..most {
        let Some(at) = incoming.position() else { return Ok(()) };
        let rest = usize::try_from(export.files()[at.file].bytes - at.offset).unwrap();
        let mut bytes = vec![0; part.min(rest)];
        File::open(export.path(at.file)).unwrap().read_exact_at(&mut bytes, at.offset).unwrap();
        incoming.append(at, &bytes)?;
    }
    Ok(())
}

fn receive(group: &GroupStore, export: &Export) -> ReceivedFiles {
    let mut incoming = group.receive("a-1", export.files().to_vec()).unwrap();
    send(export, &mut incoming, 100_000, usize::MAX).unwrap();
    incoming.finish().unwrap()
}

fn families(store: &Store, path: &Path) -> Vec<String> {
    let mut names = Database::list_cf(&store.inner.options.database(), path.join("db")).unwrap();
    names.sort();
    names
}

#[test]
fn what_is_exported_is_installed_byte_for_byte() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (open(&dir.path().join("from")).unwrap(), open(&dir.path().join("to")).unwrap());
    let source = from.group(PARTITION);
    // Larger than one file.
    fill(&source, 1, 5_000, 70);
    let pinned = source.pin().unwrap().unwrap();
    assert_eq!(pinned.state(), &state(70));
    let expected = rows(&source);
    // The snapshot does not contain later changes: rows that are overwritten, deleted, added, and flushed.
    fill(&source, 2, 500, 99);
    source.flush().unwrap();
    let export = pinned.export(Arc::new(AtomicBool::new(false))).unwrap();
    assert!(export.files().len() > 1, "{:?}", export.files());
    assert!(export.files().iter().all(|file| file.bytes < 2 * limits::SNAPSHOT_FILE_BYTES));

    let target = to.group(PARTITION);
    fill(&target, 3, 50, 20);
    let mut log = LogBatch::default();
    (15..=75).for_each(|index| log.put_entry(PARTITION, index, vec![1]));
    log.put_entry(GroupId(2), 1, vec![2]);
    to.log().write(log).unwrap();
    let reader = target.clone();
    target.install(receive(&target, &export), id(70)).unwrap();
    assert!(rows(&reader) == expected, "every clone reads the new state");
    assert_eq!(families(&to, &dir.path().join("to")), ["default", "log", "p0000", "p0001.g1", "p0002"]);
    let left: Vec<u64> = to.log().entries(PARTITION, 0, 1_000).unwrap().into_iter().map(|(index, _)| index).collect();
    assert_eq!(left, [71, 72, 73, 74, 75], "the log continues after the snapshot");
    assert_eq!(to.log().purged(PARTITION).unwrap(), Some(codec::encode_message(&id(70))));
    assert_eq!(to.log().entries(GroupId(2), 0, 1_000).unwrap().len(), 1);

    // A second install over the first, and one after a restart.
    put(&target, b"later", b"x");
    let again = self::export(&source);
    target.install(receive(&target, &again), id(99)).unwrap();
    let expected = rows(&source);
    assert!(rows(&target) == expected);
    drop((reader, target, to));
    let to = open(&dir.path().join("to")).unwrap();
    assert!(rows(&to.group(PARTITION)) == expected);
    assert_eq!(families(&to, &dir.path().join("to")), ["default", "log", "p0000", "p0001.g2", "p0002"]);
    assert_eq!(fs::read_dir(dir.path().join("to/snapshots/in")).unwrap().count(), 0);
    drop((export, again));
    assert_eq!(fs::read_dir(dir.path().join("from/snapshots/out")).unwrap().count(), 0);
}

/// Runs the steps up to each one, then ends the process. The state is entirely the old or the new one, and a repeated
/// install succeeds.
#[test]
fn an_interrupted_install_leaves_the_old_or_the_new_state() {
    let dir = tempfile::tempdir().unwrap();
    let from = open(&dir.path().join("from")).unwrap();
    let source = from.group(PARTITION);
    fill(&source, 1, 500, 70);
    let export = export(&source);
    let new = rows(&source);
    let commit = STEPS.iter().position(|(name, _)| *name == "commit").unwrap();
    for done in 0..=STEPS.len() {
        let path = dir.path().join(done.to_string());
        let store = open(&path).unwrap();
        let target = store.group(PARTITION);
        fill(&target, 3, 50, 20);
        target.flush().unwrap();
        let old = rows(&target);
        let mut log = LogBatch::default();
        (18..=30).for_each(|index| log.put_entry(PARTITION, index, vec![1]));
        store.log().write(log).unwrap();
        let mut install = Install::new(target.clone(), receive(&target, &export), id(70));
        STEPS.iter().take(done).for_each(|(name, step)| step(&mut install).expect(name));
        drop((install, target, store));

        let store = open(&path).unwrap();
        let target = store.group(PARTITION);
        let is_new = done > commit;
        assert!(rows(&target) == if is_new { new.clone() } else { old }, "after {done} steps");
        let (entries, purged) =
            (store.log().entries(PARTITION, 0, 1_000).unwrap(), store.log().purged(PARTITION).unwrap());
        assert_eq!(
            (entries.len(), purged.is_some()),
            if is_new { (0, true) } else { (13, false) },
            "after {done} steps"
        );
        let generation = if is_new { "p0001.g1" } else { "p0001" };
        assert_eq!(families(&store, &path), ["default", "log", "p0000", generation, "p0002"], "after {done} steps");
        // The received files exist until they are moved into the database.
        let next = target.receive("a-1", export.files().to_vec()).unwrap().position();
        assert_eq!(next.is_none(), done < 2, "after {done} steps");
        target.install(receive(&target, &export), id(70)).unwrap();
        assert!(rows(&target) == new, "after {done} steps and once more");
        drop((target, store));
        assert!(rows(&open(&path).unwrap().group(PARTITION)) == new, "after {done} steps, once more, and a restart");
    }
}

#[test]
fn a_restart_between_the_commit_and_the_purge_completes_the_install() {
    let dir = tempfile::tempdir().unwrap();
    let (from, path) = (open(&dir.path().join("from")).unwrap(), dir.path().join("to"));
    fill(&from.group(PARTITION), 1, 500, 70);
    let store = open(&path).unwrap();
    let mut log = LogBatch::default();
    (68..=71).for_each(|index| log.put_entry(PARTITION, index, vec![1]));
    store.log().write(log).unwrap();
    let target = store.group(PARTITION);
    let mut install = Install::new(target.clone(), receive(&target, &export(&from.group(PARTITION))), id(70));
    STEPS.iter().take_while(|(name, _)| *name != "commit").for_each(|(name, step)| step(&mut install).expect(name));
    store.log().write_after(install.pointer_row(), LogBatch::default()).unwrap();
    drop((install, target, store));

    let store = open(&path).unwrap();
    assert!(rows(&store.group(PARTITION)) == rows(&from.group(PARTITION)));
    assert_eq!(store.log().purged_id(PARTITION), Ok(Some(id(70))));
    assert_eq!(store.log().entries(PARTITION, 0, 1_000), Ok(vec![(71, vec![1])]));
}

#[test]
fn an_interrupted_transfer_continues() {
    let dir = tempfile::tempdir().unwrap();
    let (from, path) = (open(&dir.path().join("from")).unwrap(), dir.path().join("to"));
    let source = from.group(PARTITION);
    fill(&source, 1, 5_000, 70);
    let export = export(&source);
    let files = export.files().to_vec();
    assert!(files.len() > 1);
    let store = open(&path).unwrap();
    let target = store.group(PARTITION);
    let mut incoming = target.receive("a-1", files.clone()).unwrap();
    send(&export, &mut incoming, 100_000, 20).unwrap();
    drop(incoming);
    let mut incoming = target.receive("a-1", files.clone()).unwrap();
    assert_eq!(incoming.position(), Some(FilePosition { file: 0, offset: 2_000_000 }));
    // Interrupted in the middle of the second file, and continued by another process.
    let first = usize::try_from(files[0].bytes).unwrap();
    send(&export, &mut incoming, 100_000, (first - 2_000_000).div_ceil(100_000) + 3).unwrap();
    drop((incoming, target, store));
    let store = open(&path).unwrap();
    let target = store.group(PARTITION);
    let incoming = target.receive("a-1", files.clone()).unwrap();
    assert_eq!(incoming.position(), Some(FilePosition { file: 1, offset: 300_000 }));
    assert!(matches!(incoming.finish(), Err(ReceiveError::Invalid(_))), "the snapshot is incomplete");
    let mut incoming = target.receive("a-1", files.clone()).unwrap();
    send(&export, &mut incoming, 77_777, usize::MAX).unwrap();
    target.install(incoming.finish().unwrap(), id(70)).unwrap();
    assert!(rows(&target) == rows(&source));
    // Another snapshot starts from the beginning, and deletes the parts of the previous one.
    let mut incoming = target.receive("a-2", files.clone()).unwrap();
    send(&export, &mut incoming, 100_000, 5).unwrap();
    drop(incoming);
    let incoming = target.receive("b-1", files).unwrap();
    assert_eq!(incoming.position(), Some(FilePosition { file: 0, offset: 0 }));
    assert_eq!(fs::read_dir(path.join("snapshots/in")).unwrap().count(), 1);
    target.delete_received().unwrap();
    assert_eq!(fs::read_dir(path.join("snapshots/in")).unwrap().count(), 0);
}

#[test]
fn damaged_files_are_sent_again() {
    let dir = tempfile::tempdir().unwrap();
    let (from, path) = (open(&dir.path().join("from")).unwrap(), dir.path().join("to"));
    let source = from.group(PARTITION);
    fill(&source, 1, 300, 70);
    let export = export(&source);
    let files = export.files().to_vec();
    let store = open(&path).unwrap();
    let target = store.group(PARTITION);
    let bytes = fs::read(export.path(0)).unwrap();
    let mut incoming = target.receive("a-1", files.clone()).unwrap();
    let mut damaged = bytes.clone();
    damaged[1_000] ^= 4;
    let refused = incoming.append(FilePosition { file: 0, offset: 0 }, &damaged).unwrap_err();
    assert!(matches!(refused, ReceiveError::Damaged { file: 0, .. }), "{refused}");
    assert_eq!(incoming.position(), Some(FilePosition { file: 0, offset: 0 }), "it is sent again");
    let skipped = incoming.append(FilePosition { file: 0, offset: 7 }, &bytes[7..]).unwrap_err();
    assert!(matches!(skipped, ReceiveError::OutOfOrder { .. }), "{skipped}");
    let long = [&bytes[..], b"x"].concat();
    assert!(matches!(incoming.append(FilePosition { file: 0, offset: 0 }, &long), Err(ReceiveError::Invalid(_))));
    assert!(matches!(incoming.append(FilePosition { file: 0, offset: 0 }, &[]), Err(ReceiveError::Invalid(_))));
    incoming.append(FilePosition { file: 0, offset: 0 }, &bytes).unwrap();
    // Damaged on disk, before the transfer continues.
    let file = snapshot_dirs::file_path(&path.join("snapshots/in/1-a-1"), 0);
    fs::write(&file, &damaged).unwrap();
    let incoming = target.receive("a-1", files.clone()).unwrap();
    assert_eq!(incoming.position(), Some(FilePosition { file: 0, offset: 0 }), "a damaged file is discarded");
    assert!(!file.exists());
    // A complete snapshot whose state is not the announced one.
    let refused = target.install(receive(&target, &export), id(71)).unwrap_err();
    assert!(matches!(refused, StoreError::Damaged(_)), "{refused}");
    assert_eq!(target.state().unwrap(), None, "nothing was installed");
    target.install(receive(&target, &export), id(70)).unwrap();
    assert!(rows(&target) == rows(&source), "an earlier failure does not matter");
    for name in ["", "../x", "a/b", "A", "a.b", &"a".repeat(limits::MAX_SNAPSHOT_ID_BYTES + 1)] {
        assert!(matches!(target.receive(name, files.clone()), Err(ReceiveError::Invalid(_))), "{name}");
    }
    for files in [vec![], vec![EMPTY_FILE], vec![files[0]; limits::MAX_SNAPSHOT_FILES + 1]] {
        assert!(matches!(target.receive("a-1", files), Err(ReceiveError::Invalid(_))));
    }
    let huge = SnapshotFile { bytes: 1 << 60, crc32c: 0 };
    assert!(matches!(target.receive("a-1", vec![huge]), Err(ReceiveError::Store(StoreError::Disk(_)))), "no room");
}

#[test]
fn readers_and_flushes_survive_a_switch() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (open(&dir.path().join("from")).unwrap(), open(&dir.path().join("to")).unwrap());
    let (source, target) = (from.group(PARTITION), to.group(PARTITION));
    assert!(source.pin().unwrap().is_none(), "nothing is applied yet");
    fill(&source, 1, 300, 70);
    let export = export(&source);
    fill(&target, 3, 50, 20);
    let pinned = target.pin().unwrap().unwrap();
    let old = rows(&target);
    let db = &target.inner.db;
    let before = target.current.family(db).unwrap();
    let mut reading = db.iterator_cf(&before, IteratorMode::Start);
    reading.next().unwrap().unwrap();
    target.install(receive(&target, &export), id(70)).unwrap();
    let rest: Rows = reading.map(Result::unwrap).collect();
    assert!(rest == old[1..], "an open iterator continues on the old state");
    // A flush of the family before the switch ends; its result does not matter.
    let _ = db.flush_cf(&before);
    target.flush().unwrap();
    let exported = pinned.export(Arc::new(AtomicBool::new(false))).unwrap();
    let third = open(&dir.path().join("third")).unwrap();
    third.group(PARTITION).install(receive(&third.group(PARTITION), &exported), id(20)).unwrap();
    assert!(rows(&third.group(PARTITION)) == old, "a pinned state does not change");
    let pinned = source.pin().unwrap().unwrap();
    let cancelled = pinned.export(Arc::new(AtomicBool::new(true)));
    assert!(cancelled.is_err(), "a cancelled export ends at its first pause");
}

#[test]
fn a_missing_or_unknown_column_family_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a");
    let store = open(&path).unwrap();
    let pointer = pb::Generation { number: 4, snapshot: Some(id(9)) };
    store.inner.db.put(keys::generation(PARTITION), codec::encode_message(&pointer)).unwrap();
    drop(store);
    let refused = open(&path).map(|_| ()).unwrap_err();
    assert!(matches!(&refused, StoreError::Damaged(text) if text.contains("p0001.g4")), "{refused}");

    let path = dir.path().join("b");
    let store = open(&path).unwrap();
    store.inner.db.drop_cf("p0002").unwrap();
    drop(store);
    let refused = open(&path).map(|_| ()).unwrap_err();
    assert!(matches!(&refused, StoreError::Damaged(text) if text.contains("p0002")), "{refused}");

    let path = dir.path().join("c");
    let store = open(&path).unwrap();
    store.inner.db.create_cf("other", &store.inner.options.state()).unwrap();
    drop(store);
    let refused = open(&path).map(|_| ()).unwrap_err();
    assert!(matches!(&refused, StoreError::Damaged(text) if text.contains("other")), "{refused}");
}
