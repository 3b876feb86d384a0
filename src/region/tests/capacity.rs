//! Exhausted capacity, and policies that cannot be read: known keys are still answered.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::*;
use crate::base::ids::{IdempotencyKey, RecordKey, TenantId};
use crate::region::calls::{ClaimCall, ClaimOutcome};
use crate::rules::cluster_config::command::PolicySource;

/// A call of another tenant.
fn of_another(name: &str) -> ReserveCall {
    let key = RecordKey { tenant: TenantId::parse("other").unwrap(), key: IdempotencyKey::parse(name).unwrap() };
    ReserveCall { key, ..reserve(name) }
}

async fn complete(node: &Fixture, call: &ReserveCall) {
    let token = token(&node.region.keys().reserve(call, test_deadline()).await.unwrap().outcome);
    let call = CompleteCall { key: call.key.clone(), token, envelope: envelope(), retention_ms: None, claims: None };
    node.region.keys().complete(&call, test_deadline()).await.unwrap();
}

fn other_nonce(call: ReserveCall) -> ReserveCall {
    ReserveCall { nonce: Some(Nonce::parse(b"n2").unwrap()), ..call }
}

/// A forwarded call can wait in queues for all of its time. Its grant would reach no one, and the key would be held.
#[tokio::test]
async fn a_call_whose_timeout_has_passed_is_not_granted() {
    let node = Fixture::sole_voter().await;
    let (keys, passed) = (node.region.keys(), clock::monotonic());
    token(&keys.reserve(&ReserveCall { lease_ms: Some(500), ..reserve("a") }, test_deadline()).await.unwrap().outcome);
    let has_lapsed = || first(&node).group.record(&key("a")).unwrap()?.active_grant().is_none().then_some(());
    clock::wait_until(&first(&node).slot.watchers.applied, test_deadline(), has_lapsed).await.unwrap();
    let claim = ClaimCall {
        key: key("a"),
        worker: "w".into(),
        nonce: None,
        include_released: false,
        lease_ms: Some(60_000),
        received: passed,
    };
    for failure in
        [keys.claim(&claim, passed).await.unwrap_err(), keys.reserve(&reserve("b"), passed).await.unwrap_err()]
    {
        assert!(!indefinite(&failure) && failure.to_string().contains("timeout has passed"), "{failure}");
    }
    assert!(matches!(keys.claim(&claim, test_deadline()).await.unwrap().outcome, ClaimOutcome::Claimed(_)));
}

/// As many calls as a tenant has room for wait for one key. Calls that need not wait are not affected, further ones
/// that would have to wait get the current state at once, and another tenant has room to wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_wait_take_no_room_from_those_that_do_not() {
    let node = Fixture::sole_voter().await;
    complete(&node, &reserve("done")).await;
    node.region.keys().reserve(&reserve("running"), test_deadline()).await.unwrap();
    node.region.keys().reserve(&of_another("running"), test_deadline()).await.unwrap();
    let with_wait = |call| ReserveCall { wait: Duration::from_secs(600), ..other_nonce(call) };
    let wait = with_wait(reserve("running"));
    let region = &node.region;
    let mut waiting: FuturesUnordered<_> =
        (0..limits::MAX_WAITERS).map(|_| region.keys().reserve(&wait, test_deadline())).collect();
    let share = limits::MAX_WAITERS - limits::MAX_WAITERS / (limits::TENANT_SHARE_FACTOR + 1);
    let mut returned = Vec::new();
    while returned.len() < limits::MAX_WAITERS - share {
        returned.push(waiting.next().await.unwrap().unwrap().outcome);
    }
    let in_progress = |outcome: &ReserveOutcome| matches!(outcome, ReserveOutcome::InProgress { .. });
    assert!(returned.iter().all(in_progress), "calls without a place to wait get the current state");
    let other = with_wait(of_another("running"));
    let mut other = std::pin::pin!(region.keys().reserve(&other, test_deadline()));
    let short = Duration::from_millis(300);
    assert!(tokio::time::timeout(short, &mut other).await.is_err(), "another tenant's call waits");
    assert!(tokio::time::timeout(short, waiting.next()).await.is_err(), "and so do those that have a place");
    let replay = region.keys().reserve(&with_wait(reserve("done")), test_deadline()).await.unwrap().outcome;
    assert!(matches!(replay, ReserveOutcome::Replay(_)), "{replay:?}");
    let granted = region.keys().reserve(&with_wait(reserve("new")), test_deadline()).await.unwrap().outcome;
    assert!(matches!(granted, ReserveOutcome::Granted(_)), "{granted:?}");
}

#[tokio::test]
async fn a_tenant_that_holds_many_keys_leaves_room_for_others() {
    let node = Fixture::sole_voter().await;
    for number in 0..8 {
        node.region.keys().reserve(&reserve(&format!("a{number}")), test_deadline()).await.unwrap();
    }
    let may = |call: &ReserveCall, most| leader(&node).grant_leases.has_room(&call.key.tenant, most);
    assert!(may(&reserve("b"), 11) && !may(&reserve("b"), 10), "eight are four times what is free of ten");
    assert!(may(&of_another("b"), 10) && may(&of_another("b"), 9) && !may(&of_another("b"), 8));
    let back = ReleaseCall(GrantCall { key: key("a0"), token: token_of(&node, "a0").await });
    node.region.keys().release(&back, test_deadline()).await.unwrap();
    assert!(may(&reserve("b"), 10), "a released key is not in progress any more");
}

async fn token_of(node: &Fixture, name: &str) -> String {
    token(&node.region.keys().reserve(&reserve(name), test_deadline()).await.unwrap().outcome)
}

/// Policy files that a later version accepted, and that this one cannot parse.
#[tokio::test]
async fn policies_that_cannot_be_read_refuse_new_grants_and_no_replay() {
    let node = Fixture::sole_voter().await;
    complete(&node, &reserve("done")).await;
    let source = PolicySource { name: "later.toml".to_owned(), text: "promise = \"of a later version\"".to_owned() };
    let kind = cluster_config::ConfigChange::SetPolicies { expected: 0, sources: vec![source], policies: Vec::new() };
    let signature = cluster_config::Signature { actor: "ada".into(), reason: "a test".into() };
    first(&node).propose_config(cluster_config::ConfigCommand { signature, kind }).await.unwrap();
    let read = node.region.config().with_effective_policy(&key("done").tenant, &reserve("done").endpoint, |_, _| ());
    assert!(read.is_err(), "this version cannot parse them");
    let outcome = async |call| node.region.keys().reserve(&call, test_deadline()).await.map(|placed| placed.outcome);
    let replay = outcome(reserve("done")).await;
    assert!(matches!(replay, Ok(ReserveOutcome::Replay(_))), "{replay:?}");
    let other = ReserveCall { fingerprint: fingerprint(8), ..reserve("done") };
    assert_eq!(outcome(other).await, Ok(ReserveOutcome::Mismatch));
    let refused = outcome(reserve("new")).await;
    let definite = matches!(&refused, Err(Failure::Unavailable { certainty: Certainty::Definite, cause })
        if cause.to_string().contains("revision"));
    assert!(definite, "{refused:?}");
}

/// After a crash, until the last decisions are applied again: they may have made the endpoint critical.
#[tokio::test]
async fn a_node_that_knows_less_than_before_it_started_grants_no_new_key() {
    let node = Fixture::sole_voter().await;
    complete(&node, &reserve("done")).await;
    first(&node).group.simulate_crash();
    let outcome = async |call| node.region.keys().reserve(&call, test_deadline()).await.map(|placed| placed.outcome);
    let replay = outcome(reserve("done")).await;
    assert!(matches!(replay, Ok(ReserveOutcome::Replay(_))), "{replay:?}");
    let refused = outcome(reserve("new")).await;
    let definite = matches!(&refused, Err(Failure::Unavailable { certainty: Certainty::Definite, cause })
        if cause.to_string().contains("policies"));
    assert!(definite, "{refused:?}");
}

#[tokio::test]
async fn a_full_queue_refuses_an_operation_and_commits_those_before_it() {
    let node = Fixture::sole_voter_of(1).await;
    let group = &first(&node).group;
    // This task does not yield, so the queue only grows.
    let mut accepted = Vec::new();
    let refusal = loop {
        let mut proposal = Box::pin(group.propose(LogOperation::Tick));
        match futures_util::FutureExt::now_or_never(&mut proposal) {
            Some(outcome) => break outcome,
            None => accepted.push(proposal),
        }
        assert!(accepted.len() <= limits::MAX_QUEUED_OPERATIONS);
    };
    assert_eq!(refusal, Err(crate::consensus::raft::ProposeError::Overloaded));
    assert_eq!(group.gauges().queued_operations, limits::MAX_QUEUED_OPERATIONS);
    futures_util::future::try_join_all(accepted).await.unwrap();
}
