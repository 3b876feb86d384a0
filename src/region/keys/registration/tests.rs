use crate::base::ids::Epoch;
use crate::region::fixture::{Fixture, key, test_deadline};
use crate::rules::multi_region::registration::{Registration, Vote};
use crate::rules::multi_region::vote_table::{CastVote, RegistrationCommand};

/// The first call is slow: it reads the votes, and before its own is applied, that of the second call is cast and
/// revoked. The vote that revokes it is no reason to refuse the first call, or a third.
#[tokio::test]
async fn a_late_vote_does_not_stand_for_a_revoked_registration() {
    let node = Fixture::with_second_region().await;
    let key = key("a");
    let mut slow = node.region.keys().lead_key_call(&key, test_deadline()).await.unwrap();
    let other = node.region.keys().lead_key_call(&key, test_deadline()).await.unwrap();
    let voter = other.voter().unwrap();
    let vote = |epoch, number, is_revocable| {
        let registration = Registration { home: other.home.clone(), epoch, number };
        Vote { registration, first: number, is_revocable, intent: None }
    };
    let cast = |vote, expected| {
        voter.propose(RegistrationCommand::Vote(CastVote { key: key.clone(), vote, expected, read_at: 0 }))
    };
    let epoch = other.scope.epoch();
    assert!(epoch > Epoch::FIRST);
    // The fixture has no voters, so a registration fails after its own vote.
    let (second, revoking, _first) = tokio::join!(
        biased;
        cast(vote(epoch, 2, true), Vec::new()),
        cast(vote(Epoch::FIRST, 9, false), vec![vote(epoch, 2, true)]),
        slow.register(&key, test_deadline()),
    );
    assert_eq!([second, revoking], [Ok(true), Ok(true)]);
    let _third = slow.register(&key, test_deadline()).await;
    let mut table = other.partition.group.votes(Clone::clone);
    let own = |number| Registration { home: other.home.clone(), epoch, number };
    assert!(!table.redeem(&key, &own(2)), "{table:?}");
    assert!(table.redeem(&key, &own(3)), "{table:?}");
}
