//! Frozen bytes of reported traffic.

use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use holdfast::base::ids::ReporterId;
use holdfast::base::time::LogTime;
use holdfast::rules::traffic::{ClientCounts, Counts, Day, EndpointId, Report, Reporter, TrafficState};
use holdfast::storage::codec::batch::{self, Batch, LogOperation};
use holdfast::storage::codec::keys::traffic as keys;
use holdfast::storage::codec::traffic as codec;

use crate::golden_bytes::{frozen, frozen_text, hex, versioned};
use crate::samples::{self, AT};

fn counts() -> Counts {
    let client = ClientCounts { requests: 11, without_key: 12, retries: 13, conflicts: 14 };
    Counts {
        with_key: 1,
        without_key: 2,
        unprotected: 3,
        compared_without_key: 4,
        repeated_without_key: 5,
        child_keys: 6,
        upstream_retries: 7,
        verdicts: [("executed".to_owned(), 8), ("replayed".to_owned(), 9)].into(),
        clients: [(String::new(), client), ("shop/1.4.2".to_owned(), client)].into(),
        replay_ages: [15, 0, 16, 0, 0, 0, 0, 0, 0],
    }
}

fn reporter_id() -> ReporterId {
    ReporterId::parse("Zm9vYmFy-0123456_").expect("the name is valid")
}

/// All other endpoints, one without a tenant, and one with a tenant.
fn endpoints() -> [Option<EndpointId>; 3] {
    let of = |tenant| Some(EndpointId { tenant, endpoint: samples::endpoint() });
    [None, of(None), of(Some(samples::tenant()))]
}

#[test]
fn reports() {
    let report = Report {
        reporter: reporter_id(),
        program: "holdfast-gateway/0.2.0".to_owned(),
        sequence: 17,
        period_ms: 60_000,
        is_last: true,
        endpoints: endpoints().into_iter().zip([Counts::default(), Counts::default(), counts()]).collect(),
    };
    let batch = Batch { clock_unix_ms: AT, is_dated: false, operations: vec![LogOperation::Traffic(Arc::new(report))] };
    frozen("batch-v1-traffic", &batch, &batch::encode(&batch), |from| batch::decode(Bytes::copy_from_slice(from)));
}

#[test]
fn rows() {
    let (encoded, decode) = (codec::encode_counts(&counts()), |from: &[u8]| codec::decode_counts(from.to_vec().into()));
    frozen("traffic-counts-v1", &counts(), &encoded, decode);
    versioned("traffic-counts-v1", &encoded, decode);

    let (program, reported_at) = ("holdfast-gateway/0.2.0".to_owned(), LogTime::from_unix_ms(AT));
    let reporter = Reporter { program, sequence: 17, period_ms: 60_000, is_finished: true, reported_at };
    let decode = |from: &[u8]| codec::decode_reporter(from.to_vec().into());
    frozen("traffic-reporter-v1", &reporter, &codec::encode_reporter(&reporter), decode);
    versioned("traffic-reporter-v1", &codec::encode_reporter(&reporter), decode);

    let state = TrafficState { first_day: Day(20_000), last_day: Day(20_399), endpoints: 500, reporters: 50 };
    let decode = |from: &[u8]| codec::decode_state(from.to_vec().into());
    frozen("traffic-state-v1", &state, &codec::encode_state(state), decode);
    versioned("traffic-state-v1", &codec::encode_state(state), decode);
}

#[test]
fn row_keys() {
    let (day, mut text) = (Day(0x0102_0304), String::new());
    let mut line =
        |name: &str, key: &[u8]| writeln!(text, "{name} {}", hex(key).replace('\n', "")).expect("text grows");
    line("state", &keys::STATE);
    for (name, endpoint) in ["other", "without-tenant", "counts"].into_iter().zip(endpoints()) {
        let key = keys::counts(day, endpoint.as_ref());
        line(name, &key);
        assert_eq!(keys::parse_counts(&key), Some((day, endpoint)));
    }
    line("reporter", &keys::reporter(&reporter_id()));
    line("expiry", &keys::expiry(day, &reporter_id()));
    assert_eq!(keys::parse_expiry(&keys::expiry(day, &reporter_id())), Some((day, reporter_id())));
    assert_eq!(text, frozen_text("traffic-keys-v1.hex", &text), "traffic-keys-v1.hex: stored keys must not change");
}
