use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use holdfast_client::proto::v1::reserve_response::Outcome;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::{
    self, checkpoint_response, claim_response, complete_response, extend_response, release_response, resolve_response,
};

use super::*;
use crate::base::ids::{Epoch, FencingToken, Fingerprint};
use crate::base::peer_proto::v1::ForwardCall;
use crate::region::calls::{
    CheckpointCall, ClaimCall, CompleteCall, ExtendCall, GrantCall, LookupCall, OperatorVerdict, ReleaseCall,
    ReserveCall, ResolveCall,
};
use crate::region::fixture::{
    Fixture, LEADER, complete_operation, envelope, fingerprint, grant_operation, key, open_operation, reserve,
    test_deadline,
};
use crate::router::admin_calls::{AcceptClockCall, RotateCall};
use crate::router::call::Call;
use crate::router::proto_convert;
use crate::rules::reservation::record::Checkpoint;

/// Returns the answers to calls on one stream.
async fn answers(node: &Fixture, calls: Vec<ForwardCall>) -> Vec<ForwardAnswer> {
    let requests = stream::iter([Ok(ForwardRequest { calls, abandoned: Vec::new() })]);
    let replies: Vec<_> = serve_forwarded_calls(Arc::clone(&node.region), requests).collect().await;
    replies.into_iter().flat_map(|reply| reply.unwrap().answers).collect()
}

async fn forward<C: Call>(node: &Fixture, call: &C) -> ForwardAnswer {
    let mut message = call.to_message();
    if let Some(call) = &mut message.call {
        (call.id, call.timeout_ms) = (9, 20_000);
    }
    let mut answers = answers(node, vec![message]).await;
    assert_eq!(answers.len(), 1);
    let answer = answers.remove(0);
    assert_eq!(answer.answer.as_ref().map(|answer| answer.id), Some(9));
    answer
}

/// Forwards a call, and reads its answer as the forwarding node does.
async fn served<C: Call>(node: &Fixture, call: &C) -> C::Answer {
    let answer = forward(node, call).await;
    let text = format!("{answer:?}");
    C::parse_answer(answer).unwrap_or_else(|| panic!("{text}"))
}

fn failure(answer: ForwardAnswer) -> v1::Failure {
    match answer.answer.and_then(|answer| answer.answer) {
        Some(Answer::Failure(failure)) => failure,
        other => panic!("{other:?}"),
    }
}

fn grant(response: v1::ReserveResponse) -> (String, v1::FencingToken) {
    let Some(Outcome::Granted(grant)) = response.outcome else { panic!("{response:?}") };
    (grant.token, grant.fencing.unwrap())
}

fn signature() -> crate::rules::cluster_config::Signature {
    crate::rules::cluster_config::Signature { actor: "ada".into(), reason: "a test".into() }
}

#[tokio::test]
async fn a_late_checkpoint_of_a_saga_is_ignored() {
    let node = Fixture::sole_voter().await;
    let (first, second) = (r#"{"v":1,"input":1,"steps":[]}"#, r#"{"v":1,"input":1,"steps":[{"name":"a"}]}"#);
    let named = GrantCall { key: key("a"), token: grant(served(&node, &reserve("a")).await).0 };
    for data in [first, second, first] {
        let checkpoint = Checkpoint::new("saga:order".into(), data.as_bytes().into());
        let stored = served(&node, &CheckpointCall { grant: named.clone(), checkpoint }).await;
        assert_eq!(stored.outcome, Some(checkpoint_response::Outcome::Checkpointed(v1::Checkpointed {})));
    }
    let record = served(&node, &LookupCall(key("a"))).await.record.unwrap();
    assert_eq!(record.checkpoint.unwrap().data, second);
}

#[tokio::test]
async fn forwarded_calls_on_a_grant_have_the_same_responses_as_local_ones() {
    let node = Fixture::sole_voter().await;
    let (token, fencing) = grant(served(&node, &reserve("a")).await);
    let again = reserve("a").serve(&node.region, test_deadline()).await.unwrap();
    assert_eq!(grant(again), (token.clone(), fencing), "the same request, selection and nonce included");
    let named = GrantCall { key: key("a"), token: token.clone() };
    let checkpoint = Checkpoint::new("half".into(), Box::new([1, 2]));
    let stored = served(&node, &CheckpointCall { grant: named.clone(), checkpoint }).await;
    assert_eq!(stored.outcome, Some(checkpoint_response::Outcome::Checkpointed(v1::Checkpointed {})));
    let extended = served(&node, &ExtendCall { grant: named, lease_ms: 70_000, cause: None, has_ended: false }).await;
    assert_eq!(extended.outcome, Some(extend_response::Outcome::Extended(v1::Extended { lease_ms: 70_000 })));
    let found = served(&node, &LookupCall(key("a"))).await;
    assert_eq!(found, LookupCall(key("a")).serve(&node.region, test_deadline()).await.unwrap());
    let checkpoint = v1::CheckpointData { name: "half".into(), data: vec![1, 2].into() };
    assert_eq!(found.record.unwrap().checkpoint, Some(checkpoint));

    let complete =
        CompleteCall { key: key("a"), token, envelope: envelope(), retention_ms: Some(90_000), claims: None };
    for recorded in [v1::Recorded::Answer, v1::Recorded::Repeated] {
        let complete_response::Outcome::Completed(completed) = served(&node, &complete).await.outcome.unwrap();
        assert_eq!(completed.recorded(), recorded);
    }
    let replay = served(&node, &reserve("a")).await;
    assert_eq!(replay, reserve("a").serve(&node.region, test_deadline()).await.unwrap());
    let place = replay.epoch.unwrap();
    assert_eq!((place.position > 0, place.leader), (true, 1));
    let Some(Outcome::Replay(stored)) = replay.outcome else { panic!("{:?}", replay.outcome) };
    assert_eq!(stored.envelope, Some(proto_convert::envelope(envelope())));
    let found = served(&node, &LookupCall(key("a"))).await;
    assert_eq!(found, LookupCall(key("a")).serve(&node.region, test_deadline()).await.unwrap());
    assert_eq!(served(&node, &LookupCall(key("never"))).await.record, None);
}

#[tokio::test]
async fn every_other_outcome_is_returned() {
    let node = Fixture::sole_voter().await;
    let (token, fencing) = grant(served(&node, &reserve("a")).await);
    let other = ReserveCall { fingerprint: fingerprint(9), ..reserve("a") };
    assert_eq!(served(&node, &other).await.outcome, Some(Outcome::Mismatch(v1::Mismatch {})));
    let second = ReserveCall { nonce: None, ..reserve("a") };
    assert!(matches!(served(&node, &second).await.outcome, Some(Outcome::InProgress(_))));
    let received = clock::monotonic();
    let claim =
        ClaimCall { key: key("a"), worker: "w".into(), nonce: None, include_released: false, lease_ms: None, received };
    let in_progress = i32::from(v1::KeyState::Held);
    let not_claimable = claim_response::Outcome::NotClaimable(v1::NotClaimable { state: in_progress });
    assert_eq!(served(&node, &claim).await.outcome, Some(not_claimable));
    let (actor, reason) = ("ada".to_owned(), "looked".to_owned());
    let fencing = FencingToken { epoch: Epoch(fencing.epoch), sequence: fencing.sequence };
    let resolve = ResolveCall {
        key: key("a"),
        fencing,
        verdict: OperatorVerdict::Executed(envelope()),
        actor,
        reason,
        corrects: None,
    };
    let stale = resolve_response::Outcome::StaleToken(v1::StaleToken { state: in_progress });
    assert_eq!(served(&node, &resolve).await.outcome, Some(stale));
    let release = ReleaseCall(GrantCall { key: key("a"), token });
    assert_eq!(served(&node, &release).await.outcome, Some(release_response::Outcome::Released(v1::Released {})));
    assert_eq!(served(&node, &reserve("b")).await.epoch.unwrap().partition, 0);
    assert_eq!(served(&node, &RotateCall { signature: signature(), end_running: false }).await, 2);
    assert!(served(&node, &AcceptClockCall(crate::base::ids::PartitionId(0), signature())).await.unix_ms() > 0);
}

#[tokio::test]
async fn a_forwarding_node_gets_the_fingerprint_method_of_a_key() {
    let node = Fixture::sole_voter().await;
    served(&node, &reserve("a")).await;
    let granted = fingerprint(7);
    for (version, selection) in [(1, 2), (0, 0), (2, 1)] {
        let fingerprint = Fingerprint { version, selection, ..granted.clone() };
        let answer = forward(&node, &ReserveCall { fingerprint, ..reserve("a") }).await;
        let method = answer.other_method.map(|method| (method.version, method.selection));
        assert_eq!(method, Some((granted.version, granted.selection)));
    }
}

#[tokio::test]
async fn a_failure_is_definite_or_indefinite() {
    let node = Fixture::sole_voter().await;
    let release = ReleaseCall(GrantCall { key: key("a"), token: "1.1.none".into() });
    let failed = failure(forward(&node, &release).await);
    assert_eq!((failed.code.as_str(), failed.definite, failed.retry_after_ms), ("token-invalid", true, 0));
    let failed = failure(forward(&node, &AcceptClockCall(crate::base::ids::PartitionId(900), signature())).await);
    assert!(!failed.definite, "{failed:?}");
    let failed = answers(&node, vec![ForwardCall::default()]).await.remove(0);
    assert_eq!(failure(failed).code, "input-invalid");
}

#[tokio::test]
async fn a_follower_names_the_leader_and_forwards_nothing() {
    let node = Fixture::follower(vec![open_operation(), grant_operation("done"), complete_operation("done")]).await;
    let leader = |answer: ForwardAnswer| answer.not_leader.map(|not| not.leader_node_id);
    assert_eq!(leader(forward(&node, &reserve("a")).await), Some(LEADER));
    assert_eq!(leader(forward(&node, &LookupCall(key("done"))).await), Some(LEADER));
    assert_eq!(leader(forward(&node, &RotateCall { signature: signature(), end_running: false }).await), Some(LEADER));
    let replay = served(&node, &reserve("done")).await;
    assert!(matches!(replay.outcome, Some(Outcome::Replay(_))), "it replays completions that it has applied");
}

#[tokio::test]
async fn many_calls_are_served_at_a_time_and_the_stream_ends_with_the_last_answer() {
    let node = Fixture::sole_voter().await;
    let (token, _) = grant(served(&node, &reserve("running")).await);
    // One call waits for the key in progress, and must not delay the others.
    let waits = ReserveCall { nonce: None, wait: Duration::from_secs(60), ..reserve("running") };
    // Resends get their grant again. So many new keys could be refused on a slow machine.
    let mut calls = vec![reserve("running").to_message(); 600];
    calls.insert(0, waits.to_message());
    for (id, call) in (1..).zip(&mut calls) {
        if let Some(call) = &mut call.call {
            call.id = id;
        }
    }
    let replies = serve_forwarded_calls(
        Arc::clone(&node.region),
        stream::iter([Ok(ForwardRequest { calls, abandoned: Vec::new() })]),
    );
    let mut replies = std::pin::pin!(replies.flat_map(|reply| stream::iter(reply.unwrap().answers)));
    let answers: Vec<_> = replies.as_mut().take(600).collect().await;
    served(&node, &CompleteCall { key: key("running"), token, envelope: envelope(), retention_ms: None, claims: None })
        .await;
    let rest: Vec<_> = replies.map(|last| last.answer.unwrap().id).collect().await;
    assert_eq!(rest, [1], "the waiting call is answered last");
    let granted = |answer: &&ForwardAnswer| match answer.answer.as_ref().and_then(|answer| answer.answer.as_ref()) {
        Some(Answer::Reserve(response)) => matches!(response.outcome, Some(Outcome::Granted(_))),
        _ => false,
    };
    assert_eq!(answers.iter().filter(granted).count(), 600);
}
