//! Measures finding the policy of a tenant's endpoint, which every `Reserve` does.

use std::hint::black_box;

use criterion::{Criterion, criterion_group, criterion_main};
use holdfast::base::ids::{EndpointName, TenantId};
use holdfast::rules::policy::set::{PolicySet, Source};

/// `count` policies: half for an endpoint and a path, half for an endpoint of one tenant.
fn policies(count: usize) -> PolicySet {
    let policy = |number: usize| {
        format!(
            "[policy.p{number}]\nendpoints = [\"POST /v1/charges-{number}\", \"GET /v{number}/*\"]\nseverity = \"high\"\n\
             [policy.t{number}]\nendpoints = [\"POST /v1/charges-{number}\"]\ntenants = [\"t{number}\"]\nseverity = \"high\"\n"
        )
    };
    let text: String = (0..count / 2).map(policy).collect();
    PolicySet::parse(&[Source { name: "bench", text: &text }]).expect("the policies are valid")
}

fn matching(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("policies");
    let tenant = TenantId::parse("t1").expect("the tenant is valid");
    for count in [2, 100, 1_000] {
        let set = policies(count);
        for (what, name) in [
            ("named", "POST /v1/charges-0"),
            ("below a path", "GET /v0/payments/17"),
            ("under no policy", "DELETE /v2/somewhere/else"),
        ] {
            let endpoint = EndpointName::parse(name).expect("the endpoint is valid");
            group.bench_function(format!("{what}, of {count} policies"), |bencher| {
                bencher.iter(|| black_box(set.find(Some(black_box(&tenant)), black_box(&endpoint))));
            });
        }
    }
    group.finish();
}

criterion_group!(benches, matching);
criterion_main!(benches);
