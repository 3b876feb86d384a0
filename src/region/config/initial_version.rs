//! The version with which a new cluster starts: the lowest `initial_version` of its founders. It is set before the first
//! cluster key, and so before any grant.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::base::clock;
use crate::base::peer_proto::v1::{HelloReply, HelloRequest};
use crate::consensus::raft::{NodeId, ProposeError};
use crate::region::Region;
use crate::region::failure::{Cause, Failure};
use crate::region::partition::Partition;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use crate::storage::codec::batch::LogOperation;

/// Maximum wait for the founders. All of them were running a moment ago, when the groups were created.
const FOUNDERS_TIMEOUT: Duration = Duration::from_secs(10);
/// When a founder that did not reply is queried again.
const RETRY: Duration = Duration::from_millis(50);
/// Maximum wait for a decision of the global group.
const GLOBAL_TIMEOUT: Duration = Duration::from_secs(2);

impl Region {
    /// The newest version with which this node lets a new cluster start.
    #[must_use]
    pub(crate) fn initial_version(&self) -> ClusterVersion {
        self.settings.initial_version
    }

    /// Waits until a new cluster has set its own version. One that an operator sets before would count as an upgrade,
    /// after which keys are not registered and home leases are long.
    ///
    /// # Errors
    /// If it has not in time. Nothing was done.
    pub(crate) async fn wait_for_initial_version(&self) -> Result<(), Failure> {
        let client = &self.config.client;
        let has_key = |_: &_| (!client.group().state().cluster_keys.is_empty()).then_some(());
        let waited = client.wait_for(clock::monotonic().plus(FOUNDERS_TIMEOUT), has_key).await;
        waited.ok_or_else(|| Cause::NotApplied("the cluster key".to_owned()).definite())
    }

    /// Sets the version of the cluster if it is new. For the leader of the first partition.
    pub(crate) async fn set_initial_version(&self, first: &Partition) -> Result<(), ProposeError> {
        let group = self.config.client.group();
        let is_new = || group.state().cluster_keys.is_empty();
        if !is_new() || self.initial_version() <= group.cluster_config().version {
            return Ok(());
        }
        let until = || clock::monotonic().plus(GLOBAL_TIMEOUT);
        if let Some(view) = &first.global_view {
            // A region that joins an existing cluster has no key either, until it has caught up.
            view.global.propose(first.id(), None, until()).await?;
            if !is_new() {
                return Ok(());
            }
        }
        let members = group.members();
        let versions = join_all(members.nodes.keys().map(|node_id| self.initial_version_of(*node_id)));
        let Ok(versions) = timeout(FOUNDERS_TIMEOUT, versions).await else {
            tracing::warn!("a founder does not reply, so the cluster starts at version 10: see `holdfast ctl upgrade`");
            return Ok(());
        };
        // Another region may have stopped waiting, and begun to serve.
        let Some(version) = versions.into_iter().min().filter(|version| *version > ClusterVersion::FIRST && is_new())
        else {
            return Ok(());
        };
        let signature = Signature { actor: "".into(), reason: "".into() };
        let set = LogOperation::Config(Box::new(ConfigCommand { signature, kind: ConfigChange::SetVersion(version) }));
        match &first.global_view {
            None => first.group.propose(set).await.map(drop),
            Some(view) => view.global.propose(first.id(), Some(set), until()).await.map(drop),
        }
    }

    /// Queries a member until it replies with its setting.
    async fn initial_version_of(&self, node_id: NodeId) -> ClusterVersion {
        if node_id == self.node_id() {
            return self.initial_version();
        }
        loop {
            if let Some(mut client) = self.peers.client(node_id)
                && let Ok(reply) = client.hello(HelloRequest::default()).await
                && let Some(version) = reported_version(reply.get_ref())
            {
                return version;
            }
            sleep(RETRY).await;
        }
    }
}

/// The initial version in a node's reply. `None` while that node is starting.
fn reported_version(reply: &HelloReply) -> Option<ClusterVersion> {
    match (reply.newest_version, reply.initial_version) {
        (0, _) => Some(ClusterVersion::FIRST),
        (_, 0) => None,
        (_, version) => Some(ClusterVersion(version)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_founder_from_before_cluster_versions_keeps_the_first_one() {
        let reported = |newest_version, initial_version| {
            reported_version(&HelloReply { newest_version, initial_version, ..HelloReply::default() })
        };
        assert_eq!(reported(0, 0), Some(ClusterVersion::FIRST));
        assert_eq!(reported(11, 0), None);
        assert_eq!(reported(12, 11), Some(ClusterVersion(11)));
    }
}
