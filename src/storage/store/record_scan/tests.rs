//! Scans of real stores: what they return while records move, and how much they read.

use std::collections::BTreeMap;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::*;
use crate::storage::store::KeyQueue;
use crate::storage::store::fixture::{add, open, order, second, write};
use crate::storage::store::record_writes::RecordVersion;

/// Writes a record whose bytes name its expiry.
fn put(group: &GroupStore, key: &RecordKey, before: Option<LogTime>, expires_at: Option<LogTime>) {
    write(group, |batch| {
        let bytes = batch.records.append(|bytes| bytes.extend(format!("{expires_at:?}").bytes()));
        batch.records.put(key, before, RecordVersion { bytes, expires_at, answer: None });
    });
}

/// Counts the scans that miss a key while records move at random. `tamper` changes what the writer has reported.
fn incomplete_scans(tamper: fn(&mut Departures)) -> usize {
    let dir = tempfile::tempdir().unwrap();
    let (_store, group) = open(dir.path());
    let mut random = StdRng::seed_from_u64(7);
    let mut model = BTreeMap::from_iter((0..40).map(|number| (order(number, 0).key, Some(second(number)))));
    // In the rows of a cluster before version 14.
    for (key, at) in &model {
        write(&group, |batch| batch.put(keys::record(key), format!("{at:?}")));
        write(&group, |batch| batch.put(keys::expiry(at.unwrap(), key), ""));
    }
    let is_incomplete = |_: &u32| {
        let (mut scan, mut seen) = (group.scan_records(None), BTreeSet::new());
        while let Some(page) = scan.next_page(random.random_range(1..8)).unwrap() {
            for (key, record) in page {
                assert_eq!(record, format!("{:?}", model[&key]));
                seen.insert(key);
            }
            for _ in 0..3 {
                let (key, at) = model.iter_mut().nth(random.random_range(0..40)).unwrap();
                let next = random.random_bool(0.8).then(|| second(random.random_range(0..60)));
                put(&group, key, std::mem::replace(at, next), next);
                assert_eq!(group.pointer(key), Ok(next), "an outdated hint is not believed");
            }
            tamper(&mut lock(&scan.departures));
        }
        seen.len() < model.len()
    };
    (0..30).filter(is_incomplete).count()
}

#[test]
fn no_record_is_missed_however_it_moves() {
    assert_eq!(incomplete_scans(|_| ()), 0);
    assert_eq!(incomplete_scans(|all| all.has_overflowed |= all.moved.pop_first().is_some()), 0);
    assert!(incomplete_scans(|all| all.moved.clear()) > 0, "the planted bug: moves are not reported");
}

#[test]
fn a_queue_has_a_key_that_has_moved_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, group) = open(dir.path());
    let key = order(1, 0).key;
    put(&group, &key, None, Some(second(1)));
    let queue = KeyQueue::new(group.scan_records(None));
    put(&group, &key, Some(second(1)), Some(second(2)));
    assert_eq!(queue.front(9), Ok(Some(vec![key])));
    queue.mark_done(1);
    assert_eq!(queue.front(9), Ok(None));
}

/// The blocks that `read` needs of a store with 3,000 orders.
fn blocks_read(read: impl FnOnce(&GroupStore)) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let (_store, group) = open(dir.path());
    write(&group, |batch| (0..3_000).for_each(|number| add(batch, &order(number, 100))));
    group.flush().unwrap();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    read(&group);
    counters.metric(PerfMetric::BlockReadCount) + counters.metric(PerfMetric::BlockCacheHitCount)
}

fn scanned_keys(mut scan: RecordScan) -> Vec<RecordKey> {
    std::iter::from_fn(|| scan.next_page(500).unwrap()).flatten().map(|(key, _)| key).collect()
}

#[test]
fn a_scan_reads_each_block_about_once_and_few_for_few_keys() {
    let all = Vec::from_iter((0..3_000).map(|number| order(number, 0).key));
    let blocks = blocks_read(|group| assert!(scanned_keys(group.scan_records(None)) == all));
    assert!((100..400).contains(&blocks), "{blocks}");
    let few = KeySelection { tenant: all[0].tenant.clone(), selector: all[0].key.as_str().into() };
    let blocks = blocks_read(|group| assert_eq!(scanned_keys(group.scan_records(Some(&few))), all[..1]));
    assert!(blocks < 20, "{blocks}");
}

#[test]
fn keys_that_ended_together_are_read_without_their_pointers() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, group) = open(dir.path());
    let lives = Vec::from_iter((0..100).map(|number| order(number, 100 + number as usize * 30)));
    write(&group, |batch| lives.iter().for_each(|life| add(batch, life)));
    write(&group, |batch| lives[1..].iter().for_each(|life| batch.delete(keys::record(&life.key))));
    group.locate(&Vec::from_iter(lives.iter().map(|life| life.key.clone())));
    // Two keys may share the slot of a hint.
    let hinted = Vec::from_iter(lives.iter().filter(|life| group.hinted_expiry(&life.key).is_some()));
    assert!(hinted.len() > 90);
    for life in hinted {
        assert_eq!(group.record(&life.key).unwrap().as_ref(), Some(&life.completed));
        assert_eq!(group.stored_envelope(&life.key, &life.digest).unwrap().as_ref(), Some(&life.envelope));
    }
}
