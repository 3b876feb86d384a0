//! A restored region does not know everything that it granted.

use holdfast_client::keys::TaggedKey;

use super::*;
use crate::base::ids::{IdempotencyKey, RecordKey};
use crate::base::time::LogTime;
use crate::region::fixture::eu;

/// Does what a restore does: opens an epoch that hides earlier grants up to a time.
async fn open_restored_epoch(node: &Fixture, epoch: u64, hides_until_ms: u64) {
    let hides_until = LogTime::from_unix_ms(hides_until_ms);
    let open = LogOperation::Open { home: eu().home(), epoch: Epoch(epoch), incarnation: epoch, hides_until };
    first(node).group.propose(open).await.unwrap();
}

/// Whether the grant is flagged as a possible duplicate.
async fn is_flagged(node: &Fixture, call: ReserveCall) -> bool {
    let outcome = node.region.keys().reserve(&call, test_deadline()).await.unwrap().outcome;
    let ReserveOutcome::Granted(grant) = outcome else { panic!("{outcome:?}") };
    grant.possible_duplicate
}

fn minted(epoch: u64) -> ReserveCall {
    let tagged = TaggedKey::mint("eu", epoch, clock::wall_unix_ms(), [7; 10]).unwrap();
    ReserveCall { key: RecordKey { key: IdempotencyKey::from(tagged), ..key("a") }, ..reserve("a") }
}

#[tokio::test]
async fn grants_of_keys_from_before_a_restore_are_flagged() {
    let node = Fixture::sole_voter().await;
    let back = token(&node.region.keys().reserve(&reserve("back"), test_deadline()).await.unwrap().outcome);
    let back = ReleaseCall(GrantCall { key: key("back"), token: back });
    node.region.keys().release(&back, test_deadline()).await.unwrap();
    let done = token(&node.region.keys().reserve(&reserve("done"), test_deadline()).await.unwrap().outcome);
    let done = CompleteCall { key: key("done"), token: done, envelope: envelope(), retention_ms: None, claims: None };
    node.region.keys().complete(&done, test_deadline()).await.unwrap();

    open_restored_epoch(&node, 6, 1).await;
    assert!(!is_flagged(&node, reserve("a")).await, "records of that time would have expired");

    open_restored_epoch(&node, 7, u64::MAX).await;
    assert!(is_flagged(&node, reserve("b")).await, "it may have been granted since the backup");
    assert!(is_flagged(&node, reserve("back")).await, "and so may a key that was released before");
    assert!(is_flagged(&node, minted(6)).await);
    assert!(!is_flagged(&node, minted(7)).await, "the key is newer than the restore");
    let replay = node.region.keys().reserve(&reserve("done"), test_deadline()).await.unwrap().outcome;
    assert!(matches!(replay, ReserveOutcome::Replay(_)), "{replay:?}");

    open_restored_epoch(&node, 8, 1).await;
    assert!(is_flagged(&node, reserve("c")).await, "a second restore does not recover what the first one lost");
}

#[tokio::test]
async fn a_key_that_a_restore_may_have_forgotten_is_not_reported_as_absent() {
    let node = Fixture::sole_voter().await;
    let is_known = async |call: ReserveCall| {
        let found = node.region.keys().lookup(&LookupCall(call.key), test_deadline()).await;
        found.map(|placed| placed.outcome.is_some())
    };
    assert_eq!(is_known(reserve("a")).await, Ok(false));
    open_restored_epoch(&node, 7, u64::MAX).await;
    assert_eq!(is_known(reserve("a")).await, Err(Failure::GrantUnknown));
    assert_eq!(is_known(minted(7)).await, Ok(false), "the key is newer than the restore");
    assert!(is_flagged(&node, reserve("a")).await);
    assert_eq!(is_known(reserve("a")).await, Ok(true), "it is in progress");
}
