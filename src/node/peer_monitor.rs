//! Monitors the other members: records which cannot call which and how fast they reply, and stops this node if its settings differ from theirs
//! or if it was removed from the region.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;

use crate::base::clock;
use crate::base::peer_proto::v1::HelloReply;
use crate::base::telemetry::LogThrottle;
use crate::consensus::raft::{Group, Membership, NodeId};
use crate::node::bootstrap::first_difference;
use crate::node::{NodeError, hello};
use crate::reports::health::Contact;
use crate::router::cluster::Cluster;

/// How often the other members are queried.
const QUERY_PERIOD: Duration = Duration::from_secs(1);
/// How many consecutive rounds the leaders of all groups have to report this node as removed before it stops.
const ROUNDS_BEFORE_STOP: u32 = 6;
/// How often the log says that another node has another `severity`.
const NOTICE_PERIOD: Duration = Duration::from_secs(60);

/// The replies to one round of queries, by the node that sent them.
pub(super) type Replies = BTreeMap<NodeId, HelloReply>;

/// Monitors the other members for as long as the node runs. Returns the reason if the node has to stop.
pub(super) async fn monitor_members(cluster: Arc<Cluster>) -> String {
    let mut met: BTreeSet<NodeId> = BTreeSet::new();
    let mut without_us = 0_u32;
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        tokio::time::sleep(QUERY_PERIOD).await;
        let me = cluster.peers().me().node_id;
        let memberships = memberships(&cluster);
        let others = other_members(me, &memberships);
        let mut hellos = query_members(&cluster, &others).await;
        for (node_id, hello) in hellos.iter().filter(|(id, _)| !met.contains(id)) {
            if let Some((what, here, there)) =
                first_difference(cluster.peers().facts(), &hello.facts.clone().unwrap_or_default())
            {
                let peer = cluster.peers().node(*node_id).unwrap_or_default().peer;
                return NodeError::SettingsDiffer { what, here, there, peer }.to_string();
            }
        }
        met.extend(hellos.keys());
        record_replies(&cluster, &others, &hellos);
        report_other_severity(&cluster, &hellos, &mut notices);
        hellos.insert(me, cluster.hello());
        without_us = if is_removed(me, &memberships, &hellos) { without_us.saturating_add(1) } else { 0 };
        if without_us >= ROUNDS_BEFORE_STOP {
            return format!(
                "node {me} was removed from the region, according to the leaders of all partitions: stop it for good if \
                 `holdfast ctl members` at the other nodes confirms that"
            );
        }
    }
}

/// Pings the other voters of the region on every beat, for as long as the node runs. A slow one delays only its own pings.
pub(super) async fn ping_voters(cluster: Arc<Cluster>) {
    let (peers, mut running, mut unanswered) = (cluster.peers(), FuturesUnordered::new(), BTreeSet::new());
    loop {
        let mut beat = pin!(clock::beat(clock::BEAT));
        loop {
            tokio::select! {
                biased;
                Some(node_id) = running.next() => unanswered.retain(|other| *other != node_id),
                _ = &mut beat => break,
            }
        }
        let members = cluster.region().and_then(|region| region.groups().next().map(Group::members));
        for node_id in members.unwrap_or_default().voters {
            if node_id != peers.me().node_id && !peers.is_silent(node_id) && unanswered.insert(node_id) {
                running.push(peers.ping(node_id).map(move |()| node_id));
            }
        }
    }
}

/// Queries the nodes of other regions for as long as the node runs. Not in the rounds of [`monitor_members`], which a
/// lost region would delay. Publishes the replies of each round in `latest`.
pub(super) async fn monitor_other_regions(cluster: Arc<Cluster>, latest: watch::Sender<Replies>) {
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        tokio::time::sleep(QUERY_PERIOD).await;
        let nodes = cluster.global_nodes().into_iter().map(|node| node.node_id);
        let others: BTreeSet<NodeId> = nodes.filter(|id| cluster.peers().is_in_other_region(*id)).collect();
        let hellos = query_members(&cluster, &others).await;
        record_replies(&cluster, &others, &hellos);
        report_other_severity(&cluster, &hellos, &mut notices);
        latest.send_replace(hellos);
    }
}

/// Logs a member with another `severity`. That stops no node, because the setting is changed one node at a time.
fn report_other_severity(cluster: &Cluster, hellos: &Replies, notices: &mut LogThrottle) {
    let Some(here) = cluster.region().map(|region| region.config().unnamed_severity().as_str()) else { return };
    if let Some((node_id, hello)) = hellos.iter().find(|(_, hello)| !["", here].contains(&hello.severity.as_str()))
        && notices.count().is_some()
    {
        tracing::error!(
            node_id,
            here,
            there = hello.severity,
            "the setting severity differs, so the leader decides how keys without a policy are protected: make it equal"
        );
    }
}

/// Records a round of queries, and logs what has changed.
fn record_replies(cluster: &Cluster, asked: &BTreeSet<NodeId>, hellos: &Replies) {
    let peers = cluster.peers();
    for &node_id in asked {
        let state = || (peers.is_silent(node_id), peers.cannot_call(node_id, peers.me().node_id));
        let before = state();
        peers.record_query(node_id, hellos.get(&node_id).map(|hello| hello.silent_node_ids.as_slice()));
        if let Some(hello) = hellos.get(&node_id) {
            let reported = hello.vitals.clone().map(Arc::new);
            peers.record_state(node_id, reported.map_or(Contact::Starting, Contact::Reported));
        }
        match (before, state()) {
            ((false, _), (true, _)) => tracing::warn!(node_id, "a member does not respond"),
            ((true, _), (false, _)) => tracing::info!(node_id, "a member responds again"),
            ((_, false), (_, true)) => {
                tracing::warn!(node_id, "a member responds, but cannot call this node: check access to its peer port");
            }
            ((_, true), (_, false)) => tracing::info!(node_id, "a member can call this node again"),
            _ => {}
        }
    }
}

/// Whether this node considers itself a member while the leaders of all groups do not. A deposed leader may still
/// claim a group, so every node that claims it has to agree.
fn is_removed(me: NodeId, memberships: &[Membership], hellos: &Replies) -> bool {
    let excludes = |partition: usize| {
        let leads = hellos.values().flat_map(|hello| &hello.leads);
        let mut claims = leads.filter(|lead| usize::try_from(lead.partition) == Ok(partition)).peekable();
        claims.peek().is_some() && claims.all(|lead| lead.matched.iter().all(|matched| matched.node_id != me))
    };
    let knows_itself = memberships.iter().any(|members| members.nodes.contains_key(&me));
    knows_itself && (0..memberships.len()).all(excludes)
}

/// Whether no other member can take over a group: each is stopping or does not reply.
pub(super) async fn no_successor_left(cluster: &Cluster) -> bool {
    let others = other_members(cluster.peers().me().node_id, &memberships(cluster));
    query_members(cluster, &others).await.values().all(|hello| hello.stopping)
}

pub(super) fn memberships(cluster: &Cluster) -> Vec<Membership> {
    match cluster.region() {
        Some(region) => region.groups().map(Group::members).collect(),
        None => Vec::new(),
    }
}

pub(super) fn other_members(me: NodeId, memberships: &[Membership]) -> BTreeSet<NodeId> {
    memberships.iter().flat_map(|members| members.nodes.keys().copied()).filter(|id| *id != me).collect()
}

pub(super) async fn query_members(cluster: &Cluster, others: &BTreeSet<NodeId>) -> Replies {
    let query = async |node_id: &NodeId| Some((*node_id, cluster.peers().query(*node_id, hello::TIMEOUT).await?));
    join_all(others.iter().map(query)).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::peer_proto::v1::{Lead, Matched};
    use crate::consensus::raft::Address;

    fn leads(partition: u32, members: &[NodeId]) -> HelloReply {
        let matched = members.iter().map(|node_id| Matched { node_id: *node_id, index: 1 }).collect();
        HelloReply { leads: vec![Lead { partition, last: 1, matched }], ..HelloReply::default() }
    }

    #[test]
    fn a_node_is_removed_when_all_leaders_report_it() {
        let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, Address::default())));
        let ours = vec![Membership { voters: [1, 2, 3].into(), nodes, ..Membership::default() }; 2];
        let both = |second: &[NodeId]| BTreeMap::from([(1, leads(0, &[1, 2])), (2, leads(1, second))]);
        assert!(is_removed(3, &ours, &both(&[1, 2])));
        assert!(!is_removed(3, &ours, &both(&[1, 2, 3])), "it is still a member of one group");
        assert!(
            !is_removed(3, &ours, &BTreeMap::from([(1, leads(0, &[1, 2]))])),
            "no leader of partition 1 has replied"
        );
        let mut contested = both(&[1, 2]);
        contested.insert(3, leads(0, &[2, 3]));
        assert!(!is_removed(3, &ours, &contested), "two nodes claim partition 0, and one of them has it as a member");
        assert!(!is_removed(4, &ours, &both(&[1, 2])), "it has not been added yet");
    }
}
