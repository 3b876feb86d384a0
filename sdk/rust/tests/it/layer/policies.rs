//! A layer that follows the store's policies. The conformance suite has the rules that all middleware shares.

use anyhow::ensure;
use holdfast_client::http::{Rules, Stage};
use holdfast_client::layer::Builder;
use holdfast_client::proto::v1;

use super::{Bench, count, counting, post, ran};
use crate::fake::Fault;

async fn bench_with(stage: &str, fail: &str, also: impl FnOnce(Builder) -> Builder) -> anyhow::Result<Bench> {
    let bench = Bench::with(Rules::default(), also).await?;
    let (severity, on_lapse) = ("high".to_owned(), "regrant".to_owned());
    let (stage, fail) = (stage.to_owned(), fail.to_owned());
    let contract = v1::Contract { severity, stage, fail, on_lapse, max_body_bytes: 1_024, ..v1::Contract::default() };
    bench.region.queries(|data| data.contract = contract);
    Ok(bench)
}

#[tokio::test]
async fn the_last_source_of_rules_decides_whether_a_key_is_required() -> anyhow::Result<()> {
    type Source = fn(Builder) -> Builder;
    let cases: [(Source, u16); 4] = [
        (|builder| builder, 201),
        (Builder::follow_policies, 400),
        (|builder| builder.follow_policies().rules(Rules::default()), 201),
        (|builder| builder.follow_policies_with(|rules| rules.with_stage(Stage::Optional)), 201),
    ];
    for (number, (source, status)) in cases.into_iter().enumerate() {
        let bench = bench_with("required", "closed", source).await?;
        ensure!(bench.send(counting(&count(), 201), post("", "{}")).await?.status == status, "case {number}");
    }
    Ok(())
}

#[tokio::test]
async fn an_endpoint_whose_policy_was_never_fetched_fails_closed() -> anyhow::Result<()> {
    let (bench, runs) = (bench_with("optional", "open", Builder::follow_policies).await?, count());
    bench.region.fault(1, Fault::Unavailable);
    let refused = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(refused.code() == "store-unavailable" && ran(&runs) == 0, "{}", refused.head());
    Ok(())
}
