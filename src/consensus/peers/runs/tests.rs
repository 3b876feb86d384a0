//! Nodes that restart, go back in time and run twice, without disks and a network.

use std::convert::Infallible;

use proptest::prelude::*;

use super::*;

fn node(disk: &str) -> Node {
    Node { node_id: 1, disk: disk.to_owned(), ..Node::default() }
}

/// A running node that knows the nodes `a` and `b`.
fn founder(disk: &str) -> RunTracker {
    let tracker = RunTracker::new(disk, Runs::default(), LogEnd::default());
    tracker.inherit(vec![(&node("a")).into(), (&node("b")).into()]);
    start_copy(&tracker, 1)
}

/// Starts a node on what the directory of another one has now.
fn start_copy(of: &RunTracker, run_id: u64) -> RunTracker {
    let stored = of.to_stored();
    let copy = RunTracker::new(&stored.disk.clone(), stored, LogEnd::default());
    write(&copy, of.log_end.get());
    copy.begin_run(run_id, |_| Ok::<_, Infallible>(())).unwrap();
    copy
}

fn write(node: &RunTracker, records: u64) {
    node.log_end.raise(node.log_end.get() + records);
}

fn call(from: &RunTracker, to: &RunTracker) -> Result<(), RunMismatch> {
    to.meet(1, &from.to_stored().disk, &from.introduction(&to.to_stored().disk))
}

/// Writes each number of records and then restarts.
fn run_on(node: RunTracker, writes: &[u64], first_id: u64) -> RunTracker {
    writes.iter().zip(first_id..).fold(node, |node, (records, id)| {
        write(&node, *records);
        start_copy(&node, id)
    })
}

fn writes() -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(0..4_u64, 0..5)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_copy_is_noticed_however_far_it_has_run_on(before in writes(), lost in writes(), after in writes()) {
        let peer = founder("b");
        let original = run_on(founder("a"), &before, 100);
        call(&original, &peer).unwrap();
        let copy = run_on(start_copy(&original, 2), &after, 200);
        write(&copy, 1_000);
        let original = run_on(original, &lost, 300);
        write(&original, 1);
        call(&original, &peer).unwrap();

        prop_assert_eq!(call(&copy, &peer), Err(RunMismatch::PeerOutdated));
        prop_assert_eq!(call(&peer, &copy), Err(RunMismatch::Refused));
        prop_assert_eq!(call(&start_copy(&copy, 3), &peer), Err(RunMismatch::PeerRefused));
        prop_assert_eq!(call(&peer, &original).and(call(&original, &peer)), Ok(()));
    }
}

#[test]
fn of_two_equal_copies_only_one_continues() {
    let peer = founder("b");
    let original = founder("a");
    call(&original, &peer).unwrap();
    call(&start_copy(&original, 2), &peer).unwrap();
    assert_eq!(peer.advance("a", original.mark().unwrap()), Err(RunMismatch::PeerOutdated), "its open streams end");
    assert_eq!(call(&peer, &original), Err(RunMismatch::Refused));
}

#[test]
fn one_acknowledged_write_is_enough() {
    let peer = founder("b");
    let original = founder("a");
    call(&original, &peer).unwrap();
    let copy = start_copy(&original, 2);
    write(&original, 1);
    peer.advance("a", original.mark().unwrap()).unwrap();
    assert_eq!(call(&copy, &peer), Err(RunMismatch::PeerOutdated));
}

#[test]
fn late_messages_stop_no_node() {
    let peer = founder("b");
    let first = founder("a");
    let late = first.introduction("b");
    write(&first, 5);
    call(&first, &peer).unwrap();
    assert_eq!(peer.meet(1, "a", &late), Ok(()));
    assert_eq!(peer.introduction("a").seen, first.mark(), "a mark never goes back");
    let second = start_copy(&first, 2);
    call(&second, &peer).unwrap();
    assert_eq!(peer.meet(1, "a", &late), Err(RunMismatch::PeerOutdated));
    assert_eq!(call(&second, &peer).and(call(&peer, &second)), Ok(()));
}

#[test]
fn a_clone_of_the_whole_cluster_stops_no_original() {
    let originals = [founder("a"), founder("b")];
    let clones = originals.each_ref().map(|node| start_copy(node, 2));
    for [a, b] in [&originals, &clones] {
        write(a, 1);
        write(b, 1);
        call(a, b).and(call(b, a)).unwrap();
    }
    assert_eq!(call(&clones[0], &originals[1]), Err(RunMismatch::PeerOutdated));
    assert_eq!(originals[1].refusal(), None);
}

#[test]
fn a_peer_that_has_lost_a_mark_in_a_crash_gets_the_earlier_runs_again() {
    let peer = founder("b");
    let node = founder("a");
    call(&node, &peer).unwrap();
    let restarted = start_copy(&peer, 2);
    let node = start_copy(&node, 2);
    call(&node, &peer).and(call(&peer, &node)).unwrap();
    assert_eq!(call(&restarted, &node).and(call(&node, &restarted)), Ok(()));
}

#[test]
fn runs_are_bounded_and_sent_once() {
    let peer = founder("b");
    let node = founder("a");
    call(&node, &peer).unwrap();
    let node = run_on(node, &[1; 2 * limits::MAX_RUNS], 100);
    assert_eq!(node.introduction("b").runs.len(), limits::MAX_RUNS);
    call(&peer, &node).and(call(&node, &peer)).and(call(&peer, &node)).unwrap();
    assert_eq!(node.introduction("b").runs.len(), 1);
}

#[test]
fn a_restore_leaves_only_the_former_nodes_behind() {
    let known = ["a", "b"].map(|disk| KnownNode { gone: true, ..(&node(disk)).into() });
    let is_refused = |tracker: RunTracker| {
        tracker.check_restore("n1:7401", &known);
        tracker.refusal().is_some()
    };
    assert!(is_refused(founder("b")));
    assert!(is_refused(founder("joined after the backup")));
    let joined = founder("joined after the restore");
    joined.inherit(known.to_vec());
    joined.add_node(&node("a"));
    assert!(!is_refused(joined));
}

#[test]
fn the_flag_of_lost_entries_begins_anew_only_for_another_loss() {
    let runs = RunTracker::default();
    let report = |node_id, flagged_until_unix_ms| {
        let is_new = runs.record_lost_entries(LostEntries { node_id, region: "eu".into(), flagged_until_unix_ms });
        (is_new, runs.to_stored().lost_entries.unwrap().flagged_until_unix_ms)
    };
    assert_eq!([report(1, 0), report(1, 50), report(1, 0)], [(true, 0), (false, 50), (false, 50)]);
    assert_eq!(
        [report(2, 0), report(1, 50), report(2, 90), report(1, 50)],
        [(true, 0), (false, 0), (false, 90), (false, 90)]
    );
}
