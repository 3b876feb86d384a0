//! Membership changes of all groups. Each change goes to the leader of its group. All groups are checked before the
//! first one is changed, and a repeated call continues where a failed one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::base::clock;
use crate::base::ids::{GroupId, PartitionId};
use crate::base::peer_proto::v1;
use crate::base::peer_proto::v1::change_members_reply::Outcome;
use crate::consensus::raft::{Group, Leadership, Membership};
use crate::router::cluster::{Change, ChangeError, Cluster, VoterChange};
use crate::router::quorum_rules::node_id_in_use;

/// How long to look for a group's leader: two elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(6);
/// How often to look for it.
const LEADER_PERIOD: Duration = Duration::from_millis(200);
/// How long the leader may take for one change. It has a shorter timeout itself.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(70);
/// How long a member may take to report its state.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// How many groups are changed at the same time. Each change writes a few entries.
const MAX_CONCURRENT_CHANGES: usize = 16;

/// The state of one member of the region over all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Member {
    /// Its node number.
    pub node_id: u64,
    /// The address of its public API.
    pub api: String,
    /// The address of its peer service.
    pub peer: String,
    /// Number of groups in which it is a voter.
    pub voter_of: u32,
    /// Number of groups in which it is a learner.
    pub learner_of: u32,
    /// Number of groups that it leads.
    pub leader_of: u32,
    /// The largest number of entries that it is behind a leader. `None` if the leader of one of the groups did not
    /// report.
    pub behind: Option<u64>,
    /// Whether it replies to this node.
    pub reachable: bool,
}

impl Cluster {
    /// The members, from this node's groups. Their replication progress is queried from the leaders.
    pub(crate) async fn members(&self) -> Vec<Member> {
        let groups: Vec<(Membership, Leadership)> = match self.region() {
            None => Vec::new(),
            Some(region) => region.groups().map(|group| (group.members(), group.leader())).collect(),
        };
        let nodes: BTreeSet<u64> = groups.iter().flat_map(|(members, _)| members.nodes.keys().copied()).collect();
        let hellos = self.query_nodes(&nodes).await;
        nodes.into_iter().map(|node_id| member(node_id, &groups, &hellos)).collect()
    }

    /// The identity and state of these nodes, by number. Those that do not reply are left out.
    pub(super) async fn query_nodes(&self, nodes: &BTreeSet<u64>) -> BTreeMap<u64, v1::HelloReply> {
        let mut queries = JoinSet::new();
        for node_id in nodes.iter().copied().filter(|id| *id != self.peers().me().node_id) {
            let client = self.peers().client(node_id);
            queries.spawn(async move {
                let reply = timeout(HELLO_TIMEOUT, client?.hello(v1::HelloRequest::default())).await;
                let reply = reply.ok()?.ok()?.into_inner();
                // The replacement of a lost node may have its address.
                (reply.node.as_ref()?.node_id == node_id).then_some((node_id, reply))
            });
        }
        let mut hellos = BTreeMap::from([(self.peers().me().node_id, self.hello())]);
        while let Some(answered) = queries.join_next().await {
            hellos.extend(answered.ok().flatten());
        }
        hellos
    }

    /// Adds a node as a learner of every group. A node that creates another region is added to the global groups only.
    ///
    /// # Errors
    /// Why one of the groups has not added it yet. A repeated call continues with the rest.
    pub(crate) async fn add_node(self: &Arc<Self>, node: &v1::Node) -> Result<(), ChangeError> {
        if node.node_id == 0 || node.peer.is_empty() || node.disk.is_empty() {
            let why = "the join request lacks the node number, the address or the name of the data directory";
            return Err(ChangeError::Refused(why.to_owned()));
        }
        // Peers are identified by node number, so a number must not be used in two regions.
        let is_other = |known: &v1::Node| known.node_id == node.node_id && known.region != node.region;
        if let Some(other) = self.global_nodes().into_iter().find(is_other) {
            return Err(ChangeError::Refused(node_id_in_use(&other)));
        }
        if node.region != self.peers().facts().region {
            return self.add_founder(node).await;
        }
        self.change_all_groups(|_, _| vec![Change::AddLearner(node.clone())]).await
    }

    /// The node with this number, if it belongs to another region.
    fn node_of_other_region(&self, node_id: u64) -> Option<v1::Node> {
        let is_other = |known: &v1::Node| known.node_id == node_id && known.region != self.peers().facts().region;
        self.global_nodes().into_iter().find(is_other)
    }

    /// Makes a learner a voter of every group, removes a member from every group, or both at once.
    ///
    /// # Errors
    /// Why the change failed. If a check refuses, no group was changed; otherwise a repeated call continues with the
    /// rest.
    pub(crate) async fn change_voters(
        self: &Arc<Self>,
        promote: Option<u64>,
        remove: Option<u64>,
    ) -> Result<(), ChangeError> {
        if promote == remove {
            let why = match promote {
                None => "name a node to promote, one to remove, or both".to_owned(),
                Some(node) => format!("node {node} cannot be both promoted and removed: name two nodes"),
            };
            return Err(ChangeError::Refused(why));
        }
        if let Some(other) = promote.into_iter().chain(remove).find_map(|node_id| self.node_of_other_region(node_id)) {
            let v1::Node { node_id, region, api, .. } = other;
            return Err(ChangeError::Refused(format!(
                "node {node_id} belongs to region {region}: send the command to a node there, such as {api}"
            )));
        }
        let change = VoterChange { promote, remove, check_only: false };
        self.change_all_groups(|_, _| vec![Change::Voters(VoterChange { check_only: true, ..change })]).await?;
        self.change_all_groups(|members, leader| {
            // A leader that is removed transfers the group first, which saves an election.
            let leaving = remove.filter(|leaving| leader.leader == Some(*leaving));
            let successor = leaving.and_then(|leaving| members.voters.iter().copied().find(|voter| *voter != leaving));
            successor.map(Change::Transfer).into_iter().chain([Change::Voters(change)]).collect()
        })
        .await
    }

    /// Transfers the leadership of one or all groups to a voter. Returns the partitions that it leads then.
    ///
    /// # Errors
    /// Why one group was not transferred. Others may have been.
    pub(crate) async fn transfer(
        self: &Arc<Self>,
        partition: Option<PartitionId>,
        to: u64,
    ) -> Result<Vec<PartitionId>, ChangeError> {
        let wanted: Vec<PartitionId> = self.selected_groups(partition)?.iter().map(Group::partition).collect();
        self.change_groups(wanted.iter().map(|id| (GroupId::regional(*id), vec![Change::Transfer(to)])).collect())
            .await?;
        Ok(wanted)
    }

    /// Flushes one or all groups of this node to disk, and purges their logs up to there. Returns the last entry in
    /// each snapshot.
    ///
    /// # Errors
    /// If one of the groups has stopped.
    pub(crate) async fn snapshot(
        &self,
        partition: Option<PartitionId>,
    ) -> Result<Vec<(PartitionId, u64)>, ChangeError> {
        let mut taken = Vec::new();
        for group in self.selected_groups(partition)? {
            taken.push((group.partition(), group.snapshot().await?));
        }
        Ok(taken)
    }

    /// The group of one partition, or those of all.
    fn selected_groups(&self, partition: Option<PartitionId>) -> Result<Vec<Group>, ChangeError> {
        let Some(region) = self.region() else { return Err(still_starting()) };
        let is_wanted = |group: &&Group| partition.is_none_or(|wanted| wanted == group.partition());
        let wanted: Vec<Group> = region.groups().filter(is_wanted).cloned().collect();
        if wanted.is_empty() {
            let last = region.groups().count().saturating_sub(1);
            return Err(ChangeError::Refused(format!("there is no such partition: write 0 to {last}")));
        }
        Ok(wanted)
    }

    /// Applies changes to every group, including the global ones. `changes` computes them from the members and the
    /// leader of a group.
    async fn change_all_groups(
        self: &Arc<Self>,
        changes: impl Fn(&Membership, &Leadership) -> Vec<Change>,
    ) -> Result<(), ChangeError> {
        let Some(region) = self.region() else { return Err(still_starting()) };
        let groups = region.all_groups().map(|group| (group.id(), changes(&group.members(), &group.leader())));
        self.change_groups(groups.collect()).await
    }

    /// Changes several groups at the same time, each at its leader. All are tried; returns the first error.
    pub(super) async fn change_groups(
        self: &Arc<Self>,
        groups: Vec<(GroupId, Vec<Change>)>,
    ) -> Result<(), ChangeError> {
        let mut running = JoinSet::new();
        let mut outcome = Ok(());
        let mut keep = |done: Result<Result<(), ChangeError>, tokio::task::JoinError>| {
            let done = done.unwrap_or_else(|error| Err(ChangeError::Unknown(error.to_string())));
            if outcome.is_ok() {
                outcome = done;
            }
        };
        for (group, changes) in groups {
            if running.len() >= MAX_CONCURRENT_CHANGES
                && let Some(done) = running.join_next().await
            {
                keep(done);
            }
            let cluster = Arc::clone(self);
            running.spawn(async move { cluster.change_in_order(group, &changes).await });
        }
        while let Some(done) = running.join_next().await {
            keep(done);
        }
        outcome
    }

    async fn change_in_order(&self, group: GroupId, changes: &[Change]) -> Result<(), ChangeError> {
        for (at, change) in changes.iter().enumerate() {
            let done = self.change_at_leader(group, change).await;
            // Earlier changes only make the last one smoother, so they may fail.
            if at + 1 == changes.len() {
                return done;
            }
            if let Err(error) = done {
                tracing::info!(%group, %error, "a leader was removed without a transfer of its leadership");
            }
        }
        Ok(())
    }

    /// Changes a group at its leader, on whatever node it is.
    async fn change_at_leader(&self, id: GroupId, change: &Change) -> Result<(), ChangeError> {
        let start = clock::monotonic();
        let mut hint = None;
        loop {
            let known = self.any_group(u32::from(id.0)).and_then(|group| group.leader().leader);
            let outcome = match hint.take().or(known) {
                None => Err(ChangeError::NotLeader { leader: None }),
                Some(leader) if leader == self.peers().me().node_id => self.change_led_group(id, change).await,
                Some(leader) => self.change_at_peer(leader, id, change).await,
            };
            let late = clock::monotonic().since(start) > LEADER_TIMEOUT;
            match outcome {
                Ok(()) | Err(ChangeError::Refused(_)) => return outcome,
                // Changes that are done already have no effect, so the request can be repeated.
                Err(ChangeError::Unknown(_)) if late => return outcome,
                Err(ChangeError::Unknown(_)) => {}
                Err(ChangeError::NotLeader { .. }) if late => {
                    return Err(ChangeError::Refused(format!(
                        "partition {} has no leader that responds: check `holdfast ctl members`, and retry",
                        id.partition()
                    )));
                }
                Err(ChangeError::NotLeader { leader }) => hint = leader,
            }
            tokio::time::sleep(LEADER_PERIOD).await;
        }
    }

    async fn change_at_peer(&self, leader: u64, id: GroupId, change: &Change) -> Result<(), ChangeError> {
        let Some(mut client) = self.peers().client(leader) else {
            return Err(ChangeError::NotLeader { leader: None });
        };
        let result = timeout(CHANGE_TIMEOUT, client.change_members(change.request(id))).await;
        let reply = match result {
            Err(_) => return Err(ChangeError::Unknown(format!("node {leader} did not respond in time"))),
            Ok(Err(status)) => {
                return Err(ChangeError::Unknown(format!("the call to node {leader} failed: {}", status.message())));
            }
            Ok(Ok(reply)) => reply.into_inner(),
        };
        match reply.outcome {
            Some(Outcome::Changed(_)) => Ok(()),
            Some(Outcome::NotLeader(other)) => {
                Err(ChangeError::NotLeader { leader: (other.leader_node_id > 0).then_some(other.leader_node_id) })
            }
            Some(Outcome::Refused(reason)) => Err(ChangeError::Refused(reason)),
            Some(Outcome::Unknown(reason)) => Err(ChangeError::Unknown(reason)),
            None => Err(ChangeError::Unknown(format!("node {leader} sent an unknown reply"))),
        }
    }
}

pub(super) fn still_starting() -> ChangeError {
    ChangeError::Refused("this node is still starting: retry, or call another node".to_owned())
}

fn count(matching: impl Iterator<Item = bool>) -> u32 {
    u32::try_from(matching.filter(|matches| *matches).count()).unwrap_or(u32::MAX)
}

fn member(node_id: u64, groups: &[(Membership, Leadership)], hellos: &BTreeMap<u64, v1::HelloReply>) -> Member {
    let at = groups.iter().find_map(|(members, _)| members.nodes.get(&node_id)).cloned().unwrap_or_default();
    let votes = |members: &Membership| members.voters.contains(&node_id);
    let learns = |members: &Membership| !votes(members) && members.nodes.contains_key(&node_id);
    Member {
        node_id,
        api: at.api,
        peer: at.peer,
        voter_of: count(groups.iter().map(|(members, _)| votes(members))),
        learner_of: count(groups.iter().map(|(members, _)| learns(members))),
        leader_of: count(groups.iter().map(|(_, now)| now.leader == Some(node_id))),
        behind: entries_behind(node_id, groups, hellos),
        reachable: hellos.contains_key(&node_id),
    }
}

/// The largest number of entries that a member is behind, if the leaders of all groups report it. A joining node lacks
/// the whole log of a group that has not added it yet, so it is not shown as caught up while a promotion would fail.
fn entries_behind(
    node_id: u64,
    groups: &[(Membership, Leadership)],
    hellos: &BTreeMap<u64, v1::HelloReply>,
) -> Option<u64> {
    let of_group = |partition: usize| {
        let report = hellos.iter().find_map(|(leader, hello)| {
            let lead = hello.leads.iter().find(|lead| usize::try_from(lead.partition) == Ok(partition))?;
            Some((*leader, lead))
        });
        let (leader, lead) = report?;
        let matched = lead.matched.iter().find(|matched| matched.node_id == node_id).map_or(0, |matched| matched.index);
        Some(if leader == node_id { 0 } else { lead.last.saturating_sub(matched) })
    };
    (0..groups.len()).map(of_group).try_fold(0, |most: u64, behind| Some(most.max(behind?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::raft::Address;

    /// The reply of a node that leads one partition, with the positions up to which members have replicated it.
    fn hello(partition: u32, last: u64, matched: &[(u64, u64)]) -> v1::HelloReply {
        let matched = matched.iter().map(|(node_id, index)| v1::Matched { node_id: *node_id, index: *index }).collect();
        v1::HelloReply { leads: vec![v1::Lead { partition, last, matched }], ..v1::HelloReply::default() }
    }

    #[test]
    fn a_member_is_counted_over_all_groups() {
        let nodes = BTreeMap::from([(1, Address::default()), (2, Address::default()), (3, Address::default())]);
        let members = Membership { voters: [1, 2].into(), nodes, ..Membership::default() };
        let led = |leader| Leadership { term: 1, leader: Some(leader), leads: leader == 1, ..Leadership::default() };
        let groups = vec![(members.clone(), led(1)), (members, led(2))];
        let mut hellos = BTreeMap::from([(1, hello(0, 100, &[(2, 90), (3, 40)]))]);
        let learner = member(3, &groups, &hellos);
        assert_eq!((learner.voter_of, learner.learner_of, learner.leader_of), (0, 2, 0));
        assert_eq!(learner.behind, None, "no leader of partition 1 has replied");
        assert!(!learner.reachable);
        hellos.insert(2, hello(1, 50, &[(1, 50), (3, 50)]));
        assert_eq!(member(3, &groups, &hellos).behind, Some(60));
        let mut joining = groups.clone();
        joining[0].0.nodes.remove(&3);
        let half_added = BTreeMap::from([(1, hello(0, 100, &[])), (2, hello(1, 50, &[(3, 50)]))]);
        assert_eq!(member(3, &joining, &half_added).behind, Some(100));
        let voter = member(2, &groups, &hellos);
        assert_eq!((voter.voter_of, voter.leader_of, voter.behind, voter.reachable), (2, 1, Some(10), true));
    }
}
