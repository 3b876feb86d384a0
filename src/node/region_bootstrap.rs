//! Adds a region to a running cluster. Its nodes join the global groups as learners, create the groups of the region
//! once all of them are there, and then become voters of the global groups.
//!
//! The cluster configuration records which nodes create the region, and the data directory of the one that did. So the
//! region is created once, by its first node, however often that node restarts meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::base::clock;
use crate::base::ids::RegionName;
use crate::base::peer_proto::v1::{HelloReply, Node};
use crate::base::telemetry::LogThrottle;
use crate::consensus::raft::{Address, NodeId};
use crate::node::hello;
use crate::node::peer_monitor::Replies;
use crate::region::Region;
use crate::router::cluster::Cluster;
use crate::rules::cluster_config::command::{ConfigChange, ConfigCommand};
use crate::rules::cluster_config::regions::{RegionChange, RegionState, Regions};
use crate::rules::cluster_config::{ConfigReply, Signature};
use crate::storage::codec::cluster_config::region_from;

/// How often the state is checked.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How often the log says what is missing.
const NOTICE_PERIOD: Duration = Duration::from_secs(5);
/// How often the replies of other regions are checked for the removal of this region.
const REMOVAL_CHECK_PERIOD: Duration = Duration::from_secs(5);
/// How long the cluster may take to record that the region is created.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// The next step of a node for its region.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FounderStep {
    /// None: this node does not create the region.
    Done,
    /// Check again: the cluster configuration does not have the region yet.
    Unregistered,
    /// Check again: these nodes are missing. If empty, another node creates the region.
    Wait(Vec<NodeId>),
    /// Create the region's groups with these voters.
    Create(BTreeMap<NodeId, Address>),
}

/// Decides the next step. `made` are the regions that the cluster was created with, `regions` the registered ones, and
/// `members` the members of the first global group.
fn decide(me: &Node, made: &[String], regions: &Regions, members: &[Node]) -> FounderStep {
    if made.is_empty() || made.contains(&me.region) {
        return FounderStep::Done;
    }
    let Some((_, region)) = regions.iter().find(|(name, _)| name.as_str() == me.region) else {
        return FounderStep::Unregistered;
    };
    if !region.founders.contains(&me.node_id) {
        return FounderStep::Done;
    }
    let joined = members.iter().filter(|node| node.region == me.region && region.founders.contains(&node.node_id));
    let joined: BTreeMap<NodeId, Address> = joined.map(|node| (node.node_id, node.into())).collect();
    let missing: Vec<NodeId> = region.founders.iter().copied().filter(|id| !joined.contains_key(id)).collect();
    let is_first = region.founders.first() == Some(&me.node_id);
    // A node with the same number and another data directory may have created the region before.
    let is_me = joined.get(&me.node_id).is_some_and(|at| at.disk == me.disk);
    if missing.is_empty() && is_first && is_me { FounderStep::Create(joined) } else { FounderStep::Wait(missing) }
}

/// Creates this node's region, if it is one of the founders, and then makes it a voter of the global groups.
pub(super) async fn bootstrap_region(cluster: Arc<Cluster>) {
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        let Some(region) = cluster.region() else { return };
        let (peers, control) =
            (cluster.peers(), region.global().map(|global| global.cluster_config()).unwrap_or_default());
        match decide(peers.me(), &peers.facts().regions, &control.regions, &cluster.global_nodes()) {
            FounderStep::Done => return,
            FounderStep::Unregistered => {}
            FounderStep::Wait(_) | FounderStep::Create(_) if is_created(&region) => break,
            FounderStep::Wait(missing) => {
                if notices.count().is_some() {
                    tracing::info!(?missing, "waiting for these nodes to create the region");
                }
            }
            FounderStep::Create(voters) => match create_region(&region, peers.me(), &voters).await {
                Ok(()) => break,
                Err(why) => {
                    if notices.count().is_some() {
                        tracing::warn!(why, "cannot create the region: retrying");
                    }
                }
            },
        }
    }
    while let Err(error) = cluster.become_global_voter().await {
        if notices.count().is_some() {
            tracing::info!(%error, "this node is not a voter of the global groups yet");
        }
        tokio::time::sleep(CHECK_PERIOD).await;
    }
    tracing::info!("this node is a voter of the global groups");
}

fn is_created(region: &Region) -> bool {
    region.groups().all(|group| !group.members().nodes.is_empty())
}

/// Creates the region's groups, after the cluster configuration has recorded this data directory as their creator.
/// Another data directory with the same node number is then refused, even if all founders are gone. Existing groups
/// stay as they are, so the call can be repeated after a crash.
async fn create_region(region: &Region, me: &Node, voters: &BTreeMap<NodeId, Address>) -> Result<(), String> {
    let signature =
        Signature { actor: format!("node {}", me.node_id).into(), reason: "all of its nodes have joined".into() };
    let name = RegionName::parse(&me.region).map_err(|error| error.to_string())?;
    let kind = ConfigChange::ChangeRegion {
        name,
        change: RegionChange::Create { disk: me.disk.clone() },
        made: Regions::new(),
    };
    let reply =
        region.config().change(ConfigCommand { signature, kind }, clock::monotonic().plus(RECORD_TIMEOUT)).await;
    match reply.map_err(|failure| failure.to_string())? {
        ConfigReply::Done => {}
        ConfigReply::Refused { why } => return Err(why),
        other @ (ConfigReply::OtherRevision { .. }
        | ConfigReply::Policies { .. }
        | ConfigReply::LimitReached { .. }
        | ConfigReply::TenantExists
        | ConfigReply::TenantUnknown
        | ConfigReply::Tenant
        | ConfigReply::Noted) => return Err(format!("the reply {other:?} does not fit a region")),
    }
    for group in region.groups() {
        group.initialize(voters).await.map_err(|error| error.to_string())?;
    }
    tracing::info!(voters = ?voters.keys().collect::<Vec<_>>(), "created the region");
    Ok(())
}

/// Waits until a node of another region reports that this region was removed from the cluster. Returns why the node has
/// to stop.
///
/// It reads the replies that the monitor has fetched anyway: asking again would be a third of what an idle cluster sends.
/// Only the nodes without such a reply are asked, because the monitor ignores a successor at a member's address, and
/// after a long absence there may be no other node left to report the removal.
pub(super) async fn wait_for_removal(cluster: Arc<Cluster>, monitored: watch::Receiver<Replies>) -> String {
    loop {
        tokio::time::sleep(REMOVAL_CHECK_PERIOD).await;
        let me = cluster.peers().me();
        let others = cluster.global_nodes().into_iter().filter(|node| node.region != me.region);
        let mut hellos = monitored.borrow().clone();
        let missing = Vec::from_iter(others.map(|node| node.node_id).filter(|node_id| !hellos.contains_key(node_id)));
        hellos.extend(hello::ask_all(missing.into_iter().map(|id| (id, cluster.peers().client(id)))).await);
        // Another cluster may have taken over the address of a member, and may use the same names for its regions.
        let cluster_id = &cluster.peers().facts().cluster_id;
        let is_of_cluster =
            |hello: &HelloReply| hello.facts.as_ref().is_some_and(|facts| facts.cluster_id == *cluster_id);
        // A restore removes regions too. The check of runs has to stop this node then, because it stores its refusal.
        let is_restored = |hello: &HelloReply| hello.known_nodes.iter().any(|node| node.gone && node.disk == me.disk);
        if hellos.values().any(|hello| is_of_cluster(hello) && !is_restored(hello) && reports_node_removed(me, hello)) {
            return format!(
                "region {} was removed from the cluster: stop node {} for good if `holdfast ctl region` in another region \
                 confirms that",
                me.region, me.node_id
            );
        }
    }
}

/// Whether a reply says that this node's region was removed. A removed region never returns, so an outdated reply is
/// right too.
pub(super) fn reports_region_removed(me: &Node, hello: &HelloReply) -> bool {
    hello.regions.iter().any(|region| {
        let known = region_from(region.clone()).ok();
        known.is_some_and(|(name, known)| name.as_str() == me.region && known.state == RegionState::Removed)
    })
}

/// Whether a reply says that this node's region was removed, and that this node is in no global group any more.
fn reports_node_removed(me: &Node, hello: &HelloReply) -> bool {
    reports_region_removed(me, hello)
        && !hello.global_members.is_empty()
        && hello.global_members.iter().all(|node| node.node_id != me.node_id)
}

/// The region of a new node that queries a member of another region. The region must be registered and not created yet,
/// with this node as a founder.
///
/// # Errors
/// Why the node cannot create the region now.
pub(super) fn region_to_create(name: &str, node_id: NodeId, hello: &HelloReply) -> Result<RegionName, String> {
    let mut regions = hello.regions.iter().filter_map(|region| region_from(region.clone()).ok());
    let Some((name, known)) = regions.find(|(known, _)| known.as_str() == name) else {
        return Err(format!(
            "the cluster has no region {name}: add it with `holdfast ctl region add {name} --nodes {node_id},…`"
        ));
    };
    let is_to_be_made = known.state != RegionState::Removed && known.created_on.is_empty();
    match is_to_be_made && known.founders.contains(&node_id) {
        true => Ok(name),
        false => Err(format!(
            "it belongs to another region, and node {node_id} is not one of those that create region {name}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::cluster_config::regions::RegionEntry;
    use crate::storage::codec::cluster_config::region_to;

    fn node(node_id: NodeId, region: &str, disk: &str) -> Node {
        Node { node_id, region: region.to_owned(), disk: disk.to_owned(), ..Node::default() }
    }

    fn regions(standing: RegionState) -> Regions {
        let registered = |founders: &[u64]| RegionEntry::new(standing, false, founders.iter().copied().collect());
        [("eu", &[][..]), ("ap", &[7, 8])].map(|(name, of)| (RegionName::parse(name).unwrap(), registered(of))).into()
    }

    #[test]
    fn a_region_is_made_by_its_first_node_once_all_are_there() {
        let (eu, seven, eight) = (node(1, "eu", "a"), node(7, "ap", "g"), node(8, "ap", "h"));
        let serves = regions(RegionState::Active);
        let made = ["eu".to_owned(), "us".to_owned()];
        let decides = |me: &Node, regions: &Regions, members: &[&Node]| {
            decide(me, &made, regions, &members.iter().map(|node| (*node).clone()).collect::<Vec<_>>())
        };
        assert_eq!(decides(&seven, &Regions::new(), &[&eu, &seven]), FounderStep::Unregistered);
        assert_eq!(decides(&seven, &serves, &[&eu, &seven]), FounderStep::Wait(vec![8]));
        let both = BTreeMap::from([(7, Address::from(&seven)), (8, Address::from(&eight))]);
        assert_eq!(decides(&seven, &serves, &[&eu, &seven, &eight]), FounderStep::Create(both));
        assert_eq!(
            decides(&eight, &serves, &[&eu, &seven, &eight]),
            FounderStep::Wait(vec![]),
            "another node creates it"
        );
        let wiped = node(7, "ap", "new");
        assert_eq!(decides(&wiped, &serves, &[&eu, &seven, &eight]), FounderStep::Wait(vec![]), "it may exist already");
        assert_eq!(decides(&node(9, "ap", "i"), &serves, &[&eu]), FounderStep::Done);
        assert_eq!(decides(&eu, &Regions::new(), &[&eu]), FounderStep::Done, "the cluster was created with its region");
        assert_eq!(decide(&seven, &[], &Regions::new(), &[]), FounderStep::Done, "a single-region cluster");
    }

    fn reply_with(standing: RegionState, global_members: &[&Node]) -> HelloReply {
        HelloReply {
            regions: regions(standing).iter().map(|(name, region)| region_to(name, region)).collect(),
            global_members: global_members.iter().map(|node| (*node).clone()).collect(),
            ..HelloReply::default()
        }
    }

    #[test]
    fn a_node_learns_that_its_region_was_removed() {
        let (eu, seven) = (node(1, "eu", "a"), node(7, "ap", "g"));
        assert!(reports_node_removed(&seven, &reply_with(RegionState::Removed, &[&eu])));
        assert!(
            !reports_node_removed(&seven, &reply_with(RegionState::Removed, &[&eu, &seven])),
            "the node is being removed"
        );
        assert!(
            !reports_node_removed(&seven, &reply_with(RegionState::Draining, &[&eu])),
            "the node has not joined yet"
        );
        assert!(!reports_node_removed(&seven, &reply_with(RegionState::Removed, &[])), "the reply has no members");
        assert!(reports_region_removed(&seven, &reply_with(RegionState::Removed, &[&eu, &seven])));
        assert!(
            !reports_region_removed(&node(2, "us", "b"), &reply_with(RegionState::Removed, &[])),
            "another region was removed"
        );
    }

    #[test]
    fn a_new_region_is_registered_before_its_nodes_start() {
        let asks = |name: &str, node_id, standing| region_to_create(name, node_id, &reply_with(standing, &[]));
        assert_eq!(asks("ap", 7, RegionState::Active), Ok(RegionName::parse("ap").unwrap()));
        assert!(asks("ap", 9, RegionState::Active).is_err_and(|why| why.contains("node 9 is not one of those")));
        assert!(asks("ap", 7, RegionState::Removed).is_err());
        assert!(asks("sa", 7, RegionState::Active).is_err_and(|why| why.contains("region add sa --nodes 7")));
    }
}
