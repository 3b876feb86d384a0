//! Sets the version of a cluster without an operator: that of a new cluster, and that of one whose nodes have converted their
//! data. A new cluster gets it before the first cluster key, and so before any grant.

use std::time::Duration;

use crate::base::clock;
use crate::consensus::raft::ProposeError;
use crate::region::Region;
use crate::region::failure::{Cause, Failure};
use crate::region::partition::Partition;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use crate::storage::codec::batch::LogOperation;

/// Maximum wait for the first cluster key.
const KEY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for a decision of the global group.
const GLOBAL_TIMEOUT: Duration = Duration::from_secs(2);

impl Region {
    /// Waits until a new cluster has set its own version. One that an operator sets before would count as an upgrade,
    /// after which keys are not registered and home leases are long.
    ///
    /// # Errors
    /// If it has not in time. Nothing was done.
    pub(crate) async fn wait_for_first_version(&self) -> Result<(), Failure> {
        let client = &self.config.client;
        let has_key = |_: &_| (!client.group().state().cluster_keys.is_empty()).then_some(());
        let waited = client.wait_for(clock::monotonic().plus(KEY_TIMEOUT), has_key).await;
        waited.ok_or_else(|| Cause::NotApplied("the cluster key".to_owned()).definite())
    }

    /// Sets the version of a new cluster, and raises one in which this program does not serve. For the leader of the first
    /// partition. Members with an older program cannot object: converted nodes do not talk to them.
    pub(crate) async fn set_version(&self, first: &Partition) -> Result<(), ProposeError> {
        let group = self.config.client.group();
        let is_new =
            || group.state().cluster_keys.is_empty() && group.cluster_config().version < self.settings.first_version;
        let is_old = || group.cluster_config().version < ClusterVersion::LAST_RELEASE;
        if !is_new() && !is_old() {
            return Ok(());
        }
        let until = || clock::monotonic().plus(GLOBAL_TIMEOUT);
        // While a cluster gets its second region, the global groups may not exist yet.
        let global_view = self.config.client.global_view();
        if let Some(view) = global_view {
            // A region that joins an existing cluster has neither a key nor a version until it has caught up.
            view.global.propose(first.id(), None, until()).await?;
        }
        let set = async |version, actor: &str, reason: &str| {
            let signature = Signature { actor: actor.into(), reason: reason.into() };
            let set =
                LogOperation::Config(Box::new(ConfigCommand { signature, kind: ConfigChange::SetVersion(version) }));
            match global_view {
                None => first.group.propose(set).await.map(drop),
                Some(view) => view.global.propose(first.id(), Some(set), until()).await.map(drop),
            }
        };
        if is_new() {
            set(self.settings.first_version, "", "").await?;
        }
        if is_old() {
            // Without an actor the cluster would count as new, and register keys without a look at those that it has.
            set(ClusterVersion::NEWEST, "holdfast", "the nodes have converted their data").await?;
        }
        Ok(())
    }
}
