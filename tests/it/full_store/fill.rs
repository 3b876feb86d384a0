//! Fills the data directory of a stopped node with completed keys, as whole tables. The rows are those that the
//! product's own decisions and codec produce.

use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use holdfast::base::ids::{EndpointName, GroupId, HomeId, IdempotencyKey, PartitionCount, RecordKey, TenantId};
use holdfast::base::time::LogTime;
use holdfast::reports::capacity::key_footprint::{KeyFootprint, KeyRequest};
use holdfast::rules::cluster_config::usage::Usage;
use holdfast::rules::policy::Severity;
use holdfast::storage::codec::ended::{AttachedAnswer, EndedRow, encode_pointer};
use holdfast::storage::codec::{keys, pb, record};
use holdfast::storage::store::{self, GroupBatch, GroupStore, Store, StoreSettings};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use rand::{Rng as _, RngExt as _};

use super::{BODY_BYTES, ENDPOINT, TENANT};
use crate::harness::Node;
use crate::rng::SeededRng;
use crate::{client, clock};

/// The keys of a fill. Each follows from its number, so none has to be remembered.
pub(super) struct Fill {
    pub(super) keys: u32,
    /// When the first of them expires.
    pub(super) first_expiry_unix_ms: u64,
    /// How many expire in a second from then on, in random order.
    pub(super) expiries_per_s: f64,
}

/// The ascending numbers of a partition's keys, for three levels of pointers. As in a store that has grown, each level
/// spans all keys, and is a tenth of the one below.
type Levels = [Vec<u32>; 3];

impl Fill {
    /// Keys of which none expires for a day.
    pub(super) fn lasting(keys: u32) -> Self {
        Self { keys, first_expiry_unix_ms: clock::wall_unix_ms() + 86_400_000, expiries_per_s: 1_000.0 }
    }

    /// Adds the keys. The directory counts as scrubbed at `scrubbed_unix_ms`.
    pub(super) fn write(&self, data: &Path, scrubbed_unix_ms: u64) -> anyhow::Result<()> {
        let identity = store::read_identity(data)?.context("no data directory")?;
        let count = PartitionCount::new(identity.partitions.try_into()?).context("no partitions")?;
        let settings = StoreSettings { block_cache_bytes: 64 << 20, write_buffer_bytes: 64 << 20 };
        let (store, _) = Store::open(data, &settings, count, identity)?;
        let mut partitions = vec![Levels::default(); count.all().count()];
        store.set_last_scrub(&pb::Scrub { started_at_unix_ms: scrubbed_unix_ms, round: 0 })?;
        for number in 0..self.keys {
            let partition = holdfast_client::keys::partition(TENANT, &self.key(number).key, count.get());
            let level = usize::from(number.is_multiple_of(10)) + usize::from(number.is_multiple_of(100));
            let levels = partitions.get_mut(usize::from(partition));
            levels.and_then(|levels| levels.get_mut(level)).context("no such level")?.push(number);
        }
        in_parallel(&store, &partitions, |group, levels| self.write_records(group, levels))?;
        Ok(store.close(true)?)
    }

    /// Checks that a node has the responses of a sample of the keys, among those that expire last.
    pub(super) async fn check(&self, node: &Node) -> anyhow::Result<()> {
        let mut reservations = ReservationsClient::new(client::channel(node.address())?);
        let sample = (0..self.keys).step_by(usize::try_from(self.keys / 2_000)? | 1);
        for number in sample.filter(|number| expiry_rank(*number) > 0.9) {
            let request =
                api::LookupRequest { tenant: TENANT.to_owned(), key: self.key(number).key.as_str().to_owned() };
            let found = reservations.lookup(request).await?.into_inner().record;
            let body = found.and_then(|record| record.envelope).map(|envelope| envelope.body);
            ensure!(body == Some(envelope(number).body), "key {number} lacks its response");
        }
        Ok(())
    }

    /// A random UUID within the share of all UUIDs that belongs to this number, so that keys ascend with their numbers.
    fn key(&self, number: u32) -> RecordKey {
        let share = u128::MAX / u128::from(self.keys);
        let uuid = uuid::Uuid::from_u128(share * u128::from(number) + random(number, 0).random_range(0..share));
        let key = IdempotencyKey::parse(&uuid.to_string()).expect("a UUID is a key");
        RecordKey { tenant: TenantId::parse(TENANT).expect("the name is valid"), key }
    }

    fn write_records(&self, group: &GroupStore, levels: &Levels) -> anyhow::Result<()> {
        let home = HomeId::parse("local")?;
        let endpoint = EndpointName::parse(ENDPOINT)?;
        let terms = Severity::High.terms();
        let mut usage = Usage::default();
        let mut expiries = Vec::new();
        for numbers in levels {
            group.bulk_load(numbers.iter().map(|&number| {
                let earlier_keys = expiry_rank(number) * f64::from(self.keys);
                let left_s = earlier_keys / self.expiries_per_s;
                let at = LogTime::from_unix_ms(self.first_expiry_unix_ms + (left_s * 1e3) as u64);
                expiries.push((at, number));
                (keys::record(&self.key(number)), encode_pointer(at).to_vec())
            }))?;
        }
        expiries.sort_unstable();
        group.bulk_load(expiries.into_iter().map(|(at, number)| {
            let request = KeyRequest {
                key: self.key(number),
                home: home.clone(),
                endpoint: endpoint.clone(),
                terms,
                fingerprint: random(number, 1).random(),
                nonce: random(number, 2).random(),
                envelope: envelope(number),
                position: 1,
                // The key is completed a millisecond after its grant.
                at_unix_ms: at.unix_ms() - terms.retention_ms - 1,
            };
            let life = KeyFootprint::of(&request).expect("a new key is granted");
            assert_eq!(life.completed.expires_at(), Some(at));
            let size = GroupBatch::default().put_record(&life.key, None, &life.completed);
            usage = usage.plus(Usage { keys: 1, bytes: size.0 });
            let answer = Some(AttachedAnswer { digest: life.digest, inline: Some(&life.envelope) });
            let mut row = Vec::new();
            EndedRow { record: &record::encode(&life.completed), answer }.encode_to(&mut row);
            (keys::expiry(at, &life.key), row)
        }))?;
        let mut batch = GroupBatch::default();
        batch.put_usage(&TenantId::parse(TENANT)?, &endpoint, usage);
        Ok(group.write(batch)?)
    }
}

/// Does the work for each partition on a thread of its own.
fn in_parallel(
    store: &Store,
    partitions: &[Levels],
    work: impl Fn(&GroupStore, &Levels) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    let work = &work;
    std::thread::scope(|scope| {
        let numbered = (0..).zip(partitions);
        let threads: Vec<_> =
            numbered.map(|(id, levels)| scope.spawn(move || work(&store.group(GroupId(id)), levels))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
    })
}

/// A generator for one property of one key.
fn random(number: u32, property: u64) -> SeededRng {
    SeededRng::new((property << 32) | u64::from(number))
}

/// The share of all keys that expire before this one.
fn expiry_rank(number: u32) -> f64 {
    random(number, 3).random()
}

/// A response that does not compress.
fn envelope(number: u32) -> pb::Envelope {
    let mut body = vec![0; BODY_BYTES];
    random(number, 4).fill_bytes(&mut body);
    pb::Envelope { status: 201, headers: Vec::new(), body: body.into() }
}
