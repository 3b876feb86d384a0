//! A region of three nodes that lose power, are cut off or are restarted.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::RngExt as _;
use tokio::time::sleep;

use super::operator;
use super::orders::{order, uuid};
use super::regions::{Regions, granted, run_scenario_in};
use super::workload::{check_workload, run_workload, under_workload};
use super::world::{Setting, World, host};
use crate::key_calls::{ReserveCall, until};
use crate::node_nemesis::NodeFault;
use crate::rng::SeededRng;
use crate::{client, clock, grant_gap, policies};

/// How long the workload runs between two faults.
const QUIET: Duration = Duration::from_millis(300);

pub(super) fn three_nodes() -> Setting {
    Setting { partitions: 2, ..Setting::new(1, &["eu"; 3]) }
}

/// The leader of each partition, according to a node.
pub(super) async fn leaders(world: &World, node: u64) -> anyhow::Result<Vec<u64>> {
    let mut client = ReservationsClient::new(client::channel(world.api(node)?)?);
    Ok(client.topology(api::TopologyRequest {}).await?.into_inner().leaders)
}

/// Waits until every node has new keys of every partition granted.
async fn until_serving(regions: &Regions) -> anyhow::Result<()> {
    try_join_all(regions.world.nodes().map(|node| regions.until_granted(node, "eu"))).await.map(drop)
}

/// Injects a fault, and repairs it. A node is down for up to 3.5 s, a link for longer than an election. A pause holds
/// back all messages of a node.
async fn inject(world: &World, fault: NodeFault, random: &mut SeededRng) -> anyhow::Result<()> {
    let partition = random.random_range(0..usize::from(world.setting.partitions));
    let leader = *leaders(world, 1).await?.get(partition).context("no leader")?;
    let follower = (leader + random.random_range(0..2)) % 3 + 1;
    world.note(format!("{fault:?}, with leader {leader} and follower {follower}"));
    let mut killed = Vec::new();
    match fault {
        NodeFault::KillLeader => killed = vec![leader],
        NodeFault::KillOne => killed = vec![follower],
        NodeFault::KillAll => killed = world.nodes().collect(),
        NodeFault::PauseLeader => world.links(&[leader], turmoil::hold),
        NodeFault::PauseOne => world.links(&[follower], turmoil::hold),
        NodeFault::IsolateLeader => world.links(&[leader], turmoil::partition),
        NodeFault::IsolateOne => world.links(&[follower], turmoil::partition),
        NodeFault::LeaderCannotReceive => world.links(&[leader], |one, other| turmoil::partition_oneway(other, one)),
        NodeFault::LeaderCannotSend => world.links(&[leader], turmoil::partition_oneway),
        NodeFault::OneWay => turmoil::partition_oneway(host(leader), host(follower)),
        NodeFault::Bridge => turmoil::partition(host(leader), host(follower)),
    }
    world.crash(&killed).await;
    sleep(Duration::from_millis(random.random_range(if killed.is_empty() { 3_000..5_000 } else { 0..3_500 }))).await;
    world.start(&killed).await;
    let is_held = matches!(fault, NodeFault::PauseLeader | NodeFault::PauseOne);
    world.nodes().for_each(|node| world.links(&[node], if is_held { turmoil::release } else { turmoil::repair }));
    Ok(())
}

/// Injects one fault after the other under load, and checks the history.
fn survives(severity: Severity, faults: &'static [NodeFault]) -> anyhow::Result<()> {
    run_scenario_in(&Setting { severity, ..three_nodes() }, 1, async move |regions| {
        let mut random = SeededRng::new(regions.world.setting.seed);
        let one_after_the_other = async {
            for fault in faults {
                until_serving(&regions).await?;
                sleep(QUIET).await;
                inject(&regions.world, *fault, &mut random).await?;
            }
            until_serving(&regions).await
        };
        let outcomes = under_workload(&regions.world, one_after_the_other).await?;
        outcomes.require(&["granted", "replay", "mismatch", "in progress", "completed", "released", "no answer"])
    })
}

#[test]
fn leaders_are_killed_again_and_again() -> anyhow::Result<()> {
    survives(Severity::High, &[NodeFault::KillLeader; 7])
}

#[test]
fn all_nodes_are_killed_at_once_where_lapsed_keys_are_held() -> anyhow::Result<()> {
    survives(Severity::Critical, &[NodeFault::KillAll, NodeFault::KillOne, NodeFault::KillAll, NodeFault::KillOne])
}

#[test]
fn nodes_are_cut_off_from_each_other() -> anyhow::Result<()> {
    use NodeFault::{Bridge, IsolateLeader, LeaderCannotReceive, LeaderCannotSend, OneWay, PauseLeader, PauseOne};
    survives(
        Severity::High,
        &[IsolateLeader, LeaderCannotReceive, LeaderCannotSend, Bridge, OneWay, PauseLeader, PauseOne],
    )
}

#[test]
fn a_rolling_restart_delays_calls_by_one_handover_at_most() -> anyhow::Result<()> {
    /// Shorter than any election by timeout, so it shows that the leadership was transferred.
    const HANDED_OVER: Duration = Duration::from_millis(1_000);
    run_scenario_in(&three_nodes(), 1, async |regions| {
        let world = &regions.world;
        let restarts = async {
            for node in world.nodes() {
                sleep(Duration::from_secs(2)).await;
                world.stop(node).await?;
                world.start(&[node]).await;
                until_serving(&regions).await?;
            }
            Ok(())
        };
        let workload = run_workload(world, restarts).await?;
        let longest = workload.with_history(|history| grant_gap::longest_gap(history, world.setting.partitions));
        ensure!(longest < HANDED_OVER, "a partition granted nothing for {longest:?}");
        check_workload(world, &workload).await?.require(&["granted", "replay", "completed"])
    })
}

/// All nodes restart before an election starts. Their state may be older than what they have acknowledged, and the
/// earlier grants may have executed, so the next ones are flagged.
#[test]
fn leaders_that_restart_at_once_revoke_no_grant() -> anyhow::Result<()> {
    run_scenario_in(&three_nodes(), 2, async |regions| {
        let (client, keys) = (regions.at(1)?, Vec::from_iter((0..200).map(|number| format!("busy-{number}"))));
        for key in &keys {
            ReserveCall::new(key, 1).lease_ms(2_000).granted(client).await?;
        }
        regions.world.crash(&[1, 2, 3]).await;
        regions.world.start(&[1, 2, 3]).await;
        for key in &keys {
            let next = until(client, ReserveCall::new(key, 2), granted).await?;
            ensure!(next.possible_duplicate && next.attempt == 2, "{key} may have executed: {next:?}");
        }
        Ok(())
    })
}

/// After the crash the policies are only in the logs, and the first calls arrive before these entries are known to be
/// committed.
#[test]
fn policies_apply_to_new_keys_after_a_crash_of_all_nodes() -> anyhow::Result<()> {
    run_scenario_in(&three_nodes(), 4, async |regions| {
        policies::apply(regions.world.api(1)?, 0, "[policy.all]\nendpoints = [\"*\"]\nseverity = \"critical\"\n")
            .await?;
        regions.world.crash(&[1, 2, 3]).await;
        regions.world.start(&[1, 2, 3]).await;
        let held = (0..12).map(async |number| {
            let (client, key) = (regions.at(number % 3 + 1)?, format!("new-{number}"));
            until(client, ReserveCall::new(&key, 1).lease_ms(1_000), granted).await?;
            let next = |outcome| (!matches!(outcome, Outcome::InProgress(_))).then_some(outcome);
            let next = until(client, ReserveCall::new(&key, 2), next).await?;
            ensure!(matches!(next, Outcome::OutcomeUnknown(_)), "{key} is held until its outcome is known: {next:?}");
            Ok(())
        });
        try_join_all(held).await.map(drop)
    })
}

#[test]
fn a_forwarded_call_ends_soon_after_its_silent_leader_is_replaced() -> anyhow::Result<()> {
    run_scenario_in(&Setting { partitions: 1, ..three_nodes() }, 1, async |regions| {
        until_serving(&regions).await?;
        let leader = *leaders(&regions.world, 1).await?.first().context("no leader")?;
        let (client, key) = (regions.at(leader % 3 + 1)?, uuid());
        regions.world.links(&[leader], turmoil::hold);
        let sent = clock::now();
        let first = ReserveCall::new(&key, 1).outcome(client).await;
        ensure!(first.is_err(), "the call may have reached the leader: {first:?}");
        order(client, &key).await?;
        ensure!(clock::now() - sent < Duration::from_millis(1_500), "{:?}", clock::now() - sent);
        Ok(())
    })
}

#[test]
fn a_leader_is_replaced_as_soon_as_the_new_node_is_shown_as_caught_up() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 3, ..Setting::new(1, &["eu"; 4]) }, 4, async |regions| {
        let world = &regions.world;
        regions.until_granted(1, "eu").await?;
        let old = *leaders(world, 1).await?.first().context("no leader")?;
        world.retire(old);
        world.start(&[4]).await;
        crate::harness::until("node 4 has caught up", Duration::from_secs(60), async || {
            let members = operator::members(world, old).await?;
            Ok(members.iter().any(|member| member.node_id == 4 && member.behind == Some(0)).then_some(()))
        })
        .await?;
        let signature = policies::signature();
        let request = api::ChangeMembersRequest { promote_node_id: 4, remove_node_id: old, signature };
        client::admin(world.api(old)?)?.change_members(request).await?;
        Ok(())
    })
}
