//! Real stores with completed orders, for tests.

use std::path::Path;

use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{GroupBatch, GroupStore, Store, StoreSettings};
use crate::base::ids::{GroupId, PartitionCount};
use crate::base::time::LogTime;
use crate::reports::capacity::key_footprint::KeyFootprint;
use crate::storage::codec::{self, keys, pb};

pub(super) fn open(path: &Path) -> (Store, GroupStore) {
    let settings = StoreSettings { block_cache_bytes: 8 << 20, write_buffer_bytes: 24 << 20 };
    let identity = pb::Identity { regions: vec!["eu".to_owned(), "us".to_owned()], ..pb::Identity::default() };
    let (store, _) = Store::open(path, &settings, PartitionCount::new(1).unwrap(), identity).unwrap();
    let group = store.group(GroupId(0));
    (store, group)
}

pub(super) fn write(group: &GroupStore, change: impl FnOnce(&mut GroupBatch)) {
    let mut batch = GroupBatch::default();
    change(&mut batch);
    group.write(batch).unwrap();
}

pub(super) fn second(number: u64) -> LogTime {
    LogTime::from_unix_ms(number.saturating_mul(1_000))
}

/// A key with a random name and response, which expires in the second of its number.
pub(super) fn order(number: u64, envelope_bytes: usize) -> KeyFootprint {
    let mut random = StdRng::seed_from_u64(number);
    let mut life = KeyFootprint::example(&uuid::Uuid::from_u128(random.random()).to_string(), 0);
    let mut envelope = vec![0; envelope_bytes];
    random.fill_bytes(&mut envelope);
    life.envelope = envelope.into();
    life.completed.answer.as_mut().unwrap().expires_at = second(number);
    life
}

pub(super) fn add(batch: &mut GroupBatch, life: &KeyFootprint) {
    batch.put_new_envelope(&life.key, &life.digest, &life.envelope);
    batch.put_record(&life.key, None, &life.completed);
}

/// Adds a key in the rows of a cluster before version 14.
pub(super) fn add_by_name(batch: &mut GroupBatch, life: &KeyFootprint) {
    let mut record = Vec::new();
    codec::record::encode_to(&life.completed, &mut record);
    batch.put(keys::record(&life.key), record);
    batch.put(keys::envelope(&life.key, &life.digest), &life.envelope);
    batch.put(keys::expiry(life.completed.expires_at().unwrap(), &life.key), "");
}

/// Lets a group write large values to blob files, as before version 14, or stops that.
pub(super) fn write_blobs(group: &GroupStore, is_on: bool) {
    let options = [("enable_blob_files", &*is_on.to_string()), ("min_blob_size", "4096")];
    group.inner.db.set_options_cf(&group.family().unwrap(), &options).unwrap();
}
