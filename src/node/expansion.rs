//! Prepares a single-region cluster for a second region. Its nodes restart one after another, and then have storage for
//! the global groups. Once all have, the region's voters create these groups and transfer the cluster configuration to
//! them.
//!
//! Every step is in the log of the region's first partition or follows from it, so a new leader of that partition
//! continues where the last one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::base::clock;
use crate::base::peer_proto::v1::{HelloReply, Node};
use crate::base::platform;
use crate::base::telemetry::LogThrottle;
use crate::consensus::raft::{Address, Membership, NodeId};
use crate::node::{join, peer_monitor};
use crate::region::Region;
use crate::router::cluster::Cluster;
use crate::storage::store;

/// How often to check for the next step.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How often the log says what is missing.
const NOTICE_PERIOD: Duration = Duration::from_secs(5);
/// How long a step may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// One voter creates the groups. If it has not after this many checks, each of the others creates them with the same
/// voters, which has the same result.
const CHECKS_BEFORE_TAKEOVER: u32 = 10;

/// Runs the steps until the global groups decide for every partition, or until this node has to restart.
pub(super) async fn expand(cluster: Arc<Cluster>, data_dir: PathBuf) {
    let (mut notices, mut waited) = (LogThrottle::new(NOTICE_PERIOD), 0_u32);
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        let Some(region) = cluster.region() else { return };
        let Some(global) = region.global() else {
            if store_expansion(&cluster, &region, &data_dir).await {
                return;
            }
            continue;
        };
        // The node that created the groups may fail before it has created all.
        if !region.expansion().was_single_region() || region.expansion().has_global_config() && global.is_initialized()
        {
            return;
        }
        let (founders, me) = (region.expansion().global_founders(), cluster.peers().me().node_id);
        let stepped = if founders.is_empty() {
            register_founders(&cluster, &region).await
        } else if founders.contains_key(&me) {
            waited = waited.saturating_add(1);
            create_global_groups(&region, founders.keys().next() == Some(&me) || waited > CHECKS_BEFORE_TAKEOVER).await
        } else {
            // This node was no voter when the groups were created.
            let members = founders.into_values().map(|at| at.peer).collect();
            join::join_groups(Arc::clone(&cluster), members).await.map_or(Ok(()), Err)
        };
        if let Err(why) = stepped
            && notices.count().is_some()
        {
            tracing::info!(why, "the global groups are not ready yet");
        }
    }
}

/// Stores in the data directory that the cluster will have several regions, if a second one was added. From its next
/// start on, the node has the global groups. Returns whether this is stored.
pub(super) async fn store_expansion(cluster: &Cluster, region: &Region, data_dir: &Path) -> bool {
    if !region.expansion().needs_restart() {
        return false;
    }
    let (path, regions) = (data_dir.to_owned(), vec![cluster.peers().me().region.clone()]);
    match platform::run_blocking(move || store::set_regions(&path, regions)).await {
        Ok(Ok(())) => {
            tracing::warn!("a second region was added: restart every node of this region, one after another");
            true
        }
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot store that a second region was added: retrying");
            false
        }
        Err(error) => {
            tracing::error!(%error, "storing that a second region was added panicked");
            false
        }
    }
}

/// Registers the region's voters as creators of the global groups, once every node of the region has storage for them.
async fn register_founders(cluster: &Cluster, region: &Region) -> Result<(), String> {
    if !region.expansion().leads_first_partition() {
        return Ok(());
    }
    let (me, memberships) = (cluster.peers().me(), peer_monitor::memberships(cluster));
    let others = peer_monitor::other_members(me.node_id, &memberships);
    let hellos = peer_monitor::query_members(cluster, &others).await;
    check_ready(me, &others, &hellos, &memberships)?;
    region.expansion().start(clock::monotonic().plus(STEP_TIMEOUT)).await.map_err(|failure| failure.to_string())
}

/// Checks that every node of the region has storage for the global groups, and that the membership has its current
/// address: the global groups take the addresses from there.
fn check_ready(
    me: &Node,
    others: &BTreeSet<NodeId>,
    hellos: &BTreeMap<NodeId, HelloReply>,
    memberships: &[Membership],
) -> Result<(), String> {
    let has_place = |id: &NodeId| {
        let facts = hellos.get(id).and_then(|hello| hello.facts.as_ref());
        // Only nodes with such storage list regions.
        facts.is_some_and(|facts| facts.regions.len() == 1)
    };
    let missing: Vec<&NodeId> = others.iter().filter(|id| !has_place(id)).collect();
    if !missing.is_empty() {
        return Err(format!("restart these nodes, one after another: {missing:?}"));
    }
    let is_elsewhere = |node: &&Node| {
        let mut known = memberships.iter().filter_map(|members| members.nodes.get(&node.node_id));
        known.any(|at| *at != Address::from(*node))
    };
    match hellos.values().filter_map(|hello| hello.node.as_ref()).chain([me]).find(is_elsewhere) {
        Some(node) => Err(format!("node {} has a new address, which its region has not stored yet", node.node_id)),
        None => Ok(()),
    }
}

/// Creates the groups, if it is this voter's turn. On the leader, also transfers the region's decisions to them.
async fn create_global_groups(region: &Region, is_turn: bool) -> Result<(), String> {
    if let Some(global) = region.global().filter(|_| is_turn) {
        global.initialize(&region.expansion().global_founders()).await.map_err(|error| error.to_string())?;
    }
    if !region.expansion().leads_first_partition() || region.expansion().has_global_config() {
        return Ok(());
    }
    region
        .expansion()
        .copy_config(clock::monotonic().plus(STEP_TIMEOUT))
        .await
        .map_err(|failure| failure.to_string())?;
    tracing::info!("the global groups own the cluster configuration now");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::PartitionId;
    use crate::base::peer_proto::v1::Facts;
    use crate::region::fixture::{Fixture, add_region_command, test_deadline};

    fn node(node_id: NodeId, peer: &str) -> Node {
        Node { node_id, peer: peer.to_owned(), region: "eu".to_owned(), ..Node::default() }
    }

    /// The reply of a node, with or without storage for the global groups.
    fn hello(node: &Node, has_place: bool) -> (NodeId, HelloReply) {
        let facts = Some(Facts { regions: Vec::from_iter(has_place.then(|| "eu".to_owned())), ..Facts::default() });
        (node.node_id, HelloReply { node: Some(node.clone()), facts, ..HelloReply::default() })
    }

    #[test]
    fn the_groups_wait_for_storage_and_the_current_address_of_every_node() {
        let (one, two, three) = (node(1, "a:1"), node(2, "b:1"), node(3, "c:1"));
        let nodes = [&one, &two, &three].map(|node| (node.node_id, Address::from(node)));
        let members = [Membership { nodes: nodes.into(), ..Membership::default() }];
        let asks = |hellos: &[(NodeId, HelloReply)]| {
            check_ready(&one, &[2, 3].into(), &hellos.iter().cloned().collect(), &members).err().unwrap_or_default()
        };
        assert_eq!(asks(&[hello(&two, true), hello(&three, true)]), "");
        assert!(asks(&[hello(&two, true)]).ends_with("[3]"), "node 3 does not reply");
        assert!(asks(&[hello(&two, false), hello(&three, false)]).ends_with("[2, 3]"));
        let moved = asks(&[hello(&two, true), hello(&node(3, "c:2"), true)]);
        assert!(moved.starts_with("node 3 has a new address"), "{moved}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn other_voters_create_the_rest_if_the_first_one_fails() {
        let node = Fixture::extensible(2).await;
        let (region, global) = (&node.region, node.region.global().unwrap());
        region.config().change(add_region_command("us", 4), test_deadline()).await.unwrap();
        region.expansion().start(test_deadline()).await.unwrap();
        let first = global.replica(PartitionId(0)).unwrap().group();
        first.initialize(&region.expansion().global_founders()).await.unwrap();
        region.expansion().copy_config(test_deadline()).await.unwrap();
        assert!(region.expansion().has_global_config() && !global.is_initialized());
        let cluster = Cluster::new(Arc::clone(&node.peers), true);
        cluster.set_region(region);
        tokio::time::timeout(STEP_TIMEOUT, expand(cluster, PathBuf::new())).await.unwrap();
        assert!(global.is_initialized());
    }
}
