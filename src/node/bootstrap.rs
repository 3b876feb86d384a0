//! Creates a region: once, by the nodes of its region file, when all of them are running and none has been in a
//! cluster.
//!
//! Every new node queries all others. The one with the lowest number creates the groups with all of them as voters; the
//! others wait until they are members. A node refuses to start if the region exists with another data directory for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::peer_proto::v1::{Facts, HelloReply, Node};
use crate::base::telemetry::LogThrottle;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, NodeId};
use crate::node::region_bootstrap::reports_region_removed;
use crate::node::settings::Founder;
use crate::node::{NodeError, hello};
use crate::router::cluster::Cluster;
use crate::router::quorum_rules::{lost_data_directory, lost_data_directory_in};
use crate::rules::cluster_config::state::AllowedTenants;
use crate::storage::codec::pb::KnownNode;

/// How often the other nodes are queried.
const QUERY_PERIOD: Duration = Duration::from_millis(500);
/// How often the log names the missing nodes.
const NOTICE_PERIOD: Duration = Duration::from_secs(5);

/// The next step of a new node.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum BootstrapStep {
    /// Query again. The nodes are those that have to reply first; if empty, another node creates the region.
    Wait(Vec<NodeId>),
    /// Create the groups with these voters.
    Create(Vec<Node>),
    /// Wait for messages of the region, which has this node as a member.
    Member,
    /// Stop: the reason, and what to do.
    Refuse(String),
}

/// Decides the next step of a node without any Raft state. `answers` are the replies of the other founders, by node
/// number.
pub(super) fn decide(me: &Node, founders: &[Founder], answers: &BTreeMap<NodeId, HelloReply>) -> BootstrapStep {
    let others = || founders.iter().filter(|founder| founder.node_id != me.node_id);
    let made = answers.values().filter(|answer| answer.made && !answer.members.is_empty());
    let known: Vec<Option<&Node>> =
        made.map(|answer| answer.members.iter().find(|node| node.node_id == me.node_id)).collect();
    if known.iter().flatten().any(|node| node.disk != me.disk) {
        return BootstrapStep::Refuse(lost_data_directory(me.node_id));
    }
    if known.iter().any(Option::is_none) {
        return BootstrapStep::Refuse(format!(
            "the region exists, and node {} is not a member of it: start it with --join and an unused node_id",
            me.node_id
        ));
    }
    if !known.is_empty() {
        return BootstrapStep::Member;
    }
    let ready = |founder: &&Founder| answers.get(&founder.node_id).is_none_or(|answer| answer.made);
    let missing: Vec<NodeId> = others().filter(ready).map(|founder| founder.node_id).collect();
    let first = founders.iter().map(|founder| founder.node_id).min();
    if !missing.is_empty() || first != Some(me.node_id) {
        return BootstrapStep::Wait(missing);
    }
    let nodes = answers.values().filter_map(|answer| answer.node.clone());
    BootstrapStep::Create(nodes.chain([me.clone()]).collect())
}

fn tenants(registered: bool) -> String {
    AllowedTenants::of(registered).to_string()
}

/// The regions of the cluster. A single-region cluster has one, also after it made room for others.
fn regions(facts: &Facts) -> String {
    if facts.regions.is_empty() { facts.region.clone() } else { facts.regions.join(",") }
}

/// The first setting in which two nodes differ but must agree, with both values.
pub(super) fn first_difference(ours: &Facts, theirs: &Facts) -> Option<(&'static str, String, String)> {
    let pairs = [
        ("cluster_id", ours.cluster_id.clone(), theirs.cluster_id.clone()),
        ("region", ours.region.clone(), theirs.region.clone()),
        ("partitions", ours.partitions.to_string(), theirs.partitions.to_string()),
        ("homes", ours.homes.join(","), theirs.homes.join(",")),
        ("regions", regions(ours), regions(theirs)),
        ("tenants", tenants(ours.registered_tenants), tenants(theirs.registered_tenants)),
    ];
    pairs.into_iter().find(|(_, here, there)| here != there)
}

/// Queries the other founders until this node may create the groups or need not. Returns the voters to create them
/// with: none if another node does it, or if this node is no founder.
pub(super) async fn agree_on_voters(
    peers: &Peers,
    founders: &[Founder],
) -> Result<BTreeMap<NodeId, Address>, NodeError> {
    if !founders.iter().any(|founder| founder.node_id == peers.me().node_id) {
        return Ok(BTreeMap::new());
    }
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        let answers = query_founders(peers, founders).await?;
        match decide(peers.me(), founders, &answers) {
            BootstrapStep::Create(nodes) => return Ok(nodes.into_iter().map(voter).collect()),
            BootstrapStep::Member => return Ok(BTreeMap::new()),
            BootstrapStep::Refuse(why) => return Err(NodeError::Refused(why)),
            // The node that creates the region needs this node's groups to be running.
            BootstrapStep::Wait(missing) if !is_first(peers.me(), founders) => {
                tracing::info!(?missing, "waiting for the first node to create the region once all nodes are running");
                return Ok(BTreeMap::new());
            }
            BootstrapStep::Wait(missing) => {
                if notices.count().is_some() {
                    tracing::info!(?missing, "waiting for these nodes to create the region");
                }
            }
        }
        tokio::time::sleep(QUERY_PERIOD).await;
    }
}

/// Waits until the nodes of all regions have replied, before a new node creates anything: they know whether this node
/// was a member with another data directory.
pub(super) async fn check_all_regions(peers: &Peers, founders: &[Founder]) -> Result<(), NodeError> {
    let me = peers.me();
    loop {
        let answers = query_founders(peers, founders).await?;
        if answers.values().any(|answer| reports_region_removed(me, answer)) {
            // The region file describes the cluster as it was created. Without this check, removed regions would create
            // another cluster from it.
            return Err(NodeError::Refused(format!(
                "region {} was removed from the cluster: stop node {} for good",
                me.region, me.node_id
            )));
        }
        let known = answers.values().flat_map(|answer| &answer.global_members).find(|node| node.node_id == me.node_id);
        match known {
            Some(known) if known.disk != me.disk => return Err(lost_disk(me, founders, &answers)),
            Some(_) => return Ok(()),
            None if answers.values().any(|answer| exists_without(me, answer)) => {
                return Err(lost_disk(me, founders, &answers));
            }
            None if answers.len().saturating_add(1) >= founders.len() => return Ok(()),
            None => {}
        }
        let silent = founders.iter().map(|founder| founder.node_id);
        let silent: Vec<NodeId> = silent.filter(|id| *id != me.node_id && !answers.contains_key(id)).collect();
        tracing::info!(?silent, "waiting for these nodes to create the cluster");
        tokio::time::sleep(QUERY_PERIOD).await;
    }
}

/// The refusal of a founder that was a member with another data directory.
fn lost_disk(me: &Node, founders: &[Founder], answers: &BTreeMap<NodeId, HelloReply>) -> NodeError {
    let reported = answers.values().flat_map(|answer| &answer.global_members);
    let mut members: Vec<_> = reported.map(|node| (node.node_id, node.region.as_str())).collect();
    if members.is_empty() {
        // The nodes that have replied are still starting.
        members.extend(founders.iter().map(|founder| (founder.node_id, founder.region.as_str())));
    }
    NodeError::Refused(lost_data_directory_in(me.node_id, &me.region, &members))
}

/// Whether a reply that does not list this founder as a member shows that the cluster exists: it has other members, or
/// remembers another data directory under the number. A node that is still starting knows only the latter.
fn exists_without(me: &Node, reply: &HelloReply) -> bool {
    let had_number = |known: &KnownNode| known.node_id == me.node_id && known.disk != me.disk;
    !reply.global_members.is_empty() || reply.known_nodes.iter().any(had_number)
}

/// Creates the global groups, once: the first node of the cluster does, when the nodes of all regions have replied. If
/// the groups exist it queries no other node, since a founder may have been replaced and never reply.
pub(super) async fn create_global_groups(cluster: Arc<Cluster>, founders: Vec<Founder>) {
    let me = cluster.peers().me().clone();
    if !is_first(&me, &founders) {
        return;
    }
    loop {
        tokio::time::sleep(QUERY_PERIOD).await;
        let Some(global) = cluster.region().and_then(|region| region.global().cloned()) else { return };
        if global.is_initialized() {
            return;
        }
        match query_founders(cluster.peers(), &founders).await {
            Ok(answers) if answers.len().saturating_add(1) == founders.len() => {
                let nodes = answers.into_values().filter_map(|answer| answer.node);
                let members: BTreeMap<NodeId, Address> = nodes.chain([me.clone()]).map(voter).collect();
                match global.initialize(&members).await {
                    Ok(()) => return,
                    Err(error) => tracing::warn!(%error, "cannot create the global groups: retrying"),
                }
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "a node of another region has different settings"),
        }
    }
}

/// Keeps querying, beside the groups of a new node, until it is a member. Returns the reason if it can never be one.
pub(super) async fn wait_for_membership(cluster: Arc<Cluster>, founders: Vec<Founder>) -> Option<String> {
    while !cluster.is_created() {
        tokio::time::sleep(QUERY_PERIOD).await;
        match query_founders(cluster.peers(), &founders).await {
            // Founders may be replaced as soon as the region exists.
            _ if cluster.is_created() => break,
            Err(error) => return Some(error.to_string()),
            Ok(answers) => match decide(cluster.peers().me(), &founders, &answers) {
                BootstrapStep::Refuse(why) => return Some(why),
                BootstrapStep::Wait(_) | BootstrapStep::Create(_) | BootstrapStep::Member => {}
            },
        }
    }
    None
}

fn is_first(me: &Node, founders: &[Founder]) -> bool {
    founders.iter().all(|founder| founder.node_id >= me.node_id)
}

fn voter(node: Node) -> (NodeId, Address) {
    (node.node_id, (&node).into())
}

/// Queries the other founders. Those that do not reply in time are left out.
async fn query_founders(peers: &Peers, founders: &[Founder]) -> Result<BTreeMap<NodeId, HelloReply>, NodeError> {
    let others = founders.iter().filter(|founder| founder.node_id != peers.me().node_id);
    let clients = others.map(|founder| (founder.node_id, peers.client_for_address(&founder.peer)));
    let answers = hello::ask_all(clients).await;
    for founder in founders {
        if let Some(reply) = answers.get(&founder.node_id) {
            check_reply(peers.facts(), founder, reply)?;
        }
    }
    Ok(answers)
}

/// Checks that the node at a founder's address is that founder, with the same settings.
fn check_reply(ours: &Facts, founder: &Founder, reply: &HelloReply) -> Result<(), NodeError> {
    let actual = reply.node.as_ref().map_or(0, |node| node.node_id);
    if actual != founder.node_id {
        return Err(NodeError::Refused(format!(
            "the region file has node {} at {}, where node {actual} responds: correct the file or the node",
            founder.node_id, founder.peer
        )));
    }
    let theirs = reply.facts.clone().unwrap_or_default();
    let ours = Facts { region: founder.region.as_str().to_owned(), ..ours.clone() };
    match first_difference(&ours, &theirs) {
        None => Ok(()),
        Some((what, here, there)) => Err(NodeError::SettingsDiffer { what, here, there, peer: founder.peer.clone() }),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::region::fixture::Fixture;

    fn node(node_id: NodeId, disk: &str) -> Node {
        Node { node_id, peer: format!("127.0.0.1:{node_id}"), disk: disk.to_owned(), ..Node::default() }
    }

    fn founder(node_id: NodeId, peer: &str) -> Founder {
        let region = crate::base::ids::RegionName::parse("eu").unwrap();
        Founder { node_id, peer: peer.to_owned(), api: String::new(), region }
    }

    fn founders() -> Vec<Founder> {
        [1, 2, 3].map(|id| founder(id, &format!("127.0.0.1:{id}"))).to_vec()
    }

    /// A node with the data directory `d<id>` that has not been in a cluster.
    fn fresh(id: NodeId) -> (NodeId, HelloReply) {
        (id, HelloReply { node: Some(node(id, &format!("d{id}"))), ..HelloReply::default() })
    }

    /// A node of a cluster that was created with these members.
    fn made(id: NodeId, members: &[Node]) -> (NodeId, HelloReply) {
        let (id, reply) = fresh(id);
        (id, HelloReply { made: true, members: members.to_vec(), ..reply })
    }

    #[test]
    fn a_region_is_made_once_and_by_its_first_node() {
        let all = [node(1, "d1"), node(2, "d2"), node(3, "d3")];
        let lost = [node(1, "d1"), node(2, "old"), node(3, "d3")];
        let without_two = [node(1, "d1"), node(3, "d3")];
        let found = |ids: &[NodeId]| BootstrapStep::Create(ids.iter().map(|id| node(*id, &format!("d{id}"))).collect());
        let cases = [
            ("no node replies", 1, vec![], BootstrapStep::Wait(vec![2, 3])),
            ("one does not reply", 1, vec![fresh(2)], BootstrapStep::Wait(vec![3])),
            ("all are new", 1, vec![fresh(2), fresh(3)], found(&[2, 3, 1])),
            ("all are new, but another is first", 2, vec![fresh(1), fresh(3)], BootstrapStep::Wait(vec![])),
            ("the first does not reply", 2, vec![fresh(3)], BootstrapStep::Wait(vec![1])),
            ("created, and that node is starting", 1, vec![made(2, &[]), fresh(3)], BootstrapStep::Wait(vec![2])),
            ("being created with this node", 2, vec![made(1, &all), fresh(3)], BootstrapStep::Member),
            ("created with this node, the others do not reply", 2, vec![made(3, &all)], BootstrapStep::Member),
            (
                "created with another directory",
                2,
                vec![made(1, &lost), made(3, &lost)],
                BootstrapStep::Refuse(lost_data_directory(2)),
            ),
            (
                "another directory, one node is new",
                2,
                vec![made(1, &lost), fresh(3)],
                BootstrapStep::Refuse(lost_data_directory(2)),
            ),
            (
                "the first lost its directory",
                1,
                vec![made(2, &[node(1, "x")])],
                BootstrapStep::Refuse(lost_data_directory(1)),
            ),
        ];
        for (what, me, answers, expected) in cases {
            let me = node(me, &format!("d{me}"));
            assert_eq!(decide(&me, &founders(), &answers.into_iter().collect()), expected, "{what}");
        }
        let removed = decide(&node(2, "d2"), &founders(), &BTreeMap::from([made(1, &without_two)]));
        assert!(matches!(removed, BootstrapStep::Refuse(why) if why.contains("--join")));
    }

    #[test]
    fn a_wiped_founder_is_not_new_to_a_starting_node_or_after_its_replacement() {
        let me = node(1, "new");
        let knows = |disk| HelloReply { known_nodes: vec![(&node(1, disk)).into()], ..made(2, &[]).1 };
        assert!(exists_without(&me, &knows("old")));
        assert!(exists_without(&me, &HelloReply { global_members: vec![node(2, "d2")], ..made(2, &[]).1 }));
        assert!(!exists_without(&me, &knows("new")) && !exists_without(&me, &made(2, &[]).1), "it is being created");
    }

    #[test]
    fn a_founder_alone_makes_its_region_at_once() {
        let me = node(1, "d1");
        let alone: Vec<Founder> = founders().into_iter().take(1).collect();
        assert_eq!(decide(&me, &alone, &BTreeMap::new()), BootstrapStep::Create(vec![me.clone()]));
        assert_eq!(
            decide(&me, &[], &BTreeMap::new()),
            BootstrapStep::Wait(vec![]),
            "no founder, so it creates nothing"
        );
        assert_eq!(decide(&node(4, "d4"), &alone, &BTreeMap::from([fresh(1)])), BootstrapStep::Wait(vec![]));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn founders_are_not_awaited_once_the_global_groups_exist() {
        let node = Fixture::with_second_region().await;
        let cluster = Cluster::new(Arc::clone(&node.peers), true);
        cluster.set_region(&node.region);
        // The other two founders never reply.
        timeout(Duration::from_secs(20), create_global_groups(cluster, founders())).await.unwrap();
    }

    #[test]
    fn what_is_not_equal_is_named_with_both_values() {
        let ours = Facts { cluster_id: "a".to_owned(), region: "eu".to_owned(), partitions: 4, ..Facts::default() };
        assert_eq!(first_difference(&ours, &ours), None);
        let theirs = Facts { partitions: 16, ..ours.clone() };
        assert_eq!(first_difference(&ours, &theirs), Some(("partitions", "4".to_owned(), "16".to_owned())));
        let (_, mut reply) = fresh(2);
        reply.facts = Some(theirs);
        let [_, second, third] = [1, 2, 3].map(|id| founder(id, "p:1"));
        let refused = check_reply(&ours, &second, &reply).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(refused.contains("partitions = 4") && refused.contains("p:1 has 16"), "{refused}");
        let other = check_reply(&ours, &third, &reply).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(other.contains("node 3 at p:1, where node 2 responds"), "{other}");
    }

    #[test]
    fn nodes_with_and_without_room_for_other_regions_fit_together() {
        let without = Facts { region: "eu".to_owned(), ..Facts::default() };
        let with = Facts { regions: vec!["eu".to_owned()], ..without.clone() };
        assert_eq!((first_difference(&without, &with), first_difference(&with, &without)), (None, None));
    }
}
