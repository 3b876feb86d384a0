//! A single-region cluster that gets a second region: it creates the global groups and replicates its records to them.

use super::*;
use crate::base::ids::{CredentialName, Digest, PartitionId, RegionName};
use crate::region::fixture::add_region_command;
use crate::region::keys::replays::GrantPolicy;
use crate::rules::cluster_config::access::Role;
use crate::rules::cluster_config::credentials::{Credential, Proof, TenantScope};
use crate::rules::cluster_config::regions::Failover;
use crate::rules::cluster_config::replication_limits::ReplicationLimitChanges;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::command::{Adopt, TakeOver, TakeOverCause};
use crate::rules::multi_region::regional_epoch;
use crate::rules::multi_region::route::Deployment;
use crate::rules::multi_region::state::{ConsistencyRevision, Home};
use crate::rules::policy::{Consistency, Severity};

fn us() -> RegionName {
    RegionName::parse("us").unwrap()
}

async fn reserve_with(node: &Fixture, name: &str, nonce: &[u8]) -> ReserveOutcome {
    let call = ReserveCall { nonce: Some(Nonce::parse(nonce).unwrap()), ..reserve(name) };
    node.region.keys().reserve(&call, test_deadline()).await.unwrap().outcome
}

async fn complete(node: &Fixture, name: &str, token: String) {
    let call = CompleteCall { key: key(name), token, envelope: envelope(), retention_ms: None, claims: None };
    node.region.keys().complete(&call, test_deadline()).await.unwrap();
}

/// Changes the cluster configuration.
async fn decide(node: &Fixture, kind: cluster_config::ConfigChange) {
    let command = cluster_config::ConfigCommand {
        signature: cluster_config::Signature { actor: "ada".into(), reason: "a test".into() },
        kind,
    };
    assert_eq!(node.region.config().change(command, test_deadline()).await, Ok(cluster_config::ConfigReply::Done));
}

/// The command that limits the number of unreplicated mutations.
fn lag_limit(changes: u64) -> cluster_config::ConfigChange {
    cluster_config::ConfigChange::SetBounds(ReplicationLimitChanges {
        max_unshipped_changes: Some(changes),
        ..ReplicationLimitChanges::default()
    })
}

/// Changes the cluster configuration of a single region: manual failover, a bound on the replication lag, another
/// cluster key, a credential.
async fn configure_single_region(node: &Fixture) {
    let signature = cluster_config::Signature { actor: "ada".into(), reason: "a test".into() };
    assert_eq!(node.region.admin().rotate_cluster_key(&signature, false, test_deadline()).await, Ok(2));
    decide(node, cluster_config::ConfigChange::SetFailover(Failover::Manual)).await;
    decide(node, lag_limit(2_000)).await;
    let (name, proof) = (CredentialName::parse("ops").unwrap(), Proof::Token(Digest([7; 32])));
    let token = Credential { name, proof, role: Role::Operator, tenants: TenantScope::All, expires_at_unix_ms: None };
    decide(node, cluster_config::ConfigChange::CreateCredential(token)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_and_configuration_are_replicated_before_a_second_region_joins() {
    let node = Fixture::extensible(1).await;
    let region = &node.region;
    let (done, running) = (reserve_with(&node, "done", b"n1").await, reserve_with(&node, "running", b"n1").await);
    complete(&node, "done", token(&done)).await;
    assert!(region.is_single_region(), "the cluster can be extended, and no region is being added");
    assert!(region.expansion().backfill_pending().is_some());
    configure_single_region(&node).await;

    region.config().change(add_region_command("us", 4), test_deadline()).await.unwrap();
    region.expansion().start(test_deadline()).await.unwrap();
    let refused = region.config().change(add_region_command("ap", 5), test_deadline()).await.unwrap_err();
    assert!(matches!(refused, Failure::Unavailable { certainty: Certainty::Definite, .. }), "{refused:?}");
    region.global().unwrap().initialize(&region.expansion().global_founders()).await.unwrap();
    region.expansion().copy_config(test_deadline()).await.unwrap();
    assert!(region.expansion().has_global_config());
    let config = region.global().unwrap().cluster_config();
    assert_eq!(config.failover, Failover::Manual, "failover stays manual");
    assert_eq!(config.replication_limits.max_unshipped_changes, 2_000);
    assert_eq!(config.credentials.after(None).count(), 1);
    let again = region.admin().rotate_cluster_key(&cluster_config::Signature::default(), false, test_deadline()).await;
    assert!(
        matches!(again, Err(Failure::Invalid(InvalidInput::ClusterKeyIsNew { .. }))),
        "earlier grants are running: {again:?}"
    );
    region.config().change(add_region_command("ap", 5), test_deadline()).await.unwrap();
    assert_eq!(
        region.registry().regions().into_keys().map(|name| name.to_string()).collect::<Vec<_>>(),
        ["ap", "eu", "us"]
    );

    node.wait_for_backfill().await;
    let replica = region.global().unwrap().replica(PartitionId(0)).unwrap();
    assert!(replica.record(&key("done")).unwrap().unwrap().answer().is_some());
    assert!(replica.record(&key("running")).unwrap().unwrap().attempts[0].is_in_progress());
    assert!(matches!(reserve_with(&node, "done", b"n2").await, ReserveOutcome::Replay(_)));
    assert!(matches!(reserve_with(&node, "running", b"n2").await, ReserveOutcome::InProgress { .. }));
    complete(&node, "running", token(&running)).await;
    assert!(
        matches!(reserve_with(&node, "running", b"n2").await, ReserveOutcome::Replay(_)),
        "earlier grants stay valid"
    );
    let ReserveOutcome::Granted(new) = reserve_with(&node, "new", b"n1").await else { panic!("a new key is granted") };
    assert_eq!((new.fencing.epoch, new.possible_duplicate), (Epoch(2), false));
}

/// The homes follow the global groups as soon as those exist, which is before the configuration is copied there. With the
/// defaults of the empty group they would ignore the operator's bound, and take so long a lease that another epoch has to
/// shorten it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_regions_own_limits_hold_until_its_configuration_is_copied() {
    let node = Fixture::extensible(1).await;
    let region = &node.region;
    decide(&node, lag_limit(2_000)).await;
    let configured = region.cluster_config().replication_limits;
    region.config().change(add_region_command("us", 4), test_deadline()).await.unwrap();
    region.expansion().start(test_deadline()).await.unwrap();
    region.global().unwrap().initialize(&region.expansion().global_founders()).await.unwrap();

    let view = first(&node).global_view.as_ref().unwrap();
    let started = clock::monotonic();
    let renewed = loop {
        if let Some(home) = view.replica.home(&eu().home()).filter(|home| home.renewed_in.is_some()) {
            break home;
        }
        assert!(clock::monotonic().since(started) < Duration::from_secs(20), "the home got no lease");
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    assert!(!region.expansion().has_global_config());
    assert_eq!((renewed.lease_ms, view.replication_limits()), (configured.home_lease_ms, configured));
}

/// The home gets its first epoch beside other regions: running calls end before, and the router sends new ones again.
#[tokio::test]
async fn no_call_begins_while_the_first_shared_epoch_is_opened() {
    let node = Fixture::extensible(1).await;
    let (leader, home) = (leader(&node), eu().home());
    let guard = leader.switchovers.begin_drain(&home, &eu());
    let refused = first(&node).lead_call(&in_eu(), false, test_deadline()).await.err();
    assert_eq!(refused, Some(Failure::OtherRegion { region: eu() }));
    drop(guard);
    assert!(first(&node).lead_call(&in_eu(), false, test_deadline()).await.is_ok());
}

/// The response with the grant was lost, and the next epoch begins. A region that has just opened an epoch has no home
/// lease for a moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resend_while_an_epoch_begins_gets_the_same_grant() {
    let node = Fixture::with_second_region().await;
    let region = &node.region;
    let granted = reserve_with(&node, "a", b"n1").await;
    let retries = async {
        loop {
            match region.keys().reserve(&reserve("a"), test_deadline()).await {
                Ok(placed) if placed.location.epoch == Epoch(3) => return placed.outcome,
                Ok(_) => {}
                // While the previous epoch ends, the router retries.
                Err(failure) => assert!(!indefinite(&failure), "{failure}"),
            }
            tokio::task::yield_now().await;
        }
    };
    let home = eu().home();
    let (again, begins) = tokio::join!(retries, region.homes().set_global(&home, true, test_deadline()));
    assert_eq!(begins, Ok(()));
    let (ReserveOutcome::Granted(first), ReserveOutcome::Granted(again)) = (granted, again) else { panic!("a grant") };
    assert_eq!((again.fencing, again.repeated), (first.fencing, true));
}

fn adopt(acting: RegionName) -> GlobalCommand {
    GlobalCommand::Adopt(Adopt {
        home: eu().home(),
        acting,
        epoch: Epoch::FIRST,
        order: vec![eu(), us()],
        electorate: None,
    })
}

fn take_over(region: RegionName, epoch: u64) -> GlobalCommand {
    let (home, cause) = (eu().home(), TakeOverCause::LeaseExpired { renewal: 0 });
    GlobalCommand::TakeOver(TakeOver { home, epoch: Epoch(epoch), region, incarnation: 0, cause })
}

/// The node has not received the snapshot of the regional log yet, but has applied the global one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_knows_that_its_region_was_the_only_one() {
    let node = Fixture::extensible_follower(vec![LogOperation::Tick]).await;
    node.propose_global(adopt(eu())).await;
    node.propose_global(take_over(eu(), 2)).await;
    assert!(
        matches!(first(&node).deployment(&eu().home()), Deployment::Expanding(_)),
        "the merged records are not complete yet"
    );
    let decided = node.region.config().change(add_region_command("us", 4), test_deadline()).await;
    assert!(matches!(decided, Err(Failure::NotLeader { .. })), "the global group may lack the tenants: {decided:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_from_before_the_expansion_does_not_make_the_cluster_single_region() {
    let node = Fixture::extensible_follower(vec![open_operation()]).await;
    node.propose_global(adopt(eu())).await;
    node.propose_global(take_over(eu(), 2)).await;
    assert!(first(&node).shared_view(&eu().home()).is_none(), "no other region can have acted yet");
    node.propose_global(take_over(us(), 3)).await;
    let result = node.region.keys().reserve(&reserve("a"), test_deadline()).await;
    assert_eq!(result, Err(Failure::OtherRegion { region: us() }));
    node.propose_global(take_over(eu(), 4)).await;
    assert!(
        first(&node).shared_view(&eu().home()).is_some(),
        "the region acts again, and lacks the grants made in between"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_grants_local_keys_once_it_replicates_them() {
    let local = || local_grant_operation("a");
    let group = |node: &Fixture| first(node).group.clone();
    let single = Fixture::follower(vec![open_operation(), local(), grant_operation("b")]).await;
    assert!(group(&single).record(&key("a")).unwrap().is_none() && group(&single).is_single_region(&eu().home()));
    assert!(group(&single).record(&key("b")).unwrap().is_some(), "other keys are granted as before");

    let joined = regional_epoch::EpochCommand::Open { epoch: Epoch(2), incarnation: 0 };
    let joined = LogOperation::Epoch { home: eu().home(), command: joined };
    let node = Fixture::extensible_follower(vec![open_operation(), joined, local()]).await;
    assert!(group(&node).record(&key("a")).unwrap().is_some());
    assert_eq!(
        node.region.homes().unreplicated_local(),
        1,
        "a follower replicates nothing, but counts what is not replicated"
    );
}

#[tokio::test]
async fn a_node_without_global_groups_answers_no_call_of_a_shared_home() {
    let joined = regional_epoch::EpochCommand::Open { epoch: Epoch(2), incarnation: 0 };
    let joined = LogOperation::Epoch { home: eu().home(), command: joined };
    let node = Fixture::follower(vec![open_operation(), grant_operation("a"), complete_operation("a"), joined]).await;
    let result = node.region.keys().reserve(&reserve("a"), test_deadline()).await;
    assert!(matches!(result, Err(Failure::NotLeader { .. })), "{result:?}");
}

/// In that epoch every key may be `global`: an answer must be replicated to the global group before it is returned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_answers_no_call_in_an_epoch_that_it_has_not_applied() {
    let opened = regional_epoch::EpochCommand::Open { epoch: Epoch(2), incarnation: 0 };
    let opened = LogOperation::Epoch { home: eu().home(), command: opened };
    let node =
        Fixture::extensible_follower(vec![open_operation(), grant_operation("a"), complete_operation("a"), opened])
            .await;
    node.propose_global(adopt(eu())).await;
    let policy = GrantPolicy { terms: Severity::High.terms(), consistency: Consistency::Home, fails_open: false };
    assert_eq!(first(&node).may_answer_from_record(&eu().home(), &reserve("a"), &policy), Ok(false));
    node.propose_global(take_over(eu(), 2)).await;
    assert_eq!(first(&node).may_answer_from_record(&eu().home(), &reserve("a"), &policy), Ok(true));
}

/// A region that has applied the record of an endpoint as `local` has also applied all earlier grants.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endpoints_consistency_changes_with_an_epoch_and_only_that() {
    let node = Fixture::with_second_region().await;
    let region = &node.region;
    let apply = async |expected: u32, rest: &str| {
        let text = format!("[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\n{rest}\n");
        let sources = vec![cluster_config::command::PolicySource { name: "a.toml".to_owned(), text }];
        let kind = cluster_config::ConfigChange::SetPolicies { expected, sources, policies: Vec::new() };
        let signature = cluster_config::Signature { actor: "ada".into(), reason: "a test".into() };
        region.config().change(cluster_config::ConfigCommand { signature, kind }, test_deadline()).await.unwrap();
        assert_eq!(region.homes().wait_for_consistency(expected + 1, test_deadline()).await, 0);
        let status = region.homes().statuses().remove(0);
        (status.home.epoch, status.revision, status.is_consistency_changing)
    };
    let granted_in = async |name: &str| {
        let ReserveOutcome::Granted(granted) = reserve_with(&node, name, b"n1").await else {
            panic!("{name} is granted")
        };
        granted.fencing.epoch
    };
    assert_eq!(apply(0, "lease = \"9s\"").await, (Epoch(2), 0, false), "a lease needs no new epoch");
    assert_eq!(granted_in("a").await, Epoch(2));
    assert_eq!(apply(1, "consistency = \"local\"").await, (Epoch(3), 2, false));
    assert_eq!(
        (granted_in("b").await, granted_in("a").await),
        (LOCAL_EPOCH, Epoch(2)),
        "a granted key keeps its epoch"
    );
    let due = |revision| {
        let agreed = ConsistencyRevision { revision, ..ConsistencyRevision::default() };
        first(&node).global_view.as_ref().unwrap().pending_consistency(&eu().home(), agreed).unwrap().is_some()
    };
    assert_eq!([due(1), due(2), due(3)], [false, false, true], "an older revision is never due");
    let call = reserve("c");
    let stricter = first(&node).consistency(&eu().home(), (&call.key.tenant, &call.endpoint), Consistency::Global);
    assert_eq!(stricter, Ok(Consistency::Global), "only a weaker consistency waits for the next epoch");
    assert_eq!(apply(2, "consistency = \"home\"").await, (Epoch(4), 3, false));
    assert_eq!(granted_in("c").await, Epoch(4));
}

/// An alert reads this value in every region. The remaining lease is known only to the node that holds it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_knows_when_the_last_home_lease_ran_out() {
    let node = Fixture::with_second_region().await;
    let status = node.region.homes().statuses().remove(0);
    assert!(status.lease_left > Duration::ZERO && status.lease_expired_for == Duration::ZERO, "{status:?}");
    let view = first(&node).global_view.as_ref().unwrap();
    // A lease of length 0 has expired half a second after its renewal, and the next renewal takes longer.
    let ended = Home { lease_ms: 0, renewed_in: Some(status.home.epoch), ..status.home };
    let started = clock::monotonic();
    while view.lease_expired_for(&status.name, &ended).is_zero() {
        assert!(clock::monotonic().since(started) < Duration::from_secs(20), "the lease never expired");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The bound on the replication lag limits how many keys are in doubt if this region is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keys_wait_while_the_others_lack_too_much() {
    let node = Fixture::extensible_follower(vec![open_operation()]).await;
    let view = first(&node).global_view.as_ref().unwrap();
    let (leader, home, epoch) = (PartitionLeader::new(1), eu(), Epoch::FIRST);
    let set_lag = |keys| leader.lags.update(&home.home(), keys, None, Some((epoch, keys)));
    let is_refused = || match leader.admit(&home.home(), epoch, view.replication_limits()) {
        Ok(()) => false,
        Err(Failure::Unavailable { certainty: Certainty::Definite, .. }) => true,
        Err(other) => panic!("{other:?}"),
    };
    assert!(is_refused(), "the region has no home lease");
    leader.home_leases.renew(&home.home(), epoch, test_deadline());
    assert!(!is_refused());
    set_lag(limits::DEFAULT_UNSHIPPED_CHANGES);
    assert!(!is_refused());
    set_lag(limits::DEFAULT_UNSHIPPED_CHANGES + 1);
    assert!(is_refused(), "one change over the limit");
    set_lag(0);
    assert!(!is_refused(), "the other regions have caught up");
}
