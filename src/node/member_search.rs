//! Finds members that have changed their addresses at the same time as this node.
//!
//! A node tells its address with every call, so one of two nodes has to know where the other is. If both have moved,
//! neither does, and the groups may lack the majority to record it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;

use crate::base::peer_proto::v1::Node;
use crate::node::hello;
use crate::node::settings::ClusterSource;
use crate::router::cluster::Cluster;

/// The pause between two searches.
const SEARCH_PERIOD: Duration = Duration::from_secs(1);

/// Searches for the members that do not respond, until the future is dropped.
pub(super) async fn run(cluster: &Cluster, source: &ClusterSource) -> Infallible {
    let configured = match source {
        ClusterSource::RegionFile(file) => file.founders.iter().map(|founder| founder.peer.clone()).collect(),
        ClusterSource::Join(join) => join.addresses.clone(),
        ClusterSource::SingleNode(_) => Vec::new(),
    };
    loop {
        tokio::time::sleep(SEARCH_PERIOD).await;
        search(cluster, &configured).await;
    }
}

/// Asks the configured addresses and the other members where the silent ones are, and greets them there. An address counts
/// only once the member itself has replied at it.
async fn search(cluster: &Cluster, configured: &[String]) {
    let peers = cluster.peers();
    let members = cluster.region_nodes().into_iter().chain(cluster.global_nodes());
    let (silent, responding): (Vec<Node>, Vec<Node>) =
        members.filter_map(|node| peers.node(node.node_id)).partition(|node| peers.is_silent(node.node_id));
    if silent.is_empty() {
        return;
    }
    let addresses: BTreeSet<&String> = responding.iter().map(|node| &node.peer).chain(configured).collect();
    let queries: Vec<_> = addresses.into_iter().map(|address| hello::ask(peers.client_for_address(address))).collect();
    let mut moved = BTreeMap::new();
    for reply in join_all(queries).await.into_iter().flatten() {
        for node in reply.known_nodes.into_iter().map(Node::from).chain(reply.node) {
            if silent.iter().any(|member| member.disk == node.disk && member.peer != node.peer) {
                moved.insert((node.node_id, node.peer.clone()), node);
            }
        }
    }
    join_all(moved.into_values().map(|node| peers.greet(node))).await;
}
