//! Tests of the decisions on resends.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

fn progress(tried: &[u32], sent: Moment, limit: Duration) -> Progress<'_> {
    let patience = Patience::of(limit);
    Progress { tried, sent, patience, has_met_overload: false, began_soundly: false, fails_open: false }
}

#[tokio::test]
async fn calls_that_end_with_their_connection_need_no_budget_unless_the_node_was_failing_before() {
    for (code, began_soundly, fails_open, is_free) in [
        (codes::CONNECTION_LOST, true, true, true),
        (codes::UNREACHABLE, true, false, true),
        (codes::DEADLINE, true, false, true),
        (codes::DEADLINE, true, true, false),
        (codes::CONNECTION_LOST, false, false, false),
    ] {
        let client = Client::builder().nodes(["127.0.0.1:1"]).connect_lazy().unwrap();
        let failed = SendError::connection_error(code, Certainty::Indefinite, String::new());
        let progress = Progress { began_soundly, fails_open, ..progress(&[1], Moment::now(), HOUR) };
        let is_resent = |_| client.0.decide_retry(&failed, None, Resending::READ, progress) != RetryDecision::Fail;
        assert_eq!((0..10_000).all(is_resent), is_free, "{code} {began_soundly} {fails_open}");
    }
}

#[tokio::test]
async fn a_topology_does_not_return_a_partition_to_a_node_that_fails_calls() {
    let silence = SendError::connection_error(codes::DEADLINE, Certainty::Indefinite, String::new());
    let own_timeout = SendError { node_unresponsive: false, ..silence.clone() };
    for failed in [silence, own_timeout] {
        // The test never yields, so the client connects to nothing. Serials and node ids are equal.
        let addresses = ["127.0.0.1:1", "127.0.0.1:2"];
        let client = Client::builder().nodes(addresses).connect_lazy().unwrap();
        let pick_after_topology = || {
            let nodes = (1..).zip(addresses).map(|(node_id, at)| v1::TopologyNode { node_id, address: at.into() });
            let topology =
                v1::TopologyResponse { partitions: 1, nodes: nodes.collect(), leaders: vec![1], ..Default::default() };
            let mut view = client.0.view();
            view.trust(1);
            view.apply_topology(topology, false, &client.0.settings);
            view.pick(Some(0), Reach::AnyRegion, &[], false).unwrap().serial
        };
        assert_eq!(pick_after_topology(), 1);
        let now = Moment::now();
        let progress = progress(&[1], now, Duration::ZERO);
        client.0.decide_retry(&failed, Some(0), Resending { is_reserve: true, ..Resending::READ }, progress);
        client.0.view().set_leader(0, 2);
        assert_eq!(pick_after_topology(), 2);
        client.0.view().record_work(1, now);
        assert_eq!(pick_after_topology(), 1);
    }
}

#[tokio::test]
async fn leaving_a_silent_connection_needs_no_budget_although_its_node_works() {
    let timeout = SendError::connection_error(codes::DEADLINE, Certainty::Indefinite, String::new());
    for connection_silent in [true, false] {
        let client = Client::builder().nodes(["127.0.0.1:1", "127.0.0.1:2"]).connect_lazy().unwrap();
        let failed = SendError { connection_silent, ..timeout.clone() };
        let (sent, deadline) = (Moment::now(), Moment::now().plus(HOUR));
        let are_all_resent = (0..10_000).map(|call| 1 + call % 2).all(|serial| {
            client.0.view().record_work(serial, deadline);
            client.0.decide_retry(&failed, None, Resending::READ, progress(&[serial], sent, HOUR))
                != RetryDecision::Fail
        });
        assert_eq!(are_all_resent, connection_silent);
    }
}

#[tokio::test]
async fn a_refused_connection_needs_no_budget_for_the_next_node_even_if_that_is_suspect() {
    let refused = SendError::connection_error(codes::UNREACHABLE, Certainty::Definite, String::new());
    let client = Client::builder().nodes(["127.0.0.1:1", "127.0.0.1:2"]).connect_lazy().unwrap();
    client.0.view().suspect(2, Moment::now());
    let progress = progress(&[1], Moment::now(), HOUR);
    for _ in 0..10_000 {
        let decision = client.0.decide_retry(&refused, None, Resending::READ, progress);
        assert_eq!(decision, RetryDecision::RetryAfter(Duration::ZERO));
    }
}

#[test]
fn another_node_is_tried_at_once_and_the_same_after_a_pause() {
    let backoff = Backoff { base: Duration::from_millis(100), cap: Duration::from_secs(5) };
    let requested = Duration::from_millis(250);
    assert_eq!(retry_pause(true, requested, &backoff, 0, 1.0), Duration::ZERO);
    assert_eq!(retry_pause(false, requested, &backoff, 0, 0.0), requested);
    assert_eq!(retry_pause(false, requested, &backoff, 1, 1.0), Duration::from_millis(450));
    assert_eq!(retry_pause(false, Duration::ZERO, &backoff, 9, 0.5), Duration::from_millis(2_500));
}
