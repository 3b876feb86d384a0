//! Keeps a node with an empty data directory from creating a cluster until an operator has run `holdfast init`.
//!
//! An empty directory may be a volume that is missing. A cluster that was created in its place would grant every key again.
//! The permission is a file in the data directory, so it is lost with the volume. `init` writes it for one node, and the
//! other nodes of the region file take it over from a node that has it. Each removes it once the cluster exists.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::base::humanize::shell_word;
use crate::base::peer_proto::v1::{Facts, HelloReply, Node};
use crate::base::telemetry::LogThrottle;
use crate::consensus::peers::Peers;
use crate::node::settings::{ClusterSource, JoinSettings, NodeSettings};
use crate::node::{NodeError, hello};
use crate::router::cluster::Cluster;
use crate::serving::api::health_port::NodeHealth;
use crate::storage::store;

/// How often a node looks for the permission, and asks the other nodes.
const CHECK_PERIOD: Duration = Duration::from_millis(200);
/// How often the log says what the node waits for.
const NOTICE_PERIOD: Duration = Duration::from_secs(30);

/// What the replies of other nodes mean for a node with an empty data directory.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    /// No node knows of a cluster.
    Nothing,
    /// A node has the permission to create this cluster.
    Permitted,
    /// A cluster exists, or a node has other settings. The start finds out whether this node may run.
    Exists,
}

/// Waits until the node has data, may create its cluster, or finds that the cluster exists. Writes nothing into an empty
/// directory meanwhile, so that a volume can still be mounted there, or the node stopped for a restore. Returns the settings to start with.
///
/// # Errors
/// If the permission cannot be written.
pub(crate) async fn wait_for_init(settings: NodeSettings, health: &NodeHealth) -> Result<NodeSettings, NodeError> {
    let (plan, members) = match &settings.cluster_source {
        ClusterSource::SingleNode(_) => (None, &[][..]),
        ClusterSource::RegionFile(plan) => (Some(plan), &[][..]),
        ClusterSource::Join(JoinSettings { plan: Some(plan), addresses, .. }) => (Some(plan), addresses.as_slice()),
        ClusterSource::Join(_) => return Ok(settings),
    };
    let founders = plan.iter().flat_map(|plan| &plan.founders).filter(|founder| founder.node_id != settings.node_id);
    let addresses: Vec<&String> = founders.map(|founder| &founder.peer).chain(members).collect();
    let stranger = Peers::with_tls(Node::default(), Facts::default(), settings.peer_tls.clone());
    // The operator may correct the files while this node waits.
    let mut reloader = tokio::task::JoinSet::new();
    reloader.spawn(settings.peer_tls.clone().reload_forever());
    let (path, mut notices) = (&settings.data_dir, LogThrottle::new(NOTICE_PERIOD));
    while !store::may_create_cluster(path) {
        if store::has_store(path) {
            return Ok(settings);
        }
        let replies = join_all(addresses.iter().map(|address| hello::ask(stranger.client_for_address(address)))).await;
        match judge(plan.map(|plan| plan.cluster_id.as_str()), replies.iter().flatten()) {
            Finding::Exists => return Ok(settings),
            Finding::Permitted => store::permit_creation(path)?,
            Finding::Nothing => {
                health
                    .set_busy_with(Some("starting: the data directory is empty; a new cluster needs `holdfast init`"));
                if notices.count().is_some() {
                    let failed =
                        addresses.iter().zip(&replies).filter_map(|(at, reply)| Some((at, reply.as_ref().err()?)));
                    log_wait(path, &Vec::from_iter(failed.map(|(at, why)| format!("{at}: {why}"))));
                }
                tokio::time::sleep(CHECK_PERIOD).await;
            }
        }
    }
    let cluster_source = plan.cloned().map_or_else(|| settings.cluster_source.clone(), ClusterSource::RegionFile);
    Ok(NodeSettings { cluster_source, ..settings })
}

/// Removes the permission once all groups of the cluster exist.
pub(super) async fn withdraw_permission(cluster: Arc<Cluster>, data_dir: PathBuf) {
    let has_global_groups =
        || cluster.region().is_some_and(|region| region.global().is_none_or(|global| global.is_initialized()));
    while !(cluster.is_created() && has_global_groups()) {
        tokio::time::sleep(CHECK_PERIOD).await;
    }
    if let Err(error) = store::end_creation(&data_dir) {
        tracing::warn!(%error, "cannot remove the permission to create a cluster: the next start tries again");
    }
}

/// No founder creates a group before all of them have a store. So to a node without one, a cluster that exists is never new.
fn judge<'a>(cluster_id: Option<&str>, replies: impl Iterator<Item = &'a HelloReply>) -> Finding {
    let is_ours = |reply: &HelloReply| reply.facts.as_ref().map(|facts| facts.cluster_id.as_str()) == cluster_id;
    let replies: Vec<_> = replies.filter(|reply| reply.made || reply.may_create).collect();
    match replies.iter().all(|reply| !reply.made && is_ours(reply)) {
        _ if replies.is_empty() => Finding::Nothing,
        true => Finding::Permitted,
        false => Finding::Exists,
    }
}

fn log_wait(path: &Path, failures: &[String]) {
    let init = format!("holdfast init --data-dir {}", shell_word(&path.display().to_string()));
    tracing::warn!(
        init,
        silent = (!failures.is_empty()).then(|| failures.join("; ")),
        "the data directory is empty: if this node has had data, mount its volume or restore a backup. Only for a new \
         cluster, run `holdfast init` on one node"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock;

    #[test]
    fn an_old_permission_or_one_of_an_earlier_boot_creates_no_cluster() {
        let folder = tempfile::tempdir().unwrap();
        store::permit_creation(folder.path()).unwrap();
        assert!(store::may_create_cluster(folder.path()));
        let uptime = clock::monotonic().since(clock::Monotonic::at(Duration::ZERO));
        for age in [uptime, Duration::from_mins(10)] {
            let time = (clock::wall_unix_ms() - u64::try_from(age.as_millis()).unwrap() - 1_000).to_be_bytes();
            let earlier = [time.as_slice(), &crc32c::crc32c(&time).to_be_bytes()].concat();
            std::fs::write(folder.path().join("create-cluster"), earlier).unwrap();
            assert!(!store::may_create_cluster(folder.path()), "{age:?}");
        }
    }

    #[test]
    fn only_the_permission_of_a_cluster_that_does_not_exist_yet_is_taken_over() {
        let reply = |cluster_id: &str, made, may_create| HelloReply {
            facts: Some(Facts { cluster_id: cluster_id.to_owned(), ..Facts::default() }),
            made,
            may_create,
            ..HelloReply::default()
        };
        for (replies, expected) in [
            (vec![], Finding::Nothing),
            // It was refused after the loss of its volume, and has an empty store since.
            (vec![reply("ours", false, false)], Finding::Nothing),
            (vec![reply("ours", false, false), reply("ours", false, true)], Finding::Permitted),
            (vec![reply("ours", true, true)], Finding::Exists),
            (vec![reply("ours", true, false), reply("ours", false, true)], Finding::Exists),
            (vec![reply("other", false, true)], Finding::Exists),
        ] {
            assert_eq!(judge(Some("ours"), replies.iter()), expected, "{replies:?}");
        }
    }
}
