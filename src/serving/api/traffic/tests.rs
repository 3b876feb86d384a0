use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::storage::codec::traffic::{report_from, report_to};

fn request(endpoints: Vec<v1::EndpointTraffic>) -> v1::ReportTrafficRequest {
    let reporter = "r".repeat(limits::MIN_REPORTER_BYTES);
    v1::ReportTrafficRequest { reporter, sequence: 1, period_ms: 60_000, endpoints, ..Default::default() }
}

fn row(tenant: &str, endpoint: &str) -> v1::EndpointTraffic {
    v1::EndpointTraffic { tenant: tenant.to_owned(), endpoint: endpoint.to_owned(), with_key: 1, ..Default::default() }
}

fn with_clients(versions: impl IntoIterator<Item = String>, row: v1::EndpointTraffic) -> v1::EndpointTraffic {
    let client = |client_version| v1::ClientTraffic { client_version, requests: 1, ..Default::default() };
    v1::EndpointTraffic { clients: versions.into_iter().map(client).collect(), ..row }
}

#[test]
fn a_report_that_breaks_the_protocol_is_refused() {
    let valid = || request(vec![row("", "e"); limits::MAX_REPORT_ENDPOINTS]);
    assert!(parse(valid(), |_| true, |_, _| None).is_ok());
    for (field, request) in [
        ("reporter", v1::ReportTrafficRequest { reporter: "r".repeat(15), ..valid() }),
        ("reporter", v1::ReportTrafficRequest { reporter: "r".repeat(65), ..valid() }),
        ("reporter", v1::ReportTrafficRequest { reporter: ".".repeat(16), ..valid() }),
        ("sequence", v1::ReportTrafficRequest { sequence: 0, ..valid() }),
        ("period_ms", v1::ReportTrafficRequest { period_ms: 99, ..valid() }),
        ("period_ms", v1::ReportTrafficRequest { period_ms: 60_001, ..valid() }),
        ("endpoints", request(vec![row("", "e"); limits::MAX_REPORT_ENDPOINTS + 1])),
        ("endpoints.replay_ages", request(vec![v1::EndpointTraffic { replay_ages: vec![0; 10], ..row("", "e") }])),
    ] {
        let error = parse(request, |_| true, |_, _| None).unwrap_err();
        assert_eq!((error.code(), error.field()), (Code::InputInvalid, Some(field)));
    }
}

#[test]
fn names_that_are_not_accepted_lose_no_counts() {
    let tenants = ["acme", "foreign", "not valid", ""].map(|tenant| row(tenant, "e"));
    let endpoints = ["", "POST /é", OTHER].map(|endpoint| row("acme", endpoint));
    let report =
        parse(request([&tenants[..], &endpoints].concat()), |tenant| tenant.as_str() == "acme", |_, _| None).unwrap();
    let id = |tenant| Some(EndpointId { tenant, endpoint: EndpointName::parse("e").unwrap() });
    let requests: Vec<_> = report.endpoints.into_iter().map(|(id, counts)| (id, counts.requests())).collect();
    assert_eq!(requests, [(None, 3), (id(None), 3), (id(TenantId::parse("acme").ok()), 1)]);
}

#[test]
fn verdicts_without_a_grant_count_as_unprotected() {
    let verdicts = ["executed", "no-key", "passed", "unprotected"].map(|verdict| (verdict.to_owned(), 1));
    for (unprotected, counted) in [(0, 3), (4, 4)] {
        let row = v1::EndpointTraffic { unprotected, verdicts: verdicts.clone().into(), ..row("", "") };
        assert_eq!(parse(request(vec![row]), |_| true, |_, _| None).unwrap().endpoints[&None].unprotected, counted);
    }
}

#[test]
fn client_versions_are_made_printable() {
    let versions = ["", "a\n1", "aé1", &"x".repeat(100)].map(str::to_owned);
    let report = parse(request(vec![with_clients(versions, row("", ""))]), |_| true, |_, _| None).unwrap();
    let clients: Vec<_> = report.endpoints[&None].clients.iter().map(|(name, of)| (&**name, of.requests)).collect();
    assert_eq!(clients, [("", 1), ("a?1", 2), (&*"x".repeat(64), 1)]);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_names_are_counted_and_can_be_stored(
        rows in prop::collection::vec(("[a.é\\x00]{0,2}", "[ a\\x00]{0,2}", prop::collection::vec("(?s).{0,9}", 0..40)), 0..9),
    ) {
        let sent: usize = rows.iter().map(|(_, _, versions)| versions.len()).sum();
        let rows = rows.into_iter().map(|(tenant, endpoint, versions)| with_clients(versions, row(&tenant, &endpoint)));
        let report = parse(request(rows.collect()), |_| true, |_, _| None).unwrap();
        let clients = || report.endpoints.values().map(|counts| &counts.clients);
        prop_assert!(clients().all(|clients| clients.len() <= limits::MAX_DAILY_CLIENT_VERSIONS + 1));
        prop_assert_eq!(clients().flatten().map(|(_, client)| client.requests).sum::<u64>(), sent as u64);
        prop_assert_eq!(report_from(report_to(&report)), Ok(report));
    }
}
