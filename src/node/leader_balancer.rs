//! Distribution of Raft leaders: spreads them over the voters, and transfers them if a node stops, fails or is unfit.
//!
//! Each group prefers one voter: voter number *partition* modulo the number of voters. Global groups choose among the
//! voters of the region where most callers wait for the group. Another leader transfers the group once the preferred
//! voter has been healthy for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{GroupId, PartitionId};
use crate::base::limits;
use crate::consensus::raft::{Group, NodeId};
use crate::node::leader_fitness::{SLOW, SlowVoters, Unfit, unfit_voters};
use crate::node::peer_monitor;
use crate::router::cluster::Cluster;
use crate::router::quorum_rules::GroupView;

/// How often leaders are checked.
const PERIOD: Duration = Duration::from_millis(500);
/// How long a leader must have led, and the preferred voter have been healthy, before the transfer.
const STEADY_PERIOD: Duration = Duration::from_secs(5);
/// How long a leader must have been less fit than another voter before the transfer. The voter's last report is up to
/// a round of queries old, and the nodes of a returning region notice one after another that they are behind.
const UNFIT_PERIOD: Duration = Duration::from_secs(3);
/// The same for a slow leader, which delays every call meanwhile. It has taken a second to show, and if all nodes have
/// become slow, the others report that within a round of queries.
const SLOW_PERIOD: Duration = Duration::from_millis(1_400);
/// How long to wait after a failed transfer.
const RETRY: Duration = Duration::from_secs(30);
/// How long the transfers before a stop may take in total. Then the node stops anyway.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one group that this node leads.
#[derive(Clone, Copy, Debug)]
struct LeaderObservation {
    /// The preferred voter.
    preferred: NodeId,
    /// Since when this node has led and that voter has been healthy.
    since: Monotonic,
    /// When a transfer last failed.
    failed: Option<Monotonic>,
    /// Since when this node has been less fit than another voter.
    unfit_since: Option<Monotonic>,
}

/// The preferred voter of a partition.
fn preferred(voters: &BTreeSet<NodeId>, partition: PartitionId) -> Option<NodeId> {
    voters.iter().nth(usize::from(partition.0).checked_rem(voters.len())?).copied()
}

/// The voter to transfer a group to now, if any, and the state to keep for the next check.
fn decide(
    view: &GroupView,
    unfit: &Unfit,
    seen: Option<LeaderObservation>,
    now: Monotonic,
) -> (Option<NodeId>, Option<LeaderObservation>) {
    let can_lead = |to: &NodeId| {
        view.is_ready(*to) && !unfit.contains_key(to) && view.broken_links(*to) <= view.broken_links(view.leader)
    };
    let Some(to) = preferred(&view.leader_candidates, view.partition).filter(|to| *to != view.leader && can_lead(to))
    else {
        return (None, None);
    };
    let (since, failed) =
        seen.filter(|seen| seen.preferred == to).map_or((now, None), |seen| (seen.since, seen.failed));
    let seen = LeaderObservation { preferred: to, since, failed, unfit_since: None };
    let steady = now.since(seen.since) >= STEADY_PERIOD;
    let tried = seen.failed.is_some_and(|at| now.since(at) < RETRY);
    ((steady && !tried).then_some(to), Some(seen))
}

/// The new leader for a group of a node that stops: among the voters with the fewest broken links, a fit one that is least
/// behind, and the preferred one if several are equal.
fn transfer_target(view: &GroupView, unfit: &Unfit) -> Option<NodeId> {
    let can = |id: &NodeId| *id != view.leader && view.is_ready(*id);
    let mut able: Vec<NodeId> = view.voters.iter().copied().filter(can).collect();
    let wanted = preferred(&able.iter().copied().collect(), view.partition);
    able.sort_by_key(|id| {
        (view.broken_links(*id), unfit.contains_key(id), view.entries_behind(*id), Some(*id) != wanted)
    });
    able.first().copied()
}

/// The new leader for a group whose leader has to give way: any healthy voter, at once.
fn decide_on_failure(
    view: &GroupView,
    unfit: &Unfit,
    seen: Option<LeaderObservation>,
    now: Monotonic,
) -> (Option<NodeId>, Option<LeaderObservation>) {
    let tried = seen.and_then(|seen| seen.failed).filter(|at| now.since(*at) < RETRY);
    let to = transfer_target(view, unfit);
    let seen = to.map(|preferred| LeaderObservation { preferred, since: now, failed: tried, unfit_since: None });
    (to.filter(|_| tried.is_none()), seen)
}

/// The same for a leader that is less fit than another voter, once that has lasted.
fn decide_on_unfitness(
    view: &GroupView,
    unfit: &Unfit,
    seen: Option<LeaderObservation>,
    now: Monotonic,
) -> (Option<NodeId>, Option<LeaderObservation>) {
    let since = seen.and_then(|seen| seen.unfit_since).unwrap_or(now);
    let (to, seen) = decide_on_failure(view, unfit, seen, now);
    let seen = seen.map(|seen| LeaderObservation { unfit_since: Some(since), ..seen });
    let period = if unfit.get(&view.leader) == Some(&SLOW) { SLOW_PERIOD } else { UNFIT_PERIOD };
    (to.filter(|_| now.since(since) >= period), seen)
}

/// Why the leader of a group has to give way at once, if it has to. Its followers still get its heartbeats, so they
/// would elect no other.
fn reason_to_give_way(view: &GroupView, unfit: &Unfit, log_write: Duration) -> Option<&'static str> {
    if log_write > Duration::from_millis(limits::DISK_STALL_MS) {
        return Some("its disk stalls");
    }
    let target = transfer_target(view, unfit)?;
    (view.broken_links(view.leader) > view.broken_links(target)).then_some("other members cannot call it")
}

/// Why the leader of a group is less fit than another voter, if it is.
fn unfitness(view: &GroupView, unfit: &Unfit) -> Option<&'static str> {
    let target = transfer_target(view, unfit)?;
    let is_fitter = !unfit.contains_key(&target) && view.broken_links(target) <= view.broken_links(view.leader);
    unfit.get(&view.leader).copied().filter(|_| is_fitter)
}

/// Carries out a decision, and returns the state to keep.
async fn transfer(
    group: &Group,
    (to, seen): (Option<NodeId>, Option<LeaderObservation>),
    reason: &str,
) -> Option<(GroupId, LeaderObservation)> {
    let mut seen = seen?;
    if let Some(to) = to {
        let error = group.transfer_to(to).await.err().map(|error| error.to_string());
        tracing::info!(group = %group.id(), to, reason, error, "leader handed over");
        seen.failed = error.map(|_| clock::monotonic()).or(seen.failed);
    }
    Some((group.id(), seen))
}

/// Distributes the leaders for as long as the node runs: one group at a time, or all at once if the node has failed.
pub(super) async fn balance_leaders(cluster: Arc<Cluster>) {
    let mut seen: BTreeMap<GroupId, LeaderObservation> = BTreeMap::new();
    let (mut slow_regional, mut slow_global) = (SlowVoters::default(), SlowVoters::default());
    loop {
        clock::beat(PERIOD).await;
        let (groups, mut urgent) = (led_groups(&cluster), Vec::new());
        let Some(nodes) = cluster.region().map(|region| region.health().nodes()) else { continue };
        let slow = nodes.slow_in_their_regions();
        slow_regional.observe(slow.keys().copied(), clock::monotonic());
        // The only node of a region can be compared only with those of other regions.
        slow_global
            .observe(slow.into_keys().chain(nodes.slow_voters(&nodes.global_voters).into_keys()), clock::monotonic());
        for group in &groups {
            let (view, known, now) = (cluster.group_view(group), seen.remove(&group.id()), clock::monotonic());
            let slow = if group.id().is_global() { &slow_global } else { &slow_regional };
            let unfit = &slow.add_to(unfit_voters(group.id(), &view.voters, &nodes), &view, now);
            if let Some(reason) = reason_to_give_way(&view, unfit, group.log_write_duration()) {
                urgent.push(transfer(group, decide_on_failure(&view, unfit, known, now), reason));
            } else if let Some(reason) = unfitness(&view, unfit) {
                urgent.push(transfer(group, decide_on_unfitness(&view, unfit, known, now), reason));
            } else {
                seen.extend(transfer(group, decide(&view, unfit, known, now), "another voter is preferred").await);
            }
        }
        seen.extend(join_all(urgent).await.into_iter().flatten());
        // Drops the state of groups that this node no longer leads.
        let still: BTreeSet<GroupId> = led_groups(&cluster).iter().map(Group::id).collect();
        seen.retain(|id, _| still.contains(id));
    }
}

/// Transfers all groups that this node leads to healthy voters, as far as there are any and time allows.
pub(super) async fn transfer_all(cluster: &Cluster) {
    let Some(nodes) = cluster.region().map(|region| region.health().nodes()) else { return };
    let mut moving = JoinSet::new();
    for group in led_groups(cluster) {
        let view = cluster.group_view(&group);
        let Some(to) = transfer_target(&view, &unfit_voters(group.id(), &view.voters, &nodes)) else { continue };
        moving.spawn(async move { group.transfer_to(to).await.is_ok() });
    }
    if moving.is_empty() {
        return;
    }
    let all = moving.len();
    let mut moved = 0_usize;
    let waited = timeout(HANDOVER_TIMEOUT, async {
        let mut look = tokio::time::interval(PERIOD);
        loop {
            tokio::select! {
                done = moving.join_next() => match done {
                    None => return,
                    Some(done) => moved = moved.saturating_add(usize::from(done.unwrap_or_default())),
                },
                // The whole region is being stopped: no other node can take over.
                _ = look.tick() => if peer_monitor::no_successor_left(cluster).await { return },
            }
        }
    });
    let in_time = waited.await.is_ok();
    tracing::info!(led = all, moved, in_time, "leaders handed over before the stop");
}

fn led_groups(cluster: &Cluster) -> Vec<Group> {
    match cluster.region() {
        Some(region) => region.all_groups().filter(|group| group.leader().leads).cloned().collect(),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_FIT: &Unfit = &Unfit::new();

    /// Node 1 leads partition 1, which prefers node 2. All nodes are healthy.
    fn view() -> GroupView {
        GroupView {
            partition: PartitionId(1),
            leader: 1,
            voters: BTreeSet::from([1, 2, 3]),
            leader_candidates: BTreeSet::from([1, 2, 3]),
            nodes: BTreeSet::from([1, 2, 3]),
            reachable: BTreeSet::from([1, 2, 3]),
            broken_links: BTreeMap::new(),
            last: 5_000,
            matched: BTreeMap::from([(2, 5_000), (3, 5_000)]),
        }
    }

    #[test]
    fn every_voter_is_preferred_as_often() {
        let voters = BTreeSet::from([3, 7, 9]);
        let led: Vec<_> = (0..6).filter_map(|partition| preferred(&voters, PartitionId(partition))).collect();
        assert_eq!(led, [3, 7, 9, 3, 7, 9]);
        assert_eq!(preferred(&BTreeSet::new(), PartitionId(0)), None);
    }

    #[test]
    fn a_leader_goes_to_the_preferred_voter_once_that_is_steady() {
        let at = |seconds| Monotonic::at(Duration::from_secs(seconds));
        let (to, seen) = decide(&view(), ALL_FIT, None, at(0));
        assert_eq!(to, None, "the voter has only just been healthy");
        let (to, seen) = decide(&view(), ALL_FIT, seen, at(4));
        assert_eq!(to, None);
        let (to, steady) = decide(&view(), ALL_FIT, seen, at(5));
        assert_eq!(to, Some(2));

        let failed = steady.map(|seen| LeaderObservation { failed: Some(at(5)), ..seen });
        assert_eq!(decide(&view(), ALL_FIT, failed, at(20)).0, None, "a transfer failed less than 30 s ago");
        assert_eq!(decide(&view(), ALL_FIT, failed, at(36)).0, Some(2));

        let silent = GroupView { reachable: BTreeSet::from([1, 3]), ..view() };
        let (to, seen) = decide(&silent, ALL_FIT, steady, at(6));
        assert_eq!((to, seen.is_none()), (None, true), "the observation starts again");
        let behind = GroupView { matched: BTreeMap::from([(2, 1)]), ..view() };
        assert_eq!(decide(&behind, ALL_FIT, steady, at(6)).0, None);
        let here = GroupView { leader: 2, ..view() };
        assert_eq!(decide(&here, ALL_FIT, steady, at(6)).0, None, "the preferred voter leads");
    }

    #[test]
    fn a_leader_with_a_stalled_disk_is_replaced_at_once() {
        let at = |seconds| Monotonic::at(Duration::from_secs(seconds));
        let (to, seen) = decide_on_failure(&view(), ALL_FIT, None, at(0));
        assert_eq!(to, Some(3));
        let failed = seen.map(|seen| LeaderObservation { failed: Some(at(0)), ..seen });
        let (to, seen) = decide_on_failure(&view(), ALL_FIT, failed, at(29));
        assert_eq!(
            (to, decide_on_failure(&view(), ALL_FIT, seen, at(30)).0),
            (None, Some(3)),
            "a failed transfer is not repeated at once"
        );
        let alone = GroupView { reachable: BTreeSet::from([1]), ..view() };
        assert_eq!(decide_on_failure(&alone, ALL_FIT, None, at(0)).0, None);
    }

    #[test]
    fn a_leader_gives_way_to_a_voter_that_more_members_can_call() {
        let blocked = |callers: [usize; 3]| GroupView { broken_links: (1..).zip(callers).collect(), ..view() };
        let successor = |view| reason_to_give_way(&view, ALL_FIT, Duration::ZERO).and(transfer_target(&view, ALL_FIT));
        assert_eq!(successor(blocked([0, 0, 0])), None);
        assert_eq!(successor(blocked([2, 0, 0])), Some(3));
        assert_eq!(successor(blocked([2, 0, 1])), Some(2));
        assert_eq!(successor(blocked([1, 1, 1])), None, "a learner can call no voter");
        let is_observed = |view| decide(&view, ALL_FIT, None, Monotonic::at(Duration::ZERO)).1.is_some();
        assert!(!is_observed(blocked([0, 1, 0])), "the preferred voter cannot be called");
        assert!(is_observed(blocked([1, 1, 1])));
    }

    #[test]
    fn an_unfit_voter_leads_only_if_all_are_unfit() {
        let unfit = |ids: &[NodeId]| ids.iter().map(|id| (*id, "it is catching up")).collect::<Unfit>();
        let successor = |unfit| unfitness(&view(), &unfit).and(transfer_target(&view(), &unfit));
        assert_eq!([unfit(&[1, 3]), unfit(&[1, 2, 3]), unfit(&[2])].map(successor), [Some(2), None, None]);
        assert!(decide(&view(), &unfit(&[2]), None, Monotonic::at(Duration::ZERO)).1.is_none());
    }

    #[test]
    fn an_unfit_leader_gives_way_once_that_has_lasted() {
        let at = |seconds| Monotonic::at(Duration::from_secs(seconds));
        let unfit = &Unfit::from([(1, "it is catching up")]);
        let (to, seen) = decide_on_unfitness(&view(), unfit, None, at(0));
        assert_eq!(to, None);
        let (to, seen) = decide_on_unfitness(&view(), unfit, seen, at(2));
        assert_eq!(to, None);
        let other_target = GroupView { matched: BTreeMap::from([(2, 5_000), (3, 4_999)]), ..view() };
        assert_eq!(decide_on_unfitness(&other_target, unfit, seen, at(3)).0, Some(2));

        let (_, recovered) = decide(&view(), ALL_FIT, seen, at(3));
        assert_eq!(decide_on_unfitness(&view(), unfit, recovered, at(4)).0, None, "the observation starts again");
    }

    /// Observes every second in which these voters are slow. Returns for how many seconds the leader then avoids node 2.
    fn pause_after(voters: &mut SlowVoters, slow: &[NodeId], second: &mut u64) -> usize {
        let mut avoids_after = |slow: &[NodeId]| {
            *second += 1;
            let now = Monotonic::at(Duration::from_secs(*second));
            voters.observe(slow.iter().copied(), now);
            voters.add_to(Unfit::new(), &view(), now).contains_key(&2)
        };
        (0..3).for_each(|_| _ = avoids_after(slow));
        1 + (0..).take_while(|_| avoids_after(&[])).count()
    }

    #[test]
    fn a_voter_that_is_slow_whenever_it_leads_waits_ever_longer() {
        let (mut voters, mut second) = (SlowVoters::default(), 0);
        let pauses = [(); 7].map(|()| pause_after(&mut voters, &[2], &mut second));
        assert_eq!(pauses, [30, 60, 120, 240, 480, 960, 960]);
        second += 960;
        assert_eq!(pause_after(&mut voters, &[2], &mut second), 30, "it has led for as long as it had waited");
    }

    #[test]
    fn no_voter_is_avoided_if_each_was_slow_in_its_turn() {
        let mut voters = SlowVoters::default();
        let avoided = [(0, 2), (1, 2), (2, 3), (3, 3), (4, 1)].map(|(second, slow)| {
            let now = Monotonic::at(Duration::from_secs(second));
            voters.observe([slow], now);
            voters.add_to(Unfit::new(), &view(), now).len()
        });
        assert_eq!(avoided, [1, 1, 2, 2, 0]);
    }

    #[test]
    fn a_stop_transfers_to_a_healthy_voter() {
        assert_eq!(transfer_target(&view(), ALL_FIT), Some(3), "the preferred one of two equal voters");
        let third = GroupView { matched: BTreeMap::from([(2, 5_000), (3, 4_000)]), ..view() };
        assert_eq!(transfer_target(&third, ALL_FIT), Some(2), "the voter that is least behind");
        let alone = GroupView { reachable: BTreeSet::from([1]), ..view() };
        assert_eq!(transfer_target(&alone, ALL_FIT), None);
    }
}
