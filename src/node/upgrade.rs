//! Records the cluster's active version in the data directory, so that no program opens it that lacks that version,
//! and migrates the log to the format of that version.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::base::platform;
use crate::node::NodeError;
use crate::router::cluster::Cluster;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::storage::codec::pb;
use crate::storage::store::{Store, StoreError};

/// How often the applied configuration is compared with the recorded version.
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// The wait after a failure. An attempt may copy the whole log.
const RETRY_PERIOD: Duration = Duration::from_secs(10);

/// Refuses a data directory whose cluster has a version that this program does not know.
pub(super) fn check_directory(path: &Path, found: &pb::Identity) -> Result<(), NodeError> {
    let (active, newest) = (ClusterVersion(found.version), ClusterVersion::NEWEST);
    if active > newest { Err(NodeError::OldProgram { path: path.to_owned(), active, newest }) } else { Ok(()) }
}

/// Adopts each new active version that this node has applied. Returns why the node has to stop: its program does not
/// know the version.
pub(super) async fn follow_version(cluster: Arc<Cluster>, store: Arc<Store>, data_dir: PathBuf) -> String {
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        let Some(active) = cluster.region().map(|region| region.cluster_config().version) else { continue };
        if active > ClusterVersion::NEWEST {
            let newest = ClusterVersion::NEWEST;
            return NodeError::OldProgram { path: data_dir, active, newest }.to_string();
        }
        if !adopt_version(&cluster, &store, active).await {
            tokio::time::sleep(RETRY_PERIOD).await;
        }
    }
}

/// Records the active version, then migrates the log. Returns `false` if that has to be repeated; the node can serve
/// meanwhile.
pub(super) async fn adopt_version(cluster: &Cluster, store: &Arc<Store>, active: ClusterVersion) -> bool {
    if active > cluster.recorded_version() {
        let store = Arc::clone(store);
        if let Err(error) = on_disk(move || store.adopt_version(active)).await {
            tracing::warn!(%error, "cannot record the cluster's version: retrying");
            return false;
        }
        cluster.set_recorded_version(active);
        tracing::info!(%active, "the cluster has a new version: older programs can no longer open the data");
    }
    if active.has_log_segments() && !store.log().has_segments() {
        let store = Arc::clone(store);
        if let Err(error) = on_disk(move || store.migrate_log()).await {
            tracing::warn!(%error, "cannot migrate the log to segments: retrying");
            return false;
        }
        tracing::info!("the log is in segments now");
    }
    true
}

async fn on_disk(work: impl FnOnce() -> Result<(), StoreError> + Send + 'static) -> Result<(), StoreError> {
    platform::run_blocking(work).await.map_err(|panicked| StoreError::Disk(panicked.to_string()))?
}
