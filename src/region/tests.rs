mod capacity;
mod expansion;
mod positions;
mod response_filters;
mod restore;
mod sweeps;
mod traffic;

use std::sync::Arc;
use std::time::Duration;

use super::calls::{
    CompleteCall, Envelope, ExtendCall, GrantCall, LookupCall, ReleaseCall, ReserveCall, ReserveOutcome,
};
use super::failure::{Cause, Certainty, Failure, InvalidInput};
use super::fixture::{
    Fixture, LEADER, complete_operation, envelope, eu, fingerprint, grant_operation, in_ms, key, local_grant_operation,
    open_operation, reserve, test_deadline,
};
use super::keys::leader_call::LeaderCall;
use super::keys::revalidation::CallTimes;
use super::leader::PartitionLeader;
use super::partition::Partition;
use crate::base::clock;
use crate::base::ids::{EndpointName, Epoch, FencingToken, Fingerprint, Nonce};
use crate::base::limits;
use crate::base::telemetry::metrics::{self, Page};
use crate::base::time::LogTime;
use crate::rules::cluster_config;
use crate::rules::cluster_config::command::{LimitChanges, TenantLimits};
use crate::rules::multi_region::attempt::{GrantScope, LOCAL_EPOCH};
use crate::rules::multi_region::placement::Placement;
use crate::rules::reservation::record::Homing;
use crate::rules::reservation::record::{Record, RecordState};
use crate::rules::reservation::reply::Grant;
use crate::storage::codec::batch::LogOperation;
use crate::storage::codec::token::ClusterKey;
use crate::storage::codec::{self, pb};

fn first(fixture: &Fixture) -> &Partition {
    fixture.region.partitions.first().unwrap()
}

fn leader(fixture: &Fixture) -> Arc<PartitionLeader> {
    first(fixture).slot.leader().unwrap()
}

fn token(outcome: &ReserveOutcome) -> String {
    let ReserveOutcome::Granted(grant) = outcome else { panic!("{outcome:?}") };
    grant.token.clone()
}

fn indefinite(failure: &Failure) -> bool {
    matches!(failure, Failure::Unavailable { certainty: Certainty::Indefinite, .. })
}

/// The running grant of a key, as it was decided.
fn grant_of(fixture: &Fixture, name: &str) -> Grant {
    let record: Record = first(fixture).group.record(&key(name)).unwrap().unwrap();
    let holding = record.active_grant().unwrap();
    Grant {
        token: holding.token,
        holds: record.terms.on_lapse == crate::rules::reservation::record::OnLapse::Hold,
        lease_ms: holding.lease_ms,
        lease_revision: holding.lease_revision,
        attempt: 1,
        checkpoint: None,
        possible_duplicate: false,
        repeated: false,
        fingerprint: fingerprint(7),
        endpoint: record.endpoint,
        policy_revision: 0,
    }
}

/// The placement of the tests' keys.
fn in_eu() -> Placement {
    Placement::fixed(eu().home(), &key("any"), Homing::Implied)
}

/// A call on the home's keys in a term.
fn call_in<'a>(fixture: &'a Fixture, leader: &Arc<PartitionLeader>) -> LeaderCall<'a> {
    LeaderCall::internal(first(fixture), leader, in_eu(), GrantScope::Epoch(Epoch::FIRST))
}

#[tokio::test]
async fn a_local_grant_needs_no_open_epoch_and_has_a_stream_of_its_own() {
    let fixture = Fixture::follower(vec![local_grant_operation("a")]).await;
    let group = &first(&fixture).group;
    let record = group.record(&key("a")).unwrap().unwrap();
    assert_eq!(record.last_token(), Some(FencingToken { epoch: LOCAL_EPOCH, sequence: 1 }));
    let own = group.regional_home(&eu().home());
    assert_eq!((own.open, own.streams.len(), own.local.map(|written| written.next)), (None, 0, Some(2)));
    assert_eq!(group.store().outbox(&eu().home(), LOCAL_EPOCH, 1, 9).unwrap().len(), 1, "it is kept for other regions");
}

#[test]
fn a_failure_after_a_change_is_indefinite() {
    let failed = Cause::NoHomeLease(eu().home()).definite();
    assert!(matches!(failed.into_indefinite(), Failure::Unavailable { certainty: Certainty::Indefinite, .. }));
}

#[tokio::test]
async fn a_leader_that_has_just_started_looks_for_the_cluster_key_itself() {
    let node = Fixture::sole_voter().await;
    node.region.keys.tokens.update_keys(&[]);
    token(&node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap().outcome);
}

/// The client counts from when it sent the call. If the wait were not added, nothing would be left of a grant that
/// comes after longer than its lease.
#[tokio::test]
async fn a_call_that_waited_longer_than_its_lease_gets_a_whole_one() {
    let node = Fixture::sole_voter().await;
    let short = ReserveCall { lease_ms: Some(500), ..reserve("a") };
    token(&node.region.keys().reserve(&short, test_deadline()).await.unwrap().outcome);
    let received = clock::monotonic();
    let second = Nonce::parse(b"n2").unwrap();
    let waiting = ReserveCall { nonce: Some(second), wait: Duration::from_secs(20), received, ..short };
    let outcome = node.region.keys().reserve(&waiting, test_deadline()).await.unwrap().outcome;
    let returned = clock::monotonic();
    let ReserveOutcome::Granted(grant) = outcome else { panic!("{outcome:?}") };
    assert_eq!(grant.start_within_ms, grant.finish_within_ms);
    assert_eq!(grant.lease_ms, 500, "the lease itself, however long the call waited");
    let until = received.plus(Duration::from_millis(u64::from(grant.start_within_ms)));
    // It was granted when the first lease had expired, at least 500 ms after the first grant.
    assert!(until > received.plus(Duration::from_millis(500)), "{grant:?}");
    assert!(until <= returned.plus(Duration::from_millis(500)), "never longer than the lease: {grant:?}");
}

#[tokio::test]
async fn a_comparison_grants_a_key_only_while_it_is_bound_to_a_request() {
    let node = Fixture::sole_voter().await;
    let compares = |name: &str| ReserveCall { only_compares: true, nonce: None, ..reserve(name) };
    let is_refused = async |name: &str| {
        matches!(node.region.keys().reserve(&compares(name), test_deadline()).await, Err(Failure::OtherMethod(_)))
    };
    assert!(is_refused("a").await, "no request has had the key");

    let granted = token(&node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap().outcome);
    let retry = node.region.keys().reserve(&compares("a"), test_deadline()).await.unwrap().outcome;
    assert!(matches!(retry, ReserveOutcome::InProgress { .. }), "{retry:?}");
    let release = ReleaseCall(GrantCall { key: key("a"), token: granted });
    node.region.keys().release(&release, test_deadline()).await.unwrap();
    assert!(is_refused("a").await, "the request was not executed");

    let short = ReserveCall { lease_ms: Some(1_000), ..reserve("b") };
    token(&node.region.keys().reserve(&short, test_deadline()).await.unwrap().outcome);
    let next = ReserveCall { wait: Duration::from_secs(20), received: clock::monotonic(), ..compares("b") };
    let outcome = node.region.keys().reserve(&next, test_deadline()).await.unwrap().outcome;
    assert!(matches!(&outcome, ReserveOutcome::Granted(grant) if grant.possible_duplicate), "{outcome:?}");
}

#[tokio::test]
async fn a_single_node_serves_and_returns_its_position() {
    let node = Fixture::sole_voter().await;
    let placed = node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap();
    let call = CompleteCall {
        key: key("a"),
        token: token(&placed.outcome),
        envelope: envelope(),
        retention_ms: None,
        claims: None,
    };
    let completed = node.region.keys().complete(&call, test_deadline()).await.unwrap();
    assert!(completed.location.position > placed.location.position);
    assert_eq!(completed.location.leader, Some(1));
    let seen_position = Some(completed.location.position);
    let replay =
        node.region.keys().reserve(&ReserveCall { seen_position, ..reserve("a") }, test_deadline()).await.unwrap();
    assert!(matches!(&replay.outcome, ReserveOutcome::Replay(replay) if replay.envelope == envelope()));
    let found = node.region.keys().lookup(&LookupCall(key("a")), test_deadline()).await.unwrap().outcome.unwrap();
    assert_eq!((found.state, found.envelope), (RecordState::Completed, Some(envelope())));
    assert_eq!(node.region.health().problems(), None);
}

/// One entry decides both: when the second grant is revalidated, the first holder's completion is the answer.
#[tokio::test]
async fn a_grant_that_an_earlier_holder_has_overtaken_is_answered_with_the_outcome() {
    let node = Fixture::sole_voter().await;
    let first = token(&node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap().outcome);
    let grant = GrantCall { key: key("a"), token: first.clone() };
    node.region.keys().release(&ReleaseCall(grant), test_deadline()).await.unwrap();
    let second = ReserveCall { nonce: Some(Nonce::parse(b"n2").unwrap()), ..reserve("a") };
    let outcome = CompleteCall { key: key("a"), token: first, envelope: envelope(), retention_ms: None, claims: None };
    let (answered, completed) = tokio::join!(
        node.region.keys().reserve(&second, test_deadline()),
        node.region.keys().complete(&outcome, test_deadline())
    );
    completed.unwrap();
    let answered = answered.unwrap().outcome;
    assert!(matches!(&answered, ReserveOutcome::Replay(replay) if replay.envelope == envelope()), "{answered:?}");
}

fn times(now: clock::Monotonic) -> CallTimes {
    CallTimes { received: now, led_at: now, until: now }
}

#[tokio::test]
async fn a_grant_is_not_answered_in_another_term_than_it_was_proposed_in() {
    let node = Fixture::sole_voter().await;
    node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap();
    let (grant, now) = (grant_of(&node, "a"), clock::monotonic());
    let same = call_in(&node, &leader(&node)).revalidate(&key("a"), &[], &grant, times(now)).await;
    assert!(same.is_ok(), "{same:?}");
    let earlier = call_in(&node, &PartitionLeader::new(leader(&node).term - 1));
    let failure = earlier.revalidate(&key("a"), &[], &grant, times(now)).await.unwrap_err();
    assert!(indefinite(&failure), "proposed in an earlier term: {failure:?}");
    let current = call_in(&node, &leader(&node));
    first(&node).slot.end(&current.leader);
    let failure = current.revalidate(&key("a"), &[], &grant, times(now)).await.unwrap_err();
    assert!(indefinite(&failure), "committed, but this node serves no longer: {failure:?}");
}

#[tokio::test]
async fn a_follower_never_confirms_a_grant_that_it_has_applied() {
    let node = Fixture::follower(vec![open_operation(), grant_operation("a")]).await;
    assert_eq!(first(&node).keys_in_progress(), 0, "a follower tracks no leases");
    let deposed = call_in(&node, &PartitionLeader::new(5));
    let failure = deposed.revalidate(&key("a"), &[], &grant_of(&node, "a"), times(test_deadline())).await;
    assert!(indefinite(&failure.unwrap_err()));
}

#[tokio::test]
async fn a_waiting_call_ends_when_this_node_stops_serving() {
    let node = Fixture::sole_voter().await;
    node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap();
    let wait = Duration::from_secs(30);
    let another = Some(Nonce::parse(b"n2").unwrap());
    let call = ReserveCall { nonce: another, wait, ..reserve("a") };
    let waiting = node.region.keys().reserve(&call, test_deadline());
    let served = leader(&node);
    let closing = async {
        // The call waits on the notifier once it has read the key, so it is notified until it ends.
        loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
            first(&node).slot.end(&served);
        }
    };
    let ended = tokio::select! {
        ended = waiting => ended,
        () = closing => panic!("the call never ends"),
        () = tokio::time::sleep(Duration::from_secs(20)) => panic!("the call still waits"),
    };
    assert!(matches!(ended, Err(Failure::NotLeader { .. } | Failure::Unavailable { .. })), "{ended:?}");
    assert!(!ended.is_err_and(|failure| indefinite(&failure)), "nothing was proposed");
}

#[tokio::test]
async fn a_call_waits_for_a_leader_that_is_starting() {
    let node = Fixture::sole_voter().await;
    let led = leader(&node).term;
    first(&node).slot.end(&leader(&node));
    let failure = node.region.keys().reserve(&reserve("a"), in_ms(30)).await.unwrap_err();
    assert!(matches!(failure, Failure::Unavailable { certainty: Certainty::Definite, .. }), "{failure:?}");
    let call = reserve("a");
    let (granted, ()) = tokio::join!(node.region.keys().reserve(&call, test_deadline()), async {
        tokio::task::yield_now().await;
        first(&node).slot.serve(&PartitionLeader::new(led));
    });
    assert!(matches!(granted.unwrap().outcome, ReserveOutcome::Granted(_)));
}

#[tokio::test]
async fn a_follower_replays_what_is_completed_if_the_caller_has_not_seen_more() {
    let node =
        Fixture::follower(vec![open_operation(), grant_operation("a"), complete_operation("a"), grant_operation("b")])
            .await;
    let placed = node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap();
    assert!(matches!(&placed.outcome, ReserveOutcome::Replay(replay) if replay.envelope == envelope()));
    assert_eq!((placed.location.position, placed.location.leader), (1, Some(LEADER)));
    let other = ReserveCall { fingerprint: fingerprint(8), seen_position: Some(1), ..reserve("a") };
    assert_eq!(node.region.keys().reserve(&other, test_deadline()).await.unwrap().outcome, ReserveOutcome::Mismatch);

    let not_leader = Err(Failure::NotLeader { leader: Some(LEADER) });
    let ahead = ReserveCall { seen_position: Some(2), ..reserve("a") };
    assert_eq!(
        node.region.keys().reserve(&ahead, test_deadline()).await,
        not_leader,
        "the caller has seen a later state"
    );
    assert_eq!(
        node.region.keys().reserve(&reserve("b"), test_deadline()).await,
        not_leader,
        "in progress: only the leader knows for how long"
    );
    assert_eq!(node.region.keys().reserve(&reserve("c"), test_deadline()).await, not_leader, "absent here");
    let lookup = node.region.keys().lookup(&LookupCall(key("a")), test_deadline()).await;
    assert_eq!(lookup.unwrap_err(), Failure::NotLeader { leader: Some(LEADER) });
    let grant = GrantCall { key: key("b"), token: "1.1.x".into() };
    let extend = node
        .region
        .keys()
        .extend(&ExtendCall { grant: grant.clone(), lease_ms: 100, cause: None, has_ended: false }, test_deadline())
        .await;
    assert_eq!(extend.unwrap_err(), Failure::NotLeader { leader: Some(LEADER) }, "a follower does not verify tokens");
}

/// A client that did not receive the outcome of a rotation requests it again.
#[tokio::test]
async fn a_repeated_rotation_keeps_the_tokens_of_running_grants_valid() {
    let node = Fixture::sole_voter().await;
    let placed = node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap();
    let grant = GrantCall { key: key("a"), token: token(&placed.outcome) };
    let extend = ExtendCall { grant, lease_ms: 60_000, cause: None, has_ended: false };
    let rotate = async |end_running| {
        node.region
            .admin()
            .rotate_cluster_key(&cluster_config::Signature::default(), end_running, test_deadline())
            .await
    };
    assert_eq!(rotate(false).await, Ok(2));
    let again = rotate(false).await;
    assert!(matches!(again, Err(Failure::Invalid(InvalidInput::ClusterKeyIsNew { .. }))), "{again:?}");
    assert!(
        node.region.keys().extend(&extend, test_deadline()).await.is_ok(),
        "the token is valid for as long as the grant can run"
    );
    assert_eq!(rotate(true).await, Ok(3), "an operator replaces a leaked key");
    let extended = node.region.keys().extend(&extend, test_deadline()).await;
    assert!(matches!(extended, Err(Failure::Invalid(InvalidInput::Token(_)))), "{extended:?}");
}

#[tokio::test]
async fn only_a_node_with_every_cluster_key_calls_a_token_invalid() {
    let node = Fixture::sole_voter().await;
    let placed = node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap();
    let release = ReleaseCall(GrantCall { key: key("a"), token: token(&placed.outcome) });
    // As if the cluster key were newer than those that this node has applied.
    node.region.keys.tokens.update_keys(&[ClusterKey { id: 0, secret: [1; 32], created_at: LogTime::default() }]);
    let verified = node.region.keys().release(&release, test_deadline()).await;
    assert!(verified.is_ok(), "the applied cluster keys are read first: {verified:?}");

    let ahead = super::keys::token_signer::TokenSigner::default();
    ahead.update_keys(&[ClusterKey { id: 9, secret: [1; 32], created_at: LogTime::default() }]);
    let granting = super::keys::token_signer::GrantLocation {
        home: node.region.config.homes.hashed().first().unwrap(),
        region: &node.region.settings.region,
        partition: crate::base::ids::PartitionId(0),
    };
    node.region.keys().reserve(&reserve("b"), test_deadline()).await.unwrap();
    let text = ahead
        .sign(&key("b"), &grant_of(&node, "b"), (None, crate::rules::ending::AfterFailure::Held), &granting)
        .unwrap();
    let release = ReleaseCall(GrantCall { key: key("b"), token: text });
    let refused = node.region.keys().release(&release, test_deadline()).await.unwrap_err();
    assert!(
        matches!(refused, Failure::Invalid(InvalidInput::Token(_))),
        "it has applied every cluster key: {refused:?}"
    );
}

#[tokio::test]
async fn a_follower_knows_its_leader_and_reports_when_it_is_unreachable() {
    let node = Fixture::follower(vec![open_operation()]).await;
    let topology = node.region.topology();
    assert_eq!(topology.leaders, vec![Some(LEADER)]);
    assert_eq!(topology.nodes.keys().copied().collect::<Vec<_>>(), vec![1, LEADER]);
    let report = node.region.health().problems().unwrap();
    assert!(report.contains("node 2"), "{report}");
    let known = crate::base::peer_proto::v1::Node { node_id: LEADER, peer: "127.0.0.1:9".into(), ..Default::default() };
    node.peers.update_peer(&known);
    node.peers.record_clock(LEADER, clock::wall_unix_ms());
    assert_eq!(node.region.health().problems(), None);
}

#[tokio::test]
async fn what_keys_take_up_is_counted_as_it_would_be_from_the_records() {
    let node = Fixture::sole_voter().await;
    for name in ["a", "b", "c"] {
        let placed = node.region.keys().reserve(&reserve(name), test_deadline()).await.unwrap();
        if name != "c" {
            let token = token(&placed.outcome);
            let call = CompleteCall { key: key(name), token, envelope: envelope(), retention_ms: None, claims: None };
            node.region.keys().complete(&call, test_deadline()).await.unwrap();
        }
    }
    let group = &first(&node).group;
    let seen = group.usages(Clone::clone);
    assert_eq!(seen.of_tenant(&key("a").tenant).keys, 3);
    assert!(seen.of_tenant(&key("a").tenant).bytes > 2 * u64::try_from(envelope().body.len()).unwrap());
    assert_eq!(group.store().usages().unwrap(), seen, "as it is stored");
    assert_eq!(group.store().count_usages().unwrap(), seen, "the same as a count over all records");
}

#[tokio::test]
async fn a_response_of_two_attempts_is_stored_and_counted_once() {
    let node = Fixture::sole_voter().await;
    let first_token = token(&node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap().outcome);
    let back = ReleaseCall(GrantCall { key: key("a"), token: first_token.clone() });
    node.region.keys().release(&back, test_deadline()).await.unwrap();
    let second_token = token(&node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap().outcome);
    let response = Envelope { body: vec![7; 10_000].into(), ..envelope() };
    let bytes = || first(&node).group.usages(|usages| usages.of_tenant(&key("a").tenant).bytes);
    for token in [second_token, first_token] {
        let call = CompleteCall { key: key("a"), token, envelope: response.clone(), retention_ms: None, claims: None };
        node.region.keys().complete(&call, test_deadline()).await.unwrap();
    }
    assert!((10_000..12_000).contains(&bytes()), "{}", bytes());
}

#[tokio::test]
async fn a_state_from_before_usage_was_counted_is_counted_and_nothing_is_left_of_an_earlier_count() {
    let node = Fixture::sole_voter().await;
    node.region.keys().reserve(&reserve("a"), test_deadline()).await.unwrap();
    let group = &first(&node).group;
    let family = group.store().clone();
    let seen = group.usages(Clone::clone);
    // As a version without these counters would have left it: an outdated count, and a state without the mark that they
    // are kept.
    let mut batch = crate::storage::store::GroupBatch::default();
    let gone = EndpointName::parse("gone").unwrap();
    batch.put_usage(&key("a").tenant, &gone, cluster_config::usage::Usage { keys: 9, bytes: 9 });
    let state = family.state().unwrap().unwrap();
    let uncounted = pb::GroupState { usage_counted: false, ..state };
    batch.put_state(|bytes| codec::encode_message_to(&uncounted, bytes));
    family.write(batch).unwrap();
    assert_ne!(family.usages().unwrap(), seen);
    node.region.shutdown().await;
    crate::consensus::state_machine::StateReader::open(family.clone()).unwrap();
    assert_eq!(family.usages().unwrap(), seen);
    assert!(family.state().unwrap().unwrap().usage_counted, "so the next start does not count again");
}

#[tokio::test]
async fn a_leader_that_was_deposed_unknowingly_refuses_no_key_for_a_limit() {
    let tenant = key("a").tenant;
    let signed = |kind| {
        let signature = cluster_config::Signature { actor: "ada".into(), reason: "a test".into() };
        LogOperation::Config(Box::new(cluster_config::ConfigCommand { signature, kind }))
    };
    let none = TenantLimits { max_keys: Some(0), ..TenantLimits::default() };
    let full = cluster_config::ConfigChange::CreateTenant { name: tenant.clone(), home: None, limits: none };
    let closed = cluster_config::ConfigChange::ChangeTenant {
        name: tenant,
        closed: Some(true),
        limits: LimitChanges::default(),
    };
    let rotate = LogOperation::RotateClusterKey { key_id: 1, secret: [7; 32], signature: None };
    for operations in [vec![signed(full.clone())], vec![signed(full), signed(closed)]] {
        let operations = [vec![open_operation(), rotate.clone()], operations].concat();
        let node = Fixture::follower(operations).await;
        node.region.keys.tokens.update_keys(&first(&node).group.state().cluster_keys);
        first(&node).slot.serve(&PartitionLeader::new(1));
        let result = node.region.keys().reserve(&reserve("a"), in_ms(500)).await;
        assert!(matches!(result, Err(Failure::NotLeader { .. })), "only the leader may refuse the key: {result:?}");
    }
}

#[tokio::test]
async fn keys_that_are_reused_for_other_requests_raise_an_alarm() {
    let node = Fixture::sole_voter().await;
    let endpoint = EndpointName::parse("alarms-test").unwrap();
    let call = |name: &str, byte| ReserveCall {
        endpoint: endpoint.clone(),
        fingerprint: fingerprint(byte),
        client_version: "pay/1".to_owned(),
        ..reserve(name)
    };
    let alarms = |name: &str| {
        let mut page = Page::default();
        metrics::write(&mut page);
        let sample = format!("{name}{{tenant=\"acme\",endpoint=\"alarms-test\"}} ");
        let page = page.finish();
        page.lines().find_map(|line| line.strip_prefix(&sample)).map(|count| count.parse::<u64>().unwrap())
    };
    node.region.keys().reserve(&call("a", 1), test_deadline()).await.unwrap();
    for times in 1..=40 {
        let placed = node.region.keys().reserve(&call("a", 2), test_deadline()).await.unwrap();
        assert_eq!(placed.outcome, ReserveOutcome::Mismatch);
        let expected = (times >= 20).then_some(1);
        assert_eq!(alarms("holdfast_modified_replay_alarms_total"), expected, "after {times}");
    }
    assert_eq!(alarms("holdfast_key_storms_total"), Some(0));
}

#[tokio::test]
async fn a_new_key_for_each_retry_raises_an_alarm() {
    let node = Fixture::sole_voter().await;
    let endpoint = EndpointName::parse("storms-test").unwrap();
    for number in 0..1_000 {
        // Each request comes twice, under different keys.
        let call = ReserveCall {
            endpoint: endpoint.clone(),
            fingerprint: Fingerprint { digest: u32::to_be_bytes(number / 2).into(), ..fingerprint(0) },
            ..reserve(&number.to_string())
        };
        let placed = node.region.keys().reserve(&call, test_deadline()).await.unwrap();
        assert!(matches!(placed.outcome, ReserveOutcome::Granted(_)));
    }
    let mut page = Page::default();
    metrics::write(&mut page);
    let sample = "holdfast_key_storms_total{tenant=\"acme\",endpoint=\"storms-test\"} 1\n";
    assert!(page.finish().contains(sample));
}
