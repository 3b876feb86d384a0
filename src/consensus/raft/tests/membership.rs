//! Membership changes, leadership transfers, and linearizable reads.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;

use super::cluster::{Cluster, open};
use crate::consensus::raft::types::{LoggedBatch, Members};
use crate::consensus::raft::{Membership, ProposeError};
use crate::storage::codec::batch::Batch;

#[test]
fn a_node_joins_and_the_leader_leaves() {
    let mut cluster = Cluster::create(3);
    let leader = cluster.write(&[1, 2, 3], 1);
    let at = cluster.add(4);
    let group = cluster.group(leader);
    cluster.wait("a learner", group.add_learner(4, at.clone())).unwrap();
    cluster.wait("the same learner", group.add_learner(4, at.clone())).unwrap();
    cluster.wait_applied(4, 1);
    cluster.wait_voters(4, &BTreeSet::from([1, 2, 3]));
    cluster.wait("a change", group.promote_and_remove(Some(4), Some(leader))).unwrap();
    let rest: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != leader).collect();
    let next = cluster.leader(&rest);
    cluster.write(&rest, 2);
    rest.iter().for_each(|id| cluster.wait_applied(*id, 2));
    let members = cluster.group(next).members();
    assert_eq!(members.voters, rest.iter().copied().collect());
    assert!(!members.changing && !members.nodes.contains_key(&leader), "{members:?}");
    assert_eq!(members.nodes[&4], at);
    // The new voter counts: two of the remaining three can write.
    let killed = rest.iter().copied().find(|id| ![4, next].contains(id)).unwrap();
    cluster.kill(killed);
    cluster.kill(leader);
    let two: Vec<u64> = rest.into_iter().filter(|id| *id != killed).collect();
    cluster.write(&two, 3);
}

#[test]
fn a_leader_changes_no_member_before_an_entry_of_its_term_is_committed() {
    let mut cluster = Cluster::create(3);
    let old = cluster.write(&[1, 2, 3], 1);
    let rest: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    rest.iter().for_each(|id| cluster.wait_applied(*id, 1));
    let at = cluster.add(4);
    cluster.faults.send_modify(|faults| faults.extend(rest.iter().map(|id| (0, *id))));
    cluster.kill(old);
    let group = cluster.group(cluster.leader(&rest));
    let mut members = group.membership();
    let before = group.members();
    cluster.wait("a refusal", async {
        let refused = async {
            // Heartbeats give the new leader its lease, without which it accepts nothing.
            while let (Err(ProposeError::NotLeader { .. }), _) =
                tokio::join!(group.add_learner(4, at.clone()), group.promote_and_remove(None, Some(old)))
            {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            () = refused => {}
            _ = members.wait_for(|now| *now != before) => {}
        }
    });
    assert_eq!(group.members(), before);
}

/// Of five voters two are dead. If another one were demoted before they are removed, three of four would be needed.
#[test]
fn dead_voters_and_surplus_votes_are_removed_in_one_change() {
    let mut cluster = Cluster::create(5);
    cluster.write(&[1, 2, 3, 4, 5], 1);
    cluster.kill(4);
    cluster.kill(5);
    let leader = cluster.write(&[1, 2, 3], 2);
    let demoted = BTreeSet::from([leader % 3 + 1]);
    let group = cluster.group(leader);
    for is_repeated in [false, true] {
        let changed = cluster.wait("a change", group.remove_members(&BTreeSet::from([4, 5]), &demoted));
        assert_eq!(changed, Ok(()), "repeated: {is_repeated}");
    }
    let members = group.members();
    assert_eq!(members.nodes.keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(members.voters, &BTreeSet::from([1, 2, 3]) - &demoted);
}

/// A change of voters takes two entries. If the leader dies in between, both configurations vote.
#[test]
fn a_change_that_an_earlier_leader_began_is_finished() {
    let mut cluster = Cluster::create(3);
    let old = cluster.write(&[1, 2, 3], 1);
    let at = cluster.add(4);
    let group = cluster.group(old);
    cluster.wait("a learner", group.add_learner(4, at)).unwrap();
    cluster.wait_applied(4, 1);
    let removed = old % 3 + 1;
    let after = &BTreeSet::from([1, 2, 3, 4]) - &BTreeSet::from([removed]);
    let nodes: BTreeMap<u64, _> = cluster.nodes.iter().map(|(id, node)| (*id, node.at.clone().into())).collect();
    let both = Members::new(vec![BTreeSet::from([1, 2, 3]), after.clone()], nodes).unwrap();
    cluster.wait("the first entry", group.raft.append_membership(both, EntryPayload::Blank, [])).unwrap();
    cluster.kill(old);

    let rest: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != old).collect();
    let next = cluster.write(&rest, 2);
    let until = |id: u64, is: fn(&Membership) -> bool| {
        let mut membership = cluster.group(id).membership();
        cluster.wait("its members", async { membership.wait_for(is).await.unwrap().clone() })
    };
    assert_eq!(until(next, |members| members.changing).voters, BTreeSet::from([1, 2, 3, 4]), "both sets vote");
    assert_eq!(cluster.wait("the rest", cluster.group(next).promote_and_remove(None, None)), Ok(()));
    let members = until(4, |members| !members.changing && members.voters.contains(&4));
    assert_eq!(members.voters, after);
    assert!(members.nodes.contains_key(&removed), "it stays as a learner until it is removed: {members:?}");
}

#[test]
fn leadership_is_transferred() {
    let cluster = Cluster::create(3);
    let mut leader = cluster.write(&[1, 2, 3], 1);
    for epoch in 2..5 {
        let next = leader % 3 + 1;
        [1, 2, 3].into_iter().for_each(|id| cluster.wait_applied(id, epoch - 1));
        let group = cluster.group(leader);
        let refused = cluster.wait("a refusal", group.transfer_to(9));
        assert!(matches!(refused, Err(ProposeError::Definite(_))), "{refused:?}");
        cluster.wait("a handover", group.transfer_to(next)).unwrap();
        assert_eq!(
            cluster.wait("a refusal", group.transfer_to(leader)),
            Err(ProposeError::NotLeader { leader: Some(next) })
        );
        assert_eq!(cluster.leader(&[next]), next);
        assert_eq!(cluster.write(&[1, 2, 3], epoch), next);
        leader = next;
    }
}

#[test]
fn a_read_is_confirmed_by_a_majority_or_not_at_all() {
    let cluster = Cluster::create(3);
    let leader = cluster.write(&[1, 2, 3], 1);
    let confirm = |id| cluster.wait("an outcome", cluster.group(id).confirm_read());
    let before = cluster.group(leader).position();
    assert_eq!(confirm(leader), Ok(()));
    assert!(cluster.group(leader).position() > before, "the read has committed an entry of its own");
    let other = leader % 3 + 1;
    cluster.wait_applied(other, 1);
    assert_eq!(confirm(other), Err(ProposeError::NotLeader { leader: Some(leader) }));
    cluster.isolate(&[leader]);
    let isolated = confirm(leader);
    assert!(matches!(isolated, Err(ProposeError::Definite(_) | ProposeError::NotLeader { .. })), "{isolated:?}");
    assert!(confirm(leader).is_err(), "the next read fails too");
    let proposed = cluster.propose(leader, 9);
    assert!(matches!(proposed, Err(ProposeError::NotLeader { leader: None })), "its lease has expired: {proposed:?}");
    let rest: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let next = cluster.write(&rest, 2);
    assert_eq!(confirm(next), Ok(()));
    cluster.heal();
    cluster.wait_applied(leader, 2);
    assert_eq!(confirm(leader), Err(ProposeError::NotLeader { leader: Some(next) }));
}

#[test]
fn a_single_node_confirms_no_read_before_its_log_is_applied() {
    let mut cluster = Cluster::create(1);
    cluster.write(&[1], 1);
    for epoch in 2..30 {
        let mut operations = vec![open(1); 20_000];
        operations.push(open(epoch));
        let batch = LoggedBatch::new(Batch { clock_unix_ms: 0, is_dated: false, operations });
        cluster.wait("a large entry", cluster.group(1).raft.client_write(batch)).unwrap();
    }
    let crashed = cluster.crashed_copy(1);
    cluster.restart_from(1, crashed);
    cluster.leader(&[1]);
    assert_eq!(cluster.wait("a confirmation", cluster.group(1).confirm_read()), Ok(()));
    cluster.assert_applied(1, 29);
}
