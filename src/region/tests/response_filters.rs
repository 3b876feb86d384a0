//! What a policy omits of a response is not stored, by a completion or by a verdict.

use super::*;
use crate::region::calls::{OperatorVerdict, ResolveCall};
use crate::rules::cluster_config::ConfigChange;
use crate::rules::cluster_config::command::PolicySource;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::reservation::command::CommandKind;
use crate::rules::reservation::reply::CompletionResult;

const POLICY: &str = "[policy.a]\nendpoints = [\"default\"]\nseverity = \"critical\"\n\
                      response = { leave_out = [\"/name\"], leave_out_headers = [\"X-Name\"] }\n";

async fn node_with_policy() -> Fixture {
    let node = Fixture::sole_voter().await;
    let sources = vec![PolicySource { name: "a.toml".to_owned(), text: POLICY.to_owned() }];
    for kind in [
        ConfigChange::SetVersion(ClusterVersion::NEWEST),
        ConfigChange::SetPolicies { expected: 0, sources, policies: Vec::new() },
    ] {
        let signature = cluster_config::Signature { actor: "ada".into(), reason: "a test".into() };
        first(&node).propose_config(cluster_config::ConfigCommand { signature, kind }).await.unwrap();
    }
    node
}

/// The fixture's response, with a marker in the body and in a header.
fn marked() -> Envelope {
    let mut marked = Envelope { body: r#"{"name":"marker"}"#.into(), ..envelope() };
    marked.headers.push(("x-name".into(), "marker".into()));
    marked
}

async fn completion(node: &Fixture, call: ReserveCall) -> CompleteCall {
    let token = token(&node.region.keys().reserve(&call, test_deadline()).await.unwrap().outcome);
    CompleteCall { key: call.key, token, envelope: marked(), retention_ms: None, claims: None }
}

fn assert_stored(node: &Fixture, name: &str, expected: &Envelope) {
    let answer = first(node).group.record(&key(name)).unwrap().unwrap().answer.unwrap();
    assert_eq!(answer.envelope, codec::record::encode_envelope(&expected.to_stored()).1, "{name}");
}

#[tokio::test]
async fn a_completion_stores_no_marker_also_after_a_crash() {
    let node = node_with_policy().await;
    let (before, after) = (completion(&node, reserve("a")).await, completion(&node, reserve("b")).await);
    let other =
        completion(&node, ReserveCall { endpoint: EndpointName::parse("other").unwrap(), ..reserve("c") }).await;
    let keys = node.region.keys();
    for expected in [CompletionResult::Answer, CompletionResult::Repeated] {
        assert_eq!(keys.complete(&before, test_deadline()).await.unwrap().outcome.recorded, expected);
    }
    let retry = keys.reserve(&reserve("a"), test_deadline()).await.unwrap().outcome;
    assert!(matches!(&retry, ReserveOutcome::Replay(replay) if replay.envelope == envelope()), "{retry:?}");
    keys.complete(&other, test_deadline()).await.unwrap();
    assert_stored(&node, "c", &marked());
    first(&node).group.simulate_crash();
    keys.complete(&after, test_deadline()).await.unwrap();
    assert_stored(&node, "b", &envelope());
}

#[tokio::test]
async fn a_completion_that_is_sent_again_after_a_change_of_the_filter_is_the_same() {
    let node = node_with_policy().await;
    let call = completion(&node, reserve("a")).await;
    node.region.keys().complete(&call, test_deadline()).await.unwrap();
    let kind = ConfigChange::SetPolicies { expected: 1, sources: Vec::new(), policies: Vec::new() };
    let command = cluster_config::ConfigCommand { signature: cluster_config::Signature::default(), kind };
    assert_eq!(first(&node).propose_config(command).await, Ok(cluster_config::ConfigReply::Policies { revision: 2 }));
    let again = node.region.keys().complete(&call, test_deadline()).await.unwrap();
    assert_eq!(again.outcome.recorded, CompletionResult::Repeated);
}

#[tokio::test]
async fn a_verdict_stores_no_marker() {
    let node = node_with_policy().await;
    completion(&node, reserve("a")).await;
    let Grant { token: fencing, lease_revision, .. } = grant_of(&node, "a");
    let lapse = CommandKind::Lapse { token: fencing, lease_revision };
    call_in(&node, &leader(&node)).propose(&key("a"), lapse, bytes::Bytes::new()).await.unwrap();
    let verdict = OperatorVerdict::Executed(marked());
    let call =
        ResolveCall { key: key("a"), fencing, verdict, actor: "ada".into(), reason: "a test".into(), corrects: None };
    node.region.keys().resolve(&call, test_deadline()).await.unwrap();
    assert_stored(&node, "a", &envelope());
}

/// Both nodes have the same cluster key, and only the first has the policy.
#[tokio::test]
async fn a_completion_is_refused_until_the_policies_of_its_grant_are_recovered() {
    let (granting, crashed) = (node_with_policy().await, Fixture::sole_voter().await);
    let call = completion(&granting, reserve("a")).await;
    first(&crashed).group.simulate_crash();
    let refused = crashed.region.keys().complete(&call, test_deadline()).await.err();
    assert_eq!(refused, Some(Cause::NotApplied("the policies of this grant".to_owned()).definite()));
}
