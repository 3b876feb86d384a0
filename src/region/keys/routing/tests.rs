use super::*;
use crate::region::fixture::{Fixture, key, local_grant_operation, test_deadline};

/// The node leads, and has not yet applied a grant that was made before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_knows_a_local_grant_once_it_has_caught_up() {
    let node = Fixture::with_second_region().await;
    let partition = node.region.partitions.first().unwrap();
    let leader = partition.slot.leader().unwrap();
    partition.slot.end(&leader);
    let key = key("a");
    let (served, ()) = tokio::join!(node.region.keys().lead_key_call(&key, test_deadline()), async {
        partition.group.propose(local_grant_operation("a")).await.unwrap();
        partition.slot.serve(&PartitionLeader::new(leader.term));
    });
    assert_eq!(served.unwrap().scope, GrantScope::Local);
}
