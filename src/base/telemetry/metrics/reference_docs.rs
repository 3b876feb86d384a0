//! Generates docs/reference/metrics.md from [`catalog`](super::catalog). The test fails if the page is outdated;
//! `REWRITE=1` writes it.

use std::fmt::Write as _;

use super::catalog::{self, Buckets, Kind};
use super::{Change, Direction, Forwarded, Limit, Method, OTHER, Outcome, Overload};
use crate::base::limits;

const HEAD: &str = "\
# Metrics

<!-- Generated from src/base/telemetry/metrics by `REWRITE=1 make test ARGS=metrics_reference`. Do not edit. -->

`GET /metrics` on the API's port returns all metrics in Prometheus' text format. [deploy/prometheus](../../deploy/prometheus) has a
scrape configuration and alert rules.

The metrics of a gateway are listed with [its settings](gateway.md#metrics-requests).

Counters begin at zero when the process starts. Gauges are read at the moment of the scrape. No metric contains an
idempotency key, a token or a nonce.

## Queries

Calls per second, by outcome:

```promql
sum by (method, outcome) (rate(holdfast_calls_total[5m]))
```

Replay hit rate: the share of Reserve calls with an outcome that got a stored response:

```promql
sum(rate(holdfast_calls_total{method=\"reserve\", outcome=\"replay\"}[5m]))
  / sum(rate(holdfast_calls_total{method=\"reserve\", outcome!~\"failed_.*\"}[5m]))
```

Duplicates prevented in a day, by endpoint:

```promql
sum by (endpoint) (increase(holdfast_duplicates_prevented_total[1d]))
```

Retry success after a timeout: of the keys that were retried, the share that got the first response:

```promql
sum by (endpoint, client_version) (rate(holdfast_retried_keys_total{result=\"replayed\"}[1h]))
  / sum by (endpoint, client_version) (rate(holdfast_retried_keys_total[1h]))
```

Mismatch rate by tenant: the share of Reserve calls whose key was used for another request:

```promql
sum by (tenant) (rate(holdfast_reserves_total{outcome=\"mismatch\"}[5m]))
  / sum by (tenant) (rate(holdfast_reserves_total{outcome!~\"failed_.*\"}[5m]))
```

Client versions with the most mismatches:

```promql
topk(10, sum by (tenant, client_version) (rate(holdfast_reserves_total{outcome=\"mismatch\"}[1h])))
```

The 99th percentile of a Reserve that does not wait, measured on the node. Gateways and middleware wait by default: for them, select `waits=\"yes\"`.

```promql
histogram_quantile(0.99, sum by (le) (rate(holdfast_call_duration_seconds_bucket{method=\"reserve\", waits=\"no\"}[5m])))
```

Grants that a limit refused, by tenant and limit:

```promql
sum by (tenant, limit) (rate(holdfast_limited_total[5m]))
```

Endpoints whose clients seem to use a new key for each retry; the log names the client:

```promql
sum by (tenant, endpoint) (increase(holdfast_key_storms_total[1h])) > 0
```

Indefinite failures, after which the call may have been executed:

```promql
sum by (code) (rate(holdfast_failures_total{definite=\"no\"}[5m]))
```

Log entries per sync, and the duration of a sync:

```promql
rate(holdfast_log_sync_entries_sum[5m]) / rate(holdfast_log_sync_entries_count[5m])
histogram_quantile(0.99, rate(holdfast_log_sync_duration_seconds_bucket[5m]))
```

Time to apply one operation:

```promql
rate(holdfast_apply_duration_seconds_sum[5m]) / rate(holdfast_applied_operations_total[5m])
```

Partitions without a leader (1; 0 for those that have one):

```promql
1 - max by (partition) (holdfast_raft_role{role=\"leader\"})
```

Replication lag of each follower, in log entries:

```promql
max by (peer) (holdfast_raft_replication_lag_entries)
```

Growth of an endpoint in records, as applied by one node:

```promql
sum by (endpoint) (increase(holdfast_applied_records_total{change=\"created\"}[1h]))
  - sum by (endpoint) (increase(holdfast_applied_records_total{change=\"removed\"}[1h]))
```
";

fn page() -> String {
    let mut text = HEAD.to_owned();
    for section in catalog::SECTIONS {
        let _infallible =
            write!(text, "\n## {}\n\n| metric | kind | labels | meaning |\n|---|---|---|---|\n", section.title);
        for metric in section.metrics {
            let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
            let (name, kind, help) = (metric.name, metric.kind.name(), metric.help);
            let _infallible = writeln!(text, "| `{name}` | {kind} | {} | {help} |", labels.join(", "));
        }
    }
    text.push_str(&labels());
    text.push_str(&buckets());
    text
}

fn labels() -> String {
    let (most, tenant) = (limits::MAX_LABEL_SETS, limits::MAX_LABEL_SETS_PER_TENANT);
    let mut text = format!(
        "\n## Labels\n\n\
         Clients choose the names of tenants, endpoints and client versions. A metric with such labels has at most {most} label\n\
         sets, and {tenant} of one tenant. Beyond that, events are counted with `{OTHER}` in place of the endpoint and the client\n\
         version, and if the metric as a whole has reached its limit, also of the tenant. `holdfast_label_sets_limited_total`\n\
         counts these events, and the log reports them once a minute. A restart of the node removes all label sets.\n\n\
         | label | values |\n|---|---|\n"
    );
    let outcomes = Method::ALL.iter().map(|method| {
        let values = method.outcomes().iter().map(|outcome| outcome.as_str());
        (format!("`outcome` of `{}`", method.as_str()), list(values))
    });
    let others = [
        ("`limit` of overloads", list(Overload::ALL.iter().map(|value| value.as_str()))),
        ("`limit` of limited calls", list(Limit::ALL.iter().map(|value| value.as_str()))),
        ("`direction`", list(Direction::ALL.iter().map(|value| value.as_str()))),
        ("`outcome` of forwarded calls", list(Forwarded::ALL.iter().map(|value| value.as_str()))),
        ("`outcome` of snapshots", list(["whole", "broken"].into_iter())),
        ("`change`", list(Change::ALL.iter().map(|value| value.as_str()))),
        ("`severity`", list(["critical", "high", "medium", "low"].into_iter())),
        ("`role`", list(["leader", "follower", "learner", "candidate", "stopped"].into_iter())),
        ("`definite`, `waits`", list(["yes", "no"].into_iter())),
        ("`code`", "the codes of [failures](errors/README.md)".to_owned()),
        ("`partition`, `peer`", "the number of a partition, or of another node".to_owned()),
    ];
    for (label, values) in outcomes.chain(others.map(|(label, values)| (label.to_owned(), values))) {
        let _infallible = writeln!(text, "| {label} | {values} |");
    }
    text
}

fn list(values: impl Iterator<Item = &'static str>) -> String {
    values.map(|value| format!("`{value}`")).collect::<Vec<_>>().join(", ")
}

fn buckets() -> String {
    let mut names_by_bounds = std::collections::BTreeMap::<String, Vec<&str>>::new();
    for metric in catalog::all() {
        let (buckets, unit) = match metric.kind {
            Kind::Histogram(buckets @ Buckets::Durations(_)) => (buckets, 1e9),
            Kind::Histogram(buckets @ Buckets::Sizes(_)) => (buckets, 1.0),
            Kind::Counter | Kind::Gauge => continue,
        };
        let bounds: Vec<String> = buckets.bounds().iter().map(|bound| (*bound as f64 / unit).to_string()).collect();
        names_by_bounds.entry(bounds.join(", ")).or_default().push(metric.name);
    }
    let mut text = "\n## Buckets\n\n| histograms | upper bounds |\n|---|---|\n".to_owned();
    for (bounds, names) in names_by_bounds {
        let _infallible = writeln!(text, "| {} | {bounds} |", list(names.into_iter()));
    }
    text
}

#[test]
fn metrics_reference() -> anyhow::Result<()> {
    crate::base::golden_files::check("docs/reference/metrics.md", &page())
}

/// All names in a text that look like metrics of Holdfast.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    words.filter(|word| word.starts_with("holdfast_") && word.len() > "holdfast_".len())
}

#[test]
fn queries_and_alert_rules_name_existing_metrics() -> anyhow::Result<()> {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let rules = std::fs::read_to_string(root.join("deploy/prometheus/alerts.yml"))?;
    let mut found = 0;
    for name in names(HEAD).chain(names(&rules)) {
        let known = catalog::all().any(|metric| {
            let ends: &[&str] = match metric.kind {
                Kind::Histogram(_) => &["", "_bucket", "_sum", "_count"],
                Kind::Counter | Kind::Gauge => &[""],
            };
            ends.iter().any(|end| name.strip_suffix(end) == Some(metric.name))
        });
        anyhow::ensure!(known, "{name} is not a metric");
        found += 1;
    }
    anyhow::ensure!(found > 20, "only {found} names were found");
    Ok(())
}

#[test]
fn the_page_lists_the_labels_of_other_modules() {
    let severities: Vec<&str> = crate::rules::policy::Severity::ALL.iter().map(|severity| severity.as_str()).collect();
    let roles: Vec<&str> = crate::region::admin::status::Role::ALL.iter().map(|role| role.name()).collect();
    let text = labels();
    assert!(text.contains(&list(severities.into_iter())) && text.contains(&list(roles.into_iter())), "{text}");
}

#[test]
fn every_outcome_belongs_to_a_method() {
    let has_method = |outcome: &Outcome| Method::ALL.iter().any(|method| method.outcomes().contains(outcome));
    assert!(Outcome::ALL.iter().all(has_method));
}
