//! Keeps programs from working with data or members of another version: checks the data directory and the other nodes at
//! a start, and records the cluster's active version, so that no program opens the directory that lacks that version.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::base::peer_proto::v1::{Facts, Node};
use crate::base::platform;
use crate::consensus::peers::Peers;
use crate::node::settings::{ClusterSource, NodeSettings};
use crate::node::{NodeError, hello};
use crate::router::cluster::Cluster;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::storage::codec::pb;
use crate::storage::store::{self, StoreError};

/// How often the applied configuration is compared with the recorded version.
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// The wait after a failure.
const RETRY_PERIOD: Duration = Duration::from_secs(10);

/// Refuses a data directory whose cluster has a version that this program does not know.
pub(super) fn check_directory(path: &Path, found: &pb::Identity) -> Result<(), NodeError> {
    let (active, newest) = (ClusterVersion(found.version), ClusterVersion::NEWEST);
    if active > newest { Err(NodeError::OldProgram { path: path.to_owned(), active, newest }) } else { Ok(()) }
}

/// Refuses to convert a data directory while a node of its settings runs an older program. The two would not work
/// together, and a conversion cannot be undone.
pub(super) async fn check_members_have_stopped(settings: &NodeSettings, found: &pb::Identity) -> Result<(), NodeError> {
    if !found.made || found.version >= ClusterVersion::LAST_RELEASE.0 {
        return Ok(());
    }
    let addresses = match &settings.cluster_source {
        ClusterSource::SingleNode(_) => Vec::new(),
        ClusterSource::Join(join) => join.addresses.clone(),
        ClusterSource::RegionFile(plan) => {
            let others = plan.founders.iter().filter(|founder| founder.node_id != settings.node_id);
            others.map(|founder| founder.peer.clone()).collect()
        }
    };
    let stranger = Peers::with_tls(Node::default(), Facts::default(), settings.peer_tls.clone());
    let replies = join_all(addresses.iter().map(|address| hello::ask(stranger.client_for_address(address)))).await;
    for (address, reply) in addresses.iter().zip(replies) {
        let Ok(reply) = reply else { continue };
        let is_member = reply.facts.is_some_and(|facts| facts.cluster_id == found.cluster_id);
        if is_member && reply.newest_version < ClusterVersion::NEWEST.0 {
            return Err(too_old(address));
        }
    }
    Ok(())
}

/// Refuses to join a cluster in whose version this program does not serve.
pub(super) fn check_joined_cluster(theirs: &Facts, address: &str) -> Result<(), NodeError> {
    match ClusterVersion(theirs.protocol) {
        version if version < ClusterVersion::LAST_RELEASE => Err(too_old(address)),
        version if version > ClusterVersion::NEWEST => Err(NodeError::Refused(format!(
            "the cluster of the node at {address} has version {version}, which this program does not know: start a later one"
        ))),
        _ => Ok(()),
    }
}

fn too_old(address: &str) -> NodeError {
    NodeError::Refused(format!(
        "the node at {address} runs an older program, in a cluster before version {}: stop all nodes before you start \
         this program on any of them. Or start the older program here again, which still opens the data, and see \
         docs/operations/upgrade.md",
        ClusterVersion::LAST_RELEASE
    ))
}

/// Records each new active version that this node has applied. Returns why the node has to stop: its program does not
/// know the version.
pub(super) async fn follow_version(cluster: Arc<Cluster>, data_dir: PathBuf) -> String {
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        let Some(active) = cluster.region().map(|region| region.cluster_config().version) else { continue };
        if active > ClusterVersion::NEWEST {
            let newest = ClusterVersion::NEWEST;
            return NodeError::OldProgram { path: data_dir, active, newest }.to_string();
        }
        if !record_version(&cluster, &data_dir, active).await {
            tokio::time::sleep(RETRY_PERIOD).await;
        }
    }
}

/// Records the active version. Returns `false` if that has to be repeated; the node can serve meanwhile.
pub(super) async fn record_version(cluster: &Cluster, data_dir: &Path, active: ClusterVersion) -> bool {
    if active <= cluster.recorded_version() {
        return true;
    }
    let path = data_dir.to_owned();
    let written = platform::run_blocking(move || store::set_version(&path, active)).await;
    if let Err(error) = written.unwrap_or_else(|panicked| Err(StoreError::Disk(panicked.to_string()))) {
        tracing::warn!(%error, "cannot record the cluster's version: retrying");
        return false;
    }
    cluster.set_recorded_version(active);
    tracing::info!(%active, "the cluster has a new version: older programs can no longer open the data");
    true
}
