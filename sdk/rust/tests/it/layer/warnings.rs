//! Warnings about a layer that promises more than the store does, or whose key source covers uploads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use holdfast_client::client::{KeyState, ListKeys};
use holdfast_client::http::{KeySource, Rules, Severity, Stage};
use holdfast_client::proto::v1;
use tracing::span;

use super::{Bench, count, counting, post, ran, until};

#[tokio::test]
async fn rules_that_hold_are_reported_once_if_the_store_does_not() -> anyhow::Result<()> {
    expect_one_warning(Bench::new).await
}

#[tokio::test]
async fn rules_of_a_function_are_checked_too() -> anyhow::Result<()> {
    expect_one_warning(async |rules| {
        let rules = Arc::new(rules);
        Bench::with(Rules::default(), |builder| builder.rules_of(move |_| Arc::clone(&rules))).await
    })
    .await
}

#[tokio::test]
async fn a_body_whose_key_cannot_be_read_is_reported_once() -> anyhow::Result<()> {
    for (stage, status) in [(Stage::Optional, 400), (Stage::Observe, 201)] {
        let warnings = count();
        let counted = CountedWarnings(Arc::clone(&warnings), "holdfast_client::layer");
        let _counting = tracing::subscriber::set_default(counted);
        let source = KeySource::json("order", &["/id"])?;
        let bench = Bench::new(Rules::default().with_stage(stage).with_key_source(source)).await?;
        for (body, expected) in [(r#"{"id":1.5}"#, 0), ("an upload", 1), ("another upload", 1)] {
            ensure!(bench.send(counting(&count(), 201), post("", body)).await?.status == status);
            ensure!(ran(&warnings) == expected, "{stage:?}: {body}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_key_on_a_write_that_is_off_is_reported_once() -> anyhow::Result<()> {
    let warnings = count();
    let _counting = tracing::subscriber::set_default(CountedWarnings(Arc::clone(&warnings), "holdfast_client::layer"));
    let bench = Bench::new(Rules::default().with_stage(Stage::Off)).await?;
    for (key, expected) in [("", 0), ("a", 1), ("b", 1)] {
        ensure!(
            bench.send(counting(&count(), 201), post(key, "{}")).await?.status == 201 && ran(&warnings) == expected
        );
    }
    Ok(())
}

#[test]
fn the_old_filter_for_keys_in_progress_is_reported_once() {
    let warnings = count();
    let _counting = tracing::subscriber::set_default(CountedWarnings(Arc::clone(&warnings), "holdfast_client::client"));
    let new = format!("{:?}", ListKeys::new("shop").state(KeyState::OutcomeUnknown).in_progress());
    assert_eq!(ran(&warnings), 0);
    for _ in 0..2 {
        assert_eq!(format!("{:?}", ListKeys::new("shop").state(KeyState::Held)), new);
        assert_eq!(ran(&warnings), 1);
    }
}

async fn expect_one_warning(start: impl AsyncFn(Rules) -> anyhow::Result<Bench>) -> anyhow::Result<()> {
    let warnings = count();
    let _counting = tracing::subscriber::set_default(CountedWarnings(Arc::clone(&warnings), "holdfast_client::layer"));
    // The layers stay, so that no check is aborted.
    let mut benches = Vec::new();
    for (severity, on_lapse) in
        [(Severity::Critical, "hold"), (Severity::High, "regrant"), (Severity::Critical, "regrant")]
    {
        ensure!(ran(&warnings) == 0, "a layer that agrees with the store was reported");
        let bench = start(Rules::of(severity)).await?;
        let contract = v1::Contract {
            severity: "high".to_owned(),
            stage: "optional".to_owned(),
            fail: "closed".to_owned(),
            on_lapse: on_lapse.to_owned(),
            ..v1::Contract::default()
        };
        bench.region.queries(|data| data.contract = contract);
        for key in ["a", "b"] {
            ensure!(bench.send(counting(&count(), 201), post(key, "{}")).await?.status == 201);
        }
        benches.push(bench);
    }
    until("a warning", || ran(&warnings) > 0).await?;
    ensure!(ran(&warnings) == 1);
    Ok(())
}

/// Counts the warnings of a module.
pub(super) struct CountedWarnings(pub(super) Arc<AtomicUsize>, pub(super) &'static str);

impl tracing::Subscriber for CountedWarnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.target().starts_with(self.1) && *metadata.level() <= tracing::Level::WARN
    }

    fn event(&self, _: &tracing::Event<'_>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
