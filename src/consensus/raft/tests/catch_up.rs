//! Followers that need what their leader has purged.

use std::time::Duration;

use openraft::RaftMetrics;

use super::cluster::{Cluster, WAIT_LIMIT};
use super::faulty_service::SLOW;
use crate::base::ids::{Epoch, GroupId, PartitionId, RegionName};
use crate::base::limits;
use crate::consensus::raft::ProposeError;
use crate::consensus::raft::types::Types;
use crate::reports::capacity::key_footprint::KeyFootprint;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::{Adopt, RenewLease};
use crate::storage::codec::batch::{GlobalOperation, LogOperation};

impl Cluster {
    /// Makes nodes purge their logs up to what they have applied.
    fn purge(&self, ids: &[u64]) {
        for id in ids {
            let group = self.group(*id);
            let taken = self.wait("a snapshot", group.snapshot()).unwrap();
            self.wait("the purge", async {
                group.raft.trigger().purge_log(taken).await.unwrap();
            });
            self.wait_purged(*id, taken);
        }
    }

    /// Waits until a node's log begins after an entry. Only a snapshot does that, not replicated entries.
    fn wait_purged(&self, id: u64, index: u64) {
        let purged = |metrics: &RaftMetrics<Types>| metrics.purged.is_some_and(|id| id.index >= index);
        let raft = &self.group(id).raft;
        self.wait("the purge", async { raft.wait(Some(WAIT_LIMIT)).metrics(purged, "the purge").await }).unwrap();
    }
}

#[test]
fn a_node_that_was_down_for_long_gets_a_snapshot() {
    let mut cluster = Cluster::create(3);
    cluster.write(&[1, 2, 3], 1);
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 1));
    let leader = cluster.leader(&[1, 2, 3]);
    let stopped = if leader == 3 { 2 } else { 3 };
    let rest: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != stopped).collect();
    let last = cluster.group(stopped).progress().last_log_index;
    cluster.kill(stopped);
    (2..=20).for_each(|epoch| {
        cluster.write(&rest, epoch);
    });
    rest.iter().for_each(|id| cluster.wait_applied(*id, 20));
    cluster.purge(&rest);
    cluster.start(stopped);
    cluster.wait_applied(stopped, 20);
    cluster.wait_purged(stopped, last + 1);
    // It continues from the log, and once more from its own disk.
    cluster.write(&[1, 2, 3], 21);
    cluster.wait_applied(stopped, 21);
    cluster.kill(stopped);
    cluster.start(stopped);
    cluster.wait_applied(stopped, 21);
    // It can lead with what it received.
    cluster.kill(rest[0]);
    cluster.write(&[rest[1], stopped], 22);
    cluster.wait_applied(stopped, 22);
}

/// A global group also sends a snapshot, to a region that was away for longer than the logs reach back.
#[test]
fn a_region_that_was_down_for_long_gets_a_snapshot() {
    let (eu, us) = (RegionName::parse("eu").unwrap(), RegionName::parse("us").unwrap());
    let mut cluster = Cluster::create_group(GroupId::global(PartitionId(0)), 3);
    let decide = |cluster: &Cluster, command: GlobalCommand| {
        loop {
            let leader = cluster.group(cluster.leader(&[1, 2]));
            let operation =
                LogOperation::Global(Box::new(GlobalOperation { command: command.clone(), envelopes: Vec::new() }));
            match cluster.wait("an outcome", leader.propose(operation)) {
                Ok(_) => return,
                Err(ProposeError::NotLeader { .. } | ProposeError::Indefinite(_)) => {}
                Err(error) => panic!("{error}"),
            }
        }
    };
    cluster.kill(3);
    let order = vec![eu.clone(), us];
    decide(
        &cluster,
        GlobalCommand::Adopt(Adopt { home: eu.home(), acting: eu.clone(), epoch: Epoch(1), order, electorate: None }),
    );
    for _ in 0..20 {
        let (home, region) = (eu.home(), eu.clone());
        let renew = RenewLease { home, region, incarnation: 0, epoch: Epoch(1), lease_ms: 10_000 };
        decide(&cluster, GlobalCommand::RenewLease(renew));
    }
    let known = |cluster: &Cluster, id: u64| cluster.group(id).homes().get(&eu.home()).map(|home| home.renewal);
    // A proposal without an outcome may have been committed.
    let all = [1, 2].into_iter().filter_map(|id| known(&cluster, id)).max();
    assert!(all >= Some(20), "{all:?}");
    let until_known = |cluster: &Cluster, id: u64| {
        cluster.wait("all of it", async {
            while known(cluster, id) != all {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
    };
    [1, 2].into_iter().for_each(|id| until_known(&cluster, id));
    cluster.purge(&[1, 2]);
    cluster.start(3);
    until_known(&cluster, 3);
    cluster.wait_purged(3, 1);
    assert_eq!(cluster.group(3).homes(), cluster.group(1).homes());
    // The state is on its own disk as well.
    cluster.kill(3);
    cluster.start(3);
    assert_eq!(known(&cluster, 3), all);
}

#[test]
fn a_new_node_gets_a_snapshot_and_may_be_cut_off_meanwhile() {
    let mut cluster = Cluster::create(3);
    (1..=10).for_each(|epoch| {
        cluster.write(&[1, 2, 3], epoch);
    });
    [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, 10));
    cluster.purge(&[1, 2, 3]);
    let at = cluster.add(4);
    cluster.isolate(&[4]);
    let leader = cluster.leader(&[1, 2, 3]);
    cluster.wait("the learner", cluster.group(leader).add_learner(4, at)).unwrap();
    // The others continue meanwhile.
    (11..=20).for_each(|epoch| {
        cluster.write(&[1, 2, 3], epoch);
    });
    assert_eq!(cluster.group(4).position(), 0);
    cluster.heal();
    cluster.wait_applied(4, 20);
    cluster.wait_purged(4, 1);
    cluster.write(&[1, 2, 3], 21);
    cluster.wait_applied(4, 21);
}

/// Otherwise a follower whose transfer takes long gets one snapshot after the other.
#[test]
fn entries_from_the_time_of_a_transfer_stay_until_the_follower_has_them() {
    let mut cluster = Cluster::create(1);
    cluster.write(&[1], 1);
    let at = cluster.add(2);
    cluster.isolate(&[2]);
    let leader = cluster.group(1);
    cluster.wait("the learner", leader.add_learner(2, at)).unwrap();
    let transfer = cluster.wait("a snapshot", leader.exports.current(0)).unwrap().unwrap().begin_transfer(2);
    let [_, large] = KeyFootprint::example("large", 1 << 20).commands;
    for _ in 0..(limits::RETAINED_LOG_BYTES >> 20) + 3 {
        cluster.wait("an entry", leader.propose(large.clone())).unwrap();
    }
    cluster.wait("a flush", leader.snapshot()).unwrap();
    drop(transfer);
    cluster.wait("a scrub", leader.purge_through(leader.progress().applied_index)).unwrap_err();
    cluster.wait("a check", leader.snapshot_if_due()).unwrap();
    cluster.write(&[1], 2);
    cluster.heal();
    cluster.wait_applied(2, 2);
    assert_eq!(leader.progress().purged_index, 0);
    cluster.wait("the purge", async {
        while leader.progress().purged_index == 0 {
            leader.snapshot_if_due().await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}

/// The node that leads at its return was a follower meanwhile, and has restarted since.
#[test]
fn a_member_that_was_away_gets_the_entries_from_the_archive_of_any_node() {
    let mut cluster = Cluster::create(3);
    let leader = cluster.write(&[1, 2, 3], 1);
    let (away, follower) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.wait_applied(away, 1);
    cluster.kill(away);
    for epoch in 2..=5 {
        cluster.write(&[leader, follower], epoch);
        cluster.wait_applied(follower, epoch);
        let group = cluster.group(follower);
        cluster.wait("a scrub", group.retire_through(group.position())).unwrap();
    }
    cluster.kill(leader);
    cluster.kill(follower);
    cluster.start(follower);
    assert!(cluster.group(follower).archive_bytes() > 0);
    cluster.start(away);
    cluster.wait_applied(away, 5);
    assert_eq!(cluster.group(away).log.purged_index(), 0, "it got no snapshot");
    cluster.start(leader);
    cluster.wait("the archive is deleted", async {
        while cluster.group(follower).archive_bytes() > 0 {
            for node in cluster.nodes.values() {
                node.group().snapshot_if_due().await.unwrap();
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}

/// A cluster with a member that needs a minute for the entries that it lacks. Returns the leader and that member.
fn with_slow_member() -> (Cluster, u64, u64) {
    let cluster = Cluster::create(3);
    let leader = cluster.write(&[1, 2, 3], 1);
    let slow = leader % 3 + 1;
    cluster.wait_applied(slow, 1);
    cluster.faults.send_modify(|faults| faults.extend([(SLOW, slow)]));
    let (group, [_, large]) = (cluster.group(leader), KeyFootprint::example("large", 1 << 20).commands);
    for number in 0..60 {
        cluster.wait("an entry", group.propose(large.clone())).unwrap();
        if number == 5 || number == 59 {
            cluster.wait("a scrub", group.retire_through(group.position())).unwrap();
        }
    }
    (cluster, leader, slow)
}

#[test]
fn a_slow_member_keeps_only_the_log_that_it_lacks_and_delays_no_erasure() {
    let (cluster, leader, slow) = with_slow_member();
    let (group, member) = (cluster.group(leader), cluster.group(slow));
    let maintain_until = async |is_done: &dyn Fn() -> bool| {
        while !is_done() {
            group.snapshot_if_due().await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (archived, last) = (group.archive_bytes(), group.position());
    cluster.wait("a purge", maintain_until(&|| group.archive_bytes() < archived));
    assert!(group.archive_bytes() > limits::RETAINED_LOG_BYTES, "the first purge has waited for later entries");
    assert!(group.members_far_behind().contains(&slow) && member.log.purged_index() == 0);

    let is_purged = || group.log.purged_index() >= last;
    cluster
        .wait("an erasure", async { tokio::join!(group.purge_through(last), maintain_until(&is_purged)) })
        .0
        .unwrap();
    cluster.heal();
    cluster.wait_purged(slow, last);
}
