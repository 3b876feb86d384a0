//! Measures encoding and decoding of stored bytes: record, envelope, batch of a log entry, token.

mod subject;

use std::hint::black_box;

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use holdfast::base::ids::{HomeId, IdempotencyKey, PartitionId, RecordKey, RegionName, TenantId};
use holdfast::base::time::LogTime;
use holdfast::rules::reservation::record::Homing;
use holdfast::storage::codec::batch::{self, Batch, KeyOperation, LogOperation};
use holdfast::storage::codec::token::{self, Claims, ClusterKey};
use holdfast::storage::codec::{pb, record};

/// Operations in the batch: about what a hundred clients produce for one log entry.
const BATCH_OPERATIONS: usize = 64;
/// Body size of the envelope in bytes.
const BODY_BYTES: usize = 512;

fn home() -> HomeId {
    HomeId::parse("eu").expect("the home is valid")
}

fn key() -> RecordKey {
    RecordKey {
        tenant: TenantId::parse("acme-pay").expect("the tenant is valid"),
        key: IdempotencyKey::parse("hf1.eu.0.0190a8e2-7c5b-7f60-8a44-0123456789ab").expect("the key is valid"),
    }
}

fn records(criterion: &mut Criterion) {
    let completed = subject::completed();
    let bytes = record::encode(&completed);
    let mut group = criterion.benchmark_group("record");
    group.throughput(Throughput::Bytes(bytes.len() as u64));
    group.bench_function("encode", |bencher| bencher.iter(|| record::encode(black_box(&completed))));
    group.bench_function("decode", |bencher| {
        bencher.iter(|| record::decode(black_box(&bytes)).expect("the encoded record decodes"));
    });
    group.finish();
}

fn envelopes(criterion: &mut Criterion) {
    let envelope = pb::Envelope {
        status: 201,
        headers: vec![pb::Header { name: "content-type".to_owned(), value: Bytes::from_static(b"application/json") }],
        body: Bytes::from(vec![b'x'; BODY_BYTES]),
    };
    let (bytes, digest) = record::encode_envelope(&envelope);
    let mut group = criterion.benchmark_group("envelope");
    group.throughput(Throughput::Bytes(bytes.len() as u64));
    group.bench_function("encode and digest", |bencher| bencher.iter(|| record::encode_envelope(black_box(&envelope))));
    group.bench_function("check and decode", |bencher| {
        bencher
            .iter(|| record::decode_envelope(black_box(bytes.clone()), &digest).expect("the encoded envelope decodes"));
    });
    group.finish();
}

fn batches(criterion: &mut Criterion) {
    let operation = |number: usize| {
        let (command, envelope) = match number % 2 {
            0 => (subject::reserve(), Bytes::new()),
            _ => (subject::complete(), Bytes::from(vec![b'x'; BODY_BYTES])),
        };
        LogOperation::Key(Box::new(KeyOperation {
            key: key(),
            home: home(),
            command,
            envelope,
            homing: Homing::Implied,
            registration: None,
        }))
    };
    let batch = Batch {
        clock_unix_ms: 1_760_000_000_000,
        is_dated: false,
        operations: (0..BATCH_OPERATIONS).map(operation).collect(),
    };
    let bytes = batch::encode(&batch);
    let mut group = criterion.benchmark_group("batch of 64");
    group.throughput(Throughput::Elements(BATCH_OPERATIONS as u64));
    group.bench_function("encode", |bencher| bencher.iter(|| batch::encode(black_box(&batch))));
    group.bench_function("decode", |bencher| {
        bencher.iter(|| batch::decode(black_box(bytes.clone())).expect("the encoded batch decodes"));
    });
    group.finish();
}

fn tokens(criterion: &mut Criterion) {
    let keys = [ClusterKey { id: 1, secret: [3; 32], created_at: LogTime::default() }];
    let claims = Claims {
        fencing: subject::TOKEN,
        tenant: key().tenant,
        key_hash: [4; 32],
        home: home(),
        region: RegionName::parse("eu").expect("the region is valid"),
        partition: PartitionId(3),
        fingerprint: subject::fingerprint(),
        endpoint: subject::endpoint(),
        policy_revision: 0,
        nonce: subject::nonce(),
        after_failure: holdfast::rules::ending::AfterFailure::Held,
        is_crowded: false,
    };
    let [key] = &keys;
    let text = token::mint(key, &claims);
    let mut group = criterion.benchmark_group("token");
    group.bench_function("mint", |bencher| bencher.iter(|| token::mint(key, black_box(&claims))));
    group.bench_function("verify", |bencher| {
        bencher.iter(|| token::verify(&keys, black_box(&text)).expect("the minted token verifies"));
    });
    group.finish();
}

criterion_group!(benches, records, envelopes, batches, tokens);
criterion_main!(benches);
