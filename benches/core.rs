//! Measures one decision of the state machine. A node makes one for each operation of a log entry, sequentially, so
//! their time limits the throughput of a partition.

mod subject;

use std::hint::black_box;

use criterion::{Criterion, criterion_group, criterion_main};
use holdfast::rules::reservation::{KeyReply, decide};

fn decisions(criterion: &mut Criterion) {
    let (reserve, complete, context) = (subject::reserve(), subject::complete(), subject::context());
    let (in_progress, completed) = (subject::in_progress(), subject::completed());
    let is_replay = matches!(decide(Some(&completed), &reserve, &context).reply, KeyReply::Replay(_));
    assert!(is_replay, "the benchmark must measure a replay");

    let mut group = criterion.benchmark_group("decide");
    group.bench_function("reserve of a fresh key", |bencher| {
        bencher.iter(|| decide(None, black_box(&reserve), black_box(&context)));
    });
    group.bench_function("complete", |bencher| {
        bencher.iter(|| decide(black_box(Some(&in_progress)), black_box(&complete), black_box(&context)));
    });
    group.bench_function("replay", |bencher| {
        bencher.iter(|| decide(black_box(Some(&completed)), black_box(&reserve), black_box(&context)));
    });
    group.finish();
}

criterion_group!(benches, decisions);
criterion_main!(benches);
