//! Nodes that die, are disconnected, stop answering, and return.

use std::collections::BTreeSet;
use std::time::Duration;

use super::cluster::{Cluster, home};
use crate::base::peer_proto::v1;
use crate::consensus::raft::types::encode_entry;
use crate::consensus::raft::{PeerMessageError, ProposeError};

#[test]
fn any_one_node_may_die_and_comes_back() {
    let mut cluster = Cluster::create(3);
    let mut epoch = 1;
    cluster.write(&[1, 2, 3], epoch);
    for _ in 0..2 {
        let leader = cluster.leader(&[1, 2, 3]);
        cluster.kill(leader);
        let rest: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
        epoch += 1;
        cluster.write(&rest, epoch);
        rest.iter().for_each(|id| cluster.wait_applied(*id, epoch));
        cluster.start(leader);
        cluster.wait_applied(leader, epoch);
        epoch += 1;
        cluster.write(&[1, 2, 3], epoch);
        [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, epoch));
    }
}

#[test]
fn an_isolated_leader_loses_entries_that_no_other_node_has() {
    let cluster = Cluster::create(3);
    let old = cluster.write(&[1, 2, 3], 1);
    let rest: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != old).collect();
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 1));
    let term = cluster.group(old).leader().term;
    cluster.isolate(&[old]);
    let before = cluster.group(old).progress().last_log_index;
    std::thread::scope(|scope| {
        // The entry is in this node's log at once, and in no other.
        let lost = scope.spawn(|| cluster.propose(old, 100));
        cluster.write(&rest, 2);
        assert!(cluster.group(rest[0]).leader().term > term);
        cluster.heal();
        // It may not know that the entry is lost, but must never report it as committed.
        let lost = lost.join().unwrap();
        assert!(matches!(lost, Err(ProposeError::Indefinite(_))), "{lost:?}");
    });
    assert!(cluster.group(old).progress().last_log_index > before);
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 2));
    cluster.write(&[1, 2, 3], 3);
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 3));
}

#[test]
fn a_leader_whose_disk_lacks_sent_entries_does_not_continue_its_term() {
    let mut cluster = Cluster::create(3);
    let old = cluster.write(&[1, 2, 3], 1);
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 1));
    let term = cluster.group(old).leader().term;
    let before = cluster.crashed_copy(old);
    assert_eq!(cluster.write(&[old], 2), old);
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 2));
    // The others committed the entry that it sent. If it led in its old term, it would write another entry under the
    // same id.
    cluster.restart_from(old, before);
    let next = cluster.write(&[1, 2, 3], 3);
    assert!(cluster.group(next).leader().term > term, "node {next} leads in term {term}");
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 3));
    let logs = [1, 2, 3].map(|id| cluster.group(id).progress().last_log_index);
    assert!(logs.iter().all(|last| *last == logs[0]), "{logs:?}");
}

#[test]
fn a_silent_follower_gets_a_new_stream() {
    let cluster = Cluster::create(3);
    let leader = cluster.write(&[1, 2, 3], 1);
    let silent = if leader == 3 { 2 } else { 3 };
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 1));
    cluster.faults.send_replace(BTreeSet::from([(silent, silent)]));
    let leader = cluster.write(&[leader], 2);
    cluster.write(&[leader], 3);
    cluster.heal();
    // What was sent on the stalled stream, which is still stalled, arrives on another.
    cluster.wait_applied(silent, 3);
}

#[test]
fn a_leader_that_stops_serving_leaves_the_lead_to_others() {
    let cluster = Cluster::create(3);
    let old = cluster.write(&[1, 2, 3], 1);
    let rest: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != old).collect();
    cluster.group(old).stop_serving("the disk shows damage");
    cluster.write(&rest, 2);
    rest.iter().for_each(|id| cluster.wait_applied(*id, 2));
    assert!(matches!(cluster.propose(old, 3), Err(ProposeError::Indefinite(_) | ProposeError::NotLeader { .. })));
    let vote = v1::VoteRequest { vote: Some(crate::storage::codec::pb::Vote::default()), ..v1::VoteRequest::default() };
    let refused = cluster.wait("an answer", cluster.group(old).peer_vote(vote));
    assert_eq!(refused, Err(PeerMessageError::Stopped("the disk shows damage".to_owned())));
}

#[test]
fn messages_of_peers_are_validated() {
    use futures_util::{StreamExt as _, stream};

    let cluster = Cluster::create(3);
    let leader = cluster.write(&[1, 2, 3], 1);
    let follower = leader % 3 + 1;
    cluster.wait_applied(follower, 1);
    let group = cluster.group(follower);
    let term = group.leader().term;
    let vote = Some(crate::storage::codec::pb::Vote { term, node_id: leader, committed: true });
    let heartbeat = v1::AppendRequest { vote, ..v1::AppendRequest::default() };
    let damaged = v1::AppendRequest { entries: vec![vec![1, 255].into()], ..heartbeat.clone() };
    let newer = v1::AppendRequest { entries: vec![vec![9].into()], ..heartbeat.clone() };
    let gap = crate::storage::codec::pb::LogId { term, node_id: leader, index: 7 };
    let blank = crate::consensus::raft::types::LogEntry {
        log_id: crate::consensus::raft::types::entry_id_from(&gap),
        payload: openraft::EntryPayload::Blank,
    };
    let with_gap = v1::AppendRequest { entries: vec![encode_entry(&blank)], ..heartbeat.clone() };
    let without_vote = v1::AppendRequest { vote: None, ..heartbeat.clone() };
    for (bad, text) in [
        (damaged, "a log entry does not decode"),
        (newer, "a log entry has format 9"),
        (with_gap, "expected entry 0, found entry 7"),
        (without_vote, "no vote"),
    ] {
        // The request before it is answered; the one after it is not read.
        let requests = stream::iter([heartbeat.clone(), bad, heartbeat.clone()]);
        let answers = cluster.wait("answers", async { group.peer_append(requests).collect::<Vec<_>>().await });
        let [Ok(_), Err(PeerMessageError::Invalid(why))] = answers.as_slice() else { panic!("{answers:?}") };
        assert!(why.contains(text), "{why}");
    }
    let refused = cluster.wait("an answer", group.peer_vote(v1::VoteRequest::default()));
    assert!(matches!(refused, Err(PeerMessageError::Invalid(_))), "{refused:?}");
    cluster.write(&[1, 2, 3], 2);
    cluster.wait_applied(follower, 2);
}

#[test]
fn a_node_applies_what_was_committed_before_its_crash_without_a_majority() {
    let mut cluster = Cluster::create(3);
    cluster.write(&[1, 2, 3], 1);
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 1));
    let disks = [1, 2, 3].map(|id| (id, cluster.crashed_copy(id)));
    for (id, disk) in disks {
        cluster.isolate(&[id]);
        cluster.restart_from(id, disk);
        cluster.assert_applied(id, 1);
    }
}

/// After a power cut, entries that were applied but not flushed may not be known to be committed.
#[test]
fn a_node_detects_when_it_has_recovered_from_a_crash() {
    let mut cluster = Cluster::create(3);
    cluster.write(&[1, 2, 3], 1);
    cluster.wait_applied(1, 1);
    cluster.wait("all of it", recovered(&cluster, 1));
    let disk = cluster.crashed_copy(1);
    std::fs::write(disk.path().join("committed"), []).unwrap();
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    cluster.restart_from(1, disk);
    assert_eq!(cluster.group(1).open_epoch(&home()), None, "it was not flushed");
    assert!(!cluster.group(1).is_recovered());
    cluster.start(2);
    cluster.wait_applied(1, 1);
    cluster.wait("all of it", recovered(&cluster, 1));
}

/// Its log may end with entries that no other node has. They were never applied, so nothing is missing.
#[test]
fn a_node_is_recovered_at_once_after_a_clean_shutdown() {
    let mut cluster = Cluster::create(3);
    let last = cluster.write(&[1, 2, 3], 1);
    [1, 2, 3].into_iter().filter(|id| *id != last).for_each(|id| cluster.kill(id));
    let lost = cluster.propose(last, 2);
    assert!(matches!(lost, Err(ProposeError::Indefinite(_))), "{lost:?}");
    cluster.stop(last);
    cluster.start(last);
    assert!(cluster.group(last).is_recovered());
    cluster.assert_applied(last, 1);
    let disk = cluster.crashed_copy(last);
    cluster.restart_from(last, disk);
    assert!(!cluster.group(last).is_recovered(), "it may have applied its whole log");
    cluster.stop(last);
    cluster.start(last);
    assert!(!cluster.group(last).is_recovered(), "it has applied nothing since");
}

async fn recovered(cluster: &Cluster, id: u64) {
    while !cluster.group(id).is_recovered() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
