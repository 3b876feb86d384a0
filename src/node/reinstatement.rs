//! Lets a node run again that a restore has left behind, once an operator has given up the restored cluster.
//!
//! No other refusal can be lifted: those say that the directory itself is wrong. The node is refused again if it meets the
//! restored cluster again.

use std::path::Path;
use std::time::Duration;

use crate::consensus::peers;
use crate::node::runs::NodeRun;
use crate::node::{NodeError, restore};
use crate::router::Router;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use crate::storage::codec::pb;
use crate::storage::store::Store;

/// The pause after an audit entry that was not committed. The node may be the first of its majority to start.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// The data directory of a node that a restore has left behind. While this value exists, no other process can open it.
pub struct FormerNode {
    store: Store,
    runs: pb::Runs,
    restored_peer: String,
}

impl FormerNode {
    /// Opens a data directory that no process uses.
    ///
    /// # Errors
    /// If it is in use or damaged, or is not refused because of a restore.
    pub fn open(path: &Path) -> Result<Self, NodeError> {
        let (store, _) = restore::open_directory(path)?;
        let runs = store.runs()?;
        let Some(restored_peer) = peers::restored_peer(&runs.refusal).map(str::to_owned) else {
            let path = path.display();
            return Err(NodeError::Refused(match runs.refusal.as_str() {
                "" => format!("{path} is not refused: start its node"),
                other => format!("{path} is refused for a reason that cannot be lifted: {other}"),
            }));
        };
        Ok(Self { store, runs, restored_peer })
    }

    /// The address at which the node has met the restored cluster.
    #[must_use]
    pub(crate) fn restored_peer(&self) -> &str {
        &self.restored_peer
    }

    /// Lifts the refusal. The node writes the audit entry after its next start.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn reinstate(self, Signature { actor, reason }: Signature) -> Result<(), NodeError> {
        let Self { store, runs, restored_peer } = self;
        let reinstatement = Some(pb::Reinstatement { actor: actor.into(), reason: reason.into(), restored_peer });
        store.save_runs(|| pb::Runs { refusal: String::new(), reinstatement, ..runs })?;
        Ok(store.close(false)?)
    }
}

/// Writes the audit entry of a reinstatement, if the directory has one. A crash or an election may repeat the entry.
pub(super) async fn audit(run: NodeRun, router: Router) {
    let Some(pb::Reinstatement { actor, reason, restored_peer }) = run.tracker().to_stored().reinstatement else {
        return;
    };
    let target = format!("reinstated node {}, and gave up the restore at {restored_peer}", router.region().node_id());
    let command = ConfigCommand {
        signature: Signature { actor: actor.into(), reason: reason.into() },
        kind: ConfigChange::Note { action: AuditAction::ChangeMembers, target },
    };
    while router.change_config(command.clone()).await.is_err() {
        tokio::time::sleep(RETRY_PERIOD).await;
    }
    run.tracker().forget_reinstatement();
}
