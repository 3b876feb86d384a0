use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::base::ids::{EndpointName, ReporterId};
use crate::base::limits;
use crate::base::time::LogTime;

const FIRST: Day = Day(20_000);

#[derive(Clone, Debug, Default, PartialEq)]
struct Rows {
    state: TrafficState,
    counts: BTreeMap<(Day, Option<EndpointId>), Counts>,
    reporters: BTreeMap<ReporterId, Reporter>,
    expiries: BTreeSet<(Day, ReporterId)>,
}

impl TrafficRows for Rows {
    type Error = Infallible;

    fn traffic_state(&self) -> Result<TrafficState, Infallible> {
        Ok(self.state)
    }

    fn reporter(&self, id: &ReporterId) -> Result<Option<Reporter>, Infallible> {
        Ok(self.reporters.get(id).cloned())
    }

    fn expiring_reporters(&self, limit: usize) -> Result<Vec<(Day, ReporterId)>, Infallible> {
        Ok(self.expiries.iter().take(limit).cloned().collect())
    }

    fn counts(&self, day: Day, endpoint: Option<&EndpointId>) -> Result<Option<Counts>, Infallible> {
        Ok(self.counts.get(&(day, endpoint.cloned())).cloned())
    }

    fn endpoints(&self, days: Range<Day>, limit: usize) -> Result<Vec<(Day, Option<EndpointId>)>, Infallible> {
        Ok(self.counts.range((days.start, None)..(days.end, None)).take(limit).map(|(key, _)| key.clone()).collect())
    }
}

impl Rows {
    /// Applies a report at the beginning of a day, counted from [`FIRST`].
    fn apply(&mut self, day: u32, report: &Report) {
        let Ok(writes) = decide(self, report, LogTime::from_unix_ms(Day(FIRST.0 + day).start_unix_ms()));
        for write in writes {
            match write {
                TrafficWrite::State(state) => self.state = state,
                TrafficWrite::Counts(day, id, counts) => drop(self.counts.insert((day, id), *counts)),
                TrafficWrite::CountsRemoved(day, id) => assert!(self.counts.remove(&(day, id)).is_some()),
                TrafficWrite::Reporter { id, reporter, previous_expiry } => {
                    assert!(previous_expiry.is_none_or(|day| self.expiries.remove(&(day, id.clone()))));
                    self.expiries.insert((reporter.expires_on(), id.clone()));
                    self.reporters.insert(id, reporter);
                }
                TrafficWrite::ReporterRemoved(day, id) => {
                    assert!(self.reporters.remove(&id).is_some() && self.expiries.remove(&(day, id)));
                }
            }
        }
        assert_eq!(self.state.reporters as usize, self.reporters.len());
    }

    fn requests(&self, day: u32, endpoint: Option<u32>) -> Option<u64> {
        self.counts.get(&(Day(FIRST.0 + day), endpoint.map(id))).map(Counts::requests)
    }

    fn has_reporter(&self, name: &str) -> bool {
        self.reporters.contains_key(&ReporterId::parse(name).unwrap())
    }
}

fn id(number: u32) -> EndpointId {
    EndpointId { tenant: None, endpoint: EndpointName::parse(&format!("POST /{number}")).unwrap() }
}

fn one_request() -> Counts {
    Counts { with_key: 1, ..Counts::default() }
}

/// A report with one request to each of the endpoints.
fn report(reporter: &str, sequence: u64, endpoints: Range<u32>) -> Report {
    Report {
        reporter: ReporterId::parse(reporter).unwrap(),
        program: "gateway/1".to_owned(),
        sequence,
        period_ms: 1_000,
        is_last: false,
        endpoints: endpoints.map(|number| (Some(id(number)), one_request())).collect(),
    }
}

fn last_report(reporter: &str, sequence: u64) -> Report {
    Report { is_last: true, ..report(reporter, sequence, 0..1) }
}

#[test]
fn reports_add_up_by_day_and_a_copy_changes_nothing() {
    let mut rows = Rows::default();
    rows.apply(0, &report("a", 1, 0..2));
    rows.apply(0, &report("b", 1, 1..2));
    rows.apply(1, &report("a", 5, 1..2));
    assert_eq!([rows.requests(0, Some(0)), rows.requests(0, Some(1)), rows.requests(1, Some(1))], [1, 2, 1].map(Some));
    let before = rows.clone();
    for sequence in [1, 4, 5] {
        rows.apply(2, &report("a", sequence, 0..2));
    }
    assert_eq!(rows, before);
}

#[test]
fn an_empty_report_marks_its_day() {
    let mut rows = Rows::default();
    rows.apply(0, &report("a", 1, 0..0));
    assert_eq!(rows.requests(0, None), Some(0));
}

#[test]
fn an_earlier_log_time_adds_to_the_latest_day() {
    let mut rows = Rows::default();
    rows.apply(1, &report("a", 1, 0..1));
    rows.apply(0, &report("a", 2, 0..1));
    assert_eq!([rows.requests(0, Some(0)), rows.requests(1, Some(0))], [None, Some(2)]);
}

#[test]
fn endpoints_beyond_the_limit_of_a_day_count_as_other() {
    let (mut rows, most) = (Rows::default(), limits::MAX_TRAFFIC_ENDPOINTS);
    rows.apply(0, &report("a", 1, 0..most - 1));
    let mut more = report("a", 2, most - 2..most + 3);
    more.endpoints.insert(None, one_request());
    rows.apply(0, &more);
    assert_eq!(rows.counts.len(), most as usize + 1);
    assert_eq!([rows.requests(0, Some(most - 2)), rows.requests(0, None)], [Some(2), Some(4)]);
    rows.apply(1, &report("a", 3, most + 2..most + 3));
    assert_eq!(rows.requests(1, Some(most + 2)), Some(1), "each day has its own limit");
}

#[test]
fn client_versions_beyond_the_limit_of_a_day_count_as_other() {
    let mut rows = Rows::default();
    for version in 1..=limits::MAX_DAILY_CLIENT_VERSIONS as u64 + 2 {
        let clients = [(version.to_string(), ClientCounts { requests: 1, ..ClientCounts::default() })].into();
        let endpoints = [(Some(id(0)), Counts { clients, ..one_request() })].into();
        rows.apply(0, &Report { endpoints, ..report("a", version, 0..0) });
    }
    let clients = &rows.counts[&(FIRST, Some(id(0)))].clients;
    assert_eq!((clients.len(), clients[OTHER].requests), (limits::MAX_DAILY_CLIENT_VERSIONS + 1, 2));
}

#[test]
fn expired_counts_are_removed_in_bounded_steps() {
    let mut rows = Rows::default();
    rows.apply(0, &report("a", 1, 0..600));
    rows.apply(1, &report("a", 2, 0..1));
    let mut left_after = |day, sequence| {
        rows.apply(day, &report("a", sequence, 0..0));
        rows.counts.keys().filter(|(day, _)| *day == FIRST).count()
    };
    assert_eq!(left_after(limits::TRAFFIC_DAYS - 1, 3), 601);
    let step = limits::TRAFFIC_ROWS_PER_REMOVAL;
    assert_eq!([4, 5, 6].map(|sequence| left_after(limits::TRAFFIC_DAYS, sequence)), [601 - step, 601 - 2 * step, 0]);
    assert_eq!((rows.requests(1, Some(0)), rows.state.first_day), (Some(1), Day(FIRST.0 + 1)));
}

#[test]
fn a_reporter_is_a_gap_while_it_is_silent_without_a_last_report() {
    let mut rows = Rows::default();
    let mut gap_after = |day: u32, report: Report, silent_ms: u64| {
        rows.apply(day, &report);
        rows.reporters[&report.reporter].clone().into_gap(Day(FIRST.0 + day).start_unix_ms() + silent_ms)
    };
    assert_eq!(gap_after(0, report("a", 1, 0..0), 2_999), None);
    let gap = Gap { program: "gateway/1".to_owned(), last_report_unix_ms: FIRST.start_unix_ms(), period_ms: 1_000 };
    assert_eq!(gap_after(0, report("a", 2, 0..0), 3_000), Some(gap));
    assert_eq!(gap_after(9, report("a", 3, 0..0), 0), None, "it is back");
    assert_eq!(gap_after(9, last_report("a", 4), Day::MS), None);
}

#[test]
fn finished_reporters_expire_soon_and_gaps_with_their_counts() {
    let mut rows = Rows::default();
    rows.apply(0, &last_report("finished", 1));
    rows.apply(0, &report("killed", 1, 0..0));
    let kept = [1, 2, limits::TRAFFIC_DAYS - 1, limits::TRAFFIC_DAYS].map(|day| {
        rows.apply(day, &report(&format!("new-{day}"), 1, 0..0));
        ["finished", "killed"].map(|name| rows.has_reporter(name))
    });
    assert_eq!(kept, [[true, true], [false, true], [false, true], [false, false]]);
}

#[test]
fn at_the_limit_finished_reporters_make_room_and_then_the_oldest_gaps() {
    let mut rows = Rows::default();
    rows.apply(0, &report("killed", 1, 0..0));
    rows.apply(1, &last_report("finished", 1));
    let mut kept_after = |numbers: Range<u32>| {
        numbers.for_each(|number| rows.apply(1, &report(&number.to_string(), 1, 0..0)));
        (rows.state.reporters, ["finished", "killed"].map(|name| rows.has_reporter(name)))
    };
    let most = limits::MAX_REPORTERS;
    assert_eq!(kept_after(2..most), (most, [true, true]));
    assert_eq!(kept_after(0..1), (most, [false, true]));
    assert_eq!(kept_after(1..2), (most, [false, false]));
}

#[test]
fn endpoints_beyond_the_limit_of_a_summary_count_as_other() {
    let mut summary = TrafficSummary::default();
    let endpoints = (0..limits::MAX_TRAFFIC_ENDPOINTS + 2).chain([0]).map(|number| Some(id(number)));
    endpoints.chain([None]).for_each(|endpoint| summary.add(endpoint, &one_request()));
    assert_eq!(summary.endpoints.len(), limits::MAX_TRAFFIC_ENDPOINTS as usize);
    assert_eq!([summary.endpoints[&id(0)].requests(), summary.other.requests()], [2, 3]);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_request_counts_once_however_reports_are_repeated(
        steps in prop::collection::vec((0..3_usize, 0..3_u32, 0..5_u32, any::<prop::sample::Index>()), 1..60),
    ) {
        let (mut rows, mut sent, mut today) = (Rows::default(), Vec::new(), 0);
        for (sequence, (reporter, days, endpoints, copy)) in (1..).zip(steps) {
            today += days;
            sent.push(report(&reporter.to_string(), sequence, 0..endpoints));
            rows.apply(today, sent.last().unwrap());
            rows.apply(today, copy.get(&sent));
        }
        let reported: usize = sent.iter().map(|report| report.endpoints.len()).sum();
        prop_assert_eq!(rows.counts.values().map(Counts::requests).sum::<u64>(), reported as u64);
    }
}
