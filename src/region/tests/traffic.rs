//! Reports of traffic in a real store.

use std::ops::Range;

use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::base::ids::{ReporterId, TenantId};
use crate::region::fixture::add_region_command;
use crate::rules::traffic::{ClientCounts, Counts, Day, EndpointId, Report, TrafficRows as _, TrafficSummary};

const ALL_DAYS: Range<Day> = Day(0)..Day(u32::MAX);

fn id(number: usize) -> EndpointId {
    let endpoint = EndpointName::parse(&format!("POST /v1/resource-{number}/{{id}}")).unwrap();
    EndpointId { tenant: TenantId::parse("acme").ok(), endpoint }
}

/// A report with one request to each of the first endpoints.
fn report(reporter: &str, sequence: u64, endpoints: usize) -> Report {
    let counts = Counts { with_key: 1, ..Counts::default() };
    Report {
        reporter: ReporterId::parse(reporter).unwrap(),
        program: reporter.to_owned(),
        sequence,
        period_ms: 60_000,
        is_last: false,
        endpoints: (0..endpoints).map(|number| (Some(id(number)), counts.clone())).collect(),
    }
}

async fn send(node: &Fixture, report: Report) -> Result<(), Failure> {
    node.region.traffic().report(Arc::new(report), test_deadline()).await
}

fn summary(node: &Fixture) -> TrafficSummary {
    node.region.traffic().summary(ALL_DAYS).unwrap()
}

/// Advances log time to the beginning of a later day, and returns that day.
async fn skip_days(node: &Fixture, days: u32) -> Day {
    let day = Day(Day::of(first(node).group.state().log_time.unix_ms()).0 + days);
    first(node)
        .propose(LogOperation::AcceptClock {
            up_to_unix_ms: day.start_unix_ms(),
            delays_expiry: false,
            signature: None,
        })
        .await
        .unwrap();
    day
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_reports_and_their_copies_count_once() {
    let node = Fixture::sole_voter().await;
    let sent = (0..60).map(|number| send(&node, report(&(number / 2).to_string(), 1, 1)));
    futures_util::future::try_join_all(sent).await.unwrap();
    assert_eq!(summary(&node).endpoints[&id(0)].requests(), 30);
}

#[tokio::test]
async fn days_and_gaps_are_read_until_they_expire() {
    let node = Fixture::sole_voter().await;
    let start = skip_days(&node, 1).await;
    send(&node, report("killed", 1, 300)).await.unwrap();
    send(&node, report("finished", 1, 0)).await.unwrap();
    let later = skip_days(&node, 2).await;
    send(&node, Report { is_last: true, ..report("finished", 2, 1) }).await.unwrap();
    let read = |days| {
        let TrafficSummary { days_with_reports, endpoints, gaps, .. } = node.region.traffic().summary(days).unwrap();
        let programs: Vec<_> = gaps.into_iter().map(|gap| gap.program).collect();
        (days_with_reports, endpoints.values().map(Counts::requests).sum::<u64>(), programs.concat())
    };
    assert_eq!(read(start..later), (1, 300, "killed".to_owned()));
    assert_eq!(read(later.last_days(2)), (1, 1, String::new()));
    skip_days(&node, limits::TRAFFIC_DAYS - 3).await;
    assert_eq!(read(ALL_DAYS), (2, 301, "killed".to_owned()));
    skip_days(&node, 1).await;
    assert_eq!(read(ALL_DAYS), (1, 1, String::new()));

    for sequence in [1, 2] {
        send(&node, report("new", sequence, 0)).await.unwrap();
    }
    let left = first(&node).group.store().traffic_rows(None, usize::MAX).unwrap();
    assert_eq!(left.len(), 6, "the state, two rows of the later day, one of today, a reporter and its expiry");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_global_group_inherits_sums_and_reporters() {
    let node = Fixture::extensible(1).await;
    let (region, endpoints) = (&node.region, 2 * limits::TRAFFIC_ROWS_PER_COPY + 1);
    send(&node, report("a", 1, endpoints)).await.unwrap();
    let before = summary(&node);
    region.config().change(add_region_command("us", 4), test_deadline()).await.unwrap();
    region.expansion().start(test_deadline()).await.unwrap();
    assert!(send(&node, report("a", 2, 1)).await.is_err(), "a report during the copy is not acknowledged");
    region.global().unwrap().initialize(&region.expansion().global_founders()).await.unwrap();
    region.expansion().copy_config(test_deadline()).await.unwrap();
    assert!(region.expansion().has_global_config());
    assert_eq!((summary(&node), before.endpoints.len()), (before, endpoints));

    for sequence in [1, 2, 2] {
        send(&node, report("a", sequence, 1)).await.unwrap();
    }
    region.expansion().copy_config(test_deadline()).await.unwrap();
    assert_eq!(summary(&node).endpoints[&id(0)].requests(), 2, "a late copy changes nothing");
}

/// The row of docs/internals/adr/0031-traffic.md: four verdicts, three client versions, counts of up to a million.
#[tokio::test]
async fn a_usual_row_has_the_documented_size() {
    let node = Fixture::sole_voter().await;
    let mut random = rand::rngs::StdRng::seed_from_u64(33);
    let mut usual = report("a", 1, 5_000);
    for counts in usual.endpoints.values_mut() {
        let mut any = |most: u64| random.random_range(0..most);
        *counts = Counts { with_key: any(1_000_000), without_key: any(10_000), ..Counts::default() };
        counts.replay_ages[..3].fill_with(|| any(1_000));
        counts.verdicts =
            ["executed", "replayed", "no-key", "key-reused"].map(|name| (name.to_owned(), any(1_000_000))).into();
        for version in ["shop/1.4.2", "shop/1.5.0", "okhttp/4.12.0"] {
            let (requests, without_key, retries, conflicts) = (any(300_000), any(3_000), any(1_000), any(10));
            counts.clients.insert(version.to_owned(), ClientCounts { requests, without_key, retries, conflicts });
        }
    }
    send(&node, usual).await.unwrap();
    let store = first(&node).group.store();
    store.compact();
    let stored: usize =
        store.traffic_rows(None, usize::MAX).unwrap().iter().map(|(key, row)| key.len() + row.len()).sum();
    let per_row = |bytes: u64| bytes / u64::from(store.traffic_state().unwrap().endpoints);
    let sizes = [stored as u64, store.sizes().unwrap().table_bytes].map(per_row);
    assert!(sizes[0] <= 200 && sizes[1] <= 100, "{sizes:?}");
}
