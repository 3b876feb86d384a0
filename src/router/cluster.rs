//! This node as a member of its region: its identity, the other members, and membership changes of groups that it
//! leads.
//!
//! Changes of all groups are in `membership_changes`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::Mutex;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{GroupId, PartitionId, RegionName};
use crate::base::peer_proto::v1;
use crate::base::peer_proto::v1::change_members_reply::Outcome;
use crate::base::peer_proto::v1::change_members_request::Change as Wire;
use crate::base::telemetry;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, Group, Membership, ProposeError};
use crate::region::Region;
use crate::router::membership_changes::HELLO_TIMEOUT;
use crate::router::quorum_rules::{self, GroupView, RegionLoad};
use crate::router::region_membership::{RegionRemoval, expanded_voters};
use crate::rules::cluster_config::regions::RegionState;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::multi_region::state::Home;
use crate::storage::codec::cluster_config::region_to;
use crate::storage::codec::pb::RegisteredRegion;

/// How often a leader checks whether a member has replied to it for the first time.
const FIRST_REPLY_PERIOD: Duration = Duration::from_millis(20);

/// This node as a member of its region. The peer service uses it to reply before the groups have started.
pub(crate) struct Cluster {
    peers: Arc<Peers>,
    has_raft_state: bool,
    /// Whether the data directory had the permission to create the cluster when this node started.
    may_create: AtomicBool,
    started: Monotonic,
    /// Weak, since a stopping node waits until its groups are dropped.
    region: OnceLock<Weak<Region>>,
    is_stopping: AtomicBool,
    /// Serializes membership changes: each is checked against the result of the previous one.
    change_lock: Mutex<()>,
}

/// A membership change of one group, or a transfer of its leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Adds a node as a learner, or updates the address of a member.
    AddLearner(v1::Node),
    /// Changes the voters.
    Voters(VoterChange),
    /// Transfers the leadership to this voter.
    Transfer(u64),
    /// Removes all nodes of a region.
    RemoveRegion(RegionRemoval),
}

/// A change of voters in one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VoterChange {
    /// The node that becomes a voter.
    pub promote: Option<u64>,
    /// The node that is removed.
    pub remove: Option<u64>,
    /// Only checks whether the change is possible now.
    pub check_only: bool,
}

/// Why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChangeError {
    /// Nothing was changed: this node does not lead the group.
    #[error("this node does not lead the partition (leader: {leader:?})")]
    NotLeader {
        /// The leader, if it is known.
        leader: Option<u64>,
    },
    /// Nothing was changed: a check refused.
    #[error("{0}")]
    Refused(String),
    /// It is unknown whether the change was or will be made.
    #[error("{0}: the outcome is unknown, and a repeated call continues from there")]
    Unknown(String),
}

impl From<ProposeError> for ChangeError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader { leader },
            ProposeError::Overloaded => Self::Refused(error.to_string()),
            ProposeError::Definite(reason) => Self::Refused(reason),
            ProposeError::Indefinite(reason) => Self::Unknown(reason),
        }
    }
}

impl Change {
    /// Reads a change from a request of another node. `None` if the request has none that this version knows.
    #[must_use]
    pub(crate) fn parse(request: v1::ChangeMembersRequest) -> Option<(GroupId, Self)> {
        let group = GroupId(u16::try_from(request.partition).ok()?);
        let change = match request.change? {
            Wire::AddLearner(node) => Self::AddLearner(node),
            Wire::TransferToNodeId(node_id) => Self::Transfer(node_id),
            Wire::RegionLeaves(leaves) => Self::RemoveRegion(RegionRemoval {
                region: RegionName::parse(&leaves.region).ok()?,
                check_only: leaves.check_only,
            }),
            Wire::Voters(voters) => Self::Voters(VoterChange {
                promote: nonzero_id(voters.promote_node_id),
                remove: nonzero_id(voters.remove_node_id),
                check_only: voters.check_only,
            }),
        };
        Some((group, change))
    }

    /// The request to the leader of the group.
    #[must_use]
    pub(crate) fn request(&self, group: GroupId) -> v1::ChangeMembersRequest {
        let change = match self {
            Self::AddLearner(node) => Wire::AddLearner(node.clone()),
            Self::Transfer(node_id) => Wire::TransferToNodeId(*node_id),
            Self::RemoveRegion(RegionRemoval { region, check_only }) => {
                Wire::RegionLeaves(v1::RegionLeaves { region: region.as_str().to_owned(), check_only: *check_only })
            }
            Self::Voters(change) => Wire::Voters(v1::VoterChange {
                promote_node_id: change.promote.unwrap_or_default(),
                remove_node_id: change.remove.unwrap_or_default(),
                check_only: change.check_only,
            }),
        };
        v1::ChangeMembersRequest { partition: u32::from(group.0), change: Some(change) }
    }
}

/// A node number in a message, where 0 means none.
pub(super) fn nonzero_id(node_id: u64) -> Option<u64> {
    (node_id > 0).then_some(node_id)
}

impl Cluster {
    /// Creates the value before the groups have started. `made` says whether the data directory has Raft state.
    #[must_use]
    pub(crate) fn new(peers: Arc<Peers>, made: bool) -> Arc<Self> {
        let (region, stopping, changing) = (OnceLock::new(), AtomicBool::new(false), Mutex::new(()));
        Arc::new(Self {
            peers,
            has_raft_state: made,
            may_create: AtomicBool::new(false),
            started: clock::monotonic(),
            region,
            is_stopping: stopping,
            change_lock: changing,
        })
    }

    /// Sets whether this node has the permission to create the cluster, which other nodes then take over.
    pub(crate) fn set_may_create(&self, may_create: bool) {
        self.may_create.store(may_create, Ordering::Relaxed);
    }

    /// Adds the groups, once they have started.
    pub(crate) fn set_region(&self, region: &Arc<Region>) {
        // Called once, by the node that created this value.
        let _ = self.region.set(Arc::downgrade(region));
    }

    /// The time since this node began to start.
    #[must_use]
    pub(crate) fn uptime(&self) -> Duration {
        clock::monotonic().since(self.started)
    }

    /// The connections to other nodes.
    #[must_use]
    pub(crate) fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The region module of this node, once its groups have started.
    #[must_use]
    pub(crate) fn region(&self) -> Option<Arc<Region>> {
        self.region.get()?.upgrade()
    }

    /// The regional group of a partition, once it has started.
    #[must_use]
    pub(crate) fn group(&self, partition: u32) -> Option<Group> {
        self.region()?.group(PartitionId(u16::try_from(partition).ok()?)).cloned()
    }

    /// A regional or global group of this node, by group number.
    #[must_use]
    pub(crate) fn any_group(&self, number: u32) -> Option<Group> {
        let id = GroupId(u16::try_from(number).ok()?);
        if !id.is_global() {
            return self.group(number);
        }
        let region = self.region()?;
        Some(region.global()?.replica(id.partition())?.group().clone())
    }

    /// Sets the active version that is recorded in the data directory.
    pub(crate) fn set_recorded_version(&self, version: ClusterVersion) {
        self.peers.set_recorded_version(version);
    }

    /// The active version that is recorded in the data directory, so that no program that lacks it opens the directory.
    #[must_use]
    pub(crate) fn recorded_version(&self) -> ClusterVersion {
        self.peers.recorded_version()
    }

    /// Marks this node as stopping, so that no group is transferred to it.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Whether this node is stopping and takes over no groups.
    #[must_use]
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Whether this node is a member of a created cluster, according to its data directory and its groups.
    #[must_use]
    pub(crate) fn is_created(&self) -> bool {
        let has_state = |group: &Group| group.leader().term > 0 || !group.members().nodes.is_empty();
        self.has_raft_state || self.region().is_some_and(|region| region.groups().any(has_state))
    }

    /// The identity and state of this node, for any node that asks.
    #[must_use]
    pub(crate) fn hello(&self) -> v1::HelloReply {
        let (facts, active) = (self.peers.facts(), self.recorded_version());
        let (members, global_members) = (self.region_nodes(), self.global_nodes());
        let node_ids: BTreeSet<u64> = members.iter().chain(&global_members).map(|node| node.node_id).collect();
        let commit_delay = self.peers.commit_delay().recent(clock::monotonic());
        v1::HelloReply {
            node: Some(self.peers.me().clone()),
            facts: Some(v1::Facts { protocol: active.0, ..facts.clone() }),
            newest_version: ClusterVersion::NEWEST.0,
            active_version: active.0,
            program: format!("{} ({:.10})", env!("CARGO_PKG_VERSION"), telemetry::commit()),
            made: self.is_created(),
            may_create: self.may_create.load(Ordering::Relaxed),
            members,
            stopping: self.is_stopping(),
            global_members,
            silent_node_ids: node_ids.into_iter().filter(|node_id| self.peers.is_silent(*node_id)).collect(),
            protection: self.region().map(|region| *region.protection().report()),
            regions: self.regions(),
            unreplicated_local: self.unreplicated_local(),
            leads: self
                .region()
                .map_or_else(Vec::new, |region| region.groups().filter_map(replication_progress).collect()),
            severity: self.region().map(|region| region.config().unnamed_severity().to_string()).unwrap_or_default(),
            commit_delay_ms: u32::try_from(commit_delay.as_millis()).unwrap_or(u32::MAX),
            // These depend on the caller: see `Peers::introduce`.
            introduction: None,
            known_nodes: Vec::new(),
            vitals: None,
            patch: bytes::Bytes::new(),
        }
    }

    fn regions(&self) -> Vec<RegisteredRegion> {
        let known = self.region().map(|region| region.registry().regions()).unwrap_or_default();
        known.iter().map(|(name, region)| region_to(name, region)).collect()
    }

    /// The number of `local` mutations that are not replicated to other regions. `None` until this node has applied
    /// that its region drains and may act for no home: until then it makes more `local` grants.
    fn unreplicated_local(&self) -> Option<u64> {
        let region = self.region()?;
        region.registry().regions().get(region.name()).filter(|known| known.state == RegionState::Draining)?;
        let statuses = region.registry().overviews();
        let here = statuses.iter().find(|status| status.name == *region.name())?;
        (here.acting_homes == 0 && here.changing_homes == 0).then(|| region.homes().unreplicated_local())
    }

    /// The members of the first regional group, as this node has applied them.
    #[must_use]
    pub(crate) fn region_nodes(&self) -> Vec<v1::Node> {
        let members = self.group(0).map(|group| group.members()).unwrap_or_default();
        members.nodes.iter().map(|(node_id, at)| at.node(*node_id)).collect()
    }

    /// The members of the first global group, as this node has applied them.
    #[must_use]
    pub(crate) fn global_nodes(&self) -> Vec<v1::Node> {
        let members = self.any_group(u32::from(GroupId::global(PartitionId(0)).0)).map(|group| group.members());
        members.unwrap_or_default().nodes.iter().map(|(node_id, at)| at.node(*node_id)).collect()
    }

    /// Changes a group that this node leads, at the request of another node.
    pub(crate) async fn handle_change(&self, request: v1::ChangeMembersRequest) -> v1::ChangeMembersReply {
        let outcome = match Change::parse(request) {
            None => Outcome::Refused("the request has no change that this version of the node knows".to_owned()),
            Some((group, change)) => match self.change_led_group(group, &change).await {
                Ok(()) => Outcome::Changed(v1::Changed {}),
                Err(ChangeError::NotLeader { leader }) => {
                    Outcome::NotLeader(v1::NotLeader { leader_node_id: leader.unwrap_or_default() })
                }
                Err(ChangeError::Refused(reason)) => Outcome::Refused(reason),
                Err(ChangeError::Unknown(reason)) => Outcome::Unknown(reason),
            },
        };
        v1::ChangeMembersReply { outcome: Some(outcome) }
    }

    /// Adds a node that asks to join.
    pub(crate) async fn handle_join(self: &Arc<Self>, request: v1::JoinRequest) -> v1::JoinReply {
        let taken = self.add_node(&request.node.unwrap_or_default()).await;
        v1::JoinReply { refused: taken.err().map(|error| error.to_string()).unwrap_or_default() }
    }

    /// Changes a group that this node leads.
    ///
    /// # Errors
    /// If this node does not lead the group, a check refuses, or the change is not committed.
    pub(crate) async fn change_led_group(&self, id: GroupId, change: &Change) -> Result<(), ChangeError> {
        let partition = id.partition();
        let Some(group) = self.any_group(u32::from(id.0)) else {
            return Err(ChangeError::NotLeader { leader: None });
        };
        let now = group.leader();
        if !now.leads {
            return Err(ChangeError::NotLeader { leader: now.leader });
        }
        if let Change::Transfer(node_id) = change {
            return self.transfer_group(&group, *node_id).await;
        }
        if let Change::Voters(VoterChange { promote: Some(node_id), .. }) = change {
            self.await_first_reply(&group, *node_id).await;
        }
        let _one_at_a_time = self.change_lock.lock().await;
        // The membership is read after this, so that changes of an earlier leader are included.
        match group.confirm_read().await {
            Ok(()) => {}
            Err(ProposeError::NotLeader { leader }) => return Err(ChangeError::NotLeader { leader }),
            // No change was proposed yet, so every error is a definite refusal.
            Err(error @ (ProposeError::Overloaded | ProposeError::Definite(_) | ProposeError::Indefinite(_))) => {
                tracing::info!(%partition, %error, "a membership change was refused, because no majority responds");
                return Err(ChangeError::Refused(format!(
                    "partition {partition} has no majority of voters that respond: check `holdfast ctl members`, and \
                     start them first"
                )));
            }
        }
        match change {
            Change::Transfer(_) => Ok(()),
            Change::AddLearner(node) => {
                self.check_node_not_removed(node)?;
                add_learner(&group, node, &self.peers).await
            }
            Change::Voters(change) => self.change_group_voters(&group, *change).await,
            Change::RemoveRegion(change) => self.remove_region_from_group(&group, change).await,
        }
    }

    /// Gives a member that runs the time to reply to this leader. A leader that has just taken the group over, as from
    /// the node that is being replaced, knows nothing of the member's log, and would refuse it as down or far behind.
    async fn await_first_reply(&self, group: &Group, node_id: u64) {
        let is_unknown = || group.replicated().contains(&(node_id, 0));
        if !self.peers.is_reachable(node_id) && self.peers.query(node_id, HELLO_TIMEOUT).await.is_none() {
            return;
        }
        let deadline = clock::monotonic().plus(HELLO_TIMEOUT);
        while is_unknown() && clock::monotonic() < deadline {
            tokio::time::sleep(FIRST_REPLY_PERIOD).await;
        }
    }

    async fn transfer_group(&self, group: &Group, to: u64) -> Result<(), ChangeError> {
        quorum_rules::check_transfer(&self.group_view(group), to).map_err(ChangeError::Refused)?;
        Ok(group.transfer_to(to).await?)
    }

    async fn change_group_voters(&self, group: &Group, change: VoterChange) -> Result<(), ChangeError> {
        if !change.check_only && group.members().changing {
            // Completes a change that an earlier leader began: until then old and new voters cannot be distinguished.
            group.promote_and_remove(None, None).await?;
        }
        let view = self.group_view(group);
        let change = if group.id().is_global() {
            let regions = group.members().nodes.into_iter().map(|(id, at)| (id, at.region)).collect();
            if let VoterChange { promote: Some(candidate), remove: None, check_only: false } = change
                && let Some(voters) = expanded_voters(&view, &regions, candidate)
            {
                return Ok(group.set_voters(voters).await?);
            }
            let promote = quorum_rules::voter_to_promote(&view, &regions, change.promote, change.remove);
            VoterChange { promote: promote.map_err(ChangeError::Refused)?, ..change }
        } else {
            change
        };
        quorum_rules::check_voters(&view, change.promote, change.remove).map_err(ChangeError::Refused)?;
        if change.check_only {
            return Ok(());
        }
        let remove = change.remove.filter(|id| view.voters.contains(id));
        let promotes = change.promote.is_some_and(|id| !view.voters.contains(&id));
        if promotes || remove.is_some() {
            group.promote_and_remove(change.promote, remove).await?;
        }
        match change.remove.filter(|id| view.nodes.contains(id) && !view.voters.contains(id)) {
            Some(learner) => Ok(group.remove_learner(learner).await?),
            None => Ok(()),
        }
    }

    /// The state of a group, as its leader has it.
    pub(crate) fn group_view(&self, group: &Group) -> GroupView {
        let members = group.members();
        let nodes: BTreeSet<u64> = members.nodes.keys().copied().collect();
        // Both directions count, or a node that can call no other would seem the best leader. One that is down does not.
        // The report of a node that has just returned counts only against itself.
        let is_broken = |voter: u64, other: u64| {
            self.peers.cannot_call(other, voter) && !self.peers.has_just_returned(other)
                || self.peers.cannot_call(voter, other) && !self.peers.is_silent(other)
        };
        let broken = |voter: u64| nodes.iter().filter(|other| is_broken(voter, **other)).count();
        GroupView {
            broken_links: members.voters.iter().map(|id| (*id, broken(*id))).collect(),
            leader_candidates: self.leader_candidates(group, &members),
            partition: group.partition(),
            leader: self.peers.me().node_id,
            reachable: nodes.iter().copied().filter(|id| self.peers.is_reachable(*id)).collect(),
            voters: members.voters,
            nodes,
            last: group.progress().last_log_index,
            matched: group.replicated().into_iter().collect::<BTreeMap<u64, u64>>(),
        }
    }

    /// The voters that are candidates for the leadership of a group: all, or for a global group those of the region
    /// where most calls wait for it.
    fn leader_candidates(&self, group: &Group, members: &Membership) -> BTreeSet<u64> {
        let region = self.region().filter(|_| group.id().is_global());
        let Some(replica) = region.as_ref().and_then(|region| region.global()?.replica(group.partition())) else {
            return members.voters.clone();
        };
        let region_of = |id: &u64| members.nodes.get(id).map_or("", |at| at.region.as_str());
        let (homes, demand) = (group.homes(), replica.grant_rates());
        let mut acting: BTreeMap<&str, RegionLoad> = BTreeMap::new();
        let votes = |home: &&Home| members.voters.iter().any(|id| region_of(id) == home.acting.as_str());
        for home in homes.values().filter(votes) {
            let part = acting.entry(home.acting.as_str()).or_default();
            *part = RegionLoad { grants: demand.region_rate(&home.acting), homes: part.homes.saturating_add(1) };
        }
        let nearest = quorum_rules::preferred_region(region_of(&self.peers.me().node_id), &acting, group.partition());
        members.voters.iter().copied().filter(|id| region_of(id) == nearest).collect()
    }
}

/// Adds a node as a learner or updates its address. Refuses a number that another data directory has or had.
async fn add_learner(group: &Group, node: &v1::Node, peers: &Peers) -> Result<(), ChangeError> {
    let at = Address::from(node);
    match group.members().nodes.get(&node.node_id) {
        None if peers.runs().is_number_used(node) => {
            Err(ChangeError::Refused(quorum_rules::node_id_was_used(node.node_id)))
        }
        None => Ok(group.add_learner(node.node_id, at).await?),
        Some(known) if *known == at => Ok(()),
        // Members from versions without directory names have an empty one.
        Some(known) if known.disk == at.disk || known.disk.is_empty() => {
            Ok(group.move_member(node.node_id, at).await?)
        }
        Some(_) => Err(ChangeError::Refused(quorum_rules::lost_data_directory(node.node_id))),
    }
}

/// The replication progress of all members, if this node leads the group.
fn replication_progress(group: &Group) -> Option<v1::Lead> {
    if !group.leader().leads {
        return None;
    }
    let matched = group.replicated().into_iter().map(|(node_id, index)| v1::Matched { node_id, index }).collect();
    Some(v1::Lead { partition: u32::from(group.partition().0), last: group.progress().last_log_index, matched })
}
