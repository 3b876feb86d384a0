//! This node's part in encryption and erasure: makes keys, finds payloads to replace, and keeps its progress. `node`
//! decides when.

use std::sync::{MutexGuard, PoisonError};

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{GroupId, PartitionId, RecordKey};
use crate::base::peer_proto::v1::ProtectionReport;
use crate::base::time::LogTime;
use crate::base::{limits, platform};
use crate::consensus::raft::Group;
use crate::region::Region;
use crate::region::failure::{Cause, Failure, LONGEST_RETRY, from_propose_error, storage_failure, unexpected_reply};
use crate::rules::cluster_config::erasures::ErasureList;
use crate::rules::cluster_config::protection::{KeySelection, KeyringChange, ProtectionChange, RootKeyId};
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use crate::storage::codec::batch::LogOperation;
use crate::storage::codec::payload::KeyRewrite;
use crate::storage::encryption::{KeyMaker, RootKeys, VaultError};
use crate::storage::store::KeyQueue;

/// Encryption and erasure on this node.
#[derive(Clone, Copy)]
pub struct DataProtection<'a> {
    pub(in crate::region) region: &'a Region,
}

/// What one read of a group's keys has found.
#[derive(Debug, Default)]
pub(crate) struct RewritePage {
    /// The number of keys at its beginning that have nothing left to replace.
    pub passed: usize,
    /// The next replacements: as many as fit into a log entry.
    pub rewrites: Vec<KeyRewrite>,
}

impl RewritePage {
    /// Reads the replacements of keys, in their order, until a log entry is full.
    fn of(rewrites: impl Iterator<Item = Result<KeyRewrite, Failure>>) -> Result<Self, Failure> {
        let mut page = Self::default();
        let mut bytes = 0;
        for rewrite in rewrites {
            let rewrite = rewrite?;
            bytes += rewrite.weight();
            if !rewrite.replacements.is_empty() {
                page.rewrites.push(rewrite);
            } else if page.rewrites.is_empty() {
                page.passed += 1;
            }
            if bytes >= limits::MAX_BATCH_BYTES {
                break;
            }
        }
        Ok(page)
    }
}

/// The payloads of a group that are still to be checked.
#[derive(Clone)]
pub(crate) enum Payloads {
    /// Those that the records of these keys name.
    Named(KeyQueue),
    /// The responses in a global group that no record names.
    Displaced {
        /// Their keys. `None` selects all.
        keys: Option<KeySelection>,
        /// The last key that is done.
        after: Option<RecordKey>,
    },
}

/// The signature of a change that the cluster makes by itself.
#[must_use]
pub(crate) fn own_signature() -> Signature {
    Signature { actor: "holdfast".into(), reason: "the nodes have a new root key".into() }
}

/// The command for such a change.
#[must_use]
pub(crate) fn own_command(change: ProtectionChange) -> ConfigCommand {
    ConfigCommand { signature: own_signature(), kind: ConfigChange::Protection(change) }
}

impl<'a> DataProtection<'a> {
    /// This node's root keys.
    #[must_use]
    pub(crate) fn root_keys(self) -> &'a RootKeys {
        &self.region.config.vaults.roots
    }

    /// The root key that the cluster uses, as far as this node has applied.
    #[must_use]
    pub(crate) fn active_root_key(self) -> Option<RootKeyId> {
        self.region.cluster_config().protection.keyring.as_ref().map(|keyring| keyring.root.id)
    }

    /// Checks that this node has the root key that the cluster uses, if it uses one.
    ///
    /// # Errors
    /// If it has not. The message says what to do.
    pub(crate) fn require_root_key(self) -> Result<(), VaultError> {
        self.region.config.vaults.of(&self.region.cluster_config()).require_root_key()
    }

    /// The erasures that this node has applied. The caller has caught up with the configuration after `until_unix_ms`.
    ///
    /// # Errors
    /// If stored data cannot be read.
    pub(crate) async fn erasures(self, until_unix_ms: u64) -> Result<ErasureList, Failure> {
        let cluster_id = self.region.settings.group.cluster_id.clone();
        let mut list = ErasureList { cluster_id, until_unix_ms, ..ErasureList::default() };
        let groups = self.region.all_groups().filter(|group| group.partition() == PartitionId(0));
        let stores: Vec<_> = groups.map(|group| group.store().clone()).collect();
        let read = move || stores.iter().try_for_each(|store| store.read_erasures(&mut list)).map(|()| list);
        let list = platform::run_blocking(read).await.map_err(|panicked| unexpected_reply(&panicked))?;
        list.map_err(|error| storage_failure(&error))
    }

    /// The progress that this node reports to others.
    pub(crate) fn report(self) -> MutexGuard<'a, ProtectionReport> {
        self.region.protection_report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The group that decides on keys and cleanups.
    #[must_use]
    pub(crate) fn config_group(self) -> &'a Group {
        self.region.config.client.group()
    }

    /// New data keys under this node's first root key. `None` if it has none.
    ///
    /// # Errors
    /// If the system has no randomness, or the present keys cannot be unwrapped.
    pub(crate) fn rotation(self) -> Result<Option<KeyringChange>, Failure> {
        let (state, roots) = (self.config_group().state(), self.root_keys());
        if roots.first().is_none() {
            return Ok(None);
        }
        let seed = (self.region.settings.generate_secret)().map_err(no_keys)?;
        KeyMaker { config: &state.cluster_config, roots, seed }.rotation(state.next_cluster_key()).map_err(no_keys)
    }

    /// Keys for the registered tenants that have none.
    ///
    /// # Errors
    /// If the system has no randomness.
    pub(crate) fn missing_keys(self) -> Result<Option<KeyringChange>, Failure> {
        let seed = (self.region.settings.generate_secret)().map_err(no_keys)?;
        Ok(KeyMaker { config: &self.region.cluster_config(), roots: self.root_keys(), seed }.missing_keys())
    }

    /// A time that no completion which this node has applied is after. Each group has a log time of its own.
    #[must_use]
    pub(crate) fn latest_time(self) -> LogTime {
        let times = self.region.all_groups().map(|group| group.state().log_time);
        times.fold(LogTime::from_unix_ms(clock::wall_unix_ms()), LogTime::max)
    }

    /// Whether this node has a record of one of the keys. Blocks on the disk.
    #[must_use]
    pub(crate) fn has_records(self, keys: &KeySelection) -> bool {
        let is_empty = |group: &Group| group.store().record_keys(Some(keys), 1).is_ok_and(|keys| keys.is_empty());
        !self.region.all_groups().all(is_empty)
    }

    /// Reads the next payloads of a group, and advances past the first keys that need no replacement. `None` at the end.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// If stored data cannot be read or decrypted.
    pub(crate) fn next_page(self, group: &Group, payloads: &mut Payloads) -> Result<Option<RewritePage>, Failure> {
        let partition = self.region.partitions.by_id(group.partition())?;
        match payloads {
            Payloads::Named(keys) => {
                let Some(found) = partition.read(keys.front(limits::MAX_REWRITTEN_KEYS))? else { return Ok(None) };
                partition.locate(&found);
                let page = RewritePage::of(found.iter().map(|key| partition.rewrite_of(group, key)))?;
                keys.mark_done(page.passed);
                Ok(Some(page))
            }
            Payloads::Displaced { keys, after } => {
                let found = group.store().envelope_digests(keys.as_ref(), after.as_ref(), limits::MAX_REWRITTEN_KEYS);
                let found = partition.read(found)?;
                let page =
                    RewritePage::of(found.iter().map(|(key, digests)| partition.rewrite_of_displaced(key, digests)))?;
                if let Some((last, _)) = found.iter().take(page.passed).next_back() {
                    *after = Some(last.clone());
                }
                Ok((!found.is_empty()).then_some(page))
            }
        }
    }

    /// Proposes replacements to a global group, or to a regional one that this node leads.
    ///
    /// # Errors
    /// If there is no outcome. The proposal can be repeated in any case.
    pub(crate) async fn rewrite(
        self,
        group: GroupId,
        rewrites: Vec<KeyRewrite>,
        until: Monotonic,
    ) -> Result<(), Failure> {
        let (partition, operation) =
            (self.region.partitions.by_id(group.partition())?, LogOperation::Rewrite(rewrites));
        match self.region.global().filter(|_| group.is_global()) {
            Some(global) => {
                global.propose(partition.id(), Some(operation), until).await.map(drop).map_err(from_propose_error)
            }
            None => {
                let _leader = partition.wait_for_leader(until).await?;
                partition.propose(operation).await.map(drop)
            }
        }
    }
}

fn no_keys(error: impl std::fmt::Display) -> Failure {
    Cause::other(format!("cannot make data keys: {error}"), LONGEST_RETRY).definite()
}
