//! Returns a node whose data directory was lost to its region, under a new number.
//!
//! A voter answers for what it has acknowledged, so an empty directory must not vote under the old number. The node joins
//! as a learner, catches up, and takes the vote of the old one in one membership change.

use std::sync::Arc;
use std::time::Duration;

use crate::base::peer_proto::v1::{Facts, HelloReply, Node};
use crate::base::telemetry::LogThrottle;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Group, Membership, NodeId};
use crate::node::hello;
use crate::node::settings::{ClusterSource, JoinSettings, NodeSettings, OnLostDisk};
use crate::router::cluster::Cluster;
use crate::serving::api::health_port::NodeHealth;
use crate::storage::codec::pb;

/// How often the node asks for a member, and to take the vote of the old one. That is refused until it has caught up.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// How often the log says why it was refused.
const NOTICE_PERIOD: Duration = Duration::from_secs(30);
/// The new number of a node is its configured one plus a multiple of this, or of a power of ten that is larger than the
/// configured one. So a number shows which node it is of, and none is used twice.
const NUMBER_STEP: u64 = 1_000;

/// The settings with which this node returns to its region, if it lost its data directory, now or before. `found` is the
/// identity of the directory.
pub(super) async fn returning_settings(
    settings: &NodeSettings,
    found: Option<&pb::Identity>,
    health: &NodeHealth,
) -> Option<NodeSettings> {
    let addresses = member_addresses(&settings.cluster_source, settings.node_id);
    if let Some(found) = found {
        let is_replacement = found.configured_node_id == settings.node_id;
        return is_replacement.then(|| with_number(settings, found.node_id, addresses));
    }
    let own = own_address(settings).filter(|_| settings.on_lost_disk == OnLostDisk::Rejoin)?;
    let stranger = Peers::with_tls(Node::default(), Facts::default(), settings.peer_tls.clone());
    // Without any reply to a founder, the cluster may not exist yet. A node that joins knows that it exists, and must not
    // go on under its configured number before a member has said that this is its first start.
    let mut is_unknown = matches!(settings.cluster_source, ClusterSource::Join(_));
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    // The operator may correct the files while this node waits.
    let mut reloader = tokio::task::JoinSet::new();
    reloader.spawn(settings.peer_tls.clone().reload_forever());
    loop {
        let mut failures = Vec::new();
        for address in addresses.iter().filter(|address| **address != own) {
            let asked = hello::ask(stranger.client_for_address(address)).await;
            let Ok(reply) = asked.map_err(|why| failures.push(format!("{address}: {why}"))) else { continue };
            is_unknown &= !reply.made || is_known_to_other_region(&reply, settings.node_id, &own);
            if let Some(lost) = lost_member(&reply, settings, &own) {
                let node_id = next_number(settings.node_id, lost, &reply);
                tracing::warn!(
                    lost,
                    node_id,
                    "the data directory of this node was lost: it joins its region as a new node"
                );
                return Some(with_number(settings, node_id, addresses));
            }
        }
        if !is_unknown {
            return None;
        }
        health.set_busy_with(Some("starting: waiting for a member of the cluster"));
        if notices.count().is_some() {
            log_wait(&addresses, &own, &failures);
        }
        tokio::time::sleep(RETRY_PERIOD).await;
    }
}

fn log_wait(addresses: &[String], own: &str, failures: &[String]) {
    if addresses.iter().all(|address| address == own) {
        tracing::warn!(
            join = own,
            "the data directory is empty, and there is no other member to join: restore a backup, or create a cluster"
        );
    } else {
        tracing::warn!(failures = failures.join("; "), "no member of this node's region responds: waiting");
    }
}

fn with_number(settings: &NodeSettings, node_id: NodeId, addresses: Vec<String>) -> NodeSettings {
    let join = match &settings.cluster_source {
        ClusterSource::Join(join) => join.clone(),
        ClusterSource::RegionFile(plan) => JoinSettings {
            cluster_id: Some(plan.cluster_id.clone()),
            region: Some(plan.cluster_shape.region.as_str().to_owned()),
            ..JoinSettings::default()
        },
        ClusterSource::SingleNode(_) => JoinSettings::default(),
    };
    let cluster_source = ClusterSource::Join(JoinSettings { addresses, ..join });
    NodeSettings { node_id, cluster_source, ..settings.clone() }
}

/// The addresses of the other members of the region, as far as the settings have them.
fn member_addresses(source: &ClusterSource, me: NodeId) -> Vec<String> {
    match source {
        ClusterSource::Join(join) => join.addresses.clone(),
        ClusterSource::RegionFile(plan) => {
            let region = &plan.cluster_shape.region;
            let others = plan.founders.iter().filter(|founder| founder.node_id != me && founder.region == *region);
            others.map(|founder| founder.peer.clone()).collect()
        }
        ClusterSource::SingleNode(_) => Vec::new(),
    }
}

/// The address under which other nodes know this one.
fn own_address(settings: &NodeSettings) -> Option<String> {
    let listens = settings.peer_listen.filter(|address| !address.ip().is_unspecified() && address.port() > 0);
    settings.peer_advertise.clone().or(listens.map(|address| address.to_string()))
}

/// The number of the member that this node was, according to another member of its region.
fn lost_member(reply: &HelloReply, settings: &NodeSettings, own: &str) -> Option<NodeId> {
    let region = reply.facts.as_ref().map(|facts| facts.region.as_str())?;
    let is_own_region = match &settings.cluster_source {
        ClusterSource::Join(join) => join.region.as_deref().is_none_or(|name| name == region),
        ClusterSource::RegionFile(plan) => plan.cluster_shape.region.as_str() == region,
        ClusterSource::SingleNode(_) => false,
    };
    // After an interrupted return, the last of its numbers has the address.
    // The address alone could be one that another node had before.
    let is_this = |member: &&Node| member.peer == own && is_number_of(settings.node_id, member.node_id);
    let former: Vec<Node> =
        reply.known_nodes.iter().filter(|node| node.region == region).cloned().map(Node::from).collect();
    let known = reply.members.iter().chain(&former).filter(is_this).map(|member| member.node_id).max();
    known.filter(|_| reply.made && is_own_region)
}

/// Whether the reply is from another region, and has this node as a member. Only its own region can take it back.
fn is_known_to_other_region(reply: &HelloReply, configured: NodeId, own: &str) -> bool {
    let region = reply.facts.as_ref().map(|facts| &facts.region);
    let is_this = |member: &&Node| member.peer == own && is_number_of(configured, member.node_id);
    reply.global_members.iter().filter(is_this).any(|member| Some(&member.region) != region)
}

fn number_step(configured: NodeId) -> NodeId {
    let steps = std::iter::successors(Some(NUMBER_STEP), |step| step.checked_mul(10));
    steps.into_iter().find(|step| *step > configured).unwrap_or(NodeId::MAX)
}

/// Whether the node with this configured number has or had the number.
fn is_number_of(configured: NodeId, number: NodeId) -> bool {
    number.checked_sub(configured).is_some_and(|above| above % number_step(configured) == 0)
}

/// The number under which a node returns.
fn next_number(configured: NodeId, lost: NodeId, reply: &HelloReply) -> NodeId {
    let step = number_step(configured);
    let is_free = |number: &NodeId| {
        *number > lost
            && reply.members.iter().chain(&reply.global_members).all(|member| member.node_id != *number)
            && reply.known_nodes.iter().all(|former| former.node_id != *number)
    };
    let numbers = std::iter::successors(Some(configured), |number| number.checked_add(step));
    numbers.skip(1).find(is_free).unwrap_or(NodeId::MAX)
}

/// Takes the vote of this node's earlier numbers once it has caught up, and removes them. Ends when no group has one.
pub(super) async fn take_vote(cluster: Arc<Cluster>, configured: NodeId) {
    let me = cluster.peers().me().clone();
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        tokio::time::sleep(RETRY_PERIOD).await;
        let Some(region) = cluster.region() else { continue };
        let groups: Vec<Membership> = region.all_groups().map(Group::members).collect();
        drop(region);
        if groups.iter().any(|members| members.changing || !members.nodes.contains_key(&me.node_id)) {
            continue;
        }
        let Some((lost, has_vote)) = earlier_number(&groups, configured, &me) else { return };
        match cluster.change_voters(has_vote.then_some(me.node_id), Some(lost)).await {
            Ok(()) => tracing::info!(lost, "this node has replaced the one that lost its data directory"),
            Err(error) if notices.count().is_some() => {
                tracing::info!(lost, %error, "this node has not taken the vote of the one that it replaces yet");
            }
            Err(_) => {}
        }
    }
}

/// An earlier number of this node that a group still has, and whether one of them counts its vote. Those with a vote come
/// first: this node takes one vote, and only removes the others.
fn earlier_number(groups: &[Membership], configured: NodeId, me: &Node) -> Option<(NodeId, bool)> {
    let is_earlier =
        |number: NodeId, peer: &str| number != me.node_id && peer == me.peer && is_number_of(configured, number);
    let numbers = groups.iter().flat_map(|members| {
        let earlier = members.nodes.iter().filter(|(number, at)| is_earlier(**number, &at.peer));
        earlier.map(|(number, _)| (*number, members.voters.contains(number)))
    });
    numbers.max_by_key(|(_, has_vote)| *has_vote)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::raft::Address;

    fn reply(members: &[NodeId]) -> HelloReply {
        let node = |node_id: &NodeId| Node { node_id: *node_id, ..Node::default() };
        HelloReply { members: members.iter().map(node).collect(), ..HelloReply::default() }
    }

    #[test]
    fn a_number_shows_which_node_it_is_of() {
        for (configured, number, is_of) in
            [(3, 3, true), (3, 1_003, true), (3, 2_003, true), (3, 4, false), (3, 2, false), (1_003, 3, false)]
        {
            assert_eq!(is_number_of(configured, number), is_of, "{configured} {number}");
        }
    }

    #[test]
    fn every_earlier_number_is_replaced_in_every_group() {
        let address = |number| Address { peer: format!("10.0.0.{}", number % 1_000), ..Address::default() };
        let me = Node { node_id: 2_003, peer: "10.0.0.3".to_owned(), ..Node::default() };
        let group = |voters: &[NodeId], learners: &[NodeId]| Membership {
            voters: voters.iter().copied().collect(),
            nodes: voters.iter().chain(learners).map(|number| (*number, address(*number))).collect(),
            ..Membership::default()
        };
        let (done, left) = (group(&[1, 2, 2_003], &[]), group(&[1, 2, 3], &[1_003, 2_003]));
        assert_eq!(earlier_number(&[done.clone(), left], 3, &me), Some((3, true)), "the vote first");
        let learner = group(&[1, 2, 2_003], &[1_003]);
        assert_eq!(earlier_number(&[done.clone(), learner], 3, &me), Some((1_003, false)));
        assert_eq!(earlier_number(&[done], 3, &me), None);
    }

    #[test]
    fn another_region_does_not_take_a_returning_node_for_a_new_one() {
        let lost = Node { node_id: 1_004, peer: "10.0.0.4".to_owned(), region: "us".to_owned(), ..Node::default() };
        let from = |region: &str| HelloReply {
            facts: Some(Facts { region: region.to_owned(), ..Facts::default() }),
            global_members: vec![lost.clone()],
            ..HelloReply::default()
        };
        assert!(is_known_to_other_region(&from("eu"), 4, "10.0.0.4"));
        assert!(!is_known_to_other_region(&from("eu"), 5, "10.0.0.5"), "it founds a new region");
        assert!(!is_known_to_other_region(&from("us"), 4, "10.0.0.4"));
    }

    #[test]
    fn no_number_is_used_twice() {
        assert_eq!(next_number(3, 3, &reply(&[1, 2, 3])), 1_003);
        assert_eq!(next_number(3, 1_003, &reply(&[1, 2, 1_003])), 2_003);
        assert_eq!(next_number(2, 2, &reply(&[1, 2, 1_002, 3])), 2_002, "an operator has used that number");
        assert_eq!(next_number(4_711, 4_711, &reply(&[4_711])), 14_711);
        assert_eq!(next_number(NodeId::MAX, NodeId::MAX, &reply(&[])), NodeId::MAX);
    }
}
