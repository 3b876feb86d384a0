//! Joins a node to a running cluster, and announces changed addresses to the members.
//!
//! The node asks any member, which has the leaders of all groups add it as a learner. It repeats this until all have.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::base::peer_proto::v1::{Facts, HelloReply, JoinRequest, Node};
use crate::base::telemetry::LogThrottle;
use crate::base::tls::PortTls;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, Membership, NodeId};
use crate::node::bootstrap::first_difference;
use crate::node::region_bootstrap::region_to_create;
use crate::node::settings::{ClusterSource, JoinSettings};
use crate::node::{NodeError, hello, member_search, upgrade};
use crate::router::cluster::Cluster;
use crate::router::quorum_rules::{lost_data_directory_in, node_id_in_use, node_id_was_used};

/// How often a member is asked again.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// How long a member may take to have the node added to all groups.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
/// How often the log says that the node is not added yet.
const NOTICE_PERIOD: Duration = Duration::from_secs(5);

/// The cluster settings of a node without a data directory, as a member at one of the `join` addresses has them. Asks
/// until one replies.
///
/// # Errors
/// If they differ from the expected ones, or the node number is or was in use.
pub(super) async fn learn_settings(join: &JoinSettings, node_id: NodeId, tls: &PortTls) -> Result<Facts, NodeError> {
    let stranger = Peers::with_tls(Node::default(), Facts::default(), tls.clone());
    // The peer port does not reload the files yet, and the operator may correct them while this node waits.
    let mut reloader = tokio::task::JoinSet::new();
    reloader.spawn(tls.clone().reload_forever());
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        for address in &join.addresses {
            match hello::ask(stranger.client_for_address(address)).await {
                Ok(reply @ HelloReply { facts: Some(_), made: true, .. }) => {
                    let facts = match settings_from(join, node_id, &reply) {
                        Ok(facts) => facts,
                        Err(why) => {
                            log_delay(&mut notices, address, &why);
                            continue;
                        }
                    };
                    let mut members = reply.members.iter().chain(&reply.global_members);
                    let known = members.find(|member| member.node_id == node_id);
                    let was_used = reply.known_nodes.iter().any(|former| former.node_id == node_id);
                    return match known {
                        None if was_used => Err(NodeError::Refused(node_id_was_used(node_id))),
                        None => check_settings(join, facts, address),
                        Some(other) if other.region != facts.region => Err(NodeError::Refused(node_id_in_use(other))),
                        Some(_) => {
                            let all = reply.global_members.iter().map(|node| (node.node_id, node.region.as_str()));
                            Err(NodeError::Refused(lost_data_directory_in(
                                node_id,
                                &facts.region,
                                &Vec::from_iter(all),
                            )))
                        }
                    };
                }
                Ok(_) => log_delay(&mut notices, address, "it is not in a cluster yet"),
                Err(why) => log_delay(&mut notices, address, &why),
            }
        }
        tokio::time::sleep(RETRY_PERIOD).await;
    }
}

/// The settings in a member's reply. If the member is of another region, this node must be a founder of its own.
fn settings_from(join: &JoinSettings, node_id: NodeId, reply: &HelloReply) -> Result<Facts, String> {
    let theirs = reply.facts.clone().unwrap_or_default();
    match &join.region {
        Some(region) if *region != theirs.region && !(theirs.regions.is_empty() && reply.regions.is_empty()) => {
            let region = region_to_create(region, node_id, reply)?;
            if theirs.regions.is_empty() {
                return Err(restart_needed(&theirs.region));
            }
            Ok(Facts { region: region.as_str().to_owned(), ..theirs })
        }
        Some(_) | None => Ok(theirs),
    }
}

/// Each node of a single-region cluster has to restart before another region can join.
fn restart_needed(region: &str) -> String {
    format!("region {region} was the only one: restart each of its nodes, one after another")
}

/// Compares a member's settings with those that this node was given.
fn check_settings(join: &JoinSettings, theirs: Facts, address: &str) -> Result<Facts, NodeError> {
    upgrade::check_joined_cluster(&theirs, address)?;
    match first_difference(&join.or(&theirs), &theirs) {
        None => Ok(theirs),
        Some((what, here, there)) => Err(NodeError::SettingsDiffer { what, here, there, peer: address.to_owned() }),
    }
}

/// Has the node added to every group. Ends when it is a member of all. Returns the reason if it can never be one.
pub(super) async fn join_groups(cluster: Arc<Cluster>, addresses: Vec<String>) -> Option<String> {
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        if is_member(&cluster) {
            return None;
        }
        for address in &addresses {
            match request_join(&cluster, address).await {
                JoinOutcome::Done => {
                    tracing::info!(
                        member = address,
                        "this node is a member of every partition: `holdfast ctl members` shows whether it is a voter"
                    );
                    return None;
                }
                JoinOutcome::Never(why) => return Some(why),
                JoinOutcome::NotYet(why) => log_delay(&mut notices, address, &why),
            }
        }
        tokio::time::sleep(RETRY_PERIOD).await;
    }
}

/// Whether this node is a member of every group, as far as it has applied their logs.
fn is_member(cluster: &Cluster) -> bool {
    let me = cluster.peers().me();
    cluster.region().is_some_and(|region| region.all_groups().all(|group| has_node(&group.members(), me)))
}

/// Whether the membership has this node with its data directory, and not one with the same number that lost its
/// directory. Members from versions without directory names match any.
fn has_node(members: &Membership, me: &Node) -> bool {
    members.nodes.get(&me.node_id).is_some_and(|known| known.disk.is_empty() || known.disk == me.disk)
}

/// Announces this node's address and data directory, if the groups have others. Ends when they are up to date.
pub(super) async fn announce(cluster: Arc<Cluster>, source: ClusterSource) {
    tokio::select! {
        biased;
        () = update_memberships(&cluster) => {}
        never = member_search::run(&cluster, &source) => match never {},
    }
}

async fn update_memberships(cluster: &Arc<Cluster>) {
    let me = cluster.peers().me().clone();
    let at = Address::from(&me);
    let mut notices = LogThrottle::new(NOTICE_PERIOD);
    loop {
        tokio::time::sleep(RETRY_PERIOD).await;
        let Some(region) = cluster.region() else { return };
        let memberships: Vec<_> = region.all_groups().map(crate::consensus::raft::Group::members).collect();
        let moved = memberships.iter().any(|members| members.nodes.get(&me.node_id).is_some_and(|known| *known != at));
        if !moved {
            return;
        }
        let others: Vec<String> = memberships
            .iter()
            .flat_map(|members| members.nodes.iter())
            // Only nodes of the same region can update the membership.
            .filter(|(id, node)| **id != me.node_id && node.region == at.region && !node.peer.is_empty())
            .filter_map(|(id, _)| Some(cluster.peers().node(*id)?.peer))
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .collect();
        drop(region);
        if others.is_empty()
            && let Err(error) = cluster.add_node(&me).await
        {
            log_delay(&mut notices, "this node", &error.to_string());
        }
        for address in &others {
            match request_join(cluster, address).await {
                JoinOutcome::Done => break,
                JoinOutcome::Never(why) | JoinOutcome::NotYet(why) => log_delay(&mut notices, address, &why),
            }
        }
    }
}

/// The result of asking one member.
enum JoinOutcome {
    Done,
    NotYet(String),
    Never(String),
}

async fn request_join(cluster: &Cluster, address: &str) -> JoinOutcome {
    let peers = cluster.peers();
    let reply = match hello::ask(peers.client_for_address(address)).await {
        Ok(reply) => reply,
        Err(why) => return JoinOutcome::NotYet(why),
    };
    let Some(member) = reply.node.filter(|node| node.node_id != peers.me().node_id) else {
        return JoinOutcome::NotYet("the address is this node's own: name another member".to_owned());
    };
    let mut theirs = reply.facts.unwrap_or_default();
    if theirs.regions.is_empty()
        && peers.facts().region != theirs.region
        && peers.facts().regions == [theirs.region.as_str()]
    {
        return JoinOutcome::NotYet(restart_needed(&theirs.region));
    }
    if !theirs.regions.is_empty() {
        // A founder of a new region asks members of other regions.
        theirs.region.clone_from(&peers.facts().region);
    }
    if let Some((what, here, there)) = first_difference(peers.facts(), &theirs) {
        return JoinOutcome::Never(
            NodeError::SettingsDiffer { what, here, there, peer: address.to_owned() }.to_string(),
        );
    }
    peers.runs().inherit(reply.known_nodes);
    peers.update_peer(&member);
    let Some(mut client) = peers.client(member.node_id) else {
        return JoinOutcome::NotYet("its address is invalid".to_owned());
    };
    let request = JoinRequest { node: Some(peers.me().clone()) };
    match timeout(JOIN_TIMEOUT, client.join(request)).await {
        Ok(Ok(answer)) if answer.get_ref().refused.is_empty() => JoinOutcome::Done,
        Ok(Ok(answer)) => JoinOutcome::NotYet(answer.into_inner().refused),
        Ok(Err(status)) => JoinOutcome::NotYet(status.message().to_owned()),
        Err(_) => JoinOutcome::NotYet("it did not respond in time".to_owned()),
    }
}

fn log_delay(notices: &mut LogThrottle, member: &str, why: &str) {
    if notices.count().is_some() {
        tracing::info!(member, why, "this node is not a member yet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::cluster_config::version::ClusterVersion;

    #[test]
    fn a_cluster_that_is_not_the_expected_one_is_refused_with_both_values() {
        let theirs = Facts {
            cluster_id: "prod".to_owned(),
            region: "eu".to_owned(),
            partitions: 16,
            homes: vec!["eu".to_owned()],
            registered_tenants: false,
            regions: Vec::new(),
            protocol: ClusterVersion::LAST_RELEASE.0,
            restored: false,
        };
        let refusal = |join: JoinSettings| {
            check_settings(&join, theirs.clone(), "n1:7500").err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(refusal(JoinSettings::default()), "");
        assert_eq!(
            refusal(JoinSettings { partitions: Some(16), region: Some("eu".to_owned()), ..JoinSettings::default() }),
            ""
        );
        let other = refusal(JoinSettings { partitions: Some(4), ..JoinSettings::default() });
        assert!(other.contains("partitions = 4") && other.contains("n1:7500 has 16"), "{other}");
        let other = refusal(JoinSettings { homes: Some(vec!["us".to_owned()]), ..JoinSettings::default() });
        assert!(other.contains("homes = us") && other.contains("has eu"), "{other}");
        for protocol in [ClusterVersion::LAST_RELEASE.0 - 1, ClusterVersion::NEWEST.0 + 1] {
            let other = Facts { protocol, ..theirs.clone() };
            assert!(check_settings(&JoinSettings::default(), other, "n1:7500").is_err(), "{protocol}");
        }
    }

    #[test]
    fn a_node_of_the_same_number_on_another_disk_is_no_member() {
        let on = |disk: &str| Address { disk: disk.to_owned(), ..Address::default() };
        let members = |disk| Membership { nodes: [(4, on(disk))].into(), ..Membership::default() };
        let me = Node { node_id: 4, disk: "new".to_owned(), ..Node::default() };
        assert_eq!(["new", "", "lost"].map(|disk| has_node(&members(disk), &me)), [true, true, false]);
        assert!(!has_node(&members("new"), &Node { node_id: 5, ..me }));
    }
}
