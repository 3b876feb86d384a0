//! Log positions that backups and lists wait for.

use crate::base::ids::PartitionId;
use crate::region::failure::Failure;
use crate::region::fixture::{Fixture, grant_operation, in_ms, open_operation, test_deadline};

#[tokio::test]
async fn a_node_that_is_behind_says_so() {
    let (first, node) = (PartitionId(0), Fixture::sole_voter().await);
    let position = node.region.latest_position(first, test_deadline()).await.unwrap();
    node.region.wait_applied(first, position, test_deadline()).await.unwrap();
    let behind = node.region.wait_applied(first, position + 1_000, in_ms(20)).await;
    assert!(behind.is_err_and(|failure| failure.to_string().contains("use another node")));
}

#[tokio::test]
async fn only_the_leader_knows_the_latest_position() {
    let node = Fixture::follower(vec![open_operation(), grant_operation("a")]).await;
    let refused = node.region.latest_position(PartitionId(0), in_ms(20)).await;
    assert!(matches!(refused, Err(Failure::NotLeader { leader: Some(2) })), "{refused:?}");
}
