//! Both layouts of records on real stores: what they return, what they read, and what they leave in the files.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::base::ids::{Epoch, GroupId, HomeId, PartitionId};
use crate::reports::capacity::key_footprint::KeyFootprint;
use crate::rules::multi_region::attempt::{CheckpointUpdate, CommitPosition};
use crate::rules::multi_region::storage::RowReader as _;
use crate::rules::multi_region::{MergedRecord, RowWrite};
use crate::storage::codec::{self, pb};
use crate::storage::store::Store;
use crate::storage::store::fixture::{add, add_by_name, open, order, second, write, write_blobs};

fn sweep(group: &GroupStore, seconds: Range<u64>) {
    let due = group.due_records(second(seconds.start), second(seconds.end), usize::MAX).unwrap();
    write(group, |batch| due.iter().for_each(|due| batch.remove_due(due, &due.regional(group).unwrap().unwrap().0)));
}

fn kinds_of_rows(group: &GroupStore) -> BTreeSet<u8> {
    group.rows((vec![0], vec![0xff]), usize::MAX, |key, _| Ok(key[0])).unwrap().into_iter().collect()
}

/// What a key should have, in any layout.
#[derive(Default)]
struct Expected {
    record: Option<(Bytes, Option<LogTime>)>,
    envelopes: BTreeMap<Digest, Bytes>,
}

impl Expected {
    fn change(&mut self, key: &RecordKey, changes: &mut RecordChanges, random: &mut StdRng) {
        let expiry = self.record.as_ref().and_then(|(_, at)| *at);
        let digest = Digest([random.random_range(0..2); 32]);
        let value = Bytes::from(vec![random.random(); [0, 30, 3_000][random.random_range(0..3)]]);
        match random.random_range(0..7) {
            0 => changes.remove(key, expiry, std::mem::take(self).envelopes.into_keys()),
            1..4 => {
                let is_new = self.envelopes.insert(digest, value.clone()).is_none();
                changes.put_envelope(key, &digest, value.clone(), is_new && random.random());
            }
            _ => {
                let expires_at = random.random_bool(0.8).then(|| second(random.random_range(0..3)));
                let bytes = changes.append(|bytes| bytes.extend_from_slice(&value));
                changes.put(key, expiry, RecordVersion { bytes, expires_at, answer: Some(digest) });
                self.record = Some((value, expires_at));
            }
        }
    }
}

#[test]
fn random_changes_read_back_in_both_layouts_and_leave_no_row() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, group) = open(dir.path());
    let mut random = StdRng::seed_from_u64(71);
    let mut model: BTreeMap<_, _> = (0..30).map(|number| (order(number, 0).key, Expected::default())).collect();
    // In the rows of a cluster before version 14.
    for (key, expected) in &mut model {
        let (digest, at, value) = (Digest([0; 32]), second(random.random_range(0..3)), Bytes::from(vec![9; 30]));
        write(&group, |batch| {
            batch.put(keys::record(key), &value);
            batch.put(keys::envelope(key, &digest), &value);
            batch.put(keys::expiry(at, key), "");
        });
        *expected = Expected { record: Some((value.clone(), Some(at))), envelopes: [(digest, value)].into() };
    }
    for round in 0..1_500 {
        let (key, expected) = model.iter_mut().nth(random.random_range(0..30)).unwrap();
        let count = random.random_range(1..5);
        write(&group, |batch| (0..count).for_each(|_| expected.change(key, &mut batch.records, &mut random)));
        for digest in [Digest([0; 32]), Digest([1; 32])] {
            assert!(
                group.stored_envelope(key, &digest).unwrap().as_ref() == expected.envelopes.get(&digest),
                "{round}"
            );
        }
        let stored = || model.iter().filter_map(|(key, expected)| Some((key.clone(), expected.record.clone()?)));
        let records = Vec::from_iter(stored().map(|(key, (bytes, _))| (key, bytes)));
        assert!(group.keyed_rows(group.record_kind(), group.record_kind().all(), 99).unwrap() == records, "{round}");
        let expiries = BTreeSet::from_iter(stored().filter_map(|(key, (_, at))| Some((at?, key))));
        assert_eq!(group.expired(second(0), second(9), 99).unwrap(), Vec::from_iter(expiries), "{round}");
    }
    for (key, Expected { record, envelopes }) in model {
        write(&group, |batch| batch.records.remove(&key, record.and_then(|(_, at)| at), envelopes.into_keys()));
    }
    assert_eq!(kinds_of_rows(&group), [0x32].into());
}

#[test]
fn a_pointer_without_its_row_is_damage_and_no_new_key() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, group) = open(dir.path());
    let life = order(1, 3_000);
    write(&group, |batch| add(batch, &life));
    write(&group, |batch| batch.delete(by_expiry::large_answer(second(1), &life.key, &life.digest)));
    assert_eq!(group.stored_envelope(&life.key, &life.digest), Err(missing_row(&life.key)));
    write(&group, |batch| batch.delete(keys::expiry(second(1), &life.key)));
    assert_eq!(group.record(&life.key), Err(missing_row(&life.key)));
    let mut scan = group.scan_records(None);
    let failure = std::iter::from_fn(|| scan.next_page(9).transpose()).find_map(Result::err);
    assert_eq!(failure, Some(missing_row(&life.key)));
}

#[test]
fn a_record_that_moves_all_the_time_is_always_found() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, group) = open(dir.path());
    let life = order(0, 3_000);
    write(&group, |batch| add(batch, &life));
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| {
            for number in 0..3_000 {
                let (before, after) = (order(number, 0).completed, order(number + 1, 0).completed);
                write(&group, |batch| _ = batch.put_record(&life.key, Some(&before), &after));
            }
        });
        while !moving.is_finished() {
            assert!(group.record(&life.key).unwrap().is_some());
            assert!(group.stored_envelope(&life.key, &life.digest).unwrap().unwrap() == life.envelope);
        }
    });
}

#[test]
fn sweeps_and_counts_need_no_lookup_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let (store, group) = open(dir.path());
    let lives = [order(1, 10), order(2, 3_000)];
    write(&group, |batch| lives.iter().for_each(|life| add_by_name(batch, life)));
    let usages = group.count_usages().unwrap();
    sweep(&group, 0..9);
    write(&group, |batch| lives.iter().for_each(|life| add(batch, life)));
    write(&group, |batch| lives.iter().for_each(|life| batch.delete(keys::record(&life.key))));
    assert_eq!(group.count_usages().unwrap(), usages);
    sweep(&group, 0..9);
    assert_eq!(kinds_of_rows(&group), [0x32].into());

    let global = store.group(GroupId::global(PartitionId(0)));
    let home = HomeId::parse("eu").unwrap();
    let commit = CommitPosition { epoch: Epoch::FIRST, position: 1, region: home.region() };
    let merged = MergedRecord {
        checkpoint_update: Some(CheckpointUpdate { commit, checkpoint: None }),
        ..MergedRecord::new(home)
    };
    let names = lives.map(|life| life.key);
    for (number, key) in (1..).zip(&names) {
        write(&global, |batch| {
            let bytes = batch.records.append(|bytes| bytes.extend(codec::multi_region::encode_record(&merged)));
            batch.records.put(key, None, RecordVersion { bytes, expires_at: Some(second(number)), answer: None });
        });
    }
    write(&global, |batch| batch.put(global.name_row(&names[1]), "unreadable"));
    let rows = global.global_for_sweep(&names).unwrap();
    assert_eq!(rows.record(&names[1]), Ok(Some(merged)));
    assert_eq!(GroupBatch::default().put_global(&rows, &RowWrite::Record(names[1].clone(), None)), Ok(()));
}

#[test]
fn a_snapshot_carries_both_layouts() {
    for add in [add_by_name, add] {
        let dir = tempfile::tempdir().unwrap();
        let (_sender, source) = open(&dir.path().join("sender"));
        let (_receiver, target) = open(&dir.path().join("receiver"));
        let last = pb::LogId { term: 1, node_id: 1, index: 9 };
        let state = pb::GroupState { applied: Some(last), ..pb::GroupState::default() };
        let lives = Vec::from_iter((0..1_400).map(|number| order(number, 2_000 + number as usize % 2 * 100)));
        write(&source, |batch| lives.iter().for_each(|life| add(batch, life)));
        write(&source, |batch| batch.put_state(|bytes| codec::encode_message_to(&state, bytes)));
        let export = source.pin().unwrap().unwrap().export(Default::default()).unwrap();
        assert_eq!(export.files().len(), 2, "a large file ends with its kind of rows");
        let mut incoming = target.receive("snapshot", export.files().to_vec()).unwrap();
        while let Some(at) = incoming.position() {
            incoming.append(at, &std::fs::read(export.path(at.file)).unwrap()).unwrap();
        }
        write(&target, |batch| lives[..9].iter().for_each(|life| add(batch, life)));
        let mut scan = target.scan_records(None);
        scan.next_page(5).unwrap();
        target.install(incoming.finish().unwrap(), last).unwrap();
        let scanned = std::iter::from_fn(|| scan.next_page(500).unwrap()).flatten().map(|(key, _)| key);
        assert_eq!(BTreeSet::from_iter(scanned).len(), lives.len(), "a scan begins again");
        let envelope = |life: &KeyFootprint| target.stored_envelope(&life.key, &life.digest).unwrap().unwrap();
        assert!(lives.iter().all(|life| envelope(life) == life.envelope));
    }
}

/// Divides the sizes of tables and levels, so that few keys fill several levels.
fn shrink(group: &GroupStore, divisor: u64) {
    let sizes = [
        ("write_buffer_size", 6 << 20),
        ("target_file_size_base", 64 << 20),
        ("max_bytes_for_level_base", limits::BASE_LEVEL_BYTES),
    ];
    for (name, bytes) in sizes {
        group.inner.db.set_options_cf(&group.family().unwrap(), &[(name, &(bytes / divisor).to_string())]).unwrap();
    }
}

/// Waits for all compactions. Returns a folder with RocksDB's logs of this process, which it would rotate away.
fn settle(group: &GroupStore) -> PathBuf {
    group.inner.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
    let (log, kept) = (group.inner.path.join("db/LOG"), group.inner.path.join("logs"));
    std::fs::create_dir_all(&kept).unwrap();
    let link = kept.join(log.metadata().unwrap().ino().to_string());
    if !link.exists() {
        std::fs::hard_link(log, link).unwrap();
    }
    kept
}

/// The sum of a number in the events of those logs.
fn logged_sum(group: &GroupStore, field: &str) -> f64 {
    group.flush().unwrap();
    let logs = std::fs::read_dir(settle(group)).unwrap();
    let log: String = logs.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let field = format!("\"{field}\": ");
    log.split(&field).skip(1).filter_map(|rest| rest.split_once(',')?.0.parse::<f64>().ok()).sum()
}

/// Scrubs the store. Returns the bytes that this has written, as a share of the group.
fn scrubbed_share(store: &Store, group: &GroupStore) -> f64 {
    let before = logged_sum(group, "file_size");
    store.scrub(&store.scrub_point().unwrap()).unwrap();
    (logged_sum(group, "file_size") - before) / group.sizes().unwrap().table_bytes as f64
}

fn is_in_files(path: &Path, life: &KeyFootprint) -> bool {
    let needle = &life.envelope[100..116];
    let pattern: String = needle.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    let pattern = regex::bytes::Regex::new(&format!("(?-u){pattern}")).unwrap();
    std::fs::read_dir(path.join("db"))
        .unwrap()
        .any(|file| pattern.is_match(&std::fs::read(file.unwrap().path()).unwrap()))
}

#[test]
fn a_scrub_rewrites_only_around_what_was_removed_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (store, group) = open(dir.path());
    shrink(&group, 512);
    let lives = Vec::from_iter((0..6_000).map(|number| order(number, 1_000 + number as usize % 2 * 1_100)));
    lives.chunks(100).for_each(|lives| write(&group, |batch| lives.iter().for_each(|life| add(batch, life))));
    group.compact();
    let erase = |group: &GroupStore, life: &KeyFootprint| {
        write(group, |batch| batch.put_envelope(&life.key, &life.digest, "erased"));
    };
    sweep(&group, 0..100);
    // Without new keys, the deletions would be compacted at once.
    write(&group, |batch| (6_000..6_100).for_each(|number| add(batch, &order(number, 10))));
    // One of them has moved first, and left a copy behind.
    write(&group, |batch| {
        _ = batch.put_record(&lives[2_001].key, Some(&lives[2_001].completed), &lives[5_999].completed)
    });
    [2_001, 4_000, 4_001].into_iter().for_each(|number| erase(&group, &lives[number]));
    store.close(true).unwrap();
    drop((store, group));
    let gone = [0, 99, 2_001, 4_000, 4_001, 4_002];
    assert!(gone.iter().all(|number| is_in_files(dir.path(), &lives[*number])));

    let (store, group) = open(dir.path());
    shrink(&group, 512);
    let marks = group.rows(by_expiry::scrub_marks(), 99, |_, _| Ok(())).unwrap().len();
    let earlier = store.scrub_point().unwrap();
    erase(&group, &lives[4_002]);
    store.scrub(&earlier).unwrap();
    assert_eq!((marks, group.rows(by_expiry::scrub_marks(), 99, |_, _| Ok(())).unwrap().len()), (5, 1));
    let share = logged_sum(&group, "file_size") / group.sizes().unwrap().table_bytes as f64;
    assert!(share < 0.3 && scrubbed_share(&store, &group) < 0.15, "{share}");
    store.close(true).unwrap();
    assert!(!gone.iter().any(|number| is_in_files(dir.path(), &lives[*number])));
    assert!([100, 4_003].iter().all(|number| is_in_files(dir.path(), &lives[*number])));
}

#[test]
fn the_first_scrub_after_the_upgrade_ends_the_blob_files() {
    let dir = tempfile::tempdir().unwrap();
    let (store, group) = open(dir.path());
    let (expired, kept) = (order(1, 9_000), order(2, 9_000));
    write_blobs(&group, true);
    write(&group, |batch| [&expired, &kept].into_iter().for_each(|life| add_by_name(batch, life)));
    group.flush().unwrap();
    assert!(group.sizes().unwrap().blob_bytes > 0);
    drop((store, group));
    let (store, group) = open(dir.path());
    sweep(&group, 0..2);
    store.scrub(&store.scrub_point().unwrap()).unwrap();
    write(&group, |batch| add(batch, &order(3, 9_000)));
    group.flush().unwrap();
    assert_eq!(group.sizes().unwrap().blob_bytes, 0);
    assert!(group.stored_envelope(&kept.key, &kept.digest).unwrap().unwrap() == kept.envelope);
    store.close(true).unwrap();
    assert!(!is_in_files(dir.path(), &expired));
}

/// What a full group costs while as many keys expire as arrive.
#[derive(Debug)]
struct Turnover {
    written_bytes_per_key: f64,
    compacted_rows_per_key: f64,
    scrubbed_share: f64,
    /// The same with three erased keys.
    erasing_share: f64,
}

/// Measures one of 16 partitions of so many keys, with all sizes divided. The scrub follows a fourteenth of the
/// retention after another, as with 12 hours and a week.
fn turnover(keys: u64, divisor: u64) -> Turnover {
    let dir = tempfile::tempdir().unwrap();
    let (store, group) = open(dir.path());
    shrink(&group, divisor);
    let batches = keys / 16 / divisor / 100;
    let mut kept = VecDeque::new();
    let mut starts = (0..).step_by(100);
    let mut run = |count: u64| {
        for start in starts.by_ref().take(count as usize) {
            write(&group, |batch| (start..start + 100).for_each(|number| add(batch, &order(number, 520))));
            kept.push_back(start..start + 100);
            if kept.len() as u64 > batches {
                sweep(&group, kept.pop_front().unwrap());
            }
            group.write_back().unwrap();
            settle(&group);
        }
        let keys = (batches / 2 * 100) as f64;
        (logged_sum(&group, "file_size") / keys, logged_sum(&group, "num_input_records") / keys)
    };
    let (before, after) = (run(batches * 3 / 2), run(batches / 2));
    scrubbed_share(&store, &group);
    run(batches / 14);
    for quarter in 5..8 {
        let life = order(batches * 100 * quarter / 4, 0);
        write(&group, |batch| batch.put_envelope(&life.key, &life.digest, "erased"));
    }
    let erasing_share = scrubbed_share(&store, &group);
    run(batches / 14);
    let scrubbed_share = scrubbed_share(&store, &group);
    let is_of_one_kind =
        |table: &rocksdb::LiveFile| table.start_key.as_ref().unwrap()[0] == table.end_key.as_ref().unwrap()[0];
    assert!(group.tables().unwrap().iter().filter(|table| table.level > 0).all(is_of_one_kind));
    Turnover {
        written_bytes_per_key: after.0 - before.0,
        compacted_rows_per_key: after.1 - before.1,
        scrubbed_share,
        erasing_share,
    }
}

#[test]
fn a_full_group_rewrites_few_rows() {
    let cost = turnover(16_000_000, 96);
    assert!((1_000.0..4_500.0).contains(&cost.written_bytes_per_key), "{cost:?}");
    assert!((4.0..35.0).contains(&cost.compacted_rows_per_key), "{cost:?}");
    assert!(cost.scrubbed_share < 0.5 && cost.erasing_share < 1.0, "{cost:?}");
}

#[test]
fn soak_a_full_group() {
    let Some(out) = std::env::var_os("HOLDFAST_SOAK_OUT") else { return };
    // With `SOAK_DIVISOR=1` the group has its real size.
    let divisor = std::env::var("SOAK_DIVISOR").map_or(32, |text| text.parse().unwrap());
    std::fs::write(Path::new(&out).join("layouts.txt"), format!("{:.2?}\n", turnover(50_000_000, divisor))).unwrap();
}

#[test]
fn a_key_is_cached_only_with_its_response_and_asking_hides_no_record() {
    for (is_by_name, envelope_bytes) in [(true, 200), (true, 50_000), (false, 200), (false, 50_000)] {
        let dir = tempfile::tempdir().unwrap();
        let (_store, group) = open(dir.path());
        let life = order(1, envelope_bytes);
        write(&group, |batch| if is_by_name { add_by_name(batch, &life) } else { add(batch, &life) });
        assert!(group.is_cached(&life.key));
        group.compact();
        assert!(!group.is_cached(&life.key) && !group.is_cached(&life.key), "asking reads nothing");
        assert_eq!(group.record(&life.key).unwrap(), Some(life.completed));
        assert_eq!(group.is_cached(&life.key), (is_by_name, envelope_bytes) == (false, 200));
        group.load_into_cache(&life.key);
        assert!(group.is_cached(&life.key));
    }
}
