//! Keeps the vitals from the replies of other nodes, for the judgement of health. The reply of Holdfast 0.3.0 has none,
//! so they are derived from the report that it makes for consoles.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::base::peer_proto::v1::{HelloReply, HomeVitals, NodeReport, PartitionVitals, Vitals};
use crate::consensus::peers::Peers;
use crate::consensus::raft::NodeId;
use crate::node::hello;
use crate::region::admin::health_facts::disk_vitals;
use crate::reports::health::Contact;

/// Programs that know this version of a cluster send vitals, once their groups have started.
const VERSION_WITH_VITALS: u32 = 13;

/// Records the state of the nodes that have replied.
pub(super) async fn record(peers: &Peers, hellos: &BTreeMap<NodeId, HelloReply>) {
    join_all(hellos.iter().map(|(node_id, hello)| record_one(peers, *node_id, hello))).await;
}

async fn record_one(peers: &Peers, node_id: NodeId, hello: &HelloReply) {
    let reported = |vitals| Contact::Reported(Arc::new(vitals));
    let contact = match &hello.vitals {
        Some(vitals) => reported(vitals.clone()),
        None if hello.newest_version >= VERSION_WITH_VITALS => Contact::Starting,
        None => ask_for_report(peers, node_id).await.and_then(from_report).map_or(Contact::Unreported, reported),
    };
    peers.record_state(node_id, contact);
}

async fn ask_for_report(peers: &Peers, node_id: NodeId) -> Option<NodeReport> {
    timeout(hello::TIMEOUT, peers.fetch_report(node_id, false)).await.ok()?
}

fn from_report(report: NodeReport) -> Option<Vitals> {
    let status = report.status?;
    let partitions = status.groups.into_iter().map(|group| {
        let leads = group.role == "leader";
        // Only the leader in the acting region reports a number of unreplicated changes.
        let homes = report.homes.iter().filter(|home| home.partition == group.partition).filter_map(|home| {
            Some(HomeVitals {
                home: home.home.clone(),
                has_lease: home.lease_over_ms == 0,
                unshipped: home.unshipped?,
                unshipped_ms: home.unshipped_ms,
                ..HomeVitals::default()
            })
        });
        PartitionVitals {
            homes: homes.collect(),
            term: group.term,
            leads,
            cut_off: leads && report.cut_off_partitions > 0,
            stopped: group.reason,
            clock_held: group.clock_held,
            ..PartitionVitals::default()
        }
    });
    Some(Vitals {
        partitions: partitions.collect(),
        voters: report.voters,
        behind: report.behind,
        certificate_remaining_s: report.certificate_remaining_s,
        tls_files_invalid: report.tls_files_invalid,
        ..disk_vitals(status.free_disk_bytes, report.min_free_disk_bytes)
    })
}
